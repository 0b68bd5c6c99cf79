//! Watch: the initial state as events, then every change, filtered by the selectors.
//!
//! An object that starts matching a selector is ADDED; one that stops matching is DELETED. Unmodified events share one
//! encoded frame among all watchers; encoding is left to the front ends.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;

use api::{Error, FieldError};
use bytes::Bytes;
use extensions::convert::SharedConversionWebhooks;
use store::{EntryChange, Revision, StoreEntry, StoreError, StoreEvent, StoreWatcher};
use tokio_util::sync::CancellationToken;
use types::errors::store_error;
use types::options::{ListOptions, WatchOptions};

use super::batch::BatchLimit;
use super::read::{check_option_errors, parse_revision};
use super::select::SelectionPredicate;
use super::{AuthorizedRequest, Registry, ServedResource, conversion_cache, redaction, shared_conversion};

/// What happened to an object, from the watcher's point of view.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum WatchEventType {
    Added,
    Modified,
    Deleted,
}

impl WatchEventType {
    /// As in `WatchEvent.type`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Added => "ADDED",
            Self::Modified => "MODIFIED",
            Self::Deleted => "DELETED",
        }
    }
}

#[derive(Debug, Clone)]
pub enum WatcherEvent {
    /// An unmodified store event, whose encoded frames are shared.
    Shared(Arc<StoreEvent>),
    /// An event specific to this watcher.
    Own {
        kind: WatchEventType,
        entry: Arc<StoreEntry>,
        /// Overrides the object's revision, for an object that was deleted or stopped matching.
        revision: Option<Revision>,
    },
    /// All events up to this revision have been delivered.
    Bookmark {
        revision: Revision,
        /// Marks the end of the initial events.
        initial: bool,
    },
}

impl WatcherEvent {
    /// The event's type, object and revision override; `None` for a bookmark.
    pub fn parts(&self) -> Option<(WatchEventType, &Arc<StoreEntry>, Option<Revision>)> {
        match self {
            Self::Shared(event) => Some(match &event.change {
                EntryChange::Put { entry, previous: None } => (WatchEventType::Added, entry, None),
                EntryChange::Put {
                    entry,
                    previous: Some(_),
                } => (WatchEventType::Modified, entry, None),
                EntryChange::Delete { previous } => (WatchEventType::Deleted, previous, Some(event.revision)),
            }),
            Self::Own { kind, entry, revision } => Some((*kind, entry, *revision)),
            Self::Bookmark { .. } => None,
        }
    }
}

/// The entry with the event's revision override applied, if there is one.
pub fn entry_at_revision(entry: &Arc<StoreEntry>, revision: Option<Revision>) -> Arc<StoreEntry> {
    match revision {
        None => entry.clone(),
        Some(revision) => {
            let value = Bytes::from(api::codec::set_resource_version(&entry.value, revision));
            Arc::new(StoreEntry::new(
                entry.key.clone(),
                entry.create_revision,
                revision,
                value,
                None,
            ))
        }
    }
}

/// The consumer encodes each batch into one buffer, which it holds until the client has read it.
const BATCH_LIMIT: BatchLimit = BatchLimit {
    objects: 256,
    bytes: 256 << 10,
};

type BatchConversion = Pin<Box<dyn Future<Output = Result<(), Error>> + Send>>;

pub struct ResourceWatch {
    pub kind: Arc<ServedResource>,
    /// Events still to be delivered. They point to the store's entries and hold no copies. A webhook can change what
    /// the selectors see, so its kinds are filtered after conversion, and all others before they are queued.
    pending: VecDeque<WatcherEvent>,
    watcher: StoreWatcher,
    /// The conversion of the first pending batch. Kept here so that cancelling `next` does not restart it.
    conversion: Option<BatchConversion>,
    filter: SelectionPredicate,
    bookmarks: bool,
    /// The revision that the watch started after.
    from: Revision,
    /// Set for kinds that are converted by a webhook.
    webhooks: Option<SharedConversionWebhooks>,
    /// Cancelled when the kind's CRD changes.
    retired: CancellationToken,
    /// Whether the caller gets redacted pods.
    is_redacted: bool,
}

impl ResourceWatch {
    /// The next non-empty batch of events; `None` once the store stops or the CRD changes. Cancel-safe.
    ///
    /// # Errors
    /// 410 if the watcher was too slow. An error ends the watch.
    pub async fn next(&mut self) -> Option<Result<Vec<WatcherEvent>, Error>> {
        loop {
            while !self.pending.is_empty() {
                let batch = self.take_batch().await;
                if !batch.as_ref().is_ok_and(Vec::is_empty) {
                    return Some(batch);
                }
            }
            let events = tokio::select! {
                // Deliver events from before the CRD change first.
                biased;
                events = self.watcher.next() => events?,
                () = self.retired.cancelled() => return None,
            };
            match events {
                Ok(events) => {
                    self.pending = events
                        .into_iter()
                        .filter_map(|event| self.filter_event(event))
                        .collect()
                }
                Err(error) => return Some(Err(watch_error(error, self.from))),
            }
        }
    }

    /// Removes the first batch from `pending`, in the form that the client gets. Cancel-safe.
    async fn take_batch(&mut self) -> Result<Vec<WatcherEvent>, Error> {
        let count = BATCH_LIMIT.fitting(self.pending.iter().map(|event| self.event_size(event)));
        self.convert_pending(count).await?;
        let batch: Vec<_> = if count == self.pending.len() {
            std::mem::take(&mut self.pending).into()
        } else {
            self.pending.drain(..count).collect()
        };
        Ok(if self.webhooks.is_some() {
            batch.iter().filter_map(|event| self.filter_converted(event)).collect()
        } else if self.is_redacted {
            batch.iter().map(redact_event).collect()
        } else {
            batch
        })
    }

    fn event_size(&self, event: &WatcherEvent) -> usize {
        self.needed_entries(event).map(|entry| entry.value.len()).sum()
    }

    /// The event's object, and the one that it replaced if that is still to be filtered.
    fn needed_entries<'a>(&self, event: &'a WatcherEvent) -> impl Iterator<Item = &'a Arc<StoreEntry>> {
        let object = event.parts().map(|(_, entry, _)| entry);
        self.unfiltered_previous(event).into_iter().chain(object)
    }

    fn unfiltered_previous<'a>(&self, event: &'a WatcherEvent) -> Option<&'a Arc<StoreEntry>> {
        match event {
            WatcherEvent::Shared(event) if self.webhooks.is_some() && !self.filter.is_empty() => {
                event.change.current().and(event.change.previous())
            }
            _ => None,
        }
    }

    /// Waits until the objects of the first `count` pending events are converted. Cancel-safe.
    async fn convert_pending(&mut self, count: usize) -> Result<(), Error> {
        let Some(webhooks) = self.webhooks.clone() else {
            return Ok(());
        };
        let mut entries = Vec::new();
        for event in self.pending.range(..count) {
            entries.extend(self.needed_entries(event).cloned());
        }
        // One event's object can be the previous object of a later one.
        entries.sort_unstable_by_key(|entry| entry.revision);
        entries.dedup_by(|a, b| Arc::ptr_eq(a, b));
        let kind = self.kind.clone();
        let conversion = self.conversion.get_or_insert_with(|| {
            Box::pin(async move { shared_conversion::convert_missing(&webhooks, &kind, entries).await })
        });
        let result = conversion.await;
        self.conversion = None;
        result
    }

    /// Applies the selectors to an event whose objects have been converted.
    fn filter_converted(&self, event: &WatcherEvent) -> Option<WatcherEvent> {
        let Some((kind, stored, revision)) = event.parts() else {
            return Some(event.clone());
        };
        let selected = |entry| {
            Some(shared_conversion::converted(&self.kind, entry)).filter(|entry| self.filter.matches(&entry.value))
        };
        let Some(previous) = self.unfiltered_previous(event) else {
            return selected(stored).map(|entry| WatcherEvent::Own { kind, entry, revision });
        };
        let (kind, entry, revision) = match (selected(previous), selected(stored)) {
            (None, None) => return None,
            (None, Some(entry)) => (WatchEventType::Added, entry, None),
            (Some(_), Some(entry)) => (WatchEventType::Modified, entry, None),
            (Some(entry), None) => (WatchEventType::Deleted, entry, Some(stored.revision)),
        };
        Some(WatcherEvent::Own { kind, entry, revision })
    }

    /// A bookmark at the current revision, if the caller requested bookmarks.
    pub fn bookmark(&mut self) -> Option<WatcherEvent> {
        let revision = self.watcher.progress();
        // A client resuming from it would miss the events that are still to be sent.
        let is_drained = self.pending.is_empty();
        (self.bookmarks && is_drained && revision > 0 && revision >= self.from).then_some(WatcherEvent::Bookmark {
            revision,
            initial: false,
        })
    }

    /// Applies the selectors to an event.
    fn filter_event(&self, event: Arc<StoreEvent>) -> Option<WatcherEvent> {
        if event.revision <= self.from {
            return None;
        }
        if self.filter.is_empty() || self.webhooks.is_some() {
            return Some(WatcherEvent::Shared(event));
        }
        let passes = |entry: Option<&Arc<StoreEntry>>| entry.is_some_and(|entry| self.filter.matches(&entry.value));
        match (passes(event.change.previous()), passes(event.change.current())) {
            (false, false) => None,
            (true, true) => Some(WatcherEvent::Shared(event)),
            (false, true) => match &event.change {
                EntryChange::Put { previous: None, .. } => Some(WatcherEvent::Shared(event)),
                EntryChange::Put { entry, .. } => Some(WatcherEvent::Own {
                    kind: WatchEventType::Added,
                    entry: entry.clone(),
                    revision: None,
                }),
                EntryChange::Delete { .. } => None,
            },
            (true, false) => match &event.change {
                EntryChange::Delete { .. } => Some(WatcherEvent::Shared(event)),
                EntryChange::Put { previous, .. } => previous.clone().map(|entry| WatcherEvent::Own {
                    kind: WatchEventType::Deleted,
                    entry,
                    revision: Some(event.revision),
                }),
            },
        }
    }
}

fn redact_event(event: &WatcherEvent) -> WatcherEvent {
    match event.parts() {
        Some((kind, entry, revision)) => WatcherEvent::Own {
            kind,
            entry: redaction::redact_pod(entry),
            revision,
        },
        None => event.clone(),
    }
}

impl Registry {
    /// Starts a watch of a collection, or of one object if the request names it.
    ///
    /// # Errors
    /// 400 for bad options, 410 for a compacted revision.
    pub async fn watch(&self, access: &AuthorizedRequest, options: &WatchOptions) -> Result<ResourceWatch, Error> {
        let mut fields = options.field_selector.clone();
        if !access.attributes.name.is_empty() {
            let name = format!("metadata.name={}", access.attributes.name);
            fields = if fields.is_empty() {
                name
            } else {
                format!("{fields},{name}")
            };
        }
        let filter = SelectionPredicate::parse(&access.kind, &options.label_selector, &fields)?;
        validate_watch_options(options)?;
        let after = parse_revision(&options.resource_version)?;
        let initial = options.send_initial_events.unwrap_or(matches!(after, None | Some(0)));
        let prefix = filter.prefix(access);
        let mut events = VecDeque::new();
        let revision = match (initial, after) {
            (false, Some(revision)) if revision > 0 => revision,
            (false, _) => self.store.revision(),
            (true, _) => {
                let list = ListOptions {
                    label_selector: options.label_selector.clone(),
                    field_selector: fields,
                    resource_version: options.resource_version.clone(),
                    ..ListOptions::default()
                };
                let (entries, revision) = self.initial_entries(access, &prefix, &list).await?;
                let added = entries.into_iter().map(|entry| WatcherEvent::Own {
                    kind: WatchEventType::Added,
                    entry,
                    revision: None,
                });
                events.extend(added);
                if options.send_initial_events == Some(true) && options.allow_bookmarks {
                    events.push_back(WatcherEvent::Bookmark {
                        revision,
                        initial: true,
                    });
                }
                revision
            }
        };
        let custom = access.kind.custom();
        // The client's revision may come from a replica that is ahead. Events that it has already seen are skipped
        // when they arrive here.
        let after = revision.min(self.store.revision());
        let watcher = match filter.topic() {
            Some(topic) => self.store.watch_topic(&prefix, topic, after),
            None => self.store.watch(&prefix, after),
        };
        let watcher = watcher.map_err(|error| watch_error(error, revision))?;
        Ok(ResourceWatch {
            kind: access.kind.clone(),
            pending: events,
            watcher,
            conversion: None,
            filter,
            bookmarks: options.allow_bookmarks,
            from: revision,
            webhooks: conversion_cache::may_be_needed(&access.kind).then(|| self.catalog.webhooks().clone()),
            retired: custom.map_or_else(CancellationToken::new, |custom| custom.definition.retired.clone()),
            is_redacted: redaction::applies_to(access),
        })
    }
}

fn watch_error(error: StoreError, from: Revision) -> Error {
    match error {
        StoreError::Compacted { oldest } => Error::expired(format!(
            "too old resource version: {from} ({})",
            oldest.saturating_sub(1)
        )),
        other => store_error(other),
    }
}

/// Rejects invalid combinations of watch options.
fn validate_watch_options(options: &WatchOptions) -> Result<(), Error> {
    const FIELD: &str = "resourceVersionMatch";
    let matched = options.resource_version_match.as_str();
    let mut faults = Vec::new();
    let mut forbid = |is: bool, why: &str| {
        if is {
            faults.push(FieldError::forbidden(FIELD, why));
        }
    };
    forbid(
        options.send_initial_events.is_some() && matched != "NotOlderThan",
        "sendInitialEvents requires setting resourceVersionMatch to NotOlderThan",
    );
    forbid(
        options.send_initial_events.is_none() && !matched.is_empty(),
        "resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided",
    );
    if !matches!(matched, "" | "NotOlderThan") {
        faults.push(FieldError::not_supported(FIELD, matched, &["NotOlderThan"]));
    }
    if !matched.is_empty() && !options.continue_.is_empty() {
        let why = "resourceVersionMatch is forbidden when continue is provided";
        faults.push(FieldError::forbidden(FIELD, why));
    }
    check_option_errors(faults)
}
