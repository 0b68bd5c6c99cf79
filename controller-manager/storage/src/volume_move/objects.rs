//! Builds the PersistentVolumes that a move writes.

use std::net::{IpAddr, SocketAddr};

use api::Object as _;
use api::core::v1::{LocalVolumeSource, Node, ObjectReference, PersistentVolume, PersistentVolumeSpec};
use api::meta::ObjectMeta;
use local_volumes::moves::{MoveOrder, MovePhase, MoveRequest, MoveTask, VolumeLocation};
use local_volumes::{JsonAnnotation, NODE_LABEL, PROVISIONED_BY, PROVISIONER};

use crate::persistent_volume::local_provisioner::node_affinity;

pub(crate) fn annotate<T: JsonAnnotation>(volume: &mut PersistentVolume, value: &T) {
    let annotations = volume.metadata.annotations.get_or_insert_default();
    annotations.insert(T::KEY.to_owned(), value.to_text());
}

pub(crate) fn remove_annotation(volume: &mut PersistentVolume, key: &str) {
    volume.metadata.annotations.get_or_insert_default().remove(key);
}

/// The helper on the target (`in`) or the source (`out`) of the request's volume with this name.
pub(super) fn helper_name(request: &MoveRequest, volume: &str, direction: &str) -> String {
    let index = request.volumes.iter().position(|name| name == volume).unwrap_or(0);
    format!("move-{}-{index}-{direction}", request.id)
}

/// No kubelet manages data for a volume with such a name. Its `claimRef` has no namespace, so no PVC can bind it.
pub(super) fn helper(name: String, volume: &PersistentVolume, node: &Node, order: &MoveOrder) -> PersistentVolume {
    let spec = volume.spec.clone().unwrap_or_default();
    let mut helper = PersistentVolume {
        metadata: ObjectMeta {
            name: Some(name),
            labels: Some([(NODE_LABEL.to_owned(), node.name().to_owned())].into()),
            annotations: Some([(PROVISIONED_BY.to_owned(), PROVISIONER.to_owned())].into()),
            ..ObjectMeta::default()
        },
        spec: Some(PersistentVolumeSpec {
            capacity: spec.capacity,
            access_modes: spec.access_modes,
            volume_mode: spec.volume_mode,
            persistent_volume_reclaim_policy: Some("Retain".into()),
            claim_ref: Some(ObjectReference {
                api_version: Some("v1".into()),
                kind: Some("PersistentVolume".into()),
                name: Some(volume.name().to_owned()),
                ..ObjectReference::default()
            }),
            local: Some(LocalVolumeSource {
                path: "/dev/null".into(),
                ..LocalVolumeSource::default()
            }),
            node_affinity: Some(node_affinity(node)),
            ..PersistentVolumeSpec::default()
        }),
        status: None,
    };
    annotate(&mut helper, order);
    helper
}

pub(super) fn receive_task(source: &Node, nonce: &str) -> Option<MoveTask> {
    let status = source.status.as_ref()?;
    let mut addresses = status.addresses.iter().flatten();
    let ip: IpAddr = addresses
        .find(|address| address.type_ == "InternalIP")?
        .address
        .parse()
        .ok()?;
    let port = status.daemon_endpoints.as_ref()?.kubelet_endpoint.as_ref()?.port;
    Some(MoveTask::Receive {
        source: source.name().to_owned(),
        address: SocketAddr::new(ip, port.try_into().ok()?).to_string(),
        nonce: nonce.to_owned(),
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
    labels.insert(NODE_LABEL.to_owned(), node.to_owned());
    let spec = volume.spec.get_or_insert_default();
    let affinity = serde_json::from_value(location.node_affinity.clone()).ok();
    let previous_affinity = std::mem::replace(&mut spec.node_affinity, affinity);
    VolumeLocation {
        path: std::mem::replace(&mut spec.local.get_or_insert_default().path, location.path.clone()),
        node_affinity: serde_json::to_value(previous_affinity).unwrap_or_default(),
    }
}
