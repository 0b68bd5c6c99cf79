//! The responses that the gateway generates itself: errors, denials, redirects and CORS preflights.

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full};

use super::ProxyResponse;
use super::routing::MatchedRoute;
use crate::access_control::AccessDenial;
use crate::actions::{CorsPolicy, RedirectFilter, RouteAction, RouteFilters};
use crate::body::IncomingBody;

pub(super) const SERVER_NAME: HeaderValue = HeaderValue::from_static("keelson");

/// The status and message of an error response.
#[derive(Debug)]
pub(super) struct ProxyError(pub StatusCode, pub &'static str);

pub(super) const BODY_TOO_LARGE: ProxyError =
    ProxyError(StatusCode::PAYLOAD_TOO_LARGE, "the request body exceeds the size limit");
pub(super) const MALFORMED_BODY: ProxyError =
    ProxyError(StatusCode::BAD_REQUEST, "the request body is malformed or incomplete");
pub(super) const MISDIRECTED: ProxyError = ProxyError(
    StatusCode::MISDIRECTED_REQUEST,
    "this host must be requested over a separate connection",
);
pub(super) const UNSAFE_PATH: ProxyError = ProxyError(StatusCode::BAD_REQUEST, "the path contains ., .. or %00");

pub(super) fn cors_policy<'a>(filters: &[&'a RouteFilters]) -> Option<&'a CorsPolicy> {
    filters.iter().find_map(|filters| filters.cors.as_deref())
}

pub(super) fn apply_header_filters(filters: &[&RouteFilters], headers: &mut HeaderMap) {
    for edits in filters.iter().filter_map(|filters| filters.response.as_ref()) {
        edits.apply(headers);
    }
}

/// The response of filters that answer a request themselves.
pub(super) fn preflight_or_redirect(
    filters: &[&RouteFilters],
    request: &Request<IncomingBody>,
    route: &MatchedRoute<'_, '_>,
) -> Option<ProxyResponse> {
    let cors = cors_policy(filters);
    if let Some(response) = cors.and_then(|cors| cors.preflight(request.method(), request.headers())) {
        return Some(response.map(|()| empty_body()));
    }
    let filter = filters.iter().find_map(|filters| filters.redirect.as_ref())?;
    let mut response = redirect(filter, request, route);
    if let Some(cors) = cors {
        cors.set_response_headers(request.headers(), response.headers_mut());
    }
    apply_header_filters(filters, response.headers_mut());
    Some(response)
}

pub(super) fn redirect_to_https(
    port: u16,
    request: &Request<IncomingBody>,
    route: &MatchedRoute<'_, '_>,
) -> ProxyResponse {
    let filter = RedirectFilter {
        scheme: Some("https".to_owned()),
        port: Some(port),
        ..RedirectFilter::with_status(StatusCode::PERMANENT_REDIRECT)
    };
    redirect(&filter, request, route)
}

fn redirect(filter: &RedirectFilter, request: &Request<IncomingBody>, route: &MatchedRoute<'_, '_>) -> ProxyResponse {
    let mut response = error(filter.status, "redirecting");
    let location = match &filter.whole {
        Some(url) => route.variables(request).expand(url).unwrap_or_default(),
        None => filter.location(route.origin, request.uri(), &route.rule.terms.paths),
    };
    if let Ok(location) = HeaderValue::from_str(&location) {
        response.headers_mut().insert(header::LOCATION, location);
    }
    response
}

/// With CORS headers, or a browser would hide the denial from the page.
pub(super) fn denial(denial: AccessDenial, action: &RouteAction, request_headers: &HeaderMap) -> ProxyResponse {
    let mut response = error(denial.status, denial.why);
    response.headers_mut().extend(denial.headers);
    if let Some(cors) = &action.filters.cors {
        cors.set_response_headers(request_headers, response.headers_mut());
    }
    response
}

pub(super) fn empty_body() -> UnsyncBoxBody<Bytes, hyper::Error> {
    Full::default().map_err(|never| match never {}).boxed_unsync()
}

pub(super) fn text_body(text: String) -> UnsyncBoxBody<Bytes, hyper::Error> {
    Full::from(text).map_err(|never| match never {}).boxed_unsync()
}

pub(super) fn error(status: StatusCode, message: &str) -> ProxyResponse {
    let body = text_body(format!("{}: {message}\n", status.as_u16()));
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let text = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, text);
    response.headers_mut().insert(header::SERVER, SERVER_NAME);
    response
}

/// An error response for a gRPC client, which expects a `grpc-status`.
pub(super) fn grpc_error(status: StatusCode, message: &'static str) -> ProxyResponse {
    let code = match status {
        StatusCode::NOT_FOUND => 12,
        StatusCode::BAD_REQUEST => 3,
        StatusCode::GATEWAY_TIMEOUT => 4,
        StatusCode::TOO_MANY_REQUESTS | StatusCode::PAYLOAD_TOO_LARGE => 8,
        StatusCode::FORBIDDEN => 7,
        StatusCode::UNAUTHORIZED => 16,
        _ => 14,
    };
    let mut response = Response::new(empty_body());
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert("grpc-status", HeaderValue::from(code));
    headers.insert("grpc-message", HeaderValue::from_static(message));
    response
}
