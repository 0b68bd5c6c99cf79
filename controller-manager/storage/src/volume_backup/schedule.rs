//! Decides when a claim is backed up, and what the status of a BackupSchedule says.

use std::collections::HashMap;
use std::sync::Arc;

use client::TypedObject;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use keelson_api::backup_schedule::{BackupScheduleSpec, BackupScheduleStatus, READY};
use local_volumes::backup::CronPolicy;
use parking_lot::Mutex;
use time_formats::Schedule;
use volume_backup::secrets::Settings;

pub(super) type BackupSchedule = TypedObject<BackupScheduleSpec>;

/// In seconds, unless the cluster's own interval is shorter.
const MIN_GAP: u64 = 15 * 60;
const DAY: i64 = 24 * 3600;
/// From 2024 to 2032. Fixed, so that a policy does not change with the date.
const SAMPLE_START: i64 = 19_723 * DAY;
const SAMPLE_END: i64 = SAMPLE_START + 8 * 366 * DAY;
const MAX_CACHED: usize = 10_000;
const MAX_NAMED_CLAIMS: usize = 10;

/// The shortest and the longest time between two backups, in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Gaps {
    shortest: u64,
    longest: u64,
}

/// In UTC, where a schedule has the same times on each of its days.
fn gaps(text: &str) -> Result<Gaps, String> {
    if text.starts_with("@every") || text.contains("TZ=") {
        return Err("@every and TZ= are not supported; use five fields, and timeZone".into());
    }
    let schedule = Schedule::parse(text, TimeZone::UTC)?;
    let next = |after: i64| Some(schedule.next(Timestamp::from_second(after).ok()?)?.as_second());
    let first = next(SAMPLE_START - 1).ok_or("it has no time")?;
    let mut lengths = Vec::new();
    let mut last = first;
    while let Some(time) = next(last).filter(|time| time / DAY == first / DAY) {
        lengths.push(time.abs_diff(last));
        last = time;
    }
    let mut day = first;
    while let Some(next_day) = next(day + DAY - 1).filter(|time| *time < SAMPLE_END) {
        lengths.push(next_day.abs_diff(day + last - first));
        day = next_day;
    }
    let bounds = lengths.iter().min().zip(lengths.iter().max());
    let (&shortest, &longest) = bounds.ok_or("it does not repeat")?;
    Ok(Gaps { shortest, longest })
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BackupTimes {
    pub cron: CronPolicy,
    pub longest_gap: u64,
}

/// Remembers the gaps of each expression, which take about a millisecond to find.
#[derive(Default)]
pub(super) struct Timetable(Mutex<HashMap<String, Result<Gaps, String>>>);

impl Timetable {
    /// `None` if the cluster's interval applies. `schedules` are those of the claim's namespace.
    pub(super) fn of_claim(
        &self,
        claim: &str,
        schedules: &[Arc<BackupSchedule>],
        settings: &Settings,
    ) -> Option<BackupTimes> {
        let mut covering = Vec::from_iter(
            schedules
                .iter()
                .filter(|it| it.fault.is_none() && it.spec.covers(claim)),
        );
        covering.sort_by_key(|it| (it.spec.claim_names.is_empty(), it.metadata.name.clone()));
        let own = covering
            .iter()
            .find_map(|it| self.of_schedule(&it.spec, settings).ok().flatten());
        own.or_else(|| {
            let times = self.times(settings.schedule.as_deref(), settings.time_zone.as_deref(), 0);
            times.ok().flatten()
        })
    }

    fn of_schedule(&self, spec: &BackupScheduleSpec, settings: &Settings) -> Result<Option<BackupTimes>, String> {
        let min_gap = MIN_GAP.min(settings.interval_seconds);
        self.times(spec.schedule.as_deref(), spec.time_zone.as_deref(), min_gap)
    }

    fn times(&self, text: Option<&str>, zone: Option<&str>, min_gap: u64) -> Result<Option<BackupTimes>, String> {
        if let Some(zone) = zone {
            TimeZone::get(zone).map_err(|_| format!("spec.timeZone: unknown time zone {zone:?}"))?;
        }
        let Some(text) = text else { return Ok(None) };
        let mut cache = self.0.lock();
        if cache.len() >= MAX_CACHED {
            cache.clear();
        }
        let found = cache.entry(text.to_owned()).or_insert_with(|| gaps(text)).clone();
        let found = found.map_err(|error| format!("spec.schedule: {error}"))?;
        if found.shortest < min_gap {
            return Err(format!(
                "spec.schedule: backups must be at least {} minutes apart",
                min_gap.div_ceil(60)
            ));
        }
        Ok(Some(BackupTimes {
            cron: CronPolicy {
                schedule: text.to_owned(),
                time_zone: zone.unwrap_or("UTC").to_owned(),
            },
            longest_gap: found.longest,
        }))
    }

    /// `claims` is the number of its claims that are backed up, and `unknown` are those that do not exist.
    pub(super) fn status(
        &self,
        schedule: &BackupSchedule,
        settings: Option<&Settings>,
        claims: usize,
        unknown: &[&str],
        now: Timestamp,
    ) -> BackupScheduleStatus {
        let (is_ready, reason, message) = match settings.map(|settings| self.of_schedule(&schedule.spec, settings)) {
            None => (
                false,
                "BackupsOff",
                "the cluster takes no volume backups; ask its administrator".to_owned(),
            ),
            Some(Err(error)) => (false, keelson_api::backup_schedule::INVALID, error),
            Some(Ok(_)) if unknown.is_empty() => (true, "InEffect", "the schedule is in effect".to_owned()),
            // Still ready, because the claims may be created later.
            Some(Ok(_)) => {
                let names = unknown[..unknown.len().min(MAX_NAMED_CLAIMS)].join(", ");
                let count = unknown.len();
                let message = format!("the schedule is in effect, but {count} of claimNames do not exist: {names}");
                (true, "UnknownClaims", message)
            }
        };
        let mut status = schedule.status.clone();
        status.observed_generation = schedule.metadata.generation;
        status.claims = u32::try_from(claims).unwrap_or(u32::MAX);
        status.conditions.set(READY, is_ready, reason, &message, now);
        status
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn settings(interval_seconds: u64, schedule: Option<&str>) -> Settings {
        Settings {
            destination: volume_backup::Destination::Directory("/backups".into()),
            interval_seconds,
            upload_bytes_per_second: None,
            schedule: schedule.map(String::from),
            time_zone: None,
        }
    }

    fn schedule(name: &str, spec: &Value) -> Arc<BackupSchedule> {
        let object = json!({"metadata": {"name": name}, "spec": spec});
        Arc::new(BackupSchedule::read(object.to_string().as_bytes()).unwrap())
    }

    #[test]
    fn gaps_span_nights_weekends_and_months() {
        for (text, minutes) in [
            ("*/15 * * * *", Some((15, 15))),
            ("30 2 * * *", Some((1440, 1440))),
            ("0 9-17 * * 1-5", Some((60, 64 * 60))),
            ("0,59 0,23 * * *", Some((1, 22 * 60 + 1))),
            ("0 * * 1-11 *", Some((60, 31 * 1440 + 60))),
            ("0 0 30 2 *", None),
            ("@every 1h", None),
            ("TZ=UTC 0 0 * * *", None),
            ("daily", None),
        ] {
            assert_eq!(
                gaps(text).ok().map(|it| (it.shortest / 60, it.longest / 60)),
                minutes,
                "{text}"
            );
        }
    }

    #[test]
    fn most_specific_valid_schedule_sets_the_times() {
        let schedules = [
            schedule("z", &json!({"schedule": "1 * * * *", "claimNames": ["a"]})),
            schedule("y", &json!({"schedule": "* * * * *", "claimNames": ["b"]})),
            schedule("x", &json!({"claimNames": ["c"]})),
            schedule("w", &json!({"schedule": "2 * * * *"})),
            schedule("v", &json!({"schedule": "3 * * * *"})),
        ];
        for (claim, count, expected) in [
            ("a", 5, "1 * * * *"),
            ("b", 5, "3 * * * *"),
            ("c", 5, "3 * * * *"),
            ("d", 3, "@daily"),
        ] {
            let times = Timetable::default().of_claim(claim, &schedules[..count], &settings(3600, Some("@daily")));
            assert_eq!(times.unwrap().cron.schedule, expected, "{claim}");
        }
    }

    #[test]
    fn status_names_the_claims_that_do_not_exist() {
        let schedule = schedule("a", &json!({}));
        let settings = settings(3600, None);
        for (unknown, expected) in [
            (vec![], "in effect"),
            (vec!["dtaa"], "1 of claimNames do not exist: dtaa"),
            (vec!["a"; 99], ": a, a, a, a, a, a, a, a, a, a"),
        ] {
            let status = Timetable::default().status(&schedule, Some(&settings), 0, &unknown, Timestamp::UNIX_EPOCH);
            let ready = status.conditions.get(READY).unwrap();
            assert!(ready.message.ends_with(expected), "{status:?}");
        }
    }

    #[test]
    fn status_says_why_a_schedule_is_not_in_effect() {
        for (spec, interval, expected) in [
            (json!({"schedule": "*/15 * * * *"}), Some(3600), "in effect"),
            (json!({"schedule": "*/5 * * * *"}), Some(3600), "15 minutes"),
            (json!({"schedule": "*/5 * * * *"}), Some(300), "in effect"),
            (json!({"timeZone": "Nowhere"}), Some(3600), "unknown time zone"),
            (json!({}), None, "no volume backups"),
        ] {
            let settings = interval.map(|interval| settings(interval, None));
            let status =
                Timetable::default().status(&schedule("a", &spec), settings.as_ref(), 2, &[], Timestamp::UNIX_EPOCH);
            assert!(
                status.conditions.get(READY).unwrap().message.contains(expected),
                "{status:?}"
            );
            assert_eq!(status.conditions.is_true(READY), expected == "in effect");
        }
    }
}
