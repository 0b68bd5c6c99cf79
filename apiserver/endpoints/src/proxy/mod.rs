//! Proxies requests, including upgrades, to nodes, pods, Services and extension API servers, rewriting headers and
//! links. Authorization happens earlier; [`targets`] and [`crate::aggregation`] choose the destination.

mod rewrite;
pub(crate) mod targets;

use std::sync::Arc;

use crate::http::ServerState;
use crate::http::body::{self, Body, BodyError, Request, Response, full};
use crate::http::request_info::RequestInfo;
use crate::revocation::ClientUpgrade;
use api::Error;
use api::messages::{ADDRESS_NOT_ALLOWED, SERVICE_UNREACHABLE};
use egress::{CallError, EgressClient};
use futures_util::{StreamExt, TryStreamExt};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri, header};
use http_body_util::{BodyExt, BodyStream, StreamBody};
use http_client::hop_headers;
use http_server::TlsPeer;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
pub use rewrite::LinkRewriter;
use types::header_values;

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_URI: HeaderName = HeaderName::from_static("x-forwarded-uri");
/// Headers stripped from backend responses.
const CORS: &[&str] = &[
    "access-control-allow-credentials",
    "access-control-allow-headers",
    "access-control-allow-methods",
    "access-control-allow-origin",
];

pub(crate) struct ProxyTarget {
    /// The client that connects to the target.
    pub caller: EgressClient,
    /// The absolute URI.
    pub uri: Uri,
    /// Replace the client's headers of the same names.
    pub headers: HeaderMap,
    /// Link rewriting, for targets that do not know their external path. Targets without it respond as this server and
    /// may not redirect.
    pub rewrite: Option<LinkRewriter>,
}

/// Forwards a request and returns the target's response.
///
/// # Errors
///
/// 503 if the target is unreachable.
pub(crate) async fn forward(
    state: &Arc<ServerState>,
    info: &Arc<RequestInfo>,
    mut request: Request,
    hop: ProxyTarget,
) -> Result<Response, Error> {
    let upgrades = hop_headers::wants_upgrade(request.headers());
    let client = upgrades.then(|| ClientUpgrade::of(&mut request));
    let peer = request
        .extensions()
        .get::<TlsPeer>()
        .map(|peer| peer.address.ip().to_string());
    let host = request.headers().get(header::HOST).and_then(|h| h.to_str().ok());
    let host = host.or(request.uri().host()).unwrap_or("").to_owned();
    let (parts, body) = request.into_parts();
    let headers = outgoing_headers(parts.headers, &hop, peer.as_deref(), upgrades);
    let mut onward = http::Request::new(body.map_err(BodyError::from).boxed_unsync());
    *onward.method_mut() = parts.method;
    *onward.uri_mut() = hop.uri.clone();
    *onward.headers_mut() = headers;
    let Some(client) = client else {
        let backend_response = hop.caller.send(onward).await.map_err(|error| unreachable(&error))?;
        return Ok(relay_response(state, info, backend_response, &hop, &host));
    };
    let sent = hop.caller.send_upgrade(onward).await;
    let mut backend_response = sent.map_err(|error| match error.is_not_allowed() {
        true => not_allowed(),
        false => Error::internal(format!("error dialing backend: {}", error.cause())),
    })?;
    if backend_response.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Ok(relay_response(state, info, backend_response, &hop, &host));
    }
    let backend = hyper::upgrade::on(&mut backend_response);
    let (state, info) = (state.clone(), info.clone());
    daemon::spawn(async move {
        let _counted = state.metrics.long_running(&state.registry, &info);
        let splice = async {
            let (mut client, backend) = tokio::try_join!(client.connection(), backend)?;
            let copied = tokio::io::copy_bidirectional(&mut client, &mut TokioIo::new(backend)).await;
            copied.map(drop).map_err(BodyError::from)
        };
        if let Some(Err(error)) = state.shutdown.run_until(splice).await {
            tracing::debug!(%error, "proxied connection ended");
        }
    });
    let mut response = Response::new(full(""));
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    *response.headers_mut() = backend_response.headers().clone();
    Ok(response)
}

fn not_allowed() -> Error {
    Error::bad_request(ADDRESS_NOT_ALLOWED)
}

fn unreachable(error: &CallError) -> Error {
    if error.is_not_allowed() {
        return not_allowed();
    }
    Error::service_unavailable(format!("{SERVICE_UNREACHABLE}: {}", error.cause()))
}

/// The client's headers to forward, without credentials and hop-by-hop headers.
fn outgoing_headers(mut headers: HeaderMap, hop: &ProxyTarget, peer: Option<&str>, upgrades: bool) -> HeaderMap {
    let upgrade = headers.get(header::UPGRADE).cloned().filter(|_| upgrades);
    hop_headers::strip(&mut headers);
    if let Some(protocol) = upgrade {
        headers.insert(header::UPGRADE, protocol);
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    }
    headers.remove(header::HOST);
    headers.remove(header::AUTHORIZATION);
    let private: Vec<HeaderName> = headers
        .keys()
        .filter(|name| {
            let name = name.as_str();
            name.starts_with("impersonate-") || name.starts_with("x-remote-") || hop.headers.contains_key(name)
        })
        .cloned()
        .collect();
    for name in private {
        headers.remove(name);
    }
    headers.extend(hop.headers.clone());
    if let Some(peer) = peer {
        let before = header_values::get_lossy(&headers, &FORWARDED_FOR);
        let chain = match &*before {
            "" => peer.to_owned(),
            before => format!("{before}, {peer}"),
        };
        if let Ok(chain) = header_values::value(&chain) {
            headers.insert(FORWARDED_FOR, chain);
        }
    }
    if let Some(rewrite) = &hop.rewrite {
        // Links in compressed responses could not be rewritten.
        headers.remove(header::ACCEPT_ENCODING);
        if let Ok(forwarded) = header_values::value(&rewrite.forwarded(hop.uri.path())) {
            headers.insert(FORWARDED_URI, forwarded);
        }
    }
    headers
}

/// Converts the backend's response into the client's.
fn relay_response(
    state: &Arc<ServerState>,
    info: &Arc<RequestInfo>,
    response: http::Response<Incoming>,
    hop: &ProxyTarget,
    host: &str,
) -> Response {
    let (mut parts, content) = response.into_parts();
    if hop.rewrite.is_none() && parts.status.is_redirection() && parts.headers.contains_key(header::LOCATION) {
        // Clients would follow the redirect with their credentials.
        let why = "the backend attempted to redirect this request, which is not permitted";
        return body::build_response(StatusCode::BAD_GATEWAY, body::TEXT, full(why));
    }
    hop_headers::strip(&mut parts.headers);
    let mut response = http::Response::new(());
    *response.status_mut() = parts.status;
    let guard = info
        .is_long_running()
        .then(|| state.metrics.long_running(&state.registry, info));
    let frames = TryStreamExt::map_err(BodyStream::new(content), BodyError::from).map(move |frame| {
        let _counted = &guard;
        frame
    });
    let mut body: Body = if info.ends_at_shutdown() {
        StreamBody::new(frames.take_until(state.shutdown.token().cancelled_owned())).boxed_unsync()
    } else {
        StreamBody::new(frames).boxed_unsync()
    };
    if let Some(rewrite) = &hop.rewrite {
        for name in CORS {
            parts.headers.remove(*name);
        }
        let target = hop.uri.authority().map_or("", |authority| authority.as_str());
        let location = parts.headers.get(header::LOCATION).and_then(header_values::text);
        if let Some(location) = location {
            let moved = rewrite.link(location, target, host);
            if let Ok(moved) = header_values::value(&moved) {
                parts.headers.insert(header::LOCATION, moved);
            }
        } else if is_html(&parts.headers) {
            // Rewriting links changes the length.
            parts.headers.remove(header::CONTENT_LENGTH);
            body = rewrite.html(body, target, host);
        }
    }
    *response.headers_mut() = parts.headers;
    response.map(|()| body)
}

fn is_html(headers: &HeaderMap) -> bool {
    let kind = headers
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok())
        .unwrap_or("");
    kind.split(';').next().is_some_and(|kind| kind.trim() == "text/html")
        && !headers.contains_key(header::CONTENT_ENCODING)
}
