//! HTTPS: the accept loop shared by all Keelson servers, and the admin endpoints (`/livez /readyz /healthz /metrics
//! /debug/tasks`) built on it.
//!
//! It knows no Kubernetes objects and sends no requests; callers pass in an [`access::AccessReviewer`] that queries the
//! cluster.

pub mod access;
mod bad_request;
pub mod coalesce;

use std::any::Any;
use std::convert::Infallible;
use std::future::{Future, poll_fn};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http::{Method, Request, Response, StatusCode, Uri, header};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use nix::sys::socket::{setsockopt, sockopt};
use prometheus::Registry;
use rustls::pki_types::CertificateDer;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::access::{AccessTarget, EndpointAuthorizer};
use crate::bad_request::{ErrorBodyStream, plain_error_body};
use crate::coalesce::{CoalescingPoller, CoalescingStream};
use daemon::health::{HealthChecks, asks_for_details};
use daemon::{Shutdown, metrics, tasks, zpages};
use mutual_tls::{CertificateIdentity, ServerTls};

pub use crate::bad_request::ErrorBodyFormatter;

/// The drain time for connections that close last.
const FINAL_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The remote end of a connection, attached to each of its requests as an extension.
#[derive(Clone, Debug)]
pub struct TlsPeer {
    pub address: SocketAddr,
    /// The certificate chain from the handshake, leaf first; empty if there was none. Not verified yet with
    /// `ClientAuth::Requested`.
    pub certificates: Arc<[CertificateDer<'static>]>,
    last: Arc<AtomicBool>,
}

impl TlsPeer {
    /// At shutdown, closes this connection only after the unmarked ones have finished, because their last requests may
    /// depend on it.
    pub fn close_last(&self) {
        self.last.store(true, Ordering::Relaxed);
    }
}

/// Decides when a connection is asked to close.
struct DrainSignal {
    shutdown: Shutdown,
    /// Triggered when the connections that close first have finished.
    others_left: Shutdown,
    /// Held by the connections that close first.
    first: TaskTrackerToken,
}

impl DrainSignal {
    async fn wait(self, last: &AtomicBool) -> Option<TaskTrackerToken> {
        self.shutdown.cancelled().await;
        if !last.load(Ordering::Relaxed) {
            return Some(self.first);
        }
        drop(self.first);
        self.others_left.cancelled().await;
        None
    }
}

/// Limits on the resources that clients may use.
#[derive(Clone, Copy, Debug)]
pub struct ServerLimits {
    /// Concurrent connections; more wait in the listen backlog.
    pub connections: usize,
    /// The TLS handshake timeout.
    pub handshake: Duration,
    /// How long to wait for the headers of an HTTP/1 connection's next request. Clients pool connections and notice too
    /// late if the server closes them first, so this matches upstream's idle timeout.
    pub idle: Duration,
    /// Concurrent HTTP/2 streams per connection.
    pub streams: u32,
    /// The size limit for request headers, in bytes. HTTP/2 allows twice as much, so that the service can reject the
    /// request with a message, which hyper cannot.
    pub headers: u32,
    /// How long connections may drain after shutdown is requested; then they are closed.
    pub drain: Duration,
    /// Formats the response to requests with oversized or malformed headers.
    pub refusal: ErrorBodyFormatter,
}

impl Default for ServerLimits {
    fn default() -> Self {
        Self {
            connections: 20_000,
            handshake: Duration::from_secs(10),
            idle: Duration::from_secs(90),
            streams: 250,
            headers: 1 << 20,
            drain: Duration::from_secs(10),
            refusal: plain_error_body,
        }
    }
}

/// The endpoint with the status of the daemon's tasks.
pub const TASKS_PATH: &str = "/debug/tasks";

/// The response of an admin endpoint.
pub type AdminResponse = Response<Full<Bytes>>;
/// The response of a daemon-specific endpoint; `None` if there is no such endpoint.
pub type ExtraEndpointFuture = Pin<Box<dyn Future<Output = Option<AdminResponse>> + Send>>;

type BoxError = Box<dyn std::error::Error + Send + Sync>;
type BoxedBody = UnsyncBoxBody<Bytes, BoxError>;
type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<BoxedBody>, Infallible>> + Send>>;
type BoxedService = Arc<dyn Fn(Request<Incoming>) -> ResponseFuture + Send + Sync>;
type ServeFuture = Pin<Box<dyn Future<Output = std::io::Result<()>> + Send>>;

/// Serves HTTP/1.1 and HTTP/2, chosen by ALPN, until shutdown; then drains connections for up to
/// [`ServerLimits::drain`]. HTTP/1.1 connections may be upgraded.
///
/// `service` is called for each request, which carries a [`TlsPeer`] extension.
///
/// # Errors
///
/// If the listener cannot be used.
pub fn serve<S, F, B>(
    listener: std::net::TcpListener,
    tls: Arc<rustls::ServerConfig>,
    limits: ServerLimits,
    shutdown: Shutdown,
    service: S,
) -> impl Future<Output = std::io::Result<()>> + Send + 'static
where
    S: Fn(Request<Incoming>) -> F + Send + Sync + 'static,
    F: Future<Output = Result<Response<B>, Infallible>> + Send + 'static,
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    let service = move |request| -> ResponseFuture {
        let response = service(request);
        Box::pin(async move { Ok(response.await?.map(boxed)) })
    };
    accept_loop(listener, tls, limits, shutdown, Arc::new(service))
}

fn boxed<B>(body: B) -> BoxedBody
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    let mut body = Some(body);
    let already = (&mut body as &mut dyn Any).downcast_mut::<Option<BoxedBody>>();
    match already.and_then(Option::take) {
        Some(body) => body,
        None => body.map_or_else(BoxedBody::default, |body| body.map_err(Into::into).boxed_unsync()),
    }
}

/// Type-erased, so that hyper is compiled once here and not again in each daemon.
fn accept_loop(
    listener: std::net::TcpListener,
    tls: Arc<rustls::ServerConfig>,
    limits: ServerLimits,
    shutdown: Shutdown,
    service: BoxedService,
) -> ServeFuture {
    Box::pin(async move {
        listener.set_nonblocking(true)?;
        let listener = TcpListener::from_std(listener)?;
        let acceptor = TlsAcceptor::from(tls);
        let slots = Arc::new(Semaphore::new(limits.connections));
        let (connections, first, others_left) = (TaskTracker::new(), TaskTracker::new(), Shutdown::new());
        while let Some(slot) = shutdown.run_until(slots.clone().acquire_owned()).await {
            let Some(accepted) = shutdown.run_until(listener.accept()).await else {
                break;
            };
            let (stream, address) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    // Out of file descriptors, or the connection was reset before it was accepted.
                    tracing::warn!(%error, "accept failed");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                    continue;
                }
            };
            let (acceptor, service) = (acceptor.clone(), service.clone());
            let leaving = DrainSignal {
                shutdown: shutdown.clone(),
                others_left: others_left.clone(),
                first: first.token(),
            };
            connections.spawn(async move {
                let _slot = slot;
                serve_connection(stream, address, acceptor, limits, leaving, service).await;
            });
        }
        drop(listener);
        first.close();
        connections.close();
        if tokio::time::timeout(limits.drain, first.wait()).await.is_err() {
            tracing::info!(
                left = first.len(),
                "drain time is over; closing the remaining connections"
            );
        }
        others_left.request();
        // Idle connections close immediately; the others are not waited for.
        let _ = tokio::time::timeout(FINAL_DRAIN_TIMEOUT, connections.wait()).await;
        Ok(())
    })
}

async fn serve_connection(
    stream: TcpStream,
    address: SocketAddr,
    acceptor: TlsAcceptor,
    limits: ServerLimits,
    leaving: DrainSignal,
    service: BoxedService,
) {
    if let Err(error) = set_socket_options(&stream) {
        return tracing::debug!(%address, %error, "connection closed before the TLS handshake");
    }
    let stream = match tokio::time::timeout(limits.handshake, acceptor.accept(stream)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return tracing::debug!(%address, %error, "TLS handshake failed"),
        Err(_) => return tracing::debug!(%address, "TLS handshake timed out"),
    };
    let session = stream.get_ref().1;
    let http2 = session.alpn_protocol() == Some(b"h2");
    let certificates = session.peer_certificates().unwrap_or_default().to_vec().into();
    let last = Arc::new(AtomicBool::new(false));
    let peer = TlsPeer {
        address,
        certificates,
        last: last.clone(),
    };
    let service = service_fn(|mut request: Request<Incoming>| {
        request.extensions_mut().insert(peer.clone());
        service(request)
    });
    let outcome = if http2 {
        let stream = CoalescingStream::new(stream);
        let mut poller = CoalescingPoller::new(stream.clone());
        let builder = http2_server(poller.executor(), limits.streams, limits.headers.saturating_mul(2));
        let connection = std::pin::pin!(builder.serve_connection(TokioIo::new(stream), service));
        let poll = |connection: Pin<&mut _>, cx: &mut Context<'_>| poller.poll(connection, cx);
        drive(connection, poll, leaving.wait(&last), |connection| {
            connection.graceful_shutdown()
        })
        .await
    } else {
        let mut builder = hyper::server::conn::http1::Builder::new();
        builder
            .timer(TokioTimer::new())
            .header_read_timeout(limits.idle)
            .max_buf_size(limits.headers as usize);
        let stream = TokioIo::new(ErrorBodyStream::new(stream, limits.refusal));
        let connection = std::pin::pin!(builder.serve_connection(stream, service).with_upgrades());
        drive(connection, Future::poll, leaving.wait(&last), |connection| {
            connection.graceful_shutdown()
        })
        .await
    };
    if let Err(error) = outcome {
        tracing::debug!(%address, %error, "connection ended");
    }
}

/// The HTTP/2 settings of every server.
pub fn http2_server<E>(executor: E, max_streams: u32, max_header_bytes: u32) -> hyper::server::conn::http2::Builder<E> {
    let mut builder = hyper::server::conn::http2::Builder::new(executor);
    builder
        .timer(TokioTimer::new())
        .max_concurrent_streams(max_streams)
        // A client may cancel all its requests before a busy server has read them. Beyond that, it is a rapid reset
        // attack, and the connection is closed.
        .max_pending_accept_reset_streams(max_streams as usize)
        .max_header_list_size(max_header_bytes)
        .initial_stream_window_size(1 << 20)
        // Bounds the unread request bodies of a connection. Four stalled uploads fill it, and delay the other uploads
        // of that connection. A window for every stream would let one connection pin a MiB for each of them.
        .initial_connection_window_size(4 << 20)
        .keep_alive_interval(Duration::from_secs(30))
        .keep_alive_timeout(Duration::from_secs(20));
    builder
}

/// Disables Nagle's algorithm, and enables keepalives to detect dead peers.
fn set_socket_options(stream: &TcpStream) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    setsockopt(stream, sockopt::KeepAlive, &true)?;
    setsockopt(stream, sockopt::TcpKeepIdle, &30)?;
    setsockopt(stream, sockopt::TcpKeepInterval, &15)?;
    setsockopt(stream, sockopt::TcpKeepCount, &4)?;
    Ok(())
}

/// Drives a connection to completion, calling `leave` once when `leaving` completes. The value of `leaving` is held
/// until the end.
async fn drive<C, E, T>(
    mut connection: Pin<&mut C>,
    mut poll: impl FnMut(Pin<&mut C>, &mut Context<'_>) -> Poll<Result<(), E>>,
    leaving: impl Future<Output = T>,
    leave: impl Fn(Pin<&mut C>),
) -> Result<(), E> {
    let _held = tokio::select! {
        outcome = poll_fn(|cx| poll(connection.as_mut(), cx)) => return outcome,
        held = leaving => {
            leave(connection.as_mut());
            held
        }
    };
    poll_fn(|cx| poll(connection.as_mut(), cx)).await
}

/// The admin endpoints that every daemon serves.
#[derive(Clone, Debug)]
pub struct AdminServer {
    /// Serves `/livez`, `/readyz` and `/healthz`, without authentication.
    pub health: HealthChecks,
    /// Serves `/metrics`.
    pub metrics: Registry,
    /// Verifies client certificates.
    pub tls: Arc<ServerTls>,
    /// Authorizes all endpoints except health.
    pub access: EndpointAuthorizer,
}

impl AdminServer {
    /// Serves only these endpoints until shutdown.
    ///
    /// # Errors
    ///
    /// If the listener or the TLS configuration cannot be used.
    pub async fn serve(self, listener: std::net::TcpListener, shutdown: Shutdown) -> anyhow::Result<()> {
        self.serve_with(listener, shutdown, |_, _| Box::pin(std::future::ready(None)))
            .await
    }

    /// Serves these endpoints and those of `more`, which can authorize requests with [`AdminServer::authorize`].
    ///
    /// # Errors
    ///
    /// If the listener or the TLS configuration cannot be used.
    pub async fn serve_with(
        self,
        listener: std::net::TcpListener,
        shutdown: Shutdown,
        more: impl Fn(AdminServer, Arc<Parts>) -> ExtraEndpointFuture + Send + Sync + 'static,
    ) -> anyhow::Result<()> {
        let config = self.tls.config(&["h2", "http/1.1"])?;
        self.tls.reload_on_change(shutdown.clone());
        let limits = ServerLimits {
            connections: 256,
            drain: Duration::from_secs(1),
            ..ServerLimits::default()
        };
        let more = Arc::new(more);
        let service = move |request: Request<Incoming>| {
            let (admin, more) = (self.clone(), more.clone());
            async move {
                let parts = Arc::new(request.into_parts().0);
                let response = match admin.handle(&parts).await {
                    None => more(admin, parts).await,
                    response => response,
                };
                Ok(response.unwrap_or_else(|| text_response(StatusCode::NOT_FOUND, "404 page not found\n")))
            }
        };
        Ok(serve(listener, config, limits, shutdown, service).await?)
    }

    /// Handles a request for one of the endpoints; `None` for any other path.
    async fn handle(&self, request: &Parts) -> Option<AdminResponse> {
        if let Some(health) = self.handle_health(&request.uri) {
            return Some(health);
        }
        let path = request.uri.path();
        if asks_for_details(path, request.uri.query().unwrap_or("")) {
            // Both pages show the errors of tasks.
            if let Err(refusal) = self.authorize_path(request, TASKS_PATH).await {
                return Some(refusal);
            }
            return Some(health_response(self.health.details()));
        }
        if !["/metrics", "/metrics/slis", TASKS_PATH]
            .into_iter()
            .chain(zpages::paths())
            .any(|served| served == path)
        {
            return None;
        }
        if let Err(refusal) = self.authorize(request).await {
            return Some(refusal);
        }
        Some(page_response(match path {
            "/metrics" => (200, metrics::CONTENT_TYPE.into(), metrics::render(&self.metrics)),
            "/metrics/slis" => (200, metrics::CONTENT_TYPE.into(), self.health.render_slis()),
            TASKS_PATH => return Some(text_response(StatusCode::OK, tasks::debug_page())),
            _ => zpages::respond(path, accept(&request.headers))?,
        }))
    }

    /// Handles a health request that needs no authorization; `None` for any other request.
    pub fn handle_health(&self, uri: &Uri) -> Option<AdminResponse> {
        let query = uri.query().unwrap_or("");
        if asks_for_details(uri.path(), query) {
            return None;
        }
        self.health.respond(uri.path(), query).map(health_response)
    }

    /// The identity of a valid client certificate.
    pub fn identity(&self, request: &Parts) -> Option<CertificateIdentity> {
        let peer = request.extensions.get::<TlsPeer>()?;
        self.tls.authenticate(&peer.certificates).ok()
    }

    /// Authorizes a GET of the requested path.
    ///
    /// # Errors
    ///
    /// The response for a denied request.
    pub async fn authorize(&self, request: &Parts) -> Result<(), AdminResponse> {
        self.authorize_path(request, request.uri.path()).await
    }

    async fn authorize_path(&self, request: &Parts, path: &str) -> Result<(), AdminResponse> {
        let target = AccessTarget::Path(path.to_owned());
        let outcome = self.access.check(self.identity(request), request, &[target]).await;
        outcome.map_err(|refusal| text_response(refusal.status, refusal.message + "\n"))?;
        match request.method == Method::GET {
            true => Ok(()),
            false => Err(text_response(StatusCode::METHOD_NOT_ALLOWED, "method not allowed\n")),
        }
    }
}

fn health_response((code, body): (u16, String)) -> AdminResponse {
    let status = StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    text_response(status, body)
}

/// The `Accept` header, or nothing.
pub fn accept(headers: &http::HeaderMap) -> &str {
    headers
        .get(header::ACCEPT)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default()
}

pub fn page_response<B: From<Vec<u8>>>((code, content_type, body): zpages::Page) -> Response<B> {
    let mut response = Response::new(body.into());
    *response.status_mut() = StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let content_type = content_type.try_into().ok().map(|value| (header::CONTENT_TYPE, value));
    response
        .headers_mut()
        .extend::<Option<(_, header::HeaderValue)>>(content_type);
    response
}

/// A plain text response.
pub fn text_response(status: StatusCode, body: impl Into<Bytes>) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(
        header::CONTENT_TYPE,
        header::HeaderValue::from_static("text/plain; charset=utf-8"),
    );
    headers.insert(
        header::X_CONTENT_TYPE_OPTIONS,
        header::HeaderValue::from_static("nosniff"),
    );
    response
}
