//! Decides the next step for a node that is lost or fenced. Pure.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// For the API requests of an attempt.
const ATTEMPT_MARGIN: Duration = Duration::from_secs(10);
/// The election of a controller manager, and its grace period for a silent node.
const DETECTION_TIME: Duration = Duration::from_secs(80);
const MIN_RETRY_DELAY: Duration = Duration::from_secs(2);
/// BMCs lock an account after some failed logins.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);
/// Lets another control plane node retry first, because it may be able to reach the BMC.
const OWN_RETRY_DELAY: Duration = Duration::from_secs(4);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    PoweringOff,
    PoweringOn,
    PoweredOn,
}

/// Coordinates the control plane nodes. It is never evidence that a node is off.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FencingRecord {
    pub phase: Phase,
    /// The control plane node that made the last attempt.
    pub owner: String,
    /// In this phase.
    pub attempts: u32,
    pub error: Option<String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum OutOfService {
    #[default]
    No,
    ByAdministrator,
    /// By fencing, during the boot that the node last reported.
    Fenced,
    /// By fencing, and the node has booted since.
    Rebooted,
}

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct NodeState {
    pub is_lost: bool,
    pub is_ready: bool,
    pub is_cordoned: bool,
    pub is_shutting_down: bool,
    pub out_of_service: OutOfService,
}

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Observed<'a> {
    /// `None` if it was deleted.
    pub node: Option<NodeState>,
    pub record: Option<&'a FencingRecord>,
    /// Whether pods or volume attachments from before the power-off remain.
    pub has_leftovers: bool,
    /// Whether `fencing.nodes` lists it.
    pub has_device: bool,
    pub is_at_limit: bool,
    pub power_on: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Power off, confirm, and add the taint.
    PowerOff,
    PowerOn,
    /// Remove the taint.
    Release,
    /// Delete the record, if any.
    Forget,
    Wait(WaitReason),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WaitReason {
    #[error("not fenced, because fencing.nodes does not list it")]
    NoDevice,
    #[error("not fenced, because it is cordoned for maintenance")]
    Cordoned,
    #[error("not fenced, because it was shut down or rebooted in order")]
    ShutDown,
    #[error("not fenced, because fencing.maxNodes other nodes are; repair or remove one of them")]
    Limit,
    #[error("fencing was interrupted, and continues if the node is lost again")]
    NotLost,
    #[error("fenced; its pods and volume attachments are being deleted")]
    Leftovers,
    #[error("fenced and left off; power it on to return it to service")]
    LeftOff,
    #[error("fenced and powered on again, but not Ready yet")]
    Booting,
    #[error(
        "fenced, but Ready without a reboot; check that its options in fencing.nodes name its own BMC, then reboot it"
    )]
    NeverRebooted,
}

pub(crate) fn decide(observed: &Observed<'_>) -> Step {
    let Some(node) = observed.node else {
        return Step::Forget;
    };
    let is_powered_on = observed.record.is_some_and(|record| record.phase == Phase::PoweredOn);
    let after_cleanup = |step| {
        if observed.has_leftovers {
            Step::Wait(WaitReason::Leftovers)
        } else {
            step
        }
    };
    match node.out_of_service {
        OutOfService::No => decide_unfenced(node, observed),
        OutOfService::ByAdministrator => Step::Forget,
        OutOfService::Rebooted if node.is_ready => after_cleanup(Step::Release),
        OutOfService::Fenced if node.is_ready => Step::Wait(WaitReason::NeverRebooted),
        OutOfService::Rebooted => Step::Wait(WaitReason::Booting),
        OutOfService::Fenced if is_powered_on => Step::Wait(WaitReason::Booting),
        OutOfService::Fenced if observed.power_on && observed.has_device => after_cleanup(Step::PowerOn),
        OutOfService::Fenced => Step::Wait(WaitReason::LeftOff),
    }
}

fn decide_unfenced(node: NodeState, observed: &Observed<'_>) -> Step {
    let has_record = observed.record.is_some();
    if node.is_ready || !(node.is_lost || has_record) {
        return Step::Forget;
    }
    let obstacles = [
        (!node.is_lost, WaitReason::NotLost),
        (!observed.has_device, WaitReason::NoDevice),
        (node.is_cordoned, WaitReason::Cordoned),
        (node.is_shutting_down, WaitReason::ShutDown),
        (observed.is_at_limit && !has_record, WaitReason::Limit),
    ];
    let obstacle = obstacles.into_iter().find(|(applies, _)| *applies);
    obstacle.map_or(Step::PowerOff, |(_, reason)| Step::Wait(reason))
}

/// The owner rewrites its record before each attempt, which takes two calls of the agents.
fn attempt_time(agent_timeout: Duration) -> Duration {
    agent_timeout * 2 + ATTEMPT_MARGIN
}

/// Whether the control plane node `own` may make an attempt, given how long it has seen the record unchanged.
pub(crate) fn may_attempt(
    record: Option<&FencingRecord>,
    unchanged_for: Duration,
    own: &str,
    agent_timeout: Duration,
) -> bool {
    let Some(record) = record else { return true };
    let is_own = record.owner == own;
    if record.error.is_none() {
        return is_own || unchanged_for >= attempt_time(agent_timeout);
    }
    let factor = 2_u32.saturating_pow(record.attempts.saturating_sub(1));
    let delay = MIN_RETRY_DELAY.saturating_mul(factor).min(MAX_RETRY_DELAY);
    unchanged_for >= if is_own { delay + OWN_RETRY_DELAY } else { delay }
}

/// Whether a record may be deleted, which lets another node be fenced. A node that returned during an attempt looks
/// Ready for a while even if the attempt has powered it off.
pub(crate) fn may_forget(observed: &Observed<'_>, unchanged_for: Duration, agent_timeout: Duration) -> bool {
    let looks_ready = observed.node.is_some_and(|node| node.is_ready);
    let may_be_off = observed.record.is_some_and(|record| record.phase == Phase::PoweringOff);
    !(looks_ready && may_be_off) || unchanged_for >= attempt_time(agent_timeout) + DETECTION_TIME
}

#[cfg(test)]
mod tests {
    use super::*;
    use keelson_host::system::fence_agent::DEFAULT_TIMEOUT;

    fn record(phase: Phase, attempts: u32, error: Option<&str>) -> FencingRecord {
        FencingRecord {
            phase,
            owner: "cp-1".into(),
            attempts,
            error: error.map(String::from),
        }
    }

    fn lost() -> Observed<'static> {
        Observed {
            node: Some(NodeState {
                is_lost: true,
                ..NodeState::default()
            }),
            has_device: true,
            power_on: true,
            ..Observed::default()
        }
    }

    fn with_node(change: impl FnOnce(&mut NodeState)) -> Observed<'static> {
        let mut observed = lost();
        change(observed.node.as_mut().unwrap());
        observed
    }

    #[test]
    fn only_a_lost_node_that_is_not_in_maintenance_is_powered_off() {
        let in_progress = record(Phase::PoweringOff, 1, None);
        let record = Some(&in_progress);
        let unlost = with_node(|node| node.is_lost = false);
        let ready = with_node(|node| node.is_ready = true);
        let at_limit = Observed {
            is_at_limit: true,
            ..lost()
        };
        let manual = with_node(|node| node.out_of_service = OutOfService::ByAdministrator);
        for (observed, expected) in [
            (lost(), Step::PowerOff),
            (unlost, Step::Forget),
            (Observed { record, ..unlost }, Step::Wait(WaitReason::NotLost)),
            (Observed { record, ..ready }, Step::Forget),
            (
                with_node(|node| node.is_cordoned = true),
                Step::Wait(WaitReason::Cordoned),
            ),
            (
                with_node(|node| node.is_shutting_down = true),
                Step::Wait(WaitReason::ShutDown),
            ),
            (
                Observed {
                    has_device: false,
                    ..lost()
                },
                Step::Wait(WaitReason::NoDevice),
            ),
            (at_limit, Step::Wait(WaitReason::Limit)),
            (Observed { record, ..at_limit }, Step::PowerOff),
            (manual, Step::Forget),
            (
                Observed {
                    record,
                    node: None,
                    ..lost()
                },
                Step::Forget,
            ),
        ] {
            assert_eq!(decide(&observed), expected, "{observed:?}");
        }
    }

    #[test]
    fn taint_stays_until_the_node_has_rebooted_and_is_clean() {
        let powered_on = record(Phase::PoweredOn, 1, None);
        let state = |out_of_service, is_ready| {
            with_node(|node| {
                node.out_of_service = out_of_service;
                node.is_ready = is_ready;
            })
        };
        let off = state(OutOfService::Fenced, false);
        let back = state(OutOfService::Rebooted, true);
        for (observed, expected) in [
            (
                Observed {
                    has_leftovers: true,
                    ..off
                },
                Step::Wait(WaitReason::Leftovers),
            ),
            (off, Step::PowerOn),
            (Observed { power_on: false, ..off }, Step::Wait(WaitReason::LeftOff)),
            (
                Observed {
                    record: Some(&powered_on),
                    ..off
                },
                Step::Wait(WaitReason::Booting),
            ),
            (state(OutOfService::Rebooted, false), Step::Wait(WaitReason::Booting)),
            (state(OutOfService::Fenced, true), Step::Wait(WaitReason::NeverRebooted)),
            (
                Observed {
                    has_leftovers: true,
                    ..back
                },
                Step::Wait(WaitReason::Leftovers),
            ),
            (back, Step::Release),
            (
                Observed {
                    has_device: false,
                    ..back
                },
                Step::Release,
            ),
        ] {
            assert_eq!(decide(&observed), expected, "{observed:?}");
        }
    }

    #[test]
    fn record_of_a_ready_node_stays_until_a_power_off_would_show() {
        let ready = with_node(|node| node.is_ready = true).node;
        for (node, phase, first_allowed) in [
            (ready, Phase::PoweringOff, 150),
            (ready, Phase::PoweredOn, 0),
            (None, Phase::PoweringOff, 0),
        ] {
            let record = record(phase, 1, None);
            let observed = Observed {
                node,
                record: Some(&record),
                ..lost()
            };
            let allowed = (0..).find(|seconds| may_forget(&observed, Duration::from_secs(*seconds), DEFAULT_TIMEOUT));
            assert_eq!(allowed, Some(first_allowed), "{observed:?}");
        }
    }

    #[test]
    fn attempts_back_off_and_move_to_another_control_plane_node() {
        for (attempts, error, own, first_allowed) in [
            (1, None, "cp-1", 0),
            (1, None, "cp-2", 70),
            (1, Some("timeout"), "cp-2", 2),
            (1, Some("timeout"), "cp-1", 6),
            (4, Some("timeout"), "cp-2", 16),
            (u32::MAX, Some("timeout"), "cp-2", 300),
        ] {
            let record = record(Phase::PoweringOff, attempts, error);
            let allowed =
                (0..).find(|seconds| may_attempt(Some(&record), Duration::from_secs(*seconds), own, DEFAULT_TIMEOUT));
            assert_eq!(allowed, Some(first_allowed), "{record:?} {own}");
        }
    }

    #[test]
    fn slow_attempt_is_not_taken_over_within_the_configured_timeout() {
        let running = record(Phase::PoweringOff, 1, None);
        let timeout = Duration::from_secs(100);
        let allowed = (0..).find(|seconds| may_attempt(Some(&running), Duration::from_secs(*seconds), "cp-2", timeout));
        assert_eq!(allowed, Some(210));
    }
}
