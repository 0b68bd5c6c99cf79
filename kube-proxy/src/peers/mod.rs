//! Detects unreachable nodes, so that traffic avoids them long before the API marks them NotReady.
//!
//! [`plan`] lists the ways to probe each node (pure), [`detector`] decides which probes to send and what their silence
//! means (pure), [`prober`] sends them (with the packets in [`icmp`]), and [`run`] drives them and publishes the result.
//! [`saved`] keeps it across restarts.
//!
//! A node's kernel answers every kind of probe, so the state and version of its daemons do not matter. Only silence
//! counts against a node, and no packet can cause that.

mod detector;
mod icmp;
mod plan;
mod prober;
mod run;
mod saved;
#[cfg(test)]
mod simulation;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

pub use detector::NodeDetector;
pub use prober::Prober;
pub(crate) use run::{PeerMetrics, run};

/// A packet that makes a node's kernel respond. The first variant that works is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Probe {
    /// An ICMP echo request to the node.
    Echo(IpAddr),
    /// A TCP SYN to the kubelet's port. A reset is an answer too.
    Kubelet(IpAddr),
    /// A TCP SYN to an endpoint on the node, which passes whatever firewall its traffic passes.
    Endpoint(SocketAddr),
    /// A packet for the node's pod CIDR that expires on the node. The kernel reports that before its input and forward
    /// filters and NetworkPolicy see the packet, but only once a second on average.
    HopLimit(IpAddr),
}

/// Another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    pub name: String,
    /// At most one per family.
    pub addresses: Vec<IpAddr>,
    pub pod_cidrs: Vec<IpNet>,
    /// Sorted, and never empty.
    pub probes: Vec<Probe>,
}

impl Peer {
    fn owns(&self, address: IpAddr) -> bool {
        self.addresses.contains(&address) || self.pod_cidrs.iter().any(|cidr| cidr.contains(&address))
    }
}

/// A probe to send, or one that was answered.
#[derive(Clone, Debug)]
pub struct PeerProbe {
    pub peer: Arc<Peer>,
    pub probe: Probe,
}
