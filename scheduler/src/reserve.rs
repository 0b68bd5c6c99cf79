//! Resources reserved for a pod between node selection and binding, which must be written before it is bound.
//!
//! A plugin that needs this has a field in [`PodReservation`], a line in [`reserve`] and in [`release`], which are
//! synchronous and change the scheduler's state, and one in [`Binder::prepare`](crate::bind::Binder), which performs
//! the writes.

use std::time::Duration;

use crate::cluster::ClusterCache;
use crate::pod::PodInfo;
use crate::profile::SchedulingProfile;
use crate::{devices, volumes};

#[derive(Clone, Debug, Default, PartialEq)]
pub struct PodReservation {
    /// The writes required for the pod's volumes.
    pub volumes: Vec<volumes::VolumeBindingStep>,
    pub volume_bind_timeout: Duration,
    /// Writes for its ResourceClaims. The outcome of each must be reported
    /// ([`SchedulerInput::DevicesSettled`](crate::scheduler::Input)); until then the devices stay reserved, whatever
    /// happens to the pod.
    pub devices: Vec<devices::ClaimBinding>,
    pub device_bind_timeout: Duration,
}

impl PodReservation {
    /// Whether the pod can be bound immediately.
    pub(crate) fn is_ready(&self) -> bool {
        self.volumes.is_empty() && self.devices.is_empty()
    }
}

/// Reserves the pod's volumes and devices on its node.
pub(crate) fn reserve(
    cluster: &mut ClusterCache,
    profile: &SchedulingProfile,
    pod: &PodInfo,
    node: &str,
) -> PodReservation {
    PodReservation {
        volumes: reserve_volumes(cluster, pod, node),
        volume_bind_timeout: profile.volume_bind_timeout,
        devices: reserve_devices(cluster, pod, node),
        device_bind_timeout: profile.device_bind_timeout,
    }
}

/// Releases the pod's reservations after binding or failure. Returns whether anything was released.
pub(crate) fn release(cluster: &mut ClusterCache, pod: &PodInfo) -> bool {
    cluster.volumes_mut().forget_assumed(pod)
}

fn reserve_volumes(cluster: &mut ClusterCache, pod: &PodInfo, node: &str) -> Vec<volumes::VolumeBindingStep> {
    let volumes = cluster.volumes();
    let steps = match (volumes.pod_claims(pod), cluster.node(node)) {
        (Ok(Some(needs)), Some(node)) => volumes.plan_bindings(&needs, node.site()).unwrap_or_default(),
        _ => return Vec::new(),
    };
    cluster.volumes_mut().assume(&steps, node);
    steps
}

fn reserve_devices(cluster: &mut ClusterCache, pod: &PodInfo, node: &str) -> Vec<devices::ClaimBinding> {
    // This repeats a search that has succeeded in time, and must not fail now.
    cluster.devices_mut().clear_deadline();
    let devices = cluster.devices();
    let steps = match (devices.pod_claims(pod), cluster.node(node)) {
        (Ok(Some(needs)), Some(node)) => devices.plan_bindings(&needs, node).unwrap_or_default(),
        _ => return Vec::new(),
    };
    cluster.devices_mut().assume(&steps);
    steps
}
