//! Follows the restored claims until their volumes have the data, and chooses a node for those that no pod uses.

use std::sync::Arc;

use anyhow::Result;
use api::apps::v1::StatefulSet;
use api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use api::storage::v1::StorageClass;
use api::{Object as _, ObjectKey};
use jiff::{SignedDuration, Timestamp};
use keelson_api::namespace_restore::{ClaimRestore, NamespaceRestoreStatus};
use keelson_api::volume_operation::{Progress, State};
use keelson_host::backups::claims::VOLUMES;
use keelson_host::cluster::api::{ApiClient, percent_encode};
use keelson_host::cluster::workloads::claim_names;
use local_volumes::JsonAnnotation as _;
use local_volumes::restore::{RestoreRequest, RestoreStatus};
use serde_json::json;
use volume_planning::moves::ClusterObjects;
use volume_planning::placement::{Placement, Preferences};

use super::{STORAGE_CLASSES, namespace_path};
use crate::backup_catalog::{Caches, message};

const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
const DOWNLOADING: &str = "Downloading";
/// For the controllers to create the pods, whose constraints should decide.
const POD_GRACE: SignedDuration = SignedDuration::from_secs(15);
/// A StatefulSet creates a pod only when the previous one is ready.
const REPLICA_GRACE: SignedDuration = SignedDuration::from_mins(10);

#[derive(Debug, PartialEq)]
enum ClaimState {
    Finished,
    /// It was refused or deleted, or is another claim with that name.
    Missing,
    /// With the bytes that are done, and whether the node reports an error.
    Downloading(u64, bool),
    WaitingForNode,
    Provisioning,
}

fn state_of(
    restore: &ClaimRestore,
    claim: Option<&PersistentVolumeClaim>,
    volume: Option<&PersistentVolume>,
) -> ClaimState {
    let source = claim.and_then(|claim| claim.spec.as_ref()?.data_source_ref.as_ref());
    let is_ours = source.is_some_and(|source| source.name == restore.volume_backup_name);
    let Some(claim) = claim.filter(|claim| is_ours && !claim.is_deleting()) else {
        return ClaimState::Missing;
    };
    let Some(volume) = volume else {
        let has_node = claim.annotations().contains_key(SELECTED_NODE);
        return if has_node {
            ClaimState::Provisioning
        } else {
            ClaimState::WaitingForNode
        };
    };
    let report = RestoreStatus::from_annotations(volume.annotations());
    match (RestoreRequest::pending(volume.annotations()), report) {
        (None, Some(report)) if report.is_complete => ClaimState::Finished,
        // Its restore was cancelled, or it is a volume that existed.
        (None, _) => ClaimState::Missing,
        (Some(_), None) => ClaimState::Downloading(0, false),
        (Some(_), Some(report)) => {
            ClaimState::Downloading(report.progress.map_or(0, |it| it.done_bytes), report.error.is_some())
        }
    }
}

/// Whether a replica of the StatefulSet will use the claim.
fn is_expected(set: &StatefulSet, claim: &str) -> bool {
    let spec = &set.spec;
    let first = spec.ordinals.as_ref().and_then(|ordinals| ordinals.start).unwrap_or(0);
    let ordinals = first..first.saturating_add(spec.replicas.unwrap_or(1));
    spec.volume_claim_templates.iter().flatten().any(|template| {
        let ordinal = claim.strip_prefix(&format!("{}-{}-", template.name(), set.name()));
        ordinal.is_some_and(|text| text.parse::<i32>().is_ok_and(|ordinal| ordinals.contains(&ordinal)))
    })
}

/// `restored` is when the objects were created.
pub(super) async fn follow(
    api: &ApiClient,
    caches: &Caches,
    status: &mut NamespaceRestoreStatus,
    restored: Timestamp,
) -> Result<State> {
    let path = format!("{}/persistentvolumeclaims", namespace_path(&status.target_namespace));
    let claims = api.list_objects::<PersistentVolumeClaim>(&path).await?;
    let mut progress = Progress::default();
    let mut missing = Vec::new();
    let mut unplaced = Vec::new();
    let mut obstacle = None;
    let mut is_downloading = false;
    for restore in &mut status.claims {
        let claim = claims.iter().find(|claim| claim.name() == restore.name);
        let volume_name = claim.and_then(|claim| claim.spec.as_ref()?.volume_name.as_deref());
        let mut volume = volume_name.and_then(|name| caches.volumes.get(&ObjectKey::new("", name)));
        if let Some(name) = volume_name.filter(|_| volume.is_none()) {
            let path = format!("{VOLUMES}/{}", percent_encode(name));
            volume = api.get_object::<PersistentVolume>(&path).await?.map(Arc::new);
        }
        let size = restore.backup.size_bytes;
        let mut done = 0;
        match state_of(restore, claim, volume.as_deref()) {
            _ if restore.finished => (),
            ClaimState::Finished => restore.finished = true,
            ClaimState::Missing => missing.push(restore.name.clone()),
            ClaimState::Downloading(bytes, has_error) => {
                done = bytes.min(size);
                is_downloading = true;
                if has_error {
                    let name = &restore.name;
                    obstacle = Some(format!(
                        "the node of {name} reports an error; see `keelson volume list`"
                    ));
                }
            }
            ClaimState::WaitingForNode => unplaced.push(restore.clone()),
            ClaimState::Provisioning => (),
        }
        let add = |sum: u64, bytes: u64| sum.saturating_add(bytes).min(i64::MAX.unsigned_abs());
        progress.bytes_done = add(progress.bytes_done, if restore.finished { size } else { done });
        progress.total_bytes = add(progress.total_bytes, size);
    }
    let total = status.claims.len();
    let finished = status.claims.iter().filter(|claim| claim.finished).count();
    let now = Timestamp::now();
    let conditions = &mut status.summary.conditions;
    conditions.set(
        DOWNLOADING,
        is_downloading,
        "VolumeData",
        if is_downloading {
            "a node is downloading a volume"
        } else {
            "no node is downloading a volume"
        },
        now,
    );
    if finished + missing.len() == total {
        return Ok(result(status, &missing));
    }
    let last_download = conditions.get(DOWNLOADING).filter(|_| !is_downloading);
    let idle_time = last_download.map_or(SignedDuration::ZERO, |it| now.duration_since(it.last_transition_time.0));
    status.summary.progress = Some(progress);
    let mut text = format!("restoring the volumes: {finished} of {total} done");
    if let Some(first) = unplaced.first().filter(|_| now.duration_since(restored) > POD_GRACE) {
        text += &format!("; {} waits for a pod to be scheduled", first.name);
        let placed = place(api, caches, status, &unplaced, idle_time > REPLICA_GRACE).await;
        obstacle = obstacle.or(placed.err().as_ref().map(message));
    }
    Ok(match obstacle {
        Some(cause) => State::Blocked("VolumeBlocked", cause),
        None => State::Running("RestoringVolumes", text, None),
    })
}

pub(super) fn result(status: &NamespaceRestoreStatus, missing: &[String]) -> State {
    let mut text = format!(
        "restored {} object(s) and {} volume(s) into {}",
        status.created,
        status.claims.len() - missing.len(),
        status.target_namespace
    );
    for (count, what) in [
        (status.existing, "already existed"),
        (status.refused, "could not be created"),
    ] {
        if count > 0 {
            text += &format!("; {count} object(s) {what}");
        }
    }
    match missing.first() {
        Some(first) => State::Failed(
            "DataMissing",
            format!(
                "{text}; {} claim(s), such as {first}, did not get their data",
                missing.len()
            ),
        ),
        None => State::Succeeded(text),
    }
}

/// Does for the claims without a pod what the scheduler does for the others.
async fn place(
    api: &ApiClient,
    caches: &Caches,
    status: &NamespaceRestoreStatus,
    unplaced: &[ClaimRestore],
    includes_replicas: bool,
) -> Result<()> {
    let namespace = status.target_namespace.as_str();
    let path = namespace_path(namespace);
    let mut pods = api.list_objects::<Pod>(&format!("{path}/pods")).await?;
    pods.retain(|pod| {
        !matches!(
            pod.status.as_ref().and_then(|it| it.phase.as_deref()),
            Some("Succeeded" | "Failed")
        )
    });
    let used = Vec::from_iter(pods.iter().flat_map(claim_names));
    let sets_path = format!("/apis/apps/v1/namespaces/{namespace}/statefulsets");
    let sets = api.list_objects::<StatefulSet>(&sets_path).await?;
    let is_awaited =
        |name: &String| used.contains(name) || (!includes_replicas && sets.iter().any(|set| is_expected(set, name)));
    let unused = Vec::from_iter(unplaced.iter().filter(|claim| !is_awaited(&claim.name)));
    if unused.is_empty() {
        return Ok(());
    }
    let nodes = api.list_objects::<Node>("/api/v1/nodes").await?;
    let mut placement = Placement::new(ClusterObjects {
        volumes: caches.volumes.list(),
        nodes: nodes.into_iter().map(Arc::new).collect(),
        pods,
        ..ClusterObjects::default()
    });
    for claim in unused {
        let backup = &claim.backup;
        let companions = status.claims.iter();
        let companions =
            companions.filter(|it| it.name != claim.name && backup.group.is_some() && it.backup.group == backup.group);
        let group = Vec::from_iter(companions.map(|it| ObjectKey::new(namespace, it.name.as_str())));
        let class = class_of(api, claim).await?;
        let preferences = Preferences {
            recorded: backup.node_name.as_deref(),
            class: class.as_ref(),
            group: &group,
            ..Preferences::default()
        };
        let node = placement.choose(&ObjectKey::new(namespace, claim.name.as_str()), preferences)?;
        let patch = json!({"metadata": {"annotations": {SELECTED_NODE: node}}});
        api.patch(&format!("{path}/persistentvolumeclaims/{}", claim.name), &patch)
            .await?;
    }
    Ok(())
}

async fn class_of(api: &ApiClient, claim: &ClaimRestore) -> Result<Option<StorageClass>> {
    let name = claim.class();
    if name.is_empty() {
        return Ok(None);
    }
    let path = format!("{STORAGE_CLASSES}/{}", percent_encode(name));
    api.get_object(&path).await
}

#[cfg(test)]
mod tests {
    use keelson_api::volume_backup::StoredBackup;
    use local_volumes::restore::ExistingData;

    use super::*;

    #[test]
    fn claim_is_finished_only_when_its_node_says_so() {
        let restore = ClaimRestore {
            volume_backup_name: "b".into(),
            ..ClaimRestore::default()
        };
        let request = RestoreRequest::new("1".into(), &StoredBackup::default(), ExistingData::Unexpected);
        let volume = |report: &str| {
            let annotations = json!({(RestoreRequest::KEY): request.to_text(), (RestoreStatus::KEY): report});
            PersistentVolume::from_value(json!({"metadata": {"annotations": annotations}})).ok()
        };
        let failing = r#"{"id": "1", "isComplete": false, "error": "full"}"#;
        for (source, annotation, volume, expected) in [
            ("other", "a", None, ClaimState::Missing),
            ("b", "a", None, ClaimState::WaitingForNode),
            ("b", SELECTED_NODE, None, ClaimState::Provisioning),
            ("b", "a", volume(""), ClaimState::Downloading(0, false)),
            ("b", "a", volume(failing), ClaimState::Downloading(0, true)),
            (
                "b",
                "a",
                volume(r#"{"id": "1", "isComplete": true}"#),
                ClaimState::Finished,
            ),
            ("b", "a", Some(PersistentVolume::default()), ClaimState::Missing),
        ] {
            let claim = PersistentVolumeClaim::from_value(json!({
                "metadata": {"annotations": {annotation: "n"}},
                "spec": {"dataSourceRef": {"kind": "VolumeBackup", "name": source}},
            }));
            assert_eq!(state_of(&restore, claim.ok().as_ref(), volume.as_ref()), expected);
        }
    }

    #[test]
    fn claims_of_future_replicas_wait_for_their_pods() {
        let set = StatefulSet::from_value(json!({"metadata": {"name": "db"}, "spec": {
            "replicas": 2, "selector": {}, "template": {}, "volumeClaimTemplates": [{"metadata": {"name": "data"}}],
        }}));
        let set = set.unwrap();
        for (claim, expected) in [
            ("data-db-1", true),
            ("data-db-2", false),
            ("data-db", false),
            ("log-db-0", false),
        ] {
            assert_eq!(is_expected(&set, claim), expected, "{claim}");
        }
    }
}
