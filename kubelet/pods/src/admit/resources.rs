//! Admission check for resource requests.

use super::AdmissionRejection;
use api::core::v1::Pod;
use kubelet_base::dra::extended;
use kubelet_base::runtime::resources::{self, ResourceList, milli};
use placement_rules::resources::ResourceAmounts;

pub(super) fn check(pod: &Pod, others: &[&Pod], allocatable: &ResourceList) -> Result<(), AdmissionRejection> {
    let count = others.len() as i64;
    let max_pods = milli(Some(allocatable), "pods").unwrap_or(i64::MAX) / 1000;
    if count + 1 > max_pods {
        return Err(out_of("pods", 1, count, max_pods));
    }
    let (request, capacity) = (requested(pod), ResourceAmounts::from_list(allocatable));
    let mut used = ResourceAmounts::default();
    for other in others {
        used.add(&requested(other));
    }
    for name in request.names() {
        // An extended resource that this node lacks is cluster-level and managed elsewhere.
        if !allocatable.contains_key(name) && is_extended(name) {
            continue;
        }
        let (request, used, capacity) = (request.get(name), used.get(name), capacity.get(name));
        if request.saturating_add(used) > capacity {
            return Err(out_of(name, request, used, capacity));
        }
    }
    Ok(())
}

/// Checks whether the pod would fit on an otherwise empty node.
pub(super) fn check_capacity(pod: &Pod, allocatable: &ResourceList) -> Result<(), String> {
    let (request, capacity) = (requested(pod), ResourceAmounts::from_list(allocatable));
    let mut names = request.names().filter(|name| allocatable.contains_key(*name));
    match names.find(|name| request.get(name) > capacity.get(name)) {
        None => Ok(()),
        Some(name) => Err(format!(
            "Node didn't have enough capacity: {name}, requested: {}, capacity: {}",
            request.get(name),
            capacity.get(name)
        )),
    }
}

/// The requests that count against the node's allocatable resources, which those met by a ResourceClaim do not.
fn requested(pod: &Pod) -> ResourceAmounts {
    let mut amounts = resources::requested(pod);
    for mapping in extended::mappings(pod) {
        amounts.set(&mapping.resource_name, 0);
    }
    amounts
}

pub(super) fn is_extended(name: &str) -> bool {
    name.split_once('/')
        .is_some_and(|(domain, _)| domain != "kubernetes.io" && !domain.ends_with(".kubernetes.io"))
}

pub(super) fn out_of(resource: &str, requested: i64, used: i64, capacity: i64) -> AdmissionRejection {
    AdmissionRejection {
        reason: format!("OutOf{resource}"),
        insufficient_resource: Some(resource.to_owned()),
        message: format!(
            "Node didn't have enough resource: {resource}, requested: {requested}, used: {used}, capacity: {capacity}"
        ),
    }
}
