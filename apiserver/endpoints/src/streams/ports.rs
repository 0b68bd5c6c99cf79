//! `portforward`.

use std::sync::Arc;

use api::{At, Error};
use proto::node::node_client::NodeClient;
use proto::node::port_forward_input::Input as ToNode;
use proto::node::port_forward_output::Output as FromNode;
use proto::node::{PortForwardInput, PortForwardOpen, PortForwardOutput};
use registry::AuthorizedRequest;
use streaming::port_forward::{self, ForwardedConnection, ForwardedOutput};
use tokio::sync::mpsc;
use tokio_util::task::TaskTracker;
use tonic::transport::Channel;
use types::meta;

use super::{accept, switch_protocols};
use crate::http::ServerState;
use crate::http::body::{Request, Response};
use crate::http::kubelet_clients::{StreamPermit, counted_input};
use crate::http::logs::{kubelet, pod};
use crate::http::request_info::RequestInfo;
use crate::revocation::ClientUpgrade;

/// Capacity of each connection's message queue to the kubelet.
const QUEUE: usize = 16;

/// Serves `pods/portforward`.
///
/// # Errors
///
/// See [`super::handle`].
pub(crate) async fn handle(
    state: Arc<ServerState>,
    access: AuthorizedRequest,
    info: Arc<RequestInfo>,
    mut request: Request,
) -> Result<Response, Error> {
    let ports = ports(info.query.all("ports"))?;
    let accepted = accept(
        request.headers(),
        port_forward::SPDY_PROTOCOLS,
        port_forward::WEBSOCKET_PROTOCOLS,
    )?;
    let pod = pod(&state, &access).await?;
    let (client, permit) = kubelet(&state, &pod).await?;
    let phase = pod.at("/status/phase").and_then(|phase| phase.as_str()).unwrap_or("");
    // A pending pod has a network once its init containers run.
    if !matches!(phase, "Pending" | "Running") {
        return Err(Error::bad_request(format!(
            "unable to forward port because pod is not running. Current status={phase}"
        )));
    }
    let target = PortForwardOpen {
        namespace: access.attributes.namespace.clone(),
        pod: access.attributes.name.clone(),
        pod_uid: meta::text(&pod, "uid").to_owned(),
        port: 0,
    };
    let upgrade = ClientUpgrade::of(&mut request);
    let (transport, protocol) = (accepted.transport, accepted.protocol);
    Ok(switch_protocols(
        state,
        info,
        &accepted,
        upgrade,
        move |connection| async move {
            let mut connections = match port_forward::serve(connection, transport, protocol, &ports).await {
                Ok(connections) => connections,
                Err(error) => return tracing::debug!(%error, "port forwarding not served"),
            };
            // Connections end with the session: their channels close.
            let running = TaskTracker::new();
            while let Some(connection) = connections.recv().await {
                running.spawn(forward(connection, client.clone(), target.clone(), permit.clone()));
            }
            running.close();
            running.wait().await;
        },
    ))
}

/// The ports of `?ports=80&ports=81,82`.
fn ports<'a>(values: impl Iterator<Item = &'a str>) -> Result<Vec<u16>, Error> {
    let texts = values
        .flat_map(|value| value.split(','))
        .filter(|text| !text.is_empty());
    texts
        .map(|text| {
            text.parse().ok().filter(|port| *port > 0).ok_or_else(|| {
                Error::bad_request(format!(
                    "unable to parse {text:?} as a port: expected a number from 1 to 65535"
                ))
            })
        })
        .collect()
}

/// Forwards one connection, reporting errors on its error stream.
async fn forward(
    mut connection: ForwardedConnection,
    mut client: NodeClient<Channel>,
    target: PortForwardOpen,
    permit: StreamPermit,
) {
    let open = PortForwardOpen {
        port: connection.port.into(),
        ..target
    };
    let (to_node, inputs) = mpsc::channel(QUEUE);
    // The channel is new, so it cannot be full.
    let _ = to_node.try_send(PortForwardInput {
        input: Some(ToNode::Open(open)),
    });
    let mut from_node = match client.port_forward(counted_input(inputs, permit)).await {
        Ok(called) => called.into_inner(),
        Err(status) => {
            let _ = connection
                .outgoing
                .send(ForwardedOutput::Error(status.message().to_owned()))
                .await;
            return;
        }
    };
    let incoming = async {
        while let Some(data) = connection.incoming.recv().await {
            if to_node
                .send(PortForwardInput {
                    input: Some(ToNode::Data(data)),
                })
                .await
                .is_err()
            {
                return;
            }
        }
        // Half-closed: the pod may still respond.
        let _ = to_node
            .send(PortForwardInput {
                input: Some(ToNode::Closed(true)),
            })
            .await;
        std::future::pending::<()>().await;
    };
    let outgoing = async {
        loop {
            let output = match from_node.message().await {
                Ok(Some(PortForwardOutput { output })) => match output {
                    Some(FromNode::Data(data)) => ForwardedOutput::Data(data),
                    Some(FromNode::Error(text)) => ForwardedOutput::Error(text),
                    Some(FromNode::Accepted(_)) | None => continue,
                },
                Ok(None) => return,
                Err(status) => ForwardedOutput::Error(status.message().to_owned()),
            };
            let last = matches!(output, ForwardedOutput::Error(_));
            if connection.outgoing.send(output).await.is_err() || last {
                return;
            }
        }
    };
    tokio::select! {
        () = incoming => {}
        () = outgoing => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_may_be_repeated_or_comma_separated() {
        assert_eq!(ports(["80", "81,82"].into_iter()).unwrap(), [80, 81, 82]);
        assert!(ports(std::iter::empty()).unwrap().is_empty());
        for bad in ["0", "x", "70000"] {
            assert!(ports([bad].into_iter()).is_err(), "{bad}");
        }
    }
}
