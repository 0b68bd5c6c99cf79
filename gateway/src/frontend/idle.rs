//! HTTP/1 with cheap idle connections. hyper keeps its buffers for as long as it owns a connection, so the connection
//! is handed to it only while requests arrive.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use daemon::Shutdown;
use futures_util::FutureExt as _;
use http::Request;
use http_body::Body as _;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::ConnectionFuture;
use super::http::{IDLE_TIMEOUT, MAX_HEADER_BYTES};
use super::stall::WriteDeadline;
use crate::body::GuardedBody;
use crate::pool::AsyncStream;
use crate::proxy::ProxyResponse;

/// A grace period before closing, in which further requests get `Connection: close`. Without it, a request could race
/// with the close.
const CLOSE_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// The minimum and maximum interval between idleness checks. It doubles each time, so that a one-shot connection is
/// found quickly and a busy one is rarely checked.
const IDLE_CHECK_INTERVALS: (Duration, Duration) = (Duration::from_millis(25), Duration::from_secs(4));

/// Serves requests until the client disconnects or the gateway closes.
pub(crate) fn serve<S, A, F>(stream: S, closing: Shutdown, respond: A) -> ConnectionFuture
where
    S: AsyncStream + 'static,
    A: Fn(Request<Incoming>) -> F + Clone + Send + Unpin + 'static,
    F: Future<Output = ProxyResponse> + Send + 'static,
{
    let mut lent = Box::new(ReclaimableStream {
        stream,
        unread: Bytes::new(),
        activity: Arc::default(),
        deadline: WriteDeadline::default(),
    });
    Box::pin(async move {
        let mut pause = IDLE_CHECK_INTERVALS.0;
        let mut until = Instant::now() + IDLE_TIMEOUT;
        let mut answered = 0;
        loop {
            match Box::pin(serve_until_idle(lent, &closing, respond.clone(), &mut pause)).await? {
                Some(back) => lent = back,
                None => return Ok(()),
            }
            // Only completed requests extend the deadline, so a slow header cannot keep the connection open.
            let before = std::mem::replace(&mut answered, lent.activity.ended.load(Relaxed));
            if before != answered {
                until = Instant::now() + IDLE_TIMEOUT;
            }
            if Instant::now() >= until || !lent.wait(&closing, until).await? {
                return Ok(timeout(CLOSE_GRACE_PERIOD, lent.shutdown()).await??);
            }
        }
    })
}

/// Waits for a client's first bytes, with a grace period at shutdown because they may be in flight.
pub(crate) async fn with_grace_period<T>(closing: &Shutdown, hearing: impl Future<Output = T>) -> Option<T> {
    let mut hearing = pin!(hearing);
    match closing.run_until(&mut hearing).await {
        None => timeout(CLOSE_GRACE_PERIOD, hearing).await.ok(),
        result => result,
    }
}

/// Hands the connection to hyper. Returns it once it is idle, or `None` if it was closed.
async fn serve_until_idle<S, F>(
    lent: Box<ReclaimableStream<S>>,
    closing: &Shutdown,
    respond: impl Fn(Request<Incoming>) -> F + Unpin,
    pause: &mut Duration,
) -> anyhow::Result<Option<Box<ReclaimableStream<S>>>>
where
    S: AsyncStream + 'static,
    F: Future<Output = ProxyResponse>,
{
    let activity = lent.activity.clone();
    let own = lent.activity.clone();
    let service = service_fn(move |request: Request<Incoming>| {
        let busy = InFlightGuard::with(&request, &own);
        respond(request).map(|response| Ok::<_, Infallible>(response.map(|body| GuardedBody::new(body, busy))))
    });
    let mut builder = hyper::server::conn::http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .max_headers(crate::headers::MAX_FIELDS)
        .max_header_size(MAX_HEADER_BYTES as usize)
        .max_buf_size(MAX_HEADER_BYTES as usize);
    let mut connection = builder.serve_connection(TokioIo::new(lent), service).with_upgrades();
    let is_quiet = tokio::select! {
        biased;
        outcome = &mut connection => return Ok(outcome.map(|()| None)?),
        is_quiet = closing.run_until(activity.wait_until_idle(pause)) => is_quiet.is_some(),
    };
    if !is_quiet && let Ok(outcome) = timeout(CLOSE_GRACE_PERIOD, &mut connection).await {
        return Ok(outcome.map(|()| None)?);
    }
    activity.is_kept.store(is_quiet, Relaxed);
    Pin::new(&mut connection).graceful_shutdown();
    // Between requests, hyper's graceful shutdown completes immediately.
    let at_once = poll_fn(|cx| Poll::Ready(Pin::new(&mut connection).poll(cx))).await;
    activity.is_kept.store(false, Relaxed);
    let Poll::Ready(outcome) = at_once else {
        return Ok(connection.await.map(|()| None)?);
    };
    outcome?;
    Ok(connection.into_parts().filter(|_| is_quiet).map(|parts| {
        let mut lent = parts.io.into_inner();
        lent.unread = [parts.read_buf, lent.unread].concat().into();
        lent
    }))
}

/// Tracks whether a connection is between requests.
#[derive(Debug, Default)]
struct ConnectionActivity {
    started: AtomicUsize,
    ended: AtomicUsize,
    /// Whether the last request had a body. Only hyper knows where it ends, and its remainder must not be parsed as a
    /// request.
    had_body: AtomicBool,
    /// Whether a write is waiting for the client to read.
    is_blocked: AtomicBool,
    /// Whether to keep the connection open when hyper shuts it down.
    is_kept: AtomicBool,
}

impl ConnectionActivity {
    /// Completes when there was no request between two checks.
    async fn wait_until_idle(&self, pause: &mut Duration) {
        loop {
            let before = self.ended.load(Relaxed);
            sleep(*pause).await;
            *pause = IDLE_CHECK_INTERVALS.1.min(*pause * 2);
            if self.started.load(Relaxed) == before && !self.had_body.load(Relaxed) && !self.is_blocked.load(Relaxed) {
                return;
            }
        }
    }

    fn record_write<T>(&self, polled: Poll<T>) -> Poll<T> {
        self.is_blocked.store(polled.is_pending(), Relaxed);
        polled
    }
}

/// Marks a request as in flight until hyper has its whole response.
struct InFlightGuard(Arc<ConnectionActivity>);

impl InFlightGuard {
    fn with(request: &Request<Incoming>, activity: &Arc<ConnectionActivity>) -> Self {
        activity.started.fetch_add(1, Relaxed);
        activity.had_body.store(!request.body().is_end_stream(), Relaxed);
        Self(activity.clone())
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.ended.fetch_add(1, Relaxed);
    }
}

/// A connection that can be taken back from hyper.
struct ReclaimableStream<S> {
    stream: S,
    /// Buffered bytes to read before the stream's.
    unread: Bytes,
    activity: Arc<ConnectionActivity>,
    deadline: WriteDeadline,
}

impl<S: AsyncStream> ReclaimableStream<S> {
    /// Whether the client sends more data before the deadline.
    async fn wait(&mut self, closing: &Shutdown, until: Instant) -> io::Result<bool> {
        let more = poll_fn(|cx| {
            if self.unread.is_empty() {
                let mut buffer = [0; 1024];
                let mut first = ReadBuf::new(&mut buffer);
                ready!(Pin::new(&mut self.stream).poll_read(cx, &mut first))?;
                self.unread = Bytes::copy_from_slice(first.filled());
            }
            Poll::Ready(Ok(!self.unread.is_empty()))
        });
        let result = with_grace_period(closing, timeout_at(until, more)).await;
        result.and_then(Result::ok).unwrap_or(Ok(false))
    }
}

impl<S: AsyncStream> AsyncRead for ReclaimableStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.unread.is_empty() {
            return Pin::new(&mut self.stream).poll_read(cx, buf);
        }
        let length = self.unread.len().min(buf.remaining());
        buf.put_slice(&self.unread.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncStream> AsyncWrite for ReclaimableStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(cx, buf);
        let polled = self.deadline.check(polled, cx);
        self.activity.record_write(polled)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        let polled = self.deadline.check(polled, cx);
        self.activity.record_write(polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_flush(cx);
        let polled = self.deadline.check(polled, cx);
        self.activity.record_write(polled)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.activity.is_kept.load(Relaxed) {
            return Poll::Ready(Ok(()));
        }
        let polled = Pin::new(&mut self.stream).poll_shutdown(cx);
        let polled = self.deadline.check(polled, cx);
        self.activity.record_write(polled)
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::{BodyExt as _, Full};
    use tokio::io::{AsyncReadExt as _, DuplexStream};
    use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

    use super::*;

    /// Signals when hyper drops its service.
    #[derive(Clone)]
    struct DropSignal(UnboundedSender<()>);

    impl Drop for DropSignal {
        fn drop(&mut self) {
            // The test may have finished.
            let _ = self.0.send(());
        }
    }

    /// Connects to a server that echoes the path. The receiver signals when the connection is taken back from hyper.
    fn connect(closing: &Shutdown) -> (DuplexStream, UnboundedReceiver<()>) {
        let (client, server) = tokio::io::duplex(4096);
        let (sender, rests) = unbounded_channel();
        let witness = DropSignal(sender);
        tokio::spawn(serve(server, closing.clone(), move |request: Request<Incoming>| {
            let _own = &witness;
            let body = Full::from(format!("{}.", request.uri().path()));
            std::future::ready(ProxyResponse::new(body.map_err(|never| match never {}).boxed_unsync()))
        }));
        (client, rests)
    }

    async fn read_until(client: &mut DuplexStream, end: &str) -> String {
        let mut text = String::new();
        while !text.ends_with(end) {
            text.push(client.read_u8().await.unwrap().into());
        }
        text
    }

    #[tokio::test]
    async fn connection_resumes_after_idling_without_losing_bytes() {
        let closing = Shutdown::new();
        let (mut client, mut rests) = connect(&closing);
        for (request, expected) in [
            ("GET /one HTTP/1.1\r\n\r\n", "/one."),
            ("GET /two HTTP/1.1\r\n\r\nGET /three HTTP/1.1\r\n\r\nGET /fo", "/three."),
            ("ur HTTP/1.1\r\n\r\n", "/four."),
        ] {
            client.write_all(request.as_bytes()).await.unwrap();
            let response = read_until(&mut client, expected).await;
            assert!(
                response.starts_with("HTTP/1.1 200") && !response.contains("close"),
                "{response}"
            );
            rests.recv().await.unwrap();
        }
        closing.request();
        assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
    }

    #[tokio::test]
    async fn connection_is_idle_only_between_requests() {
        // Started and finished requests, whether the last had a body, and whether its response is blocked on the
        // client.
        for (started, ended, had_body, is_blocked, expected) in [
            (1, 1, false, false, true),
            (2, 1, false, false, false),
            (1, 1, true, false, false),
            (1, 1, false, true, false),
        ] {
            let activity = ConnectionActivity {
                started: AtomicUsize::new(started),
                ended: AtomicUsize::new(ended),
                had_body: had_body.into(),
                is_blocked: is_blocked.into(),
                ..ConnectionActivity::default()
            };
            // With a zero interval it checks several times before any other timer fires.
            let mut pause = Duration::ZERO;
            let is_quiet = tokio::select! {
                biased;
                () = activity.wait_until_idle(&mut pause) => true,
                () = sleep(IDLE_CHECK_INTERVALS.0) => false,
            };
            assert_eq!(is_quiet, expected, "{activity:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn client_that_reads_nothing_is_disconnected() {
        let (mut client, _rests) = connect(&Shutdown::new());
        client
            .write_all(format!("GET /{} HTTP/1.1\r\n\r\n", "a".repeat(20_000)).as_bytes())
            .await
            .unwrap();
        sleep(IDLE_TIMEOUT).await;
        assert_eq!(client.read_to_end(&mut Vec::new()).await.unwrap(), 4096);
    }
}
