//! Clones and snapshots of the built-in provisioner. Each is a PersistentVolume whose annotations ask the kubelet of
//! the source's node for a copy, and carry the result back.

use api::Object;
use api::core::v1::{Node, ObjectReference, PersistentVolume, PersistentVolumeClaim};
use api::meta::ObjectMeta;
use api::storage::v1::StorageClass;
pub(crate) use keelson_api::names::COPIED_AT_ANNOTATION as COPIED_AT;
pub(crate) use keelson_api::names::COPY_ERROR_ANNOTATION as ERROR;
pub(crate) use keelson_api::names::COPY_SOURCE_ANNOTATION as SOURCE;
pub(crate) use keelson_api::names::VOLUME_NAMESPACE_LABEL as NAMESPACE_LABEL;
use keelson_api::names::{
    COPIES_VOLUMES_ANNOTATION, COPY_SOURCE_CLAIM_ANNOTATION, LOCAL_PROVISIONER, VOLUME_NODE_LABEL,
};
use placement_rules::volume::{capacity_bytes, requested_bytes};

use super::PROVISIONED_BY;
use super::local_provisioner;
use kube_controller_manager_shared::indexes::node_of;

/// Annotation that you set on a snapshot's PersistentVolume: `true` releases it, and the kubelet then deletes its data.
pub(crate) const DISCARD: &str = "keelson.dev/discard";
const CONTENT_KIND: &str = "VolumeSnapshotContent";

/// An object in the PVC's own namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DataSource<'a> {
    Claim(&'a str),
    Snapshot(&'a str),
}

impl<'a> DataSource<'a> {
    pub(crate) fn of(claim: &'a PersistentVolumeClaim) -> Option<Self> {
        let source = claim.spec.as_ref()?.data_source.as_ref()?;
        match (source.api_group.as_deref().unwrap_or_default(), source.kind.as_str()) {
            ("", "PersistentVolumeClaim") => Some(Self::Claim(&source.name)),
            ("snapshot.storage.k8s.io", "VolumeSnapshot") => Some(Self::Snapshot(&source.name)),
            _ => None,
        }
    }
}

/// A kubelet creates an empty volume only under the name `pvc-<UID>`, so not even an older one does for a copy.
pub(super) fn clone_name(claim: &PersistentVolumeClaim) -> String {
    format!("pvc-{}-copy", claim.uid())
}

pub(crate) fn claim_ref(volume: &PersistentVolume) -> Option<&ObjectReference> {
    volume.spec.as_ref()?.claim_ref.as_ref()
}

/// The VolumeSnapshotContent for which the volume was created, if it holds a snapshot.
pub(crate) fn content_of(volume: &PersistentVolume) -> Option<&str> {
    let holder = claim_ref(volume).filter(|it| it.kind.as_deref() == Some(CONTENT_KIND))?;
    node_of(volume).and(holder.name.as_deref())
}

pub(crate) fn is_pending(volume: &PersistentVolume) -> bool {
    volume.annotations().contains_key(SOURCE) && !volume.annotations().contains_key(COPIED_AT)
}

pub(crate) fn is_discarded(volume: &PersistentVolume) -> bool {
    volume.annotations().get(DISCARD).is_some_and(|value| value == "true")
}

/// A tenant can name any volume in a PVC, so only the volume's side proves a binding.
pub(crate) fn is_bound_to(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    !is_pending(volume) && claim_ref(volume).is_some_and(|it| it.uid.as_deref() == Some(claim.uid()))
}

pub(crate) fn volume_mode(volume: &PersistentVolume) -> &str {
    volume
        .spec
        .as_ref()
        .and_then(|spec| spec.volume_mode.as_deref())
        .unwrap_or("Filesystem")
}

/// The volume for a PVC with a data source. `node` is the source's.
pub(super) fn clone_volume(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    source: &PersistentVolume,
    node: Option<&Node>,
) -> Result<PersistentVolume, String> {
    let node = check_node(source, node)?;
    let volume = local_provisioner::named_volume(clone_name(claim), claim, class, node)?;
    if volume_mode(&volume) != volume_mode(source) {
        return Err(format!("volumeMode must be {}, like the source's", volume_mode(source)));
    }
    if requested_bytes(claim) < capacity_bytes(source) {
        return Err(format!(
            "the requested size must be at least the source's {} bytes",
            capacity_bytes(source)
        ));
    }
    if !placement_rules::volume::is_in_allowed_topologies(class, node.into()) {
        return Err(format!(
            "the source is on node {}, outside the allowedTopologies of StorageClass {}",
            node.name(),
            class.name()
        ));
    }
    Ok(with_source(volume, source, claim.namespace()))
}

/// The volume that holds a snapshot, next to its source. Its `claimRef` has no namespace, so no PVC can bind it.
pub(crate) fn snapshot_volume(
    name: &str,
    content: &str,
    source: &PersistentVolume,
    node: Option<&Node>,
) -> Result<PersistentVolume, String> {
    let node = check_node(source, node)?;
    let mut spec = source.spec.clone().unwrap_or_default();
    let local = spec.local.get_or_insert_default();
    local.path = std::path::Path::new(&local.path)
        .with_file_name(name)
        .display()
        .to_string();
    spec.persistent_volume_reclaim_policy = Some("Delete".into());
    let claim = spec.claim_ref.replace(ObjectReference {
        api_version: Some("snapshot.storage.k8s.io/v1".into()),
        kind: Some(CONTENT_KIND.into()),
        name: Some(content.into()),
        ..Default::default()
    });
    let volume = PersistentVolume {
        metadata: ObjectMeta {
            name: Some(name.into()),
            labels: Some([(VOLUME_NODE_LABEL.into(), node.name().into())].into()),
            annotations: Some([(PROVISIONED_BY.into(), LOCAL_PROVISIONER.into())].into()),
            ..Default::default()
        },
        spec: Some(spec),
        status: None,
    };
    Ok(with_source(
        volume,
        source,
        &claim.and_then(|it| it.namespace).unwrap_or_default(),
    ))
}

fn check_node<'a>(source: &PersistentVolume, node: Option<&'a Node>) -> Result<&'a Node, String> {
    let name = node_of(source).ok_or_else(|| format!("the source was not provisioned by {LOCAL_PROVISIONER}"))?;
    let node = node.ok_or_else(|| format!("the source is on node {name}, which no longer exists"))?;
    match node.annotations().contains_key(COPIES_VOLUMES_ANNOTATION) {
        true => Ok(node),
        false => Err(format!("the kubelet of node {name} cannot copy volumes: upgrade it")),
    }
}

fn with_source(mut volume: PersistentVolume, source: &PersistentVolume, namespace: &str) -> PersistentVolume {
    volume
        .metadata
        .labels
        .get_or_insert_default()
        .insert(NAMESPACE_LABEL.into(), namespace.into());
    let annotations = volume.metadata.annotations.get_or_insert_default();
    annotations.insert(SOURCE.into(), source.name().into());
    annotations
        .extend(claim_ref(source).and_then(|claim| Some((COPY_SOURCE_CLAIM_ANNOTATION.into(), claim.uid.clone()?))));
    volume
}

#[cfg(test)]
pub(crate) mod tests {
    use serde_json::{Value, json};

    use super::*;

    pub(crate) fn source() -> PersistentVolume {
        let volume = json!({
            "metadata": {"name": "pvc-1", "labels": {VOLUME_NODE_LABEL: "n"}, "annotations": {PROVISIONED_BY: LOCAL_PROVISIONER}},
            "spec": {"capacity": {"storage": "1Gi"}, "local": {"path": "/v/pvc-1"}, "storageClassName": "standard",
                "claimRef": {"namespace": "a", "name": "data", "uid": "1"}}});
        PersistentVolume::from_value(volume).unwrap()
    }

    pub(crate) fn node() -> Node {
        Node::from_value(json!({"metadata": {"name": "n", "annotations": {COPIES_VOLUMES_ANNOTATION: "true"}}}))
            .unwrap()
    }

    #[test]
    fn clone_must_fit_its_source() {
        let zone = json!([{"matchLabelExpressions": [{"key": "zone", "values": ["z"]}]}]);
        for (size, mode, topologies, node, expected) in [
            ("1Gi", "Filesystem", Value::Null, Some(node()), "pvc-2-copy"),
            ("1Mi", "Filesystem", Value::Null, Some(node()), "at least"),
            ("1Gi", "Block", Value::Null, Some(node()), "volumeMode"),
            ("1Gi", "Filesystem", zone, Some(node()), "allowedTopologies"),
            ("1Gi", "Filesystem", Value::Null, Some(Node::default()), "upgrade"),
            ("1Gi", "Filesystem", Value::Null, None, "no longer exists"),
        ] {
            let claim = json!({"metadata": {"uid": "2"}, "spec": {"volumeMode": mode, "resources": {"requests": {"storage": size}}}});
            let claim = PersistentVolumeClaim::from_value(claim).unwrap();
            let class = StorageClass::from_value(json!({"allowedTopologies": topologies})).unwrap();
            let found = clone_volume(&claim, &class, &source(), node.as_ref());
            let found = found.map_or_else(|error| error, |volume| volume.name().to_owned());
            assert!(found.contains(expected), "{found}");
            assert!(!is_bound_to(&source(), &claim));
        }
    }

    #[test]
    fn claim_with_the_name_of_a_content_cannot_bind_its_volume() {
        let volume = snapshot_volume("snapshot-1", "content", &source(), Some(&node())).unwrap();
        let claim = PersistentVolumeClaim::from_value(json!({"metadata": {"namespace": "a", "name": "content"}}));
        assert!(!placement_rules::volume::is_bound_or_reserved_for(
            &volume,
            &claim.unwrap()
        ));
        assert_eq!(content_of(&volume), Some("content"));
    }
}
