//! Upstream's Pods API `v1alpha1`: agents on the node read its pods with their current status, also while the API server
//! is unreachable.

use api::Object as _;
use api::core::v1::Pod;
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use http::{Request, Response};
use hyper::body::Incoming;
use kubelet_base::plugin::{self, unary};
use kubelet_proto::pods::{
    EventType, GetPodRequest, GetPodResponse, ListPodsRequest, ListPodsResponse, WatchPodsEvent, WatchPodsRequest,
    method,
};
use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;

/// Protobuf messages by UID.
type EncodedPods = BTreeMap<String, Bytes>;

#[derive(Debug, Default)]
pub struct PodsApi {
    pods: watch::Sender<EncodedPods>,
    is_synced: AtomicBool,
}

impl PodsApi {
    pub(crate) fn set(&self, pod: &Pod) {
        let message = Bytes::from(pod.encode());
        self.pods
            .send_if_modified(|pods| pods.insert(pod.uid().to_owned(), message.clone()) != Some(message));
    }

    pub(crate) fn remove(&self, uid: &str) {
        self.pods.send_if_modified(|pods| pods.remove(uid).is_some());
    }

    /// Until this is called, requests fail instead of returning only some of the pods.
    pub fn mark_synced(&self) {
        self.is_synced.store(true, Relaxed);
    }

    /// Serves the API below the kubelet's root directory until `stop`.
    ///
    /// # Errors
    ///
    /// If the socket cannot be created.
    pub async fn serve(self: Arc<Self>, root: &Path, stop: CancellationToken) -> std::io::Result<()> {
        let directory = root.join("pods-api");
        std::fs::create_dir_all(&directory)?;
        // The only access control, for the pods of all tenants.
        std::fs::set_permissions(&directory, std::fs::Permissions::from_mode(0o700))?;
        let listener = plugin::listen(&directory.join("pods-api.sock"))?;
        plugin::serve(listener, stop, move |request| self.clone().handle(request)).await
    }

    async fn handle(self: Arc<Self>, request: Request<Incoming>) -> Response<Body> {
        if !self.is_synced.load(Relaxed) {
            return Status::failed_precondition("the kubelet has not loaded its pods yet").into_http();
        }
        match request.uri().path() {
            method::LIST_PODS => {
                let pods = self.pods.borrow().values().cloned().collect();
                unary(request, |ListPodsRequest {}| Ok(ListPodsResponse { pods })).await
            }
            method::GET_POD => {
                let get = |GetPodRequest { pod_uid: uid }| match self.pods.borrow().get(&uid) {
                    Some(pod) => Ok(GetPodResponse { pod: pod.clone() }),
                    None => Err(Status::not_found(format!("pod with UID {uid} not found"))),
                };
                unary(request, get).await
            }
            method::WATCH_PODS => {
                let watch = tower::service_fn(|_: tonic::Request<WatchPodsRequest>| {
                    std::future::ready(Ok(tonic::Response::new(events(self.pods.subscribe()).map(Ok).boxed())))
                });
                let codec = tonic_prost::ProstCodec::<WatchPodsEvent, WatchPodsRequest>::default();
                tonic::server::Grpc::new(codec).server_streaming(watch, request).await
            }
            _ => Status::unimplemented("unknown method").into_http(),
        }
    }
}

/// Nothing is queued for a slow client: it gets the difference to the state that it last saw.
fn events(mut pods: watch::Receiver<EncodedPods>) -> impl Stream<Item = WatchPodsEvent> {
    let seen = pods.borrow_and_update().clone();
    let mut initial = changes(&EncodedPods::new(), &seen);
    initial.push(WatchPodsEvent {
        r#type: EventType::InitialSyncComplete.into(),
        pod: Bytes::new(),
    });
    let later = stream::unfold((pods, seen), |(mut pods, seen)| async move {
        pods.changed().await.ok()?;
        let current = pods.borrow_and_update().clone();
        Some((stream::iter(changes(&seen, &current)), (pods, current)))
    });
    stream::iter(initial).chain(later.flatten())
}

fn changes(old: &EncodedPods, new: &EncodedPods) -> Vec<WatchPodsEvent> {
    let deleted = old
        .iter()
        .filter(|(uid, _)| !new.contains_key(*uid))
        .map(|(_, pod)| (EventType::Deleted, pod));
    let others = new.iter().filter_map(|(uid, pod)| match old.get(uid) {
        None => Some((EventType::Added, pod)),
        Some(before) => (before != pod).then_some((EventType::Modified, pod)),
    });
    deleted
        .chain(others)
        .map(|(kind, pod)| WatchPodsEvent {
            r#type: kind.into(),
            pod: pod.clone(),
        })
        .collect()
}
