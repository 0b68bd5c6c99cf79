//! The checkpoint of prepared ResourceClaims and the pods that use them. Drivers must be told to unprepare a claim
//! after its last pod, even across a kubelet restart.

use api::resource::v1::ResourceClaim;
use kubelet_proto::dra::{Claim, Device};
use prost::Message as _;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, Default, Deserialize, Serialize, PartialEq)]
pub(super) struct ClaimInfo {
    pub namespace: String,
    pub name: String,
    /// UIDs of the pods that use the ResourceClaim.
    pub pods: BTreeSet<String>,
    /// The encoded devices that each driver returned; `None` until it has prepared the claim.
    drivers: BTreeMap<String, Option<Vec<Vec<u8>>>>,
}

impl ClaimInfo {
    pub(super) fn new(claim: &ResourceClaim) -> Self {
        let allocation = claim.status.as_ref().and_then(|status| status.allocation.as_ref());
        let results = allocation.and_then(|allocation| allocation.devices.as_ref()?.results.as_ref());
        let drivers = results
            .into_iter()
            .flatten()
            .map(|result| (result.driver.clone(), None));
        let text = |text: &Option<String>| text.clone().unwrap_or_default();
        Self {
            namespace: text(&claim.metadata.namespace),
            name: text(&claim.metadata.name),
            pods: BTreeSet::new(),
            drivers: drivers.collect(),
        }
    }

    pub(super) fn drivers(&self) -> impl Iterator<Item = &String> {
        self.drivers.keys()
    }

    pub(super) fn pending_drivers(&self) -> Vec<String> {
        let open = self.drivers.iter().filter(|(_, devices)| devices.is_none());
        open.map(|(driver, _)| driver.clone()).collect()
    }

    pub(super) fn mark_prepared(&mut self, driver: &str, devices: &[Device]) {
        let devices = devices.iter().map(|device| device.encode_to_vec()).collect();
        self.drivers.insert(driver.to_owned(), Some(devices));
    }

    pub(super) fn mark_unprepared(&mut self) {
        self.drivers.values_mut().for_each(|devices| *devices = None);
    }

    /// The devices for a request, or for all if `request` is empty, each with its driver.
    pub(super) fn devices(&self, request: &str) -> Vec<(String, Device)> {
        let devices = self
            .drivers
            .iter()
            .flat_map(|(driver, all)| all.iter().flatten().map(move |it| (driver, it)));
        let devices = devices.filter_map(|(driver, it)| Some((driver.clone(), Device::decode(it.as_slice()).ok()?)));
        let is_for = |(_, device): &(String, Device)| {
            let of = |name: &String| name == request || name.split_once('/').is_some_and(|(main, _)| main == request);
            request.is_empty() || device.request_names.is_empty() || device.request_names.iter().any(of)
        };
        devices.filter(is_for).collect()
    }

    pub(super) fn to_wire(&self, uid: &str) -> Claim {
        Claim {
            namespace: self.namespace.clone(),
            uid: uid.to_owned(),
            name: self.name.clone(),
        }
    }
}

/// Keyed by claim UID.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct ClaimCheckpoint(pub BTreeMap<String, ClaimInfo>);

impl ClaimCheckpoint {
    pub(super) fn claims_of_pod(&self, pod: &str) -> Vec<String> {
        let used = self.0.iter().filter(|(_, entry)| entry.pods.contains(pod));
        used.map(|(uid, _)| uid.clone()).collect()
    }
}
