//! Caches decoded objects that many writes read, such as namespaces and service accounts, per revision.

use std::collections::HashMap;
use std::sync::Arc;

use api::Error;
use parking_lot::Mutex;
use serde_json::Value;
use store::{Revision, StoreEntry};
use types::objects::decode;

/// Limit on the total stored size; decoded objects take about ten times as much.
const MAX_TOTAL_SIZE: usize = 1 << 20;
const MAX_OBJECT_SIZE: usize = 16 << 10;
/// Resources that change too often to be worth caching.
const UNCACHED_RESOURCES: [&str; 2] = ["pods", "nodes"];

#[derive(Default)]
pub struct DecodedObjectCache(Mutex<CachedObjects>);

#[derive(Default)]
struct CachedObjects {
    objects: HashMap<Arc<str>, (Revision, Arc<Value>)>,
    /// Stored size of everything inserted since the last clear.
    size: usize,
}

impl DecodedObjectCache {
    /// Decodes the object in a store entry of the resource.
    pub(super) fn read(&self, group: &str, resource: &str, entry: &StoreEntry) -> Result<Arc<Value>, Error> {
        if let Some((revision, object)) = self.0.lock().objects.get(&entry.key)
            && *revision == entry.revision
        {
            return Ok(object.clone());
        }
        let object = Arc::new(decode(group, resource, &entry.value)?);
        let size = entry.value.len();
        if size <= MAX_OBJECT_SIZE && !UNCACHED_RESOURCES.contains(&resource) {
            let mut kept = self.0.lock();
            if kept.size + size > MAX_TOTAL_SIZE {
                *kept = CachedObjects::default();
            }
            kept.size += size;
            let cached = (entry.revision, object.clone());
            kept.objects.insert(entry.key.clone(), cached);
        }
        Ok(object)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn entry(name: &str, revision: Revision, mode: &str) -> StoreEntry {
        let object = json!({"metadata": {"name": name}, "data": {"mode": mode}});
        let value = types::objects::encode("", "configmaps", &object).expect("a ConfigMap");
        StoreEntry::new(format!("core/configmaps/a/{name}").into(), 1, revision, value, None)
    }

    #[test]
    fn an_object_is_decoded_once_for_each_revision() {
        let decoded = DecodedObjectCache::default();
        let read = |entry: &StoreEntry| decoded.read("", "configmaps", entry).expect("a ConfigMap");
        let first = read(&entry("x", 1, "old"));
        assert!(Arc::ptr_eq(&first, &read(&entry("x", 1, "old"))));
        assert_eq!(read(&entry("x", 2, "new"))["data"]["mode"], "new");
        assert_eq!(read(&entry("x", 1, "old"))["data"]["mode"], "old");
    }

    #[test]
    fn cache_size_is_bounded() {
        let decoded = DecodedObjectCache::default();
        let long = "x".repeat(MAX_OBJECT_SIZE / 2);
        for number in 0..1_000 {
            let name = format!("x-{number}");
            decoded
                .read("", "configmaps", &entry(&name, 1, &long))
                .expect("a ConfigMap");
            let kept = decoded.0.lock();
            assert!(kept.objects.len() * long.len() <= MAX_TOTAL_SIZE && kept.size <= MAX_TOTAL_SIZE);
        }
        decoded
            .read("", "configmaps", &entry("large", 1, &long.repeat(3)))
            .expect("a ConfigMap");
        assert!(!decoded.0.lock().objects.contains_key("core/configmaps/a/large"));
    }
}
