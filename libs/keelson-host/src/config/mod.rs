//! The cluster configuration file: its format, its validation, and what it means for the files of one node.
//!
//! Nothing here changes a host or a cluster; `node::files` and `cluster::rollout` do.

pub mod adopt;
pub mod arguments;
pub mod backup;
mod check;
pub mod daemons;
pub mod diff;
pub mod edit;
mod extra_args;
pub mod fencing;
pub mod file;
mod flag_value;
mod formats;
mod hardened;
pub(crate) mod http_proxy;
mod kubelet_keys;
pub mod manifest_folder;
mod model;
pub mod nodes;
pub(crate) mod overrides;
pub(crate) mod registries;
pub mod render;
pub mod rules;
pub mod schema;
#[cfg(test)]
mod tests;
pub mod volume_backup;

pub use http_proxy::HttpProxy;
pub use model::*;
