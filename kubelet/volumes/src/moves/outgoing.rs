//! The source of a move: serves a volume to the node that an administrator has named as its target.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::Object as _;
use api::core::v1::PersistentVolume;
use bytes::Bytes;
use http::{HeaderValue, Request, Response, StatusCode, header};
use http_body_util::Full;
use http_server::{TlsPeer, text_response};
use hyper::body::Incoming;
use local_volumes::JsonAnnotation as _;
use local_volumes::moves::{MovePhase, MoveRequest};
use mutual_tls::{CertificateIdentity, ServerTls};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::connection::{BlockingStream, PROTOCOL, is_kubelet_of};
use super::sender::VolumeSender;
use super::site::MoveSite;
use super::wire::PassRequest;
use crate::NodeVolumes;
use crate::provisioned::ProvisionedVolume;
use kubelet_base::isolation::on_own_thread;

/// Followed by `VOLUME/ID`.
pub const PATH_PREFIX: &str = "/volume-moves/";
/// The time between passes while the pods still run. Most pods stop sooner, so the final pass rarely waits for another.
const CATCH_UP_INTERVAL: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone)]
struct OutgoingMove {
    volume: Arc<PersistentVolume>,
    request: MoveRequest,
    site: MoveSite,
    /// Ends the current connection. A volume has at most one.
    connection: CancellationToken,
}

/// The volumes that this node may send, by name.
#[derive(Default)]
pub struct OutgoingMoves(Mutex<HashMap<String, OutgoingMove>>);

impl OutgoingMoves {
    /// Follows the node's volumes, and ends the connections that are no longer allowed.
    pub(super) fn sync(&self, volumes: &[Arc<PersistentVolume>]) {
        let mut wanted: HashMap<_, _> = volumes.iter().filter_map(OutgoingMove::from_volume).collect();
        let mut moves = self.0.lock();
        for (name, old) in moves.drain() {
            match wanted.get_mut(&name) {
                Some(new) if new.site == old.site && new.request.target == old.request.target => {
                    new.connection = old.connection;
                }
                _ => old.connection.cancel(),
            }
        }
        *moves = wanted;
    }

    /// Replaces the volume's connection, if the caller is the target of this move.
    fn authorize(&self, caller: &CertificateIdentity, volume: &str, id: &str) -> Option<OutgoingMove> {
        let mut moves = self.0.lock();
        let outgoing = moves.get_mut(volume)?;
        if outgoing.request.id != id || !is_kubelet_of(caller, &outgoing.request.target) {
            return None;
        }
        std::mem::take(&mut outgoing.connection).cancel();
        Some(outgoing.clone())
    }

    /// The latest state of a move that may still be sent.
    fn refresh(&self, earlier: &OutgoingMove) -> Option<OutgoingMove> {
        let moves = self.0.lock();
        let current = moves.get(earlier.volume.name());
        current.filter(|_| !earlier.connection.is_cancelled()).cloned()
    }
}

impl OutgoingMove {
    fn from_volume(volume: &Arc<PersistentVolume>) -> Option<(String, Self)> {
        let request = MoveRequest::from_annotations(volume.annotations())?;
        if request.phase == MovePhase::Switched || request.cancel.is_some() {
            return None;
        }
        let own = ProvisionedVolume::from_volume(volume)?;
        let outgoing = Self {
            site: MoveSite::new(volume.name(), &own.path, &request.id)?,
            volume: volume.clone(),
            request,
            connection: CancellationToken::new(),
        };
        Some((volume.name().to_owned(), outgoing))
    }
}

/// Handles a request below [`PATH_PREFIX`].
pub fn serve(request: Request<Incoming>, tls: &ServerTls, volumes: &Arc<NodeVolumes>) -> Response<Full<Bytes>> {
    let peer = request.extensions().get::<TlsPeer>();
    let Some(caller) = peer.and_then(|peer| tls.authenticate(&peer.certificates).ok()) else {
        return text_response(StatusCode::UNAUTHORIZED, "a client certificate is required\n");
    };
    let path = request.uri().path().strip_prefix(PATH_PREFIX);
    let (volume, id) = path.and_then(|path| path.split_once('/')).unwrap_or_default();
    let Some(outgoing) = volumes.outgoing.authorize(&caller, volume, id) else {
        let message = format!("{} is not the target of a move of this volume\n", caller.user);
        return text_response(StatusCode::FORBIDDEN, message);
    };
    if request
        .headers()
        .get(header::UPGRADE)
        .is_none_or(|name| name != PROTOCOL)
    {
        let message = format!("expected the protocol {PROTOCOL}: upgrade both nodes to the same release\n");
        return text_response(StatusCode::BAD_REQUEST, message);
    }
    daemon::spawn(send(request, outgoing, volumes.clone()));
    let mut response = text_response(StatusCode::SWITCHING_PROTOCOLS, "");
    let headers = response.headers_mut();
    headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static(PROTOCOL));
    response
}

async fn send(request: Request<Incoming>, outgoing: OutgoingMove, volumes: Arc<NodeVolumes>) {
    let Ok(upgraded) = hyper::upgrade::on(request).await else {
        return;
    };
    let name = outgoing.volume.name().to_owned();
    let stream = BlockingStream::new(upgraded, outgoing.connection.clone());
    let sender = VolumeSender::new(stream, outgoing.site.volume().to_owned());
    let ended = on_own_thread(move || sender.serve(|request| begin_pass(&volumes, &outgoing, request))).await;
    // The target reports failures, and backs off.
    tracing::debug!(volume = name, ?ended, "stopped sending a volume");
}

/// Waits until a pass is due, and returns whether it is final.
fn begin_pass(volumes: &NodeVolumes, outgoing: &OutgoingMove, request: &PassRequest) -> io::Result<bool> {
    let started = Instant::now();
    loop {
        let current = volumes.outgoing.refresh(outgoing);
        let current = current.ok_or_else(|| io::Error::other("the move has ended"))?;
        if current.request.phase == MovePhase::Stopping && volumes.fence(&current.volume, current.site.volume()) {
            current.site.seal()?;
            return Ok(true);
        }
        if !request.is_caught_up || started.elapsed() >= CATCH_UP_INTERVAL {
            return Ok(false);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use keelson_api::names::{LOCAL_PROVISIONER, MOVE_ANNOTATION};
    use serde_json::json;

    use super::*;

    fn volume(phase: MovePhase, cancel: Option<&str>) -> Arc<PersistentVolume> {
        let request = MoveRequest {
            id: "a1".into(),
            target: "n2".into(),
            phase,
            cancel: cancel.map(String::from),
            ..MoveRequest::default()
        };
        let annotations = json!({
            local_volumes::PROVISIONED_BY: LOCAL_PROVISIONER,
            MOVE_ANNOTATION: request.to_text(),
        });
        let volume = json!({
            "metadata": {"name": "pvc-1", "annotations": annotations},
            "spec": {"local": {"path": "/v/pvc-1"}},
        });
        Arc::new(PersistentVolume::from_value(volume).unwrap())
    }

    fn caller(user: &str, group: &str) -> CertificateIdentity {
        CertificateIdentity {
            user: user.into(),
            groups: vec![group.into()],
        }
    }

    #[test]
    fn only_the_target_of_the_move_is_authorized() {
        let moves = OutgoingMoves::default();
        moves.sync(&[volume(MovePhase::Copying, None)]);
        for (user, group, name, id, expected) in [
            ("system:node:n2", "system:nodes", "pvc-1", "a1", true),
            ("system:node:n3", "system:nodes", "pvc-1", "a1", false),
            ("system:node:n2", "developers", "pvc-1", "a1", false),
            ("admin", "system:masters", "pvc-1", "a1", false),
            ("system:node:n2", "system:nodes", "pvc-2", "a1", false),
            ("system:node:n2", "system:nodes", "pvc-1", "a0", false),
        ] {
            let authorized = moves.authorize(&caller(user, group), name, id);
            assert_eq!(authorized.is_some(), expected, "{user} {group} {name} {id}");
        }
    }

    #[test]
    fn connection_ends_with_the_permission() {
        let target = caller("system:node:n2", "system:nodes");
        for (later, expected) in [
            (vec![volume(MovePhase::Stopping, None)], false),
            (vec![volume(MovePhase::Copying, Some("cancelled"))], true),
            (vec![volume(MovePhase::Switched, None)], true),
            (vec![], true),
        ] {
            let moves = OutgoingMoves::default();
            moves.sync(&[volume(MovePhase::Copying, None)]);
            let replaced = moves.authorize(&target, "pvc-1", "a1").unwrap();
            let current = moves.authorize(&target, "pvc-1", "a1").unwrap();
            assert!(replaced.connection.is_cancelled());
            moves.sync(&later);
            assert_eq!(current.connection.is_cancelled(), expected, "{later:?}");
        }
    }
}
