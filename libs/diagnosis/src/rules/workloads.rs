//! Problems of workloads that none of their pods shows, and of their budgets and autoscalers.

use std::collections::{HashMap, HashSet};

use serde_json::Value;

use super::{PROGRESS_SECONDS, containers};
use crate::findings::Findings;
use crate::json::{Json, between};
use crate::pod::Pod;
use crate::snapshot::Snapshot;
use crate::{FixAction, ObjectRef, Problem};

pub(super) const KINDS: [&str; 4] = ["Deployment", "StatefulSet", "DaemonSet", "ReplicaSet"];

pub(super) fn check(snapshot: &Snapshot, findings: &mut Findings) {
    // The pod rules report these if they take too long.
    let in_transition = snapshot
        .pods()
        .filter(|pod| (pod.is_active() && !pod.is_ready()) || pod.metadata.deletion_timestamp.is_some());
    let progressing: HashSet<ObjectRef> = in_transition.map(|pod| snapshot.workload(pod)).collect();
    for workload in KINDS.iter().flat_map(|kind| snapshot.all(kind)) {
        let reference = ObjectRef::of(workload);
        let is_explained = findings.involves(&reference) || progressing.contains(&reference);
        if workload["metadata"]["deletionTimestamp"].is_null()
            && let Some(problem) = replicas(snapshot, workload, is_explained)
        {
            findings.add(problem);
        }
    }
    jobs(snapshot, findings);
    budgets(snapshot, findings);
    autoscalers(snapshot, findings);
}

fn replicas(snapshot: &Snapshot, workload: &Value, is_explained: bool) -> Option<Problem> {
    let (reference, status) = (ObjectRef::of(workload), &workload["status"]);
    let [wanted, created, ready] = match &*reference.kind {
        "DaemonSet" => [
            &status["desiredNumberScheduled"],
            &status["currentNumberScheduled"],
            &status["numberReady"],
        ],
        _ => [
            &workload["spec"]["replicas"],
            &status["replicas"],
            &status["readyReplicas"],
        ],
    }
    .map(Json::number);
    let failure = workload.condition("ReplicaFailure");
    if failure["status"] == "True" {
        return Some(rejected(reference, failure["message"].text()).condition(failure));
    }
    if is_explained {
        return None;
    }
    if let Some(event) = snapshot.warning(workload, |event| created < wanted && event.reason == "FailedCreate") {
        return Some(rejected(reference, &event.message));
    }
    if workload["spec"]["paused"] == true && status["updatedReplicas"].number() < wanted {
        return Some(
            Problem::warning(reference, "RolloutPaused", "has changes that wait for a paused rollout")
                .remedy("Resume the rollout.")
                .fix(FixAction::Resume),
        );
    }
    let progress = workload.condition("Progressing");
    if progress["reason"] == "ProgressDeadlineExceeded" {
        return Some(
            Problem::critical(reference, "ProgressDeadlineExceeded", "has a stalled rollout")
                .condition(progress)
                .remedy("Check its newest pods, or roll back.")
                .fix(FixAction::RollBack),
        );
    }
    // The status lags behind a pod that has just become ready.
    let pods = snapshot
        .active_pods(workload.namespace())
        .filter(|pod| pod.is_ready() && pod.matches(&workload["spec"]["selector"]));
    (ready < wanted && snapshot.age(workload) > PROGRESS_SECONDS && (pods.count() as i64) < wanted).then(|| {
        Problem::warning(
            reference,
            "ReplicasUnavailable",
            format!("has {ready} of {wanted} pods ready"),
        )
        .critical_if(ready == 0)
        .detail(snapshot.last_warning(workload))
        .remedy("Check its events, and that kube-controller-manager is running.")
        .fix(FixAction::Open)
    })
}

/// The API server rejected a workload's pods with this message.
fn rejected(workload: ObjectRef, message: &str) -> Problem {
    let namespace = &workload.namespace;
    let cannot_create =
        |why: &str| Problem::critical(workload.clone(), "FailedCreate", format!("cannot create pods: {why}"));
    let problem = if let Some(quota) = between(message, "exceeded quota: ", ",") {
        Problem::critical(
            ObjectRef::core("ResourceQuota", namespace, quota),
            "QuotaExceeded",
            "is used up and blocks new pods",
        )
        .remedy("Raise the quota, or lower the replicas or their requests.")
        .edit("hard")
    } else if let Some(account) = between(message, "serviceaccount \"", "\" not found") {
        containers::not_found(ObjectRef::core("ServiceAccount", namespace, account))
    } else if message.contains("failed quota") {
        cannot_create("a ResourceQuota requires requests or limits")
            .remedy("Set them on every container, or add a LimitRange with defaults.")
            .edit("resources")
    } else if message.contains("violates PodSecurity") {
        cannot_create("they violate the namespace's Pod Security level")
            .remedy("Change the settings that the message lists.")
            .edit("securityContext")
    } else if message.contains("usage per ") {
        cannot_create("their resources are outside a LimitRange")
            .remedy("Change the requests and limits, or the LimitRange.")
            .edit("resources")
    } else {
        cannot_create("the API server rejects them")
            .remedy("Correct what the message names.")
            .edit("template")
    };
    problem.detail(message).affecting([workload])
}

fn jobs(snapshot: &Snapshot, findings: &mut Findings) {
    let mut failed: Vec<&Pod> = snapshot.pods().filter(|pod| pod.status.phase == "Failed").collect();
    failed.sort_by_cached_key(|pod| -snapshot.age(&pod.full));
    let last_failed: HashMap<ObjectRef, &Pod> = failed
        .into_iter()
        .filter_map(|pod| Some((pod.controller()?, pod)))
        .collect();
    // Newest first, so that a CronJob shows its latest failure.
    let mut jobs: Vec<&Value> = snapshot.all("Job").collect();
    jobs.sort_by_cached_key(|job| snapshot.age(job));
    for job in jobs {
        let (reference, failure) = (ObjectRef::of(job), job.condition("Failed"));
        let owner = job["metadata"]["ownerReferences"]
            .items()
            .iter()
            .find(|owner| owner["kind"] == "CronJob");
        let cron_job = owner.and_then(|owner| snapshot.get("CronJob", job.namespace(), owner["name"].text()));
        let last_success = cron_job.map_or("", |cron_job| cron_job["status"]["lastSuccessfulTime"].text());
        if job.condition("Complete")["status"] == "True" || job["spec"]["suspend"] == true {
            continue;
        }
        if failure["status"] != "True" {
            if let Some(event) = snapshot.warning(job, |event| {
                job["status"]["active"].number() == 0 && event.reason == "FailedCreate"
            }) {
                findings.add(rejected(reference.clone(), &event.message));
            }
            findings.propagate(&reference, cron_job.map(ObjectRef::of).as_slice());
        } else if last_success <= failure["lastTransitionTime"].text() {
            let mut problem = Problem::warning(
                ObjectRef::of(cron_job.unwrap_or(job)),
                "JobFailed",
                format!("has failed: {}", failure["reason"].text()),
            )
            .condition(failure)
            .remedy("Fix the cause and run it again. Delete the failed Job to clear this problem.")
            .fix_other(FixAction::Open, reference.clone());
            if let Some(pod) = last_failed.get(&reference) {
                if let Some(message) = pod.full["status"]["message"].as_str() {
                    problem = problem.detail(message);
                }
                problem = containers::with_exit(problem, pod).affecting([pod.reference()]);
            }
            findings.add(problem.affecting([reference]));
        }
    }
}

fn budgets(snapshot: &Snapshot, findings: &mut Findings) {
    for budget in snapshot.all("PodDisruptionBudget") {
        let [allowed, expected, healthy, required] =
            ["disruptionsAllowed", "expectedPods", "currentHealthy", "desiredHealthy"]
                .map(|field| budget["status"][field].number());
        if allowed > 0 || expected == 0 {
            continue;
        }
        if required >= expected {
            findings.add(
                Problem::warning(
                    ObjectRef::of(budget),
                    "DisruptionsBlocked",
                    "allows no disruptions and blocks node drains",
                )
                .detail(format!("Healthy pods: {healthy}. Required: {required}."))
                .remedy("Add replicas or relax the budget.")
                .edit("spec"),
            );
            continue;
        }
        for pod in snapshot
            .active_pods(budget.namespace())
            .filter(|pod| !pod.is_ready() && pod.matches(&budget["spec"]["selector"]))
        {
            findings.propagate(&pod.reference(), &[ObjectRef::of(budget)]);
        }
    }
}

fn autoscalers(snapshot: &Snapshot, findings: &mut Findings) {
    for autoscaler in snapshot.all("HorizontalPodAutoscaler") {
        let conditions = ["AbleToScale", "ScalingActive"].map(|kind| autoscaler.condition(kind));
        let Some(failure) = conditions
            .iter()
            .find(|condition| condition["status"] == "False" && condition["reason"] != "ScalingDisabled")
        else {
            continue;
        };
        let target = &autoscaler["spec"]["scaleTargetRef"];
        let target = ObjectRef::new(
            target["apiVersion"].text(),
            target["kind"].text(),
            autoscaler.namespace(),
            target["name"].text(),
        );
        if !findings.propagate(&target, &[ObjectRef::of(autoscaler)]) {
            findings.add(
                Problem::warning(
                    ObjectRef::of(autoscaler),
                    "AutoscalingFailed",
                    format!("cannot scale {} {}", target.kind, target.name),
                )
                .condition(failure)
                .remedy(
                    "Check that the target exists, and that its containers request the resources that the metrics use.",
                )
                .edit("scaleTargetRef"),
            );
        }
    }
}
