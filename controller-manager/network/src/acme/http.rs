//! HTTP client for the CA and the DNS provider.

use std::pin::Pin;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use daemon::error_chain;
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt as _, Full};
use http_client::proxy::ProxyConnector;
use http_client::{PooledHttpClient, ResponseLimits, system_roots, tls_config_with_roots};
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient, Problem};
use jiff::{SignedDuration, Timestamp};

use super::error::OrderError;
use super::settings::{AcmeSettings, DnsProvider};

const TIMEOUT: Duration = Duration::from_secs(30);
/// Larger than any certificate chain.
const MAX_RESPONSE_BYTES: usize = 1 << 20;

#[derive(Clone)]
pub(crate) struct AcmeHttpClient {
    pool: PooledHttpClient,
}

impl AcmeHttpClient {
    /// Trusts the system CAs and those in the settings.
    ///
    /// # Errors
    /// If a certificate cannot be parsed.
    pub(crate) fn new(settings: &AcmeSettings, proxy: ProxyConnector) -> Result<Self, String> {
        let mut roots = system_roots();
        if !settings.authorities.is_empty() {
            for certificate in config_files::pem::certificates(settings.authorities.as_bytes())? {
                roots.add(certificate).map_err(|error| format!("ca.crt: {error}"))?;
            }
        }
        let tls = tls_config_with_roots(roots).map_err(|error| error.to_string())?;
        let limits = ResponseLimits {
            time: TIMEOUT,
            size: MAX_RESPONSE_BYTES,
        };
        Ok(Self {
            pool: PooledHttpClient::with_proxy(tls, proxy, limits),
        })
    }

    async fn send(&self, request: Request<BodyWrapper<Bytes>>) -> Result<http::Response<Bytes>, Error> {
        let (head, body) = request.into_parts();
        let Ok(body) = body.collect().await;
        let request = Request::from_parts(head, Full::new(body.to_bytes()));
        self.pool
            .send(request)
            .await
            .map_err(|error| Error::Other(error.into()))
    }

    /// Sends an unauthenticated GET.
    ///
    /// # Errors
    /// If there is no response.
    pub(crate) async fn get(&self, url: &str) -> Result<http::Response<Bytes>, String> {
        // CAs reject requests without a user agent.
        let request = Request::get(url).header(header::USER_AGENT, "keelson");
        let request = request.body(BodyWrapper::default());
        let response = self.send(request.map_err(|error| format!("{url}: {error}"))?).await;
        response.map_err(|error| format!("GET {url}: {}", error_chain(&error)))
    }

    /// Creates or removes a TXT record.
    ///
    /// # Errors
    /// If the request fails.
    pub(crate) async fn update_txt_record(
        &self,
        dns: &DnsProvider,
        credentials: Option<&(String, String)>,
        endpoint: &str,
        (name, value): (&str, &str),
    ) -> Result<(), String> {
        let url = format!("{}/{endpoint}", dns.url);
        let body = serde_json::json!({"fqdn": name, "value": value}).to_string();
        let mut request = Request::post(&url).header(header::CONTENT_TYPE, "application/json");
        if let Some((name, password)) = credentials {
            let text = BASE64_STANDARD.encode(format!("{name}:{password}"));
            request = request.header(header::AUTHORIZATION, format!("Basic {text}"));
        }
        let request = request.body(BodyWrapper::from(body.into_bytes()));
        let response = self.send(request.map_err(|error| error.to_string())?).await;
        let response = response.map_err(|error| format!("POST {url}: {}", error_chain(&error)))?;
        match response.status() {
            StatusCode::OK | StatusCode::CREATED | StatusCode::ACCEPTED | StatusCode::NO_CONTENT => Ok(()),
            status => Err(format!("POST {url}: {status}")),
        }
    }
}

impl HttpClient for AcmeHttpClient {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let client = self.clone();
        Box::pin(async move {
            let response = client.send(request).await?;
            if let Some(error) = throttling_error(&response) {
                return Err(Error::Other(error.into()));
            }
            Ok(BytesResponse::from(response.map(Full::new)))
        })
    }
}

/// The errors of the ACME library have no headers, so this one is passed through it.
fn throttling_error(response: &http::Response<Bytes>) -> Option<OrderError> {
    let status = response.status();
    if !matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE) {
        return None;
    }
    let problem = serde_json::from_slice::<Problem>(response.body());
    Some(OrderError {
        message: problem.map_or_else(
            |_| format!("the CA responded with {status}"),
            |problem| problem.to_string(),
        ),
        retry_after: retry_after(response, Timestamp::now()),
        is_transient: true,
        is_bad_nonce: false,
        is_unknown_account: false,
    })
}

/// Parses `Retry-After`, which has seconds or an HTTP date.
pub(crate) fn retry_after(response: &http::Response<Bytes>, now: Timestamp) -> Option<SignedDuration> {
    let text = response.headers().get(header::RETRY_AFTER)?.to_str().ok()?.trim();
    match text.parse() {
        Ok(seconds) => Some(SignedDuration::from_secs(seconds)),
        Err(_) => Some(now.duration_until(jiff::fmt::rfc2822::parse(text).ok()?.timestamp())),
    }
}
