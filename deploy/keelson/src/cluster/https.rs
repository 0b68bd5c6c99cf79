//! One-shot HTTPS requests to daemons.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use daemon::http_client::{PooledHttpClient, ResponseLimits};
use http_body_util::Full;
use hyper::body::Bytes;
use hyper::{Request, StatusCode, Uri};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, PercentEncode, utf8_percent_encode};
use rustls::ClientConfig;

/// Time and size limits for a response.
const LIMITS: ResponseLimits = ResponseLimits {
    time: Duration::from_secs(5),
    size: 16 << 20,
};

/// Sends a request, whose URI is a path, to `server` (`host:port`). Each request opens a new connection, because
/// `keelson` restarts daemons between requests.
///
/// # Errors
///
/// If there is no response. The caller checks the status code.
pub async fn send(
    tls: &Arc<ClientConfig>,
    server: &str,
    mut request: Request<Full<Bytes>>,
) -> Result<(StatusCode, Bytes)> {
    let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
    *request.uri_mut() = Uri::builder()
        .scheme("https")
        .authority(server)
        .path_and_query(path)
        .build()?;
    let mut tls = ClientConfig::clone(tls);
    // The HTTP client sets its own ALPN protocols.
    tls.alpn_protocols.clear();
    let (head, body) = PooledHttpClient::new(tls, LIMITS).send(request).await?.into_parts();
    Ok((head.status, body))
}

/// Encodes a path segment or query value, leaving only the unreserved characters of RFC 3986.
pub fn percent_encode(text: &str) -> PercentEncode<'_> {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(text, RESERVED)
}
