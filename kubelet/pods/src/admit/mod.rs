//! Pod admission: repeats the scheduler's checks when a pod arrives, and adds those that only the node can make. Pure.

pub(crate) mod deferred;
mod placement;
mod ports;
pub(crate) mod preempt;
mod pressure;
mod resources;
pub mod size;
pub mod sysctls;

use crate::shutdown;
use api::core::v1::{Node, Pod};
use kubelet_base::pinning::PinningError;
use kubelet_base::runtime::features::RuntimeFeatures;
use kubelet_base::runtime::resources::{ResourceList, all_containers};
use kubelet_base::threshold::PressureCondition;
use placement_rules::declared_features;
use std::collections::BTreeSet;

/// The reason and message with which the pod's phase becomes Failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AdmissionRejection {
    /// `OutOfcpu`, `NodeAffinity`, ...
    pub reason: String,
    pub message: String,
    insufficient_resource: Option<String>,
}

impl AdmissionRejection {
    pub(super) fn new(reason: &str, message: &str) -> Self {
        Self {
            reason: reason.to_owned(),
            message: message.to_owned(),
            insufficient_resource: None,
        }
    }

    /// The insufficient resource, if that was the cause, in which case preemption could help.
    pub(crate) fn insufficient_resource(&self) -> Option<&str> {
        self.insufficient_resource.as_deref()
    }

    pub(crate) fn depends_on_other_pods(&self) -> bool {
        self.insufficient_resource().is_some()
            || matches!(self.reason.as_str(), ports::REASON | PinningError::TOPOLOGY_REASON)
    }

    /// Whether it was caused by the node's labels, taints or extended resources. Users write those, so they may be
    /// stale here.
    pub(crate) fn may_be_from_stale_node(&self) -> bool {
        matches!(
            self.reason.as_str(),
            placement::AFFINITY_REASON | placement::TAINTS_REASON
        ) || self.insufficient_resource().is_some_and(resources::is_extended)
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct AdmissionContext<'a> {
    pub node: &'a Node,
    pub allocatable: &'a ResourceList,
    pub features: &'a RuntimeFeatures,
    pub pressures: &'a BTreeSet<PressureCondition>,
    /// Whether the node is shutting down.
    pub is_shutting_down: bool,
    /// Whether the kernel has AppArmor.
    pub apparmor: bool,
    /// Sysctls that pods may set in addition to the safe ones: names, or patterns ending in `*`.
    pub sysctls: &'a [String],
}

/// Checks whether `pod` can run alongside `others`.
pub(crate) fn admit<'a>(
    pod: &Pod,
    others: impl IntoIterator<Item = &'a Pod>,
    offer: &AdmissionContext<'_>,
) -> Result<(), AdmissionRejection> {
    if offer.is_shutting_down {
        let message = "Pod was rejected as the node is shutting down.";
        return Err(AdmissionRejection::new(shutdown::REJECTED_REASON, message));
    }
    size::check(pod)?;
    pressure::check(pod, offer.pressures)?;
    check_os(pod)?;
    check_groups_policy(pod, offer.features)?;
    check_declared_features(pod)?;
    check_apparmor(pod, offer.apparmor)?;
    sysctls::check(pod, offer.sysctls)?;
    placement::check_affinity(pod, offer.node)?;
    let others: Vec<&Pod> = others.into_iter().collect();
    resources::check(pod, &others, offer.allocatable)?;
    ports::check(pod, &others)?;
    placement::check_taints(pod, offer.node)
}

/// Checks a running pod's resize. The error is the reason and message of `PodResizePending`.
pub(crate) fn admit_resize<'a>(
    pod: &Pod,
    others: impl IntoIterator<Item = &'a Pod>,
    allocatable: &ResourceList,
) -> Result<(), (String, String)> {
    resources::check_capacity(pod, allocatable).map_err(|message| ("Infeasible".to_owned(), message))?;
    let others: Vec<&Pod> = others.into_iter().collect();
    resources::check(pod, &others, allocatable).map_err(|refusal| ("Deferred".to_owned(), refusal.message))
}

fn check_declared_features(pod: &Pod) -> Result<(), AdmissionRejection> {
    let required = pod
        .spec
        .as_ref()
        .map(declared_features::required_to_run)
        .unwrap_or_default();
    let missing = declared_features::missing(&required, &declared_features::declared());
    let message = || {
        format!(
            "Pod requires node features that are not available: {}",
            missing.join(", ")
        )
    };
    match missing.is_empty() {
        true => Ok(()),
        false => Err(AdmissionRejection::new("PodFeatureUnsupported", &message())),
    }
}

fn check_apparmor(pod: &Pod, is_enabled: bool) -> Result<(), AdmissionRejection> {
    let of_pod = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref());
    let of_pod = of_pod.and_then(|context| context.app_armor_profile.as_ref());
    let own =
        all_containers(pod).filter_map(|container| container.security_context.as_ref()?.app_armor_profile.as_ref());
    match !is_enabled && own.chain(of_pod).any(|profile| profile.type_ != "Unconfined") {
        true => Err(AdmissionRejection::new(
            "AppArmor",
            "Cannot enforce AppArmor: AppArmor is not enabled on the host",
        )),
        false => Ok(()),
    }
}

fn check_os(pod: &Pod) -> Result<(), AdmissionRejection> {
    let wanted = pod.spec.as_ref().and_then(|spec| spec.os.as_ref());
    match wanted {
        Some(os) if os.name != "linux" => Err(AdmissionRejection::new(
            "PodOSNotSupported",
            "Failed to admit pod as the OS field doesn't match node OS",
        )),
        _ => Ok(()),
    }
}

/// A runtime without support for the policy adds the groups from the image's /etc/group, which `Strict` is meant to
/// prevent.
fn check_groups_policy(pod: &Pod, features: &RuntimeFeatures) -> Result<(), AdmissionRejection> {
    let context = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref());
    let strict = context.and_then(|context| context.supplemental_groups_policy.as_deref()) == Some("Strict");
    match strict && !features.supplemental_groups_policy {
        true => Err(AdmissionRejection::new(
            "SupplementalGroupsPolicyNotSupported",
            "SupplementalGroupsPolicy=Strict is not supported in this node",
        )),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests;
