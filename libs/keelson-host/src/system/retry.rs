//! Waits for a blocking operation to succeed.

use std::time::{Duration, Instant};

use anyhow::Result;

const INTERVAL: Duration = Duration::from_millis(500);

/// Calls `attempt` until it succeeds, and at least once.
///
/// # Errors
///
/// The last attempt's, once `timeout` has passed.
pub fn retry_for<T>(timeout: Duration, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let start = Instant::now();
    loop {
        match attempt() {
            Err(_) if start.elapsed() < timeout => std::thread::sleep(INTERVAL),
            outcome => return outcome,
        }
    }
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    #[test]
    fn failure_is_retried_only_before_the_timeout() {
        for (timeout, expected) in [(Duration::ZERO, Err("first".to_owned())), (Duration::MAX, Ok(2))] {
            let mut outcomes = [Err(anyhow!("first")), Ok(2)].into_iter();
            let outcome = retry_for(timeout, || outcomes.next().unwrap());
            assert_eq!(outcome.map_err(|error| error.to_string()), expected);
        }
    }
}
