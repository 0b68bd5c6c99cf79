//! Exec and attach.

use api::core::v1::Container;
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use jiff::Timestamp;
use proto::node::exec_input::Input as FromServer;
use proto::node::exec_output::Output as ToServer;
use proto::node::{ContainerRef, ExecInput, ExecOpen, ExecOutput};
use proto::{cri, node};
use streaming::remote::{self, ClientCommand, CommandInput, CommandOutput, StreamOptions, TerminalSize};
use streaming::upgrade::connect_spdy;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::StreamDeps;
use super::{QUEUE_SIZE, first_message, replay, running_container, runtime_error_status, spawn};
use kubelet_pods::PodWorkers;

type Replies = BoxStream<'static, Result<node::ExecOutput, Status>>;

/// Runs a command in a container.
///
/// # Errors
///
/// If the container is not running or the runtime rejects the request.
pub async fn exec(containers: &StreamDeps, mut input: Streaming<ExecInput>) -> Result<Replies, Status> {
    let (open, options) = read_open_message(&mut input).await?;
    let running = running_container(containers, &open.container.unwrap_or_default()).await?;
    let request = cri::ExecRequest {
        container_id: running.id,
        cmd: open.command,
        tty: options.tty,
        stdin: options.stdin,
        stdout: options.stdout,
        stderr: options.stderr,
    };
    let url = containers
        .runtime
        .exec_url(request)
        .await
        .map_err(runtime_error_status)?;
    stream(containers, &url, options, Vec::new(), input).await
}

/// Attaches to a container's main process.
///
/// # Errors
///
/// If the container is not running or the runtime rejects the request.
pub async fn attach(containers: &StreamDeps, mut input: Streaming<ExecInput>) -> Result<Replies, Status> {
    let (open, request) = read_open_message(&mut input).await?;
    let container: ContainerRef = open.container.unwrap_or_default();
    let running = running_container(containers, &container).await?;
    let definition = container_spec(&containers.pods, &container);
    // The container's spec determines whether there is a TTY, not the request.
    let tty = definition.as_ref().is_some_and(|container| container.tty == Some(true));
    let options = StreamOptions {
        tty,
        stderr: request.stderr && !tty,
        ..request
    };
    let request = cri::AttachRequest {
        container_id: running.id.clone(),
        stdin: options.stdin,
        tty: options.tty,
        stdout: options.stdout,
        stderr: options.stderr,
    };
    let earlier = match definition {
        Some(definition) => replay::read(&definition, &running, &options, Timestamp::now()).await,
        None => Vec::new(),
    };
    let url = containers
        .runtime
        .attach_url(request)
        .await
        .map_err(runtime_error_status)?;
    stream(containers, &url, options, earlier, input).await
}

fn container_spec(pods: &PodWorkers, wanted: &ContainerRef) -> Option<Container> {
    let pod = pods.find(&wanted.namespace, &wanted.pod)?;
    let spec = pod.spec.as_ref()?;
    let mut containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    containers.find(|container| container.name == wanted.container).cloned()
}

async fn read_open_message(input: &mut Streaming<ExecInput>) -> Result<(ExecOpen, StreamOptions), Status> {
    let ExecInput {
        input: Some(FromServer::Open(open)),
    } = first_message(input).await?
    else {
        return Err(Status::invalid_argument("the first message must open the call"));
    };
    let options = StreamOptions {
        stdin: open.stdin,
        stdout: open.stdout,
        stderr: open.stderr && !open.tty,
        tty: open.tty,
    };
    Ok((open, options))
}

async fn stream(
    containers: &StreamDeps,
    url: &str,
    options: StreamOptions,
    earlier: Vec<ToServer>,
    input: Streaming<ExecInput>,
) -> Result<Replies, Status> {
    let connection = connect_spdy(url, remote::SPDY_PROTOCOLS[0]).await;
    let connection = connection.map_err(|error| Status::internal(daemon::error_chain(&error)))?;
    let called = remote::call(connection, options)
        .await
        .map_err(|error| Status::internal(error.to_string()))?;
    let (replies, received) = mpsc::channel(QUEUE_SIZE);
    spawn(containers, bridge(called, earlier, input, replies));
    Ok(ReceiverStream::new(received)
        .map(|output| Ok(ExecOutput { output: Some(output) }))
        .boxed())
}

/// Sends `earlier`, then relays messages until the command exits or the caller disconnects.
async fn bridge(
    called: ClientCommand,
    earlier: Vec<ToServer>,
    mut input: Streaming<ExecInput>,
    replies: mpsc::Sender<ToServer>,
) {
    let ClientCommand { mut incoming, outgoing } = called;
    for message in std::iter::once(ToServer::Accepted(true)).chain(earlier) {
        if replies.send(message).await.is_err() {
            return;
        }
    }
    let inputs = async move {
        while let Ok(Some(ExecInput { input: Some(next) })) = input.message().await {
            let next = match next {
                FromServer::Stdin(data) => CommandInput::Stdin(data),
                FromServer::StdinClosed(_) => CommandInput::StdinClosed,
                FromServer::Resize(size) => {
                    let side = |length: u32| u16::try_from(length).unwrap_or(u16::MAX);
                    CommandInput::Resize(TerminalSize {
                        width: side(size.width),
                        height: side(size.height),
                    })
                }
                FromServer::Open(_) => continue,
            };
            if outgoing.send(next).await.is_err() {
                // The command has exited, but its last output may still be pending.
                std::future::pending::<()>().await;
            }
        }
    };
    let outputs = async {
        while let Some(output) = incoming.recv().await {
            let output = match output {
                CommandOutput::Stdout(data) => ToServer::Stdout(data),
                CommandOutput::Stderr(data) => ToServer::Stderr(data),
                CommandOutput::Status(status) => ToServer::Status(status),
            };
            if replies.send(output).await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        () = inputs => {}
        () = outputs => {}
    }
}
