//! The entries of one kind by [topic](crate::WatchTopic). Without it, each of thousands of reconnecting kubelets would
//! scan all pods.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use super::StoreEntry;

type Entries = BTreeMap<Arc<str>, Arc<StoreEntry>>;

#[derive(Debug)]
pub(super) struct TopicIndex {
    /// The key prefix of the kind.
    pub(super) kind: Box<str>,
    topic_of: fn(&[u8]) -> &str,
    topics: HashMap<Box<str>, Entries>,
}

impl TopicIndex {
    pub(super) fn new(kind: &str, of: fn(&[u8]) -> &str) -> Self {
        Self {
            kind: kind.into(),
            topic_of: of,
            topics: HashMap::new(),
        }
    }

    /// Records a change of one key, which may be of any kind.
    pub(super) fn update(&mut self, previous: Option<&Arc<StoreEntry>>, current: Option<&Arc<StoreEntry>>) {
        let is_indexed = |entry: &&Arc<StoreEntry>| entry.key.starts_with(&*self.kind);
        if let Some(entry) = previous.filter(is_indexed)
            && let topic = (self.topic_of)(&entry.value)
            && let Some(entries) = self.topics.get_mut(topic)
        {
            entries.remove(&entry.key);
            if entries.is_empty() {
                self.topics.remove(topic);
            }
        }
        if let Some(entry) = current.filter(is_indexed) {
            let entries = self.topics.entry((self.topic_of)(&entry.value).into()).or_default();
            entries.insert(entry.key.clone(), entry.clone());
        }
    }

    pub(super) fn entries(&self, topic: &str) -> &Entries {
        static NONE: Entries = BTreeMap::new();
        self.topics.get(topic).unwrap_or(&NONE)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use crate::{HistoryWindow, ListQuery, ListResult, ReadAt, StoreStateMachine, Txn, TxnOp, WatchTopic};

    fn topic(name: &str) -> WatchTopic<'_> {
        WatchTopic {
            topic_of: |value| std::str::from_utf8(value).unwrap(),
            name,
        }
    }

    /// The topic `-` deletes the key.
    fn write(machine: &StoreStateMachine, key: &str, topic: &'static str) {
        let op = match topic {
            "-" => TxnOp::Delete { key: key.into() },
            _ => TxnOp::Put {
                key: key.into(),
                value: topic.into(),
                expires_at: None,
            },
        };
        machine.apply(
            [Txn {
                conditions: Vec::new(),
                ops: vec![op],
            }],
            |_| {},
        );
    }

    fn machine() -> Arc<StoreStateMachine> {
        StoreStateMachine::new(HistoryWindow::default(), |value, _| value.to_vec())
    }

    #[tokio::test]
    async fn a_topic_list_equals_the_filtered_list_at_every_revision() {
        let machine = machine();
        let keys = [
            "core/pods/a/1",
            "core/pods/a/2",
            "core/pods/b/1",
            "core/podtemplates/a/1",
        ];
        let topics = ["x", "y", "-", "x", "", "x", "-"];
        let revisions = |list: ListResult| Vec::from_iter(list.entries.iter().map(|entry| entry.revision));
        for step in 0..40 {
            write(&machine, keys[step % keys.len()], topics[step % topics.len()]);
            for revision in 0..=machine.revision() {
                for (prefix, start_after, name) in [
                    ("core/pods/a/", None, "x"),
                    ("core/pods/", None, ""),
                    ("core/pods/", Some(keys[0]), "y"),
                ] {
                    let query = ListQuery {
                        prefix,
                        start_after,
                        limit: 0,
                        at: ReadAt::Exact(revision),
                    };
                    let mut expected = machine.list(query).await.unwrap();
                    expected.entries.retain(|entry| entry.value == name);
                    let found = machine.list_topic(query, topic(name)).await.unwrap();
                    assert_eq!(revisions(found), revisions(expected), "{step}: {query:?}");
                }
            }
        }
    }

    #[test]
    fn a_resumed_watch_gets_only_its_topic_and_delivered_events_are_freed() {
        let machine = machine();
        for name in ["", "x", "y", "-"] {
            write(&machine, "core/pods/a/1", name);
        }
        let mut watcher = machine.watch("core/pods/", Some(topic("x")), 0).unwrap();
        let missed = watcher.try_next().unwrap().unwrap();
        assert_eq!(Vec::from_iter(missed.iter().map(|event| event.revision)), [2, 3]);
        write(&machine, "core/pods/a/1", "x");
        assert_eq!(Arc::strong_count(&watcher.try_next().unwrap().unwrap()[0]), 1);
    }
}
