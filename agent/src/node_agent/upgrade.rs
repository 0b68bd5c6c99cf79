//! Starts the job that upgrades this node, and picks up its result. The agent keeps no state about it in memory, because
//! the job restarts the agent.

use std::time::Duration;

use anyhow::Result;
use keelson_api::node_agent::{ActionResult, NodeAction};
use keelson_host::node::upgrade_job;

pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often to look for a release that no operation has installed.
pub(super) const EXPIRY_INTERVAL: Duration = Duration::from_secs(3600);

#[derive(Debug, PartialEq)]
pub(crate) enum JobState {
    Idle,
    /// The job is running, or about to.
    Busy,
    Finished(ActionResult),
}

/// The state to report, and whether to start the job. `requested` is the ID of an action that is not reported as
/// finished, and `is_announced` is `status.upgrading`.
pub(crate) fn decide(
    requested: Option<&str>,
    is_announced: bool,
    is_running: bool,
    result: Option<ActionResult>,
) -> (JobState, bool) {
    match (requested, result) {
        _ if is_running => (JobState::Busy, false),
        (None, _) => (JobState::Idle, false),
        (Some(id), Some(result)) if result.id == id => (JobState::Finished(result), false),
        // The status comes first, so that the next operation's quorum check sees the job even if this one is canceled
        // now. A job that has ended without a result was interrupted, and resumes.
        _ => (JobState::Busy, is_announced),
    }
}

pub(super) fn tend(action: Option<&NodeAction>, is_announced: bool) -> JobState {
    let action = action.filter(|action| action.upgrade.is_some());
    if action.is_none() && !is_announced {
        // What stays only wastes disk space.
        let _ = upgrade_job::remove_expired();
        return JobState::Idle;
    }
    // systemctl can fail while systemd is being upgraded or reloaded, and the job may be running.
    let Ok(is_running) = upgrade_job::is_running() else {
        return JobState::Busy;
    };
    try_tend(action, is_announced, is_running).unwrap_or_else(|error| match action {
        Some(action) if !is_running => JobState::Finished(ActionResult {
            id: action.id.clone(),
            error: Some(format!("cannot start the upgrade: {error:#}")),
            ..ActionResult::default()
        }),
        _ if is_running => JobState::Busy,
        _ => JobState::Idle,
    })
}

/// The result is read after the unit's state, so that a job that ends in between is not started again.
fn try_tend(action: Option<&NodeAction>, is_announced: bool, is_running: bool) -> Result<JobState> {
    let requested = action.map(|action| action.id.as_str());
    let (state, must_start) = decide(requested, is_announced, is_running, upgrade_job::result()?);
    if let Some(action) = action.filter(|_| must_start) {
        let program = std::env::current_exe()?;
        // Otherwise it was replaced, and the agent is about to restart.
        if program.exists() {
            tracing::info!(operation = action.operation, action = ?action.r#type, "starting keelson-upgrade.service");
            upgrade_job::start(&program.to_string_lossy(), action)?;
        }
    }
    Ok(state)
}

#[cfg(test)]
mod tests {
    use super::JobState::{Busy, Finished, Idle};
    use super::*;

    #[test]
    fn job_is_announced_then_started_until_it_has_a_result() {
        let result = |id: &str| ActionResult {
            id: id.into(),
            ..ActionResult::default()
        };
        for (requested, is_announced, is_running, saved, expected) in [
            (Some("b"), false, false, None, (Busy, false)),
            (Some("b"), true, false, None, (Busy, true)),
            (Some("b"), true, false, Some("a"), (Busy, true)),
            (Some("b"), true, true, Some("b"), (Busy, false)),
            (Some("b"), true, false, Some("b"), (Finished(result("b")), false)),
            (Some("b"), false, false, Some("b"), (Finished(result("b")), false)),
            (None, true, true, None, (Busy, false)),
            (None, true, false, Some("b"), (Idle, false)),
        ] {
            assert_eq!(decide(requested, is_announced, is_running, saved.map(result)), expected);
        }
    }
}
