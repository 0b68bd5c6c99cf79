//! Keeps a consumer in sync with part of the store: an initial list, then each change, and a relist whenever changes
//! were missed.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::select_all;

use super::{ListQuery, ListResult, ReadAt, Revision, Store, StoreError, StoreEvent, StoreWatcher};

const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Receives lists and changes from a [`StoreReflector`].
#[async_trait]
pub trait StoreConsumer: Send {
    /// What is being watched, for log messages.
    fn subject(&self) -> &'static str;

    /// Replaces all state with one list per prefix.
    async fn replace(&mut self, lists: Vec<ListResult>);

    /// Applies changes, in order within each prefix. The last list may already include some of them.
    async fn apply(&mut self, events: Vec<Arc<StoreEvent>>);
}

pub struct StoreReflector<F> {
    store: Arc<dyn Store>,
    prefixes: Vec<&'static str>,
    follower: F,
    /// The revision to watch from; `None` until the initial list.
    after: Option<Revision>,
}

impl<F: StoreConsumer> StoreReflector<F> {
    pub fn new(store: Arc<dyn Store>, prefixes: &[&'static str], follower: F) -> Self {
        Self {
            store,
            prefixes: prefixes.to_vec(),
            follower,
            after: None,
        }
    }

    /// Performs the initial list, for callers that cannot start without it.
    ///
    /// # Errors
    /// If the list fails.
    pub async fn with_initial_list(mut self) -> Result<Self, StoreError> {
        self.after = Some(self.relist().await?);
        Ok(self)
    }

    /// Lists and watches forever.
    pub async fn run(mut self) {
        let mut fails = false;
        loop {
            let after = match self.after.take() {
                Some(after) => after,
                None => match self.relist().await {
                    Ok(after) => after,
                    Err(error) => {
                        if !std::mem::replace(&mut fails, true) {
                            let subject = self.follower.subject();
                            tracing::warn!(%error, "cannot list {subject}; retrying every {RETRY_INTERVAL:?}");
                        }
                        tokio::time::sleep(RETRY_INTERVAL).await;
                        continue;
                    }
                },
            };
            if std::mem::take(&mut fails) {
                tracing::info!("listing {} works again", self.follower.subject());
            }
            match self.watch(after).await {
                // The store is stopping. Lists and watches may all return immediately, so yield to let this task be
                // cancelled.
                Ok(()) => tokio::time::sleep(RETRY_INTERVAL).await,
                Err(error) => tracing::debug!(%error, "relisting {}", self.follower.subject()),
            }
        }
    }

    async fn relist(&mut self) -> Result<Revision, StoreError> {
        let mut lists = Vec::with_capacity(self.prefixes.len());
        for prefix in &self.prefixes {
            let query = ListQuery {
                prefix,
                start_after: None,
                limit: 0,
                at: ReadAt::Any,
            };
            lists.push(self.store.list(query).await?);
        }
        let oldest = lists.iter().map(|list| list.revision).min();
        self.follower.replace(lists).await;
        Ok(oldest.unwrap_or_default())
    }

    /// Runs until one of the watchers ends.
    async fn watch(&mut self, after: Revision) -> Result<(), StoreError> {
        let watchers = self.prefixes.iter().map(|prefix| self.store.watch(prefix, after));
        let mut watchers = watchers.collect::<Result<Vec<StoreWatcher>, _>>()?;
        loop {
            let next = watchers.iter_mut().map(|watcher| Box::pin(watcher.next()));
            match select_all(next).await.0 {
                Some(events) => self.follower.apply(events?).await,
                None => return Ok(()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;
    use crate::{MemoryStore, Txn};

    /// Forwards what it receives and blocks until the test reads it.
    struct RecordingConsumer(mpsc::Sender<String>);

    #[async_trait]
    impl StoreConsumer for RecordingConsumer {
        fn subject(&self) -> &'static str {
            "tests"
        }

        async fn replace(&mut self, lists: Vec<ListResult>) {
            let counts: Vec<usize> = lists.iter().map(|list| list.entries.len()).collect();
            self.0.send(format!("all {counts:?}")).await.unwrap();
        }

        async fn apply(&mut self, events: Vec<Arc<StoreEvent>>) {
            for event in events {
                self.0.send(event.change.key().to_string()).await.unwrap();
            }
        }
    }

    #[tokio::test]
    async fn lists_first_and_relists_after_missed_changes() {
        let store: Arc<dyn Store> = Arc::new(MemoryStore::new(|value, _| value.to_vec()));
        let write = async |key: &str| drop(store.transact(Txn::create(key.to_owned(), "x".into())).await.unwrap());
        write("a/1").await;
        write("b/1").await;
        let (sender, mut receiver) = mpsc::channel(1);
        let following = StoreReflector::new(store.clone(), &["a/", "b/"], RecordingConsumer(sender))
            .with_initial_list()
            .await
            .unwrap();
        assert_eq!(receiver.recv().await.unwrap(), "all [1, 1]");
        let task = tokio::spawn(following.run());
        for key in ["a/2", "b/2", "c/1", "a/3"] {
            write(key).await;
            if !key.starts_with('c') {
                assert_eq!(receiver.recv().await.unwrap(), key);
            }
        }
        // The consumer is blocked while more changes happen than a watcher can buffer.
        for number in 0..10_000 {
            write(&format!("a/many/{number}")).await;
        }
        let all = loop {
            let message = receiver.recv().await.unwrap();
            if message.starts_with("all") {
                break message;
            }
        };
        assert_eq!(all, "all [10003, 2]");
        task.abort();
    }
}
