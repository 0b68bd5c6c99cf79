//! The memory budget that large writes share. Priority and fairness counts requests; this counts bytes.
//!
//! A write reserves its [`MemoryEstimate`] before its body or the stored object is decoded. It waits only while it holds nothing, so writes cannot deadlock.

mod estimate;
mod pool;
mod uploads;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use api::Error;
use parking_lot::Mutex;
use serde_json::Value;
use store::{ReadAt, Revision, StoreEntry};
use tokio::sync::OwnedSemaphorePermit;
use types::access::UserInfo;
use types::errors::store_error;

use crate::{AuthorizedRequest, Registry};
pub use estimate::MemoryEstimate;
use pool::MemoryPool;
pub use uploads::{UploadBudget, UploadMeter};

/// Writes up to this estimate reserve nothing: Leases, Events and ordinary pods.
const UNMETERED_BYTES: usize = 1 << 20;
/// Writes up to this estimate use a separate pool, so that a Node status update does not wait for a tenant's largest
/// objects.
const MEDIUM_WRITE_BYTES: usize = 8 << 20;

/// Growth allowed per write for an object that is already over the limit: enough for a label or a condition.
const ALLOWED_GROWTH_BYTES: usize = 16 << 10;

pub(crate) struct MemoryBudget {
    /// All of the server's memory.
    limit: usize,
    medium: MemoryPool,
    large: MemoryPool,
    uploads: UploadBudget,
    /// Half of the large pool, because managed fields double an object's size once it is stored.
    object_limit: usize,
}

impl MemoryBudget {
    /// `memory` is the server's limit in bytes. The minimums let the smallest server accept the largest real objects
    /// and gRPC messages.
    pub(crate) fn new(memory: u64) -> Self {
        let memory = usize::try_from(memory).unwrap_or(usize::MAX);
        Self {
            limit: memory,
            medium: MemoryPool::new((memory / 16).max(4 * MEDIUM_WRITE_BYTES)),
            large: MemoryPool::new((memory / 4).max(128 << 20)),
            uploads: UploadBudget::new((memory / 16).max(40 << 20)),
            object_limit: (memory / 8).max(64 << 20),
        }
    }

    async fn reserve(&self, access: &AuthorizedRequest, bytes: usize) -> Result<Option<MemoryReservation>, Error> {
        let (bytes, held) = (
            bytes.min(self.large.capacity()),
            access.memory.reserved.load(Ordering::Relaxed),
        );
        if bytes <= held.max(UNMETERED_BYTES) {
            return Ok(None);
        }
        let pool = if bytes <= MEDIUM_WRITE_BYTES {
            &self.medium
        } else {
            &self.large
        };
        let permit = match held {
            0 => pool.take(tenant(&access.user), bytes).await,
            _ => pool.try_take(bytes - held),
        };
        let permit = permit.ok_or_else(memory_exhausted_error)?;
        access.memory.reserved.fetch_add(bytes - held, Ordering::Relaxed);
        Ok(Some(MemoryReservation {
            _permit: permit,
            bytes: bytes - held,
            request: access.memory.clone(),
        }))
    }

    fn check_object_limit(&self, bytes: usize) -> Result<(), Error> {
        let limit = self.object_limit;
        if bytes <= limit {
            return Ok(());
        }
        Err(Error::too_large(format!(
            "the object has so many fields and list items that it would take about {} MiB of memory, and this server allows {} MiB; split it up, or give \
             kube-apiserver more memory",
            bytes.div_ceil(1 << 20),
            limit >> 20
        )))
    }
}

/// One request's use of the budget.
#[derive(Default)]
pub(crate) struct RequestMemory {
    /// In bytes.
    reserved: AtomicUsize,
    last_estimate: Mutex<Option<EntryEstimate>>,
}

struct EntryEstimate {
    key: Arc<str>,
    revision: Revision,
    bytes: usize,
}

impl RequestMemory {
    /// A large update and an eviction both reserve twice for the same entry, but scan it only once.
    fn estimate(&self, key: &Arc<str>, revision: Revision, scan: impl FnOnce() -> usize) -> usize {
        let mut last = self.last_estimate.lock();
        if let Some(last) = last
            .as_ref()
            .filter(|last| last.revision == revision && last.key == *key)
        {
            return last.bytes;
        }
        let bytes = scan();
        *last = Some(EntryEstimate {
            key: key.clone(),
            revision,
            bytes,
        });
        bytes
    }
}

/// Memory that is reserved until this is dropped.
pub struct MemoryReservation {
    _permit: OwnedSemaphorePermit,
    bytes: usize,
    request: Arc<RequestMemory>,
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.request.reserved.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl Registry {
    /// Sizes the budget for the server's memory limit in bytes.
    pub fn with_memory(mut self, memory: u64) -> Self {
        self.budget = MemoryBudget::new(memory);
        self
    }

    /// The server's memory limit in bytes.
    pub fn memory_limit(&self) -> usize {
        self.budget.limit
    }

    pub fn uploads(&self) -> &UploadBudget {
        &self.budget.uploads
    }

    /// Waits for the memory to handle a request body. The caller holds the result until the response is encoded.
    ///
    /// # Errors
    /// 413 if it exceeds the per-object limit.
    pub async fn reserve_for_body(
        &self,
        access: &AuthorizedRequest,
        body: MemoryEstimate,
    ) -> Result<Option<MemoryReservation>, Error> {
        if body.at_most <= UNMETERED_BYTES {
            return Ok(None);
        }
        // The stored object is included now, because a request that holds memory cannot wait for more.
        let stored = match access.attributes.name.as_str() {
            "" => None,
            _ => self.store.get(&access.key(), ReadAt::Any).await.map_err(store_error)?,
        };
        let stored = stored.map_or(0, |entry| estimate_entry(access, &entry));
        // A stored object can always be written back; estimates for two encodings differ slightly.
        if body.counted > stored + stored / 4 {
            self.budget.check_object_limit(body.counted)?;
        }
        self.budget.reserve(access, body.at_most.saturating_add(stored)).await
    }

    /// Waits for the memory to decode and change a stored object, however large: it must remain possible to shrink or
    /// delete it.
    ///
    /// # Errors
    ///
    /// 429 if the request holds too little and cannot get more immediately.
    pub(crate) async fn reserve_for_stored(
        &self,
        access: &AuthorizedRequest,
        entry: &StoreEntry,
    ) -> Result<Option<MemoryReservation>, Error> {
        self.budget.reserve(access, estimate_entry(access, entry)).await
    }

    /// Rejects an object that YAML or a series of patches has made too large for the budget, before defaulting.
    ///
    /// # Errors
    ///
    /// 413, unless the object has barely grown.
    pub(crate) fn check_growth(
        &self,
        access: &AuthorizedRequest,
        new: &Value,
        old: Option<&Value>,
    ) -> Result<(), Error> {
        if access.memory.reserved.load(Ordering::Relaxed) <= MEDIUM_WRITE_BYTES {
            return Ok(());
        }
        let bytes = estimate::of_value(new);
        let has_grown = || old.is_none_or(|old| bytes > estimate::of_value(old) + ALLOWED_GROWTH_BYTES);
        self.budget
            .check_object_limit(bytes)
            .or_else(|error| if has_grown() { Err(error) } else { Ok(()) })
    }
}

fn estimate_entry(access: &AuthorizedRequest, entry: &StoreEntry) -> usize {
    access.memory.estimate(&entry.key, entry.revision, || {
        MemoryEstimate::of_message(access.kind.message(), &entry.value).counted
    })
}

/// The tenant that a request counts against. All service accounts of a namespace share one, since a tenant can create
/// any number of them. Those of `keelson user` are people, whom only an administrator can add.
pub fn tenant(user: &UserInfo) -> &str {
    match user.name.rsplit_once(':') {
        Some(("system:serviceaccount:keelson-users", _)) => &user.name,
        Some((namespace, _)) if namespace.starts_with("system:serviceaccount:") => namespace,
        _ => &user.name,
    }
}

fn memory_exhausted_error() -> Error {
    Error::too_many_requests("the server's memory for large requests is in use; try again later", 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_is_scanned_again_only_for_another_key_or_revision() {
        let memory = RequestMemory::default();
        for (key, revision, scanned, expected) in
            [("a", 1, 10, 10), ("a", 1, 20, 10), ("a", 2, 30, 30), ("b", 2, 40, 40)]
        {
            assert_eq!(memory.estimate(&key.into(), revision, || scanned), expected);
        }
    }

    #[test]
    fn accounts_of_a_namespace_are_one_tenant_unless_they_are_users() {
        for (name, expected) in [
            ("system:serviceaccount:shop:a", "system:serviceaccount:shop"),
            (
                "system:serviceaccount:keelson-users:jane",
                "system:serviceaccount:keelson-users:jane",
            ),
            (
                "system:serviceaccount:keelson-users-2:a",
                "system:serviceaccount:keelson-users-2",
            ),
            ("oidc:jane", "oidc:jane"),
        ] {
            let user = UserInfo {
                name: name.into(),
                ..UserInfo::default()
            };
            assert_eq!(tenant(&user), expected);
        }
    }
}
