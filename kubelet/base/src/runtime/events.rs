//! Runtime events, used only to trigger a relist, which then finds out what changed.
//!
//! Uses CRI's GetContainerEvents if available (containerd 1.7 and later), otherwise containerd's native event stream on
//! the same socket, otherwise only the periodic relist.

use super::CriClient;
use futures_util::StreamExt as _;
use std::time::Duration;
use tokio::sync::watch::Sender;
use tokio_util::sync::CancellationToken;

/// `containerd.services.events.v1.SubscribeRequest`.
#[derive(Clone, PartialEq, prost::Message)]
struct SubscribeRequest {
    #[prost(string, repeated, tag = "1")]
    filters: Vec<String>,
}

/// `containerd.services.events.v1.Envelope`, without the event itself.
#[derive(Clone, PartialEq, prost::Message)]
struct Envelope {
    #[prost(string, tag = "2")]
    namespace: String,
    #[prost(string, tag = "3")]
    topic: String,
}

const SUBSCRIBE: &str = "/containerd.services.events.v1.Events/Subscribe";
/// Starts, exits and removals in CRI's containerd namespace; image and snapshot events are irrelevant. An unquoted
/// slash would start a regex.
const FILTERS: [&str; 4] = [
    "namespace==k8s.io,topic==\"/containers/delete\"",
    "namespace==k8s.io,topic==\"/tasks/exit\"",
    "namespace==k8s.io,topic==\"/tasks/oom\"",
    "namespace==k8s.io,topic==\"/tasks/start\"",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventStreamState {
    /// containerd confirms a stream only with its first event.
    Open,
    Closed,
}

/// Until `stop`, sends to `changed` on every event, and when the stream opens or closes.
pub async fn watch(runtime: CriClient, changed: Sender<EventStreamState>, stop: CancellationToken) {
    let mut cri_served = true;
    while !stop.is_cancelled() {
        if cri_served {
            let Some(events) = stop.run_until_cancelled(runtime.container_events()).await else {
                return;
            };
            match events {
                Ok(events) => drain(events, &changed, &stop).await,
                Err(error) if error.is_unimplemented() => {
                    cri_served = false;
                    continue;
                }
                Err(error) => tracing::debug!(%error, "cannot watch container events"),
            }
        } else {
            match subscribe(&runtime).await {
                Ok(events) => drain(events, &changed, &stop).await,
                Err(status) if status.code() == tonic::Code::Unimplemented => {
                    tracing::info!("the runtime serves no events; relisting only");
                    return;
                }
                Err(status) => tracing::debug!(%status, "cannot subscribe to containerd events"),
            }
        }
        tokio::select! {
            () = tokio::time::sleep(Duration::from_secs(1)) => {}
            () = stop.cancelled() => {}
        }
    }
}

async fn subscribe(runtime: &CriClient) -> Result<tonic::Streaming<Envelope>, tonic::Status> {
    let mut grpc = tonic::client::Grpc::new(runtime.channel());
    grpc.ready()
        .await
        .map_err(|error| tonic::Status::unavailable(daemon::error_chain(&error)))?;
    let request = SubscribeRequest {
        filters: FILTERS.iter().map(|filter| (*filter).to_owned()).collect(),
    };
    let codec = tonic_prost::ProstCodec::<SubscribeRequest, Envelope>::default();
    let path = http::uri::PathAndQuery::from_static(SUBSCRIBE);
    Ok(grpc
        .server_streaming(tonic::Request::new(request), path, codec)
        .await?
        .into_inner())
}

async fn drain<T>(mut events: tonic::Streaming<T>, changed: &Sender<EventStreamState>, stop: &CancellationToken) {
    // Catch up on what happened before the stream opened.
    changed.send_replace(EventStreamState::Open);
    while let Some(Some(event)) = stop.run_until_cancelled(events.next()).await {
        if let Err(status) = event {
            tracing::debug!(%status, "the event stream failed");
            break;
        }
        changed.send_replace(EventStreamState::Open);
    }
    changed.send_replace(EventStreamState::Closed);
}
