//! [`Failures`]: how long a DaemonSet's failed pod stays before another takes its place.
//!
//! The kubelet may refuse each new one at once, and nothing else slows the two down.

use std::collections::HashMap;
use std::time::Duration;

use api::Object;
use api::apps::v1::DaemonSet;
use daemon::backoff::Pauses;
use jiff::Timestamp;

const WAITS: Pauses = Pauses::new(Duration::from_secs(1), Duration::from_secs(15 * 60));
/// A node without failures for so long begins anew.
const FORGOTTEN: Duration = Duration::from_secs(30 * 60);

/// A template, by the set's UID and generation, and a node.
type Place = (String, Option<i64>, String);

/// The last replacement of a failed pod at each place.
#[derive(Debug, Default)]
pub struct Failures(HashMap<Place, Replaced>);

#[derive(Debug, Default)]
struct Replaced {
    at: Timestamp,
    times: u32,
}

impl Replaced {
    fn since(&self, now: Timestamp) -> Duration {
        now.duration_since(self.at).try_into().unwrap_or_default()
    }
}

fn place(set: &DaemonSet, node: &str) -> Place {
    (set.uid().to_owned(), set.metadata.generation, node.to_owned())
}

impl Failures {
    /// How much longer a failed pod stays on this node, if it does.
    pub fn left(&self, set: &DaemonSet, node: &str, now: Timestamp) -> Option<Duration> {
        let last = self.0.get(&place(set, node))?;
        let left = WAITS.after(last.times).saturating_sub(last.since(now));
        (!left.is_zero()).then_some(left)
    }

    /// Failed pods of these nodes are replaced now.
    pub fn replaced(&mut self, set: &DaemonSet, nodes: impl Iterator<Item = impl AsRef<str>>, now: Timestamp) {
        self.0.retain(|_, last| last.since(now) < FORGOTTEN);
        for node in nodes {
            let last = self.0.entry(place(set, node.as_ref())).or_default();
            (last.at, last.times) = (now, last.times.saturating_add(1));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_further_failure_waits_twice_as_long() {
        let (set, mut failures) = (DaemonSet::default(), Failures::default());
        let mut now = Timestamp::UNIX_EPOCH;
        assert_eq!(failures.left(&set, "n", now), None);
        for seconds in [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 900, 900] {
            failures.replaced(&set, ["n"].into_iter(), now);
            assert_eq!(failures.left(&set, "n", now), Some(Duration::from_secs(seconds)));
            assert_eq!(failures.left(&set, "other", now), None);
            now += Duration::from_secs(seconds);
            assert_eq!(failures.left(&set, "n", now), None, "{seconds}");
        }
        failures.replaced(&set, ["n"].into_iter(), now + FORGOTTEN);
        assert_eq!(failures.left(&set, "n", now + FORGOTTEN), Some(Duration::from_secs(1)));
    }

    #[test]
    fn a_new_template_begins_anew() {
        let (mut set, mut failures) = (DaemonSet::default(), Failures::default());
        failures.replaced(&set, ["n"].into_iter(), Timestamp::UNIX_EPOCH);
        set.metadata.generation = Some(2);
        assert_eq!(failures.left(&set, "n", Timestamp::UNIX_EPOCH), None);
    }
}
