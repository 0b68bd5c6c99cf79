//! HTTP/3: serves the HTTPS ports over QUIC too.
//!
//! SNI selects the certificate, as over TCP. Hosts that require client certificates are not served here, because QUIC
//! fixes the handshake configuration before it knows the host.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use anyhow::Context as _;
use bytes::{Buf as _, Bytes};
use http::{HeaderMap, Method, Request, Response, header};
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt as _;
use quinn::crypto::rustls::{HandshakeData, QuicServerConfig};
use quinn::{Endpoint, EndpointConfig, IdleTimeout, Incoming, TokioRuntime, TransportConfig, VarInt};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::task::TaskTracker;

use super::http::{IDLE_TIMEOUT, MAX_CONCURRENT_STREAMS, MAX_HEADER_BYTES};
use super::stall::{SEND_TIMEOUT, StreamActivity};
use super::{FINAL_DRAIN_TIMEOUT, HANDSHAKE_TIMEOUT, MAX_CONNECTIONS, SocketContext};
use crate::body::{BodyError, IncomingBody};
use crate::plan::SocketKey;
use crate::proxy::{ConnectionInfo, HttpProxy};

/// Above this many connections, clients must validate their address before any state is kept for them.
const ADDRESS_VALIDATION_THRESHOLD: usize = 1_000;
/// The limit for unidirectional streams; the protocol itself needs three.
const MAX_UNI_STREAMS: u32 = 8;
const STREAM_WINDOW: u32 = 1 << 20;

type H3SendStream = h3::server::RequestStream<h3_quinn::SendStream<Bytes>, Bytes>;
type H3RecvStream = h3::server::RequestStream<h3_quinn::RecvStream, Bytes>;
type H3RequestResolver = h3::server::RequestResolver<h3_quinn::Connection, Bytes>;

/// Selects a port's certificate by SNI.
struct QuicCertResolver {
    proxy: Arc<HttpProxy>,
    port_config: SocketKey,
}

impl std::fmt::Debug for QuicCertResolver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ByHost")
            .field("door", &self.port_config)
            .finish_non_exhaustive()
    }
}

impl ResolvesServerCert for QuicCertResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let plan = self.proxy.plan();
        let name = hello.server_name().unwrap_or("").to_ascii_lowercase();
        let config = plan.port_configs.get(&self.port_config)?.quic_tls_config(&name)?;
        config.cert_resolver.resolve(hello)
    }
}

/// Creates a QUIC endpoint on a socket.
pub(super) fn endpoint(socket: std::net::UdpSocket, port_config: &SocketContext) -> io::Result<Endpoint> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut tls = rustls::ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(io::Error::other)?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(QuicCertResolver {
            proxy: port_config.proxy.clone(),
            port_config: port_config.socket,
        }));
    tls.alpn_protocols = vec![b"h3".to_vec()];
    let tls = QuicServerConfig::try_from(tls).map_err(io::Error::other)?;
    let mut transport = TransportConfig::default();
    transport
        .max_concurrent_bidi_streams(MAX_CONCURRENT_STREAMS.into())
        .max_concurrent_uni_streams(MAX_UNI_STREAMS.into())
        .max_idle_timeout(Some(IdleTimeout::try_from(IDLE_TIMEOUT).map_err(io::Error::other)?))
        .stream_receive_window(STREAM_WINDOW.into())
        .receive_window((4 * STREAM_WINDOW).into())
        .send_window(u64::from(4 * STREAM_WINDOW))
        .datagram_receive_buffer_size(None);
    let mut config = quinn::ServerConfig::with_crypto(Arc::new(tls));
    config.transport_config(Arc::new(transport));
    Endpoint::new(EndpointConfig::default(), Some(config), socket, Arc::new(TokioRuntime))
}

/// Accepts connections until the socket is closed, like [`SocketContext::accept`].
pub(super) async fn serve(endpoint: Endpoint, mut port_config: SocketContext) {
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let late = TaskTracker::new();
    loop {
        let Some(incoming) = port_config.closing.run_until(endpoint.accept()).await else {
            if port_config.stop.leaving.is_requested() && !port_config.stop.closed.is_requested() {
                port_config.closing = port_config.stop.closed.clone();
                continue;
            }
            break;
        };
        let Some(incoming) = incoming else { break };
        let Ok(slot) = slots.clone().try_acquire_owned() else {
            // Browsers fall back to TCP.
            incoming.refuse();
            continue;
        };
        if endpoint.open_connections() > ADDRESS_VALIDATION_THRESHOLD
            && incoming.may_retry()
            && !incoming.remote_address_validated()
        {
            // An error only means that this client cannot retry.
            let _ = incoming.retry();
            continue;
        }
        let own = port_config.clone();
        let tracker = if port_config.stop.leaving.is_requested() {
            &late
        } else {
            &port_config.stop.early
        };
        tracker.spawn(async move {
            let peer = incoming.remote_address();
            if let Err(error) = own.serve_quic_connection(incoming, peer, slot).await {
                tracing::debug!(%peer, error = format!("{error:#}"), "connection ended");
            }
        });
    }
    late.close();
    // Connections that take longer are closed.
    let _ = tokio::time::timeout(FINAL_DRAIN_TIMEOUT, late.wait()).await;
    endpoint.close(VarInt::from_u32(0x100), b"");
    let _ = tokio::time::timeout(Duration::from_secs(1), endpoint.wait_idle()).await;
}

impl SocketContext {
    async fn serve_quic_connection(
        &self,
        incoming: Incoming,
        peer: SocketAddr,
        slot: OwnedSemaphorePermit,
    ) -> anyhow::Result<()> {
        let connection = tokio::time::timeout(HANDSHAKE_TIMEOUT, incoming.accept()?).await??;
        let handshake = connection
            .handshake_data()
            .and_then(|data| data.downcast::<HandshakeData>().ok());
        let name = handshake.and_then(|data| data.server_name).unwrap_or_default();
        let connection_info = Arc::new(ConnectionInfo {
            socket: self.socket,
            peer: peer.ip().into(),
            server_name: Some(name.to_ascii_lowercase()),
            certificates: None,
            held: Arc::new(slot),
        });
        let mut builder = h3::server::builder();
        builder.max_field_section_size(MAX_HEADER_BYTES.into());
        let mut connection = builder.build::<_, Bytes>(h3_quinn::Connection::new(connection)).await?;
        let mut is_leaving = false;
        let activity = StreamActivity::new();
        loop {
            let resolver = tokio::select! {
                resolver = connection.accept() => resolver?,
                () = activity.stalled_for(IDLE_TIMEOUT + SEND_TIMEOUT) => return Ok(()),
                () = self.closing.cancelled(), if !is_leaving => {
                    // In-flight requests complete, and the client sends new ones on another connection.
                    connection.shutdown(0).await?;
                    is_leaving = true;
                    continue;
                }
            };
            let Some(resolver) = resolver else { return Ok(()) };
            let proxy = self.proxy.clone();
            let connection_info = connection_info.clone();
            let activity = activity.clone();
            daemon::spawn(async move {
                if let Err(error) = handle_request(&proxy, &connection_info, &activity, resolver).await {
                    tracing::debug!(error = format!("{error:#}"), "HTTP/3 request failed");
                }
            });
        }
    }
}

async fn handle_request(
    proxy: &HttpProxy,
    connection: &ConnectionInfo,
    activity: &StreamActivity,
    resolver: H3RequestResolver,
) -> anyhow::Result<()> {
    let (request, stream) = tokio::time::timeout(IDLE_TIMEOUT, resolver.resolve_request()).await??;
    let (mut client, receiving) = stream.split();
    let (mut parts, ()) = request.into_parts();
    // These have no meaning in HTTP/3, but would have one for backends.
    for name in [header::CONNECTION, header::UPGRADE, header::TRANSFER_ENCODING] {
        parts.headers.remove(name);
    }
    let body = H3RequestBody::new(receiving, &parts.method, &parts.headers).await?;
    let body = IncomingBody::new(http_body_util::Either::Right(body.boxed_unsync()), &parts.headers);
    let wait = activity.wait_for_backend();
    let response = proxy.handle(Request::from_parts(parts, body), connection).await;
    drop(wait);
    let sent = send_response(&mut client, response.map(|body| activity.track(body).boxed_unsync())).await;
    if sent.is_err() {
        client.stop_stream(h3::error::Code::H3_INTERNAL_ERROR);
    }
    sent
}

async fn send_response(client: &mut H3SendStream, response: crate::proxy::ProxyResponse) -> anyhow::Result<()> {
    let (parts, mut body) = response.into_parts();
    client.send_response(Response::from_parts(parts, ())).await?;
    while let Some(frame) = body.frame().await {
        match frame?.into_data() {
            Ok(data) => client.send_data(data).await?,
            Err(frame) => {
                if let Ok(trailers) = frame.into_trailers() {
                    client.send_trailers(trailers).await?;
                }
            }
        }
    }
    Ok(client.finish().await?)
}

struct H3RequestBody {
    stream: H3RecvStream,
    /// The chunk read to find out whether there is a body.
    first: Option<Bytes>,
    /// The bytes remaining according to `Content-Length`.
    left: Option<u64>,
    is_at: BodyPhase,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum BodyPhase {
    Data,
    Trailers,
    End,
}

impl H3RequestBody {
    /// For methods that rarely have a body, waits for the first chunk: a backend would treat a body of unknown length
    /// as present.
    async fn new(stream: H3RecvStream, method: &Method, headers: &HeaderMap) -> anyhow::Result<Self> {
        let length = headers.get(header::CONTENT_LENGTH);
        let left = length.map(|length| length.to_str().ok()?.parse().ok());
        let left = left
            .map(|left| left.context("invalid content-length header"))
            .transpose()?;
        let mut body = Self {
            stream,
            first: None,
            left,
            is_at: BodyPhase::Data,
        };
        let is_bare = matches!(*method, Method::GET | Method::HEAD | Method::OPTIONS | Method::DELETE);
        if left == Some(0) {
            body.is_at = BodyPhase::End;
        } else if left.is_none() && is_bare {
            let first = poll_fn(|cx| body.poll_data(cx)).await;
            body.first = first.map_err(anyhow::Error::from_boxed)?;
            if body.first.is_none() {
                body.is_at = BodyPhase::End;
            }
        }
        Ok(body)
    }

    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, BodyError>> {
        let data = ready!(self.stream.poll_recv_data(cx))?;
        let data = data.map(|mut data| data.copy_to_bytes(data.remaining()));
        if let Some(left) = &mut self.left {
            let length = data.as_ref().map_or(0, |data| data.len() as u64);
            match left.checked_sub(length) {
                Some(rest) if data.is_some() || rest == 0 => *left = rest,
                _ => return Poll::Ready(Err("the body length does not match content-length".into())),
            }
        }
        Poll::Ready(Ok(data))
    }
}

impl Body for H3RequestBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if let Some(first) = self.first.take() {
            return Poll::Ready(Some(Ok(Frame::data(first))));
        }
        if self.is_at == BodyPhase::Data {
            match ready!(self.poll_data(cx)) {
                Ok(Some(data)) => return Poll::Ready(Some(Ok(Frame::data(data)))),
                Ok(None) => self.is_at = BodyPhase::Trailers,
                Err(error) => {
                    self.is_at = BodyPhase::End;
                    return Poll::Ready(Some(Err(error)));
                }
            }
        }
        if self.is_at == BodyPhase::Trailers {
            let trailers = ready!(self.stream.poll_recv_trailers(cx));
            self.is_at = BodyPhase::End;
            return Poll::Ready(match trailers {
                Ok(trailers) => trailers.map(|trailers| Ok(Frame::trailers(trailers))),
                Err(error) => Some(Err(error.into())),
            });
        }
        Poll::Ready(None)
    }

    fn is_end_stream(&self) -> bool {
        self.first.is_none() && self.is_at == BodyPhase::End
    }

    fn size_hint(&self) -> SizeHint {
        match (self.is_end_stream(), self.left) {
            (true, _) => SizeHint::with_exact(0),
            (false, Some(left)) => SizeHint::with_exact(left),
            (false, None) => SizeHint::default(),
        }
    }
}
