//! Coalesces the writes that a connection makes in one poll.
//!
//! HTTP/2 writes every data frame separately, and TLS turns every write into a record and a system call. A connection
//! with many streams, such as a component's watches, would pay that cost for each event. So writes go into a buffer
//! that is flushed after each poll of the connection, and a connection with several streams yields before its poll so
//! that the ready ones can write first.

use std::cell::Cell;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::task::TaskTracker;

/// Writes block on the socket once this many bytes are buffered.
const MAX_BUFFERED_BYTES: usize = 64 << 10;
/// Unused bytes at the start of the buffer. rustls copies data to 5 bytes after the start of its own buffer, and AMD
/// processors copy slowly when the destination's offset in its page is just above the source's. There, it saves
/// a third of the CPU time of a large list.
const PADDING: usize = 128;

thread_local! {
    /// The largest buffer drained on this thread. The next writer takes it, so buffers need not regrow on each poll and
    /// idle connections hold none.
    static SPARE_BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// A stream whose flush is a no-op: writes are sent by [`CoalescingPoller::poll`], or when the buffer is full. Clones
/// share the stream.
pub struct CoalescingStream<S>(Arc<Mutex<CoalescingBuffer<S>>>);

struct CoalescingBuffer<S> {
    stream: S,
    buffer: Vec<u8>,
    /// The bytes of the buffer already sent.
    sent: usize,
}

impl<S> Clone for CoalescingStream<S> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<S: AsyncWrite + Unpin> CoalescingStream<S> {
    pub fn new(stream: S) -> Self {
        Self(Arc::new(Mutex::new(CoalescingBuffer {
            stream,
            buffer: Vec::new(),
            sent: 0,
        })))
    }
}

impl<S: AsyncWrite + Unpin> CoalescingBuffer<S> {
    /// Writes the whole buffer to the socket.
    fn drain(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.sent < self.buffer.len() {
            let written = ready!(Pin::new(&mut self.stream).poll_write(cx, &self.buffer[self.sent..]))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.sent += written;
        }
        self.sent = 0;
        let mut emptied = std::mem::take(&mut self.buffer);
        emptied.clear();
        emptied.shrink_to(2 * MAX_BUFFERED_BYTES);
        SPARE_BUFFER.set(std::cmp::max_by_key(emptied, SPARE_BUFFER.take(), Vec::capacity));
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    /// Ready when the buffer can take more data.
    fn make_room(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.buffer.len() >= PADDING + MAX_BUFFERED_BYTES {
            ready!(self.drain(cx))?;
        }
        if self.buffer.capacity() == 0 {
            self.buffer = SPARE_BUFFER.take();
            self.buffer.resize(PADDING, 0);
            self.sent = PADDING;
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for CoalescingStream<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CoalescingStream<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let mut inner = self.0.lock();
        ready!(inner.make_room(cx))?;
        inner.buffer.extend_from_slice(buf);
        Poll::Ready(Ok(buf.len()))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut inner = self.0.lock();
        ready!(inner.make_room(cx))?;
        bufs.iter().for_each(|buf| inner.buffer.extend_from_slice(buf));
        Poll::Ready(Ok(bufs.iter().map(|buf| buf.len()).sum()))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut inner = self.0.lock();
        ready!(inner.drain(cx))?;
        Pin::new(&mut inner.stream).poll_shutdown(cx)
    }
}

/// Polls an HTTP/2 connection over a [`CoalescingStream`] and flushes its writes.
pub struct CoalescingPoller<S> {
    stream: CoalescingStream<S>,
    requests: TaskTracker,
    has_yielded: bool,
}

/// Counts a connection's open requests: hyper runs one task for each, until the end of the response's body.
#[derive(Clone, Debug)]
pub struct RequestExecutor(TaskTracker);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for RequestExecutor {
    fn execute(&self, request: F) {
        self.0.spawn(request);
    }
}

impl<S: AsyncWrite + Unpin> CoalescingPoller<S> {
    /// `stream` must be a clone of the connection's stream.
    pub fn new(stream: CoalescingStream<S>) -> Self {
        Self {
            stream,
            requests: TaskTracker::new(),
            has_yielded: false,
        }
    }

    /// The executor to build the connection with.
    pub fn executor(&self) -> RequestExecutor {
        RequestExecutor(self.requests.clone())
    }

    /// Lets the connection's other requests run, then polls the connection and sends what it wrote.
    pub fn poll<C: Future>(&mut self, connection: Pin<&mut C>, cx: &mut Context<'_>) -> Poll<C::Output> {
        // A lone request has nothing to wait for, and yielding wakes an idle thread.
        self.has_yielded = !self.has_yielded && self.requests.len() > 1;
        if self.has_yielded {
            // The scheduler queues a self-woken task behind the other ready ones.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let outcome = connection.poll(cx);
        // An error surfaces at the connection's next read or write, and a full socket wakes this task when it becomes
        // writable.
        let _ = self.stream.0.lock().drain(cx);
        outcome
    }
}

/// A [`CoalescingStream`] for a connection that a library polls. Its flush yields until no more is written, so that the
/// headers, the message and the end of a gRPC call wake the server once.
pub struct CoalescingClientStream<S> {
    stream: CoalescingStream<S>,
    has_new_writes: bool,
}

impl<S: AsyncWrite + Unpin> CoalescingClientStream<S> {
    pub fn new(stream: S) -> Self {
        Self {
            stream: CoalescingStream::new(stream),
            has_new_writes: false,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for CoalescingClientStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CoalescingClientStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.has_new_writes = true;
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if std::mem::take(&mut self.has_new_writes) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        self.stream.0.lock().drain(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use hyper::rt::Executor;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn all_writes_are_sent_after_the_poll() {
        let (client, server) = tokio::io::duplex(1 << 10);
        let stream = CoalescingStream::new(server);
        let mut writer = stream.clone();
        let sent: Vec<u8> = (0..300_000u32).map(|number| number as u8).collect();
        let bytes = sent.clone();
        let write = async move {
            for part in bytes.chunks(700) {
                writer.write_all(part).await?;
                writer.flush().await?;
            }
            writer.shutdown().await
        };
        let mut client = client;
        let read = tokio::spawn(async move {
            let mut received = Vec::new();
            client.read_to_end(&mut received).await.map(|_| received)
        });
        let mut write = std::pin::pin!(write);
        let mut poller = CoalescingPoller::new(stream);
        poll_fn(|cx| poller.poll(write.as_mut(), cx)).await.expect("write");
        drop(poller);
        assert_eq!(read.await.expect("the reader").expect("read"), sent);
    }

    fn poll_once<F: Future>(future: F) -> Poll<F::Output> {
        std::pin::pin!(future).poll(&mut Context::from_waker(std::task::Waker::noop()))
    }

    #[tokio::test]
    async fn only_a_connection_with_several_open_requests_yields() {
        for (open_requests, expected) in [(0, [true; 3]), (1, [true; 3]), (2, [false, true, false])] {
            let mut poller = CoalescingPoller::new(CoalescingStream::new(tokio::io::sink()));
            poller.executor().execute(async {});
            for _ in 0..open_requests {
                poller.executor().execute(std::future::pending());
            }
            tokio::task::yield_now().await;
            let mut context = Context::from_waker(std::task::Waker::noop());
            let was_polled = [(); 3].map(|()| poller.poll(std::pin::pin!(async {}), &mut context).is_ready());
            assert_eq!(was_polled, expected, "{open_requests}");
        }
    }

    #[tokio::test]
    async fn client_flush_waits_until_writes_stop() -> io::Result<()> {
        let (client, mut server) = tokio::io::duplex(1 << 10);
        let mut client = CoalescingClientStream::new(client);
        let mut received = [0; 16];
        for part in [b"one", b"two"] {
            client.write_all(part).await?;
            assert!(poll_once(client.flush()).is_pending());
            assert!(poll_once(server.read(&mut received)).is_pending());
        }
        client.write_all(b"end").await?;
        client.flush().await?;
        let length = server.read(&mut received).await?;
        assert_eq!(&received[..length], b"onetwoend");

        drop(server);
        client.write_all(b"lost").await?;
        assert_eq!(client.flush().await.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
        Ok(())
    }

    #[tokio::test]
    async fn small_writes_are_coalesced() {
        let (mut client, server) = tokio::io::duplex(1 << 20);
        let stream = CoalescingStream::new(server);
        let mut writer = stream.clone();
        let write = async move {
            writer.write_all(b"one").await?;
            writer.flush().await?;
            writer.write_all(b"two").await?;
            std::future::pending::<io::Result<()>>().await
        };
        let mut write = std::pin::pin!(write);
        let mut poller = CoalescingPoller::new(stream);
        let mut text = [0; 6];
        tokio::select! {
            _ = poll_fn(|cx| poller.poll(write.as_mut(), cx)) => {}
            read = client.read_exact(&mut text) => assert_eq!(read.expect("read"), 6),
        }
        assert_eq!(&text, b"onetwo");
    }
}
