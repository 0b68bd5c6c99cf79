//! In-memory store for tests and tools: the state machine alone.

use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;

use super::machine::StoreStateMachine;
use super::state::HistoryWindow;
use super::steps;
use super::{
    ListQuery, ListResult, MAX_VALUE_BYTES, ReadAt, Revision, RevisionStamper, Store, StoreEntry, StoreError,
    StoreWatcher, Txn, TxnOp, TxnOutcome, WatchTopic,
};

const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);
/// Keys deleted per run of the expiry task.
const EXPIRY_BATCH: usize = 500;

#[derive(Debug)]
pub struct MemoryStore {
    machine: Arc<StoreStateMachine>,
}

impl MemoryStore {
    /// Creates an empty store. Inside a Tokio runtime, also spawns a task that deletes expired keys.
    pub fn new(stamp: RevisionStamper) -> Self {
        Self::with_window(HistoryWindow::default(), stamp)
    }

    pub fn with_window(window: HistoryWindow, stamp: RevisionStamper) -> Self {
        let machine = StoreStateMachine::new(window, stamp);
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(expire(Arc::downgrade(&machine)));
        }
        Self { machine }
    }

    #[cfg(test)]
    pub(crate) fn machine(&self) -> &Arc<StoreStateMachine> {
        &self.machine
    }
}

async fn expire(machine: Weak<StoreStateMachine>) {
    loop {
        tokio::time::sleep(EXPIRY_INTERVAL).await;
        let Some(machine) = machine.upgrade() else { return };
        machine.apply(machine.expirations(unix_now(), EXPIRY_BATCH), |_| {});
    }
}

pub fn unix_now() -> i64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    now.map_or(0, |d| i64::try_from(d.as_secs()).unwrap_or(i64::MAX))
}

/// Rejects a transaction with an oversized value.
pub fn check_size(txn: &Txn) -> Result<(), StoreError> {
    for op in &txn.ops {
        if let TxnOp::Put { value, .. } = op
            && value.len() > MAX_VALUE_BYTES
        {
            return Err(StoreError::TooLarge { size: value.len() });
        }
    }
    Ok(())
}

impl Drop for MemoryStore {
    fn drop(&mut self) {
        self.machine.close();
    }
}

#[async_trait]
impl Store for MemoryStore {
    async fn get(&self, key: &str, at: ReadAt) -> Result<Option<Arc<StoreEntry>>, StoreError> {
        self.machine.get(key, at).await
    }

    async fn list(&self, query: ListQuery<'_>) -> Result<ListResult, StoreError> {
        self.machine.list(query).await
    }

    async fn list_topic(&self, query: ListQuery<'_>, topic: WatchTopic<'_>) -> Result<ListResult, StoreError> {
        self.machine.list_topic(query, topic).await
    }

    fn watch(&self, prefix: &str, after: Revision) -> Result<StoreWatcher, StoreError> {
        self.machine.watch(prefix, None, after)
    }

    fn watch_topic(&self, prefix: &str, topic: WatchTopic<'_>, after: Revision) -> Result<StoreWatcher, StoreError> {
        self.machine.watch(prefix, Some(topic), after)
    }

    async fn transact(&self, txn: Txn) -> Result<TxnOutcome, StoreError> {
        check_size(&txn)?;
        let outcome = steps::join(self.machine.apply(steps::split(txn), |_| {}));
        outcome.ok_or_else(|| StoreError::Unavailable("the transaction had no outcome".into()))
    }

    fn revision(&self) -> Revision {
        self.machine.revision()
    }

    fn compact(&self, revision: Revision) {
        self.machine.compact(revision);
    }
}
