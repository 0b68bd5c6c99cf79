//! kubelet: runs the pods of one node on a CRI container runtime and reports how they are.
//!
//! Speaks gRPC to kube-apiserver (`client`), CRI v1 to containerd, and serves the Node service to kube-apiserver. Never touches the network of pods: that is
//! kube-proxy's and the CNI plugins'.

mod answers;
mod api_client;
mod api_pods;
pub mod backoff;
mod bus;
pub mod claims;
mod clock;
pub mod cluster;
pub mod config;
pub mod devices;
pub mod env;
pub mod eviction;
pub mod figures;
pub mod files;
pub mod gc;
mod kept;
pub mod logs;
pub mod manifests;
pub mod metrics;
mod mount_table;
pub mod node;
mod pacing;
pub mod pause;
pub mod plugin;
pub mod pods;
mod references;
mod remembered;
mod run;
pub mod runtime;
pub mod server;
pub mod shutdown;
pub mod streams;
pub mod volumes;
mod walk;

pub use run::{listen, run};
