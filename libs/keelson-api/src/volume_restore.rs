//! VolumeRestore: gives a claim the data of a backup.

use api::CustomKind;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::definition::Definition;
use crate::set_aside_volume::SetAsideVolumeStatus;
use crate::volume_backup::{StoredBackup, VolumeMode};
use crate::volume_operation::{Summary, VolumeOperation};
use crate::{Time, is_default};

pub(crate) fn definition() -> Value {
    let definition = Definition {
        description: "VolumeRestore creates a PersistentVolumeClaim from a backup of a local volume, or replaces the \
            data of an existing one with a backup or a SetAsideVolume. Pods wait until the data is complete.",
        is_namespaced: true,
        columns: &[
            ("Claim", "string", ".spec.claimName"),
            ("Backup Age", "date", ".status.backup.time"),
            ("Node", "string", ".status.nodeName"),
            ("Phase", "string", ".status.phase"),
        ],
        wide_columns: &[
            ("Inconsistent", "boolean", ".status.backup.inconsistent"),
            ("Message", "string", ".status.message"),
        ],
        selectable_fields: &[".spec.claimName", ".status.phase", ".status.nodeName"],
    };
    definition.build::<VolumeRestoreSpec>()
}

impl CustomKind for VolumeRestoreSpec {
    type Status = VolumeRestoreStatus;

    const GROUP: &'static str = crate::GROUP;
    const VERSION: &'static str = crate::VERSION;
    const KIND: &'static str = "VolumeRestore";
    const RESOURCE: &'static str = "volumerestores";
}

impl VolumeOperation for VolumeRestoreSpec {
    fn claim_name(&self) -> &str {
        &self.claim_name
    }

    fn ttl_seconds_after_finished(&self) -> Option<i32> {
        self.ttl_seconds_after_finished
    }

    fn summary(status: &VolumeRestoreStatus) -> &Summary {
        &status.summary
    }

    fn summary_mut(status: &mut VolumeRestoreStatus) -> &mut Summary {
        &mut status.summary
    }

    fn group_name(&self) -> Option<&str> {
        self.group.as_ref().map(|group| group.name.as_str())
    }
}

/// What to restore, and where. Only `cancel` and `ttlSecondsAfterFinished` can be changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(extend("x-kubernetes-validations" = [
    {"rule": "self.claimName == oldSelf.claimName", "message": "claimName is immutable"},
    {"rule": "self.source == oldSelf.source", "message": "source is immutable"},
    {
        "rule": "has(self.group) == has(oldSelf.group) && (!has(self.group) || self.group == oldSelf.group)",
        "message": "group is immutable",
    },
    {
        "rule": "has(self.nodeName) == has(oldSelf.nodeName) && (!has(self.nodeName) || self.nodeName == oldSelf.nodeName)",
        "message": "nodeName is immutable",
    },
    {
        "rule": "has(self.overwrite) == has(oldSelf.overwrite) && (!has(self.overwrite) || self.overwrite == oldSelf.overwrite)",
        "message": "overwrite is immutable",
    },
    {
        "rule": "self.?cancel.orValue(false) || !oldSelf.?cancel.orValue(false)",
        "message": "cancel cannot be undone; create a new VolumeRestore",
    },
]))]
pub struct VolumeRestoreSpec {
    /// The PersistentVolumeClaim that gets the data, in the same namespace. If it does not exist, it is created with the
    /// size, class and modes of the backup.
    #[schemars(length(min = 1, max = 253))]
    pub claim_name: String,
    /// The data.
    pub source: RestoreSource,
    /// The node for the data. The default is the node of the claim's volume, or for a new claim that of the volume that
    /// was backed up, or else one where its pods can run. The claim's pods on other nodes are deleted, by force if their
    /// node is not Ready, so make sure that such a node is powered off. It requires the permission to get the Secret
    /// `kube-system/keelson-volume-backups`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(length(min = 1, max = 253))]
    pub node_name: Option<String>,
    /// Restores several claims together, with one VolumeRestore for each. None starts unless all can, new claims go to
    /// one node, and a pod starts only when all its claims have their data.
    #[serde(default, skip_serializing_if = "is_default")]
    pub group: Option<RestoreGroup>,
    /// Allows the restore into a claim that exists. Its pods are deleted, regardless of disruption budgets.
    #[serde(default, skip_serializing_if = "is_default")]
    pub overwrite: Option<Overwrite>,
    /// Gives up an unfinished restore, and lets the pods start with the previous data.
    #[serde(default, skip_serializing_if = "is_default")]
    pub cancel: bool,
    /// Deletes the object this long after it has ended. Leave it unset for an object that is applied from Git, which
    /// would be created again.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub ttl_seconds_after_finished: Option<i32>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct RestoreGroup {
    /// The same in all VolumeRestores of the group, and in no earlier one of the namespace.
    #[schemars(length(min = 1, max = 63))]
    pub name: String,
    /// The number of those VolumeRestores.
    #[schemars(range(min = 2, max = 100))]
    pub size: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(extend("x-kubernetes-validations" = [
    {
        "rule": "[has(self.volumeBackupName), has(self.backup), has(self.setAsideVolumeName)].exists_one(isSet, isSet)",
        "message": "set either volumeBackupName or backup or setAsideVolumeName",
    },
]))]
pub struct RestoreSource {
    /// A VolumeBackup in the same namespace that has succeeded.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(length(min = 1, max = 253))]
    pub volume_backup_name: Option<String>,
    /// Any backup, as in the field `source` of `keelson volume backups CLAIM -o json`. It can be of another or a deleted
    /// namespace, so it requires the permission to get the Secret `kube-system/keelson-volume-backups`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub backup: Option<BackupSource>,
    /// A SetAsideVolume of the same claim, to switch back to. If it is on another node, `nodeName` must name that node.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(length(max = 63), regex(pattern = "^[a-z0-9-]+$"))]
    pub set_aside_volume_name: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct BackupSource {
    /// The restic repository, as `NAMESPACE/NAME/UID` of the claim that was backed up.
    #[schemars(length(max = 768), regex(pattern = "^[^/]+/[^/]+/[^/]+$"))]
    pub repository: String,
    /// The ID of the restic snapshot.
    #[schemars(length(max = 64), regex(pattern = "^[0-9a-f]{8,}$"))]
    pub id: String,
    /// The instant whose data the backup has.
    pub time: Time,
    /// The space that the files need on the node's disk.
    pub size_bytes: u64,
    /// The capacity of a new claim. An existing one must have at least as much.
    pub capacity_bytes: u64,
    /// Whether the backup is of a directory or of a device. An existing claim must have the same mode.
    pub volume_mode: VolumeMode,
    /// The StorageClass of a new claim.
    #[schemars(length(max = 253))]
    pub storage_class_name: String,
    /// The access modes of a new claim.
    #[schemars(length(min = 1, max = 4), inner(length(max = 63)), extend("x-kubernetes-list-type" = "atomic"))]
    pub access_modes: Vec<String>,
    /// The BackupLocation, unless the backup is in the cluster's own location.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(length(min = 1, max = 63))]
    pub location_name: Option<String>,
}

impl From<StoredBackup> for BackupSource {
    fn from(backup: StoredBackup) -> Self {
        Self {
            repository: backup.repository,
            id: backup.id,
            time: backup.time,
            size_bytes: backup.size_bytes,
            capacity_bytes: backup.capacity_bytes,
            volume_mode: backup.volume_mode,
            storage_class_name: backup.storage_class_name,
            access_modes: backup.access_modes,
            location_name: backup.location_name,
        }
    }
}

impl From<BackupSource> for StoredBackup {
    fn from(source: BackupSource) -> Self {
        Self {
            repository: source.repository,
            id: source.id,
            time: source.time,
            size_bytes: source.size_bytes,
            capacity_bytes: source.capacity_bytes,
            volume_mode: source.volume_mode,
            storage_class_name: source.storage_class_name,
            access_modes: source.access_modes,
            location_name: source.location_name,
            ..Self::default()
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Overwrite {
    /// The restore does not start after this time, and deletes no data that has changed after it, so an old manifest or
    /// a restored cluster does no harm. At most 24 hours after the object's creation.
    pub not_after: Time,
    /// Allows replacing the data that the volume has on its node, which keeps it for 7 days as a SetAsideVolume. Of
    /// these, a volume keeps the oldest and the two newest. Without this or `deleteData`, the restore is possible only
    /// on another node, which leaves that data where it is, or if the node has lost the data.
    #[serde(default, skip_serializing_if = "is_default")]
    pub keep_data: bool,
    /// Like `keepData`, but also allows a kubelet of release 0.3.0, which deletes that data.
    #[serde(default, skip_serializing_if = "is_default")]
    pub delete_data: bool,
    /// Refuses a claim with another UID.
    #[serde(rename = "claimUID", default, skip_serializing_if = "is_default")]
    #[schemars(length(max = 128))]
    pub claim_uid: Option<String>,
}

/// How far the restore has come.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct VolumeRestoreStatus {
    #[serde(flatten)]
    pub summary: Summary,
    /// The current step, or the last one.
    #[serde(skip_serializing_if = "is_default")]
    pub step: Option<RestoreStep>,
    /// Identifies the restore on the node, as in the name of data that it sets aside.
    #[serde(rename = "requestID", skip_serializing_if = "is_default")]
    pub request_id: String,
    /// The PersistentVolume that gets the data.
    #[serde(skip_serializing_if = "is_default")]
    pub volume_name: String,
    /// The node that gets it.
    #[serde(skip_serializing_if = "is_default")]
    pub node_name: String,
    /// The backup that `spec.source` refers to.
    #[serde(skip_serializing_if = "is_default")]
    pub backup: Option<StoredBackup>,
    /// The SetAsideVolume that `spec.source` refers to.
    #[serde(skip_serializing_if = "is_default")]
    pub set_aside_volume: Option<SetAsideVolumeStatus>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum RestoreStep {
    /// The claim is created, or its pods are deleted.
    Preparing,
    /// The node downloads the backup next to the volume, and then exchanges the two.
    Downloading,
}
