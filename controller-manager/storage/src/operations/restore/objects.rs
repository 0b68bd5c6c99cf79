//! Builds the objects that a restore writes.

use api::core::v1::{
    Node, PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec, VolumeResourceRequirements,
};
use api::k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use api::meta::ObjectMeta;
use api::{Object as _, ObjectKey};
use keelson_api::names::{RESTORE_ORIGIN_ANNOTATION, VOLUME_NODE_LABEL};
use keelson_api::volume_backup::StoredBackup;
use local_volumes::JsonAnnotation as _;
use local_volumes::moves::VolumeLocation;
use local_volumes::restore::{RestoreRequest, RestoreStatus};
use serde_json::{Value, json};
use volume_planning::restore::quantity;

use crate::persistent_volume::local_provisioner::node_affinity;
use crate::volume_move::objects::{annotate, relocate, remove_annotation};
use kube_controller_manager_shared::indexes::node_of;

/// One write makes pods wait and, if necessary, assigns the volume to `directory` on its new node.
pub(super) fn with_request(
    volume: &PersistentVolume,
    request: &RestoreRequest,
    node: &Node,
    directory: &str,
) -> PersistentVolume {
    let mut updated = volume.clone();
    // A request that this one replaces keeps its way back.
    if RestoreRequest::pending(volume.annotations()).is_none() {
        remove_annotation(&mut updated, RESTORE_ORIGIN_ANNOTATION);
    }
    remove_annotation(&mut updated, RestoreStatus::KEY);
    annotate(&mut updated, request);
    if node_of(volume) != Some(node.name()) {
        let destination = VolumeLocation {
            path: format!("{directory}/{}", volume.name()),
            node_affinity: json!(node_affinity(node)),
        };
        let previous = relocate(&mut updated, node.name(), &destination);
        let origin = json!({
            "metadata": {"labels": {VOLUME_NODE_LABEL: node_of(volume)}},
            "spec": {"local": {"path": previous.path}, "nodeAffinity": previous.node_affinity},
        });
        let annotations = updated.metadata.annotations.get_or_insert_default();
        annotations
            .entry(RESTORE_ORIGIN_ANNOTATION.to_owned())
            .or_insert(origin.to_string());
    }
    updated
}

/// Lets the kubelet start on a request that was held for its group.
pub(super) fn released(volume: &PersistentVolume, request: &RestoreRequest) -> PersistentVolume {
    let mut updated = volume.clone();
    let request = RestoreRequest {
        is_held: false,
        ..request.clone()
    };
    annotate(&mut updated, &request);
    updated
}

/// Puts the volume back where it was.
pub(super) fn without_request(volume: &PersistentVolume) -> PersistentVolume {
    let relocated = volume.annotations().get(RESTORE_ORIGIN_ANNOTATION).and_then(|origin| {
        let mut object = volume.to_value();
        api::patch::merge_patch(&mut object, &origin.parse::<Value>().ok()?);
        PersistentVolume::from_value(object).ok()
    });
    let mut volume = relocated.unwrap_or_else(|| volume.clone());
    for key in [RestoreRequest::KEY, RestoreStatus::KEY, RESTORE_ORIGIN_ANNOTATION] {
        remove_annotation(&mut volume, key);
    }
    volume
}

pub(super) fn new_claim(name: &ObjectKey, backup: &StoredBackup, volume_name: &str) -> PersistentVolumeClaim {
    PersistentVolumeClaim {
        metadata: ObjectMeta {
            namespace: Some(name.namespace.clone()),
            name: Some(name.name.clone()),
            ..ObjectMeta::default()
        },
        spec: Some(PersistentVolumeClaimSpec {
            access_modes: Some(backup.access_modes.clone()),
            resources: Some(VolumeResourceRequirements {
                requests: Some([("storage".to_owned(), Quantity(quantity(backup.capacity_bytes)))].into()),
                limits: None,
            }),
            storage_class_name: Some(backup.storage_class_name.clone()),
            volume_mode: Some(backup.volume_mode.as_str().to_owned()),
            volume_name: Some(volume_name.to_owned()),
            ..PersistentVolumeClaimSpec::default()
        }),
        status: None,
    }
}
