//! Release 0.3.0 has no VolumeTasks. In place of each, it uses a helper: a temporary PersistentVolume with the order and
//! the report in annotations, which the kubelet deletes when it has removed data.

use std::collections::BTreeMap;

use api::Object as _;
use api::core::v1::{Node, PersistentVolume};
use api::quantity::Quantity;
use keelson_api::names::{MOVES_VOLUMES_ANNOTATION, VOLUME_NODE_LABEL};
use keelson_api::volume_backup::VolumeMode;
use keelson_api::volume_task::{Receive, VolumeTaskSpec, VolumeTaskType};
use serde::{Deserialize, Serialize};

use crate::JsonAnnotation;
use crate::moves::{MoveStatus, SUPPORTS_TASKS};
use crate::task::Task;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MoveOrder {
    id: String,
    volume: String,
    path: String,
    task: MoveTask,
}

impl JsonAnnotation for MoveOrder {
    /// Annotation on a PersistentVolume that holds no data: the part of a move for a node that cannot read a
    /// VolumeTask.
    const KEY: &'static str = "keelson.dev/move-order";
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum MoveTask {
    Receive {
        source: String,
        address: String,
        nonce: String,
    },
    Discard,
    RemoveSource,
}

impl From<&VolumeTaskSpec> for MoveOrder {
    fn from(spec: &VolumeTaskSpec) -> Self {
        let receive = spec.receive.clone().unwrap_or_default();
        Self {
            id: spec.request_id.clone(),
            volume: spec.volume_name.clone(),
            path: spec.path.clone(),
            task: match spec.r#type {
                VolumeTaskType::Receive => MoveTask::Receive {
                    source: receive.source_node_name,
                    address: receive.source_address,
                    nonce: receive.nonce,
                },
                VolumeTaskType::Discard => MoveTask::Discard,
                VolumeTaskType::RemoveSource => MoveTask::RemoveSource,
            },
        }
    }
}

/// Whether the node's kubelet reads no VolumeTasks. It overwrites the annotation when it starts, also after a rollback.
pub fn needs_helpers(node: &Node) -> bool {
    node.annotations().get(MOVES_VOLUMES_ANNOTATION).map(String::as_str) != Some(SUPPORTS_TASKS)
}

/// Whether the PersistentVolume with these annotations is a helper, and so has no data of its own.
pub fn is_helper(annotations: &BTreeMap<String, String>) -> bool {
    annotations.contains_key(MoveOrder::KEY)
}

/// The task that a helper stands for.
pub fn task_of(helper: &PersistentVolume) -> Option<Task> {
    let order = MoveOrder::from_annotations(helper.annotations())?;
    let (r#type, receive) = match order.task {
        MoveTask::Receive { source, address, nonce } => {
            let spec = helper.spec.as_ref()?;
            let capacity = Quantity::parse(&spec.capacity.as_ref()?.get("storage")?.0).ok()?;
            let receive = Receive {
                source_node_name: source,
                source_address: address,
                nonce,
                volume_mode: VolumeMode::new(spec.volume_mode.as_deref() == Some("Block")),
                capacity_bytes: capacity.as_i64().unsigned_abs(),
            };
            (VolumeTaskType::Receive, Some(receive))
        }
        MoveTask::Discard => (VolumeTaskType::Discard, None),
        MoveTask::RemoveSource => (VolumeTaskType::RemoveSource, None),
    };
    let report = MoveStatus::from_annotations(helper.annotations()).filter(|report| report.id == order.id);
    Some(Task {
        name: helper.name().to_owned(),
        uid: helper.uid().to_owned(),
        resource_version: helper.resource_version().to_owned(),
        spec: VolumeTaskSpec {
            node_name: helper.labels().get(VOLUME_NODE_LABEL)?.clone(),
            volume_name: order.volume,
            request_id: order.id,
            path: order.path,
            r#type,
            receive,
        },
        report: report.unwrap_or_default(),
        // It stays until its finalizer is removed.
        is_complete: helper.is_deleting(),
        is_helper: true,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn orders_keep_their_released_form() {
        for (task, expected) in [
            (
                json!({"receive": {"source": "n1", "address": "192.0.2.1:10250", "nonce": "n"}}),
                VolumeTaskType::Receive,
            ),
            (json!("discard"), VolumeTaskType::Discard),
            (json!("removeSource"), VolumeTaskType::RemoveSource),
        ] {
            let order = json!({"id": "a1", "volume": "pvc-1", "path": "/v/pvc-1", "task": task});
            let helper = json!({
                "metadata": {"labels": {VOLUME_NODE_LABEL: "n2"}, "annotations": {"keelson.dev/move-order": order.to_string()}},
                "spec": {"capacity": {"storage": "1Ki"}},
            });
            let spec = task_of(&PersistentVolume::from_value(helper).unwrap()).unwrap().spec;
            assert_eq!(spec.r#type, expected);
            assert_eq!(json!(MoveOrder::from(&spec)), order);
        }
    }
}
