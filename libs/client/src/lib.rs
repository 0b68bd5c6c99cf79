//! Keelson's client for kube-apiserver: typed calls over gRPC, list-and-watch caches, events and leader election.
//!
//! It uses `proto::cluster`. External clients use REST, as does `rest` for APIs of other servers.

mod calls;
mod connection;
mod custom;
mod custom_api;
mod dynamic;
mod error;
pub mod events;
mod failover;
mod identity;
mod informer;
pub mod kubeconfig;
mod lanes;
pub mod leader;
mod rest;
pub mod reviews;
mod salvage;
pub mod servers;
mod store;
mod typed;
mod watch;
pub mod write_log;

pub use connection::{Client, Config};
pub use custom::CustomObject;
pub use custom_api::{CustomApi, TypedObject, new_object};
pub use dynamic::{DynamicApi, PartialObject};
pub use error::{Error, Result};
pub use events::{EventRecorder, EventType};
pub use failover::{Channel, InProcessServer, ResponseObserver};
pub use informer::Informer;
pub use rest::ResourcePath;
pub use store::{Cache, Event};
pub use typed::{Api, Binding, DeleteParams, ListParams, ObjectList, Patch, Propagation};

/// On the Lease of a node's kube-proxy or gateway: why that daemon does not do its job.
pub const PROBLEM_ANNOTATION: &str = "keelson.dev/problem";
