//! Waiting for times that are stored in objects, unaffected by steps of the system clock.

use std::collections::BTreeMap;
use std::time::Instant;

use jiff::Timestamp;

/// A reading of both clocks: the wall clock for times in objects, the monotonic one for this process's own intervals.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    pub wall: Timestamp,
    pub monotonic: Instant,
}

impl Now {
    pub fn read() -> Self {
        Self {
            wall: Timestamp::now(),
            // The runtime's clock, which the simulation controls.
            monotonic: tokio::time::Instant::now().into_std(),
        }
    }
}

impl Now {
    /// For tests: the reading after `seconds`, during which the wall clock also jumped by `step` seconds.
    pub fn after_step(self, seconds: u32, step: i64) -> Self {
        Self {
            wall: self.wall + jiff::SignedDuration::from_secs(i64::from(seconds) + step),
            monotonic: self.monotonic + std::time::Duration::from_secs(seconds.into()),
        }
    }
}

/// Compares each stored time with the wall clock only once, and follows the monotonic clock from then on.
#[derive(Debug, Default)]
pub struct AnchoredClock(BTreeMap<Timestamp, Now>);

impl AnchoredClock {
    /// The current time to compare `stored` with.
    pub fn now_for(&mut self, stored: Timestamp, now: Now) -> Timestamp {
        let anchor = self.0.entry(stored).or_insert(now);
        anchor.wall + now.monotonic.duration_since(anchor.monotonic)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn clock_step_does_not_change_the_age_of_a_known_time() {
        for step in [3600, -3600] {
            let mut clock = AnchoredClock::default();
            let start = Now::read();
            let stored = start.wall - Duration::from_secs(100);
            assert_eq!(clock.now_for(stored, start), start.wall);
            let later = start.after_step(10, step);
            assert_eq!(clock.now_for(stored, later), stored + Duration::from_secs(110));
            assert_eq!(clock.now_for(later.wall, later), later.wall, "written after the step");
        }
    }
}
