//! Which backups of a volume are deleted.

use std::collections::BTreeSet;

use jiff::Timestamp;
use keelson_host::config::volume_backup::Retention;
use volume_backup::Snapshot;

/// `snapshots` are sorted by time.
///
/// Ages count from the newest backup, and the usual number of daily backups always stays, so that neither a wrong clock
/// nor a pause of the backups lets one backup replace all. The first backup of each day stays, so that a node cannot
/// displace the good ones by adding more.
pub(super) fn expired(snapshots: &[Snapshot], retention: Retention, now: Timestamp) -> Vec<&Snapshot> {
    let ours = || snapshots.iter().filter(|snapshot| snapshot.volume().is_some());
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
    fn snapshots_of_other_programs_stay() {
        let foreign = Snapshot {
            tags: None,
            ..snapshot(0)
        };
        assert!(expired(&[foreign, snapshot(900)], RETENTION, hour(900)).is_empty());
    }
}
