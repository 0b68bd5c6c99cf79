//! The key `backup`, and the file with the S3 endpoint and credentials.

use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::HttpProxy;
use super::schema::yaml_file;

pub const DEFAULT_BACKUP_DIR: &str = "/var/backups/keelson";

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct BackupSettings {
    /// Directory on the node that takes the backup.
    pub folder: String,
    /// Number of backups to keep.
    #[schemars(range(min = 1, max = 65_535))]
    pub keep: u16,
    /// Encrypts the backups.
    pub passphrase: Option<String>,
    /// A file with the passphrase, instead of `passphrase`.
    #[schemars(extend("format" = "text-file"))]
    pub passphrase_file: Option<String>,
    /// Bucket and prefix to upload to, as `s3://BUCKET/PREFIX`.
    pub s3: Option<String>,
    /// The S3 endpoint and credentials, or the path of their file.
    #[schemars(transform = yaml_file)]
    pub s3_config: Option<S3Settings>,
    /// Also back up the data of local volumes, with restic.
    pub volumes: Option<VolumeBackupSettings>,
}

impl Default for BackupSettings {
    fn default() -> Self {
        Self {
            folder: DEFAULT_BACKUP_DIR.into(),
            keep: 14,
            passphrase: None,
            passphrase_file: None,
            s3: None,
            s3_config: None,
            volumes: None,
        }
    }
}

impl BackupSettings {
    /// Called once `passphrase_file` has been replaced by the file's contents.
    pub fn inline_passphrase(&mut self) {
        let text = self.passphrase.take().or_else(|| self.passphrase_file.take());
        self.passphrase = text.map(|text| text.trim_end_matches(['\r', '\n']).to_owned());
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(deny_unknown_fields)]
pub struct S3Settings {
    /// URL of the server.
    #[schemars(extend("format" = "endpoint"))]
    pub endpoint: String,
    /// The bucket's region.
    #[serde(default = "default_region")]
    pub region: String,
    /// ID of the access key.
    pub access_key_id: String,
    /// Its secret.
    pub secret_access_key: String,
    /// The server's CA: PEM text, or the path of a file.
    #[schemars(extend("format" = "pem"))]
    pub ca_file: Option<String>,
    /// Put the bucket in the hostname instead of the path.
    #[serde(default)]
    pub virtual_hosted_style: bool,
    /// Delete no backups from the bucket, as when its lifecycle rules do that.
    #[serde(default)]
    pub keep_all: bool,
    /// Overrides the cluster's `proxy`.
    pub proxy: Option<HttpProxy>,
}

fn default_region() -> String {
    "us-east-1".to_owned()
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct VolumeBackupSettings {
    /// Time between the backups of a volume.
    #[schemars(extend("format" = "go-duration"))]
    pub interval: String,
    /// The backup times, as in a CronJob, instead of `interval`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schedule: Option<String>,
    /// The IANA time zone of `schedule`. The default is UTC.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    /// Bytes per second that each node may upload, as a quantity such as `10Mi`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub upload_limit: Option<String>,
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
            schedule: None,
            time_zone: None,
            upload_limit: None,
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
    time_formats::duration::parse(text).unwrap_or(Duration::MAX)
}

impl VolumeBackupSettings {
    pub fn interval(&self) -> Duration {
        duration(&self.interval)
    }

    /// `None` if the limit is unset or invalid.
    pub fn upload_bytes_per_second(&self) -> Option<u64> {
        let limit: api::quantity::Quantity = self.upload_limit.as_ref()?.parse().ok()?;
        limit.as_i64().try_into().ok()
    }

    pub fn retention(&self) -> Retention {
        let daily = duration(&self.keep_for);
        let period = self.interval().max(Duration::from_secs(86_400));
        Retention {
            all: duration(&self.keep_all_for),
            daily,
            daily_count: (daily.as_secs() / period.as_secs()).try_into().unwrap_or(usize::MAX),
        }
    }
}
