//! VolumeTask: work that the control plane asks of one kubelet, on a local volume that its node does not own.

use api::CustomKind;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::definition::Definition;
use crate::volume_backup::VolumeMode;
use crate::volume_operation::Progress;
use crate::{Conditions, is_default};

pub(crate) fn definition() -> Value {
    let definition = Definition {
        description: "VolumeTask is one node's part in the move of a local volume that its PersistentVolume does not \
            assign to that node. kube-controller-manager creates it, writes its spec and deletes it, and only that \
            node's kubelet writes its status. Its name is `PREFIX.NODE`, with no dot in the prefix.",
        columns: &[
            ("Node", "string", ".spec.nodeName"),
            ("Volume", "string", ".spec.volumeName"),
            ("Type", "string", ".spec.type"),
            ("Step", "string", ".status.step"),
        ],
        wide_columns: &[(
            "Message",
            "string",
            ".status.conditions[?(@.type==\"Progressing\")].message",
        )],
        selectable_fields: &[".spec.nodeName", ".spec.volumeName", ".spec.requestID"],
        ..Definition::default()
    };
    let mut crd = definition.build::<VolumeTaskSpec>();
    crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["x-kubernetes-validations"] = json!([{
        "rule": "self.metadata.name.substring(self.metadata.name.indexOf('.') + 1) == self.spec.nodeName",
        "message": "the name must be PREFIX.NODE, with no dot in the prefix",
    }]);
    crd
}

/// The node of the task with this name. The schema enforces the same, so the Node authorizer needs no lookup.
pub fn node_of(name: &str) -> &str {
    name.split_once('.').map_or(name, |(_, node)| node)
}

impl CustomKind for VolumeTaskSpec {
    type Status = VolumeTaskStatus;

    const GROUP: &'static str = crate::GROUP;
    const VERSION: &'static str = crate::VERSION;
    const KIND: &'static str = "VolumeTask";
    const RESOURCE: &'static str = "volumetasks";
}

/// What the kubelet is to do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(extend("x-kubernetes-validations" = [
    {"rule": "has(self.receive) == (self.type == 'Receive')", "message": "set receive for the type Receive, and no other"},
    {"rule": "self.volumeName == oldSelf.volumeName", "message": "volumeName is immutable"},
    {"rule": "self.requestID == oldSelf.requestID", "message": "requestID is immutable"},
    {"rule": "self.path == oldSelf.path", "message": "path is immutable"},
    {"rule": "(self.type == 'RemoveSource') == (oldSelf.type == 'RemoveSource')", "message": "the type RemoveSource is immutable"},
]))]
pub struct VolumeTaskSpec {
    /// The node whose kubelet does the work.
    #[schemars(length(min = 1, max = 253))]
    pub node_name: String,
    /// The PersistentVolume.
    #[schemars(length(min = 1, max = 253))]
    pub volume_name: String,
    /// The `status.requestID` of the VolumeMove.
    #[serde(rename = "requestID")]
    #[schemars(length(min = 1, max = 32))]
    pub request_id: String,
    /// The volume's path on this node.
    #[schemars(length(min = 1, max = 4096))]
    pub path: String,
    /// What to do. `Receive` becomes `Discard` when the move ends.
    pub r#type: VolumeTaskType,
    /// The settings of `Receive`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub receive: Option<Receive>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum VolumeTaskType {
    /// Copy the volume from its node, and keep the copy next to `path`.
    #[default]
    Receive,
    /// Delete what was received and not put in place.
    Discard,
    /// Delete the data at `path`, unless a pod has used it since it was sent.
    RemoveSource,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Receive {
    /// The node that has the volume.
    #[schemars(length(min = 1, max = 253))]
    pub source_node_name: String,
    /// The IP address and port of its kubelet.
    #[schemars(length(min = 1, max = 64))]
    pub source_address: String,
    /// Differs for each run of kube-controller-manager, so that it trusts no status from a restored backup.
    #[schemars(length(min = 1, max = 64))]
    pub nonce: String,
    /// The volume's mode.
    pub volume_mode: VolumeMode,
    /// The volume's capacity.
    pub capacity_bytes: u64,
}

/// What the kubelet last reported. A compromised node can write anything here.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct VolumeTaskStatus {
    /// The generation that this status describes.
    #[serde(skip_serializing_if = "is_default")]
    pub observed_generation: Option<i64>,
    /// For `Receive`: how far the copy has come.
    #[serde(skip_serializing_if = "is_default")]
    pub step: Option<ReceiveStep>,
    /// The `spec.receive.nonce` for which the copy was verified.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(length(max = 64))]
    pub nonce: Option<String>,
    /// Of the current pass over the volume.
    #[serde(skip_serializing_if = "is_default")]
    pub progress: Option<Progress>,
    /// `Progressing` is false while the kubelet retries after an error. `Complete` is true once nothing is left to do.
    #[serde(skip_serializing_if = "is_default")]
    pub conditions: Conditions,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum ReceiveStep {
    /// Much is left to copy.
    Copying,
    /// Little is left, so the pods can be stopped.
    CaughtUp,
    /// No pod can use the source, and the copy is identical and durable.
    Verified,
}
