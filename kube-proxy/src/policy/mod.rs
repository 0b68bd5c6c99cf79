//! NetworkPolicy enforcement for the pods of this node.
//!
//! [`plan`] resolves policies, pods and namespaces into a [`PolicySet`] (pure), [`render`] writes the difference
//! between two sets as one nft transaction in a separate table, and [`run`] keeps the kernel in sync.
//!
//! The node routes every pod packet, so filtering happens in the forward hook, after Service DNAT and before
//! masquerading. Always allowed: traffic from the node to its pods (probes), from pods to the node's DNS, and
//! established connections. While any policy exists, a local pod address that no plan has seen yet is blocked, because
//! a policy may select its pod.

mod boot_rules;
mod denials;
mod plan;
mod pod_info;
mod ranges;
mod render;
mod run;

pub use denials::{Denial, read_denials};
pub use plan::{NodeTopology, plan_policies};
pub use pod_info::PolicyPod;
pub use render::{TABLE, create_if_absent, reload, remove, update};
pub use run::run;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use ipnet::IpNet;

use crate::rejections::RejectedObjects;
use crate::rules::PortProtocol;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PolicyDirection {
    Ingress,
    Egress,
}

impl PolicyDirection {
    fn name(self) -> &'static str {
        match self {
            Self::Ingress => "ingress",
            Self::Egress => "egress",
        }
    }
}

/// The other side of a connection.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum PolicyPeers {
    Any,
    /// The members of a set in [`PolicySet::peers`].
    Set(String),
    /// Disjoint address ranges of one family.
    Ranges(Vec<RangeInclusive<IpAddr>>),
}

/// Destination ports.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum PolicyPorts {
    /// Every protocol, every port.
    Any,
    /// Disjoint ranges.
    Ranges(PortProtocol, Vec<RangeInclusive<u16>>),
    /// The members of a set in [`PolicySet::named_ports`].
    Named(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct AllowRule {
    pub peers: PolicyPeers,
    pub ports: PolicyPorts,
}

/// The contents of the policy table. Chains are named after their content, so a chain never changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PolicySet {
    /// Local pods selected by a policy, each with its entry in `pod_chains`.
    pub isolated: BTreeMap<(PolicyDirection, IpAddr), String>,
    /// The entries in `chains` that apply to a pod. Traffic that none of them allows is dropped.
    pub pod_chains: BTreeMap<String, (PolicyDirection, BTreeSet<String>)>,
    /// The allow rules of each policy and direction.
    pub chains: BTreeMap<String, (PolicyDirection, Vec<AllowRule>)>,
    /// Addresses of selected pods.
    pub peers: BTreeMap<String, BTreeSet<IpAddr>>,
    /// The destinations that port names stand for.
    pub named_ports: BTreeMap<String, BTreeSet<(IpAddr, PortProtocol, u16)>>,
    /// This node's pod CIDRs.
    pub networks: BTreeSet<IpNet>,
    /// Local pods that the plan has seen.
    pub local_pods: BTreeSet<IpAddr>,
    /// The namespaces that were searched for peers.
    pub reach: PeerScope,
    /// Policies that isolate their pods but allow nothing.
    pub rejected: RejectedObjects,
}

/// The pods of other nodes that a plan depends on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerScope {
    Namespaces(BTreeSet<String>),
    All,
}

impl Default for PeerScope {
    fn default() -> Self {
        Self::Namespaces(BTreeSet::new())
    }
}

impl PeerScope {
    /// Whether a pod affects the plan for `node`.
    fn includes(&self, pod: &PolicyPod, node: &str) -> bool {
        let is_reached = match self {
            Self::Namespaces(names) => names.contains(pod.namespace()),
            Self::All => true,
        };
        !pod.addresses.is_empty() && (is_reached || pod.node == node)
    }
}

#[cfg(test)]
mod tests;
