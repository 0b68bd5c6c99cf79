//! Reads and writes the tasks of a move.

use std::sync::Arc;

use api::ObjectKey;
use api::core::v1::PersistentVolume;
use api::meta::ObjectMeta;
use client::{Client, DeleteParams, TypedObject};
use keelson_api::volume_task::VolumeTaskSpec;
use local_volumes::task::Task;
use serde_json::json;

use super::legacy;
use kube_controller_manager_shared::setup::Caches;

/// Leaves the tasks with unknown fields to a newer release.
pub(crate) fn of_move<'a>(
    id: &str,
    objects: impl IntoIterator<Item = &'a TypedObject<VolumeTaskSpec>>,
    volumes: &[Arc<PersistentVolume>],
) -> Vec<Task> {
    let readable = objects.into_iter().filter(|object| object.fault.is_none());
    let tasks = readable.map(|object| Task::new(&object.metadata, &object.spec, &object.status));
    let helpers = volumes
        .iter()
        .filter_map(|volume| local_volumes::legacy::task_of(volume));
    tasks.chain(helpers).filter(|task| task.spec.request_id == id).collect()
}

pub(super) async fn create(client: &Client, caches: &Caches, task: &Task) -> client::Result<()> {
    let created = if task.is_helper {
        // A node that was just deleted needs no task.
        let Some(node) = caches.nodes.get(&ObjectKey::new("", &*task.spec.node_name)) else {
            return Ok(());
        };
        legacy::create(client, task, &node).await
    } else {
        let metadata = ObjectMeta {
            name: Some(task.object_name()),
            ..ObjectMeta::default()
        };
        client.custom().create(&metadata, &task.spec).await.map(drop)
    };
    match created {
        Err(error) if error.is_already_exists() => Ok(()),
        created => created,
    }
}

/// Fails if the task has changed since it was read.
pub(super) async fn update(client: &Client, task: &Task) -> client::Result<()> {
    if task.is_helper {
        return legacy::update(client, task).await;
    }
    let patch = json!({
        "metadata": {"resourceVersion": task.resource_version},
        "spec": {"type": task.spec.r#type, "receive": task.spec.receive},
    });
    let api = client.custom::<VolumeTaskSpec>();
    api.patch("", &task.object_name(), &patch).await.map(drop)
}

/// Fails if the task has changed since it was read.
pub(super) async fn delete(client: &Client, task: &Task) -> client::Result<()> {
    let unchanged = DeleteParams {
        resource_version: task.resource_version.clone(),
        ..DeleteParams::default()
    };
    let deleted = if task.is_helper {
        let api = client.api::<PersistentVolume>();
        api.delete("", &task.name, &unchanged).await
    } else {
        let api = client.custom::<VolumeTaskSpec>();
        api.delete("", &task.object_name(), &unchanged).await
    };
    match deleted {
        Err(error) if error.is_not_found() => Ok(()),
        deleted => deleted,
    }
}
