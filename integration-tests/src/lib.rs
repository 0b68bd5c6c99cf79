//! Shared by the end-to-end tests and benchmarks: local clusters and kubectl.
//!
//! Everything runs as real processes, started as an operator would start them; nothing reaches into a daemon.

mod cgroup;
mod cluster;
mod control_plane;
mod kubectl;
pub mod manual;
mod network;
pub mod upstream;

pub use cgroup::MemoryLimit;
pub use cluster::{Cluster, is_built};
pub use control_plane::ControlPlane;
pub use kubectl::{Kubectl, KubectlOutput};
pub use network::{isolate_network, within};
pub use testing::{eventually, poll, program};
