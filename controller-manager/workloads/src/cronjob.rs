//! CronJob controller: creates a Job whenever the schedule is due.
//!
//! A Job's name derives from its scheduled minute, so a stale cache or a crash can never create two Jobs for one time.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use api::batch::v1::{CronJob, CronJobSpec, CronJobStatus, Job};
use api::core::v1::ObjectReference;
use api::meta::{ObjectMeta, Time};
use api::{Object, ObjectKey, Resource};
use client::{Cache, Client, DeleteParams, EventRecorder, EventType, Propagation};
use controller::{Action, Error, Expectations};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use time_formats::Schedule;

use super::job::{has_condition, is_finished};
use kube_controller_manager_shared::semantic;
use kube_controller_manager_shared::setup::{ControllerSetup, OWNER, enqueue, enqueue_owner};

const SCHEDULED_TIMESTAMP_ANNOTATION: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";
/// Allows for clock skew; slightly late is better than slightly early.
const SCHEDULE_PADDING: Duration = Duration::from_millis(100);
/// More missed schedules than this trigger a warning.
const MAX_MISSED_SCHEDULES: i64 = 100;

/// An event: its type, reason and message.
type PlannedEvent = (EventType, &'static str, String);

/// The actions of one reconcile, in order.
#[derive(Clone, Debug, Default)]
pub(crate) struct CronJobPlan {
    /// Jobs to delete: old and replaced ones.
    pub delete: Vec<Arc<Job>>,
    /// The Job that is due, with its scheduled time.
    pub create: Option<(Job, Timestamp)>,
    /// The status without that Job.
    pub status: CronJobStatus,
    pub events: Vec<PlannedEvent>,
    /// Requeue delay.
    pub wait: Option<Duration>,
}

/// `jobs` are all of the CronJob's Jobs. Without a schedule no Job is created.
pub(crate) fn plan(cron: &CronJob, jobs: &[Arc<Job>], schedule: Option<&Schedule>, now: Timestamp) -> CronJobPlan {
    let spec = cron.spec.clone();
    let mut plan = CronJobPlan {
        status: cron.status.clone().unwrap_or_default(),
        ..Default::default()
    };
    prune_history(&mut plan, &spec, jobs);
    sync_active_jobs(&mut plan, cron, jobs);
    let idle = cron.is_deleting() || spec.suspend.unwrap_or(false);
    if let Some(schedule) = schedule.filter(|_| !idle) {
        schedule_job(&mut plan, cron, &spec, jobs, schedule, now);
    }
    plan
}

/// Deletes the oldest Jobs beyond the history limits.
fn prune_history(plan: &mut CronJobPlan, spec: &CronJobSpec, jobs: &[Arc<Job>]) {
    for (end, limit) in [
        ("Complete", spec.successful_jobs_history_limit),
        ("Failed", spec.failed_jobs_history_limit),
    ] {
        let Some(limit) = limit.and_then(|limit| usize::try_from(limit).ok()) else {
            continue;
        };
        let ended = |job: &&Arc<Job>| job.status.as_ref().is_some_and(|status| has_condition(status, end));
        let mut old: Vec<_> = jobs.iter().filter(ended).cloned().collect();
        let start = |job: &Job| job.status.as_ref()?.start_time.as_ref().map(|time| time.0);
        old.sort_by_key(|job| (start(job).is_none(), start(job), job.name().to_owned()));
        for job in old.iter().take(old.len().saturating_sub(limit)) {
            remove(plan, job);
        }
    }
}

/// Deletes a Job and drops it from the active list.
fn remove(plan: &mut CronJobPlan, job: &Arc<Job>) {
    remove_from_active(&mut plan.status, job.uid());
    plan.delete.push(job.clone());
}

fn active(status: &CronJobStatus) -> &[ObjectReference] {
    status.active.as_deref().unwrap_or_default()
}

fn remove_from_active(status: &mut CronJobStatus, uid: &str) {
    let active = status.active.get_or_insert_default();
    active.retain(|job| job.uid.as_deref() != Some(uid));
}

/// Updates the active list and the last successful time.
fn sync_active_jobs(plan: &mut CronJobPlan, cron: &CronJob, jobs: &[Arc<Job>]) {
    for job in jobs {
        let listed = active(&plan.status)
            .iter()
            .any(|it| it.uid.as_deref() == Some(job.uid()));
        if !is_finished(job) {
            if !listed && is_own_name(cron, job.name()) {
                // The Job was created but the status write was lost.
                plan.status.active.get_or_insert_default().push(reference(job));
            } else if !listed {
                let message = format!("Saw a job that the controller did not create or forgot: {}", job.name());
                plan.events.push((EventType::Warning, "UnexpectedJob", message));
            }
            continue;
        }
        let status = job.status.clone().unwrap_or_default();
        let complete = has_condition(&status, "Complete");
        if listed {
            let end = if complete { "Complete" } else { "Failed" };
            let message = format!("Saw completed job: {}, condition: {end}", job.name());
            plan.events.push((EventType::Normal, "SawCompletedJob", message));
            remove_from_active(&mut plan.status, job.uid());
        }
        let last = plan.status.last_successful_time.as_ref().map(|time| time.0);
        if let Some(end) = status
            .completion_time
            .filter(|end| complete && last.is_none_or(|last| last < end.0))
        {
            plan.status.last_successful_time = Some(end);
        }
    }
    let existing: HashSet<&str> = jobs.iter().map(|job| job.uid()).collect();
    let gone = |it: &&ObjectReference| !existing.contains(it.uid.as_deref().unwrap_or(""));
    for job in active(&plan.status).iter().filter(gone).cloned().collect::<Vec<_>>() {
        let message = format!("Active job went missing: {}", job.name.as_deref().unwrap_or(""));
        plan.events.push((EventType::Normal, "MissingJob", message));
        remove_from_active(&mut plan.status, job.uid.as_deref().unwrap_or(""));
    }
}

/// Creates the Job that is due, subject to the concurrency policy.
fn schedule_job(
    plan: &mut CronJobPlan,
    cron: &CronJob,
    spec: &CronJobSpec,
    jobs: &[Arc<Job>],
    schedule: &Schedule,
    now: Timestamp,
) {
    let deadline = spec.starting_deadline_seconds.map(|seconds| now.as_second() - seconds);
    let earliest = earliest(cron, &plan.status);
    let from = deadline
        .and_then(|second| Timestamp::from_second(second).ok())
        .filter(|it| *it > earliest);
    let due = match most_recent_schedule(from.unwrap_or(earliest), schedule, now) {
        Ok(due) => due,
        Err(error) => {
            let message = format!("invalid schedule: {} : {error}", spec.schedule);
            return plan.events.push((EventType::Warning, "InvalidSchedule", message));
        }
    };
    plan.wait = until_next(cron, &plan.status, schedule, now);
    let Some(time) = due.time else { return };
    if due.missed > MAX_MISSED_SCHEDULES {
        let message = "too many missed start times. Set or decrease .spec.startingDeadlineSeconds or check clock skew";
        plan.events
            .push((EventType::Warning, "TooManyMissedTimes", message.to_owned()));
    }
    if deadline.is_some_and(|deadline| time.as_second() < deadline) {
        let message = format!(
            "Missed scheduled time to start a job: {}",
            time.strftime("%a, %d %b %Y %H:%M:%S +0000")
        );
        return plan.events.push((EventType::Warning, "MissSchedule", message));
    }
    let name = job_name(cron, time);
    let done = plan
        .status
        .last_schedule_time
        .as_ref()
        .is_some_and(|last| last.0 == time);
    if done
        || active(&plan.status)
            .iter()
            .any(|job| job.name.as_deref() == Some(&name))
    {
        return;
    }
    match spec.concurrency_policy.as_deref() {
        Some("Forbid") if !active(&plan.status).is_empty() => {
            let message = "Not starting job because prior execution is running and concurrency policy is Forbid";
            return plan
                .events
                .push((EventType::Normal, "JobAlreadyActive", message.to_owned()));
        }
        Some("Replace") => {
            let listed: HashSet<String> = active(&plan.status).iter().filter_map(|job| job.uid.clone()).collect();
            for job in jobs.iter().filter(|job| listed.contains(job.uid())) {
                remove(plan, job);
            }
        }
        _ => {}
    }
    plan.create = Some((job(cron, spec, name, time, schedule.zone()), time));
    let after = CronJobStatus {
        last_schedule_time: Some(Time(time)),
        ..plan.status.clone()
    };
    plan.wait = until_next(cron, &after, schedule, now);
}

/// The last scheduled time, or the creation time.
fn earliest(cron: &CronJob, status: &CronJobStatus) -> Timestamp {
    let last = status.last_schedule_time.as_ref();
    last.or(cron.metadata.creation_timestamp.as_ref())
        .map_or(Timestamp::UNIX_EPOCH, |time| time.0)
}

/// The most recent scheduled time, and roughly how many were missed.
#[derive(Debug, PartialEq)]
struct DueSchedule {
    time: Option<Timestamp>,
    missed: i64,
}

fn most_recent_schedule(earliest: Timestamp, schedule: &Schedule, now: Timestamp) -> Result<DueSchedule, &'static str> {
    const NEVER: &str = "time difference between two schedules is less than 1 second";
    let first = schedule.next(earliest).ok_or(NEVER)?;
    let second = schedule.next(first).ok_or(NEVER)?;
    if now < second {
        let time = Some(first).filter(|first| *first <= now);
        return Ok(DueSchedule { time, missed: 0 });
    }
    // Estimate from the first two times, then search, since there may be decades' worth of minutes.
    let period = (second.as_second() - first.as_second()).max(1);
    let missed = (now.as_second() - first.as_second()) / period + 1;
    let near = Timestamp::from_second(first.as_second() + (missed - 2) * period).map_err(|_| NEVER)?;
    let mut time = None;
    let mut next = schedule.next(near);
    while let Some(at) = next.filter(|at| *at <= now) {
        time = Some(at);
        next = schedule.next(at);
    }
    Ok(DueSchedule { time, missed })
}

/// The time to the next start.
fn until_next(cron: &CronJob, status: &CronJobStatus, schedule: &Schedule, now: Timestamp) -> Option<Duration> {
    let earliest = earliest(cron, status);
    let from = match most_recent_schedule(earliest, schedule, now) {
        Ok(DueSchedule { time: Some(time), .. }) => time,
        Ok(DueSchedule { missed: 0, .. }) => earliest,
        _ => now,
    };
    let next = schedule.next(from)?;
    Some(Duration::try_from(next.duration_since(now)).unwrap_or_default() + SCHEDULE_PADDING)
}

fn reference(job: &Job) -> ObjectReference {
    ObjectReference {
        api_version: Some(Job::API_VERSION.to_owned()),
        kind: Some(Job::KIND.to_owned()),
        namespace: Some(job.namespace().to_owned()),
        name: Some(job.name().to_owned()),
        uid: Some(job.uid().to_owned()),
        resource_version: Some(job.resource_version().to_owned()),
        field_path: None,
    }
}

/// `<name>-<minutes since 1970>`
fn job_name(cron: &CronJob, time: Timestamp) -> String {
    format!("{}-{}", cron.name(), time.as_second() / 60)
}

fn is_own_name(cron: &CronJob, name: &str) -> bool {
    let minutes = name.strip_prefix(cron.name()).and_then(|rest| rest.strip_prefix('-'));
    minutes.is_some_and(|minutes| !minutes.is_empty() && minutes.bytes().all(|b| b.is_ascii_digit()))
}

fn job(cron: &CronJob, spec: &CronJobSpec, name: String, time: Timestamp, zone: &TimeZone) -> Job {
    let template = spec.job_template.metadata.clone().unwrap_or_default();
    let mut annotations = template.annotations.unwrap_or_default();
    let local = time.to_zoned(zone.clone());
    let shown = if local.offset().is_zero() {
        local.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
    } else {
        local.strftime("%Y-%m-%dT%H:%M:%S%:z").to_string()
    };
    annotations.insert(SCHEDULED_TIMESTAMP_ANNOTATION.into(), shown);
    Job {
        metadata: ObjectMeta {
            name: Some(name),
            namespace: Some(cron.namespace().to_owned()),
            labels: template.labels,
            annotations: Some(annotations),
            owner_references: Some(vec![cron.owner_reference(true)]),
            ..Default::default()
        },
        spec: spec.job_template.spec.clone(),
        status: None,
    }
}

/// The schedule in its time zone, or the event to record instead.
fn parse_schedule(spec: &CronJobSpec) -> Result<Schedule, PlannedEvent> {
    let zone = match spec.time_zone.as_deref() {
        Some(name) => TimeZone::get(name).map_err(|_| {
            let message = format!("invalid timeZone: {name:?}: unknown time zone {name}");
            (EventType::Warning, "UnknownTimeZone", message)
        })?,
        None => TimeZone::system(),
    };
    Schedule::parse(&spec.schedule, zone).map_err(|error| {
        let message = format!("unparsable schedule: {:?} : {error}", spec.schedule);
        (EventType::Warning, "UnparsableSchedule", message)
    })
}

pub fn start(setup: &mut ControllerSetup, workers: usize) {
    let queue = setup.queue("cronjob");
    setup.informers.cron_jobs.on_event(enqueue(&queue));
    setup.informers.jobs.on_event(enqueue_owner::<Job, CronJob>(&queue));
    let client = setup.client.clone();
    let events = setup.events("cronjob-controller");
    setup.run("cronjob", queue, workers, move |caches| {
        let controller = Arc::new(CronJobController {
            client,
            events,
            crons: caches.cron_jobs,
            jobs: caches.jobs,
            writes: Expectations::new(),
        });
        move |key| {
            let controller = controller.clone();
            async move { controller.reconcile(key).await }
        }
    });
}

struct CronJobController {
    client: Client,
    events: EventRecorder,
    crons: Cache<CronJob>,
    jobs: Cache<Job>,
    writes: Expectations<ObjectKey>,
}

impl CronJobController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Action, Error> {
        let revision = self.crons.revision();
        let Some(cron) = self.crons.get(&key) else {
            self.writes.forget(&key);
            return Ok(Action::Done);
        };
        // The cache does not have the last status write yet; its event requeues this key.
        if !self.writes.visible(&key, revision, std::iter::empty()) {
            return Ok(Action::Done);
        }
        let jobs = self.jobs_of(&cron).await?;
        let schedule = parse_schedule(&cron.spec);
        let mut plan = plan(&cron, &jobs, schedule.as_ref().ok(), Timestamp::now());
        plan.events.extend(schedule.err());
        for (kind, reason, message) in plan.events.drain(..) {
            self.events.event(&*cron, kind, reason, message);
        }
        for job in &plan.delete {
            self.delete(&cron, job).await?;
        }
        if let Some((job, time)) = plan.create.take()
            && let Some(created) = self.create(&cron, job).await?
        {
            plan.status.active.get_or_insert_default().push(reference(&created));
            plan.status.last_schedule_time = Some(Time(time));
        }
        let written = CronJob {
            status: Some(plan.status),
            ..(*cron).clone()
        };
        if !semantic::equal(&*cron, &written) {
            let operation = format!("write the status of CronJob {key}");
            let stored = self.client.api::<CronJob>().update_status(&written).await;
            self.writes
                .created(key, stored.map_err(Error::client(operation))?.resource_version());
        }
        Ok(plan.wait.map_or(Action::Done, Action::RequeueAfter))
    }

    /// The CronJob's cached Jobs, plus active ones that exist but are not cached yet.
    async fn jobs_of(&self, cron: &CronJob) -> Result<Vec<Arc<Job>>, Error> {
        let mut jobs = self.jobs.by_index(OWNER, cron.uid());
        for active in cron.status.iter().flat_map(|status| status.active.iter().flatten()) {
            if jobs.iter().any(|job| Some(job.uid()) == active.uid.as_deref()) {
                continue;
            }
            let name = active.name.as_deref().unwrap_or("");
            match self.client.api::<Job>().get(cron.namespace(), name).await {
                Ok(job) if Some(job.uid()) == active.uid.as_deref() => jobs.push(Arc::new(job)),
                Err(error) if !error.is_not_found() => return Err(Error::client(format!("read Job {name}"))(error)),
                _ => {}
            }
        }
        Ok(jobs)
    }

    async fn delete(&self, cron: &CronJob, job: &Job) -> Result<(), Error> {
        let how = DeleteParams {
            propagation: Some(Propagation::Background),
            ..DeleteParams::default().uid(job.uid())
        };
        match self.client.api::<Job>().delete(job.namespace(), job.name(), &how).await {
            Err(error) if !error.is_not_found() => {
                let message = format!("Deleted job: {error}");
                self.events.event(cron, EventType::Warning, "FailedDelete", message);
                Err(Error::client(format!("delete Job {}", job.key()))(error))
            }
            _ => {
                let message = format!("Deleted job {}", job.name());
                self.events.event(cron, EventType::Normal, "SuccessfulDelete", message);
                Ok(())
            }
        }
    }

    /// Returns the Job, unless the name belongs to another owner or the namespace is terminating.
    async fn create(&self, cron: &CronJob, job: Job) -> Result<Option<Job>, Error> {
        let api = self.client.api::<Job>();
        match api.create(&job).await {
            Ok(created) => {
                let message = format!("Created job {}", created.name());
                self.events.event(cron, EventType::Normal, "SuccessfulCreate", message);
                Ok(Some(created))
            }
            Err(error) if error.is_already_exists() => {
                let operation = format!("read Job {}", job.key());
                let found = api
                    .get(job.namespace(), job.name())
                    .await
                    .map_err(Error::client(operation))?;
                let ours = found.controller().is_some_and(|owner| owner.uid == cron.uid());
                Ok(Some(found).filter(|_| ours))
            }
            Err(error) if error.is_namespace_terminating() => Ok(None),
            Err(error) => {
                let message = format!("Error creating job: {error}");
                self.events.event(cron, EventType::Warning, "FailedCreate", message);
                Err(Error::client(format!("create Job {}", job.key()))(error))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use api::batch::v1::{JobCondition, JobStatus};

    use super::*;
    use kube_controller_manager_shared::testing::ago;

    /// 2023-11-14T22:13:20Z.
    const NOW: i64 = 1_700_000_000;

    fn cron(change: impl FnOnce(&mut CronJobSpec, &mut CronJobStatus)) -> CronJob {
        let mut cron = CronJob {
            spec: CronJobSpec {
                schedule: "*/5 * * * *".into(),
                successful_jobs_history_limit: Some(1),
                failed_jobs_history_limit: Some(1),
                ..Default::default()
            },
            status: Some(CronJobStatus::default()),
            ..Default::default()
        };
        cron.metadata.name = Some("c".into());
        cron.metadata.uid = Some("c-uid".into());
        cron.metadata.creation_timestamp = Some(ago(600));
        change(&mut cron.spec, cron.status.as_mut().unwrap());
        cron
    }

    fn job(name: &str, end: Option<&str>, started: i64) -> Arc<Job> {
        let condition = |end: &str| JobCondition {
            type_: end.into(),
            status: "True".into(),
            ..Default::default()
        };
        let mut job = Job {
            status: Some(JobStatus {
                conditions: end.map(|end| vec![condition(end)]),
                start_time: Some(ago(started)),
                completion_time: end.filter(|end| *end == "Complete").map(|_| ago(started - 10)),
                ..Default::default()
            }),
            ..Default::default()
        };
        job.metadata.name = Some(name.into());
        job.metadata.uid = Some(format!("{name}-uid"));
        Arc::new(job)
    }

    fn planned(cron: &CronJob, jobs: &[Arc<Job>]) -> CronJobPlan {
        let schedule = Schedule::parse(&cron.spec.schedule, TimeZone::UTC).unwrap();
        plan(cron, jobs, Some(&schedule), Timestamp::from_second(NOW).unwrap())
    }

    fn reasons(plan: &CronJobPlan) -> Vec<&str> {
        plan.events.iter().map(|(_, reason, _)| *reason).collect()
    }

    #[test]
    fn most_recent_schedule_creates_one_job() {
        let first = planned(&cron(|_, _| {}), &[]);
        let (job, time) = first.create.unwrap();
        assert_eq!((job.name(), time.as_second()), ("c-28333330", 28_333_330 * 60));
        assert_eq!(
            job.annotations()[SCHEDULED_TIMESTAMP_ANNOTATION],
            "2023-11-14T22:10:00Z"
        );
        // 100 s to the next one, plus the padding.
        assert_eq!(first.wait, Some(Duration::from_millis(100_100)));

        let scheduled = cron(|_, status| status.last_schedule_time = Some(Time(time)));
        let second = planned(&scheduled, &[]);
        assert!(second.create.is_none());
        assert_eq!(second.wait, first.wait);
    }

    #[test]
    fn concurrency_policy_applies_to_active_jobs() {
        let running = job("c-28333325", None, 300);
        for (policy, created, deleted, event_reasons) in [
            ("Allow", true, 0, vec![]),
            ("Forbid", false, 0, vec!["JobAlreadyActive"]),
            ("Replace", true, 1, vec![]),
        ] {
            let cron = cron(|spec, status| {
                spec.concurrency_policy = Some(policy.into());
                status.active = Some(vec![reference(&running)]);
            });
            let plan = planned(&cron, std::slice::from_ref(&running));
            assert_eq!(
                (plan.create.is_some(), plan.delete.len(), reasons(&plan)),
                (created, deleted, event_reasons),
                "{policy}"
            );
        }
    }

    #[test]
    fn finished_jobs_are_recorded_and_pruned() {
        let jobs = [
            job("c-1", Some("Complete"), 300),
            job("c-2", Some("Complete"), 200),
            job("c-3", Some("Failed"), 100),
            job("stranger", None, 50),
        ];
        let cron = cron(|spec, status| {
            spec.suspend = Some(true);
            status.active = Some(vec![reference(&jobs[1]), reference(&job("c-4", None, 1))]);
        });
        let plan = planned(&cron, &jobs);
        assert_eq!(reasons(&plan), ["SawCompletedJob", "UnexpectedJob", "MissingJob"]);
        assert_eq!(plan.delete.iter().map(|job| job.name()).collect::<Vec<_>>(), ["c-1"]);
        assert_eq!(
            (plan.status.last_successful_time, plan.status.active),
            (Some(ago(190)), Some(vec![]))
        );
        assert!(plan.create.is_none(), "it is suspended");
    }

    #[test]
    fn missed_schedules_are_reported_or_skipped() {
        let late = cron(|spec, _| spec.starting_deadline_seconds = Some(60));
        assert!(planned(&late, &[]).create.is_none(), "200 s late");
        let mut old = cron(|_, _| {});
        old.metadata.creation_timestamp = Some(ago(400 * 300));
        let plan = planned(&old, &[]);
        assert_eq!(
            (plan.create.is_some(), reasons(&plan)),
            (true, vec!["TooManyMissedTimes"])
        );
        let never = cron(|spec, _| spec.schedule = "0 0 31 2 *".into());
        assert_eq!(reasons(&planned(&never, &[])), ["InvalidSchedule"]);
    }
}
