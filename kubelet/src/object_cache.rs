//! Caches ConfigMaps, Secrets and similar objects for a few seconds, and for as long as the API server is unreachable.

use crate::freshness::{DEFAULT_MAX_AGE, Freshness};
use api::ObjectKey;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// After a failed request, stale entries are served for this long without trying again.
const UNREACHABLE_BACKOFF: Duration = Duration::from_secs(10);
/// One pod can refer to thousands of large objects. Those beyond this are fetched each time.
const MAX_NAMESPACE_BYTES: usize = 64 << 20;

/// A cached lookup; `object` is `None` if it does not exist.
struct ObjectCacheEntry<K> {
    /// When its read began; `None` if it is from the checkpoint.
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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InsertOutcome {
    Cached,
    /// The namespace has no room. An older version was dropped too.
    NoRoom,
    /// A read that began later has already returned.
    Superseded,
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
    pub(crate) fn get_fresh(&self, key: &ObjectKey, freshness: Freshness, now: Instant) -> Option<Option<Arc<K>>> {
        let state = self.0.lock();
        let entry = state.answers.get(key)?;
        let is_silent = state
            .silent_since
            .is_some_and(|at| now.duration_since(at) < UNREACHABLE_BACKOFF);
        let is_good = freshness.accepts(entry.at, now) || (is_silent && freshness.accepts_as_fallback(entry.at));
        is_good.then(|| entry.object.clone())
    }

    /// Stores the result of a read that began at `read_at`.
    pub(crate) fn insert(
        &self,
        key: ObjectKey,
        object: Option<Arc<K>>,
        size: usize,
        read_at: Instant,
    ) -> InsertOutcome {
        let state = &mut *self.0.lock();
        state.silent_since = None;
        if state.answers.get(&key).is_some_and(|entry| entry.at > Some(read_at)) {
            return InsertOutcome::Superseded;
        }
        let used = state.bytes_by_namespace.entry(key.namespace.clone()).or_default();
        *used -= state.answers.remove(&key).map_or(0, |old| old.size);
        if *used + size > MAX_NAMESPACE_BYTES {
            return InsertOutcome::NoRoom;
        }
        *used += size;
        state.answers.insert(
            key,
            ObjectCacheEntry {
                at: Some(read_at),
                object,
                size,
            },
        );
        InsertOutcome::Cached
    }

    /// Records a failed request and returns the stale entry, if it is acceptable.
    pub(crate) fn record_failure(&self, key: &ObjectKey, freshness: Freshness, now: Instant) -> Option<Option<Arc<K>>> {
        let mut state = self.0.lock();
        state.silent_since = Some(now);
        let entry = state.answers.get(key)?;
        freshness.accepts_as_fallback(entry.at).then(|| entry.object.clone())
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

    /// Evicts entries that are neither fresh nor needed.
    pub(crate) fn retain(&self, is_needed: impl Fn(&ObjectKey) -> bool, now: Instant) {
        let is_new = |entry: &ObjectCacheEntry<K>| entry.at.is_some_and(|at| now.duration_since(at) < DEFAULT_MAX_AGE);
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
    use super::InsertOutcome::{Cached, NoRoom, Superseded};
    use super::*;
    use crate::freshness::PodFreshness;
    use api::core::v1::Pod;

    #[test]
    fn stale_entry_is_served_while_api_server_is_unreachable() {
        let (answers, key, start) = (ObjectCache::<u8>::default(), ObjectKey::new("n", "a"), Instant::now());
        let after = |seconds| start + Duration::from_secs(seconds);
        let any = Freshness::default();
        assert_eq!(answers.record_failure(&key, any, start), None, "nobody ever knew");
        answers.insert(key.clone(), Some(Arc::new(1)), 1, start);
        assert_eq!(answers.get_fresh(&key, any, after(1)), Some(Some(Arc::new(1))));
        assert_eq!(answers.get_fresh(&key, any, after(3)), None, "it may have changed");
        assert_eq!(answers.record_failure(&key, any, after(60)), Some(Some(Arc::new(1))));
        assert_eq!(
            answers.get_fresh(&key, any, after(65)),
            Some(Some(Arc::new(1))),
            "nobody waits again"
        );
        assert_eq!(answers.get_fresh(&key, any, after(71)), None);
        answers.retain(|cached_key| *cached_key == key, after(80));
        answers.insert(key.clone(), None, 0, after(80));
        assert_eq!(answers.get_fresh(&key, any, after(81)), Some(None), "it is gone");
        answers.retain(|_| false, after(90));
        assert!(!answers.contains(&key));
        assert_eq!(
            answers.record_failure(&key, any, after(90)),
            None,
            "no pod names it any more"
        );
        answers.insert_stale(key.clone(), Some(Arc::new(2)));
        assert_eq!(
            answers.get_fresh(&key, any, after(91)),
            Some(Some(Arc::new(2))),
            "an earlier kubelet knew it"
        );
        assert_eq!(
            answers.get_fresh(&key, any, after(101)),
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
            [Cached, Cached, NoRoom, Cached]
        );
        cache.retain(|_| false, now + DEFAULT_MAX_AGE);
        assert_eq!(insert("a", "2"), Cached);
    }

    fn pod(uid: &str) -> Pod {
        let mut pod = Pod::default();
        pod.metadata.uid = Some(uid.to_owned());
        pod
    }

    #[test]
    fn new_pod_gets_nothing_that_was_read_before_it_arrived() {
        let cache = ObjectCache::<&str>::default();
        let pods = PodFreshness::default();
        let key = ObjectKey::new("n", "a");
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let insert = |value, millis| cache.insert(key.clone(), Some(Arc::new(value)), 1, at(millis));
        let get = |uid, millis| {
            let found = cache.get_fresh(&key, pods.get(&pod(uid)), at(millis));
            found.flatten().map(|value| *value)
        };
        insert("red", 0);
        pods.record_new_pod(&pod("new"), at(10));
        pods.record_new_pod(&pod("twin"), at(11));
        pods.retain(&[], at(12));
        assert_eq!([get("old", 20), get("new", 20)], [Some("red"), None]);
        insert("red", 5);
        assert_eq!(get("new", 30), None, "that read was already under way");
        assert_eq!(cache.record_failure(&key, pods.get(&pod("new")), at(40)), None);
        assert_eq!([get("old", 5000), get("new", 5000)], [Some("red"), None]);

        insert("tan", 6000);
        assert_eq!(insert("red", 7), Superseded);
        assert_eq!([get("new", 6010), get("twin", 6010)], [Some("tan"); 2]);

        pods.expire(&pod("new"), at(6020));
        assert_eq!([get("new", 6030), get("twin", 6030)], [None, Some("tan")]);
        let fallback = cache.record_failure(&key, pods.get(&pod("new")), at(6040));
        assert_eq!(fallback, Some(Some(Arc::new("tan"))), "a restart needs no API server");
    }
}
