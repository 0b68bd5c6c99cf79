//! Filters nodes by whether the pod's ResourceClaims are, or can be, allocated there, and prefers those on which
//! requests get their earliest alternatives.

use api::Object;

use crate::cluster::ClusterCache;
use crate::devices::{ClaimBinding, DeviceCache, PodResourceClaims};
use crate::framework::{
    ClusterEvent, ClusterEventKind, CycleContext, Filter, FilterVerdict, NodeCheck, NodeScore, Scorer,
    normalize_to_highest,
};
use crate::node::NodeInfo;
use crate::pod::PodInfo;

#[derive(Debug)]
pub struct DynamicResources;

struct DynamicResourcesCheck<'a> {
    devices: &'a DeviceCache,
    /// The pod's claims, or why it is unschedulable on every node.
    needs: Result<PodResourceClaims<'a>, String>,
}

impl Filter for DynamicResources {
    fn name(&self) -> &'static str {
        "DynamicResources"
    }

    fn prepare<'a>(&self, CycleContext { pod, cluster, .. }: CycleContext<'a>) -> Option<Box<dyn NodeCheck + 'a>> {
        let devices = cluster.devices();
        let needs = devices.pod_claims(pod).transpose()?;
        Some(Box::new(DynamicResourcesCheck { devices, needs }))
    }

    fn remedy(&self) -> &'static str {
        "Check the pod's claims with `kubectl describe resourceclaims`, and the available devices with `kubectl get resourceslices`."
    }

    fn retry_after(&self) -> &'static [ClusterEventKind] {
        &[ClusterEventKind::Node, ClusterEventKind::Devices]
    }

    fn should_requeue(&self, _: &PodInfo, change: &ClusterEvent<'_>, _: &ClusterCache) -> bool {
        match change {
            ClusterEvent::Node { old, new } => {
                old.is_none_or(|old| old.node.labels() != new.node.labels() || old.allocatable != new.allocatable)
            }
            _ => true,
        }
    }
}

impl NodeCheck for DynamicResourcesCheck<'_> {
    fn check(&self, node: &NodeInfo) -> FilterVerdict {
        let steps = self.needs.as_ref().map(|needs| self.devices.plan_bindings(needs, node));
        match steps {
            Ok(Ok(_)) => FilterVerdict::Fits,
            Ok(Err(why)) => FilterVerdict::Unresolvable(why.into()),
            Err(why) => FilterVerdict::Unresolvable(why.clone().into()),
        }
    }

    fn pre_filter_rejection(&self) -> Option<&str> {
        self.needs.as_ref().err().map(String::as_str)
    }
}

struct AlternativeScore<'a>(&'a DeviceCache, PodResourceClaims<'a>);

impl Scorer for DynamicResources {
    fn name(&self) -> &'static str {
        "DynamicResources"
    }

    fn prepare<'a>(&'a self, cycle: CycleContext<'a>, _: &[&'a NodeInfo]) -> Option<Box<dyn NodeScore + 'a>> {
        let devices = cycle.cluster.devices();
        let needs = devices
            .pod_claims(cycle.pod)
            .ok()?
            .filter(PodResourceClaims::has_alternatives)?;
        Some(Box::new(AlternativeScore(devices, needs)))
    }
}

impl NodeScore for AlternativeScore<'_> {
    fn score(&self, node: &NodeInfo) -> i64 {
        let steps = self.0.plan_bindings(&self.1, node).unwrap_or_default();
        steps.iter().map(ClaimBinding::preference).sum()
    }

    fn normalize(&self, scores: &mut [i64]) {
        normalize_to_highest(scores, false);
    }
}
