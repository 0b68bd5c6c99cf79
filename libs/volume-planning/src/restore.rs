//! What a restore does to a volume and its pods, and whether it can.

use anyhow::{Result, ensure};
use api::Object as _;
use api::core::v1::{Node, PersistentVolume, Pod};
use api::storage::v1::StorageClass;
use jiff::{SignedDuration, Timestamp};
use keelson_api::names::{
    LOCAL_PROVISIONER, MOVE_ANNOTATION, RESTORE_ORIGIN_ANNOTATION, RESTORES_VOLUMES_ANNOTATION, VOLUME_NODE_LABEL,
    VOLUMES_DIRECTORY_ANNOTATION,
};
use keelson_api::volume_backup::StoredBackup;
use local_volumes::JsonAnnotation as _;
use local_volumes::backup::BackupStatus;
use local_volumes::restore::ExistingData;

/// A kubelet creates an empty volume only under the name `pvc-UID`, so no pod can start on this one without its data.
pub const RESTORED_VOLUME_PREFIX: &str = "pvc-restored-";
/// For the pods to stop writing. What they write later was not covered by the confirmation.
pub const TERMINATION_TIME: SignedDuration = SignedDuration::from_mins(10);

/// `claim` is the volume's, for the messages.
pub fn check_replaceable(claim: &str, volume: &PersistentVolume) -> Result<()> {
    ensure!(
        !volume.annotations().contains_key(MOVE_ANNOTATION),
        "{claim} is being moved; finish or cancel the move first"
    );
    // Its old node would take a relocation for the deletion, and remove the data.
    ensure!(
        !volume.is_deleting(),
        "the PersistentVolume of {claim} is being deleted; restore the backup as a new claim"
    );
    Ok(())
}

/// Includes [`check_replaceable`].
pub fn check_fits(claim: &str, volume: &PersistentVolume, backup: &StoredBackup) -> Result<()> {
    check_replaceable(claim, volume)?;
    let spec = volume.spec.clone().unwrap_or_default();
    let mode = backup.volume_mode.as_str();
    ensure!(
        spec.volume_mode.as_deref().unwrap_or("Filesystem") == mode,
        "the backup has volumeMode {mode}, unlike {claim}; restore it as a new claim"
    );
    let capacity = spec.capacity.unwrap_or_default().remove("storage");
    let capacity = capacity.and_then(|text| text.0.parse::<api::quantity::Quantity>().ok());
    ensure!(
        i128::from(capacity.map_or(0, |it| it.as_i64())) >= i128::from(backup.capacity_bytes),
        "the backup is of a volume of {}, which is larger than {claim}; expand the claim, or restore it as a new one",
        quantity(backup.capacity_bytes)
    );
    Ok(())
}

/// Checks the class of a claim that the restore creates.
pub fn check_class<'a>(class: Option<&'a StorageClass>, backup: &StoredBackup) -> Result<&'a StorageClass> {
    class
        .filter(|class| class.provisioner == LOCAL_PROVISIONER)
        .ok_or_else(|| {
            anyhow::anyhow!(
                "the backup's StorageClass {:?} no longer exists, or has another provisioner; create it again",
                backup.storage_class_name
            )
        })
}

/// What to know before a restore of the backup, together with `restored - 1` others of its group.
pub fn caveats(backup: &StoredBackup, restored: usize) -> Vec<String> {
    let mut lines = Vec::new();
    if backup.inconsistent {
        lines.push("the backup is inconsistent: its files were copied while they changed".to_owned());
    }
    if let Some(group) = backup.group.as_ref().filter(|group| restored < group.size as usize) {
        lines.push(format!(
            "{} claims were backed up together, but this restores only {restored} of them, so their data may not match",
            group.size
        ));
    }
    lines
}

pub fn quantity(bytes: u64) -> String {
    let units = [(40, "Ti"), (30, "Gi"), (20, "Mi"), (10, "Ki")];
    match units.into_iter().find(|(shift, _)| bytes.is_multiple_of(1 << shift)) {
        Some((shift, unit)) => format!("{}{unit}", bytes >> shift),
        None => bytes.to_string(),
    }
}

pub fn is_ready(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// The directory of the class's volumes on the node. Fails if the node cannot restore a volume now.
pub fn directory_on<'a>(node: &'a Node, class: Option<&'a StorageClass>) -> Result<&'a str> {
    let name = node.name();
    ensure!(is_ready(node), "the node {name} is not Ready");
    ensure!(
        node.annotations().contains_key(RESTORES_VOLUMES_ANNOTATION),
        "the kubelet of {name} cannot restore volumes; upgrade it"
    );
    let of_class = class.and_then(|class| class.parameters.as_ref()?.get("path"));
    let of_node = node
        .annotations()
        .get(VOLUMES_DIRECTORY_ANNOTATION)
        .map_or("", String::as_str);
    local_volumes::volumes_directory(of_class.map(String::as_str), of_node, name).map_err(anyhow::Error::msg)
}

/// A kubelet of release 0.3.0 would look for the backup in the cluster's own location for ever, while the pods wait.
pub fn check_location(node: &Node, backup: &StoredBackup) -> Result<()> {
    ensure!(
        backup.location_name.is_none() || local_volumes::set_aside::is_supported(node.annotations()),
        "the kubelet of {} cannot read a BackupLocation; upgrade it",
        node.name()
    );
    Ok(())
}

pub fn has_no_data(volume: &PersistentVolume) -> bool {
    BackupStatus::from_annotations(volume.annotations()).is_some_and(|status| status.has_no_data)
}

/// Also true if an unfinished restore has already assigned the volume to that node.
pub fn is_relocation(volume: &PersistentVolume, node: &str) -> bool {
    volume.labels().get(VOLUME_NODE_LABEL).is_none_or(|own| own != node)
        || volume.annotations().contains_key(RESTORE_ORIGIN_ANNOTATION)
}

/// What a restore on `node` does with data that it finds there. It deletes none that changes after `limit`.
pub fn existing_data(volume: &PersistentVolume, node: &str, limit: Timestamp) -> ExistingData {
    if is_relocation(volume, node) {
        ExistingData::SetAside
    } else if has_no_data(volume) {
        ExistingData::Unexpected
    } else {
        ExistingData::DeleteIfUnchangedSince(limit)
    }
}

/// A pod that waits for missing data on the right node can go on waiting. Any other may have the old data mounted.
pub fn must_delete(pod: &Pod, node: &str, existing_data: ExistingData) -> bool {
    match pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()) {
        Some(own) if own == node => {
            matches!(existing_data, ExistingData::DeleteIfUnchangedSince(_)) || has_mounted_volumes(pod)
        }
        own => own.is_some(),
    }
}

/// A pod keeps its mounts while its containers are stopped.
fn has_mounted_volumes(pod: &Pod) -> bool {
    let Some(status) = &pod.status else { return false };
    let mut conditions = status.conditions.iter().flatten();
    let lists = [&status.container_statuses, &status.init_container_statuses];
    let mut containers = lists.into_iter().flatten().flatten();
    conditions.any(|it| it.type_ == "PodReadyToStartContainers" && it.status == "True")
        || containers.any(|container| container.container_id.is_some())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_pod_that_never_mounted_the_missing_data_is_kept() {
        let crashed = json!([{"containerID": "containerd://1", "state": {"waiting": {}}}]);
        for (status, expected) in [
            (json!({"containerStatuses": [{"state": {"waiting": {}}}]}), false),
            (json!({"containerStatuses": crashed}), true),
            (json!({"initContainerStatuses": crashed}), true),
            (
                json!({"conditions": [{"type": "PodReadyToStartContainers", "status": "True"}]}),
                true,
            ),
        ] {
            let pod = Pod::from_value(json!({"spec": {"nodeName": "a"}, "status": status})).unwrap();
            assert_eq!(must_delete(&pod, "a", ExistingData::Unexpected), expected, "{status}");
            assert!(must_delete(&pod, "b", ExistingData::SetAside));
            assert!(must_delete(
                &pod,
                "a",
                ExistingData::DeleteIfUnchangedSince(Timestamp::MAX)
            ));
        }
    }

    #[test]
    fn inconsistent_backup_and_partial_group_have_caveats() {
        for (inconsistent, size, restored, expected) in [
            (false, None, 1, 0),
            (true, None, 1, 1),
            (false, Some(2), 1, 1),
            (false, Some(2), 2, 0),
        ] {
            let backup = StoredBackup {
                inconsistent,
                group: size.map(|size| keelson_api::volume_backup::BackupGroup { id: "a".into(), size }),
                ..StoredBackup::default()
            };
            assert_eq!(caveats(&backup, restored).len(), expected, "{backup:?}");
        }
    }

    #[test]
    fn backup_must_fit_the_volume() {
        let backup = StoredBackup {
            capacity_bytes: 2048,
            ..StoredBackup::default()
        };
        for (patch, expected) in [
            (json!({}), ""),
            (
                json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}}),
                "being deleted",
            ),
            (json!({"spec": {"capacity": {"storage": "1Ki"}}}), "larger than"),
            (json!({"spec": {"volumeMode": "Block"}}), "volumeMode Filesystem"),
            (
                json!({"metadata": {"annotations": {MOVE_ANNOTATION: "{}"}}}),
                "being moved",
            ),
        ] {
            let mut object = json!({"spec": {"capacity": {"storage": "2Ki"}}});
            api::patch::merge_patch(&mut object, &patch);
            let volume = PersistentVolume::from_value(object).unwrap();
            let error = check_fits("a", &volume, &backup).err().map(|error| error.to_string());
            assert_eq!(error.is_some(), !expected.is_empty(), "{patch}");
            assert!(error.unwrap_or_default().contains(expected), "{patch}");
        }
    }
}
