//! Plans a VolumeRestore.
//!
//! The status first records what will be done. One write then puts the request on the PersistentVolume, which makes pods
//! wait. Once the cache has that write, the pods that are in the way are deleted.

mod group;
mod objects;
mod prepare;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use api::storage::v1::StorageClass;
use api::{Object as _, ObjectKey};
use client::{Client, TypedObject};
use jiff::Timestamp;
use keelson_api::names::MOVE_ANNOTATION;
use keelson_api::set_aside_volume::SetAsideVolumeSpec;
use keelson_api::volume_backup::StoredBackup;
use keelson_api::volume_operation::{NODE_ERROR, State};
use keelson_api::volume_restore::{RestoreStep, VolumeRestoreSpec, VolumeRestoreStatus};
use local_volumes::JsonAnnotation as _;
use local_volumes::restore::{RestoreRequest, RestoreStatus};
use volume_planning::moves::ClusterObjects;
use volume_planning::restore::{caveats, must_delete};

use super::{Change, Operation, Plan, claim_key, reported_progress};
use crate::volume_backup::source;
use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::indexes::node_of;
use kube_controller_manager_shared::nodes::is_ready;
use kube_controller_manager_shared::pods::is_terminated;
use kube_controller_manager_shared::setup::{Caches, NAMESPACE};

type VolumeRestore = TypedObject<VolumeRestoreSpec>;

struct ObservedRestore<'a> {
    object: &'a VolumeRestore,
    /// All VolumeRestores of the claim, and those of its group.
    related: &'a [Arc<VolumeRestore>],
    /// The backup that the spec names, or why the namespace cannot restore it. `None` once the status has it.
    named_backup: Option<Result<StoredBackup, String>>,
    /// The SetAsideVolume that the spec names, if it exists. Read until the request is written.
    set_aside: Option<TypedObject<SetAsideVolumeSpec>>,
    /// The claims of the namespace, by name.
    claim: &'a dyn Fn(&str) -> Option<Arc<PersistentVolumeClaim>>,
    volume: &'a dyn Fn(&str) -> Option<Arc<PersistentVolume>>,
    node: &'a dyn Fn(&str) -> Option<Arc<Node>>,
    class: &'a dyn Fn(&str) -> Option<Arc<StorageClass>>,
    /// The nodes and volumes, to choose a node.
    cluster: &'a dyn Fn() -> ClusterObjects,
    /// Those of the namespace.
    pods: &'a [Arc<CachedPod>],
    now: Timestamp,
}

impl Operation for VolumeRestoreSpec {
    async fn plan(
        object: &VolumeRestore,
        related: &[Arc<VolumeRestore>],
        caches: &Caches,
        client: &Client,
    ) -> client::Result<Plan<VolumeRestoreStatus>> {
        let namespace = object.key().namespace;
        let backup_name = object.spec.source.volume_backup_name.as_deref();
        let named_backup = match backup_name.filter(|_| object.status.backup.is_none()) {
            Some(name) => Some(source::read(client, &caches.namespaces, &ObjectKey::new(&*namespace, name)).await?),
            None => None,
        };
        let set_aside_name = object.spec.source.set_aside_volume_name.as_deref();
        let set_aside = match set_aside_name.filter(|_| object.status.step != Some(RestoreStep::Downloading)) {
            Some(name) => match client.custom::<SetAsideVolumeSpec>().get(&namespace, name).await {
                Err(error) if error.is_not_found() => None,
                found => Some(found?),
            },
            None => None,
        };
        Ok(plan(&ObservedRestore {
            object,
            related,
            named_backup,
            set_aside,
            claim: &|name| caches.persistent_volume_claims.get(&ObjectKey::new(&*namespace, name)),
            volume: &|name| caches.persistent_volumes.get(&ObjectKey::new("", name)),
            node: &|name| caches.nodes.get(&ObjectKey::new("", name)),
            class: &|name| caches.storage_classes.get(&ObjectKey::new("", name)),
            cluster: &|| ClusterObjects {
                volumes: caches.persistent_volumes.list(),
                nodes: caches.nodes.list(),
                ..ClusterObjects::default()
            },
            pods: &caches.pods.by_index(NAMESPACE, &namespace),
            now: Timestamp::now(),
        }))
    }

    fn volume_names(status: &VolumeRestoreStatus) -> Vec<&str> {
        Vec::from_iter(Some(&*status.volume_name).filter(|name| !name.is_empty()))
    }
}

fn plan(observed: &ObservedRestore<'_>) -> Plan<VolumeRestoreStatus> {
    let status = &observed.object.status;
    let volume = (observed.volume)(&status.volume_name);
    let annotations = volume.as_deref().map(PersistentVolume::annotations);
    let request = annotations.and_then(RestoreRequest::from_annotations);
    let request = request.filter(|request| request.id == status.request_id);
    let report = annotations.and_then(RestoreStatus::from_annotations);
    let report = report.filter(|report| report.id == status.request_id);
    if request.is_none() && report.is_none() && status.step != Some(RestoreStep::Downloading) {
        return prepare::plan(observed);
    }
    let is_pending = request.is_some() && report.as_ref().is_none_or(|report| !report.is_complete);
    if let Some(volume) = volume.as_deref().filter(|_| is_pending && !observed.object.spec.cancel) {
        let unfinished = |changes, state| Plan {
            changes,
            state,
            status: status.clone(),
        };
        if let Some(message) = observed.group_failure() {
            let change = Change::UpdateVolume(Box::new(objects::without_request(volume)));
            // A new volume keeps its request, because it has no data to return to.
            if observed.object.spec.overwrite.is_some() && observed.created_claim().is_none() {
                return unfinished(vec![change], State::Running("Canceling", message, None));
            }
        }
        let is_awaited = |other: &VolumeRestore| !other.status.summary.has_ended() && !observed.has_request(other);
        if status.step != Some(RestoreStep::Downloading) && observed.companions().any(is_awaited) {
            return unfinished(Vec::new(), group::waiting());
        }
    }
    let (changes, state) = match volume {
        Some(volume) => observed.follow(&volume, request.as_ref(), report.unwrap_or_default()),
        None => (Vec::new(), State::Failed("Aborted", "the volume was deleted".into())),
    };
    let status = VolumeRestoreStatus {
        step: Some(RestoreStep::Downloading),
        ..status.clone()
    };
    Plan { changes, state, status }
}

impl ObservedRestore<'_> {
    fn follow(
        &self,
        volume: &PersistentVolume,
        request: Option<&RestoreRequest>,
        report: RestoreStatus,
    ) -> (Vec<Change>, State) {
        let node = &self.object.status.node_name;
        let is_cancelled = self.object.spec.cancel;
        let pending = request.filter(|_| !report.is_complete);
        if pending.is_some() && is_cancelled {
            let change = Change::UpdateVolume(Box::new(objects::without_request(volume)));
            return (vec![change], State::Running("Canceling", "cancelling".into(), None));
        }
        let state = if report.is_complete {
            let backup = self.object.status.backup.iter();
            let restored = self.object.spec.group.as_ref().map_or(1, |group| group.size as usize);
            let mut parts = vec![format!("restored on {node}")];
            parts.extend(backup.flat_map(|backup| caveats(backup, restored)));
            State::Succeeded(parts.join("; "))
        } else if pending.is_none() && is_cancelled {
            let node = node_of(volume).unwrap_or_default();
            let mut message =
                format!("the restore is cancelled, and the volume keeps the data that it now has on {node}");
            if self.object.spec.group.is_some() {
                message.push_str("; other claims of its group may already have their restored data");
            }
            State::Canceled(message)
        } else if pending.is_none() {
            let message = self.group_failure();
            State::Failed(
                "Aborted",
                message.unwrap_or_else(|| "the restore was cancelled, or replaced by another".into()),
            )
        } else if report.error.is_some() {
            let cause = "a cluster administrator can see the cause with `keelson volume list`";
            State::Blocked(
                NODE_ERROR,
                format!("the restore fails, and {node} keeps trying; {cause}"),
            )
        } else if !self.is_ready(node) {
            let message = format!("{node} is no longer Ready; the restore continues when it returns");
            State::Blocked("NodeNotReady", message)
        } else {
            let is_switch = self.object.status.set_aside_volume.is_some();
            let activity = if is_switch { "switching back" } else { "downloading" };
            State::Running(
                "Downloading",
                format!("{activity} on {node}"),
                reported_progress(report.progress),
            )
        };
        let held = pending.filter(|request| request.is_held);
        let mut changes = Vec::from_iter(held.map(|it| Change::UpdateVolume(Box::new(objects::released(volume, it)))));
        changes.extend(self.pod_deletions(volume, pending));
        (changes, state)
    }

    /// Pods on the volume's node are deleted only once, because their replacements wait there. The scheduler can still
    /// bind one to another node before it sees where the volume is now, and that one could never start.
    fn pod_deletions(&self, volume: &PersistentVolume, pending: Option<&RestoreRequest>) -> Vec<Change> {
        let claim = (self.claim)(&self.object.spec.claim_name);
        let is_bound = claim.is_some_and(|claim| crate::persistent_volume::copy::is_bound_to(volume, &claim));
        let is_moving = volume.annotations().contains_key(MOVE_ANNOTATION);
        let Some(node) = node_of(volume).filter(|_| is_bound && !is_moving) else {
            return Vec::new();
        };
        let new_request = pending.filter(|_| self.object.status.step != Some(RestoreStep::Downloading));
        let claim = claim_key(self.object);
        let is_user = |pod: &&Arc<CachedPod>| pod.claims.iter().any(|used| used.name == claim.name);
        let mut changes = Vec::new();
        for pod in self.pods.iter().filter(is_user) {
            let is_misplaced = !pod.node.is_empty() && pod.node != node;
            let is_in_the_way = new_request.is_some_and(|it| must_delete(&pod.to_pod(), node, it.existing_data));
            // No kubelet will confirm the end of a pod on a lost node.
            let is_forced = is_misplaced && !self.is_ready(&pod.node);
            let is_done = is_terminated(pod)
                || (pod.is_deleting() && (!is_forced || pod.metadata.deletion_grace_period_seconds == Some(0)));
            if (is_misplaced || is_in_the_way) && !is_done {
                let pod = pod.clone();
                changes.push(Change::DeletePod { pod, is_forced });
            }
        }
        changes
    }

    fn is_ready(&self, node: &str) -> bool {
        (self.node)(node).is_some_and(|node| is_ready(&node))
    }
}
