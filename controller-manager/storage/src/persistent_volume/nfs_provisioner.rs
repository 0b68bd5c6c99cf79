//! The built-in NFS provisioner: a volume is a subdirectory of an export. See [`local_volumes::nfs`].

use std::collections::BTreeMap;
use std::sync::Arc;

use api::Object;
use api::core::v1::{
    NFSVolumeSource, Node, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PersistentVolume,
    PersistentVolumeClaim, PersistentVolumeClaimSpec, PersistentVolumeSpec, TopologySelectorTerm, VolumeNodeAffinity,
};
use api::meta::ObjectMeta;
use api::storage::v1::StorageClass;
use keelson_api::names::{NFS_DIRECTORY_MODE_ANNOTATION, NFS_PROVISIONER, PROVISIONS_NFS_ANNOTATION};
use local_volumes::nfs;

use super::local_provisioner::{TRACKS_CREATION_ANNOTATION, claim_reference};
use super::{PROVISIONED_BY, SELECTED_NODE};

/// With the namespace and the volume's name, this keeps a directory's name within 255 bytes.
const MAX_CLAIM_NAME_CHARS: usize = 128;

/// A volume that is pre-bound to the PVC.
///
/// # Errors
/// With the message for the PVC's event, if the class or the PVC is invalid, or no kubelet could create the directory.
pub(super) fn volume(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    nodes: &[Arc<Node>],
) -> Result<PersistentVolume, String> {
    let parameters = Parameters::parse(&class.parameters.clone().unwrap_or_default())
        .map_err(|error| format!("StorageClass {}: {error}", class.name()))?;
    let spec = claim.spec.clone().unwrap_or_default();
    check_claim(&spec)?;
    check_kubelets(claim, nodes)?;

    let name = format!("pvc-{}", claim.uid());
    let claim_name: String = claim.name().chars().take(MAX_CLAIM_NAME_CHARS).collect();
    let path = format!("{}/{}-{claim_name}-{name}", parameters.path, claim.namespace());
    let annotations = [
        (PROVISIONED_BY.to_owned(), NFS_PROVISIONER.to_owned()),
        (TRACKS_CREATION_ANNOTATION.to_owned(), "true".to_owned()),
        (
            NFS_DIRECTORY_MODE_ANNOTATION.to_owned(),
            format!("{:04o}", parameters.mode),
        ),
    ];
    Ok(PersistentVolume {
        metadata: ObjectMeta {
            name: Some(name),
            annotations: Some(annotations.into()),
            ..Default::default()
        },
        spec: Some(PersistentVolumeSpec {
            capacity: spec.resources.and_then(|resources| resources.requests),
            access_modes: spec.access_modes,
            persistent_volume_reclaim_policy: Some(class.reclaim_policy.clone().unwrap_or_else(|| "Delete".into())),
            storage_class_name: Some(class.name().to_owned()),
            volume_mode: Some("Filesystem".into()),
            mount_options: class.mount_options.clone(),
            claim_ref: Some(claim_reference(claim)),
            nfs: Some(NFSVolumeSource {
                server: parameters.server,
                path,
                read_only: None,
            }),
            node_affinity: node_affinity(class),
            ..Default::default()
        }),
        status: None,
    })
}

/// Whether the node's kubelet creates and removes the directories.
pub(super) fn is_supported_by(node: &Node) -> bool {
    node.annotations().contains_key(PROVISIONS_NFS_ANNOTATION)
}

struct Parameters {
    server: String,
    /// Without a trailing slash, so it is empty for the server's root.
    path: String,
    mode: u32,
}

impl Parameters {
    fn parse(parameters: &BTreeMap<String, String>) -> Result<Self, String> {
        let is_known = |key: &str| matches!(key, "server" | "path" | "mountPermissions");
        if let Some(key) = parameters.keys().find(|key| !is_known(key)) {
            return Err(format!("unknown parameter {key:?}: {}", alternative_to(key)));
        }
        let server = parameters.get("server").filter(|server| is_host(server));
        let server = server.ok_or("server: expected the NFS server's host name or IP address, without a port")?;
        let path = parameters.get("path").filter(|path| is_plain_path(path));
        let path = path.ok_or("path: expected the absolute path of a directory on the server")?;
        let mode = match parameters.get("mountPermissions") {
            Some(mode) => nfs::parse_mode(mode).ok_or("mountPermissions: expected an octal mode, such as \"0770\"")?,
            None => nfs::DEFAULT_MODE,
        };
        Ok(Self {
            server: server.clone(),
            path: path.trim_end_matches('/').to_owned(),
            mode,
        })
    }
}

/// Classes are often copied from csi-driver-nfs or nfs-subdir-external-provisioner.
fn alternative_to(parameter: &str) -> &'static str {
    match parameter {
        "share" => "use path",
        "archiveOnDelete" | "onDelete" => "remove it, and set reclaimPolicy: Retain to keep the data of deleted claims",
        "pathPattern" | "subDir" => "remove it, because directories are always named NAMESPACE-CLAIM-VOLUME",
        _ => "expected server, path or mountPermissions",
    }
}

fn is_host(server: &str) -> bool {
    let is_name = server.starts_with(|first: char| first.is_ascii_alphanumeric())
        && server
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
    is_name || server.parse::<std::net::Ipv6Addr>().is_ok()
}

fn is_plain_path(path: &str) -> bool {
    path.starts_with('/') && !path.contains(char::is_control) && path.split('/').all(|part| part != "..")
}

fn check_claim(spec: &PersistentVolumeClaimSpec) -> Result<(), &'static str> {
    if spec.volume_mode.as_deref() == Some("Block") {
        return Err("an NFS volume cannot be a block device: volumeMode must be Filesystem");
    }
    // An empty volume would pass for the copied data. A volume populator binds a volume of its own.
    if spec.data_source.is_some() || spec.data_source_ref.is_some() {
        return Err(
            "an NFS volume cannot be cloned or restored from a snapshot: remove dataSource, or install its populator",
        );
    }
    if spec.selector.is_some() {
        return Err("a selector matches only existing PersistentVolumes: remove it to have a volume provisioned");
    }
    if spec
        .volume_attributes_class_name
        .as_deref()
        .is_some_and(|name| !name.is_empty())
    {
        return Err("an NFS volume has no attributes: remove volumeAttributesClassName");
    }
    Ok(())
}

/// Another kubelet would only report that the directory does not exist.
fn check_kubelets(claim: &PersistentVolumeClaim, nodes: &[Arc<Node>]) -> Result<(), String> {
    let selected = claim.annotations().get(SELECTED_NODE);
    let selected = selected.and_then(|name| nodes.iter().find(|node| node.name() == name));
    if let Some(node) = selected.filter(|node| !is_supported_by(node)) {
        return Err(format!(
            "the kubelet on node {} cannot create NFS directories: upgrade the node to the control plane's Keelson release",
            node.name()
        ));
    }
    if !nodes.iter().any(|node| is_supported_by(node)) {
        return Err(
            "no node has a kubelet that can create NFS directories: upgrade the nodes to the control plane's Keelson release"
                .into(),
        );
    }
    Ok(())
}

/// The class's `allowedTopologies`, which name the nodes that can reach the server.
fn node_affinity(class: &StorageClass) -> Option<VolumeNodeAffinity> {
    let topologies = class.allowed_topologies.as_ref().filter(|terms| !terms.is_empty())?;
    Some(VolumeNodeAffinity {
        required: Some(NodeSelector {
            node_selector_terms: topologies.iter().map(node_selector_term).collect(),
        }),
    })
}

fn node_selector_term(topology: &TopologySelectorTerm) -> NodeSelectorTerm {
    let expressions = topology.match_label_expressions.iter().flatten();
    let requirements = expressions.map(|expression| NodeSelectorRequirement {
        key: expression.key.clone(),
        operator: "In".into(),
        values: Some(expression.values.clone()),
    });
    NodeSelectorTerm {
        match_expressions: Some(requirements.collect()),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use api::patch::merge_patch;
    use serde_json::{Value, json};

    use super::*;

    fn node(name: &str, annotations: Value) -> Arc<Node> {
        let node = json!({"metadata": {"name": name, "annotations": annotations}});
        Arc::new(Node::from_value(node).unwrap())
    }

    fn provision(claim_patch: &Value, class_patch: &Value) -> Result<PersistentVolume, String> {
        let mut claim = json!({
            "metadata": {"namespace": "shop", "name": "uploads", "uid": "7"},
            "spec": {"accessModes": ["ReadWriteMany"]},
        });
        merge_patch(&mut claim, claim_patch);
        let mut class = json!({
            "metadata": {"name": "shared"},
            "provisioner": NFS_PROVISIONER,
            "parameters": {"server": "nas", "path": "/srv/k8s/"},
        });
        merge_patch(&mut class, class_patch);
        volume(
            &PersistentVolumeClaim::from_value(claim).unwrap(),
            &StorageClass::from_value(class).unwrap(),
            &[
                node("new", json!({PROVISIONS_NFS_ANNOTATION: "true"})),
                node("old", json!({})),
            ],
        )
    }

    #[test]
    fn volume_is_a_subdirectory_of_the_export() {
        for (parameters, server, path, mode) in [
            (json!({}), "nas", "/srv/k8s/shop-uploads-pvc-7", "0777"),
            (
                json!({"server": "fd00::1", "path": "/", "mountPermissions": "2770"}),
                "fd00::1",
                "/shop-uploads-pvc-7",
                "2770",
            ),
        ] {
            let volume = provision(&json!({}), &json!({"parameters": parameters})).unwrap();
            assert_eq!(volume.annotations()[NFS_DIRECTORY_MODE_ANNOTATION], mode);
            assert!(volume.labels().is_empty());
            let spec = volume.spec.unwrap();
            assert_eq!(spec.node_affinity, None);
            let source = spec.nfs.unwrap();
            assert_eq!((&*source.server, &*source.path), (server, path));
        }
    }

    #[test]
    fn longest_names_fit_in_a_file_name() {
        let metadata = json!({"namespace": "n".repeat(63), "name": "c".repeat(253), "uid": "u".repeat(36)});
        let volume = provision(&json!({"metadata": metadata}), &json!({})).unwrap();
        let path = volume.spec.unwrap().nfs.unwrap().path;
        assert!(path.rsplit('/').next().unwrap().len() <= 255, "{path}");
    }

    #[test]
    fn volume_follows_its_class() {
        let topology = json!({"matchLabelExpressions": [{"key": "rack", "values": ["a"]}]});
        let class = json!({"reclaimPolicy": "Retain", "mountOptions": ["vers=4.1"], "allowedTopologies": [topology]});
        let volume = provision(&json!({}), &class).unwrap();
        for (rack, expected) in [("a", true), ("b", false)] {
            let node = Node::from_value(json!({"metadata": {"labels": {"rack": rack}}})).unwrap();
            assert_eq!(
                placement_rules::volume::is_accessible_from(&volume, (&node).into()),
                expected
            );
        }
        let spec = volume.spec.unwrap();
        assert_eq!(spec.persistent_volume_reclaim_policy.as_deref(), Some("Retain"));
        assert_eq!(spec.mount_options, Some(vec!["vers=4.1".to_owned()]));
    }

    #[test]
    fn invalid_parameters_are_refused() {
        for (parameters, expected) in [
            (json!({"server": null}), "server: expected"),
            (json!({"server": "nas:2049"}), "server: expected"),
            (json!({"server": "--bind"}), "server: expected"),
            (json!({"path": null}), "path: expected"),
            (json!({"path": "srv"}), "path: expected"),
            (json!({"path": "/srv/../etc"}), "path: expected"),
            (json!({"mountPermissions": "0"}), "octal"),
            (json!({"mountPermissions": "0778"}), "octal"),
            (json!({"share": "/"}), "\"share\": use path"),
            (json!({"archiveOnDelete": "true"}), "reclaimPolicy: Retain"),
            (json!({"size": "1"}), "unknown parameter \"size\""),
        ] {
            let error = provision(&json!({}), &json!({"parameters": parameters})).unwrap_err();
            assert!(error.starts_with("StorageClass shared: "), "{error}");
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn unsupported_claims_are_refused() {
        let source = json!({"kind": "PersistentVolumeClaim", "name": "a"});
        for (claim, expected) in [
            (json!({"spec": {"volumeMode": "Block"}}), "must be Filesystem"),
            (json!({"spec": {"dataSource": source}}), "remove dataSource"),
            (json!({"spec": {"dataSourceRef": source}}), "remove dataSource"),
            (json!({"spec": {"selector": {"matchLabels": {"a": "b"}}}}), "selector"),
            (json!({"spec": {"volumeAttributesClassName": "fast"}}), "no attributes"),
            (json!({"metadata": {"annotations": {SELECTED_NODE: "old"}}}), "node old"),
        ] {
            let error = provision(&claim, &json!({})).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
        let error = check_kubelets(&PersistentVolumeClaim::default(), &[node("old", json!({}))]).unwrap_err();
        assert!(error.starts_with("no node"), "{error}");
    }
}
