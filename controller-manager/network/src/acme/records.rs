//! The contents of the ConfigMap that records order attempts.

use std::collections::BTreeMap;

use api::ObjectKey;
use jiff::Timestamp;
use serde_json::json;

use super::plan::{OrderAttempts, OrderScope, digest};

/// A ConfigMap holds 1 MiB. The rest is for the writes of concurrent workers.
const MAX_BYTES: usize = 900 << 10;
const MAX_KEY_LENGTH: usize = 253;

/// Unique, because namespace names contain no dots and Secret names no underscores.
pub(crate) fn key(secret: &ObjectKey, scope: OrderScope) -> String {
    let suffix = match scope {
        OrderScope::AllHosts => "",
        OrderScope::CertifiedHosts => "_certified",
    };
    let key = format!("{}.{}{suffix}", secret.namespace, secret.name);
    if key.len() <= MAX_KEY_LENGTH {
        key
    } else {
        format!("{}._{}", secret.namespace, digest(&key))
    }
}

#[derive(Default)]
struct NamespaceRecords<'a> {
    bytes: usize,
    /// The size of each record, by the end of its backoff and its key.
    evictable: BTreeMap<(Timestamp, &'a str), usize>,
}

/// The merge patch that stores a record and removes expired ones. No order can start without its record, so the
/// namespace that uses the most space makes room. That only shortens its backoff, and its quota still applies.
pub(crate) fn patch(
    records: &BTreeMap<String, String>,
    new_key: &str,
    attempts: &OrderAttempts,
    now: Timestamp,
) -> BTreeMap<String, Option<String>> {
    let new_text = json!(attempts).to_string();
    let mut total = new_key.len() + new_text.len();
    let mut patch = BTreeMap::from([(new_key.to_owned(), Some(new_text))]);
    let mut namespaces: BTreeMap<_, NamespaceRecords<'_>> = BTreeMap::new();
    for (key, text) in records.iter().filter(|(key, _)| *key != new_key) {
        let record = serde_json::from_str::<OrderAttempts>(text).ok();
        let Some(record) = record.filter(|record| !record.is_expired(now)) else {
            patch.insert(key.clone(), None);
            continue;
        };
        let bytes = key.len() + text.len();
        total += bytes;
        let namespace = namespaces.entry(key.split('.').next()).or_default();
        namespace.bytes += bytes;
        namespace.evictable.insert((record.next, key), bytes);
    }
    while total > MAX_BYTES
        && let Some(largest) = namespaces.values_mut().max_by_key(|namespace| namespace.bytes)
        && let Some(((_, key), bytes)) = largest.evictable.pop_first()
    {
        largest.bytes -= bytes;
        total -= bytes;
        patch.insert(key.to_owned(), None);
    }
    patch
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn largest_namespaces_make_room_for_a_new_record() {
        let now = Timestamp::UNIX_EPOCH;
        let mut attempts = OrderAttempts::with_attempt(None, "request", now);
        attempts.why = "x".repeat(600);
        let keys = (0..1500).map(|number| format!("large{}.{number}", number % 4));
        let mut records: BTreeMap<_, _> = keys
            .chain(["a.old".to_owned()])
            .map(|key| (key, json!(attempts).to_string()))
            .collect();
        for (key, text) in patch(&records, "a.new", &attempts, now) {
            match text {
                Some(text) => records.insert(key, text),
                None => records.remove(&key),
            };
        }
        let bytes: usize = records.iter().map(|(key, text)| key.len() + text.len()).sum();
        assert!((MAX_BYTES - 1000..=MAX_BYTES).contains(&bytes), "{bytes}");
        assert!(records.contains_key("a.old") && records.contains_key("a.new"));

        let later = now + jiff::SignedDuration::from_hours(49);
        assert_eq!(patch(&records, "a.new", &attempts, later)["a.old"], None);
    }
}
