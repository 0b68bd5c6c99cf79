//! The state behind an informer: a synchronous, indexed map that turns lists and watch events into changes.

use std::collections::{HashMap, HashSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use api::ObjectKey;
use parking_lot::RwLock;
use tokio::sync::watch;

/// A change to the cache. Handlers get events in order, after the cache reflects them.
#[derive(Clone, Debug)]
pub enum Event<T> {
    Added(Arc<T>),
    Updated {
        old: Arc<T>,
        new: Arc<T>,
    },
    /// The object was deleted; this is its last known state.
    Deleted(Arc<T>),
}

impl<T> Event<T> {
    /// The object in its latest observed state.
    pub fn object(&self) -> &Arc<T> {
        match self {
            Self::Added(object) | Self::Updated { new: object, .. } | Self::Deleted(object) => object,
        }
    }

    /// The previous state, if the object was cached.
    pub fn previous(&self) -> Option<&Arc<T>> {
        match self {
            Self::Added(_) => None,
            Self::Updated { old: object, .. } | Self::Deleted(object) => Some(object),
        }
    }
}

/// Runs a daemon's callback for one object. If a panic ended the process, the same object would end the next one.
pub(crate) fn run_callback<R>(callback: &str, run: impl FnOnce() -> R) -> Option<R> {
    let outcome = catch_unwind(AssertUnwindSafe(run));
    outcome.inspect_err(|_| log_panic(callback)).ok()
}

fn log_panic(callback: &str) {
    tracing::error!("an informer's {callback} panicked and skipped one object; report this as a bug");
}

/// Computes an object's index values.
pub(crate) type IndexFn<T> = Box<dyn Fn(&T) -> Vec<String> + Send + Sync>;

struct CacheIndex<T> {
    name: &'static str,
    values: IndexFn<T>,
    keys: HashMap<String, HashSet<Arc<ObjectKey>>>,
}

impl<T> CacheIndex<T> {
    fn values_of(&self, object: &T) -> Vec<String> {
        run_callback("index", || (self.values)(object)).unwrap_or_default()
    }

    fn insert(&mut self, key: &Arc<ObjectKey>, values: Vec<String>) {
        for value in values {
            self.keys.entry(value).or_default().insert(key.clone());
        }
    }

    fn remove(&mut self, key: &ObjectKey, values: Vec<String>) {
        for value in values {
            if let Some(keys) = self.keys.get_mut(&value) {
                keys.remove(key);
                if keys.is_empty() {
                    self.keys.remove(&value);
                }
            }
        }
    }
}

pub(crate) struct CacheState<T> {
    /// 0 before the first list.
    pub(crate) revision: u64,
    /// The indexes share these keys.
    objects: HashMap<Arc<ObjectKey>, Arc<T>>,
    indexes: Vec<CacheIndex<T>>,
}

impl<T> CacheState<T> {
    pub(crate) fn new(indexes: Vec<(&'static str, IndexFn<T>)>) -> Self {
        let indexes = indexes
            .into_iter()
            .map(|(name, values)| CacheIndex {
                name,
                values,
                keys: HashMap::new(),
            })
            .collect();
        Self {
            revision: 0,
            objects: HashMap::new(),
            indexes,
        }
    }

    fn keys(&self, index: &str, value: &str) -> Option<&HashSet<Arc<ObjectKey>>> {
        let index = self.indexes.iter().find(|candidate| candidate.name == index);
        debug_assert!(index.is_some(), "the informer was built without this index");
        index?.keys.get(value)
    }

    pub(crate) fn get(&self, key: &ObjectKey) -> Option<&T> {
        self.objects.get(key).map(Arc::as_ref)
    }

    /// Adds or updates an object.
    pub(crate) fn put(&mut self, key: ObjectKey, object: T) -> Event<T> {
        let new = Arc::new(object);
        let existing = self.objects.get_key_value(&key).map(|(key, _)| key.clone());
        let key = existing.unwrap_or_else(|| Arc::new(key));
        let old = self.objects.insert(key.clone(), new.clone());
        for index in &mut self.indexes {
            let before = old.as_deref().map(|old| index.values_of(old)).unwrap_or_default();
            let now = index.values_of(&new);
            if before != now {
                index.remove(&key, before);
                index.insert(&key, now);
            }
        }
        match old {
            Some(old) => Event::Updated { old, new },
            None => Event::Added(new),
        }
    }

    /// Returns `None` if the object was not cached.
    pub(crate) fn remove(&mut self, key: &ObjectKey) -> Option<Event<T>> {
        let old = self.objects.remove(key)?;
        daemon::tables::shrink_if_sparse(&mut self.objects);
        for index in &mut self.indexes {
            index.remove(key, index.values_of(&old));
        }
        Some(Event::Deleted(old))
    }

    /// Replaces the contents with a list and returns the changes. Objects for which `same` holds are kept, and
    /// so are those in `retained`.
    pub(crate) fn replace(
        &mut self,
        list: Vec<(ObjectKey, T)>,
        retained: &[ObjectKey],
        same: impl Fn(&T, &T) -> bool,
    ) -> Vec<Event<T>> {
        let listed: HashSet<&ObjectKey> = list.iter().map(|(key, _)| key).chain(retained).collect();
        let gone: Vec<Arc<ObjectKey>> = self
            .objects
            .keys()
            .filter(|key| !listed.contains(key.as_ref()))
            .cloned()
            .collect();
        drop(listed);
        let mut events: Vec<_> = gone.iter().filter_map(|key| self.remove(key)).collect();
        for (key, object) in list {
            if !self.objects.get(&key).is_some_and(|existing| same(existing, &object)) {
                events.push(self.put(key, object));
            }
        }
        events
    }
}

/// A read-only view of an informer's objects. Clones share it.
pub struct Cache<T> {
    state: Arc<RwLock<CacheState<T>>>,
    synced: watch::Receiver<bool>,
}

impl<T> Clone for Cache<T> {
    fn clone(&self) -> Self {
        Self {
            state: self.state.clone(),
            synced: self.synced.clone(),
        }
    }
}

impl<T> std::fmt::Debug for Cache<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cache").field("len", &self.len()).finish()
    }
}

impl<T> Cache<T> {
    pub(crate) fn new(state: Arc<RwLock<CacheState<T>>>, synced: watch::Receiver<bool>) -> Self {
        Self { state, synced }
    }

    pub fn get(&self, key: &ObjectKey) -> Option<Arc<T>> {
        self.state.read().objects.get(key).cloned()
    }

    /// All objects, in unspecified order.
    pub fn list(&self) -> Vec<Arc<T>> {
        self.state.read().objects.values().cloned().collect()
    }

    /// The objects with this index value; empty if the informer has no such index.
    pub fn by_index(&self, index: &str, value: &str) -> Vec<Arc<T>> {
        let state = self.state.read();
        state
            .keys(index, value)
            .into_iter()
            .flatten()
            .filter_map(|key| state.objects.get(key).cloned())
            .collect()
    }

    pub fn count_by_index(&self, index: &str, value: &str) -> usize {
        self.state.read().keys(index, value).map_or(0, HashSet::len)
    }

    /// The cache reflects every change up to this revision. 0 before the first list.
    pub fn revision(&self) -> u64 {
        self.state.read().revision
    }

    pub fn len(&self) -> usize {
        self.state.read().objects.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether the first list has been loaded and its handlers have run.
    pub fn has_synced(&self) -> bool {
        *self.synced.borrow()
    }

    /// Completes once [`Self::has_synced`] holds; never if the informer stopped first.
    pub async fn synced(&self) {
        let mut synced = self.synced.clone();
        if synced.wait_for(|synced| *synced).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state() -> CacheState<(u32, &'static str)> {
        CacheState::new(vec![("color", Box::new(|object| vec![object.1.to_owned()]))])
    }

    fn key(name: &str) -> ObjectKey {
        ObjectKey::new("ns", name)
    }

    fn colored(state: &CacheState<(u32, &'static str)>, color: &str) -> usize {
        state.indexes[0].keys.get(color).map_or(0, HashSet::len)
    }

    #[test]
    fn indexes_track_object_changes() {
        let mut state = state();
        assert!(matches!(state.put(key("a"), (1, "red")), Event::Added(_)));
        assert!(matches!(state.put(key("a"), (2, "blue")), Event::Updated { old, .. } if old.0 == 1));
        assert_eq!((colored(&state, "red"), colored(&state, "blue")), (0, 1));
        assert!(matches!(state.remove(&key("a")), Some(Event::Deleted(_))));
        assert!(state.remove(&key("a")).is_none());
        assert!(state.indexes[0].keys.is_empty(), "no empty sets are left behind");
    }

    #[test]
    fn relist_reports_only_changes() {
        let mut state = state();
        state.put(key("same"), (1, "red"));
        state.put(key("changed"), (1, "red"));
        state.put(key("gone"), (1, "red"));
        let list = vec![
            (key("same"), (1, "red")),
            (key("changed"), (2, "blue")),
            (key("new"), (1, "red")),
        ];
        let mut events: Vec<_> = state
            .replace(list, &[], |a, b| a == b)
            .iter()
            .map(|event| match event {
                Event::Added(_) => "added",
                Event::Updated { .. } => "updated",
                Event::Deleted(_) => "deleted",
            })
            .collect();
        events.sort_unstable();
        assert_eq!(events, ["added", "deleted", "updated"]);
        assert_eq!((colored(&state, "red"), colored(&state, "blue")), (2, 1));
    }
}
