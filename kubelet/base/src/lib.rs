//! What the kubelet's other crates build on: the container runtime with its cgroups, images and logs, the node's devices
//! and CPUs, the interface to the API server, and access to the host's files. It knows nothing of volumes or pod workers.

pub mod backoff;
mod check_image;
pub mod clock;
pub mod cluster;
pub mod cpus;
pub mod dbus;
pub mod devices;
pub mod dir_usage;
pub mod dra;
pub mod expansion;
pub mod file_system;
mod image_archive;
pub mod isolation;
pub mod logs;
pub mod metrics;
pub mod mount_table;
pub mod pacing;
pub mod pause;
pub mod pinning;
pub mod plugin;
pub mod pod_source;
pub mod priority;
pub mod runtime;
pub mod state_file;
pub mod testing;
pub mod threshold;
pub mod walk;
