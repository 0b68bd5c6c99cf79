//! Polling for a condition, so that tests need no fixed sleeps.

use std::time::{Duration, Instant};

/// Generous, for slow machines.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(90);
const DEFAULT_INTERVAL: Duration = Duration::from_millis(100);
/// Most attempts start kubectl, so at the shortest interval a long wait would take half a core from what it waits for.
const MAX_INTERVAL: Duration = Duration::from_millis(700);

/// A deadline, and the pause between attempts. Several conditions can share one.
#[derive(Clone, Copy)]
pub struct Wait {
    started: Instant,
    timeout: Duration,
    min_interval: Duration,
    max_interval: Duration,
}

impl Wait {
    /// The time counts from this call.
    pub fn at_most(timeout: Duration) -> Self {
        Self {
            started: Instant::now(),
            timeout,
            min_interval: DEFAULT_INTERVAL,
            max_interval: DEFAULT_INTERVAL,
        }
    }

    #[must_use]
    pub fn every(self, interval: Duration) -> Self {
        Self {
            min_interval: interval,
            max_interval: interval,
            ..self
        }
    }

    pub fn remaining(&self) -> Duration {
        self.timeout.saturating_sub(self.started.elapsed())
    }

    fn interval(&self) -> Duration {
        (self.started.elapsed() / 4).clamp(self.min_interval, self.max_interval)
    }

    /// Retries `ask` until it succeeds.
    ///
    /// # Errors
    ///
    /// Its last error, after the timeout.
    pub fn try_poll<T, E>(&self, mut ask: impl FnMut() -> Result<T, E>) -> Result<T, E> {
        loop {
            match ask() {
                Err(_) if !self.remaining().is_zero() => std::thread::sleep(self.interval()),
                result => return result,
            }
        }
    }

    /// Retries `ask` until it succeeds. Panics with its last error after the timeout.
    #[track_caller]
    pub fn poll<T>(&self, what: &str, ask: impl FnMut() -> Result<T, String>) -> T {
        match self.try_poll(ask) {
            Ok(value) => value,
            Err(reason) => panic!("{what}: timed out after {:?}: {reason}", self.timeout),
        }
    }

    /// Waits until a condition holds. Panics after the timeout.
    #[track_caller]
    pub fn until(&self, what: &str, mut holds: impl FnMut() -> bool) {
        self.poll(what, || holds().then_some(()).ok_or_else(String::new));
    }

    /// The pause after a failed attempt in an async loop. Panics with `failure` after the timeout.
    #[track_caller]
    pub fn pause(&self, failure: &str) -> tokio::time::Sleep {
        let timeout = self.timeout;
        assert!(!self.remaining().is_zero(), "timed out after {timeout:?}: {failure}");
        tokio::time::sleep(self.interval())
    }
}

/// The wait for a cluster, whose pauses grow.
impl Default for Wait {
    fn default() -> Self {
        Self {
            max_interval: MAX_INTERVAL,
            ..Self::at_most(DEFAULT_TIMEOUT)
        }
    }
}

/// [`Wait::poll`] with the default times.
#[track_caller]
pub fn poll<T>(what: &str, ask: impl Fn() -> Result<T, String>) -> T {
    Wait::default().poll(what, ask)
}

/// [`Wait::until`] with the default times.
#[track_caller]
pub fn eventually(what: &str, holds: impl Fn() -> bool) {
    Wait::default().until(what, holds);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_end_with_the_first_success_or_the_timeout() {
        for (timeout, expected) in [(Duration::MAX, Ok(3)), (Duration::ZERO, Err(1))] {
            let mut attempts = [Err(1), Err(2), Ok(3), Ok(4)].into_iter();
            let wait = Wait::at_most(timeout).every(Duration::ZERO);
            assert_eq!(wait.try_poll(|| attempts.next().unwrap()), expected);
        }
    }

    #[test]
    #[should_panic(expected = "the pod: timed out after 0ns: Pending")]
    fn timeout_shows_the_last_error() {
        Wait::at_most(Duration::ZERO).poll("the pod", || Err::<(), _>("Pending".to_owned()));
    }

    #[tokio::test]
    #[should_panic(expected = "timed out after 0ns: Pending")]
    async fn pause_fails_after_the_timeout() {
        Wait::at_most(Duration::ZERO).pause("Pending").await;
    }
}
