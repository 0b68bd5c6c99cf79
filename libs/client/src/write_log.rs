//! Records the write requests that a future sends, so that a controller's queue can tell a write loop from progress.
//!
//! Only gRPC calls on single resources that the future itself makes are recorded: not those of tasks that it spawns, such as the event recorder's.

use std::cell::RefCell;

use bytes::Bytes;
use proto::cluster as pb;

use crate::{Error, Result};

tokio::task_local! {
    static LOG: RefCell<Vec<Write>>;
}

/// The kind of a write request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[expect(missing_docs, reason = "the API's own verbs")]
pub enum Verb {
    #[default]
    Create,
    Update,
    Patch,
    Delete,
    DeleteCollection,
}

/// A write request.
#[derive(Clone, Debug, Default)]
pub struct Request {
    /// What it does.
    pub verb: Verb,
    /// The resource that it writes.
    pub resource: pb::Resource,
    /// The namespace, or "".
    pub namespace: String,
    /// The object's name; "" for a collection and for a create without a subresource.
    pub name: String,
    /// The subresource, or "".
    pub subresource: String,
    /// The object in protobuf, the patch in JSON, or the UID that a delete requires.
    pub body: Bytes,
}

/// A write request that the API server answered.
#[derive(Clone, Debug)]
pub struct Write {
    /// What was sent.
    pub request: Request,
    /// The stored object in protobuf (empty for deletes), or the API server's error.
    pub response: std::result::Result<Bytes, api::Error>,
}

/// Runs `work` and returns the writes that it made, in the order of their responses.
pub async fn record<T>(work: impl Future<Output = T>) -> (T, Vec<Write>) {
    let recorded = async { (work.await, LOG.with(RefCell::take)) };
    LOG.scope(RefCell::default(), recorded).await
}

/// The request as it will be logged, or `None` outside [`record`].
pub(crate) fn begin(request: &impl Logged) -> Option<Request> {
    LOG.try_with(|_| request.describe()).ok()
}

pub(crate) fn end<T: Response>(request: Option<Request>, outcome: &Result<T>) {
    let Some(request) = request else { return };
    let response = match outcome {
        Ok(response) => Ok(response.object()),
        Err(Error::Api(error)) => Err(error.clone()),
        Err(_) => return,
    };
    // Fails only if the call was moved to another task, whose writes are not recorded.
    let _ = LOG.try_with(|log| log.borrow_mut().push(Write { request, response }));
}

pub(crate) trait Logged {
    fn describe(&self) -> Request;
}

macro_rules! logged {
    ($($request:ident: $verb:ident, $body:ident;)*) => {$(
        impl Logged for pb::$request {
            fn describe(&self) -> Request {
                Request {
                    verb: Verb::$verb,
                    resource: self.resource.clone().unwrap_or_default(),
                    namespace: self.namespace.clone(),
                    name: self.name.clone(),
                    subresource: self.subresource.clone(),
                    body: self.$body.clone(),
                }
            }
        }
    )*};
}

logged! {
    CreateRequest: Create, object;
    UpdateRequest: Update, object;
    PatchRequest: Patch, patch;
}

impl Logged for pb::DeleteRequest {
    fn describe(&self) -> Request {
        let uid = self.preconditions.as_ref().map(|only| only.uid.clone());
        Request {
            verb: Verb::Delete,
            resource: self.resource.clone().unwrap_or_default(),
            namespace: self.namespace.clone(),
            name: self.name.clone(),
            subresource: String::new(),
            body: uid.unwrap_or_default().into(),
        }
    }
}

impl Logged for pb::DeleteCollectionRequest {
    fn describe(&self) -> Request {
        Request {
            verb: Verb::DeleteCollection,
            resource: self.resource.clone().unwrap_or_default(),
            namespace: self.namespace.clone(),
            ..Request::default()
        }
    }
}

pub(crate) trait Response {
    fn object(&self) -> Bytes {
        Bytes::new()
    }
}

impl Response for pb::ObjectReply {
    fn object(&self) -> Bytes {
        self.object.clone()
    }
}

impl Response for pb::DeleteReply {}

impl Response for pb::DeleteCollectionReply {}
