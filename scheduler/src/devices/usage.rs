//! Which devices are allocated, and how much of them.

use std::collections::{HashMap, HashSet};

use api::quantity::Quantity;
use api::resource::v1::DeviceRequestAllocationResult;

use super::capacity::amount;
use super::pools::DeviceId;

/// The allocations of each device, excluding admin access. One that is being written may be here twice, as assumed and
/// as observed.
#[derive(Debug, Default)]
pub(crate) struct DeviceUsage(HashMap<DeviceId, Vec<DeviceRequestAllocationResult>>);

fn id(result: &DeviceRequestAllocationResult) -> DeviceId {
    DeviceId {
        driver: result.driver.clone(),
        pool: result.pool.clone(),
        device: result.device.clone(),
    }
}

impl DeviceUsage {
    pub(super) fn add(&mut self, results: &[DeviceRequestAllocationResult]) {
        for result in results.iter().filter(|result| result.admin_access != Some(true)) {
            self.0.entry(id(result)).or_default().push(result.clone());
        }
    }

    pub(super) fn remove(&mut self, results: &[DeviceRequestAllocationResult]) {
        for result in results {
            let id = id(result);
            let Some(uses) = self.0.get_mut(&id) else { continue };
            if let Some(at) = uses.iter().position(|used| used == result) {
                uses.swap_remove(at);
            }
            if uses.is_empty() {
                self.0.remove(&id);
            }
        }
    }

    pub(super) fn is_used(&self, device: &DeviceId) -> bool {
        self.0.contains_key(device)
    }

    /// Whether a request has the whole device, as when it was allocated before its driver allowed sharing.
    pub(super) fn is_exclusive(&self, device: &DeviceId) -> bool {
        self.0.get(device).into_iter().flatten().any(|it| it.share_id.is_none())
    }

    /// How much of a capacity the device's shares take.
    pub(super) fn consumed(&self, device: &DeviceId, capacity: &str) -> Quantity {
        let mut seen = HashSet::new();
        let shares = self
            .0
            .get(device)
            .into_iter()
            .flatten()
            .filter(|it| seen.insert(&it.share_id));
        let amounts = shares.filter_map(|it| it.consumed_capacity.as_ref()?.get(capacity));
        amounts.fold(Quantity::ZERO, |sum, one| sum + amount(one))
    }
}
