//! Cache of absent owners: observed deletions and recent not-found lookups.

use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::Hash;
use std::time::{Duration, Instant};

const MAX_ENTRIES: usize = 10_000;

/// `P` identifies where an owner was looked up.
#[derive(Debug)]
pub(crate) struct AbsentOwnerCache<P> {
    /// UIDs of objects whose deletion was observed. UIDs are never reused.
    gone: HashSet<String>,
    order: VecDeque<String>,
    /// Where and when a UID was not found. It may exist elsewhere if a reference has the wrong namespace.
    missed: HashMap<(String, P), Instant>,
}

impl<P> Default for AbsentOwnerCache<P> {
    fn default() -> Self {
        Self {
            gone: HashSet::new(),
            order: VecDeque::new(),
            missed: HashMap::new(),
        }
    }
}

impl<P: Clone + Eq + Hash> AbsentOwnerCache<P> {
    pub(crate) fn record_deleted(&mut self, uid: &str) {
        if self.gone.insert(uid.to_owned()) {
            self.order.push_back(uid.to_owned());
        }
        while self.order.len() > MAX_ENTRIES {
            self.order.pop_front().iter().for_each(|uid| drop(self.gone.take(uid)));
        }
    }

    pub(crate) fn was_deleted(&self, uid: &str) -> bool {
        self.gone.contains(uid)
    }

    /// Records that the API server has no object with this UID at this location.
    pub(crate) fn record_not_found(&mut self, uid: &str, owner_id: P, now: Instant, valid: Duration) {
        if self.missed.len() >= MAX_ENTRIES {
            self.missed.retain(|_, at| now.duration_since(*at) < valid);
        }
        if self.missed.len() < MAX_ENTRIES {
            self.missed.insert((uid.to_owned(), owner_id), now);
        }
    }

    /// Whether such a result was recorded within `valid`.
    pub(crate) fn was_not_found(&self, uid: &str, owner_id: &P, now: Instant, valid: Duration) -> bool {
        let at = self.missed.get(&(uid.to_owned(), owner_id.clone()));
        at.is_some_and(|at| now.duration_since(*at) < valid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn not_found_result_is_scoped_to_location_and_expires() {
        let mut absent = AbsentOwnerCache::default();
        let now = Instant::now();
        let valid = Duration::from_secs(10);
        absent.record_not_found("uid", "a", now, valid);
        assert!(absent.was_not_found("uid", &"a", now + Duration::from_secs(9), valid));
        assert!(
            !absent.was_not_found("uid", &"a", now + valid, valid),
            "it may have been restored"
        );
        assert!(
            !absent.was_not_found("uid", &"b", now, valid),
            "another namespace has its own answer"
        );
        assert!(!absent.was_deleted("uid"));
    }

    #[test]
    fn most_recent_deletions_are_kept() {
        let mut absent = AbsentOwnerCache::<()>::default();
        (0..=MAX_ENTRIES).for_each(|n| absent.record_deleted(&n.to_string()));
        assert!(!absent.was_deleted("0") && absent.was_deleted("1") && absent.was_deleted(&MAX_ENTRIES.to_string()));
    }
}
