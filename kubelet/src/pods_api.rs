//! Upstream's Pods API `v1alpha1`: agents on the node read its pods with their current status, also while the API server
//! is unreachable.

use crate::devices::wire::Empty;
use crate::plugin::{self, unary};
use api::Object as _;
use api::core::v1::Pod;
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use http::{Request, Response};
use hyper::body::Incoming;
use prost::Message;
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

const ADDED: i32 = 1;
const MODIFIED: i32 = 2;
const DELETED: i32 = 3;
const INITIAL_SYNC_COMPLETE: i32 = 4;

#[derive(Message)]
struct GetPodRequest {
    #[prost(string, tag = "1")]
    uid: String,
}

/// With one pod, this is also the encoding of `GetPodResponse`.
#[derive(Message)]
struct ListPodsResponse {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pods: Vec<Bytes>,
}

#[derive(Message)]
struct WatchPodsEvent {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(bytes = "bytes", tag = "2")]
    pod: Bytes,
}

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
            "/v1alpha1.Pods/ListPods" => {
                let pods = self.pods.borrow().values().cloned().collect();
                unary(request, |Empty {}| Ok(ListPodsResponse { pods })).await
            }
            "/v1alpha1.Pods/GetPod" => {
                let get = |GetPodRequest { uid }| match self.pods.borrow().get(&uid) {
                    Some(pod) => Ok(ListPodsResponse {
                        pods: vec![pod.clone()],
                    }),
                    None => Err(Status::not_found(format!("pod with UID {uid} not found"))),
                };
                unary(request, get).await
            }
            "/v1alpha1.Pods/WatchPods" => {
                let watch = tower::service_fn(|_: tonic::Request<Empty>| {
                    std::future::ready(Ok(tonic::Response::new(events(self.pods.subscribe()).map(Ok).boxed())))
                });
                let codec = tonic_prost::ProstCodec::<WatchPodsEvent, Empty>::default();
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
        kind: INITIAL_SYNC_COMPLETE,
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
        .map(|(_, pod)| (DELETED, pod));
    let others = new.iter().filter_map(|(uid, pod)| match old.get(uid) {
        None => Some((ADDED, pod)),
        Some(before) => (before != pod).then_some((MODIFIED, pod)),
    });
    deleted
        .chain(others)
        .map(|(kind, pod)| WatchPodsEvent { kind, pod: pod.clone() })
        .collect()
}
