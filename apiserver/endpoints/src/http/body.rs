//! Request and response bodies: bounded reads and lazily generated responses.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use super::negotiate::ResponseFormat;
use api::codec::{self, Encoding};
use api::{Error, schema};
use bytes::Bytes;
use futures_util::{Stream, TryStreamExt};
use http::{HeaderValue, StatusCode, header};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming, SizeHint};
use registry::memory::UploadMeter;
use serde_json::Value;
use tokio::sync::oneshot;
pub use types::body::{Body, BodyError, full};
use types::text;

pub type Request = http::Request<RequestBody>;
pub type Response = http::Response<Body>;

/// Maximum request body size, in bytes.
pub(crate) const LIMIT: usize = 3 << 20;

/// How much of an unread body is drained to keep the connection reusable, as upstream.
const MAX_DRAIN_BYTES: usize = 256 << 10;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) const JSON: HeaderValue = HeaderValue::from_static("application/json");
pub(crate) const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");

/// A request body. A connection is reusable only once the body is fully read, so the unread part is handed back on
/// drop.
pub struct RequestBody {
    body: Option<Incoming>,
    back: Option<oneshot::Sender<Incoming>>,
}

/// Receives the unread remainder of a [`RequestBody`] when it is dropped.
pub(crate) struct UnreadBody(Option<oneshot::Receiver<Incoming>>);

impl RequestBody {
    pub(crate) fn empty() -> Self {
        Self { body: None, back: None }
    }

    /// `wanted` is false if the body should not be drained: the client awaits 100 Continue, or the request has its own
    /// stream.
    pub(crate) fn new(body: Incoming, wanted: bool) -> (Self, UnreadBody) {
        let (back, rest) = match wanted && !http_body::Body::is_end_stream(&body) {
            true => Some(oneshot::channel()).unzip(),
            false => (None, None),
        };
        let body = Some(body);
        (Self { body, back }, UnreadBody(rest))
    }
}

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        match &mut self.body {
            Some(body) => Pin::new(body).poll_frame(cx),
            None => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(http_body::Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map(http_body::Body::size_hint).unwrap_or_default()
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        let left = self.body.take().filter(|body| !http_body::Body::is_end_stream(body));
        if let (Some(body), Some(back)) = (left, self.back.take()) {
            // The receiver is gone if the response was already sent.
            let _ = back.send(body);
        }
    }
}

impl UnreadBody {
    /// Drains the body, within limits, unless a handler still holds it.
    pub(crate) async fn discard(self) {
        let Some(mut body) = self.0.and_then(|mut rest| rest.try_recv().ok()) else {
            return;
        };
        let read = async {
            let mut size = 0;
            while let Some(Ok(frame)) = body.frame().await {
                size += frame.data_ref().map_or(0, Bytes::len);
                if size > MAX_DRAIN_BYTES {
                    break;
                }
            }
        };
        // The connection is closed if the body does not end in time.
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, read).await;
    }
}

/// A body that is generated while it is sent.
pub(crate) fn stream(chunks: impl Stream<Item = Result<Bytes, BodyError>> + Send + 'static) -> Body {
    StreamBody::new(chunks.map_ok(http_body::Frame::data)).boxed_unsync()
}

pub(crate) fn build_response(status: StatusCode, content_type: HeaderValue, body: Body) -> Response {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    response
}

pub(crate) fn json(status: StatusCode, value: &Value) -> Response {
    build_response(status, JSON, full(value.to_string()))
}

/// A JSON `Status` response.
pub(crate) fn failure(error: &Error) -> Response {
    failure_as(error, ResponseFormat::JSON)
}

/// A `Status` response in the encoding that the client requested.
pub(crate) fn failure_as(error: &Error, format: ResponseFormat) -> Response {
    let status = StatusCode::from_u16(error.code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let value = error.to_value();
    let mut response = match format.encoding {
        Encoding::Protobuf => build_response(
            status,
            format.content_type(),
            full(codec::wrap("v1", "Status", &error.encode())),
        ),
        _ => match format.text(text::to_ordered_json(&value, schema::for_kind("", "v1", "Status")).into()) {
            Ok(text) => build_response(status, format.content_type(), full(text)),
            Err(_) => json(status, &value),
        },
    };
    if let Some(seconds) = error.retry_after_seconds() {
        response
            .headers_mut()
            .insert(header::RETRY_AFTER, HeaderValue::from(seconds));
    }
    response
}

/// Reads a request body. Text with a byte-order mark, as PowerShell saves it, is converted to UTF-8 without one.
///
/// # Errors
///
/// As [`collect`] with [`LIMIT`]; 400 if a body marked as UTF-16 is not valid UTF-16.
pub(crate) async fn read(body: RequestBody, meter: &mut UploadMeter) -> Result<Bytes, Error> {
    strip_bom(collect(body, LIMIT, meter).await?)
}

/// Reads a body into memory, which counts against the server's budget as long as `meter` lives.
///
/// # Errors
///
/// 413 beyond `limit`, 429 if the budget is exhausted, 400 if the client aborts.
pub(crate) async fn collect(mut body: RequestBody, limit: usize, meter: &mut UploadMeter) -> Result<Bytes, Error> {
    // Copy immediately: a tiny frame keeps the connection's whole read buffer alive.
    let mut received = Vec::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| Error::bad_request(format!("error reading the request body: {error}")))?;
        let Some(data) = frame.data_ref() else { continue };
        if received.len() + data.len() > limit {
            return Err(Error::too_large(format!("limit is {limit}")));
        }
        meter.add(data.len())?;
        received.extend_from_slice(data);
    }
    Ok(received.into())
}

/// Protobuf and most text have no byte-order mark and are returned unchanged.
fn strip_bom(body: Bytes) -> Result<Bytes, Error> {
    match &*body {
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [0xef, 0xbb, 0xbf, ..] => {}
        _ => return Ok(body),
    }
    let text =
        config_files::text::decode(&body).map_err(|error| Error::bad_request(format!("the request body: {error}")))?;
    Ok(text.into_owned().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bom_is_stripped_and_other_bodies_are_unchanged() {
        let utf16 = |text: &str| -> Bytes {
            text.encode_utf16()
                .flat_map(u16::to_le_bytes)
                .collect::<Vec<u8>>()
                .into()
        };
        for (body, expected) in [
            (utf16("\u{feff}a: Jürgen"), "a: Jürgen".as_bytes()),
            (Bytes::from("\u{feff}{}"), b"{}"),
            (Bytes::from_static(b"k8s\0\xff\xfe"), b"k8s\0\xff\xfe"),
            (Bytes::new(), b""),
        ] {
            assert_eq!(strip_bom(body).unwrap(), expected);
        }
        let error = strip_bom(Bytes::from_static(b"\xff\xfea")).unwrap_err();
        assert_eq!(
            (error.code, error.message.as_str()),
            (400, "the request body: line 1: not UTF-8; save the text as UTF-8")
        );
    }
}
