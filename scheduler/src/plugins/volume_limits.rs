//! Limits a node's volumes per driver to the number that its CSINode allows, and rejects nodes without a driver that
//! sets `preventPodSchedulingIfMissing`.

use std::collections::HashSet;

use crate::cluster::ClusterCache;
use crate::framework::{ClusterEvent, ClusterEventKind, CycleContext, Filter, FilterVerdict, NodeCheck};
use crate::node::NodeInfo;
use crate::pod::PodInfo;
use crate::volumes::{AttachableVolume, VolumeCache};
use placement_rules::unschedulable;

#[derive(Debug)]
pub struct VolumeLimits;

struct VolumeLimitsCheck<'a> {
    volumes: &'a VolumeCache,
    wanted: HashSet<AttachableVolume<'a>>,
}

impl Filter for VolumeLimits {
    fn name(&self) -> &'static str {
        "NodeVolumeLimits"
    }

    fn prepare<'a>(&self, cycle: CycleContext<'a>) -> Option<Box<dyn NodeCheck + 'a>> {
        let volumes = cycle.cluster.volumes();
        if !volumes.are_limited() {
            return None;
        }
        let wanted: HashSet<_> = volumes.attachable(cycle.pod).collect();
        (!wanted.is_empty()).then(|| Box::new(VolumeLimitsCheck { volumes, wanted }) as Box<dyn NodeCheck>)
    }

    fn remedy(&self) -> &'static str {
        "Delete pods with volumes of the same driver, or add a node that has the driver."
    }

    fn retry_after(&self) -> &'static [ClusterEventKind] {
        &[
            ClusterEventKind::Node,
            ClusterEventKind::PodRemoved,
            ClusterEventKind::Claim,
            ClusterEventKind::Volume,
            ClusterEventKind::CsiNode,
        ]
    }

    fn should_requeue(&self, pod: &PodInfo, change: &ClusterEvent<'_>, _: &ClusterCache) -> bool {
        match change {
            ClusterEvent::PodRemoved(gone) => !gone.claims.is_empty(),
            ClusterEvent::Claim(claim) => pod.uses(claim),
            ClusterEvent::Node { old, .. } => old.is_none(),
            _ => true,
        }
    }
}

impl NodeCheck for VolumeLimitsCheck<'_> {
    fn check(&self, node: &NodeInfo) -> FilterVerdict {
        let drivers = self.wanted.iter().map(|volume| volume.driver);
        if let Some(driver) = drivers
            .filter(|driver| self.volumes.lacks_driver(node.name(), driver))
            .min()
        {
            return FilterVerdict::Unresolvable(format!("{driver} CSI driver is not installed on the node").into());
        }
        let limits = self.volumes.limits(node.name());
        if limits.is_empty() {
            return FilterVerdict::Fits;
        }
        // A volume shared by several pods is attached once.
        let attached: HashSet<_> = node.pods.iter().flat_map(|pod| self.volumes.attachable(pod)).collect();
        let of = |volumes: &HashSet<AttachableVolume<'_>>, driver: &str| {
            volumes.iter().filter(|it| it.driver == driver).count()
        };
        let new: HashSet<_> = self.wanted.difference(&attached).copied().collect();
        let is_over = |(driver, limit): &(String, usize)| {
            let wanted = of(&new, driver);
            wanted > 0 && of(&attached, driver) + wanted > *limit
        };
        match limits.iter().any(is_over) {
            true => FilterVerdict::Unschedulable(unschedulable::VOLUME_COUNT.into()),
            false => FilterVerdict::Fits,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use api::Object;
    use api::core::v1::{PersistentVolume, PersistentVolumeClaim};
    use api::storage::v1::{CSINode, StorageClass};
    use client::Event;
    use serde_json::json;

    use super::*;
    use crate::testing::{fitting, node, pod};

    fn read<K: Object>(value: serde_json::Value) -> Event<K> {
        Event::Added(Arc::new(K::from_value(value).unwrap()))
    }

    #[test]
    fn shared_volumes_count_once_and_unprovisioned_ones_count() {
        let mut cluster = ClusterCache::default();
        for name in ["full", "free"] {
            cluster.put_node(node(name).build());
        }
        let volumes = cluster.volumes_mut();
        volumes.on_class_event(&read::<StorageClass>(
            json!({"metadata": {"name": "disks"}, "provisioner": "disk"}),
        ));
        for name in ["a", "b", "new"] {
            let volume = (name != "new").then_some(name);
            let spec = json!({"storageClassName": "disks", "volumeName": volume});
            let metadata = json!({"name": name, "namespace": "default"});
            volumes.on_claim_event(&read::<PersistentVolumeClaim>(
                json!({"metadata": metadata, "spec": spec}),
            ));
            let csi = json!({"driver": "disk", "volumeHandle": name});
            volumes.on_volume_event(&read::<PersistentVolume>(
                json!({"metadata": {"name": name}, "spec": {"csi": csi}}),
            ));
        }
        for (name, count) in [("full", 1), ("free", 2)] {
            let drivers = json!([{"name": "disk", "nodeID": name, "allocatable": {"count": count}}, {"name": "other", "nodeID": name}]);
            volumes.on_csi_node_event(&read::<CSINode>(
                json!({"metadata": {"name": name}, "spec": {"drivers": drivers}}),
            ));
        }
        cluster.place(pod("first").claim("a").on("full").info(), "full");
        cluster.place(pod("second").claim("a").on("free").info(), "free");
        let mut fits = |claims: &[&str]| {
            let pod = claims.iter().fold(pod("wanted"), |pod, claim| pod.claim(claim)).info();
            fitting(&VolumeLimits, &mut cluster, &pod)
        };
        assert_eq!(fits(&["a"]), ["full", "free"], "it is there already");
        assert_eq!(fits(&["b"]), ["free"]);
        assert_eq!(fits(&["new"]), ["free"]);
        assert_eq!(fits(&["b", "new"]), [""; 0]);
        assert_eq!(fits(&[]), ["full", "free"]);

        cluster.put_node(node("bare").build());
        let pod = pod("wanted").claim("b").info();
        assert_eq!(fitting(&VolumeLimits, &mut cluster, &pod), ["free", "bare"]);
        let driver = json!({"metadata": {"name": "disk"}, "spec": {"preventPodSchedulingIfMissing": true}});
        assert!(cluster.volumes_mut().on_driver_event(&read(driver)));
        assert_eq!(fitting(&VolumeLimits, &mut cluster, &pod), ["free"]);
    }
}
