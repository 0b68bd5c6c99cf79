//! How recent a cached object must be for a pod.
//!
//! A user who changes a ConfigMap and then creates a pod, or restarts a container, expects the new contents. Reads are
//! linearizable, so any read that began after the kubelet learned of the second step sees the first.

use api::Object as _;
use api::core::v1::Pod;
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The containers' variables and a pod's volumes often refer to the same objects. A longer time would delay updates.
pub(crate) const DEFAULT_MAX_AGE: Duration = Duration::from_secs(2);
/// A pod may have arrived since the list of pods was taken.
const UNLISTED_POD_GRACE: Duration = Duration::from_secs(60);

/// Conditions on the time at which the read of a cached object began. `None` is before every time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Freshness {
    pub max_age: Duration,
    pub not_before: Option<Instant>,
    /// Replaces both while the API server is unreachable.
    pub fallback_not_before: Option<Instant>,
}

impl Default for Freshness {
    fn default() -> Self {
        Self {
            max_age: DEFAULT_MAX_AGE,
            not_before: None,
            fallback_not_before: None,
        }
    }
}

impl Freshness {
    pub(crate) fn accepts(&self, read_at: Option<Instant>, now: Instant) -> bool {
        read_at >= self.not_before && read_at.is_some_and(|at| now.duration_since(at) < self.max_age)
    }

    pub(crate) fn accepts_as_fallback(&self, read_at: Option<Instant>) -> bool {
        read_at >= self.fallback_not_before
    }
}

/// By pod UID.
#[derive(Default)]
pub(crate) struct PodFreshness(Mutex<HashMap<String, Freshness>>);

impl PodFreshness {
    pub(crate) fn get(&self, pod: &Pod) -> Freshness {
        self.0.lock().get(pod.uid()).copied().unwrap_or_default()
    }

    /// A new pod waits for the API server, because it may never read its files again.
    pub(crate) fn record_new_pod(&self, pod: &Pod, now: Instant) {
        let freshness = Freshness {
            not_before: Some(now),
            fallback_not_before: Some(now),
            ..Freshness::default()
        };
        self.0.lock().insert(pod.uid().to_owned(), freshness);
    }

    /// Leaves the fallback, because containers must restart during an outage.
    pub(crate) fn expire(&self, pod: &Pod, now: Instant) {
        self.0.lock().entry(pod.uid().to_owned()).or_default().not_before = Some(now);
    }

    pub(crate) fn retain(&self, pods: &[Arc<Pod>], now: Instant) {
        let uids: HashSet<&str> = pods.iter().map(|pod| pod.uid()).collect();
        let is_recent = |at: Instant| now.duration_since(at) < UNLISTED_POD_GRACE;
        self.0
            .lock()
            .retain(|uid, freshness| uids.contains(uid.as_str()) || freshness.not_before.is_some_and(is_recent));
    }
}
