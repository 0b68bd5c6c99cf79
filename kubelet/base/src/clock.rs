//! The system clock may be stepped while the kubelet runs, for example after booting a host whose RTC keeps local time.
//! Deadlines use [`monotonic_now`] time; where it is compared with external timestamps, [`ClockJumpDetector`] detects
//! the jump.

use jiff::{SignedDuration, Timestamp};
use std::sync::LazyLock;
use std::time::Instant;

/// Monotonic time, anchored to the system clock at the first call.
pub fn monotonic_now() -> Timestamp {
    static START: LazyLock<(Instant, Timestamp)> = LazyLock::new(|| (Instant::now(), Timestamp::now()));
    let (started, shown) = *START;
    shown.checked_add(started.elapsed()).unwrap_or(Timestamp::MAX)
}

/// Smaller offsets are NTP adjustments or short suspends.
const JUMP_THRESHOLD: SignedDuration = SignedDuration::from_secs(5);

/// Compares the system clock with monotonic time.
#[derive(Debug)]
pub struct ClockJumpDetector {
    last: (Instant, Timestamp),
}

impl Default for ClockJumpDetector {
    fn default() -> Self {
        Self {
            last: (Instant::now(), Timestamp::now()),
        }
    }
}

impl ClockJumpDetector {
    /// Whether the system clock has jumped since the last call.
    pub fn has_jumped(&mut self) -> bool {
        self.detect_jump(Instant::now(), Timestamp::now())
    }

    fn detect_jump(&mut self, now: Instant, shown: Timestamp) -> bool {
        let (then, before) = std::mem::replace(&mut self.last, (now, shown));
        let passed = SignedDuration::try_from(now.duration_since(then)).unwrap_or(SignedDuration::MAX);
        let off = shown.duration_since(before).saturating_sub(passed);
        off > JUMP_THRESHOLD || off < -JUMP_THRESHOLD
    }
}

impl ClockJumpDetector {
    /// For tests: acts as if the system clock had been stepped since the last call.
    pub fn simulate_step(&mut self, step: SignedDuration) {
        self.last.1 -= step;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn clock_jump_is_detected_once() {
        let (start, shown) = (Instant::now(), Timestamp::UNIX_EPOCH + SignedDuration::from_hours(10));
        let mut clock = ClockJumpDetector { last: (start, shown) };
        let mut has_jumped = |after: u64, shows: i64| {
            let shown = shown + SignedDuration::from_secs(shows);
            clock.detect_jump(start + Duration::from_secs(after), shown)
        };
        assert!(!has_jumped(60, 60) && !has_jumped(3600, 3602));
        assert!(has_jumped(3610, 12), "back by an hour");
        assert!(!has_jumped(3620, 22));
        assert!(has_jumped(3621, 7222), "forward");
    }
}
