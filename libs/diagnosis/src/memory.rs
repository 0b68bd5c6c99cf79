//! Limits the memory of what a diagnosis keeps while it reads.

use std::collections::{BTreeSet, HashMap};

use serde_json::Value;

/// A B-tree node, which has room for 11 entries and is at least half full.
const MAP_NODE_BYTES: usize = 640;
const ENTRIES_PER_MAP_NODE: usize = 6;
const ALLOCATION_BYTES: usize = 16;

/// A namespace may hold at most as much as it leaves free, so that several large ones still leave room for the rest.
pub(crate) struct MemoryBudget {
    free: usize,
    held: HashMap<String, usize>,
    /// The namespaces of which some objects were not kept.
    incomplete: BTreeSet<String>,
}

impl MemoryBudget {
    pub fn new(bytes: usize) -> Self {
        Self {
            free: bytes,
            held: HashMap::new(),
            incomplete: BTreeSet::new(),
        }
    }

    /// Returns whether the object may be kept. Without a namespace, it may take all that is free.
    pub fn charge(&mut self, namespace: &str, bytes: usize) -> bool {
        let left = self.free.checked_sub(bytes);
        if namespace.is_empty() {
            self.free = left.unwrap_or(self.free);
            return left.is_some();
        }
        if self.incomplete.contains(namespace) {
            return false;
        }
        let held = self.held.entry(namespace.to_owned()).or_default();
        let Some(left) = left.filter(|left| *held + bytes <= *left) else {
            self.give_up(namespace);
            return false;
        };
        *held += bytes;
        self.free = left;
        true
    }

    pub fn give_up(&mut self, namespace: &str) {
        self.incomplete.insert(namespace.to_owned());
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
}
