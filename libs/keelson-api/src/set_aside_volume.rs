//! SetAsideVolume: earlier data of a claim that a node still has.

use api::CustomKind;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::definition::Definition;
use crate::is_default;
use crate::volume_inventory::SetAsideData;

pub(crate) fn definition() -> Value {
    let definition = Definition {
        description: "SetAsideVolume is earlier data of a PersistentVolumeClaim that a restore or a move has replaced, \
            or left on another node. A VolumeRestore can switch back to it. kube-controller-manager creates the \
            object, and deletes it when the data is gone. Deleting the object deletes no data.",
        is_namespaced: true,
        columns: &[
            ("Claim", "string", ".status.claimName"),
            ("Node", "string", ".status.nodeName"),
            ("Bytes", "integer", ".status.data.sizeBytes"),
            ("Last Change", "string", ".status.data.lastChangeTime"),
            ("Expires", "string", ".status.data.expirationTime"),
        ],
        wide_columns: &[("Path", "string", ".status.data.path")],
        selectable_fields: &[".status.claimName", ".status.nodeName"],
    };
    definition.build::<SetAsideVolumeSpec>()
}

impl CustomKind for SetAsideVolumeSpec {
    type Status = SetAsideVolumeStatus;

    const GROUP: &'static str = crate::GROUP;
    const VERSION: &'static str = crate::VERSION;
    const KIND: &'static str = "SetAsideVolume";
    const RESOURCE: &'static str = "setasidevolumes";
}

/// What to do with the data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(extend("x-kubernetes-validations" = [{
    "rule": "self.?deleteData.orValue(false) || !oldSelf.?deleteData.orValue(false)",
    "message": "deleteData cannot be undone",
}]))]
pub struct SetAsideVolumeSpec {
    /// Deletes the data from its node.
    #[serde(default, skip_serializing_if = "is_default")]
    pub delete_data: bool,
}

/// Whose data it is, and where.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct SetAsideVolumeStatus {
    /// The PersistentVolumeClaim.
    #[serde(skip_serializing_if = "is_default")]
    pub claim_name: String,
    /// Its PersistentVolume.
    #[serde(skip_serializing_if = "is_default")]
    pub volume_name: String,
    /// The node that has the data.
    #[serde(skip_serializing_if = "is_default")]
    pub node_name: String,
    /// The volume is on another node now, so a switch needs `spec.nodeName` in its VolumeRestore.
    #[serde(skip_serializing_if = "is_default")]
    pub on_other_node: bool,
    /// What the node reports.
    #[serde(skip_serializing_if = "is_default")]
    pub data: Option<SetAsideData>,
}
