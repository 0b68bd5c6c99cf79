//! Failure logging for recurring tasks: an error is logged once as a warning with its remedy, then at debug level until
//! it changes or the task succeeds.
//!
//! [`crate::tasks`] shows the status of each task.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;

use crate::weak_list::WeakList;

/// The number of distinct errors remembered; further ones are logged every time.
const MAX_REMEMBERED_ERRORS: usize = 16;

/// All recurring tasks of this process.
static REGISTRY: WeakList<Mutex<FailureLogState>> = WeakList::new();

/// A recurring task, and its failures since its last success.
#[derive(Debug)]
pub struct FailureLog {
    what: &'static str,
    remedy: &'static str,
    state: Arc<Mutex<FailureLogState>>,
}

#[derive(Debug)]
struct FailureLogState {
    what: &'static str,
    logged: BTreeSet<String>,
    went_well: Option<SystemTime>,
    fails: Option<FailureStreak>,
}

/// A task's failures since its last success.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FailureStreak {
    pub since: SystemTime,
    /// The number of failures.
    pub times: u64,
    /// The last error.
    pub error: String,
}

/// The combined status of all instances of a task.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TaskStatus {
    /// The last success: the earliest among failing instances, or else the latest. `None` before the first success.
    pub went_well: Option<SystemTime>,
    /// The current failures, longest-running first.
    pub fails: Vec<FailureStreak>,
}

impl FailureLog {
    /// `what` names the task, and `remedy` says what an operator should check when it fails.
    pub fn new(what: &'static str, remedy: &'static str) -> Self {
        let state = REGISTRY.add(Mutex::new(FailureLogState {
            what,
            logged: BTreeSet::new(),
            went_well: None,
            fails: None,
        }));
        Self { what, remedy, state }
    }

    pub fn failed(&self, error: &dyn Display) {
        let error = format!("{error:#}");
        if self.record_failure(&error) {
            tracing::warn!(%error, remedy = self.remedy, "{}", self.what);
        } else {
            tracing::debug!(%error, "{}", self.what);
        }
    }

    /// Records a failure that the caller logs itself. Returns whether the error is new, and so deserves a warning.
    pub fn record_failure(&self, error: &dyn Display) -> bool {
        // Without `#`, an anyhow error omits its causes.
        let error = format!("{error:#}");
        let mut state = self.state.lock();
        let fails = state.fails.get_or_insert_with(|| FailureStreak {
            since: SystemTime::now(),
            times: 0,
            error: String::new(),
        });
        fails.times = fails.times.saturating_add(1);
        fails.error.clone_from(&error);
        if state.logged.contains(&error) {
            return false;
        }
        if state.logged.len() < MAX_REMEMBERED_ERRORS {
            state.logged.insert(error);
        }
        true
    }

    pub fn succeeded(&self) {
        if self.record_success() {
            tracing::info!("{}: recovered", self.what);
        }
    }

    /// Records a success that the caller logs itself. Returns whether the task had been failing.
    pub(crate) fn record_success(&self) -> bool {
        let mut state = self.state.lock();
        state.went_well = Some(SystemTime::now());
        state.logged.clear();
        state.fails.take().is_some()
    }
}

/// The status of every task, by name.
pub(crate) fn task_statuses() -> BTreeMap<&'static str, TaskStatus> {
    let mut found: BTreeMap<&'static str, TaskStatus> = BTreeMap::new();
    let mut of_failing: BTreeMap<&'static str, Option<SystemTime>> = BTreeMap::new();
    for state in REGISTRY.live() {
        let state = state.lock();
        let status = found.entry(state.what).or_default();
        status.went_well = status.went_well.max(state.went_well);
        if let Some(fails) = &state.fails {
            status.fails.push(fails.clone());
            let earliest = of_failing.entry(state.what).or_insert(state.went_well);
            *earliest = (*earliest).min(state.went_well);
        }
    }
    for (what, status) in &mut found {
        status.fails.sort_by_key(|fails| fails.since);
        status.went_well = of_failing.get(what).copied().unwrap_or(status.went_well);
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_is_new_once_until_it_changes_or_the_task_succeeds() {
        let lease = FailureLog::new("renew the lease", "start the API server");
        assert!(lease.record_failure(&"refused"));
        assert!(!lease.record_failure(&"refused"));
        assert!(lease.record_failure(&"timed out"));
        assert!(!lease.record_failure(&"refused"), "two servers, each with its failure");
        assert!(lease.record_success());
        assert!(!lease.record_success());
        assert!(lease.record_failure(&"refused"));
    }

    #[test]
    fn failing_instance_is_not_hidden_by_healthy_ones() {
        const TASK_NAME: &str = "water the plants";
        let [first, second, third] = [(); 3].map(|()| FailureLog::new(TASK_NAME, ""));
        first.succeeded();
        let early = task_statuses()[TASK_NAME].went_well;
        assert!(early.is_some() && task_statuses()[TASK_NAME].fails.is_empty());
        second.succeeded();
        first.failed(&"no water");
        first.failed(&"no can");
        let status = &task_statuses()[TASK_NAME];
        assert_eq!(status.went_well, early);
        let fails: Vec<_> = status
            .fails
            .iter()
            .map(|fails| (fails.times, fails.error.as_str()))
            .collect();
        assert_eq!(fails, [(2, "no can")]);
        third.failed(&"no plants");
        assert_eq!(
            task_statuses()[TASK_NAME].went_well,
            None,
            "it never went well for one of them"
        );
        drop((first, second, third));
        assert!(!task_statuses().contains_key(TASK_NAME));
    }
}
