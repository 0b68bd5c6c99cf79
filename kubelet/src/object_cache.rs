//! Caches ConfigMaps, Secrets and similar objects for a few seconds, and for as long as the API server is unreachable.

use api::ObjectKey;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Pods of a Deployment start together and request the same objects. A longer TTL would delay updates.
const CACHE_TTL: Duration = Duration::from_secs(2);
/// After a failed request, stale entries are served for this long without trying again.
const UNREACHABLE_BACKOFF: Duration = Duration::from_secs(10);
/// One pod can refer to thousands of large objects. Those beyond this are fetched each time.
const MAX_NAMESPACE_BYTES: usize = 64 << 20;

/// A cached lookup; `object` is `None` if it does not exist.
struct ObjectCacheEntry<K> {
    /// When it was fetched; `None` if invalidated.
    at: Option<Instant>,
    object: Option<Arc<K>>,
    /// The encoded size.
    size: usize,
}

struct ObjectCacheState<K> {
    answers: HashMap<ObjectKey, ObjectCacheEntry<K>>,
    silent_since: Option<Instant>,
    bytes_by_namespace: HashMap<String, usize>,
}

pub(crate) struct ObjectCache<K>(Mutex<ObjectCacheState<K>>);

impl<K> Default for ObjectCache<K> {
    fn default() -> Self {
        Self(Mutex::new(ObjectCacheState {
            answers: HashMap::new(),
            silent_since: None,
            bytes_by_namespace: HashMap::new(),
        }))
    }
}

impl<K> ObjectCache<K> {
    /// The cached result, if it can be used without querying the API server.
    pub(crate) fn get_fresh(&self, key: &ObjectKey, now: Instant) -> Option<Option<Arc<K>>> {
        let state = self.0.lock();
        let entry = state.answers.get(key)?;
        let is_within = |at: Option<Instant>, limit| at.is_some_and(|at| now.duration_since(at) < limit);
        let is_good = is_within(entry.at, CACHE_TTL) || is_within(state.silent_since, UNREACHABLE_BACKOFF);
        is_good.then(|| entry.object.clone())
    }

    /// Returns whether the namespace has room for the object. If not, an older version is dropped too.
    pub(crate) fn insert(&self, key: ObjectKey, object: Option<Arc<K>>, size: usize, now: Instant) -> bool {
        let state = &mut *self.0.lock();
        state.silent_since = None;
        let used = state.bytes_by_namespace.entry(key.namespace.clone()).or_default();
        *used -= state.answers.remove(&key).map_or(0, |old| old.size);
        if *used + size > MAX_NAMESPACE_BYTES {
            return false;
        }
        *used += size;
        state.answers.insert(
            key,
            ObjectCacheEntry {
                at: Some(now),
                object,
                size,
            },
        );
        true
    }

    /// Records a failed request and returns the stale entry, if any.
    pub(crate) fn record_failure(&self, key: &ObjectKey, now: Instant) -> Option<Option<Arc<K>>> {
        let mut state = self.0.lock();
        state.silent_since = Some(now);
        state.answers.get(key).map(|entry| entry.object.clone())
    }

    /// Inserts a stale entry from the checkpoint, unless there is one already.
    pub(crate) fn insert_stale(&self, key: ObjectKey, object: Option<Arc<K>>) {
        let entry = ObjectCacheEntry {
            at: None,
            object,
            size: 0,
        };
        self.0.lock().answers.entry(key).or_insert(entry);
    }

    pub(crate) fn contains(&self, key: &ObjectKey) -> bool {
        self.0.lock().answers.contains_key(key)
    }

    /// Marks the entries that match `is_meant` as stale.
    pub(crate) fn invalidate(&self, is_meant: impl Fn(&ObjectKey) -> bool) {
        let mut state = self.0.lock();
        let matching = state.answers.iter_mut().filter(|(key, _)| is_meant(key));
        matching.for_each(|(_, entry)| entry.at = None);
    }

    /// Evicts entries that are neither fresh nor needed.
    pub(crate) fn retain(&self, is_needed: impl Fn(&ObjectKey) -> bool, now: Instant) {
        let is_new = |entry: &ObjectCacheEntry<K>| entry.at.is_some_and(|at| now.duration_since(at) < CACHE_TTL);
        let state = &mut *self.0.lock();
        state.answers.retain(|key, entry| is_new(entry) || is_needed(key));
        state.bytes_by_namespace.clear();
        for (key, entry) in &state.answers {
            *state.bytes_by_namespace.entry(key.namespace.clone()).or_default() += entry.size;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_entry_is_served_while_api_server_is_unreachable() {
        let (answers, key, start) = (ObjectCache::<u8>::default(), ObjectKey::new("n", "a"), Instant::now());
        let after = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(answers.record_failure(&key, start), None, "nobody ever knew");
        answers.insert(key.clone(), Some(Arc::new(1)), 1, start);
        assert_eq!(answers.get_fresh(&key, after(1)), Some(Some(Arc::new(1))));
        assert_eq!(answers.get_fresh(&key, after(3)), None, "it may have changed");
        assert_eq!(answers.record_failure(&key, after(60)), Some(Some(Arc::new(1))));
        assert_eq!(
            answers.get_fresh(&key, after(65)),
            Some(Some(Arc::new(1))),
            "nobody waits again"
        );
        assert_eq!(answers.get_fresh(&key, after(71)), None);
        answers.retain(|cached_key| *cached_key == key, after(80));
        answers.insert(key.clone(), None, 0, after(80));
        assert_eq!(answers.get_fresh(&key, after(81)), Some(None), "it is gone");
        answers.invalidate(|cached_key| cached_key.namespace == "n");
        assert_eq!(answers.get_fresh(&key, after(81)), None, "the entry was invalidated");
        answers.retain(|_| false, after(90));
        assert!(!answers.contains(&key));
        assert_eq!(
            answers.record_failure(&key, after(90)),
            None,
            "no pod names it any more"
        );
        answers.insert_stale(key.clone(), Some(Arc::new(2)));
        assert_eq!(
            answers.get_fresh(&key, after(91)),
            Some(Some(Arc::new(2))),
            "an earlier kubelet knew it"
        );
        assert_eq!(
            answers.get_fresh(&key, after(101)),
            None,
            "the entry must be fetched again"
        );
    }

    #[test]
    fn namespace_cannot_fill_the_cache() {
        let cache = ObjectCache::<u8>::default();
        let now = Instant::now();
        let insert = |namespace: &str, name: &str| cache.insert(ObjectKey::new(namespace, name), None, 40 << 20, now);
        assert_eq!(
            [insert("a", "1"), insert("a", "1"), insert("a", "2"), insert("b", "2")],
            [true, true, false, true]
        );
        cache.retain(|_| false, now + CACHE_TTL);
        assert!(insert("a", "2"));
    }
}
