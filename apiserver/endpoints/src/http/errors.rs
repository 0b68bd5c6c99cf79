//! Converts errors into responses.

use std::sync::{Arc, OnceLock};

use api::Error;
use http::{StatusCode, header};
use registry::admission::collecting_warnings;
use registry::kinds;
use types::header_values;

use super::body::{Request, Response, failure_as};
use super::flow::{self, FlowUids};
use super::layer::Next;
use super::negotiate::{ResponseFormat, SupportedFormats};
use super::router::{info, is_grpc};
use super::{ServerState, paths};
use crate::grpc;

/// Content type and body for a malformed or oversized request head.
pub fn unreadable(status: StatusCode) -> (&'static str, String) {
    ("application/json", bad_head(status).to_value().to_string())
}

/// The error for an invalid request head.
pub(crate) fn bad_head(status: StatusCode) -> Error {
    let (reason, message) = match status {
        StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE => ("RequestEntityTooLarge", "Request header fields are too large"),
        StatusCode::URI_TOO_LONG => ("RequestEntityTooLarge", "Request URI is too long"),
        _ => ("BadRequest", "the request is no valid HTTP"),
    };
    Error {
        code: status.as_u16(),
        reason: reason.into(),
        message: message.into(),
        details: None,
    }
}

/// A `Status` for REST, `grpc-status` with details for gRPC.
pub(crate) async fn to_status(_: Arc<ServerState>, mut request: Request, next: Next) -> Result<Response, Error> {
    let grpc = is_grpc(&request);
    let flow = Arc::new(OnceLock::new());
    request.extensions_mut().insert(FlowUids(flow.clone()));
    let info = info(&request);
    // Fall back to JSON if negotiation fails.
    let format = ResponseFormat::from_request(request.headers(), info.query.get("pretty"), SupportedFormats::ALL)
        .unwrap_or(ResponseFormat::JSON);
    let (outcome, warnings) = match grpc {
        // gRPC carries warnings in the reply message.
        true => (next.run(request).await, Vec::new()),
        false => collecting_warnings(next.run(request)).await,
    };
    let mut response = match outcome {
        Ok(response) => with_warnings(response, &warnings),
        Err(error) => {
            tracing::debug!(code = error.code, reason = %error.reason, message = %error.message, "request rejected");
            if grpc {
                grpc::error_response(&error)
            } else if error == Error::no_such_path() && !is_api(&info.attributes.path) {
                paths::plain(error.code, "404 page not found\n".into())
            } else {
                with_warnings(failure_as(&error, format), &warnings)
            }
        }
    };
    if let Some(uids) = flow.get() {
        flow::add_uid_headers(&mut response, uids);
    }
    Ok(response)
}

/// Whether a path belongs to the built-in API, where every error is a `Status`. Other paths get a plain 404.
fn is_api(path: &str) -> bool {
    let mut parts = path.trim_matches('/').split('/');
    match parts.next() {
        Some("api") => true,
        Some("apis") => parts
            .next()
            .is_none_or(|group| kinds().iter().any(|kind| *kind.info.group == *group)),
        _ => false,
    }
}

/// Adds `Warning: 299 - "text"` once for each warning. As upstream, long warnings are truncated if the total is too
/// long, and those beyond a limit are dropped.
fn with_warnings(mut response: Response, warnings: &[String]) -> Response {
    const ALL: usize = 4 << 10;
    const EACH: usize = 256;
    let cut = warnings.iter().map(|text| text.chars().count()).sum::<usize>() > ALL;
    let mut written = 0;
    for (index, warning) in warnings.iter().enumerate() {
        if warnings[..index].contains(warning) {
            continue;
        }
        let bound = if cut { EACH } else { usize::MAX };
        let text: String = warning
            .chars()
            .map(|c| if c.is_control() { ' ' } else { c })
            .take(bound)
            .collect();
        written += text.chars().count();
        if written > ALL {
            break;
        }
        let quoted = text.replace('\\', "\\\\").replace('"', "\\\"");
        if let Ok(value) = header_values::value(&format!("299 - \"{quoted}\"")) {
            response.headers_mut().append(header::WARNING, value);
        }
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_api_paths_return_status_errors() {
        for path in [
            "/api/v1/things",
            "/api/v9",
            "/apis",
            "/apis/apps/v9",
            "/apis/apps/v1/things",
        ] {
            assert!(is_api(path), "{path}");
        }
        for path in ["/", "/apis/a.example", "/apis/a.example/v1/things", "/apiss", "/things"] {
            assert!(!is_api(path), "{path}");
        }
    }
}
