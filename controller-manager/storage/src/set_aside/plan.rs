//! Decides which items of a node's inventory a namespace gets to see.
//!
//! The node names only a path. The owner comes from the PersistentVolume, and only if the cluster knows that the node
//! has had that volume, so a compromised node cannot offer data to other claims.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use api::core::v1::PersistentVolume;
use api::{Object as _, ObjectKey};
use client::TypedObject;
use keelson_api::names::{MOVE_ANNOTATION, RESTORE_ORIGIN_ANNOTATION};
use keelson_api::set_aside_volume::{SetAsideVolumeSpec, SetAsideVolumeStatus};
use keelson_api::volume_inventory::{SetAsideData, VolumeInventorySpec};
use keelson_api::within_int64;
use local_volumes::moves::printable;
use local_volumes::set_aside::{DataName, previous_nodes};
use sha2::{Digest as _, Sha256};

use crate::volume_backup::plan::repository_of;
use kube_controller_manager_shared::indexes::node_of;

pub(super) type SetAsideVolume = TypedObject<SetAsideVolumeSpec>;

/// On one node. It limits the objects that a compromised node can cause.
const MAX_PER_VOLUME: usize = 20;
const MAX_NAME_PREFIX: usize = 50;

pub(super) struct ObservedNode<'a> {
    pub inventory: &'a TypedObject<VolumeInventorySpec>,
    pub volume: &'a dyn Fn(&str) -> Option<Arc<PersistentVolume>>,
    pub object: &'a dyn Fn(&ObjectKey) -> Option<Arc<SetAsideVolume>>,
}

#[derive(Default)]
pub(super) struct NodePlan {
    pub objects: BTreeMap<ObjectKey, SetAsideVolumeStatus>,
    /// For the inventory's spec.
    pub delete: Vec<String>,
}

pub(super) fn plan(observed: &ObservedNode<'_>) -> NodePlan {
    let inventory = observed.inventory;
    let mut plan = NodePlan::default();
    let mut counts = HashMap::<String, usize>::new();
    for item in &inventory.status.items {
        let mut is_deleted = inventory.spec.delete.contains(&item.id);
        if let Some((key, status)) = observed.describe(item) {
            let count = counts.entry(status.volume_name.clone()).or_default();
            *count += 1;
            // A request that was made for another item, or before there was one, does not count.
            is_deleted |= (observed.object)(&key).is_some_and(|it| it.spec.delete_data && it.status == status);
            if *count <= MAX_PER_VOLUME {
                plan.objects.insert(key, status);
            }
        }
        if is_deleted {
            plan.delete.push(item.id.clone());
        }
    }
    plan
}

impl ObservedNode<'_> {
    fn describe(&self, item: &SetAsideData) -> Option<(ObjectKey, SetAsideVolumeStatus)> {
        let node = self.inventory.name();
        let name = DataName::of_path(&item.path)?;
        let volume = (self.volume)(&name.volume)?;
        // A later namespace with the same name must not get the data of a released volume.
        let is_bound = volume.status.as_ref()?.phase.as_deref() == Some("Bound");
        let claim = repository_of(&volume).filter(|_| is_bound)?;
        let on_other_node = node_of(&volume)? != node;
        let annotations = volume.annotations();
        let may_return =
            annotations.contains_key(RESTORE_ORIGIN_ANNOTATION) || annotations.contains_key(MOVE_ANNOTATION);
        if name.replaced_by.is_none() && (!on_other_node || may_return) {
            return None;
        }
        let digest = Sha256::digest(format!("{node} {}", item.id));
        let suffix: String = digest.iter().take(6).map(|byte| format!("{byte:02x}")).collect();
        let prefix = claim.claim.replace('.', "-");
        let key = ObjectKey::new(claim.namespace, format!("{prefix:.MAX_NAME_PREFIX$}-{suffix}"));
        // The object is the record after a move.
        let is_listed =
            (self.object)(&key).is_some_and(|it| it.status.node_name == node && it.status.volume_name == name.volume);
        if on_other_node && !is_listed && !previous_nodes(annotations).any(|previous| previous == node) {
            return None;
        }
        let status = SetAsideVolumeStatus {
            claim_name: claim.claim,
            volume_name: name.volume,
            node_name: node.to_owned(),
            on_other_node,
            data: Some(SetAsideData {
                path: printable(&item.path),
                size_bytes: within_int64(item.size_bytes),
                ..item.clone()
            }),
        };
        Some((key, status))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::operations::testing::{annotated, volume};

    fn inventory(node: &str, name: &str) -> TypedObject<VolumeInventorySpec> {
        let mut inventory = TypedObject::<VolumeInventorySpec>::default();
        inventory.metadata.name = Some(node.into());
        inventory.spec.delete = vec!["gone".into()];
        inventory.status.items = vec![SetAsideData {
            id: "a".into(),
            path: format!("/v/{name}"),
            ..SetAsideData::default()
        }];
        inventory
    }

    #[test]
    fn namespace_sees_only_data_on_nodes_that_had_its_volume() {
        let left = json!({"previous-nodes": "n2,n3"});
        let leaving = json!({"previous-nodes": "n2", "restore-origin": "{}"});
        for (node, name, patch, expected) in [
            ("n1", "pvc-1.replaced-a", json!({}), true),
            ("n1", "pvc-1", json!({}), false),
            ("n1", "pvc-2.replaced-a", json!({}), false),
            (
                "n1",
                "pvc-1.replaced-a",
                json!({"status": {"phase": "Released"}}),
                false,
            ),
            ("n2", "pvc-1", json!({}), false),
            ("n2", "pvc-1", annotated(&left), true),
            ("n2", "pvc-1", annotated(&leaving), false),
            ("n4", "pvc-1.replaced-a", annotated(&left), false),
        ] {
            let plan = plan(&ObservedNode {
                inventory: &inventory(node, name),
                volume: &|name| (name == "pvc-1").then(|| Arc::new(volume(&patch))),
                object: &|_| None,
            });
            assert_eq!(plan.objects.len(), usize::from(expected), "{node} {name} {patch}");
            assert!(plan.objects.keys().all(|key| key.namespace == "shop") && plan.delete.is_empty());
        }
    }

    #[test]
    fn data_is_deleted_only_through_its_own_object() {
        let inventory = inventory("n1", "pvc-1.replaced-a");
        let plan_with = |object: Option<SetAsideVolume>| {
            plan(&ObservedNode {
                inventory: &inventory,
                volume: &|_| Some(Arc::new(volume(&json!({})))),
                object: &|_| object.clone().map(Arc::new),
            })
        };
        let listed = plan_with(None).objects.into_values().next().unwrap();
        for (delete_data, status, expected) in [
            (true, listed.clone(), 1),
            (false, listed, 0),
            (true, SetAsideVolumeStatus::default(), 0),
        ] {
            let object = SetAsideVolume {
                spec: SetAsideVolumeSpec { delete_data },
                status,
                ..SetAsideVolume::default()
            };
            assert_eq!(plan_with(Some(object)).delete.len(), expected);
        }
    }
}
