//! A byte pool with fair queueing between tenants.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const PERMIT_BYTES: usize = 4 << 10;

/// Each tenant has at most one request in the queue, so a tenant with many requests delays the others by only one.
pub(super) struct MemoryPool {
    capacity: usize,
    free: Arc<Semaphore>,
    tenant_locks: Mutex<HashMap<String, Weak<tokio::sync::Mutex<()>>>>,
}

impl MemoryPool {
    pub(super) fn new(capacity: usize) -> Self {
        Self {
            capacity,
            free: Arc::new(Semaphore::new(permits(capacity) as usize)),
            tenant_locks: Mutex::default(),
        }
    }

    pub(super) fn capacity(&self) -> usize {
        self.capacity
    }

    /// Takes the bytes if they are free and no request is waiting.
    pub(super) fn try_take(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let wanted = permits(bytes.min(self.capacity));
        self.free.clone().try_acquire_many_owned(wanted).ok()
    }

    /// Waits for the bytes, capped at the pool's capacity.
    pub(super) async fn take(&self, tenant: &str, bytes: usize) -> Option<OwnedSemaphorePermit> {
        if let Some(taken) = self.try_take(bytes) {
            return Some(taken);
        }
        let lock = self.tenant_lock(tenant);
        let _first = lock.lock().await;
        let wanted = permits(bytes.min(self.capacity));
        self.free.clone().acquire_many_owned(wanted).await.ok()
    }

    fn tenant_lock(&self, tenant: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.tenant_locks.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        locks.get(tenant).and_then(Weak::upgrade).unwrap_or_else(|| {
            let lock = Arc::default();
            locks.insert(tenant.to_owned(), Arc::downgrade(&lock));
            lock
        })
    }
}

fn permits(bytes: usize) -> u32 {
    u32::try_from(bytes.div_ceil(PERMIT_BYTES)).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn tenants_are_served_in_turn() {
        let pool = Arc::new(MemoryPool::new(PERMIT_BYTES));
        let held = pool.try_take(usize::MAX);
        let order = Arc::new(Mutex::new(Vec::new()));
        let mut requests = Vec::new();
        for tenant in ["busy", "busy", "busy", "other"] {
            let (pool, order) = (pool.clone(), order.clone());
            requests.push(tokio::spawn(async move {
                let _taken = pool.take(tenant, PERMIT_BYTES).await.unwrap();
                order.lock().push(tenant);
                tokio::task::yield_now().await;
            }));
            tokio::task::yield_now().await;
        }
        assert!(order.lock().is_empty());
        drop(held);
        for request in requests {
            request.await.unwrap();
        }
        assert_eq!(*order.lock(), ["busy", "other", "busy", "busy"]);
    }
}
