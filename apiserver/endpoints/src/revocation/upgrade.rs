//! Upgraded connections that fail once their credential is revoked.
//!
//! The protocols read and write in tasks of their own, so only the connection can stop them all. To them it looks like
//! a client that has disconnected.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::WaitForCancellationFutureOwned;

use super::{REVOKED, Revocation};
use crate::http::body::Request;

/// The pending upgrade of a client's connection.
#[derive(Clone)]
pub(crate) struct ClientUpgrade {
    upgrade: OnUpgrade,
    revocation: Revocation,
}

impl ClientUpgrade {
    pub(crate) fn of(request: &mut Request) -> Self {
        Self {
            revocation: request.extensions_mut().remove().unwrap_or_default(),
            upgrade: hyper::upgrade::on(request),
        }
    }

    /// Completes once the response has been sent.
    pub(crate) async fn connection(self) -> hyper::Result<ClientConnection> {
        Ok(ClientConnection {
            io: TokioIo::new(self.upgrade.await?),
            reader_signal: Box::pin(self.revocation.signal()),
            writer_signal: Box::pin(self.revocation.signal()),
            _revocation: self.revocation,
        })
    }
}

type Signal = Pin<Box<WaitForCancellationFutureOwned>>;

pub(crate) struct ClientConnection {
    io: TokioIo<Upgraded>,
    /// One for each direction, because a signal wakes only the last task that polled it.
    reader_signal: Signal,
    writer_signal: Signal,
    _revocation: Revocation,
}

fn check(signal: &mut Signal, cx: &mut Context<'_>) -> io::Result<()> {
    match signal.as_mut().poll(cx) {
        Poll::Ready(()) => Err(io::Error::new(io::ErrorKind::ConnectionAborted, REVOKED)),
        Poll::Pending => Ok(()),
    }
}

impl AsyncRead for ClientConnection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        check(&mut self.reader_signal, cx)?;
        Pin::new(&mut self.io).poll_read(cx, buffer)
    }
}

impl AsyncWrite for ClientConnection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        check(&mut self.writer_signal, cx)?;
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        check(&mut self.writer_signal, cx)?;
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        check(&mut self.writer_signal, cx)?;
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
