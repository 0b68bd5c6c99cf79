//! CPU usage rates, computed from two counter samples.

use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::path::{Path, PathBuf};

/// Closer samples are too noisy.
const MIN_SAMPLE_INTERVAL: SignedDuration = SignedDuration::from_secs(5);

struct CpuSample {
    at: Timestamp,
    total: u64,
    rate: Option<u64>,
}

/// The last sample of each cgroup.
#[derive(Default)]
pub struct CpuRateTracker(Mutex<HashMap<PathBuf, CpuSample>>);

impl CpuRateTracker {
    /// Records a cgroup's cumulative CPU nanoseconds and returns its recent usage in nanocores; `None` for the first
    /// sample.
    pub(crate) fn record(&self, path: &Path, total: u64, now: Timestamp) -> Option<u64> {
        let mut all = self.0.lock();
        let Some(last) = all.get_mut(path) else {
            let sample = CpuSample {
                at: now,
                total,
                rate: None,
            };
            all.insert(path.to_path_buf(), sample);
            return None;
        };
        let passed = now.duration_since(last.at);
        if passed >= MIN_SAMPLE_INTERVAL {
            let used = u128::from(total.saturating_sub(last.total)) * 1_000_000_000;
            let rate = used / passed.as_nanos().unsigned_abs().max(1);
            *last = CpuSample {
                at: now,
                total,
                rate: u64::try_from(rate).ok(),
            };
        }
        last.rate
    }

    /// Discards samples older than `before`.
    pub(crate) fn prune(&self, before: Timestamp) {
        self.0.lock().retain(|_, sample| sample.at >= before);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_is_usage_between_samples() {
        let rates = CpuRateTracker::default();
        let at = |second: i64| Timestamp::from_second(second).unwrap();
        let path = Path::new("/kubepods");
        for (second, total, rate) in [
            (0, 1_000_000_000, None),
            (1, 2_000_000_000, None),
            (10, 6_000_000_000, Some(500_000_000)),
            (12, 9_000_000_000, Some(500_000_000)),
            (20, 6_000_000_000, Some(0)),
        ] {
            assert_eq!(rates.record(path, total, at(second)), rate, "after {second} s");
        }
        rates.prune(at(21));
        assert_eq!(rates.record(path, 0, at(30)), None);
    }
}
