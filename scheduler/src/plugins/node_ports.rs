//! Prevents two pods on a node from using the same host port.

use crate::cluster::ClusterCache;
use crate::framework::{ClusterEvent, ClusterEventKind, CycleContext, Filter, FilterVerdict, NodeCheck};
use crate::node::NodeInfo;
use crate::pod::{HostPort, PodInfo, port_order};
use placement_rules::unschedulable;

#[derive(Debug)]
pub struct NodePorts;

struct NodePortsCheck<'a>(&'a [HostPort]);

impl NodePortsCheck<'_> {
    fn collides_with(&self, taken: &[HostPort]) -> bool {
        taken.iter().any(|taken| {
            // Only the first entry for the port, which may be a wildcard, and the one with the same address can decide.
            let (port, protocol, address) = port_order(taken);
            ["", address].into_iter().any(|address| {
                let index = self
                    .0
                    .partition_point(|wanted| port_order(wanted) < (port, protocol, address));
                self.0.get(index).is_some_and(|wanted| wanted.collides_with(taken))
            })
        })
    }
}

impl Filter for NodePorts {
    fn name(&self) -> &'static str {
        "NodePorts"
    }

    fn prepare<'a>(&self, cycle: CycleContext<'a>) -> Option<Box<dyn NodeCheck + 'a>> {
        (!cycle.pod.ports.is_empty()).then(|| Box::new(NodePortsCheck(&cycle.pod.ports)) as Box<dyn NodeCheck>)
    }

    fn remedy(&self) -> &'static str {
        "Remove the pod that has the host port, or add a node."
    }

    fn retry_after(&self) -> &'static [ClusterEventKind] {
        &[ClusterEventKind::PodRemoved, ClusterEventKind::Node]
    }

    fn should_requeue(&self, pod: &PodInfo, change: &ClusterEvent<'_>, _: &ClusterCache) -> bool {
        match change {
            ClusterEvent::PodRemoved(gone) => NodePortsCheck(&pod.ports).collides_with(&gone.ports),
            ClusterEvent::Node { old, .. } => old.is_none(),
            _ => false,
        }
    }
}

impl NodeCheck for NodePortsCheck<'_> {
    fn check(&self, node: &NodeInfo) -> FilterVerdict {
        match self.collides_with(&node.ports) {
            true => FilterVerdict::Unschedulable(unschedulable::HOST_PORTS.into()),
            false => FilterVerdict::Fits,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_conflict_on_the_same_or_a_wildcard_address() {
        let port = |ip: &str, protocol: &str, port| HostPort {
            ip: ip.into(),
            protocol: protocol.into(),
            port,
        };
        let wanted = port("0.0.0.0", "TCP", 80);
        assert!(wanted.collides_with(&port("10.0.0.1", "TCP", 80)));
        assert!(!wanted.collides_with(&port("0.0.0.0", "UDP", 80)));
        assert!(!wanted.collides_with(&port("0.0.0.0", "TCP", 81)));
        assert!(!port("10.0.0.1", "TCP", 80).collides_with(&port("10.0.0.2", "TCP", 80)));
    }
}
