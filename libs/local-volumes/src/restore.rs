//! A request to replace a volume's data with a backup, and its result.

use std::collections::BTreeMap;

use jiff::Timestamp;
use keelson_api::names::{RESTORE_ANNOTATION, RESTORE_STATUS_ANNOTATION};
use keelson_api::volume_backup::StoredBackup;
use serde::{Deserialize, Serialize};

use crate::{JsonAnnotation, Progress};

/// kube-controller-manager writes it for a VolumeRestore, and removes it when it is complete.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RestoreRequest {
    /// Unique, so that a request is carried out only once.
    pub id: String,
    /// The repository's path below the backup location.
    pub repository: String,
    /// The BackupLocation, unless the backup is in the cluster's own location.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub location: Option<String>,
    /// The ID of the restic snapshot.
    pub snapshot: String,
    pub taken_at: Timestamp,
    /// The space that the snapshot's files took on disk.
    pub bytes: u64,
    #[serde(default)]
    pub existing_data: ExistingData,
    /// The name of data beside the volume, which takes the place of a backup. `repository` and `snapshot` are then
    /// empty, so a kubelet that does not know this field fails.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub set_aside: Option<String>,
    /// The kubelet does not start yet, because other volumes of the group have no request, and pods could use them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_held: bool,
}

/// What the operator has agreed to for data that the kubelet finds at the volume's path. A request can be carried out
/// long after that, or again in a cluster that was restored from its own backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ExistingData {
    /// There should be none, so the restore fails.
    #[default]
    Unexpected,
    /// It is kept under another name.
    SetAside,
    /// It is replaced, unless it has changed after this time, and deleted after [`crate::set_aside::KEEP_FOR`]. A
    /// kubelet of release 0.3.0 deletes it at once.
    DeleteIfUnchangedSince(Timestamp),
}

impl JsonAnnotation for RestoreRequest {
    const KEY: &'static str = RESTORE_ANNOTATION;
}

/// Written by the kubelet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RestoreStatus {
    /// The ID of the request.
    pub id: String,
    pub is_complete: bool,
    /// Why the last attempt failed, with the remedy.
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "crate::serialize_error")]
    pub error: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub progress: Option<Progress>,
}

impl JsonAnnotation for RestoreStatus {
    const KEY: &'static str = RESTORE_STATUS_ANNOTATION;
}

impl RestoreRequest {
    pub fn new(id: String, backup: &StoredBackup, existing_data: ExistingData) -> Self {
        Self {
            id,
            repository: backup.repository.clone(),
            location: backup.location_name.clone(),
            snapshot: backup.id.clone(),
            taken_at: backup.time.0,
            bytes: backup.size_bytes,
            existing_data,
            ..Self::default()
        }
    }

    pub fn is_completed_by(&self, status: Option<&RestoreStatus>) -> bool {
        status.is_some_and(|status| status.id == self.id && status.is_complete)
    }

    /// The volume's unfinished restore.
    pub fn pending(annotations: &BTreeMap<String, String>) -> Option<Self> {
        let status = RestoreStatus::from_annotations(annotations);
        Self::from_annotations(annotations).filter(|request| !request.is_completed_by(status.as_ref()))
    }
}
