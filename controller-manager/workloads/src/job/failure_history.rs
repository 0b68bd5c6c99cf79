//! [`JobFailureHistory`]: recently failed or deleted pods of Jobs, which may no longer exist. Used for backoff.

use std::collections::HashMap;
use std::sync::Arc;

use api::Object;
use api::batch::v1::Job;
use jiff::Timestamp;

use super::pod_summary::{BACK_OFF_LIMIT, finish_time, has_failed, is_tracked};
use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::pods::elapsed;

/// Failure time by pod UID.
pub(crate) type PodFailureTimes = HashMap<String, Timestamp>;

/// Failures by Job UID.
#[derive(Debug, Default)]
pub(crate) struct JobFailureHistory(HashMap<String, PodFailureTimes>);

impl JobFailureHistory {
    /// Records the current failures and returns all that still count.
    ///
    /// Pods that the controller deletes itself are released first, so they are never recorded.
    pub(crate) fn record(&mut self, job: &Job, pods: &[Arc<CachedPod>], now: Timestamp) -> PodFailureTimes {
        self.0.retain(|_, lost| {
            lost.retain(|_, at| elapsed(*at, now) < BACK_OFF_LIMIT);
            !lost.is_empty()
        });
        let spec = job.spec.clone().unwrap_or_default();
        let is_lost = |pod: &&Arc<CachedPod>| is_tracked(pod) && has_failed(pod, &spec);
        let new: Vec<_> = pods.iter().filter(is_lost).collect();
        if !new.is_empty() {
            let lost = self.0.entry(job.uid().to_owned()).or_default();
            lost.extend(new.into_iter().map(|pod| (pod.uid().to_owned(), finish_time(pod))));
        }
        self.0.get(job.uid()).cloned().unwrap_or_default()
    }
}
