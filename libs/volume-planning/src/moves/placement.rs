//! Predicts whether the replacement of a pod can be scheduled on the target of a move or a restore.

use anyhow::{Result, bail, ensure};
use api::Object as _;
use api::core::v1::{Node, Pod, PodAffinityTerm, PodSpec};
use api::labels::Selector;
use placement_rules::node::{RequiredNodeAffinity, tolerates};
use placement_rules::resources::ResourceAmounts;

use super::ClusterObjects;

/// `arriving` are the pods that will be on the target by then. Pod affinity and topology spread are not considered.
pub(crate) fn check_replacement(objects: &ClusterObjects, pod: &Pod, target: &Node, arriving: &[&Pod]) -> Result<()> {
    let Some(spec) = &pod.spec else { return Ok(()) };
    ensure!(
        !has_node_name_from_template(pod),
        "its template sets nodeName; remove that first"
    );
    ensure!(
        RequiredNodeAffinity::from_pod_spec(spec).is_none_or(|wanted| wanted.accepts(target.into())),
        "its nodeSelector or node affinity excludes the node; label the node, or choose another"
    );
    for taint in target.spec.iter().flat_map(|spec| spec.taints.iter().flatten()) {
        let is_tolerated = spec.tolerations.iter().flatten().any(|it| tolerates(it, taint));
        if taint.effect != "PreferNoSchedule" && !is_tolerated {
            bail!(
                "it does not tolerate the taint {}; remove that, or choose another node",
                taint.key
            );
        }
    }
    let mut neighbors = Vec::new();
    for other in objects.pods.iter().filter(|other| other.key() != pod.key()) {
        let node = if arriving.iter().any(|it| it.key() == other.key()) {
            Some(target)
        } else {
            other
                .spec
                .as_ref()
                .and_then(|spec| objects.node(spec.node_name.as_deref()?))
        };
        let Some(node) = node else { continue };
        if repels(pod, other, target, node) || repels(other, pod, target, node) {
            // The message is read in the pod's namespace.
            let name = if other.namespace() == pod.namespace() {
                other.key().to_string()
            } else {
                "a pod of another namespace".to_owned()
            };
            bail!("pod anti-affinity keeps it away from {name}; choose another node");
        }
        if node.name() == target.name() {
            neighbors.extend(&other.spec);
        }
    }
    check_requests(spec, target, &neighbors)
}

/// A binding has no field manager, so a manager of the field has set it at the pod's creation.
fn has_node_name_from_template(pod: &Pod) -> bool {
    let entries = pod.metadata.managed_fields.iter().flatten();
    let mut field_sets = entries.filter_map(|entry| entry.fields_v1.as_ref());
    field_sets.any(|fields| !fields.0["f:spec"]["f:nodeName"].is_null())
}

/// Whether the required anti-affinity of `pod` forbids that it and `other` are on these two nodes.
fn repels(pod: &Pod, other: &Pod, one_node: &Node, other_node: &Node) -> bool {
    let matches = |term: &PodAffinityTerm| {
        let domain = one_node.labels().get(&term.topology_key);
        let is_in_namespace = match term.namespaces.as_deref() {
            None | Some([]) => pod.namespace() == other.namespace(),
            Some(namespaces) => namespaces.iter().any(|name| name == other.namespace()),
        };
        let selector = term.label_selector.as_ref().map(Selector::from_label_selector);
        domain.is_some()
            && domain == other_node.labels().get(&term.topology_key)
            && is_in_namespace
            && matches!(selector, Some(Ok(selector)) if selector.matches(other.labels()))
    };
    let anti_affinity = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.affinity.as_ref()?.pod_anti_affinity.as_ref());
    let terms = anti_affinity.and_then(|it| it.required_during_scheduling_ignored_during_execution.as_ref());
    terms.into_iter().flatten().any(matches)
}

fn check_requests(spec: &PodSpec, target: &Node, neighbors: &[&PodSpec]) -> Result<()> {
    let allocatable = target
        .status
        .iter()
        .flat_map(|status| status.allocatable.iter().flatten());
    let mut free = ResourceAmounts::from_list(allocatable);
    for neighbor in neighbors {
        free.subtract(&placement_rules::requests::of_pod(neighbor, None));
    }
    let requests = placement_rules::requests::of_pod(spec, None);
    let is_short = |name: &&str| requests.get(name) > free.get(name).max(0);
    if let Some(name) = requests.names().find(is_short) {
        bail!("the node has too little unrequested {name}; move other pods away, or choose another node");
    }
    Ok(())
}
