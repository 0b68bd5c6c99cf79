//! A quota on the total size of all objects, like etcd's. Once it is reached the store stops growing, but objects can
//! still be read, changed and deleted.
//!
//! All objects live in memory. Without a quota, a server with too many would be OOM-killed, again at every start.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;

use super::{
    ListQuery, ListResult, ReadAt, Revision, Store, StoreEntry, StoreError, StoreWatcher, Txn, TxnOp, TxnOutcome,
    WatchTopic,
};

/// Growth allowed per write to an existing object when over quota: enough for a status, a deletion mark or a finalizer
/// update.
const ALLOWED_GROWTH_BYTES: i64 = 4 << 10;
/// Such growth stops once usage exceeds the quota by the quota divided by this.
const OVERSHOOT_DIVISOR: u64 = 16;

/// Returns the total size of all objects in bytes.
pub type UsageFn = Box<dyn Fn() -> u64 + Send + Sync>;

/// A store wrapper that enforces a quota.
pub struct QuotaStore {
    store: Arc<dyn Store>,
    count: UsageFn,
    quota: u64,
    enforced: AtomicBool,
}

/// A transaction's effect on the store's size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct SizeDelta {
    /// Negative if the store shrinks.
    bytes: i64,
    /// Whether the transaction creates objects.
    is_new: bool,
}

/// Whether a store that holds `used` bytes accepts the growth.
fn admits(used: u64, quota: u64, growth: SizeDelta) -> bool {
    used < quota
        || growth.bytes <= 0
        || !growth.is_new
            && growth.bytes <= ALLOWED_GROWTH_BYTES
            && used < quota.saturating_add(quota / OVERSHOOT_DIVISOR)
}

impl QuotaStore {
    /// `count` reports the store's size. Nothing is rejected until [`QuotaStore::enforce`] is called.
    pub fn new(store: Arc<dyn Store>, count: UsageFn, quota: u64) -> Self {
        Self {
            store,
            count,
            quota,
            enforced: AtomicBool::new(false),
        }
    }

    /// Starts enforcing the quota. Called after the server has written what it needs to start.
    pub fn enforce(&self) {
        self.enforced.store(true, Ordering::Release);
    }

    /// Bytes used, and the quota.
    pub fn usage(&self) -> (u64, u64) {
        ((self.count)(), self.quota)
    }

    async fn growth(&self, txn: &Txn) -> Result<SizeDelta, StoreError> {
        let mut growth = SizeDelta::default();
        for op in &txn.ops {
            let (key, new) = match op {
                TxnOp::Put { key, value, .. } => (key, Some(value.len())),
                TxnOp::Delete { key } => (key, None),
            };
            let old = self.store.get(key, ReadAt::Any).await?.map(|entry| entry.value.len());
            growth.is_new |= old.is_none() && new.is_some();
            let size = |bytes: Option<usize>| i64::try_from(bytes.unwrap_or(0)).unwrap_or(i64::MAX);
            growth.bytes = growth.bytes.saturating_add(size(new) - size(old));
        }
        Ok(growth)
    }
}

#[async_trait]
impl Store for QuotaStore {
    async fn get(&self, key: &str, at: ReadAt) -> Result<Option<Arc<StoreEntry>>, StoreError> {
        self.store.get(key, at).await
    }

    async fn list(&self, query: ListQuery<'_>) -> Result<ListResult, StoreError> {
        self.store.list(query).await
    }

    async fn list_topic(&self, query: ListQuery<'_>, topic: WatchTopic<'_>) -> Result<ListResult, StoreError> {
        self.store.list_topic(query, topic).await
    }

    fn watch(&self, prefix: &str, after: Revision) -> Result<StoreWatcher, StoreError> {
        self.store.watch(prefix, after)
    }

    fn watch_topic(&self, prefix: &str, topic: WatchTopic<'_>, after: Revision) -> Result<StoreWatcher, StoreError> {
        self.store.watch_topic(prefix, topic, after)
    }

    async fn transact(&self, txn: Txn) -> Result<TxnOutcome, StoreError> {
        let (used, quota) = self.usage();
        if used >= quota && self.enforced.load(Ordering::Acquire) && !admits(used, quota, self.growth(&txn).await?) {
            return Err(StoreError::Quota { used, quota });
        }
        self.store.transact(txn).await
    }

    fn revision(&self) -> Revision {
        self.store.revision()
    }

    fn compact(&self, revision: Revision) {
        self.store.compact(revision);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{MemoryStore, StoreStateMachine};

    #[test]
    fn full_store_accepts_writes_that_barely_grow_it() {
        let growth = |bytes, is_new| SizeDelta { bytes, is_new };
        for (used, growth, expected) in [
            (1 << 20, growth(1 << 19, true), false),
            ((1 << 20) - 1, growth(1 << 19, true), true),
            (1 << 20, growth(1, true), false),
            (1 << 20, growth(0, true), true),
            (1 << 20, growth(ALLOWED_GROWTH_BYTES, false), true),
            (1 << 20, growth(ALLOWED_GROWTH_BYTES + 1, false), false),
            ((1 << 20) + (1 << 16), growth(1, false), false),
            (1 << 24, growth(-1, false), true),
        ] {
            assert_eq!(admits(used, 1 << 20, growth), expected, "{used} {growth:?}");
        }
    }

    fn no_stamp(value: &[u8], _: Revision) -> Vec<u8> {
        value.to_vec()
    }

    #[tokio::test]
    async fn full_store_recovers_after_deletions() {
        let memory = Arc::new(MemoryStore::new(no_stamp));
        let machine: Arc<StoreStateMachine> = memory.machine().clone();
        let store = QuotaStore::new(memory, Box::new(move || machine.bytes()), 100_000);
        let value = |size: usize| Bytes::from(vec![b'x'; size]);
        // Writes that a server needs at startup.
        store.transact(Txn::create("a", value(60_000))).await.unwrap();
        store.transact(Txn::create("b", value(60_000))).await.unwrap();
        store.enforce();

        let refused = store.transact(Txn::create("c", value(10))).await.unwrap_err();
        assert!(
            matches!(refused, StoreError::Quota { quota: 100_000, used } if used >= 120_000),
            "{refused}"
        );
        let TxnOutcome::Committed { revision, .. } = store.transact(Txn::update("a", 1, value(50_000))).await.unwrap()
        else {
            panic!("not written");
        };
        store.transact(Txn::delete("a", revision)).await.unwrap();
        store.transact(Txn::create("c", value(10))).await.unwrap();
    }
}
