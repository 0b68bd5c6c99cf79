//! Plans a VolumeMove: starts the move that [`crate::volume_move`] directs, and follows it.

use std::sync::Arc;

use api::Object as _;
use api::core::v1::PersistentVolume;
use client::{Client, ListParams, TypedObject};
use jiff::{SignedDuration, Timestamp};
use keelson_api::volume_move::{MoveStep, MovedVolume, TOO_LATE_TO_CANCEL, VolumeMoveSpec, VolumeMoveStatus};
use keelson_api::volume_operation::State;
use keelson_api::volume_task::{VolumeTaskSpec, VolumeTaskType};
use local_volumes::moves::{MovePhase, MoveRequest, MoveState, MoveStatus, printable};
use local_volumes::task::Task;
use local_volumes::{JsonAnnotation as _, Progress};
use volume_planning::moves::{ClusterObjects, MoveOptions};

use super::{Change, Operation, Plan, claim_key, creation_time, reported_progress, request_id};
use crate::persistent_volume::copy;
use crate::volume_move::objects::annotate;
use crate::volume_move::tasks;
use kube_controller_manager_shared::indexes::node_of;
use kube_controller_manager_shared::pods::is_terminated;
use kube_controller_manager_shared::setup::{Caches, NAMESPACE, NODE};

/// An object that has waited longer, as under an older controller manager or in a backup, is no longer expected to run.
const START_DEADLINE: SignedDuration = SignedDuration::from_mins(10);

type VolumeMove = TypedObject<VolumeMoveSpec>;

impl Operation for VolumeMoveSpec {
    async fn plan(
        object: &VolumeMove,
        _: &[Arc<VolumeMove>],
        caches: &Caches,
        client: &Client,
    ) -> client::Result<Plan<VolumeMoveStatus>> {
        let mut objects = ClusterObjects {
            volumes: caches.persistent_volumes.list(),
            nodes: caches.nodes.list(),
            ..ClusterObjects::default()
        };
        if !has_started(&object.status, &objects) {
            let namespace = object.key().namespace;
            let mut pods = caches.pods.by_index(NODE, &object.spec.node_name);
            pods.retain(|pod| pod.namespace() != namespace);
            pods.extend(caches.pods.by_index(NAMESPACE, &namespace));
            pods.retain(|pod| !is_terminated(pod));
            objects.pods = pods.iter().map(|pod| pod.to_pod()).collect();
            objects.budgets = caches.budgets.by_index(NAMESPACE, &namespace);
        }
        let tasks = remaining_tasks(&object.status, &objects, client).await?;
        Ok(plan(object, &objects, &tasks, Timestamp::now()))
    }

    fn volume_names(status: &VolumeMoveStatus) -> Vec<&str> {
        status.volumes.iter().map(|volume| &*volume.volume_name).collect()
    }
}

/// The tasks of a move whose request is gone. A cache could still lack the one that removes the source.
async fn remaining_tasks(
    status: &VolumeMoveStatus,
    objects: &ClusterObjects,
    client: &Client,
) -> client::Result<Vec<Task>> {
    let id = &status.request_id;
    let is_running = volumes_of(status, objects)
        .iter()
        .any(|volume| request_on(volume, id).is_some());
    if is_running || !has_started(status, objects) {
        return Ok(Vec::new());
    }
    let of_move = ListParams::default().fields(&format!("spec.requestID={id}"));
    let listed = client.custom::<VolumeTaskSpec>().list(&of_move).await?;
    Ok(tasks::of_move(id, &listed, &objects.volumes))
}

fn plan(object: &VolumeMove, objects: &ClusterObjects, tasks: &[Task], now: Timestamp) -> Plan<VolumeMoveStatus> {
    let mut status = object.status.clone();
    let mut changes = Vec::new();
    let state = if has_started(&status, objects) {
        follow(&object.spec, objects, tasks, &mut status, &mut changes)
    } else {
        prepare(object, objects, now, &mut status, &mut changes)
    };
    Plan { changes, state, status }
}

/// Those that still exist.
fn volumes_of<'a>(status: &VolumeMoveStatus, objects: &'a ClusterObjects) -> Vec<&'a PersistentVolume> {
    let volumes = status.volumes.iter();
    volumes.filter_map(|it| objects.volume(&it.volume_name)).collect()
}

fn request_on(volume: &PersistentVolume, id: &str) -> Option<MoveRequest> {
    MoveRequest::from_annotations(volume.annotations()).filter(|request| request.id == id)
}

/// It stays on the volume after the move.
fn report_on(volume: &PersistentVolume, id: &str) -> Option<MoveStatus> {
    MoveStatus::from_annotations(volume.annotations()).filter(|report| report.id == id)
}

fn has_started(status: &VolumeMoveStatus, objects: &ClusterObjects) -> bool {
    let id = &status.request_id;
    let has_trace = |volume| request_on(volume, id).is_some() || report_on(volume, id).is_some();
    status.step > Some(MoveStep::Preparing) || volumes_of(status, objects).into_iter().any(has_trace)
}

/// The request is written only once the status names its volumes, so that it can be found again.
fn prepare(
    object: &VolumeMove,
    objects: &ClusterObjects,
    now: Timestamp,
    status: &mut VolumeMoveStatus,
    changes: &mut Vec<Change>,
) -> State {
    let claim = claim_key(object);
    let running = objects
        .volume_of(&claim)
        .and_then(|volume| objects.running_move(volume.name()));
    if running.is_none_or(|running| running.request.target != object.spec.node_name) {
        if object.spec.cancel {
            return State::Canceled("cancelled before it started".into());
        }
        if now.duration_since(creation_time(object)) > START_DEADLINE {
            return State::Failed("Expired", "the move did not start within 10 minutes".into());
        }
    }
    let Some(volume) = objects.volume_of(&claim) else {
        let message = format!("PersistentVolumeClaim {claim} does not exist or has no volume");
        return State::Failed("NoLocalVolume", message);
    };
    let options = MoveOptions {
        target: &object.spec.node_name,
        evicts_bare_pods: object.spec.evict_unmanaged_pods,
    };
    let planned = match volume_planning::moves::plan(objects, &[volume.name()], options) {
        Ok(mut planned) => planned.pop(),
        Err(error) => return State::Failed("Refused", format!("{error:#}")),
    };
    let Some(planned) = planned else {
        return State::Succeeded(format!("already on {}", options.target));
    };
    let is_running = planned.is_running();
    let mut request = planned.request;
    if !is_running {
        request.id = request_id(object);
    }
    let describe = |name: &String| MovedVolume {
        volume_name: name.clone(),
        claim_name: (objects.volume(name).and_then(copy::claim_ref))
            .and_then(|claim| claim.name.clone())
            .unwrap_or_default(),
        set_aside_path: String::new(),
    };
    status.step = Some(MoveStep::Preparing);
    status.request_id.clone_from(&request.id);
    status.source_node_name.clone_from(&request.source);
    status.volumes = request.volumes.iter().map(describe).collect();
    if !is_running && *status == object.status {
        let mut volume = volume.clone();
        annotate(&mut volume, &request);
        changes.push(Change::UpdateVolume(Box::new(volume)));
    }
    State::Running("Preparing", "preparing".into(), None)
}

fn follow(
    spec: &VolumeMoveSpec,
    objects: &ClusterObjects,
    tasks: &[Task],
    status: &mut VolumeMoveStatus,
    changes: &mut Vec<Change>,
) -> State {
    let id = status.request_id.clone();
    for moved in &mut status.volumes {
        let report = objects.volume(&moved.volume_name).and_then(|it| report_on(it, &id));
        if let Some(path) = report.and_then(|report| report.set_aside) {
            moved.set_aside_path = printable(&path);
        }
    }
    let volumes = volumes_of(status, objects);
    let Some((first, request)) = volumes.iter().find_map(|it| Some((*it, request_on(it, &id)?))) else {
        return finish(spec, objects, tasks, status);
    };
    let (step, reason, message) = match request.phase {
        MovePhase::Copying => (MoveStep::Copying, "Copying", "copying"),
        MovePhase::Stopping => (
            MoveStep::StoppingPods,
            "StoppingPods",
            "stopping the pods and copying the rest",
        ),
        MovePhase::Switched => (MoveStep::Switching, "Switching", "verified; switching"),
    };
    status.step = Some(step);
    if spec.cancel && volumes.iter().any(|it| request.is_installed(it.annotations())) {
        let message = format!(
            "too late to cancel: {0} has the data; move it back afterwards, or if {0} is lost, delete its Node",
            request.target
        );
        return State::Running(TOO_LATE_TO_CANCEL, message, None);
    }
    if spec.cancel && request.cancel.is_none() {
        let cancelled = MoveRequest {
            cancel: Some("an administrator asked for it".into()),
            ..request
        };
        let mut volume = first.clone();
        annotate(&mut volume, &cancelled);
        changes.push(Change::UpdateVolume(Box::new(volume)));
    }
    let reports = Vec::from_iter(volumes.iter().filter_map(|volume| report_on(volume, &id)));
    match reports.iter().find_map(|report| report.error.as_deref()) {
        Some(error) => State::Blocked("Waiting", printable(error)),
        None => State::Running(reason, message.into(), reported_progress(total_progress(&reports))),
    }
}

fn total_progress(reports: &[MoveStatus]) -> Option<Progress> {
    let is_copying = reports.iter().any(|report| report.state == MoveState::Copying);
    let parts = reports.iter().filter_map(|report| report.progress);
    let total = parts.reduce(|sum, part| Progress {
        done_bytes: sum.done_bytes.saturating_add(part.done_bytes),
        total_bytes: sum.total_bytes.saturating_add(part.total_bytes),
    });
    total.filter(|_| is_copying)
}

/// The steps after the request is gone.
fn finish(spec: &VolumeMoveSpec, objects: &ClusterObjects, tasks: &[Task], status: &mut VolumeMoveStatus) -> State {
    let source = &status.source_node_name;
    let target = &spec.node_name;
    let stranded = claims_on(target, objects, status);
    if objects.node(target).is_none() && !stranded.is_empty() {
        let message = format!(
            "node {target} was removed with the volume of {}; its earlier data may still be in the volume directory of {source}, and be the only copy: look there before you remove {source} or delete the claim",
            stranded.join(", ")
        );
        return State::Failed("TargetRemoved", message);
    }
    if status.step != Some(MoveStep::RemovingSource)
        && let Some(cause) = cause_of_cancellation(target, objects, status)
    {
        let message = format!("the move was cancelled, and the data stays on {source}: {cause}");
        if spec.cancel {
            return State::Canceled(message);
        }
        return State::Failed("Aborted", message);
    }
    status.step = Some(MoveStep::RemovingSource);
    let removes_source = |task: &&Task| task.spec.r#type == VolumeTaskType::RemoveSource && !task.is_complete;
    let Some(task) = tasks.iter().find(removes_source) else {
        let note = match status.volumes.iter().all(|moved| moved.set_aside_path.is_empty()) {
            true => "",
            false => ", which had other data of the volume and keeps it in status.volumes[].setAsidePath",
        };
        return State::Succeeded(format!("moved to {target}{note}"));
    };
    match &task.report.error {
        Some(error) => State::Blocked("Waiting", printable(error)),
        None => {
            let message = format!("switched to {target}; deleting the data on {source}");
            State::Running("RemovingSource", message, None)
        }
    }
}

fn claims_on<'a>(node: &str, objects: &ClusterObjects, status: &'a VolumeMoveStatus) -> Vec<&'a str> {
    let is_there = |moved: &&MovedVolume| objects.volume(&moved.volume_name).and_then(node_of) == Some(node);
    let volumes = status.volumes.iter().filter(is_there);
    volumes.map(|moved| &*moved.claim_name).collect()
}

/// `None` if all volumes are on the target.
fn cause_of_cancellation(target: &str, objects: &ClusterObjects, status: &VolumeMoveStatus) -> Option<String> {
    let volumes = volumes_of(status, objects);
    if volumes.is_empty() {
        return Some("the volume was deleted".into());
    }
    let remaining = volumes.into_iter().find(|volume| node_of(volume) != Some(target))?;
    let cause = report_on(remaining, &status.request_id).and_then(|report| report.error);
    Some(printable(cause.as_deref().unwrap_or("its annotation was removed")))
}

#[cfg(test)]
mod tests {
    use keelson_api::names::VOLUME_NODE_LABEL;
    use serde_json::{Value, json};

    use super::super::testing::{ID, annotated, merged, node, object, volume};
    use super::*;

    fn move_to_n2(step: Option<&str>, cancel: bool) -> VolumeMove {
        let volumes = json!([{"volumeName": "pvc-1", "claimName": "data"}]);
        let status =
            step.map(|step| json!({"step": step, "requestID": ID, "sourceNodeName": "n1", "volumes": volumes}));
        object(&json!({"spec": {"nodeName": "n2", "cancel": cancel}, "status": status}))
    }

    fn cluster(volumes: &[Value]) -> ClusterObjects {
        ClusterObjects {
            volumes: volumes.iter().map(|patch| Arc::new(volume(patch))).collect(),
            nodes: ["n1", "n2"].map(|name| Arc::new(node(name, &json!({})))).into(),
            ..ClusterObjects::default()
        }
    }

    fn request(id: &str, phase: &str) -> Value {
        json!({"id": id, "source": "n1", "target": "n2", "volumes": ["pvc-1"], "phase": phase})
    }

    fn plan(object: &VolumeMove, objects: &ClusterObjects) -> Plan<VolumeMoveStatus> {
        super::plan(object, objects, &[], creation_time(object))
    }

    #[test]
    fn old_or_canceled_object_only_joins_a_running_move() {
        let running = annotated(&json!({"move": request("earlier", "Copying")}));
        for (cancel, minutes, volume, reason) in [
            (false, 10, json!({}), "Preparing"),
            (false, 11, json!({}), "Expired"),
            (true, 0, json!({}), "Canceled"),
            (true, 11, running, "Preparing"),
        ] {
            let object = move_to_n2(None, cancel);
            let now = creation_time(&object) + SignedDuration::from_mins(minutes);
            assert_eq!(
                super::plan(&object, &cluster(&[volume]), &[], now).state.reason(),
                reason
            );
        }
    }

    #[test]
    fn request_is_written_once_after_the_status_names_it() {
        let running = |id| annotated(&json!({"move": request(id, "Copying")}));
        let ended = annotated(&json!({"move-status": {"id": ID, "state": "Cancelled"}}));
        let preparing = Some("Preparing");
        for (step, volume, reason, id, writes) in [
            (None, json!({}), "Preparing", ID, 0),
            (preparing, json!({}), "Preparing", ID, 1),
            (preparing, running(ID), "Copying", ID, 0),
            (preparing, ended, "Aborted", ID, 0),
            (Some("Copying"), json!({}), "Aborted", ID, 0),
            (None, running("earlier"), "Preparing", "earlier", 0),
            (
                None,
                json!({"spec": {"claimRef": {"namespace": "other"}}}),
                "NoLocalVolume",
                "",
                0,
            ),
        ] {
            let plan = plan(&move_to_n2(step, false), &cluster(std::slice::from_ref(&volume)));
            let found = (plan.state.reason(), &*plan.status.request_id, plan.changes.len());
            assert_eq!(found, (reason, id, writes), "{step:?} {volume}");
        }
    }

    #[test]
    fn move_can_be_cancelled_until_a_volume_is_installed() {
        let at =
            |phase, state| annotated(&json!({"move": request(ID, phase), "move-status": {"id": ID, "state": state}}));
        for (step, volume, reason, writes) in [
            ("Preparing", json!({}), "Canceled", 0),
            ("Preparing", at("Copying", "Copying"), "Copying", 1),
            ("Switching", at("Switched", "Verified"), "Switching", 1),
            ("Switching", at("Switched", "Installed"), TOO_LATE_TO_CANCEL, 0),
            ("Switching", json!({}), "Canceled", 0),
        ] {
            let plan = plan(&move_to_n2(Some(step), true), &cluster(&[volume]));
            assert_eq!((plan.state.reason(), plan.changes.len()), (reason, writes), "{step}");
        }
    }

    #[test]
    fn move_is_complete_when_the_source_is_removed() {
        let report = json!({"move-status": {"id": ID, "state": "Installed", "setAside": "/old\u{1b}"}});
        let moved = merged(
            annotated(&report),
            &json!({"metadata": {"labels": {VOLUME_NODE_LABEL: "n2"}}}),
        );
        let objects = cluster(&[moved]);
        for (r#type, is_complete, reason) in [
            (VolumeTaskType::RemoveSource, false, "RemovingSource"),
            (VolumeTaskType::RemoveSource, true, "Succeeded"),
            (VolumeTaskType::Discard, false, "Succeeded"),
        ] {
            let mut task = Task {
                is_complete,
                ..Task::default()
            };
            task.spec.r#type = r#type;
            let object = move_to_n2(Some("Copying"), false);
            let plan = super::plan(&object, &objects, &[task], creation_time(&object));
            assert_eq!(plan.state.reason(), reason);
            assert_eq!(plan.status.volumes[0].set_aside_path, "/old");
            if let State::Succeeded(message) = plan.state {
                assert!(message.contains("setAsidePath"), "{message}");
            }
        }
    }

    #[test]
    fn move_fails_if_its_target_is_removed_with_a_volume() {
        for (step, location, reason, text) in [
            ("Switching", "n1", "Aborted", "the data stays on n1"),
            (
                "Switching",
                "n2",
                "TargetRemoved",
                "n2 was removed with the volume of data",
            ),
            ("RemovingSource", "n2", "TargetRemoved", "volume directory of n1"),
        ] {
            let mut objects = cluster(&[json!({"metadata": {"labels": {VOLUME_NODE_LABEL: location}}})]);
            objects.nodes.truncate(1);
            let state = plan(&move_to_n2(Some(step), false), &objects).state;
            let is_expected =
                matches!(&state, State::Failed(found, message) if *found == reason && message.contains(text));
            assert!(is_expected, "{step} {location}: {state:?}");
        }
    }
}
