//! Upgrades this node, or all nodes of a cluster, one daemon at a time.
//!
//! Replaced binaries are saved in `/var/lib/keelson/upgrade` and restored if a daemon is unhealthy after its upgrade. A
//! binary from a package is replaced through dpkg or rpm, so that their database stays correct; any other is replaced as
//! a plain file.

mod api;
mod cluster;
mod command;
mod component;
mod dpkg;
mod files;
mod health;
mod installed;
mod package;
mod plan;
mod platform;
mod release;
mod rollback;
mod rpm;
mod run;
mod signature;
mod source;

pub use command::{UpgradeArguments, upgrade};
pub use files::replace;
