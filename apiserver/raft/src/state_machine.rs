//! The openraft state machine: applies committed entries and produces snapshots.
//!
//! The state itself is the store's [`StoreStateMachine`], shared with the in-memory store. This module adds the applied
//! log ID, the membership and the changes not yet written to sled.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::storage::{RaftStateMachine, Snapshot};
use openraft::{AnyError, EntryPayload, OptionalSend, RaftSnapshotBuilder, StorageIOError};
use parking_lot::Mutex;
use store::{EntryChange, Revision, StoreStateMachine};
use tokio::sync::watch;

use super::codec::{self, MalformedRecord};
use super::disk::{OpenMode, run_blocking};
use super::snapshot::{self, SnapshotStore};
use super::state_file::{AppliedPosition, KEY_COST_BYTES, PendingWrite, StateFile, WRITE_BATCH_ENTRIES};
use super::types::{
    BatchOutcomes, Entry, LogId, SnapshotData, SnapshotMeta, StorageError, StoredMembership, TxnBatch, TypeConfig,
};

/// A longer interval coalesces more writes to frequently changing keys.
pub(super) const STATE_FLUSH_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum pause between two write batches.
const MAX_BATCH_PAUSE: Duration = Duration::from_millis(20);

/// The state and its position in the log.
#[derive(Debug)]
pub(super) struct AppliedState {
    pub(super) machine: Arc<StoreStateMachine>,
    progress: Mutex<ApplyProgress>,
    /// Index of the last applied entry, for waiters.
    index: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct ApplyProgress {
    applied: Option<LogId>,
    membership: StoredMembership,
    pending: HashMap<Arc<str>, PendingWrite>,
    /// Whether sled needs a full rewrite.
    rewrite: bool,
}

impl ApplyProgress {
    fn record_change(&mut self, change: &EntryChange) {
        // A rewrite needs no list of changes, and may wait for disk space indefinitely.
        if self.rewrite {
            return;
        }
        let now = change.current().cloned();
        match self.pending.get_mut(change.key()) {
            Some(pending) => pending.now = now,
            None => {
                let stored = change.previous().cloned();
                self.pending.insert(change.key().clone(), PendingWrite { stored, now });
            }
        }
    }

    fn position(&self, revision: Revision) -> AppliedPosition {
        AppliedPosition {
            applied: self.applied,
            membership: self.membership.clone(),
            revision,
        }
    }
}

/// A consistent view of the state, for a snapshot.
pub(super) struct StateView {
    pub(super) point: AppliedPosition,
    pub(super) entries: Vec<Arc<store::StoreEntry>>,
}

impl AppliedState {
    /// `machine` must be at log ID `applied`; `stored` is whether sled already has that state.
    pub(super) fn new(
        machine: Arc<StoreStateMachine>,
        applied: Option<LogId>,
        membership: StoredMembership,
        stored: bool,
    ) -> Arc<Self> {
        let index = watch::Sender::new(applied.map_or(0, |l| l.index));
        let progress = ApplyProgress {
            applied,
            membership,
            rewrite: !stored,
            ..ApplyProgress::default()
        };
        Arc::new(Self {
            machine,
            progress: Mutex::new(progress),
            index,
        })
    }

    pub(super) fn log_id(&self) -> Option<LogId> {
        self.progress.lock().applied
    }

    pub(super) fn consistent_view(&self) -> StateView {
        let progress = self.progress.lock();
        let (revision, entries) = self.machine.snapshot();
        StateView {
            point: progress.position(revision),
            entries,
        }
    }

    /// Waits until the entry at `index` is applied here.
    pub(super) async fn wait_for(&self, index: u64) {
        let mut applied = self.index.subscribe();
        // The sender lives as long as `self`.
        let _ = applied.wait_for(|i| *i >= index).await;
    }

    fn apply(&self, entry: Entry) -> Result<BatchOutcomes, MalformedRecord> {
        let mut progress = self.progress.lock();
        let outcomes = match entry.payload {
            EntryPayload::Blank => Vec::new(),
            EntryPayload::Normal(TxnBatch(bytes)) => {
                let txns = codec::decode_batch(bytes)?;
                self.machine.apply(txns, |change| progress.record_change(change))
            }
            EntryPayload::Membership(membership) => {
                progress.membership = StoredMembership::new(Some(entry.log_id), membership);
                Vec::new()
            }
        };
        progress.applied = Some(entry.log_id);
        drop(progress);
        self.index.send_replace(entry.log_id.index);
        Ok(BatchOutcomes(outcomes))
    }

    fn install(&self, head: &snapshot::SnapshotHeader, entries: Vec<Arc<store::StoreEntry>>) {
        let mut progress = self.progress.lock();
        self.machine.reset(head.revision, entries);
        progress.applied = head.meta.last_log_id;
        progress.membership = head.meta.last_membership.clone();
        progress.pending.clear();
        progress.rewrite = true;
        drop(progress);
        self.index.send_replace(head.meta.last_log_id.map_or(0, |l| l.index));
    }

    /// Makes the next flush a full rewrite.
    pub(super) fn request_rewrite(&self) {
        let mut progress = self.progress.lock();
        progress.rewrite = true;
        progress.pending = HashMap::new();
    }

    /// The size of the changes that sled does not have yet; `None` if it needs a full rewrite.
    pub(super) fn backlog_bytes(&self) -> Option<usize> {
        let progress = self.progress.lock();
        if progress.rewrite {
            return None;
        }
        let entries = progress
            .pending
            .values()
            .flat_map(|write| write.stored.iter().chain(&write.now));
        Some(progress.pending.len() * KEY_COST_BYTES + entries.map(|entry| entry.value.len()).sum::<usize>())
    }

    /// Writes the state to sled. `wait` is called between batches. After an error, sled needs a full rewrite.
    pub(super) fn flush(&self, file: &mut StateFile, mut wait: impl FnMut(Duration)) -> Result<(), String> {
        let mut progress = self.progress.lock();
        let pending = std::mem::take(&mut progress.pending);
        let rewrite = std::mem::take(&mut progress.rewrite);
        let (revision, entries) = if rewrite {
            self.machine.snapshot()
        } else {
            (self.machine.revision(), Vec::new())
        };
        let point = progress.position(revision);
        drop(progress);
        // Spread the batches over at most about one flush interval.
        let portions = entries.len().max(pending.len()) / WRITE_BATCH_ENTRIES + 1;
        let pause = MAX_BATCH_PAUSE.min(STATE_FLUSH_INTERVAL.div_f64(portions as f64));
        if rewrite {
            file.rewrite(&entries, &point, || wait(pause))
        } else {
            file.write(&pending, &point, || wait(pause))
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct RaftStateMachineAdapter {
    pub(super) applied: Arc<AppliedState>,
    pub(super) snapshots: Arc<SnapshotStore>,
    /// Whether a snapshot was written that openraft has not been told about yet.
    announced: Arc<AtomicBool>,
}

impl RaftStateMachineAdapter {
    pub(super) fn new(applied: Arc<AppliedState>, snapshots: Arc<SnapshotStore>) -> Self {
        Self {
            applied,
            snapshots,
            announced: Arc::default(),
        }
    }

    /// Makes openraft's next snapshot request return the snapshot just written.
    pub(super) fn announce_snapshot(&self) {
        self.announced.store(true, Ordering::Release);
    }

    pub(super) fn write_snapshot(&self) -> std::io::Result<SnapshotMeta> {
        let StateView { point, entries } = self.applied.consistent_view();
        self.snapshots
            .write(point.applied, &point.membership, point.revision, &entries)
    }
}

impl RaftSnapshotBuilder<TypeConfig> for RaftStateMachineAdapter {
    /// The maintenance task writes the file first and then triggers this call, because openraft cannot survive a
    /// failure here, such as a full disk.
    async fn build_snapshot(&mut self) -> Result<Snapshot<TypeConfig>, StorageError> {
        if self.announced.swap(false, Ordering::AcqRel)
            && let Some(current) = self.get_current_snapshot().await?
        {
            return Ok(current);
        }
        let failed = |e: std::io::Error| StorageIOError::write_snapshot(None, &e);
        self.write_snapshot().map_err(failed)?;
        let written = self.get_current_snapshot().await?;
        written.ok_or_else(|| failed(std::io::Error::other("the snapshot is gone")).into())
    }
}

impl RaftStateMachine<TypeConfig> for RaftStateMachineAdapter {
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), StorageError> {
        let progress = self.applied.progress.lock();
        Ok((progress.applied, progress.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<BatchOutcomes>, StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut replies = Vec::new();
        for entry in entries {
            let log_id = entry.log_id;
            replies.push(
                self.applied
                    .apply(entry)
                    .map_err(|e| StorageIOError::apply(log_id, &e))?,
            );
        }
        Ok(replies)
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<SnapshotData>, StorageError> {
        Ok(Box::new(SnapshotData {
            path: self.snapshots.temporary_path(),
            received: true,
        }))
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, data: Box<SnapshotData>) -> Result<(), StorageError> {
        let (snapshots, path) = (self.snapshots.clone(), data.path.clone());
        // Read on another thread so that openraft keeps responding to the leader.
        let read = run_blocking(self.snapshots.disk(), move || {
            let mut entries = Vec::new();
            let head = snapshot::read(&**snapshots.disk(), &path, &**snapshots.vault(), |entry| {
                entries.push(Arc::new(entry))
            });
            head.map(|head| (head, entries))
        });
        let unreadable = |e: AnyError| StorageIOError::read_snapshot(Some(meta.signature()), e);
        let read = read.await.map_err(|e| unreadable(AnyError::new(&e)))?;
        let (mut head, entries) = read.map_err(|e| unreadable(AnyError::new(&e)))?;
        head.meta = meta.clone();
        let failed = |e: std::io::Error| StorageIOError::write_snapshot(Some(meta.signature()), &e);
        let mut file = data.path.clone();
        if !data.received {
            file = self.snapshots.temporary_path();
            let disk = self.snapshots.disk();
            let content = disk.read(&data.path).map_err(failed)?;
            let copy = disk.open(&file, OpenMode::Empty).map_err(failed)?;
            copy.write_at(&content, 0).and_then(|()| copy.sync()).map_err(failed)?;
        }
        self.snapshots.set_current(&file, meta).map_err(failed)?;
        self.applied.install(&head, entries);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<TypeConfig>>, StorageError> {
        let current = self.snapshots.current();
        Ok(current.map(|(meta, path)| {
            let snapshot = Box::new(SnapshotData { path, received: false });
            Snapshot { meta, snapshot }
        }))
    }
}
