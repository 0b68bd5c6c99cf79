//! Derives a Job's progress from its pods.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use api::Object;
use api::batch::v1::{JobSpec, JobStatus};
use daemon::backoff::BackoffSchedule;
use jiff::Timestamp;

use super::failure_history::PodFailureTimes;
use super::indexes::IndexSet;
use super::policy::{FailureAction, failure_action};
use super::{TRACKING_FINALIZER, is_indexed, replaces_only_failed_pods};
use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::pods::{self, elapsed};

/// The label and annotation with a pod's completion index.
pub(crate) const COMPLETION_INDEX: &str = "batch.kubernetes.io/job-completion-index";
/// The index's failure count when the pod was created.
pub(crate) const INDEX_FAILURE_COUNT: &str = "batch.kubernetes.io/job-index-failure-count";
/// Like [`INDEX_FAILURE_COUNT`], for ignored failures.
pub(crate) const INDEX_IGNORED_FAILURE_COUNT: &str = "batch.kubernetes.io/job-index-ignored-failure-count";
/// Doubles with each further failure.
const BACK_OFF_BASE: Duration = Duration::from_secs(10);
pub(crate) const BACK_OFF_LIMIT: Duration = Duration::from_secs(600);

/// A Job's pods, classified and counted.
#[derive(Default)]
pub(crate) struct JobPodSummary {
    /// Running and pending pods.
    pub active: Vec<Arc<CachedPod>>,
    /// Pods that are being deleted and have not terminated.
    pub terminating: Vec<Arc<CachedPod>>,
    /// Succeeded pods or indexes, including uncounted ones.
    pub succeeded: i32,
    /// Failed pods, including uncounted ones and excluding ignored ones.
    pub failed: i32,
    /// The succeeded indexes in the stored status.
    pub stored: IndexSet,
    /// All succeeded indexes.
    pub done: IndexSet,
    /// Permanently failed indexes.
    pub failed_indexes: IndexSet,
    /// The message if a pod failure fails the Job.
    pub fatal: Option<String>,
    /// The last failed pod of each index that awaits a retry.
    pub last_failures: BTreeMap<i32, Arc<CachedPod>>,
    /// The number of failures since the last success, and the time of the latest.
    failures: (i32, Option<Timestamp>),
}

impl JobPodSummary {
    pub(crate) fn new(
        spec: &JobSpec,
        status: &JobStatus,
        all: &[Arc<CachedPod>],
        past_failures: &PodFailureTimes,
    ) -> JobPodSummary {
        let completions = spec.completions.unwrap_or(0);
        let read = |set: &Option<String>| IndexSet::parse(set.as_deref().unwrap_or(""), completions);
        let (active, others): (Vec<_>, Vec<_>) = all.iter().cloned().partition(|pod| pods::is_active(pod));
        let uncounted = status.uncounted_terminated_pods.clone().unwrap_or_default();
        let uncounted_uids = [&uncounted.succeeded, &uncounted.failed]
            .into_iter()
            .flatten()
            .flatten();
        let uncounted_uids: HashSet<&str> = uncounted_uids.map(String::as_str).collect();
        let length = |uids: &Option<Vec<String>>| i32::try_from(uids.iter().flatten().count()).unwrap_or(i32::MAX);
        let new = |pod: &&Arc<CachedPod>| {
            let lacks_index = is_indexed(spec) && index_of(pod, spec).is_none();
            is_tracked(pod) && !lacks_index && !uncounted_uids.contains(pod.uid())
        };
        let succeeded: Vec<_> = others
            .iter()
            .filter(new)
            .filter(|pod| pods::phase(pod) == "Succeeded")
            .collect();
        let failed: Vec<_> = others.iter().filter(new).filter(|pod| has_failed(pod, spec)).collect();
        let policy = spec.pod_failure_policy.as_ref();
        let counts = failed
            .iter()
            .filter(|pod| failure_action(policy, pod) != FailureAction::Ignored)
            .count();
        let mut seen = JobPodSummary {
            succeeded: status.succeeded.unwrap_or(0)
                + length(&uncounted.succeeded)
                + i32::try_from(succeeded.len()).unwrap_or(0),
            failed: status.failed.unwrap_or(0) + length(&uncounted.failed) + i32::try_from(counts).unwrap_or(0),
            terminating: others.iter().filter(|pod| !pods::is_terminated(pod)).cloned().collect(),
            fatal: others.iter().filter(|pod| has_failed(pod, spec)).find_map(|pod| {
                match failure_action(policy, pod) {
                    FailureAction::EndsJob(message) => Some(message),
                    _ => None,
                }
            }),
            failures: recent_failures(&others, past_failures),
            active,
            ..Default::default()
        };
        if is_indexed(spec) {
            let index = |pod: &&Arc<CachedPod>| index_of(pod, spec);
            seen.stored = read(&status.completed_indexes);
            seen.done = seen.stored.with(succeeded.iter().filter_map(&index));
            seen.succeeded = seen.done.total();
            let newly_failed = failed.iter().filter(|pod| fails_index(pod, spec)).filter_map(index);
            if spec.backoff_limit_per_index.is_some() {
                seen.failed_indexes = read(&status.failed_indexes).with(newly_failed);
                seen.find_last_failures(spec, &failed);
            }
        }
        seen
    }

    fn find_last_failures(&mut self, spec: &JobSpec, failed: &[&Arc<CachedPod>]) {
        let over = self
            .done
            .union(&self.failed_indexes)
            .with(self.active.iter().filter_map(|pod| index_of(pod, spec)));
        for pod in failed {
            let Some(index) = index_of(pod, spec).filter(|index| !over.contains(*index)) else {
                continue;
            };
            let last = self.last_failures.entry(index).or_insert_with(|| (*pod).clone());
            if (prior_failures(last), finish_time(last)) < (prior_failures(pod), finish_time(pod)) {
                *last = (*pod).clone();
            }
        }
    }

    /// Whether the index's next pod inherits its failure count from this pod.
    pub(crate) fn is_last_failure(&self, index: i32, pod: &CachedPod) -> bool {
        self.last_failures
            .get(&index)
            .is_some_and(|last| last.uid() == pod.uid())
    }

    /// The first indexes that need a pod.
    pub(crate) fn pending(&self, spec: &JobSpec, count: usize) -> Vec<i32> {
        let ending = self.terminating.iter().filter(|_| replaces_only_failed_pods(spec));
        let busy = self.active.iter().chain(ending).filter_map(|pod| index_of(pod, spec));
        let taken = self.done.union(&self.failed_indexes).with(busy);
        taken.missing(count, spec.completions.unwrap_or(0))
    }

    /// The pods beyond `wanted`, least advanced first, and pods with an invalid or duplicate index.
    pub(crate) fn surplus(&self, spec: &JobSpec, wanted: usize) -> Vec<Arc<CachedPod>> {
        let mut order = self.active.clone();
        let bound = |pod: &CachedPod| !pods::node(pod).is_empty();
        order.sort_by_key(|pod| {
            (
                pods::is_ready(pod),
                pods::phase(pod) == "Running",
                bound(pod),
                pod.uid().to_owned(),
            )
        });
        let mut surplus = Vec::new();
        if is_indexed(spec) {
            let mut indexes = HashSet::new();
            // In reverse, so that the more advanced of two pods with one index stays.
            let keep = |pod: &Arc<CachedPod>| index_of(pod, spec).is_some_and(|index| indexes.insert(index));
            let (mut good, bad): (Vec<_>, Vec<_>) = order.into_iter().rev().partition(keep);
            good.reverse();
            (order, surplus) = (good, bad);
        }
        let more = order.len().saturating_sub(wanted);
        surplus.extend(order.into_iter().take(more));
        surplus
    }

    /// The remaining backoff after the last failure.
    pub(crate) fn back_off(&self, now: Timestamp) -> Option<Duration> {
        let (count, last) = self.failures;
        last.and_then(|last| back_off(count - 1, last, now))
    }
}

/// Whether a pod has failed or can no longer succeed.
pub(crate) fn has_failed(pod: &CachedPod, spec: &JobSpec) -> bool {
    let phase = pods::phase(pod);
    phase == "Failed"
        || (pod.is_deleting()
            && phase != "Succeeded"
            && (!replaces_only_failed_pods(spec) || pods::node(pod).is_empty()))
}

/// Whether a pod has the tracking finalizer.
pub(crate) fn is_tracked(pod: &CachedPod) -> bool {
    pod.metadata
        .finalizers
        .iter()
        .flatten()
        .any(|finalizer| finalizer == TRACKING_FINALIZER)
}

/// A pod's completion index, if it is valid for the Job.
pub(crate) fn index_of(pod: &CachedPod, spec: &JobSpec) -> Option<i32> {
    let index = pod.annotations().get(COMPLETION_INDEX)?.parse().ok()?;
    let all = 0..spec.completions.unwrap_or(0);
    Some(index).filter(|index| is_indexed(spec) && all.contains(index))
}

/// A number in an annotation, or 0.
pub(crate) fn counter(pod: &CachedPod, annotation: &str) -> i32 {
    let count = pod.annotations().get(annotation).and_then(|count| count.parse().ok());
    count.unwrap_or(0).max(0)
}

/// The failures of a pod's index before this pod.
pub(crate) fn prior_failures(pod: &CachedPod) -> i32 {
    counter(pod, INDEX_FAILURE_COUNT) + counter(pod, INDEX_IGNORED_FAILURE_COUNT)
}

/// The index's counted and ignored failures, including this pod.
pub(crate) fn failures_with(pod: &CachedPod, spec: &JobSpec) -> (i32, i32) {
    let counted = counter(pod, INDEX_FAILURE_COUNT);
    let ignored = counter(pod, INDEX_IGNORED_FAILURE_COUNT);
    match failure_action(spec.pod_failure_policy.as_ref(), pod) {
        FailureAction::Ignored => (counted, ignored + 1),
        _ => (counted + 1, ignored),
    }
}

/// Whether a failed pod fails its index permanently.
fn fails_index(pod: &CachedPod, spec: &JobSpec) -> bool {
    match failure_action(spec.pod_failure_policy.as_ref(), pod) {
        FailureAction::EndsIndex => true,
        FailureAction::Ignored => false,
        _ => spec
            .backoff_limit_per_index
            .is_some_and(|limit| counter(pod, INDEX_FAILURE_COUNT) >= limit),
    }
}

/// The total container restarts of these pods.
pub(crate) fn restarts(pods: &[Arc<CachedPod>]) -> i32 {
    pods.iter().map(|pod| pod.all_restarts).fold(0, i32::saturating_add)
}

/// When a pod finished: when its last container terminated, it became unready, or it was deleted.
pub(crate) fn finish_time(pod: &CachedPod) -> Timestamp {
    let unready = || {
        let ready = pod.ready.as_ref().filter(|ready| ready.status == "False")?;
        ready.last_transition_time.as_ref().map(|time| time.0)
    };
    let metadata = &pod.metadata;
    let deleted = || {
        let grace =
            Duration::from_secs(u64::try_from(metadata.deletion_grace_period_seconds.unwrap_or(0)).unwrap_or(0));
        metadata.deletion_timestamp.as_ref().map(|time| time.0 - grace)
    };
    let created_at = || metadata.creation_timestamp.as_ref().map(|time| time.0);
    pod.finished
        .or_else(unready)
        .or_else(deleted)
        .or_else(created_at)
        .unwrap_or_default()
}

/// The number of failures since the last success, including deleted pods, and the time of the latest.
fn recent_failures(pods: &[Arc<CachedPod>], past_failures: &PodFailureTimes) -> (i32, Option<Timestamp>) {
    let in_phase = |phase: &'static str| pods.iter().filter(move |pod| pods::phase(pod) == phase);
    let success = in_phase("Succeeded").map(|pod| finish_time(pod)).max();
    let mut failures = past_failures.clone();
    failures.extend(in_phase("Failed").map(|pod| (pod.uid().to_owned(), finish_time(pod))));
    failures.retain(|_, end| success.is_none_or(|success| *end > success));
    (
        i32::try_from(failures.len()).unwrap_or(i32::MAX),
        failures.into_values().max(),
    )
}

/// The remaining backoff after a failure at `last` that followed `before` others.
pub(crate) fn back_off(before: i32, last: Timestamp, now: Timestamp) -> Option<Duration> {
    let delay = BackoffSchedule::new(BACK_OFF_BASE, BACK_OFF_LIMIT).delay_after(u32::try_from(before).unwrap_or(0) + 1);
    delay.checked_sub(elapsed(last, now)).filter(|left| !left.is_zero())
}
