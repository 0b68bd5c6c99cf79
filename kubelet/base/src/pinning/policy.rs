//! The configuration of the CPU, memory and topology managers.

use super::topology::MemoryAmounts;
use std::collections::BTreeMap;

/// The default pins nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PinningPolicy {
    pub static_cpus: bool,
    pub full_cores_only: bool,
    /// Keeps all containers off the reserved CPUs.
    pub strict_reservation: bool,
    pub distribute_across_numa: bool,
    pub align_by_cache: bool,
    pub static_memory: bool,
    /// By NUMA node.
    pub reserved_memory: BTreeMap<u16, MemoryAmounts>,
    pub topology: TopologyPolicy,
    /// Whether all containers of a pod get the same NUMA nodes.
    pub pod_scope: bool,
    pub prefer_closest: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TopologyPolicy {
    #[default]
    None,
    BestEffort,
    Restricted,
    SingleNumaNode,
}

impl PinningPolicy {
    pub fn is_active(&self) -> bool {
        self.static_cpus || self.static_memory || self.topology != TopologyPolicy::None
    }
}
