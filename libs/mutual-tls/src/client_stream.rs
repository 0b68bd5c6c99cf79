//! Client connections that end when the client's certificate is replaced.
//!
//! A connection keeps the identity of its handshake, and servers check that certificate's expiry on every request. A
//! busy connection would therefore outlive a renewal and then get only 401 responses. client-go closes it too.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use rustls::sign::CertifiedKey;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Interval, MissedTickBehavior};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// A TLS stream whose reads fail once its configuration has another client certificate. HTTP clients also read while
/// they are idle, so they notice and reconnect.
#[derive(Debug)]
pub struct ClientStream<S> {
    stream: TlsStream<S>,
    config: Arc<ClientConfig>,
    presented: Option<Arc<CertifiedKey>>,
    checks: Interval,
}

fn current_certificate(config: &ClientConfig) -> Option<Arc<CertifiedKey>> {
    config.client_auth_cert_resolver.resolve(&[], &[])
}

impl<S: AsyncRead + AsyncWrite + Unpin> ClientStream<S> {
    /// # Errors
    ///
    /// If the handshake fails.
    pub async fn connect(config: Arc<ClientConfig>, name: ServerName<'static>, stream: S) -> io::Result<Self> {
        // Read first, so that a renewal during the handshake is not missed.
        let presented = current_certificate(&config);
        let stream = TlsConnector::from(config.clone()).connect(name, stream).await?;
        let mut checks = tokio::time::interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        checks.reset();
        Ok(Self {
            stream,
            config,
            presented,
            checks,
        })
    }

    pub fn is_http2(&self) -> bool {
        self.stream.get_ref().1.alpn_protocol() == Some(b"h2")
    }

    fn is_certificate_replaced(&mut self, cx: &mut Context<'_>) -> bool {
        let Some(presented) = &self.presented else {
            return false;
        };
        while self.checks.poll_tick(cx).is_ready() {
            if current_certificate(&self.config).is_some_and(|current| current.cert != presented.cert) {
                return true;
            }
        }
        false
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for ClientStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.is_certificate_replaced(cx) {
            let reason = "the connection was closed to use the renewed client certificate";
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionAborted, reason)));
        }
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for ClientStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, parts)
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
