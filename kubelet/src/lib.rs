//! kubelet: runs the pods of one node on a CRI container runtime and reports their status.
//!
//! Uses gRPC to kube-apiserver (`client`) and CRI v1 to containerd, and serves the Node service to kube-apiserver. Pod
//! networking is left to kube-proxy and the CNI plugins.

#[cfg(test)]
extern crate self as kubelet;

mod api_client;
mod api_pods;
mod backoff;
mod check_image;
mod checkpoint;
mod clock;
pub mod cluster;
pub mod config;
pub mod credential_providers;
mod dbus;
pub mod devices;
pub mod dra;
mod env;
pub mod eviction;
#[cfg(test)]
#[allow(dead_code, reason = "the tests with containerd use the rest")]
#[path = "../tests/containerd/fake_cluster.rs"]
mod fake_cluster;
mod freshness;
pub mod gc;
pub mod image_archive;
mod isolation;
mod lazy_cache;
pub mod logs;
pub mod manifests;
pub mod metrics;
mod mount_table;
pub mod node;
mod object_cache;
mod pacing;
pub mod pause;
pub mod pinning;
pub mod plugin;
mod pod_files;
pub mod pods;
pub mod pods_api;
mod references;
mod rotation;
mod run;
pub mod runtime;
mod server;
pub mod shutdown;
mod startup;
mod state_file;
pub mod stats;
mod streams;
pub mod volumes;
mod walk;

pub use run::{listen, run};
