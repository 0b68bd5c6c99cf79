//! Finds the endpoints of a backend that stay unreachable although they are ready, for an event on their Service.

use std::collections::HashMap;
use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// A pod that is stopping or restarting leaves the endpoints within this time.
const MIN_DURATION: Duration = Duration::from_secs(30);
/// Failures that are further apart are unrelated.
const MAX_GAP: Duration = Duration::from_mins(2);
const REPEAT_INTERVAL: Duration = Duration::from_mins(5);
const MAX_TRACKED_ENDPOINTS: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct ConnectFailures {
    state: Mutex<State>,
    /// It is usually false, which requests can see without taking the lock.
    has_streaks: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    streaks: HashMap<SocketAddr, Streak>,
    reported_at: Option<Instant>,
}

#[derive(Debug)]
struct Streak {
    first: Instant,
    last: Instant,
    error: String,
}

impl ConnectFailures {
    pub(crate) fn record(&self, endpoint: SocketAddr, error: &dyn Display, now: Instant) {
        let streaks = &mut self.state.lock().streaks;
        self.has_streaks.store(true, Ordering::Relaxed);
        streaks.retain(|_, streak| now - streak.last < MAX_GAP);
        if let Some(streak) = streaks.get_mut(&endpoint) {
            streak.last = now;
        } else if streaks.len() < MAX_TRACKED_ENDPOINTS {
            let streak = Streak {
                first: now,
                last: now,
                error: error.to_string(),
            };
            streaks.insert(endpoint, streak);
        }
    }

    pub(crate) fn record_success(&self, endpoint: SocketAddr) {
        if self.has_streaks.load(Ordering::Relaxed) {
            self.state.lock().streaks.remove(&endpoint);
        }
    }

    /// One of the `ready` endpoints that keeps failing, with its first error, unless one was reported recently.
    pub(crate) fn take_report(&self, ready: &[SocketAddr], now: Instant) -> Option<(SocketAddr, String)> {
        let mut state = self.state.lock();
        // A pod that was unready in between starts again.
        state
            .streaks
            .retain(|endpoint, streak| now - streak.last < MAX_GAP && ready.contains(endpoint));
        self.has_streaks.store(!state.streaks.is_empty(), Ordering::Relaxed);
        if state.reported_at.is_some_and(|time| now - time < REPEAT_INTERVAL) {
            return None;
        }
        let mut streaks = state.streaks.iter();
        let (endpoint, streak) = streaks.find(|(_, streak)| streak.last - streak.first >= MIN_DURATION)?;
        let report = (*endpoint, streak.error.clone());
        state.reported_at = Some(now);
        Some(report)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn success_ends_a_streak() {
        let endpoint: SocketAddr = "10.0.0.1:80".parse().unwrap();
        let (failures, start) = (ConnectFailures::default(), Instant::now());
        failures.record(endpoint, &"refused", start);
        failures.record_success(endpoint);
        failures.record(endpoint, &"refused", start + MIN_DURATION);
        assert_eq!(failures.take_report(&[endpoint], start + MIN_DURATION), None);
    }

    #[test]
    fn only_a_lasting_failure_of_a_ready_endpoint_is_reported() {
        let endpoint: SocketAddr = "10.0.0.1:80".parse().unwrap();
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        for (seconds, is_ready, expected) in [
            ([0, 1, 29], true, false),
            ([0, 1, 30], true, true),
            ([0, 1, 30], false, false),
            ([0, 1, 200], true, false),
        ] {
            let failures = ConnectFailures::default();
            for second in seconds {
                failures.record(endpoint, &"refused", at(second));
            }
            let ready = Vec::from_iter(is_ready.then_some(endpoint));
            let report = |delay| failures.take_report(&ready, at(seconds[2] + delay));
            assert_eq!(report(1).is_some(), expected, "{seconds:?} {is_ready}");
            assert_eq!(report(2), None);
        }
    }
}
