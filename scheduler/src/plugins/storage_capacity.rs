//! The score of the plugin `VolumeBinding`: how much of a node's storage the pod's unbound claims would use (KEP-4049).

use api::features::Feature;

use super::scoring::interpolate;
use crate::framework::{CycleContext, MAX_SCORE, NodeScore, Scorer};
use crate::node::NodeInfo;
use crate::volumes::{PodVolumeClaims, VolumeCache};

#[derive(Clone, Debug, PartialEq)]
pub struct StorageCapacityScoring {
    /// (utilization in percent, score) points.
    pub shape: Vec<(i64, i64)>,
}

impl Default for StorageCapacityScoring {
    /// Prefers the node with the most space.
    fn default() -> Self {
        Self {
            shape: vec![(0, MAX_SCORE), (100, 0)],
        }
    }
}

struct StorageScore<'a> {
    shape: &'a [(i64, i64)],
    volumes: &'a VolumeCache,
    needs: PodVolumeClaims<'a>,
}

impl Scorer for StorageCapacityScoring {
    fn name(&self) -> &'static str {
        "VolumeBinding"
    }

    fn prepare<'a>(&'a self, cycle: CycleContext<'a>, _: &[&'a NodeInfo]) -> Option<Box<dyn NodeScore + 'a>> {
        let volumes = cycle.cluster.volumes();
        let needs = volumes
            .pod_claims(cycle.pod)
            .ok()?
            .filter(|_| Feature::StorageCapacityScoring.enabled())?;
        let shape = &self.shape;
        Some(Box::new(StorageScore { shape, volumes, needs }))
    }
}

impl NodeScore for StorageScore<'_> {
    /// The mean over the StorageClasses.
    fn score(&self, node: &NodeInfo) -> i64 {
        let classes = self.volumes.storage_use(&self.needs, node.site());
        let scores = classes.values().map(|&(requested, capacity)| {
            let percent = match requested < capacity {
                true => i128::from(requested) * 100 / i128::from(capacity.max(1)),
                false => 100,
            };
            interpolate(self.shape, percent as i64)
        });
        (scores.sum::<i64>() as f64 / classes.len().max(1) as f64).round() as i64
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use api::Object;
    use client::Event;
    use serde_json::{Value, json};

    use super::*;
    use crate::cluster::ClusterCache;
    use crate::testing::{cycle, node, pod};

    fn read<K: Object>(value: Value) -> Event<K> {
        Event::Added(Arc::new(K::from_value(value).unwrap()))
    }

    #[test]
    fn node_with_more_space_scores_higher() {
        let mut cluster = ClusterCache::default();
        let volumes = cluster.volumes_mut();
        volumes.on_class_event(&read(
            json!({"metadata": {"name": "lvm"}, "provisioner": "lvm", "volumeBindingMode": "WaitForFirstConsumer"}),
        ));
        volumes.on_driver_event(&read(
            json!({"metadata": {"name": "lvm"}, "spec": {"storageCapacity": true}}),
        ));
        for name in ["a", "b"] {
            let spec = json!({"storageClassName": "lvm", "resources": {"requests": {"storage": "10Gi"}}});
            volumes.on_claim_event(&read(
                json!({"metadata": {"namespace": "default", "name": name}, "spec": spec}),
            ));
        }
        for (node, capacity) in [("large", "100Gi"), ("small", "25Gi"), ("tiny", "15Gi")] {
            let topology = json!({"matchLabels": {"kubernetes.io/hostname": node}});
            volumes.on_capacity_event(&read(
                json!({"metadata": {"name": node}, "storageClassName": "lvm", "nodeTopology": topology, "capacity": capacity}),
            ));
        }
        let here =
            json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["static"]}]});
        for name in ["x", "y"] {
            let spec = json!({"storageClassName": "lvm", "capacity": {"storage": "20Gi"}, "nodeAffinity": {"required": {"nodeSelectorTerms": [here]}}});
            volumes.on_volume_event(&read(
                json!({"metadata": {"name": name}, "spec": spec, "status": {"phase": "Available"}}),
            ));
        }
        let (pod, plugin) = (pod("p").claim("a").claim("b").info(), StorageCapacityScoring::default());
        let scorer = plugin.prepare(cycle(&pod, &cluster), &[]).unwrap();
        let scores = ["large", "small", "tiny", "static"].map(|name| scorer.score(&node(name).info()));
        assert_eq!(scores, [80, 20, 0, 50]);
    }
}
