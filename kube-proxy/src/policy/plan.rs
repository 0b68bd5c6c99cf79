//! Resolves policies, pods and namespaces into the allow rules of each local pod.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;

use api::Object;
use api::core::v1::Namespace;
use api::labels::Selector;
use api::meta::{IntOrString, LabelSelector};
use api::networking::v1::{NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort};
use ipnet::IpNet;
use service_limits::oldest_first;
use tenant_isolation::{Budget, Limits, NamespaceBudgets, Rejection};

use super::{AllowRule, PeerScope, PolicyDirection, PolicyPeers, PolicyPod, PolicyPorts, PolicySet, ranges};
use crate::rules::PortProtocol;

/// In steps. One step compares one pod or namespace with one requirement of a selector.
const LIMITS: Limits = Limits {
    object: 10_000_000,
    namespace: 25_000_000,
};
// Roughly proportional to the time that the kernel needs to load each.
const ELEMENT_COST: usize = 50;
const RULE_COST: usize = 500;
const SET_COST: usize = 5_000;
/// For a peer that becomes an element only if it has a named port.
const CANDIDATE_COST: usize = 5;

/// The node information that a policy plan needs.
#[derive(Clone, Debug, Default)]
pub struct NodeTopology {
    pub node: String,
    /// This node's pod CIDRs.
    pub networks: BTreeSet<IpNet>,
    /// For each node, its tunnel address in the pod network (the source of its tunnelled traffic) and its own
    /// addresses.
    pub tunnels: Vec<(IpAddr, Vec<IpAddr>)>,
}

/// Computes what the node must enforce. An invalid selector selects nothing; API validation should have rejected it.
pub fn plan_policies(
    policies: &[Arc<NetworkPolicy>],
    pods: &[Arc<PolicyPod>],
    namespaces: &[Arc<Namespace>],
    topology: &NodeTopology,
) -> PolicySet {
    if policies.is_empty() {
        return PolicySet::default();
    }
    let index = ClusterIndex::new(pods, namespaces, topology);
    let mut set = PolicySet {
        networks: topology.networks.clone(),
        local_pods: index
            .local_pods
            .values()
            .flatten()
            .flat_map(|pod| pod.addresses.iter().copied())
            .collect(),
        ..PolicySet::default()
    };
    let budgets = NamespaceBudgets::new(LIMITS);
    let mut chains_by_pod: BTreeMap<(PolicyDirection, IpAddr), BTreeSet<String>> = BTreeMap::new();
    for policy in oldest_first(policies) {
        let Some(local_pods) = index.local_pods.get(policy.namespace()) else {
            continue;
        };
        let budget = budgets.for_object(policy.namespace());
        let mut planner = PolicyPlanner {
            index: &index,
            policy,
            budget: &budget,
            selected: local_pods.clone(),
            existing_peers: &set.peers,
            reach: &mut set.reach,
            output: PolicySet::default(),
        };
        let result = budget.run(|| planner.plan());
        let PolicyPlanner {
            selected, mut output, ..
        } = planner;
        if let Err(rejection) = result {
            output = PolicySet::default();
            set.rejected.insert(policy.key(), rejection);
        }
        for direction in directions(policy) {
            let chain = output.chains.iter().find(|(_, (own, _))| *own == direction);
            for address in selected.iter().flat_map(|pod| &pod.addresses) {
                chains_by_pod
                    .entry((direction, *address))
                    .or_default()
                    .extend(chain.map(|(name, _)| name.clone()));
            }
        }
        set.chains.extend(output.chains);
        set.peers.extend(output.peers);
        set.named_ports.extend(output.named_ports);
    }
    for (key, chains) in chains_by_pod {
        let content = (key.0, chains);
        let name = hashed_name("pod", &content);
        set.isolated.insert(key, name.clone());
        set.pod_chains.insert(name, content);
    }
    set
}

fn hashed_name(prefix: &str, content: impl Hash) -> String {
    let mut hasher = DefaultHasher::new();
    content.hash(&mut hasher);
    format!("{prefix}-{:016x}", hasher.finish())
}

fn directions(policy: &NetworkPolicy) -> Vec<PolicyDirection> {
    let Some(spec) = &policy.spec else {
        return vec![PolicyDirection::Ingress, PolicyDirection::Egress];
    };
    let types = spec.policy_types.as_deref().unwrap_or_default();
    let mut directions = Vec::new();
    if types.is_empty() || types.iter().any(|name| name == "Ingress") {
        directions.push(PolicyDirection::Ingress);
    }
    if types.iter().any(|name| name == "Egress") || (types.is_empty() && spec.egress.is_some()) {
        directions.push(PolicyDirection::Egress);
    }
    directions
}

#[derive(Default)]
struct ClusterIndex<'a> {
    /// By namespace, since a selector usually covers only a few.
    pods: HashMap<&'a str, Vec<&'a PolicyPod>>,
    local_pods: HashMap<&'a str, Vec<&'a PolicyPod>>,
    namespaces: &'a [Arc<Namespace>],
    /// Tunnel addresses, by their node's first address of each family.
    tunnels: BTreeMap<IpAddr, Vec<IpAddr>>,
}

impl<'a> ClusterIndex<'a> {
    fn new(pods: &'a [Arc<PolicyPod>], namespaces: &'a [Arc<Namespace>], topology: &NodeTopology) -> Self {
        let mut index = Self {
            namespaces,
            ..Self::default()
        };
        for pod in pods.iter().filter(|pod| !pod.addresses.is_empty()) {
            index.pods.entry(pod.namespace()).or_default().push(pod);
            if pod.node == topology.node {
                index.local_pods.entry(pod.namespace()).or_default().push(pod);
            }
        }
        for (tunnel, addresses) in &topology.tunnels {
            for is_ipv6 in [false, true] {
                if let Some(address) = addresses.iter().find(|address| address.is_ipv6() == is_ipv6) {
                    index.tunnels.entry(*address).or_default().push(*tunnel);
                }
            }
        }
        index
    }
}

/// Plans one policy for all the pods that it selects.
struct PolicyPlanner<'a> {
    index: &'a ClusterIndex<'a>,
    policy: &'a NetworkPolicy,
    budget: &'a Budget,
    /// Starts with all local pods of the namespace, so that an early failure leaves none open.
    selected: Vec<&'a PolicyPod>,
    existing_peers: &'a BTreeMap<String, BTreeSet<IpAddr>>,
    reach: &'a mut PeerScope,
    /// The policy's chains and sets.
    output: PolicySet,
}

impl<'a> PolicyPlanner<'a> {
    fn plan(&mut self) -> Result<(), Rejection> {
        // The API server's defaults give every policy a spec, so only the informer's fallback lacks one.
        let spec = self.policy.spec.as_ref().ok_or(Rejection::Undecodable)?;
        let selector = parse_selector(spec.pod_selector.as_ref());
        self.selected.retain(|pod| selector.matches(&pod.labels));
        if self.selected.is_empty() {
            return Ok(());
        }
        // Pods with the same labels share a chain, and with it the jump to this policy.
        let label_sets: HashSet<_> = self.selected.iter().map(|pod| Arc::as_ptr(&pod.labels)).collect();
        for direction in directions(self.policy) {
            self.budget.charge(label_sets.len() * RULE_COST)?;
            let rules: Vec<_> = match direction {
                PolicyDirection::Ingress => spec
                    .ingress
                    .iter()
                    .flatten()
                    .map(|rule| (&rule.from, &rule.ports))
                    .collect(),
                PolicyDirection::Egress => spec
                    .egress
                    .iter()
                    .flatten()
                    .map(|rule| (&rule.to, &rule.ports))
                    .collect(),
            };
            let mut allowed = Vec::new();
            for (peers, ports) in rules {
                allowed.extend(self.plan_rule(
                    direction,
                    peers.as_deref().unwrap_or_default(),
                    ports.as_deref().unwrap_or_default(),
                )?);
            }
            let chain = (direction, allowed);
            self.output.chains.insert(hashed_name("allow", &chain), chain);
        }
        Ok(())
    }

    /// Combines at most three sets of peers with at most four sets of ports.
    fn plan_rule(
        &mut self,
        direction: PolicyDirection,
        peers: &[NetworkPolicyPeer],
        ports: &[NetworkPolicyPort],
    ) -> Result<Vec<AllowRule>, Rejection> {
        let mut allowed = Vec::new();
        let mut port_sets = numbered_ports(ports);
        if let Some(ports) = self.resolve_named_ports(direction, peers, ports)? {
            match direction {
                PolicyDirection::Ingress => port_sets.push(ports),
                // The set has only the addresses of peers.
                PolicyDirection::Egress => allowed.push(AllowRule {
                    peers: PolicyPeers::Any,
                    ports,
                }),
            }
        }
        if !port_sets.is_empty() {
            for peers in self.resolve_peers(peers)? {
                allowed.extend(port_sets.iter().map(|ports| AllowRule {
                    peers: peers.clone(),
                    ports: ports.clone(),
                }));
            }
        }
        self.budget.charge(allowed.iter().map(rule_cost).sum())?;
        Ok(allowed)
    }

    /// A name resolves per pod: on the selected pods for ingress, and on the peers for egress.
    fn resolve_named_ports(
        &mut self,
        direction: PolicyDirection,
        peers: &[NetworkPolicyPeer],
        ports: &[NetworkPolicyPort],
    ) -> Result<Option<PolicyPorts>, Rejection> {
        let mut names = BTreeSet::new();
        for port in ports {
            if let Some(IntOrString::String(name)) = &port.port {
                names.extend(PortProtocol::parse(port.protocol.as_deref()).map(|protocol| (protocol, name)));
            }
        }
        if names.is_empty() {
            return Ok(None);
        }
        let pods = match direction {
            PolicyDirection::Ingress => self.selected.clone(),
            PolicyDirection::Egress if peers.is_empty() => {
                *self.reach = PeerScope::All;
                self.index.pods.values().flatten().copied().collect()
            }
            PolicyDirection::Egress => self.select_pods(peers, CANDIDATE_COST)?,
        };
        self.budget.charge(SET_COST + pods.len() * names.len())?;
        let mut members = BTreeSet::new();
        for pod in pods {
            for (protocol, name) in &names {
                let Some(number) = pod.named_port(*protocol, name) else {
                    continue;
                };
                self.budget.charge(pod.addresses.len() * ELEMENT_COST)?;
                members.extend(pod.addresses.iter().map(|address| (*address, *protocol, number)));
            }
        }
        let name = hashed_name("ports", (self.policy.key(), self.output.named_ports.len()));
        self.output.named_ports.insert(name.clone(), members);
        Ok(Some(PolicyPorts::Named(name)))
    }

    fn resolve_peers(&mut self, peers: &[NetworkPolicyPeer]) -> Result<Vec<PolicyPeers>, Rejection> {
        if peers.is_empty() {
            return Ok(vec![PolicyPeers::Any]);
        }
        let mut resolved = Vec::new();
        for family in self
            .resolve_ip_blocks(peers)?
            .chunk_by(|a, b| a.start().is_ipv6() == b.start().is_ipv6())
        {
            resolved.push(PolicyPeers::Ranges(family.to_vec()));
        }
        let selectors: Vec<_> = peers.iter().filter(|peer| peer.ip_block.is_none()).collect();
        if selectors.is_empty() {
            return Ok(resolved);
        }
        // Named after its selectors, so that policies share the set and its name is stable as pods change.
        let is_relative = selectors.iter().any(|peer| peer.namespace_selector.is_none());
        let name = hashed_name(
            "pods",
            (is_relative.then(|| self.policy.namespace()), format!("{selectors:?}")),
        );
        if !self.existing_peers.contains_key(&name) && !self.output.peers.contains_key(&name) {
            self.budget.charge(SET_COST)?;
            let pods = self.select_pods(peers, ELEMENT_COST)?;
            let members = pods.iter().flat_map(|pod| pod.addresses.iter().copied());
            self.output.peers.insert(name.clone(), members.collect());
        }
        resolved.push(PolicyPeers::Set(name));
        Ok(resolved)
    }

    /// A node's tunnel address is treated like its own, so that a policy does not depend on a packet's path.
    fn resolve_ip_blocks(&self, peers: &[NetworkPolicyPeer]) -> Result<Vec<RangeInclusive<IpAddr>>, Rejection> {
        let mut allowed = Vec::new();
        for block in peers.iter().filter_map(|peer| peer.ip_block.as_ref()) {
            let Some(network) = ranges::parse_cidr(&block.cidr) else {
                continue;
            };
            let except = ranges::merge(
                block
                    .except
                    .iter()
                    .flatten()
                    .filter_map(|cidr| ranges::parse_cidr(cidr))
                    .collect(),
            );
            let mut holes = except.clone();
            for (address, tunnels) in self.index.tunnels.range(network.clone()) {
                self.budget.charge(ELEMENT_COST)?;
                let tunnels = tunnels.iter().map(|tunnel| *tunnel..=*tunnel);
                if ranges::contains(&except, *address) {
                    holes.extend(tunnels);
                } else {
                    allowed.extend(tunnels);
                }
            }
            allowed.extend(ranges::subtract(&network, holes));
        }
        Ok(ranges::merge(allowed))
    }

    /// The pods that the peers select, possibly with duplicates.
    fn select_pods(
        &mut self,
        peers: &[NetworkPolicyPeer],
        cost_per_pod: usize,
    ) -> Result<Vec<&'a PolicyPod>, Rejection> {
        let mut selected = Vec::new();
        for peer in peers.iter().filter(|peer| peer.ip_block.is_none()) {
            let selector = parse_selector(peer.pod_selector.as_ref());
            for namespace in self.select_namespaces(peer.namespace_selector.as_ref())? {
                if let PeerScope::Namespaces(names) = self.reach
                    && !names.contains(namespace)
                {
                    names.insert(namespace.to_owned());
                }
                let Some(pods) = self.index.pods.get(namespace) else {
                    continue;
                };
                self.budget
                    .charge(pods.len() * selector_cost(peer.pod_selector.as_ref()))?;
                for pod in pods.iter().filter(|pod| selector.matches(&pod.labels)) {
                    self.budget.charge(cost_per_pod)?;
                    selected.push(*pod);
                }
            }
        }
        Ok(selected)
    }

    fn select_namespaces(&self, selector: Option<&LabelSelector>) -> Result<Vec<&'a str>, Rejection> {
        if selector.is_none() {
            return Ok(vec![self.policy.namespace()]);
        }
        self.budget
            .charge(self.index.namespaces.len() * selector_cost(selector))?;
        let selector = parse_selector(selector);
        let selected = self
            .index
            .namespaces
            .iter()
            .filter(|namespace| selector.matches(namespace.labels()));
        Ok(selected.map(|namespace| namespace.name()).collect())
    }
}

/// One set for each protocol. An empty list means all ports. Invalid ports are skipped.
fn numbered_ports(ports: &[NetworkPolicyPort]) -> Vec<PolicyPorts> {
    if ports.is_empty() {
        return vec![PolicyPorts::Any];
    }
    let mut sets = Vec::new();
    for protocol in PortProtocol::ALL {
        let own = ports
            .iter()
            .filter(|port| PortProtocol::parse(port.protocol.as_deref()) == Some(protocol));
        let merged = ranges::merge(own.filter_map(port_range).collect());
        if !merged.is_empty() {
            sets.push(PolicyPorts::Ranges(protocol, merged));
        }
    }
    sets
}

fn port_range(port: &NetworkPolicyPort) -> Option<RangeInclusive<u16>> {
    match port.port {
        None => Some(0..=u16::MAX),
        Some(IntOrString::Int(first)) => Some(first.try_into().ok()?..=port.end_port.unwrap_or(first).try_into().ok()?),
        Some(IntOrString::String(_)) => None,
    }
}

fn rule_cost(rule: &AllowRule) -> usize {
    let inline_set_cost = |length| {
        if length > 1 {
            SET_COST + length * ELEMENT_COST
        } else {
            0
        }
    };
    let mut cost = RULE_COST;
    if let PolicyPeers::Ranges(ranges) = &rule.peers {
        cost += inline_set_cost(ranges.len());
    }
    if let PolicyPorts::Ranges(_, ranges) = &rule.ports {
        cost += inline_set_cost(ranges.len());
    }
    cost
}

fn selector_cost(selector: Option<&LabelSelector>) -> usize {
    let Some(selector) = selector else { return 1 };
    let labels = selector.match_labels.as_ref().map_or(0, BTreeMap::len);
    let expressions = selector.match_expressions.as_ref().map_or(0, Vec::len);
    (labels + expressions).max(1)
}

fn parse_selector(selector: Option<&LabelSelector>) -> Selector {
    match selector {
        None => Selector::everything(),
        Some(selector) => Selector::from_label_selector(selector).unwrap_or_else(|_| Selector::nothing()),
    }
}
