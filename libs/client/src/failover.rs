//! Failover from an API server that is reachable but cannot serve.
//!
//! A server that is starting, or whose store has no quorum, rejects every call with UNAVAILABLE while its connection
//! stays healthy. The connection is then aborted, so that the next call goes to the next server and its watches resume
//! there.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::Code;
use tonic::body::Body;
use tonic::transport;
use tower::util::BoxCloneSyncService;

/// The open connections, shared by the channels and the streams.
#[derive(Debug, Default)]
pub(crate) struct ActiveConnections(Mutex<Vec<ActiveConnection>>);

#[derive(Debug)]
struct ActiveConnection {
    lane: usize,
    server: String,
    /// Calls that were cancelled since the last one that completed.
    cancelled_calls: u32,
    leave: Arc<AbortSignal>,
}

impl ActiveConnections {
    pub(crate) fn is_connected_to(&self, lane: usize, server: &str) -> bool {
        self.0.lock().iter().any(|it| it.lane == lane && it.server == server)
    }

    /// Records the end of a call. Returns how many calls in a row were cancelled on the lane's connection.
    pub(crate) fn record_call(&self, lane: usize, was_cancelled: bool) -> u32 {
        let mut connections = self.0.lock();
        let Some(connection) = connections.iter_mut().find(|connection| connection.lane == lane) else {
            return 0;
        };
        connection.cancelled_calls = if was_cancelled {
            connection.cancelled_calls + 1
        } else {
            0
        };
        connection.cancelled_calls
    }

    /// Aborts all connections to this lane's server and returns its address; `None` if already done.
    pub(crate) fn abort_server(&self, lane: usize) -> Option<String> {
        let mut in_use = self.0.lock();
        let server = in_use.iter().find(|it| it.lane == lane)?.server.clone();
        in_use.retain(|it| {
            if it.server == server {
                it.leave.trigger();
            }
            it.server != server
        });
        Some(server)
    }

    /// Makes `stream` the connection in use on this lane.
    pub(crate) fn wrap<S>(&self, lane: usize, server: &str, stream: S) -> AbortableStream<S> {
        let leave = Arc::new(AbortSignal::default());
        let mut in_use = self.0.lock();
        in_use.retain(|it| it.lane != lane);
        in_use.push(ActiveConnection {
            lane,
            server: server.to_owned(),
            cancelled_calls: 0,
            leave: leave.clone(),
        });
        AbortableStream { stream, leave }
    }
}

#[derive(Debug, Default)]
struct AbortSignal {
    wanted: AtomicBool,
    reader: Mutex<Option<Waker>>,
}

impl AbortSignal {
    fn trigger(&self) {
        self.wanted.store(true, Ordering::Release);
        if let Some(reader) = self.reader.lock().take() {
            reader.wake();
        }
    }
}

/// A stream whose reads fail once it is aborted.
#[derive(Debug)]
pub(crate) struct AbortableStream<S> {
    stream: S,
    leave: Arc<AbortSignal>,
}

impl<S: AsyncRead + Unpin> AsyncRead for AbortableStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        {
            let mut reader = self.leave.reader.lock();
            if !reader.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
                *reader = Some(cx.waker().clone());
            }
        }
        // Checked after registering the waker, so that no abort is missed.
        if self.leave.wanted.load(Ordering::Acquire) {
            return Poll::Ready(Err(std::io::ErrorKind::ConnectionAborted.into()));
        }
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for AbortableStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<std::io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[std::io::IoSlice<'_>],
    ) -> Poll<std::io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// Observes every response, for metrics.
pub trait ResponseObserver: std::fmt::Debug + Send + Sync {
    /// Called with the method (such as `Get` or `Watch`), the status (`None` if no server was reached) and the latency.
    fn on_response(&self, method: &str, status: Option<Code>, took: Duration);
}

/// An in-process server, such as the generated `ClusterServer`.
pub type InProcessServer = BoxCloneSyncService<http::Request<Body>, http::Response<Body>, Infallible>;

#[derive(Clone, Debug)]
enum ChannelTransport {
    /// Includes the channel's lane index.
    Network(transport::Channel, Arc<super::connection::ServerList>, usize),
    Within(InProcessServer),
}

/// Transport to the API servers for any tonic client. It inspects responses to trigger failover.
#[derive(Clone, Debug)]
pub struct Channel {
    transport: ChannelTransport,
    listener: Option<Arc<dyn ResponseObserver>>,
}

impl Channel {
    pub(crate) fn new(
        channel: transport::Channel,
        servers: Arc<super::connection::ServerList>,
        lane: usize,
        listener: Option<Arc<dyn ResponseObserver>>,
    ) -> Self {
        Self {
            transport: ChannelTransport::Network(channel, servers, lane),
            listener,
        }
    }

    pub(crate) fn in_process(server: InProcessServer) -> Self {
        Self {
            transport: ChannelTransport::Within(server),
            listener: None,
        }
    }
}

/// Reports the end of a call when dropped, so that a cancelled call is reported too.
struct CallGuard<'a> {
    servers: &'a super::connection::ServerList,
    lane: usize,
    is_pending: bool,
}

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        self.servers.record_call(self.lane, self.is_pending);
    }
}

type HttpResult = std::result::Result<http::Response<Body>, transport::Error>;

impl tower::Service<http::Request<Body>> for Channel {
    type Response = http::Response<Body>;
    type Error = transport::Error;
    type Future = Pin<Box<dyn Future<Output = HttpResult> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<std::result::Result<(), Self::Error>> {
        match &mut self.transport {
            ChannelTransport::Network(channel, ..) => channel.poll_ready(cx),
            ChannelTransport::Within(server) => server.poll_ready(cx).map_err(|never| match never {}),
        }
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let listener = self.listener.clone();
        let observed = listener.map(|listener| (listener, request.uri().path().to_owned(), Instant::now()));
        let (response, servers, lane) = match &mut self.transport {
            ChannelTransport::Network(channel, servers, lane) => (channel.call(request), servers.clone(), *lane),
            ChannelTransport::Within(server) => {
                let response = server.call(request);
                return Box::pin(async move { response.await.map_err(|never| match never {}) });
            }
        };
        Box::pin(async move {
            let mut guard = CallGuard {
                servers: &servers,
                lane,
                is_pending: true,
            };
            let response = response.await;
            guard.is_pending = false;
            drop(guard);
            // A rejection carries its status in the headers.
            let refusal = |response: &http::Response<Body>| tonic::Status::from_header_map(response.headers());
            let status = response
                .as_ref()
                .ok()
                .map(|response| refusal(response).map_or(Code::Ok, |status| status.code()));
            if let Some((listener, path, started)) = observed {
                listener.on_response(path.rsplit('/').next().unwrap_or_default(), status, started.elapsed());
            }
            // A REST call has only an HTTP status.
            if status == Some(Code::Ok) && response.as_ref().is_ok_and(|response| response.status().is_success()) {
                servers.activity.record_successful_call();
            }
            if status == Some(Code::Unavailable) {
                servers.fail_over(lane);
            }
            response
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failover_aborts_all_connections_to_the_server() {
        let current = ActiveConnections::default();
        let wanted = |stream: &AbortableStream<()>| stream.leave.wanted.load(Ordering::Acquire);
        let (calls, watches) = (current.wrap(0, "a", ()), current.wrap(1, "a", ()));
        let elsewhere = current.wrap(2, "b", ());
        assert_eq!(current.abort_server(1), Some("a".into()));
        assert!(wanted(&calls) && wanted(&watches) && !wanted(&elsewhere));
        assert_eq!(
            current.abort_server(0),
            None,
            "a late answer of a server that was left moves nobody"
        );
        let again = current.wrap(0, "b", ());
        assert_eq!(current.abort_server(2), Some("b".into()));
        assert!(wanted(&again) && wanted(&elsewhere));
    }
}
