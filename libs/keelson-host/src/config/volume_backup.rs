//! The key `backup.volumes`.

use std::time::Duration;

pub use keelson_api::configuration::backup::{Retention, VolumeBackupSettings};
use volume_backup::secrets::Settings;
use volume_backup::{Destination, S3Destination};

use super::ClusterConfig;
use super::backup::{DEFAULT_BACKUP_DIR, S3Url};
use super::rules::Problems;

/// Below the location of the cluster's backups.
const SUBDIRECTORY: &str = "volumes";
const MIN_INTERVAL: Duration = Duration::from_secs(60);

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
    let retention = volumes.retention();
    problems.require(
        retention.daily >= retention.all.max(volumes.interval()),
        "backup.volumes.keepFor",
        "expected at least interval and keepAllFor",
    );
}
