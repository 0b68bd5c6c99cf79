//! Authentication layer: passes the connection's certificates and the headers to the authenticator.

use std::sync::Arc;
use std::time::Instant;

use access::audit;
use access::authn::impersonate::impersonate;
use access::authn::websocket;
use api::Error;
use http_server::TlsPeer;
use types::access::{Credentials, UserInfo};

use super::ServerState;
use super::body::{Request, Response};
use super::layer::Next;
use super::router::{info, is_grpc, user};
use crate::{console, revocation};

const CERTIFICATE_IGNORED: &str =
    " (the client certificate was ignored because this is a cross-site request from a browser; use a bearer token)";

/// Adds an `Arc<UserInfo>` to the request; 401 for bad credentials, and 403 for those of a removed node.
pub(crate) async fn authenticate(state: Arc<ServerState>, mut request: Request, next: Next) -> Result<Response, Error> {
    if let Some(console::page::PageUser(user)) = request.extensions_mut().remove() {
        audit::received(&user);
        request.extensions_mut().insert(user);
        return revocation::enforce(&state, request, next).await;
    }
    let peer = request.extensions().get::<TlsPeer>();
    let certificates: &[_] = peer.map_or(&[], |peer| &peer.certificates);
    // A browser sends its certificate regardless of which page made the request.
    let is_ignored = !certificates.is_empty() && console::is_cross_site_request(request.headers(), request.uri());
    let explain = |mut error: Error| {
        if is_ignored && matches!(error.code, 401 | 403) {
            error.message.push_str(CERTIFICATE_IGNORED);
        }
        error
    };
    let credentials = Credentials {
        certificates: if is_ignored { &[] } else { certificates },
        headers: request.headers(),
        path: request.uri().path(),
    };
    let start = Instant::now();
    let user = match state.authenticator.authenticate(credentials).await {
        Ok(user) => {
            let user_name = user.as_ref().map(|user| user.name.as_str());
            state.metrics.authenticated(Ok(user_name), start);
            user.unwrap_or_else(UserInfo::anonymous)
        }
        Err(error) => {
            state.metrics.authenticated(Err(()), start);
            tracing::info!(peer = ?peer.map(|p| p.address), %error, "authentication failed");
            audit::unauthenticated(&methods(&credentials));
            return Err(if error.is_unauthorized() {
                explain(Error::unauthorized("Unauthorized"))
            } else {
                error
            });
        }
    };
    audit::received(&user);
    websocket::strip_token(request.headers_mut());
    request.extensions_mut().insert(Arc::new(user));
    revocation::enforce(&state, request, next).await.map_err(explain)
}

/// Replaces the user with the impersonated one; 403 if not allowed.
pub(crate) async fn impersonation(
    state: Arc<ServerState>,
    mut request: Request,
    next: Next,
) -> Result<Response, Error> {
    let (asking, info) = (user(&request), info(&request));
    // The path of a gRPC call does not say what the call does, and a ticket allows more than the review that issues it.
    let is_ticket = request.extensions().get::<console::page::TicketReview>().is_some();
    let attributes = (!is_grpc(&request) && !is_ticket).then_some(&info.attributes);
    if let Some(other) = impersonate(request.headers(), &asking, attributes, state.registry.authorizer()).await? {
        audit::impersonated(&other.user, other.constraint.as_deref());
        request.extensions_mut().insert(Arc::new(other.user));
    }
    next.run(request).await
}

/// The kinds of credentials that a request presented.
fn methods(credentials: &Credentials<'_>) -> String {
    let header = credentials.headers.get(http::header::AUTHORIZATION);
    let header = header.map(|v| v.as_bytes().to_ascii_lowercase()).unwrap_or_default();
    let tried = [
        (header.starts_with(b"basic "), "basic"),
        (header.starts_with(b"bearer "), "bearer"),
        (!credentials.certificates.is_empty(), "x509"),
    ];
    let tried: Vec<&str> = tried.iter().filter(|(yes, _)| *yes).map(|(_, name)| *name).collect();
    tried.join(", ")
}
