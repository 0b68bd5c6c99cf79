//! VolumeInventory: the data that one node has beside its volumes.

use api::CustomKind;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::definition::Definition;
use crate::{Time, is_default};

/// In a status. It keeps the object below the size limit.
pub const MAX_ITEMS: usize = 1000;

pub(crate) fn definition() -> Value {
    let definition = Definition {
        description: "VolumeInventory lists the data of local volumes that a node has and does not use. It has the \
            node's name. kube-controller-manager creates it, and only that node's kubelet writes its status. Items \
            of a volume that the node is known to have had also appear as a SetAsideVolume.",
        ..Definition::default()
    };
    definition.build::<VolumeInventorySpec>()
}

impl CustomKind for VolumeInventorySpec {
    type Status = VolumeInventoryStatus;

    const GROUP: &'static str = crate::GROUP;
    const VERSION: &'static str = crate::VERSION;
    const KIND: &'static str = "VolumeInventory";
    const RESOURCE: &'static str = "volumeinventories";
}

/// Where the kubelet looks, and what it deletes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct VolumeInventorySpec {
    /// The directories of the StorageClasses. The kubelet also looks in its default one, and beside its volumes.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(extend("x-kubernetes-list-type" = "atomic"))]
    pub directories: Vec<String>,
    /// The IDs of the items to delete. kube-controller-manager removes an ID once its item is gone.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(extend("x-kubernetes-list-type" = "atomic"))]
    pub delete: Vec<String>,
}

/// What the kubelet last reported. A compromised node can write anything here.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct VolumeInventoryStatus {
    /// The 1,000 that were set aside last.
    #[serde(skip_serializing_if = "is_default")]
    #[schemars(length(max = 1000), extend("x-kubernetes-list-type" = "atomic"))]
    pub items: Vec<SetAsideData>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SetAsideData {
    /// Unique on the node. It changes if the data is used and set aside again.
    #[schemars(length(max = 16), regex(pattern = "^[0-9a-f]{16}$"))]
    pub id: String,
    /// The directory, or the file of a block volume.
    #[schemars(length(max = 1280))]
    pub path: String,
    /// The space that it takes on disk.
    pub size_bytes: u64,
    /// The newest modification time of its files.
    pub last_change_time: Time,
    /// When it was replaced. For data that a volume left behind on its previous node, the last change.
    pub set_aside_time: Time,
    /// When the kubelet deletes it. Only data that a restore has replaced on the same node expires.
    #[serde(default, skip_serializing_if = "is_default")]
    pub expiration_time: Option<Time>,
}
