//! gzip compression of responses.

use std::io::Write as _;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::{HeaderMap, HeaderName, HeaderValue, Response, header};
use http_body::{Body, Frame};
use http_body_util::BodyExt as _;
use ingress_nginx::settings::GzipSettings;

use crate::proxy::ProxyResponse;

fn tokens(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let values = headers
        .get_all(name)
        .into_iter()
        .filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(str::trim)
}

pub(crate) fn accepts_gzip(request: &HeaderMap) -> bool {
    tokens(request, header::ACCEPT_ENCODING).any(|token| {
        let (coding, weight) = token.split_once(';').unwrap_or((token, "q=1"));
        let weight = weight
            .split_once('=')
            .and_then(|(_, weight)| weight.trim().parse::<f32>().ok());
        coding.trim().eq_ignore_ascii_case("gzip") && weight.is_some_and(|weight| weight > 0.0)
    })
}

fn is_compressible<B>(response: &Response<B>, settings: &GzipSettings) -> bool {
    let headers = response.headers();
    let first = |name| tokens(headers, name).next().unwrap_or_default();
    let media_type = first(header::CONTENT_TYPE).split(';').next().unwrap_or_default().trim();
    matches!(response.status().as_u16(), 200 | 403 | 404)
        && !headers.contains_key(header::CONTENT_ENCODING)
        && !crate::headers::is_grpc(headers)
        && !tokens(headers, header::CACHE_CONTROL).any(|token| token.eq_ignore_ascii_case("no-transform"))
        && first(header::CONTENT_LENGTH).parse().unwrap_or(u32::MAX) >= settings.min_length
        && settings
            .types
            .iter()
            .any(|listed| listed == "*" || listed.eq_ignore_ascii_case(media_type))
}

/// Compresses a response if the settings select it and the client accepts it.
pub(crate) fn apply(mut response: ProxyResponse, settings: &GzipSettings, is_accepted: bool) -> ProxyResponse {
    if !is_compressible(&response, settings) {
        return response;
    }
    response
        .headers_mut()
        .append(header::VARY, HeaderValue::from_static("Accept-Encoding"));
    if !is_accepted || response.body().is_end_stream() {
        return response;
    }
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    headers.remove(header::CONTENT_LENGTH);
    headers.remove(header::ACCEPT_RANGES);
    // A strong validator promises the same bytes.
    if let Some(tag) = headers
        .get_mut(header::ETAG)
        .filter(|tag| !tag.as_bytes().starts_with(b"W/"))
        && let Ok(weak) = HeaderValue::from_bytes(&[b"W/", tag.as_bytes()].concat())
    {
        *tag = weak;
    }
    let encoder = Some(GzEncoder::new(Vec::new(), Compression::new(settings.level)));
    response.map(|body| GzipBody { body, encoder }.boxed_unsync())
}

/// `GzEncoder::flush` stops early when it fills its 32 KiB buffer, so only one that writes little is known to be complete.
fn flush(encoder: &mut GzEncoder<Vec<u8>>) -> std::io::Result<()> {
    loop {
        let before = encoder.get_ref().len();
        encoder.flush()?;
        if encoder.get_ref().len() - before < 16 << 10 {
            return Ok(());
        }
    }
}

struct GzipBody<B> {
    body: B,
    /// `None` after the end.
    encoder: Option<GzEncoder<Vec<u8>>>,
}

impl<B: Body<Data = Bytes> + Unpin> Body for GzipBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let this = self.get_mut();
        let Some(encoder) = &mut this.encoder else {
            return Poll::Ready(None);
        };
        let frame = std::task::ready!(Pin::new(&mut this.body).poll_frame(cx)).transpose()?;
        let data = frame.and_then(|frame| frame.into_data().ok());
        // Writing to a Vec cannot fail. Each chunk is flushed, so that streamed responses are not delayed.
        let _ = match &data {
            Some(data) => encoder.write_all(data).and_then(|()| flush(encoder)),
            None => encoder.try_finish(),
        };
        let output = std::mem::take(encoder.get_mut());
        if data.is_none() {
            this.encoder = None;
        }
        Poll::Ready(Some(Ok(Frame::data(output.into()))))
    }
}

#[cfg(test)]
mod tests {
    use flate2::write::GzDecoder;
    use http_body_util::Full;

    use super::*;

    #[tokio::test]
    async fn a_large_chunk_decodes_without_the_next() {
        for level in [1, 6] {
            for count in (3000..36_000_u64).step_by(3000) {
                let chunk: Bytes = (0..count).flat_map(|i| i.pow(3).to_le_bytes()).collect();
                let mut body = GzipBody {
                    body: Full::new(chunk.clone()),
                    encoder: Some(GzEncoder::new(Vec::new(), Compression::new(level))),
                };
                let compressed = body.frame().await.unwrap().unwrap().into_data().unwrap();
                let mut decoder = GzDecoder::new(Vec::new());
                decoder.write_all(&compressed).unwrap();
                decoder.flush().unwrap();
                assert!(*decoder.get_ref() == chunk, "level {level}, {} bytes", chunk.len());
            }
        }
    }
}
