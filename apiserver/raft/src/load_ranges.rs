//! Divides the tables of the state database into key ranges that are loaded in parallel.

use std::sync::Arc;

use bytes::Bytes;
use store::StoreEntry;

use super::state_file::KEY_COST_BYTES;

/// sled reads each of its pages in many small pieces, so a table is loaded by up to this many threads.
const MAX_LOAD_RANGES: usize = 8;
/// A smaller range is not worth a thread.
const MIN_LOAD_RANGE_BYTES: usize = 4 << 20;

/// The keys that divide `entries`, which are in key order, into ranges that take about equally long to load.
pub(super) fn split_keys(entries: &[Arc<StoreEntry>]) -> Vec<Bytes> {
    let cost = |entry: &Arc<StoreEntry>| entry.value.len() + KEY_COST_BYTES;
    let total: usize = entries.iter().map(cost).sum();
    let range_limit = total.div_ceil(MAX_LOAD_RANGES).max(MIN_LOAD_RANGE_BYTES);
    let mut keys = Vec::new();
    let mut range_cost = 0;
    for entry in entries {
        if range_cost >= range_limit {
            keys.push(Bytes::copy_from_slice(entry.key.as_bytes()));
            range_cost = 0;
        }
        range_cost += cost(entry);
    }
    keys
}

/// The keys that divide a history of `count` records, whose keys count from zero.
pub(super) fn history_split_keys(count: u64) -> Vec<Bytes> {
    let range_length = (count as usize)
        .div_ceil(MAX_LOAD_RANGES)
        .max(MIN_LOAD_RANGE_BYTES / KEY_COST_BYTES);
    let starts = (0..count).step_by(range_length).skip(1);
    starts
        .map(|number| Bytes::copy_from_slice(&number.to_be_bytes()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_states_are_split_by_cost() {
        let value = Bytes::from(vec![0; 1 << 20]);
        for (count, size, expected) in [
            (0, 0, ""),
            (2048, 0, ""),
            (5000, 0, "2048 4096"),
            (9, 1 << 20, "4 8"),
            (80, 1 << 20, "10 20 30 40 50 60 70"),
        ] {
            let entry = |number: usize| StoreEntry::new(number.to_string().into(), 1, 1, value.slice(..size), None);
            let entries = Vec::from_iter((0..count).map(entry).map(Arc::new));
            assert_eq!(split_keys(&entries), Vec::from_iter(expected.split_whitespace()));
        }
    }

    #[test]
    fn long_history_is_split_by_count() {
        assert!(history_split_keys(2048).is_empty());
        assert_eq!(history_split_keys(2049), [&2048u64.to_be_bytes()[..]]);
        assert_eq!(history_split_keys(1_000_001).len(), MAX_LOAD_RANGES - 1);
    }
}
