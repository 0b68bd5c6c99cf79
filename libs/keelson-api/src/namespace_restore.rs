//! NamespaceRestore: creates a namespace's objects and volumes from their backups.

use std::collections::BTreeMap;

use api::CustomKind;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::backup_import::BackupImportSpec;
use crate::definition::Definition;
use crate::namespace_backup::{NamespaceOperation, StoredObjects};
use crate::volume_backup::StoredBackup;
use crate::volume_operation::Summary;
use crate::{Time, is_default};

/// The condition that is true once each object has been created or reported.
pub const OBJECTS_RESTORED: &str = "ObjectsRestored";
pub const MAX_WARNINGS: usize = 100;

pub(crate) fn definition() -> Value {
    let definition = Definition {
        description: "NamespaceRestore creates the objects of a namespace from a backup, and gives its \
            PersistentVolumeClaims their data. It overwrites nothing. Whoever may create one can read every backup, \
            and can create objects in any namespace.",
        columns: &[
            ("Source", "string", ".spec.sourceNamespace"),
            ("Target", "string", ".status.targetNamespace"),
            ("Phase", "string", ".status.phase"),
            ("Created", "integer", ".status.created"),
            ("Existing", "integer", ".status.existing"),
            ("Refused", "integer", ".status.refused"),
        ],
        wide_columns: &[
            ("Location", "string", ".spec.locationName"),
            ("Taken", "string", ".status.objects.time"),
            ("Message", "string", ".status.message"),
        ],
        selectable_fields: &[".spec.sourceNamespace", ".status.phase"],
        ..Definition::default()
    };
    definition.build::<NamespaceRestoreSpec>()
}

impl CustomKind for NamespaceRestoreSpec {
    type Status = NamespaceRestoreStatus;

    const GROUP: &'static str = crate::GROUP;
    const VERSION: &'static str = crate::VERSION;
    const KIND: &'static str = "NamespaceRestore";
    const RESOURCE: &'static str = "namespacerestores";
}

impl NamespaceOperation for NamespaceRestoreSpec {
    fn ttl_seconds_after_finished(&self) -> Option<i32> {
        self.ttl_seconds_after_finished
    }

    fn summary(status: &NamespaceRestoreStatus) -> &Summary {
        &status.summary
    }

    fn summary_mut(status: &mut NamespaceRestoreStatus) -> &mut Summary {
        &mut status.summary
    }
}

/// What to restore, and where. It cannot be changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(extend("x-kubernetes-validations" = [{"rule": "self == oldSelf", "message": "spec is immutable"}]))]
pub struct NamespaceRestoreSpec {
    /// The name of the namespace that was backed up.
    #[schemars(length(max = 63), regex(pattern = "^[a-z0-9]([-a-z0-9]*[a-z0-9])?$"))]
    pub source_namespace: String,
    /// The namespace that gets the objects, which is created if necessary. The default is the source's name.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(length(max = 63), regex(pattern = "^[a-z0-9]([-a-z0-9]*[a-z0-9])?$"))]
    pub target_namespace: Option<String>,
    /// Uses the last backups that are not later than this. The default is the time of this object's creation.
    #[serde(default, skip_serializing_if = "is_default")]
    pub before: Option<Time>,
    /// The BackupLocation. The default is the cluster's own location, and those with `listForOwners`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(length(min = 1, max = 63))]
    pub location_name: Option<String>,
    /// Restores only these resources, and the PersistentVolumeClaims that the selected workloads use. The names are as
    /// for kubectl, such as `deployments.apps`, `Secret` or `pvc`. The default is `*`, which stands for all.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(length(max = 100), inner(length(min = 1, max = 400)), extend("x-kubernetes-list-type" = "atomic"))]
    pub included_resources: Vec<String>,
    /// Never restores these resources, even if `includedResources` has them or a selected workload uses them.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(length(max = 100), inner(length(min = 1, max = 400)), extend("x-kubernetes-list-type" = "atomic"))]
    pub excluded_resources: Vec<String>,
    /// Restores only the objects with these labels, and the PersistentVolumeClaims that the selected workloads use. It
    /// is written as for `kubectl --selector`, such as `app=db,tier!=cache`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(length(min = 1, max = 4096))]
    pub label_selector: Option<String>,
    /// Replaces StorageClasses in PersistentVolumeClaims and in their templates. A key is a name in the backup, and its
    /// value a StorageClass of this cluster.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend(
        "maxProperties" = 64,
        "additionalProperties" = {"type": "string", "minLength": 1, "maxLength": 253},
        "x-kubernetes-validations" = [
            {"rule": "self.all(name, size(name) <= 253)", "message": "a key can have up to 253 characters"},
        ]
    ))]
    pub storage_class_mapping: BTreeMap<String, String>,
    /// Only writes to the status what the restore would do.
    #[serde(default, skip_serializing_if = "is_default")]
    pub dry_run: bool,
    /// Deletes this object, and nothing that it has restored, this long after it has ended. Leave it unset for an object
    /// that is applied from Git.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub ttl_seconds_after_finished: Option<i32>,
}

impl NamespaceRestoreSpec {
    pub fn target(&self) -> &str {
        self.target_namespace.as_deref().unwrap_or(&self.source_namespace)
    }

    pub fn has_filter(&self) -> bool {
        !self.included_resources.is_empty() || !self.excluded_resources.is_empty() || self.label_selector.is_some()
    }

    /// What offers the claim's backup to the target.
    pub fn import_of(&self, claim: &ClaimRestore) -> BackupImportSpec {
        BackupImportSpec {
            source_namespace: self.source_namespace.clone(),
            source_namespace_uid: Some(claim.namespace_uid.clone()),
            location_name: claim.backup.location_name.clone(),
            target_namespace: self.target().to_owned(),
        }
    }

    /// Those of all claims, each once.
    pub fn imports(&self, claims: &[ClaimRestore]) -> Vec<BackupImportSpec> {
        let mut imports = Vec::new();
        for import in claims.iter().map(|claim| self.import_of(claim)) {
            if !imports.contains(&import) {
                imports.push(import);
            }
        }
        imports
    }
}

/// The chosen backups, and how far the restore has come.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct NamespaceRestoreStatus {
    #[serde(flatten)]
    pub summary: Summary,
    /// The namespace that gets the objects.
    #[serde(skip_serializing_if = "is_default")]
    pub target_namespace: String,
    /// Its UID. The restore fails if that namespace is deleted.
    #[serde(rename = "targetNamespaceUID", skip_serializing_if = "is_default")]
    pub target_namespace_uid: String,
    /// Whether it did not exist before.
    #[serde(skip_serializing_if = "is_default")]
    pub creates_namespace: bool,
    /// The backup of the objects.
    #[serde(skip_serializing_if = "is_default")]
    pub objects: Option<StoredObjects>,
    /// The PersistentVolumeClaims that get data.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(extend("x-kubernetes-list-type" = "atomic"))]
    pub claims: Vec<ClaimRestore>,
    /// With a filter: the number of objects of each kind that it selects.
    #[serde(skip_serializing_if = "is_default")]
    pub selected: BTreeMap<String, u32>,
    /// The number of objects that were created, or in a dry run would be.
    pub created: u32,
    /// The number of objects that already existed, and are unchanged.
    pub existing: u32,
    /// The number of objects that could not be created.
    pub refused: u32,
    /// What is not restored as it was, up to 100 lines.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(extend("x-kubernetes-list-type" = "atomic"))]
    pub warnings: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ClaimRestore {
    /// The PersistentVolumeClaim.
    pub name: String,
    /// The backup of its volume.
    pub backup: StoredBackup,
    /// The StorageClass that `storageClassMapping` gives it instead of the backup's.
    #[serde(skip_serializing_if = "is_default")]
    pub storage_class_name: Option<String>,
    /// The UID of the namespace in which that was taken.
    #[serde(rename = "namespaceUID", skip_serializing_if = "is_default")]
    pub namespace_uid: String,
    /// The VolumeBackup that stands for it in the target namespace.
    #[serde(skip_serializing_if = "is_default")]
    pub volume_backup_name: String,
    /// Whether the volume has the data.
    #[serde(skip_serializing_if = "is_default")]
    pub finished: bool,
}

impl ClaimRestore {
    /// The StorageClass of the restored claim.
    pub fn class(&self) -> &str {
        self.storage_class_name
            .as_deref()
            .unwrap_or(&self.backup.storage_class_name)
    }
}
