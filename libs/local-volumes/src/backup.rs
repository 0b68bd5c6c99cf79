//! The state of a volume's backups.

use jiff::Timestamp;
use keelson_api::names::{BACKUP_POLICY_ANNOTATION, BACKUP_STATUS_ANNOTATION, BACKUP_VERIFICATION_ANNOTATION};
use keelson_api::volume_backup::BackupGroup;
use serde::{Deserialize, Serialize};

use crate::{JsonAnnotation, Progress};

/// Written by kube-controller-manager on each volume that should be backed up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupPolicy {
    /// With `cron`, the longest time between two backups, which an older kubelet uses instead.
    pub interval_seconds: u64,
    /// When backups were enabled for this volume.
    pub since: Timestamp,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cron: Option<CronPolicy>,
    /// Recorded in each backup, so that a later namespace with the same name does not own it.
    #[serde(rename = "namespaceUID", default, skip_serializing_if = "Option::is_none")]
    pub namespace_uid: Option<String>,
}

/// A backup is due at each of these times.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CronPolicy {
    /// As in a CronJob.
    pub schedule: String,
    /// An IANA name.
    pub time_zone: String,
}

impl JsonAnnotation for BackupPolicy {
    const KEY: &'static str = BACKUP_POLICY_ANNOTATION;
}

/// Written by the kubelet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackupStatus {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_good: Option<CompletedBackup>,
    /// Why the last attempt failed, with the remedy.
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "crate::serialize_error")]
    pub error: Option<String>,
    /// `error` is that of a pod's hook, so the pod has it as an event.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_hook_error: bool,
    /// Set while a backup runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub progress: Option<Progress>,
    /// The volume's directory or file does not exist. Without `last_good`, no pod may have used it yet.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_no_data: bool,
    /// The last manual request that was attempted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request: Option<String>,
}

impl JsonAnnotation for BackupStatus {
    const KEY: &'static str = BACKUP_STATUS_ANNOTATION;
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CompletedBackup {
    /// The instant whose data the backup has.
    pub time: Timestamp,
    /// The ID of the restic snapshot.
    pub snapshot: String,
    /// The space that the volume's files take on disk.
    pub bytes: u64,
    /// The repository's URL.
    pub repository: String,
    /// The last backup that read every file, whatever its size and modification time.
    pub last_full_read: Timestamp,
    /// Set if other volumes were copied at the same instant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<BackupGroup>,
    /// The files were copied while they changed, so they are not of one instant.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_inconsistent: bool,
}

/// Written by `keelson volume verify`, which the daily backup runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Verification {
    pub time: Timestamp,
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        serialize_with = "crate::serialize_error"
    )]
    pub error: Option<String>,
}

impl JsonAnnotation for Verification {
    const KEY: &'static str = BACKUP_VERIFICATION_ANNOTATION;
}
