//! Multi-node clusters on a single host.
//!
//! A cluster lives in one directory, with a subdirectory per node laid out like a root file system. A node is a network
//! namespace, a mount namespace that replaces a few host directories with the node's own, and a cgroup that holds all
//! its processes, including containers; `down` kills everything in that cgroup. There is no supervisor: a command that
//! finds a daemon missing starts it once.

mod cluster;
mod command;
mod config;
mod daemons;
mod down;
mod egress;
mod enter;
mod network;
mod process;
mod status;
mod up;

pub use command::{LocalCommand, run};
pub(crate) use command::{find_cluster, import_on_all_nodes};
