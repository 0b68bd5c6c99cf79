//! Plans a VolumeBackup. A volume has room for one request and one result, so its VolumeBackups take turns.

use std::sync::Arc;

use api::core::v1::{Node, PersistentVolume};
use api::{Object as _, ObjectKey};
use client::{Client, TypedObject};
use jiff::{SignedDuration, Timestamp};
use keelson_api::backup_report::BackupReport;
use keelson_api::names::{BACKUP_REQUEST_ANNOTATION, LOCAL_PROVISIONER, RESTORES_VOLUMES_ANNOTATION};
use keelson_api::volume_backup::{StoredBackup, VolumeBackupSpec, VolumeBackupStatus};
use keelson_api::volume_operation::{NODE_ERROR, State};
use local_volumes::JsonAnnotation as _;
use local_volumes::backup::{BackupPolicy, BackupStatus};
use local_volumes::restore::RestoreRequest;

use super::{Change, Operation, Plan, claim_key, reported_progress, request_id};
use crate::persistent_volume::bound_volume;
use crate::volume_backup::plan::repository_of;
use kube_controller_manager_shared::indexes::node_of;
use kube_controller_manager_shared::nodes::is_ready;
use kube_controller_manager_shared::setup::Caches;

/// Annotation on a PersistentVolume: the time until which its requested backups have used up their rate limit. A tenant
/// can delete its VolumeBackups, so those cannot be counted instead.
const THROTTLE_ANNOTATION: &str = "keelson.dev/backup-throttle";
const REQUEST_COST: SignedDuration = SignedDuration::from_mins(15);
/// Allows 20 requests in a row.
const MAX_DEBT: SignedDuration = SignedDuration::from_mins(19 * 15);

type VolumeBackup = TypedObject<VolumeBackupSpec>;

impl Operation for VolumeBackupSpec {
    async fn plan(
        object: &VolumeBackup,
        related: &[Arc<VolumeBackup>],
        caches: &Caches,
        _: &Client,
    ) -> client::Result<Plan<VolumeBackupStatus>> {
        let claim = claim_key(object);
        let volume = bound_volume(&caches.persistent_volume_claims, &caches.persistent_volumes, &claim);
        let node = volume.as_deref().and_then(node_of);
        let node = node.and_then(|name| caches.nodes.get(&ObjectKey::new("", name)));
        Ok(plan(
            object,
            related,
            volume.as_deref(),
            node.as_deref(),
            Timestamp::now(),
        ))
    }

    fn volume_names(status: &VolumeBackupStatus) -> Vec<&str> {
        Vec::from_iter(Some(&*status.volume_name).filter(|name| !name.is_empty()))
    }
}

/// `volume` is the claim's, and `node` the volume's.
fn plan(
    object: &VolumeBackup,
    related: &[Arc<VolumeBackup>],
    volume: Option<&PersistentVolume>,
    node: Option<&Node>,
    now: Timestamp,
) -> Plan<VolumeBackupStatus> {
    let mut status = object.status.clone();
    let mut changes = Vec::new();
    let claim = claim_key(object);
    let is_same = |volume: &&PersistentVolume| status.volume_name.is_empty() || status.volume_name == volume.name();
    let volume = volume.filter(is_same);
    let Some((volume, node_name)) = volume.zip(volume.and_then(node_of)) else {
        let message = format!(
            "the PersistentVolumeClaim {claim} does not exist, or is not bound to a volume of {LOCAL_PROVISIONER}"
        );
        let state = State::Failed("NoLocalVolume", message);
        return Plan { changes, state, status };
    };
    let id = request_id(object);
    let report = BackupStatus::from_annotations(volume.annotations()).unwrap_or_default();
    let requested = volume.annotations().get(BACKUP_REQUEST_ANNOTATION);
    let state = if report.request.as_ref() == Some(&id) {
        status.backup = stored_backup(volume, &report);
        result(&claim, &report, status.backup.as_ref())
    } else if let Some(refusal) = refusal(&claim, volume, node_name, node) {
        refusal
    } else {
        status.volume_name = volume.name().to_owned();
        status.node_name = node_name.to_owned();
        let is_awaited = |other: &Arc<VolumeBackup>| {
            !other.status.summary.has_ended() && requested.is_some_and(|it| *it == request_id(other))
        };
        let is_busy = requested.is_some() && (requested != report.request.as_ref() || related.iter().any(is_awaited));
        let running = State::Running(
            "BackingUp",
            format!("backing up on {node_name}"),
            reported_progress(report.progress),
        );
        let debt = debt(volume, now);
        if requested == Some(&id) {
            running
        } else if is_busy {
            State::Running("Queued", "waiting for another backup of the claim".into(), None)
        } else if debt > MAX_DEBT && !object.spec.unthrottled {
            let message = "the claim has had many backups in a row, so this one waits for up to 15 minutes";
            State::Running("Throttled", message.into(), None)
        } else {
            let mut volume = volume.clone();
            let annotations = volume.metadata.annotations.get_or_insert_default();
            annotations.insert(BACKUP_REQUEST_ANNOTATION.to_owned(), id);
            if !object.spec.unthrottled {
                annotations.insert(
                    THROTTLE_ANNOTATION.to_owned(),
                    format!("{:.0}", now + debt + REQUEST_COST),
                );
            }
            changes.push(Change::UpdateVolume(Box::new(volume)));
            running
        }
    };
    Plan { changes, state, status }
}

/// A time that is further ahead than the limit allows, as after a change of the clock, counts for nothing.
fn debt(volume: &PersistentVolume, now: Timestamp) -> SignedDuration {
    let until = volume.annotations().get(THROTTLE_ANNOTATION);
    let until = until.and_then(|text| text.parse::<Timestamp>().ok());
    let debt = until.map(|until| until.duration_since(now));
    debt.filter(|debt| debt.is_positive() && *debt <= MAX_DEBT * 2)
        .unwrap_or(SignedDuration::ZERO)
}

fn refusal(claim: &ObjectKey, volume: &PersistentVolume, node_name: &str, node: Option<&Node>) -> Option<State> {
    let (reason, message) = if !volume.annotations().contains_key(BackupPolicy::KEY) {
        let remedy = "annotate it with keelson.dev/backup=true, and check that the cluster has backup.volumes";
        ("BackupsOff", format!("{claim} is excluded from backups; {remedy}"))
    } else if !node.is_some_and(is_ready) {
        ("NodeNotReady", format!("the volume's node {node_name} is not Ready"))
    } else if !node.is_some_and(|node| node.annotations().contains_key(RESTORES_VOLUMES_ANNOTATION)) {
        let message = format!("the kubelet of {node_name} cannot back up volumes; upgrade it");
        ("KubeletTooOld", message)
    } else if RestoreRequest::pending(volume.annotations()).is_some() {
        ("BeingRestored", format!("{claim} is being restored"))
    } else {
        return None;
    };
    Some(State::Failed(reason, message))
}

/// After a failure, the last good backup is an earlier one.
fn stored_backup(volume: &PersistentVolume, report: &BackupStatus) -> Option<StoredBackup> {
    let has_succeeded = report.error.is_none() && !report.has_no_data;
    let backup = report.last_good.clone().filter(|_| has_succeeded)?;
    let report = BackupReport {
        id: backup.snapshot,
        time: backup.time,
        size_bytes: backup.bytes,
        group: backup.group,
        is_inconsistent: backup.is_inconsistent,
    };
    report.into_stored(volume, repository_of(volume)?.to_string())
}

fn result(claim: &ObjectKey, report: &BackupStatus, backup: Option<&StoredBackup>) -> State {
    match backup {
        Some(backup) if backup.inconsistent => State::Succeeded(format!(
            "backup {:.8} is complete, but inconsistent: its files were copied while they changed",
            backup.id
        )),
        Some(backup) => State::Succeeded(format!("backup {:.8} is complete", backup.id)),
        None if report.has_no_data => State::Failed(
            "NoData",
            format!(
                "{claim} has no data on its node: no pod has used it yet, or it is lost; a cluster administrator can see which with `keelson volume list`"
            ),
        ),
        None if report.is_hook_error => State::Failed(
            NODE_ERROR,
            format!(
                "the backup failed in a hook of a pod; see `kubectl get events -n {} --field-selector reason=FailedBackupHook`",
                claim.namespace
            ),
        ),
        None => State::Failed(
            NODE_ERROR,
            "the backup failed; a cluster administrator can see the cause with `keelson volume list`".into(),
        ),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::super::testing::{ID, TIME, annotated, merged, node, object, volume};
    use super::*;

    const OTHER: &str = "ffff";

    fn now() -> Timestamp {
        TIME.parse().unwrap()
    }

    fn with_policy(annotations: &Value) -> PersistentVolume {
        let policy = json!({"backup-policy": {"intervalSeconds": 60, "since": TIME}});
        volume(&annotated(&merged(policy, annotations)))
    }

    #[test]
    fn backup_is_requested_once_and_ends_with_its_own_report() {
        let good = json!({"time": TIME, "snapshot": "abcdef01", "bytes": 5, "repository": "", "lastFullRead": TIME});
        let own = |report: Value| json!({"backup-request": ID, "backup-status": report});
        let restore = json!({"id": "r", "repository": "", "snapshot": "", "takenAt": TIME, "bytes": 1});
        for (annotations, reason, is_requested) in [
            (json!({}), "BackingUp", true),
            (json!({"backup-request": OTHER}), "Queued", false),
            (own(json!({"request": OTHER, "lastGood": good})), "BackingUp", false),
            (own(json!({"request": ID, "lastGood": good})), "Succeeded", false),
            (
                own(json!({"request": ID, "lastGood": good, "error": "secret"})),
                NODE_ERROR,
                false,
            ),
            (
                own(json!({"request": ID, "lastGood": good, "hasNoData": true})),
                "NoData",
                false,
            ),
            (json!({"backup-policy": null}), "BackupsOff", false),
            (json!({"restore": restore}), "BeingRestored", false),
        ] {
            let volume = with_policy(&annotations);
            let plan = plan(
                &object(&json!({})),
                &[],
                Some(&volume),
                Some(&node("n1", &json!({}))),
                now(),
            );
            assert_eq!(plan.state.reason(), reason, "{annotations}");
            assert_eq!(plan.changes.len(), usize::from(is_requested), "{annotations}");
            assert!(!format!("{:?}", plan.state).contains("secret"));
            let backup = plan.status.backup.map(|it| (it.repository, it.capacity_bytes));
            assert_eq!(backup, (reason == "Succeeded").then(|| ("shop/data/1".into(), 2048)));
        }
    }

    #[test]
    fn failure_of_a_hook_points_to_its_event() {
        for (is_hook_error, expected) in [(true, "FailedBackupHook"), (false, "administrator")] {
            let report = BackupStatus {
                error: Some("secret".into()),
                is_hook_error,
                ..BackupStatus::default()
            };
            let text = format!("{:?}", result(&ObjectKey::new("shop", "data"), &report, None));
            assert!(text.contains(expected) && !text.contains("secret"), "{text}");
        }
    }

    #[test]
    fn result_is_not_overwritten_before_its_object_has_it() {
        let volume = with_policy(&json!({"backup-request": OTHER, "backup-status": {"request": OTHER}}));
        for (phase, reason) in [("Running", "Queued"), ("Failed", "BackingUp")] {
            let related = [Arc::new(object(
                &json!({"metadata": {"uid": OTHER}, "status": {"phase": phase}}),
            ))];
            let node = node("n1", &json!({}));
            let plan = plan(&object(&json!({})), &related, Some(&volume), Some(&node), now());
            assert_eq!(plan.state.reason(), reason);
        }
    }

    #[test]
    fn requests_in_a_row_are_throttled() {
        let node = node("n1", &json!({}));
        let mut volume = with_policy(&json!({}));
        let mut request = |unthrottled: bool, minutes: i64| {
            let object = object(&json!({"spec": {"unthrottled": unthrottled}}));
            let time = now() + SignedDuration::from_mins(minutes);
            let mut plan = plan(&object, &[], Some(&volume), Some(&node), time);
            if let Some(Change::UpdateVolume(updated)) = plan.changes.pop() {
                volume = *updated;
                volume
                    .metadata
                    .annotations
                    .as_mut()
                    .unwrap()
                    .remove(BACKUP_REQUEST_ANNOTATION);
            }
            plan.state.reason()
        };
        for _ in 0..20 {
            assert_eq!(request(false, 0), "BackingUp");
        }
        for (unthrottled, minutes, reason) in [
            (false, 14, "Throttled"),
            (true, 14, "BackingUp"),
            (false, 15, "BackingUp"),
            (false, 15, "Throttled"),
        ] {
            assert_eq!(request(unthrottled, minutes), reason, "{minutes}");
        }
    }

    #[test]
    fn result_has_the_node_the_group_and_the_inconsistency() {
        for (group, is_valid) in [(ID, true), ("forged text", false)] {
            let good = json!({
                "time": TIME, "snapshot": "abcdef01", "bytes": 5, "repository": "", "lastFullRead": TIME,
                "group": {"id": group, "size": 2}, "isInconsistent": true,
            });
            let report = serde_json::from_value(json!({"lastGood": good})).unwrap();
            let backup = stored_backup(&with_policy(&json!({})), &report).unwrap();
            assert_eq!(backup.node_name.as_deref(), Some("n1"));
            assert_eq!((backup.group.is_some(), backup.inconsistent), (is_valid, true));
        }
    }

    #[test]
    fn backup_needs_its_volume_and_a_ready_node() {
        let volume = with_policy(&json!({}));
        for (started_with, reason) in [("pvc-1", "NodeNotReady"), ("pvc-deleted", "NoLocalVolume")] {
            let object = object(&json!({"status": {"volumeName": started_with}}));
            assert_eq!(plan(&object, &[], Some(&volume), None, now()).state.reason(), reason);
        }
    }
}
