//! Reads this node's VolumeTasks, and reports in their status.

use api::ObjectKey;
use api::core::v1::PersistentVolume;
use client::{Cache, Client, TypedObject};
use jiff::Timestamp;
use keelson_api::volume_task::VolumeTaskSpec;
use local_volumes::legacy::task_of;
use local_volumes::task::Task;

use super::legacy;

type VolumeTask = TypedObject<VolumeTaskSpec>;

/// Where a task is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum TaskKey {
    Object(String),
    Helper(String),
}

impl TaskKey {
    pub(super) fn of(task: &Task) -> Self {
        if task.is_helper {
            Self::Helper(task.name.clone())
        } else {
            Self::Object(task.object_name())
        }
    }
}

/// The two caches lag independently of each other.
#[derive(Clone)]
pub(super) struct NodeTasks {
    pub client: Client,
    pub objects: Cache<VolumeTask>,
    pub volumes: Cache<PersistentVolume>,
}

impl NodeTasks {
    pub(super) fn list(&self) -> Vec<Task> {
        let mut tasks = Vec::from_iter(self.objects.list().iter().filter_map(|object| read(object)));
        tasks.extend(self.volumes.list().iter().filter_map(|volume| task_of(volume)));
        tasks
    }

    pub(super) fn get(&self, key: &TaskKey) -> Option<Task> {
        match key {
            TaskKey::Object(name) => read(&*self.objects.get(&ObjectKey::new("", name.as_str()))?),
            TaskKey::Helper(name) => task_of(&*self.volumes.get(&ObjectKey::new("", name.as_str()))?),
        }
    }

    /// Stores the task's `report` and `is_complete`.
    pub(super) async fn report(&self, task: &Task) -> client::Result<()> {
        if task.is_helper {
            return legacy::report(&self.client, task).await;
        }
        let api = self.client.custom::<VolumeTaskSpec>();
        // The cache may lack the previous report, and the stopped pods would wait for a retry after the conflict.
        let object = api.get("", &task.object_name()).await?;
        if object.spec.r#type != task.spec.r#type {
            return Ok(());
        }
        let mut status = object.status.clone();
        status.observed_generation = object.metadata.generation;
        task.write_status(&mut status, Timestamp::now());
        api.update_status(&object, &status).await.map(drop)
    }
}

/// Leaves a task with unknown fields to a newer release.
fn read(object: &VolumeTask) -> Option<Task> {
    let is_readable = object.fault.is_none();
    is_readable.then(|| Task::new(&object.metadata, &object.spec, &object.status))
}
