//! VolumeMove: moves a local volume to another node.

use api::CustomKind;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::definition::Definition;
use crate::is_default;
use crate::volume_operation::{Summary, VolumeOperation};

/// Reason of `Progressing`: the move goes on despite `spec.cancel`.
pub const TOO_LATE_TO_CANCEL: &str = "TooLateToCancel";

pub(crate) fn definition() -> Value {
    let definition = Definition {
        description: "VolumeMove moves the local volume of a PersistentVolumeClaim to another node, together with the \
            other local volumes of its pods. The pods are evicted only for the last changes. If the volume is already \
            being moved to that node, the object follows that move.",
        is_namespaced: true,
        columns: &[
            ("Claim", "string", ".spec.claimName"),
            ("From", "string", ".status.sourceNodeName"),
            ("To", "string", ".spec.nodeName"),
            ("Phase", "string", ".status.phase"),
            ("Step", "string", ".status.step"),
        ],
        wide_columns: &[("Message", "string", ".status.message")],
        selectable_fields: &[
            ".spec.claimName",
            ".spec.nodeName",
            ".status.phase",
            ".status.sourceNodeName",
        ],
    };
    definition.build::<VolumeMoveSpec>()
}

impl CustomKind for VolumeMoveSpec {
    type Status = VolumeMoveStatus;

    const GROUP: &'static str = crate::GROUP;
    const VERSION: &'static str = crate::VERSION;
    const KIND: &'static str = "VolumeMove";
    const RESOURCE: &'static str = "volumemoves";
}

impl VolumeOperation for VolumeMoveSpec {
    fn claim_name(&self) -> &str {
        &self.claim_name
    }

    fn ttl_seconds_after_finished(&self) -> Option<i32> {
        self.ttl_seconds_after_finished
    }

    fn summary(status: &VolumeMoveStatus) -> &Summary {
        &status.summary
    }

    fn summary_mut(status: &mut VolumeMoveStatus) -> &mut Summary {
        &mut status.summary
    }
}

/// What to move, and where. Only `cancel` and `ttlSecondsAfterFinished` can be changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(extend("x-kubernetes-validations" = [
    {"rule": "self.claimName == oldSelf.claimName", "message": "claimName is immutable"},
    {"rule": "self.nodeName == oldSelf.nodeName", "message": "nodeName is immutable"},
    {
        "rule": "self.?evictUnmanagedPods.orValue(false) == oldSelf.?evictUnmanagedPods.orValue(false)",
        "message": "evictUnmanagedPods is immutable",
    },
    {
        "rule": "self.?cancel.orValue(false) || !oldSelf.?cancel.orValue(false)",
        "message": "cancel cannot be undone; create a new VolumeMove",
    },
]))]
pub struct VolumeMoveSpec {
    /// The PersistentVolumeClaim, in the same namespace.
    #[schemars(length(min = 1, max = 253))]
    pub claim_name: String,
    /// The node to move it to.
    #[schemars(length(min = 1, max = 253))]
    pub node_name: String,
    /// Start even if a pod of the volumes has no controller, and so is not replaced.
    #[serde(default, skip_serializing_if = "is_default")]
    pub evict_unmanaged_pods: bool,
    /// Leaves the data where it was, and lets the pods start there. It has no effect once the new node has put one of
    /// the volumes in place.
    #[serde(default, skip_serializing_if = "is_default")]
    pub cancel: bool,
    /// Deletes the object this long after it has ended. Leave it unset for an object that is applied from Git, which
    /// would be created and carried out again.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0))]
    pub ttl_seconds_after_finished: Option<i32>,
}

/// How far the move has come.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct VolumeMoveStatus {
    #[serde(flatten)]
    pub summary: Summary,
    /// The current step, or the last one.
    #[serde(skip_serializing_if = "is_default")]
    pub step: Option<MoveStep>,
    /// Identifies the move on the nodes, as in the names of its files.
    #[serde(rename = "requestID", skip_serializing_if = "is_default")]
    pub request_id: String,
    /// The node that had the data.
    #[serde(skip_serializing_if = "is_default")]
    pub source_node_name: String,
    /// The volumes that move together.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(extend("x-kubernetes-list-type" = "atomic"))]
    pub volumes: Vec<MovedVolume>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub enum MoveStep {
    /// Nothing has changed yet.
    Preparing,
    /// The data is copied while the pods run.
    Copying,
    /// The pods are evicted, and the rest is copied and verified.
    StoppingPods,
    /// The PersistentVolumes name the new node, which puts the copies in place.
    Switching,
    /// The pods can start, and the previous node deletes its data.
    RemovingSource,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct MovedVolume {
    /// The PersistentVolume.
    pub volume_name: String,
    /// Its PersistentVolumeClaim.
    #[serde(default, skip_serializing_if = "is_default")]
    pub claim_name: String,
    /// Where the new node keeps data of the volume that it already had. After a restore from a backup, that can be the
    /// only copy of the newest data.
    #[serde(default, skip_serializing_if = "is_default")]
    pub set_aside_path: String,
}
