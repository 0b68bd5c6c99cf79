//! The middleware chain that every request passes through, REST and gRPC alike.

use std::convert::Infallible;
use std::sync::Arc;

use http::{Method, StatusCode, Version, header};
use hyper::body::Incoming;
use tower::ServiceBuilder;

use super::body::{Request, RequestBody, Response, failure, full};
use super::layer::{Next, layer};
use super::{ServerState, audit, authn, authz, errors, flow, guard, metrics, router, timeout, trace};
use crate::console;

/// Maximum size of an HTTP/2 request head, in bytes; HTTP/1 connections enforce the same limit.
const MAX_HEADER_BYTES: usize = 1 << 20;

pub fn stack(state: &Arc<ServerState>) -> Next {
    let routes = state.clone();
    ServiceBuilder::new()
        // Outermost, so that a panic still produces a response.
        .layer(layer(state, guard::catch_panics))
        // Parses the request and assigns its ID.
        .layer(layer(state, guard::identify))
        // Errors of all layers below become a Status (REST) or a gRPC status.
        .layer(layer(state, errors::to_status))
        // Static console pages, without authentication.
        .layer(layer(state, console::serve))
        // Sees every outcome with its final code, including rejections.
        .layer(layer(state, metrics::measure))
        // Audit logging.
        .layer(layer(state, audit::record))
        // Request timeout for everything below.
        .layer(layer(state, timeout::limit))
        .layer(layer(state, authn::authenticate))
        .layer(layer(state, trace::record))
        .layer(layer(state, authn::impersonation))
        // Priority and fairness. gRPC calls queue in their handlers, where the resource is known.
        .layer(layer(state, flow::queue))
        // gRPC calls are authorized in their handlers, where the resource is known.
        .layer(layer(state, authz::authorize))
        .service(Next::new(move |request| router::route(routes.clone(), request)))
}

/// Bytes of a request's head as HTTP/2 counts them.
fn size<B>(request: &http::Request<B>) -> usize {
    let headers = request.headers().iter();
    let headers = headers.map(|(name, value)| name.as_str().len() + value.len() + 32);
    headers.sum::<usize>() + request.uri().path_and_query().map_or(0, |path| path.as_str().len())
}

/// Serves one request.
///
/// # Errors
///
/// Never.
pub async fn serve(stack: Next, request: http::Request<Incoming>) -> Result<Response, Infallible> {
    // HTTP/1 drops the body of a HEAD response itself; over HTTP/2 a body is a protocol error.
    let bare = request.method() == Method::HEAD && request.version() == Version::HTTP_2;
    if request.version() == Version::HTTP_2 && size(&request) > MAX_HEADER_BYTES {
        return Ok(failure(&errors::bad_head(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE)));
    }
    let wanted = request.version() != Version::HTTP_2 && !request.headers().contains_key(header::EXPECT);
    let (parts, body) = request.into_parts();
    let (body, rest) = RequestBody::new(body, wanted);
    let request = Request::from_parts(parts, body);
    let response = stack.run(request).await.unwrap_or_else(|error| failure(&error));
    rest.discard().await;
    Ok(if bare { response.map(|_| full("")) } else { response })
}
