//! Compares the incremental counts with a naive reference implementation, on random pods, nodes and changes.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::Object;
use api::core::v1::{
    Affinity, Node, Pod, PodAffinity, PodAffinityTerm, PodAntiAffinity, TopologySpreadConstraint,
    WeightedPodAffinityTerm,
};
use api::labels::Selector;
use api::meta::LabelSelector;
use placement_rules::node::{RequiredNodeAffinity, tolerates};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

use crate::cluster::ClusterCache;
use crate::framework::{CycleContext, Filter, FilterVerdict, Scorer};
use crate::node::NodeInfo;
use crate::plugins::{InterPodAffinity, TopologySpread};
use crate::pod::PodInfo;
use crate::testing::{PodBuilder, node, pod};

const KEYS: [&str; 3] = ["zone", "rack", "kubernetes.io/hostname"];

#[derive(Default)]
struct ReferenceModel {
    nodes: BTreeMap<String, Arc<Node>>,
    /// Each pod with the name of its node.
    pods: BTreeMap<String, (Pod, String)>,
    namespaces: BTreeMap<String, BTreeMap<String, String>>,
}

impl ReferenceModel {
    fn placed(&self) -> impl Iterator<Item = (&Pod, &Node)> {
        let nodes = &self.nodes;
        self.pods
            .values()
            .filter_map(|(pod, on)| Some((pod, &**nodes.get(on)?)))
    }

    fn term_matches(&self, term: &PodAffinityTerm, owner: &Pod, other: &Pod) -> bool {
        let named = term.namespaces.iter().flatten().any(|name| name == other.namespace());
        let labels = self.namespaces.get(other.namespace()).cloned().unwrap_or_default();
        let labelled = term
            .namespace_selector
            .as_ref()
            .is_some_and(|it| selects(Some(it), &labels));
        let own =
            term.namespaces.is_none() && term.namespace_selector.is_none() && owner.namespace() == other.namespace();
        (named || labelled || own) && selects(term.label_selector.as_ref(), other.labels())
    }

    fn affinity_fits(&self, wanted: &Pod, on: &Node) -> bool {
        let together = |host: &Node, key: &str| {
            let value = on.labels().get(key);
            value.is_some() && host.labels().get(key) == value
        };
        let (near, away) = required(wanted);
        let required_pods = || {
            self.placed()
                .filter(|(other, _)| near.iter().all(|term| self.term_matches(term, wanted, other)))
        };
        let is_first = required_pods()
            .all(|(_, host)| near.iter().all(|term| !host.labels().contains_key(&term.topology_key)))
            && near.iter().all(|term| self.term_matches(term, wanted, wanted));
        let has_company = near.iter().all(|term| match is_first {
            true => on.labels().contains_key(&term.topology_key),
            false => required_pods().any(|(_, host)| together(host, &term.topology_key)),
        });
        let is_bothered = self.placed().any(|(other, host)| {
            let by_us = away
                .iter()
                .any(|term| self.term_matches(term, wanted, other) && together(host, &term.topology_key));
            let (_, theirs) = required(other);
            by_us
                || theirs
                    .iter()
                    .any(|term| self.term_matches(term, other, wanted) && together(host, &term.topology_key))
        });
        has_company && !is_bothered
    }

    fn affinity_score(&self, wanted: &Pod, on: &Node) -> i64 {
        let mut score = 0;
        for (other, host) in self.placed() {
            let mut rate = |term: &PodAffinityTerm, owner: &Pod, target: &Pod, weight: i64| {
                let value = on.labels().get(&term.topology_key);
                if value.is_some()
                    && host.labels().get(&term.topology_key) == value
                    && self.term_matches(term, owner, target)
                {
                    score += weight;
                }
            };
            for (term, weight) in preferred(wanted) {
                rate(&term, wanted, other, weight);
            }
            for (term, weight) in preferred(other) {
                rate(&term, other, wanted, weight);
            }
            for term in required(other).0 {
                rate(&term, other, wanted, 1);
            }
        }
        score
    }

    /// Counts the pods that match a constraint in each domain, over its eligible nodes.
    fn domains(
        &self,
        constraint: &TopologySpreadConstraint,
        all: &[&TopologySpreadConstraint],
        wanted: &Pod,
    ) -> BTreeMap<String, i64> {
        let spec = wanted.spec.as_ref().unwrap();
        let mut domains = BTreeMap::new();
        for host in self.nodes.values() {
            let accepted = constraint.node_affinity_policy.as_deref() == Some("Ignore")
                || RequiredNodeAffinity::from_pod_spec(spec).is_none_or(|it| it.accepts((&**host).into()));
            let mut taints = host.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
            let tolerations = || spec.tolerations.iter().flatten();
            let tolerated = constraint.node_taints_policy.as_deref() != Some("Honor")
                || taints.all(|taint| tolerations().any(|toleration| tolerates(toleration, taint)));
            if !accepted || !tolerated || !all.iter().all(|one| host.labels().contains_key(&one.topology_key)) {
                continue;
            }
            let on_node = self.pods.values().filter(|(_, on)| on == host.name());
            let members = on_node
                .filter(|(other, _)| is_member(constraint, wanted, other))
                .count();
            *domains
                .entry(host.labels()[&constraint.topology_key].clone())
                .or_default() += members as i64;
        }
        domains
    }

    fn spread_fits(&self, wanted: &Pod, on: &Node) -> bool {
        let hard = constraints(wanted, "DoNotSchedule");
        hard.iter().all(|constraint| {
            let Some(value) = on.labels().get(&constraint.topology_key) else {
                return false;
            };
            let domains = self.domains(constraint, &hard, wanted);
            let enough = domains.len() >= constraint.min_domains.unwrap_or(1) as usize;
            let fewest = domains.values().copied().min().filter(|_| enough).unwrap_or(0);
            let own = i64::from(selects(constraint.label_selector.as_ref(), wanted.labels()));
            domains.get(value).copied().unwrap_or(0) + own - fewest <= i64::from(constraint.max_skew)
        })
    }

    /// Score of the soft constraints for a node; `None` if it lacks a label.
    fn spread_score(&self, wanted: &Pod, on: &Node, among: &[&Node]) -> Option<i64> {
        let soft = constraints(wanted, "ScheduleAnyway");
        let has_all = |node: &Node| soft.iter().all(|one| node.labels().contains_key(&one.topology_key));
        let mut sum = 0.0;
        for constraint in soft.iter().filter(|_| has_all(on)) {
            let key = &constraint.topology_key;
            let is_host = key == "kubernetes.io/hostname";
            let rated = among.iter().filter(|node| has_all(node));
            let mut values: Vec<_> = rated
                .map(|node| if is_host { node.name() } else { &node.labels()[key] })
                .collect();
            values.sort_unstable();
            values.dedup();
            let members = if is_host {
                let on_node = self
                    .pods
                    .values()
                    .filter(|(other, host)| host == on.name() && is_member(constraint, wanted, other));
                on_node.count() as i64
            } else {
                let domains = self.domains(constraint, &soft, wanted);
                domains.get(&on.labels()[key]).copied().unwrap_or(0)
            };
            sum += members as f64 * (values.len() as f64 + 2.0).ln() + f64::from(constraint.max_skew - 1);
        }
        has_all(on).then(|| sum.round() as i64)
    }
}

fn selects(selector: Option<&LabelSelector>, labels: &BTreeMap<String, String>) -> bool {
    selector.is_some_and(|selector| Selector::from_label_selector(selector).unwrap().matches(labels))
}

fn is_member(constraint: &TopologySpreadConstraint, wanted: &Pod, other: &Pod) -> bool {
    other.namespace() == wanted.namespace()
        && !other.is_deleting()
        && selects(constraint.label_selector.as_ref(), other.labels())
}

fn constraints<'a>(pod: &'a Pod, when: &str) -> Vec<&'a TopologySpreadConstraint> {
    let all = pod
        .spec
        .iter()
        .flat_map(|spec| spec.topology_spread_constraints.iter().flatten());
    all.filter(|constraint| constraint.when_unsatisfiable == when).collect()
}

fn affinity(pod: &Pod) -> (PodAffinity, PodAntiAffinity) {
    let affinity = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.affinity.clone())
        .unwrap_or_default();
    (
        affinity.pod_affinity.unwrap_or_default(),
        affinity.pod_anti_affinity.unwrap_or_default(),
    )
}

fn required(pod: &Pod) -> (Vec<PodAffinityTerm>, Vec<PodAffinityTerm>) {
    let (near, away) = affinity(pod);
    (
        near.required_during_scheduling_ignored_during_execution
            .unwrap_or_default(),
        away.required_during_scheduling_ignored_during_execution
            .unwrap_or_default(),
    )
}

fn preferred(pod: &Pod) -> Vec<(PodAffinityTerm, i64)> {
    let (near, away) = affinity(pod);
    let near = near
        .preferred_during_scheduling_ignored_during_execution
        .into_iter()
        .flatten();
    let away = away
        .preferred_during_scheduling_ignored_during_execution
        .into_iter()
        .flatten();
    let near = near.map(|it| (it.pod_affinity_term, i64::from(it.weight)));
    near.chain(away.map(|it| (it.pod_affinity_term, -i64::from(it.weight))))
        .collect()
}

struct Generator(StdRng);

impl Generator {
    fn one_in(&mut self, sides: u32) -> bool {
        self.0.random_ratio(1, sides)
    }

    fn any<'a>(&mut self, of: &[&'a str]) -> &'a str {
        of.choose(&mut self.0).unwrap()
    }

    fn selector(&mut self) -> LabelSelector {
        let (key, value) = (self.any(&["app", "tier"]).to_owned(), self.any(&["a", "b"]).to_owned());
        let (by_label, by_expression) = (self.one_in(2), self.one_in(3));
        let expression = api::meta::LabelSelectorRequirement {
            key: self.any(&["app", "tier"]).to_owned(),
            operator: self.any(&["Exists", "DoesNotExist"]).to_owned(),
            values: None,
        };
        LabelSelector {
            match_labels: by_label.then(|| [(key, value)].into()),
            match_expressions: by_expression.then(|| vec![expression]),
        }
    }

    fn term(&mut self) -> PodAffinityTerm {
        let (by_name, by_label) = (self.one_in(4), self.one_in(4));
        PodAffinityTerm {
            label_selector: Some(self.selector()),
            topology_key: self.any(&KEYS).to_owned(),
            namespaces: by_name.then(|| vec![self.any(&["x", "y"]).to_owned()]),
            namespace_selector: by_label.then(|| self.selector()),
            ..PodAffinityTerm::default()
        }
    }

    fn terms(&mut self, max: u32) -> Option<Vec<PodAffinityTerm>> {
        let count = self.0.random_range(0..=max);
        (count > 0).then(|| (0..count).map(|_| self.term()).collect())
    }

    fn weighted(&mut self) -> Option<Vec<WeightedPodAffinityTerm>> {
        let terms = self.terms(1)?.into_iter();
        let weighted = terms.map(|pod_affinity_term| WeightedPodAffinityTerm {
            pod_affinity_term,
            weight: self.0.random_range(1..=100),
        });
        Some(weighted.collect())
    }

    fn constraint(&mut self) -> TopologySpreadConstraint {
        let policy = |rng: &mut Self| rng.one_in(3).then(|| rng.any(&["Honor", "Ignore"]).to_owned());
        let hard = self.one_in(2);
        TopologySpreadConstraint {
            label_selector: Some(self.selector()),
            topology_key: self.any(&KEYS).to_owned(),
            max_skew: self.0.random_range(1..=2),
            min_domains: (hard && self.one_in(3)).then(|| self.0.random_range(1..=4)),
            when_unsatisfiable: if hard { "DoNotSchedule" } else { "ScheduleAnyway" }.to_owned(),
            node_affinity_policy: policy(self),
            node_taints_policy: policy(self),
            match_label_keys: None,
        }
    }

    fn pod(&mut self, name: &str) -> Pod {
        let mut builder: PodBuilder = pod(name);
        for key in ["app", "tier"] {
            if !self.one_in(3) {
                builder = builder.label(key, self.any(&["a", "b"]));
            }
        }
        if self.one_in(4) {
            builder = builder.node_selector("disk", "ssd");
        }
        if self.one_in(6) {
            builder = builder.terminating();
        }
        let affinity = self.one_in(2).then(|| Affinity {
            node_affinity: None,
            pod_affinity: Some(PodAffinity {
                required_during_scheduling_ignored_during_execution: self.terms(2),
                preferred_during_scheduling_ignored_during_execution: self.weighted(),
            }),
            pod_anti_affinity: Some(PodAntiAffinity {
                required_during_scheduling_ignored_during_execution: self.terms(1),
                preferred_during_scheduling_ignored_during_execution: self.weighted(),
            }),
        });
        let spread: Vec<_> = (0..self.0.random_range(0..=3)).map(|_| self.constraint()).collect();
        let mut pod = builder
            .spec(|spec| (spec.affinity, spec.topology_spread_constraints) = (affinity, Some(spread)))
            .build();
        pod.metadata.namespace = Some(self.any(&["x", "y"]).to_owned());
        pod
    }

    fn node(&mut self, name: &str) -> Arc<Node> {
        let mut builder = node(name).label("disk", self.any(&["ssd", "hdd"]));
        for key in ["zone", "rack"] {
            if !self.one_in(5) {
                builder = builder.label(key, self.any(&["1", "2", "3"]));
            }
        }
        if self.one_in(5) {
            builder = builder.taint("busy", "", "NoSchedule");
        }
        builder.build()
    }

    fn name(&mut self, prefix: &str, of: u32) -> String {
        format!("{prefix}{}", self.0.random_range(0..of))
    }

    /// Applies a random change to both the model and the cache.
    fn apply_random_change(&mut self, world: &mut ReferenceModel, cluster: &mut ClusterCache) {
        match self.0.random_range(0..20) {
            0..3 => {
                let name = self.name("n", 6);
                let node = self.node(&name);
                cluster.put_node(node.clone());
                world.nodes.insert(name, node);
            }
            3 => {
                let name = self.name("n", 6);
                cluster.remove_node(&name);
                world.nodes.remove(&name);
            }
            4 => {
                let (name, labels) = (
                    self.any(&["x", "y"]),
                    [("app".to_owned(), self.any(&["a", "b"]).to_owned())],
                );
                let labels = (!self.one_in(3)).then(|| BTreeMap::from(labels));
                cluster.set_namespace(name, labels.clone());
                world.namespaces.insert(name.to_owned(), labels.unwrap_or_default());
            }
            5..8 => {
                let name = self.name("p", 12);
                if let Some((pod, _)) = world.pods.remove(&name) {
                    assert!(cluster.remove_pod(&pod.key()));
                }
            }
            8 => cluster.prune_counts(0),
            _ => {
                // Reusing an existing pod's name makes it an update.
                let name = self.name("p", 12);
                let mut pod = self.pod(&name);
                if let Some((old, _)) = world.pods.get(&name) {
                    pod.metadata.namespace.clone_from(&old.metadata.namespace);
                }
                let on = self.name("n", 6);
                cluster.place(Arc::new(PodInfo::new(&pod)), &on);
                world.pods.insert(name, (pod, on));
            }
        }
    }
}

fn compare(world: &ReferenceModel, cluster: &mut ClusterCache, wanted: &Pod, when: &str) {
    let info = Arc::new(PodInfo::new(wanted));
    let queries = cluster.register_queries(&info);
    let cycle = CycleContext {
        pod: &info,
        cluster,
        queries: &queries,
    };
    let nodes: Vec<&NodeInfo> = cycle.cluster.nodes().iter().collect();
    let objects: Vec<&Node> = nodes.iter().map(|node| &*node.node).collect();
    let fits = |filter: &dyn Filter, node| {
        filter
            .prepare(cycle)
            .is_none_or(|check| check.check(node) == FilterVerdict::Fits)
    };
    let score = |scorer: &dyn Scorer, node| scorer.prepare(cycle, &nodes).map(|rating| rating.score(node));
    for node in &nodes {
        let on = &*node.node;
        let ours = (
            fits(&InterPodAffinity::default(), node),
            fits(&TopologySpread, node),
            score(&InterPodAffinity::default(), node).unwrap_or(0),
            score(&TopologySpread, node),
        );
        let plainly = (
            world.affinity_fits(wanted, on),
            world.spread_fits(wanted, on),
            world.affinity_score(wanted, on),
            ours.3.map(|_| world.spread_score(wanted, on, &objects).unwrap_or(-1)),
        );
        if ours != plainly {
            panic!(
                "{when}, {}: {ours:?}, but by counting {plainly:?}, for {wanted:#?}",
                node.name()
            );
        }
    }
}

#[test]
fn incremental_counts_match_reference() {
    for seed in 0..60 {
        let mut rng = Generator(StdRng::seed_from_u64(seed));
        let (mut world, mut cluster) = (ReferenceModel::default(), ClusterCache::default());
        for step in 0..60 {
            rng.apply_random_change(&mut world, &mut cluster);
            let wanted = rng.pod("wanted");
            compare(&world, &mut cluster, &wanted, &format!("seed {seed}, step {step}"));
        }
    }
}
