//! Cluster DNS, served on every node from its cached Services and EndpointSlices.
//!
//! [`ClusterZone`] answers queries (pure, Kubernetes DNS specification 1.1.0), [`respond`] maps request packets to
//! responses (pure), [`DnsServer`] owns the sockets, and [`DnsForwarder`] sends other domains to the host's resolvers.
//! Cluster records are cached only in the informers, so answers are as fresh as they are. A process that starts while
//! no API server is reachable answers from a snapshot.

mod forward;
mod message;
mod overrides;
mod resolved;
mod response_cache;
mod server;
mod sockets;
mod upstream;
mod zone;

pub use forward::{DnsForwarder, UpstreamResolver, parse_resolvers};
pub use message::{DnsAction, DnsTransport, respond};
pub use server::{CacheSyncGate, DnsMetrics, DnsServer};
pub use sockets::{DnsSockets, StoredDnsSockets};
pub use zone::{ClusterZone, ServiceLookup, ZoneAnswer};

/// TTL of cluster records, in seconds.
pub(crate) const TTL: u32 = 5;

#[cfg(test)]
pub(crate) mod tests;
