//! Removes the tracking finalizer from pods that outlive their Job, since nothing counts them any more.

use std::sync::Arc;

use api::batch::v1::Job;
use api::{Object, ObjectKey, Resource};
use client::{Cache, Client, Event};
use controller::{Action, Error};

use super::pod_summary::is_tracked;
use super::remove_tracking_finalizer;
use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::setup::{ControllerSetup, OWNER};

/// Whether the pod is tracked by a Job that no longer exists. `job` is the Job with its controller's name.
fn is_orphan(pod: &CachedPod, job: Option<&Job>) -> bool {
    let Some(controller) = pod.controller() else {
        return is_tracked(pod);
    };
    let is_job = controller.kind == Job::KIND && controller.api_version == Job::API_VERSION;
    is_tracked(pod) && is_job && job.is_none_or(|job| job.uid() != controller.uid)
}

fn job_of(pod: &CachedPod) -> Option<ObjectKey> {
    Some(ObjectKey::new(pod.namespace(), &*pod.controller()?.name))
}

/// Registers the part of the Job controller that releases orphaned pods.
pub(super) fn start(setup: &mut ControllerSetup) {
    let queue = setup.queue::<ObjectKey>("job_orphan_pod");
    let handler_queue = queue.clone();
    let pods = setup.informers.pods.lazy_cache();
    setup.informers.jobs.on_event(move |event| {
        if let Event::Deleted(job) = event {
            let left = pods.by_index(OWNER, job.uid());
            left.iter().for_each(|pod| handler_queue.add(pod.key()));
        }
    });
    let handler_queue = queue.clone();
    let jobs = setup.informers.jobs.lazy_cache();
    setup.informers.pods.on_event(move |event| {
        let pod = event.object();
        let job = job_of(pod).and_then(|key| jobs.get(&key));
        if !matches!(event, Event::Deleted(_)) && is_orphan(pod, job.as_deref()) {
            handler_queue.add(pod.key());
        }
    });
    let client = setup.client.clone();
    setup.run("job_orphan_pod", queue, 1, move |caches| {
        let orphans = Arc::new(OrphanPodController {
            client,
            jobs: caches.jobs,
            pods: caches.pods,
        });
        move |key| {
            let orphans = orphans.clone();
            async move { orphans.reconcile(key).await }
        }
    });
}

struct OrphanPodController {
    client: Client,
    jobs: Cache<Job>,
    pods: Cache<CachedPod>,
}

impl OrphanPodController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Action, Error> {
        let Some(pod) = self.pods.get(&key) else {
            return Ok(Action::Done);
        };
        let job = job_of(&pod).and_then(|key| self.jobs.get(&key));
        if is_orphan(&pod, job.as_deref()) {
            remove_tracking_finalizer(&self.client, &pod).await?;
        }
        Ok(Action::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::super::TRACKING_FINALIZER;
    use super::*;
    use kube_controller_manager_shared::testing::{cached, pod};

    #[test]
    fn only_pod_without_its_job_is_released() {
        let mut job = Job::default();
        job.metadata.name = Some("work".into());
        job.metadata.uid = Some("old".into());
        let mut owned = pod("p", "Succeeded");
        owned.metadata.finalizers = Some(vec![TRACKING_FINALIZER.into()]);
        owned.metadata.owner_references = Some(vec![job.owner_reference(true)]);
        let mut successor = job.clone();
        successor.metadata.uid = Some("new".into());
        let mut adopted = owned.clone();
        adopted.metadata.owner_references.as_mut().unwrap()[0].kind = "Workflow".into();
        let mut left = owned.clone();
        left.metadata.owner_references = None;
        let mut counted = owned.clone();
        counted.metadata.finalizers = None;
        for (pod, job, expected) in [
            (&owned, Some(&job), false),
            (&owned, None, true),
            (&owned, Some(&successor), true),
            (&left, None, true),
            (&adopted, None, false),
            (&counted, None, false),
        ] {
            assert_eq!(is_orphan(&cached(pod), job), expected, "{:?}", pod.metadata);
        }
    }
}
