//! The requests of a ResourceClaim, in the form that the allocator uses.

use std::sync::Arc;

use api::resource::v1::{CapacityRequirements, DeviceSelector, DeviceToleration, ResourceClaim};

use super::capacity::{Capacities, amount};

/// A request, or one of its `firstAvailable` alternatives.
#[derive(Debug)]
pub(crate) struct RequestAlternative {
    /// `request` or `request/subrequest`, as in allocation results.
    pub name: String,
    pub class: String,
    /// Selectors in addition to those of the class.
    pub selectors: Vec<DeviceSelector>,
    /// `None` means all matching devices.
    pub count: Option<usize>,
    /// Admin access: the devices stay available to others.
    pub is_admin: bool,
    pub tolerations: Option<Vec<DeviceToleration>>,
    /// What it needs of each device.
    pub capacity: Capacities,
}

/// A claim and its requests; the first satisfiable alternative of each is used.
#[derive(Debug)]
pub(crate) struct CompiledClaim {
    pub claim: Arc<ResourceClaim>,
    /// The requests in order, each with its alternatives.
    pub requests: Vec<Vec<RequestAlternative>>,
}

impl CompiledClaim {
    /// Requests of an already allocated claim are not compiled.
    pub(crate) fn new(claim: Arc<ResourceClaim>) -> Self {
        let is_open = claim.status.as_ref().is_none_or(|status| status.allocation.is_none());
        let devices = claim.spec.iter().flat_map(|spec| &spec.devices).filter(|_| is_open);
        let requests = devices.flat_map(|devices| devices.requests.iter().flatten());
        let requests = requests.map(|request| {
            if let Some(exactly) = &request.exactly {
                return vec![RequestAlternative {
                    name: request.name.clone(),
                    class: exactly.device_class_name.clone(),
                    selectors: exactly.selectors.clone().unwrap_or_default(),
                    count: count(exactly.allocation_mode.as_deref(), exactly.count),
                    is_admin: exactly.admin_access == Some(true),
                    tolerations: exactly.tolerations.clone(),
                    capacity: capacity(exactly.capacity.as_ref()),
                }];
            }
            let choices = request.first_available.iter().flatten();
            let choices = choices.map(|choice| RequestAlternative {
                name: format!("{}/{}", request.name, choice.name),
                class: choice.device_class_name.clone(),
                selectors: choice.selectors.clone().unwrap_or_default(),
                count: count(choice.allocation_mode.as_deref(), choice.count),
                is_admin: false,
                tolerations: choice.tolerations.clone(),
                capacity: capacity(choice.capacity.as_ref()),
            });
            choices.collect()
        });
        let requests = requests.collect();
        Self { claim, requests }
    }
}

fn capacity(wanted: Option<&CapacityRequirements>) -> Capacities {
    let requests = wanted.into_iter().flat_map(|it| it.requests.iter().flatten());
    requests.map(|(name, wanted)| (name.clone(), amount(wanted))).collect()
}

fn count(mode: Option<&str>, count: Option<i64>) -> Option<usize> {
    match mode {
        Some("All") => None,
        _ => Some(usize::try_from(count.unwrap_or(1)).unwrap_or(usize::MAX)),
    }
}
