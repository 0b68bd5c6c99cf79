//! Computes a pod's next actions, as a pure function of its object, the runtime's state and the probe results.
//!
//! A plan is one step. After it is carried out, the pod is observed and planned again until nothing is left to do.
//! Termination (deletion, deadline, completion) is handled by `terminate`.

use super::restart::should_restart;
use api::core::v1::{Container, Pod, PodSpec};
use jiff::{SignedDuration, Timestamp};
use kubelet_base::backoff::RestartBackoff;
use kubelet_base::runtime::labels;
use kubelet_base::runtime::model::{ObservedContainer as Seen, ObservedContainerState, ObservedPod};
use kubelet_base::runtime::resources::is_sidecar;
use kubelet_base::runtime::sandbox::format_pod;
use std::collections::{BTreeMap, BTreeSet};

/// Exit code of a container that was killed or whose exit was not observed.
const KILLED_EXIT_CODE: i32 = 137;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ContainerRole {
    Init,
    /// Started in order with the init containers, then kept running.
    Sidecar,
    Main,
    Ephemeral,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ContainerToStart {
    pub role: ContainerRole,
    pub name: String,
    /// The number of earlier containers with this name.
    pub attempt: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ContainerToKill {
    pub id: String,
    pub name: String,
    /// The message of the event.
    pub message: String,
    /// A failed probe's own grace period in seconds.
    pub grace: Option<i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PodActions {
    /// First stop all of the pod's remaining containers and sandboxes.
    pub stop_all: bool,
    /// Then create a sandbox with this attempt number.
    pub create_sandbox: Option<u32>,
    pub kill: Vec<ContainerToKill>,
    /// The containers to start, in order.
    pub start: Vec<ContainerToStart>,
    /// Containers in backoff, with their `CrashLoopBackOff` message.
    pub held: Vec<(String, String)>,
    /// When to plan again even without an event.
    pub wake_at: Option<Timestamp>,
}

impl PodActions {
    pub(crate) fn is_idle(&self) -> bool {
        !self.stop_all && self.create_sandbox.is_none() && self.kill.is_empty() && self.start.is_empty()
    }

    fn schedule_wake(&mut self, at: Timestamp) {
        self.wake_at = Some(self.wake_at.map_or(at, |before| before.min(at)));
    }
}

/// Probe results, by container ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ProbeHealth {
    /// The liveness probe reached its failure threshold.
    pub dead: BTreeSet<String>,
    /// The startup probe reached its failure threshold.
    pub unstartable: BTreeSet<String>,
    /// Containers whose startup probe has not succeeded yet.
    pub starting: BTreeSet<String>,
}

pub(crate) struct PodSyncInputs<'a> {
    pub pod: &'a Pod,
    pub observed: &'a ObservedPod,
    /// The sandbox has an address that is no longer routed to this node.
    pub has_stale_address: bool,
    pub health: &'a ProbeHealth,
    /// Back-offs by container name.
    pub backoffs: &'a BTreeMap<String, RestartBackoff>,
    /// Earliest retry times of containers whose pull or creation failed.
    pub retry_at: &'a BTreeMap<String, Timestamp>,
    pub now: Timestamp,
}

pub(crate) fn compute_pod_actions(situation: &PodSyncInputs<'_>) -> PodActions {
    let mut plan = PodActions::default();
    let Some(spec) = situation.pod.spec.as_ref() else {
        return plan;
    };
    let Some(sandbox) = usable_sandbox(spec, situation.observed).filter(|_| !situation.has_stale_address) else {
        if wants_sandbox(spec, situation.observed) {
            plan.stop_all = !situation.observed.sandboxes.is_empty() || situation.observed.running().next().is_some();
            plan.create_sandbox = Some(situation.observed.sandboxes.first().map_or(0, |last| last.attempt + 1));
        } else {
            plan.stop_all = !situation.observed.is_stopped();
        }
        return plan;
    };
    let step = ActionPlanner {
        situation,
        spec,
        sandbox,
    };
    step.ephemeral(&mut plan);
    let superseded = situation.observed.running().filter(|seen| seen.superseded);
    plan.kill.extend(superseded.map(|seen| ContainerToKill {
        id: seen.id.clone(),
        name: seen.name.clone(),
        message: format!("Container {} is killed to restart all containers", seen.name),
        grace: Some(0),
    }));
    if plan.kill.is_empty() && step.init(&mut plan) {
        step.main(&mut plan);
    }
    plan
}

/// The newest sandbox, if containers can run in it. If two are running, both are replaced.
fn usable_sandbox<'a>(spec: &PodSpec, observed: &'a ObservedPod) -> Option<&'a str> {
    let sandbox = observed.sandbox()?;
    let addressed = spec.host_network == Some(true) || !sandbox.ips.is_empty();
    let alone = observed.sandboxes.iter().filter(|sandbox| sandbox.ready).count() == 1;
    (addressed && alone).then_some(sandbox.id.as_str())
}

/// Whether a pod without a usable sandbox has anything left to run.
fn wants_sandbox(spec: &PodSpec, observed: &ObservedPod) -> bool {
    let first = observed.sandboxes.is_empty()
        || observed
            .containers
            .iter()
            .all(|seen| seen.state == ObservedContainerState::Created);
    let never = spec.restart_policy.as_deref() == Some("Never");
    let again = |container: &Container| match observed.container(&container.name) {
        Some(seen) if seen.state == ObservedContainerState::Exited => should_restart(spec, container, seen.exit_code),
        _ => !never,
    };
    let mut all = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let restarts_all = all.any(|container| observed.container(&container.name).is_some_and(|seen| seen.superseded));
    first || restarts_all || spec.containers.iter().any(again)
}

/// Whether a pod has lost its sandbox and will not get another, so that containers that have not run never will.
pub(crate) fn is_stranded(spec: &PodSpec, observed: &ObservedPod) -> bool {
    observed.is_stopped() && !wants_sandbox(spec, observed)
}

/// Whether all regular containers have terminated and will not restart, so that sidecars can be stopped.
pub(crate) fn all_containers_done(pod: &Pod, observed: &ObservedPod) -> bool {
    let Some(spec) = pod.spec.as_ref() else { return false };
    !spec.containers.is_empty()
        && !spec
            .containers
            .iter()
            .any(|container| should_run(spec, observed, container))
}

/// Whether the pod is known to have been done before `deadline`, even if the kubelet sees that only later.
pub(crate) fn was_done_before(pod: &Pod, observed: &ObservedPod, deadline: Timestamp) -> bool {
    let Some(spec) = pod.spec.as_ref() else { return false };
    let finished_in_time = |container: &Container| {
        observed
            .container(&container.name)
            .and_then(|seen| timestamp_from_nanos(seen.finished_at))
            .is_some_and(|finished| finished < deadline)
    };
    let init_failed = spec.init_containers.iter().flatten().any(|container| {
        let has_failed = observed
            .container(&container.name)
            .is_some_and(|seen| seen.exit_code != 0);
        has_failed && !should_run(spec, observed, container) && finished_in_time(container)
    });
    init_failed || (all_containers_done(pod, observed) && spec.containers.iter().all(finished_in_time))
}

/// Whether a container is running or should be, as a sidecar always should.
fn should_run(spec: &PodSpec, observed: &ObservedPod, container: &Container) -> bool {
    let Some(seen) = observed.container(&container.name).filter(|seen| !seen.superseded) else {
        return true;
    };
    match seen.state {
        ObservedContainerState::Running | ObservedContainerState::Created => true,
        ObservedContainerState::Exited => should_restart(spec, container, seen.exit_code),
        // The runtime lost the container and its exit code.
        ObservedContainerState::Unknown => should_restart(spec, container, KILLED_EXIT_CODE),
    }
}

struct ActionPlanner<'a> {
    situation: &'a PodSyncInputs<'a>,
    spec: &'a PodSpec,
    sandbox: &'a str,
}

impl ActionPlanner<'_> {
    /// The newest container with that name in the current sandbox, unless it is superseded.
    fn current_container(&self, name: &str) -> Option<&Seen> {
        self.situation
            .observed
            .container(name)
            .filter(|seen| seen.sandbox_id == self.sandbox && !seen.superseded)
    }

    /// Ephemeral containers are never restarted.
    fn ephemeral(&self, plan: &mut PodActions) {
        for container in self.spec.ephemeral_containers.iter().flatten() {
            if self.situation.observed.container(&container.name).is_none() {
                self.try_start(plan, ContainerRole::Ephemeral, &container.name);
            }
        }
    }

    /// Processes the init containers in order. Returns true when the regular containers may start.
    fn init(&self, plan: &mut PodActions) -> bool {
        let has_started = self
            .spec
            .containers
            .iter()
            .any(|container| self.current_container(&container.name).is_some());
        for container in self.spec.init_containers.iter().flatten() {
            let passed = if is_sidecar(container) {
                self.sidecar(plan, container, has_started)
            } else {
                has_started || self.init_once(plan, container)
            };
            if !passed && !has_started {
                return false;
            }
        }
        true
    }

    fn init_once(&self, plan: &mut PodActions, container: &Container) -> bool {
        match self.current_container(&container.name) {
            Some(seen) if seen.state == ObservedContainerState::Running => false,
            Some(seen) if seen.state == ObservedContainerState::Exited && seen.exit_code == 0 => true,
            // A container that was created but never started has no exit code.
            Some(seen)
                if seen.state != ObservedContainerState::Created
                    && !should_restart(self.spec, container, seen.exit_code) =>
            {
                false
            }
            _ => {
                self.try_start(plan, ContainerRole::Init, &container.name);
                false
            }
        }
    }

    /// Returns true once the sidecar has started, so that later containers may start.
    fn sidecar(&self, plan: &mut PodActions, container: &Container, has_started: bool) -> bool {
        let Some(seen) = self
            .current_container(&container.name)
            .filter(|seen| seen.state == ObservedContainerState::Running)
        else {
            let over = has_started && self.all_main_done();
            if !over {
                self.try_start(plan, ContainerRole::Sidecar, &container.name);
            }
            return false;
        };
        if let Some(kill) = self.kill_if_needed(container, seen) {
            plan.kill.push(kill);
            return false;
        }
        !self.situation.health.starting.contains(&seen.id)
    }

    fn all_main_done(&self) -> bool {
        all_containers_done(self.situation.pod, self.situation.observed)
    }

    fn main(&self, plan: &mut PodActions) {
        for container in &self.spec.containers {
            match self.current_container(&container.name) {
                Some(seen) if seen.state == ObservedContainerState::Running => {
                    plan.kill.extend(self.kill_if_needed(container, seen))
                }
                _ if should_run(self.spec, self.situation.observed, container) => {
                    self.try_start(plan, ContainerRole::Main, &container.name)
                }
                _ => {}
            }
        }
    }

    /// Kills a running container whose definition changed or whose probe failed.
    fn kill_if_needed(&self, container: &Container, seen: &Seen) -> Option<ContainerToKill> {
        let health = self.situation.health;
        let name = &container.name;
        let own_grace = |probe: &Option<api::core::v1::Probe>| probe.as_ref()?.termination_grace_period_seconds;
        let (mut message, grace, changed) = if seen.hash.is_some_and(|hash| !labels::is_hash_of(container, hash)) {
            (format!("Container {name} definition changed"), None, true)
        } else if health.dead.contains(&seen.id) {
            (
                format!("Container {name} failed liveness probe"),
                own_grace(&container.liveness_probe),
                false,
            )
        } else if health.unstartable.contains(&seen.id) {
            (
                format!("Container {name} failed startup probe"),
                own_grace(&container.startup_probe),
                false,
            )
        } else {
            return None;
        };
        if changed || should_restart(self.spec, container, KILLED_EXIT_CODE) {
            message.push_str(", will be restarted");
        }
        Some(ContainerToKill {
            id: seen.id.clone(),
            name: name.clone(),
            message,
            grace,
        })
    }

    /// Starts a container unless it is in backoff.
    fn try_start(&self, plan: &mut PodActions, role: ContainerRole, name: &str) {
        let now = self.situation.now;
        if let Some(at) = self.situation.retry_at.get(name).filter(|at| **at > now) {
            return plan.schedule_wake(*at);
        }
        let last = self.situation.observed.container(name);
        let ended = last
            .filter(|seen| seen.state == ObservedContainerState::Exited)
            .and_then(|seen| timestamp_from_nanos(seen.finished_at));
        if let (Some(ended), Some(backoff)) = (ended, self.situation.backoffs.get(name))
            && let Some(until) = backoff.until_after(ended).filter(|until| *until > now)
        {
            let wait = backoff.delay().map(go_duration).unwrap_or_default();
            let pod = format_pod(self.situation.pod);
            plan.held.push((
                name.to_owned(),
                format!("back-off {wait} restarting failed container={name} pod={pod}"),
            ));
            return plan.schedule_wake(until);
        }
        let attempt = last.map_or(0, |seen| seen.attempt + 1);
        plan.start.push(ContainerToStart {
            role,
            name: name.to_owned(),
            attempt,
        });
    }
}

/// Converts the runtime's nanoseconds; `None` for 0.
pub fn timestamp_from_nanos(nanoseconds: i64) -> Option<Timestamp> {
    (nanoseconds > 0)
        .then(|| Timestamp::from_nanosecond(i128::from(nanoseconds)).ok())
        .flatten()
}

/// Go's short form of a duration: `10s`, `1m20s`, `5m0s`.
pub(crate) fn go_duration(duration: SignedDuration) -> String {
    match (duration.as_secs() / 60, duration.as_secs() % 60) {
        (0, seconds) => format!("{seconds}s"),
        (minutes, seconds) => format!("{minutes}m{seconds}s"),
    }
}

#[cfg(test)]
#[path = "decide_tests.rs"]
mod tests;
