//! Builds the request that a backend gets.

use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, Uri, header};
use http_body::Body as _;

use super::nginx_features;
use super::responses::{BODY_TOO_LARGE, ProxyError, UNSAFE_PATH};
use super::routing::MatchedRoute;
use crate::access_control::AccessGrant;
use crate::actions::RouteFilters;
use crate::body::{BackendBody, IncomingBody, RetryableBody};
use crate::headers::{self, ForwardingContext};
use crate::paths;
use crate::rules::{MatchInput, PathMatcher};
use crate::variables::RequestVariables;

/// A request that is ready to be sent to a backend.
pub(super) struct PreparedRequest {
    pub method: Method,
    pub target: PathAndQuery,
    pub headers: HeaderMap,
    pub body: RetryableBody,
}

impl PreparedRequest {
    /// Also returns the key for `upstream-hash-by`.
    pub(super) fn new(
        request: Request<IncomingBody>,
        route: &MatchedRoute<'_, '_>,
        filters: [&RouteFilters; 2],
        grant: &AccessGrant,
    ) -> Result<(Self, Option<String>), ProxyError> {
        let action = &route.rule.action;
        let (mut parts, body) = request.into_parts();
        set_forwarding_headers(&mut parts.headers, &parts.uri, route);
        let mut hash_key = None;
        if let Some(extras) = &action.extras {
            let request = MatchInput {
                method: &parts.method,
                path: parts.uri.path(),
                query: parts.uri.query().unwrap_or(""),
                headers: &parts.headers,
            };
            let variables = RequestVariables {
                request,
                origin: route.origin,
                action,
            };
            hash_key = extras.hash_by.as_ref().and_then(|key| variables.expand(key));
            nginx_features::expand_headers(&extras.request_headers, variables).apply(&mut parts.headers);
        }
        let rewritten = apply_filters(filters, &mut parts.headers, &parts.uri, &route.rule.terms.paths)?;
        let target = rewritten.or_else(|| parts.uri.into_parts().path_and_query);

        let body_limit = action
            .extras
            .as_ref()
            .and_then(|extras| extras.body)
            .unwrap_or(u64::MAX);
        if body.size_hint().lower() > body_limit {
            return Err(BODY_TOO_LARGE);
        }

        // Last, so that no filter can remove the identity that access control established.
        if !grant.reserved.is_empty() {
            headers::remove_lookalikes(&mut parts.headers, grant.reserved.iter());
        }
        parts.headers.extend(grant.request.clone());
        let prepared = Self {
            method: parts.method,
            target: target.unwrap_or_else(|| PathAndQuery::from_static("/")),
            headers: parts.headers,
            body: RetryableBody::new(body, body_limit),
        };
        Ok((prepared, hash_key))
    }

    /// The request for one attempt. The caller decides whether the headers are moved or copied.
    pub(super) fn attempt(&self, headers: HeaderMap, is_http2: bool, body: BackendBody) -> Request<BackendBody> {
        let mut request = Request::new(body);
        *request.method_mut() = self.method.clone();
        *request.headers_mut() = headers;
        let mut parts = http::uri::Parts::default();
        parts.path_and_query = Some(self.target.clone());
        if is_http2 {
            *request.version_mut() = http::Version::HTTP_2;
            // In HTTP/2 the host is part of the URI.
            let host = request.headers_mut().remove(header::HOST);
            parts.scheme = Some(http::uri::Scheme::HTTP);
            parts.authority = host.and_then(|host| host.as_bytes().try_into().ok());
        } else if request.body().size_hint().exact().is_none()
            && !request.headers().contains_key(header::CONTENT_LENGTH)
        {
            // Without this header, hyper drops the body of a GET.
            request
                .headers_mut()
                .insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        }
        *request.uri_mut() = Uri::from_parts(parts).unwrap_or_default();
        request
    }
}

/// Rewrites a client's headers for the backend.
pub(super) fn set_forwarding_headers(headers: &mut HeaderMap, uri: &Uri, route: &MatchedRoute<'_, '_>) {
    let host = uri
        .authority()
        .and_then(|authority| HeaderValue::from_str(authority.as_str()).ok())
        .or_else(|| headers.get(header::HOST).cloned())
        .unwrap_or_else(|| HeaderValue::from_static(""));
    let context = ForwardingContext {
        peer: &route.connection.peer,
        is_secure: route.origin.is_secure,
        port: route.origin.port,
        trusted: route.origin.trusted,
    };
    headers::prepare_for_backend(headers, &host, context);
}

/// Edits the headers, and returns the new path and query if a filter rewrites them.
fn apply_filters(
    filters: [&RouteFilters; 2],
    headers: &mut HeaderMap,
    uri: &Uri,
    matcher: &PathMatcher,
) -> Result<Option<PathAndQuery>, ProxyError> {
    let mut target = None;
    for filters in filters {
        filters.request.apply(headers);
        let Some(rewrite) = &filters.rewrite else { continue };
        if let Some(host) = &rewrite.host {
            headers.insert(header::HOST, host.clone());
        }
        if let Some(path) = &rewrite.path {
            let rewritten = path.target(uri, matcher).parse::<PathAndQuery>();
            let rewritten =
                rewritten.map_err(|_| ProxyError(StatusCode::BAD_REQUEST, "the rewritten path is invalid"))?;
            // `/files(.*)` rewritten to `/public/$1` would turn `/files../secret` into a path outside `/public`.
            if paths::is_unsafe(rewritten.path()) {
                return Err(UNSAFE_PATH);
            }
            target = Some(rewritten);
        }
    }
    Ok(target)
}
