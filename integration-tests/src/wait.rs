//! Polling for a condition, so that tests need no fixed sleeps.

use std::time::{Duration, Instant};

/// Generous, for slow machines.
const POLL_TIMEOUT: Duration = Duration::from_secs(90);
/// Most attempts start kubectl, so at the shortest interval a long wait would take half a core from what it waits for.
const MIN_INTERVAL: Duration = Duration::from_millis(100);
const MAX_INTERVAL: Duration = Duration::from_millis(700);

/// Retries `ask` until it succeeds. Panics with its last error after the timeout.
pub fn poll<T>(what: &str, ask: impl Fn() -> Result<T, String>) -> T {
    let started = Instant::now();
    loop {
        match ask() {
            Ok(value) => return value,
            Err(reason) if started.elapsed() > POLL_TIMEOUT => {
                panic!("{what}: timed out after {POLL_TIMEOUT:?}: {reason}")
            }
            Err(_) => std::thread::sleep((started.elapsed() / 4).clamp(MIN_INTERVAL, MAX_INTERVAL)),
        }
    }
}

/// Waits until a condition holds. Panics after the timeout.
pub fn eventually(what: &str, holds: impl Fn() -> bool) {
    poll(what, || holds().then_some(()).ok_or_else(String::new));
}
