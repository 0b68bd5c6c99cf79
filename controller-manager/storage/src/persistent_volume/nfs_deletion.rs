//! Chooses the node that deletes a released volume of the built-in NFS provisioner.
//!
//! Nodes take turns, so that one that is dead, lacks mount.nfs or cannot reach the server only delays the deletion. The
//! turn follows from the time since the release, so the label is the only state.

use std::sync::Arc;
use std::time::Duration;

use api::Object;
use api::core::v1::{Node, PersistentVolume};
use jiff::Timestamp;
use keelson_api::names::{NFS_PROVISIONER, VOLUME_NODE_LABEL};

use super::{PROVISIONED_BY, nfs_provisioner};
use kube_controller_manager_shared::nodes;

const TURN: Duration = Duration::from_secs(300);
/// How soon a node that is no longer ready is replaced.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(15);

pub(super) fn is_nfs_directory(volume: &PersistentVolume) -> bool {
    let provisioner = volume.annotations().get(PROVISIONED_BY);
    provisioner.is_some_and(|provisioner| provisioner == NFS_PROVISIONER)
}

pub(super) fn is_due(volume: &PersistentVolume) -> bool {
    let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
    phase == Some("Released") && super::volume::policy(volume) == "Delete"
}

/// `None` if no node can do it.
pub(super) fn choose_node<'a>(volume: &PersistentVolume, nodes: &'a [Arc<Node>], now: Timestamp) -> Option<&'a str> {
    let is_candidate = |node: &Node| {
        nodes::is_ready(node)
            && nfs_provisioner::is_supported_by(node)
            && node.name().len() <= 63
            && placement_rules::volume::is_accessible_from(volume, node.into())
    };
    let mut candidates: Vec<&str> = nodes
        .iter()
        .filter(|node| is_candidate(node))
        .map(|node| node.name())
        .collect();
    candidates.sort_unstable();

    let status = volume.status.as_ref();
    let released = status.and_then(|status| status.last_phase_transition_time.as_ref());
    let released = released.map_or(Timestamp::UNIX_EPOCH, |time| time.0);
    let seconds = u64::try_from(now.duration_since(released).as_secs()).unwrap_or(0);
    let turn = seconds / TURN.as_secs();
    // Spreads the volumes of a deleted namespace over the nodes.
    let offset: u64 = volume.name().bytes().map(u64::from).sum();
    let index = (offset + turn).checked_rem(candidates.len() as u64)?;
    Some(candidates[index as usize])
}

/// The volume with its label set to `node`, or `None` if it has that value.
pub(super) fn assigned_to(volume: &PersistentVolume, node: Option<&str>) -> Option<PersistentVolume> {
    if volume.labels().get(VOLUME_NODE_LABEL).map(String::as_str) == node {
        return None;
    }
    let mut assigned = volume.clone();
    let labels = assigned.metadata.labels.get_or_insert_default();
    match node {
        Some(node) => labels.insert(VOLUME_NODE_LABEL.to_owned(), node.to_owned()),
        None => labels.remove(VOLUME_NODE_LABEL),
    };
    Some(assigned)
}

#[cfg(test)]
mod tests {
    use keelson_api::names::PROVISIONS_NFS_ANNOTATION;
    use serde_json::json;

    use super::*;

    fn volume(phase: &str, policy: &str) -> PersistentVolume {
        let in_rack = json!({"matchExpressions": [{"key": "rack", "operator": "In", "values": ["a"]}]});
        PersistentVolume::from_value(json!({
            "metadata": {"name": "pvc-1"},
            "spec": {
                "persistentVolumeReclaimPolicy": policy,
                "nodeAffinity": {"required": {"nodeSelectorTerms": [in_rack]}},
            },
            "status": {"phase": phase, "lastPhaseTransitionTime": "1970-01-01T00:01:00Z"},
        }))
        .unwrap()
    }

    fn node(name: &str, ready: &str, annotation: &str, rack: &str) -> Arc<Node> {
        let node = json!({
            "metadata": {"name": name, "annotations": {annotation: "true"}, "labels": {"rack": rack}},
            "status": {"conditions": [{"type": "Ready", "status": ready}]},
        });
        Arc::new(Node::from_value(node).unwrap())
    }

    #[test]
    fn only_a_released_volume_with_the_delete_policy_is_due() {
        for (phase, policy, expected) in [
            ("Released", "Delete", true),
            ("Released", "Retain", false),
            ("Bound", "Delete", false),
            ("Available", "Delete", false),
        ] {
            assert_eq!(is_due(&volume(phase, policy)), expected, "{phase} {policy}");
        }
    }

    #[test]
    fn capable_nodes_take_turns() {
        let nodes = [
            node("dead", "Unknown", PROVISIONS_NFS_ANNOTATION, "a"),
            node("old", "True", "other", "a"),
            node("elsewhere", "True", PROVISIONS_NFS_ANNOTATION, "b"),
            node("two", "True", PROVISIONS_NFS_ANNOTATION, "a"),
            node("one", "True", PROVISIONS_NFS_ANNOTATION, "a"),
        ];
        let volume = volume("Released", "Delete");
        let chosen = [0, 60, 359, 360, 660].map(|second| {
            let now = Timestamp::from_second(second).unwrap();
            choose_node(&volume, &nodes, now).unwrap()
        });
        assert_eq!(chosen, ["two", "two", "two", "one", "two"]);
        assert_eq!(choose_node(&volume, &nodes[..3], Timestamp::UNIX_EPOCH), None);
    }

    #[test]
    fn label_is_written_only_when_it_changes() {
        let unassigned = volume("Released", "Delete");
        assert_eq!(assigned_to(&unassigned, None), None);
        let assigned = assigned_to(&unassigned, Some("one")).unwrap();
        assert_eq!(assigned.labels()[VOLUME_NODE_LABEL], "one");
        assert_eq!(assigned_to(&assigned, Some("one")), None);
        assert!(assigned_to(&assigned, None).unwrap().labels().is_empty());
    }
}
