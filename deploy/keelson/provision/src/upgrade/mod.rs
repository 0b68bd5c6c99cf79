//! Upgrades this node, or all nodes of a cluster, one daemon at a time.
//!
//! Replaced binaries are saved in `/var/lib/keelson/upgrade` and restored if a daemon is unhealthy after its upgrade. A
//! binary from a package is replaced through dpkg or rpm, so that their database stays correct; any other is replaced as
//! a plain file.
//!
//! For a cluster, [`cluster`] creates a NodeOperation, and each node's agent starts a [`job`] that runs the same command.

pub(crate) mod cluster;
mod command;
mod files;
mod health;
mod installed;
mod job;
mod plan;
mod rollback;
mod run;

pub use command::{StepCommand, UpgradeArguments, step, upgrade};
