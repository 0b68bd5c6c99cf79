//! When a volume is backed up.

use std::time::Duration;

use daemon::backoff::BackoffSchedule;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use local_volumes::backup::{BackupPolicy, CompletedBackup, CronPolicy};
use time_formats::Schedule;

use super::group::Invitation;

/// A new volume first gets its data, and a short-lived one no repository.
const FIRST_BACKUP_DELAY: SignedDuration = SignedDuration::from_mins(10);
/// An incremental backup trusts the files' times, and that restic compares with the last good backup.
const FULL_READ_INTERVAL: SignedDuration = SignedDuration::from_hours(7 * 24);
/// A backup that is further in the future was taken with a wrong clock.
const MAX_CLOCK_SKEW: SignedDuration = SignedDuration::from_mins(5);
const FIRST_RETRY: Duration = Duration::from_secs(60);
const LAST_RETRY: Duration = Duration::from_secs(3600);

fn has_passed(period: SignedDuration, start: Timestamp, now: Timestamp) -> bool {
    let elapsed = now.duration_since(start);
    elapsed >= period || elapsed < -MAX_CLOCK_SKEW
}

pub(super) fn is_due(policy: &BackupPolicy, last_good: Option<&CompletedBackup>, now: Timestamp) -> bool {
    let interval = SignedDuration::from_secs(policy.interval_seconds.try_into().unwrap_or(i64::MAX));
    match last_good {
        // Only the first time after the last backup counts, so any number of missed ones cause one backup.
        Some(backup) => {
            let next = policy.cron.as_ref().and_then(|cron| next_time(cron, backup.time));
            has_passed(
                next.map_or(interval, |next| next.duration_since(backup.time)),
                backup.time,
                now,
            )
        }
        None => has_passed(interval.min(FIRST_BACKUP_DELAY), policy.since, now),
    }
}

/// `None` if this node does not know the time zone or the syntax. The interval applies then, as for an older kubelet.
fn next_time(cron: &CronPolicy, after: Timestamp) -> Option<Timestamp> {
    let zone = TimeZone::get(&cron.time_zone).ok()?;
    Schedule::parse(&cron.schedule, zone).ok()?.next(after)
}

/// `previous` is the last backup in the same repository.
pub(super) fn needs_full_read(previous: Option<&CompletedBackup>, now: Timestamp) -> bool {
    previous.is_none_or(|backup| has_passed(FULL_READ_INTERVAL, backup.last_full_read, now))
}

/// Which volumes join a backup that a volume starts itself, or else takes part in. The first retry includes all, so that
/// a passing fault leaves no group incomplete.
pub(super) fn invitation(is_own: bool, failures: u32) -> Invitation {
    if is_own && failures <= 1 {
        Invitation::Always
    } else {
        Invitation::IfDue
    }
}

/// `failures` counts those in a row.
pub(super) fn retry_delay(policy: &BackupPolicy, failures: u32) -> Duration {
    let delay = BackoffSchedule::new(FIRST_RETRY, LAST_RETRY).delay_after(failures);
    delay.min(Duration::from_secs(policy.interval_seconds))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn minute(minute: i64) -> Timestamp {
        Timestamp::UNIX_EPOCH + SignedDuration::from_mins(minute)
    }

    fn policy(interval_minutes: u64) -> BackupPolicy {
        BackupPolicy {
            interval_seconds: interval_minutes * 60,
            since: minute(1000),
            cron: None,
            namespace_uid: None,
        }
    }

    fn backup(time: i64, last_full_read: i64) -> CompletedBackup {
        CompletedBackup {
            time: minute(time),
            snapshot: String::new(),
            bytes: 0,
            repository: String::new(),
            last_full_read: minute(last_full_read),
            group: None,
            is_inconsistent: false,
        }
    }

    #[test]
    fn backup_is_due_one_interval_after_the_last() {
        for (case, interval, last, now, expected) in [
            ("new volume", 60, None, 1009, false),
            ("first backup", 60, None, 1010, true),
            ("first backup, short interval", 2, None, 1002, true),
            ("recent", 60, Some(2000), 2059, false),
            ("old", 60, Some(2000), 2060, true),
            ("moved from a node with a fast clock", 60, Some(2002), 2000, false),
            ("taken with a wrong clock", 60, Some(9000), 2000, true),
        ] {
            let last_good = last.map(|time| backup(time, time));
            let is_due = is_due(&policy(interval), last_good.as_ref(), minute(now));
            assert_eq!(is_due, expected, "{case}");
        }
    }

    #[test]
    fn backup_is_due_at_the_first_scheduled_time_after_the_last() {
        let day = 24 * 60;
        for (case, zone, last, now, expected) in [
            ("before the time", "UTC", Some(200), day + 179, false),
            ("at the time", "UTC", Some(200), day + 180, true),
            ("missed times", "UTC", Some(200), 9 * day, true),
            (
                "missed times are made up once",
                "UTC",
                Some(9 * day),
                9 * day + 179,
                false,
            ),
            ("time zone", "Asia/Tokyo", Some(200), 18 * 60, true),
            ("unknown time zone", "Nowhere", Some(200), day + 180, false),
            (
                "unknown time zone, after the interval",
                "Nowhere",
                Some(200),
                day + 200,
                true,
            ),
            ("first backup", "UTC", None, 1010, true),
        ] {
            let cron = Some(CronPolicy {
                schedule: "0 3 * * *".into(),
                time_zone: zone.into(),
            });
            let policy = BackupPolicy {
                cron,
                ..policy(24 * 60)
            };
            let last_good = last.map(|time| backup(time, time));
            assert_eq!(is_due(&policy, last_good.as_ref(), minute(now)), expected, "{case}");
        }
    }

    #[test]
    fn retries_of_one_volume_leave_the_others_of_its_group_alone() {
        for (is_own, failures, expected) in [
            (true, 0, Invitation::Always),
            (true, 1, Invitation::Always),
            (true, 2, Invitation::IfDue),
            (false, 0, Invitation::IfDue),
        ] {
            assert_eq!(invitation(is_own, failures), expected);
        }
    }

    #[test]
    fn every_file_is_read_once_a_week() {
        let week = 7 * 24 * 60;
        assert!(needs_full_read(None, minute(0)));
        assert!(!needs_full_read(Some(&backup(week - 2, 0)), minute(week - 1)));
        assert!(needs_full_read(Some(&backup(week - 2, 0)), minute(week)));
    }

    #[test]
    fn retries_back_off_up_to_an_hour_or_the_interval() {
        for (interval, failures, minutes) in [(1440, 1, 1), (1440, 3, 4), (1440, 99, 60), (5, 99, 5)] {
            assert_eq!(retry_delay(&policy(interval), failures).as_secs(), minutes * 60);
        }
    }
}
