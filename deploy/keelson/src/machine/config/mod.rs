//! Applies the cluster configuration to hosts and to the cluster.
//!
//! [`store`] keeps it in the cluster. `keelson config apply` runs a [`rollout`], which releases a new revision to one
//! node at a time. Each node's [`agent`] applies its revision with [`local`], and reports the result on the Node.

mod agent;
mod command;
pub(super) mod init;
pub(super) mod local;
mod objects;
pub(super) mod overlap;
mod rollout;
pub(super) mod store;

pub use agent::{UNIT, enable, report_status, stop};
pub use command::{ClusterSummary, ConfigCommand, run};
pub use init::ConfigFlags;
