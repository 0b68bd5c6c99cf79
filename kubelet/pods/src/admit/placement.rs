//! Admission checks for node affinity and taints.

use super::AdmissionRejection;
use api::core::v1::{Node, Pod};
use placement_rules::node::{NodeLabelsRef, RequiredNodeAffinity, tolerates};

pub(super) const AFFINITY_REASON: &str = "NodeAffinity";
pub(super) const TAINTS_REASON: &str = "TaintToleration";

pub(super) fn check_affinity(pod: &Pod, node: &Node) -> Result<(), AdmissionRejection> {
    let wanted = pod.spec.as_ref().and_then(RequiredNodeAffinity::from_pod_spec);
    match wanted.is_none_or(|wanted| wanted.accepts(NodeLabelsRef::from(node))) {
        true => Ok(()),
        false => Err(AdmissionRejection::new(
            AFFINITY_REASON,
            "Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector",
        )),
    }
}

pub(super) fn check_taints(pod: &Pod, node: &Node) -> Result<(), AdmissionRejection> {
    let tolerations = pod.spec.iter().flat_map(|spec| spec.tolerations.iter().flatten());
    let taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    let mut evicting = taints.filter(|taint| taint.effect == "NoExecute");
    match evicting.all(|taint| tolerations.clone().any(|toleration| tolerates(toleration, taint))) {
        true => Ok(()),
        false => Err(AdmissionRejection::new(
            TAINTS_REASON,
            "Predicate TaintToleration failed: node(s) had taints that the pod didn't tolerate",
        )),
    }
}
