//! Records Kubernetes Events.
//!
//! Recording never blocks or fails. Several events are written concurrently, those of one object in order, and warnings
//! before normal events.

mod correlator;

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use api::core::v1::{Event, EventSource, ObjectReference};
use api::meta::{MicroTime, ObjectMeta, Time};
use api::{Metadata, Object};
use daemon::backoff::Backoff;
use jiff::Timestamp;
use serde_json::json;
use tokio::sync::mpsc;

use self::correlator::{EventCorrelator, EventWrite};
use crate::{Api, Client, Patch};

/// Concurrent event writers; few, so that a burst of pods is served before its events.
const WRITERS: usize = 4;
/// Queued events per type and writer; more are dropped. Memory (20 MB at most in total) is allocated only while they
/// wait.
const QUEUE_CAPACITY: usize = 5_000;
/// Attempts per event while no API server is reachable; about two minutes in total with the backoff.
const MAX_ATTEMPTS: u32 = 16;
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EventType {
    Normal,
    Warning,
}

impl EventType {
    fn as_str(self) -> &'static str {
        match self {
            Self::Normal => "Normal",
            Self::Warning => "Warning",
        }
    }
}

/// Records events on behalf of a component. Clones share the queues.
#[derive(Clone, Debug)]
pub struct EventRecorder {
    queues: Arc<[WriterQueues]>,
    /// Number of events dropped since the queue filled up.
    dropped: Arc<AtomicUsize>,
}

#[derive(Debug)]
struct WriterQueues {
    warnings: mpsc::Sender<Occurrence>,
    normal: mpsc::Sender<Occurrence>,
}

#[derive(Debug)]
struct Occurrence {
    about: ObjectReference,
    kind: EventType,
    reason: String,
    message: String,
    at: Timestamp,
}

/// Builds the object reference for an event.
pub fn reference<K: Object>(object: &K) -> ObjectReference {
    let text = |value: &str| (!value.is_empty()).then(|| value.to_owned());
    ObjectReference {
        api_version: Some(K::API_VERSION.to_owned()),
        kind: Some(K::KIND.to_owned()),
        namespace: text(object.namespace()),
        name: text(object.name()),
        uid: text(object.uid()),
        resource_version: text(object.resource_version()),
        field_path: None,
    }
}

impl EventRecorder {
    /// Starts a recorder. `host` is the component's node, or "".
    pub fn new(client: &Client, component: &str, host: &str) -> Self {
        let dropped = Arc::new(AtomicUsize::new(0));
        let queue = |_| {
            let ((warnings, first), (normal, then)) = (mpsc::channel(QUEUE_CAPACITY), mpsc::channel(QUEUE_CAPACITY));
            let writer = EventWriter {
                dropped: dropped.clone(),
                api: client.api(),
                component: component.to_owned(),
                host: host.to_owned(),
                correlator: EventCorrelator::default(),
            };
            daemon::spawn(writer.run(first, then));
            WriterQueues { warnings, normal }
        };
        Self {
            queues: (0..WRITERS).map(queue).collect(),
            dropped,
        }
    }

    pub fn event<K: Object>(&self, object: &K, kind: EventType, reason: &str, message: impl Into<String>) {
        self.event_about(reference(object), kind, reason, message);
    }

    /// Records an event for an object reference, whose `field_path` may point into the object.
    pub fn event_about(&self, about: ObjectReference, kind: EventType, reason: &str, message: impl Into<String>) {
        let message = message.into();
        tracing::debug!(name = about.name.as_deref().unwrap_or(""), reason, %message, "event");
        let occurrence = Occurrence {
            about,
            kind,
            reason: reason.to_owned(),
            message,
            at: Timestamp::now(),
        };
        let queue = &self.queues[writer_of(&occurrence.about)];
        let queue = match kind {
            EventType::Warning => &queue.warnings,
            EventType::Normal => &queue.normal,
        };
        if queue.try_send(occurrence).is_err() && self.dropped.fetch_add(1, Ordering::Relaxed) == 0 {
            tracing::warn!(reason, "events are dropped: {QUEUE_CAPACITY} wait for the API server");
        }
    }
}

/// The index of the writer that handles an object's events.
fn writer_of(about: &ObjectReference) -> usize {
    let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one((&about.kind, &about.namespace, &about.name));
    usize::try_from(hash % WRITERS as u64).unwrap_or(0)
}

struct EventWriter {
    dropped: Arc<AtomicUsize>,
    api: Api<Event>,
    component: String,
    host: String,
    correlator: EventCorrelator,
}

impl EventWriter {
    async fn run(mut self, mut warnings: mpsc::Receiver<Occurrence>, mut normal: mpsc::Receiver<Occurrence>) {
        loop {
            let occurrence = tokio::select! {
                biased;
                Some(warning) = warnings.recv() => warning,
                Some(normal) = normal.recv() => normal,
                else => return,
            };
            if warnings.is_empty() && normal.is_empty() {
                let dropped = self.dropped.swap(0, Ordering::Relaxed);
                if dropped > 0 {
                    tracing::info!(dropped, "events are recorded again");
                }
            }
            // Correlate once, before the retries; otherwise each retry would count as a repeat.
            if let Some(write) = self.correlator.decide(&occurrence) {
                self.record(write, &occurrence).await;
            }
        }
    }

    /// Retries while the API server is unreachable, starting or overloaded; drops the event if it is rejected.
    async fn record(&mut self, write: EventWrite, occurrence: &Occurrence) {
        let mut backoff = Backoff::new(Duration::from_millis(200), MAX_RETRY_INTERVAL);
        for attempt in 1..=MAX_ATTEMPTS {
            match self.write(&write, occurrence).await {
                Ok(()) => return,
                Err(error) if error.is_transient() && attempt < MAX_ATTEMPTS => {
                    tokio::time::sleep(backoff.next_delay()).await
                }
                Err(error) => {
                    self.correlator.forget(occurrence);
                    if !error.is_namespace_terminating() {
                        tracing::warn!(reason = %occurrence.reason, %error, "event not recorded");
                    }
                    return;
                }
            }
        }
    }

    async fn write(&mut self, write: &EventWrite, occurrence: &Occurrence) -> crate::Result<()> {
        let namespace = occurrence.about.namespace.as_deref().unwrap_or("default");
        let name = match write {
            EventWrite::Create { name } => name.clone(),
            EventWrite::Count { name, count } => {
                let change = json!({"count": count, "lastTimestamp": Time(occurrence.at)});
                match self.api.patch(namespace, name, "", &Patch::Merge(change)).await {
                    // The Event has expired; create a new one.
                    Err(error) if error.is_not_found() => self.correlator.forget(occurrence),
                    outcome => return outcome.map(drop),
                }
                format!("{name}.{count}")
            }
        };
        match self.api.create(&self.object(&name, namespace, occurrence)).await {
            // An earlier attempt succeeded.
            Err(error) if error.is_already_exists() => Ok(()),
            outcome => outcome.map(drop),
        }
    }

    fn object(&self, name: &str, namespace: &str, occurrence: &Occurrence) -> Event {
        let mut event = Event {
            involved_object: occurrence.about.clone(),
            reason: Some(occurrence.reason.clone()),
            message: Some(occurrence.message.clone()),
            type_: Some(occurrence.kind.as_str().to_owned()),
            count: Some(1),
            first_timestamp: Some(Time(occurrence.at)),
            last_timestamp: Some(Time(occurrence.at)),
            event_time: None::<MicroTime>,
            source: Some(EventSource {
                component: Some(self.component.clone()),
                host: (!self.host.is_empty()).then(|| self.host.clone()),
            }),
            reporting_component: Some(self.component.clone()),
            reporting_instance: (!self.host.is_empty()).then(|| self.host.clone()),
            ..Event::default()
        };
        *event.metadata_mut() = ObjectMeta {
            name: Some(name.to_owned()),
            namespace: Some(namespace.to_owned()),
            ..ObjectMeta::default()
        };
        event
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_events_of_one_object_have_one_writer() {
        let about = |name: &str| ObjectReference {
            name: Some(name.to_owned()),
            ..ObjectReference::default()
        };
        assert_eq!(writer_of(&about("web")), writer_of(&about("web")));
        let used: std::collections::BTreeSet<_> = (0..100).map(|n| writer_of(&about(&n.to_string()))).collect();
        assert_eq!(used.len(), WRITERS);
    }

    #[tokio::test(start_paused = true)]
    async fn events_are_retried_only_after_transient_errors() {
        for (code, attempts) in [(503, MAX_ATTEMPTS), (429, MAX_ATTEMPTS), (403, 1), (500, 1)] {
            let error = api::Error {
                code,
                ..api::Error::internal("refused")
            };
            let status = tonic::Status::with_details(tonic::Code::Unknown, "", error.encode().into());
            let (sent, requests) = std::sync::mpsc::channel();
            let server = tower::service_fn(move |_| {
                sent.send(()).unwrap();
                std::future::ready(Ok(status.clone().into_http()))
            });
            let recorder = EventRecorder::new(&Client::in_process(crate::InProcessServer::new(server)), "test", "");
            recorder.event_about(ObjectReference::default(), EventType::Normal, "Tested", "");
            tokio::time::sleep(Duration::from_secs(3600)).await;
            assert_eq!(requests.try_iter().count(), attempts as usize, "{code}");
        }
    }
}
