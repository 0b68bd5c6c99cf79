//! Objects that are left out of a plan, and their events.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use api::{Object, ObjectKey};
use client::{Cache, EventRecorder, EventType};
use tenant_isolation::Rejection;

/// Events expire after an hour by default.
const REPEAT_INTERVAL: Duration = Duration::from_secs(30 * 60);

pub type RejectedObjects = BTreeMap<ObjectKey, Rejection>;

pub(crate) struct RejectionReporter {
    events: EventRecorder,
    reported: BTreeMap<ObjectKey, Instant>,
}

impl RejectionReporter {
    pub(crate) fn new(events: EventRecorder) -> Self {
        Self {
            events,
            reported: BTreeMap::new(),
        }
    }

    /// Completes when an event must be repeated.
    pub(crate) async fn due(&self) {
        match self.reported.values().min() {
            Some(oldest) => tokio::time::sleep_until((*oldest + REPEAT_INTERVAL).into()).await,
            None => std::future::pending().await,
        }
    }

    /// Records an event for each object that has had none recently. See [`Rejection::describe`] for `counted`.
    pub(crate) fn report<K: Object>(
        &mut self,
        rejected: &RejectedObjects,
        cache: &Cache<K>,
        effect: &str,
        counted: &str,
    ) {
        self.report_with(rejected, cache, |rejection| {
            (rejection.reason(), format!("{effect}: {}", rejection.describe(counted)))
        });
    }

    /// As [`Self::report`], for any cause. `describe` returns the event's reason and message.
    pub(crate) fn report_with<K: Object, C>(
        &mut self,
        rejected: &BTreeMap<ObjectKey, C>,
        cache: &Cache<K>,
        describe: impl Fn(&C) -> (&'static str, String),
    ) {
        self.reported
            .retain(|key, time| rejected.contains_key(key) && time.elapsed() < REPEAT_INTERVAL);
        for (key, cause) in rejected {
            if !self.reported.contains_key(key)
                && let Some(object) = cache.get(key)
            {
                let (reason, message) = describe(cause);
                tracing::warn!(object = %key, "{message}");
                self.events.event(&*object, EventType::Warning, reason, message);
                self.reported.insert(key.clone(), Instant::now());
            }
        }
    }
}
