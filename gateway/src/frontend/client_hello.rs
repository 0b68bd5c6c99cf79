//! Reads the TLS ClientHello. Its SNI decides whether the connection is terminated here or passed through.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use rustls::ServerConfig;
use rustls::server::Acceptor;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;
use tokio_rustls::{LazyConfigAcceptor, StartHandshake};

use crate::challenges::ACME_ALPN_PROTOCOL;

/// A connection whose ClientHello has been read.
pub(crate) struct PendingHandshake(StartHandshake<ReplayStream>);

/// Reads the ClientHello.
///
/// # Errors
///
/// If the client sends something else.
pub(crate) async fn read(stream: TcpStream) -> io::Result<PendingHandshake> {
    let replay = ReplayStream {
        stream,
        memory: ReplayState::Recording(Vec::new()),
    };
    Ok(PendingHandshake(
        LazyConfigAcceptor::new(Acceptor::default(), replay).await?,
    ))
}

impl PendingHandshake {
    /// The SNI host name; empty if there is none.
    pub(crate) fn server_name(&self) -> String {
        self.0.client_hello().server_name().unwrap_or("").to_owned()
    }

    /// Whether this is an ACME TLS-ALPN-01 validation.
    pub(crate) fn is_acme_challenge(&self) -> bool {
        let offered = self.0.client_hello().alpn();
        offered.is_some_and(|mut offered| offered.any(|protocol| protocol == ACME_ALPN_PROTOCOL))
    }

    /// Completes the handshake with this configuration.
    ///
    /// # Errors
    ///
    /// If the handshake fails.
    pub(crate) async fn finish(mut self, config: Arc<ServerConfig>) -> io::Result<TlsStream<ReplayStream>> {
        self.0.io.memory = ReplayState::PassingThrough;
        self.0.into_stream(config).await
    }

    /// The stream, rewound to its first byte.
    pub(crate) fn into_rewound_stream(self) -> ReplayStream {
        let mut replay = self.0.io;
        if let ReplayState::Recording(bytes) = replay.memory {
            replay.memory = ReplayState::Replaying(bytes.into());
        }
        replay
    }
}

/// A stream that records its first bytes for as long as they may have to be replayed.
#[derive(Debug)]
pub(crate) struct ReplayStream {
    stream: TcpStream,
    memory: ReplayState,
}

#[derive(Debug)]
enum ReplayState {
    /// Recording the bytes read.
    Recording(Vec<u8>),
    /// Replaying the recorded bytes before reading new ones.
    Replaying(Bytes),
    /// Passing reads through.
    PassingThrough,
}

impl ReplayStream {
    /// A stream from which `first` has already been read.
    pub(crate) fn replaying(stream: TcpStream, first: Vec<u8>) -> Self {
        let memory = ReplayState::Replaying(first.into());
        Self { stream, memory }
    }
}

impl AsyncRead for ReplayStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { stream, memory } = &mut *self;
        match memory {
            ReplayState::Recording(bytes) => {
                let before = buf.filled().len();
                let polled = Pin::new(stream).poll_read(cx, buf);
                bytes.extend_from_slice(&buf.filled()[before..]);
                polled
            }
            ReplayState::Replaying(bytes) if !bytes.is_empty() => {
                let length = bytes.len().min(buf.remaining());
                buf.put_slice(&bytes.split_to(length));
                if bytes.is_empty() {
                    *memory = ReplayState::PassingThrough;
                }
                Poll::Ready(Ok(()))
            }
            ReplayState::Replaying(_) | ReplayState::PassingThrough => Pin::new(stream).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for ReplayStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        crate::tcp_write::vectored(&mut self.stream, cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
