//! An informer that starts on first use, so that a node whose pods do not need a resource never watches it, and works
//! with an API server that does not serve it.

use api::Object;
use client::{Cache, Client, Informer, ListParams};
use daemon::Shutdown;
use kubelet_base::cluster::ClusterApiError;
use std::sync::OnceLock;
use std::time::Duration;
use tokio::sync::watch;

const SYNC_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct LazyCache<K> {
    client: Client,
    shutdown: Shutdown,
    /// Signalled on every event.
    changes: watch::Sender<()>,
    cache: OnceLock<Cache<K>>,
}

impl<K: Object> LazyCache<K> {
    pub(crate) fn new(client: &Client, shutdown: &Shutdown, changes: &watch::Sender<()>) -> Self {
        Self {
            client: client.clone(),
            shutdown: shutdown.clone(),
            changes: changes.clone(),
            cache: OnceLock::new(),
        }
    }

    /// The synced cache. `params` must be the same in every call.
    pub(crate) async fn get(&self, params: &ListParams) -> Result<&Cache<K>, ClusterApiError> {
        let cache = self.cache.get_or_init(|| {
            let changes = self.changes.clone();
            let informer = Informer::<K>::new(&self.client, params).on_event(move |_| changes.send_replace(()));
            // A pod can ask for a kind that the API server does not serve.
            informer.best_effort().start(&self.shutdown)
        });
        match tokio::time::timeout(SYNC_TIMEOUT, cache.synced()).await {
            Ok(_) => Ok(cache),
            Err(_) => Err(ClusterApiError::Failed(format!(
                "cannot list {} objects: check that the API server is reachable and serves them",
                K::KIND
            ))),
        }
    }
}
