//! Chooses the node that a volume is restored on.

use std::cell::RefCell;
use std::collections::BTreeMap;

use anyhow::{Context, Result};
use api::Object as _;
use api::core::v1::{Node, TopologySelectorLabelRequirement, TopologySelectorTerm};
use api::storage::v1::StorageClass;
use keelson_host::backups::claims::LocalVolume;
use keelson_host::cluster::api::ApiClient;
use volume_planning::restore::{directory_on, is_ready};

pub(super) struct Placement {
    nodes: BTreeMap<String, Node>,
    volume_counts: RefCell<BTreeMap<String, usize>>,
    /// All volumes of a lost node go to the same node, because a pod may use several of them.
    successors: RefCell<BTreeMap<String, String>>,
}

impl Placement {
    pub(super) async fn read(api: &ApiClient, volumes: &[LocalVolume]) -> Result<Self> {
        let nodes = api.list_objects("/api/v1/nodes").await?;
        Ok(Self::new(nodes, volumes.iter().map(|volume| volume.node.as_str())))
    }

    fn new<'a>(nodes: Vec<Node>, nodes_of_volumes: impl Iterator<Item = &'a str>) -> Self {
        let mut volume_counts = BTreeMap::new();
        for node in nodes_of_volumes {
            *volume_counts.entry(node.to_owned()).or_default() += 1;
        }
        let named = |node: Node| (node.name().to_owned(), node);
        Self {
            nodes: nodes.into_iter().map(named).collect(),
            volume_counts: volume_counts.into(),
            successors: RefCell::default(),
        }
    }

    pub(super) fn exists(&self, node: &str) -> bool {
        self.nodes.contains_key(node)
    }

    pub(super) fn is_ready(&self, node: &str) -> bool {
        self.nodes.get(node).is_some_and(is_ready)
    }

    /// `current` is the node that has, or had, the volume.
    pub(super) fn choose(
        &self,
        wanted: Option<&str>,
        current: Option<&str>,
        class: Option<&StorageClass>,
    ) -> Result<String> {
        if let Some(node) = wanted.or(current.filter(|node| self.is_ready(node))) {
            return self.checked(node, class);
        }
        let lost = current.unwrap_or_default();
        let successor = self.successors.borrow().get(lost).cloned();
        let node = successor
            .or_else(|| self.emptiest(class))
            .context("no node is Ready, untainted and able to restore volumes; add one, or name one with --to")?;
        *self.volume_counts.borrow_mut().entry(node.clone()).or_default() += 1;
        self.successors.borrow_mut().insert(lost.to_owned(), node.clone());
        self.checked(&node, class)
    }

    fn emptiest(&self, class: Option<&StorageClass>) -> Option<String> {
        let is_candidate = |node: &&Node| {
            let spec = node.spec.clone().unwrap_or_default();
            spec.unschedulable != Some(true)
                && spec
                    .taints
                    .iter()
                    .flatten()
                    .all(|taint| taint.effect == "PreferNoSchedule")
                && class.is_none_or(|class| is_in_topology(node, class))
                && directory_on(node, class).is_ok()
        };
        let counts = self.volume_counts.borrow();
        let candidates = self.nodes.values().filter(is_candidate).map(Node::name);
        candidates
            .min_by_key(|name| counts.get(*name).copied())
            .map(String::from)
    }

    fn checked(&self, name: &str, class: Option<&StorageClass>) -> Result<String> {
        let node = self.nodes.get(name);
        directory_on(node.with_context(|| format!("the node {name} does not exist"))?, class)?;
        Ok(name.to_owned())
    }
}

fn is_in_topology(node: &Node, class: &StorageClass) -> bool {
    let is_met = |requirement: &TopologySelectorLabelRequirement| {
        let label = node.labels().get(&requirement.key);
        label.is_some_and(|label| requirement.values.contains(label))
    };
    let matches = |term: &TopologySelectorTerm| term.match_label_expressions.iter().flatten().all(is_met);
    let topologies = class.allowed_topologies.as_deref().unwrap_or_default();
    topologies.is_empty() || topologies.iter().any(matches)
}

#[cfg(test)]
mod tests {
    use keelson_api::names::RESTORES_VOLUMES_ANNOTATION;
    use local_volumes::VOLUMES_DIRECTORY;
    use serde_json::{Value, json};

    use super::*;

    fn node(name: &str, patch: Value) -> Node {
        let mut node = json!({
            "metadata": {"name": name, "labels": {"rack": name}, "annotations": {
                RESTORES_VOLUMES_ANNOTATION: "true",
                VOLUMES_DIRECTORY: "/volumes",
            }},
            "status": {"conditions": [{"type": "Ready", "status": "True"}]},
        });
        api::patch::merge_patch(&mut node, &patch);
        Node::from_value(node).unwrap()
    }

    fn placement() -> Placement {
        let nodes = vec![
            node("a-down", json!({"status": null})),
            node("b-cordoned", json!({"spec": {"unschedulable": true}})),
            node("c-tainted", json!({"spec": {"taints": [{"effect": "NoSchedule"}]}})),
            node(
                "d-old",
                json!({"metadata": {"annotations": {RESTORES_VOLUMES_ANNOTATION: null}}}),
            ),
            node("e-busy", json!({})),
            node("f-free", json!({})),
        ];
        Placement::new(nodes, ["e-busy"].into_iter())
    }

    #[test]
    fn volume_stays_on_a_ready_node_or_goes_to_the_emptiest() {
        let in_rack =
            json!({"allowedTopologies": [{"matchLabelExpressions": [{"key": "rack", "values": ["e-busy"]}]}]});
        let in_rack = StorageClass::from_value(in_rack).unwrap();
        for (wanted, current, class, expected) in [
            (None, "b-cordoned", None, "b-cordoned"),
            (None, "a-down", None, "f-free"),
            (None, "deleted", Some(&in_rack), "e-busy"),
            (Some("c-tainted"), "e-busy", None, "c-tainted"),
            (Some("a-down"), "e-busy", None, "the node a-down is not Ready"),
            (Some("x"), "e-busy", None, "the node x does not exist"),
            (
                None,
                "d-old",
                None,
                "the kubelet of d-old cannot restore volumes; upgrade it",
            ),
        ] {
            let chosen = placement().choose(wanted, Some(current), class);
            assert_eq!(chosen.unwrap_or_else(|error| error.to_string()), expected);
        }
    }

    #[test]
    fn volumes_of_one_lost_node_stay_together() {
        let placement = placement();
        let chosen = ["x", "x", "x", "y"].map(|lost| placement.choose(None, Some(lost), None).unwrap());
        assert_eq!(chosen, ["f-free", "f-free", "f-free", "e-busy"]);
    }

    #[test]
    fn node_with_a_malformed_directory_is_not_chosen() {
        let forged = json!({"metadata": {"annotations": {VOLUMES_DIRECTORY: "/v\nforged"}}});
        let placement = Placement::new(vec![node("a", forged), node("b", json!({}))], std::iter::empty());
        assert_eq!(placement.choose(None, None, None).unwrap(), "b");
        let error = placement.choose(Some("a"), None, None).unwrap_err();
        assert!(error.to_string().contains(VOLUMES_DIRECTORY), "{error}");
    }
}
