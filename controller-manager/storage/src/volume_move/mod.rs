//! Directs the moves of local volumes that VolumeMoves start. See [`local_volumes::moves`].
//!
//! A volume moves with one write to its PersistentVolume. Pods wait until the target has reported on that object, so
//! the move can be undone until then. A kubelet sees only its own volumes, so the other node gets a VolumeTask.

mod eviction;
mod legacy;
pub(crate) mod objects;
mod plan;
pub(crate) mod tasks;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use api::core::v1::{PersistentVolume, Pod};
use api::{Object as _, ObjectKey};
use client::{Cache, Client, DeleteParams, ListParams, TypedObject};
use controller::{Action, Error};
use keelson_api::volume_move::VolumeMoveSpec;
use keelson_api::volume_task::VolumeTaskSpec;
use local_volumes::JsonAnnotation as _;
use local_volumes::moves::MoveRequest;
use parking_lot::Mutex;

use self::plan::{MoveChange, ObservedMove};
use crate::operations;
use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::setup::{Caches, ControllerSetup, NODE};

/// Moves are rare, so their pods, nodes and disruption budgets are polled instead of watched.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

pub fn start(setup: &mut ControllerSetup) {
    operations::start::<VolumeMoveSpec>(setup, "volume_move_objects", "volume-move-controller");
    // The name of a key is the ID of a move.
    let queue = setup.queue::<ObjectKey>("volume_moves");
    let waking = queue.clone();
    setup.informers.persistent_volumes.on_event(move |event| {
        let versions = event.previous().into_iter().chain([event.object()]);
        for id in versions.filter_map(|volume| move_id(volume)) {
            waking.add_urgent(ObjectKey::new("", id));
        }
    });
    let waking = queue.clone();
    let informer = setup.client.custom::<VolumeTaskSpec>().informer(&ListParams::default());
    let events = setup.events("volume-move-controller");
    let informer = informer.on_event(move |event| {
        let task = event.object();
        waking.add_urgent(ObjectKey::new("", &*task.spec.request_id));
        let transition = event
            .previous()
            .and_then(|old| tasks::transition(&old.status, &task.status));
        if let Some((kind, reason, message)) = transition {
            events.event_about(task.reference(), kind, reason, message);
        }
    });
    let client = setup.client.clone();
    let shutdown = setup.shutdown.clone();
    setup.task(move |caches| async move {
        let tasks = informer.start(&shutdown);
        if shutdown.run_until(tasks.synced()).await.is_none() {
            return;
        }
        let controller = Arc::new(MoveController {
            client,
            caches,
            tasks,
            nonce: format!("{:016x}", rand::random::<u64>()),
            refusals: Mutex::default(),
        });
        let reconcile = move |key: ObjectKey| {
            let controller = controller.clone();
            async move { controller.reconcile(&key.name).await }
        };
        controller::run("volume_moves", queue, 2, reconcile, shutdown.token()).await;
    });
}

fn move_id(volume: &PersistentVolume) -> Option<String> {
    let of_request = MoveRequest::from_annotations(volume.annotations()).map(|request| request.id);
    of_request.or_else(|| Some(local_volumes::legacy::task_of(volume)?.spec.request_id))
}

struct MoveController {
    client: Client,
    caches: Caches,
    tasks: Cache<TypedObject<VolumeTaskSpec>>,
    nonce: String,
    /// Why the last eviction of each move was refused.
    refusals: Mutex<HashMap<String, String>>,
}

impl MoveController {
    async fn reconcile(&self, id: &str) -> Result<Action, Error> {
        let refusal = self.refusals.lock().get(id).cloned();
        let volumes = self.caches.persistent_volumes.list();
        let mut requests = volumes
            .iter()
            .filter_map(|volume| MoveRequest::from_annotations(volume.annotations()));
        let pods = match requests.find(|request| request.id == id) {
            Some(request) => self.caches.pods.by_index(NODE, &request.source),
            None => {
                self.refusals.lock().remove(id);
                Vec::new()
            }
        };
        let tasks = tasks::of_move(id, self.tasks.list().iter().map(Arc::as_ref), &volumes);
        let changes = plan::plan(&ObservedMove {
            id,
            nonce: &self.nonce,
            volumes: &volumes,
            tasks: &tasks,
            nodes: &self.caches.nodes.list(),
            classes: &self.caches.storage_classes.list(),
            pods: &pods,
            refusal: refusal.as_deref(),
        });
        for change in changes {
            let applied = self.apply(id, change).await;
            applied.map_err(Error::client(format!("advance the volume move {id}")))?;
        }
        if !tasks.is_empty() || volumes.iter().any(|volume| move_id(volume).as_deref() == Some(id)) {
            return Ok(Action::RequeueAfter(POLL_INTERVAL));
        }
        Ok(Action::Done)
    }

    async fn apply(&self, id: &str, change: MoveChange) -> client::Result<()> {
        match change {
            MoveChange::Update(volume) => self.client.api::<PersistentVolume>().update(&volume).await.map(drop),
            MoveChange::CreateTask(task) => tasks::create(&self.client, &self.caches, &task).await,
            MoveChange::UpdateTask(task) => tasks::update(&self.client, &task).await,
            MoveChange::DeleteTask(task) => tasks::delete(&self.client, &task).await,
            MoveChange::Evict(pod) => self.evict(id, &pod).await,
            MoveChange::DeletePod(pod) => {
                let params = DeleteParams::unchanged(&*pod);
                self.client
                    .api::<Pod>()
                    .delete(pod.namespace(), pod.name(), &params)
                    .await
            }
        }
    }

    /// A refusal is the move's status, and no failure of the controller.
    async fn evict(&self, id: &str, pod: &CachedPod) -> client::Result<()> {
        match eviction::evict(&self.client, pod).await {
            Err(error) if error.is_not_found() || error.is_conflict() => Ok(()),
            Err(client::Error::Api(error)) => {
                let refusal = format!("pod {} cannot be evicted yet: {error}", pod.key());
                self.refusals.lock().insert(id.to_owned(), refusal);
                Ok(())
            }
            evicted => evicted,
        }
    }
}
