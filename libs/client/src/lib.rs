//! The suite's client of kube-apiserver: typed calls over gRPC, list-and-watch caches, events and leader election.
//!
//! It speaks `proto::cluster`; everybody outside the suite speaks REST, and so does `rest` for what another server has.

mod calls;
mod connection;
mod custom;
mod dynamic;
mod error;
pub mod events;
mod failover;
mod informer;
pub mod kubeconfig;
mod lanes;
pub mod leader;
mod rest;
pub mod reviews;
mod store;
mod typed;
mod watch;
pub mod write_log;

pub use connection::{Client, Config};
pub use custom::Custom;
pub use dynamic::{Dynamic, PartialObject};
pub use error::{Error, Result};
pub use events::{EventRecorder, EventType};
pub use failover::{Channel, Listener, Within};
pub use informer::Informer;
pub use rest::Path;
pub use store::{Cache, Event};
pub use typed::{Api, Binding, DeleteParams, List, ListParams, Patch, Propagation};
