//! Fetches `staticPodURL` over HTTP, or over HTTPS verified against the host's CAs.

use anyhow::{Context as _, bail};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Uri, header};
use http_client::{PooledHttpClient, ResponseLimits};
use std::time::Duration;

/// The same as Go's client.
const MAX_REDIRECTS: usize = 10;
/// Upstream's timeout, and a size well above any pod list for one node.
const LIMITS: ResponseLimits = ResponseLimits {
    time: Duration::from_secs(10),
    size: 16 << 20,
};

/// Returns the body of a 200 response; anything else is an error. Headers are dropped on a redirect to another host,
/// since they may hold credentials.
pub(super) async fn get(url: &Uri, headers: &HeaderMap) -> anyhow::Result<Bytes> {
    let mut current_url = url.clone();
    let mut headers = headers.clone();
    let web = PooledHttpClient::new(http_client::tls_config_with_roots(http_client::system_roots())?, LIMITS);
    for _ in 0..=MAX_REDIRECTS {
        let mut request = Request::get(&current_url).body(Default::default())?;
        let own = request.headers_mut();
        own.insert(header::USER_AGENT, HeaderValue::from_static("kubelet"));
        own.extend(headers.clone());
        let response = web.send(request).await?;
        let status = response.status();
        let location = response
            .headers()
            .get(header::LOCATION)
            .filter(|_| status.is_redirection());
        if let Some(location) = location {
            let next = resolve(&current_url, location.to_str()?)?;
            if next.authority() != current_url.authority() {
                headers.clear();
            }
            current_url = next;
            continue;
        }
        if status != http::StatusCode::OK {
            bail!("{status}");
        }
        return Ok(response.into_body());
    }
    bail!("stopped after {MAX_REDIRECTS} redirects")
}

/// Resolves a `Location` header against `from`.
fn resolve(from: &Uri, location: &str) -> anyhow::Result<Uri> {
    let next: Uri = location
        .parse()
        .with_context(|| format!("redirected to {location:?}"))?;
    if next.scheme().is_some() {
        return Ok(next);
    }
    if !location.starts_with('/') {
        bail!("redirected to {location:?}: expected a URL or an absolute path");
    }
    let mut parts = from.clone().into_parts();
    parts.path_and_query = next.path_and_query().cloned();
    Ok(Uri::from_parts(parts)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirect_is_resolved_against_the_request_url() {
        let from = Uri::from_static("http://a:81/pods?x=1");
        for (location, expected) in [
            ("/other", Some("http://a:81/other")),
            ("https://b/c", Some("https://b/c")),
            ("other", None),
            ("http://[", None),
        ] {
            let next = resolve(&from, location).ok().map(|next| next.to_string());
            assert_eq!(next.as_deref(), expected, "{location}");
        }
    }
}
