//! Limits how often the kubelet writes one object. Pure: the current time is passed as an argument.

use crate::cluster::ClusterApiError;
use controller::budget::{BudgetLimits, WriteBudget};
use daemon::backoff::BackoffSchedule;
use std::time::Duration;
use tokio::time::Instant;

/// Larger than a controller's budget, because traffic follows a pod's readiness: a status is at most 3 s late.
const LIMITS: BudgetLimits = BudgetLimits {
    burst: 60,
    refill: Duration::from_secs(3),
    first_pause: Duration::from_millis(500),
    longest_pause: Duration::from_secs(10),
};
/// Back-off after errors unrelated to the object, such as overload or expired credentials.
const SERVER_ERROR: BackoffSchedule = BackoffSchedule::new(Duration::from_millis(500), Duration::from_secs(4));
/// Can be short, because a request that reaches no server puts no load on the cluster.
const UNREACHABLE: Duration = Duration::from_millis(500);

/// The reason of the Warning event for an exhausted budget.
pub const EXHAUSTED_REASON: &str = "WriteBudgetExhausted";
/// The message of that event.
pub const EXHAUSTED_MESSAGE: &str = "The kubelet writes this object too often and now waits 3 s between writes. \
    Look for a controller or admission webhook that reverts its changes, or for a probe or device that is flapping.";

/// The write budget and the retry back-off of one object.
#[derive(Debug)]
pub struct WritePacer {
    budget: WriteBudget,
    errors: u32,
    retry_at: Option<Instant>,
}

impl Default for WritePacer {
    fn default() -> Self {
        Self {
            budget: WriteBudget::new(LIMITS),
            errors: 0,
            retry_at: None,
        }
    }
}

impl WritePacer {
    /// How long the next write must wait, or `None` if it may be sent now.
    pub fn wait(&self, now: Instant) -> Option<Duration> {
        let retry = self.retry_at.filter(|at| *at > now).map(|at| at - now);
        retry.max(self.budget.wait(now))
    }

    /// Records the outcome of a write. Returns true if the write exhausted the budget, but only once until the budget
    /// has refilled.
    pub fn record(&mut self, outcome: Result<(), &ClusterApiError>, now: Instant) -> bool {
        match outcome {
            Ok(()) => self.reset_backoff(),
            Err(ClusterApiError::Conflict(_)) => {}
            Err(ClusterApiError::Refused(_)) => {
                self.budget.refused(now);
            }
            Err(ClusterApiError::Unreachable(_)) => {
                self.retry_at = Some(now + UNREACHABLE);
                return false;
            }
            Err(ClusterApiError::NotFound(_) | ClusterApiError::Failed(_)) => {
                self.errors = self.errors.saturating_add(1);
                self.retry_at = Some(now + SERVER_ERROR.delay_after(self.errors));
                return false;
            }
        }
        self.budget.spend(1, now)
    }

    /// Ends the back-off without spending from the budget.
    pub fn reset_backoff(&mut self) {
        self.budget.accepted();
        (self.errors, self.retry_at) = (0, None);
    }

    /// Whether the pacer may be dropped.
    pub fn is_idle(&self, now: Instant) -> bool {
        self.budget.is_idle(now) && self.retry_at.is_none_or(|at| at + LIMITS.longest_pause < now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sustained_rate_never_exceeds_20_requests_per_minute() {
        let answers = [
            Ok(()),
            Err(ClusterApiError::Conflict(String::new())),
            Err(ClusterApiError::Refused(String::new())),
            Err(ClusterApiError::Failed(String::new())),
        ];
        for (pattern, limit) in [
            (&[0][..], 20),
            (&[1], 20),
            (&[2], 6),
            (&[3], 15),
            (&[0, 1], 20),
            (&[0, 2], 20),
        ] {
            let (mut pacer, start) = (WritePacer::default(), Instant::now());
            let (mut now, mut requests) = (start, 0);
            for index in pattern.iter().cycle().take(10_000) {
                now += pacer.wait(now).unwrap_or_default();
                pacer.record(answers[*index].as_ref().copied(), now);
                requests += u32::from((300..360).contains(&(now - start).as_secs()));
            }
            assert_eq!(requests, limit, "{pattern:?}");
        }
    }
}
