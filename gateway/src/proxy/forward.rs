//! The exchange with the chosen backend, for a request that has been admitted.

use std::any::Any;
use std::sync::Arc;

use http::{HeaderMap, Request, StatusCode, header};
use http_body::Body as _;
use http_body_util::BodyExt as _;
use http_client::hop_headers;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;

use super::backend::{self, BackendChoice};
use super::request::PreparedRequest;
use super::responses::{self, ProxyError, SERVER_NAME};
use super::routing::MatchedRoute;
use super::{HttpProxy, ProxyResponse, RoutingOutcome, nginx_features};
use crate::access_control::{AccessGrant, RequestPermit};
use crate::body::{GuardedBody, IncomingBody};
use crate::buffering::RequestBuffering;
use crate::headers;

const UNREQUESTED_UPGRADE: ProxyError = ProxyError(
    StatusCode::BAD_GATEWAY,
    "the backend switched protocols without an upgrade request",
);

impl HttpProxy {
    pub(super) async fn forward<'p>(
        &self,
        mut request: Request<IncomingBody>,
        route: &MatchedRoute<'p, '_>,
        backend: &BackendChoice<'p>,
        mut grant: AccessGrant,
        outcome: &mut RoutingOutcome<'p>,
    ) -> Result<ProxyResponse, ProxyError> {
        let action = &*route.rule.action;
        let service = backend.service()?;
        outcome.service = Some(&service.target.port.service);
        let service = backend::or_fallback(service, action);
        let endpoints = service.current_endpoints().await;

        // Keep what the response depends on, because preparing the request consumes it.
        let upgrade = hop_headers::wants_upgrade(request.headers()).then(|| hyper::upgrade::on(&mut request));
        let cors = responses::cors_policy(&backend.filters).map(|policy| (policy, request.headers().clone()));

        // Remove these before the gateway adds its own headers, which may have the same names.
        for name in &grant.reserved {
            request.headers_mut().remove(name);
        }
        let is_http2 = endpoints.is_http2 || service.target.is_http2;
        if action.buffering != RequestBuffering::Off && !is_http2 && request.body().size_hint().exact().is_none() {
            Box::pin(nginx_features::buffer_body(&mut request, action)).await?;
        }
        let (prepared, hash_key) = PreparedRequest::new(request, route, backend.filters, &grant)?;
        // Filters may have removed the header.
        let upgrade = upgrade.filter(|_| prepared.headers.contains_key(header::UPGRADE));

        let sticky = backend
            .affinity_key
            .as_ref()
            .and_then(|key| endpoints.by_affinity_key(key));
        let preferred = sticky.or_else(|| endpoints.by_hash(&hash_key?));
        self.send_to_mirrors(backend.filters, &prepared);
        let mut response = self
            .send_with_retries(service, prepared, action, preferred, outcome)
            .await?;

        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            let client = upgrade.ok_or(UNREQUESTED_UPGRADE)?;
            let guards = (grant.permit.take(), route.connection.held.clone());
            self.tunnel_upgraded(client, hyper::upgrade::on(&mut response), guards);
        } else {
            prepare_for_client(response.headers_mut())?;
        }
        let headers = response.headers_mut();
        if let Some((policy, request_headers)) = &cors {
            policy.set_response_headers(request_headers, headers);
        }
        responses::apply_header_filters(&backend.filters, headers);
        // After the filters, so that they cannot remove the affinity cookie or the authentication service's cookies.
        if let (Some(cookie), Some(endpoint)) = (backend.cookie, outcome.endpoint)
            && sticky != Some(endpoint)
            && let Some(value) =
                nginx_features::affinity_cookie(cookie, &route.rule.terms.paths, endpoint, route.origin.is_secure)
        {
            headers.append(header::SET_COOKIE, value);
        }
        for (name, value) in &grant.response {
            headers.append(name.clone(), value.clone());
        }
        Ok(response.map(|body| match grant.permit {
            None => body.boxed_unsync(),
            Some(permit) => GuardedBody::new(body, permit).boxed_unsync(),
        }))
    }

    /// Copies bytes between client and backend after a protocol upgrade.
    fn tunnel_upgraded(
        &self,
        client: OnUpgrade,
        backend: OnUpgrade,
        guards: (Option<RequestPermit>, Arc<dyn Any + Send + Sync>),
    ) {
        let open = self.metrics.upgraded.clone();
        daemon::spawn(async move {
            open.inc();
            if let Ok((client, backend)) = tokio::try_join!(client, backend) {
                // An error only means that one side closed the connection.
                let _ = tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut TokioIo::new(backend)).await;
            }
            open.dec();
            drop(guards);
        });
    }
}

/// Rewrites a backend's headers for the client.
pub(super) fn prepare_for_client(headers: &mut HeaderMap) -> Result<(), ProxyError> {
    if headers.contains_key(header::TRANSFER_ENCODING) {
        if headers::has_unknown_coding(headers) {
            return Err(ProxyError(
                StatusCode::BAD_GATEWAY,
                "the backend used an unsupported transfer coding",
            ));
        }
        // The chunks determine the length (RFC 9112 6.3).
        headers.remove(header::CONTENT_LENGTH);
    }
    hop_headers::strip(headers);
    headers.entry(header::SERVER).or_insert(SERVER_NAME);
    Ok(())
}
