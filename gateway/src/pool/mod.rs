//! Connections to a Service's endpoints: opened on demand, reused, and never assumed to be still alive.

mod dead_peer;
mod early_response;
mod multiplexed;

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use foldhash::HashMap;
use http::{Request, Response};
use http_body::{Body, Frame, SizeHint};
use http_client::request_first::RequestFirstStream;
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::body::{BackendBody, RetryableBody};
use crate::services::BackendTlsConfig;
use crate::workers;
use dead_peer::DeadPeerStream;
use early_response::EarlyResponseStream;
use multiplexed::MultiplexedConnection;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Safely below the one minute after which many servers close idle connections.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// For a request that cannot be repeated if the endpoint is just closing the connection. gunicorn does so after two
/// seconds and uvicorn after five, without announcing it.
const UNREPEATABLE_IDLE_TIMEOUT: Duration = Duration::from_millis(500);
/// Idle connections per endpoint and worker.
const MAX_IDLE_CONNECTIONS: usize = 256;

/// A request that got no response.
#[derive(Debug)]
pub(crate) struct SendFailure {
    pub error: Box<dyn std::error::Error + Send + Sync>,
    /// The request, if none of it was sent.
    pub unsent: Option<Box<Request<BackendBody>>>,
    /// Whether connecting to the endpoint failed, or it has stopped responding at the TCP level.
    pub is_absent: bool,
    /// Whether the connection had been used before, so that the endpoint may just have closed it for being idle.
    pub is_reused: bool,
}

/// A request extension that bypasses the existing connections.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FreshConnection;

#[derive(Debug)]
struct IdleConnection {
    sender: http1::SendRequest<BackendBody>,
    since: Instant,
}

/// The connections to one Service.
#[derive(Debug)]
pub struct ConnectionPool {
    trust: Option<BackendTlsConfig>,
    /// HTTP/1 connections by endpoint and worker index.
    own: Mutex<HashMap<SocketAddr, Vec<WorkerConnections>>>,
    /// HTTP/2 connections.
    shared: Mutex<HashMap<ConnectionKey, Vec<Arc<MultiplexedConnection>>>>,
}

/// A connection's endpoint and worker index.
type ConnectionKey = (SocketAddr, usize);

/// One worker's connections to one endpoint.
#[derive(Debug, Default)]
struct WorkerConnections {
    waiting: Vec<IdleConnection>,
    /// The number of connections in use.
    busy: usize,
}

impl ConnectionPool {
    pub(crate) fn new(trust: Option<BackendTlsConfig>) -> Self {
        Self {
            trust,
            own: Mutex::default(),
            shared: Mutex::default(),
        }
    }

    /// Connects for a non-HTTP stream. `is_sealed` means that it carries the client's own TLS, so no TLS is added.
    ///
    /// # Errors
    ///
    /// If the connection times out or fails, or the backend's certificate is invalid.
    pub(crate) async fn connect(&self, to: SocketAddr, is_sealed: bool) -> std::io::Result<Box<dyn AsyncStream>> {
        match is_sealed {
            true => Ok(Box::new(connect_tcp(to).await?)),
            false => self.secure(connect_tcp(to).await?, false).await,
        }
    }

    /// Adds TLS if the backend uses it.
    async fn secure(
        &self,
        stream: impl AsyncStream + 'static,
        is_http2: bool,
    ) -> std::io::Result<Box<dyn AsyncStream>> {
        let Some(trust) = &self.trust else {
            return Ok(Box::new(stream));
        };
        let mut config = trust.config.clone();
        if is_http2 {
            Arc::make_mut(&mut config).alpn_protocols = vec![b"h2".to_vec()];
        }
        let handshake = TlsConnector::from(config).connect(trust.host.clone(), stream);
        Ok(Box::new(tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await??))
    }

    /// Sends a request to an endpoint and waits for the response headers. Rare paths are boxed to keep every request's
    /// future small.
    ///
    /// # Errors
    ///
    /// With the request, if it can be retried on another endpoint.
    pub(crate) async fn send(
        self: &Arc<Self>,
        to: SocketAddr,
        is_http2: bool,
        request: Request<BackendBody>,
    ) -> Result<Response<PooledResponseBody>, SendFailure> {
        match is_http2 {
            true => Box::pin(self.send_http2(to, request)).await,
            false => self.send_http1(to, request).await,
        }
    }

    async fn send_http1(
        self: &Arc<Self>,
        to: SocketAddr,
        mut request: Request<BackendBody>,
    ) -> Result<Response<PooledResponseBody>, SendFailure> {
        let max_idle = if is_repeatable(&request) {
            IDLE_TIMEOUT
        } else {
            UNREPEATABLE_IDLE_TIMEOUT
        };
        loop {
            let may_reuse = request.extensions().get::<FreshConnection>().is_none();
            let waiting = may_reuse.then(|| self.checkout_idle(to, max_idle)).flatten();
            let is_fresh = waiting.is_none();
            let mut taken = match waiting {
                Some(taken) => taken,
                None => match Box::pin(self.connect_http1(to)).await {
                    Ok(sender) => self.mark_in_use(
                        self.own.lock().entry(to).or_default(),
                        (to, workers::current_index()),
                        sender,
                    ),
                    Err(error) => return Err(connect_failure(error, request)),
                },
            };
            if !is_fresh && taken.sender.ready().await.is_err() {
                continue;
            }
            let upload = match request.body() {
                BackendBody::Offered(body) => Some(body.clone()),
                _ => None,
            };
            match taken.sender.try_send_request(request).await {
                Ok(response) => {
                    let is_rejection = !response.status().is_success();
                    let mut response = response.map(|body| PooledResponseBody {
                        body,
                        taken: Some(taken),
                        upload,
                        is_rejection,
                        _stream: None,
                    });
                    response.body_mut().release_if_done();
                    return Ok(response);
                }
                Err(mut error) => match error.take_message() {
                    // The idle connection was closed just before.
                    Some(unsent) if !is_fresh => request = unsent,
                    unsent => {
                        return Err(self.send_failure(to, error.into_error(), unsent, !is_fresh));
                    }
                },
            }
        }
    }

    async fn connect_http1(
        &self,
        to: SocketAddr,
    ) -> Result<http1::SendRequest<BackendBody>, Box<dyn std::error::Error + Send + Sync>> {
        let stream = EarlyResponseStream::new(DeadPeerStream::new(connect_tcp(to).await?));
        let stream = TokioIo::new(RequestFirstStream::new(self.secure(stream, false).await?));
        let (sender, connection) = http1::Builder::new()
            .max_headers(crate::headers::MAX_FIELDS)
            .handshake(stream)
            .await?;
        daemon::spawn(async move {
            if let Err(error) = connection.with_upgrades().await {
                tracing::debug!(%to, %error, "connection to an endpoint failed");
            }
        });
        Ok(sender)
    }

    async fn send_http2(
        self: &Arc<Self>,
        to: SocketAddr,
        mut request: Request<BackendBody>,
    ) -> Result<Response<PooledResponseBody>, SendFailure> {
        loop {
            let key = (to, workers::current_index());
            let may_reuse = request.extensions().get::<FreshConnection>().is_none();
            let shared = self
                .shared
                .lock()
                .get(&key)
                .and_then(|all| all.iter().find(|one| may_reuse && one.has_capacity()).cloned());
            let is_fresh = shared.is_none();
            let connection = match shared {
                Some(connection) => connection,
                None => match Box::pin(self.connect_http2(to)).await {
                    Ok(connection) => connection,
                    Err(error) => return Err(connect_failure(error, request)),
                },
            };
            match connection.sender.clone().try_send_request(request).await {
                Ok(response) => {
                    return Ok(response.map(|body| PooledResponseBody {
                        body,
                        taken: None,
                        upload: None,
                        is_rejection: false,
                        _stream: Some(connection),
                    }));
                }
                Err(mut error) => match error.take_message() {
                    Some(unsent) if !is_fresh => {
                        request = unsent;
                        request.extensions_mut().insert(FreshConnection);
                    }
                    unsent => {
                        return Err(self.send_failure(to, error.into_error(), unsent, !is_fresh));
                    }
                },
            }
        }
    }

    async fn connect_http2(
        &self,
        to: SocketAddr,
    ) -> Result<Arc<MultiplexedConnection>, Box<dyn std::error::Error + Send + Sync>> {
        let stream = DeadPeerStream::new(connect_tcp(to).await?);
        let connection = MultiplexedConnection::start(self.secure(stream, true).await?, to).await?;
        self.shared
            .lock()
            .entry((to, workers::current_index()))
            .or_default()
            .push(connection.clone());
        Ok(connection)
    }

    /// If the endpoint is dead, also closes its other connections, in which further requests would hang.
    fn send_failure(
        &self,
        to: SocketAddr,
        error: hyper::Error,
        unsent: Option<Request<BackendBody>>,
        is_reused: bool,
    ) -> SendFailure {
        let is_absent = dead_peer::is_cause_of(&error);
        if is_absent {
            self.retain_endpoints(|endpoint| *endpoint != to);
        }
        SendFailure {
            error: error.into(),
            unsent: unsent.map(Box::new),
            is_absent,
            is_reused,
        }
    }

    /// Takes the most recently used connection, so that the others expire. A worker without connections borrows
    /// another's, so that low traffic needs few connections.
    fn checkout_idle(self: &Arc<Self>, to: SocketAddr, max_idle: Duration) -> Option<CheckedOutConnection> {
        let mut all = self.own.lock();
        let (workers, worker) = (all.get_mut(&to)?, workers::current_index());
        let (worker, sender) = match workers.get_mut(worker) {
            Some(own) if own.is_used() => (worker, own.pop_idle(max_idle)?),
            _ => (workers.iter_mut().enumerate()).find_map(|(worker, own)| Some((worker, own.pop_idle(max_idle)?)))?,
        };
        Some(self.mark_in_use(workers, (to, worker), sender))
    }

    fn mark_in_use(
        self: &Arc<Self>,
        workers: &mut Vec<WorkerConnections>,
        key: ConnectionKey,
        sender: http1::SendRequest<BackendBody>,
    ) -> CheckedOutConnection {
        workers.resize_with(workers.len().max(key.1 + 1), WorkerConnections::default);
        workers[key.1].busy += 1;
        let pool = self.clone();
        CheckedOutConnection {
            sender,
            busy: InUseGuard { pool, key, freed: None },
        }
    }

    /// Closes the idle connections to all other endpoints.
    pub(crate) fn retain_endpoints(&self, keep: impl Fn(&SocketAddr) -> bool) {
        self.own.lock().retain(|to, _| keep(to));
        self.shared.lock().retain(|(to, _), _| keep(to));
    }

    /// Closes expired idle connections.
    pub(crate) fn sweep(&self) {
        self.own.lock().retain(|_, workers| {
            for own in workers.iter_mut() {
                own.waiting
                    .retain(|one| one.since.elapsed() < IDLE_TIMEOUT && !one.sender.is_closed());
            }
            workers.iter().any(WorkerConnections::is_used)
        });
        self.shared.lock().retain(|_, all| {
            let mut is_first = true;
            all.retain(|one| !one.sender.is_closed() && (std::mem::take(&mut is_first) || one.open_streams() > 0));
            !all.is_empty()
        });
    }
}

impl WorkerConnections {
    fn is_used(&self) -> bool {
        self.busy > 0 || !self.waiting.is_empty()
    }

    /// A connection that has been idle for `max_idle` is closed, because the caller opens another in its place.
    fn pop_idle(&mut self, max_idle: Duration) -> Option<http1::SendRequest<BackendBody>> {
        while let Some(last) = self.waiting.pop() {
            let idle = last.since.elapsed();
            if idle < IDLE_TIMEOUT && !last.sender.is_closed() {
                return (idle < max_idle).then_some(last.sender);
            }
        }
        None
    }
}

fn is_repeatable(request: &Request<BackendBody>) -> bool {
    let can_rewind = match request.body() {
        BackendBody::Empty => true,
        BackendBody::Offered(body) => body.can_rewind(),
        BackendBody::Copied(_) => false,
    };
    request.method().is_idempotent() && can_rewind
}

async fn connect_tcp(to: SocketAddr) -> std::io::Result<TcpStream> {
    let stream = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(to)).await??;
    stream.set_nodelay(true)?;
    Ok(stream)
}

fn connect_failure(error: Box<dyn std::error::Error + Send + Sync>, request: Request<BackendBody>) -> SendFailure {
    SendFailure {
        error,
        unsent: Some(Box::new(request)),
        is_absent: true,
        is_reused: false,
    }
}

/// A bidirectional byte stream.
pub(crate) trait AsyncStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> AsyncStream for T {}

/// A connection in use. It is closed on drop unless it is returned to the pool.
#[derive(Debug)]
struct CheckedOutConnection {
    sender: http1::SendRequest<BackendBody>,
    busy: InUseGuard,
}

/// Counts towards its worker's connections in use.
#[derive(Debug)]
struct InUseGuard {
    pool: Arc<ConnectionPool>,
    key: ConnectionKey,
    /// The connection, once it can be reused.
    freed: Option<IdleConnection>,
}

impl CheckedOutConnection {
    fn return_to_pool(self) {
        let Self { sender, mut busy } = self;
        let since = Instant::now();
        busy.freed = Some(IdleConnection { sender, since });
    }
}

impl Drop for InUseGuard {
    fn drop(&mut self) {
        let (to, worker) = self.key;
        // If the entry is missing, the endpoint was removed.
        if let Some(own) = self
            .pool
            .own
            .lock()
            .get_mut(&to)
            .and_then(|workers| workers.get_mut(worker))
        {
            own.busy = own.busy.saturating_sub(1);
            if own.waiting.len() < MAX_IDLE_CONNECTIONS {
                own.waiting.extend(self.freed.take());
            }
        }
    }
}

/// A backend's response body. Reading it to the end returns the connection to the pool; dropping it earlier closes the
/// connection.
#[derive(Debug)]
pub(crate) struct PooledResponseBody {
    body: Incoming,
    taken: Option<CheckedOutConnection>,
    /// The body of an HTTP/1 request, which may still be on its way.
    upload: Option<RetryableBody>,
    is_rejection: bool,
    _stream: Option<Arc<MultiplexedConnection>>,
}

impl PooledResponseBody {
    fn release_if_done(&mut self) {
        if self.body.is_end_stream() {
            self.release();
        }
    }

    fn release(&mut self) {
        // Another client's request would have to wait for an unfinished upload.
        if let Some(taken) = self.taken.take()
            && self.upload.as_ref().is_none_or(RetryableBody::is_sent)
        {
            taken.return_to_pool();
        }
    }
}

impl Drop for PooledResponseBody {
    fn drop(&mut self) {
        if let Some(upload) = self.upload.as_ref().filter(|_| self.is_rejection) {
            upload.abort();
        }
    }
}

impl Body for PooledResponseBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        match &polled {
            Poll::Ready(None) => self.release(),
            Poll::Ready(Some(Ok(_))) => self.release_if_done(),
            Poll::Ready(Some(Err(_))) => self.taken = None,
            Poll::Pending => {}
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
