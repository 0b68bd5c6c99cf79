//! The labels, taints and kubelet settings of one node.

use std::collections::BTreeMap;

use api::core::v1::{Node, Taint};
use api::names;
use serde_json::{Map, Value, json};

use super::ClusterConfig;

const CONTROL_PLANE_TAINT: &str = "node-role.kubernetes.io/control-plane:NoSchedule";

#[derive(Debug, Default, PartialEq)]
pub struct NodeSettings {
    pub labels: BTreeMap<String, String>,
    pub taints: Vec<Taint>,
    pub kubelet: Map<String, Value>,
}

impl NodeSettings {
    /// Combines the top-level keys, each matching group and the node's host entry, in that order.
    pub fn new(config: &ClusterConfig, name: &str, control_plane: bool) -> Self {
        let mut settings = Self {
            kubelet: config.kubelet.clone(),
            ..Self::default()
        };
        if control_plane && !config.control_plane.run_workloads {
            settings.taints.extend(parse_taint(CONTROL_PLANE_TAINT));
        }
        let groups = config
            .node_groups
            .iter()
            .filter(|group| group.nodes.iter().any(|pattern| matches(pattern, name)));
        let groups = groups.map(|group| (&group.labels, &group.taints, &group.kubelet));
        let host = config
            .host(name)
            .map(|host| (&host.labels, &host.taints, &host.kubelet));
        for (labels, taints, kubelet) in groups.chain(host) {
            settings.labels.extend(labels.clone());
            settings.kubelet.extend(kubelet.clone());
            for taint in taints.iter().filter_map(|taint| parse_taint(taint)) {
                settings.taints.retain(|other| !is_same_taint(other, &taint));
                settings.taints.push(taint);
            }
        }
        settings
    }

    /// The merge patch that moves a Node from `old` to these settings, keeping other labels and taints.
    pub(crate) fn patch(&self, old: &Self, node: &Node) -> Value {
        let removed = old.labels.keys().map(|key| (key.clone(), Value::Null));
        let mut labels = Map::from_iter(removed);
        labels.extend(self.labels.iter().map(|(key, value)| (key.clone(), json!(value))));
        let is_managed = |taint: &Taint| {
            old.taints
                .iter()
                .chain(&self.taints)
                .any(|own| is_same_taint(own, taint))
        };
        let taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
        let others = taints.filter(|taint| !is_managed(taint));
        json!({
            "metadata": {"resourceVersion": node.metadata.resource_version, "labels": labels},
            "spec": {"taints": Vec::from_iter(others.chain(&self.taints))},
        })
    }
}

fn is_same_taint(a: &Taint, b: &Taint) -> bool {
    a.key == b.key && a.effect == b.effect
}

pub(crate) fn parse_taint(text: &str) -> Option<Taint> {
    let (pair, effect) = text.rsplit_once(':')?;
    let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
    let is_valid = matches!(effect, "NoSchedule" | "PreferNoSchedule" | "NoExecute")
        && names::qualified_name(key).is_empty()
        && names::label_value(value).is_empty();
    is_valid.then(|| Taint {
        key: key.to_owned(),
        value: (!value.is_empty()).then(|| value.to_owned()),
        effect: effect.to_owned(),
        time_added: None,
    })
}

fn matches(pattern: &str, name: &str) -> bool {
    let mut parts = pattern.split('*');
    let Some(rest) = name.strip_prefix(parts.next().unwrap_or_default()) else {
        return false;
    };
    let Some(last) = parts.next_back() else {
        return rest.is_empty();
    };
    let rest = parts.try_fold(rest, |rest, part| Some(rest.split_once(part)?.1));
    rest.is_some_and(|rest| rest.ends_with(last))
}
