//! `exec` and `attach`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use api::Error;
use proto::node::exec_input::Input as ToNode;
use proto::node::exec_output::Output as FromNode;
use proto::node::{ContainerRef, ExecInput, ExecOpen, ExecOutput, TerminalSize};
use registry::AuthorizedRequest;
use streaming::remote::{self, CommandInput, CommandOutput, ServerCommand, StreamOptions};
use tokio::sync::mpsc;
use tonic::Streaming;
use types::meta;

use super::{accept, switch_protocols};
use crate::http::ServerState;
use crate::http::body::{Request, Response};
use crate::http::kubelet_clients::counted_input;
use crate::http::logs::{container, kubelet, node, node_error, pod};
use crate::http::query::Query;
use crate::http::request_info::RequestInfo;
use crate::revocation::ClientUpgrade;

/// Capacity of the message queue to the kubelet.
const QUEUE: usize = 16;
/// How long a command has to read its remaining input after the client has disconnected.
const DRAIN_TIMEOUT: Duration = Duration::from_mins(5);
/// The same with a terminal or without any input, where the command often does not exit.
const SHORT_DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves `pods/exec` and `pods/attach`.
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
    let exec = access.attributes.subresource == "exec";
    let pod = pod(&state, &access).await?;
    let container = container(&pod, info.query.get("container"))?;
    let options = options(&info.query, exec)?;
    let command: Vec<String> = info.query.all("command").map(str::to_owned).collect();
    if exec && command.is_empty() {
        return Err(Error::bad_request("you must specify at least 1 command for exec"));
    }
    let accepted = accept(request.headers(), remote::SPDY_PROTOCOLS, remote::WEBSOCKET_PROTOCOLS)?;
    let (mut client, permit) = kubelet(&state, &pod).await?;
    let node = node(&pod).unwrap_or_default().to_owned();
    let open = ExecOpen {
        container: Some(ContainerRef {
            namespace: access.attributes.namespace.clone(),
            pod: access.attributes.name.clone(),
            pod_uid: meta::text(&pod, "uid").to_owned(),
            container,
        }),
        command,
        stdin: options.stdin,
        stdout: options.stdout,
        stderr: options.stderr,
        tty: options.tty,
    };
    let (to_node, inputs) = mpsc::channel(QUEUE);
    // The channel is new, so it cannot be full.
    let _ = to_node.try_send(ExecInput {
        input: Some(ToNode::Open(open)),
    });
    let inputs = counted_input(inputs, permit.clone());
    let called = if exec {
        client.exec(inputs).await
    } else {
        client.attach(inputs).await
    };
    let mut from_node = called.map_err(|status| node_error(&node, &status))?.into_inner();
    // The first message confirms that the runtime has accepted the call.
    match from_node.message().await.map_err(|status| node_error(&node, &status))? {
        Some(ExecOutput {
            output: Some(FromNode::Accepted(true)),
        }) => {}
        _ => return Err(Error::internal(format!("kubelet of node {node:?} aborted the call"))),
    }
    let upgrade = ClientUpgrade::of(&mut request);
    let (transport, protocol) = (accepted.transport, accepted.protocol);
    Ok(switch_protocols(
        state,
        info,
        &accepted,
        upgrade,
        move |connection| async move {
            let _permit = permit;
            match remote::serve(connection, transport, protocol, options).await {
                Ok(served) => bridge(served, options, to_node, from_node).await,
                Err(error) => tracing::debug!(%error, "remote command not served"),
            }
        },
    ))
}

/// The requested streams, validated by upstream's rules.
fn options(query: &Query, exec: bool) -> Result<StreamOptions, Error> {
    let flag = |name: &str| query.flag(name) == Some(true);
    let tty = flag("tty");
    let options = StreamOptions {
        stdin: flag("stdin"),
        stdout: flag("stdout"),
        // A TTY has no separate stderr. Clients request both, and upstream's kubelet tolerates that.
        stderr: flag("stderr") && !tty,
        tty,
    };
    if !(options.stdin || options.stdout || options.stderr) {
        let what = if exec { "exec" } else { "attach" };
        return Err(Error::bad_request(format!(
            "you must specify at least 1 of stdin, stdout, stderr for {what}"
        )));
    }
    Ok(options)
}

/// Relays messages until the command exits.
///
/// Before version 5 of the protocol, a client can end its input only by disconnecting. The call then stays open for a
/// limited time, because cancelling it discards the input that is queued here, in the kubelet and in the runtime.
async fn bridge(
    mut served: ServerCommand,
    options: StreamOptions,
    to_node: mpsc::Sender<ExecInput>,
    mut from_node: Streaming<ExecOutput>,
) {
    let is_upload = AtomicBool::new(false);
    let send = async |input| {
        // This fails once the command has exited, when its last output may still be pending.
        let _ = to_node.send(ExecInput { input: Some(input) }).await;
    };
    let incoming = async {
        while let Some(input) = served.incoming.recv().await {
            let input = match input {
                CommandInput::Stdin(data) => {
                    is_upload.store(!options.tty, Ordering::Relaxed);
                    ToNode::Stdin(data)
                }
                CommandInput::StdinClosed => ToNode::StdinClosed(true),
                CommandInput::Resize(size) => ToNode::Resize(TerminalSize {
                    width: size.width.into(),
                    height: size.height.into(),
                }),
            };
            send(input).await;
        }
        if options.stdin {
            send(ToNode::StdinClosed(true)).await;
            std::future::pending::<()>().await;
        }
    };
    let drain_deadline = async {
        served.outgoing.closed().await;
        tokio::time::sleep(SHORT_DRAIN_TIMEOUT).await;
        if is_upload.load(Ordering::Relaxed) {
            tokio::time::sleep(DRAIN_TIMEOUT.saturating_sub(SHORT_DRAIN_TIMEOUT)).await;
        }
    };
    let outgoing = async {
        loop {
            let output = match from_node.message().await {
                Ok(Some(ExecOutput { output })) => match output {
                    Some(FromNode::Stdout(data)) => CommandOutput::Stdout(data),
                    Some(FromNode::Stderr(data)) => CommandOutput::Stderr(data),
                    Some(FromNode::Status(status)) => CommandOutput::Status(status),
                    Some(FromNode::Accepted(_)) | None => continue,
                },
                Ok(None) => return,
                Err(status) => {
                    let error = Error::internal(format!("error executing command: {}", status.message()));
                    CommandOutput::Status(error.to_value().to_string().into())
                }
            };
            let last = matches!(output, CommandOutput::Status(_));
            // Without a client, output is discarded, so that the command can go on reading.
            let _ = served.outgoing.send(output).await;
            if last {
                return;
            }
        }
    };
    tokio::select! {
        () = incoming => {}
        () = outgoing => {}
        () = drain_deadline => {}
    }
    // The streaming library flushes when both ends are dropped.
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_options_follow_upstream_rules() {
        let of = |query: &str| options(&Query::parse(query), true).map_err(|error| error.message);
        assert_eq!(
            of("stdin=true&stdout=1&tty=true"),
            Ok(StreamOptions {
                stdin: true,
                stdout: true,
                stderr: false,
                tty: true
            })
        );
        assert_eq!(
            of("tty=true"),
            Err("you must specify at least 1 of stdin, stdout, stderr for exec".to_owned())
        );
        assert_eq!(of("stdout=1&stderr=true&tty=true"), of("stdout=1&tty=true"));
    }
}
