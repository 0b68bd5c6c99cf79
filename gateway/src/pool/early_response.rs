//! Lets the response be read from a backend that rejects an upload and closes the connection.

use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::dead_peer::DeadPeerStream;

const GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Discards writes for a while after the peer has closed. hyper would otherwise report the write error instead of the
/// response that is waiting to be read.
pub(super) struct EarlyResponseStream {
    stream: DeadPeerStream,
    closed: Option<Instant>,
}

impl EarlyResponseStream {
    pub(super) fn new(stream: DeadPeerStream) -> Self {
        Self { stream, closed: None }
    }

    fn tolerate(&mut self, error: io::Error, length: usize) -> io::Result<usize> {
        let is_closed = matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset);
        match is_closed && self.closed.get_or_insert_with(Instant::now).elapsed() < GRACE_PERIOD {
            true => Ok(length),
            false => Err(error),
        }
    }
}

impl AsyncRead for EarlyResponseStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for EarlyResponseStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(cx, buf);
        polled.map(|written| written.or_else(|error| self.tolerate(error, buf.len())))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        polled.map(|written| written.or_else(|error| self.tolerate(error, bufs.iter().map(|buf| buf.len()).sum())))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
