//! List and watch on encoded objects, shared by typed lists, dynamic lists and informers.

use std::time::Duration;

use bytes::Bytes;
use daemon::backoff::Backoff;
use proto::cluster as pb;

use crate::calls::CallFuture;
use crate::custom;
use crate::lanes::WatchSlot;
use crate::typed::ListParams;
use crate::{Client, Error, Result};

#[derive(Clone, Debug)]
pub(crate) struct ListWatch {
    pub(crate) client: Client,
    pub(crate) resource: pb::Resource,
    pub(crate) namespace: String,
    pub(crate) label_selector: String,
    pub(crate) field_selector: String,
    /// Whether the objects are fetched as JSON over REST.
    is_json: bool,
    /// Whether the API server may be too old to serve the resource.
    pub(crate) is_optional: bool,
}

pub(crate) enum WatchStream {
    Messages {
        replies: tonic::Streaming<pb::WatchReply>,
        _slot: WatchSlot,
    },
    Lines(custom::JsonWatch),
}

impl WatchStream {
    /// The next event, or `None` when the watch has closed.
    pub(crate) async fn message(&mut self) -> Result<Option<pb::WatchReply>> {
        match self {
            Self::Messages { replies, .. } => Ok(replies.message().await?),
            Self::Lines(lines) => lines.message().await,
        }
    }
}

pub(crate) struct RawList {
    pub(crate) objects: Vec<Bytes>,
    pub(crate) resource_version: String,
}

impl ListWatch {
    pub(crate) fn new(client: &Client, resource: pb::Resource, params: &ListParams) -> Self {
        Self {
            client: client.clone(),
            resource,
            namespace: params.namespace.clone(),
            label_selector: params.label_selector.clone(),
            field_selector: params.field_selector.clone(),
            is_json: false,
            is_optional: false,
        }
    }

    /// Fetches the objects as JSON, for kinds without protobuf.
    pub(crate) fn json(self) -> Self {
        Self { is_json: true, ..self }
    }

    /// Whether the error means that the cluster does not serve this kind, as with a missing CRD.
    pub(crate) fn is_kind_missing(&self, error: &Error) -> bool {
        (self.is_json || self.is_optional) && error.is_not_found()
    }

    /// Whether the cache counts as empty after this error. An older API server has no RBAC rules for an optional
    /// resource, so it may answer 403 instead of 404.
    pub(crate) fn counts_as_empty(&self, error: &Error) -> bool {
        self.is_kind_missing(error) || (self.is_optional && error.is_forbidden())
    }

    /// For logs: `pods` or `deployments.apps`.
    pub(crate) fn name(&self) -> String {
        match self.resource.group.as_str() {
            "" => self.resource.resource.clone(),
            group => format!("{}.{group}", self.resource.resource),
        }
    }

    /// Opens a watch for the changes after a revision.
    pub(crate) async fn watch(&self, resource_version: &str) -> Result<WatchStream> {
        if self.is_json {
            return Ok(WatchStream::Lines(
                custom::JsonWatch::open(self, resource_version).await?,
            ));
        }
        let request = pb::WatchRequest {
            resource: Some(self.resource.clone()),
            namespace: self.namespace.clone(),
            label_selector: self.label_selector.clone(),
            field_selector: self.field_selector.clone(),
            resource_version: resource_version.to_owned(),
            allow_bookmarks: true,
            ..pb::WatchRequest::default()
        };
        let (calls, slot) = self.client.watch_calls();
        let replies = calls.watch(request).await?;
        Ok(WatchStream::Messages { replies, _slot: slot })
    }
}

/// Lists the selected objects. A read is idempotent, so transport errors are retried a few times.
pub(crate) fn list(source: ListWatch, resource_version: &str) -> CallFuture<RawList> {
    let resource_version = resource_version.to_owned();
    Box::pin(async move {
        let mut backoff = backoff();
        for _ in 0..3 {
            match list_once(&source, &resource_version).await {
                Err(error) if error.is_transport() => tokio::time::sleep(backoff.next_delay()).await,
                outcome => return outcome,
            }
        }
        list_once(&source, &resource_version).await
    })
}

pub(crate) async fn list_once(source: &ListWatch, resource_version: &str) -> Result<RawList> {
    if source.is_json {
        return custom::list(source).await;
    }
    let request = pb::ListRequest {
        resource: Some(source.resource.clone()),
        namespace: source.namespace.clone(),
        label_selector: source.label_selector.clone(),
        field_selector: source.field_selector.clone(),
        resource_version: resource_version.to_owned(),
        ..pb::ListRequest::default()
    };
    let mut chunks = source.client.calls().list(request).await?;
    let mut listed = RawList {
        objects: Vec::new(),
        resource_version: String::new(),
    };
    while let Some(chunk) = chunks.message().await? {
        listed.objects.extend(chunk.objects);
        listed.resource_version = chunk.resource_version;
    }
    match listed.resource_version.is_empty() {
        // Only the last chunk has it.
        true => Err(Error::Transport("the list ended early".into())),
        false => Ok(listed),
    }
}

pub(crate) const MAX_BACKOFF: Duration = Duration::from_secs(5);

pub(crate) fn backoff() -> Backoff {
    Backoff::new(Duration::from_millis(25), MAX_BACKOFF)
}
