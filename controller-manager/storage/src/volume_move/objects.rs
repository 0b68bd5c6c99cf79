//! Builds the objects that a move writes.

use std::net::{IpAddr, SocketAddr};

use api::Object as _;
use api::core::v1::{Node, PersistentVolume};
use keelson_api::names::VOLUME_NODE_LABEL;
use keelson_api::volume_backup::VolumeMode;
use keelson_api::volume_task::{Receive, VolumeTaskSpec};
use local_volumes::JsonAnnotation;
use local_volumes::legacy::needs_helpers;
use local_volumes::moves::{MovePhase, MoveRequest, VolumeLocation};
use local_volumes::task::Task;

use crate::persistent_volume::copy;
use crate::persistent_volume::local_provisioner::node_affinity;

pub(crate) fn annotate<T: JsonAnnotation>(volume: &mut PersistentVolume, value: &T) {
    let annotations = volume.metadata.annotations.get_or_insert_default();
    annotations.insert(T::KEY.to_owned(), value.to_text());
}

pub(crate) fn remove_annotation(volume: &mut PersistentVolume, key: &str) {
    volume.metadata.annotations.get_or_insert_default().remove(key);
}

/// The task on the target (`in`) or the source (`out`) of the request's volume with this name.
pub(super) fn task_name(request: &MoveRequest, volume: &str, direction: &str) -> String {
    let index = request.volumes.iter().position(|name| name == volume).unwrap_or(0);
    format!("move-{}-{index}-{direction}", request.id)
}

pub(super) fn new_task(name: String, node: &Node, spec: VolumeTaskSpec) -> Task {
    Task {
        name,
        spec,
        is_helper: needs_helpers(node),
        ..Task::default()
    }
}

pub(super) fn receive(volume: &PersistentVolume, source: &Node, nonce: &str) -> Option<Receive> {
    let status = source.status.as_ref()?;
    let mut addresses = status.addresses.iter().flatten();
    let ip: IpAddr = addresses
        .find(|address| address.type_ == "InternalIP")?
        .address
        .parse()
        .ok()?;
    let port = status.daemon_endpoints.as_ref()?.kubelet_endpoint.as_ref()?.port;
    Some(Receive {
        source_node_name: source.name().to_owned(),
        source_address: SocketAddr::new(ip, port.try_into().ok()?).to_string(),
        nonce: nonce.to_owned(),
        volume_mode: VolumeMode::new(copy::volume_mode(volume) == "Block"),
        capacity_bytes: placement_rules::volume::capacity_bytes(volume).unsigned_abs(),
    })
}

/// Assigns the volume to the target.
pub(super) fn switched(
    volume: &PersistentVolume,
    request: &MoveRequest,
    target: &Node,
    path: &str,
) -> PersistentVolume {
    let mut volume = volume.clone();
    let destination = VolumeLocation {
        path: path.to_owned(),
        node_affinity: serde_json::to_value(node_affinity(target)).unwrap_or_default(),
    };
    let request = MoveRequest {
        phase: MovePhase::Switched,
        origin: Some(relocate(&mut volume, target.name(), &destination)),
        ..request.clone()
    };
    annotate(&mut volume, &request);
    volume
}

/// Returns the previous location.
pub(crate) fn relocate(volume: &mut PersistentVolume, node: &str, location: &VolumeLocation) -> VolumeLocation {
    let labels = volume.metadata.labels.get_or_insert_default();
    labels.insert(VOLUME_NODE_LABEL.to_owned(), node.to_owned());
    let spec = volume.spec.get_or_insert_default();
    let affinity = serde_json::from_value(location.node_affinity.clone()).ok();
    let previous_affinity = std::mem::replace(&mut spec.node_affinity, affinity);
    VolumeLocation {
        path: std::mem::replace(&mut spec.local.get_or_insert_default().path, location.path.clone()),
        node_affinity: serde_json::to_value(previous_affinity).unwrap_or_default(),
    }
}
