//! The state machine: [`StoreState`] behind a lock, with the watchers.
//!
//! The memory store is just this; the Raft store applies its log to it. Reads hold the lock only long enough to clone
//! pointers.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use parking_lot::RwLock;
use tokio::sync::watch;

use super::page_counts::PageCountCache;
use super::state::{HistoryRecord, HistoryWindow, StoreState};
use super::watch::{StoreWatcher, WatchChannel, WatchHub, WatchTopic};
use super::{
    EntryChange, ListQuery, ListResult, ReadAt, Revision, RevisionStamper, StoreEntry, StoreError, StoreEvent, Txn,
    TxnOutcome,
};

/// How long a read waits for a future revision.
const REVISION_WAIT_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub struct StoreStateMachine {
    inner: RwLock<StateMachineInner>,
    revision: watch::Sender<Revision>,
    pages: PageCountCache,
}

#[derive(Debug)]
struct StateMachineInner {
    state: StoreState,
    hub: WatchHub,
}

impl StoreStateMachine {
    pub fn new(window: HistoryWindow, stamp: RevisionStamper) -> Arc<Self> {
        let inner = StateMachineInner {
            state: StoreState::new(window, stamp),
            hub: WatchHub::default(),
        };
        Arc::new(Self {
            inner: RwLock::new(inner),
            revision: watch::Sender::new(0),
            pages: PageCountCache::default(),
        })
    }

    /// Applies transactions in order and wakes the watchers once at the end. `changed` is called for each change.
    pub fn apply(&self, txns: impl IntoIterator<Item = Txn>, mut changed: impl FnMut(&EntryChange)) -> Vec<TxnOutcome> {
        let mut touched = Vec::new();
        let mut guard = self.inner.write();
        let StateMachineInner { state, hub } = &mut *guard;
        let apply_one = |txn| {
            state.apply(txn, |past| {
                changed(&past.change);
                hub.publish(past.revision, &past.change, &mut touched);
            })
        };
        let outcomes = txns.into_iter().map(apply_one).collect();
        let revision = state.revision();
        drop(guard);
        self.publish_revision(revision);
        touched.iter().for_each(|channel| channel.wake());
        outcomes
    }

    fn publish_revision(&self, revision: Revision) {
        self.revision
            .send_if_modified(|r| std::mem::replace(r, revision) != revision);
    }

    /// Replaces the whole state, as when a snapshot is installed. Watchers get a lag error.
    pub fn reset(&self, revision: Revision, entries: Vec<Arc<StoreEntry>>) {
        let mut guard = self.inner.write();
        guard.state.reset(revision, entries);
        let hub = guard.hub.take();
        drop(guard);
        hub.fail_watchers();
        self.publish_revision(revision);
    }

    /// Fails all watchers with a lag error, so that they reconnect.
    pub fn interrupt_watchers(&self) {
        let hub = self.inner.write().hub.take();
        hub.fail_watchers();
    }

    /// Fills an empty state machine with a saved state and its history.
    pub fn restore(
        &self,
        revision: Revision,
        entries: Vec<Arc<StoreEntry>>,
        compacted: Revision,
        history: Vec<HistoryRecord>,
    ) {
        self.inner.write().state.restore(revision, entries, compacted, history);
        self.publish_revision(revision);
    }

    /// Calls `f` with the newest changes that fit in `bytes`, oldest first, and the revision preceding them.
    pub fn with_history<T>(
        &self,
        bytes: usize,
        f: impl FnOnce(Revision, &mut dyn Iterator<Item = &HistoryRecord>) -> T,
    ) -> T {
        let guard = self.inner.read();
        let history = guard.state.history();
        let since = history.oldest_revision_within(bytes);
        f(since, &mut history.after(since))
    }

    /// A consistent snapshot: the current revision and all entries in key order.
    pub fn snapshot(&self) -> (Revision, Vec<Arc<StoreEntry>>) {
        let guard = self.inner.read();
        (guard.state.revision(), guard.state.entries().cloned().collect())
    }

    /// Approximate total size of all objects.
    pub fn bytes(&self) -> u64 {
        self.inner.read().state.bytes()
    }

    /// The revision of the last applied transaction.
    pub fn revision(&self) -> Revision {
        *self.revision.borrow()
    }

    /// See [`super::Store::compact`].
    pub fn compact(&self, revision: Revision) {
        self.inner.write().state.compact(revision);
    }

    /// Reads one key locally; [`ReadAt::Latest`] means the local state.
    pub async fn get(&self, key: &str, at: ReadAt) -> Result<Option<Arc<StoreEntry>>, StoreError> {
        self.wait_for(at).await?;
        let guard = self.inner.read();
        match at {
            ReadAt::Exact(revision) => guard.state.get_exact(key, revision),
            _ => Ok(guard.state.get(key).cloned()),
        }
    }

    /// Lists a range locally; [`ReadAt::Latest`] means the local state.
    pub async fn list(&self, query: ListQuery<'_>) -> Result<ListResult, StoreError> {
        self.wait_for(query.at).await?;
        let guard = self.inner.read();
        let revision = match query.at {
            ReadAt::Exact(revision) => revision,
            _ => guard.state.revision(),
        };
        let left = self.pages.remaining(&query, revision);
        let page = guard
            .state
            .list(query.prefix, query.start_after, query.limit, revision, left)?;
        drop(guard);
        self.pages.record(&query, &page);
        Ok(page)
    }

    /// Lists one topic locally. The first call for a kind builds its index.
    pub async fn list_topic(&self, query: ListQuery<'_>, topic: WatchTopic<'_>) -> Result<ListResult, StoreError> {
        self.wait_for(query.at).await?;
        loop {
            if let Some(page) = self.inner.read().state.list_topic(query, topic)? {
                return Ok(page);
            }
            self.inner.write().state.index_topics(query.prefix, topic);
        }
    }

    async fn wait_for(&self, at: ReadAt) -> Result<(), StoreError> {
        let (ReadAt::AtLeast(requested) | ReadAt::Exact(requested)) = at else {
            return Ok(());
        };
        if self.revision() >= requested {
            return Ok(());
        }
        let mut revision = self.revision.subscribe();
        match tokio::time::timeout(REVISION_WAIT_TIMEOUT, revision.wait_for(|r| *r >= requested)).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(StoreError::FutureRevision {
                requested,
                current: self.revision(),
            }),
        }
    }

    /// Watches `prefix` after revision `after`. With a topic, delivers at least that topic's changes.
    pub fn watch(
        self: &Arc<Self>,
        prefix: &str,
        topic: Option<WatchTopic<'_>>,
        after: Revision,
    ) -> Result<StoreWatcher, StoreError> {
        let mut guard = self.inner.write();
        let StateMachineInner { state, hub } = &mut *guard;
        let missed = state.after(after)?.filter(|p| p.change.key().starts_with(prefix));
        let backlog = missed
            .filter(|p| {
                topic.is_none_or(|topic| {
                    [p.change.current(), p.change.previous()]
                        .into_iter()
                        .flatten()
                        .any(|entry| topic.contains(entry))
                })
            })
            .map(|p| Arc::new(StoreEvent::new(p.revision, p.change.clone())))
            .collect();
        let subscription = hub.subscribe(prefix, topic);
        drop(guard);
        let part = (prefix, topic.map(|topic| topic.name));
        Ok(StoreWatcher::new(self.clone(), part, after, backlog, subscription))
    }

    /// The current revision, if the cursor has consumed all events. Events and the revision advance under one lock.
    pub(super) fn revision_if_drained(&self, channel: &WatchChannel, cursor: &AtomicU64) -> Option<Revision> {
        let guard = self.inner.read();
        channel.is_at_end(cursor).then(|| guard.state.revision())
    }

    pub(super) fn with_hub(&self, f: impl FnOnce(&mut WatchHub)) {
        f(&mut self.inner.write().hub);
    }

    /// Ends every watch.
    pub fn close(&self) {
        self.with_hub(WatchHub::close);
    }

    /// Transactions that delete up to `limit` expired keys, unless they are renewed first.
    pub fn expirations(&self, now: i64, limit: usize) -> Vec<Txn> {
        let due = self.inner.read().state.expired(now, limit);
        due.iter().map(|e| Txn::delete(&*e.key, e.revision)).collect()
    }
}
