//! Authorization layer for REST requests.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use access::authz::APISERVERS;
use api::{Error, GroupResource};
use http_server::TlsPeer;

use super::ServerState;
use super::body::{Request, Response};
use super::layer::Next;
use super::router::{info, is_grpc, user};
use crate::usage;

/// The Raft service between API servers.
const RAFT: &str = "/keelson.raft.v1.Raft/";
/// Served even while the server is starting.
const HEALTH: &[&str] = &["/livez", "/readyz", "/healthz"];

/// Adds an `Access` to a resource request; 403 if the request is not allowed.
pub(crate) async fn authorize(state: Arc<ServerState>, mut request: Request, next: Next) -> Result<Response, Error> {
    let raft = request.uri().path().starts_with(RAFT);
    if raft && !user(&request).in_group(APISERVERS) {
        return Err(Error::forbidden(
            &GroupResource::new("", ""),
            "",
            format!("only members of {APISERVERS} may call {RAFT}"),
        ));
    }
    if let Some(peer) = request.extensions().get::<TlsPeer>().filter(|_| raft) {
        // A stopping server's last requests still need this connection.
        peer.close_last();
    }
    let health = HEALTH.iter().any(|path| request.uri().path().starts_with(path));
    if !raft && !health && !state.started.load(Ordering::Relaxed) {
        return Err(Error::service_unavailable(daemon::health::STARTING_MESSAGE).with_retry_after(1));
    }
    if is_grpc(&request) {
        return next.run(request).await;
    }
    let (info, user) = (info(&request), user(&request));
    let start = Instant::now();
    let a = &info.attributes;
    let elsewhere = state.aggregator.remote(&a.group, &a.version).is_some() || usage::is_metrics_request(&state, a);
    let peer = state.peers.route(a, request.headers()).filter(|_| !elsewhere);
    let judged = if a.is_resource && !elsewhere && peer.is_none() {
        let access = state.registry.authorize(user, info.attributes.clone()).await;
        access.map(|access| drop(request.extensions_mut().insert(access)))
    } else {
        state.registry.check_permission(&user, &info.attributes).await
    };
    // An authorized request may still fail with 404.
    let denied = judged.as_ref().is_err_and(Error::is_forbidden);
    state.metrics.authorized(!denied, start);
    judged?;
    if let Some(peer) = peer {
        request.extensions_mut().insert(peer);
    }
    next.run(request).await
}
