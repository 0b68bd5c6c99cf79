//! Rejects nodes whose kubelet does not declare a feature that the pod needs.

use api::features::Feature;
use placement_rules::declared_features;

use crate::cluster::ClusterCache;
use crate::framework::{ClusterEvent, ClusterEventKind, CycleContext, Filter, FilterVerdict, NodeCheck};
use crate::node::NodeInfo;
use crate::pod::PodInfo;

#[derive(Debug)]
pub struct NodeDeclaredFeatures;

struct RequiredFeatures<'a>(&'a [&'static str]);

impl Filter for NodeDeclaredFeatures {
    fn name(&self) -> &'static str {
        "NodeDeclaredFeatures"
    }

    fn prepare<'a>(&self, cycle: CycleContext<'a>) -> Option<Box<dyn NodeCheck + 'a>> {
        let required = cycle.pod.required_features();
        let applies = !required.is_empty() && Feature::NodeDeclaredFeatures.enabled();
        applies.then(|| Box::new(RequiredFeatures(required)) as Box<dyn NodeCheck>)
    }

    fn remedy(&self) -> &'static str {
        "Upgrade a kubelet, or enable the feature gate that the pod needs; see `status.declaredFeatures` of the nodes."
    }

    fn retry_after(&self) -> &'static [ClusterEventKind] {
        &[ClusterEventKind::Node]
    }

    fn should_requeue(&self, pod: &PodInfo, change: &ClusterEvent<'_>, _: &ClusterCache) -> bool {
        change.makes_node_feasible(&RequiredFeatures(pod.required_features()))
    }
}

impl NodeCheck for RequiredFeatures<'_> {
    fn check(&self, node: &NodeInfo) -> FilterVerdict {
        match declared_features::missing(self.0, declared_features::of_node(&node.node)).is_empty() {
            true => FilterVerdict::Fits,
            false => FilterVerdict::Unresolvable("node(s) didn't match Pod's required features".into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{from_value, json};

    use super::*;
    use crate::testing::{fitting, node, pod};

    #[test]
    fn pod_that_restarts_all_containers_needs_a_node_that_declares_it() {
        let mut cluster = ClusterCache::default();
        let mut new = (*node("new").build()).clone();
        new.status.get_or_insert_default().declared_features = Some(declared_features::declared());
        cluster.put_node(node("old").build());
        cluster.put_node(Arc::new(new));
        let rules = from_value(json!([{"action": "RestartAllContainers"}])).unwrap();
        let restarting = pod("p")
            .spec(|spec| spec.containers[0].restart_policy_rules = rules)
            .info();
        assert_eq!(fitting(&NodeDeclaredFeatures, &mut cluster, &restarting), ["new"]);
        assert_eq!(
            fitting(&NodeDeclaredFeatures, &mut cluster, &pod("p").info()),
            ["old", "new"]
        );
        let _gate = Feature::NodeDeclaredFeatures.set_for_test(false);
        assert_eq!(
            fitting(&NodeDeclaredFeatures, &mut cluster, &restarting),
            ["old", "new"]
        );
    }
}
