//! The status of a Deployment: counts, and the conditions Available, Progressing and ReplicaFailure.

use std::sync::Arc;
use std::time::Duration;

use api::Object;
use api::apps::v1::{Deployment, DeploymentCondition, DeploymentStatus, ReplicaSet};
use api::meta::Time;
use jiff::Timestamp;

use super::plan::{RolloutLimits, desired_replicas};
use kube_controller_manager_shared::pods::elapsed;

const PROGRESSING: &str = "Progressing";
const AVAILABLE: &str = "Available";
const REPLICA_FAILURE: &str = "ReplicaFailure";

const NEW_SET_AVAILABLE: &str = "NewReplicaSetAvailable";
/// The reason of condition Progressing, and of the event, when admission changes a ReplicaSet's pod template.
pub(crate) const TEMPLATE_MUTATED: &str = "ReplicaSetTemplateMutated";
const TIMED_OUT: &str = "ProgressDeadlineExceeded";

/// The state of the new ReplicaSet in this reconcile.
#[derive(Clone, Copy, Debug)]
pub(crate) enum NewReplicaSet<'a> {
    /// It does not exist and is not being created.
    None,
    /// It is being created with this name.
    Created(&'a str),
    /// It already exists.
    Found(&'a ReplicaSet),
}

impl NewReplicaSet<'_> {
    fn set(&self) -> Option<&ReplicaSet> {
        match self {
            NewReplicaSet::Found(set) => Some(set),
            _ => None,
        }
    }
}

/// Computes the status from the observed ReplicaSets.
pub(crate) fn status(
    deployment: &Deployment,
    sets: &[Arc<ReplicaSet>],
    new: NewReplicaSet<'_>,
    now: Timestamp,
) -> DeploymentStatus {
    let mut status = counts(deployment, sets, new.set());
    set_available(deployment, &mut status, now);
    if deadline(deployment).is_some() {
        set_progressing(deployment, &mut status, new, now);
    } else {
        remove(&mut status, PROGRESSING);
    }
    set_failure(&mut status, sets);
    if status.conditions.as_ref().is_some_and(Vec::is_empty) {
        status.conditions = None;
    }
    status
}

/// Updates the condition on pause and resume. The progress deadline does not run while paused.
pub(crate) fn set_pause_condition(deployment: &Deployment, status: &mut DeploymentStatus, now: Timestamp) {
    if deadline(deployment).is_none() {
        return;
    }
    let paused = is_paused(deployment);
    let current = find(status, PROGRESSING);
    if current.is_some_and(|current| reason(current) == TIMED_OUT) {
        return;
    }
    let has_paused_condition = current.is_some_and(|current| reason(current) == "DeploymentPaused");
    if paused && !has_paused_condition {
        set_condition(
            status,
            PROGRESSING,
            "Unknown",
            "DeploymentPaused",
            "Deployment is paused".into(),
            now,
        );
    } else if !paused && has_paused_condition {
        set_condition(
            status,
            PROGRESSING,
            "Unknown",
            "DeploymentResumed",
            "Deployment is resumed".into(),
            now,
        );
    }
}

/// Records why the new ReplicaSet could not be created.
pub(crate) fn set_create_failure_condition(
    deployment: &Deployment,
    status: &mut DeploymentStatus,
    name: &str,
    error: &str,
    now: Timestamp,
) {
    if deadline(deployment).is_some() {
        let message = format!("Failed to create new replica set \"{name}\": {error}");
        set_condition(status, PROGRESSING, "False", "ReplicaSetCreateError", message, now);
    }
}

/// Reports that admission changed the pod template of the new ReplicaSet, so that the Deployment cannot recognize it.
pub(crate) fn set_mutated_template_condition(status: &mut DeploymentStatus, name: &str, now: Timestamp) {
    if !is_template_mutated(status, name) {
        remove(status, PROGRESSING);
        set_condition(
            status,
            PROGRESSING,
            "False",
            TEMPLATE_MUTATED,
            mutated_template_message(name),
            now,
        );
    }
}

/// Whether [`set_mutated_template_condition`] was called for the ReplicaSet of this name.
pub(crate) fn is_template_mutated(status: &DeploymentStatus, name: &str) -> bool {
    find(status, PROGRESSING).is_some_and(|condition| {
        let message = condition.message.as_deref().unwrap_or("");
        reason(condition) == TEMPLATE_MUTATED && message.contains(&quoted(name))
    })
}

/// A condition has no field for the ReplicaSet, so its message names it in this form.
fn quoted(name: &str) -> String {
    format!("\"{name}\"")
}

/// The message of that condition and of its event.
pub(crate) fn mutated_template_message(name: &str) -> String {
    let name = quoted(name);
    format!(
        "Admission changed the pod template of new replica set {name}, so the rollout has stopped. \
         Exclude ReplicaSets from the mutating webhook or policy, then run kubectl rollout restart."
    )
}

/// The status while a rollout is stopped by a mutated template: current counts, and that condition even without a progress deadline.
pub(crate) fn stopped(
    deployment: &Deployment,
    sets: &[Arc<ReplicaSet>],
    name: &str,
    now: Timestamp,
) -> DeploymentStatus {
    let mut status = counts(deployment, sets, None);
    set_available(deployment, &mut status, now);
    set_mutated_template_condition(&mut status, name, now);
    set_failure(&mut status, sets);
    status
}

/// Whether every replica is updated and available and no other is left.
pub(crate) fn is_complete(deployment: &Deployment, status: &DeploymentStatus) -> bool {
    let wanted = desired_replicas(deployment);
    status.updated_replicas.unwrap_or(0) == wanted
        && status.replicas.unwrap_or(0) == wanted
        && status.available_replicas.unwrap_or(0) == wanted
        && status.observed_generation.unwrap_or(0) >= deployment.metadata.generation.unwrap_or(0)
}

/// Time until the progress deadline must be checked, if it is running.
pub(crate) fn until_deadline(deployment: &Deployment, status: &DeploymentStatus, now: Timestamp) -> Option<Duration> {
    let limit = deadline(deployment)?;
    let condition = find(status, PROGRESSING)?;
    if is_paused(deployment)
        || is_complete(deployment, status)
        || [NEW_SET_AVAILABLE, TIMED_OUT].contains(&reason(condition))
    {
        return None;
    }
    let since = condition.last_update_time.as_ref()?;
    Some(limit.saturating_sub(elapsed(since.0, now)) + Duration::from_secs(1))
}

fn is_paused(deployment: &Deployment) -> bool {
    deployment.spec.paused.unwrap_or(false)
}

/// `spec.progressDeadlineSeconds`, where `i32::MAX_HOSTNAME_LEN` means none.
fn deadline(deployment: &Deployment) -> Option<Duration> {
    let seconds = deployment
        .spec
        .progress_deadline_seconds
        .filter(|seconds| *seconds != i32::MAX)?;
    Some(Duration::from_secs(u64::try_from(seconds).unwrap_or(0)))
}

fn counts(deployment: &Deployment, sets: &[Arc<ReplicaSet>], new: Option<&ReplicaSet>) -> DeploymentStatus {
    let sum = |of: fn(&api::apps::v1::ReplicaSetStatus) -> i32| -> i32 {
        sets.iter().filter_map(|set| set.status.as_ref()).map(of).sum()
    };
    let old = deployment.status.clone().unwrap_or_default();
    let available = sum(|status| status.available_replicas.unwrap_or(0));
    let sized: i32 = sets
        .iter()
        .map(|set| super::plan::size(set))
        .fold(0, i32::saturating_add);
    let number = |count: i32| (count != 0).then_some(count);
    DeploymentStatus {
        observed_generation: deployment.metadata.generation,
        replicas: number(sum(|status| status.replicas)),
        updated_replicas: number(
            new.and_then(|set| set.status.as_ref())
                .map_or(0, |status| status.replicas),
        ),
        ready_replicas: number(sum(|status| status.ready_replicas.unwrap_or(0))),
        available_replicas: number(available),
        unavailable_replicas: number((sized - available).max(0)),
        terminating_replicas: Some(sum(|status| status.terminating_replicas.unwrap_or(0))),
        collision_count: old.collision_count,
        conditions: old.conditions,
    }
}

fn set_available(deployment: &Deployment, status: &mut DeploymentStatus, now: Timestamp) {
    let minimum = desired_replicas(deployment) - RolloutLimits::for_deployment(deployment).unavailable;
    let (value, reason, message) = if status.available_replicas.unwrap_or(0) >= minimum {
        (
            "True",
            "MinimumReplicasAvailable",
            "Deployment has minimum availability.",
        )
    } else {
        (
            "False",
            "MinimumReplicasUnavailable",
            "Deployment does not have minimum availability.",
        )
    };
    set_condition(status, AVAILABLE, value, reason, message.into(), now);
}

fn set_progressing(deployment: &Deployment, status: &mut DeploymentStatus, new: NewReplicaSet<'_>, now: Timestamp) {
    match new {
        NewReplicaSet::Created(name) => {
            let message = format!("Created new replica set \"{name}\"");
            return set_condition(status, PROGRESSING, "True", "NewReplicaSetCreated", message, now);
        }
        NewReplicaSet::Found(found) if find(status, PROGRESSING).is_none() => {
            let message = format!("Found new replica set \"{}\"", found.name());
            set_condition(status, PROGRESSING, "True", "FoundNewReplicaSet", message, now);
        }
        _ => {}
    }
    let settled = status.replicas == status.updated_replicas
        && find(status, PROGRESSING).is_some_and(|current| reason(current) == NEW_SET_AVAILABLE);
    if settled {
        return;
    }
    let subject = match new.set() {
        Some(set) => format!("ReplicaSet \"{}\"", set.name()),
        None => format!("Deployment \"{}\"", deployment.name()),
    };
    if is_complete(deployment, status) {
        set_condition(
            status,
            PROGRESSING,
            "True",
            NEW_SET_AVAILABLE,
            format!("{subject} has successfully progressed."),
            now,
        );
    } else if has_progressed(deployment, status) {
        // Progress restarts the deadline, so rewrite the condition even if nothing else changed.
        let since = find(status, PROGRESSING)
            .filter(|current| current.status.as_deref() == Some("True"))
            .and_then(|current| current.last_transition_time.clone());
        remove(status, PROGRESSING);
        set_condition(
            status,
            PROGRESSING,
            "True",
            "ReplicaSetUpdated",
            format!("{subject} is progressing."),
            now,
        );
        let written = status
            .conditions
            .iter_mut()
            .flatten()
            .find(|condition| condition.type_.as_deref() == Some(PROGRESSING));
        if let (Some(written), Some(since)) = (written, since) {
            written.last_transition_time = Some(since);
        }
    } else if has_timed_out(deployment, status, now) {
        set_condition(
            status,
            PROGRESSING,
            "False",
            TIMED_OUT,
            format!("{subject} has timed out progressing."),
            now,
        );
    }
}

/// Whether more replicas are updated, ready or available than last time, or fewer old ones are left.
fn has_progressed(deployment: &Deployment, status: &DeploymentStatus) -> bool {
    let before = deployment.status.clone().unwrap_or_default();
    let old = |status: &DeploymentStatus| status.replicas.unwrap_or(0) - status.updated_replicas.unwrap_or(0);
    status.updated_replicas > before.updated_replicas
        || old(status) < old(&before)
        || status.ready_replicas > before.ready_replicas
        || status.available_replicas > before.available_replicas
}

fn has_timed_out(deployment: &Deployment, status: &DeploymentStatus, now: Timestamp) -> bool {
    let (Some(limit), Some(condition)) = (deadline(deployment), find(status, PROGRESSING)) else {
        return false;
    };
    match reason(condition) {
        NEW_SET_AVAILABLE => false,
        TIMED_OUT => true,
        _ => {
            !is_paused(deployment)
                && condition
                    .last_update_time
                    .as_ref()
                    .is_some_and(|since| elapsed(since.0, now) > limit)
        }
    }
}

fn set_failure(status: &mut DeploymentStatus, sets: &[Arc<ReplicaSet>]) {
    remove(status, REPLICA_FAILURE);
    let mut conditions = sets
        .iter()
        .filter_map(|set| set.status.as_ref()?.conditions.as_ref())
        .flatten();
    if let Some(failure) = conditions.find(|condition| condition.type_.as_deref() == Some(REPLICA_FAILURE)) {
        status.conditions.get_or_insert_default().push(DeploymentCondition {
            type_: failure.type_.clone(),
            status: failure.status.clone(),
            reason: failure.reason.clone(),
            message: failure.message.clone(),
            last_update_time: failure.last_transition_time.clone(),
            last_transition_time: failure.last_transition_time.clone(),
        });
    }
}

fn reason(condition: &DeploymentCondition) -> &str {
    condition.reason.as_deref().unwrap_or("")
}

fn find<'a>(status: &'a DeploymentStatus, kind: &str) -> Option<&'a DeploymentCondition> {
    status
        .conditions
        .iter()
        .flatten()
        .find(|condition| condition.type_.as_deref() == Some(kind))
}

fn remove(status: &mut DeploymentStatus, kind: &str) {
    status
        .conditions
        .iter_mut()
        .for_each(|conditions| conditions.retain(|condition| condition.type_.as_deref() != Some(kind)));
}

/// Sets a condition unless it already has this status and reason. The transition time changes only with the status.
fn set_condition(status: &mut DeploymentStatus, kind: &str, value: &str, why: &str, message: String, now: Timestamp) {
    let current = find(status, kind);
    if current.is_some_and(|current| current.status.as_deref() == Some(value) && reason(current) == why) {
        return;
    }
    let since = current
        .filter(|current| current.status.as_deref() == Some(value))
        .and_then(|current| current.last_transition_time.clone());
    let condition = DeploymentCondition {
        type_: Some(kind.into()),
        status: Some(value.into()),
        reason: Some(why.into()),
        message: Some(message),
        last_update_time: Some(Time(now)),
        last_transition_time: Some(since.unwrap_or(Time(now))),
    };
    remove(status, kind);
    status.conditions.get_or_insert_default().push(condition);
}

#[cfg(test)]
mod tests {
    use super::super::testing::{deployment, replica_set};
    use super::*;
    use kube_controller_manager_shared::testing::{ago, now};

    fn reasons(status: &DeploymentStatus) -> Vec<(&str, &str, &str)> {
        let conditions = status.conditions.iter().flatten();
        conditions
            .map(|condition| {
                (
                    condition.type_.as_deref().unwrap(),
                    condition.status.as_deref().unwrap(),
                    reason(condition),
                )
            })
            .collect()
    }

    fn at(deployment: &Deployment, set: &ReplicaSet) -> DeploymentStatus {
        status(deployment, &[Arc::new(set.clone())], NewReplicaSet::Found(set), now())
    }

    #[test]
    fn rollout_is_created_progresses_and_completes() {
        let mut deployment = deployment(2);
        deployment.status = Some(status(&deployment, &[], NewReplicaSet::Created("web-1"), now()));
        let expected = [
            ("Available", "False", "MinimumReplicasUnavailable"),
            ("Progressing", "True", "NewReplicaSetCreated"),
        ];
        assert_eq!(reasons(deployment.status.as_ref().unwrap()), expected);

        deployment.status = Some(at(&deployment, &replica_set(&deployment, 2, 0, 1)));
        assert_eq!(deployment.status.as_ref().unwrap().updated_replicas, Some(2));
        assert_eq!(
            reasons(deployment.status.as_ref().unwrap())[1],
            ("Progressing", "True", "ReplicaSetUpdated")
        );

        deployment.status = Some(at(&deployment, &replica_set(&deployment, 2, 2, 1)));
        let done = deployment.status.as_ref().unwrap();
        let expected = [
            ("Available", "True", "MinimumReplicasAvailable"),
            ("Progressing", "True", "NewReplicaSetAvailable"),
        ];
        assert_eq!(reasons(done), expected);
        assert!(is_complete(&deployment, done));
        assert_eq!(until_deadline(&deployment, done, now()), None);
        let again = at(&deployment, &replica_set(&deployment, 2, 2, 1));
        assert_eq!(Some(again), deployment.status, "a settled status does not change");
    }

    #[test]
    fn progress_deadline_is_scheduled_and_then_exceeded() {
        let mut deployment = deployment(2);
        deployment.spec.progress_deadline_seconds = Some(60);
        let set = replica_set(&deployment, 2, 0, 1);
        let mut first = at(&deployment, &set);
        assert_eq!(
            until_deadline(&deployment, &first, now()),
            Some(Duration::from_secs(61))
        );
        for condition in first.conditions.iter_mut().flatten() {
            condition.last_update_time = Some(ago(61));
        }
        deployment.status = Some(first);
        let late = at(&deployment, &set);
        assert!(reasons(&late).contains(&("Progressing", "False", TIMED_OUT)));
        assert_eq!(until_deadline(&deployment, &late, now()), None);
    }

    #[test]
    fn replica_set_failure_is_propagated() {
        let deployment = deployment(2);
        let mut set = replica_set(&deployment, 2, 0, 1);
        set.status.as_mut().unwrap().conditions = Some(vec![api::apps::v1::ReplicaSetCondition {
            type_: Some(REPLICA_FAILURE.into()),
            status: Some("True".into()),
            reason: Some("FailedCreate".into()),
            ..Default::default()
        }]);
        assert!(reasons(&at(&deployment, &set)).contains(&(REPLICA_FAILURE, "True", "FailedCreate")));
    }

    #[test]
    fn pause_and_resume_are_recorded_once() {
        let mut deployment = deployment(2);
        let mut status = at(&deployment, &replica_set(&deployment, 2, 0, 1));
        deployment.spec.paused = Some(true);
        set_pause_condition(&deployment, &mut status, now());
        assert!(reasons(&status).contains(&(PROGRESSING, "Unknown", "DeploymentPaused")));
        let before = status.clone();
        set_pause_condition(&deployment, &mut status, now());
        assert_eq!(status, before);
        deployment.spec.paused = None;
        set_pause_condition(&deployment, &mut status, now());
        assert!(reasons(&status).contains(&(PROGRESSING, "Unknown", "DeploymentResumed")));
    }
}
