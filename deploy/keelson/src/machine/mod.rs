//! Clusters of real hosts: systemd units, credentials in `/etc/kubernetes`, and the host's containerd.
//!
//! A node joins either with a token, requesting its certificates from the cluster, or with a bundle: a file with its
//! credentials and settings, created on a control plane node and copied by any means the operator trusts. Both produce
//! a [`bundle::JoinBundle`], which this module installs.

pub mod api;
pub mod api_servers;
pub mod arguments;
mod bootstrap;
mod bundle;
pub mod cluster_nodes;
mod command;
pub mod config;
mod containerd;
mod credentials;
mod csr;
pub mod gateway;
mod host_ports;
mod host_state;
mod install;
pub mod load_balancing;
mod node_list;
mod node_volumes;
mod preflight;
mod removal;
mod renewal;
mod reset;
mod rotation;
mod sealed;
mod settings;
mod status;
mod token;
mod token_command;
mod token_join;
mod token_secrets;
mod units;
mod virtual_address;
mod wipe;

pub use command::{InitArguments, JoinArguments, NodeCommand, block_on, init, join, node, renew};
pub use host_state::{STORE_PARTS, this_node};
pub use install::UNITS;
pub use node_list::NodeList;
pub use preflight::run as preflight;
pub use renewal::renew_due;
pub use reset::{ResetArguments, reset};
pub use rotation::{RotateArguments, rotate};
pub use status::status;
pub use token_command::{TokenCommand, token};
pub use units::restart_one;
pub use virtual_address::{VirtualAddressArguments, virtual_address};

/// Where a control plane node stores the CA and the node list.
pub const CLUSTER_DIR: &str = "/var/lib/keelson/cluster";
/// The administrator's kubeconfig, on the cluster's first node.
pub const ADMIN_KUBECONFIG: &str = "/var/lib/keelson/cluster/pki/admin.kubeconfig";
