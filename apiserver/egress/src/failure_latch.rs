//! Logs a persistent failure once when it starts and once when it ends.

use std::sync::atomic::{AtomicBool, Ordering};

#[derive(Debug, Default)]
pub struct FailureLatch(AtomicBool);

impl FailureLatch {
    /// Records a failure. Returns true if it is new.
    pub fn record_failure(&self) -> bool {
        !self.0.swap(true, Ordering::Relaxed)
    }

    /// Records a success. Returns true if it ends a failure.
    pub fn record_success(&self) -> bool {
        // Load first: failures are rare and callers are concurrent.
        self.0.load(Ordering::Relaxed) && self.0.swap(false, Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_transitions_are_reported() {
        let latch = FailureLatch::default();
        assert!(!latch.record_success());
        assert_eq!(
            [
                latch.record_failure(),
                latch.record_failure(),
                latch.record_success(),
                latch.record_success()
            ],
            [true, false, true, false]
        );
        assert!(latch.record_failure());
    }
}
