//! Exec, attach and port-forward: gRPC from kube-apiserver, SPDY to the runtime's streaming server.
//!
//! Stateless: a stream ends when either side closes. The first reply confirms that the runtime accepted the call;
//! earlier failures are the call's own error.
//!
//! containerd's streaming server also supports WebSocket v4, but that protocol cannot half-close standard input.

mod command;
mod ports;
mod replay;

use std::sync::Arc;
use std::time::Duration;

use proto::node;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use kubelet_base::pod_source::matches_uid;
use kubelet_base::runtime::model::{ObservedContainer, ObservedContainerState, ObservedPod};
use kubelet_base::runtime::{CriClient, CriError};
use kubelet_pods::PodWorkers;

pub use command::{attach, exec};
pub use ports::port_forward;

/// Messages buffered in each direction.
const QUEUE_SIZE: usize = 16;
/// Timeout for the caller's first message.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub struct StreamDeps {
    pub pods: Arc<PodWorkers>,
    pub runtime: CriClient,
    /// Cancels all streams.
    pub stop: CancellationToken,
}

async fn first_message<T>(input: &mut Streaming<T>) -> Result<T, Status> {
    let first = tokio::time::timeout(OPEN_TIMEOUT, input.message()).await;
    let first = first.map_err(|_| Status::deadline_exceeded("timed out waiting for the first message"))??;
    first.ok_or_else(|| Status::invalid_argument("the call ended before its first message"))
}

async fn observe_pod(containers: &StreamDeps, namespace: &str, name: &str, uid: &str) -> Result<ObservedPod, Status> {
    let pod = containers
        .pods
        .find(namespace, name)
        .ok_or_else(|| Status::not_found(format!("pod does not exist: {namespace}/{name}")))?;
    let found = pod.metadata.uid.clone().unwrap_or_default();
    if !matches_uid(&pod, uid) {
        return Err(Status::not_found(format!("pod {namespace}/{name} has a different UID")));
    }
    containers
        .runtime
        .observe(&found, &ObservedPod::default())
        .await
        .map_err(runtime_error_status)
}

async fn running_container(containers: &StreamDeps, wanted: &node::ContainerRef) -> Result<ObservedContainer, Status> {
    let observed = observe_pod(containers, &wanted.namespace, &wanted.pod, &wanted.pod_uid).await?;
    let container = observed
        .container(&wanted.container)
        .filter(|container| container.state == ObservedContainerState::Running);
    container
        .cloned()
        .ok_or_else(|| Status::internal(format!("container not found (\"{}\")", wanted.container)))
}

fn runtime_error_status(error: CriError) -> Status {
    Status::internal(error.to_string())
}

/// Spawns a task that is cancelled at shutdown.
fn spawn(containers: &StreamDeps, task: impl Future<Output = ()> + Send + 'static) {
    let stop = containers.stop.clone();
    daemon::spawn(async move { stop.run_until_cancelled(task).await });
}
