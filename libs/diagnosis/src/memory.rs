//! Limits the memory of what a diagnosis keeps while it reads.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::marker::PhantomData;

use serde_json::Value;

/// A B-tree node, which has room for 11 entries and is at least half full.
const MAP_NODE_BYTES: usize = 640;
const ENTRIES_PER_MAP_NODE: usize = 6;
const ALLOCATION_BYTES: usize = 16;

/// A list whose items stay in the [`MemoryBudget`] until it is taken, so that giving up a namespace really frees them.
pub(crate) struct KeptList<T> {
    id: usize,
    item: PhantomData<fn() -> T>,
}

/// One namespace's items of a [`KeptList`].
#[derive(Default)]
struct ListPart {
    bytes: usize,
    items: Vec<Box<dyn Any + Send>>,
}

/// What one namespace holds.
#[derive(Default)]
struct Share {
    bytes: usize,
    /// By the list's ID. The rest of `bytes` is with the callers, and cannot be freed.
    parts: HashMap<usize, ListPart>,
}

impl Share {
    fn freeable_bytes(&self) -> usize {
        self.parts.values().map(|part| part.bytes).sum()
    }
}

/// A namespace may hold at most as much as it leaves free. When one needs more, the largest is given up, so that large
/// namespaces cannot crowd out small ones.
pub(crate) struct MemoryBudget {
    free: usize,
    /// By namespace.
    shares: BTreeMap<String, Share>,
    /// The namespaces of which some objects were not kept.
    incomplete: BTreeSet<String>,
    list_count: usize,
}

impl MemoryBudget {
    pub fn new(bytes: usize) -> Self {
        Self {
            free: bytes,
            shares: BTreeMap::new(),
            incomplete: BTreeSet::new(),
            list_count: 0,
        }
    }

    /// Returns whether the object may be kept. Without a namespace, it may take all that is free.
    pub fn charge(&mut self, namespace: &str, bytes: usize) -> bool {
        if self.incomplete.contains(namespace) {
            return false;
        }
        let wanted = self.shares.get(namespace).map_or(0, |share| share.bytes) + bytes;
        let must_stay_free = if namespace.is_empty() { 0 } else { wanted };
        while self.free < bytes + must_stay_free {
            let Some(larger) = self.largest_above(wanted) else {
                if !namespace.is_empty() {
                    self.give_up(namespace);
                }
                return false;
            };
            self.give_up(&larger);
        }
        self.shares.entry(namespace.to_owned()).or_default().bytes = wanted;
        self.free -= bytes;
        true
    }

    /// The namespace that would free the most, if that is more than `bytes`.
    fn largest_above(&self, bytes: usize) -> Option<String> {
        let candidates = self.shares.iter();
        let candidates = candidates.filter(|(namespace, share)| !namespace.is_empty() && share.bytes > bytes);
        let (namespace, share) = candidates.max_by_key(|(_, share)| share.freeable_bytes())?;
        (share.freeable_bytes() > bytes).then(|| namespace.clone())
    }

    pub fn give_up(&mut self, namespace: &str) {
        self.incomplete.insert(namespace.to_owned());
        if let Some(share) = self.shares.remove(namespace) {
            self.free += share.freeable_bytes();
        }
    }

    pub fn new_list<T>(&mut self) -> KeptList<T> {
        self.list_count += 1;
        KeptList {
            id: self.list_count,
            item: PhantomData,
        }
    }

    /// Returns whether the item was kept, as [`Self::charge`] does.
    pub fn push<T: Any + Send>(&mut self, list: &KeptList<T>, namespace: &str, bytes: usize, item: T) -> bool {
        if !self.charge(namespace, bytes) {
            return false;
        }
        let share = self.shares.entry(namespace.to_owned()).or_default();
        let part = share.parts.entry(list.id).or_default();
        part.bytes += bytes;
        part.items.push(Box::new(item));
        true
    }

    pub fn has_items<T>(&self, list: &KeptList<T>) -> bool {
        self.shares.values().any(|share| share.parts.contains_key(&list.id))
    }

    /// Removes the items, ordered by namespace. They stay charged.
    pub fn take<T: Any>(&mut self, list: &KeptList<T>) -> Vec<T> {
        let shares = self.shares.values_mut();
        let parts = shares.filter_map(|share| share.parts.remove(&list.id));
        let items = parts.flat_map(|part| part.items);
        items.filter_map(|item| Some(*item.downcast().ok()?)).collect()
    }

    pub fn incomplete(&self) -> Vec<String> {
        self.incomplete.iter().cloned().collect()
    }
}

pub(crate) fn text_bytes(text: &str) -> usize {
    ALLOCATION_BYTES + text.len()
}

pub(crate) fn map_bytes(entries: usize) -> usize {
    entries.div_ceil(ENTRIES_PER_MAP_NODE) * MAP_NODE_BYTES
}

/// Without what the items own.
pub(crate) fn list_bytes<T>(items: &Vec<T>) -> usize {
    items.capacity() * size_of::<T>()
}

/// An estimate of what a value owns on the heap.
pub(crate) fn value_bytes(value: &Value) -> usize {
    match value {
        Value::String(text) => text_bytes(text),
        Value::Array(items) => list_bytes(items) + items.iter().map(value_bytes).sum::<usize>(),
        Value::Object(fields) => {
            let contents = fields.iter().map(|(key, value)| text_bytes(key) + value_bytes(value));
            map_bytes(fields.len()) + contents.sum::<usize>()
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespace_holds_at_most_what_it_leaves_free() {
        let mut budget = MemoryBudget::new(100);
        for (namespace, bytes, expected) in [
            ("a", 50, true),
            ("a", 1, false),
            ("a", 0, false),
            ("b", 26, false),
            ("c", 25, true),
            ("", 26, false),
            ("", 25, true),
        ] {
            assert_eq!(budget.charge(namespace, bytes), expected, "{namespace} {bytes}");
        }
        assert_eq!(budget.incomplete(), ["a", "b"]);
    }

    #[test]
    fn only_items_that_were_dropped_are_refunded() {
        let mut budget = MemoryBudget::new(100);
        let item = std::sync::Arc::new(());
        let taken = budget.new_list();
        let kept = budget.new_list();
        assert!(budget.push(&taken, "a", 10, item.clone()) && budget.push(&kept, "a", 30, item.clone()));
        let in_use = budget.take(&taken);
        budget.give_up("a");
        assert_eq!(std::sync::Arc::strong_count(&item), 1 + in_use.len());
        assert_eq!((in_use.len(), budget.free), (1, 90));
    }
}
