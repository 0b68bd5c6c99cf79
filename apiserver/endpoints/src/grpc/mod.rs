//! gRPC: `keelson.cluster.v1.Cluster` over the same registry as REST, and [`backup`]. Wire types do not leave this
//! module.

use std::sync::Arc;
use std::time::Duration;

use access::audit;
use api::Error;
use api::schema::Message;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use http_body_util::BodyExt;
use proto::cluster::cluster_server::{Cluster, ClusterServer};
use proto::cluster::*;
use registry::decode;
use registry::memory::{MemoryEstimate, MemoryReservation};
use registry::patch::PatchType;
use registry::pods::BindingTarget;
use registry::{AuthorizedRequest, Registry, scale, served};
use serde_json::Value;
use tonic::{Code, Request, Response, Status};
use types::access::{RequestAttributes, UserInfo};
use types::field::text;
use types::options::{DeleteOptions, FieldValidation, ListOptions, WatchOptions, WriteOptions};

pub mod backup;
pub(crate) mod receive;
mod services;
mod watch;

pub use services::GrpcServices;

use crate::calls::{self, CallResult, PatchOperation, WriteBody};
use crate::expiring::ExpiringStream;
use crate::flowcontrol;
use crate::http::body;
use crate::http::request_info::named_by_selector;

/// Total size of the objects in one `ListReply`, in bytes; well below tonic's message limit of 4 MiB.
const LIST_CHUNK: usize = 1 << 20;
/// An unread list keeps deleted objects in memory. The limit is long because a daemon on a slow link must finish.
const LIST_TIMEOUT: Duration = Duration::from_secs(3600);
/// Maximum request size in bytes; sized for a batch of statuses.
const REQUEST_LIMIT: usize = 16 << 20;
/// Concurrency of a batch call's items, which then share one Raft log entry.
const BATCH: usize = 512;

pub struct ClusterService {
    registry: Arc<Registry>,
    shutdown: daemon::Shutdown,
}

/// The service, ready to be mounted.
pub fn service(registry: Arc<Registry>, shutdown: daemon::Shutdown) -> ClusterServer<ClusterService> {
    ClusterServer::new(ClusterService { registry, shutdown })
        .max_decoding_message_size(REQUEST_LIMIT)
        .max_encoding_message_size(REQUEST_LIMIT)
}

/// Converts an API error to a gRPC status with the closest code and the `Status` in its details.
pub(crate) fn status(error: &Error) -> Status {
    let code = match error.code {
        400 | 422 => Code::InvalidArgument,
        401 => Code::Unauthenticated,
        403 => Code::PermissionDenied,
        404 => Code::NotFound,
        409 if error.is_already_exists() => Code::AlreadyExists,
        409 => Code::Aborted,
        410 => Code::OutOfRange,
        413 | 429 => Code::ResourceExhausted,
        405 | 406 | 415 => Code::Unimplemented,
        // Clients fail over on Unavailable, since another server may recover within seconds.
        503 if error.retry_after_seconds().is_some() => Code::Unavailable,
        503 => Code::Unknown,
        504 => Code::DeadlineExceeded,
        _ => Code::Internal,
    };
    Status::with_details(code, error.message.clone(), encode_status(error))
}

/// A middleware error as a gRPC response.
pub(crate) fn error_response(error: &Error) -> body::Response {
    status(error)
        .into_http::<tonic::body::Body>()
        .map(|b| b.map_err(body::BodyError::from).boxed_unsync())
}

fn encode_status(error: &Error) -> Bytes {
    Bytes::from(error.encode())
}

fn user<T>(request: &Request<T>) -> Arc<UserInfo> {
    request
        .extensions()
        .get::<Arc<UserInfo>>()
        .cloned()
        .unwrap_or_else(|| Arc::new(UserInfo::anonymous()))
}

fn refuse_removed_kubelet<T>(request: &Request<T>, resource: Option<&Resource>, fields: &str) -> Result<(), Status> {
    match request.extensions().get::<crate::revocation::RemovedKubelet>() {
        Some(kubelet) => kubelet.check(resource, fields).map_err(|error| status(&error)),
        None => Ok(()),
    }
}

/// The authorization attributes of a call.
fn attributes(
    verb: &str,
    resource: Option<&Resource>,
    namespace: &str,
    name: &str,
    subresource: &str,
) -> Result<RequestAttributes, Error> {
    let resource = resource.ok_or_else(|| Error::bad_request("resource must be given"))?;
    let resource = (&*resource.group, &*resource.version, &*resource.resource);
    Ok(RequestAttributes::for_resource(verb, resource)
        .named(namespace, name)
        .with_subresource(subresource))
}

/// Adds field and label selectors to the attributes of a collection request.
fn selecting(attributes: RequestAttributes, fields: &str, labels: &str) -> RequestAttributes {
    // As over HTTP: a list or watch of one object may be allowed by its name.
    let name = match attributes.verb.as_str() {
        "list" | "watch" => named_by_selector(fields).unwrap_or_default(),
        _ => attributes.name,
    };
    RequestAttributes {
        name,
        field_selector: fields.to_owned(),
        label_selector: labels.to_owned(),
        ..attributes
    }
}

impl ClusterService {
    async fn access(&self, user: Arc<UserInfo>, attributes: RequestAttributes) -> Result<AuthorizedRequest, Error> {
        audit::describe(&attributes);
        flowcontrol::call::enter(&user, &attributes).await?;
        let access = self.registry.authorize(user, attributes).await?;
        // gRPC calls cannot carry streaming subresources.
        match served::is_stream(&access.attributes.subresource) {
            true => Err(Error::no_such_method()),
            false => Ok(access),
        }
    }

    async fn reserve_for_message(
        &self,
        access: &AuthorizedRequest,
        message: &[u8],
    ) -> Result<Option<MemoryReservation>, Error> {
        let estimate = MemoryEstimate::of_message(access.kind.info.message, message);
        self.registry.reserve_for_body(access, estimate).await
    }

    async fn do_create(&self, user: Arc<UserInfo>, r: CreateRequest) -> Result<ObjectReply, Error> {
        // The name comes from the object itself; otherwise a caller could be authorized under another name.
        let parent = if r.subresource.is_empty() { "" } else { &r.name };
        let request_attributes = attributes("create", r.resource.as_ref(), &r.namespace, parent, &r.subresource)?;
        let access = self.access(user, request_attributes).await?;
        let options = write_options(r.dry_run, r.field_manager);
        let _memory = self.reserve_for_message(&access, &r.object).await?;
        let outcome = calls::create(&self.registry, &access, WriteBody::Message(&r.object), &options).await?;
        reply(&access, outcome.answer, outcome.warnings)
    }

    async fn do_update(&self, user: Arc<UserInfo>, r: UpdateRequest) -> Result<ObjectReply, Error> {
        let request_attributes = attributes("update", r.resource.as_ref(), &r.namespace, &r.name, &r.subresource)?;
        let access = self.access(user, request_attributes).await?;
        let options = write_options(r.dry_run, r.field_manager);
        let _memory = self.reserve_for_message(&access, &r.object).await?;
        let outcome = calls::update(&self.registry, &access, WriteBody::Message(&r.object), &options).await?;
        reply(&access, outcome.answer, outcome.warnings)
    }

    async fn do_patch(&self, user: Arc<UserInfo>, r: PatchRequest) -> Result<ObjectReply, Error> {
        let request_attributes = attributes("patch", r.resource.as_ref(), &r.namespace, &r.name, &r.subresource)?;
        let access = self.access(user, request_attributes).await?;
        let change = match r.r#type() {
            proto::cluster::PatchType::Json => PatchOperation::Patch(PatchType::Json, &r.patch),
            proto::cluster::PatchType::Merge => PatchOperation::Patch(PatchType::Merge, &r.patch),
            proto::cluster::PatchType::StrategicMerge => PatchOperation::Patch(PatchType::Strategic, &r.patch),
            proto::cluster::PatchType::Apply => PatchOperation::Apply {
                configuration: &r.patch,
                force: r.force,
            },
            proto::cluster::PatchType::Unspecified => {
                return Err(Error::bad_request("the type of the patch must be given"));
            }
        };
        let options = write_options(r.dry_run, r.field_manager.clone());
        let estimate = match change {
            PatchOperation::Patch(PatchType::Json, patch) => MemoryEstimate::of_json_patch(patch),
            PatchOperation::Patch(_, patch) => MemoryEstimate::of_json(patch),
            PatchOperation::Apply { configuration, .. } => MemoryEstimate::of_yaml(configuration),
        };
        let _memory = self.registry.reserve_for_body(&access, estimate).await?;
        let outcome = calls::patch(&self.registry, &access, change, &options).await?;
        reply(&access, outcome.answer, outcome.warnings)
    }

    async fn do_delete(&self, user: Arc<UserInfo>, r: DeleteRequest) -> Result<DeleteReply, Error> {
        let access = self
            .access(
                user,
                attributes("delete", r.resource.as_ref(), &r.namespace, &r.name, "")?,
            )
            .await?;
        let preconditions = r.preconditions.unwrap_or_default();
        let options = DeleteOptions {
            grace_period_seconds: r.grace_period_seconds,
            propagation: propagation(&r.propagation_policy)?,
            uid: Some(preconditions.uid).filter(|u| !u.is_empty()),
            resource_version: Some(preconditions.resource_version).filter(|v| !v.is_empty()),
            dry_run: r.dry_run,
            ignore_read_errors: false,
        };
        let removed = self.registry.delete(&access, &options).await?;
        Ok(DeleteReply {
            object: access.kind.proto(&removed.entry)?,
            gone: removed.gone,
        })
    }

    async fn do_delete_collection(
        &self,
        user: Arc<UserInfo>,
        r: DeleteCollectionRequest,
    ) -> Result<DeleteCollectionReply, Error> {
        let access = self
            .access(
                user,
                selecting(
                    attributes("deletecollection", r.resource.as_ref(), &r.namespace, "", "")?,
                    &r.field_selector,
                    &r.label_selector,
                ),
            )
            .await?;
        let options = DeleteOptions {
            grace_period_seconds: r.grace_period_seconds,
            propagation: propagation(&r.propagation_policy)?,
            ..DeleteOptions::default()
        };
        let list = ListOptions {
            label_selector: r.label_selector,
            field_selector: r.field_selector,
            ..ListOptions::default()
        };
        let removed = self.registry.delete_collection(&access, &list, &options).await?;
        Ok(DeleteCollectionReply {
            matched: removed.entries.len() as i64,
        })
    }

    async fn do_list(
        &self,
        user: Arc<UserInfo>,
        r: ListRequest,
    ) -> Result<BoxStream<'static, Result<ListReply, Status>>, Error> {
        let request_attributes = selecting(
            attributes("list", r.resource.as_ref(), &r.namespace, "", "")?,
            &r.field_selector,
            &r.label_selector,
        );
        let kind = self.registry.find(
            &request_attributes.group,
            &request_attributes.version,
            &request_attributes.resource,
        );
        let is_nowhere = !request_attributes.namespace.is_empty() && kind.is_some_and(|kind| !kind.info.namespaced);
        let access = match self.access(user, request_attributes).await {
            // A quota may count a cluster-scoped kind, so kube-controller-manager lists it in a namespace; the result
            // is empty.
            Err(error) if is_nowhere && error.is_not_found() => {
                let none = ListReply {
                    resource_version: self.registry.store().revision().to_string(),
                    ..ListReply::default()
                };
                return Ok(stream::iter([Ok(none)]).boxed());
            }
            access => access?,
        };
        let options = ListOptions {
            label_selector: r.label_selector,
            field_selector: r.field_selector,
            resource_version: r.resource_version,
            resource_version_match: r.resource_version_match,
            limit: usize::try_from(r.limit).map_err(|_| Error::bad_request("limit must not be negative"))?,
            continue_: r.r#continue,
            send_initial_events: None,
        };
        let page = self.registry.list(&access, &options).await?;
        let kind = access.kind;
        let mut entries = page.entries.into_iter();
        let mut last = Some((
            page.revision.to_string(),
            page.continue_,
            page.remaining.unwrap_or(0) as i64,
        ));
        // Generated lazily, so only one reply is in memory at a time.
        let replies = std::iter::from_fn(move || {
            last.as_ref()?;
            let mut reply = ListReply::default();
            let mut size = 0;
            while size < LIST_CHUNK {
                let Some(entry) = entries.next() else {
                    if let Some((revision, token, remaining)) = last.take() {
                        (reply.resource_version, reply.r#continue, reply.remaining_item_count) =
                            (revision, token, remaining);
                    }
                    return Some(Ok(reply));
                };
                match kind.proto(&entry) {
                    Ok(object) => {
                        size += object.len();
                        reply.objects.push(object);
                    }
                    Err(error) => {
                        last = None;
                        return Some(Err(status(&error)));
                    }
                }
            }
            Some(Ok(reply))
        });
        let timeout = Err(Status::deadline_exceeded("the list was not read in time"));
        Ok(ExpiringStream::new(stream::iter(replies), LIST_TIMEOUT, Some(timeout)).boxed())
    }

    async fn bind_one(&self, user: Arc<UserInfo>, binding: Binding) -> Result<(), Error> {
        let pods = Resource {
            group: String::new(),
            version: "v1".into(),
            resource: "pods".into(),
        };
        let access = self
            .access(
                user,
                attributes("create", Some(&pods), &binding.namespace, &binding.name, "binding")?,
            )
            .await?;
        if binding.node.is_empty() {
            return Err(Error::bad_request("node must be given"));
        }
        let target = BindingTarget {
            node: binding.node,
            uid: binding.uid,
            ..BindingTarget::default()
        };
        self.registry.bind(&access, &target, false).await
    }

    async fn update_one_status(
        &self,
        user: Arc<UserInfo>,
        resource: Resource,
        object: Vec<u8>,
        options: &WriteOptions,
    ) -> Result<(), Error> {
        use types::wire;
        let metadata = wire::bytes(&object, wire::METADATA).unwrap_or_default();
        let (namespace, name) = (wire::text(metadata, wire::NAMESPACE), wire::text(metadata, wire::NAME));
        let access = self
            .access(user, attributes("update", Some(&resource), namespace, name, "status")?)
            .await?;
        let api_version = access.kind.api_version();
        let _memory = self.reserve_for_message(&access, &object).await?;
        let write = async {
            let value = decode::from_message(access.kind.expected_type(&api_version), &object)?;
            // With a resourceVersion, the client has seen the whole current object.
            match text(&value, "/metadata/resourceVersion") {
                "" => self.registry.update_status(&access, value, options).await,
                _ => self.registry.update(&access, value, options).await,
            }
        };
        registry::large_objects::poll_in_place_if_large(object.len(), std::pin::pin!(write))
            .await
            .map(drop)
    }
}

fn write_options(dry_run: bool, field_manager: String) -> WriteOptions {
    WriteOptions {
        dry_run,
        field_manager,
        field_validation: FieldValidation::Ignore,
        ..WriteOptions::default()
    }
}

/// Encodes a result as a reply, in the client's API version.
fn reply(access: &AuthorizedRequest, result: CallResult, warnings: Vec<String>) -> Result<ObjectReply, Error> {
    let encode = |message: &'static Message, value: &Value| {
        let object = api::codec::value_to_proto(message, value).map_err(Error::internal)?;
        Ok::<_, Error>(object.into())
    };
    let object = match result {
        CallResult::Object(entry) => access.kind.proto(&entry)?,
        CallResult::Scale(view) => encode(scale::expected_type()?.message, &view)?,
        CallResult::Document(document, message) => encode(message, &document)?,
        CallResult::Done => Bytes::new(),
    };
    Ok(ObjectReply { object, warnings })
}

fn propagation(policy: &str) -> Result<Option<types::options::DeletionPropagation>, Error> {
    if policy.is_empty() {
        return Ok(None);
    }
    DeleteOptions::parse_propagation(policy)
        .map(Some)
        .ok_or_else(|| Error::bad_request(format!("propagation policy {policy:?} does not exist")))
}

fn outcome(result: Result<(), Error>) -> Outcome {
    Outcome {
        status: result.err().map(|error| encode_status(&error)).unwrap_or_default(),
    }
}

fn answer<T>(result: Result<T, Error>) -> Result<Response<T>, Status> {
    result.map(Response::new).map_err(|error| {
        audit::failed(&error);
        status(&error)
    })
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    type ListStream = BoxStream<'static, Result<ListReply, Status>>;
    type WatchStream = BoxStream<'static, Result<WatchReply, Status>>;

    async fn get(&self, request: Request<GetRequest>) -> Result<Response<ObjectReply>, Status> {
        let (user, r) = (user(&request), request.into_inner());
        let get = async {
            let access = self
                .access(
                    user,
                    attributes("get", r.resource.as_ref(), &r.namespace, &r.name, &r.subresource)?,
                )
                .await?;
            reply(
                &access,
                calls::get(&self.registry, &access, &r.resource_version).await?,
                Vec::new(),
            )
        };
        answer(get.await)
    }

    async fn list(&self, request: Request<ListRequest>) -> Result<Response<Self::ListStream>, Status> {
        let list = request.get_ref();
        refuse_removed_kubelet(&request, list.resource.as_ref(), &list.field_selector)?;
        let user = user(&request);
        answer(self.do_list(user, request.into_inner()).await)
    }

    async fn watch(&self, request: Request<WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let watch = request.get_ref();
        refuse_removed_kubelet(&request, watch.resource.as_ref(), &watch.field_selector)?;
        let (user, r) = (user(&request), request.into_inner());
        let start = async {
            let access = self
                .access(
                    user,
                    selecting(
                        attributes("watch", r.resource.as_ref(), &r.namespace, "", "")?,
                        &r.field_selector,
                        &r.label_selector,
                    ),
                )
                .await?;
            let options = WatchOptions {
                label_selector: r.label_selector,
                field_selector: r.field_selector,
                resource_version: r.resource_version,
                resource_version_match: if r.send_initial_events {
                    "NotOlderThan".into()
                } else {
                    String::new()
                },
                continue_: String::new(),
                allow_bookmarks: r.allow_bookmarks,
                send_initial_events: r.send_initial_events.then_some(true),
            };
            Ok(watch::replies(
                self.registry.watch(&access, &options).await?,
                r.timeout_seconds,
                self.shutdown.clone(),
            )
            .boxed())
        };
        answer(start.await)
    }

    async fn create(&self, request: Request<CreateRequest>) -> Result<Response<ObjectReply>, Status> {
        let user = user(&request);
        answer(self.do_create(user, request.into_inner()).await)
    }

    async fn update(&self, request: Request<UpdateRequest>) -> Result<Response<ObjectReply>, Status> {
        let user = user(&request);
        answer(self.do_update(user, request.into_inner()).await)
    }

    async fn patch(&self, request: Request<PatchRequest>) -> Result<Response<ObjectReply>, Status> {
        let user = user(&request);
        answer(self.do_patch(user, request.into_inner()).await)
    }

    async fn delete(&self, request: Request<DeleteRequest>) -> Result<Response<DeleteReply>, Status> {
        let user = user(&request);
        answer(self.do_delete(user, request.into_inner()).await)
    }

    async fn delete_collection(
        &self,
        request: Request<DeleteCollectionRequest>,
    ) -> Result<Response<DeleteCollectionReply>, Status> {
        let user = user(&request);
        answer(self.do_delete_collection(user, request.into_inner()).await)
    }

    async fn bind(&self, request: Request<BindRequest>) -> Result<Response<BindReply>, Status> {
        let user = user(&request);
        let parts = request
            .into_inner()
            .bindings
            .into_iter()
            .map(|binding| audit::part(self.bind_one(user.clone(), binding)));
        let outcomes = stream::iter(parts).buffered(BATCH).map(outcome).collect().await;
        Ok(Response::new(BindReply { outcomes }))
    }

    async fn update_statuses(
        &self,
        request: Request<UpdateStatusesRequest>,
    ) -> Result<Response<UpdateStatusesReply>, Status> {
        let (user, r) = (user(&request), request.into_inner());
        let resource = r.resource.unwrap_or_default();
        let options = write_options(false, r.field_manager);
        let parts = r
            .objects
            .into_iter()
            .map(|object| audit::part(self.update_one_status(user.clone(), resource.clone(), object.into(), &options)));
        let outcomes = stream::iter(parts).buffered(BATCH).map(outcome).collect().await;
        Ok(Response::new(UpdateStatusesReply { outcomes }))
    }
}
