//! The rules for the key `backup`, and its S3 URL.

use std::fmt;
use std::path::Path;
use std::str::FromStr;

pub use keelson_api::configuration::backup::{BackupSettings, DEFAULT_BACKUP_DIR, S3Settings};

use super::rules::Problems;
use super::{ClusterConfig, volume_backup};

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
