//! Background tasks of a member: key expiry, snapshots and gauges.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::ChangeMembers;
use store::memory::unix_now;
use tokio::time::Instant;

use super::codec;
use super::disk::run_blocking;
use super::log::QUIET_CACHE_BYTES;
use super::node::{CurrentLeader, RaftNode};

/// Interval for checking expired keys, log growth and gauges.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of keys deleted by one proposal.
const EXPIRY_BATCH: usize = 500;
/// How long the cluster may be leaderless before a warning is logged.
const NO_LEADER_WARNING_DELAY: Duration = Duration::from_secs(5);
const READ_PROBE_INTERVAL: Duration = Duration::from_millis(400);
const SNAPSHOT_RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Periodically performs a consistent read to determine readiness. Local knowledge of the leader and peers may be
/// stale, and a partition may be one-way.
pub(super) async fn probe_reads(node: Arc<RaftNode>) {
    while !node.is_stopping() {
        let started = Instant::now();
        match node.linearize().await {
            Ok(()) => *node.read.lock() = started,
            Err(error) => tracing::debug!(%error, "read probe failed"),
        }
        tokio::time::sleep(READ_PROBE_INTERVAL).await;
    }
}

/// Completes interrupted membership changes. Each takes two entries, and the leader that wrote the first may have died
/// before the second. Until then a quorum of the old members is also required, which reduces fault tolerance.
pub(super) async fn complete_membership_changes(node: Arc<RaftNode>) {
    while !node.is_stopping() {
        tokio::time::sleep(MAINTENANCE_INTERVAL).await;
        if node.leader() != CurrentLeader::Here {
            continue;
        }
        // A change in progress on this member completes by itself.
        let Ok(_one_at_a_time) = node.changing.try_lock() else {
            continue;
        };
        let is_half_done = {
            let server = node.server.borrow();
            server.membership_config.membership().get_joint_config().len() > 1
        };
        if is_half_done {
            let nobody_more = ChangeMembers::AddVoterIds(BTreeSet::new());
            match node.raft.change_membership(nobody_more, false).await {
                Ok(_) => tracing::info!("completed an interrupted membership change"),
                Err(error) => tracing::debug!(%error, "cannot complete an interrupted membership change"),
            }
        }
    }
}

/// On the leader, deletes expired keys. The revision condition protects keys that were renewed in the meantime.
pub(super) async fn expire_keys(node: Arc<RaftNode>) {
    let mut more = false;
    loop {
        if !more {
            tokio::time::sleep(MAINTENANCE_INTERVAL).await;
        }
        more = false;
        if node.is_stopping() || node.leader() != CurrentLeader::Here {
            continue;
        }
        let due = node.state_machine.applied.machine.expirations(unix_now(), EXPIRY_BATCH);
        if due.is_empty() {
            continue;
        }
        let mut batch = Vec::new();
        due.iter().for_each(|txn| codec::encode_txn(txn, &mut batch));
        match node.propose(batch.into(), due.len()).await {
            Ok(_) => more = due.len() == EXPIRY_BATCH,
            Err(error) => tracing::warn!(%error, keys = due.len(), "cannot delete expired keys, retrying"),
        }
    }
}

/// Log growth that triggers a snapshot.
#[derive(Debug, Clone, Copy)]
pub(super) struct SnapshotThresholds {
    pub(super) entries: u64,
    pub(super) bytes: u64,
}

impl SnapshotThresholds {
    /// Whether a snapshot is due. The byte threshold grows with the size of the last snapshot, to limit write
    /// amplification.
    fn are_reached(self, entries: u64, bytes: u64, last_snapshot: impl FnOnce() -> u64) -> bool {
        entries >= self.entries || bytes >= self.bytes && bytes >= last_snapshot() / 2
    }
}

/// Takes snapshots to keep the log short, and updates the gauges.
pub(super) async fn maintain(node: Arc<RaftNode>, limits: SnapshotThresholds) {
    let (mut bytes_at_last, mut bytes_at_tick) = (0, 0);
    loop {
        tokio::time::sleep(MAINTENANCE_INTERVAL).await;
        update_gauges(&node);
        store::json_cache::expire();
        let appended = node.log.status().appended.load(Ordering::Relaxed);
        if appended - std::mem::replace(&mut bytes_at_tick, appended) < QUIET_CACHE_BYTES as u64 {
            node.log.shrink_cache();
        }
        let applied = node.state_machine.applied.log_id().map_or(0, |l| l.index);
        let snapshots = &node.state_machine.snapshots;
        let covered = snapshots.last_log_id().map_or(0, |l| l.index);
        let entries = applied - covered.min(applied);
        if !snapshots.is_corrupt()
            && !limits.are_reached(entries, appended - bytes_at_last, || snapshots.current_size())
        {
            continue;
        }
        match take_snapshot(&node).await {
            Ok(()) => bytes_at_last = appended,
            Err(_) if node.is_stopping() => return,
            Err(error) => {
                tracing::warn!(%error, "cannot take a snapshot, retrying");
                tokio::time::sleep(SNAPSHOT_RETRY_INTERVAL).await;
            }
        }
    }
}

/// Writes a snapshot, then notifies openraft, which purges the log before it.
pub(super) async fn take_snapshot(node: &Arc<RaftNode>) -> io::Result<()> {
    if node.state_machine.applied.log_id().is_none() {
        // Nothing to save. The file would also collide with a restored cluster's initial snapshot, which may be
        // arriving.
        return Ok(());
    }
    let state_machine = node.state_machine.clone();
    let disk = node.state_machine.snapshots.disk();
    run_blocking(disk, move || state_machine.write_snapshot()).await??;
    node.state_machine.announce_snapshot();
    node.raft.trigger().snapshot().await.map_err(io::Error::other)
}

fn update_gauges(node: &RaftNode) {
    let number = |n: u64| i64::try_from(n).unwrap_or(i64::MAX);
    let leader = node.leader();
    let metrics = &node.metrics;
    metrics.term.set(number(node.server.borrow().vote.leader_id.term));
    metrics.has_leader.set(i64::from(leader != CurrentLeader::Unknown));
    metrics.is_leader.set(i64::from(leader == CurrentLeader::Here));
    metrics.last_index.set(number(node.log.last().map_or(0, |l| l.index)));
    metrics
        .applied_index
        .set(number(node.state_machine.applied.log_id().map_or(0, |l| l.index)));
    metrics.snapshot_index.set(number(
        node.state_machine.snapshots.last_log_id().map_or(0, |l| l.index),
    ));
}

pub(super) async fn log_leader_changes(node: Arc<RaftNode>) {
    let mut last_logged = CurrentLeader::Unknown;
    while node.wait_until(|leader| *leader != last_logged).await.is_some() {
        // Do not log the brief gap between two leaders.
        drop(node.wait_for_leader(Instant::now() + NO_LEADER_WARNING_DELAY).await);
        let leader = node.leader();
        if last_logged == leader || node.is_stopping() {
            last_logged = leader;
            continue;
        }
        match &leader {
            CurrentLeader::Here => tracing::info!("this server is now the leader"),
            CurrentLeader::At(_, member) => tracing::info!(leader = member.name, "another server is now the leader"),
            CurrentLeader::Unknown => tracing::warn!(
                "no leader: a majority of API servers must be running and able to reach each other; use --raft-recover only if they are permanently lost"
            ),
        }
        last_logged = leader;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_threshold_grows_with_snapshot_size() {
        let limits = SnapshotThresholds {
            entries: 100,
            bytes: 64,
        };
        for (entries, bytes, last, due) in [
            (99, 63, 0, false),
            (99, 64, 0, true),
            (99, 64, 128, true),
            (99, 64, 400, false),
            (99, 200, 400, true),
            (100, 0, 400, true),
        ] {
            assert_eq!(
                limits.are_reached(entries, bytes, || last),
                due,
                "{entries} {bytes} {last}"
            );
        }
    }
}
