//! A write budget for one object, and exponential back-off while the API server refuses its writes.
//!
//! The types here have no clock and do no I/O: the caller asks [`WriteBudget::wait`] before a write and reports the outcome after it.
//!
//! ```text
//! if let Some(pause) = budget.wait(now) { /* skip this object and return after `pause` */ }
//! match write().await {
//!     Ok(_) => if budget.written(now) { /* budget used up: log once, record an event */ },
//!     Err(error) if is_refusal(&error) => if budget.refused(now).first { /* log once */ },
//!     Err(_) => { /* not specific to this object: retry as usual */ }
//! }
//! ```

use std::time::Duration;

use daemon::backoff::BackoffSchedule;
use tokio::time::Instant;

/// The budget size and the back-off after rejected writes.
#[derive(Clone, Copy, Debug)]
pub struct BudgetLimits {
    /// Writes that are allowed without a pause.
    pub burst: u32,
    /// The time to regain one write.
    pub refill: Duration,
    /// The delay after the first rejection. It doubles with each further one.
    pub first_pause: Duration,
    /// The maximum delay after a rejection.
    pub longest_pause: Duration,
}

impl BudgetLimits {
    /// A burst of 30 writes, then 6 per minute. A rejected write is retried after 1 s, doubling up to 1 min.
    pub const DEFAULT: BudgetLimits = BudgetLimits {
        burst: 30,
        refill: Duration::from_secs(10),
        first_pause: Duration::from_secs(1),
        longest_pause: Duration::from_secs(60),
    };
}

impl Default for BudgetLimits {
    fn default() -> Self {
        BudgetLimits::DEFAULT
    }
}

/// Whether the API server rejected this request in a way that an immediate retry cannot fix.
///
/// That is any 4xx except 401, 404, 409, 410 and 429, which describe the caller's credentials, stale state or load; and 500, which is the answer when an
/// admission webhook cannot be called.
pub fn is_refusal(error: &client::Error) -> bool {
    matches!(error, client::Error::Api(error) if is_refusal_code(error.code.into()))
}

/// [`is_refusal`] for an HTTP status code.
pub(crate) fn is_refusal_code(code: i64) -> bool {
    (400..=500).contains(&code) && ![401, 404, 409, 410, 429].contains(&code)
}

/// The back-off after a rejected write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RejectionBackoff {
    /// How long to wait before the next attempt.
    pub pause: Duration,
    /// Whether this is the first of consecutive rejections, which is the one to log.
    pub first: bool,
}

/// The write budget (a token bucket) and rejection back-off of one object.
#[derive(Clone, Debug, Default)]
pub struct WriteBudget {
    limits: BudgetLimits,
    /// When the bucket is full again.
    full_at: Option<Instant>,
    /// Whether the bucket ran empty since it was last full.
    exhausted: bool,
    refusals: u32,
    retry_at: Option<Instant>,
}

impl WriteBudget {
    pub fn new(limits: BudgetLimits) -> WriteBudget {
        WriteBudget {
            limits,
            ..WriteBudget::default()
        }
    }

    /// How long the next write must wait, or `None` if it may be sent now.
    pub fn wait(&self, now: Instant) -> Option<Duration> {
        let wait = self.until_refilled(now).max(left(self.retry_at, now));
        (!wait.is_zero()).then_some(wait)
    }

    /// Deducts `writes` from the budget, which may go negative. Returns true if that exhausted it, and then not again
    /// until it has refilled completely.
    pub fn spend(&mut self, writes: u32, now: Instant) -> bool {
        let owed = left(self.full_at, now);
        self.exhausted &= !owed.is_zero();
        self.full_at = now.checked_add(owed.saturating_add(self.limits.refill.saturating_mul(writes)));
        let used_up = !self.exhausted && !self.until_refilled(now).is_zero();
        self.exhausted |= used_up;
        used_up
    }

    /// Records an accepted write: resets the back-off and spends one write. Returns the result of
    /// [`WriteBudget::spend`].
    pub fn written(&mut self, now: Instant) -> bool {
        self.accepted();
        self.spend(1, now)
    }

    /// Resets the back-off without spending, for callers that only limit rejected writes.
    pub fn accepted(&mut self) {
        (self.refusals, self.retry_at) = (0, None);
    }

    /// Records a rejected write and starts or doubles the back-off.
    pub fn refused(&mut self, now: Instant) -> RejectionBackoff {
        self.refusals = self.refusals.saturating_add(1);
        let pause = BackoffSchedule::new(self.limits.first_pause, self.limits.longest_pause).delay_after(self.refusals);
        self.retry_at = now.checked_add(pause);
        RejectionBackoff {
            pause,
            first: self.refusals == 1,
        }
    }

    /// Whether the budget was used up and has not refilled completely since.
    pub(crate) fn is_exhausted(&self, now: Instant) -> bool {
        self.exhausted && !left(self.full_at, now).is_zero()
    }

    /// Whether the budget can be dropped: it is full, and a retry is overdue by the longest pause, so the caller has stopped trying.
    pub fn is_idle(&self, now: Instant) -> bool {
        let abandoned = |at: Instant| now.saturating_duration_since(at) > self.limits.longest_pause;
        left(self.full_at, now).is_zero() && self.retry_at.is_none_or(abandoned)
    }

    /// The time until the bucket holds one write.
    fn until_refilled(&self, now: Instant) -> Duration {
        let spare = self.limits.refill.saturating_mul(self.limits.burst.saturating_sub(1));
        left(self.full_at, now).saturating_sub(spare)
    }
}

fn left(until: Option<Instant>, now: Instant) -> Duration {
    until.map_or(Duration::ZERO, |until| until.saturating_duration_since(now))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn burst_is_free_then_writes_follow_the_refill_rate() {
        let mut budget = WriteBudget::default();
        let mut now = Instant::now();
        for write in 1..=30 {
            assert_eq!(budget.wait(now), None);
            assert_eq!(budget.written(now), write == 30);
        }
        for _ in 0..100 {
            assert_eq!(budget.wait(now), Some(10 * SECOND));
            now += 10 * SECOND;
            assert_eq!(budget.wait(now), None);
            assert!(!budget.written(now), "exhaustion is reported once");
        }
        assert!(budget.is_exhausted(now));
        now += 300 * SECOND;
        assert!(budget.is_idle(now) && !budget.is_exhausted(now));
        assert!(budget.spend(32, now), "and again after a full refill");
        assert_eq!(budget.wait(now), Some(30 * SECOND));
    }

    #[test]
    fn rejected_writes_back_off_until_one_is_accepted() {
        let mut budget = WriteBudget::default();
        let mut now = Instant::now();
        for seconds in [1, 2, 4, 8, 16, 32, 60, 60] {
            let pause = seconds * SECOND;
            let first = seconds == 1;
            assert_eq!(budget.refused(now), RejectionBackoff { pause, first });
            assert_eq!(budget.wait(now), Some(pause));
            now += pause;
            assert_eq!(budget.wait(now), None);
            assert!(!budget.is_idle(now));
        }
        budget.written(now);
        assert_eq!(budget.refused(now).pause, SECOND);
    }

    #[test]
    fn stale_state_and_overload_are_not_rejections() {
        assert!([400, 403, 413, 422, 500].into_iter().all(is_refusal_code));
        assert!(
            ![200, 401, 404, 409, 410, 429, 503, 504]
                .into_iter()
                .any(is_refusal_code)
        );
        assert!(!is_refusal(&client::Error::Transport("connection reset".into())));
    }
}
