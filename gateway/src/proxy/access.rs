//! Applies a rule's access control to a request.

use std::sync::Arc;

use http::{Request, StatusCode};

use super::ConnectionInfo;
use super::request::set_forwarding_headers;
use super::responses::{MISDIRECTED, ProxyError};
use super::routing::MatchedRoute;
use crate::access_control::{AccessControl, AccessDenial, AccessGrant, AccessRequest};
use crate::body::IncomingBody;
use crate::client_auth::{ClientAuth, PeerCertificates};
use crate::headers;

const ACCESS_CONTROL_UNENFORCEABLE: ProxyError = ProxyError(
    StatusCode::SERVICE_UNAVAILABLE,
    "this route is invalid, or its access control cannot be enforced; see its events or status",
);

/// The host's policy and the rule's. Fails closed if any of the rule's access control is invalid.
pub(super) fn client_certificate_policies<'a>(
    route: &MatchedRoute<'a, 'a>,
) -> Result<[Option<&'a Arc<ClientAuth>>; 2], ProxyError> {
    let action = &route.rule.action;
    if action.is_closed() {
        return Err(ACCESS_CONTROL_UNENFORCEABLE);
    }
    let host_policy = route
        .table
        .and_then(|table| table.fallback_client_auth(route.origin.host, route.rule));
    let host_policy = host_policy
        .map(|policy| policy.as_ref().ok_or(ACCESS_CONTROL_UNENFORCEABLE))
        .transpose()?;
    let rule_policy = action.guard().and_then(|guard| guard.client_auth.as_ref());
    Ok([host_policy, rule_policy])
}

/// Every policy must accept the client. The last one decides which headers the backend gets.
pub(super) fn check_client_certificates(
    policies: [Option<&Arc<ClientAuth>>; 2],
    connection: &ConnectionInfo,
) -> Result<AccessGrant, AccessDenial> {
    let mut grant = AccessGrant::default();
    for policy in policies.into_iter().flatten() {
        grant = check_client_certificate(policy, connection)?;
    }
    Ok(grant)
}

fn check_client_certificate(
    policy: &Arc<ClientAuth>,
    connection: &ConnectionInfo,
) -> Result<AccessGrant, AccessDenial> {
    let request = match &connection.certificates {
        Some(certificates) => policy.check(certificates)?,
        None if connection.server_name.is_none() => policy.check(&PeerCertificates::default())?,
        // The handshake did not ask for a certificate.
        None => return Err(AccessDenial::new(MISDIRECTED.0, MISDIRECTED.1)),
    };
    Ok(AccessGrant {
        request,
        reserved: headers::CLIENT_CERTIFICATE_HEADERS.into(),
        ..AccessGrant::default()
    })
}

/// Runs the remaining checks: source address, limits and authentication.
///
/// The request is not changed. It is borrowed mutably because its body is not `Sync`.
pub(super) async fn admit(
    guard: &AccessControl,
    request: &mut Request<IncomingBody>,
    route: &MatchedRoute<'_, '_>,
    grant: AccessGrant,
) -> Result<AccessGrant, AccessDenial> {
    // An authentication service must see the headers that the backend would, not those that a client made up.
    let forwarded = guard.external_auth.is_some().then(|| {
        let mut headers = request.headers().clone();
        set_forwarding_headers(&mut headers, request.uri(), route);
        headers
    });
    let mut variables = route.variables(request);
    variables.request.headers = forwarded.as_ref().unwrap_or(request.headers());
    let table = route.table;
    guard.admit(AccessRequest { variables, table }, grant).await
}
