//! Request timeouts, except for long-running requests.

use std::sync::Arc;
use std::time::Duration;

use api::Error;
use http::Method;
use types::deadline;

use super::ServerState;
use super::body::{Request, Response};
use super::layer::Next;
use super::router::info;

/// Upstream's `--request-timeout`.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The longest that a write of an object may take.
const WRITE_TIMEOUT: Duration = Duration::from_secs(34);

/// Returns 504 after the client's `timeout`, or after the server's own limit if that is shorter.
pub(crate) async fn limit(_: Arc<ServerState>, request: Request, next: Next) -> Result<Response, Error> {
    let info = info(&request);
    if info.is_long_running() {
        return next.run(request).await;
    }
    let writes = info.attributes.is_resource && !matches!(*request.method(), Method::GET | Method::HEAD);
    let (max_timeout, why) = match writes {
        true => (
            WRITE_TIMEOUT,
            "request did not complete within requested timeout - context deadline exceeded",
        ),
        false => (REQUEST_TIMEOUT, "request did not complete within the allotted timeout"),
    };
    let limit = requested_timeout(info.query.get("timeout"))?.min(max_timeout);
    let outcome = deadline::within(limit, next.run(request)).await;
    outcome.unwrap_or_else(|| Err(Error::timeout(why, 0)))
}

/// The timeout from the query, capped at [`REQUEST_TIMEOUT`], which is also the default.
fn requested_timeout(text: &str) -> Result<Duration, Error> {
    if text.is_empty() {
        return Ok(REQUEST_TIMEOUT);
    }
    let nanos = time_formats::duration::nanos(text)
        .map_err(|error| Error::bad_request(format!("invalid timeout specified in the request URL - {error}")))?;
    let requested = u64::try_from(nanos).map_or(Duration::ZERO, Duration::from_nanos);
    Ok(if requested.is_zero() {
        REQUEST_TIMEOUT
    } else {
        requested.min(REQUEST_TIMEOUT)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_may_request_a_shorter_timeout() {
        for (text, seconds) in [("", 60), ("0s", 60), ("-5s", 60), ("10s", 10), ("1m30s", 60)] {
            assert_eq!(requested_timeout(text).unwrap().as_secs(), seconds, "{text}");
        }
        let error = requested_timeout("invalid").unwrap_err();
        assert_eq!(
            (error.code, error.message.as_str()),
            (
                400,
                "invalid timeout specified in the request URL - time: invalid duration \"invalid\""
            )
        );
    }
}
