//! [`FailedPodBackoff`]: backoff before a DaemonSet's failed pod is replaced.
//!
//! The kubelet may reject each new pod immediately, and nothing else would slow that loop down.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use api::Object;
use api::apps::v1::DaemonSet;
use daemon::backoff::BackoffSchedule;

const BACKOFF: BackoffSchedule = BackoffSchedule::new(Duration::from_secs(1), Duration::from_secs(15 * 60));
/// The backoff resets after this long without a failure.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(30 * 60);

/// The set's UID and generation, and a node name.
type BackoffKey = (String, Option<i64>, String);

/// The last replacement of a failed pod, per key.
#[derive(Debug, Default)]
pub(crate) struct FailedPodBackoff(HashMap<BackoffKey, LastReplacement>);

#[derive(Debug)]
struct LastReplacement {
    at: Instant,
    times: u32,
}

fn backoff_key(set: &DaemonSet, node: &str) -> BackoffKey {
    (set.uid().to_owned(), set.metadata.generation, node.to_owned())
}

impl FailedPodBackoff {
    /// The remaining backoff on this node, if any.
    pub(crate) fn remaining(&self, set: &DaemonSet, node: &str, now: Instant) -> Option<Duration> {
        let last = self.0.get(&backoff_key(set, node))?;
        let left = BACKOFF
            .delay_after(last.times)
            .saturating_sub(now.duration_since(last.at));
        (!left.is_zero()).then_some(left)
    }

    /// Records that failed pods on these nodes are being replaced.
    pub(crate) fn record_replacements(
        &mut self,
        set: &DaemonSet,
        nodes: impl Iterator<Item = impl AsRef<str>>,
        now: Instant,
    ) {
        self.0
            .retain(|_, last| now.duration_since(last.at) < BACKOFF_RESET_AFTER);
        for node in nodes {
            let last = self
                .0
                .entry(backoff_key(set, node.as_ref()))
                .or_insert(LastReplacement { at: now, times: 0 });
            (last.at, last.times) = (now, last.times.saturating_add(1));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_with_each_failure() {
        let set = DaemonSet::default();
        let mut failures = FailedPodBackoff::default();
        let mut now = Instant::now();
        assert_eq!(failures.remaining(&set, "n", now), None);
        for seconds in [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 900, 900] {
            failures.record_replacements(&set, ["n"].into_iter(), now);
            assert_eq!(failures.remaining(&set, "n", now), Some(Duration::from_secs(seconds)));
            assert_eq!(failures.remaining(&set, "other", now), None);
            now += Duration::from_secs(seconds);
            assert_eq!(failures.remaining(&set, "n", now), None, "{seconds}");
        }
        failures.record_replacements(&set, ["n"].into_iter(), now + BACKOFF_RESET_AFTER);
        assert_eq!(
            failures.remaining(&set, "n", now + BACKOFF_RESET_AFTER),
            Some(Duration::from_secs(1))
        );
    }

    #[test]
    fn new_template_resets_backoff() {
        let mut set = DaemonSet::default();
        let mut failures = FailedPodBackoff::default();
        failures.record_replacements(&set, ["n"].into_iter(), Instant::now());
        set.metadata.generation = Some(2);
        assert_eq!(failures.remaining(&set, "n", Instant::now()), None);
    }
}
