//! Spreads webhook calls over the endpoints of a Service. With a single pool, one HTTP/2 connection would carry them
//! all.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::connect::EgressConnector;
use super::{ConnectionPool, new_pool};

/// Resolving a Service decodes all EndpointSlices of its namespace, which is too slow for every call.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct EndpointPools(Mutex<Rotation>);

#[derive(Default)]
struct Rotation {
    pools: VecDeque<(SocketAddr, ConnectionPool)>,
    refreshed: Option<Instant>,
}

impl EndpointPools {
    /// The pool whose turn it is; `None` unless the connector is for a Service with ready endpoints.
    pub(super) async fn next(&self, connector: &EgressConnector) -> Option<ConnectionPool> {
        let refreshed = self.0.lock().refreshed;
        if refreshed.is_none_or(|time| time.elapsed() >= REFRESH_INTERVAL) {
            let ready = connector.ready_endpoints().await;
            self.0.lock().update(&ready, connector);
        }
        let pools = &mut self.0.lock().pools;
        let pool = pools.front()?.1.clone();
        pools.rotate_left(1);
        Some(pool)
    }
}

impl Rotation {
    fn update(&mut self, ready: &[SocketAddr], connector: &EgressConnector) {
        self.pools.retain(|(address, _)| ready.contains(address));
        for address in ready {
            if !self.pools.iter().any(|(existing, _)| existing == address) {
                self.pools
                    .push_back((*address, new_pool(connector.preferring(*address))));
            }
        }
        self.refreshed = (!ready.is_empty()).then(Instant::now);
    }
}
