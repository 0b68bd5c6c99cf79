//! Webhook conversion for lists and watches: each entry is converted once per version, whoever reads it.
//!
//! Gets and writes always call the webhook, as upstream, so a write is never based on an old result.

use std::sync::Arc;

use api::Error;
use extensions::convert::SharedConversionWebhooks;
use store::{EntryView, StoreEntry};
use tokio::sync::Mutex;
use tokio_util::task::AbortOnDropHandle;

use super::ServedResource;
use super::batch::BatchLimit;
use super::custom::call_webhook;

const REVIEW_LIMIT: BatchLimit = BatchLimit {
    objects: 500,
    bytes: 1 << 20,
};

/// The conversions to one version. A change of the CRD replaces its kinds, and so discards them.
#[derive(Default)]
pub(super) struct SharedConversions {
    results: EntryView,
    /// Held during a review, so that other readers of the same entries wait for its result.
    review: Mutex<()>,
}

/// Converts those entries that are not yet available from [`converted`].
///
/// # Errors
/// 500 if the webhook fails. The results of earlier batches are kept.
pub(super) async fn convert_missing(
    webhooks: &SharedConversionWebhooks,
    kind: &Arc<ServedResource>,
    mut entries: Vec<Arc<StoreEntry>>,
) -> Result<(), Error> {
    entries.retain(|entry| is_missing(kind, entry));
    let mut rest = &entries[..];
    while !rest.is_empty() {
        let count = REVIEW_LIMIT.fitting(rest.iter().map(|entry| entry.value.len()));
        // A response is not polled while its client does not read, and must not hold the lock meanwhile.
        let task = daemon::spawn(review(webhooks.clone(), kind.clone(), rest[..count].to_vec()));
        AbortOnDropHandle::new(task).await.map_err(Error::internal)??;
        rest = &rest[count..];
    }
    Ok(())
}

/// The entry in the kind's version. It must have been passed to [`convert_missing`].
pub(super) fn converted(kind: &ServedResource, entry: &Arc<StoreEntry>) -> Arc<StoreEntry> {
    debug_assert!(!is_missing(kind, entry));
    kind.conversions.results.get(entry).unwrap_or_else(|| entry.clone())
}

fn is_missing(kind: &ServedResource, entry: &StoreEntry) -> bool {
    kind.custom().is_some_and(|custom| custom.needs_webhook(&entry.value))
        && kind.conversions.results.get(entry).is_none()
}

async fn review(
    webhooks: SharedConversionWebhooks,
    kind: Arc<ServedResource>,
    mut entries: Vec<Arc<StoreEntry>>,
) -> Result<(), Error> {
    let _guard = kind.conversions.review.lock().await;
    entries.retain(|entry| is_missing(&kind, entry));
    let Some(custom) = kind.custom().filter(|_| !entries.is_empty()) else {
        return Ok(());
    };
    let results = call_webhook(&webhooks, custom, &entries).await?;
    for (source, result) in entries.iter().zip(results) {
        kind.conversions.results.insert(source, result);
    }
    Ok(())
}
