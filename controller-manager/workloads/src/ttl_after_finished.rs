//! Deletes Jobs `spec.ttlSecondsAfterFinished` after they finish.

use std::sync::Arc;
use std::time::Duration;

use api::batch::v1::Job;
use api::{Object, ObjectKey};
use client::{Cache, Client, DeleteParams, Propagation};
use controller::{Action, Error};
use jiff::Timestamp;

use kube_controller_manager_shared::pods::elapsed;
use kube_controller_manager_shared::setup::{ControllerSetup, enqueue};

/// Time until the Job is deleted; `None` if it is not to be.
pub(crate) fn plan(job: &Job, now: Timestamp) -> Option<Duration> {
    let ttl = job
        .spec
        .as_ref()?
        .ttl_seconds_after_finished
        .and_then(|seconds| u64::try_from(seconds).ok())?;
    let conditions = job.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let finished = conditions.filter(|it| it.status == "True" && (it.type_ == "Complete" || it.type_ == "Failed"));
    let end = finished
        .filter_map(|it| it.last_transition_time.as_ref())
        .map(|time| time.0)
        .min()?;
    (!job.is_deleting()).then(|| Duration::from_secs(ttl).saturating_sub(elapsed(end, now)))
}

pub fn start(setup: &mut ControllerSetup) {
    let queue = setup.queue("ttl_jobs_to_delete");
    setup.informers.jobs.on_event(enqueue(&queue));
    let client = setup.client.clone();
    setup.run("ttl_jobs_to_delete", queue, 2, move |caches| {
        let controller = Arc::new(TtlAfterFinishedController {
            client,
            jobs: caches.jobs,
        });
        move |key| {
            let controller = controller.clone();
            async move { controller.reconcile(key).await }
        }
    });
}

struct TtlAfterFinishedController {
    client: Client,
    jobs: Cache<Job>,
}

impl TtlAfterFinishedController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Action, Error> {
        let Some(job) = self.jobs.get(&key) else {
            return Ok(Action::Done);
        };
        match plan(&job, Timestamp::now()) {
            None => Ok(Action::Done),
            Some(left) if !left.is_zero() => Ok(Action::RequeueAfter(left)),
            Some(_) => {
                // The precondition guards against a concurrent TTL extension.
                let how = DeleteParams {
                    propagation: Some(Propagation::Foreground),
                    ..DeleteParams::unchanged(&*job)
                };
                match self.client.api::<Job>().delete(&key.namespace, &key.name, &how).await {
                    Err(error) if !error.is_not_found() => Err(Error::client(format!("delete Job {key}"))(error)),
                    _ => Ok(Action::Done),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use api::batch::v1::{JobCondition, JobSpec, JobStatus};

    use super::*;
    use kube_controller_manager_shared::testing::{ago, now};

    #[test]
    fn job_is_deleted_after_its_ttl() {
        let job = |ttl, end: Option<(&str, i64)>| {
            let condition = |(kind, seconds): (&str, i64)| JobCondition {
                type_: kind.into(),
                status: "True".into(),
                last_transition_time: Some(ago(seconds)),
                ..Default::default()
            };
            Job {
                spec: Some(JobSpec {
                    ttl_seconds_after_finished: ttl,
                    ..Default::default()
                }),
                status: Some(JobStatus {
                    conditions: end.map(|end| vec![condition(end)]),
                    ..Default::default()
                }),
                ..Default::default()
            }
        };
        let cases = [
            (job(None, Some(("Complete", 100))), None),
            (job(Some(60), None), None),
            (job(Some(60), Some(("Suspended", 100))), None),
            (job(Some(60), Some(("Complete", 20))), Some(40)),
            (job(Some(60), Some(("Failed", 60))), Some(0)),
            (job(Some(0), Some(("Complete", 0))), Some(0)),
        ];
        for (job, expected) in cases {
            assert_eq!(plan(&job, now()), expected.map(Duration::from_secs), "{job:?}");
        }
    }
}
