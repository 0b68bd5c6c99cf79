//! Finds ports that no client may reach. Whether one particular client should be allowed is not knowable.

use std::collections::HashMap;
use std::ptr;

use serde_json::Value;

use crate::json::Json;
use crate::pod::Pod;
use crate::snapshot::Snapshot;

pub(super) struct Policies<'a> {
    snapshot: &'a Snapshot,
    /// By the address of an ingress rule: whether any of its peers may exist.
    has_clients: HashMap<*const Value, bool>,
    /// The most recent pod, since all ports of a Service usually lead to the same one.
    last: Option<(&'a Pod, Isolation<'a>)>,
}

/// The effect of all policies on one pod.
#[derive(Default)]
struct Isolation<'a> {
    /// The policy to report, or `None` if every port is open.
    policy: Option<&'a Value>,
    /// Sorted and disjoint.
    open: Vec<PortRange<'a>>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PortRange<'a> {
    protocol: &'a str,
    first: i64,
    last: i64,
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
    pub fn blocking(&mut self, pod: &'a Pod, port: i64, protocol: &str) -> Option<&'a Value> {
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
        let isolates = |policy: &&Value| {
            let spec = &policy["spec"];
            spec["policyTypes"].items().iter().any(|kind| kind == "Ingress") && pod.matches(&spec["podSelector"])
        };
        let namespace = &pod.metadata.namespace;
        let policies: Vec<&Value> = self
            .snapshot
            .within("NetworkPolicy", namespace)
            .filter(isolates)
            .collect();
        let mut open = Vec::new();
        for rule in policies.iter().flat_map(|policy| policy["spec"]["ingress"].items()) {
            let ports = rule["ports"].items();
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
            .max_by_key(|policy| policy["spec"]["ingress"].items().len());
        Isolation { policy, open }
    }

    fn has_clients(&mut self, rule: &Value, namespace: &str) -> bool {
        let may_exist = |peer: &Value| {
            peer["ipBlock"].is_object()
                || peer["namespaceSelector"].is_object()
                || self
                    .snapshot
                    .active_pods(namespace)
                    .any(|client| client.matches(&peer["podSelector"]))
        };
        let peers = rule["from"].items();
        *self
            .has_clients
            .entry(ptr::from_ref(rule))
            .or_insert_with(|| peers.is_empty() || peers.iter().any(may_exist))
    }
}

/// A policy that limits the connections that the pod may open.
pub(super) fn egress_policy<'a>(snapshot: &'a Snapshot, pod: &Pod) -> Option<&'a Value> {
    snapshot
        .within("NetworkPolicy", &pod.metadata.namespace)
        .find(|policy| {
            let spec = &policy["spec"];
            !pod.spec.host_network
                && spec["policyTypes"].items().iter().any(|kind| kind == "Egress")
                && pod.matches(&spec["podSelector"])
        })
}

/// `None` for a named port that the pod does not have.
fn port_range<'a>(entry: &'a Value, pod: &Pod) -> Option<PortRange<'a>> {
    let protocol = entry["protocol"].text();
    if entry["port"].is_null() {
        return Some(PortRange {
            protocol,
            first: 0,
            last: i64::MAX,
        });
    }
    let first = pod.resolve_port(&entry["port"])?;
    let last = entry["endPort"].as_i64().unwrap_or(first);
    Some(PortRange { protocol, first, last })
}
