//! Adds a body to the error responses that hyper generates itself.
//!
//! A request with unparsable headers reaches no handler: hyper writes a status without a body and closes the
//! connection. Clients expect a reason, and one that is still sending loses the response if the connection closes
//! immediately.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use http::StatusCode;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

/// How long, and how many bytes, a client may keep sending after a rejection.
const LINGER_TIMEOUT: Duration = Duration::from_millis(500);
const MAX_LINGER_BYTES: usize = 16 << 20;

/// Returns the content type and body for an error status.
pub type ErrorBodyFormatter = fn(StatusCode) -> (&'static str, String);

/// The status code and reason, as Go's server writes them.
pub(crate) fn plain_error_body(status: StatusCode) -> (&'static str, String) {
    ("text/plain; charset=utf-8", status.to_string())
}

/// An HTTP/1 stream that replaces hyper's bare error responses.
pub(crate) struct ErrorBodyStream<S> {
    stream: S,
    format_body: ErrorBodyFormatter,
    /// The replacement response, and how much of it has been sent.
    words: Vec<u8>,
    sent: usize,
    refused: bool,
    /// The linger timer, which runs while the client finishes sending.
    timeout: Option<Pin<Box<Sleep>>>,
    ignored: usize,
}

impl<S> ErrorBodyStream<S> {
    pub(crate) fn new(stream: S, say: ErrorBodyFormatter) -> Self {
        Self {
            stream,
            format_body: say,
            words: Vec::new(),
            sent: 0,
            refused: false,
            timeout: None,
            ignored: 0,
        }
    }
}

/// The status of a response that hyper generated itself, recognized by having only these headers.
fn bare_error_status(response: &[u8]) -> Option<StatusCode> {
    let rest = response.strip_prefix(b"HTTP/1.")?.get(2..)?;
    if !matches!(rest.get(..3)?, b"400" | b"414" | b"431") {
        return None;
    }
    let text = std::str::from_utf8(response).ok()?.strip_suffix("\r\n\r\n")?;
    let own = |line: &str| {
        ["content-length: 0", "date: ", "connection: "]
            .iter()
            .any(|own| line.to_ascii_lowercase().starts_with(own))
    };
    let bare = text.split("\r\n").skip(1).all(own);
    bare.then(|| StatusCode::from_bytes(&rest[..3]).ok()).flatten()
}

impl<S: AsyncWrite + Unpin> ErrorBodyStream<S> {
    /// Prepares a replacement for a bare error response.
    fn replace(&mut self, response: &[u8]) {
        if let Some(status) = bare_error_status(response).filter(|_| !self.refused) {
            let (content_type, body) = (self.format_body)(status);
            let length = body.len();
            self.words = format!(
                "HTTP/1.1 {status}\r\nContent-Type: {content_type}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
            )
            .into();
            self.refused = true;
        }
    }

    /// Sends the replacement; true if there was one.
    fn poll_send_replacement(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<bool>> {
        if self.words.is_empty() {
            return Poll::Ready(Ok(false));
        }
        while self.sent < self.words.len() {
            let written = ready!(Pin::new(&mut self.stream).poll_write(cx, &self.words[self.sent..]))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.sent += written;
        }
        self.words = Vec::new();
        Poll::Ready(Ok(true))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ErrorBodyStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for ErrorBodyStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.replace(buf);
        if ready!(self.poll_send_replacement(cx))? {
            return Poll::Ready(Ok(buf.len()));
        }
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let [only] = bufs {
            return self.poll_write(cx, only);
        }
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    /// After a rejection, let the client finish sending. Otherwise the kernel would answer its next bytes with a reset
    /// that overtakes the response.
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_shutdown(cx))?;
        if !self.refused {
            return Poll::Ready(Ok(()));
        }
        let timeout = || Box::pin(tokio::time::sleep(LINGER_TIMEOUT));
        if self.timeout.get_or_insert_with(timeout).as_mut().poll(cx).is_ready() {
            return Poll::Ready(Ok(()));
        }
        let mut scratch = [0; 8 << 10];
        while self.ignored < MAX_LINGER_BYTES {
            let mut buf = ReadBuf::new(&mut scratch);
            match ready!(Pin::new(&mut self.stream).poll_read(cx, &mut buf)) {
                Ok(()) if !buf.filled().is_empty() => self.ignored += buf.filled().len(),
                // The client has finished or disconnected.
                _ => break,
            }
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bare_error_responses_are_replaced() {
        for (response, status) in [
            (
                "HTTP/1.1 431 Request Header Fields Too Large\r\ncontent-length: 0\r\ndate: now\r\n\r\n",
                Some(431),
            ),
            (
                "HTTP/1.1 414 URI Too Long\r\nconnection: close\r\ncontent-length: 0\r\n\r\n",
                Some(414),
            ),
            ("HTTP/1.0 400 Bad Request\r\ncontent-length: 0\r\n\r\n", Some(400)),
            (
                "HTTP/1.1 400 Bad Request\r\naudit-id: x\r\ncontent-length: 0\r\n\r\n",
                None,
            ),
            ("HTTP/1.1 400 Bad Request\r\ncontent-length: 9\r\n\r\n", None),
            ("HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n", None),
            ("431", None),
        ] {
            assert_eq!(
                bare_error_status(response.as_bytes()).map(|s| s.as_u16()),
                status,
                "{response}"
            );
        }
    }
}
