//! A pod's conditions as upstream's kubelet reports them. Conditions owned by other components (scheduler, readiness
//! gates) are preserved.

use super::restart_all;
use api::core::v1::{ContainerStatus, PodCondition, PodSpec, PodStatus};
use api::meta::Time;
use jiff::Timestamp;
use kubelet_base::runtime::resources::is_sidecar;

/// A condition without its timestamps.
struct ConditionValue {
    kind: &'static str,
    status: bool,
    reason: Option<&'static str>,
    message: Option<String>,
}

impl ConditionValue {
    fn met(kind: &'static str) -> Self {
        Self {
            kind,
            status: true,
            reason: None,
            message: None,
        }
    }

    fn unmet(kind: &'static str, reason: &'static str, message: Option<String>) -> Self {
        Self {
            kind,
            status: false,
            reason: Some(reason),
            message,
        }
    }
}

/// Conditions for a status whose other fields are final; `status.conditions` is taken from the pod's last known status.
pub(crate) fn generate(
    spec: &PodSpec,
    status: &PodStatus,
    sandbox_ready: bool,
    generation: Option<i64>,
    now: Timestamp,
) -> Vec<PodCondition> {
    let phase = status.phase.as_deref().unwrap_or_default();
    let containers = containers_ready(spec, status, phase);
    let ready = ready(spec, status, &containers);
    let sandbox = if sandbox_ready {
        ConditionValue::met("PodReadyToStartContainers")
    } else {
        let message = Some("pod sandbox is not ready".to_owned());
        ConditionValue::unmet("PodReadyToStartContainers", "PodSandboxNotReady", message)
    };
    let verdicts = [sandbox, initialized(spec, status, phase), ready, containers];
    let old = status.conditions.as_deref().unwrap_or_default();
    let mut result: Vec<PodCondition> = verdicts
        .into_iter()
        .map(|verdict| to_condition(verdict, old, generation, now))
        .collect();
    let own = |condition: &&PodCondition| !result.iter().any(|new| new.type_ == condition.type_);
    let foreign: Vec<PodCondition> = old.iter().filter(own).cloned().collect();
    result.extend(foreign);
    match result.iter_mut().find(|condition| condition.type_ == "PodScheduled") {
        Some(scheduled) => scheduled.observed_generation = generation,
        None => result.push(to_condition(ConditionValue::met("PodScheduled"), old, generation, now)),
    }
    result
}

fn to_condition(
    verdict: ConditionValue,
    old: &[PodCondition],
    generation: Option<i64>,
    now: Timestamp,
) -> PodCondition {
    let status = if verdict.status { "True" } else { "False" };
    let before = old.iter().find(|condition| condition.type_ == verdict.kind);
    let since = before
        .filter(|before| before.status == status)
        .and_then(|before| before.last_transition_time.clone());
    PodCondition {
        type_: verdict.kind.to_owned(),
        status: status.to_owned(),
        reason: verdict.reason.map(str::to_owned),
        message: verdict.message,
        last_transition_time: Some(since.unwrap_or(Time(now))),
        last_probe_time: None,
        observed_generation: generation,
    }
}

fn containers_ready(spec: &PodSpec, status: &PodStatus, phase: &str) -> ConditionValue {
    const KIND: &str = "ContainersReady";
    match phase {
        "Succeeded" => return ConditionValue::unmet(KIND, "PodCompleted", None),
        "Failed" => return ConditionValue::unmet(KIND, "PodFailed", None),
        _ => {}
    }
    let find = |list: &Option<Vec<ContainerStatus>>, name: &str| -> Option<ContainerStatus> {
        list.iter().flatten().find(|status| status.name == name).cloned()
    };
    let sidecars = spec
        .init_containers
        .iter()
        .flatten()
        .filter(|container| is_sidecar(container));
    let sidecars = sidecars.map(|container| (container, find(&status.init_container_statuses, &container.name)));
    let main = spec
        .containers
        .iter()
        .map(|container| (container, find(&status.container_statuses, &container.name)));
    let (mut unknown, mut unready) = (Vec::new(), Vec::new());
    for (container, found) in sidecars.chain(main) {
        match found {
            None => unknown.push(container.name.as_str()),
            Some(found) if !found.ready => unready.push(container.name.as_str()),
            Some(_) => {}
        }
    }
    let mut messages = Vec::new();
    if !unknown.is_empty() {
        messages.push(format!("containers with unknown status: [{}]", unknown.join(" ")));
    }
    if !unready.is_empty() {
        messages.push(format!("containers with unready status: [{}]", unready.join(" ")));
    }
    if messages.is_empty() {
        return ConditionValue::met(KIND);
    }
    ConditionValue::unmet(KIND, "ContainersNotReady", Some(messages.join(", ")))
}

fn ready(spec: &PodSpec, status: &PodStatus, containers: &ConditionValue) -> ConditionValue {
    const KIND: &str = "Ready";
    if !containers.status {
        return ConditionValue {
            kind: KIND,
            reason: containers.reason,
            message: containers.message.clone(),
            status: false,
        };
    }
    let messages: Vec<String> = spec
        .readiness_gates
        .iter()
        .flatten()
        .filter_map(|gate| {
            let kind = &gate.condition_type;
            let found = status
                .conditions
                .iter()
                .flatten()
                .find(|condition| condition.type_ == *kind);
            match found.map(|condition| condition.status.as_str()) {
                Some("True") => None,
                Some(_) => Some(format!(
                    "the status of pod readiness gate \"{kind}\" is not \"True\", but {}",
                    found.map_or("", |c| c.status.as_str())
                )),
                None => Some(format!(
                    "corresponding condition of pod readiness gate \"{kind}\" does not exist."
                )),
            }
        })
        .collect();
    if messages.is_empty() {
        return ConditionValue::met(KIND);
    }
    ConditionValue::unmet(KIND, "ReadinessGatesNotReady", Some(messages.join(", ")))
}

fn initialized(spec: &PodSpec, status: &PodStatus, phase: &str) -> ConditionValue {
    const KIND: &str = "Initialized";
    if phase == "Succeeded" {
        return ConditionValue {
            reason: Some("PodCompleted"),
            ..ConditionValue::met(KIND)
        };
    }
    let has_started = status.container_statuses.iter().flatten().any(|status| {
        status.state.as_ref().is_some_and(|state| {
            let reason = state.waiting.as_ref().and_then(|waiting| waiting.reason.as_deref());
            state.running.is_some() || state.terminated.is_some() || reason == Some(restart_all::WAITING_REASON)
        })
    });
    let mut incomplete = Vec::new();
    for container in spec.init_containers.iter().flatten() {
        let found = status
            .init_container_statuses
            .iter()
            .flatten()
            .find(|status| status.name == container.name);
        let done = found.is_some_and(|found| {
            if is_sidecar(container) {
                found.started == Some(true) || has_started
            } else {
                found.ready || has_started
            }
        });
        if !done {
            incomplete.push(container.name.as_str());
        }
    }
    if incomplete.is_empty() {
        return ConditionValue::met(KIND);
    }
    let message = format!("containers with incomplete status: [{}]", incomplete.join(" "));
    ConditionValue::unmet(KIND, "ContainersNotInitialized", Some(message))
}

/// Sets `AllContainersRestarting`, for a pod that has such a restart rule.
pub(super) fn set_restarting_condition(status: &mut PodStatus, is_restarting: bool, now: Timestamp) {
    const KIND: &str = restart_all::CONDITION;
    let value = match status.phase.as_deref() {
        Some("Succeeded") => ConditionValue::unmet(KIND, "PodCompleted", None),
        Some("Failed") => ConditionValue::unmet(KIND, "PodFailed", None),
        _ => ConditionValue {
            kind: KIND,
            status: is_restarting,
            reason: is_restarting.then_some("RestartAllContainersStarted"),
            message: is_restarting.then(|| "container exited with restart policy rule".to_owned()),
        },
    };
    let all = status.conditions.get_or_insert_default();
    let condition = to_condition(value, all, status.observed_generation, now);
    all.retain(|condition| condition.type_ != KIND);
    all.push(condition);
}

/// Adds `DisruptionTarget`, which lets a Job treat an eviction differently from its own failure.
pub(crate) fn add_disruption_condition(status: &mut PodStatus, message: &str, now: Timestamp) {
    const KIND: &str = "DisruptionTarget";
    let conditions = status.conditions.get_or_insert_default();
    // The control plane sets it to False after a disruption that did not happen.
    conditions.retain(|condition| condition.type_ != KIND || condition.status == "True");
    if !conditions.iter().any(|condition| condition.type_ == KIND) {
        let verdict = ConditionValue {
            reason: Some("TerminationByKubelet"),
            message: Some(message.to_owned()),
            ..ConditionValue::met(KIND)
        };
        conditions.push(to_condition(verdict, &[], status.observed_generation, now));
    }
}
