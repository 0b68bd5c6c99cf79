//! Sends a request to a Service's endpoints: timeouts, retries and mirrors.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{Either, select};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::BodyExt as _;

use super::request::PreparedRequest;
use super::responses::{BODY_TOO_LARGE, MALFORMED_BODY, ProxyError};
use super::{HttpProxy, RoutingOutcome};
use crate::actions::{RouteAction, RouteFilters};
use crate::body::{BackendBody, RetryableBody};
use crate::headers;
use crate::pool::{FreshConnection, PooledResponseBody, SendFailure};
use crate::services::BackendHandle;

/// The number of endpoints tried per request, without a retry policy.
const DEFAULT_MAX_ATTEMPTS: usize = 3;
/// A request that takes this long begins to watch for the failure of its endpoint's node.
const SLOW_RESPONSE: Duration = Duration::from_millis(250);
const BACKEND_TIMEOUT: ProxyError = ProxyError(StatusCode::GATEWAY_TIMEOUT, "the backend did not respond in time");

impl HttpProxy {
    /// Tries a request on one endpoint after another.
    pub(super) async fn send_with_retries(
        &self,
        service: &Arc<BackendHandle>,
        mut prepared: PreparedRequest,
        action: &RouteAction,
        preferred: Option<SocketAddr>,
        outcome: &mut RoutingOutcome<'_>,
    ) -> Result<Response<PooledResponseBody>, ProxyError> {
        let endpoints = service.current_endpoints().await;
        if service.target.external_name.is_some() && !headers::count_hop(&mut prepared.headers) {
            return Err(ProxyError(
                StatusCode::LOOP_DETECTED,
                "the external name leads back to the gateway",
            ));
        }
        let is_http2 =
            (endpoints.is_http2 || service.target.is_http2) && !prepared.headers.contains_key(header::UPGRADE);
        let retry = action.retry.as_ref();
        let mut order = endpoints.choose(
            &service.health,
            retry.map_or(DEFAULT_MAX_ATTEMPTS, |retry| retry.attempts + 1),
        );
        if let Some(preferred) = preferred {
            order.retain(|endpoint| *endpoint != preferred);
            order.insert(0, preferred);
        }
        if order.is_empty() {
            return Err(ProxyError(
                StatusCode::SERVICE_UNAVAILABLE,
                "the service has no ready endpoints",
            ));
        }
        let max_attempts = retry.map_or(DEFAULT_MAX_ATTEMPTS.min(order.len()), |retry| retry.attempts + 1);
        // Safe methods may be retried, as may anything under a route's retry policy.
        let is_safe = retry.is_some() || matches!(prepared.method, Method::GET | Method::HEAD | Method::OPTIONS);
        // Other idempotent methods are repeated only if a reused connection was closed (RFC 9110 9.2.2).
        let is_idempotent = prepared.method.is_idempotent();
        if is_idempotent {
            prepared.body.keep_if_small();
        }
        let deadline = action.timeout.map(|timeout| Instant::now() + timeout);
        let time_left = || deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        let mut headers = std::mem::take(&mut prepared.headers);
        let mut was_stale = false;
        for (attempt, &endpoint) in order.iter().cycle().take(max_attempts + 1).enumerate() {
            // A failure on a reused connection earns one more attempt, on a new one.
            let needs_fresh = std::mem::take(&mut was_stale);
            if attempt == max_attempts && (!needs_fresh || retry.is_some()) {
                break;
            }
            if let Some(retry) = retry.filter(|_| attempt > 0) {
                if time_left().is_some_and(|left| left <= retry.pause) {
                    return Err(BACKEND_TIMEOUT);
                }
                Box::pin(tokio::time::sleep(retry.pause)).await;
            }
            let endpoint = if attempt > 0 {
                Self::unless_avoided(service, endpoint)
            } else {
                endpoint
            };
            outcome.endpoint = Some(endpoint);
            let headers_copy = (is_safe || is_idempotent).then(|| headers.clone());
            let mut request = prepared.attempt(headers, is_http2, BackendBody::Offered(prepared.body.clone()));
            if needs_fresh {
                request.extensions_mut().insert(FreshConnection);
            }
            let timeout = action.attempt_timeout.unwrap_or(self.settings.timeout);
            let timeout = time_left().map_or(timeout, |left| left.min(timeout));
            let sending = std::pin::pin!(service.pool.send(endpoint, is_http2, request));
            let may_retry = is_safe && attempt + 1 < max_attempts;
            let abandoned = || Box::pin(abandon_on_node_failure(service, endpoint, may_retry, &prepared.body));
            let result = await_response(sending, abandoned, &prepared.body, timeout, deadline.is_some()).await;
            let next_retry = retry.filter(|_| attempt + 1 < max_attempts && prepared.body.is_empty());
            let mut was_closed = false;
            let unsent = match result {
                Some(Ok(response)) => {
                    let status = response.status();
                    if status.is_server_error() && status != StatusCode::NOT_IMPLEMENTED {
                        service
                            .health
                            .record_error_response(endpoint, std::time::Instant::now());
                    } else {
                        service.health.record_success(endpoint);
                    }
                    if !next_retry.is_some_and(|retry| retry.codes.contains(&status.as_u16())) {
                        return Ok(response);
                    }
                    None
                }
                Some(Err(SendFailure {
                    error,
                    unsent,
                    is_absent,
                    is_reused,
                })) => {
                    was_stale = is_reused;
                    was_closed = is_reused && !is_absent;
                    tracing::debug!(%endpoint, %error, "request to the endpoint failed");
                    if is_absent {
                        service
                            .health
                            .record_connect_failure(endpoint, &error, std::time::Instant::now());
                    }
                    unsent
                }
                None if next_retry.is_some() => None,
                None => return Err(BACKEND_TIMEOUT),
            };
            if prepared.body.is_too_large() {
                return Err(BODY_TOO_LARGE);
            }
            if prepared.body.is_malformed() {
                return Err(MALFORMED_BODY);
            }
            if was_closed {
                prepared.body.rewind();
            }
            headers = match (unsent, headers_copy.filter(|_| is_safe || was_closed)) {
                _ if prepared.body.has_started() => break,
                (_, Some(headers_copy)) => headers_copy,
                (Some(unsent), None) => recover_headers(*unsent),
                (None, None) => break,
            };
        }
        let status = retry.map_or(StatusCode::BAD_GATEWAY, |_| StatusCode::SERVICE_UNAVAILABLE);
        Err(ProxyError(status, "the backend is unreachable"))
    }

    /// Replaces an endpoint whose node has become unreachable since the request's endpoints were chosen.
    fn unless_avoided(service: &BackendHandle, endpoint: SocketAddr) -> SocketAddr {
        let current = service.endpoints.load();
        if !current.avoided.contains(&endpoint) {
            return endpoint;
        }
        current.choose(&service.health, 1).pop().unwrap_or(endpoint)
    }

    /// Sends a copy to each mirror whose share the request falls in.
    pub(super) fn send_to_mirrors(&self, filters: [&RouteFilters; 2], prepared: &PreparedRequest) {
        for mirror in filters.iter().flat_map(|filters| &filters.mirrors) {
            let (numerator, denominator) = mirror.share;
            if numerator >= denominator || rand::random_range(0..denominator) < numerator {
                self.mirror(&mirror.service, prepared);
            }
        }
    }

    /// Sends a copy to a mirror backend, without waiting for its response.
    fn mirror(&self, service: &Arc<BackendHandle>, prepared: &PreparedRequest) {
        let endpoints = service.endpoints.load();
        let is_http2 = endpoints.is_http2 || service.target.is_http2;
        let Some(endpoint) = endpoints.choose(&service.health, 1).pop() else {
            return;
        };
        let request = prepared.attempt(prepared.headers.clone(), is_http2, prepared.body.mirror());
        let pool = service.pool.clone();
        let timeout = self.settings.timeout;
        daemon::spawn(async move {
            let exchange = tokio::time::timeout(timeout, async {
                let response = pool.send(endpoint, is_http2, request).await;
                // Drain the body, so that the connection can be reused.
                if let Ok(response) = response {
                    let mut body = response.into_body();
                    while let Some(Ok(_)) = body.frame().await {}
                }
            });
            if exchange.await.is_err() {
                tracing::debug!(%endpoint, "the mirrored request timed out");
            }
        });
    }
}

/// Recovers the original headers of a request that was not sent.
fn recover_headers(unsent: Request<BackendBody>) -> HeaderMap {
    let (parts, _) = unsent.into_parts();
    let mut headers = parts.headers;
    if let Some(host) = parts.uri.authority()
        && let Ok(host) = HeaderValue::from_str(host.as_str())
    {
        headers.insert(header::HOST, host);
    }
    headers
}

/// Completes when the endpoint's node is unreachable, if the request can be retried. Any other request keeps waiting,
/// because the node may return.
async fn abandon_on_node_failure<T>(
    service: &BackendHandle,
    endpoint: SocketAddr,
    may_retry: bool,
    body: &RetryableBody,
) -> Result<T, SendFailure> {
    service.wait_until_avoided(endpoint).await;
    if !may_retry || !body.is_empty() {
        return std::future::pending().await;
    }
    Err(SendFailure {
        error: "its node is unreachable".into(),
        unsent: None,
        is_absent: true,
        is_reused: false,
    })
}

/// Waits for the response headers, or for `abandoned` if they are slow; `None` on timeout. The timeout is extended while
/// the body is still uploading, unless `is_strict`.
async fn await_response<T, F: Future<Output = T> + Unpin>(
    mut sending: impl Future<Output = T> + Unpin,
    abandoned: impl FnOnce() -> F,
    body: &RetryableBody,
    timeout: Duration,
    is_strict: bool,
) -> Option<T> {
    if let Ok(response) = tokio::time::timeout(timeout.min(SLOW_RESPONSE), &mut sending).await {
        return Some(response);
    }
    let mut outcome = select(sending, abandoned());
    let mut remaining = timeout.saturating_sub(SLOW_RESPONSE);
    loop {
        match tokio::time::timeout(remaining, &mut outcome).await {
            Ok(Either::Left((response, _)) | Either::Right((response, _))) => return Some(response),
            Err(_) if !is_strict && body.was_read_within(timeout) => remaining = timeout,
            Err(_) => return None,
        }
    }
}
