//! BackupImport: an administrator's consent that a namespace may restore backups that are not its own.

use api::CustomKind;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::definition::Definition;
use crate::{Conditions, is_default};

pub(crate) fn definition() -> Value {
    let definition = Definition {
        description: "BackupImport gives a namespace a VolumeBackup for each backup of another namespace, of a deleted \
            one with the same name, or of another BackupLocation. Deleting it removes those objects, but no backup.",
        columns: &[
            ("Source", "string", ".spec.sourceNamespace"),
            ("Location", "string", ".spec.locationName"),
            ("Target", "string", ".spec.targetNamespace"),
            ("Backups", "integer", ".status.backups"),
            ("Ready", "string", ".status.conditions[?(@.type==\"Ready\")].status"),
        ],
        wide_columns: &[("Message", "string", ".status.conditions[?(@.type==\"Ready\")].message")],
        ..Definition::default()
    };
    definition.build::<BackupImportSpec>()
}

impl CustomKind for BackupImportSpec {
    type Status = BackupImportStatus;

    const GROUP: &'static str = crate::GROUP;
    const VERSION: &'static str = crate::VERSION;
    const KIND: &'static str = "BackupImport";
    const RESOURCE: &'static str = "backupimports";
}

/// Whose backups, and for whom. It cannot be changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(extend("x-kubernetes-validations" = [{"rule": "self == oldSelf", "message": "spec is immutable"}]))]
pub struct BackupImportSpec {
    /// The name of the namespace that was backed up.
    #[schemars(length(min = 1, max = 63))]
    pub source_namespace: String,
    /// Leaves out the backups that record another UID for their namespace.
    #[serde(rename = "sourceNamespaceUID", default, skip_serializing_if = "is_default")]
    #[schemars(length(min = 1, max = 128))]
    pub source_namespace_uid: Option<String>,
    /// The BackupLocation. The default is the cluster's own location.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(length(min = 1, max = 63))]
    pub location_name: Option<String>,
    /// The namespace that gets the backups. The consent ends when that namespace is deleted.
    #[schemars(length(min = 1, max = 63))]
    pub target_namespace: String,
}

/// What has been imported.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct BackupImportStatus {
    /// The generation that this status describes.
    #[serde(skip_serializing_if = "is_default")]
    pub observed_generation: Option<i64>,
    /// The UID of the target namespace. It is set once, so a later namespace with that name gets nothing.
    #[serde(rename = "targetNamespaceUID", skip_serializing_if = "is_default")]
    pub target_namespace_uid: String,
    /// The number of backups that have a VolumeBackup.
    pub backups: u32,
    /// `Ready` is true once all those objects exist.
    #[serde(skip_serializing_if = "is_default")]
    pub conditions: Conditions,
}
