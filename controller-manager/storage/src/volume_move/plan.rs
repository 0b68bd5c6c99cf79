//! Decides the next writes of one move.
//!
//! A volume's data is on the node that its PersistentVolume names. Each write is conditional on the object that was
//! read, so a switch, a cancellation and the target's report that it has installed the copy exclude each other.

use std::sync::Arc;

use api::Object as _;
use api::core::v1::{Node, PersistentVolume};
use api::storage::v1::StorageClass;
use keelson_api::names::MOVE_ANNOTATION;
use keelson_api::volume_task::{VolumeTaskSpec, VolumeTaskType};
use local_volumes::JsonAnnotation as _;
use local_volumes::moves::{MovePhase, MoveRequest, MoveState, MoveStatus, printable};
use local_volumes::restore::RestoreRequest;
use local_volumes::task::Task;

use super::legacy;
use super::objects::{self, annotate, remove_annotation, task_name};
use crate::persistent_volume::{copy, local_provisioner};
use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::indexes::node_of;
use kube_controller_manager_shared::nodes::is_ready;
use kube_controller_manager_shared::pods;

pub(super) struct ObservedMove<'a> {
    pub id: &'a str,
    /// Identifies this run of the controller.
    pub nonce: &'a str,
    /// All of the cluster's.
    pub volumes: &'a [Arc<PersistentVolume>],
    /// Those of this move.
    pub tasks: &'a [Task],
    pub nodes: &'a [Arc<Node>],
    pub classes: &'a [Arc<StorageClass>],
    /// The pods on the source.
    pub pods: &'a [Arc<CachedPod>],
    /// Why the last eviction was refused.
    pub refusal: Option<&'a str>,
}

/// Applied in order, until one fails.
#[derive(Debug, PartialEq)]
pub(super) enum MoveChange {
    Update(Box<PersistentVolume>),
    CreateTask(Task),
    /// Writes the spec.
    UpdateTask(Task),
    DeleteTask(Task),
    Evict(Arc<CachedPod>),
    DeletePod(Arc<CachedPod>),
}

/// A volume that has the move's request.
struct Member<'a> {
    volume: &'a PersistentVolume,
    request: MoveRequest,
}

impl Member<'_> {
    fn is_first(&self) -> bool {
        self.request
            .volumes
            .first()
            .is_some_and(|name| name == self.volume.name())
    }

    fn is_switched(&self) -> bool {
        self.request.phase == MovePhase::Switched
    }

    fn is_installed(&self) -> bool {
        self.request.is_installed(self.volume.annotations())
    }
}

pub(super) fn plan(observed: &ObservedMove<'_>) -> Vec<MoveChange> {
    let members = observed.members();
    let mut changes = observed.advance(&members);
    changes.extend(observed.tasks.iter().flat_map(|task| observed.retire(task, &members)));
    changes
}

impl ObservedMove<'_> {
    /// The first volume comes first.
    fn members(&self) -> Vec<Member<'_>> {
        let mut members = Vec::from_iter(self.volumes.iter().filter_map(|volume| {
            let request = MoveRequest::from_annotations(volume.annotations())?;
            (request.id == self.id).then_some(Member { volume, request })
        }));
        members.sort_by_key(|member| (!member.is_first(), member.volume.name()));
        members
    }

    fn volume(&self, name: &str) -> Option<&PersistentVolume> {
        self.volumes
            .iter()
            .find(|volume| volume.name() == name)
            .map(Arc::as_ref)
    }

    fn node(&self, name: &str) -> Option<&Node> {
        self.nodes.iter().find(|node| node.name() == name).map(Arc::as_ref)
    }

    /// The data that a move has left on its source may then be the only copy, or newer than any backup.
    fn may_be_lost(&self, volume: &str) -> bool {
        self.volume(volume).is_some_and(|volume| {
            node_of(volume).is_some_and(|node| self.node(node).is_none())
                || RestoreRequest::pending(volume.annotations()).is_some()
        })
    }

    fn advance(&self, members: &[Member<'_>]) -> Vec<MoveChange> {
        let Some(first) = members.first() else {
            return Vec::new();
        };
        let request = &first.request;
        let Some(target) = self.node(&request.target) else {
            return self.end(members, &format!("node {} no longer exists", request.target));
        };
        if members.iter().any(Member::is_installed) {
            return self.complete(members, target);
        }
        if !first.is_first() {
            return self.end(members, "another volume of the move was deleted");
        }
        if let Some(reason) = &request.cancel {
            return self.end(members, reason);
        }
        if let Some(reason) = self.reason_to_cancel(request, target) {
            let mut volume = first.volume.clone();
            let cancelled = MoveRequest {
                cancel: Some(reason),
                ..request.clone()
            };
            annotate(&mut volume, &cancelled);
            return vec![MoveChange::Update(Box::new(volume))];
        }
        if first.is_switched() {
            return self.complete(members, target);
        }
        if members.len() < request.volumes.len() {
            return self.add_members(request);
        }
        self.copy(members, target)
    }

    fn reason_to_cancel(&self, request: &MoveRequest, target: &Node) -> Option<String> {
        if request.phase != MovePhase::Copying && !is_ready(target) {
            return Some(format!("node {} failed while the pods were stopped", target.name()));
        }
        if request.phase == MovePhase::Switched {
            return None;
        }
        if self.node(&request.source).is_none() {
            return Some(format!("node {} no longer exists", request.source));
        }
        request.volumes.iter().find_map(|name| {
            let obstacle = self
                .volume(name)
                .map_or(Some("was deleted"), |it| obstacle(it, request))?;
            Some(format!("PersistentVolume {name} {obstacle}"))
        })
    }

    fn add_members(&self, request: &MoveRequest) -> Vec<MoveChange> {
        let volumes = request.volumes.iter().filter_map(|name| self.volume(name));
        let missing = volumes.filter(|volume| !volume.annotations().contains_key(MOVE_ANNOTATION));
        let add = |volume: &PersistentVolume| {
            let mut volume = volume.clone();
            annotate(&mut volume, request);
            MoveChange::Update(Box::new(volume))
        };
        missing.map(add).collect()
    }

    /// The steps before the switch.
    fn copy(&self, members: &[Member<'_>], target: &Node) -> Vec<MoveChange> {
        let request = &members[0].request;
        let orders = Vec::from_iter(
            members
                .iter()
                .filter_map(|member| self.order_to_receive(member, target)),
        );
        if !orders.is_empty() {
            return orders;
        }
        let statuses = Vec::from_iter(members.iter().map(|member| self.status_of_target(member)));
        let is_verified =
            |status: &MoveStatus| status.state == MoveState::Verified && status.nonce.as_deref() == Some(self.nonce);
        let is_stopping = members.iter().all(|member| member.request.phase == MovePhase::Stopping);
        let mut without_task = members.iter().filter(|member| self.task(member, "in").is_none());
        let path_error = without_task.find_map(|member| self.directory_on(target, member).err());
        let delay = path_error.or_else(|| self.reason_to_wait(request, target));
        if is_stopping && delay.is_none() && statuses.iter().all(is_verified) {
            return self.switch(members, target);
        }
        let is_caught_up = |status: &MoveStatus| {
            matches!(status.state, MoveState::CaughtUp | MoveState::Verified) && status.error.is_none()
        };
        let may_stop = delay.is_none() && statuses.iter().all(is_caught_up);
        let phase = if may_stop { MovePhase::Stopping } else { request.phase };
        let pods = self.pods_on_source(members);
        let refusal = self.refusal.filter(|_| pods.iter().any(|pod| !pod.is_deleting()));
        let mut changes = Vec::new();
        for (member, status) in members.iter().zip(statuses) {
            let error = status.error.as_deref().or(delay.as_deref()).or(refusal);
            let status = MoveStatus {
                id: self.id.to_owned(),
                state: status.state,
                progress: status.progress,
                error: error.map(printable),
                ..MoveStatus::default()
            };
            let mut volume = member.volume.clone();
            annotate(&mut volume, &status);
            annotate(
                &mut volume,
                &MoveRequest {
                    phase,
                    ..request.clone()
                },
            );
            if volume != *member.volume {
                changes.push(MoveChange::Update(Box::new(volume)));
            }
        }
        // Only once every volume holds new pods, or a replacement could start on the source.
        if is_stopping && may_stop {
            changes.extend(pods.into_iter().filter(|pod| !pod.is_deleting()).map(MoveChange::Evict));
        }
        changes
    }

    fn reason_to_wait(&self, request: &MoveRequest, target: &Node) -> Option<String> {
        let source = self.node(&request.source)?;
        if request.phase == MovePhase::Copying {
            if let Some(node) = [source, target].into_iter().find(|node| !is_ready(node)) {
                return Some(format!(
                    "node {} is not ready: repair it, or cancel the move",
                    node.name()
                ));
            }
            if target
                .spec
                .as_ref()
                .is_some_and(|spec| spec.unschedulable == Some(true))
            {
                return Some(format!(
                    "node {} is cordoned: uncordon it, or cancel the move",
                    target.name()
                ));
            }
        }
        // A copy that fails is retried forever.
        let is_running = |copy: &PersistentVolume| {
            copy::is_pending(copy) && !copy::is_discarded(copy) && !copy.annotations().contains_key(copy::ERROR)
        };
        let is_of_member = |copy: &PersistentVolume| request.volumes.contains(&copy.annotations()[copy::SOURCE]);
        let copy = self
            .volumes
            .iter()
            .find(|copy| is_running(copy) && is_of_member(copy))?;
        Some(format!("waiting for the snapshot or clone {}", copy.name()))
    }

    /// The kubelet prefers a helper too.
    fn task(&self, member: &Member<'_>, direction: &str) -> Option<&Task> {
        let name = task_name(&member.request, member.volume.name(), direction);
        let named = self.tasks.iter().filter(|task| task.name == name);
        named.max_by_key(|task| task.is_helper)
    }

    fn status_of_target(&self, member: &Member<'_>) -> MoveStatus {
        let task = self.task(member, "in");
        task.map(|task| task.report.clone()).unwrap_or_default()
    }

    fn directory_on<'a>(&'a self, target: &'a Node, member: &Member<'_>) -> Result<&'a str, String> {
        let class_name = placement_rules::volume::class_of_volume(member.volume);
        let class = self.classes.iter().find(|class| class.name() == class_name);
        local_provisioner::volumes_directory(class.map(Arc::as_ref), target)
    }

    /// Creates or updates the task on the target. Its path never changes.
    fn order_to_receive(&self, member: &Member<'_>, target: &Node) -> Option<MoveChange> {
        let receive = objects::receive(member.volume, self.node(&member.request.source)?, self.nonce)?;
        if let Some(task) = self.task(member, "in") {
            let mut updated = task.clone();
            updated.spec.r#type = VolumeTaskType::Receive;
            updated.spec.receive = Some(receive);
            return (updated != *task).then_some(MoveChange::UpdateTask(updated));
        }
        let volume = member.volume.name();
        let directory = self.directory_on(target, member).ok()?;
        let spec = VolumeTaskSpec {
            node_name: target.name().to_owned(),
            volume_name: volume.to_owned(),
            request_id: self.id.to_owned(),
            path: format!("{directory}/{volume}"),
            r#type: VolumeTaskType::Receive,
            receive: Some(receive),
        };
        let name = task_name(&member.request, volume, "in");
        Some(MoveChange::CreateTask(objects::new_task(name, target, spec)))
    }

    fn switch(&self, members: &[Member<'_>], target: &Node) -> Vec<MoveChange> {
        let switch = |member: &Member<'_>| {
            let task = self.task(member, "in")?;
            let mut volume = objects::switched(member.volume, &member.request, target, &task.spec.path);
            // The source could write this annotation until now.
            let status = MoveStatus {
                id: self.id.to_owned(),
                state: MoveState::Verified,
                ..MoveStatus::default()
            };
            annotate(&mut volume, &status);
            Some(MoveChange::Update(Box::new(volume)))
        };
        let remaining = members.iter().filter(|member| !member.is_switched());
        remaining.filter_map(switch).collect()
    }

    /// The steps after the first volume's switch.
    fn complete(&self, members: &[Member<'_>], target: &Node) -> Vec<MoveChange> {
        let mut changes = self.switch(members, target);
        // Another scheduler may have bound a pod to the source, where it can never become ready.
        for pod in self
            .pods_on_source(members)
            .into_iter()
            .filter(|pod| !pod.is_deleting())
        {
            changes.push(if pods::is_ready(&pod) {
                MoveChange::Evict(pod)
            } else {
                MoveChange::DeletePod(pod)
            });
        }
        if changes.is_empty() && members.iter().all(Member::is_installed) {
            return self.end(members, "");
        }
        changes
    }

    /// Leaves the installed volumes on the target, and the others on the source. The first volume's request goes last.
    fn end(&self, members: &[Member<'_>], reason: &str) -> Vec<MoveChange> {
        let mut changes = Vec::new();
        for member in members.iter().rev() {
            let mut volume = member.volume.clone();
            remove_annotation(&mut volume, MOVE_ANNOTATION);
            if member.is_installed() {
                changes.extend(self.order_to_remove_source(member));
            } else {
                if let Some(origin) = &member.request.origin {
                    objects::relocate(&mut volume, &member.request.source, origin);
                }
                let status = MoveStatus {
                    id: self.id.to_owned(),
                    state: MoveState::Cancelled,
                    error: Some(reason.to_owned()),
                    ..MoveStatus::default()
                };
                annotate(&mut volume, &status);
            }
            changes.push(MoveChange::Update(Box::new(volume)));
        }
        changes
    }

    fn order_to_remove_source(&self, member: &Member<'_>) -> Option<MoveChange> {
        if self.task(member, "out").is_some() || self.may_be_lost(member.volume.name()) {
            return None;
        }
        let source = self.node(&member.request.source)?;
        let spec = VolumeTaskSpec {
            node_name: source.name().to_owned(),
            volume_name: member.volume.name().to_owned(),
            request_id: self.id.to_owned(),
            path: member.request.origin.as_ref()?.path.clone(),
            r#type: VolumeTaskType::RemoveSource,
            receive: None,
        };
        let name = task_name(&member.request, member.volume.name(), "out");
        Some(MoveChange::CreateTask(objects::new_task(name, source, spec)))
    }

    /// A task outlives its move until its kubelet has removed its data.
    fn retire(&self, task: &Task, members: &[Member<'_>]) -> Vec<MoveChange> {
        if task.is_complete && task.is_helper {
            return Vec::new();
        }
        let Some(node) = self.node(&task.spec.node_name).filter(|_| !task.is_complete) else {
            return vec![MoveChange::DeleteTask(task.clone())];
        };
        if task.spec.r#type == VolumeTaskType::RemoveSource && self.may_be_lost(&task.spec.volume_name) {
            return vec![MoveChange::DeleteTask(task.clone())];
        }
        let is_needed = members
            .iter()
            .any(|member| member.volume.name() == task.spec.volume_name);
        if is_needed || task.spec.r#type != VolumeTaskType::Receive {
            return legacy::replace_with_helper(task, self.tasks, node);
        }
        let mut task = task.clone();
        task.spec.r#type = VolumeTaskType::Discard;
        task.spec.receive = None;
        vec![MoveChange::UpdateTask(task)]
    }

    fn pods_on_source(&self, members: &[Member<'_>]) -> Vec<Arc<CachedPod>> {
        let claims = Vec::from_iter(members.iter().filter_map(|member| copy::claim_ref(member.volume)));
        let is_user = |pod: &CachedPod| {
            let mut in_namespace = claims.iter().filter(|claim| claim.namespace == pod.metadata.namespace);
            in_namespace.any(|claim| pod.claims.iter().any(|used| claim.name.as_ref() == Some(&used.name)))
        };
        let users = self.pods.iter().filter(|pod| !pods::is_terminated(pod) && is_user(pod));
        users.cloned().collect()
    }
}

/// Why a volume cannot take part in the move.
fn obstacle(volume: &PersistentVolume, request: &MoveRequest) -> Option<&'static str> {
    let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
    let own_request = MoveRequest::from_annotations(volume.annotations());
    if volume.is_deleting() || phase != Some("Bound") {
        Some("no longer has a PersistentVolumeClaim")
    } else if node_of(volume) != Some(&request.source) {
        Some("is on another node")
    } else if RestoreRequest::pending(volume.annotations()).is_some() {
        Some("is being restored")
    } else if volume.annotations().contains_key(MOVE_ANNOTATION) && own_request.is_none_or(|own| own.id != request.id) {
        Some("is part of another move")
    } else {
        None
    }
}
