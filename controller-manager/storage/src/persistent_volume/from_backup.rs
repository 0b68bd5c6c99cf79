//! The volume of a PVC whose data source is a VolumeBackup. It is provisioned on the node that the scheduler selects,
//! with a restore request, so its pods wait for the data.

use api::Object as _;
use api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use api::storage::v1::StorageClass;
use keelson_api::volume_backup::StoredBackup;
use local_volumes::restore::{ExistingData, RestoreRequest};
use placement_rules::volume::requested_bytes;
use volume_planning::restore::{RESTORED_VOLUME_PREFIX, check_location, directory_on, quantity};

use super::copy::volume_mode;
use super::local_provisioner::{TRACKS_CREATION_ANNOTATION, named_volume};
use crate::volume_move::objects::{annotate, remove_annotation};

/// The API server copies `dataSourceRef` to `dataSource`, and drops one with a namespace.
pub(super) fn backup_name(claim: &PersistentVolumeClaim) -> Option<&str> {
    let source = claim.spec.as_ref()?.data_source.as_ref()?;
    let is_backup = source.api_group.as_deref() == Some(keelson_api::GROUP) && source.kind == "VolumeBackup";
    is_backup.then_some(source.name.as_str())
}

pub(super) fn volume(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    node: &Node,
    backup: &StoredBackup,
) -> Result<PersistentVolume, String> {
    let id: String = claim.uid().chars().filter(char::is_ascii_hexdigit).collect();
    let name = format!("{RESTORED_VOLUME_PREFIX}{id}");
    let request = RestoreRequest::new(id, backup, ExistingData::Unexpected);
    let volume = restored_volume(name, claim, class, node, &request)?;
    let mode = backup.volume_mode.as_str();
    if volume_mode(&volume) != mode {
        return Err(format!("volumeMode must be {mode}, like the backup's"));
    }
    if i128::from(requested_bytes(claim)) < i128::from(backup.capacity_bytes) {
        let size = quantity(backup.capacity_bytes);
        return Err(format!(
            "the requested size must be at least the backup's {size}; create the claim again"
        ));
    }
    directory_on(node, Some(class)).map_err(|error| format!("{error:#}"))?;
    check_location(node, backup).map_err(|error| format!("{error:#}"))?;
    Ok(volume)
}

pub(crate) fn restored_volume(
    name: String,
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    node: &Node,
    request: &RestoreRequest,
) -> Result<PersistentVolume, String> {
    let mut volume = named_volume(name, claim, class, node)?;
    // It has data before any pod has mounted it.
    remove_annotation(&mut volume, TRACKS_CREATION_ANNOTATION);
    annotate(&mut volume, request);
    Ok(volume)
}

#[cfg(test)]
mod tests {
    use keelson_api::names::{RESTORES_VOLUMES_ANNOTATION, VOLUMES_DIRECTORY_ANNOTATION};
    use serde_json::json;

    use super::super::copy::DataSource;
    use super::*;

    #[test]
    fn claim_must_fit_its_backup_and_never_gets_an_empty_volume() {
        let backup = StoredBackup {
            capacity_bytes: 2048,
            location_name: Some("old".into()),
            ..StoredBackup::default()
        };
        for (size, mode, feature, expected) in [
            (
                "2Ki",
                "Filesystem",
                RESTORES_VOLUMES_ANNOTATION,
                "pvc-restored-0123abcd",
            ),
            (
                "1Ki",
                "Filesystem",
                RESTORES_VOLUMES_ANNOTATION,
                "at least the backup's 2Ki",
            ),
            ("2Ki", "Block", RESTORES_VOLUMES_ANNOTATION, "volumeMode"),
            ("2Ki", "Filesystem", "other", "upgrade"),
        ] {
            let claim = json!({"metadata": {"uid": "0123-abcd"}, "spec": {
                "dataSource": {"apiGroup": "keelson.dev", "kind": "VolumeBackup", "name": "a"},
                "volumeMode": mode,
                "resources": {"requests": {"storage": size}},
            }});
            let claim = PersistentVolumeClaim::from_value(claim).unwrap();
            assert_eq!((backup_name(&claim), DataSource::of(&claim)), (Some("a"), None));
            let node = json!({
                "metadata": {"name": "n", "annotations": {feature: local_volumes::set_aside::SUPPORTED, VOLUMES_DIRECTORY_ANNOTATION: "/v"}},
                "status": {"conditions": [{"type": "Ready", "status": "True"}]},
            });
            let found = match volume(
                &claim,
                &StorageClass::default(),
                &Node::from_value(node).unwrap(),
                &backup,
            ) {
                Ok(volume) => {
                    let request = RestoreRequest::pending(volume.annotations()).unwrap();
                    assert_eq!(request.location, backup.location_name);
                    volume.name().to_owned()
                }
                Err(error) => error,
            };
            assert!(found.contains(expected), "{found}");
        }
    }
}
