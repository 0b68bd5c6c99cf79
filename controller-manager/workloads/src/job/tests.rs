use super::*;
use kube_controller_manager_shared::testing::{ago, cached, now, pod};

fn job(completions: Option<i32>, parallelism: i32) -> Job {
    Job {
        spec: Some(JobSpec {
            completions,
            parallelism: Some(parallelism),
            backoff_limit: Some(1),
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn tracked(name: &str, phase: &str) -> Pod {
    let mut pod = pod(name, phase);
    pod.metadata.finalizers = Some(vec![TRACKING_FINALIZER.into()]);
    pod
}

fn planned(job: &Job, pods: &[Pod]) -> JobPlan {
    let pods: Vec<_> = pods.iter().map(cached).collect();
    let lost = JobFailureHistory::default().record(job, &pods, now());
    plan(job, &pods, &lost, now())
}

fn conditions(status: &JobStatus) -> Vec<&str> {
    status
        .conditions
        .iter()
        .flatten()
        .map(|condition| condition.type_.as_str())
        .collect()
}

#[test]
fn rejected_pods_are_not_active() {
    let mut plan = planned(&job(Some(5), 3), &[tracked("p", "Running")]);
    assert_eq!((plan.create.len(), plan.status.active), (2, Some(3)));
    plan.subtract_rejected(2);
    assert_eq!(plan.status.active, Some(1));
}

#[test]
fn active_pods_are_limited_by_parallelism_and_completions() {
    let cases = [
        (Some(5), 2, 0, 2),
        (Some(1), 2, 0, 1),
        (None, 3, 0, 3),
        (Some(5), 2, 1, 1),
        (Some(5), 0, 0, 0),
    ];
    for (completions, parallelism, running, created) in cases {
        let pods: Vec<_> = (0..running).map(|n| tracked(&format!("p{n}"), "Running")).collect();
        assert_eq!(
            planned(&job(completions, parallelism), &pods).create.len(),
            created,
            "{completions:?} {parallelism}"
        );
    }
}

#[test]
fn terminated_pod_is_recorded_released_and_counted_once() {
    let mut job = job(Some(1), 1);
    let mut pod = tracked("p", "Succeeded");
    let plan = planned(&job, std::slice::from_ref(&pod));
    assert_eq!(
        (plan.release.len(), plan.status.succeeded, count_uncounted(&plan.status)),
        (0, Some(0), 1)
    );
    assert_eq!(conditions(&plan.status), ["SuccessCriteriaMet"]);
    assert_eq!(plan.create.len(), 0, "what is noted counts already");
    job.status = Some(plan.status);

    let released = planned(&job, std::slice::from_ref(&pod));
    assert_eq!((released.release.len(), released.status.succeeded), (1, Some(0)));
    job.status = Some(released.status);
    pod.metadata.finalizers = None;

    let counted = planned(&job, &[pod]);
    assert_eq!(
        (counted.status.succeeded, count_uncounted(&counted.status)),
        (Some(1), 0)
    );
    assert_eq!(conditions(&counted.status), ["SuccessCriteriaMet", "Complete"]);
    assert!(counted.status.completion_time.is_some());
    job.status = Some(counted.status);
    let after = planned(&job, &[]);
    assert_eq!(
        (after.create.len(), after.status.succeeded),
        (0, Some(1)),
        "a Job that is over stays over"
    );
}

#[test]
fn failures_back_off_and_fail_the_job_beyond_the_limit() {
    let mut job = job(Some(1), 1);
    let mut failed = tracked("p", "Failed");
    failed.metadata.creation_timestamp = Some(ago(4));
    let first = planned(&job, std::slice::from_ref(&failed));
    assert_eq!((first.create.len(), first.wait), (0, Some(Duration::from_secs(6))));
    job.status = Some(JobStatus {
        failed: Some(2),
        ..Default::default()
    });
    let second = planned(&job, &[tracked("q", "Running")]);
    assert_eq!(conditions(&second.status), ["FailureTarget"]);
    assert_eq!(second.delete.len(), 1);
    job.status = Some(second.status);
    assert_eq!(conditions(&planned(&job, &[]).status), ["FailureTarget", "Failed"]);
}

#[test]
fn deadline_fails_job_and_suspend_deletes_pods() {
    let mut late = job(Some(1), 1);
    late.spec.as_mut().unwrap().active_deadline_seconds = Some(60);
    late.status = Some(JobStatus {
        start_time: Some(ago(20)),
        ..Default::default()
    });
    assert_eq!(
        planned(&late, &[tracked("p", "Running")]).wait,
        Some(Duration::from_secs(40))
    );
    late.status = Some(JobStatus {
        start_time: Some(ago(60)),
        ..Default::default()
    });
    assert_eq!(
        conditions(&planned(&late, &[tracked("p", "Running")]).status),
        ["FailureTarget"]
    );

    let mut suspended = job(Some(1), 1);
    suspended.spec.as_mut().unwrap().suspend = Some(true);
    let plan = planned(&suspended, &[tracked("p", "Running")]);
    assert_eq!(
        (plan.delete.len(), plan.create.len(), plan.status.start_time.is_none()),
        (1, 0, true)
    );
}

fn count_uncounted(status: &JobStatus) -> usize {
    let uncounted = status.uncounted_terminated_pods.clone().unwrap_or_default();
    uncounted.succeeded.unwrap_or_default().len() + uncounted.failed.unwrap_or_default().len()
}

fn indexed(completions: i32, parallelism: i32) -> Job {
    let mut job = job(Some(completions), parallelism);
    let spec = job.spec.as_mut().unwrap();
    spec.completion_mode = Some("Indexed".into());
    job
}

/// A pod for an index with `failures` earlier failures.
fn indexed_pod(name: &str, phase: &str, index: i32, failures: i32) -> Pod {
    let mut pod = tracked(name, phase);
    let notes = [(COMPLETION_INDEX, index), (INDEX_FAILURE_COUNT, failures)];
    pod.metadata.annotations = Some(notes.map(|(name, number)| (name.to_owned(), number.to_string())).into());
    pod
}

fn indexes(plan: &JobPlan) -> Vec<i32> {
    plan.create.iter().filter_map(|new| new.index).collect()
}

#[test]
fn each_index_succeeds_once() {
    let mut job = indexed(4, 2);
    assert_eq!(indexes(&planned(&job, &[])), [0, 1]);
    let pods = [indexed_pod("a", "Succeeded", 0, 0), indexed_pod("b", "Running", 1, 0)];
    let plan = planned(&job, &pods);
    assert_eq!((indexes(&plan), plan.release.len()), (vec![2], 0));
    assert_eq!(
        (plan.status.completed_indexes.as_deref(), plan.status.succeeded),
        (Some("0"), Some(1))
    );
    job.status = Some(plan.status);
    let released = planned(&job, &pods);
    assert_eq!((released.release.len(), released.status.succeeded), (1, Some(1)));

    let twins = [
        indexed_pod("a", "Pending", 1, 0),
        indexed_pod("b", "Running", 1, 0),
        indexed_pod("c", "Running", 7, 0),
    ];
    let gone: Vec<_> = planned(&job, &twins)
        .delete
        .iter()
        .map(|pod| pod.name().to_owned())
        .collect();
    assert_eq!(
        gone,
        ["c", "a"],
        "the index of another job, and the pod that has come less far"
    );

    let pods = [0, 1, 2, 3].map(|index| indexed_pod(&format!("p{index}"), "Succeeded", index, 0));
    let all = planned(&job, &pods);
    assert_eq!(all.status.completed_indexes.as_deref(), Some("0-3"));
    assert_eq!(conditions(&all.status), ["SuccessCriteriaMet", "Complete"]);
}

#[test]
fn indexes_fail_independently() {
    let mut job = indexed(2, 2);
    job.spec.as_mut().unwrap().backoff_limit = Some(i32::MAX);
    job.spec.as_mut().unwrap().backoff_limit_per_index = Some(1);
    let again = planned(
        &job,
        &[indexed_pod("a", "Failed", 0, 0), indexed_pod("b", "Running", 1, 0)],
    );
    let new = NewPod {
        index: Some(0),
        failures: Some((1, 0)),
    };
    assert_eq!((again.create, again.release.len()), (vec![new], 0));
    assert_eq!(
        count_uncounted(&again.status),
        0,
        "it counts when its replacement is there"
    );

    let lost = planned(
        &job,
        &[indexed_pod("a", "Failed", 0, 1), indexed_pod("b", "Running", 1, 0)],
    );
    assert_eq!(
        (indexes(&lost), lost.status.failed_indexes.as_deref()),
        (vec![], Some("0"))
    );
    job.status = Some(lost.status);
    let over = planned(&job, &[indexed_pod("b", "Succeeded", 1, 0)]);
    let reason = over
        .status
        .conditions
        .iter()
        .flatten()
        .next()
        .and_then(|condition| condition.reason.as_deref());
    assert_eq!(reason, Some("FailedIndexes"));
}

#[test]
fn indexed_pod_carries_its_index() {
    let mut job = indexed(2, 2);
    job.metadata.name = Some("j".into());
    let spec = job.spec.as_mut().unwrap();
    spec.template.spec = Some(api::core::v1::PodSpec {
        containers: vec![api::core::v1::Container::default()],
        ..Default::default()
    });
    let new = NewPod {
        index: Some(1),
        failures: Some((2, 0)),
    };
    let pod = new_pod(&job, job.spec.as_ref().unwrap(), &new);
    let spec = pod.spec.as_ref().unwrap();
    assert_eq!(pod.metadata.generate_name.as_deref(), Some("j-1-"));
    assert_eq!(
        (
            pod.labels()[COMPLETION_INDEX].as_str(),
            pod.annotations()[INDEX_FAILURE_COUNT].as_str()
        ),
        ("1", "2")
    );
    assert_eq!(spec.hostname.as_deref(), Some("j-1"));
    assert_eq!(spec.containers[0].env.as_ref().unwrap()[0].name, "JOB_COMPLETION_INDEX");
}

#[test]
fn deleted_pod_triggers_backoff() {
    let mut job = job(Some(1), 1);
    job.spec.as_mut().unwrap().backoff_limit = Some(6);
    let mut pod = kube_controller_manager_shared::testing::deleting(tracked("p", "Running"));
    (
        pod.metadata.deletion_timestamp,
        pod.metadata.deletion_grace_period_seconds,
    ) = (Some(ago(-26)), Some(30));
    let (mut losses, mut released) = (JobFailureHistory::default(), pod.clone());
    released.metadata.finalizers = None;
    // The pod is counted, then released, then deleted.
    for pods in [vec![cached(&pod)], vec![cached(&released)], vec![]] {
        let lost = losses.record(&job, &pods, now());
        let plan = plan(&job, &pods, &lost, now());
        assert_eq!(
            (plan.create.len(), plan.wait),
            (0, Some(Duration::from_secs(6))),
            "{pods:?}"
        );
    }
    let later = now() + Duration::from_secs(6);
    let lost = losses.record(&job, &[], later);
    assert_eq!(plan(&job, &[], &lost, later).create.len(), 1);
}

#[test]
fn completion_time_is_not_before_start_time_under_clock_skew() {
    let mut job = job(Some(1), 1);
    job.status = Some(JobStatus {
        succeeded: Some(1),
        start_time: Some(ago(-3600)),
        ..Default::default()
    });
    assert_eq!(planned(&job, &[]).status.completion_time, Some(ago(-3600)));
}

#[test]
fn suspending_a_started_job_clears_its_start_time() {
    let mut suspended = job(Some(1), 1);
    suspended.spec.as_mut().unwrap().suspend = Some(true);
    suspended.status = Some(JobStatus {
        start_time: Some(ago(20)),
        ..Default::default()
    });
    assert_eq!(planned(&suspended, &[]).status.start_time, None);
    let mut complete = suspended.clone();
    complete.status = Some(JobStatus {
        succeeded: Some(1),
        ..Default::default()
    });
    assert_eq!(
        planned(&complete, &[]).status.start_time,
        Some(ago(0)),
        "a finished Job needs one"
    );
    let _gate = Feature::MutableSchedulingDirectivesForSuspendedJobs.set_for_test(false);
    assert_eq!(planned(&suspended, &[]).status.start_time, Some(ago(20)));
}
