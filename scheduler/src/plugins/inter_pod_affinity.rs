//! Inter-pod affinity and anti-affinity.

use api::Object;
use placement_rules::unschedulable;

use crate::affinity::AffinityTerm;
use crate::cluster::ClusterCache;
use crate::counts::{DomainCounts, DomainWeights, Id};
use crate::framework::{
    ClusterEvent, ClusterEventKind, CycleContext, Filter, FilterVerdict, MAX_SCORE, NodeCheck, NodeScore, Scorer,
};
use crate::node::NodeInfo;
use crate::pod::PodInfo;

#[derive(Clone, Debug, PartialEq)]
pub struct InterPodAffinity {
    /// Score added per placed pod whose required affinity matches this pod (`hardPodAffinityWeight`).
    pub required_weight: i64,
    /// `ignorePreferredTermsOfExistingPods`.
    pub only_own_preferences: bool,
}

impl Default for InterPodAffinity {
    /// Upstream's values.
    fn default() -> Self {
        Self {
            required_weight: 1,
            only_own_preferences: false,
        }
    }
}

struct InterPodAffinityCheck<'a> {
    /// Matching pods for each required affinity term.
    wanted: Vec<DomainCounts<'a>>,
    /// Matching pods for each required anti-affinity term.
    avoided: Vec<DomainCounts<'a>>,
    /// Anti-affinity terms of existing pods that match this pod.
    closed: Vec<DomainWeights<'a>>,
    /// No pod matches yet and the pod matches its own terms, so it may be the first.
    may_be_first: bool,
}

impl Filter for InterPodAffinity {
    fn name(&self) -> &'static str {
        "InterPodAffinity"
    }

    fn prepare<'a>(&self, cycle: CycleContext<'a>) -> Option<Box<dyn NodeCheck + 'a>> {
        let (counts, queries) = (cycle.cluster.counts(), cycle.queries);
        let mut check = InterPodAffinityCheck {
            wanted: queries
                .required
                .iter()
                .map(|question| counts.lookup(*question))
                .collect(),
            avoided: queries
                .forbidden
                .iter()
                .map(|question| counts.lookup(*question))
                .collect(),
            closed: counts.forbidding(queries).collect(),
            may_be_first: false,
        };
        check.avoided.retain(|others| !others.is_empty());
        if check.wanted.is_empty() && check.avoided.is_empty() && check.closed.is_empty() {
            return None;
        }
        let required = cycle
            .pod
            .affinity
            .as_ref()
            .and_then(|affinity| affinity.required_selection.as_ref());
        check.may_be_first = required.is_some_and(|required| counts.matches(required, cycle.pod))
            && check.wanted.iter().all(|required| required.is_empty());
        Some(Box::new(check))
    }

    fn remedy(&self) -> &'static str {
        "Check the affinity rules of this pod and of the existing pods."
    }

    fn retry_after(&self) -> &'static [ClusterEventKind] {
        &[
            ClusterEventKind::PodPlaced,
            ClusterEventKind::PodChanged,
            ClusterEventKind::PodRemoved,
            ClusterEventKind::Node,
            ClusterEventKind::NodeRemoved,
            ClusterEventKind::Namespace,
        ]
    }

    fn should_requeue(&self, pod: &PodInfo, change: &ClusterEvent<'_>, cluster: &ClusterCache) -> bool {
        let (own, counts) = (pod.affinity.as_deref(), cluster.counts());
        let is_company = |other: &PodInfo| {
            let required = own.and_then(|own| own.required_selection.as_ref());
            required.is_some_and(|required| counts.matches(required, other))
        };
        let any_matches =
            |terms: &[AffinityTerm], other: &PodInfo| terms.iter().any(|term| counts.matches(&term.pods, other));
        let is_in_the_way = |other: &PodInfo| {
            let theirs = other.affinity.as_deref();
            own.is_some_and(|own| any_matches(&own.forbidden, other))
                || theirs.is_some_and(|it| any_matches(&it.forbidden, pod))
        };
        match change {
            ClusterEvent::PodPlaced(other) => is_company(other),
            ClusterEvent::PodChanged { old, new } => {
                is_company(new) && !is_company(old) || is_in_the_way(old) && !is_in_the_way(new)
            }
            ClusterEvent::PodRemoved(other) => is_in_the_way(other),
            ClusterEvent::Node { old, new } => {
                let (labels, required) = (new.node.labels(), own.map_or(&[][..], |own| &own.required));
                let has_domains = required.iter().all(|term| labels.contains_key(&term.topology_key));
                has_domains && old.is_none_or(|old| old.node.labels() != labels)
            }
            _ => true,
        }
    }
}

fn has_pods(counts: &DomainCounts<'_>, slot: Id) -> bool {
    counts.domain(slot).is_some_and(|domain| counts.pods(domain) > 0)
}

impl NodeCheck for InterPodAffinityCheck<'_> {
    fn check(&self, node: &NodeInfo) -> FilterVerdict {
        let slot = node.slot;
        let is_good = |counts: &DomainCounts<'_>| match self.may_be_first {
            true => counts.domain(slot).is_some(),
            false => has_pods(counts, slot),
        };
        if !self.wanted.iter().all(is_good) {
            return FilterVerdict::Unresolvable(unschedulable::POD_AFFINITY.into());
        }
        if self.avoided.iter().any(|others| has_pods(others, slot)) {
            return FilterVerdict::Unschedulable(unschedulable::POD_ANTI_AFFINITY.into());
        }
        if self.closed.iter().any(|terms| terms.at(slot) > 0) {
            return FilterVerdict::Unschedulable(unschedulable::EXISTING_ANTI_AFFINITY.into());
        }
        FilterVerdict::Fits
    }
}

struct InterPodAffinityScore<'a> {
    /// Pods that the pod prefers to be near, or away from.
    own: Vec<(DomainCounts<'a>, i64)>,
    /// Terms of existing pods that match this pod, with their weights.
    theirs: Vec<(DomainWeights<'a>, i64)>,
}

impl Scorer for InterPodAffinity {
    fn name(&self) -> &'static str {
        "InterPodAffinity"
    }

    fn prepare<'a>(&self, cycle: CycleContext<'a>, _: &[&'a NodeInfo]) -> Option<Box<dyn NodeScore + 'a>> {
        let (counts, queries) = (cycle.cluster.counts(), cycle.queries);
        if self.only_own_preferences && queries.preferred.is_empty() {
            return None;
        }
        let own = queries
            .preferred
            .iter()
            .map(|(question, weight)| (counts.lookup(*question), *weight));
        let needed = counts.requiring(queries).map(|terms| (terms, self.required_weight));
        let needed = needed.filter(|(_, weight)| *weight > 0);
        let ratings = InterPodAffinityScore {
            own: own.filter(|(others, _)| !others.is_empty()).collect(),
            theirs: needed
                .chain(counts.preferring(queries).map(|terms| (terms, 1)))
                .collect(),
        };
        let any = !ratings.own.is_empty() || !ratings.theirs.is_empty();
        any.then(|| Box::new(ratings) as Box<dyn NodeScore>)
    }
}

impl NodeScore for InterPodAffinityScore<'_> {
    fn score(&self, node: &NodeInfo) -> i64 {
        let slot = node.slot;
        let pods = |others: &DomainCounts<'_>| others.domain(slot).map_or(0, |domain| others.pods(domain));
        let own: i64 = self.own.iter().map(|(others, weight)| weight * pods(others)).sum();
        own + self
            .theirs
            .iter()
            .map(|(terms, weight)| weight * terms.at(slot))
            .sum::<i64>()
    }

    fn normalize(&self, scores: &mut [i64]) {
        let (low, high) = scores
            .iter()
            .fold((i64::MAX, i64::MIN), |(low, high), s| (low.min(*s), high.max(*s)));
        for score in scores {
            *score = if high > low {
                MAX_SCORE * (*score - low) / (high - low)
            } else {
                0
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::testing::{fitting, node, pod};

    fn cluster() -> ClusterCache {
        let mut cluster = ClusterCache::default();
        for (name, zone) in [("a1", "a"), ("a2", "a"), ("b1", "b")] {
            cluster.put_node(node(name).label("zone", zone).build());
        }
        cluster
    }

    fn places(cluster: &mut ClusterCache, pod: &Arc<PodInfo>) -> Vec<String> {
        fitting(&InterPodAffinity::default(), cluster, pod)
    }

    #[test]
    fn affinity_and_anti_affinity_apply_by_zone() {
        let mut cluster = cluster();
        cluster.place(pod("db").label("app", "db").info(), "a1");
        assert_eq!(
            places(&mut cluster, &pod("web").near("db", "zone").info()),
            ["a1", "a2"]
        );
        assert_eq!(places(&mut cluster, &pod("web").away_from("db", "zone").info()), ["b1"]);
        assert_eq!(
            places(&mut cluster, &pod("web").near("cache", "zone").info()),
            Vec::<String>::new()
        );
    }

    #[test]
    fn first_pod_of_an_affinity_group_fits_any_node() {
        let first = pod("web").label("app", "web").near("web", "zone").info();
        assert_eq!(places(&mut cluster(), &first).len(), 3);
    }

    #[test]
    fn profile_sets_weight_of_existing_pods_terms() {
        let mut cluster = cluster();
        cluster.place(pod("web").near("db", "zone").info(), "a1");
        let db = pod("db").label("app", "db").info();
        let queries = cluster.register_queries(&db);
        let cycle = CycleContext {
            pod: &db,
            cluster: &cluster,
            queries: &queries,
        };
        let score = |required_weight, only_own_preferences| {
            let plugin = InterPodAffinity {
                required_weight,
                only_own_preferences,
            };
            let nodes: Vec<&NodeInfo> = cluster.nodes().iter().collect();
            let ratings = Scorer::prepare(&plugin, cycle, &nodes)?;
            Some(["a1", "a2", "b1"].map(|name| ratings.score(cluster.node(name).unwrap())))
        };
        assert_eq!(score(1, false), Some([1, 1, 0]));
        assert_eq!(score(100, false), Some([100, 100, 0]));
        assert_eq!(score(0, false), None);
        assert_eq!(score(1, true), None, "it has no preference itself");
    }

    #[test]
    fn anti_affinity_of_existing_pods_is_enforced() {
        let mut cluster = cluster();
        cluster.place(
            pod("hermit").label("app", "hermit").away_from("web", "zone").info(),
            "b1",
        );
        assert_eq!(
            places(&mut cluster, &pod("web").label("app", "web").info()),
            ["a1", "a2"]
        );
        assert_eq!(places(&mut cluster, &pod("other").info()).len(), 3);
    }
}
