//! Node IPAM controller: allocates a pod CIDR to every node from the cluster CIDR.
//!
//! A node keeps its CIDR until it is deleted. The only stored state is the nodes' `spec.podCIDR(s)`.
//!
//! A deleted node may register again with its pods still running. It then gets its old CIDR back, which other nodes get
//! only when no other is free. A restart forgets this, and the kubelet gives such pods new addresses.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use api::core::v1::Node;
use api::{Object, ObjectKey};
use client::{Cache, Client, EventRecorder, EventType, Patch};
use controller::{Action, Error};
use ipnet::IpNet;
use parking_lot::Mutex;
use serde_json::json;

use kube_controller_manager_shared::setup::{ControllerSetup, enqueue};

/// One cluster CIDR, divided into equal node CIDRs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeCidrPool {
    cluster: IpNet,
    node_bits: u8,
}

/// A cluster CIDR that cannot be divided as requested.
#[derive(Debug, thiserror::Error, PartialEq)]
#[error("node mask /{node_bits} does not fit into cluster range {cluster}")]
pub struct NodeCidrPoolError {
    cluster: IpNet,
    node_bits: u8,
}

impl NodeCidrPool {
    /// Divides `cluster` into ranges with a prefix of `node_bits`.
    pub fn new(cluster: IpNet, node_bits: u8) -> Result<NodeCidrPool, NodeCidrPoolError> {
        let cluster = cluster.trunc();
        let fits = node_bits >= cluster.prefix_len() && node_bits <= cluster.max_prefix_len();
        // Upstream's limit too: more than 2^16 ranges is likely a typo.
        if fits && node_bits - cluster.prefix_len() <= 16 {
            Ok(NodeCidrPool { cluster, node_bits })
        } else {
            Err(NodeCidrPoolError { cluster, node_bits })
        }
    }

    fn capacity(&self) -> u32 {
        1 << (self.node_bits - self.cluster.prefix_len())
    }

    fn range(&self, index: u32) -> Option<IpNet> {
        let address = match self.cluster.network() {
            IpAddr::V4(base) => {
                let offset = index.checked_shl(u32::from(32 - self.node_bits)).unwrap_or(0);
                IpAddr::from((u32::from(base) | offset).to_be_bytes())
            }
            IpAddr::V6(base) => {
                let offset = u128::from(index)
                    .checked_shl(u32::from(128 - self.node_bits))
                    .unwrap_or(0);
                IpAddr::from((u128::from(base) | offset).to_be_bytes())
            }
        };
        IpNet::new(address, self.node_bits).ok()
    }

    fn has_range(&self, range: &IpNet) -> bool {
        range.prefix_len() == self.node_bits && self.cluster.contains(range)
    }

    /// A range that overlaps none of `taken`: the node's previous one, or else the first that was never used, or else
    /// the first.
    fn free_range(&self, node: &str, taken: &[IpNet], owners: &LastOwners) -> Option<IpNet> {
        let exact: BTreeSet<&IpNet> = taken.iter().collect();
        // Ranges of another size are rare; they come from an operator or an older configuration.
        let odd: Vec<&&IpNet> = exact
            .iter()
            .filter(|range| range.prefix_len() != self.node_bits)
            .collect();
        let overlaps = |left: &IpNet, right: &IpNet| left.contains(right) || right.contains(left);
        let ranges = || (0..self.capacity()).filter_map(|index| self.range(index));
        let previous = owners
            .iter()
            .filter(|(range, owner)| *owner == node && self.has_range(range));
        let unused = ranges().filter(|range| !owners.contains_key(range));
        let mut candidates = previous.map(|(range, _)| *range).chain(unused).chain(ranges());
        candidates.find(|range| !exact.contains(range) && !odd.iter().any(|other| overlaps(range, other)))
    }
}

/// The name of the node that has, or last had, each range of the pools.
type LastOwners = BTreeMap<IpNet, String>;

/// One free range from each pool, or the pool that is exhausted. `taken` has every node's ranges.
pub(crate) fn plan(
    pools: &[NodeCidrPool],
    node: &str,
    taken: &HashMap<String, Vec<IpNet>>,
    owners: &LastOwners,
) -> Result<Vec<IpNet>, NodeCidrPool> {
    let taken: Vec<IpNet> = taken.values().flatten().copied().collect();
    pools
        .iter()
        .map(|pool| pool.free_range(node, &taken, owners).ok_or_else(|| pool.clone()))
        .collect()
}

impl std::fmt::Display for NodeCidrPool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} in ranges of /{}", self.cluster, self.node_bits)
    }
}

/// Registers the controller, if CIDR allocation is enabled.
pub fn start(setup: &mut ControllerSetup, configured: &[NodeCidrPool]) {
    if configured.is_empty() {
        return;
    }
    let queue = setup.queue("node_ipam");
    let owners = Arc::new(Mutex::new(LastOwners::new()));
    let recorded = owners.clone();
    let pools = configured.to_vec();
    setup.informers.nodes.on_event(move |event| {
        let node = event.object();
        if event
            .previous()
            .is_some_and(|old| old.spec == node.spec && old.uid() == node.uid())
        {
            return;
        }
        for range in pod_cidrs(node) {
            if pools.iter().any(|pool| pool.has_range(&range)) {
                recorded.lock().insert(range.trunc(), node.name().to_owned());
            }
        }
    });
    setup.informers.nodes.on_event(enqueue(&queue));
    let client = setup.client.clone();
    let events = setup.events("cidrAllocator");
    let pools = configured.to_vec();
    // One worker, so that two nodes cannot get the same range.
    setup.run("node_ipam", queue, 1, move |caches| {
        let allocator = Arc::new(NodeCidrAllocator {
            client,
            events,
            pools,
            nodes: caches.nodes,
            assigned: Mutex::default(),
            owners,
        });
        move |key| {
            let allocator = allocator.clone();
            async move { allocator.reconcile(key).await }
        }
    });
}

struct NodeCidrAllocator {
    client: Client,
    events: EventRecorder,
    pools: Vec<NodeCidrPool>,
    nodes: Cache<Node>,
    /// Allocations that may not be in the cache yet, by node.
    assigned: Mutex<HashMap<String, Vec<IpNet>>>,
    owners: Arc<Mutex<LastOwners>>,
}

impl NodeCidrAllocator {
    async fn reconcile(&self, key: ObjectKey) -> Result<Action, Error> {
        let Some(node) = self.nodes.get(&key) else {
            self.assigned.lock().remove(&key.name);
            return Ok(Action::Done);
        };
        if !pod_cidrs(&node).is_empty() {
            self.assigned.lock().remove(&key.name);
            return Ok(Action::Done);
        }
        let mut taken = self.assigned.lock().clone();
        taken.extend(
            self.nodes
                .list()
                .iter()
                .map(|node| (node.name().to_owned(), pod_cidrs(node)))
                .filter(|(_, ranges)| !ranges.is_empty()),
        );
        if taken.contains_key(&key.name) {
            return Ok(Action::Done);
        }
        let planned = plan(&self.pools, &key.name, &taken, &self.owners.lock());
        let assigned = planned.map_err(|pool| {
            let message = format!("Node {key} status is now: CIDRNotAvailable");
            self.events
                .event(&*node, EventType::Normal, "CIDRNotAvailable", message);
            Error::Object(format!("no pod CIDR is left for node {key} in {pool}"))
        })?;
        let text: Vec<String> = assigned.iter().map(ToString::to_string).collect();
        let patch = Patch::Strategic(
            json!({"metadata": {"uid": node.uid()}, "spec": {"podCIDR": text.first(), "podCIDRs": text}}),
        );
        let operation = format!("assign pod CIDR {} to node {key}", text.join(", "));
        self.client
            .api::<Node>()
            .patch("", &key.name, "", &patch)
            .await
            .map_err(Error::client(operation))?;
        tracing::info!(node = %key, ranges = text.join(","), "assigned pod CIDR to node");
        self.assigned.lock().insert(key.name, assigned);
        Ok(Action::Done)
    }
}

fn pod_cidrs(node: &Node) -> Vec<IpNet> {
    let Some(spec) = &node.spec else { return Vec::new() };
    let all = spec.pod_cidrs.iter().flatten().chain(&spec.pod_cidr);
    all.filter_map(|range| range.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool(cluster: &str, bits: u8) -> NodeCidrPool {
        NodeCidrPool::new(cluster.parse().unwrap(), bits).unwrap()
    }

    fn taken(ranges: &[&str]) -> HashMap<String, Vec<IpNet>> {
        ranges
            .iter()
            .map(|range| ((*range).to_owned(), vec![range.parse().unwrap()]))
            .collect()
    }

    fn plan(pools: &[NodeCidrPool], taken: &HashMap<String, Vec<IpNet>>) -> Result<Vec<IpNet>, NodeCidrPool> {
        super::plan(pools, "new", taken, &LastOwners::new())
    }

    fn text(ranges: Vec<IpNet>) -> Vec<String> {
        ranges.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn nodes_get_the_first_free_range() {
        let pools = [pool("10.244.0.0/16", 24)];
        let cases: [(&[&str], &str); 4] = [
            (&[], "10.244.0.0/24"),
            (&["10.244.0.0/24", "10.244.1.0/24"], "10.244.2.0/24"),
            (&["10.244.1.0/24"], "10.244.0.0/24"),
            (&["10.244.0.0/23", "10.244.2.128/25"], "10.244.3.0/24"),
        ];
        for (used, expected) in cases {
            assert_eq!(text(plan(&pools, &taken(used)).unwrap()), [expected], "{used:?}");
        }
    }

    #[test]
    fn dual_stack_nodes_get_one_range_per_family() {
        let pools = [pool("10.244.0.0/16", 24), pool("fd00:10::/48", 64)];
        assert_eq!(
            text(plan(&pools, &taken(&["fd00:10::/64"])).unwrap()),
            ["10.244.0.0/24", "fd00:10:0:1::/64"]
        );
    }

    #[test]
    fn exhausted_pool_is_reported() {
        let pools = [pool("10.244.0.0/23", 24)];
        assert_eq!(
            plan(&pools, &taken(&["10.244.0.0/24", "10.244.1.0/24"])),
            Err(pools[0].clone())
        );
    }

    #[test]
    fn invalid_mask_sizes_are_rejected() {
        for (cluster, bits) in [("10.244.0.0/16", 8), ("10.244.0.0/16", 33), ("fd00::/16", 64)] {
            assert!(
                NodeCidrPool::new(cluster.parse().unwrap(), bits).is_err(),
                "{cluster} /{bits}"
            );
        }
    }

    #[test]
    fn range_of_a_deleted_node_is_kept_for_it_while_others_are_free() {
        let pools = [pool("10.244.0.0/22", 24)];
        let owners = [("10.244.0.0/24", "a"), ("10.244.1.0/24", "b"), ("10.244.2.0/24", "c")];
        let owners = owners
            .map(|(range, node)| (range.parse().unwrap(), node.to_owned()))
            .into();
        let cases: [(&str, &[&str], &str); 4] = [
            ("c", &["10.244.0.0/24"], "10.244.2.0/24"),
            ("new", &["10.244.0.0/24"], "10.244.3.0/24"),
            ("new", &["10.244.0.0/24", "10.244.3.0/24"], "10.244.1.0/24"),
            ("c", &["10.244.2.0/24"], "10.244.3.0/24"),
        ];
        for (node, used, expected) in cases {
            let assigned = super::plan(&pools, node, &taken(used), &owners).unwrap();
            assert_eq!(text(assigned), [expected], "{node} {used:?}");
        }
    }
}
