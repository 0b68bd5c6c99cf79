//! Virtual IPs, for LoadBalancer Services and the API: one node on the link announces each.
//!
//! [`candidates`] lists the eligible nodes, [`election`] elects one, [`link`] answers ARP and NDP (with the packets in
//! [`frames`]), and [`run`] drives them once a second.
//!
//! Two nodes never answer for long. A node answers while the IP's Lease names it, and a Lease changes hands by one
//! conditional write, so the previous holder stops at its next check. If it cannot reach the API, it hears the new
//! holder's announcement and stops at once, as in RFC 5227. If it cannot hear that either, it shares no link with the
//! new holder or its clients. While no node can reach the API, only the IPs of unreachable nodes move ([`stand_in`]).

mod candidates;
mod election;
mod frames;
pub mod link;
mod run;
mod stand_in;

pub(crate) use candidates::api_servers;
pub use run::run;
