//! Connects to the host of a URL or to a ready endpoint of a Service, with TLS unless the scheme is `http`.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use api::messages::{ADDRESS_NOT_ALLOWED, DIAL_TCP, PROXY_FAILED};
use futures_util::future::BoxFuture;
use http::Uri;
use http_client::proxy::WebProxy;
use http_client::request_first::RequestFirstStream;
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::TokioIo;
use mutual_tls::ClientStream;
use rustls::pki_types::ServerName;
use rustls::{CertificateError, ClientConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use super::ServiceReference;
use super::resolve::{ResolveError, ServiceResolver};
use super::tunnel::TunnelProxy;

/// Timeout for one connection attempt, and for the handshake.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How many addresses of one name are tried.
const ATTEMPTS: usize = 3;

#[derive(Debug, Clone)]
pub(super) enum EgressRoute {
    /// To the host in the request.
    Direct,
    /// Through an HTTP proxy, unless the host is excluded.
    ViaProxy(Arc<WebProxy>),
    /// To a user-chosen host, but never to a host-local address.
    Proxied,
    /// To this Service, regardless of the host in the request.
    Service(ServiceReference),
    /// To this address, regardless of the host in the request.
    Address(SocketAddr),
    /// To the host in the request, always with TLS. tonic needs the scheme `http` if its connector handles TLS.
    Grpc,
}

#[derive(Debug, Clone, thiserror::Error)]
pub enum ConnectError {
    /// The Service or name cannot be resolved.
    #[error("{0}")]
    Resolve(#[from] ResolveError),
    /// Proxying to this address is not allowed.
    #[error("{ADDRESS_NOT_ALLOWED}")]
    NotAllowed,
    /// The proxy failed to connect to the host.
    #[error("{PROXY_FAILED}{0}")]
    Proxy(String),
    /// The TCP connection failed.
    #[error("{DIAL_TCP} {address}: {why}")]
    Dial { address: SocketAddr, why: String },
    /// The TLS handshake or verification failed.
    #[error("{0}")]
    Tls(String),
}

/// Makes connections for a pool.
#[derive(Clone)]
pub struct EgressConnector {
    route: EgressRoute,
    pooled: Arc<ClientConfig>,
    plain: Arc<ClientConfig>,
    resolver: ServiceResolver,
    tunnel: Option<Arc<TunnelProxy>>,
    preferred: Option<SocketAddr>,
}

impl EgressConnector {
    pub(super) fn new(
        route: EgressRoute,
        config: Arc<ClientConfig>,
        resolver: ServiceResolver,
        tunnel: Option<Arc<TunnelProxy>>,
    ) -> Self {
        let with = |protocols: &[&str]| {
            let mut config = (*config).clone();
            config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
            Arc::new(config)
        };
        Self {
            route,
            pooled: with(&["h2", "http/1.1"]),
            plain: with(&["http/1.1"]),
            resolver,
            tunnel,
            preferred: None,
        }
    }

    /// A connection for a request to this URI; HTTP/2 only if `offer_h2`.
    pub(super) async fn connect(&self, uri: &Uri, offer_h2: bool) -> Result<EgressConnection, ConnectError> {
        let tls = uri.scheme_str() != Some("http") || matches!(self.route, EgressRoute::Grpc);
        let host = uri.host().unwrap_or("").trim_start_matches('[').trim_end_matches(']');
        let port = uri.port_u16().unwrap_or(if tls { 443 } else { 80 });
        let proxy = match &self.route {
            EgressRoute::ViaProxy(proxy) if tls && proxy.is_for(host, port) => Some(proxy),
            _ => None,
        };
        let mut stream = match proxy {
            Some(proxy) => self.open(&proxy.host, proxy.port).await?,
            None => self.open(host, port).await?,
        };
        if let Some(proxy) = proxy {
            let tunnel = tokio::time::timeout(CONNECT_TIMEOUT, proxy.tunnel(&mut stream, host, port)).await;
            tunnel
                .map_err(|_| ConnectError::Proxy("i/o timeout".into()))?
                .map_err(|error| ConnectError::Proxy(error.to_string()))?;
        }
        match tls {
            true => handshake(stream, host, if offer_h2 { &self.pooled } else { &self.plain }).await,
            false => Ok(EgressConnection {
                io: Box::new(RequestFirstStream::new(stream)),
                h2: false,
            }),
        }
    }

    /// Connects to the first address of the route that accepts.
    async fn open(&self, host: &str, port: u16) -> Result<Box<dyn ByteStream>, ConnectError> {
        let mut addresses = match (&self.route, &self.tunnel) {
            (EgressRoute::Service(service), _) => self.resolver.service(service).await?,
            (EgressRoute::Address(address), _) => vec![*address],
            // A user-chosen name is resolved here even with a tunnel, so that its addresses can be checked.
            (EgressRoute::Proxied, _) | (_, None) => self.resolver.name(host, port).await?,
            (_, Some(tunnel)) => return tunnel.open(host, port).await,
        };
        if matches!(self.route, EgressRoute::Proxied) && !addresses.iter().all(|address| is_proxyable(address.ip())) {
            return Err(ConnectError::NotAllowed);
        }
        addresses.sort_by_key(|address| Some(*address) != self.preferred);
        let mut outcome = Err(ConnectError::Resolve(ResolveError::NoAddress));
        for address in addresses.into_iter().take(ATTEMPTS) {
            outcome = match &self.tunnel {
                Some(tunnel) => tunnel.open(&address.ip().to_string(), address.port()).await,
                None => dial(address).await,
            };
            if outcome.is_ok() {
                break;
            }
        }
        outcome
    }

    /// Empty unless the route is a Service that can be resolved.
    pub(super) async fn ready_endpoints(&self) -> Vec<SocketAddr> {
        match &self.route {
            EgressRoute::Service(service) => self.resolver.service(service).await.unwrap_or_default(),
            _ => Vec::new(),
        }
    }

    /// A connector that tries this endpoint first, so that a call still succeeds if the endpoint has just stopped.
    pub(super) fn preferring(&self, endpoint: SocketAddr) -> Self {
        Self {
            preferred: Some(endpoint),
            ..self.clone()
        }
    }
}

pub(super) async fn handshake(
    stream: Box<dyn ByteStream>,
    host: &str,
    config: &Arc<ClientConfig>,
) -> Result<EgressConnection, ConnectError> {
    let name = ServerName::try_from(host.to_owned())
        .map_err(|_| ConnectError::Tls(format!("tls: {host:?} is no server name")))?;
    let handshake = ClientStream::connect(config.clone(), name, stream);
    let stream = match tokio::time::timeout(CONNECT_TIMEOUT, handshake).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return Err(ConnectError::Tls(handshake_error(&error, host))),
        Err(_) => return Err(ConnectError::Tls("net/http: TLS handshake timeout".into())),
    };
    let h2 = stream.is_http2();
    Ok(EgressConnection {
        io: Box::new(stream),
        h2,
    })
}

/// Whether the proxy may connect to an address: not loopback, link-local, multicast, broadcast or unspecified.
pub fn is_proxyable(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(ip) => {
            !(ip.is_loopback() || ip.is_link_local() || ip.is_multicast() || ip.is_unspecified() || ip.is_broadcast())
        }
        IpAddr::V6(ip) => !(ip.is_loopback() || ip.is_unicast_link_local() || ip.is_multicast() || ip.is_unspecified()),
    }
}

async fn dial(address: SocketAddr) -> Result<Box<dyn ByteStream>, ConnectError> {
    let why = match tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
        Ok(Ok(stream)) => {
            // Send small requests without delay.
            let _ = stream.set_nodelay(true);
            return Ok(Box::new(stream));
        }
        Ok(Err(error)) => dial_error(&error),
        Err(_) => "i/o timeout".to_owned(),
    };
    Err(ConnectError::Dial { address, why })
}

fn dial_error(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => "connect: connection refused".into(),
        io::ErrorKind::HostUnreachable => "connect: no route to host".into(),
        io::ErrorKind::NetworkUnreachable => "connect: network is unreachable".into(),
        io::ErrorKind::TimedOut => "connect: connection timed out".into(),
        _ => format!("connect: {error}"),
    }
}

/// Go's wording for a failed handshake.
fn handshake_error(error: &io::Error, host: &str) -> String {
    let Some(tls) = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) else {
        return match error.kind() {
            io::ErrorKind::UnexpectedEof => "EOF".into(),
            io::ErrorKind::ConnectionReset => "read: connection reset by peer".into(),
            _ => format!("remote error: {error}"),
        };
    };
    let certificate = |why: String| format!("tls: failed to verify certificate: x509: {why}");
    match tls {
        rustls::Error::InvalidMessage(_) => "http: server gave HTTP response to HTTPS client".into(),
        rustls::Error::InvalidCertificate(error) => match error {
            CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                certificate("certificate signed by unknown authority".into())
            }
            CertificateError::Expired
            | CertificateError::ExpiredContext { .. }
            | CertificateError::NotValidYet
            | CertificateError::NotValidYetContext { .. } => {
                certificate("certificate has expired or is not yet valid".into())
            }
            CertificateError::NotValidForName => certificate(format!(
                "certificate is not valid for any names, but wanted to match {host}"
            )),
            CertificateError::NotValidForNameContext { presented, .. } if presented.is_empty() => certificate(format!(
                "certificate is not valid for any names, but wanted to match {host}"
            )),
            CertificateError::NotValidForNameContext { presented, .. } => {
                certificate(format!("certificate is valid for {}, not {host}", names(presented)))
            }
            other => certificate(other.to_string()),
        },
        other => format!("remote error: tls: {other}"),
    }
}

/// Formats `DnsName("a")` as `a`.
fn names(presented: &[String]) -> String {
    let plain = presented.iter().map(|name| {
        let inner = name
            .split_once('(')
            .map_or(name.as_str(), |(_, rest)| rest.trim_end_matches(')'));
        inner.trim_matches('"').to_owned()
    });
    plain.collect::<Vec<_>>().join(", ")
}

impl tower::Service<Uri> for EgressConnector {
    type Response = PooledConnection;
    type Error = ConnectError;
    type Future = BoxFuture<'static, Result<PooledConnection, ConnectError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), ConnectError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move {
            let link = connector.connect(&uri, true).await?;
            let h2 = link.h2;
            Ok(PooledConnection {
                io: TokioIo::new(link),
                h2,
            })
        })
    }
}

pub(super) trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

/// A connection, with or without TLS.
pub(super) struct EgressConnection {
    io: Box<dyn ByteStream>,
    h2: bool,
}

impl AsyncRead for EgressConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut tokio::io::ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(cx, buf)
    }
}

impl AsyncWrite for EgressConnection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

pub struct PooledConnection {
    io: TokioIo<EgressConnection>,
    h2: bool,
}

impl Connection for PooledConnection {
    fn connected(&self) -> Connected {
        match self.h2 {
            true => Connected::new().negotiated_h2(),
            false => Connected::new(),
        }
    }
}

impl Read for PooledConnection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: ReadBufCursor<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(cx, buf)
    }
}

impl Write for PooledConnection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
