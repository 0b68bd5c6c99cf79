//! The key `backup`, and the file with the S3 endpoint and credentials.

use std::fmt;
use std::path::Path;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::rules::Problems;
use super::schema::yaml_file;
use super::volume_backup::{self, VolumeBackupSettings};
use super::{ClusterConfig, HttpProxy};

pub const DEFAULT_BACKUP_DIR: &str = "/var/backups/keelson";
/// These are read-only for keelson-backup.service, or emptied by its end, a reboot, a restore or a reset.
const UNUSABLE_DIRS: [&str; 12] = [
    "/boot",
    "/dev",
    "/etc",
    "/run",
    "/tmp",
    "/usr",
    "/var/lib/keelson",
    "/var/lib/kube-apiserver",
    "/var/lib/kube-proxy",
    "/var/lib/kubelet",
    "/var/run",
    "/var/tmp",
];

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
    pub(super) fn inline_passphrase(&mut self) {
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

pub(super) fn check(config: &ClusterConfig, problems: &mut Problems) {
    let Some(backup) = &config.backup else { return };
    let folder = Path::new(&backup.folder);
    problems.require(
        folder.is_absolute()
            && folder.iter().all(|name| name != "..")
            && !UNUSABLE_DIRS.iter().any(|directory| folder.starts_with(directory)),
        "backup.folder",
        format!("expected an absolute path outside {}", UNUSABLE_DIRS.join(", ")),
    );
    problems.require(
        backup.passphrase_file.is_none(),
        "backup.passphraseFile",
        "give either this or passphrase",
    );
    problems.require(
        backup
            .passphrase
            .as_ref()
            .is_none_or(|text| !text.trim().is_empty() && !text.contains('\n')),
        "backup",
        "the passphrase must be exactly one non-empty line",
    );
    problems.require(
        backup.s3.is_some() == backup.s3_config.is_some(),
        "backup",
        "expected both s3 and s3Config",
    );
    if let Some(Err(message)) = backup.s3.as_deref().map(S3Url::from_str) {
        problems.require(false, "backup.s3", message);
    }
    volume_backup::check(config, problems);
}

/// `s3://BUCKET/PREFIX`.
#[derive(Clone, Debug, PartialEq)]
pub struct S3Url {
    pub bucket: String,
    /// Empty, or ends with a slash.
    pub prefix: String,
}

impl S3Url {
    pub fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }
}

impl FromStr for S3Url {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // These need no quoting in a URL, in XML or in the environment file of the daily backups.
        let is_plain = |segment: &str| {
            !matches!(segment, "" | "." | "..")
                && segment
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
        };
        let mut segments = text
            .strip_prefix("s3://")
            .unwrap_or_default()
            .trim_end_matches('/')
            .split('/');
        if !segments.clone().all(is_plain) {
            return Err(
                "expected s3://BUCKET/PREFIX, with only letters, digits, '-', '.' and '_' between the slashes"
                    .to_owned(),
            );
        }
        Ok(Self {
            bucket: segments.next().unwrap_or_default().to_owned(),
            prefix: segments.flat_map(|segment| [segment, "/"]).collect(),
        })
    }
}

impl fmt::Display for S3Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "s3://{}/{}", self.bucket, self.prefix)
    }
}
