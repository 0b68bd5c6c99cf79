//! Objects for the tests of the plans. Each takes a merge patch.

use api::Object;
use api::core::v1::{Node, PersistentVolume};
use client::TypedObject;
use keelson_api::names::{
    LOCAL_PROVISIONER, MOVES_VOLUMES_ANNOTATION, VOLUME_NODE_LABEL, VOLUMES_DIRECTORY_ANNOTATION,
};
use keelson_api::volume_operation::VolumeOperation;
use local_volumes::PROVISIONED_BY;
use serde_json::{Value, json};

/// The request ID of [`object`].
pub(super) const ID: &str = "0123456789abcdef";
pub(super) const TIME: &str = "2026-01-01T00:00:00Z";

pub(super) fn merged(mut object: Value, patch: &Value) -> Value {
    api::patch::merge_patch(&mut object, patch);
    object
}

pub(super) fn object<K: VolumeOperation>(patch: &Value) -> TypedObject<K> {
    let object = json!({
        "metadata": {"namespace": "shop", "name": "a", "uid": "01234567-89ab-cdef-0000", "creationTimestamp": TIME},
        "spec": {"claimName": "data"},
    });
    let object = TypedObject::<K>::read(merged(object, patch).to_string().as_bytes()).unwrap();
    assert_eq!(object.fault, None);
    object
}

/// `pvc-1` of the claim `shop/data`, on the node `n1`.
pub(crate) fn volume(patch: &Value) -> PersistentVolume {
    let volume = json!({
        "metadata": {"name": "pvc-1", "labels": {VOLUME_NODE_LABEL: "n1"}, "annotations": {PROVISIONED_BY: LOCAL_PROVISIONER}},
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": "2Ki"},
            "claimRef": {"namespace": "shop", "name": "data", "uid": "1"},
            "local": {"path": "/n1/pvc-1"},
            "storageClassName": "standard",
        },
        "status": {"phase": "Bound"},
    });
    PersistentVolume::from_value(merged(volume, patch)).unwrap()
}

/// A patch that sets annotations below `keelson.dev/`. A value that is no string is stored as JSON.
pub(crate) fn annotated(annotations: &Value) -> Value {
    let entries = annotations.as_object().unwrap().iter().map(|(key, value)| {
        let stored = if value.is_object() {
            value.to_string().into()
        } else {
            value.clone()
        };
        (format!("keelson.dev/{key}"), stored)
    });
    json!({"metadata": {"annotations": Value::from_iter(entries)}})
}

pub(super) fn node(name: &str, patch: &Value) -> Node {
    let node = json!({
        "metadata": {"name": name, "annotations": {
            keelson_api::names::RESTORES_VOLUMES_ANNOTATION: local_volumes::set_aside::SUPPORTED,
            MOVES_VOLUMES_ANNOTATION: "true",
            VOLUMES_DIRECTORY_ANNOTATION: format!("/{name}"),
        }},
        "status": {"conditions": [{"type": "Ready", "status": "True"}]},
    });
    Node::from_value(merged(node, patch)).unwrap()
}
