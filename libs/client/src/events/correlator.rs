//! Event correlation: repeats are counted, and each object is rate limited with client-go's limits: a burst of 25, then
//! one every five minutes.

use std::collections::HashMap;
use std::hash::BuildHasher;

use jiff::Timestamp;

use super::Occurrence;

/// Maximum number of events cached for counting repeats.
const MAX_CACHE_ENTRIES: usize = 4096;
const BURST: f64 = 25.0;
const REFILL_PER_SECOND: f64 = 1.0 / 300.0;

#[derive(Debug, PartialEq)]
pub(super) enum EventWrite {
    /// Create an Event with this name.
    Create { name: String },
    /// Update the count of the Event with this name.
    Count { name: String, count: i32 },
}

/// Decides whether to create an Event, count a repeat or drop the occurrence.
///
/// The maps hold randomly keyed hashes instead of names and messages, which took tens of megabytes in a busy daemon.
#[derive(Default)]
pub(super) struct EventCorrelator {
    /// Each event's first occurrence and count.
    series: HashMap<u64, (Timestamp, i32)>,
    budgets: HashMap<u64, (f64, Timestamp)>,
}

impl EventCorrelator {
    /// The keys of the object and of the event.
    fn keys(&self, occurrence: &Occurrence) -> (u64, u64) {
        let (about, hasher) = (&occurrence.about, self.series.hasher());
        let target = hasher.hash_one((
            &about.kind,
            &about.namespace,
            &about.name,
            &about.uid,
            &about.field_path,
        ));
        (
            target,
            hasher.hash_one((target, occurrence.kind, &occurrence.reason, &occurrence.message)),
        )
    }

    pub(super) fn decide(&mut self, occurrence: &Occurrence) -> Option<EventWrite> {
        let (target, event) = self.keys(occurrence);
        if !self.take_token(target, occurrence.at) {
            return None;
        }
        if self.series.len() >= MAX_CACHE_ENTRIES && !self.series.contains_key(&event) {
            self.series.clear();
        }
        let (first, count) = self.series.entry(event).or_insert((occurrence.at, 0));
        *count += 1;
        let name = format!(
            "{}.{:x}",
            occurrence.about.name.as_deref().unwrap_or_default(),
            first.as_nanosecond()
        );
        Some(match *count {
            1 => EventWrite::Create { name },
            count => EventWrite::Count { name, count },
        })
    }

    fn take_token(&mut self, target: u64, now: Timestamp) -> bool {
        if self.budgets.len() >= MAX_CACHE_ENTRIES {
            self.budgets.clear();
        }
        let (budget, last) = self.budgets.entry(target).or_insert((BURST, now));
        let passed = now.duration_since(*last).as_secs_f64().max(0.0);
        *budget = (*budget + passed * REFILL_PER_SECOND).min(BURST);
        *last = now;
        let allowed = *budget >= 1.0;
        if allowed {
            *budget -= 1.0;
        }
        allowed
    }

    /// Forgets an Event that no longer exists, so the next occurrence creates a new one.
    pub(super) fn forget(&mut self, occurrence: &Occurrence) {
        self.series.remove(&self.keys(occurrence).1);
    }
}

#[cfg(test)]
mod tests {
    use api::core::v1::ObjectReference;

    use super::*;
    use crate::EventType;

    fn occurrence(message: &str, at: i64) -> Occurrence {
        Occurrence {
            about: ObjectReference {
                name: Some("web".into()),
                ..ObjectReference::default()
            },
            kind: EventType::Normal,
            reason: "Pulled".into(),
            message: message.into(),
            at: Timestamp::from_second(at).unwrap(),
        }
    }

    #[test]
    fn repeats_are_counted_on_one_event() {
        let mut correlator = EventCorrelator::default();
        let Some(EventWrite::Create { name }) = correlator.decide(&occurrence("image present", 1)) else {
            panic!()
        };
        assert!(name.starts_with("web."));
        assert_eq!(
            correlator.decide(&occurrence("image present", 2)),
            Some(EventWrite::Count {
                name: name.clone(),
                count: 2
            })
        );
        assert!(matches!(
            correlator.decide(&occurrence("other", 2)),
            Some(EventWrite::Create { .. })
        ));
        correlator.forget(&occurrence("image present", 2));
        assert!(matches!(
            correlator.decide(&occurrence("image present", 3)),
            Some(EventWrite::Create { .. })
        ));
    }

    #[test]
    fn flood_is_rate_limited_and_recovers() {
        let mut correlator = EventCorrelator::default();
        let written = (0..100)
            .filter(|i| correlator.decide(&occurrence(&format!("m{i}"), 1)).is_some())
            .count();
        assert_eq!(written, 25);
        assert!(correlator.decide(&occurrence("later", 1 + 301)).is_some());
    }
}
