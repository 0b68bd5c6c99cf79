//! NamespaceBackup: a backup of a namespace's objects and local volumes, outside their schedule.

use api::CustomKind;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::definition::Definition;
use crate::volume_operation::Summary;
use crate::{Time, is_default};

/// The most PersistentVolumeClaims of a namespace that is backed up or restored as a whole. A status lists them.
pub const MAX_CLAIMS: usize = 500;

pub(crate) fn definition() -> Value {
    let definition = Definition {
        description: "NamespaceBackup backs up the local volumes of a namespace once, and then its objects. The \
            backups expire like scheduled ones, whether or not this object exists.",
        columns: &[
            ("Source", "string", ".spec.namespace"),
            ("Phase", "string", ".status.phase"),
            ("Taken", "string", ".status.objects.time"),
            ("Objects", "integer", ".status.objects.count"),
        ],
        wide_columns: &[("Message", "string", ".status.message")],
        selectable_fields: &[".spec.namespace", ".status.phase"],
        ..Definition::default()
    };
    definition.build::<NamespaceBackupSpec>()
}

/// The spec of a cluster-scoped kind that keelson-agent carries out once, for one namespace.
pub trait NamespaceOperation: CustomKind<Status: Clone + PartialEq> {
    fn ttl_seconds_after_finished(&self) -> Option<i32>;
    fn summary(status: &Self::Status) -> &Summary;
    fn summary_mut(status: &mut Self::Status) -> &mut Summary;
}

impl CustomKind for NamespaceBackupSpec {
    type Status = NamespaceBackupStatus;

    const GROUP: &'static str = crate::GROUP;
    const VERSION: &'static str = crate::VERSION;
    const KIND: &'static str = "NamespaceBackup";
    const RESOURCE: &'static str = "namespacebackups";
}

impl NamespaceOperation for NamespaceBackupSpec {
    fn ttl_seconds_after_finished(&self) -> Option<i32> {
        self.ttl_seconds_after_finished
    }

    fn summary(status: &NamespaceBackupStatus) -> &Summary {
        &status.summary
    }

    fn summary_mut(status: &mut NamespaceBackupStatus) -> &mut Summary {
        &mut status.summary
    }
}

/// What to back up. It cannot be changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(extend("x-kubernetes-validations" = [{"rule": "self == oldSelf", "message": "spec is immutable"}]))]
pub struct NamespaceBackupSpec {
    /// The name of the namespace.
    #[schemars(length(max = 63), regex(pattern = "^[a-z0-9]([-a-z0-9]*[a-z0-9])?$"))]
    pub namespace: String,
    /// Deletes the object, but no backup, this long after it has ended. Leave it unset for an object that is applied
    /// from Git, which would be created and carried out again.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub ttl_seconds_after_finished: Option<i32>,
}

/// How far the backup has come, and its result.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct NamespaceBackupStatus {
    #[serde(flatten)]
    pub summary: Summary,
    /// The UID of the namespace.
    #[serde(rename = "namespaceUID", skip_serializing_if = "is_default")]
    pub namespace_uid: String,
    /// The PersistentVolumeClaims whose volumes are backed up.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(extend("x-kubernetes-list-type" = "atomic"))]
    pub claims: Vec<ClaimBackup>,
    /// The backup of the objects. Its time, as `spec.before` of a NamespaceRestore, also selects the volumes' backups.
    #[serde(skip_serializing_if = "is_default")]
    pub objects: Option<StoredObjects>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ClaimBackup {
    /// The PersistentVolumeClaim.
    pub name: String,
    /// Its VolumeBackup.
    pub volume_backup_name: String,
    /// Whether that has ended.
    #[serde(skip_serializing_if = "is_default")]
    pub finished: bool,
    /// Why it has failed.
    #[serde(skip_serializing_if = "is_default")]
    pub error: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct StoredObjects {
    /// The UID that the namespace had. The restic repository is `NAMESPACE/_objects/UID`.
    #[serde(rename = "namespaceUID")]
    pub namespace_uid: String,
    /// The ID of the restic snapshot.
    pub id: String,
    /// When the objects were read.
    pub time: Time,
    /// Their number, including the Namespace.
    pub count: u32,
    /// The BackupLocation, unless the backup is in the cluster's own location.
    #[serde(default, skip_serializing_if = "is_default")]
    pub location_name: Option<String>,
}
