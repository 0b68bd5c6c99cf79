//! Watches individual objects of a kind, each for as long as it is in use, so that a node need not see all of them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use api::{Object, ObjectKey};
use client::{Cache, Client, Informer, ListParams};
use daemon::Shutdown;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::cluster::ChangeNotifier;

const INITIAL_SYNC_TIMEOUT: Duration = Duration::from_secs(1);
/// Per namespace, except the administrator's.
const MAX_WATCHES: usize = 2_000;
/// Each object that may not be read costs a log line, and a request every few seconds.
const MAX_MISSING: usize = 200;

pub(crate) fn limit_message() -> String {
    format!(
        "some Secrets or ConfigMaps are not read, because the namespace refers to more than {MAX_WATCHES}, or to {MAX_MISSING} that are missing or unreadable; remove unused references"
    )
}

pub(crate) struct ObjectWatches<K> {
    client: Client,
    notifier: ChangeNotifier,
    shutdown: Shutdown,
    namespaces: Mutex<HashMap<String, NamespaceWatches<K>>>,
}

struct NamespaceWatches<K> {
    watches: HashMap<ObjectKey, ObjectWatch<K>>,
    /// The watches that had no object when they were last counted, and those started since.
    missing: usize,
    /// Whether a limit was reached since the last pruning.
    has_refused: bool,
}

struct ObjectWatch<K> {
    cache: Cache<K>,
    ending: Shutdown,
    is_used: bool,
    /// Whether its initial sync was already awaited. That of a forbidden object never completes.
    was_awaited: bool,
}

impl<K: Object> NamespaceWatches<K> {
    fn is_full(&self) -> bool {
        self.missing >= MAX_MISSING || self.watches.len() >= MAX_WATCHES
    }

    fn has_unreadable(&self) -> bool {
        self.watches
            .values()
            .any(|watch| watch.was_awaited && !watch.cache.has_synced())
    }

    fn objects(&self) -> impl Iterator<Item = Arc<K>> {
        self.watches.iter().filter_map(|(key, watch)| watch.cache.get(key))
    }

    fn count_missing(&mut self) {
        self.missing = self.watches.len() - self.objects().count();
    }
}

impl<K: Object> ObjectWatches<K> {
    pub(crate) fn new(client: &Client, notifier: &ChangeNotifier, shutdown: &Shutdown) -> Self {
        Self {
            client: client.clone(),
            notifier: notifier.clone(),
            shutdown: shutdown.clone(),
            namespaces: Mutex::default(),
        }
    }

    /// The cached object. Starts watching it if necessary.
    pub(crate) fn get(&self, key: &ObjectKey) -> Option<Arc<K>> {
        self.watch(key)?.get(key)
    }

    /// Starts watching an object, and completes once it is known whether it exists.
    pub(crate) async fn synced(&self, key: &ObjectKey) {
        if let Some(cache) = self.watch(key) {
            cache.synced().await;
        }
    }

    fn watch(&self, key: &ObjectKey) -> Option<Cache<K>> {
        let mut namespaces = self.namespaces.lock();
        let namespace = namespaces
            .entry(key.namespace.clone())
            .or_insert_with(|| NamespaceWatches {
                watches: HashMap::new(),
                missing: 0,
                has_refused: false,
            });
        if let Some(watch) = namespace.watches.get_mut(key) {
            watch.is_used = true;
            return Some(watch.cache.clone());
        }
        if namespace.is_full() && key.namespace != hostnames::NAMESPACE {
            namespace.has_refused = true;
            return None;
        }
        let notifier = self.notifier.clone();
        let ending = self.shutdown.child();
        let params = ListParams::namespace(&key.namespace).fields(&format!("metadata.name={}", key.name));
        let cache = Informer::<K>::new(&self.client, &params)
            .best_effort()
            .on_event(move |_| notifier.rules_changed())
            .start(&ending);
        let watch = ObjectWatch {
            cache: cache.clone(),
            ending,
            is_used: true,
            was_awaited: false,
        };
        namespace.watches.insert(key.clone(), watch);
        namespace.missing += 1;
        Some(cache)
    }

    pub(crate) fn has_refused(&self, namespace: &str) -> bool {
        self.namespaces
            .lock()
            .get(namespace)
            .is_some_and(|namespace| namespace.has_refused && namespace.is_full())
    }

    /// Briefly waits for newly started watches to sync, and returns whether there were any.
    ///
    /// Every namespace's changes wait too, so a namespace that already has an unreadable object is not waited for.
    pub(crate) async fn await_new_watches(&self, deadline: Instant) -> bool {
        let mut new = Vec::new();
        for (name, namespace) in self.namespaces.lock().iter_mut() {
            let is_skipped = namespace.has_unreadable() && name != hostnames::NAMESPACE;
            for watch in namespace.watches.values_mut().filter(|watch| !watch.was_awaited) {
                watch.was_awaited = true;
                if !is_skipped {
                    new.push(watch.cache.clone());
                }
            }
        }
        let wait = async {
            for cache in &new {
                cache.synced().await;
            }
        };
        // A later sync triggers another reconcile.
        let _ = tokio::time::timeout_at(deadline.min(Instant::now() + INITIAL_SYNC_TIMEOUT), wait).await;
        self.namespaces
            .lock()
            .values_mut()
            .for_each(NamespaceWatches::count_missing);
        !new.is_empty()
    }

    /// The watched objects that exist.
    pub(crate) fn cached_objects(&self) -> Vec<Arc<K>> {
        self.namespaces
            .lock()
            .values()
            .flat_map(NamespaceWatches::objects)
            .collect()
    }

    /// Stops the watches that were not used since the last call.
    pub(crate) fn prune(&self) {
        self.namespaces.lock().retain(|_, namespace| {
            namespace.watches.retain(|_, watch| {
                if !watch.is_used {
                    watch.ending.request();
                }
                std::mem::take(&mut watch.is_used)
            });
            namespace.count_missing();
            if std::mem::take(&mut namespace.has_refused) && !namespace.is_full() {
                self.notifier.rules_changed();
            }
            !namespace.watches.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use api::core::v1::Secret;
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn namespace_with_an_unreadable_object_is_waited_for_once() {
        let server = client::InProcessServer::new(tower::service_fn(|_| std::future::pending()));
        let watches = ObjectWatches::<Secret>::new(
            &Client::in_process(server),
            &ChangeNotifier::default(),
            &Shutdown::new(),
        );
        let refer_to = |namespace: &str, name: &str| {
            watches.get(&ObjectKey::new(namespace, name));
            watches.await_new_watches(Instant::now() + INITIAL_SYNC_TIMEOUT)
        };
        assert!(refer_to("tenant", "a").await);
        for name in ["b", "c", "d"] {
            watches.prune();
            assert_eq!(refer_to("tenant", name).now_or_never(), Some(false));
        }
        assert!(refer_to("other", "a").await);
    }
}
