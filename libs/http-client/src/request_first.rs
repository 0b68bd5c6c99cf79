//! Lets an HTTP/1 client use a server that responds without waiting for the request, such as `printf ... | nc -l`.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

/// A pool may keep a new connection unused, and must still notice when the server closes it.
const MAX_READ_DELAY: Duration = Duration::from_secs(1);

/// Delays reads until the first write, because hyper fails a connection on which data precedes the request.
pub struct RequestFirstStream<S> {
    stream: S,
    state: ReadState,
}

enum ReadState {
    Unused,
    Delayed { timer: Pin<Box<Sleep>>, reader: Waker },
    Open,
}

impl<S: Unpin> RequestFirstStream<S> {
    pub fn new(stream: S) -> Self {
        Self {
            stream,
            state: ReadState::Unused,
        }
    }

    fn start_writing(&mut self) -> Pin<&mut S> {
        if let ReadState::Delayed { reader, .. } = std::mem::replace(&mut self.state, ReadState::Open) {
            reader.wake();
        }
        Pin::new(&mut self.stream)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for RequestFirstStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if matches!(self.state, ReadState::Unused) {
            self.state = ReadState::Delayed {
                timer: Box::pin(tokio::time::sleep(MAX_READ_DELAY)),
                reader: cx.waker().clone(),
            };
        }
        if let ReadState::Delayed { timer, reader } = &mut self.state {
            reader.clone_from(cx.waker());
            ready!(timer.as_mut().poll(cx));
            self.state = ReadState::Open;
        }
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for RequestFirstStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.start_writing().poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.start_writing().poll_write_vectored(cx, bufs)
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

#[cfg(test)]
mod tests {
    use hyper_util::rt::TokioIo;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};

    use super::*;

    async fn get_from_eager_server<S>(wrap: fn(DuplexStream) -> S) -> hyper::Result<u16>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let (client, mut server) = duplex(1024);
        server.write_all(b"HTTP/1.0 204 No Content\r\n\r\n").await.unwrap();
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(wrap(client))).await?;
        tokio::spawn(connection);
        let response = sender.send_request(http::Request::new(String::new())).await?;
        Ok(response.status().as_u16())
    }

    #[tokio::test(start_paused = true)]
    async fn response_that_precedes_the_request_is_accepted() {
        assert!(
            get_from_eager_server(|stream| stream).await.is_err(),
            "hyper no longer needs the wrapper"
        );
        assert_eq!(get_from_eager_server(RequestFirstStream::new).await.unwrap(), 204);
    }

    #[tokio::test(start_paused = true)]
    async fn unused_connection_sees_the_close() {
        let (client, _) = duplex(1);
        assert_eq!(RequestFirstStream::new(client).read(&mut [0]).await.unwrap(), 0);
    }
}
