//! Node selectors and node affinity.

use api::core::v1::{NodeSelectorTerm, PodSpec, PreferredSchedulingTerm};
use placement_rules::node::{RequiredNodeAffinity, any_matches, matches};
use placement_rules::unschedulable;

use crate::cluster::ClusterCache;
use crate::counts::label_hash;
use crate::framework::{
    ClusterEvent, ClusterEventKind, CycleContext, Filter, FilterVerdict, NodeCheck, NodeScore, Reason, Scorer,
    normalize_to_highest,
};
use crate::node::NodeInfo;
use crate::pod::PodInfo;

const NOT_ENFORCED: &str = "node(s) didn't match scheduler-enforced node affinity";

#[derive(Debug, Default)]
pub struct NodeAffinity {
    /// Preferred terms that the profile adds to every pod.
    pub added: Vec<PreferredSchedulingTerm>,
}

/// The profile's required `addedAffinity`, applied to every pod.
#[derive(Debug)]
pub struct EnforcedAffinity(pub Vec<NodeSelectorTerm>);

struct EnforcedAffinityCheck<'a>(&'a [NodeSelectorTerm]);

impl Filter for EnforcedAffinity {
    fn name(&self) -> &'static str {
        "NodeAffinity"
    }

    fn prepare<'a>(&'a self, _: CycleContext<'a>) -> Option<Box<dyn NodeCheck + 'a>> {
        Some(Box::new(EnforcedAffinityCheck(&self.0)))
    }

    fn remedy(&self) -> &'static str {
        "Label a node to match the scheduler profile's addedAffinity, or use another scheduler."
    }

    fn retry_after(&self) -> &'static [ClusterEventKind] {
        &[ClusterEventKind::Node]
    }

    fn should_requeue(&self, _: &PodInfo, change: &ClusterEvent<'_>, _: &ClusterCache) -> bool {
        change.makes_node_feasible(&EnforcedAffinityCheck(&self.0))
    }
}

impl NodeCheck for EnforcedAffinityCheck<'_> {
    fn check(&self, node: &NodeInfo) -> FilterVerdict {
        match any_matches(self.0, node.site()) {
            true => FilterVerdict::Fits,
            false => FilterVerdict::Unresolvable(NOT_ENFORCED.into()),
        }
    }
}

impl Filter for NodeAffinity {
    fn name(&self) -> &'static str {
        "NodeAffinity"
    }

    fn prepare<'a>(&'a self, cycle: CycleContext<'a>) -> Option<Box<dyn NodeCheck + 'a>> {
        RequiredNodeAffinity::from_pod_spec(cycle.pod.spec()).map(|wanted| Box::new(wanted) as Box<dyn NodeCheck>)
    }

    fn candidate_nodes<'a>(&self, cycle: CycleContext<'a>) -> Option<(Vec<&'a NodeInfo>, Reason)> {
        let spec = cycle.pod.spec();
        let nodes = match named_nodes(required_terms(spec)) {
            Some(names) => names.iter().filter_map(|name| cycle.cluster.node(name)).collect(),
            None => cycle.cluster.nodes_with_labels(&wanted_labels(spec))?,
        };
        Some((nodes, unschedulable::NODE_AFFINITY.into()))
    }

    fn remedy(&self) -> &'static str {
        "Label a node to match, or relax the pod's node selector or affinity."
    }

    fn retry_after(&self) -> &'static [ClusterEventKind] {
        &[ClusterEventKind::Node]
    }

    fn should_requeue(&self, pod: &PodInfo, change: &ClusterEvent<'_>, _: &ClusterCache) -> bool {
        RequiredNodeAffinity::from_pod_spec(pod.spec()).is_none_or(|wanted| change.makes_node_feasible(&wanted))
    }
}

fn required_terms(spec: &PodSpec) -> &[NodeSelectorTerm] {
    let affinity = spec
        .affinity
        .as_ref()
        .and_then(|affinity| affinity.node_affinity.as_ref());
    let required = affinity.and_then(|it| it.required_during_scheduling_ignored_during_execution.as_ref());
    required.map_or(&[], |required| &required.node_selector_terms)
}

/// For each required label, the hashes of its accepted values.
fn wanted_labels(spec: &PodSpec) -> Vec<Vec<u64>> {
    let selector = spec.node_selector.iter().flatten();
    let mut wanted: Vec<_> = selector.map(|(key, value)| vec![label_hash(key, value)]).collect();
    // Terms are ORed, so with several none is mandatory.
    if let [term] = required_terms(spec) {
        let listed = term.match_expressions.iter().flatten().filter(|it| it.operator == "In");
        wanted.extend(listed.map(|it| {
            it.values
                .iter()
                .flatten()
                .map(|value| label_hash(&it.key, value))
                .collect()
        }));
    }
    wanted
}

/// The nodes named by the terms, if every term names some. DaemonSet pods name exactly one.
fn named_nodes(terms: &[NodeSelectorTerm]) -> Option<Vec<&str>> {
    let mut names = Vec::new();
    for term in terms {
        let mut fields = term.match_fields.iter().flatten();
        let by_name = fields.find(|field| field.key == "metadata.name" && field.operator == "In")?;
        names.extend(by_name.values.iter().flatten().map(String::as_str));
    }
    names.sort_unstable();
    names.dedup();
    (!terms.is_empty()).then_some(names)
}

impl NodeCheck for RequiredNodeAffinity<'_> {
    fn check(&self, node: &NodeInfo) -> FilterVerdict {
        match self.accepts(node.site()) {
            true => FilterVerdict::Fits,
            false => FilterVerdict::Unresolvable(unschedulable::NODE_AFFINITY.into()),
        }
    }
}

struct NodeAffinityScore<'a> {
    /// The pod's own terms.
    own: &'a [PreferredSchedulingTerm],
    added: &'a [PreferredSchedulingTerm],
}

impl Scorer for NodeAffinity {
    fn name(&self) -> &'static str {
        "NodeAffinity"
    }

    fn prepare<'a>(&'a self, cycle: CycleContext<'a>, _: &[&'a NodeInfo]) -> Option<Box<dyn NodeScore + 'a>> {
        let affinity = cycle.pod.spec().affinity.as_ref();
        let affinity = affinity.and_then(|affinity| affinity.node_affinity.as_ref());
        let own = affinity.and_then(|it| it.preferred_during_scheduling_ignored_during_execution.as_deref());
        let preferred = NodeAffinityScore {
            own: own.unwrap_or_default(),
            added: &self.added,
        };
        let any = !preferred.own.is_empty() || !preferred.added.is_empty();
        any.then(|| Box::new(preferred) as Box<dyn NodeScore>)
    }
}

impl NodeScore for NodeAffinityScore<'_> {
    fn score(&self, node: &NodeInfo) -> i64 {
        let terms = self.own.iter().chain(self.added);
        let wanted = terms.filter(|term| matches(&term.preference, node.site()));
        wanted.map(|term| i64::from(term.weight)).sum()
    }

    fn normalize(&self, scores: &mut [i64]) {
        normalize_to_highest(scores, false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{node, pod};

    #[test]
    fn a_node_selector_needs_every_label() {
        let pod = pod("web").node_selector("disk", "ssd").info();
        let wanted = RequiredNodeAffinity::from_pod_spec(pod.spec()).unwrap();
        let verdict = |value: &str| wanted.check(&node("a").label("disk", value).info());
        assert_eq!(verdict("ssd"), FilterVerdict::Fits);
        assert!(matches!(verdict("hdd"), FilterVerdict::Unresolvable(_)));
    }
    #[test]
    fn only_named_nodes_are_evaluated() {
        let by_name = |names: &[&str]| NodeSelectorTerm {
            match_fields: Some(vec![api::core::v1::NodeSelectorRequirement {
                key: "metadata.name".into(),
                operator: "In".into(),
                values: Some(names.iter().map(ToString::to_string).collect()),
            }]),
            ..NodeSelectorTerm::default()
        };
        let any = NodeSelectorTerm::default();
        for (terms, expected) in [
            (vec![], None),
            (vec![by_name(&["a"])], Some(vec!["a"])),
            (vec![by_name(&["b", "a"]), by_name(&["a"])], Some(vec!["a", "b"])),
            (vec![by_name(&["a"]), any], None),
        ] {
            assert_eq!(named_nodes(&terms), expected);
        }
    }
}
