//! The outermost layers: panics become a 500, and every request gets an id, a span and its parsed form.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use api::Error;
use futures_util::FutureExt;
use http::{HeaderName, HeaderValue, header};
use tracing::Instrument;
use types::header_values;

use super::ServerState;
use super::body::{Request, Response};
use super::layer::Next;
use super::request_info::RequestInfo;
use super::router::is_grpc;

const AUDIT_ID: HeaderName = HeaderName::from_static("audit-id");
/// Maximum characters of a caller-supplied id; longer ones are truncated, as upstream does.
const MAX_ID: usize = 64;

/// The id of a request, as an extension: the caller's if it sent one.
#[derive(Clone, Debug)]
pub(crate) struct AuditId(pub String);

impl AuditId {
    fn from_request(request: &Request) -> AuditId {
        let sent = header_values::get_lossy(request.headers(), &AUDIT_ID);
        AuditId(match &*sent {
            // `Uuid::new_v4` would make a system call.
            "" => uuid::Builder::from_random_bytes(rand::random()).into_uuid().to_string(),
            sent => sent.chars().take(MAX_ID).collect(),
        })
    }
}

/// Converts a panic in an inner layer into an error and a log line.
pub(crate) async fn catch_panics(_: Arc<ServerState>, request: Request, next: Next) -> Result<Response, Error> {
    let path = request.uri().path().to_owned();
    AssertUnwindSafe(next.run(request))
        .catch_unwind()
        .await
        .unwrap_or_else(|panic| {
            let why = panic
                .downcast_ref::<&str>()
                .map(|s| (*s).to_owned())
                .or_else(|| panic.downcast_ref::<String>().cloned());
            tracing::error!(%path, panic = why.unwrap_or_default(), "request handler panicked");
            Err(Error::internal("the request handler failed"))
        })
}

/// Parses the request, assigns it an ID and a span, and adds the common response headers.
pub(crate) async fn identify(_: Arc<ServerState>, mut request: Request, next: Next) -> Result<Response, Error> {
    let uri = request.uri();
    let info = Arc::new(RequestInfo::parse(
        request.method(),
        uri.path(),
        uri.query().unwrap_or(""),
    ));
    let AuditId(id) = AuditId::from_request(&request);
    let span = tracing::debug_span!("request", %id, verb = %info.attributes.verb, path = %info.attributes.path);
    request.extensions_mut().insert(info);
    request.extensions_mut().insert(AuditId(id.clone()));
    let grpc = is_grpc(&request);
    let mut response = next.run(request).instrument(span).await?;
    let headers = response.headers_mut();
    if let Ok(id) = header_values::value(&id) {
        headers.insert(AUDIT_ID, id);
    }
    if !grpc {
        // Responses are private unless they set their own cache policy.
        headers
            .entry(header::CACHE_CONTROL)
            .or_insert(HeaderValue::from_static("no-cache, private"));
    }
    Ok(response)
}
