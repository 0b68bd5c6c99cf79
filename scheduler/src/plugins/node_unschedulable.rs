//! Rejects cordoned nodes, unless the pod tolerates the unschedulable taint.

use placement_rules::node::tolerates;
use placement_rules::unschedulable;

use crate::cluster::ClusterCache;
use crate::framework::{CORDON_TAINT, ClusterEvent, ClusterEventKind, CycleContext, Filter, FilterVerdict, NodeCheck};
use crate::node::NodeInfo;
use crate::pod::PodInfo;

#[derive(Debug)]
pub struct NodeUnschedulable;

struct NodeUnschedulableCheck;

impl Filter for NodeUnschedulable {
    fn name(&self) -> &'static str {
        "NodeUnschedulable"
    }

    fn prepare<'a>(&self, cycle: CycleContext<'a>) -> Option<Box<dyn NodeCheck + 'a>> {
        let cordon = api::core::v1::Taint {
            key: CORDON_TAINT.to_owned(),
            effect: "NoSchedule".to_owned(),
            ..Default::default()
        };
        let tolerated = cycle
            .pod
            .spec()
            .tolerations
            .iter()
            .flatten()
            .any(|toleration| tolerates(toleration, &cordon));
        (!tolerated).then(|| Box::new(NodeUnschedulableCheck) as Box<dyn NodeCheck>)
    }

    fn remedy(&self) -> &'static str {
        "Uncordon a node."
    }

    fn retry_after(&self) -> &'static [ClusterEventKind] {
        &[ClusterEventKind::Node]
    }

    fn should_requeue(&self, _: &PodInfo, change: &ClusterEvent<'_>, _: &ClusterCache) -> bool {
        change.makes_node_feasible(&NodeUnschedulableCheck)
    }
}

impl NodeCheck for NodeUnschedulableCheck {
    fn check(&self, node: &NodeInfo) -> FilterVerdict {
        match node.is_unschedulable {
            true => FilterVerdict::Unresolvable(unschedulable::CORDONED.into()),
            false => FilterVerdict::Fits,
        }
    }
}
