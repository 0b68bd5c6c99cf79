//! The connection between two kubelets: an upgraded HTTP request over mutual TLS, used from a blocking thread.

use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use mutual_tls::{CertificateIdentity, ClientTls};
use nix::sys::socket::{setsockopt, sockopt};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio_rustls::TlsConnector;
use tokio_util::sync::CancellationToken;

/// The value of the `Upgrade` header. An incompatible protocol needs another one.
pub(super) const PROTOCOL: &str = "keelson-volume-move/1";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// A node is silent while it measures the volume or syncs its disk. TCP keepalives detect a dead one much sooner.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1800);
const WRITE_BUFFER_SIZE: usize = 256 << 10;
const MAX_ERROR_SIZE: usize = 4096;

/// Whether a verified certificate is that of the node's kubelet.
pub(super) fn is_kubelet_of(identity: &CertificateIdentity, node: &str) -> bool {
    identity.user.strip_prefix("system:node:") == Some(node) && identity.is_in_group("system:nodes")
}

/// Asks the kubelet of `node` for the volume at the URL path `path`.
pub(super) async fn connect(tls: &Arc<ClientTls>, node: &str, address: &str, path: &str) -> anyhow::Result<Upgraded> {
    let connected = tokio::time::timeout(CONNECT_TIMEOUT, request_upgrade(tls, node, address, path)).await;
    let connected = connected.unwrap_or_else(|_| bail!("no response: allow the target to reach this port"));
    connected.with_context(|| format!("cannot read from the kubelet of {node} at {address}"))
}

async fn request_upgrade(tls: &Arc<ClientTls>, node: &str, address: &str, path: &str) -> anyhow::Result<Upgraded> {
    let address: SocketAddr = address.parse()?;
    let socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    setsockopt(&socket, sockopt::KeepAlive, &true)?;
    setsockopt(&socket, sockopt::TcpKeepIdle, &15)?;
    setsockopt(&socket, sockopt::TcpKeepInterval, &5)?;
    let connector = TlsConnector::from(tls.config(&["http/1.1"])?);
    let stream = connector.connect(address.ip().into(), socket).await?;
    // Other daemons have certificates for the address, and so has any node that had it earlier.
    let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let identity = certificate.and_then(CertificateIdentity::from_certificate);
    ensure!(
        identity.is_some_and(|identity| is_kubelet_of(&identity, node)),
        "its serving certificate is not for system:node:{node}"
    );
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let request = Request::get(path)
        .header(header::HOST, address.to_string())
        .header(header::CONNECTION, "upgrade")
        .header(header::UPGRADE, PROTOCOL)
        .body(Empty::<Bytes>::new())?;
    let exchange = async move {
        let response = sender.send_request(request).await?;
        match response.status() {
            StatusCode::SWITCHING_PROTOCOLS => Ok(hyper::upgrade::on(response).await?),
            StatusCode::NOT_FOUND => bail!("it cannot send volumes: upgrade it, and do not set enableServer: false"),
            status => {
                let body = Limited::new(response.into_body(), MAX_ERROR_SIZE).collect().await;
                let body = body.map(|body| body.to_bytes()).unwrap_or_default();
                bail!("{status}: {}", String::from_utf8_lossy(&body))
            }
        }
    };
    // The exchange reports the connection's errors.
    tokio::join!(exchange, connection.with_upgrades()).0
}

/// Blocking I/O that fails once it is cancelled. Writes are buffered.
pub(super) struct BlockingStream {
    stream: TokioIo<Upgraded>,
    pending: Vec<u8>,
    runtime: Handle,
    cancel: CancellationToken,
}

impl BlockingStream {
    pub(super) fn new(stream: Upgraded, cancel: CancellationToken) -> Self {
        Self {
            stream: TokioIo::new(stream),
            pending: Vec::new(),
            runtime: Handle::current(),
            cancel,
        }
    }
}

fn wait<T>(runtime: &Handle, cancel: &CancellationToken, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let outcome =
        runtime.block_on(cancel.run_until_cancelled(async { tokio::time::timeout(IDLE_TIMEOUT, work).await }));
    let outcome = outcome.ok_or_else(|| io::Error::other("the transfer was cancelled"))?;
    let outcome = outcome.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    outcome.map_err(|error| disconnected(error.kind()))
}

/// Has no OS error code, so that it is not reported as the error of a file.
fn disconnected(kind: io::ErrorKind) -> io::Error {
    let message = format!("the connection between the nodes was lost ({kind})");
    io::Error::new(io::ErrorKind::ConnectionAborted, message)
}

impl Read for BlockingStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        wait(&self.runtime, &self.cancel, self.stream.read(buffer))
    }

    /// Enters the runtime once, instead of once for each TLS record.
    fn read_exact(&mut self, buffer: &mut [u8]) -> io::Result<()> {
        wait(&self.runtime, &self.cancel, self.stream.read_exact(buffer)).map(drop)
    }
}

impl Write for BlockingStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.pending.len() >= WRITE_BUFFER_SIZE {
            self.flush()?;
        }
        self.pending.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        let written = wait(&self.runtime, &self.cancel, async {
            self.stream.write_all(&self.pending).await?;
            self.stream.flush().await
        });
        self.pending.clear();
        written
    }
}
