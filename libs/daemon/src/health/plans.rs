//! The outcome of the work that a daemon exists for.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::failure_log::FailureLog;
use crate::watchdog::{self, Watch};
use crate::weak_list::WeakList;

static PLANS: WeakList<Mutex<PlanState>> = WeakList::new();

/// A [`FailureLog`] whose failures make the daemon unhealthy. Failures that one user's object can cause belong in a
/// plain `FailureLog`.
#[derive(Debug)]
pub struct PlanLog {
    what: &'static str,
    log: FailureLog,
    state: Arc<Mutex<PlanState>>,
}

#[derive(Debug)]
struct PlanState {
    what: &'static str,
    applied: Option<Instant>,
    /// The start of the current failures, and the last error.
    failure: Option<(Instant, String)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PlanStatus {
    pub what: &'static str,
    /// The time since the last success.
    pub age: Option<Duration>,
    /// For how long it has been failing, and the last error.
    pub failure: Option<(Duration, String)>,
}

impl PlanLog {
    /// As [`FailureLog::new`]. `what` must be unique in the process.
    pub fn new(what: &'static str, remedy: &'static str) -> Self {
        let state = PLANS.add(Mutex::new(PlanState {
            what,
            applied: None,
            failure: None,
        }));
        Self {
            what,
            log: FailureLog::new(what, remedy),
            state,
        }
    }

    /// For work on single objects, whose failures say nothing about the daemon.
    pub fn for_successes(what: &'static str) -> Self {
        Self::new(what, "")
    }

    /// Has the watchdog watch one attempt, until the result is dropped.
    pub fn attempt(&self) -> Watch {
        watchdog::watch(self.what)
    }

    pub fn succeeded(&self) {
        self.log.succeeded();
        let mut state = self.state.lock();
        state.applied = Some(Instant::now());
        state.failure = None;
    }

    pub fn failed(&self, error: &dyn Display) {
        self.log.failed(error);
        let mut state = self.state.lock();
        let since = state.failure.take().map_or_else(Instant::now, |(since, _)| since);
        state.failure = Some((since, format!("{error:#}")));
    }
}

pub(super) fn statuses() -> Vec<PlanStatus> {
    let status = |state: &Arc<Mutex<PlanState>>| {
        let state = state.lock();
        PlanStatus {
            what: state.what,
            age: state.applied.map(|applied| applied.elapsed()),
            failure: state.failure.clone().map(|(since, error)| (since.elapsed(), error)),
        }
    };
    PLANS.live().iter().map(status).collect()
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn failure_lasts_from_the_first_error_to_the_next_success() {
        const WHAT: &str = "apply test rules";
        const STEP: Duration = Duration::from_secs(5);
        let status = || statuses().into_iter().find(|status| status.what == WHAT).unwrap();
        let plan = PlanLog::new(WHAT, "");
        assert_eq!(status().age, None);
        plan.succeeded();
        for error in ["first", "second"] {
            advance(STEP).await;
            plan.failed(&error);
        }
        assert_eq!(status().age, Some(STEP * 2));
        assert_eq!(status().failure, Some((STEP, "second".to_owned())));
        plan.succeeded();
        assert_eq!(status().failure, None);
    }
}
