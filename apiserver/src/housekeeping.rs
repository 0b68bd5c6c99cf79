//! Periodic work on the store and its metrics.
//!
//! History is compacted after a limited time even if there is space for more. Watchers gain nothing from more, and
//! clients should see the same 410 responses as with upstream.

use std::sync::Arc;
use std::time::Duration;

use daemon::Shutdown;
use endpoints::http;
use store::Store;

const OBJECT_COUNT_INTERVAL: Duration = Duration::from_secs(60);

/// On every interval, compacts the store to the revision of the previous interval.
pub(crate) async fn compact(store: Arc<dyn Store>, interval: Duration) {
    loop {
        let seen = store.revision();
        tokio::time::sleep(interval).await;
        store.compact(seen);
    }
}

/// Removes the metrics of deleted CRDs until shutdown.
pub(crate) async fn forget_removed_kinds(state: Arc<http::ServerState>, shutdown: Shutdown) {
    let mut kinds = state.registry.catalog().subscribe();
    let cleanup = async {
        while kinds.changed().await.is_ok() {
            // Lets requests for a removed kind finish, and handles a burst of changes at once.
            tokio::time::sleep(Duration::from_secs(1)).await;
            state.metrics.forget_removed_kinds(&state.registry);
        }
    };
    shutdown.run_until(cleanup).await;
}

/// Updates `apiserver_storage_objects` until shutdown.
pub(crate) async fn count_objects(state: Arc<http::ServerState>, shutdown: Shutdown) {
    let mut ticks = tokio::time::interval(OBJECT_COUNT_INTERVAL);
    while shutdown.run_until(ticks.tick()).await.is_some() {
        let store = state.registry.store();
        state
            .metrics
            .revision
            .set(i64::try_from(store.revision()).unwrap_or(i64::MAX));
        for kind in state
            .registry
            .kinds()
            .iter()
            .filter(|kind| kind.is_storage_version() && !kind.is_review())
        {
            let query = store::ListQuery {
                prefix: &kind.prefix,
                start_after: None,
                limit: 1,
                at: store::ReadAt::Any,
            };
            if let Ok(list) = store.list(query).await {
                let count = list.entries.len() + list.remaining;
                let name = kind.group_resource().to_string();
                state
                    .metrics
                    .objects
                    .with_label_values(&[&name])
                    .set(i64::try_from(count).unwrap_or(i64::MAX));
            }
        }
    }
}
