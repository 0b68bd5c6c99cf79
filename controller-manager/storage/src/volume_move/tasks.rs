//! Reads and writes the tasks of a move.

use std::sync::Arc;

use api::ObjectKey;
use api::core::v1::PersistentVolume;
use api::meta::ObjectMeta;
use client::{Client, DeleteParams, EventType, TypedObject};
use keelson_api::volume_operation::{COMPLETE, NODE_ERROR, PROGRESSING};
use keelson_api::volume_task::{VolumeTaskSpec, VolumeTaskStatus};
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

/// The event for a change of a task's status. It has none of the node's text, because it is in the namespace `default`.
pub(super) fn transition(
    old: &VolumeTaskStatus,
    new: &VolumeTaskStatus,
) -> Option<(EventType, &'static str, &'static str)> {
    let describe = |status: &VolumeTaskStatus| {
        let progressing = status.conditions.get(PROGRESSING)?;
        Some(if status.conditions.is_true(COMPLETE) {
            (EventType::Normal, "Succeeded", "the kubelet has finished")
        } else if progressing.reason == NODE_ERROR {
            (
                EventType::Warning,
                NODE_ERROR,
                "the kubelet fails and retries; see the condition Progressing",
            )
        } else {
            (EventType::Normal, "Running", "the kubelet works on it")
        })
    };
    describe(new).filter(|found| describe(old).as_ref() != Some(found))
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

#[cfg(test)]
mod tests {
    use super::*;

    fn status(error: Option<&str>, is_complete: bool) -> VolumeTaskStatus {
        let mut task = Task {
            is_complete,
            ..Task::default()
        };
        task.report.error = error.map(String::from);
        let mut status = VolumeTaskStatus::default();
        task.write_status(&mut status, jiff::Timestamp::UNIX_EPOCH);
        status
    }

    #[test]
    fn only_a_new_state_is_an_event() {
        for (old, new, expected) in [
            (VolumeTaskStatus::default(), status(None, false), Some("Running")),
            (status(None, false), status(None, false), None),
            (status(None, false), status(Some("a"), false), Some(NODE_ERROR)),
            (status(Some("a"), false), status(Some("b"), false), None),
            (status(Some("a"), false), status(None, true), Some("Succeeded")),
        ] {
            assert_eq!(transition(&old, &new).map(|(_, reason, _)| reason), expected, "{new:?}");
        }
    }
}
