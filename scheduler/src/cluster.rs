//! The scheduler's cache of nodes and their bound and assumed pods.
//!
//! Updated event by event and borrowed by scheduling cycles; never copied.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use api::core::v1::Node;
use api::{Object, ObjectKey};
use tenant_isolation::contain_panic;

use crate::counts::{Id, PodQueries, TopologyCounts};
use crate::devices::DeviceCache;
use crate::label_index::NodeLabelIndex;
use crate::node::NodeInfo;
use crate::pod::PodInfo;
use crate::volumes::VolumeCache;

#[derive(Debug, Default)]
pub struct ClusterCache {
    nodes: Vec<NodeInfo>,
    index: HashMap<Arc<str>, usize>,
    /// Index into `nodes` for each slot.
    positions: Vec<usize>,
    free_slots: Vec<Id>,
    labelled: NodeLabelIndex,
    placed: HashMap<ObjectKey, PlacedPod>,
    /// Pods whose node is not in the cache, by node name.
    without_node: HashMap<Arc<str>, Vec<Arc<PodInfo>>>,
    /// How many nodes have an image.
    image_nodes: HashMap<String, usize>,
    volumes: VolumeCache,
    devices: DeviceCache,
    counts: TopologyCounts,
}

#[derive(Debug)]
struct PlacedPod {
    node: Arc<str>,
    pod: Arc<PodInfo>,
}

impl ClusterCache {
    /// Recomputes all totals and indexes from the nodes and the placed pods, except `without`. A node or pod that
    /// causes a panic is left out until it changes.
    pub(crate) fn rebuild(&mut self, without: Option<&ObjectKey>) {
        let indexed = self.nodes.iter().filter(|info| self.index.contains_key(info.name()));
        let mut nodes: Vec<Arc<Node>> = indexed.map(|info| info.node.clone()).collect();
        let mut pods: Vec<PlacedPod> = std::mem::take(&mut self.placed).into_values().collect();
        pods.retain(|placed| Some(&placed.pod.key) != without);
        loop {
            self.clear_nodes_and_pods();
            if let Some(at) = nodes
                .iter()
                .position(|node| contain_panic(|| self.add_node(node.clone())).is_err())
            {
                nodes.remove(at);
                continue;
            }
            let panics = |placed: &PlacedPod| contain_panic(|| self.place(placed.pod.clone(), &placed.node)).is_err();
            let Some(at) = pods.iter().position(panics) else { return };
            pods.swap_remove(at);
        }
    }

    fn clear_nodes_and_pods(&mut self) {
        let old = std::mem::take(self);
        self.counts = old.counts.cleared();
        self.devices = old.devices;
        self.volumes = old.volumes;
        self.volumes.clear_pods();
    }

    /// Why a pending pod is not tried on any node.
    pub(crate) fn refusal(&self, pod: &PodInfo) -> Option<String> {
        match &pod.refusal {
            Some(why) => Some(why.to_string()),
            None => self.counts.term_budget.check(pod).err(),
        }
    }

    /// All nodes, in a stable order.
    pub(crate) fn nodes(&self) -> &[NodeInfo] {
        &self.nodes
    }

    pub(crate) fn node(&self, name: &str) -> Option<&NodeInfo> {
        self.index.get(name).map(|at| &self.nodes[*at])
    }

    /// Nodes that have one of the hashed labels of the most selective choice; `None` if too many match for the index to
    /// help.
    pub(crate) fn nodes_with_labels(&self, choices: &[Vec<u64>]) -> Option<Vec<&NodeInfo>> {
        let slots = self.labelled.most_selective(choices, self.nodes.len() / 4)?;
        let nodes = slots.iter().map(|slot| self.at_slot(*slot));
        Some(nodes.collect())
    }

    pub(crate) fn at_slot(&self, slot: Id) -> &NodeInfo {
        &self.nodes[self.positions[slot as usize]]
    }

    /// Where a node is among [`ClusterCache::nodes`].
    pub(crate) fn position(&self, name: &str) -> Option<usize> {
        self.index.get(name).copied()
    }

    /// Temporarily removes a pod to simulate preemption. Must be followed by [`ClusterCache::restore_pod`].
    pub(crate) fn remove_temporarily(&mut self, pod: &Arc<PodInfo>, at: usize) {
        self.counts.remove(pod, self.nodes[at].slot);
        self.volumes.remove_pod(pod);
        self.nodes[at].remove_pod(pod);
    }

    /// Reverts [`ClusterCache::remove_temporarily`].
    pub(crate) fn restore_pod(&mut self, pod: Arc<PodInfo>, at: usize) {
        self.counts.add(&pod, self.nodes[at].slot);
        self.volumes.add_pod(&pod);
        self.nodes[at].add_pod(pod);
    }

    pub(crate) fn nodes_with_image(&self, image: &str) -> usize {
        self.image_nodes.get(image).copied().unwrap_or(0)
    }

    pub(crate) fn volumes(&self) -> &VolumeCache {
        &self.volumes
    }

    pub(crate) fn volumes_mut(&mut self) -> &mut VolumeCache {
        &mut self.volumes
    }

    pub(crate) fn devices(&self) -> &DeviceCache {
        &self.devices
    }

    pub(crate) fn devices_mut(&mut self) -> &mut DeviceCache {
        &mut self.devices
    }

    pub(crate) fn counts(&self) -> &TopologyCounts {
        &self.counts
    }

    /// Begins a pass over the nodes for a pod, and registers the counts that its constraints need.
    pub(crate) fn register_queries(&mut self, pod: &Arc<PodInfo>) -> PodQueries {
        self.devices.start_deadline();
        self.counts.register_queries(pod)
    }

    /// Drops unused counts once more than `at_most` are new. Invalidates earlier queries.
    pub(crate) fn prune_counts(&mut self, at_most: usize) {
        self.counts.prune(at_most);
    }

    /// Sets or removes a namespace's labels; returns whether they changed.
    pub(crate) fn set_namespace(&mut self, name: &str, labels: Option<BTreeMap<String, String>>) -> bool {
        self.counts.set_namespace(name, labels)
    }

    /// The node that a pod is placed on, assumed or bound.
    pub(crate) fn node_of(&self, pod: &ObjectKey) -> Option<&str> {
        self.placed.get(pod).map(|placed| &*placed.node)
    }

    /// A placed pod, as it was when it was placed.
    pub(crate) fn pod(&self, key: &ObjectKey) -> Option<&Arc<PodInfo>> {
        self.placed.get(key).map(|placed| &placed.pod)
    }

    /// Adds or updates a node.
    pub(crate) fn put_node(&mut self, node: Arc<Node>) {
        match self.index.get(node.name()) {
            Some(&at) => {
                let before = self.nodes[at].node.clone();
                if before.status.as_ref().map(|it| &it.images) != node.status.as_ref().map(|it| &it.images) {
                    self.count_images(at, false);
                    self.nodes[at].set_node(node.clone());
                    self.count_images(at, true);
                } else {
                    self.nodes[at].set_node(node.clone());
                }
                let taints = |node: &Node| node.spec.as_ref().and_then(|spec| spec.taints.clone());
                if before.labels() != node.labels() || taints(&before) != taints(&node) {
                    self.reindex_node(at, &before, &node);
                }
            }
            None => self.add_node(node),
        }
    }

    fn add_node(&mut self, node: Arc<Node>) {
        let name: Arc<str> = node.name().into();
        let slot = self.free_slots.pop().unwrap_or(self.nodes.len() as Id);
        self.counts.set_node(slot, Some(&node));
        self.labelled.insert(slot, &node);
        self.positions.resize(self.positions.len().max(slot as usize + 1), 0);
        self.positions[slot as usize] = self.nodes.len();
        let mut info = NodeInfo::new(node, slot);
        for pod in self.without_node.remove(&name).into_iter().flatten() {
            self.counts.add(&pod, slot);
            info.add_pod(pod);
        }
        self.index.insert(name, self.nodes.len());
        self.nodes.push(info);
        self.count_images(self.nodes.len() - 1, true);
    }

    /// Recounts a node's pods after its labels or taints changed.
    fn reindex_node(&mut self, at: usize, before: &Node, node: &Arc<Node>) {
        let NodeInfo { pods, slot, .. } = &self.nodes[at];
        self.labelled.remove(*slot, before);
        self.labelled.insert(*slot, node);
        pods.iter().for_each(|pod| self.counts.remove(pod, *slot));
        self.counts.set_node(*slot, Some(node));
        pods.iter().for_each(|pod| self.counts.add(pod, *slot));
    }

    /// Removes a node. Its pods stay cached until they are deleted.
    pub(crate) fn remove_node(&mut self, name: &str) {
        let Some((name, at)) = self.index.remove_entry(name) else {
            return;
        };
        self.count_images(at, false);
        let gone = self.nodes.swap_remove(at);
        if let Some(moved) = self.nodes.get(at) {
            self.index.insert(moved.name().into(), at);
            self.positions[moved.slot as usize] = at;
        }
        self.labelled.remove(gone.slot, &gone.node);
        gone.pods.iter().for_each(|pod| self.counts.remove(pod, gone.slot));
        self.counts.set_node(gone.slot, None);
        self.free_slots.push(gone.slot);
        if !gone.pods.is_empty() {
            self.without_node.insert(name, gone.pods);
        }
    }

    fn count_images(&mut self, at: usize, present: bool) {
        for image in self.nodes[at].images.keys() {
            match self.image_nodes.get_mut(image) {
                Some(count) if present => *count += 1,
                Some(count) if *count > 1 => *count -= 1,
                Some(_) => drop(self.image_nodes.remove(image)),
                None => drop(self.image_nodes.insert(image.clone(), 1)),
            }
        }
    }

    /// Adds a bound or assumed pod.
    pub(crate) fn place(&mut self, pod: Arc<PodInfo>, node: &str) {
        self.remove_pod(&pod.key);
        let existing = self.index.get_key_value(node);
        let at = existing.map(|(_, at)| *at);
        self.volumes.add_pod(&pod);
        let node = existing.map_or_else(|| node.into(), |(name, _)| name.clone());
        match at {
            Some(at) => {
                self.counts.add(&pod, self.nodes[at].slot);
                self.nodes[at].add_pod(pod.clone());
            }
            None => self.without_node.entry(node.clone()).or_default().push(pod.clone()),
        }
        self.placed.insert(pod.key.clone(), PlacedPod { node, pod });
    }

    /// Replaces a placed pod with a version that has the same effect on scheduling.
    pub(crate) fn refresh_pod(&mut self, pod: Arc<PodInfo>) {
        let Some(placed) = self.placed.get_mut(&pod.key) else {
            return;
        };
        let old = std::mem::replace(&mut placed.pod, pod.clone());
        let others = match self.index.get(&placed.node) {
            Some(&at) => Some(&mut self.nodes[at].pods),
            None => self.without_node.get_mut(&placed.node),
        };
        if let Some(its) = others.into_iter().flatten().find(|other| Arc::ptr_eq(other, &old)) {
            *its = pod;
        }
    }

    /// Returns whether the pod was placed.
    pub(crate) fn remove_pod(&mut self, key: &ObjectKey) -> bool {
        let Some(PlacedPod { node, pod }) = self.placed.remove(key) else {
            return false;
        };
        daemon::tables::shrink_if_sparse(&mut self.placed);
        self.volumes.remove_pod(&pod);
        if let Some(&at) = self.index.get(&node) {
            self.counts.remove(&pod, self.nodes[at].slot);
            return self.nodes[at].remove_pod(&pod);
        }
        if let Some(others) = self.without_node.get_mut(&node) {
            others.retain(|other| !Arc::ptr_eq(other, &pod));
            if others.is_empty() {
                self.without_node.remove(&node);
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{node, pod};

    #[test]
    fn totals_track_pod_add_move_and_remove() {
        let mut cluster = ClusterCache::default();
        cluster.put_node(node("a").cpu("4").build());
        let web = pod("web").cpu("500m").info();
        cluster.place(web.clone(), "a");
        cluster.place(web.clone(), "a");
        assert_eq!(
            cluster.node("a").unwrap().requested.milli_cpu,
            500,
            "placing twice counts once"
        );
        cluster.put_node(node("a").cpu("8").build());
        assert_eq!(
            cluster.node("a").unwrap().requested.milli_cpu,
            500,
            "a node's update keeps its pods"
        );
        assert!(cluster.remove_pod(&web.key));
        assert!(!cluster.remove_pod(&web.key));
        assert_eq!(
            cluster.node("a").unwrap().requested,
            crate::resources::ResourceAmounts::default()
        );
    }

    #[test]
    fn pod_placed_on_unknown_node_is_counted_once_node_is_added() {
        let mut cluster = ClusterCache::default();
        let web = pod("web").cpu("1").info();
        cluster.place(web.clone(), "late");
        cluster.put_node(node("late").cpu("4").build());
        assert_eq!(cluster.node("late").unwrap().requested.milli_cpu, 1000);
        cluster.remove_node("late");
        assert_eq!(cluster.node_of(&web.key), Some("late"));
        cluster.put_node(node("late").cpu("4").build());
        assert_eq!(cluster.node("late").unwrap().pods.len(), 1);
    }

    #[test]
    fn node_lookup_works_after_removing_another_node() {
        let mut cluster = ClusterCache::default();
        for name in ["a", "b", "c"] {
            cluster.put_node(node(name).image("web:1", 10).build());
        }
        cluster.remove_node("a");
        assert_eq!(cluster.node("c").map(NodeInfo::name), Some("c"));
        assert_eq!(cluster.nodes_with_image("web:1"), 2);
        cluster.remove_node("b");
        cluster.remove_node("c");
        assert_eq!(cluster.nodes_with_image("web:1"), 0);
    }
    #[test]
    fn label_index_tracks_node_changes() {
        let mut cluster = ClusterCache::default();
        let pool = |name: &str, pool: &str| node(name).label("pool", pool).label("os", "linux").build();
        for number in 0..12 {
            cluster.put_node(pool(&format!("n{number}"), if number < 3 { "gpu" } else { "web" }));
        }
        let marks = |pairs: &[(&str, &str)]| -> Vec<Vec<u64>> {
            let marks = pairs
                .iter()
                .map(|(key, value)| vec![crate::counts::label_hash(key, value)]);
            marks.collect()
        };
        let names = |cluster: &ClusterCache, pairs: &[(&str, &str)]| {
            let nodes = cluster.nodes_with_labels(&marks(pairs))?;
            let mut names: Vec<_> = nodes.iter().map(|node| node.name().to_owned()).collect();
            names.sort();
            Some(names.join(" "))
        };
        let gpu = [("os", "linux"), ("pool", "gpu")];
        assert_eq!(names(&cluster, &gpu).as_deref(), Some("n0 n1 n2"));
        assert_eq!(names(&cluster, &[("os", "linux")]), None, "nearly all of them");
        cluster.remove_node("n0");
        cluster.put_node(pool("n1", "web"));
        cluster.put_node(pool("new", "gpu"));
        assert_eq!(names(&cluster, &gpu).as_deref(), Some("n2 new"));
        assert_eq!(names(&cluster, &[("pool", "none")]).as_deref(), Some(""));
    }
}
