//! Matching PersistentVolumes to PersistentVolumeClaims and nodes.

use std::sync::Arc;

use api::Object;
use api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use api::labels::Selector;
use api::quantity::Quantity;
use api::storage::v1::StorageClass;

use crate::node::{NodeLabelsRef, any_matches};

/// The legacy annotation for the storage class name.
const BETA_STORAGE_CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";
const STORAGE: &str = "storage";

/// The storage class that a PVC requests; empty for none.
pub fn class_of_claim(claim: &PersistentVolumeClaim) -> &str {
    let by_spec = claim.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref());
    let by_annotation = claim
        .annotations()
        .get(BETA_STORAGE_CLASS_ANNOTATION)
        .map(String::as_str);
    by_annotation.or(by_spec).unwrap_or_default()
}

/// Whether a PVC specifies a class, even an empty one.
pub fn has_explicit_class(claim: &PersistentVolumeClaim) -> bool {
    let by_spec = claim
        .spec
        .as_ref()
        .is_some_and(|spec| spec.storage_class_name.is_some());
    by_spec || claim.annotations().contains_key(BETA_STORAGE_CLASS_ANNOTATION)
}

/// The storage class of a volume; empty for none.
pub fn class_of_volume(volume: &PersistentVolume) -> &str {
    let by_spec = volume.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref());
    let by_annotation = volume
        .annotations()
        .get(BETA_STORAGE_CLASS_ANNOTATION)
        .map(String::as_str);
    by_annotation.or(by_spec).unwrap_or_default()
}

/// Whether the `allowedTopologies` of a class include the node. A class without them allows every node.
pub fn is_in_allowed_topologies(class: &StorageClass, node: NodeLabelsRef<'_>) -> bool {
    let topologies = class.allowed_topologies.as_deref().unwrap_or_default();
    topologies.is_empty()
        || topologies.iter().any(|topology| {
            topology.match_label_expressions.iter().flatten().all(|requirement| {
                let label = node.labels.get(&requirement.key);
                label.is_some_and(|label| requirement.values.contains(label))
            })
        })
}

/// A PVC's requested size in bytes.
pub fn requested_bytes(claim: &PersistentVolumeClaim) -> i64 {
    let resources = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref());
    let amount = resources.and_then(|resources| resources.requests.as_ref()?.get(STORAGE));
    amount
        .and_then(|amount| Quantity::parse(&amount.0).ok())
        .map_or(0, |it| it.as_i64())
}

/// A volume's capacity in bytes.
pub fn capacity_bytes(volume: &PersistentVolume) -> i64 {
    let capacity = volume
        .spec
        .as_ref()
        .and_then(|spec| spec.capacity.as_ref()?.get(STORAGE));
    capacity
        .and_then(|amount| Quantity::parse(&amount.0).ok())
        .map_or(0, |it| it.as_i64())
}

/// Why a PVC cannot bind the volume that it names, in upstream's wording.
pub fn mismatch(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Option<String> {
    if volume.is_deleting() {
        Some(format!("the volume is marked for deletion {:?}", volume.name()))
    } else if capacity_bytes(volume) < requested_bytes(claim) {
        Some("requested PV is too small".into())
    } else if class_of_volume(volume) != class_of_claim(claim) {
        Some("storageClassName does not match".into())
    } else if attributes_class_differs(volume, claim) {
        Some("volumeAttributesClassName does not match".into())
    } else if mode_differs(volume, claim) {
        Some("incompatible volumeMode".into())
    } else if !has_access_modes(volume, claim) {
        Some("incompatible accessMode".into())
    } else {
        None
    }
}

fn attributes_class_differs(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let wanted = claim
        .spec
        .as_ref()
        .and_then(|spec| spec.volume_attributes_class_name.as_deref());
    let has = volume
        .spec
        .as_ref()
        .and_then(|spec| spec.volume_attributes_class_name.as_deref());
    wanted.unwrap_or_default() != has.unwrap_or_default()
}

/// Whether one is a block device and the other a file system.
pub(crate) fn mode_differs(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let wanted = claim.spec.as_ref().and_then(|spec| spec.volume_mode.as_deref());
    let has = volume.spec.as_ref().and_then(|spec| spec.volume_mode.as_deref());
    wanted.unwrap_or("Filesystem") != has.unwrap_or("Filesystem")
}

fn has_access_modes(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let has = volume.spec.as_ref().and_then(|spec| spec.access_modes.as_deref());
    let wanted = claim.spec.as_ref().and_then(|spec| spec.access_modes.as_deref());
    let has = has.unwrap_or_default();
    wanted.unwrap_or_default().iter().all(|mode| has.contains(mode))
}

/// Whether the volume is bound to, or reserved for, this PVC.
pub fn is_bound_or_reserved_for(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let holder = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    holder.is_some_and(|holder| {
        let same = |field: &Option<String>, value: &str| field.as_deref().unwrap_or_default() == value;
        let of_uid = holder
            .uid
            .as_deref()
            .is_none_or(|uid| uid.is_empty() || uid == claim.uid());
        same(&holder.name, claim.name()) && same(&holder.namespace, claim.namespace()) && of_uid
    })
}

/// Whether the volume's node affinity allows a node. A volume without one is accessible everywhere.
pub fn is_accessible_from(volume: &PersistentVolume, node: NodeLabelsRef<'_>) -> bool {
    let affinity = volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref());
    let required = affinity.and_then(|affinity| affinity.required.as_ref());
    required.is_none_or(|required| any_matches(&required.node_selector_terms, node))
}

/// The volume for an unbound PVC: one reserved for it, or else the smallest available one that fits. With `node`, only
/// volumes accessible from it. `taken` reports volumes about to be bound to other PVCs.
pub fn find_best_match<'a>(
    claim: &PersistentVolumeClaim,
    volumes: impl IntoIterator<Item = &'a Arc<PersistentVolume>>,
    node: Option<NodeLabelsRef<'_>>,
    taken: impl Fn(&str) -> bool,
) -> Option<&'a Arc<PersistentVolume>> {
    let selector = claim.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    // An invalid selector, which validation rejects anyway, selects nothing.
    let selector =
        selector.map(|selector| Selector::from_label_selector(selector).unwrap_or_else(|_| Selector::nothing()));
    let mut smallest: Option<&Arc<PersistentVolume>> = None;
    for volume in volumes {
        let reaches = node.is_none_or(|node| is_accessible_from(volume, node));
        if is_bound_or_reserved_for(volume, claim) {
            let fits = !volume.is_deleting()
                && capacity_bytes(volume) >= requested_bytes(claim)
                && !mode_differs(volume, claim);
            if fits {
                return Some(volume).filter(|_| reaches);
            }
            continue;
        }
        let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
        let is_free = volume.spec.as_ref().is_some_and(|spec| spec.claim_ref.is_none()) && !taken(volume.name());
        if phase == Some("Available")
            && is_free
            && reaches
            && selector
                .as_ref()
                .is_none_or(|selector| selector.matches(volume.labels()))
            && mismatch(volume, claim).is_none()
            && smallest.is_none_or(|smallest| capacity_bytes(volume) < capacity_bytes(smallest))
        {
            smallest = Some(volume);
        }
    }
    smallest
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use api::core::v1::{
        NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, ObjectReference, PersistentVolumeClaimSpec,
        PersistentVolumeSpec, PersistentVolumeStatus, VolumeNodeAffinity, VolumeResourceRequirements,
    };
    use api::meta;

    use super::*;

    fn amount(text: &str) -> Option<BTreeMap<String, meta::Quantity>> {
        Some([(STORAGE.to_owned(), meta::Quantity(text.to_owned()))].into())
    }

    fn claim(class: &str, size: &str) -> PersistentVolumeClaim {
        let mut claim = PersistentVolumeClaim::default();
        claim.metadata.name = Some("data".into());
        claim.metadata.namespace = Some("team".into());
        claim.metadata.uid = Some("claim-uid".into());
        claim.spec = Some(PersistentVolumeClaimSpec {
            storage_class_name: Some(class.into()),
            access_modes: Some(vec!["ReadWriteOnce".into()]),
            resources: Some(VolumeResourceRequirements {
                requests: amount(size),
                ..Default::default()
            }),
            ..Default::default()
        });
        claim
    }

    fn volume(name: &str, class: &str, size: &str) -> PersistentVolume {
        let mut volume = PersistentVolume::default();
        volume.metadata.name = Some(name.into());
        volume.spec = Some(PersistentVolumeSpec {
            storage_class_name: Some(class.into()),
            access_modes: Some(vec!["ReadWriteOnce".into(), "ReadOnlyMany".into()]),
            capacity: amount(size),
            ..Default::default()
        });
        volume.status = Some(PersistentVolumeStatus {
            phase: Some("Available".into()),
            ..Default::default()
        });
        volume
    }

    fn chosen(
        claim: &PersistentVolumeClaim,
        volumes: Vec<PersistentVolume>,
        node: Option<NodeLabelsRef<'_>>,
    ) -> Option<String> {
        let volumes: Vec<_> = volumes.into_iter().map(Arc::new).collect();
        find_best_match(claim, &volumes, node, |name| name == "taken").map(|volume| volume.name().to_owned())
    }

    #[test]
    fn smallest_fitting_volume_is_chosen() {
        let all = vec![
            volume("large", "fast", "10Gi"),
            volume("small", "fast", "1Gi"),
            volume("right", "fast", "5Gi"),
            volume("slow", "slow", "5Gi"),
            volume("taken", "fast", "4Gi"),
        ];
        assert_eq!(
            chosen(&claim("fast", "3Gi"), all.clone(), None).as_deref(),
            Some("right")
        );
        assert_eq!(chosen(&claim("fast", "11Gi"), all.clone(), None), None);
        assert_eq!(chosen(&claim("", "1Gi"), all, None), None);
    }

    #[test]
    fn reserved_volume_takes_precedence() {
        let mut kept = volume("kept", "fast", "20Gi");
        let holder = |name: &str, uid: &str| {
            Some(ObjectReference {
                name: Some(name.into()),
                namespace: Some("team".into()),
                uid: Some(uid.into()),
                ..Default::default()
            })
        };
        for (reference, expected) in [
            (holder("data", ""), "kept"),
            (holder("data", "claim-uid"), "kept"),
            (holder("data", "another"), "free"),
            (holder("other", ""), "free"),
        ] {
            kept.spec.as_mut().unwrap().claim_ref = reference;
            let volumes = vec![volume("free", "fast", "5Gi"), kept.clone()];
            assert_eq!(chosen(&claim("fast", "3Gi"), volumes, None).as_deref(), Some(expected));
        }
    }

    #[test]
    fn node_local_volume_is_not_chosen_for_another_node() {
        let mut local = volume("local", "fast", "5Gi");
        let here = NodeSelectorRequirement {
            key: "kubernetes.io/hostname".into(),
            operator: "In".into(),
            values: Some(vec!["n1".into()]),
        };
        local.spec.as_mut().unwrap().node_affinity = Some(VolumeNodeAffinity {
            required: Some(NodeSelector {
                node_selector_terms: vec![NodeSelectorTerm {
                    match_expressions: Some(vec![here]),
                    ..Default::default()
                }],
            }),
        });
        for (name, expected) in [("n1", Some("local")), ("n2", None)] {
            let labels = [("kubernetes.io/hostname".to_owned(), name.to_owned())].into();
            let site = NodeLabelsRef { name, labels: &labels };
            assert_eq!(
                chosen(&claim("fast", "3Gi"), vec![local.clone()], Some(site)).as_deref(),
                expected
            );
        }
    }

    #[test]
    fn mismatch_names_the_reason() {
        let mut block = volume("v", "fast", "5Gi");
        block.spec.as_mut().unwrap().volume_mode = Some("Block".into());
        let mut shared = claim("fast", "3Gi");
        shared.spec.as_mut().unwrap().access_modes = Some(vec!["ReadWriteMany".into()]);
        for (volume, claim, expected) in [
            (volume("v", "fast", "5Gi"), claim("fast", "3Gi"), None),
            (
                volume("v", "fast", "1Gi"),
                claim("fast", "3Gi"),
                Some("requested PV is too small"),
            ),
            (
                volume("v", "", "5Gi"),
                claim("fast", "3Gi"),
                Some("storageClassName does not match"),
            ),
            (block, claim("fast", "3Gi"), Some("incompatible volumeMode")),
            (volume("v", "fast", "5Gi"), shared, Some("incompatible accessMode")),
        ] {
            assert_eq!(mismatch(&volume, &claim).as_deref(), expected);
        }
    }
}
