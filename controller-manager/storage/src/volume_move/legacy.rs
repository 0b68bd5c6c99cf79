//! Stores the tasks of kubelets of release 0.3.0 as helpers. See [`local_volumes::legacy`].

use api::Object as _;
use api::core::v1::{LocalVolumeSource, Node, ObjectReference, PersistentVolume, PersistentVolumeSpec};
use api::meta::ObjectMeta;
use client::{Client, Patch};
use keelson_api::names::{LOCAL_PROVISIONER, VOLUME_NODE_LABEL};
use local_volumes::legacy::{MoveOrder, needs_helpers};
use local_volumes::task::Task;
use local_volumes::{JsonAnnotation as _, PROVISIONED_BY};
use serde_json::json;

use super::objects::annotate;
use super::plan::MoveChange;
use crate::persistent_volume::local_provisioner::node_affinity;

/// Replaces a VolumeTask whose kubelet was rolled back, or for which kube-controller-manager 0.3.0 has created a helper.
/// A helper is never converted back, because all kubelets read it.
pub(super) fn replace_with_helper(task: &Task, tasks: &[Task], node: &Node) -> Vec<MoveChange> {
    let has_helper = tasks.iter().any(|other| other.is_helper && other.name == task.name);
    let mut changes = Vec::new();
    if task.is_helper || !(has_helper || needs_helpers(node)) {
        return changes;
    }
    if !has_helper {
        changes.push(MoveChange::CreateTask(Task {
            name: task.name.clone(),
            spec: task.spec.clone(),
            is_helper: true,
            ..Task::default()
        }));
    }
    changes.push(MoveChange::DeleteTask(task.clone()));
    changes
}

pub(super) async fn create(client: &Client, task: &Task, node: &Node) -> client::Result<()> {
    client.api().create(&helper(task, node)).await.map(drop)
}

pub(super) async fn update(client: &Client, task: &Task) -> client::Result<()> {
    let order = MoveOrder::from(&task.spec).to_text();
    let mut patch =
        json!({"metadata": {"resourceVersion": task.resource_version, "annotations": {MoveOrder::KEY: order}}});
    if let Some(receive) = &task.spec.receive {
        patch["spec"] = json!({"capacity": {"storage": receive.capacity_bytes.to_string()}});
    }
    let volumes = client.api::<PersistentVolume>();
    volumes.patch("", &task.name, "", &Patch::Merge(patch)).await.map(drop)
}

/// No kubelet manages data for a volume with such a name. Its `claimRef` has no namespace, so no PVC can bind it.
pub(super) fn helper(task: &Task, node: &Node) -> PersistentVolume {
    let receive = task.spec.receive.clone().unwrap_or_default();
    let capacity = json!({"storage": receive.capacity_bytes.max(1).to_string()});
    let mut helper = PersistentVolume {
        metadata: ObjectMeta {
            name: Some(task.name.clone()),
            labels: Some([(VOLUME_NODE_LABEL.to_owned(), node.name().to_owned())].into()),
            annotations: Some([(PROVISIONED_BY.to_owned(), LOCAL_PROVISIONER.to_owned())].into()),
            ..ObjectMeta::default()
        },
        spec: Some(PersistentVolumeSpec {
            capacity: serde_json::from_value(capacity).ok(),
            access_modes: Some(vec!["ReadWriteOnce".into()]),
            volume_mode: Some(receive.volume_mode.as_str().into()),
            persistent_volume_reclaim_policy: Some("Retain".into()),
            claim_ref: Some(ObjectReference {
                api_version: Some("v1".into()),
                kind: Some("PersistentVolume".into()),
                name: Some(task.spec.volume_name.clone()),
                ..ObjectReference::default()
            }),
            local: Some(LocalVolumeSource {
                path: "/dev/null".into(),
                ..LocalVolumeSource::default()
            }),
            node_affinity: Some(node_affinity(node)),
            ..PersistentVolumeSpec::default()
        }),
        status: None,
    };
    annotate(&mut helper, &MoveOrder::from(&task.spec));
    helper
}
