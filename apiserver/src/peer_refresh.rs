//! Keeps the mixed version proxy informed of the other API servers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use daemon::Shutdown;
use daemon::failure_log::FailureLog;
use endpoints::aggregation::peers;
use endpoints::http::ServerState;

use crate::server_leases::ServerLeases;

const POLL_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) async fn run(state: Arc<ServerState>, leases: Arc<ServerLeases>, own: SocketAddr, shutdown: Shutdown) {
    let log = FailureLog::new(
        "discover the resources of other API servers",
        "check that they run, --peer-ca-file, and their --requestheader flags",
    );
    while let Some(outcome) = shutdown.run_until(refresh(&state, &leases, own)).await {
        match outcome {
            Ok(()) => log.succeeded(),
            Err(error) => log.failed(&error),
        }
        if shutdown.run_until(tokio::time::sleep(POLL_INTERVAL)).await.is_none() {
            return;
        }
    }
}

async fn refresh(state: &ServerState, leases: &ServerLeases, own: SocketAddr) -> Result<(), String> {
    let mut addresses = leases
        .live_servers(&state.registry)
        .await
        .map_err(|error| error.message)?;
    addresses.retain(|address| *address != own);
    peers::refresh(state, &addresses).await
}
