//! Ensures that a PVC with the access mode `ReadWriteOncePod` is used by one pod at a time.

use std::collections::HashSet;

use crate::cluster::ClusterCache;
use crate::framework::{ClusterEvent, ClusterEventKind, CycleContext, Filter, FilterVerdict, NodeCheck};
use crate::node::NodeInfo;
use crate::pod::PodInfo;
use placement_rules::unschedulable;

#[derive(Debug)]
pub struct VolumeRestrictions;

/// The nodes of the pods that use the PVC.
struct VolumeRestrictionsCheck<'a>(HashSet<&'a str>);

impl Filter for VolumeRestrictions {
    fn name(&self) -> &'static str {
        "VolumeRestrictions"
    }

    fn prepare<'a>(&self, cycle: CycleContext<'a>) -> Option<Box<dyn NodeCheck + 'a>> {
        let rivals = cycle.cluster.volumes().conflicting_pods(cycle.pod);
        let nodes: HashSet<&str> = rivals.filter_map(|pod| cycle.cluster.node_of(pod)).collect();
        (!nodes.is_empty()).then(|| Box::new(VolumeRestrictionsCheck(nodes)) as Box<dyn NodeCheck>)
    }

    fn remedy(&self) -> &'static str {
        "Delete the pod that uses the claim, or give the claim another access mode."
    }

    fn retry_after(&self) -> &'static [ClusterEventKind] {
        &[ClusterEventKind::PodRemoved, ClusterEventKind::Claim]
    }

    fn should_requeue(&self, pod: &PodInfo, change: &ClusterEvent<'_>, _: &ClusterCache) -> bool {
        match change {
            ClusterEvent::PodRemoved(gone) => {
                let released: HashSet<_> = gone.claims.iter().map(|(claim, _)| claim).collect();
                pod.claims.iter().any(|(claim, _)| released.contains(claim))
            }
            ClusterEvent::Claim(claim) => pod.uses(claim),
            _ => false,
        }
    }
}

impl NodeCheck for VolumeRestrictionsCheck<'_> {
    /// Every node is rejected, but preemption helps only where the claim is in use.
    fn check(&self, node: &NodeInfo) -> FilterVerdict {
        let why = unschedulable::VOLUME_IN_USE;
        match self.0.contains(node.name()) {
            true => FilterVerdict::Unschedulable(why.into()),
            false => FilterVerdict::Unresolvable(why.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimSpec};
    use client::Event;

    use super::*;
    use crate::cycle::NodePicker;
    use crate::preemption::{self, PdbCache};
    use crate::profile::SchedulingProfile;
    use crate::testing::{fitting, node, pod};

    fn cluster(mode: &str) -> ClusterCache {
        let mut cluster = ClusterCache::default();
        for name in ["a", "b"] {
            cluster.put_node(node(name).build());
        }
        let mut claim = PersistentVolumeClaim::default();
        claim.metadata.name = Some("data".into());
        claim.metadata.namespace = Some("default".into());
        claim.spec = Some(PersistentVolumeClaimSpec {
            access_modes: Some(vec![mode.into()]),
            ..Default::default()
        });
        cluster.volumes_mut().on_claim_event(&Event::Added(Arc::new(claim)));
        cluster.place(pod("user").claim("data").on("b").info(), "b");
        cluster
    }

    #[test]
    fn read_write_once_pod_claim_is_limited_to_one_pod() {
        let second = pod("second").claim("data").priority(10).info();
        let fitting = |cluster: &mut ClusterCache| fitting(&VolumeRestrictions, cluster, &second).len();
        assert_eq!(fitting(&mut cluster("ReadWriteOnce")), 2);
        let mut cluster = cluster("ReadWriteOncePod");
        assert_eq!(fitting(&mut cluster), 0);

        let mut profile = SchedulingProfile::default();
        // PVC binding is not under test here.
        profile.filters.retain(|filter| filter.name() != "VolumeBinding");
        let mut picker = NodePicker::new(profile, 0);
        let crowded = picker.place(&second, &mut cluster).unwrap_err().crowded;
        assert_eq!(crowded, ["b"], "where its user is");
        let found = preemption::find(&picker, &second, &mut cluster, &crowded, &PdbCache::default());
        assert_eq!(found.unwrap().victims[0].key.name, "user");
        assert_eq!(fitting(&mut cluster), 0, "the cluster is as it was");

        cluster.remove_pod(&pod("user").info().key);
        assert_eq!(fitting(&mut cluster), 2);
    }
}
