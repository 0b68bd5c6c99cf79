//! The built-in provisioner: a volume is a directory on the node that the scheduler selected, or a file there that
//! backs a block device.
//!
//! That node's kubelet creates it at the first mount, and deletes it along with the PV once the PVC is gone and the
//! class has `reclaimPolicy: Delete`.

use api::Object;
use api::core::v1::{
    LocalVolumeSource, Node, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, ObjectReference,
    PersistentVolume, PersistentVolumeClaim, PersistentVolumeSpec, VolumeNodeAffinity,
};
use api::meta::ObjectMeta;
use api::storage::v1::StorageClass;
pub(crate) use keelson_api::names::TRACKS_CREATION_ANNOTATION;
use keelson_api::names::{LOCAL_PROVISIONER, VOLUME_NODE_LABEL, VOLUMES_DIRECTORY_ANNOTATION};

use super::PROVISIONED_BY;

/// The parent directory of volumes, unless the class or the node overrides it.
const DEFAULT_ROOT: &str = "/var/lib/keelson/volumes";
/// The class parameter that overrides it.
const ROOT_PARAMETER: &str = "path";
const HOSTNAME: &str = "kubernetes.io/hostname";
/// Appears in the version string of Keelson kubelets.
const KEELSON_VERSION_MARKER: &str = "keelson";

/// A volume on `node`, pre-bound to the PVC.
///
/// # Errors
/// If the PVC requests something that a local directory cannot provide.
pub(crate) fn volume(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    node: &Node,
) -> Result<PersistentVolume, String> {
    // An empty volume would pass for the restored data. A volume populator binds a volume of its own.
    if claim
        .spec
        .as_ref()
        .is_some_and(|spec| spec.data_source.is_some() || spec.data_source_ref.is_some())
    {
        return Err(
            "the source is not a PersistentVolumeClaim, VolumeSnapshot or VolumeBackup: remove dataSource, or install its populator"
                .into(),
        );
    }
    named_volume(format!("pvc-{}", claim.uid()), claim, class, node)
}

pub(crate) fn named_volume(
    name: String,
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    node: &Node,
) -> Result<PersistentVolume, String> {
    let spec = claim.spec.clone().unwrap_or_default();
    let modes = spec.access_modes.unwrap_or_default();
    if let Some(mode) = modes
        .iter()
        .find(|mode| *mode == "ReadWriteMany" || *mode == "ReadOnlyMany")
    {
        return Err(format!(
            "a node-local volume cannot be used on several nodes: accessModes must be ReadWriteOnce or ReadWriteOncePod, not {mode}"
        ));
    }
    if let Some(unknown) = class
        .parameters
        .iter()
        .flatten()
        .map(|(key, _)| key)
        .find(|key| *key != ROOT_PARAMETER)
    {
        return Err(format!("StorageClass {}: unknown parameter {unknown:?}", class.name()));
    }
    let root = volumes_directory(Some(class), node)?;
    let kubelet = node.status.as_ref().and_then(|status| status.node_info.as_ref());
    if let Some(info) = kubelet
        .filter(|info| !info.kubelet_version.is_empty() && !info.kubelet_version.contains(KEELSON_VERSION_MARKER))
    {
        return Err(format!(
            "node {} runs a non-Keelson kubelet ({}), which cannot create local volumes: use a CSI driver's class there",
            node.name(),
            info.kubelet_version
        ));
    }
    if node.name().len() > 63 {
        return Err(format!(
            "node {}: the name is longer than 63 characters and cannot be used as a label value",
            node.name()
        ));
    }
    let tracked = node
        .annotations()
        .get(TRACKS_CREATION_ANNOTATION)
        .map(|value| (TRACKS_CREATION_ANNOTATION.to_owned(), value.clone()));
    let annotations = [(PROVISIONED_BY.to_owned(), LOCAL_PROVISIONER.to_owned())]
        .into_iter()
        .chain(tracked);
    Ok(PersistentVolume {
        metadata: ObjectMeta {
            name: Some(name.clone()),
            labels: Some([(VOLUME_NODE_LABEL.to_owned(), node.name().to_owned())].into()),
            annotations: Some(annotations.collect()),
            ..Default::default()
        },
        spec: Some(PersistentVolumeSpec {
            capacity: spec.resources.and_then(|resources| resources.requests),
            access_modes: Some(modes),
            persistent_volume_reclaim_policy: Some(class.reclaim_policy.clone().unwrap_or_else(|| "Delete".into())),
            storage_class_name: Some(class.name().to_owned()),
            volume_mode: Some(spec.volume_mode.unwrap_or_else(|| "Filesystem".into())),
            mount_options: class.mount_options.clone(),
            claim_ref: Some(claim_reference(claim)),
            local: Some(LocalVolumeSource {
                path: format!("{root}/{name}"),
                ..Default::default()
            }),
            node_affinity: Some(node_affinity(node)),
            ..Default::default()
        }),
        status: None,
    })
}

/// The parent directory of the class's volumes on the node.
pub(crate) fn volumes_directory<'a>(class: Option<&'a StorageClass>, node: &'a Node) -> Result<&'a str, String> {
    let of_class = class.and_then(|class| class.parameters.as_ref()?.get(ROOT_PARAMETER));
    let of_node = node.annotations().get(VOLUMES_DIRECTORY_ANNOTATION);
    let of_node = of_node.map_or(DEFAULT_ROOT, String::as_str);
    local_volumes::volumes_directory(of_class.map(String::as_str), of_node, node.name())
}

pub(crate) fn node_affinity(node: &Node) -> VolumeNodeAffinity {
    let host = node.labels().get(HOSTNAME).map_or(node.name(), String::as_str);
    let here = NodeSelectorRequirement {
        key: HOSTNAME.into(),
        operator: "In".into(),
        values: Some(vec![host.to_owned()]),
    };
    let term = NodeSelectorTerm {
        match_expressions: Some(vec![here]),
        ..Default::default()
    };
    VolumeNodeAffinity {
        required: Some(NodeSelector {
            node_selector_terms: vec![term],
        }),
    }
}

/// The `claimRef` for a PVC.
pub(crate) fn claim_reference(claim: &PersistentVolumeClaim) -> ObjectReference {
    ObjectReference {
        api_version: Some("v1".into()),
        kind: Some("PersistentVolumeClaim".into()),
        namespace: Some(claim.namespace().to_owned()),
        name: Some(claim.name().to_owned()),
        uid: Some(claim.uid().to_owned()),
        resource_version: Some(claim.resource_version().to_owned()),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use api::core::v1::PersistentVolumeClaimSpec;

    use super::*;

    fn provision(modes: &[&str], volume_mode: &str, parameters: &[(&str, &str)]) -> Result<PersistentVolume, String> {
        let mut claim = PersistentVolumeClaim::default();
        claim.metadata.uid = Some("7".into());
        claim.spec = Some(PersistentVolumeClaimSpec {
            access_modes: Some(modes.iter().map(ToString::to_string).collect()),
            volume_mode: Some(volume_mode.into()),
            ..Default::default()
        });
        let mut class = StorageClass::default();
        class.metadata.name = Some("standard".into());
        class.parameters = Some(parameters.iter().map(|(k, v)| (k.to_string(), v.to_string())).collect());
        let mut node = Node::default();
        node.metadata.name = Some("n1".into());
        let kubelet = parameters
            .iter()
            .find(|(key, _)| *key == "kubelet")
            .map(|(_, version)| *version);
        class
            .parameters
            .iter_mut()
            .for_each(|parameters| drop(parameters.remove("kubelet")));
        node.status = Some(api::core::v1::NodeStatus {
            node_info: Some(api::core::v1::NodeSystemInfo {
                kubelet_version: kubelet.unwrap_or("v1.35.0+keelson-1.0.0").into(),
                ..Default::default()
            }),
            ..Default::default()
        });
        volume(&claim, &class, &node)
    }

    #[test]
    fn volume_is_a_directory_on_its_node() {
        let path = |volume: PersistentVolume| volume.spec.unwrap().local.unwrap().path;
        let once = &["ReadWriteOnce"][..];
        assert_eq!(
            path(provision(once, "Filesystem", &[]).unwrap()),
            "/var/lib/keelson/volumes/pvc-7"
        );
        let device = provision(once, "Block", &[]).unwrap();
        assert_eq!(device.spec.as_ref().unwrap().volume_mode.as_deref(), Some("Block"));
        assert_eq!(path(device), "/var/lib/keelson/volumes/pvc-7");
        let elsewhere = provision(once, "Filesystem", &[("path", "/srv/data/")]).unwrap();
        assert_eq!(path(elsewhere), "/srv/data/pvc-7");
    }

    #[test]
    fn volume_inherits_tracking_from_its_node_and_mount_options_from_its_class() {
        let (claim, mut node) = (PersistentVolumeClaim::default(), Node::default());
        let class = StorageClass {
            mount_options: Some(vec!["noexec".into()]),
            ..Default::default()
        };
        let untracked = volume(&claim, &class, &node).unwrap();
        assert!(!untracked.annotations().contains_key(TRACKS_CREATION_ANNOTATION));
        assert_eq!(untracked.spec.unwrap().mount_options, class.mount_options);
        node.metadata.annotations = Some([(TRACKS_CREATION_ANNOTATION.to_owned(), "true".to_owned())].into());
        assert!(
            volume(&claim, &class, &node)
                .unwrap()
                .annotations()
                .contains_key(TRACKS_CREATION_ANNOTATION)
        );
    }

    #[test]
    fn unsupported_requests_are_rejected() {
        let once = &["ReadWriteOnce"][..];
        for (result, word) in [
            (provision(&["ReadWriteMany"], "Filesystem", &[]), "ReadWriteMany"),
            (provision(once, "Filesystem", &[("path", "data")]), "absolute"),
            (provision(once, "Filesystem", &[("size", "1")]), "\"size\""),
            (
                provision(once, "Filesystem", &[("kubelet", "v1.34.3")]),
                "non-Keelson kubelet (v1.34.3)",
            ),
        ] {
            let refusal = result.unwrap_err();
            assert!(refusal.contains(word), "{refusal}");
        }
    }

    #[test]
    fn claim_with_a_data_source_gets_no_empty_volume() {
        let mut claim = PersistentVolumeClaim::default();
        claim.spec.get_or_insert_default().data_source = Some(Default::default());
        let refusal = volume(&claim, &StorageClass::default(), &Node::default()).unwrap_err();
        assert!(refusal.contains("remove dataSource"), "{refusal}");
    }

    #[test]
    fn node_with_a_malformed_directory_gets_no_volume() {
        let mut node = Node::default();
        node.metadata.annotations = Some([(VOLUMES_DIRECTORY_ANNOTATION.into(), "/v\nforged".into())].into());
        let refusal = volume(&PersistentVolumeClaim::default(), &StorageClass::default(), &node).unwrap_err();
        assert!(
            refusal.contains("keelson.dev/volumes") && !refusal.contains("forged"),
            "{refusal}"
        );
    }
}
