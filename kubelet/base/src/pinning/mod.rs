//! The CPU, memory and topology managers: containers of Guaranteed pods get exclusive CPUs and memory on the NUMA nodes
//! of their devices, and all other containers share the rest. A pod keeps its assignment until it terminates, also
//! across kubelet restarts. `plan` decides.

mod plan;
mod policy;
#[cfg(test)]
mod tests;
pub mod topology;

use crate::cpus::CpuSet;
use crate::runtime::resources::{QosClass, all_containers, pod_level_resources, qos, request_milli};
use crate::state_file;
use api::Object as _;
use api::core::v1::{Container, Pod};
use plan::PinningPlanner;
pub use plan::{NumaDevice, PinningError, is_memory};
pub use policy::{PinningPolicy, TopologyPolicy};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use tokio::sync::watch;
use topology::Topology;
pub use topology::{MemoryAmounts, NumaSet};

/// In the kubelet's root directory.
const CHECKPOINT_FILE: &str = "pinning.json";

/// By pod UID, with the containers in start order.
pub type Assignments = BTreeMap<String, Vec<ContainerAssignment>>;

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct ContainerAssignment {
    name: String,
    /// Whether it is an init container whose resources go to the containers after it.
    exits: bool,
    /// Its exclusive CPUs.
    pub cpus: CpuSet,
    pub nodes: NumaSet,
    /// What is set aside for it on `nodes`. If empty, it may use the memory of all nodes.
    pub memory: MemoryAmounts,
}

/// The default leaves cpusets alone.
#[derive(Debug, Default)]
pub struct PinningManager {
    planner: PinningPlanner,
    file: PathBuf,
    assignments: watch::Sender<Assignments>,
    /// Held from planning a pod until its devices are allocated.
    pub planning_lock: tokio::sync::Mutex<()>,
}

fn is_eligible(pod: &Pod) -> bool {
    qos(pod) == QosClass::Guaranteed && pod_level_resources(pod).is_none()
}

/// The number of exclusive CPUs that the static policy gives a container.
pub(crate) fn exclusive_count(pod: &Pod, container: &Container) -> usize {
    let milli =
        request_milli(container.resources.as_ref(), "cpu").filter(|milli| is_eligible(pod) && milli % 1000 == 0);
    usize::try_from(milli.unwrap_or(0) / 1000).unwrap_or(0)
}

impl PinningManager {
    /// `reserved` is `reservedSystemCPUs`; if it is empty, `count` CPUs are reserved instead.
    ///
    /// # Errors
    ///
    /// If the node's topology cannot be read.
    pub fn new(root: &Path, policy: PinningPolicy, reserved: &CpuSet, count: usize) -> io::Result<Self> {
        if !policy.is_active() {
            return Ok(Self::default());
        }
        let topology = Topology::read(Path::new("/sys/devices/system"))?;
        Ok(Self::with_topology(topology, root, policy, reserved, count))
    }

    fn with_topology(
        mut topology: Topology,
        root: &Path,
        policy: PinningPolicy,
        reserved: &CpuSet,
        count: usize,
    ) -> Self {
        for (id, amounts) in &policy.reserved_memory {
            let Some(node) = topology.numa.get_mut(id) else {
                tracing::warn!(node = id, "ignoring reservedMemory of a NUMA node that does not exist");
                continue;
            };
            for (resource, bytes) in &mut node.memory {
                *bytes = (*bytes - amounts.get(resource).unwrap_or(&0)).max(0);
            }
        }
        let all = topology.all();
        let file = root.join(CHECKPOINT_FILE);
        let listed = Some(reserved & &all).filter(|listed| !listed.is_empty());
        let reserved_cpus = listed.unwrap_or_else(|| topology.choose(&all, count.max(1), false));
        let mut assignments: Assignments = state_file::read(&file);
        let manager = Self {
            planner: PinningPlanner {
                policy,
                topology,
                reserved_cpus,
            },
            file,
            ..Self::default()
        };
        // A pod whose assignment no longer fits the hardware or the policy gets a new one.
        let usable = manager.allocatable_cpus();
        let planner = &manager.planner;
        let is_valid = |it: &ContainerAssignment| {
            it.cpus.is_subset(&usable)
                && planner.topology.nodes(&it.nodes).count() == it.nodes.len()
                && (it.memory.is_empty() || planner.policy.static_memory)
        };
        assignments.retain(|_, containers| containers.iter().all(is_valid));
        manager.assignments.send_replace(assignments);
        manager
    }

    pub fn policy(&self) -> &PinningPolicy {
        &self.planner.policy
    }

    /// Signalled when the shared pool changes.
    pub fn changes(&self) -> watch::Receiver<Assignments> {
        self.assignments.subscribe()
    }

    /// The CPUs that can be exclusive, assigned or not.
    pub fn allocatable_cpus(&self) -> CpuSet {
        if self.policy().static_cpus {
            &self.planner.topology.all() - &self.planner.reserved_cpus
        } else {
            CpuSet::new()
        }
    }

    /// The memory that can be set aside on each NUMA node, assigned or not.
    pub fn allocatable_memory(&self) -> impl Iterator<Item = (u16, &MemoryAmounts)> {
        let nodes = self
            .planner
            .topology
            .numa
            .iter()
            .filter(|_| self.policy().static_memory);
        nodes.map(|(id, node)| (*id, &node.memory))
    }

    /// Empty for a container that is not pinned.
    pub fn assignment(&self, uid: &str, container: &str) -> ContainerAssignment {
        let all = self.assignments.borrow();
        all.get(uid)
            .into_iter()
            .flatten()
            .find(|it| it.name == container)
            .cloned()
            .unwrap_or_default()
    }

    /// The CPUs that a container may run on; empty unless the CPU policy is static.
    pub fn cpuset(&self, uid: &str, container: &str) -> CpuSet {
        let own = self.assignment(uid, container).cpus;
        if !own.is_empty() || !self.policy().static_cpus {
            return own;
        }
        let pool = if self.policy().strict_reservation {
            self.allocatable_cpus()
        } else {
            self.planner.topology.all()
        };
        &pool - &assigned_cpus(&self.assignments.borrow())
    }

    /// Whether a resize leaves the pinned amounts as they are.
    pub fn allows_resize(&self, old: &Pod, new: &Pod) -> bool {
        let demands = |pod| all_containers(pod).map(move |it| self.planner.demand(pod, it, &[]));
        demands(old).eq(demands(new))
    }

    /// Whether the pod is not pinned yet, and its placement depends on which of `devices` are free.
    pub fn awaits_devices(&self, pod: &Pod, devices: &[NumaDevice]) -> bool {
        let demand = |container, devices| self.planner.demand(pod, container, devices);
        !self.assignments.borrow().contains_key(pod.uid())
            && all_containers(pod).any(|it| demand(it, devices) != demand(it, &[]))
    }

    /// Pins all of a pod's containers, unless they are pinned. Returns whether the assignment is new.
    pub fn assign(&self, pod: &Pod, devices: Vec<NumaDevice>) -> Result<bool, PinningError> {
        let attempt = |all: &mut Assignments| {
            if all.contains_key(pod.uid()) {
                return Ok(false);
            }
            let own = self.planner.plan(pod, all, devices)?;
            if own.is_empty() {
                return Ok(false);
            }
            all.insert(pod.uid().to_owned(), own);
            state_file::write(&self.file, all).map(|()| true).map_err(|error| {
                all.remove(pod.uid());
                PinningError::Checkpoint(format!("{}: {error}", self.file.display()))
            })
        };
        let mut outcome = Ok(false);
        self.assignments.send_if_modified(|all| {
            outcome = attempt(all);
            outcome == Ok(true)
        });
        outcome
    }

    /// UIDs of the pods that have an assignment.
    pub fn pods(&self) -> Vec<String> {
        self.assignments.borrow().keys().cloned().collect()
    }

    /// Releases the assignments of pods for which `keeps` is false.
    pub fn retain_pods(&self, keeps: impl Fn(&str) -> bool) {
        self.assignments.send_if_modified(|all| {
            let count = all.len();
            all.retain(|uid, _| keeps(uid));
            if all.len() < count
                && let Err(error) = state_file::write(&self.file, all)
            {
                tracing::warn!(%error, file = %self.file.display(), "cannot checkpoint released CPUs and memory");
            }
            all.len() < count
        });
    }
}

fn assigned_cpus(all: &Assignments) -> CpuSet {
    all.values().flatten().flat_map(|it| &it.cpus).copied().collect()
}
