//! Pod counts per topology domain for affinity and spread constraints, maintained incrementally so that a scheduling
//! cycle only reads them.
//!
//! Pods that no selector can distinguish form a [`Cohort`]. Each cohort is matched against a [`PodSelection`] once;
//! after that, adding or removing a pod updates one counter per registered query. The affinity terms of placed pods are
//! indexed by their selection, so that a pod can find the terms that match it.

mod selection;
mod table;
mod tally;
mod term_budget;
#[cfg(test)]
mod tests;
mod topology;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::{BuildHasherDefault, Hash, Hasher};
use std::sync::Arc;

use api::core::v1::Node;

use crate::affinity::{self, PodAffinity};
use crate::pod::PodInfo;
use crate::spread::{HOSTNAME, SpreadConstraint};

use selection::{IndexHash, Namespaces};
pub use selection::{PodMatcher, PodPattern, PodSelection, controller_hash, label_hash, read_selector};
pub use table::Id;
use table::{CountsById, IdHasher, InternTable, add};
use tally::DomainTally;
use term_budget::TermBudget;
pub use topology::NodeInclusionPolicy;
use topology::{EligibleNodes, EligibleNodesKey, Topology, TopologyKey};

type Ids = HashSet<Id, BuildHasherDefault<IdHasher>>;

/// Lookup key for a pod's cohort.
#[derive(Clone, Debug)]
struct CohortKey(Arc<PodInfo>);

impl PartialEq for CohortKey {
    fn eq(&self, other: &Self) -> bool {
        self.0.same_cohort(&other.0)
    }
}

impl Eq for CohortKey {}

impl Hash for CohortKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.0.likeness);
    }
}

/// Pods that no selector can distinguish.
#[derive(Debug, Default)]
struct Cohort {
    /// Number of pods on each node.
    pods_by_node: CountsById,
    /// Selections that match these pods.
    selections: Vec<Id>,
}

#[derive(Debug, Default)]
struct SelectionEntry {
    cohorts: Ids,
    questions: Vec<CountQuery>,
    /// Terms of placed pods that use this selection.
    terms: Vec<PlacedTerms>,
}

/// Terms of placed pods for one selection and one topology, by the domain of those pods.
#[derive(Debug)]
struct PlacedTerms {
    topology: Id,
    /// Number of required anti-affinity terms.
    forbidding: CountsById,
    /// Number of required affinity terms.
    requiring: CountsById,
    /// Sum of the weights of preferred terms.
    preferring: CountsById,
}

#[derive(Clone, Copy)]
enum TermKind {
    Forbidding,
    Requiring,
    /// A preferred term with its weight.
    Preferring(i64),
}

impl PlacedTerms {
    fn is_empty(&self) -> bool {
        self.forbidding.is_empty() && self.requiring.is_empty() && self.preferring.is_empty()
    }
}

/// Handle to the per-domain pod counts of a selection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CountQuery {
    tally: Id,
    extent: Id,
    topology: Id,
}

/// The queries for a pod's constraints, and the terms of other pods that match it. Valid until
/// [`TopologyCounts::prune`].
#[derive(Clone, Debug, Default)]
pub struct PodQueries {
    /// For each required term: the pods that match all required terms.
    pub required: Vec<CountQuery>,
    /// One query per required anti-affinity term.
    pub forbidden: Vec<CountQuery>,
    /// One query per preferred term, with its weight.
    pub preferred: Vec<(CountQuery, i64)>,
    /// One query per hard spread constraint.
    pub hard_spread: Vec<CountQuery>,
    /// One query per soft spread constraint.
    pub soft_spread: Vec<CountQuery>,
    /// Selections that match the pod and are used by terms of placed pods.
    selected_by: Vec<Id>,
}

impl PodQueries {
    /// Whether the pod's feasibility may depend on the presence of other pods.
    pub(crate) fn depends_on_other_pods(&self) -> bool {
        !self.required.is_empty() || !self.hard_spread.is_empty()
    }
}

#[derive(Debug, Default)]
pub(crate) struct TopologyCounts {
    pub term_budget: TermBudget,
    nodes: Vec<Option<Arc<Node>>>,
    namespaces: Namespaces,
    topologies: InternTable<TopologyKey, Topology>,
    extents: InternTable<EligibleNodesKey, EligibleNodes>,
    cohorts: InternTable<CohortKey, Cohort>,
    marked_cohorts: HashMap<IndexHash, Ids, BuildHasherDefault<IdHasher>>,
    selections: InternTable<Arc<PodSelection>, SelectionEntry>,
    /// Selections by index hash; those without one are under `None`.
    marked_selections: HashMap<Option<IndexHash>, Vec<Id>>,
    /// Keyed by selection and extent; the value includes the logical time of the last use.
    tallies: InternTable<(Id, Id), (DomainTally, u64)>,
    now: u64,
    /// Logical time of the last pruning, and the number of entries added since.
    swept: u64,
    new: usize,
}

impl TopologyCounts {
    /// Keeps only the labels of namespaces.
    pub(crate) fn cleared(self) -> Self {
        Self {
            namespaces: self.namespaces,
            ..Self::default()
        }
    }

    /// Sets a node's labels and taints. No pod may be counted on it.
    pub(crate) fn set_node(&mut self, slot: Id, node: Option<&Arc<Node>>) {
        let at = slot as usize;
        if self.nodes.len() <= at {
            self.nodes.resize(at + 1, None);
        }
        self.nodes[at] = node.cloned();
        for (_, key, extent) in self.extents.iter_mut() {
            extent.remove(slot, &self.topologies[key.topology]);
        }
        for (_, key, topology) in self.topologies.iter_mut() {
            topology.set_node(key, slot, node.map(|node| &**node));
        }
        let Some(node) = node else { return };
        let topologies = &self.topologies;
        for (_, key, extent) in self.extents.iter_mut() {
            let domain = topologies[key.topology].domain(slot);
            extent.insert(key, slot, node, domain, |other| {
                topologies[other].domain(slot).is_some()
            });
        }
    }

    /// Sets or removes a namespace's labels; returns whether they changed.
    pub(crate) fn set_namespace(&mut self, name: &str, labels: Option<BTreeMap<String, String>>) -> bool {
        let has_changed = self.namespaces.get(name).cloned().unwrap_or_default() != labels.clone().unwrap_or_default();
        match labels {
            Some(labels) => self.namespaces.insert(name.to_owned(), labels),
            None => self.namespaces.remove(name),
        };
        let selections = self
            .selections
            .iter()
            .filter(|(_, selection, _)| selection.has_namespace_selector());
        let selections: Vec<Id> = selections.map(|(id, ..)| id).collect();
        if !has_changed || selections.is_empty() {
            return has_changed;
        }
        let cohorts = self.cohorts.iter().filter(|(_, like, _)| like.0.key.namespace == name);
        let cohorts: Vec<Id> = cohorts.map(|(id, ..)| id).collect();
        for selection in selections {
            for cohort in &cohorts {
                let has = self
                    .selections
                    .key(selection)
                    .matches(&self.cohorts.key(*cohort).0, &self.namespaces);
                match (has, self.selections[selection].cohorts.contains(cohort)) {
                    (true, false) => self.link_cohort(selection, *cohort),
                    (false, true) => self.unlink_cohort(selection, *cohort),
                    _ => {}
                }
            }
        }
        true
    }

    pub(crate) fn add(&mut self, pod: &Arc<PodInfo>, slot: Id) {
        let cohort = self.cohort(pod);
        self.adjust_count(cohort, slot, 1);
        if let Some(affinity) = &pod.affinity
            && self.term_budget.add(pod)
        {
            self.index_terms(affinity, slot, 1);
        }
    }

    pub(crate) fn remove(&mut self, pod: &Arc<PodInfo>, slot: Id) {
        let Some(cohort) = self.cohorts.find(&CohortKey(pod.clone())) else {
            return;
        };
        self.adjust_count(cohort, slot, -1);
        if self.cohorts[cohort].pods_by_node.is_empty() {
            self.remove_cohort(cohort);
        }
        if let Some(affinity) = &pod.affinity
            && self.term_budget.remove(pod)
        {
            self.index_terms(affinity, slot, -1);
        }
    }

    fn adjust_count(&mut self, cohort: Id, slot: Id, by: i64) {
        let cohort = &mut self.cohorts[cohort];
        add(&mut cohort.pods_by_node, slot, by);
        for selection in &cohort.selections {
            for question in &self.selections[*selection].questions {
                if let Some(domain) = self.extents[question.extent]
                    .includes(slot)
                    .then(|| self.topologies[question.topology].domain(slot))
                    .flatten()
                {
                    self.tallies[question.tally].0.add(domain, by);
                }
            }
        }
    }

    /// Adds a placed pod's terms to the index, or removes them.
    fn index_terms(&mut self, affinity: &PodAffinity, slot: Id, sign: i64) {
        for term in &affinity.forbidden {
            self.index_term(term, slot, TermKind::Forbidding, sign);
        }
        for term in &affinity.required {
            self.index_term(term, slot, TermKind::Requiring, sign);
        }
        for (term, weight) in &affinity.preferred {
            self.index_term(term, slot, TermKind::Preferring(*weight), sign);
        }
    }

    fn index_term(&mut self, term: &affinity::AffinityTerm, slot: Id, kind: TermKind, sign: i64) {
        let topology = self.topology(&TopologyKey::Label(term.topology_key.clone()));
        let Some(domain) = self.topologies[topology].domain(slot) else {
            return;
        };
        let selection = self.selection(&term.pods);
        let filed = &mut self.selections[selection].terms;
        let at = filed
            .iter()
            .position(|terms| terms.topology == topology)
            .unwrap_or_else(|| {
                filed.push(PlacedTerms {
                    topology,
                    forbidding: CountsById::default(),
                    requiring: CountsById::default(),
                    preferring: CountsById::default(),
                });
                filed.len() - 1
            });
        let terms = &mut filed[at];
        match kind {
            TermKind::Forbidding => add(&mut terms.forbidding, domain, sign),
            TermKind::Requiring => add(&mut terms.requiring, domain, sign),
            TermKind::Preferring(weight) => add(&mut terms.preferring, domain, sign * weight),
        };
        if terms.is_empty() {
            filed.swap_remove(at);
        }
    }

    fn cohort(&mut self, pod: &Arc<PodInfo>) -> Id {
        let like = CohortKey(pod.clone());
        if let Some(id) = self.cohorts.find(&like) {
            return id;
        }
        let selections = self.selections_of(pod);
        let id = self
            .cohorts
            .insert(CohortKey(Arc::new(pod.selector_view())), Cohort::default());
        for selection in &selections {
            self.selections[*selection].cohorts.insert(id);
        }
        self.cohorts[id].selections = selections;
        for mark in pod.index_hashes() {
            self.marked_cohorts.entry(mark).or_default().insert(id);
        }
        id
    }

    fn remove_cohort(&mut self, cohort: Id) {
        let Some((CohortKey(pod), Cohort { selections, .. })) = self.cohorts.remove(cohort) else {
            return;
        };
        for selection in selections {
            self.selections[selection].cohorts.remove(&cohort);
        }
        for mark in pod.index_hashes() {
            if let Some(others) = self.marked_cohorts.get_mut(&mark) {
                others.remove(&cohort);
                if others.is_empty() {
                    self.marked_cohorts.remove(&mark);
                }
            }
        }
    }

    /// The registered selections that match a pod.
    fn selections_of(&self, pod: &PodInfo) -> Vec<Id> {
        let marks = pod.index_hashes().map(Some).chain([None]);
        let proposed = marks.flat_map(|mark| self.marked_selections.get(&mark).into_iter().flatten());
        let mut found: Vec<Id> = proposed
            .copied()
            .filter(|id| self.selections.key(*id).matches(pod, &self.namespaces))
            .collect();
        found.sort_unstable();
        found.dedup();
        found
    }

    fn selection(&mut self, selection: &Arc<PodSelection>) -> Id {
        if let Some(id) = self.selections.find(selection) {
            return id;
        }
        self.new += 1;
        let id = self.selections.insert(selection.clone(), SelectionEntry::default());
        self.marked_selections
            .entry(selection.index_hash())
            .or_default()
            .push(id);
        let has = |cohort: &Id| selection.matches(&self.cohorts.key(*cohort).0, &self.namespaces);
        let cohorts: Vec<Id> = match selection.index_hash() {
            Some(mark) => self
                .marked_cohorts
                .get(&mark)
                .into_iter()
                .flatten()
                .copied()
                .filter(has)
                .collect(),
            None => self.cohorts.iter().map(|(id, ..)| id).filter(has).collect(),
        };
        for cohort in &cohorts {
            self.cohorts[*cohort].selections.push(id);
        }
        self.selections[id].cohorts = cohorts.into_iter().collect();
        id
    }

    fn link_cohort(&mut self, selection: Id, cohort: Id) {
        self.selections[selection].cohorts.insert(cohort);
        self.cohorts[cohort].selections.push(selection);
        for question in self.selections[selection].questions.clone() {
            self.count(question, cohort, 1);
        }
    }

    fn unlink_cohort(&mut self, selection: Id, cohort: Id) {
        self.selections[selection].cohorts.remove(&cohort);
        self.cohorts[cohort].selections.retain(|other| *other != selection);
        for question in self.selections[selection].questions.clone() {
            self.count(question, cohort, -1);
        }
    }

    fn count(&mut self, question: CountQuery, cohort: Id, sign: i64) {
        let extent = &self.extents[question.extent];
        let topology = &self.topologies[question.topology];
        for (slot, pods) in &self.cohorts[cohort].pods_by_node {
            if let Some(domain) = extent.includes(*slot).then(|| topology.domain(*slot)).flatten() {
                self.tallies[question.tally].0.add(domain, sign * pods);
            }
        }
    }

    fn topology(&mut self, key: &TopologyKey) -> Id {
        if let Some(id) = self.topologies.find(key) {
            return id;
        }
        self.new += 1;
        let mut topology = Topology::default();
        for (slot, node) in self.nodes.iter().enumerate() {
            topology.set_node(key, slot as Id, node.as_deref());
        }
        self.topologies.insert(key.clone(), topology)
    }

    fn extent(&mut self, key: EligibleNodesKey) -> Id {
        if let Some(id) = self.extents.find(&key) {
            return id;
        }
        let mut extent = EligibleNodes::default();
        let topologies = &self.topologies;
        for (slot, node) in self.nodes.iter().enumerate() {
            let Some(node) = node else { continue };
            let slot = slot as Id;
            let domain = topologies[key.topology].domain(slot);
            extent.insert(&key, slot, node, domain, |other| {
                topologies[other].domain(slot).is_some()
            });
        }
        self.extents.insert(key, extent)
    }

    /// Starts counting the pods of a selection.
    fn register_query(&mut self, selection: Id, key: EligibleNodesKey) -> CountQuery {
        let topology = key.topology;
        let extent = self.extent(key);
        if let Some(tally) = self.tallies.find(&(selection, extent)) {
            self.tallies[tally].1 = self.now;
            return CountQuery {
                tally,
                extent,
                topology,
            };
        }
        self.new += 1;
        let tally = self
            .tallies
            .insert((selection, extent), (DomainTally::default(), self.now));
        let question = CountQuery {
            tally,
            extent,
            topology,
        };
        self.selections[selection].questions.push(question);
        let cohorts: Vec<Id> = self.selections[selection].cohorts.iter().copied().collect();
        for cohort in cohorts {
            self.count(question, cohort, 1);
        }
        question
    }

    /// Registers the counts that the pod's constraints need.
    pub(crate) fn register_queries(&mut self, pod: &Arc<PodInfo>) -> PodQueries {
        self.now += 1;
        let mut queries = PodQueries::default();
        if let Some(affinity) = &pod.affinity {
            if let Some(required) = &affinity.required_selection {
                let required = self.selection(required);
                let terms = affinity.required.iter();
                queries.required = terms
                    .map(|term| self.term_query(required, &term.topology_key))
                    .collect();
            }
            let mut one = |term: &affinity::AffinityTerm| {
                let selection = self.selection(&term.pods);
                self.term_query(selection, &term.topology_key)
            };
            queries.forbidden = affinity.forbidden.iter().map(&mut one).collect();
            queries.preferred = affinity
                .preferred
                .iter()
                .map(|(term, weight)| (one(term), *weight))
                .collect();
        }
        if let Some(spread) = pod.spread() {
            queries.hard_spread = self.spread_queries(&spread.hard, true, false);
            queries.soft_spread = self.spread_queries(&spread.soft, spread.is_strict, true);
        }
        let existing = self.cohorts.find(&CohortKey(pod.clone()));
        let selections = existing.map_or_else(
            || self.selections_of(pod),
            |cohort| self.cohorts[cohort].selections.clone(),
        );
        queries.selected_by = selections;
        queries
            .selected_by
            .retain(|selection| !self.selections[*selection].terms.is_empty());
        queries
    }

    fn term_query(&mut self, pods: Id, topology_key: &str) -> CountQuery {
        let topology = self.topology(&TopologyKey::Label(topology_key.to_owned()));
        self.register_query(pods, EligibleNodesKey::all_nodes(topology))
    }

    /// With `needs_all`, only nodes that have the labels of all constraints count. For soft constraints each host
    /// counts its own pods, regardless of other node requirements.
    fn spread_queries(
        &mut self,
        constraints: &[SpreadConstraint],
        needs_all: bool,
        is_preference: bool,
    ) -> Vec<CountQuery> {
        let label = |constraint: &SpreadConstraint| TopologyKey::Label(constraint.topology_key.clone());
        let topologies: Vec<Id> = constraints.iter().map(|one| self.topology(&label(one))).collect();
        let others: Arc<[Id]> = if needs_all && topologies.len() > 1 {
            let mut sorted = topologies.clone();
            sorted.sort_unstable();
            sorted.into()
        } else {
            Arc::default()
        };
        let mut questions = Vec::with_capacity(constraints.len());
        for (constraint, topology) in constraints.iter().zip(&topologies) {
            let key = if is_preference && constraint.topology_key == HOSTNAME {
                EligibleNodesKey::all_nodes(self.topology(&TopologyKey::Each(HOSTNAME.to_owned())))
            } else {
                EligibleNodesKey {
                    topology: *topology,
                    others: others.clone(),
                    nodes: constraint.nodes.clone(),
                }
            };
            let selection = self.selection(&constraint.pods);
            questions.push(self.register_query(selection, key));
        }
        questions
    }

    /// Once more than `at_most` queries, selections and topologies are new, drops those unused since the last pruning.
    pub(crate) fn prune(&mut self, at_most: usize) {
        if self.new <= at_most {
            return;
        }
        let idle = self
            .tallies
            .iter()
            .filter(|(_, _, (_, last_used))| *last_used < self.swept);
        let idle: Vec<Id> = idle.map(|(id, ..)| id).collect();
        for id in idle {
            if let Some(((selection, _), _)) = self.tallies.remove(id) {
                self.selections[selection]
                    .questions
                    .retain(|question| question.tally != id);
            }
        }
        let idle = self
            .selections
            .iter()
            .filter(|(_, _, entry)| entry.questions.is_empty() && entry.terms.is_empty());
        let idle: Ids = idle.map(|(id, ..)| id).collect();
        for id in &idle {
            self.selections.remove(*id);
        }
        for (_, _, cohort) in self.cohorts.iter_mut() {
            cohort.selections.retain(|id| !idle.contains(id));
        }
        self.marked_selections.retain(|_, selections| {
            selections.retain(|id| !idle.contains(id));
            !selections.is_empty()
        });
        let extents: Ids = self.tallies.iter().map(|(_, (_, extent), _)| *extent).collect();
        let idle: Vec<Id> = self
            .extents
            .iter()
            .map(|(id, ..)| id)
            .filter(|id| !extents.contains(id))
            .collect();
        for id in idle {
            self.extents.remove(id);
        }
        let by_extents = self
            .extents
            .iter()
            .flat_map(|(_, key, _)| key.others.iter().copied().chain([key.topology]));
        let by_terms = self
            .selections
            .iter()
            .flat_map(|(_, _, entry)| entry.terms.iter().map(|terms| terms.topology));
        let topologies: Ids = by_extents.chain(by_terms).collect();
        let idle: Vec<Id> = self
            .topologies
            .iter()
            .map(|(id, ..)| id)
            .filter(|id| !topologies.contains(id))
            .collect();
        for id in idle {
            self.topologies.remove(id);
        }
        (self.swept, self.new) = (self.now, 0);
    }

    pub(crate) fn matches(&self, selection: &PodSelection, pod: &PodInfo) -> bool {
        selection.matches(pod, &self.namespaces)
    }

    pub(crate) fn lookup(&self, question: CountQuery) -> DomainCounts<'_> {
        DomainCounts {
            topology: &self.topologies[question.topology],
            extent: &self.extents[question.extent],
            tally: &self.tallies[question.tally].0,
        }
    }

    /// Required anti-affinity terms of placed pods that match this pod.
    pub(crate) fn forbidding<'a>(&'a self, queries: &'a PodQueries) -> impl Iterator<Item = DomainWeights<'a>> {
        self.terms(queries)
            .map(|terms| self.rated(terms, &terms.forbidding))
            .filter(|rated| !rated.by_domain.is_empty())
    }

    /// Required affinity terms of placed pods that match this pod.
    pub(crate) fn requiring<'a>(&'a self, queries: &'a PodQueries) -> impl Iterator<Item = DomainWeights<'a>> {
        self.terms(queries)
            .map(|terms| self.rated(terms, &terms.requiring))
            .filter(|rated| !rated.by_domain.is_empty())
    }

    /// Preferred affinity and anti-affinity terms of placed pods that match this pod.
    pub(crate) fn preferring<'a>(&'a self, queries: &'a PodQueries) -> impl Iterator<Item = DomainWeights<'a>> {
        self.terms(queries)
            .map(|terms| self.rated(terms, &terms.preferring))
            .filter(|rated| !rated.by_domain.is_empty())
    }

    fn terms<'a>(&'a self, queries: &'a PodQueries) -> impl Iterator<Item = &'a PlacedTerms> {
        queries
            .selected_by
            .iter()
            .flat_map(|selection| &self.selections[*selection].terms)
    }

    fn rated<'a>(&'a self, terms: &PlacedTerms, by_domain: &'a CountsById) -> DomainWeights<'a> {
        DomainWeights {
            topology: &self.topologies[terms.topology],
            by_domain,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct DomainCounts<'a> {
    topology: &'a Topology,
    extent: &'a EligibleNodes,
    tally: &'a DomainTally,
}

impl DomainCounts<'_> {
    pub(crate) fn domain(&self, slot: Id) -> Option<Id> {
        self.topology.domain(slot)
    }

    pub(crate) fn pods(&self, domain: Id) -> i64 {
        self.tally.pods(domain)
    }

    /// Whether no pod in the cluster matches.
    pub(crate) fn is_empty(&self) -> bool {
        self.tally.is_empty()
    }

    /// The minimum pod count of any domain; 0 if there are fewer than `min_domains` domains.
    pub(crate) fn min_count(&self, min_domains: i64) -> i64 {
        let domains = self.extent.domains();
        if (domains as i64) < min_domains {
            0
        } else {
            self.tally.min_count(domains)
        }
    }
}

/// Per-domain totals of the terms of placed pods.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DomainWeights<'a> {
    topology: &'a Topology,
    by_domain: &'a CountsById,
}

impl DomainWeights<'_> {
    /// The total for a node's domain; 0 for a node without one.
    pub(crate) fn at(&self, slot: Id) -> i64 {
        let domain = self.topology.domain(slot);
        domain
            .and_then(|domain| self.by_domain.get(&domain))
            .copied()
            .unwrap_or(0)
    }
}
