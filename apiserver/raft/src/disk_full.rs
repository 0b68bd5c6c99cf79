//! A member with no disk space for its log gives up leadership so that the others can keep writing. Once it has
//! fallen behind, it refuses requests so that its clients fail over.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt;
use openraft::EntryPayload;
use store::StoreError;

use super::node::{CurrentLeader, RaftNode};
use super::segment::RECORD_OVERHEAD;
use super::start_error::is_disk_full;
use super::types::{self, Entry, LogId, entry_size};
use super::{election, leadership_transfer};

const DISK_SPACE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Marks the disk as full, which makes this member the last to campaign. Returns `true` if it was not marked yet.
fn mark_disk_full(node: &RaftNode) -> bool {
    let is_news = !node.full.swap(true, Ordering::AcqRel);
    if is_news {
        tracing::warn!(directory = %node.log.dir().display(), "no disk space for the raft log: free up space on this disk");
    }
    is_news
}

/// Reserves space for entries from the leader, because openraft stops permanently if an append hits a full disk.
/// Returns how many of them can be accepted, and fails if not even the first can. The leader retries the rest.
pub(super) fn reserve_entries(node: &RaftNode, entries: &[Entry], committed: Option<LogId>) -> io::Result<usize> {
    if entries.is_empty() {
        return Ok(0);
    }
    let bytes = entries.iter().map(|entry| entry_size(entry) + RECORD_OVERHEAD).sum();
    let Err(error) = node.log.reserve(bytes) else {
        return Ok(entries.len());
    };
    // Before a new leader serves reads, it resends entries that this member has, and commits a blank one, which fits
    // the headroom.
    let needs_no_space =
        |entry: &&Entry| matches!(entry.payload, EntryPayload::Blank) || node.log.contains(entry.log_id);
    let accepted = entries.iter().take_while(needs_no_space).count();
    if accepted > 0 {
        return Ok(accepted);
    }
    if is_disk_full(&error) {
        record_refusal(node, committed);
    }
    Err(error)
}

/// Records that this member had no space for data from the leader. While it has every committed entry, it can still
/// serve reads, which matters when all disks are full.
pub(super) fn record_refusal(node: &RaftNode, committed: Option<LogId>) {
    mark_disk_full(node);
    if committed > node.log.last() {
        node.stalled.send_replace(committed);
    }
}

/// Ends the stall if this member has received the entry that it missed.
fn clear_stall_if_caught_up(node: &RaftNode) {
    let last = node.log.last();
    node.stalled
        .send_if_modified(|missed| missed.take_if(|missed| Some(*missed) <= last).is_some());
}

pub(super) fn stalled_error() -> StoreError {
    StoreError::Unavailable("this server has no disk space for its Raft log; use another server".into())
}

/// Transfers leadership away from a leader with a full disk. Returns whether this member is no longer the leader.
pub(super) async fn step_down(node: &RaftNode) -> bool {
    if mark_disk_full(node) {
        try_transfer_leadership(node).await;
    }
    node.leader() != CurrentLeader::Here
}

async fn try_transfer_leadership(node: &RaftNode) {
    // Stepping down in favor of another full member would leave the cluster without a leader, and so without reads.
    let applied = node.state_machine.applied.log_id();
    let mut candidates = election::request_pre_votes(node).filter(|(_, reply)| {
        let is_caught_up = types::optional_log_id(reply.last_log_id).is_ok_and(|last| last >= applied);
        std::future::ready(is_caught_up && !reply.is_full)
    });
    let Ok(Some((target, _))) = tokio::time::timeout(DISK_SPACE_POLL_INTERVAL, candidates.next()).await else {
        return;
    };
    if let Err(why) = leadership_transfer::transfer_leadership(node, Some(target)).await {
        tracing::debug!(why, "cannot transfer leadership to a member with free disk space");
    }
}

/// Polls for free disk space and lets the member campaign again once there is some.
pub(super) async fn poll_disk_space(node: Arc<RaftNode>) {
    loop {
        tokio::time::sleep(DISK_SPACE_POLL_INTERVAL).await;
        clear_stall_if_caught_up(&node);
        // Space for a segment is not enough for a stalled member, which may need a snapshot.
        if node.stalled.borrow().is_some() || !node.full.load(Ordering::Acquire) {
            continue;
        }
        if node.log.reserve_segment().is_ok() {
            node.full.store(false, Ordering::Release);
            tracing::info!(directory = %node.log.dir().display(), "disk space for the raft log is available again");
        } else if node.leader() == CurrentLeader::Here {
            // The other members may also have been full at the first attempt.
            try_transfer_leadership(&node).await;
        }
    }
}
