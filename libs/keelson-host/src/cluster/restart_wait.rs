//! How long a command has waited for an API server that is restarting. All its requests share one wait.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// A renewal or an upgrade restarts an API server within this time.
pub(super) const RESTART_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, PartialEq)]
pub(super) enum WaitState {
    Started,
    Waiting,
    TimedOut,
}

#[derive(Debug, Default)]
pub(super) struct RestartWait {
    away_since: Mutex<Option<Instant>>,
}

impl RestartWait {
    pub(super) fn record_response(&self) {
        *self.away_since() = None;
    }

    pub(super) fn record_absence(&self, now: Instant) -> WaitState {
        let mut away_since = self.away_since();
        match *away_since {
            None => {
                *away_since = Some(now);
                WaitState::Started
            }
            Some(start) if now - start < RESTART_TIMEOUT => WaitState::Waiting,
            Some(_) => WaitState::TimedOut,
        }
    }

    fn away_since(&self) -> MutexGuard<'_, Option<Instant>> {
        self.away_since.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_response_starts_a_new_wait() {
        let (wait, start) = (RestartWait::default(), Instant::now());
        let at = |seconds| wait.record_absence(start + Duration::from_secs(seconds));
        assert_eq!(
            [at(0), at(29), at(30), at(100)],
            [
                WaitState::Started,
                WaitState::Waiting,
                WaitState::TimedOut,
                WaitState::TimedOut
            ]
        );
        wait.record_response();
        assert_eq!(at(101), WaitState::Started);
    }
}
