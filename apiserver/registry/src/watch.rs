//! Watch: the initial state as events, then every change, filtered by the selectors.
//!
//! An object that starts matching a selector is ADDED; one that stops matching is DELETED. Unmodified events share one
//! encoded frame among all watchers; encoding is left to the front ends.

use std::collections::VecDeque;
use std::sync::Arc;

use api::{Error, FieldError};
use bytes::Bytes;
use extensions::convert::SharedConversionWebhooks;
use extensions::definition::ConversionStrategy;
use store::{EntryChange, Revision, StoreEntry, StoreError, StoreEvent, StoreWatcher};
use tokio_util::sync::CancellationToken;
use types::errors::store_error;
use types::options::{ListOptions, WatchOptions};

use super::custom::convert_entries;
use super::read::{check_option_errors, parse_revision};
use super::redaction;
use super::select::SelectionPredicate;
use super::{AuthorizedRequest, Registry, ServedResource};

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

/// Initial events are delivered in batches because the consumer copies each batch.
const INITIAL_BATCH_SIZE: usize = 256;

pub struct ResourceWatch {
    pub kind: Arc<ServedResource>,
    initial: VecDeque<WatcherEvent>,
    watcher: StoreWatcher,
    /// Events that wait for a conversion webhook. They stay here until it answers, because `next` may be cancelled.
    converting: Vec<Arc<StoreEvent>>,
    filter: SelectionPredicate,
    bookmarks: bool,
    /// The revision that the watch started after.
    from: Revision,
    /// Set for kinds that are converted by a webhook.
    webhooks: Option<SharedConversionWebhooks>,
    /// Cancelled when the kind's CRD changes.
    retired: CancellationToken,
    /// Whether the caller gets redacted pods.
    glimpses: bool,
}

impl ResourceWatch {
    /// The next non-empty batch of events; `None` once the store stops or the CRD changes. Cancel-safe.
    ///
    /// # Errors
    /// 410 if the watcher was too slow. An error ends the watch.
    pub async fn next(&mut self) -> Option<Result<Vec<WatcherEvent>, Error>> {
        if !self.initial.is_empty() {
            let portion = self
                .initial
                .drain(..INITIAL_BATCH_SIZE.min(self.initial.len()))
                .collect();
            if self.initial.is_empty() {
                self.initial.shrink_to_fit();
            }
            return Some(Ok(portion));
        }
        loop {
            if let Some(webhooks) = self.webhooks.as_ref().filter(|_| !self.converting.is_empty()) {
                let events = self.convert_events(webhooks, self.converting.clone()).await;
                self.converting = Vec::new();
                if !events.as_ref().is_ok_and(Vec::is_empty) {
                    return Some(events);
                }
            }
            let batch = tokio::select! {
                // Deliver events from before the CRD change first.
                biased;
                batch = self.watcher.next() => batch?,
                () = self.retired.cancelled() => return None,
            };
            let batch = match batch {
                Ok(batch) => batch,
                Err(error) => return Some(Err(watch_error(error, self.from))),
            };
            if self.webhooks.is_some() {
                self.converting = batch;
                continue;
            }
            match self.filter_events(batch) {
                events if events.is_empty() => {}
                events if self.glimpses => return Some(Ok(events.iter().map(redact_event).collect())),
                events => return Some(Ok(events)),
            }
        }
    }

    fn filter_events(&self, batch: Vec<Arc<StoreEvent>>) -> Vec<WatcherEvent> {
        batch.into_iter().filter_map(|event| self.filter_event(event)).collect()
    }

    /// Filters events and converts their objects to the requested version.
    async fn convert_events(
        &self,
        webhooks: &SharedConversionWebhooks,
        batch: Vec<Arc<StoreEvent>>,
    ) -> Result<Vec<WatcherEvent>, Error> {
        if self.filter.depends_on_version() {
            return self.filter_converted(webhooks, batch).await;
        }
        let events = self.filter_events(batch);
        let mut presented = Vec::with_capacity(events.len());
        for event in events {
            let Some((kind, entry, revision)) = event.parts() else {
                presented.push(event);
                continue;
            };
            let shown = convert_entries(webhooks, &self.kind, vec![entry.clone()]).await?;
            presented.extend(
                shown
                    .into_iter()
                    .map(|entry| WatcherEvent::Own { kind, entry, revision }),
            );
        }
        Ok(presented)
    }

    /// Filters events when the selectors refer to fields that only the converted objects have.
    async fn filter_converted(
        &self,
        webhooks: &SharedConversionWebhooks,
        batch: Vec<Arc<StoreEvent>>,
    ) -> Result<Vec<WatcherEvent>, Error> {
        let news = batch.iter().filter(|event| event.revision > self.from);
        let sides: Vec<_> = news
            .map(|event| (event.revision, event.change.previous(), event.change.current()))
            .collect();
        let entries = sides.iter().flat_map(|(_, previous, current)| [*previous, *current]);
        let entries = entries.flatten().cloned().collect();
        let mut shown = convert_entries(webhooks, &self.kind, entries).await?.into_iter();
        let mut passing = |side: Option<&Arc<StoreEntry>>| {
            let entry = side.and_then(|_| shown.next());
            entry.filter(|entry| self.filter.matches(&entry.value))
        };
        let mut events = Vec::new();
        for (revision, previous, current) in sides {
            let (kind, entry, revision) = match (passing(previous), passing(current)) {
                (None, None) => continue,
                (None, Some(entry)) => (WatchEventType::Added, entry, None),
                (Some(_), Some(entry)) => (WatchEventType::Modified, entry, None),
                (Some(entry), None) => (WatchEventType::Deleted, entry, Some(revision)),
            };
            events.push(WatcherEvent::Own { kind, entry, revision });
        }
        Ok(events)
    }

    /// A bookmark at the current revision, if the caller requested bookmarks.
    pub fn bookmark(&mut self) -> Option<WatcherEvent> {
        let revision = self.watcher.progress();
        // A client resuming from it would miss the events that are still to be sent.
        let is_drained = self.initial.is_empty() && self.converting.is_empty();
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
        if self.filter.is_empty() {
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
                let page = self.list(access, &list).await?;
                let added = page.entries.into_iter().map(|entry| WatcherEvent::Own {
                    kind: WatchEventType::Added,
                    entry,
                    revision: None,
                });
                events.extend(added);
                if options.send_initial_events == Some(true) && options.allow_bookmarks {
                    events.push_back(WatcherEvent::Bookmark {
                        revision: page.revision,
                        initial: true,
                    });
                }
                page.revision
            }
        };
        let custom = access.kind.custom();
        // The client's revision may come from a replica that is ahead. Events that it has already seen are skipped
        // when they arrive here.
        let (prefix, after) = (filter.prefix(access), revision.min(self.store.revision()));
        let watcher = match filter.topic() {
            Some(topic) => self.store.watch_topic(&prefix, topic, after),
            None => self.store.watch(&prefix, after),
        };
        let watcher = watcher.map_err(|error| watch_error(error, revision))?;
        Ok(ResourceWatch {
            kind: access.kind.clone(),
            initial: events,
            watcher,
            converting: Vec::new(),
            filter,
            bookmarks: options.allow_bookmarks,
            from: revision,
            webhooks: custom
                .filter(|custom| custom.definition.conversion != ConversionStrategy::None)
                .map(|_| self.catalog.webhooks().clone()),
            retired: custom.map_or_else(CancellationToken::new, |custom| custom.definition.retired.clone()),
            glimpses: redaction::applies_to(access),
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
