//! kubelet: runs the pods of one node on a CRI container runtime and reports their status.
//!
//! Uses gRPC to kube-apiserver (`client`) and CRI v1 to containerd, and serves the Node service to kube-apiserver. Pod
//! networking is left to kube-proxy and the CNI plugins.
//!
//! This crate has the configuration, the Node object, stats, eviction, garbage collection and the server, and wires
//! together the crates below it: `kubelet-pods`, `kubelet-volumes` and `kubelet-base`.

mod api_client;
mod api_pods;
mod checkpoint;
pub mod config;
pub mod eviction;
mod freshness;
pub mod gc;
mod lazy_cache;
pub mod node;
mod object_cache;
mod rotation;
mod run;
mod server;
mod startup;
pub mod stats;
mod streams;

pub use run::{listen, run};
