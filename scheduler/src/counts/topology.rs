//! Partitions nodes into topology domains by label, and tracks which nodes are eligible for a constraint.

use std::collections::HashMap;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use api::Object;
use api::core::v1::{Node, PodSpec};
use placement_rules::node::{RequiredNodeAffinity, tolerates};

use super::selection::hash_of;
use super::table::Id;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum TopologyKey {
    /// The value of a label.
    Label(String),
    /// Each node with this label is its own domain, whatever the value.
    Each(String),
}

impl TopologyKey {
    fn value<'a>(&self, node: &'a Node) -> Option<&'a str> {
        match self {
            Self::Label(key) => node.labels().get(key).map(String::as_str),
            Self::Each(key) => node.labels().contains_key(key).then(|| node.name()),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Topology {
    domains: HashMap<String, Id>,
    /// Label value and node count of each domain; an empty domain's ID is reused.
    nodes: Vec<(String, u32)>,
    free: Vec<Id>,
    /// The domain of each node, by its slot.
    domain_by_slot: Vec<Option<Id>>,
}

impl Topology {
    pub(crate) fn set_node(&mut self, key: &TopologyKey, slot: Id, node: Option<&Node>) {
        let at = slot as usize;
        let value = node.and_then(|node| key.value(node));
        if self.domain_by_slot.len() <= at {
            // Pods can name any key, so one that no node has must take no memory per node.
            if value.is_none() {
                return;
            }
            self.domain_by_slot.resize(at + 1, None);
        }
        // Add before removing, so that an unchanged domain keeps its ID.
        let new = value.map(|value| self.enter(value));
        let old = std::mem::replace(&mut self.domain_by_slot[at], new);
        if let Some(domain) = old {
            self.leave(domain);
        }
    }

    fn enter(&mut self, value: &str) -> Id {
        let domain = match self.domains.get(value) {
            Some(domain) => *domain,
            None => {
                let domain = self.free.pop().unwrap_or_else(|| {
                    self.nodes.push((String::new(), 0));
                    (self.nodes.len() - 1) as Id
                });
                value.clone_into(&mut self.nodes[domain as usize].0);
                self.domains.insert(value.to_owned(), domain);
                domain
            }
        };
        self.nodes[domain as usize].1 += 1;
        domain
    }

    fn leave(&mut self, domain: Id) {
        let (value, nodes) = &mut self.nodes[domain as usize];
        *nodes -= 1;
        if *nodes == 0 {
            self.domains.remove(value);
            self.free.push(domain);
        }
    }

    /// The domain of a node; `None` for one without the label.
    pub(crate) fn domain(&self, slot: Id) -> Option<Id> {
        self.domain_by_slot.get(slot as usize).copied().flatten()
    }
}

/// Node inclusion policy of a spread constraint (KEP-3094).
#[derive(Clone, Debug)]
pub struct NodeInclusionPolicy {
    spec: Arc<PodSpec>,
    affinity: bool,
    taints: bool,
    /// Fingerprint used for equality.
    print: String,
    /// Hash of the fingerprint, which can be long.
    digest: u64,
}

impl NodeInclusionPolicy {
    /// Honors the pod's node selector and affinity, its tolerations, or both; `None` if no node is excluded.
    pub(crate) fn new(spec: &Arc<PodSpec>, affinity: bool, taints: bool) -> Option<Self> {
        let affinity = affinity && RequiredNodeAffinity::from_pod_spec(spec).is_some();
        if !affinity && !taints {
            return None;
        }
        let wanted = affinity.then(|| RequiredNodeAffinity::from_pod_spec(spec)).flatten();
        let tolerations = taints.then_some(&spec.tolerations);
        let print = format!("{wanted:?} {tolerations:?}");
        Some(Self {
            spec: spec.clone(),
            affinity,
            taints,
            digest: hash_of(&print),
            print,
        })
    }

    fn includes(&self, node: &Node) -> bool {
        let is_accepted = !self.affinity
            || RequiredNodeAffinity::from_pod_spec(&self.spec).is_none_or(|wanted| wanted.accepts(node.into()));
        let taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
        let mut repelling = taints.filter(|taint| taint.effect != "PreferNoSchedule");
        let tolerations = || self.spec.tolerations.iter().flatten();
        let is_tolerated =
            !self.taints || repelling.all(|taint| tolerations().any(|toleration| tolerates(toleration, taint)));
        is_accepted && is_tolerated
    }
}

impl PartialEq for NodeInclusionPolicy {
    fn eq(&self, other: &Self) -> bool {
        self.print == other.print
    }
}

impl Eq for NodeInclusionPolicy {}

impl Hash for NodeInclusionPolicy {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.digest.hash(state);
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct EligibleNodesKey {
    pub topology: Id,
    /// The topologies in which a node must have a domain, shared by a pod's constraints. Empty if it is only this one.
    pub others: Arc<[Id]>,
    pub nodes: Option<Arc<NodeInclusionPolicy>>,
}

impl EligibleNodesKey {
    /// All nodes that have a domain in the topology.
    pub(crate) fn all_nodes(topology: Id) -> Self {
        Self {
            topology,
            others: Arc::default(),
            nodes: None,
        }
    }
}

/// The nodes eligible for a constraint, and their domains.
#[derive(Debug, Default)]
pub(crate) struct EligibleNodes {
    includes: Vec<bool>,
    /// Number of eligible nodes in each domain.
    nodes: Vec<u32>,
    domains: usize,
}

impl EligibleNodes {
    /// Must be called while the topology still has the node's domain.
    pub(crate) fn remove(&mut self, slot: Id, topology: &Topology) {
        let Some(included) = self.includes.get_mut(slot as usize) else {
            return;
        };
        if let Some(domain) = topology.domain(slot).filter(|_| std::mem::take(included)) {
            let nodes = &mut self.nodes[domain as usize];
            *nodes -= 1;
            self.domains -= usize::from(*nodes == 0);
        }
    }

    /// Adds a node if it is eligible. `matches_node` returns whether it has a domain in a given topology.
    pub(crate) fn insert(
        &mut self,
        key: &EligibleNodesKey,
        slot: Id,
        node: &Node,
        domain: Option<Id>,
        matches_node: impl Fn(Id) -> bool,
    ) {
        let Some(domain) = domain else { return };
        if !key.others.iter().all(|other| matches_node(*other))
            || !key.nodes.as_ref().is_none_or(|rule| rule.includes(node))
        {
            return;
        }
        let at = slot as usize;
        let domain = domain as usize;
        if self.includes.len() <= at {
            self.includes.resize(at + 1, false);
        }
        if self.nodes.len() <= domain {
            self.nodes.resize(domain + 1, 0);
        }
        self.includes[at] = true;
        self.domains += usize::from(self.nodes[domain] == 0);
        self.nodes[domain] += 1;
    }

    pub(crate) fn includes(&self, slot: Id) -> bool {
        self.includes.get(slot as usize).copied().unwrap_or(false)
    }

    pub(crate) fn domains(&self) -> usize {
        self.domains
    }
}
