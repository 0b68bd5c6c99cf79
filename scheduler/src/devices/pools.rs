//! Devices published in ResourceSlices, indexed by node.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use api::Object;
use api::core::v1::NodeSelector;
use api::features::Feature;
use api::quantity::Quantity;
use api::resource::v1::{Device, ResourceSlice};
use client::Event;
use placement_rules::node::{NodeLabelsRef, any_matches};

use super::capacity::amount;
use super::usage::DeviceUsage;

#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct DeviceId {
    pub driver: String,
    /// The pool's name, which the driver chose.
    pub pool: String,
    pub device: String,
}

impl std::fmt::Display for DeviceId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}/{}", self.driver, self.pool, self.device)
    }
}

/// Driver and name of a pool.
type PoolId = (String, String);

/// Shared counters of partitionable devices (KEP-4815), by counter set and name.
pub(super) type Counters<'a> = HashMap<(&'a str, &'a str), Quantity>;

/// The shared counters that a device takes while it is allocated.
pub(super) fn consumed_counters(device: &Device) -> impl Iterator<Item = ((&str, &str), Quantity)> {
    device.consumes_counters.iter().flatten().flat_map(|set| {
        let counters = set.counters.iter();
        counters.map(|(name, counter)| ((set.counter_set.as_str(), name.as_str()), amount(&counter.value)))
    })
}

/// A pool consists of slices. Slices of older generations are stale, and nothing is allocated until every slice of the
/// newest has arrived.
#[derive(Debug, Default)]
pub(crate) struct ResourcePool {
    slices: BTreeMap<String, Arc<ResourceSlice>>,
    /// As of the last change.
    state: PoolState,
}

impl ResourcePool {
    fn newest(&self) -> impl Iterator<Item = &Arc<ResourceSlice>> {
        let generations = self.slices.values().map(|slice| slice.spec.pool.generation);
        let newest = generations.max().unwrap_or(0);
        let slices = self.slices.values();
        slices.filter(move |slice| slice.spec.pool.generation == newest)
    }

    fn counters(&self) -> Counters<'_> {
        let sets = self
            .newest()
            .flat_map(|slice| slice.spec.shared_counters.iter().flatten());
        let counters = sets.flat_map(|set| {
            let counters = set.counters.iter();
            counters.map(|(name, counter)| ((set.name.as_str(), name.as_str()), amount(&counter.value)))
        });
        counters.collect()
    }

    /// What the allocated devices, on whichever node, leave of the shared counters.
    pub(super) fn free_counters(&self, usage: &DeviceUsage) -> Counters<'_> {
        let mut free = self.counters();
        for slice in self.newest() {
            let devices = slice.spec.devices.iter().flatten();
            let used = devices.filter(|device| usage.is_used(&id_of(slice, device)));
            for (counter, consumed) in used.flat_map(consumed_counters) {
                *free.entry(counter).or_default() -= consumed;
            }
        }
        free
    }

    fn check(&self) -> PoolState {
        let wanted = self
            .newest()
            .next()
            .map_or(0, |slice| slice.spec.pool.resource_slice_count);
        if i64::try_from(self.newest().count()) != Ok(wanted) {
            return PoolState::Incomplete;
        }
        let (mut names, mut set_names, counters) = (BTreeSet::new(), BTreeSet::new(), self.counters());
        let mut sets = self
            .newest()
            .flat_map(|slice| slice.spec.shared_counters.iter().flatten());
        let has_counters = |device| consumed_counters(device).all(|(counter, _)| counters.contains_key(&counter));
        let devices = self.newest().flat_map(|slice| slice.spec.devices.iter().flatten());
        let are_valid = devices
            .into_iter()
            .all(|device| names.insert(device.name.as_str()) && has_counters(device));
        match are_valid && sets.all(|set| set_names.insert(set.name.as_str())) {
            true => PoolState::Usable,
            false => PoolState::Invalid,
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum PoolState {
    Usable,
    /// The driver is updating the pool.
    #[default]
    Incomplete,
    /// Two devices or counter sets have the same name, or a device consumes an unknown counter.
    Invalid,
}

/// A device that a node can use.
#[derive(Clone, Debug)]
pub(crate) struct AvailableDevice<'a> {
    pub id: DeviceId,
    pub device: &'a Device,
    pub pool: &'a ResourcePool,
    /// Set if the device is local to a single node.
    pub node: Option<&'a str>,
    /// Selects the nodes that can access the device.
    pub nodes: Option<&'a NodeSelector>,
}

#[derive(Debug, Default)]
pub(crate) struct AvailableDevices<'a> {
    /// Devices of usable pools.
    pub devices: Vec<AvailableDevice<'a>>,
    /// Why the list may be incomplete; requests for all devices must wait.
    pub left_out: Option<String>,
}

#[derive(Debug, Default)]
pub(crate) struct ResourcePools {
    pools: BTreeMap<PoolId, ResourcePool>,
    /// Node-local pools, by node.
    local: HashMap<String, BTreeSet<PoolId>>,
    /// Pools that several nodes may reach.
    shared: BTreeSet<PoolId>,
}

impl ResourcePools {
    pub(crate) fn on_slice_event(&mut self, event: &Event<ResourceSlice>) {
        for old in event.previous().into_iter().chain([event.object()]) {
            self.remove(old);
        }
        if !matches!(event, Event::Deleted(_)) {
            self.add(event.object());
        }
    }

    fn add(&mut self, slice: &Arc<ResourceSlice>) {
        let id = pool_of(slice);
        match &slice.spec.node_name {
            Some(node) => drop(self.local.entry(node.clone()).or_default().insert(id.clone())),
            None => drop(self.shared.insert(id.clone())),
        }
        let pool = self.pools.entry(id).or_default();
        pool.slices.insert(slice.name().to_owned(), slice.clone());
        pool.state = pool.check();
    }

    fn remove(&mut self, slice: &ResourceSlice) {
        let id = pool_of(slice);
        let Some(pool) = self.pools.get_mut(&id) else { return };
        pool.slices.remove(slice.name());
        pool.state = pool.check();
        let node = slice.spec.node_name.as_ref();
        if !pool.slices.values().any(|other| other.spec.node_name.as_ref() == node) {
            match node {
                None => drop(self.shared.remove(&id)),
                Some(node) => {
                    if let Some(pools) = self.local.get_mut(node) {
                        pools.remove(&id);
                        if pools.is_empty() {
                            self.local.remove(node);
                        }
                    }
                }
            }
        }
        if pool.slices.is_empty() {
            self.pools.remove(&id);
        }
    }

    /// The devices that a node can use, in the order of their pools and slices; those that need preparation last.
    pub(crate) fn available_on<'a>(&'a self, site: NodeLabelsRef<'_>) -> AvailableDevices<'a> {
        let mut offers = AvailableDevices::default();
        let local = self.local.get(site.name);
        let shared = self
            .shared
            .iter()
            .filter(|id| !local.is_some_and(|local| local.contains(id)));
        for id in local.into_iter().flatten().chain(shared) {
            let Some(pool) = self.pools.get(id) else { continue };
            let mut devices = pool
                .newest()
                .flat_map(|slice| accessible_devices(pool, slice, site))
                .peekable();
            let (driver, name) = id;
            match pool.state {
                PoolState::Usable => offers.devices.extend(devices),
                _ if devices.peek().is_none() => {}
                PoolState::Incomplete => {
                    offers.left_out = Some(format!("resource pool {driver}/{name} is currently being updated"));
                }
                PoolState::Invalid => {
                    offers.left_out = Some(format!("resource pool {driver}/{name} is currently invalid"));
                }
            }
        }
        offers.devices.sort_by_key(|offer| has_binding_conditions(offer.device));
        offers
    }
}

fn pool_of(slice: &ResourceSlice) -> PoolId {
    (slice.spec.driver.clone(), slice.spec.pool.name.clone())
}

fn id_of(slice: &ResourceSlice, device: &Device) -> DeviceId {
    let (driver, pool) = pool_of(slice);
    let device = device.name.clone();
    DeviceId { driver, pool, device }
}

fn has_binding_conditions(device: &Device) -> bool {
    device.binding_conditions.as_ref().is_some_and(|all| !all.is_empty())
}

/// Skips devices that need a disabled feature, which could not be allocated correctly.
fn accessible_devices<'a>(
    pool: &'a ResourcePool,
    slice: &'a ResourceSlice,
    site: NodeLabelsRef<'_>,
) -> impl Iterator<Item = AvailableDevice<'a>> {
    let spec = &slice.spec;
    let is_per_device = spec.per_device_node_selection == Some(true);
    let reaches = move |node: &Option<String>, nodes: &Option<NodeSelector>, all: Option<bool>| match (node, nodes) {
        (Some(name), _) => name == site.name,
        (None, Some(selector)) => any_matches(&selector.node_selector_terms, site),
        (None, None) => all == Some(true),
    };
    let may_reach = is_per_device || reaches(&spec.node_name, &spec.node_selector, spec.all_nodes);
    let devices = spec.devices.iter().filter(move |_| may_reach).flatten();
    let usable = devices.filter(move |device| {
        let is_partition = is_per_device || consumed_counters(device).next().is_some();
        (!is_partition || Feature::DRAPartitionableDevices.enabled())
            && (!has_binding_conditions(device) || Feature::DRADeviceBindingConditions.enabled())
            && (!is_per_device || reaches(&device.node_name, &device.node_selector, device.all_nodes))
    });
    usable.map(move |device| AvailableDevice {
        id: id_of(slice, device),
        device,
        pool,
        node: spec.node_name.as_deref().or(device.node_name.as_deref()),
        nodes: spec.node_selector.as_ref().or(device.node_selector.as_ref()),
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::{Value, json};

    use super::*;

    fn slice(name: &str, placement: Value, generation: i64, count: i64, devices: &[&str]) -> Event<ResourceSlice> {
        let devices: Vec<_> = devices.iter().map(|name| json!({"name": name})).collect();
        let mut spec = json!({
            "driver": "d.example.com", "devices": devices,
            "pool": {"name": "p", "generation": generation, "resourceSliceCount": count},
        });
        spec.as_object_mut()
            .unwrap()
            .extend(placement.as_object().unwrap().clone());
        let slice = json!({"metadata": {"name": name}, "spec": spec});
        Event::Added(Arc::new(serde_json::from_value(slice).unwrap()))
    }

    fn names(pools: &ResourcePools, node: &str, zone: &str) -> Vec<String> {
        let labels = BTreeMap::from([("zone".to_owned(), zone.to_owned())]);
        let offers = pools.available_on(NodeLabelsRef {
            name: node,
            labels: &labels,
        });
        offers.devices.into_iter().map(|offer| offer.id.device).collect()
    }

    #[test]
    fn pool_devices_are_available_on_their_node() {
        let here = json!({"nodeName": "a"});
        let mut pools = ResourcePools::default();
        pools.on_slice_event(&slice("s1", here.clone(), 1, 1, &["x", "y"]));
        assert_eq!(names(&pools, "a", ""), ["x", "y"]);
        assert_eq!(names(&pools, "b", ""), [""; 0]);
        pools.on_slice_event(&slice("s2", here.clone(), 2, 2, &["z"]));
        assert_eq!(names(&pools, "a", ""), [""; 0], "half of the new generation");
        pools.on_slice_event(&slice("s1", here.clone(), 2, 2, &["x"]));
        assert_eq!(names(&pools, "a", ""), ["x", "z"]);
        pools.on_slice_event(&slice("s1", here, 2, 2, &["z"]));
        assert_eq!(names(&pools, "a", ""), [""; 0], "one name twice");
        for name in ["s1", "s2"] {
            let Event::Added(gone) = slice(name, json!({"nodeName": "a"}), 2, 2, &[]) else {
                panic!()
            };
            pools.on_slice_event(&Event::Deleted(gone));
        }
        assert!(pools.pools.is_empty() && pools.local.is_empty());
    }

    #[test]
    fn pool_can_span_multiple_nodes() {
        let term = json!({"matchExpressions": [{"key": "zone", "operator": "In", "values": ["z1"]}]});
        let mut pools = ResourcePools::default();
        pools.on_slice_event(&slice(
            "s",
            json!({"nodeSelector": {"nodeSelectorTerms": [term]}}),
            1,
            1,
            &["net"],
        ));
        assert_eq!((names(&pools, "a", "z1").len(), names(&pools, "a", "z2").len()), (1, 0));
        pools.on_slice_event(&slice("s", json!({"allNodes": true}), 1, 1, &["net"]));
        assert_eq!(names(&pools, "a", "z2"), ["net"]);
    }
}
