//! Keeps the ClusterConfiguration and the stored configuration alike, on control-plane nodes.
//!
//! Nodes read only the stored configuration, which has the secret values and which older releases know. A changed spec is
//! *imported*: a NodeOperation stores it as the next revision and rolls it out. A revision that a command has made is
//! *exported* to the spec. Every control-plane agent does this, because each write is conditional.

mod controller;
mod import;
mod plan;

pub(crate) use controller::start;
pub(crate) use import::{losses, stage};
