//! A daemon's simulated connection to the store: calls take time and fail before or after taking effect, and each watch
//! lags independently.
//!
//! A process crashes between two writes; none of its later calls takes effect or gets a response.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use api::resources::{self, ResourceInfo};
use api::{Error, fields, labels};
use client::Client;
use http_body_util::Full;
use parking_lot::Mutex;
use proto::cluster as pb;
use proto::cluster::cluster_server::{Cluster, ClusterServer};
use rand::Rng;
use rand::rngs::StdRng;
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use tonic::codegen::Service as _;
use tonic::{Code, Request, Response, Status};

use crate::store::{
    DeleteOptions, ModelStore, PatchType, SharedStore, StoreKey, StoreWrite, StoredObject, Subresource, find, text,
};

/// The faults currently injected.
#[derive(Debug, Default)]
pub struct NetworkFaults {
    /// Calls fail before taking effect, and watches close.
    pub is_windy: AtomicBool,
    /// Calls take effect but lose their response.
    pub is_stormy: AtomicBool,
    /// Watches deliver no events.
    pub is_frozen: AtomicBool,
    /// Writes and reads are delayed, except the lists that fill caches.
    pub is_held: AtomicBool,
    /// Reads fail.
    pub is_silent: AtomicBool,
}

pub struct SimulatedConnection {
    name: String,
    store: SharedStore,
    weather: Arc<NetworkFaults>,
    rng: Mutex<StdRng>,
    is_dead: AtomicBool,
    /// The number of writes left before the process crashes.
    writes_left: AtomicI64,
}

/// A newtype, so that the generated service trait can be implemented.
#[derive(Clone)]
struct SimulatedApiService(Arc<SimulatedConnection>);

type RpcResult<T> = Result<Response<T>, Status>;
type RpcStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

fn status(error: &Error) -> Status {
    Status::with_details(Code::Unknown, error.message.clone(), error.encode().into())
}

fn resource(resource: Option<pb::Resource>) -> Result<usize, Status> {
    let named = resource.unwrap_or_default();
    find(&named.group, &named.version, &named.resource).ok_or_else(|| status(&Error::no_such_path()))
}

/// The objects that a list or watch selects.
struct Selection {
    resource: usize,
    namespace: String,
    labels: labels::Selector,
    fields: fields::Selector,
}

impl Selection {
    fn new(of: Option<pb::Resource>, namespace: String, labels: &str, fields: &str) -> Result<Selection, Status> {
        let unreadable = |error: &dyn std::fmt::Display| status(&Error::bad_request(error.to_string()));
        Ok(Selection {
            resource: resource(of)?,
            namespace,
            labels: labels::Selector::parse(labels).map_err(|error| unreadable(&error))?,
            fields: fields::Selector::parse(fields).map_err(|error| unreadable(&error))?,
        })
    }

    fn has(&self, store_key: &StoreKey, stored: &StoredObject) -> bool {
        let labels = stored.value["metadata"]["labels"].as_object().into_iter().flatten();
        let labels = labels.map(|(key, value)| (key.clone(), value.as_str().unwrap_or("").to_owned()));
        let field = |path: &str| Some(text(&stored.value, &format!("/{}", path.replace('.', "/"))));
        (self.namespace.is_empty() || self.namespace == store_key.namespace)
            && (self.labels.is_empty() || self.labels.matches(&labels.collect()))
            && self.fields.matches(field)
    }

    /// The watch event for a write, if it concerns this selection.
    fn event(&self, change: &StoreWrite) -> Option<pb::WatchEvent> {
        let was_in = change.old.as_ref().is_some_and(|old| self.has(&change.key, old));
        let is_in = !change.is_removal && self.has(&change.key, &change.new);
        let kind = match (was_in, is_in) {
            (false, false) => return None,
            (false, true) => pb::EventType::Added,
            (true, true) => pb::EventType::Modified,
            (true, false) => pb::EventType::Deleted,
        };
        Some(pb::WatchEvent {
            r#type: kind.into(),
            object: change.new.bytes.clone(),
            initial_events_end: false,
        })
    }
}

/// Controllers list APIServices over REST; the model has none.
fn is_api_service_request(request: &http::Request<Body>) -> bool {
    request.uri().path() == "/apis/apiregistration.k8s.io/v1/apiservices"
}

impl SimulatedConnection {
    pub fn new(
        name: String,
        store: &SharedStore,
        weather: &Arc<NetworkFaults>,
        rng: StdRng,
    ) -> Arc<SimulatedConnection> {
        Arc::new(SimulatedConnection {
            name,
            store: store.clone(),
            weather: weather.clone(),
            rng: Mutex::new(rng),
            is_dead: AtomicBool::new(false),
            writes_left: AtomicI64::new(i64::MAX),
        })
    }

    pub fn client(self: &Arc<SimulatedConnection>) -> Client {
        let server = ClusterServer::new(SimulatedApiService(self.clone())).max_decoding_message_size(usize::MAX);
        Client::in_process(client::InProcessServer::new(tower::service_fn(move |request| {
            let mut server = server.clone();
            async move {
                match is_api_service_request(&request) {
                    true => Ok(http::Response::new(Body::new(Full::from(r#"{"items": []}"#)))),
                    false => server.call(request).await,
                }
            }
        })))
    }

    /// Crashes the process after this many more writes.
    pub fn die_after(&self, writes: i64) {
        self.writes_left.store(writes, Ordering::Relaxed);
        if writes == 0 {
            self.is_dead.store(true, Ordering::Relaxed);
        }
    }

    pub fn is_dead(&self) -> bool {
        self.is_dead.load(Ordering::Relaxed)
    }

    fn one_in(&self, of: u32) -> bool {
        self.rng.lock().random_ratio(1, of)
    }

    async fn delay(&self, max_delay: u64) {
        let time = self.rng.lock().random_range(0..=max_delay);
        tokio::time::sleep(Duration::from_millis(time)).await;
        if self.is_dead() {
            std::future::pending::<()>().await;
        }
    }

    async fn held(&self) {
        while self.weather.is_held.load(Ordering::Relaxed) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    async fn ask(&self) -> Result<(), Status> {
        self.held().await;
        match self.weather.is_silent.load(Ordering::Relaxed) {
            true => Err(Status::unavailable("the silence")),
            false => Ok(()),
        }
    }

    async fn read<T>(&self, read: impl FnOnce(&ModelStore) -> Result<T, Error> + Send) -> Result<T, Status> {
        self.delay(10).await;
        if self.weather.is_windy.load(Ordering::Relaxed) && self.one_in(50) {
            return Err(Status::unavailable("the wind"));
        }
        let response = read(&self.store.lock());
        self.delay(10).await;
        response.map_err(|error| status(&error))
    }

    async fn write<T>(&self, write: impl FnOnce(&mut ModelStore) -> Result<T, Error> + Send) -> Result<T, Status> {
        self.held().await;
        self.delay(30).await;
        if self.weather.is_windy.load(Ordering::Relaxed) && self.one_in(25) {
            return Err(Status::unavailable("the wind"));
        }
        let response = {
            let mut store = self.store.lock();
            store.actor.clone_from(&self.name);
            store.requests += 1;
            write(&mut store)
        };
        if response.is_ok() && self.writes_left.fetch_sub(1, Ordering::Relaxed) == 1 {
            self.is_dead.store(true, Ordering::Relaxed);
        }
        self.delay(30).await;
        if self.weather.is_stormy.load(Ordering::Relaxed) && self.one_in(25) {
            return Err(Status::unavailable("the storm"));
        }
        response.map_err(|error| status(&error))
    }

    /// Sends the events after `revision`, in order but delayed, until the watch closes.
    async fn relay(
        self: Arc<SimulatedConnection>,
        selection: Selection,
        revision: u64,
        to: mpsc::Sender<Result<pb::WatchReply, Status>>,
    ) {
        if self.weather.is_frozen.load(Ordering::Relaxed) {
            return to.closed().await;
        }
        let mut news = self.store.lock().subscribe(selection.resource);
        let mut seen = self.store.lock().changes[selection.resource].partition_point(|it| it.revision <= revision);
        loop {
            let lag = if self.one_in(20) { 3000 } else { 200 };
            self.delay(lag).await;
            let events: Vec<_> = {
                let store = self.store.lock();
                let changes = &store.changes[selection.resource];
                let new = changes[seen..]
                    .iter()
                    .filter_map(|change| selection.event(change))
                    .collect();
                seen = changes.len();
                new
            };
            if !events.is_empty() && to.send(Ok(pb::WatchReply { events })).await.is_err() {
                return;
            }
            if self.weather.is_windy.load(Ordering::Relaxed) && self.one_in(30) {
                if self.one_in(2) {
                    let expired = pb::WatchEvent {
                        r#type: pb::EventType::Error.into(),
                        object: Error::expired("too old resource version").encode().into(),
                        initial_events_end: false,
                    };
                    let _ = to.send(Ok(pb::WatchReply { events: vec![expired] })).await;
                }
                return;
            }
            tokio::select! {
                biased;
                () = to.closed() => return,
                _ = news.wait_for(|count| *count > seen) => {}
            }
        }
    }
}

fn object_key(of: Option<pb::Resource>, namespace: String, name: String) -> Result<StoreKey, Status> {
    let resource = resource(of)?;
    let namespace = if resources::all()[resource].namespaced {
        namespace
    } else {
        String::new()
    };
    Ok(StoreKey {
        resource,
        namespace,
        name,
    })
}

fn object(stored: Arc<StoredObject>) -> Response<pb::ObjectReply> {
    Response::new(pb::ObjectReply {
        object: stored.bytes.clone(),
        warnings: Vec::new(),
    })
}

fn value(info: &ResourceInfo, bytes: &[u8]) -> Result<serde_json::Value, Error> {
    api::codec::proto_to_value(info.message, bytes).map_err(|error| Error::bad_request(error.to_string()))
}

fn outcome(outcome: Result<(), Error>) -> pb::Outcome {
    pb::Outcome {
        status: outcome.err().map(|error| error.encode().into()).unwrap_or_default(),
    }
}

#[tonic::async_trait]
impl Cluster for SimulatedApiService {
    type ListStream = RpcStream<pb::ListReply>;
    type WatchStream = RpcStream<pb::WatchReply>;

    async fn get(&self, request: Request<pb::GetRequest>) -> RpcResult<pb::ObjectReply> {
        let request = request.into_inner();
        let key = object_key(request.resource, request.namespace, request.name)?;
        self.0.ask().await?;
        self.0.read(|store| store.get(&key)).await.map(object)
    }

    async fn list(&self, request: Request<pb::ListRequest>) -> RpcResult<Self::ListStream> {
        let request = request.into_inner();
        let (labels, fields) = (request.label_selector, request.field_selector);
        let selection = Selection::new(request.resource, request.namespace, &labels, &fields)?;
        let list = |store: &ModelStore| {
            let chosen = store
                .all(selection.resource)
                .filter(|(key, stored)| selection.has(key, stored));
            Ok(pb::ListReply {
                objects: chosen.map(|(_, stored)| stored.bytes.clone()).collect(),
                resource_version: store.revision.to_string(),
                ..Default::default()
            })
        };
        if selection.namespace == "default" {
            self.0.ask().await?;
        }
        let listed = self.0.read(list).await?;
        Ok(Response::new(Box::pin(tokio_stream::once(Ok(listed)))))
    }

    async fn watch(&self, request: Request<pb::WatchRequest>) -> RpcResult<Self::WatchStream> {
        let request = request.into_inner();
        let (labels, fields) = (request.label_selector, request.field_selector);
        let selection = Selection::new(request.resource, request.namespace, &labels, &fields)?;
        let revision = request.resource_version.parse().unwrap_or(0);
        let (sender, receiver) = mpsc::channel(1);
        tokio::spawn(self.0.clone().relay(selection, revision, sender));
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn create(&self, request: Request<pb::CreateRequest>) -> RpcResult<pb::ObjectReply> {
        let request = request.into_inner();
        let at = resource(request.resource)?;
        let create = |store: &mut ModelStore| {
            let value = value(&resources::all()[at], &request.object)?;
            store.create(at, &request.namespace, value)
        };
        self.0.write(create).await.map(object)
    }

    async fn update(&self, request: Request<pb::UpdateRequest>) -> RpcResult<pb::ObjectReply> {
        let request = request.into_inner();
        let key = object_key(request.resource, request.namespace, request.name)?;
        let update = |store: &mut ModelStore| {
            let value = value(&resources::all()[key.resource], &request.object)?;
            store.update(&key, Subresource::parse(&request.subresource), value)
        };
        self.0.write(update).await.map(object)
    }

    async fn patch(&self, request: Request<pb::PatchRequest>) -> RpcResult<pb::ObjectReply> {
        let request = request.into_inner();
        let how = match request.r#type() {
            pb::PatchType::Json => PatchType::Json,
            pb::PatchType::Merge => PatchType::Merge,
            _ => PatchType::Strategic,
        };
        let key = object_key(request.resource, request.namespace, request.name)?;
        let part = Subresource::parse(&request.subresource);
        let patch = |store: &mut ModelStore| store.patch(&key, part, how, &request.patch);
        self.0.write(patch).await.map(object)
    }

    async fn delete(&self, request: Request<pb::DeleteRequest>) -> RpcResult<pb::DeleteReply> {
        let request = request.into_inner();
        let only = request.preconditions.unwrap_or_default();
        let how = DeleteOptions {
            uid: only.uid,
            resource_version: only.resource_version,
            propagation: request.propagation_policy,
            grace: request.grace_period_seconds,
        };
        let key = object_key(request.resource, request.namespace, request.name)?;
        let (stored, gone) = self.0.write(|store| store.delete(&key, &how)).await?;
        Ok(Response::new(pb::DeleteReply {
            object: stored.bytes.clone(),
            gone,
        }))
    }

    async fn delete_collection(
        &self,
        request: Request<pb::DeleteCollectionRequest>,
    ) -> RpcResult<pb::DeleteCollectionReply> {
        let request = request.into_inner();
        let (labels, fields) = (request.label_selector, request.field_selector);
        let selection = Selection::new(request.resource, request.namespace, &labels, &fields)?;
        let how = DeleteOptions {
            propagation: request.propagation_policy,
            grace: request.grace_period_seconds,
            ..Default::default()
        };
        let delete = |store: &mut ModelStore| {
            let chosen = store
                .all(selection.resource)
                .filter(|(key, stored)| selection.has(key, stored));
            let chosen: Vec<StoreKey> = chosen.map(|(key, _)| key.clone()).collect();
            for key in &chosen {
                store.delete(key, &how)?;
            }
            Ok(chosen.len() as i64)
        };
        let matched = self.0.write(delete).await?;
        Ok(Response::new(pb::DeleteCollectionReply { matched }))
    }

    async fn bind(&self, request: Request<pb::BindRequest>) -> RpcResult<pb::BindReply> {
        let bindings = request.into_inner().bindings;
        let bind = |store: &mut ModelStore| {
            let bound = bindings.into_iter().map(|binding| {
                let key = StoreKey {
                    resource: crate::store::resource_of::<api::core::v1::Pod>(),
                    namespace: binding.namespace,
                    name: binding.name,
                };
                outcome(store.bind(&key, &binding.uid, &binding.node))
            });
            Ok(bound.collect())
        };
        let outcomes = self.0.write(bind).await?;
        Ok(Response::new(pb::BindReply { outcomes }))
    }

    async fn update_statuses(&self, request: Request<pb::UpdateStatusesRequest>) -> RpcResult<pb::UpdateStatusesReply> {
        let request = request.into_inner();
        let at = resource(request.resource)?;
        let update = |store: &mut ModelStore| {
            let written = request.objects.iter().map(|object| {
                let value = value(&resources::all()[at], object)?;
                let key = StoreKey {
                    resource: at,
                    namespace: text(&value, "/metadata/namespace").to_owned(),
                    name: text(&value, "/metadata/name").to_owned(),
                };
                store.update(&key, Subresource::Status, value).map(drop)
            });
            Ok(written.map(outcome).collect())
        };
        let outcomes = self.0.write(update).await?;
        Ok(Response::new(pb::UpdateStatusesReply { outcomes }))
    }
}
