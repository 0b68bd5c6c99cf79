//! The plugins, one per file. They use only the arguments of `prepare` and do no I/O.

mod balanced_allocation;
mod dynamic_resources;
mod image_locality;
mod inter_pod_affinity;
mod node_affinity;
mod node_declared_features;
mod node_name;
mod node_ports;
mod node_unschedulable;
mod resources_fit;
mod scoring;
mod storage_capacity;
mod taint_toleration;
mod topology_spread;
mod volume_binding;
mod volume_limits;
mod volume_restrictions;

pub use balanced_allocation::BalancedAllocation;
pub use dynamic_resources::DynamicResources;
pub use image_locality::ImageLocality;
pub use inter_pod_affinity::InterPodAffinity;
pub use node_affinity::{EnforcedAffinity, NodeAffinity};
pub use node_declared_features::NodeDeclaredFeatures;
pub use node_name::NodeName;
pub use node_ports::NodePorts;
pub use node_unschedulable::NodeUnschedulable;
pub use resources_fit::ResourcesFit;
pub use scoring::{AllocationStrategy, ResourceScoring};
pub use storage_capacity::StorageCapacityScoring;
pub use taint_toleration::TaintToleration;
pub use topology_spread::TopologySpread;
pub use volume_binding::VolumeBinding;
pub use volume_limits::VolumeLimits;
pub use volume_restrictions::VolumeRestrictions;
