//! The state machine's data: the current entries, the history window and the expiry index.
//!
//! Deterministic and synchronous: the result of [`StoreState::apply`] depends only on the state and the transaction. No
//! clock, randomness or I/O.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;

use super::entries::{EntryMap, range};
use super::history::ChangeHistory;
use super::{
    EntryChange, KeyExpectation, ListQuery, ListResult, ReadAt, Revision, RevisionStamper, StoreEntry, StoreError, Txn,
    TxnCondition, TxnOp, TxnOutcome, WatchTopic,
};

/// How much history is kept for watches and exact reads.
#[derive(Debug, Clone, Copy)]
pub struct HistoryWindow {
    /// Maximum number of changes.
    pub events: usize,
    /// Maximum bytes of replaced and deleted values, or a quarter of the current entries' size if that is more.
    pub bytes: usize,
}

impl Default for HistoryWindow {
    /// 200,000 changes and 64 MiB: a few minutes of a busy cluster, with bounded memory.
    fn default() -> Self {
        Self {
            events: 200_000,
            bytes: 64 << 20,
        }
    }
}

#[derive(Debug, Clone)]
pub struct HistoryRecord {
    pub revision: Revision,
    pub change: EntryChange,
}

#[derive(Debug)]
pub(super) struct StoreState {
    revision: Revision,
    entries: EntryMap,
    history: ChangeHistory,
    expiring: BTreeSet<(i64, Arc<str>)>,
    stamp: RevisionStamper,
}

impl StoreState {
    pub(super) fn new(window: HistoryWindow, stamp: RevisionStamper) -> Self {
        Self {
            revision: 0,
            entries: EntryMap::default(),
            history: ChangeHistory::new(window),
            expiring: BTreeSet::new(),
            stamp,
        }
    }

    /// Replaces all entries and restarts the history at `revision`.
    pub(super) fn reset(&mut self, revision: Revision, entries: impl IntoIterator<Item = Arc<StoreEntry>>) {
        self.entries = entries.into_iter().collect();
        self.expiring = self
            .entries
            .values()
            .filter_map(|e| Some((e.expires_at?, e.key.clone())))
            .collect();
        self.revision = revision;
        self.history.reset(revision);
    }

    /// Replaces all entries and the history.
    pub(super) fn restore(
        &mut self,
        revision: Revision,
        entries: impl IntoIterator<Item = Arc<StoreEntry>>,
        compacted: Revision,
        history: Vec<HistoryRecord>,
    ) {
        self.reset(revision, entries);
        self.history.reset(compacted);
        let bytes = self.entries.bytes();
        history.into_iter().for_each(|past| self.history.record(past, bytes));
    }

    pub(super) fn history(&self) -> &ChangeHistory {
        &self.history
    }

    pub(super) fn revision(&self) -> Revision {
        self.revision
    }

    pub(super) fn bytes(&self) -> u64 {
        u64::try_from(self.entries.bytes()).unwrap_or(u64::MAX)
    }

    pub(super) fn entries(&self) -> impl ExactSizeIterator<Item = &Arc<StoreEntry>> {
        self.entries.values()
    }

    /// Applies a transaction. `changed` is called for each change in order.
    pub(super) fn apply(&mut self, txn: Txn, mut changed: impl FnMut(&HistoryRecord)) -> TxnOutcome {
        if let Some((condition, current)) = self.first_failure(&txn.conditions) {
            return TxnOutcome::Conflict { condition, current };
        }
        let revision = self.revision + 1;
        let mut entries = Vec::with_capacity(txn.ops.len());
        for op in txn.ops {
            let change = match op {
                TxnOp::Put { key, value, expires_at } => Some(self.put(key, &value, expires_at, revision)),
                TxnOp::Delete { key } => self.delete(&key),
            };
            entries.push(change.as_ref().and_then(|c| c.current().or(c.previous())).cloned());
            if let Some(change) = change {
                self.revision = revision;
                let past = HistoryRecord { revision, change };
                changed(&past);
                self.history.record(past, self.entries.bytes());
            }
        }
        TxnOutcome::Committed {
            revision: self.revision,
            entries,
        }
    }

    fn first_failure(&self, conditions: &[TxnCondition]) -> Option<(usize, Option<Arc<StoreEntry>>)> {
        conditions.iter().enumerate().find_map(|(i, condition)| {
            let current = self.entries.get(condition.key.as_str());
            let holds = match condition.expect {
                KeyExpectation::Absent => current.is_none(),
                KeyExpectation::Exists => current.is_some(),
                KeyExpectation::Revision(revision) => current.is_some_and(|e| e.revision == revision),
            };
            (!holds).then(|| (i, current.cloned()))
        })
    }

    fn put(&mut self, key: String, value: &[u8], expires_at: Option<i64>, revision: Revision) -> EntryChange {
        let previous = self.entries.get(key.as_str()).cloned();
        let (key, create_revision) = match &previous {
            Some(previous) => (previous.key.clone(), previous.create_revision),
            None => (Arc::from(key), revision),
        };
        // A boxed slice has no spare capacity, which would be held for the object's lifetime.
        let value = Bytes::from((self.stamp)(value, revision).into_boxed_slice());
        let entry = Arc::new(StoreEntry::new(
            key.clone(),
            create_revision,
            revision,
            value,
            expires_at,
        ));
        self.remove_expiry(previous.as_deref());
        if let Some(at) = expires_at {
            self.expiring.insert((at, key));
        }
        self.entries.insert(entry.clone());
        EntryChange::Put { entry, previous }
    }

    fn delete(&mut self, key: &str) -> Option<EntryChange> {
        let previous = self.entries.remove(key)?;
        self.remove_expiry(Some(&previous));
        Some(EntryChange::Delete { previous })
    }

    fn remove_expiry(&mut self, entry: Option<&StoreEntry>) {
        if let Some((at, key)) = entry.and_then(|e| Some((e.expires_at?, e.key.clone()))) {
            self.expiring.remove(&(at, key));
        }
    }

    /// Drops the history up to `revision`; earlier revisions can no longer be read.
    pub(super) fn compact(&mut self, revision: Revision) {
        self.history.compact(revision.min(self.revision));
    }

    pub(super) fn get(&self, key: &str) -> Option<&Arc<StoreEntry>> {
        self.entries.get(key)
    }

    /// Fails if `revision` is compacted or in the future.
    fn check_revision(&self, revision: Revision) -> Result<(), StoreError> {
        if revision < self.history.compacted() {
            let oldest = self.history.compacted();
            return Err(StoreError::Compacted { oldest });
        }
        if revision > self.revision {
            return Err(StoreError::FutureRevision {
                requested: revision,
                current: self.revision,
            });
        }
        Ok(())
    }

    /// The value of `key` at a past revision.
    pub(super) fn get_exact(&self, key: &str, revision: Revision) -> Result<Option<Arc<StoreEntry>>, StoreError> {
        self.check_revision(revision)?;
        let then = self.history.value_at(key, revision);
        Ok(then.unwrap_or_else(|| self.entries.get(key)).cloned())
    }

    /// The changes after `revision`, oldest first.
    pub(super) fn after(
        &self,
        revision: Revision,
    ) -> Result<impl DoubleEndedIterator<Item = &HistoryRecord>, StoreError> {
        self.check_revision(revision)?;
        Ok(self.history.after(revision))
    }

    /// Lists at `revision`. `left` is the number of entries from the start key on, if known.
    pub(super) fn list(
        &self,
        prefix: &str,
        start_after: Option<&str>,
        limit: usize,
        revision: Revision,
        left: Option<usize>,
    ) -> Result<ListResult, StoreError> {
        self.check_revision(revision)?;
        // Admission lists several kinds for every write, and most of them have no objects.
        if revision == self.revision && self.entries.is_kind_empty(prefix) {
            return Ok(page(std::iter::empty(), limit, revision, None));
        }
        let now = self.entries.range(prefix, start_after);
        if revision == self.revision {
            let all = || self.entries.count(prefix).filter(|_| start_after.is_none());
            return Ok(page(now.map(|(_, entry)| entry), limit, revision, left.or_else(all)));
        }
        let changed = self.history.values_at(prefix, start_after, revision);
        Ok(page(merge_with_history(now, changed), limit, revision, left))
    }

    pub(super) fn index_topics(&mut self, prefix: &str, topic: WatchTopic<'_>) {
        self.entries.index_topics(prefix, topic.topic_of);
    }

    /// Lists one topic; `None` if its kind is not indexed.
    pub(super) fn list_topic(
        &self,
        query: ListQuery<'_>,
        topic: WatchTopic<'_>,
    ) -> Result<Option<ListResult>, StoreError> {
        let Some(index) = self.entries.topic_index(query.prefix) else {
            return Ok(None);
        };
        let now = range(index.entries(topic.name), query.prefix, query.start_after);
        Ok(Some(match query.at {
            ReadAt::Exact(revision) if revision != self.revision => {
                self.check_revision(revision)?;
                let changed = self.history.values_at(query.prefix, query.start_after, revision);
                let then = merge_with_history(now, changed).filter(|entry| topic.contains(entry));
                page(then, query.limit, revision, None)
            }
            _ => page(now.map(|(_, entry)| entry), query.limit, self.revision, None),
        }))
    }

    /// Up to `limit` expired entries.
    pub(super) fn expired(&self, now: i64, limit: usize) -> Vec<Arc<StoreEntry>> {
        let due = self.expiring.iter().take_while(|(at, _)| *at <= now).take(limit);
        due.filter_map(|(_, key)| self.entries.get(key).cloned()).collect()
    }
}

/// Merges the current entries with the earlier values of the changed keys, in key order.
fn merge_with_history<'a>(
    now: impl Iterator<Item = (&'a Arc<str>, &'a Arc<StoreEntry>)>,
    changed: impl Iterator<Item = (&'a Arc<str>, Option<&'a Arc<StoreEntry>>)>,
) -> impl Iterator<Item = &'a Arc<StoreEntry>> {
    let (mut now, mut changed) = (now.peekable(), changed.peekable());
    std::iter::from_fn(move || {
        loop {
            let next = changed.peek().map(|(key, _)| *key);
            if let Some((_, entry)) = now.next_if(|(key, _)| next.is_none_or(|next| *key < next)) {
                return Some(entry);
            }
            let (key, then) = changed.next()?;
            let _ = now.next_if(|(same, _)| *same == key);
            if then.is_some() {
                return then;
            }
        }
    })
}

fn page<'a>(
    mut entries: impl Iterator<Item = &'a Arc<StoreEntry>>,
    limit: usize,
    revision: Revision,
    left: Option<usize>,
) -> ListResult {
    let limit = if limit == 0 { usize::MAX } else { limit };
    let page: Vec<_> = entries.by_ref().take(limit).cloned().collect();
    let remaining = match left {
        Some(left) => left.saturating_sub(page.len()),
        None => entries.count(),
    };
    ListResult {
        entries: page,
        revision,
        more: remaining > 0,
        remaining,
    }
}
