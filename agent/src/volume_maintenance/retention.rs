//! Which backups of a volume are deleted.

use std::collections::BTreeSet;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use keelson_api::backup_schedule::PeriodRetention;
use keelson_host::config::volume_backup::Retention;
use volume_backup::Snapshot;

/// `snapshots` are sorted by time.
///
/// Ages count from the newest backup, and the usual number of daily backups always stays, so that neither a wrong clock
/// nor a pause of the backups lets one backup replace all. The first backup of each day stays, so that a node cannot
/// displace the good ones by adding more.
pub(super) fn expired(snapshots: &[Snapshot], retention: Retention, now: Timestamp) -> Vec<&Snapshot> {
    let is_ours = |snapshot: &&Snapshot| snapshot.volume().is_some() || snapshot.object_count().is_some();
    let ours = || snapshots.iter().filter(is_ours);
    let Some(newest) = ours().rfind(|snapshot| snapshot.time <= now) else {
        return Vec::new();
    };
    let day_of = |snapshot: &Snapshot| snapshot.time.as_second().div_euclid(86_400);
    let mut days = BTreeSet::from_iter(ours().map(day_of).filter(|day| *day <= day_of(newest)));
    let mut is_expired = |snapshot: &&Snapshot| {
        let age = newest.time.duration_since(snapshot.time);
        let is_first_of_day = days.remove(&day_of(snapshot));
        if is_first_of_day && days.len() < retention.daily_count {
            return false;
        }
        let limit = if is_first_of_day {
            retention.daily
        } else {
            retention.all
        };
        age.is_positive() && age.unsigned_abs() > limit
    };
    ours().filter(|snapshot| is_expired(snapshot)).collect()
}

/// The most that a BackupSchedule can ask for.
pub(super) const LONGEST: PeriodRetention = PeriodRetention {
    hourly: 168,
    daily: 366,
    weekly: 106,
    monthly: 120,
};

/// The IDs of the first backups of the latest periods that have one. `snapshots` are sorted by time.
pub(super) fn first_of_periods<'a>(
    snapshots: &'a [Snapshot],
    periods: PeriodRetention,
    zone: &TimeZone,
    now: Timestamp,
) -> BTreeSet<&'a str> {
    let rules: [(u32, fn(DateTime) -> (i16, i16, i8)); 4] = [
        (periods.hourly, |time| (time.year(), time.day_of_year(), time.hour())),
        (periods.daily, |time| (time.year(), time.day_of_year(), 0)),
        (periods.weekly, |time| {
            let week = time.date().iso_week_date();
            (week.year(), 0, week.week())
        }),
        (periods.monthly, |time| (time.year(), 0, time.month())),
    ];
    let counts = |snapshot: &&Snapshot| snapshot.volume().is_some() && snapshot.time <= now;
    let mut ids = BTreeSet::new();
    for (count, period_of) in rules {
        let mut firsts = Vec::from_iter(snapshots.iter().filter(counts));
        firsts.dedup_by_key(|snapshot| period_of(zone.to_datetime(snapshot.time)));
        ids.extend(firsts.into_iter().rev().take(count as usize).map(|it| it.id.as_str()));
    }
    ids
}

/// The IDs of the last snapshot until each of the times, and of the first after it. `snapshots` are sorted by time.
pub(super) fn nearest_to<'a>(snapshots: &'a [Snapshot], times: &[Timestamp]) -> BTreeSet<&'a str> {
    let mut ids = BTreeSet::new();
    for time in times {
        let (earlier, later) = snapshots.split_at(snapshots.partition_point(|snapshot| snapshot.time <= *time));
        ids.extend(earlier.last().into_iter().chain(later.first()).map(|it| it.id.as_str()));
    }
    ids
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use jiff::SignedDuration;

    use super::*;

    fn hour(hour: i64) -> Timestamp {
        Timestamp::UNIX_EPOCH + SignedDuration::from_hours(hour)
    }

    fn snapshot(time: i64) -> Snapshot {
        let tags = ["capacity=1", "used=1", "mode=Filesystem", "class=a", "access=b"];
        Snapshot {
            id: time.to_string(),
            time: hour(time),
            tags: Some(tags.map(String::from).into()),
        }
    }

    const RETENTION: Retention = Retention {
        all: Duration::from_secs(10 * 3600),
        daily: Duration::from_secs(72 * 3600),
        daily_count: 3,
    };

    #[test]
    fn recent_and_daily_backups_stay() {
        for (case, times, now, expected) in [
            ("none", &[][..], 0, &[][..]),
            ("the only one", &[0], 9000, &[]),
            ("all are recent", &[0, 1, 10], 10, &[]),
            (
                "thinned to the first of each day",
                &[0, 1, 23, 24, 25, 48],
                48,
                &["1", "23", "25"],
            ),
            ("too old", &[0, 24, 48, 72, 96], 96, &["0"]),
            ("the first after a long pause", &[0, 24, 48, 9000], 9000, &["0"]),
            ("backups stopped long ago", &[0, 24, 25], 9000, &[]),
            ("one from the future", &[0, 24, 25, 9000], 30, &[]),
            ("this clock is behind", &[100, 200], 0, &[]),
        ] {
            let snapshots = Vec::from_iter(times.iter().copied().map(snapshot));
            let expired = expired(&snapshots, RETENTION, hour(now));
            let ids = Vec::from_iter(expired.iter().map(|snapshot| snapshot.id.as_str()));
            assert_eq!(ids, expected, "{case}");
        }
    }

    #[test]
    fn first_backup_of_each_period_stays() {
        // Hour 0 is on a Thursday, 96 begins a week, and 744 a month.
        let snapshots = [0, 23, 24, 95, 96, 97, 744, 745, 9000].map(snapshot);
        for ([hourly, daily, weekly, monthly], offset, expected) in [
            ([0, 0, 0, 0], 0, &[][..]),
            ([2, 0, 0, 0], 0, &["744", "745"]),
            ([0, 3, 0, 0], 0, &["744", "95", "96"]),
            ([0, 0, 9, 0], 0, &["0", "744", "96"]),
            ([0, 0, 9, 0], 1, &["0", "744", "95"]),
            ([1, 0, 0, 2], 0, &["0", "744", "745"]),
        ] {
            let periods = PeriodRetention {
                hourly,
                daily,
                weekly,
                monthly,
            };
            let zone = TimeZone::fixed(jiff::tz::offset(offset));
            let ids = first_of_periods(&snapshots, periods, &zone, hour(800));
            assert_eq!(Vec::from_iter(ids), expected, "{periods:?} {offset}");
        }
    }

    #[test]
    fn objects_around_each_volume_backup_stay() {
        let snapshots = [2, 4, 6, 8].map(snapshot);
        for (times, expected) in [
            (&[][..], &[][..]),
            (&[1], &["2"]),
            (&[4], &["4", "6"]),
            (&[3, 9], &["2", "4", "8"]),
        ] {
            let times = Vec::from_iter(times.iter().copied().map(hour));
            assert_eq!(Vec::from_iter(nearest_to(&snapshots, &times)), expected);
        }
    }

    #[test]
    fn snapshots_of_other_programs_stay() {
        let foreign = Snapshot {
            tags: None,
            ..snapshot(0)
        };
        assert!(expired(&[foreign, snapshot(900)], RETENTION, hour(900)).is_empty());
    }
}
