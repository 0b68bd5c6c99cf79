//! The key `backup.volumes`.

use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use volume_backup::secrets::Settings;
use volume_backup::{Destination, S3Destination};

use super::ClusterConfig;
use super::backup::{DEFAULT_BACKUP_DIR, S3Url};
use super::rules::Problems;
use super::schema::yaml_file;

/// Below the location of the cluster's backups.
const SUBDIRECTORY: &str = "volumes";
const MIN_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct VolumeBackupSettings {
    /// Time between the backups of a volume.
    #[schemars(extend("format" = "go-duration"))]
    pub interval: String,
    /// How long every backup is kept.
    #[schemars(extend("format" = "go-duration"))]
    pub keep_all_for: String,
    /// How long one backup per day is kept, and the backups of a deleted claim.
    #[schemars(extend("format" = "go-duration"))]
    pub keep_for: String,
    /// The S3 key that nodes get instead of the one in `s3Config`, or the path of its file.
    #[schemars(transform = yaml_file)]
    pub s3_key: Option<S3Key>,
}

impl Default for VolumeBackupSettings {
    fn default() -> Self {
        Self {
            interval: "24h".into(),
            keep_all_for: "48h".into(),
            keep_for: "720h".into(),
            s3_key: None,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct S3Key {
    /// ID of the access key.
    pub access_key_id: String,
    /// Its secret.
    pub secret_access_key: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    pub all: Duration,
    pub daily: Duration,
    /// The number of daily backups within `daily`, if none is missed.
    pub daily_count: usize,
}

/// The schema has checked the format. If it has not, the longest duration deletes nothing.
fn duration(text: &str) -> Duration {
    times::duration::parse(text).unwrap_or(Duration::MAX)
}

impl VolumeBackupSettings {
    pub fn retention(&self) -> Retention {
        let daily = duration(&self.keep_for);
        let period = duration(&self.interval).max(Duration::from_secs(86_400));
        Retention {
            all: duration(&self.keep_all_for),
            daily,
            daily_count: (daily.as_secs() / period.as_secs()).try_into().unwrap_or(usize::MAX),
        }
    }
}

impl ClusterConfig {
    pub fn volume_backups(&self) -> Option<&VolumeBackupSettings> {
        self.backup.as_ref()?.volumes.as_ref()
    }

    /// With the key in `s3Config`.
    pub fn volume_backup_destination(&self) -> Option<Destination> {
        self.volume_backups()?;
        let backup = self.backup.as_ref()?;
        let Some((url, s3)) = backup.s3.as_ref().zip(backup.s3_config.clone()) else {
            let folder = backup.folder.trim_end_matches('/');
            return Some(Destination::Directory(format!("{folder}/{SUBDIRECTORY}")));
        };
        let url: S3Url = url.parse().ok()?;
        let proxy = s3.proxy.or_else(|| self.effective_proxy());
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
    pub fn volume_backup_settings(&self) -> Option<Settings> {
        let volumes = self.volume_backups()?;
        let mut destination = self.volume_backup_destination()?;
        if let (Destination::S3(s3), Some(key)) = (&mut destination, volumes.s3_key.clone()) {
            s3.access_key_id = key.access_key_id;
            s3.secret_access_key = key.secret_access_key;
        }
        Some(Settings {
            destination,
            interval_seconds: duration(&volumes.interval).as_secs(),
        })
    }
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
        duration(&volumes.interval) >= MIN_INTERVAL,
        "backup.volumes.interval",
        "expected at least 1m",
    );
    let retention = volumes.retention();
    problems.require(
        retention.daily >= retention.all.max(duration(&volumes.interval)),
        "backup.volumes.keepFor",
        "expected at least interval and keepAllFor",
    );
}
