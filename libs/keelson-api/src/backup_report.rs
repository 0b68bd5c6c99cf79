//! Turns what a node says about a backup, which is not trusted, into a [`StoredBackup`].

use api::Object as _;
use api::core::v1::PersistentVolume;
use api::quantity::Quantity;
use jiff::Timestamp;

use crate::names::VOLUME_NODE_LABEL;
use crate::volume_backup::{BackupGroup, StoredBackup, VolumeMode};
use crate::within_int64;

const ACCESS_MODES: [&str; 4] = ["ReadWriteOnce", "ReadWriteOncePod", "ReadWriteMany", "ReadOnlyMany"];
const GROUP_ID_LENGTH: usize = 16;

/// The part of a backup's description that only the volume's node knows.
pub struct BackupReport {
    pub id: String,
    pub time: Timestamp,
    pub size_bytes: u64,
    pub group: Option<BackupGroup>,
    pub is_inconsistent: bool,
}

impl BackupReport {
    /// As a backup in the cluster's own location. `None` if the ID is not that of a restic snapshot.
    pub fn into_stored(self, volume: &PersistentVolume, repository: String) -> Option<StoredBackup> {
        if !(8..=64).contains(&self.id.len()) || !is_hexadecimal(&self.id) {
            return None;
        }
        let spec = volume.spec.as_ref()?;
        let capacity: Quantity = spec.capacity.as_ref()?.get("storage")?.0.parse().ok()?;
        let backup = StoredBackup {
            repository,
            id: self.id.to_ascii_lowercase(),
            time: self.time.into(),
            size_bytes: self.size_bytes,
            capacity_bytes: capacity.as_i64().unsigned_abs(),
            volume_mode: VolumeMode::new(spec.volume_mode.as_deref() == Some("Block")),
            storage_class_name: spec.storage_class_name.clone().unwrap_or_default(),
            access_modes: spec.access_modes.clone()?,
            location_name: None,
            node_name: volume.labels().get(VOLUME_NODE_LABEL).cloned(),
            group: self.group,
            inconsistent: self.is_inconsistent,
        };
        Some(backup.sanitized())
    }
}

impl StoredBackup {
    /// Replaces what a node has made up, and the API would refuse or a terminal would interpret.
    pub fn sanitized(mut self) -> Self {
        self.time.0 = self.time.0.max(Timestamp::UNIX_EPOCH);
        self.size_bytes = within_int64(self.size_bytes);
        self.capacity_bytes = within_int64(self.capacity_bytes);
        if !is_object_name(&self.storage_class_name) {
            self.storage_class_name.clear();
        }
        self.access_modes.retain(|mode| ACCESS_MODES.contains(&mode.as_str()));
        if self.access_modes.is_empty() {
            self.access_modes.push(ACCESS_MODES[0].to_owned());
        }
        self.node_name.take_if(|node| !is_object_name(node));
        self.group.take_if(|group| {
            group.id.len() != GROUP_ID_LENGTH || !is_hexadecimal(&group.id) || i32::try_from(group.size).is_err()
        });
        self
    }
}

fn is_object_name(text: &str) -> bool {
    api::names::dns1123_subdomain(text).is_empty()
}

fn is_hexadecimal(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn invented_tags_do_not_reach_the_api() {
        let backup = StoredBackup {
            time: Timestamp::MIN.into(),
            size_bytes: u64::MAX,
            storage_class_name: "a\nb".into(),
            access_modes: vec!["All".into()],
            node_name: Some("\x1b[2J".into()),
            group: Some(BackupGroup::default()),
            ..StoredBackup::default()
        }
        .sanitized();
        let expected = StoredBackup {
            size_bytes: i64::MAX.unsigned_abs(),
            access_modes: vec!["ReadWriteOnce".into()],
            ..StoredBackup::default()
        };
        assert_eq!(backup, expected);
    }

    #[test]
    fn report_needs_a_snapshot_id_and_is_sanitized() {
        let spec = json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "2Ki"}});
        let volume = PersistentVolume::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
        for (id, group, expected) in [
            ("ABCDEF01", "0123456789abcdef", Some(("abcdef01", true))),
            ("abcdef01", "01234567", Some(("abcdef01", false))),
            ("abcdef0", "0123456789abcdef", None),
            ("--latest", "0123456789abcdef", None),
        ] {
            let report = BackupReport {
                id: id.into(),
                time: Timestamp::UNIX_EPOCH,
                size_bytes: 1,
                group: Some(BackupGroup {
                    id: group.into(),
                    size: 2,
                }),
                is_inconsistent: false,
            };
            let backup = report.into_stored(&volume, "shop/data/1".into());
            let found = backup.as_ref().map(|it| (it.id.as_str(), it.group.is_some()));
            assert_eq!(found, expected, "{id} {group}");
        }
    }
}
