//! VolumeBackup: a backup of one local volume, outside its schedule.

use api::CustomKind;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::definition::Definition;
use crate::volume_operation::{Summary, VolumeOperation};
use crate::{Time, is_default};

/// The condition of a backup that the namespace does not own. It is not a label, because a tenant must not be able to
/// remove it.
pub const IMPORTED: &str = "Imported";
/// The condition of a backup that does not expire.
pub const KEPT: &str = "Kept";

pub(crate) fn definition() -> Value {
    let definition = Definition {
        description: "VolumeBackup backs up the local volume of a PersistentVolumeClaim once. The backup expires like \
            a scheduled one, whether or not this object exists.",
        is_namespaced: true,
        columns: &[
            ("Claim", "string", ".spec.claimName"),
            ("Phase", "string", ".status.phase"),
            ("Taken", "date", ".status.backup.time"),
            ("Bytes", "integer", ".status.backup.sizeBytes"),
            ("Inconsistent", "boolean", ".status.backup.inconsistent"),
        ],
        wide_columns: &[
            ("Group", "string", ".status.backup.group.id"),
            ("Node", "string", ".status.nodeName"),
            ("Message", "string", ".status.message"),
        ],
        selectable_fields: &[".spec.claimName", ".status.phase", ".status.nodeName"],
    };
    definition.build::<VolumeBackupSpec>()
}

impl CustomKind for VolumeBackupSpec {
    type Status = VolumeBackupStatus;

    const GROUP: &'static str = crate::GROUP;
    const VERSION: &'static str = crate::VERSION;
    const KIND: &'static str = "VolumeBackup";
    const RESOURCE: &'static str = "volumebackups";
}

impl VolumeOperation for VolumeBackupSpec {
    fn claim_name(&self) -> &str {
        &self.claim_name
    }

    fn ttl_seconds_after_finished(&self) -> Option<i32> {
        self.ttl_seconds_after_finished
    }

    fn summary(status: &VolumeBackupStatus) -> &Summary {
        &status.summary
    }

    fn summary_mut(status: &mut VolumeBackupStatus) -> &mut Summary {
        &mut status.summary
    }

    fn is_request(&self) -> bool {
        self.existing_id.is_none()
    }
}

/// What to back up. Only `keep`, `unthrottled` and `ttlSecondsAfterFinished` can be changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(extend("x-kubernetes-validations" = [
    {"rule": "self.claimName == oldSelf.claimName", "message": "claimName is immutable"},
    {
        "rule": "has(self.existingID) == has(oldSelf.existingID) && (!has(self.existingID) || self.existingID == oldSelf.existingID)",
        "message": "existingID is immutable",
    },
]))]
pub struct VolumeBackupSpec {
    /// The PersistentVolumeClaim, in the same namespace.
    #[schemars(length(min = 1, max = 253))]
    pub claim_name: String,
    /// Set by keelson-agent: the object stands for this restic snapshot, which the backup location already has, and
    /// starts no backup.
    #[serde(rename = "existingID", default, skip_serializing_if = "is_default")]
    #[schemars(length(max = 64), regex(pattern = "^[0-9a-f]{8,}$"))]
    pub existing_id: Option<String>,
    /// The backup and the others of its group do not expire until you set this to false, even if the object, the claim
    /// or the namespace is deleted. The condition `Kept` confirms it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep: Option<bool>,
    /// Exempts the backup from its volume's limit of 20 requested backups in a row, and then one every 15 minutes. It
    /// requires the permission to get the Secret `kube-system/keelson-volume-backups`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub unthrottled: bool,
    /// Deletes the object, but not the backup, this long after it has ended. Leave it unset for an object that is
    /// applied from Git, which would be created and carried out again.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub ttl_seconds_after_finished: Option<i32>,
}

/// How far the backup has come, and its result.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct VolumeBackupStatus {
    #[serde(flatten)]
    pub summary: Summary,
    /// The claim's PersistentVolume.
    #[serde(skip_serializing_if = "is_default")]
    pub volume_name: String,
    /// The node that has its data.
    #[serde(skip_serializing_if = "is_default")]
    pub node_name: String,
    /// The backup that was taken.
    #[serde(skip_serializing_if = "is_default")]
    pub backup: Option<StoredBackup>,
    /// The ID of that backup while the backup location does not have it. If it returns, so does `backup`.
    #[serde(rename = "missingID", skip_serializing_if = "is_default")]
    pub missing_id: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct StoredBackup {
    /// The restic repository, as `NAMESPACE/NAME/UID` of the claim that was backed up.
    pub repository: String,
    /// The ID of the restic snapshot.
    pub id: String,
    /// The instant whose data the backup has.
    pub time: Time,
    /// The space that the volume's files took on disk.
    pub size_bytes: u64,
    /// The capacity that the volume had.
    pub capacity_bytes: u64,
    /// The mode that the volume had.
    pub volume_mode: VolumeMode,
    /// The StorageClass that the volume had.
    #[serde(default, skip_serializing_if = "is_default")]
    pub storage_class_name: String,
    /// The access modes that the volume had.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("x-kubernetes-list-type" = "atomic"))]
    pub access_modes: Vec<String>,
    /// The BackupLocation, unless the backup is in the cluster's own location.
    #[serde(default, skip_serializing_if = "is_default")]
    pub location_name: Option<String>,
    /// The node that had the volume.
    #[serde(default, skip_serializing_if = "is_default")]
    pub node_name: Option<String>,
    /// Set if other claims of the same pod were copied at the same instant.
    #[serde(default, skip_serializing_if = "is_default")]
    pub group: Option<BackupGroup>,
    /// The files were copied while they changed, so they are not of one instant.
    #[serde(default, skip_serializing_if = "is_default")]
    pub inconsistent: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BackupGroup {
    /// The same for all backups of the instant: 16 hexadecimal digits.
    pub id: String,
    /// The number of claims that were copied. The upload of some may have failed.
    pub size: u32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum VolumeMode {
    /// A directory.
    #[default]
    Filesystem,
    /// A raw block device.
    Block,
}

impl VolumeMode {
    pub fn new(is_block: bool) -> Self {
        if is_block { Self::Block } else { Self::Filesystem }
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Filesystem => "Filesystem",
            Self::Block => "Block",
        }
    }
}
