//! Chooses the node that a volume is restored on.

use std::cell::RefCell;
use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use keelson_host::cluster::api::ApiClient;
use keelson_host::cluster::workloads::has_condition;
use local_volumes::{NODE_LABEL, VOLUMES_DIRECTORY};
use serde_json::{Value, json};
use volume_backup::RESTORE_SUPPORT_ANNOTATION;

use crate::volume::claims::LocalVolume;

const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";

/// A directory of volumes on a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Location {
    pub node: String,
    hostname: String,
    directory: String,
}

impl Location {
    #[cfg(test)]
    pub(super) fn on(node: &str) -> Self {
        Self {
            node: node.into(),
            hostname: node.into(),
            directory: "/volumes".into(),
        }
    }

    /// The fields of a PersistentVolume that put it here, as a merge patch.
    pub(super) fn patch_for(&self, volume: &str) -> Value {
        let on_host = json!({"key": HOSTNAME_LABEL, "operator": "In", "values": [self.hostname]});
        json!({
            "metadata": {"labels": {NODE_LABEL: self.node}},
            "spec": {
                "local": {"path": format!("{}/{volume}", self.directory)},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_host]}]}},
            },
        })
    }
}

pub(super) struct Placement {
    nodes: BTreeMap<String, Value>,
    volume_counts: RefCell<BTreeMap<String, usize>>,
    /// All volumes of a lost node go to the same node, because a pod may use several of them.
    successors: RefCell<BTreeMap<String, String>>,
}

impl Placement {
    pub(super) async fn read(api: &ApiClient, volumes: &[LocalVolume]) -> Result<Self> {
        let nodes = api.list("/api/v1/nodes", "").await?;
        Ok(Self::new(nodes, volumes.iter().map(|volume| volume.node.as_str())))
    }

    fn new<'a>(nodes: Vec<Value>, nodes_of_volumes: impl Iterator<Item = &'a str>) -> Self {
        let mut volume_counts = BTreeMap::new();
        for node in nodes_of_volumes {
            *volume_counts.entry(node.to_owned()).or_default() += 1;
        }
        let named = |node: Value| (node["metadata"]["name"].as_str().unwrap_or_default().to_owned(), node);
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
        self.nodes.get(node).is_some_and(|node| has_condition(node, "Ready"))
    }

    /// `current` is the node that has, or had, the volume.
    pub(super) fn choose(&self, wanted: Option<&str>, current: Option<&str>, class: &Value) -> Result<Location> {
        if let Some(node) = wanted.or(current.filter(|node| self.is_ready(node))) {
            return self.location_on(node, class);
        }
        let lost = current.unwrap_or_default();
        let successor = self.successors.borrow().get(lost).cloned();
        let node = successor
            .or_else(|| self.emptiest(class))
            .context("no node is Ready, untainted and able to restore volumes; add one, or name one with --to")?;
        *self.volume_counts.borrow_mut().entry(node.clone()).or_default() += 1;
        self.successors.borrow_mut().insert(lost.to_owned(), node.clone());
        self.location_on(&node, class)
    }

    fn emptiest(&self, class: &Value) -> Option<String> {
        let is_candidate = |(name, node): &(&String, &Value)| {
            let mut taints = node["spec"]["taints"].as_array().into_iter().flatten();
            node["spec"]["unschedulable"] != true
                && taints.all(|taint| taint["effect"] == "PreferNoSchedule")
                && is_in_topology(node, class)
                && self.location_on(name, class).is_ok()
        };
        let counts = self.volume_counts.borrow();
        let candidates = self.nodes.iter().filter(is_candidate).map(|(name, _)| name);
        candidates.min_by_key(|name| counts.get(*name).copied()).cloned()
    }

    fn location_on(&self, name: &str, class: &Value) -> Result<Location> {
        let node = self
            .nodes
            .get(name)
            .with_context(|| format!("the node {name} does not exist"))?;
        ensure!(has_condition(node, "Ready"), "the node {name} is not Ready");
        let metadata = &node["metadata"];
        let supported = metadata["annotations"][RESTORE_SUPPORT_ANNOTATION].as_str();
        ensure!(
            supported.is_some(),
            "the kubelet of {name} cannot restore volumes; upgrade it"
        );
        let of_node = metadata["annotations"][VOLUMES_DIRECTORY].as_str().unwrap_or_default();
        let directory = local_volumes::volumes_directory(class["parameters"]["path"].as_str(), of_node, name);
        let directory = directory.map_err(anyhow::Error::msg)?;
        Ok(Location {
            node: name.to_owned(),
            hostname: metadata["labels"][HOSTNAME_LABEL].as_str().unwrap_or(name).to_owned(),
            directory: directory.to_owned(),
        })
    }
}

fn is_in_topology(node: &Value, class: &Value) -> bool {
    let items = |list: &Value| list.as_array().cloned().unwrap_or_default();
    let matches = |term: &Value| {
        let label = &node["metadata"]["labels"][term["key"].as_str().unwrap_or_default()];
        items(&term["values"]).contains(label)
    };
    let topologies = items(&class["allowedTopologies"]);
    topologies.is_empty()
        || topologies
            .iter()
            .any(|topology| items(&topology["matchLabelExpressions"]).iter().all(matches))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, patch: Value) -> Value {
        let mut node = json!({
            "metadata": {"name": name, "labels": {"rack": name}, "annotations": {
                RESTORE_SUPPORT_ANNOTATION: "true",
                VOLUMES_DIRECTORY: "/volumes",
            }},
            "status": {"conditions": [{"type": "Ready", "status": "True"}]},
        });
        api::patch::merge_patch(&mut node, &patch);
        node
    }

    fn placement() -> Placement {
        let nodes = vec![
            node("a-down", json!({"status": null})),
            node("b-cordoned", json!({"spec": {"unschedulable": true}})),
            node("c-tainted", json!({"spec": {"taints": [{"effect": "NoSchedule"}]}})),
            node(
                "d-old",
                json!({"metadata": {"annotations": {RESTORE_SUPPORT_ANNOTATION: null}}}),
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
        for (wanted, current, class, expected) in [
            (None, "b-cordoned", &Value::Null, "b-cordoned"),
            (None, "a-down", &Value::Null, "f-free"),
            (None, "deleted", &in_rack, "e-busy"),
            (Some("c-tainted"), "e-busy", &Value::Null, "c-tainted"),
            (Some("a-down"), "e-busy", &Value::Null, "the node a-down is not Ready"),
            (Some("x"), "e-busy", &Value::Null, "the node x does not exist"),
            (
                None,
                "d-old",
                &Value::Null,
                "the kubelet of d-old cannot restore volumes; upgrade it",
            ),
        ] {
            let chosen = placement().choose(wanted, Some(current), class);
            assert_eq!(
                chosen.map_or_else(|error| error.to_string(), |location| location.node),
                expected
            );
        }
    }

    #[test]
    fn volumes_of_one_lost_node_stay_together() {
        let placement = placement();
        let chosen = ["x", "x", "x", "y"].map(|lost| placement.choose(None, Some(lost), &Value::Null).unwrap().node);
        assert_eq!(chosen, ["f-free", "f-free", "f-free", "e-busy"]);
    }

    #[test]
    fn node_with_a_malformed_directory_is_not_chosen() {
        let forged = json!({"metadata": {"annotations": {VOLUMES_DIRECTORY: "/v\nforged"}}});
        let placement = Placement::new(vec![node("a", forged), node("b", json!({}))], std::iter::empty());
        assert_eq!(placement.choose(None, None, &Value::Null).unwrap().node, "b");
        let error = placement.choose(Some("a"), None, &Value::Null).unwrap_err();
        assert!(error.to_string().contains(VOLUMES_DIRECTORY), "{error}");
    }
}
