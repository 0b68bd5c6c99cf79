//! Caches the objects of one resource, compiled once per revision. The store is listed on every request, so changes
//! apply immediately; the list is nearly always empty or unchanged, and thus cheap.

use std::collections::HashMap;
use std::sync::Arc;

use api::Error;
use parking_lot::Mutex;
use registry::find;
use serde_json::Value;
use store::{ListQuery, ReadAt, Revision, Store};
use types::errors::store_error;

use super::GROUP;

pub(super) struct CompiledCache<T> {
    resource: &'static str,
    compile: fn(&Value) -> T,
    current: Mutex<CompiledSnapshot<T>>,
}

struct CompiledSnapshot<T> {
    by_key: HashMap<Arc<str>, (Revision, Arc<T>)>,
    all: Arc<[Arc<T>]>,
}

impl<T> CompiledCache<T> {
    pub(super) fn new(resource: &'static str, compile: fn(&Value) -> T) -> Self {
        let (cached, all) = (HashMap::new(), Vec::new().into());
        Self {
            resource,
            compile,
            current: Mutex::new(CompiledSnapshot { by_key: cached, all }),
        }
    }

    /// All objects currently in this server's store, ordered by name.
    pub(super) async fn load(&self, store: &dyn Store) -> Result<Arc<[Arc<T>]>, Error> {
        let Some(kind) = find(GROUP, "v1", self.resource) else {
            return Ok(Vec::new().into());
        };
        let query = ListQuery {
            prefix: &kind.prefix,
            start_after: None,
            limit: 0,
            at: ReadAt::Any,
        };
        let listed = store.list(query).await.map_err(store_error)?;
        let mut current = self.current.lock();
        let cached = |(key, revision): (&Arc<str>, Revision)| {
            current.by_key.get(key).is_some_and(|(cached, _)| *cached == revision)
        };
        let unchanged = listed.entries.len() == current.by_key.len()
            && listed.entries.iter().all(|entry| cached((&entry.key, entry.revision)));
        if unchanged {
            return Ok(current.all.clone());
        }
        let mut next = HashMap::new();
        let mut all = Vec::new();
        for entry in &listed.entries {
            let compiled = match current.by_key.get(&entry.key) {
                Some((revision, compiled)) if *revision == entry.revision => compiled.clone(),
                _ => Arc::new((self.compile)(&kind.stored_value(entry)?)),
            };
            next.insert(entry.key.clone(), (entry.revision, compiled.clone()));
            all.push(compiled);
        }
        *current = CompiledSnapshot {
            by_key: next,
            all: all.into(),
        };
        Ok(current.all.clone())
    }
}
