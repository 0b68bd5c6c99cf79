//! A session: many streams over one connection.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::frame::{Frame, FrameDecoder, FrameEncoder};
use super::{FrameError, Headers};

/// Maximum concurrent streams per session; further streams are rejected.
const MAX_STREAMS: usize = 1000;
/// Chunks buffered per stream before the session applies backpressure.
const INPUT_CAPACITY: usize = 16;
/// Maximum number of frames queued for writing.
const OUTPUT_CAPACITY: usize = 64;
const REFUSED: u32 = 3;
const CANCEL: u32 = 5;

/// The local side of the connection, which determines stream IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Uses odd stream IDs.
    Client,
    /// Uses even stream IDs.
    Server,
}

struct StreamState {
    input: Option<mpsc::Sender<Bytes>>,
    /// Whether the local side has finished writing.
    written: bool,
}

struct SessionState {
    streams: Mutex<HashMap<u32, StreamState>>,
    output: mpsc::Sender<Frame>,
    next: AtomicU32,
    closed: CancellationToken,
}

/// A handle on a session. When the last handle and stream are dropped, the connection is closed.
#[derive(Clone)]
pub struct SpdySession {
    shared: Arc<SessionState>,
    /// Dropped with the last handle and stream.
    _alive: Arc<CancelOnDrop>,
}

impl std::fmt::Debug for SpdySession {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Session")
            .field("streams", &self.shared.streams.lock().len())
            .finish()
    }
}

struct CancelOnDrop(CancellationToken);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

/// Streams opened by the peer.
#[derive(Debug)]
pub struct IncomingStreams(mpsc::Receiver<SpdyStream>);

impl IncomingStreams {
    /// The next stream; `None` when the session is closed.
    pub(crate) async fn accept(&mut self) -> Option<SpdyStream> {
        self.0.recv().await
    }
}

/// A bidirectional byte stream.
#[derive(Debug)]
pub struct SpdyStream {
    /// The headers that the stream was opened with.
    pub headers: Headers,
    pub reader: SpdyReader,
    pub writer: SpdyWriter,
}

/// The incoming half of a stream.
#[derive(Debug)]
pub struct SpdyReader {
    input: mpsc::Receiver<Bytes>,
    _session: SpdySession,
}

impl SpdyReader {
    /// The next bytes; `None` when the peer has finished writing or the session is closed.
    pub async fn read(&mut self) -> Option<Bytes> {
        self.input.recv().await
    }
}

/// The outgoing half of a stream. Dropping it without [`SpdyWriter::finish`] resets the stream.
#[derive(Debug)]
pub struct SpdyWriter {
    id: u32,
    finished: bool,
    session: SpdySession,
}

#[derive(Clone, Copy, Debug, thiserror::Error, PartialEq, Eq)]
#[error("stream session closed")]
pub struct SessionClosed;

impl SpdyWriter {
    /// Sends bytes, waiting under backpressure.
    ///
    /// # Errors
    ///
    /// When the session is closed.
    pub async fn write(&self, data: Bytes) -> Result<(), SessionClosed> {
        self.session
            .send(Frame::Data {
                id: self.id,
                fin: false,
                data,
            })
            .await
    }

    /// Half-closes the stream.
    ///
    /// # Errors
    ///
    /// If the session is closed.
    pub async fn finish(mut self) -> Result<(), SessionClosed> {
        self.finished = true;
        let outcome = self
            .session
            .send(Frame::Data {
                id: self.id,
                fin: true,
                data: Bytes::new(),
            })
            .await;
        self.session.shared.done_writing(self.id);
        outcome
    }
}

impl Drop for SpdyWriter {
    fn drop(&mut self) {
        if !self.finished {
            // A full queue means a failing connection; the peer notices when it closes.
            let _ = self.session.shared.output.try_send(Frame::Reset {
                id: self.id,
                status: CANCEL,
            });
            self.session.shared.streams.lock().remove(&self.id);
        }
    }
}

impl SpdySession {
    /// Starts a SPDY session on a connection.
    ///
    /// # Errors
    ///
    /// If the header compressor cannot be initialized.
    pub(crate) fn start<C>(connection: C, role: Role) -> Result<(Self, IncomingStreams), FrameError>
    where
        C: AsyncRead + AsyncWrite + Send + 'static,
    {
        let encoder = FrameEncoder::new()?;
        let (output, outgoing) = mpsc::channel(OUTPUT_CAPACITY);
        let (accepted, incoming) = mpsc::channel(INPUT_CAPACITY);
        let closed = CancellationToken::new();
        let shared = Arc::new(SessionState {
            streams: Mutex::default(),
            output,
            next: AtomicU32::new(if role == Role::Client { 1 } else { 2 }),
            closed: closed.clone(),
        });
        let alive = CancellationToken::new();
        let session = Self {
            shared: shared.clone(),
            _alive: Arc::new(CancelOnDrop(alive.clone())),
        };
        let (read_half, write_half) = tokio::io::split(connection);
        let weak = (Arc::downgrade(&session._alive), shared.clone());
        tokio::spawn(async move {
            let reading = read(read_half, weak.1, weak.0, accepted, role);
            tokio::select! {
                outcome = reading => if let Err(error) = outcome {
                    tracing::debug!(%error, "SPDY session ended");
                },
                () = alive.cancelled() => {}
            }
            shared.streams.lock().clear();
            shared.closed.cancel();
        });
        tokio::spawn(write(write_half, outgoing, encoder, closed));
        Ok((session, IncomingStreams(incoming)))
    }

    /// Opens a stream.
    ///
    /// # Errors
    ///
    /// If the session is closed.
    pub(crate) async fn open(&self, headers: Headers) -> Result<SpdyStream, SessionClosed> {
        let id = self.shared.next.fetch_add(2, Ordering::Relaxed);
        let stream = self.register(id, headers.clone());
        self.send(Frame::SynStream {
            id,
            headers,
            fin: false,
        })
        .await?;
        Ok(stream)
    }

    /// Completes when the session is closed.
    pub(crate) async fn closed(&self) {
        self.shared.closed.cancelled().await;
    }

    fn register(&self, id: u32, headers: Headers) -> SpdyStream {
        let (sender, input) = mpsc::channel(INPUT_CAPACITY);
        self.shared.streams.lock().insert(
            id,
            StreamState {
                input: Some(sender),
                written: false,
            },
        );
        SpdyStream {
            headers,
            reader: SpdyReader {
                input,
                _session: self.clone(),
            },
            writer: SpdyWriter {
                id,
                finished: false,
                session: self.clone(),
            },
        }
    }

    async fn send(&self, frame: Frame) -> Result<(), SessionClosed> {
        tokio::select! {
            outcome = self.shared.output.send(frame) => outcome.map_err(|_| SessionClosed),
            () = self.shared.closed.cancelled() => Err(SessionClosed),
        }
    }
}

impl SessionState {
    fn done_writing(&self, id: u32) {
        let mut streams = self.streams.lock();
        if let Some(open) = streams.get_mut(&id) {
            open.written = true;
            if open.input.is_none() {
                streams.remove(&id);
            }
        }
    }

    /// Records that the peer has finished writing to the stream.
    fn done_reading(&self, id: u32) {
        let mut streams = self.streams.lock();
        if let Some(open) = streams.get_mut(&id) {
            open.input = None;
            if open.written {
                streams.remove(&id);
            }
        }
    }

    fn input(&self, id: u32) -> Option<mpsc::Sender<Bytes>> {
        self.streams.lock().get(&id).and_then(|open| open.input.clone())
    }
}

async fn read(
    mut connection: impl AsyncRead + Unpin,
    shared: Arc<SessionState>,
    alive: std::sync::Weak<CancelOnDrop>,
    accepted: mpsc::Sender<SpdyStream>,
    role: Role,
) -> std::io::Result<()> {
    let (mut decoder, mut buffer) = (FrameDecoder::new(), BytesMut::with_capacity(16 << 10));
    let ours = if role == Role::Client { 1 } else { 0 };
    loop {
        while let Some(frame) = decoder.decode(&mut buffer).map_err(std::io::Error::other)? {
            match frame {
                Frame::SynStream { id, headers, fin } => {
                    let Some(alive) = alive.upgrade() else { return Ok(()) };
                    let can_open = shared.streams.lock().len() < MAX_STREAMS && id % 2 != ours;
                    if !can_open {
                        let _ = shared.output.send(Frame::Reset { id, status: REFUSED }).await;
                        continue;
                    }
                    let stream = SpdySession {
                        shared: shared.clone(),
                        _alive: alive,
                    }
                    .register(id, headers);
                    if fin {
                        shared.done_reading(id);
                    }
                    let reply = Frame::SynReply {
                        id,
                        headers: Headers::new(),
                        fin: false,
                    };
                    if shared.output.send(reply).await.is_err() || accepted.send(stream).await.is_err() {
                        return Ok(());
                    }
                }
                Frame::SynReply { id, fin, .. } => {
                    if fin {
                        shared.done_reading(id);
                    }
                }
                Frame::Reset { id, .. } => {
                    shared.streams.lock().remove(&id);
                }
                Frame::Data { id, fin, data } => {
                    if let Some(input) = (!data.is_empty()).then(|| shared.input(id)).flatten() {
                        // Discard the data if the reader was dropped.
                        let _ = input.send(data).await;
                    }
                    if fin {
                        shared.done_reading(id);
                    }
                }
                Frame::Ping(id) => {
                    // Echo the peer's pings, not the replies to ours.
                    if id % 2 != ours {
                        let _ = shared.output.send(Frame::Ping(id)).await;
                    }
                }
                Frame::GoAway | Frame::Other(_) => {}
            }
        }
        if connection.read_buf(&mut buffer).await? == 0 {
            return Ok(());
        }
    }
}

async fn write(
    mut connection: impl AsyncWrite + Unpin,
    mut outgoing: mpsc::Receiver<Frame>,
    mut encoder: FrameEncoder,
    closed: CancellationToken,
) {
    let mut buffer = BytesMut::with_capacity(16 << 10);
    let mut frames = Vec::with_capacity(OUTPUT_CAPACITY);
    loop {
        let count = tokio::select! {
            // Frames queued before the close are still written.
            biased;
            count = outgoing.recv_many(&mut frames, OUTPUT_CAPACITY) => count,
            () = closed.cancelled() => 0,
        };
        if count == 0 {
            break;
        }
        for frame in frames.drain(..) {
            if let Err(error) = encoder.encode(&frame, &mut buffer) {
                tracing::warn!(%error, "SPDY frame not written");
                closed.cancel();
            }
        }
        let written = async {
            connection.write_all_buf(&mut buffer).await?;
            connection.flush().await
        };
        if written.await.is_err() {
            break;
        }
    }
    closed.cancel();
    // The peer may have disconnected already.
    let _ = connection.shutdown().await;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair() -> (SpdySession, SpdySession, IncomingStreams) {
        let (a, b) = tokio::io::duplex(8 << 10);
        let (client, _) = SpdySession::start(a, Role::Client).unwrap();
        let (server, incoming) = SpdySession::start(b, Role::Server).unwrap();
        (client, server, incoming)
    }

    fn named(name: &str) -> Headers {
        Headers::from([("streamtype".to_owned(), name.to_owned())])
    }

    async fn read_all(reader: &mut SpdyReader) -> Vec<u8> {
        let mut all = Vec::new();
        while let Some(data) = reader.read().await {
            all.extend_from_slice(&data);
        }
        all
    }

    #[tokio::test]
    async fn streams_are_bidirectional_and_support_half_close() {
        let (client, server, mut incoming) = pair();
        let mut ours = client.open(named("data")).await.unwrap();
        let mut theirs = incoming.accept().await.unwrap();
        assert_eq!(theirs.headers, named("data"));
        let sent = Bytes::from(vec![7; 200_000]);
        let writer = ours.writer;
        let copy = sent.clone();
        let sending = tokio::spawn(async move {
            writer.write(copy).await.unwrap();
            writer.finish().await.unwrap();
        });
        assert_eq!(read_all(&mut theirs.reader).await, sent);
        sending.await.unwrap();
        theirs
            .writer
            .write(Bytes::from_static(b"answer after half-close"))
            .await
            .unwrap();
        theirs.writer.finish().await.unwrap();
        assert_eq!(read_all(&mut ours.reader).await, b"answer after half-close");
        assert!(client.shared.streams.lock().is_empty() && server.shared.streams.lock().is_empty());
    }

    #[tokio::test]
    async fn dropping_all_handles_closes_the_peer_session() {
        let (client, _server, mut incoming) = pair();
        let ours = client.open(named("data")).await.unwrap();
        let mut theirs = incoming.accept().await.unwrap();
        drop((client, ours));
        assert_eq!(theirs.reader.read().await, None);
        assert!(incoming.accept().await.is_none());
    }

    #[tokio::test]
    async fn a_dropped_writer_resets_its_stream_only() {
        let (client, _server, mut incoming) = pair();
        let mut first = client.open(named("first")).await.unwrap();
        let mut second = client.open(named("second")).await.unwrap();
        drop(incoming.accept().await.unwrap());
        let theirs = incoming.accept().await.unwrap();
        assert_eq!(first.reader.read().await, None);
        theirs.writer.write(Bytes::from_static(b"still here")).await.unwrap();
        assert_eq!(second.reader.read().await.as_deref(), Some(&b"still here"[..]));
    }
}
