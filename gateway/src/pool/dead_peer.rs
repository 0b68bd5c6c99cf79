//! Fails a connection whose peer has stopped acknowledging data. The kernel would retransmit for a quarter of an hour.
//!
//! `TCP_USER_TIMEOUT` is no substitute: it also fails the connection to a live backend that is slow to read an upload.

use std::io::{self, IoSlice};
use std::os::fd::AsRawFd as _;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep};

/// On a local network, time for six transmissions, so that packet loss alone does not reach it.
const ACK_TIMEOUT: Duration = Duration::from_secs(5);
/// An idle connection has not had an ACK for a long time either.
const MIN_RETRANSMISSIONS: u8 = 4;
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Reads and writes fail with [`io::ErrorKind::TimedOut`] once the peer counts as dead.
pub(super) struct DeadPeerStream {
    stream: TcpStream,
    /// Later writes do not move it, so a busy connection costs one system call per timeout.
    check: Pin<Box<Sleep>>,
    /// Whether data may be unacknowledged.
    is_armed: bool,
}

impl DeadPeerStream {
    pub(super) fn new(stream: TcpStream) -> Self {
        Self {
            stream,
            check: Box::pin(tokio::time::sleep(ACK_TIMEOUT)),
            is_armed: false,
        }
    }

    fn before_write(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if !self.is_armed {
            self.is_armed = true;
            self.check.as_mut().reset(Instant::now() + ACK_TIMEOUT);
        }
        self.check_peer(cx)
    }

    fn check_peer(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        while self.is_armed && self.check.as_mut().poll(cx).is_ready() {
            let info = tcp_info(&self.stream)?;
            let silence = Duration::from_millis(info.tcpi_last_ack_recv.into());
            // Without a route or a neighbor, the kernel cannot transmit and counts its attempts as probes.
            let attempts = info.tcpi_retransmits.max(info.tcpi_probes);
            if attempts >= MIN_RETRANSMISSIONS && silence >= ACK_TIMEOUT {
                return Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    "the endpoint has stopped acknowledging data",
                ));
            }
            self.is_armed = info.tcpi_unacked > 0 || attempts > 0;
            self.check.as_mut().reset(Instant::now() + RECHECK_INTERVAL);
        }
        Ok(())
    }
}

fn tcp_info(stream: &TcpStream) -> io::Result<libc::tcp_info> {
    // SAFETY: it consists of integers.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut length = size_of::<libc::tcp_info>() as libc::socklen_t;
    // SAFETY: the buffer is live and has the given length.
    let status = unsafe {
        libc::getsockopt(
            stream.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            (&raw mut info).cast(),
            &raw mut length,
        )
    };
    if status == 0 {
        Ok(info)
    } else {
        Err(io::Error::last_os_error())
    }
}

/// Whether a request failed because its connection timed out.
pub(super) fn is_cause_of(error: &(dyn std::error::Error + 'static)) -> bool {
    std::iter::successors(Some(error), |error| error.source())
        .filter_map(|error| error.downcast_ref::<io::Error>())
        .any(|error| error.kind() == io::ErrorKind::TimedOut)
}

impl AsyncRead for DeadPeerStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_read(cx, buf);
        if polled.is_pending() {
            self.check_peer(cx)?;
        }
        polled
    }
}

impl AsyncWrite for DeadPeerStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.before_write(cx)?;
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.before_write(cx)?;
        crate::tcp_write::vectored(&mut self.stream, cx, bufs)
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
