//! Records what was requested from a driver in a file next to each volume, as upstream does, so that a kubelet that
//! knows nothing else can undo it.

use super::VolumeError;
use super::local::{self, io_error};
use placement_rules::attachment;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The directory of a pod's CSI volumes, under its volumes directory.
pub(super) const PLUGIN_DIR: &str = "kubernetes.io~csi";
/// Has a directory per driver and volume, under the kubelet's root.
pub(super) const STAGING_DIR: &str = "plugins/kubernetes.io/csi";
const RECORD_FILE: &str = "vol_data.json";

/// The data needed to tear a volume down.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct CsiVolumeRecord {
    #[serde(rename = "specVolID")]
    pub name: String,
    pub volume_handle: String,
    pub driver_name: String,
    pub volume_lifecycle_mode: String,
    #[serde(rename = "seLinuxMountContext", default, skip_serializing_if = "Option::is_none")]
    pub selinux_context: Option<String>,
}

impl CsiVolumeRecord {
    pub(super) fn is_ephemeral(&self) -> bool {
        self.volume_lifecycle_mode == "Ephemeral"
    }

    pub(super) fn is_same_volume(&self, other: &Self) -> bool {
        self.volume_handle == other.volume_handle && self.driver_name == other.driver_name
    }
}

pub(super) fn write(directory: &Path, record: &CsiVolumeRecord) -> Result<(), VolumeError> {
    local::create_dir(directory, 0o750)?;
    let file = directory.join(RECORD_FILE);
    let new = directory.join("vol_data.new");
    let text = serde_json::to_vec(record).unwrap_or_default();
    std::fs::write(&new, text).map_err(io_error("write", &new))?;
    std::fs::rename(&new, &file).map_err(io_error("write", &file))
}

pub(super) fn remove(directory: &Path) -> Result<(), VolumeError> {
    let file = directory.join(RECORD_FILE);
    match std::fs::remove_file(&file) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        outcome => outcome.map_err(io_error("remove", &file)),
    }
}

pub(super) fn read(volume_dir: &Path) -> Option<CsiVolumeRecord> {
    let text = std::fs::read(volume_dir.join(RECORD_FILE)).ok()?;
    serde_json::from_slice(&text).ok()
}

/// The recorded volumes of one pod or driver, with their directories.
pub(super) fn list(directory: &Path) -> Vec<(PathBuf, CsiVolumeRecord)> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let found = |volume_dir: PathBuf| read(&volume_dir).map(|record| (volume_dir, record));
    entries.filter_map(|entry| found(entry.path())).collect()
}

/// The recorded volumes of all pods.
pub(super) fn all(root: &Path) -> Vec<(PathBuf, CsiVolumeRecord)> {
    let pods = std::fs::read_dir(root.join("pods")).into_iter().flatten().flatten();
    pods.flat_map(|pod| list(&pod.path().join("volumes").join(PLUGIN_DIR)))
        .collect()
}

/// The volumes that could not be unstaged with their last pod.
pub(super) fn awaiting_unstage(root: &Path) -> Vec<(PathBuf, CsiVolumeRecord)> {
    let used = all(root);
    let mut unused = staged(root);
    unused.retain(|(_, record)| !used.iter().any(|(_, other)| other.is_same_volume(record)));
    unused
}

/// The volumes that may be staged.
pub(super) fn staged(root: &Path) -> Vec<(PathBuf, CsiVolumeRecord)> {
    let drivers = std::fs::read_dir(root.join(STAGING_DIR))
        .into_iter()
        .flatten()
        .flatten();
    drivers.flat_map(|driver| list(&driver.path())).collect()
}

/// The persistent volumes recorded on disk, by their names in the node status.
pub fn in_use(root: &Path) -> BTreeSet<String> {
    let records = all(root)
        .into_iter()
        .chain(staged(root))
        .filter(|(_, record)| !record.is_ephemeral());
    let name =
        |(_, record): (PathBuf, CsiVolumeRecord)| attachment::volume_name(&record.driver_name, &record.volume_handle);
    let luns = crate::san::recorded_volumes(root).into_iter();
    let luns = luns.map(|volume| attachment::volume_name(attachment::SAN_ATTACHER, &volume));
    records.map(name).chain(luns).collect()
}
