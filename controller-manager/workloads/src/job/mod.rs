//! Job controller: runs pods until enough have succeeded.
//!
//! Every pod has a finalizer until its result is counted, so that a pod deleted right after it terminates still counts.
//! Counting takes three crash-safe steps: the UID is added to `status.uncountedTerminatedPods`, the finalizer is
//! removed, and the UID is moved into the counter. Successes of an `Indexed` Job need no UIDs, since an index counts
//! only once in `status.completedIndexes`.

mod failure_history;
mod indexes;
mod orphans;
mod pod_summary;
mod policy;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use api::batch::v1::{Job, JobCondition, JobSpec, JobStatus, UncountedTerminatedPods};
use api::core::v1::{EnvVar, EnvVarSource, ObjectFieldSelector, Pod};
use api::features::Feature;
use api::labels::Selector;
use api::meta::Time;
use api::{Object, ObjectKey};
use client::{Cache, Client, EventRecorder, EventType, Patch};
use controller::{Action, Error};
use futures_util::future::try_join_all;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::json;

use self::failure_history::{JobFailureHistory, PodFailureTimes};
use self::pod_summary::{
    COMPLETION_INDEX, INDEX_FAILURE_COUNT, INDEX_IGNORED_FAILURE_COUNT, JobPodSummary, back_off, index_of, is_tracked,
    restarts,
};
use self::policy::{FailureAction, failure_action, match_success_policy};
use crate::pod_control::{self, PodControl, into_reconcile_result};
use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::ownership::wake_owners;
use kube_controller_manager_shared::pods::{self, elapsed};
use kube_controller_manager_shared::semantic;
use kube_controller_manager_shared::setup::{ControllerSetup, enqueue};

/// The finalizer of a pod whose result is not counted yet.
const TRACKING_FINALIZER: &str = "batch.kubernetes.io/job-tracking";
/// This controller's name in `spec.managedBy`.
const MANAGER: &str = "kubernetes.io/job-controller";
const MAX_CREATES_PER_SYNC: usize = 500;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NewPod {
    /// Its completion index.
    pub index: Option<i32>,
    /// With `backoffLimitPerIndex`: the index's earlier counted and ignored failures.
    pub failures: Option<(i32, i32)>,
}

/// The actions of one reconcile, in order.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct JobPlan {
    /// Pods whose finalizer is removed, because their result is in the stored status or does not count.
    pub release: Vec<Arc<CachedPod>>,
    pub delete: Vec<Arc<CachedPod>>,
    pub create: Vec<NewPod>,
    pub status: JobStatus,
    /// Requeue delay.
    pub wait: Option<Duration>,
}

impl JobPlan {
    /// Subtracts pods that could not be created, for example because of a quota, from the active count.
    pub(crate) fn subtract_rejected(&mut self, refused: usize) {
        let refused = i32::try_from(refused).unwrap_or(i32::MAX);
        self.status.active = self.status.active.map(|active| active.saturating_sub(refused));
    }
}

/// `pods` are the Job's pods in any state; `past_failures` are its recent failures, including deleted pods.
pub(crate) fn plan(job: &Job, pods: &[Arc<CachedPod>], past_failures: &PodFailureTimes, now: Timestamp) -> JobPlan {
    let spec = job.spec.clone().unwrap_or_default();
    let mut plan = JobPlan {
        status: job.status.clone().unwrap_or_default(),
        ..Default::default()
    };
    count_released_pods(&mut plan.status, pods);
    if is_finished(job) || job.is_deleting() {
        plan.release = pods.iter().filter(|pod| is_tracked(pod)).cloned().collect();
        return plan;
    }
    let seen = JobPodSummary::new(&spec, &plan.status, pods, past_failures);
    let suspended = spec.suspend.unwrap_or(false);
    if !suspended && (plan.status.start_time.is_none() || has_condition(&plan.status, "Suspended")) {
        plan.status.start_time = Some(Time(now));
    }
    decide_outcome(&mut plan, &spec, &seen, now);
    record_terminated_pods(&mut plan, &spec, &seen, pods);
    let decided = is_decided(&plan.status);
    if decided {
        plan.delete = seen.active.clone();
    } else {
        set_suspended(&mut plan.status, suspended, now);
        if suspended {
            release_and_delete(&mut plan, seen.active.clone());
        } else {
            manage_pods(&mut plan, &spec, &seen, now);
        }
    }
    let deleting: HashSet<&str> = plan.delete.iter().map(|pod| pod.uid()).collect();
    let stay = || seen.active.iter().filter(|pod| !deleting.contains(pod.uid()));
    let number = |count: usize| Some(i32::try_from(count).unwrap_or(i32::MAX));
    plan.status.active = number(stay().count() + plan.create.len());
    plan.status.ready = number(stay().filter(|pod| pods::is_ready(pod)).count());
    plan.status.terminating = number(seen.terminating.len() + plan.delete.len());
    if decided && plan.status.terminating == Some(0) && !has_uncounted(&plan.status) {
        finish(&mut plan.status, now);
    }
    plan
}

pub(crate) fn is_finished(job: &Job) -> bool {
    job.status
        .as_ref()
        .is_some_and(|status| has_condition(status, "Complete") || has_condition(status, "Failed"))
}

/// Whether the condition of this type is true.
pub(crate) fn has_condition(status: &JobStatus, kind: &str) -> bool {
    status
        .conditions
        .iter()
        .flatten()
        .any(|condition| condition.type_ == kind && condition.status == "True")
}

fn is_decided(status: &JobStatus) -> bool {
    has_condition(status, "FailureTarget") || has_condition(status, "SuccessCriteriaMet")
}

fn set_condition(status: &mut JobStatus, kind: &str, value: &str, reason: &str, message: String, now: Timestamp) {
    let conditions = status.conditions.get_or_insert_default();
    let position = conditions.iter().position(|condition| condition.type_ == kind);
    if position.is_some_and(|position| conditions[position].status == value) {
        return;
    }
    let condition = JobCondition {
        type_: kind.into(),
        status: value.into(),
        reason: Some(reason.into()),
        message: Some(message),
        last_probe_time: Some(Time(now)),
        last_transition_time: Some(Time(now)),
    };
    match position {
        Some(position) => conditions[position] = condition,
        None => conditions.push(condition),
    }
}

fn is_indexed(spec: &JobSpec) -> bool {
    spec.completion_mode.as_deref() == Some("Indexed")
}

/// Whether pods are replaced only once terminated, not while terminating.
fn replaces_only_failed_pods(spec: &JobSpec) -> bool {
    spec.pod_replacement_policy.as_deref() == Some("Failed")
}

fn has_uncounted(status: &JobStatus) -> bool {
    let uncounted = status.uncounted_terminated_pods.iter();
    let mut lists = uncounted.flat_map(|it| [&it.succeeded, &it.failed]).flatten();
    lists.any(|uids| !uids.is_empty())
}

/// Moves the UIDs of pods without a finalizer into the counters.
fn count_released_pods(status: &mut JobStatus, pods: &[Arc<CachedPod>]) {
    let tracked: HashSet<&str> = pods.iter().filter(|pod| is_tracked(pod)).map(|pod| pod.uid()).collect();
    let uncounted = status.uncounted_terminated_pods.get_or_insert_default();
    for (uids, count) in [
        (&mut uncounted.succeeded, &mut status.succeeded),
        (&mut uncounted.failed, &mut status.failed),
    ] {
        let before = uids.get_or_insert_default().len();
        let mut waiting = uids.take().unwrap_or_default();
        waiting.retain(|uid| tracked.contains(uid.as_str()));
        *count = Some(count.unwrap_or(0) + i32::try_from(before - waiting.len()).unwrap_or(0));
        *uids = Some(waiting).filter(|uids| !uids.is_empty());
    }
}

/// Records newly terminated pods, and releases those already in the stored status or irrelevant.
fn record_terminated_pods(plan: &mut JobPlan, spec: &JobSpec, seen: &JobPodSummary, pods: &[Arc<CachedPod>]) {
    let failed = has_condition(&plan.status, "FailureTarget");
    let criteria_met = has_condition(&plan.status, "SuccessCriteriaMet");
    let stored = plan.status.uncounted_terminated_pods.clone().unwrap_or_default();
    let uncounted_uids: HashSet<String> = [stored.succeeded, stored.failed]
        .into_iter()
        .flatten()
        .flatten()
        .collect();
    let mut new = UncountedTerminatedPods::default();
    for pod in pods.iter().filter(|pod| is_tracked(pod)) {
        let index = index_of(pod, spec);
        let lacks_index = is_indexed(spec) && index.is_none();
        let delayed = !failed && !criteria_met && index.is_some_and(|index| seen.is_last_failure(index, pod));
        let uid = pod.uid().to_owned();
        if uncounted_uids.contains(&uid) {
            plan.release.push(pod.clone());
        } else if pods::phase(pod) == "Succeeded" {
            match index {
                // The index is in the status written now; the next reconcile releases the pod.
                Some(index) if !seen.stored.contains(index) => {}
                _ if is_indexed(spec) => plan.release.push(pod.clone()),
                _ => new.succeeded.get_or_insert_default().push(uid),
            }
        } else if pod_summary::has_failed(pod, spec) || failed {
            let ignored = failure_action(spec.pod_failure_policy.as_ref(), pod) == FailureAction::Ignored;
            if delayed {
                // Keep it until its replacement has inherited the failure count.
            } else if lacks_index || ignored {
                plan.release.push(pod.clone());
            } else {
                new.failed.get_or_insert_default().push(uid);
            }
        } else if criteria_met {
            plan.release.push(pod.clone());
        }
    }
    let uncounted = plan.status.uncounted_terminated_pods.get_or_insert_default();
    for (uids, new) in [
        (&mut uncounted.succeeded, new.succeeded),
        (&mut uncounted.failed, new.failed),
    ] {
        if let Some(new) = new {
            uids.get_or_insert_default().extend(new);
        }
    }
    if is_indexed(spec) {
        plan.status.succeeded = Some(seen.done.total());
        plan.status.completed_indexes = Some(seen.done.to_string()).filter(|indexes| !indexes.is_empty());
        plan.status.failed_indexes = spec.backoff_limit_per_index.map(|_| seen.failed_indexes.to_string());
    }
}

fn set_suspended(status: &mut JobStatus, suspended: bool, now: Timestamp) {
    if suspended {
        set_condition(status, "Suspended", "True", "JobSuspended", "Job suspended".into(), now);
        // Like a Job that never started, it may then be given other resources and nodes.
        if Feature::MutableSchedulingDirectivesForSuspendedJobs.enabled() {
            status.start_time = None;
        }
    } else if has_condition(status, "Suspended") {
        set_condition(status, "Suspended", "False", "JobResumed", "Job resumed".into(), now);
    }
}

/// Decides whether the Job has failed or succeeded. Its pods may still be running.
fn decide_outcome(plan: &mut JobPlan, spec: &JobSpec, seen: &JobPodSummary, now: Timestamp) {
    if is_decided(&plan.status) {
        return;
    }
    if let Some((reason, message)) = failure_reason(plan, spec, seen, now) {
        return set_condition(&mut plan.status, "FailureTarget", "True", reason, message, now);
    }
    let completions = spec.completions.unwrap_or(0);
    if let Some(message) = match_success_policy(spec.success_policy.as_ref(), &seen.done, completions) {
        return set_condition(
            &mut plan.status,
            "SuccessCriteriaMet",
            "True",
            "SuccessPolicy",
            message,
            now,
        );
    }
    let complete = match spec.completions {
        Some(completions) => seen.succeeded >= completions,
        // Without `completions`, one success completes the Job once the other pods have terminated.
        None => seen.succeeded > 0 && seen.active.is_empty(),
    };
    if complete {
        let message = "Reached expected number of succeeded pods".into();
        set_condition(
            &mut plan.status,
            "SuccessCriteriaMet",
            "True",
            "CompletionsReached",
            message,
            now,
        );
    }
}

fn failure_reason(
    plan: &mut JobPlan,
    spec: &JobSpec,
    seen: &JobPodSummary,
    now: Timestamp,
) -> Option<(&'static str, String)> {
    if let Some(message) = &seen.fatal {
        return Some(("PodFailurePolicy", message.clone()));
    }
    let template = spec.template.spec.as_ref();
    let in_place = template.and_then(|pod| pod.restart_policy.as_deref()) == Some("OnFailure");
    let limit = spec.backoff_limit.unwrap_or(6);
    let restarts = if in_place { restarts(&seen.active) } else { 0 };
    if seen.failed > limit || (restarts > 0 && restarts >= limit) {
        return Some((
            "BackoffLimitExceeded",
            "Job has reached the specified backoff limit".into(),
        ));
    }
    let ran = plan.status.start_time.as_ref().map(|start| elapsed(start.0, now));
    let deadline = spec
        .active_deadline_seconds
        .and_then(|seconds| u64::try_from(seconds).ok());
    if let (Some(deadline), Some(ran)) = (deadline.map(Duration::from_secs), ran)
        && !spec.suspend.unwrap_or(false)
    {
        if ran >= deadline {
            return Some((
                "DeadlineExceeded",
                "Job was active longer than specified deadline".into(),
            ));
        }
        plan.wait = Some(deadline - ran);
    }
    let failed = seen.failed_indexes.total();
    if spec.max_failed_indexes.is_some_and(|limit| failed > limit) {
        let message = "Job has exceeded the specified maximal number of failed indexes";
        return Some(("MaxFailedIndexesExceeded", message.into()));
    }
    let over = failed > 0 && failed + seen.done.total() >= spec.completions.unwrap_or(0);
    over.then(|| ("FailedIndexes", "Job has failed indexes".into()))
}

/// Sets the terminal condition, with the reason of the interim one.
fn finish(status: &mut JobStatus, now: Timestamp) {
    let failed = has_condition(status, "FailureTarget");
    let (decision, end) = if failed {
        ("FailureTarget", "Failed")
    } else {
        ("SuccessCriteriaMet", "Complete")
    };
    let found = status
        .conditions
        .iter()
        .flatten()
        .find(|condition| condition.type_ == decision)
        .cloned();
    let Some(found) = found else { return };
    // The API requires a start time, which a suspended Job lacks.
    status.start_time.get_or_insert(Time(now));
    set_condition(
        status,
        end,
        "True",
        &found.reason.unwrap_or_default(),
        found.message.unwrap_or_default(),
        now,
    );
    if !failed {
        // The API rejects a completion time before the start time, which may come from another clock.
        status.completion_time = Some(Time(now)).max(status.start_time.clone());
    }
}

/// Deletes healthy pods. They are released first, so that they do not count as failed.
fn release_and_delete(plan: &mut JobPlan, pods: Vec<Arc<CachedPod>>) {
    plan.release.extend(pods.iter().filter(|pod| is_tracked(pod)).cloned());
    plan.delete = pods;
}

/// Creates missing pods, deletes excess ones and backs off after failures.
fn manage_pods(plan: &mut JobPlan, spec: &JobSpec, seen: &JobPodSummary, now: Timestamp) {
    let parallelism = spec.parallelism.unwrap_or(1);
    let wanted = match spec.completions {
        Some(completions) => parallelism.min((completions - seen.succeeded).max(0)),
        None if seen.succeeded > 0 => i32::try_from(seen.active.len()).unwrap_or(parallelism).min(parallelism),
        None => parallelism,
    };
    let wanted = usize::try_from(wanted).unwrap_or(0);
    let surplus = seen.surplus(spec, wanted);
    if !surplus.is_empty() {
        return release_and_delete(plan, surplus);
    }
    let ending = if replaces_only_failed_pods(spec) {
        seen.terminating.len()
    } else {
        0
    };
    let missing = wanted
        .saturating_sub(seen.active.len() + ending)
        .min(MAX_CREATES_PER_SYNC);
    if missing == 0 {
        return;
    }
    let mut wait = None;
    if spec.backoff_limit_per_index.is_some() {
        for index in seen.pending(spec, missing) {
            let last = seen.last_failures.get(&index);
            let delay =
                last.and_then(|pod| back_off(pod_summary::prior_failures(pod), pod_summary::finish_time(pod), now));
            match delay {
                Some(delay) => wait = Some(wait.map_or(delay, |wait: Duration| wait.min(delay))),
                None => plan.create.push(NewPod {
                    index: Some(index),
                    failures: Some(last.map_or((0, 0), |pod| pod_summary::failures_with(pod, spec))),
                }),
            }
        }
    } else if let Some(delay) = seen.back_off(now) {
        wait = Some(delay);
    } else if is_indexed(spec) {
        let new = |index| NewPod {
            index: Some(index),
            failures: None,
        };
        plan.create = seen.pending(spec, missing).into_iter().map(new).collect();
    } else {
        plan.create = vec![NewPod::default(); missing];
    }
    if let Some(wait) = wait {
        plan.wait = Some(plan.wait.map_or(wait, |before| before.min(wait)));
    }
}

/// Builds a pod for the Job. An indexed pod gets its index as a label, an annotation, in its host name and in its
/// environment.
pub(super) fn new_pod(job: &Job, spec: &JobSpec, new: &NewPod) -> Pod {
    const MAX_PREFIX_LEN: usize = 253 - 5;
    let mut pod = pods::from_template(&spec.template, job.namespace(), job.name(), job.owner_reference(true));
    pod.metadata
        .finalizers
        .get_or_insert_default()
        .push(TRACKING_FINALIZER.into());
    let Some(index) = new.index else { return pod };
    let annotations = pod.metadata.annotations.get_or_insert_default();
    annotations.insert(COMPLETION_INDEX.into(), index.to_string());
    if let Some((counted, ignored)) = new.failures {
        annotations.insert(INDEX_FAILURE_COUNT.into(), counted.to_string());
        if ignored > 0 {
            annotations.insert(INDEX_IGNORED_FAILURE_COUNT.into(), ignored.to_string());
        }
    }
    let labels = pod.metadata.labels.get_or_insert_default();
    labels.insert(COMPLETION_INDEX.into(), index.to_string());
    let suffix = format!("-{index}-");
    let name = job.name().get(..MAX_PREFIX_LEN - suffix.len()).unwrap_or(job.name());
    pod.metadata.generate_name = Some(format!("{name}{suffix}"));
    if let Some(spec) = &mut pod.spec {
        spec.hostname = Some(format!("{}-{index}", job.name()));
        let containers = spec.init_containers.iter_mut().flatten().chain(&mut spec.containers);
        for container in containers {
            add_index_env(container.env.get_or_insert_default());
        }
    }
    pod
}

fn add_index_env(environment: &mut Vec<EnvVar>) {
    const NAME: &str = "JOB_COMPLETION_INDEX";
    if environment.iter().any(|variable| variable.name == NAME) {
        return;
    }
    let field = ObjectFieldSelector {
        field_path: format!("metadata.labels['{COMPLETION_INDEX}']"),
        ..Default::default()
    };
    environment.push(EnvVar {
        name: NAME.into(),
        value_from: Some(EnvVarSource {
            field_ref: Some(field),
            ..Default::default()
        }),
        ..Default::default()
    });
}

fn selector(job: &Job) -> Option<Selector> {
    let selector = job.spec.as_ref()?.selector.as_ref()?;
    Selector::from_label_selector(selector)
        .ok()
        .filter(|selector| !selector.is_empty())
}

pub fn start(setup: &mut ControllerSetup, workers: usize) {
    orphans::start(setup);
    let queue = setup.queue("job");
    setup.informers.jobs.on_event(enqueue(&queue));
    let handler_queue = queue.clone();
    let jobs = setup.informers.jobs.lazy_cache();
    setup
        .informers
        .pods
        .on_event(move |event| wake_owners(event, &jobs, |key| handler_queue.add(key)));
    let client = setup.client.clone();
    let events = setup.events("job-controller");
    setup.run("job", queue, workers, move |caches| {
        let control = PodControl::new(client.clone(), events.clone(), caches.pods);
        let jobs = Arc::new(JobController {
            client,
            events,
            control,
            jobs: caches.jobs,
            losses: Mutex::default(),
        });
        move |key| {
            let jobs = jobs.clone();
            async move { jobs.reconcile(key).await }
        }
    });
}

/// Removes the tracking finalizer from a pod.
async fn remove_tracking_finalizer(client: &Client, pod: &CachedPod) -> Result<(), Error> {
    let patch = json!({"metadata": {"uid": pod.uid(), "$deleteFromPrimitiveList/finalizers": [TRACKING_FINALIZER]}});
    let api = client.api::<Pod>();
    let patched = api
        .patch(pod.namespace(), pod.name(), "", &Patch::Strategic(patch))
        .await;
    match patched {
        Err(error) if error.is_not_found() => Ok(()),
        patched => patched.map(drop).map_err(Error::client(format!(
            "remove the Job tracking finalizer from pod {}",
            pod.key()
        ))),
    }
}

struct JobController {
    client: Client,
    events: EventRecorder,
    control: PodControl,
    jobs: Cache<Job>,
    losses: Mutex<JobFailureHistory>,
}

impl JobController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Action, Error> {
        let Some(job) = self.jobs.get(&key) else {
            self.control.forget(&key);
            return Ok(Action::Done);
        };
        let (Some(selector), Some(spec)) = (selector(&job), &job.spec) else {
            return Ok(Action::Done);
        };
        if spec.managed_by.as_deref().is_some_and(|manager| manager != MANAGER) {
            return Ok(Action::Done);
        }
        let Some(pods) = self
            .control
            .claim_pods(&*job, |pod| selector.matches(pod.labels()))
            .await?
        else {
            return Ok(Action::Done);
        };
        let now = Timestamp::now();
        let past_failures = self.losses.lock().record(&job, &pods, now);
        let mut plan = plan(&job, &pods, &past_failures, now);
        try_join_all(
            plan.release
                .iter()
                .map(|pod| remove_tracking_finalizer(&self.client, pod)),
        )
        .await?;
        let deleted = self.control.delete(&*job, &plan.delete).await;
        let new = pod_control::batch(plan.create.iter().map(|new| new_pod(&job, spec, new)));
        let (created, refusal) = self.control.create_counting(&*job, &new).await;
        plan.subtract_rejected(plan.create.len() - created);
        let failure = refusal.or(deleted);
        let written = Job {
            status: Some(plan.status),
            ..(*job).clone()
        };
        if !semantic::equal(&*job, &written) {
            let operation = format!("write the status of Job {key}");
            self.client
                .api::<Job>()
                .update_status(&written)
                .await
                .map_err(Error::client(operation))?;
            self.record_condition_events(&job, &written);
        }
        into_reconcile_result(&*job, failure)?;
        Ok(plan.wait.map_or(Action::Done, Action::RequeueAfter))
    }

    /// Records events for new conditions.
    fn record_condition_events(&self, before: &Job, job: &Job) {
        let conditions = |job: &Job| job.status.clone().unwrap_or_default().conditions.unwrap_or_default();
        let old = conditions(before);
        for condition in conditions(job) {
            if old
                .iter()
                .any(|it| it.type_ == condition.type_ && it.status == condition.status)
            {
                continue;
            }
            let reason = condition.reason.unwrap_or_default();
            let message = condition.message.unwrap_or_default();
            let (kind, reason, message) = match (condition.type_.as_str(), condition.status.as_str()) {
                ("Complete", "True") => (EventType::Normal, "Completed", "Job completed"),
                ("Failed", "True") => (EventType::Warning, &*reason, &*message),
                ("Suspended", "True") => (EventType::Normal, "Suspended", &*message),
                ("Suspended", "False") => (EventType::Normal, "Resumed", &*message),
                _ => continue,
            };
            self.events.event(job, kind, reason, message);
        }
    }
}

#[cfg(test)]
mod tests;
