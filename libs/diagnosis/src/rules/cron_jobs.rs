//! CronJobs that do not run on schedule.

use api::Object;
use api::batch::v1::CronJob;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use time_formats::Schedule;

use super::PROGRESS_SECONDS;
use crate::fields::{HasStatus, items, text, time};
use crate::findings::Findings;
use crate::snapshot::Snapshot;
use crate::{FixAction, ObjectRef, Problem};

/// A Job may overrun its interval now and then.
const MISSED_RUNS: usize = 3;
/// The search for a rare date can cover years.
const SCHEDULE_STEPS: usize = 1000;
const DAY: i64 = 86_400;

pub(super) fn check(snapshot: &Snapshot, findings: &mut Findings) {
    for cron_job in snapshot.all::<CronJob>() {
        if cron_job.spec.suspend != Some(true)
            && !findings.involves(&ObjectRef::of(cron_job))
            && snapshot.budgets.spend(cron_job.namespace(), SCHEDULE_STEPS)
            && let Some(problem) = missed_runs(cron_job, snapshot.now)
        {
            findings.add(problem);
        }
    }
}

fn missed_runs(cron_job: &CronJob, now: Timestamp) -> Option<Problem> {
    let (spec, status) = (&cron_job.spec, cron_job.status());
    let zone = spec.time_zone.as_deref().and_then(|name| TimeZone::get(name).ok());
    let blocker = items(&status.active)
        .first()
        .and_then(|job| job.name.as_deref())
        .filter(|_| text(&spec.concurrency_policy) == "Forbid");
    // Without a zone, the schedule follows that of kube-controller-manager, which is not known here.
    let tolerance = if zone.is_some() || blocker.is_some() {
        PROGRESS_SECONDS
    } else {
        DAY
    };
    let schedule = Schedule::parse(&spec.schedule, zone.unwrap_or(TimeZone::UTC)).ok()?;
    let last = time(&status.last_schedule_time).or(time(&cron_job.metadata.creation_timestamp));
    let mut due = last?;
    for _ in 0..MISSED_RUNS {
        due = schedule.next(due)?;
    }
    if now.as_second() - due.as_second() <= tolerance {
        return None;
    }
    let summary = format!("has missed at least {MISSED_RUNS} runs");
    let problem = Problem::warning(ObjectRef::of(cron_job), "MissedSchedule", summary).since_time(last);
    let Some(job) = blocker else {
        return Some(
            problem
                .remedy("Check its events, `startingDeadlineSeconds`, and that kube-controller-manager is running.")
                .fix(FixAction::Open),
        );
    };
    Some(
        problem
            .detail(format!(
                "Job {job} is still active, and the concurrencyPolicy is Forbid."
            ))
            .remedy("Delete the Job if it hangs, and set `activeDeadlineSeconds` in the Job template.")
            .fix_other(
                FixAction::Open,
                ObjectRef::new("batch/v1", "Job", cron_job.namespace(), job),
            ),
    )
}
