//! Keeps a command that restarts this node's control plane from overlapping with other maintenance in the cluster.

use std::time::Duration;

use anyhow::Result;

use super::{administrator_client, this_node};
use crate::cluster::lease::{self, LeaseHeld, RolloutLease};
use crate::cluster::rollout::retry;
use crate::cluster::{disruptions, nodes};
use crate::system::{block_on, host, output};

/// Shorter than the timeout of keelson-renew.service.
pub const LEASE_TIMEOUT: Duration = Duration::from_secs(600);
/// The Lease's previous holder may just have restarted the leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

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
pub fn begin(command: &str, urgency: Urgency, timeout: Duration) -> Result<Option<RolloutLease>> {
    // A restart of a stopped API server cannot make things worse, and may be the remedy.
    if lease::is_held_by_caller() || !host::systemctl_check("is-active", "kube-apiserver") {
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
    let timeout = timeout.clamp(ELECTION_TIMEOUT, LEASE_TIMEOUT);
    let lease = match administrator_client().and_then(|api| RolloutLease::acquire_within(&api, command, timeout)) {
        Ok(lease) => Some(lease),
        Err(obstacle) => warn_or_fail(obstacle).map(|()| None)?,
    };
    block_on(retry(ELECTION_TIMEOUT, check_quorum))?.or_else(warn_or_fail)?;
    Ok(lease)
}

async fn check_quorum() -> Result<()> {
    let api = administrator_client()?;
    let mut servers = disruptions::server_problems(&api).await?;
    // Only the state of the other servers matters.
    servers.extend(this_node().map(|node| (node.name, None)));
    let may_be_down = Vec::from_iter(servers.keys().cloned());
    nodes::check_quorum(&servers, &may_be_down)
}
