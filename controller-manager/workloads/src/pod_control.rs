//! Shared by controllers that create pods directly: finds, adopts, creates and deletes pods, records events and tracks
//! pending writes.

use std::sync::Arc;
use std::time::Duration;

use api::apps::v1::StatefulSet;
use api::core::v1::Pod;
use api::{Object, ObjectKey, Resource};
use client::{Cache, Client, DeleteParams, EventRecorder, EventType};
use controller::{Error, Expectations, slow_start};
use futures_util::future::join_all;
use parking_lot::Mutex;

use crate::refused_deletions::RefusedDeletions;
use crate::replacement_backoff::ReplacementBackoff;
use crate::replicas::BURST;
use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::clock::Now;
use kube_controller_manager_shared::setup::OWNER;
use kube_controller_manager_shared::{ownership, pods};

/// The memory for the new pods of one reconcile. Its requests and responses take as much again.
const MAX_BATCH_BYTES: usize = 8 << 20;

/// Manages the pods of one controller's objects.
pub(crate) struct PodControl {
    client: Client,
    events: EventRecorder,
    pods: Cache<CachedPod>,
    writes: Expectations<ObjectKey>,
    backoff: Mutex<ReplacementBackoff>,
    refused: Mutex<RefusedDeletions>,
    /// Separate from `events`, whose rate limit for the owner is exhausted by the creations before the back-off starts.
    backoff_events: EventRecorder,
}

impl PodControl {
    pub(crate) fn new(client: Client, events: EventRecorder, pods: Cache<CachedPod>) -> PodControl {
        PodControl {
            backoff_events: EventRecorder::new(&client, "kube-controller-manager", ""),
            client,
            events,
            pods,
            writes: Expectations::new(),
            backoff: Mutex::default(),
            refused: Mutex::default(),
        }
    }

    /// The pods of an owner, after adoption and release. `None` while the cache does not yet show the owner's last
    /// writes; the event that delivers them requeues the owner.
    pub(crate) async fn claim_pods<K: Object>(
        &self,
        owner: &K,
        matches: impl Fn(&CachedPod) -> bool,
    ) -> Result<Option<Vec<Arc<CachedPod>>>, Error> {
        // Read before the pods, so that they are at least as new as this revision.
        let revision = self.pods.revision();
        let mut candidates = self.pods.by_index(OWNER, owner.uid());
        candidates.extend(
            self.pods
                .by_index(OWNER, &ownership::orphan_index_key(owner.namespace())),
        );
        let claims = ownership::claim(owner, matches, candidates);
        let active = claims.owned.iter().filter(|pod| pods::is_active(pod));
        if !self.writes.visible(&owner.key(), revision, active.map(|pod| pod.uid())) {
            return Ok(None);
        }
        ownership::apply(&self.client, owner, claims).await.map(Some)
    }

    pub(crate) fn forget(&self, owner: &ObjectKey) {
        self.writes.forget(owner);
        self.backoff.lock().forget(owner);
        self.refused.lock().forget(owner);
    }

    /// How many of its `missing` pods an owner may create now, and when to retry the rest. Throttled while its new pods
    /// keep failing.
    pub(crate) fn creation_allowance<K: Object>(
        &self,
        owner: &K,
        pods: &[Arc<CachedPod>],
        missing: usize,
    ) -> (usize, Option<Duration>) {
        let allowance = self.backoff.lock().allow(owner, pods, missing, Now::read());
        if let Some((pod, pause)) = allowance.paused_by {
            let status = pod.to_pod().status.unwrap_or_default();
            let cause: Vec<String> = [status.reason, status.message].into_iter().flatten().collect();
            let cause = if cause.is_empty() {
                "no reason given".to_owned()
            } else {
                cause.join(": ")
            };
            let message = format!(
                "New pods keep failing, so the next one is created in {}s. Pod {} on node {}: {cause}",
                pause.as_secs(),
                pod.name(),
                pods::node(&pod)
            );
            self.backoff_events
                .event(owner, EventType::Warning, "FailedPodBackOff", message);
        }
        (allowance.count, allowance.wait)
    }

    /// Creates pods in slow-start batches. Returns the first error; later batches are not attempted.
    pub(crate) async fn create<K: Object>(&self, owner: &K, pods: &[Pod]) -> Option<client::Error> {
        self.create_counting(owner, pods).await.1
    }

    /// Like `create`, but also returns the number of pods created.
    pub(crate) async fn create_counting<K: Object>(&self, owner: &K, pods: &[Pod]) -> (usize, Option<client::Error>) {
        let api = self.client.api::<Pod>();
        let (created, error) = slow_start(pods.len(), |index| api.create(&pods[index])).await;
        for pod in &created {
            self.writes.created(owner.key(), pod.resource_version());
            let message = success_message(owner, "Create", "Created", pod.name());
            self.events.event(owner, EventType::Normal, "SuccessfulCreate", message);
        }
        if let Some(error) = &error
            && !error.is_namespace_terminating()
        {
            let message = failure_message(owner, "Create", "creating", pods[created.len()].name(), error);
            self.events.event(owner, EventType::Warning, "FailedCreate", message);
        }
        (created.len(), error)
    }

    /// Deletes pods concurrently, but only one of those whose deletion was rejected before. Returns the first error.
    pub(crate) async fn delete<K: Object>(&self, owner: &K, pods: &[Arc<CachedPod>]) -> Option<client::Error> {
        let api = self.client.api::<Pod>();
        let pods = self.refused.lock().select(&owner.key(), pods);
        let deletions = pods.iter().map(async |pod| {
            let only = DeleteParams::default().uid(pod.uid());
            let outcome = api.delete(pod.namespace(), pod.name(), &only).await;
            let is_refused = outcome.as_ref().is_err_and(controller::budget::is_refusal);
            self.refused.lock().record(&owner.key(), pod.uid(), is_refused);
            match outcome {
                Err(error) if !error.is_not_found() => {
                    let message = failure_message(owner, "Delete", "deleting", pod.name(), &error);
                    self.events.event(owner, EventType::Warning, "FailedDelete", message);
                    Some(error)
                }
                _ => {
                    self.writes.removed(owner.key(), pod.uid());
                    let message = success_message(owner, "Delete", "Deleted", pod.name());
                    self.events.event(owner, EventType::Normal, "SuccessfulDelete", message);
                    None
                }
            }
        });
        join_all(deletions).await.into_iter().flatten().next()
    }
}

/// Builds as many of an owner's new pods as one reconcile may create. Their events trigger the next reconcile.
pub(crate) fn batch(pods: impl Iterator<Item = Pod>) -> Vec<Pod> {
    let mut pods = pods.peekable();
    let count = pods.peek().map_or(0, batch_size);
    pods.take(count).collect()
}

/// How many pods like this one a reconcile may create.
pub(crate) fn batch_size(pod: &Pod) -> usize {
    // Text and small fields grow by about this factor when decoded. The largest structs are counted separately.
    let mut bytes = pod.encode().len() * 8;
    if let Some(spec) = &pod.spec {
        bytes += size_of_val(spec.volumes.as_deref().unwrap_or_default());
        for container in spec.containers.iter().chain(spec.init_containers.iter().flatten()) {
            bytes += size_of_val(container) + size_of_val(container.env.as_deref().unwrap_or_default());
        }
    }
    (MAX_BATCH_BYTES / bytes.max(1)).clamp(1, BURST)
}

/// The event message for a created or deleted pod. StatefulSets use upstream's distinct wording, which people search
/// for.
fn success_message<K: Object>(owner: &K, verb: &str, done: &str, pod: &str) -> String {
    match K::KIND {
        StatefulSet::KIND => format!("{verb} Pod {pod} in StatefulSet {} successful", owner.name()),
        _ => format!("{done} pod: {pod}"),
    }
}

/// The event message for a failed creation or deletion.
fn failure_message<K: Object>(owner: &K, verb: &str, failing: &str, pod: &str, error: &client::Error) -> String {
    match K::KIND {
        StatefulSet::KIND => {
            let set = owner.name();
            format!("{verb} Pod {pod} in StatefulSet {set} failed error: {error}")
        }
        _ => format!("Error {failing}: {error}"),
    }
}

/// Converts a create or delete failure into a reconcile result. Failures in a terminating namespace are ignored.
pub(crate) fn into_reconcile_result<K: Object>(owner: &K, failure: Option<client::Error>) -> Result<(), Error> {
    match failure {
        Some(error) if !error.is_namespace_terminating() => {
            Err(Error::client(format!("manage the pods of {} {}", K::KIND, owner.key()))(error))
        }
        _ => Ok(()),
    }
}
