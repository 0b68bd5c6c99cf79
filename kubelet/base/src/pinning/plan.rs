//! Chooses the NUMA nodes, exclusive CPUs and memory of a pod's containers. Pure.

use super::policy::{PinningPolicy, TopologyPolicy};
use super::topology::{MemoryAmounts, NumaSet, Topology};
use super::{Assignments, ContainerAssignment, exclusive_count, is_eligible};
use crate::cpus::CpuSet;
use crate::runtime::resources::units;
use api::core::v1::{Container, Pod};
use api::requests::{ContainerLifetime, aggregate};
use placement_rules::requests::containers_in_start_order;
use std::collections::BTreeMap;

/// A device whose plugin reports its NUMA nodes.
#[derive(Clone, Debug)]
pub struct NumaDevice {
    pub resource: String,
    pub nodes: NumaSet,
    pub is_free: bool,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PinningError {
    #[error("Resources cannot be allocated with Topology locality")]
    Topology,
    #[error("SMT Alignment Error: requested {0} cpus not multiple cpus per core = {1}")]
    SplitCore(usize, usize),
    #[error("not enough free CPUs, memory or devices to pin container {0}")]
    Insufficient(String),
    #[error("cannot write {0}")]
    Checkpoint(String),
}

impl PinningError {
    pub const TOPOLOGY_REASON: &str = "TopologyAffinityError";

    /// The reason with which the pod is rejected. After other errors it waits, for example for a terminating pod.
    pub fn rejection_reason(&self) -> Option<&'static str> {
        match self {
            Self::Topology => Some(Self::TOPOLOGY_REASON),
            Self::SplitCore(..) => Some("SMTAlignmentError"),
            Self::Insufficient(_) | Self::Checkpoint(_) => None,
        }
    }
}

pub fn is_memory(resource: &str) -> bool {
    resource == "memory" || resource.starts_with("hugepages-")
}

/// The resources that are tied to NUMA nodes: whole CPUs, bytes and devices.
type Demand = BTreeMap<String, i64>;

/// The node's fixed properties.
#[derive(Debug, Default)]
pub(super) struct PinningPlanner {
    pub policy: PinningPolicy,
    /// Without the reserved memory.
    pub topology: Topology,
    pub reserved_cpus: CpuSet,
}

#[derive(Debug)]
struct FreeResources {
    cpus: CpuSet,
    devices: Vec<NumaDevice>,
    /// The kernel decides how a container's memory is spread over its NUMA nodes, so usage is only known per set, and
    /// sets must not overlap.
    used_memory: BTreeMap<NumaSet, MemoryAmounts>,
}

impl PinningPlanner {
    pub(super) fn plan(
        &self,
        pod: &Pod,
        others: &Assignments,
        devices: Vec<NumaDevice>,
    ) -> Result<Vec<ContainerAssignment>, PinningError> {
        let containers = pod.spec.iter().flat_map(containers_in_start_order);
        let demands: Vec<_> = containers
            .map(|(lifetime, it)| (lifetime, it, self.demand(pod, it, &devices)))
            .collect();
        let mut free = self.free_resources(others, devices);
        let of_pod = peak(demands.iter().map(|(lifetime, _, demand)| (*lifetime, demand)));
        let mut own = Vec::<ContainerAssignment>::new();
        let mut reusable = CpuSet::new();
        let is_aligned = self.policy.topology != TopologyPolicy::None;
        for (lifetime, container, demand) in demands.iter().filter(|(.., demand)| !demand.is_empty()) {
            let name = &container.name;
            let count = demand.get("cpu").map_or(0, |count| *count as usize);
            let threads = self.topology.threads_per_core();
            if self.policy.full_cores_only && count % threads != 0 {
                return Err(PinningError::SplitCore(count, threads));
            }
            let mut memory = demand.clone();
            memory.retain(|resource, _| is_memory(resource));
            let nodes = match own.first() {
                _ if !is_aligned => self.choose_nodes(&memory, &free, name)?,
                _ if !self.policy.pod_scope => self.choose_nodes(demand, &free, name)?,
                None => self.choose_nodes(&of_pod, &free, name)?,
                Some(first) => first.nodes.clone(),
            };
            let local = if is_aligned {
                &free.cpus & &self.topology.cpus_on(&nodes)
            } else {
                free.cpus.clone()
            };
            let mut cpus = CpuSet::new();
            // The CPUs of an init container that has exited go to the containers after it.
            let reusable_local = &reusable & &local;
            for pool in [&reusable_local, &local, &free.cpus] {
                let remaining = pool - &cpus;
                cpus.extend(self.choose_cpus(&remaining, count - cpus.len()));
            }
            // With a strict reservation, the other containers would have no CPU left.
            let takes_all = self.policy.strict_reservation && count > 0 && (&free.cpus - &reusable).is_subset(&cpus);
            if cpus.len() < count || takes_all {
                return Err(PinningError::Insufficient(name.clone()));
            }
            let exits = matches!(lifetime, ContainerLifetime::Init);
            if exits {
                reusable.extend(&cpus);
            } else {
                free.cpus = &free.cpus - &cpus;
                free.take(&nodes, demand);
            }
            if !memory.is_empty() {
                free.used_memory.entry(nodes.clone()).or_default();
            }
            own.push(ContainerAssignment {
                name: name.clone(),
                exits,
                cpus,
                nodes,
                memory,
            });
        }
        Ok(own)
    }

    pub(super) fn demand(&self, pod: &Pod, container: &Container, devices: &[NumaDevice]) -> Demand {
        let limits = container.resources.as_ref().and_then(|it| it.limits.as_ref());
        let amount = |resource: &str| match resource {
            "cpu" => self.policy.static_cpus.then(|| exclusive_count(pod, container) as i64),
            _ if is_memory(resource) => {
                units(limits, resource).filter(|_| self.policy.static_memory && is_eligible(pod))
            }
            _ if self.policy.topology == TopologyPolicy::None => None,
            _ => units(limits, resource).filter(|_| devices.iter().any(|device| device.resource == resource)),
        };
        let names = limits.into_iter().flat_map(BTreeMap::keys);
        names
            .filter_map(|name| Some((name.clone(), amount(name).filter(|amount| *amount > 0)?)))
            .collect()
    }

    fn free_resources(&self, others: &Assignments, devices: Vec<NumaDevice>) -> FreeResources {
        let mut cpus = &(&self.topology.all() - &self.reserved_cpus) - &super::assigned_cpus(others);
        if self.policy.full_cores_only {
            let whole = self.topology.cores.iter().filter(|core| core.is_subset(&cpus));
            cpus = whole.flatten().copied().collect();
        }
        let mut free = FreeResources {
            cpus,
            devices,
            used_memory: BTreeMap::new(),
        };
        for containers in others.values() {
            let mut by_nodes: BTreeMap<&NumaSet, Vec<_>> = BTreeMap::new();
            for it in containers {
                let lifetime = if it.exits {
                    ContainerLifetime::Init
                } else {
                    ContainerLifetime::Sidecar
                };
                by_nodes.entry(&it.nodes).or_default().push((lifetime, &it.memory));
            }
            for (nodes, amounts) in by_nodes {
                free.take(nodes, &peak(amounts.into_iter()));
            }
        }
        free
    }

    /// The capacity and the free amount of a resource on a set of NUMA nodes.
    fn supply(&self, resource: &str, nodes: &NumaSet, free: &FreeResources) -> (i64, i64) {
        if resource == "cpu" {
            let cpus = self.topology.cpus_on(nodes);
            return (cpus.len() as i64, cpus.intersection(&free.cpus).count() as i64);
        }
        if is_memory(resource) {
            let capacity: i64 = self
                .topology
                .nodes(nodes)
                .filter_map(|node| node.memory.get(resource))
                .sum();
            let overlaps = free
                .used_memory
                .keys()
                .any(|other| other != nodes && !other.is_disjoint(nodes));
            let used = free.used_memory.get(nodes).and_then(|used| used.get(resource));
            return (capacity, if overlaps { 0 } else { capacity - used.unwrap_or(&0) });
        }
        let local = free
            .devices
            .iter()
            .filter(|it| it.resource == resource && !it.nodes.is_disjoint(nodes));
        (
            local.clone().count() as i64,
            local.filter(|it| it.is_free).count() as i64,
        )
    }

    /// The narrowest set that has the resources free, if the policy allows it.
    fn choose_nodes(&self, demand: &Demand, free: &FreeResources, container: &str) -> Result<NumaSet, PinningError> {
        let sets = self.topology.numa_sets(self.policy.prefer_closest);
        if demand.is_empty() || sets.is_empty() {
            return Ok(NumaSet::new());
        }
        let narrowest = |has: &dyn Fn(&str, &NumaSet, i64) -> bool| {
            sets.iter()
                .find(|nodes| demand.iter().all(|(resource, amount)| has(resource, nodes, *amount)))
        };
        let is_free = |resource: &str, nodes: &NumaSet, amount| self.supply(resource, nodes, free).1 >= amount;
        let found = narrowest(&is_free);
        let width = match self.policy.topology {
            TopologyPolicy::SingleNumaNode => Some(1),
            // As narrow as it would be on an idle node.
            TopologyPolicy::Restricted => {
                narrowest(&|resource, nodes, amount| self.supply(resource, nodes, free).0 >= amount).map(NumaSet::len)
            }
            TopologyPolicy::None | TopologyPolicy::BestEffort => {
                // CPUs and devices may come from other nodes; memory may not.
                let found =
                    found.or_else(|| narrowest(&|it, nodes, amount| !is_memory(it) || is_free(it, nodes, amount)));
                return found
                    .cloned()
                    .ok_or_else(|| PinningError::Insufficient(container.to_owned()));
            }
        };
        found
            .filter(|nodes| Some(nodes.len()) == width)
            .cloned()
            .ok_or(PinningError::Topology)
    }

    fn choose_cpus(&self, pool: &CpuSet, count: usize) -> CpuSet {
        let choose = |pool: &CpuSet, count| self.topology.choose(pool, count, self.policy.align_by_cache);
        let packed = choose(pool, count);
        let used = self
            .topology
            .numa
            .values()
            .filter(|node| !node.cpus.is_disjoint(&packed));
        let width = used.clone().count();
        if !self.policy.distribute_across_numa || width < 2 {
            return packed;
        }
        let unit = if self.policy.full_cores_only {
            self.topology.threads_per_core()
        } else {
            1
        };
        let share = count / width / unit * unit;
        let even: CpuSet = used
            .clone()
            .flat_map(|node| choose(&(pool & &node.cpus), share))
            .collect();
        let rest: CpuSet = used.flat_map(|node| &(pool & &node.cpus) - &even).collect();
        &even | &choose(&rest, count - even.len())
    }
}

impl FreeResources {
    /// Marks memory and devices as used.
    fn take(&mut self, nodes: &NumaSet, demand: &Demand) {
        for (resource, amount) in demand {
            if is_memory(resource) {
                *self
                    .used_memory
                    .entry(nodes.clone())
                    .or_default()
                    .entry(resource.clone())
                    .or_default() += amount;
            }
            let is_local =
                |it: &&mut NumaDevice| it.is_free && it.resource == *resource && !it.nodes.is_disjoint(nodes);
            self.devices
                .iter_mut()
                .filter(is_local)
                .take(*amount as usize)
                .for_each(|it| it.is_free = false);
        }
    }
}

/// The most that the containers, in start order, need at any one time.
fn peak<'a>(containers: impl Iterator<Item = (ContainerLifetime, &'a Demand)> + Clone) -> Demand {
    let of = |resource: &String| {
        aggregate(
            containers
                .clone()
                .map(|(lifetime, demand)| (lifetime, demand.get(resource).copied().unwrap_or(0))),
        )
    };
    let resources: std::collections::BTreeSet<_> = containers.clone().flat_map(|(_, demand)| demand.keys()).collect();
    resources
        .into_iter()
        .map(|resource| (resource.clone(), of(resource)))
        .collect()
}
