//! The key `backup.volumes`.

use std::time::Duration;

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
pub use keelson_api::configuration::backup::{Retention, VolumeBackupSettings};
use time_formats::Schedule;
use volume_backup::secrets::Settings;
use volume_backup::{Destination, S3Destination};

use super::ClusterConfig;
use super::backup::{DEFAULT_BACKUP_DIR, S3Url};
use super::rules::Problems;

/// Below the location of the cluster's backups.
pub const SUBDIRECTORY: &str = "volumes";
const MIN_INTERVAL: Duration = Duration::from_secs(60);
/// restic counts in KiB, and a node's uploads share the limit.
const MIN_UPLOAD_BYTES_PER_SECOND: u64 = 64 << 10;

/// The prefix of the cluster's backups: empty, or with a final slash.
pub fn parent_prefix(s3: &S3Destination) -> &str {
    let prefix = s3.prefix.trim_end_matches('/');
    prefix.strip_suffix(SUBDIRECTORY).unwrap_or(&s3.prefix)
}

/// With the key in `s3Config`.
pub fn backup_destination(config: &ClusterConfig) -> Option<Destination> {
    config.volume_backups()?;
    let backup = config.backup.as_ref()?;
    let Some((url, s3)) = backup.s3.as_ref().zip(backup.s3_config.clone()) else {
        let folder = backup.folder.trim_end_matches('/');
        return Some(Destination::Directory(format!("{folder}/{SUBDIRECTORY}")));
    };
    let url: S3Url = url.parse().ok()?;
    let proxy = s3.proxy.or_else(|| config.effective_proxy());
    Some(Destination::S3(Box::new(S3Destination {
        endpoint: s3.endpoint,
        region: s3.region,
        prefix: url.key(&format!("{SUBDIRECTORY}/")),
        bucket: url.bucket,
        access_key_id: s3.access_key_id,
        secret_access_key: s3.secret_access_key,
        ca: s3.ca_file,
        virtual_hosted_style: s3.virtual_hosted_style,
        proxy_url: proxy.as_ref().map(|proxy| proxy.url.clone()),
        no_proxy: proxy.map(|proxy| proxy.no_proxy).unwrap_or_default(),
    })))
}

/// What the nodes get.
pub fn node_backup_settings(config: &ClusterConfig) -> Option<Settings> {
    let volumes = config.volume_backups()?;
    let mut destination = backup_destination(config)?;
    if let (Destination::S3(s3), Some(key)) = (&mut destination, volumes.s3_key.clone()) {
        s3.access_key_id = key.access_key_id;
        s3.secret_access_key = key.secret_access_key;
    }
    Some(Settings {
        destination,
        interval_seconds: volumes.interval().as_secs(),
        schedule: volumes.schedule.clone(),
        time_zone: volumes.time_zone.clone(),
        upload_bytes_per_second: volumes.upload_bytes_per_second(),
    })
}

pub(super) fn check(config: &ClusterConfig, problems: &mut Problems) {
    let Some((backup, volumes)) = config.backup.as_ref().zip(config.volume_backups()) else {
        return;
    };
    problems.require(
        backup.passphrase.is_some(),
        "backup.volumes",
        "needs backup.passphraseFile, because the cluster's backups contain the key to those of the volumes",
    );
    problems.require(
        backup.s3.is_some() || backup.folder != DEFAULT_BACKUP_DIR,
        "backup.volumes",
        "needs backup.s3, or a backup.folder that every node has mounted",
    );
    problems.require(
        volumes.s3_key.is_none() || backup.s3.is_some(),
        "backup.volumes.s3Key",
        "needs backup.s3",
    );
    problems.require(
        volumes.interval() >= MIN_INTERVAL,
        "backup.volumes.interval",
        "expected at least 1m",
    );
    check_schedule_and_limit(volumes, problems);
    let retention = volumes.retention();
    problems.require(
        retention.daily >= retention.all.max(volumes.interval()),
        "backup.volumes.keepFor",
        "expected at least interval and keepAllFor",
    );
}

fn check_schedule_and_limit(volumes: &VolumeBackupSettings, problems: &mut Problems) {
    if let Some(text) = &volumes.schedule {
        let schedule = Schedule::parse(text, TimeZone::UTC).ok();
        let gap = schedule.as_ref().and_then(longest_gap);
        problems.require(
            gap.is_some() && !text.contains("TZ=") && !text.starts_with("@every"),
            "backup.volumes.schedule",
            "expected the five fields of a CronJob's schedule, such as \"30 2 * * *\"",
        );
        problems.require(
            gap.is_none_or(|gap| gap <= volumes.retention().daily),
            "backup.volumes.keepFor",
            "expected at least the longest time between two backups of schedule",
        );
    }
    if let Some(zone) = &volumes.time_zone {
        problems.require(
            volumes.schedule.is_some() && TimeZone::get(zone).is_ok(),
            "backup.volumes.timeZone",
            "expected an IANA name such as Europe/Berlin, together with schedule",
        );
    }
    problems.require(
        volumes.upload_limit.is_none() || volumes.upload_bytes_per_second() >= Some(MIN_UPLOAD_BYTES_PER_SECOND),
        "backup.volumes.uploadLimit",
        "expected a quantity of at least 64Ki",
    );
}

/// `None` if the schedule has no times. It looks at one time a day, so the result can be up to a day too short.
fn longest_gap(schedule: &Schedule) -> Option<Duration> {
    let mut time = schedule.next(Timestamp::UNIX_EPOCH)?;
    let mut longest = Duration::ZERO;
    for _ in 0..366 {
        let Some(next) = schedule.next(time) else { break };
        longest = longest.max(next.duration_since(time).unsigned_abs());
        time = next.max(time.checked_add(SignedDuration::from_hours(24)).ok()?);
    }
    Some(longest)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn schedule_and_upload_limit_are_checked_and_kept_from_older_nodes() {
        for (volumes, is_valid, level) in [
            (json!({}), true, 1),
            (json!({"schedule": "30 2 * * *", "timeZone": "UTC"}), true, 2),
            (json!({"schedule": "0 0 30 2 *"}), false, 2),
            (json!({"schedule": "0 0 * * 0", "keepFor": "168h"}), true, 2),
            (json!({"schedule": "0 0 * * 0", "keepFor": "167h"}), false, 2),
            (json!({"schedule": "* * * 1 *"}), false, 2),
            (json!({"schedule": "@every 1s"}), false, 2),
            (json!({"schedule": "@daily", "timeZone": "Nowhere"}), false, 2),
            (json!({"timeZone": "UTC"}), false, 2),
            (json!({"uploadLimit": "10Mi"}), true, 2),
            (json!({"uploadLimit": "10m"}), false, 2),
            (json!({"uploadLimit": "fast"}), false, 2),
        ] {
            let backup = json!({"folder": "/srv/backups", "passphrase": "secret", "volumes": volumes});
            let config = ClusterConfig {
                backup: serde_json::from_value(backup).unwrap(),
                ..ClusterConfig::default()
            };
            let problems = format!("{:?}", crate::config::rules::check(&config));
            assert_eq!(!problems.contains("backup.volumes"), is_valid, "{volumes}: {problems}");
            assert_eq!(config.schema_level(), level, "{volumes}");
        }
    }
}
