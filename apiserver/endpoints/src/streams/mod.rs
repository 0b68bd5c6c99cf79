//! `pods/exec`, `pods/attach` and `pods/portforward`: SPDY or WebSocket to the client, gRPC to the kubelet. Also logs
//! over WebSocket ([`log_socket`]).
//!
//! The kubelet is called before the connection is upgraded, so that a missing pod or a container that is not running is
//! an ordinary error. No state is kept: a stream ends when either side closes, the server stops or its credential
//! is revoked.

mod command;
pub(crate) mod log_socket;
mod ports;

use std::future::Future;
use std::sync::Arc;

use api::Error;
use http::HeaderMap;
use registry::AuthorizedRequest;
use registry::admission::{AdmissionOperation, AdmissionOptions};
use serde_json::{Value, json};
use streaming::upgrade::{self, AcceptedUpgrade, UpgradeRejection};

use crate::http::ServerState;
use crate::http::body::{Request, Response, full};
use crate::http::query::Query;
use crate::http::request_info::RequestInfo;
use crate::http::upstream_kubelet;
use crate::proxy;
use crate::revocation::{ClientConnection, ClientUpgrade};

/// Whether this module serves the subresource.
pub(crate) fn serves(subresource: &str) -> bool {
    matches!(subresource, "exec" | "attach" | "portforward")
}

/// Handles an authorized exec, attach or port forward request.
///
/// # Errors
///
/// 400 for a request without upgrade, container or command; 403 for unsupported protocols; kubelet errors.
pub(crate) async fn handle(
    state: Arc<ServerState>,
    access: AuthorizedRequest,
    info: Arc<RequestInfo>,
    request: Request,
) -> Result<Response, Error> {
    if request.method() == http::Method::GET {
        // A WebSocket starts with GET, but these operations need the `create` verb.
        let mut creation = access.attributes.clone();
        creation.verb = "create".into();
        state.registry.check_permission(&access.user, &creation).await?;
    }
    let mut options = connect_options(&access, &info.query);
    state
        .registry
        .admit(
            &access,
            AdmissionOperation::Connect,
            AdmissionOptions::None,
            &mut options,
        )
        .await?;
    if let Some(hop) = upstream_kubelet::proxy_target(&state, &access, &info, &request).await? {
        return proxy::forward(&state, &info, request, hop).await;
    }
    match access.attributes.subresource.as_str() {
        "portforward" => ports::handle(state, access, info, request).await,
        _ => command::handle(state, access, info, request).await,
    }
}

/// The options of the connection as admission sees them.
fn connect_options(access: &AuthorizedRequest, query: &Query) -> Value {
    let sub = access.kind.info.subresource(&access.attributes.subresource);
    let mut options = json!({"kind": sub.map_or("", |sub| &sub.kind), "apiVersion": "v1"});
    if access.attributes.subresource == "portforward" {
        let ports = query.all("ports").flat_map(|ports| ports.split(','));
        let ports: Vec<u16> = ports.filter_map(|port| port.parse().ok()).collect();
        if !ports.is_empty() {
            options["ports"] = json!(ports);
        }
        return options;
    }
    for flag in ["stdin", "stdout", "stderr", "tty"] {
        if query.flag(flag) == Some(true) {
            options[flag] = json!(true);
        }
    }
    if !query.get("container").is_empty() {
        options["container"] = json!(query.get("container"));
    }
    let command: Vec<&str> = query.all("command").collect();
    if !command.is_empty() {
        options["command"] = json!(command);
    }
    options
}

fn accept(headers: &HeaderMap, spdy: &[&'static str], websocket: &[&'static str]) -> Result<AcceptedUpgrade, Error> {
    upgrade::accept(headers, spdy, websocket).map_err(upgrade_error)
}

fn upgrade_error(why: UpgradeRejection) -> Error {
    match why {
        UpgradeRejection::NotAnUpgrade => Error::bad_request("Upgrade request required"),
        UpgradeRejection::Protocol(_) => Error {
            code: 403,
            reason: "Forbidden".into(),
            message: why.to_string(),
            details: None,
        },
    }
}

/// Responds with 101 and runs `serve` on the upgraded connection until it closes or the server stops.
fn switch_protocols<F>(
    state: Arc<ServerState>,
    info: Arc<RequestInfo>,
    accepted: &AcceptedUpgrade,
    upgrade: ClientUpgrade,
    serve: impl FnOnce(ClientConnection) -> F + Send + 'static,
) -> Response
where
    F: Future<Output = ()> + Send + 'static,
{
    daemon::spawn(async move {
        let _counted = state.metrics.long_running(&state.registry, &info);
        let run = async {
            match upgrade.connection().await {
                Ok(connection) => serve(connection).await,
                Err(error) => tracing::debug!(%error, "connection not upgraded"),
            }
        };
        state.shutdown.run_until(run).await;
    });
    accepted.response::<()>().map(|()| full(""))
}
