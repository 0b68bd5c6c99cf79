//! Finds ports that no client may reach. Whether one particular client should be allowed is not knowable.

use std::collections::HashMap;
use std::ptr;

use api::networking::v1::{NetworkPolicy, NetworkPolicyIngressRule, NetworkPolicyPeer, NetworkPolicyPort};

use crate::fields::{HasSpec, items, text};
use crate::pod::Pod;
use crate::snapshot::Snapshot;

pub(super) struct Policies<'a> {
    snapshot: &'a Snapshot,
    /// By the address of an ingress rule: whether any of its peers may exist.
    has_clients: HashMap<*const NetworkPolicyIngressRule, bool>,
    /// The most recent pod, since all ports of a Service usually lead to the same one.
    last: Option<(&'a Pod, Isolation<'a>)>,
}

/// The effect of all policies on one pod.
#[derive(Default)]
struct Isolation<'a> {
    /// The policy to report, or `None` if every port is open.
    policy: Option<&'a NetworkPolicy>,
    /// Sorted and disjoint.
    open: Vec<PortRange<'a>>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PortRange<'a> {
    protocol: &'a str,
    first: i32,
    last: i32,
}

impl<'a> Policies<'a> {
    pub fn new(snapshot: &'a Snapshot) -> Self {
        Self {
            snapshot,
            has_clients: HashMap::new(),
            last: None,
        }
    }

    /// A policy that isolates the pod, if no policy opens the port.
    pub fn blocking(&mut self, pod: &'a Pod, port: i32, protocol: &str) -> Option<&'a NetworkPolicy> {
        if pod.spec.host_network {
            return None;
        }
        if self.last.as_ref().is_none_or(|(last, _)| !ptr::eq(*last, pod)) {
            self.last = Some((pod, self.isolation(pod)));
        }
        let (_, Isolation { policy, open }) = self.last.as_ref()?;
        let index = open.partition_point(|range| (range.protocol, range.last) < (protocol, port));
        let is_open = open
            .get(index)
            .is_some_and(|range| range.protocol == protocol && range.first <= port);
        policy.filter(|_| !is_open)
    }

    fn isolation(&mut self, pod: &Pod) -> Isolation<'a> {
        let namespace = &pod.metadata.namespace;
        let policies: Vec<&NetworkPolicy> = self
            .snapshot
            .within::<NetworkPolicy>(namespace)
            .filter(|policy| isolates(policy, pod, "Ingress"))
            .collect();
        let mut open = Vec::new();
        for rule in policies.iter().flat_map(|policy| items(&policy.spec().ingress)) {
            let ports = items(&rule.ports);
            if !pod.budget.spend(1 + ports.len()) {
                return Isolation::default();
            }
            if !self.has_clients(rule, namespace) {
                continue;
            }
            if ports.is_empty() {
                return Isolation::default();
            }
            open.extend(ports.iter().filter_map(|entry| port_range(entry, pod)));
        }
        open.sort_unstable();
        open.dedup_by(|next, kept| {
            let overlaps = next.protocol == kept.protocol && next.first <= kept.last;
            if overlaps {
                kept.last = kept.last.max(next.last);
            }
            overlaps
        });
        // The mistake is more likely in a policy with rules than in a default deny.
        let policy = policies
            .into_iter()
            .max_by_key(|policy| items(&policy.spec().ingress).len());
        Isolation { policy, open }
    }

    fn has_clients(&mut self, rule: &NetworkPolicyIngressRule, namespace: &str) -> bool {
        let may_exist = |peer: &NetworkPolicyPeer| {
            peer.ip_block.is_some()
                || peer.namespace_selector.is_some()
                || self
                    .snapshot
                    .active_pods(namespace)
                    .any(|client| client.matches(peer.pod_selector.as_ref()))
        };
        let peers = items(&rule.from);
        *self
            .has_clients
            .entry(ptr::from_ref(rule))
            .or_insert_with(|| peers.is_empty() || peers.iter().any(may_exist))
    }
}

/// A policy that limits the connections that the pod may open.
pub(super) fn egress_policy<'a>(snapshot: &'a Snapshot, pod: &Pod) -> Option<&'a NetworkPolicy> {
    snapshot
        .within::<NetworkPolicy>(&pod.metadata.namespace)
        .find(|policy| !pod.spec.host_network && isolates(policy, pod, "Egress"))
}

fn isolates(policy: &NetworkPolicy, pod: &Pod, direction: &str) -> bool {
    let spec = policy.spec();
    items(&spec.policy_types).iter().any(|kind| kind == direction) && pod.matches(spec.pod_selector.as_ref())
}

/// `None` for a named port that the pod does not have.
fn port_range<'a>(entry: &'a NetworkPolicyPort, pod: &Pod) -> Option<PortRange<'a>> {
    let protocol = text(&entry.protocol);
    if entry.port.is_none() {
        return Some(PortRange {
            protocol,
            first: 0,
            last: i32::MAX,
        });
    }
    let first = pod.resolve_port(entry.port.as_ref())?;
    let last = entry.end_port.unwrap_or(first);
    Some(PortRange { protocol, first, last })
}
