//! The node's addresses and its routes to the pods of other nodes.
//!
//! [`plan_routes`] computes the routes (pure); [`NetlinkClient`] reads and writes them through netlink. They carry
//! their own protocol number, so that other routes are never touched and these are found again after a restart.

mod kernel;
mod pod_cidrs;
mod routes;

pub(crate) use kernel::TUNNEL_DEVICE;
pub use kernel::{NetlinkClient, NetworkError};
pub(crate) use pod_cidrs::PodCidrFilter;
pub use routes::{ConnectedNetwork, NextHop, PeerNode, VxlanEndpoint, plan_routes};

#[cfg(test)]
mod tests;
