//! Back-off for terminating namespaces whose content does not shrink. A sweep lists every resource, so it is expensive even when it deletes nothing.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;

const MAX_BACKOFF: Duration = Duration::from_secs(60);

/// By namespace name: the result of the last sweep, and since when it has been unchanged.
#[derive(Debug, Default)]
pub(crate) struct SweepBackoff(HashMap<String, (SweepResult, Instant)>);

/// The namespace's UID, the number of objects and finalizers left, and the number of resources that could not be emptied.
pub(crate) type SweepResult = (String, usize, usize);

impl SweepBackoff {
    /// The minimum delay before the next sweep: half the time that the namespace has been stuck, so a short wait for a
    /// finalizer stays short.
    pub(crate) fn delay(&mut self, namespace: &str, left: SweepResult, now: Instant) -> Duration {
        let since = match self.0.get(namespace) {
            Some((before, since)) if *before == left => *since,
            _ => now,
        };
        self.0.insert(namespace.to_owned(), (left, since));
        (now.saturating_duration_since(since) / 2).min(MAX_BACKOFF)
    }

    /// Forgets a namespace that needs no more sweeps.
    pub(crate) fn forget(&mut self, namespace: &str) {
        self.0.remove(namespace);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_grows_until_something_is_removed() {
        let mut sweeps = SweepBackoff::default();
        let start = Instant::now();
        for (second, objects, pause) in [(0, 2, 0), (10, 2, 5), (600, 2, 60), (660, 1, 0), (664, 1, 2)] {
            let now = start + Duration::from_secs(second);
            assert_eq!(sweeps.delay("team", ("uid".into(), objects, 0), now).as_secs(), pause);
        }
    }
}
