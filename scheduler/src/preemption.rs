//! Selects preemption victims: the fewest and lowest-priority pods on one node. Pure and synchronous.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use api::Object;
use api::labels::Selector;
use api::policy::v1::PodDisruptionBudget;

use crate::cluster::ClusterCache;
use crate::counts::PodQueries;
use crate::cycle::NodePicker;
use crate::framework::CycleContext;
use crate::pod::PodInfo;

/// How many candidate nodes get a preemption dry run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CandidateLimit {
    pub percentage: usize,
    /// The minimum number of nodes.
    pub least: usize,
}

impl Default for CandidateLimit {
    /// Upstream's values.
    fn default() -> Self {
        Self {
            percentage: 10,
            least: 100,
        }
    }
}

impl CandidateLimit {
    pub(crate) fn for_node_count(self, nodes: usize) -> usize {
        (nodes * self.percentage / 100).max(self.least).min(nodes)
    }
}

#[derive(Clone, Debug)]
pub struct Preemption {
    pub node: String,
    pub victims: Vec<Arc<PodInfo>>,
}

/// The victims on one node.
#[derive(Clone, Debug)]
pub struct PreemptionCandidate {
    pub preemption: Preemption,
    /// Number of victims whose eviction violates a PDB.
    pub broken_budgets: usize,
}

/// PodDisruptionBudgets by namespace.
#[derive(Debug, Default)]
pub(crate) struct PdbCache(HashMap<String, HashMap<String, CachedPdb>>);

#[derive(Debug)]
struct CachedPdb {
    selector: Selector,
    /// `status.disruptionsAllowed`.
    allowed: i32,
    /// `status.disruptedPods`, which are already deducted from `allowed`.
    disrupted: BTreeSet<String>,
}

impl PdbCache {
    /// Adds or updates a PDB. One with an empty selector is ignored.
    pub(crate) fn put(&mut self, budget: &PodDisruptionBudget) {
        let selector = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref());
        let selector = selector.and_then(|selector| Selector::from_label_selector(selector).ok());
        let Some(selector) = selector.filter(|selector| !selector.is_empty()) else {
            return self.remove(budget);
        };
        let status = budget.status.as_ref();
        let allowed = status.and_then(|status| status.disruptions_allowed).unwrap_or(0);
        let disrupted = status.iter().flat_map(|status| status.disrupted_pods.iter().flatten());
        let protected = CachedPdb {
            selector,
            allowed,
            disrupted: disrupted.map(|(pod, _)| pod.clone()).collect(),
        };
        let namespace = self.0.entry(budget.namespace().to_owned()).or_default();
        namespace.insert(budget.name().to_owned(), protected);
    }

    pub(crate) fn remove(&mut self, budget: &PodDisruptionBudget) {
        if let Some(namespace) = self.0.get_mut(budget.namespace()) {
            namespace.remove(budget.name());
            if namespace.is_empty() {
                self.0.remove(budget.namespace());
            }
        }
    }

    /// Splits pods into those whose eviction would violate a PDB, and the rest.
    fn partition_by_violation(&self, pods: Vec<Arc<PodInfo>>) -> (Vec<Arc<PodInfo>>, Vec<Arc<PodInfo>>) {
        let mut gone: HashMap<(&str, &str), i32> = HashMap::new();
        pods.into_iter().partition(|pod| {
            let mut breaks = false;
            let Some((namespace, budgets)) = self.0.get_key_value(&pod.key.namespace) else {
                return false;
            };
            for (name, budget) in budgets.iter().filter(|(_, budget)| {
                budget.selector.matches(pod.labels()) && !budget.disrupted.contains(&pod.key.name)
            }) {
                let gone = gone.entry((namespace, name)).or_default();
                *gone += 1;
                breaks |= *gone > budget.allowed;
            }
            breaks
        })
    }
}

/// Finds the best preemption among `nodes`. Leaves the cluster unchanged.
#[cfg(test)]
pub(crate) fn find(
    picker: &NodePicker,
    pod: &Arc<PodInfo>,
    cluster: &mut ClusterCache,
    nodes: &[String],
    budgets: &PdbCache,
) -> Option<Preemption> {
    best(candidates(picker, pod, cluster, nodes, budgets))
}

/// The least disruptive candidate.
pub(crate) fn best(candidates: Vec<PreemptionCandidate>) -> Option<Preemption> {
    let ranked = candidates
        .into_iter()
        .filter_map(|it| Some((it.rank()?, it.preemption)));
    ranked.min_by_key(|(rank, _)| *rank).map(|(_, preemption)| preemption)
}

/// Finds the victims on each of `nodes` where preemption helps. Leaves the cluster unchanged.
pub(crate) fn candidates(
    picker: &NodePicker,
    pod: &Arc<PodInfo>,
    cluster: &mut ClusterCache,
    nodes: &[String],
    budgets: &PdbCache,
) -> Vec<PreemptionCandidate> {
    if pod.spec().preemption_policy.as_deref() == Some("Never") {
        return Vec::new();
    }
    let queries = cluster.register_queries(pod);
    let mut rehearsal = DryRun {
        picker,
        pod,
        queries: &queries,
        cluster,
        budgets,
    };
    nodes.iter().filter_map(|node| rehearsal.select_victims(node)).collect()
}

/// Sort key of candidates, most significant first: PDB violations, highest victim priority, sum of priorities, victim
/// count, and start time of the highest-priority victims.
type CandidateRank = (usize, i32, i64, usize, Reverse<i64>);

impl PreemptionCandidate {
    /// `None` if there are no victims.
    fn rank(&self) -> Option<CandidateRank> {
        let victims = &self.preemption.victims;
        let highest = victims.iter().map(|victim| victim.priority).max()?;
        // Offset by the minimum so that every victim adds to the sum, even with a negative priority.
        let importance = |victim: &Arc<PodInfo>| i64::from(victim.priority) - i64::from(i32::MIN);
        let sum = victims.iter().map(importance).sum();
        let most_important = victims.iter().filter(|victim| victim.priority == highest);
        let oldest = most_important.map(|victim| started(victim)).min()?;
        Some((self.broken_budgets, highest, sum, victims.len(), Reverse(oldest)))
    }
}

/// A temporarily removed pod.
struct PotentialVictim {
    pod: Arc<PodInfo>,
    breaks_budget: bool,
}

/// Simulates preemption by removing and restoring pods.
struct DryRun<'a> {
    picker: &'a NodePicker,
    pod: &'a Arc<PodInfo>,
    queries: &'a PodQueries,
    cluster: &'a mut ClusterCache,
    budgets: &'a PdbCache,
}

impl DryRun<'_> {
    fn cycle(&self) -> CycleContext<'_> {
        CycleContext {
            pod: self.pod,
            cluster: self.cluster,
            queries: self.queries,
        }
    }

    fn fits(&self, at: usize) -> bool {
        self.picker.fits(self.cycle(), &self.cluster.nodes()[at])
    }

    fn has_capacity(&self, at: usize) -> bool {
        self.picker.has_capacity(self.cycle(), &self.cluster.nodes()[at])
    }

    fn select_victims(&mut self, node: &str) -> Option<PreemptionCandidate> {
        let at = self.cluster.position(node)?;
        let on_node = &self.cluster.nodes()[at].pods;
        let less_important = on_node.iter().filter(|other| other.priority < self.pod.priority);
        let mut candidates: Vec<_> = less_important.cloned().collect();
        if candidates.is_empty() {
            return None;
        }
        candidates
            .iter()
            .for_each(|candidate| self.cluster.remove_temporarily(candidate, at));
        if !self.fits(at) {
            candidates
                .into_iter()
                .for_each(|candidate| self.cluster.restore_pod(candidate, at));
            return None;
        }
        // Reprieve as many pods as possible: PDB violators first, then by priority and age.
        candidates.sort_by_key(|candidate| (Reverse(candidate.priority), started(candidate)));
        let (breaking, harmless) = self.budgets.partition_by_violation(candidates);
        let lifted = |breaks_budget: bool| move |pod: Arc<PodInfo>| PotentialVictim { pod, breaks_budget };
        let breaking = breaking.into_iter().map(lifted(true));
        let in_order: Vec<PotentialVictim> = breaking.chain(harmless.into_iter().map(lifted(false))).collect();
        // Check only ports and resources per pod, and run all filters once at the end; if that fails, repeat with all
        // filters.
        let (stay, mut go) = self.reprieve(&in_order, at, Self::has_capacity);
        if !self.fits(at) {
            stay.iter()
                .for_each(|candidate| self.cluster.remove_temporarily(&candidate.pod, at));
            (_, go) = self.reprieve(&in_order, at, Self::fits);
        }
        go.iter()
            .for_each(|victim| self.cluster.restore_pod(victim.pod.clone(), at));
        let broken_budgets = go.iter().filter(|victim| victim.breaks_budget).count();
        let victims: Vec<Arc<PodInfo>> = go.into_iter().map(|victim| victim.pod.clone()).collect();
        let node = node.to_owned();
        (!victims.is_empty()).then_some(PreemptionCandidate {
            preemption: Preemption { node, victims },
            broken_budgets,
        })
    }

    /// Restores, in order, each pod with which the preemptor still `fits`. Returns the reprieved pods and the victims.
    fn reprieve<'c>(
        &mut self,
        lifted: &'c [PotentialVictim],
        at: usize,
        fits: fn(&Self, usize) -> bool,
    ) -> (Vec<&'c PotentialVictim>, Vec<&'c PotentialVictim>) {
        lifted.iter().partition(|candidate| {
            self.cluster.restore_pod(candidate.pod.clone(), at);
            let stays = fits(self, at);
            if !stays {
                self.cluster.remove_temporarily(&candidate.pod, at);
            }
            stays
        })
    }
}

/// Start time in seconds; a pod that has not started counts as the youngest.
fn started(pod: &PodInfo) -> i64 {
    pod.started.unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use api::meta::LabelSelector;
    use api::policy::v1::{PodDisruptionBudgetSpec, PodDisruptionBudgetStatus};

    use super::*;
    use crate::profile::SchedulingProfile;
    use crate::testing::{node, pod};

    /// Four-core nodes running pods with the given priority and number of cores.
    fn cluster(nodes: &[(&str, &[(&str, i32, &str)])]) -> (ClusterCache, Vec<String>) {
        let mut cluster = ClusterCache::default();
        for (name, pods) in nodes {
            cluster.put_node(node(name).cpu("4").build());
            for (pod_name, priority, cpu) in *pods {
                cluster.place(pod(pod_name).priority(*priority).cpu(cpu).info(), name);
            }
        }
        (cluster, nodes.iter().map(|(name, _)| (*name).to_owned()).collect())
    }

    fn chosen(
        cluster: &mut ClusterCache,
        nodes: &[String],
        cpu: &str,
        budgets: &PdbCache,
    ) -> Option<(String, Vec<String>)> {
        let urgent = pod("urgent").priority(10).cpu(cpu).info();
        let found = find(
            &NodePicker::new(SchedulingProfile::default(), 0),
            &urgent,
            cluster,
            nodes,
            budgets,
        )?;
        let mut victims: Vec<_> = found.victims.iter().map(|victim| victim.key.name.clone()).collect();
        victims.sort();
        Some((found.node, victims))
    }

    #[test]
    fn fewest_and_lowest_priority_victims_are_chosen() {
        let none = PdbCache::default();
        let (mut all, nodes) = cluster(&[
            ("a", &[("a1", 5, "2"), ("a2", 0, "2")]),
            ("b", &[("b1", 1, "2"), ("b2", 1, "2")]),
            ("c", &[("c1", 20, "4")]),
        ]);
        let one =
            |node: &str, victims: &[&str]| Some((node.to_owned(), victims.iter().map(ToString::to_string).collect()));
        assert_eq!(
            chosen(&mut all, &nodes, "2", &none),
            one("a", &["a2"]),
            "the least important one"
        );
        assert_eq!(
            chosen(&mut all, &nodes, "4", &none),
            one("b", &["b1", "b2"]),
            "nobody of priority 5"
        );
        assert_eq!(chosen(&mut all, &nodes, "5", &none), None);
        assert_eq!(all.node("a").unwrap().pods.len(), 2, "the cluster is as it was");
        assert_eq!(all.node("b").unwrap().requested.milli_cpu, 4000);

        let placeholders = [("b1", -10, "1"), ("b2", -10, "1"), ("b3", -10, "1"), ("b4", -10, "1")];
        let (mut all, nodes) = cluster(&[("a", &[("a1", -10, "4")]), ("b", &placeholders)]);
        assert_eq!(
            chosen(&mut all, &nodes, "4", &none),
            one("a", &["a1"]),
            "one is fewer than four"
        );
    }

    #[test]
    fn only_blocking_pods_are_victims() {
        let host = "kubernetes.io/hostname";
        let urgent = |app: &str| pod("urgent").priority(10).label("app", app);
        let bother = |app: &str| pod("bother").priority(5).label("app", app);
        for (why, urgent, bother) in [
            ("it keeps away", urgent("y").away_from("x", host), bother("x")),
            ("it is kept away", urgent("y"), bother("x").away_from("y", host)),
            ("they are spread", urgent("x").spread_with("x", host), bother("x")),
        ] {
            let mut all = ClusterCache::default();
            for name in ["a", "other"] {
                all.put_node(node(name).cpu("4").build());
            }
            for number in 0..9 {
                all.place(pod(&format!("idle-{number}")).cpu("100m").info(), "a");
            }
            all.place(bother.info(), "a");
            let picker = NodePicker::new(SchedulingProfile::default(), 0);
            let found = find(&picker, &urgent.info(), &mut all, &["a".into()], &PdbCache::default()).expect(why);
            let victims: Vec<_> = found.victims.iter().map(|victim| victim.key.name.as_str()).collect();
            assert_eq!(victims, ["bother"], "{why}");
            assert_eq!(all.node("a").unwrap().pods.len(), 10, "the cluster is as it was");
        }
    }

    #[test]
    fn pdbs_are_respected_where_possible() {
        let (mut all, nodes) = cluster(&[("a", &[("a1", 0, "4")]), ("b", &[("b1", 3, "4")])]);
        let mut budget = PodDisruptionBudget::default();
        budget.metadata.namespace = Some("default".into());
        budget.spec = Some(PodDisruptionBudgetSpec {
            selector: Some(LabelSelector {
                match_labels: Some([("app".to_owned(), "db".to_owned())].into()),
                ..Default::default()
            }),
            ..Default::default()
        });
        budget.status = Some(PodDisruptionBudgetStatus::default());
        let mut budgets = PdbCache::default();
        budgets.put(&budget);
        let node_of = |found: Option<(String, Vec<String>)>| found.map(|(node, _)| node);
        assert_eq!(node_of(chosen(&mut all, &nodes, "4", &budgets)).as_deref(), Some("a"));
        all.place(pod("a1").priority(0).cpu("4").label("app", "db").info(), "a");
        assert_eq!(node_of(chosen(&mut all, &nodes, "4", &budgets)).as_deref(), Some("b"));
        let disrupted = [("a1".to_owned(), api::meta::Time(jiff::Timestamp::UNIX_EPOCH))];
        budget.status.get_or_insert_default().disrupted_pods = Some(disrupted.into());
        budgets.put(&budget);
        assert_eq!(
            node_of(chosen(&mut all, &nodes, "4", &budgets)).as_deref(),
            Some("a"),
            "it goes anyway"
        );
    }

    #[test]
    fn candidate_limit_is_a_percentage_with_a_minimum() {
        for (percentage, least, nodes, expected) in [
            (10, 100, 50, 50),
            (10, 100, 500, 100),
            (10, 100, 5000, 500),
            (0, 7, 500, 7),
            (100, 0, 500, 500),
        ] {
            assert_eq!(
                CandidateLimit { percentage, least }.for_node_count(nodes),
                expected,
                "{nodes} nodes"
            );
        }
    }

    #[test]
    fn preemption_policy_never_preempts_nothing() {
        let (mut all, nodes) = cluster(&[("a", &[("a1", 0, "4")])]);
        let polite = pod("p")
            .priority(10)
            .cpu("4")
            .spec(|spec| spec.preemption_policy = Some("Never".into()));
        let picker = NodePicker::new(SchedulingProfile::default(), 0);
        assert!(find(&picker, &polite.info(), &mut all, &nodes, &PdbCache::default()).is_none());
    }
}
