//! Ends the access of revoked credentials: those of a removed node, a deleted ServiceAccount or a CA that was rotated
//! out.
//!
//! A stream is authenticated only when it opens. While a credential has streams, one task checks it periodically
//! against this server's replica, so no server needs to tell another.

mod credential;
mod upgrade;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use access::authz::node::node_of;
use api::Error;
use futures_util::FutureExt;
use http::header::CONTENT_LENGTH;
use http_body::Body as _;
use http_body_util::{BodyExt, BodyStream, StreamBody};
use http_client::hop_headers;
use parking_lot::Mutex;
use proto::cluster::Resource;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use crate::expiring::ExpiringStream;
use crate::http::ServerState;
use crate::http::body::{BodyError, Request, Response};
use crate::http::layer::Next;
use crate::http::router::{info, is_grpc, user};
use credential::Credential;
pub(crate) use credential::check_account;
pub(crate) use upgrade::{ClientConnection, ClientUpgrade};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Verifying a certificate costs far more than a lookup in the store.
const CHECKS_PER_VERIFICATION: u64 = 15;
const REVOKED: &str = "the credentials of this request were revoked";

/// These calls name their resource in the message, so their handlers must ask [`RemovedKubelet::check`].
const POD_FEEDS: [&str; 2] = ["/keelson.cluster.v1.Cluster/List", "/keelson.cluster.v1.Cluster/Watch"];

/// Marks a call of a removed node's kubelet. It may still follow its own pods, which are being deleted. Otherwise, a
/// lost host that returns would keep running them beside their replacements.
#[derive(Clone)]
pub(crate) struct RemovedKubelet {
    node: String,
    refusal: Error,
}

impl RemovedKubelet {
    pub(crate) fn check(&self, resource: Option<&Resource>, field_selector: &str) -> Result<(), Error> {
        let is_pods = resource.is_some_and(|resource| resource.group.is_empty() && resource.resource == "pods");
        if is_pods && field_selector.strip_prefix("spec.nodeName=") == Some(&self.node) {
            return Ok(());
        }
        Err(self.refusal.clone())
    }
}

/// The credentials that have open streams.
#[derive(Default)]
pub struct StreamMonitors(Mutex<HashMap<Credential, Revocation>>);

/// Held by each stream of a credential. Its monitor stops when none is left.
#[derive(Clone, Default)]
struct Revocation(Arc<CancellationToken>);

impl Revocation {
    fn signal(&self) -> WaitForCancellationFutureOwned {
        CancellationToken::clone(&self.0).cancelled_owned()
    }

    async fn wait(self) {
        self.0.cancelled().await;
    }
}

/// Runs an authenticated request, REST or gRPC, for as long as its credential is valid.
///
/// # Errors
///
/// 403 for a removed node, and 401 if the credential is revoked before the response begins.
pub(crate) async fn enforce(state: &Arc<ServerState>, mut request: Request, next: Next) -> Result<Response, Error> {
    let user = user(&request);
    let mut credential = is_stream(&request).then(|| Credential::of(&user, &request)).flatten();
    if let Err(refusal) = credential::check_node(state, &user).await {
        let node = node_of(&user).filter(|_| refusal.code == 403 && POD_FEEDS.contains(&request.uri().path()));
        let node = node.ok_or_else(|| refusal.clone())?.to_owned();
        request.extensions_mut().insert(RemovedKubelet { node, refusal });
        // Its watch still ends when the CA is rotated.
        credential = credential.map(Credential::without_node);
    }
    let Some(credential) = credential else {
        return next.run(request).await;
    };
    let revocation = subscribe(state, credential);
    request.extensions_mut().insert(revocation.clone());
    // Boxed, so that the futures of ordinary requests stay small.
    let response = tokio::select! {
        response = next.run(request) => response?,
        () = revocation.clone().wait().boxed() => return Err(Error::unauthorized(REVOKED)),
    };
    Ok(until_revoked(response, revocation))
}

fn is_stream(request: &Request) -> bool {
    if is_grpc(request) {
        return request.uri().path().ends_with("/Watch");
    }
    // An extension API server may upgrade any request.
    info(request).is_long_running() || hop_headers::wants_upgrade(request.headers())
}

/// Ends with an error, so that a log or a download that was cut off does not look complete.
fn until_revoked(mut response: Response, revocation: Revocation) -> Response {
    if response.body().is_end_stream() {
        return response;
    }
    // A proxied backend can announce any length, and take any time for it.
    if let Some(length) = response.body().size_hint().exact() {
        response.headers_mut().entry(CONTENT_LENGTH).or_insert(length.into());
    }
    response.map(|body| {
        let last = Err(BodyError::from(REVOKED));
        let frames = ExpiringStream::until(BodyStream::new(body), revocation.wait(), Some(last));
        StreamBody::new(frames).boxed_unsync()
    })
}

fn subscribe(state: &Arc<ServerState>, credential: Credential) -> Revocation {
    let mut monitors = state.streams.0.lock();
    let revocation = monitors.entry(credential).or_insert_with_key(|credential| {
        let state = state.clone();
        let credential = credential.clone();
        daemon::spawn(async move { state.shutdown.run_until(monitor(&state, &credential)).await });
        Revocation::default()
    });
    revocation.clone()
}

async fn monitor(state: &ServerState, credential: &Credential) {
    for round in 1_u64.. {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let mut validity = credential.check_store(state).await;
        if validity.is_ok() && round.is_multiple_of(CHECKS_PER_VERIFICATION) {
            validity = credential.check_certificate(state).await;
        }
        let mut monitors = state.streams.0.lock();
        let Some(Revocation(token)) = monitors.get(credential) else {
            return;
        };
        let has_streams = Arc::strong_count(token) > 1;
        match validity {
            Ok(()) if has_streams => continue,
            Err(error) if has_streams => {
                tracing::info!(
                    user = credential.user,
                    why = error.message,
                    "ending the user's open streams"
                );
                token.cancel();
            }
            _ => {}
        }
        monitors.remove(credential);
        return;
    }
}
