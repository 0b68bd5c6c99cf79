//! Keeps a command that restarts this node's control plane from overlapping with other maintenance in the cluster.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result};

use super::{administrator_client, client_as, this_node};
use crate::cluster::lease::{self, LeaseHeld, RolloutLease};
use crate::cluster::nodes;
use crate::system::{block_on, output};

/// Shorter than the timeout of keelson-renew.service.
const LEASE_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    /// Fails unless the restart is known to be safe.
    Deferrable,
    /// An operator asked for it, perhaps to repair the cluster. Fails only while another command is running.
    Requested,
    /// Never fails, because a certificate is about to expire.
    Overdue,
}

impl Urgency {
    fn tolerates(self, obstacle: &anyhow::Error) -> bool {
        match self {
            Self::Deferrable => false,
            Self::Requested => !obstacle.is::<LeaseHeld>(),
            Self::Overdue => true,
        }
    }
}

/// Waits for the rollout Lease, and checks that the other API servers keep quorum. Keep the result until the restarts
/// are done.
pub fn begin(command: &str, urgency: Urgency) -> Result<Option<RolloutLease>> {
    if lease::is_held_by_caller() || !has_ready_api_server() {
        return Ok(None);
    }
    let warn_or_fail = |obstacle: anyhow::Error| {
        if !urgency.tolerates(&obstacle) {
            return Err(obstacle);
        }
        output::line(format_args!(
            "warning: the API may be briefly unavailable: {obstacle:#}"
        ));
        Ok(())
    };
    let lease = match RolloutLease::acquire_within(administrator_client, command, LEASE_TIMEOUT) {
        Ok(lease) => Some(lease),
        Err(obstacle) => {
            warn_or_fail(obstacle)?;
            None
        }
    };
    block_on(check_quorum())?.or_else(warn_or_fail)?;
    Ok(lease)
}

/// If not, a restart cannot make things worse, and may be the remedy.
fn has_ready_api_server() -> bool {
    let check = async {
        let node = this_node().filter(|node| node.raft_id.is_some());
        let address = node.context("not a control plane node")?.address;
        client_as("kubelet")?
            .at(SocketAddr::new(address, 6443))
            .read("/readyz")
            .await
    };
    matches!(block_on(check), Ok(Ok(_)))
}

async fn check_quorum() -> Result<()> {
    let api = client_as("kube-proxy")?;
    let servers = nodes::server_problems(&api, &nodes::list(&api).await?).await;
    let may_be_down = Vec::from_iter(servers.keys().cloned());
    nodes::check_quorum(&servers, &may_be_down)
}
