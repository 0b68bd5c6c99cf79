//! Back-off for terminating namespaces whose content does not shrink. A sweep lists every resource, so it is expensive even when it deletes nothing.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;

const LONGEST_PAUSE: Duration = Duration::from_secs(60);

/// For each namespace by name: what the last sweep left, and since when that has not changed.
#[derive(Debug, Default)]
pub struct Sweeps(HashMap<String, (Left, Instant)>);

/// The namespace's UID, the number of objects and finalizers left, and the number of resources that could not be emptied.
pub type Left = (String, usize, usize);

impl Sweeps {
    /// The shortest pause before the next sweep: half the time that the namespace has been stuck, so a short wait for a finalizer stays short.
    pub fn pause(&mut self, namespace: &str, left: Left, now: Instant) -> Duration {
        let since = match self.0.get(namespace) {
            Some((before, since)) if *before == left => *since,
            _ => now,
        };
        self.0.insert(namespace.to_owned(), (left, since));
        (now.saturating_duration_since(since) / 2).min(LONGEST_PAUSE)
    }

    /// Forgets a namespace that needs no more sweeps.
    pub fn forget(&mut self, namespace: &str) {
        self.0.remove(namespace);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_grows_until_something_is_removed() {
        let (mut sweeps, start) = (Sweeps::default(), Instant::now());
        for (second, objects, pause) in [(0, 2, 0), (10, 2, 5), (600, 2, 60), (660, 1, 0), (664, 1, 2)] {
            let now = start + Duration::from_secs(second);
            assert_eq!(sweeps.pause("team", ("uid".into(), objects, 0), now).as_secs(), pause);
        }
    }
}
