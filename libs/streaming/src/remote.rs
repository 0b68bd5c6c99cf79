//! Remote commands (`exec`, `attach`): standard streams, terminal sizes and a final status, over SPDY or WebSocket.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{SplitSink, SplitStream};
use futures_util::{SinkExt, StreamExt};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio_tungstenite::{WebSocketStream, tungstenite};

use crate::UpgradedConnection;
use crate::spdy::{FrameError, Headers, Role, SpdyReader, SpdySession, SpdyStream, SpdyWriter};
use crate::upgrade::Transport;
use crate::websocket::{self, ChannelEncoding, ChannelMessage};

/// Protocols over SPDY, in order of preference.
pub const SPDY_PROTOCOLS: &[&str] = &["v4.channel.k8s.io"];
/// Protocols over WebSocket, in order of preference.
pub const WEBSOCKET_PROTOCOLS: &[&str] = &[
    "v5.channel.k8s.io",
    "v4.channel.k8s.io",
    "v4.base64.channel.k8s.io",
    "base64.channel.k8s.io",
    "channel.k8s.io",
    "",
];

/// How long a client has to open its streams.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the reply to a client's Close frame waits for the command to exit. A client that uploads a file takes the
/// reply to mean that the file is written.
const CLOSE_REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// Messages buffered in each direction.
const CHANNEL_CAPACITY: usize = 16;
/// Some clients send a whole file as one message, which can exceed the kubelet's limit for a gRPC message.
const MAX_STDIN_CHUNK: usize = 64 << 10;

const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const ERROR: u8 = 3;
const RESIZE: u8 = 4;

/// Which streams the command has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamOptions {
    pub stdin: bool,
    pub stdout: bool,
    /// Never set together with `tty`.
    pub stderr: bool,
    /// Whether there is a terminal, which can be resized.
    pub tty: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct TerminalSize {
    /// Columns.
    pub width: u16,
    /// Rows.
    pub height: u16,
}

/// A message to the command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandInput {
    Stdin(Bytes),
    /// Standard input was closed.
    StdinClosed,
    Resize(TerminalSize),
}

/// A message from the command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandOutput {
    Stdout(Bytes),
    Stderr(Bytes),
    /// The final metav1.Status, in JSON. Nothing follows.
    Status(Bytes),
}

/// One side of a remote command, receiving `I` and sending `O`. Dropping both channels closes the connection.
#[derive(Debug)]
pub struct RemoteCommand<I, O> {
    /// Closed after everything that the peer sent before it disconnected.
    pub incoming: mpsc::Receiver<I>,
    pub outgoing: mpsc::Sender<O>,
}

/// The server side.
pub type ServerCommand = RemoteCommand<CommandInput, CommandOutput>;
/// The client side.
pub type ClientCommand = RemoteCommand<CommandOutput, CommandInput>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// The connection closed too early.
    #[error("connection closed before the streams were opened")]
    Closed,
    /// The client did not open its streams in time.
    #[error("timed out waiting for client to create streams")]
    Timeout,
}

/// Serves a remote command on an upgraded connection.
///
/// # Errors
///
/// If the client does not open the streams that `options` names.
pub async fn serve(
    connection: impl UpgradedConnection,
    transport: Transport,
    protocol: &str,
    options: StreamOptions,
) -> Result<ServerCommand, Error> {
    serve_boxed(Box::new(connection), transport, protocol, options).await
}

fn serve_boxed(
    connection: Box<dyn UpgradedConnection>,
    transport: Transport,
    protocol: &str,
    options: StreamOptions,
) -> BoxFuture<'_, Result<ServerCommand, Error>> {
    Box::pin(async move {
        match transport {
            Transport::Spdy => serve_spdy(connection, options).await,
            Transport::WebSocket => Ok(serve_websocket(connection, protocol, options).await),
        }
    })
}

#[derive(Default)]
struct CommandStreams {
    stdin: Option<SpdyStream>,
    stdout: Option<SpdyStream>,
    stderr: Option<SpdyStream>,
    error: Option<SpdyStream>,
    resize: Option<SpdyStream>,
}

impl CommandStreams {
    fn put(&mut self, stream: SpdyStream) {
        let kind = stream.headers.get("streamtype").map(String::as_str);
        let slot = match kind {
            Some("stdin") => &mut self.stdin,
            Some("stdout") => &mut self.stdout,
            Some("stderr") => &mut self.stderr,
            Some("error") => &mut self.error,
            Some("resize") => &mut self.resize,
            // Dropping the stream resets it.
            _ => return,
        };
        *slot = Some(stream);
    }

    fn is_complete(&self, options: StreamOptions) -> bool {
        self.error.is_some()
            && (self.stdin.is_some() || !options.stdin)
            && (self.stdout.is_some() || !options.stdout)
            && (self.stderr.is_some() || !options.stderr || options.tty)
            && (self.resize.is_some() || !options.tty)
    }
}

async fn serve_spdy(connection: Box<dyn UpgradedConnection>, options: StreamOptions) -> Result<ServerCommand, Error> {
    let (session, mut accepted) = SpdySession::start(connection, Role::Server)?;
    let mut streams = CommandStreams::default();
    let open = async {
        while !streams.is_complete(options) {
            streams.put(accepted.accept().await.ok_or(Error::Closed)?);
        }
        Ok::<(), Error>(())
    };
    tokio::time::timeout(OPEN_TIMEOUT, open)
        .await
        .map_err(|_| Error::Timeout)??;
    let (input, incoming) = mpsc::channel(CHANNEL_CAPACITY);
    let (outgoing, output) = mpsc::channel(CHANNEL_CAPACITY);
    // Nothing is ever written to these. Closing them signals that the command is over, on which clients close standard
    // input.
    let mut silent = Vec::new();
    let mut stdin_task = None;
    if let Some(stream) = streams.stdin {
        stdin_task = Some(tokio::spawn(read_stdin(stream.reader, input.clone())));
        silent.push(stream.writer);
    }
    if let Some(stream) = streams.resize {
        tokio::spawn(read_sizes(stream.reader, input.clone()));
        silent.push(stream.writer);
    }
    let writers = (
        streams.stdout.map(|s| s.writer),
        streams.stderr.map(|s| s.writer),
        streams.error.map(|s| s.writer),
    );
    tokio::spawn(async move {
        // `input` lives as long as the connection, so that the receiver notices when it closes.
        tokio::select! {
            () = write_outputs(output, writers.0, writers.1, writers.2) => {
                for writer in silent {
                    let _ = writer.finish().await;
                }
                // The client closes after reading the status; do not wait long for one that does not.
                let _ = tokio::time::timeout(Duration::from_secs(5), session.closed()).await;
            }
            // After a failed write, input may still be unread. Dropping `silent` would discard it.
            () = session.closed() => if let Some(task) = stdin_task {
                let _ = task.await;
            }
        }
        drop(input);
    });
    Ok(RemoteCommand { incoming, outgoing })
}

async fn read_stdin(mut reader: SpdyReader, input: mpsc::Sender<CommandInput>) {
    while let Some(data) = reader.read().await {
        if input.send(CommandInput::Stdin(data)).await.is_err() {
            return;
        }
    }
    let _ = input.send(CommandInput::StdinClosed).await;
}

async fn read_sizes(mut reader: SpdyReader, input: mpsc::Sender<CommandInput>) {
    while let Some(data) = reader.read().await {
        // kubectl writes one JSON object at a time; a burst may hold several.
        for size in serde_json::Deserializer::from_slice(&data)
            .into_iter::<TerminalSize>()
            .map_while(Result::ok)
        {
            if input.send(CommandInput::Resize(size)).await.is_err() {
                return;
            }
        }
    }
}

/// Clients treat a missing status as success, so a dropped sender yields a failure.
async fn next_output(output: &mut mpsc::Receiver<CommandOutput>) -> CommandOutput {
    output.recv().await.unwrap_or_else(|| {
        let status = serde_json::json!({
            "metadata": {},
            "status": "Failure",
            "reason": "InternalError",
            "code": 500,
            "message": "the connection to the container was lost before the command ended",
        });
        CommandOutput::Status(status.to_string().into())
    })
}

async fn write_outputs(
    mut output: mpsc::Receiver<CommandOutput>,
    stdout: Option<SpdyWriter>,
    stderr: Option<SpdyWriter>,
    error: Option<SpdyWriter>,
) {
    let status = loop {
        let written = match (next_output(&mut output).await, &stdout, &stderr) {
            (CommandOutput::Stdout(data), Some(writer), _) | (CommandOutput::Stderr(data), _, Some(writer)) => {
                writer.write(data).await
            }
            (CommandOutput::Status(data), ..) => break data,
            _ => Ok(()),
        };
        if written.is_err() {
            return;
        }
    };
    // Send the status last, because clients stop reading once they receive it.
    for writer in [stdout, stderr].into_iter().flatten() {
        let _ = writer.finish().await;
    }
    if let Some(writer) = error {
        let _ = writer.write(status).await;
        let _ = writer.finish().await;
    }
}

/// The status in protocols before version 4: nothing for success, and the message for a failure.
fn plain_status(status: &[u8]) -> Bytes {
    #[derive(Default, Deserialize)]
    struct Outcome {
        status: Option<String>,
        message: Option<String>,
    }
    let outcome: Outcome = serde_json::from_slice(status).unwrap_or_default();
    match outcome.status.as_deref() {
        Some("Success") => Bytes::new(),
        _ => Bytes::copy_from_slice(outcome.message.as_deref().unwrap_or("command failed").as_bytes()),
    }
}

type Socket = WebSocketStream<Box<dyn UpgradedConnection>>;

async fn serve_websocket(
    connection: Box<dyn UpgradedConnection>,
    protocol: &str,
    options: StreamOptions,
) -> ServerCommand {
    let protocol = protocol.to_owned();
    let (mut sink, stream) = websocket::server(connection).await.split();
    let (input, incoming) = mpsc::channel(CHANNEL_CAPACITY);
    let (outgoing, mut output) = mpsc::channel(CHANNEL_CAPACITY);
    tokio::spawn(async move {
        let writing = async {
            if write_messages(&mut sink, &mut output, &protocol, options)
                .await
                .is_err()
            {
                // The client is gone, but its last input may still be unread.
                output.close();
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            () = read_messages(stream, input, &protocol, options) => if !options.tty {
                let exit = async { while output.recv().await.is_some() {} };
                let _ = tokio::time::timeout(CLOSE_REPLY_TIMEOUT, exit).await;
            },
            () = writing => {}
        }
        drop(output);
        websocket::close(&mut sink).await;
    });
    RemoteCommand { incoming, outgoing }
}

async fn read_messages(
    mut stream: SplitStream<Socket>,
    input: mpsc::Sender<CommandInput>,
    protocol: &str,
    options: StreamOptions,
) {
    let coding = ChannelEncoding::for_protocol(protocol);
    while let Some(message) = websocket::next(&mut stream, coding).await {
        let next = match message {
            ChannelMessage::Data(STDIN, mut data) if options.stdin && !data.is_empty() => {
                while data.len() > MAX_STDIN_CHUNK {
                    let _ = input.send(CommandInput::Stdin(data.split_to(MAX_STDIN_CHUNK))).await;
                }
                CommandInput::Stdin(data)
            }
            ChannelMessage::Closed(STDIN) if options.stdin => CommandInput::StdinClosed,
            ChannelMessage::Data(RESIZE, data) => match serde_json::from_slice(&data) {
                Ok(size) => CommandInput::Resize(size),
                Err(_) => continue,
            },
            _ => continue,
        };
        // Once the command has exited, input has no reader.
        let _ = input.send(next).await;
    }
}

async fn write_messages(
    sink: &mut SplitSink<Socket, tungstenite::Message>,
    output: &mut mpsc::Receiver<CommandOutput>,
    protocol: &str,
    options: StreamOptions,
) -> Result<(), tungstenite::Error> {
    let coding = ChannelEncoding::for_protocol(protocol);
    // Signals to the client that the connection is established, as upstream does.
    let first = if options.stdout {
        STDOUT
    } else if options.stderr {
        STDERR
    } else {
        ERROR
    };
    sink.send(websocket::encode(coding, first, b"")).await?;
    loop {
        let (channel, data) = match next_output(output).await {
            CommandOutput::Stdout(data) => (STDOUT, data),
            CommandOutput::Stderr(data) => (STDERR, data),
            CommandOutput::Status(data) if protocol.starts_with('v') => (ERROR, data),
            CommandOutput::Status(data) => (ERROR, plain_status(&data)),
        };
        if !data.is_empty() {
            sink.send(websocket::encode(coding, channel, &data)).await?;
        }
        if channel == ERROR {
            break;
        }
    }
    Ok(())
}

/// Calls a container runtime's streaming server over a connection upgraded to SPDY.
///
/// # Errors
///
/// If the streams cannot be opened.
pub async fn call(connection: impl UpgradedConnection, options: StreamOptions) -> Result<ClientCommand, Error> {
    call_boxed(Box::new(connection), options).await
}

fn call_boxed(
    connection: Box<dyn UpgradedConnection>,
    options: StreamOptions,
) -> BoxFuture<'static, Result<ClientCommand, Error>> {
    Box::pin(call_streams(connection, options))
}

async fn call_streams(connection: Box<dyn UpgradedConnection>, options: StreamOptions) -> Result<ClientCommand, Error> {
    let (session, _accepted) = SpdySession::start(connection, Role::Client)?;
    let open = async |kind: &str| {
        let headers = Headers::from([("streamtype".to_owned(), kind.to_owned())]);
        session.open(headers).await.map_err(|_| Error::Closed)
    };
    // Open the error stream first, because the server waits for it.
    let error = open("error").await?;
    error.writer.finish().await.map_err(|_| Error::Closed)?;
    let stdin = if options.stdin {
        Some(open("stdin").await?.writer)
    } else {
        None
    };
    // We send nothing on the streams that only the command writes to.
    let listen = async |kind: &str| {
        let stream = open(kind).await?;
        stream.writer.finish().await.map_err(|_| Error::Closed)?;
        Ok::<_, Error>(stream.reader)
    };
    let stdout = match options.stdout {
        true => Some(listen("stdout").await?),
        false => None,
    };
    let stderr = match options.stderr && !options.tty {
        true => Some(listen("stderr").await?),
        false => None,
    };
    let resize = if options.tty {
        Some(open("resize").await?.writer)
    } else {
        None
    };
    let (output, incoming) = mpsc::channel(CHANNEL_CAPACITY);
    let (outgoing, input) = mpsc::channel(CHANNEL_CAPACITY);
    tokio::spawn(write_inputs(input, stdin, resize));
    tokio::spawn(async move {
        let stdout = forward(stdout, output.clone(), CommandOutput::Stdout);
        let stderr = forward(stderr, output.clone(), CommandOutput::Stderr);
        let status = async {
            let mut reader = error.reader;
            let mut status = Vec::new();
            while let Some(data) = reader.read().await {
                status.extend_from_slice(&data);
            }
            status
        };
        tokio::select! {
            ((), (), status) = async { tokio::join!(stdout, stderr, status) } => if !status.is_empty() {
                let _ = output.send(CommandOutput::Status(status.into())).await;
            },
            // The receiver is gone.
            () = output.closed() => {}
        }
        drop(session);
    });
    Ok(RemoteCommand { incoming, outgoing })
}

async fn forward(reader: Option<SpdyReader>, output: mpsc::Sender<CommandOutput>, wrap: fn(Bytes) -> CommandOutput) {
    let Some(mut reader) = reader else { return };
    while let Some(data) = reader.read().await {
        if output.send(wrap(data)).await.is_err() {
            return;
        }
    }
}

async fn write_inputs(
    mut input: mpsc::Receiver<CommandInput>,
    mut stdin: Option<SpdyWriter>,
    resize: Option<SpdyWriter>,
) {
    while let Some(next) = input.recv().await {
        let written = match next {
            CommandInput::Stdin(data) => match &stdin {
                Some(writer) => writer.write(data).await,
                None => Ok(()),
            },
            CommandInput::StdinClosed => match stdin.take() {
                Some(writer) => writer.finish().await,
                None => Ok(()),
            },
            CommandInput::Resize(size) => match (&resize, serde_json::to_vec(&size)) {
                (Some(writer), Ok(text)) => writer.write(text.into()).await,
                _ => Ok(()),
            },
        };
        if written.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL_STREAMS: StreamOptions = StreamOptions {
        stdin: true,
        stdout: true,
        stderr: true,
        tty: false,
    };

    #[tokio::test]
    async fn command_runs_end_to_end_over_spdy() {
        let (near, far) = tokio::io::duplex(4096);
        let (served, called) = tokio::join!(
            serve(far, Transport::Spdy, "v4.channel.k8s.io", ALL_STREAMS),
            call(near, ALL_STREAMS)
        );
        let (mut served, mut called) = (served.unwrap(), called.unwrap());
        called
            .outgoing
            .send(CommandInput::Stdin(Bytes::from_static(b"question")))
            .await
            .unwrap();
        called.outgoing.send(CommandInput::StdinClosed).await.unwrap();
        assert_eq!(
            served.incoming.recv().await,
            Some(CommandInput::Stdin(Bytes::from_static(b"question")))
        );
        assert_eq!(served.incoming.recv().await, Some(CommandInput::StdinClosed));
        let outputs = [
            CommandOutput::Stdout(Bytes::from_static(b"answer")),
            CommandOutput::Stderr(Bytes::from_static(b"noise")),
            CommandOutput::Status(Bytes::from_static(b"{\"status\":\"Success\"}")),
        ];
        for output in outputs.clone() {
            served.outgoing.send(output).await.unwrap();
        }
        let mut received = Vec::new();
        while let Some(output) = called.incoming.recv().await {
            received.push(output);
        }
        assert_eq!(received.last(), outputs.last(), "the status comes last");
        assert!(outputs.iter().all(|output| received.contains(output)), "{received:?}");
    }

    #[tokio::test]
    async fn terminal_receives_resize_events() {
        let options = StreamOptions {
            stdin: true,
            stdout: true,
            stderr: false,
            tty: true,
        };
        let (near, far) = tokio::io::duplex(4096);
        let (served, called) = tokio::join!(
            serve(far, Transport::Spdy, "v4.channel.k8s.io", options),
            call(near, options)
        );
        let (mut served, called) = (served.unwrap(), called.unwrap());
        let size = TerminalSize { width: 80, height: 24 };
        called.outgoing.send(CommandInput::Resize(size)).await.unwrap();
        assert_eq!(served.incoming.recv().await, Some(CommandInput::Resize(size)));
    }

    #[tokio::test]
    async fn client_disconnect_ends_the_command() {
        let (near, far) = tokio::io::duplex(4096);
        let (served, called) = tokio::join!(
            serve(far, Transport::Spdy, "v4.channel.k8s.io", ALL_STREAMS),
            call(near, ALL_STREAMS)
        );
        drop(called);
        let mut served = served.unwrap();
        while let Some(input) = served.incoming.recv().await {
            assert_eq!(input, CommandInput::StdinClosed);
        }
    }

    #[test]
    fn old_protocols_report_only_failures() {
        assert_eq!(plain_status(br#"{"status":"Success"}"#), "");
        let failure = br#"{"status":"Failure","message":"command terminated with exit code 3"}"#;
        assert_eq!(plain_status(failure), "command terminated with exit code 3");
    }

    #[tokio::test]
    async fn command_runs_over_websocket() {
        use tokio_tungstenite::tungstenite::{Message, protocol};
        let (near, far) = tokio::io::duplex(4096);
        let mut served = serve(far, Transport::WebSocket, "v5.channel.k8s.io", ALL_STREAMS)
            .await
            .unwrap();
        let mut client = WebSocketStream::from_raw_socket(near, protocol::Role::Client, None).await;
        assert_eq!(client.next().await.unwrap().unwrap(), Message::binary(vec![STDOUT]));
        client.send(Message::binary(&b"\x00question"[..])).await.unwrap();
        client.send(Message::binary(&b"\xff\x00"[..])).await.unwrap();
        assert_eq!(
            served.incoming.recv().await,
            Some(CommandInput::Stdin(Bytes::from_static(b"question")))
        );
        assert_eq!(served.incoming.recv().await, Some(CommandInput::StdinClosed));
        served
            .outgoing
            .send(CommandOutput::Stdout(Bytes::from_static(b"answer")))
            .await
            .unwrap();
        served
            .outgoing
            .send(CommandOutput::Status(Bytes::from_static(b"{}")))
            .await
            .unwrap();
        assert_eq!(
            client.next().await.unwrap().unwrap(),
            Message::binary(&b"\x01answer"[..])
        );
        assert_eq!(client.next().await.unwrap().unwrap(), Message::binary(&b"\x03{}"[..]));
        let Message::Close(Some(frame)) = client.next().await.unwrap().unwrap() else {
            panic!("a close with a code")
        };
        assert_eq!(frame.code, protocol::frame::coding::CloseCode::Normal);
    }

    #[tokio::test]
    async fn interrupted_command_fails_over_spdy() {
        let (near, far) = tokio::io::duplex(4096);
        let (served, called) = tokio::join!(
            serve(far, Transport::Spdy, "v4.channel.k8s.io", ALL_STREAMS),
            call(near, ALL_STREAMS)
        );
        let mut called = called.unwrap();
        drop(served.unwrap());
        let Some(CommandOutput::Status(status)) = called.incoming.recv().await else {
            panic!("no status")
        };
        assert!(plain_status(&status).starts_with(b"the connection to the container was lost"));
    }

    #[tokio::test]
    async fn interrupted_command_fails_over_websocket() {
        let (near, far) = tokio::io::duplex(4096);
        drop(
            serve(far, Transport::WebSocket, "v5.channel.k8s.io", ALL_STREAMS)
                .await
                .unwrap(),
        );
        let client = WebSocketStream::from_raw_socket(near, tungstenite::protocol::Role::Client, None).await;
        let message = client.skip(1).next().await.unwrap().unwrap().into_data();
        assert_eq!(message.first(), Some(&ERROR));
        assert!(plain_status(&message[1..]).starts_with(b"the connection to the container was lost"));
    }

    #[tokio::test]
    async fn stdin_is_delivered_after_the_client_has_disconnected() {
        let (near, far) = tokio::io::duplex(1 << 20);
        let mut client = WebSocketStream::from_raw_socket(near, tungstenite::protocol::Role::Client, None).await;
        for _ in 0..100 {
            client
                .send(tungstenite::Message::binary(vec![STDIN, b'x']))
                .await
                .unwrap();
        }
        drop(client);
        let mut served = serve(far, Transport::WebSocket, "v4.channel.k8s.io", ALL_STREAMS)
            .await
            .unwrap();
        served.outgoing.closed().await;
        for _ in 0..100 {
            assert_eq!(served.incoming.recv().await, Some(CommandInput::Stdin("x".into())));
        }
        assert_eq!(served.incoming.recv().await, None);
    }
}
