//! Facts about nodes that several controllers need.

use api::core::v1::{Node, NodeCondition};

pub const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

/// Whether the kubelet reports the node as ready.
pub fn is_ready(node: &Node) -> bool {
    condition(node, "Ready").is_some_and(|ready| ready.status == "True")
}

pub fn condition<'a>(node: &'a Node, kind: &str) -> Option<&'a NodeCondition> {
    node.status
        .as_ref()?
        .conditions
        .as_ref()?
        .iter()
        .find(|condition| condition.type_ == kind)
}

/// Whether the node has the out-of-service taint.
pub fn has_out_of_service_taint(node: &Node) -> bool {
    let taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    taints.into_iter().any(|taint| taint.key == OUT_OF_SERVICE)
}
