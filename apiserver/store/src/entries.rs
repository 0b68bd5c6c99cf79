//! The current entries in key order, with per-kind counts and total size.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::Arc;

use super::StoreEntry;
use super::history::entry_size;
use super::topic_index::TopicIndex;

#[derive(Debug, Default)]
pub(super) struct EntryMap {
    by_key: BTreeMap<Arc<str>, Arc<StoreEntry>>,
    /// Number of entries per kind prefix.
    counts: HashMap<Box<str>, usize>,
    bytes: usize,
    topics: Vec<TopicIndex>,
}

/// The prefix that the keys of a kind share: `<group>/<resource>/`.
fn kind_prefix(key: &str) -> &str {
    let second = key.bytes().enumerate().filter(|(_, byte)| *byte == b'/').nth(1);
    &key[..second.map_or(0, |(at, _)| at + 1)]
}

impl FromIterator<Arc<StoreEntry>> for EntryMap {
    fn from_iter<I: IntoIterator<Item = Arc<StoreEntry>>>(entries: I) -> Self {
        // Building the map from a sorted sequence makes it as compact as possible.
        let by_key: BTreeMap<_, _> = entries.into_iter().map(|entry| (entry.key.clone(), entry)).collect();
        let mut all = Self::default();
        by_key.values().for_each(|entry| all.add_to_totals(entry));
        Self { by_key, ..all }
    }
}

impl EntryMap {
    pub(super) fn get(&self, key: &str) -> Option<&Arc<StoreEntry>> {
        self.by_key.get(key)
    }

    pub(super) fn values(&self) -> impl ExactSizeIterator<Item = &Arc<StoreEntry>> {
        self.by_key.values()
    }

    /// Approximate total size.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Inserts an entry and returns the one it replaced.
    pub(super) fn insert(&mut self, entry: Arc<StoreEntry>) -> Option<Arc<StoreEntry>> {
        self.add_to_totals(&entry);
        let previous = self.by_key.insert(entry.key.clone(), entry.clone());
        for index in &mut self.topics {
            index.update(previous.as_ref(), Some(&entry));
        }
        self.subtract_from_totals(previous.as_deref());
        previous
    }

    pub(super) fn remove(&mut self, key: &str) -> Option<Arc<StoreEntry>> {
        let previous = self.by_key.remove(key);
        for index in &mut self.topics {
            index.update(previous.as_ref(), None);
        }
        self.subtract_from_totals(previous.as_deref());
        previous
    }

    fn add_to_totals(&mut self, entry: &StoreEntry) {
        self.bytes += entry_size(entry);
        let kind = kind_prefix(&entry.key);
        match self.counts.get_mut(kind) {
            Some(count) => *count += 1,
            None => drop(self.counts.insert(kind.into(), 1)),
        }
    }

    fn subtract_from_totals(&mut self, entry: Option<&StoreEntry>) {
        let Some(entry) = entry else { return };
        self.bytes -= entry_size(entry);
        if let Some(count) = self.counts.get_mut(kind_prefix(&entry.key)) {
            *count -= 1;
        }
    }

    /// The index of the kind that the prefix belongs to.
    pub(super) fn topic_index(&self, prefix: &str) -> Option<&TopicIndex> {
        self.topics.iter().find(|index| *index.kind == *kind_prefix(prefix))
    }

    pub(super) fn index_topics(&mut self, prefix: &str, of: fn(&[u8]) -> &str) {
        if self.topic_index(prefix).is_none() {
            let kind = kind_prefix(prefix);
            let mut index = TopicIndex::new(kind, of);
            self.range(kind, None)
                .for_each(|(_, entry)| index.update(None, Some(entry)));
            self.topics.push(index);
        }
    }

    /// Whether the prefix belongs to a kind without entries.
    pub(super) fn is_kind_empty(&self, prefix: &str) -> bool {
        self.count(kind_prefix(prefix)) == Some(0)
    }

    /// The number of entries under a prefix. Available only for the prefix of a whole kind.
    pub(super) fn count(&self, prefix: &str) -> Option<usize> {
        let is_kind = !prefix.is_empty() && kind_prefix(prefix) == prefix;
        is_kind.then(|| self.counts.get(prefix).copied().unwrap_or(0))
    }

    pub(super) fn range<'a>(
        &'a self,
        prefix: &'a str,
        start_after: Option<&'a str>,
    ) -> impl Iterator<Item = (&'a Arc<str>, &'a Arc<StoreEntry>)> {
        range(&self.by_key, prefix, start_after)
    }
}

/// The map's entries under `prefix` that come after `start_after`.
pub(super) fn range<'a, T>(
    map: &'a BTreeMap<Arc<str>, T>,
    prefix: &'a str,
    start_after: Option<&'a str>,
) -> impl Iterator<Item = (&'a Arc<str>, &'a T)> {
    let from = match start_after {
        Some(after) if after >= prefix => Bound::Excluded(after),
        _ => Bound::Included(prefix),
    };
    map.range::<str, _>((from, Bound::Unbounded))
        .take_while(move |(key, _)| key.starts_with(prefix))
}
