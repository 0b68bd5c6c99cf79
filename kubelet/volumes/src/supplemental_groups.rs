//! Groups that PersistentVolumes add to the containers that use them. They are recorded as empty files in the pod's
//! directory, so that a container can restart while the API server is unreachable.

use super::VolumeError;
use super::local::{create_dir, io_error};
use api::Object as _;
use api::core::v1::PersistentVolume;
use std::path::Path;

const ANNOTATION: &str = "pv.beta.kubernetes.io/gid";
const RECORDS_DIR: &str = "supplemental-groups";

/// As upstream, a value that is not a number adds no group.
pub(super) fn of_volume(volume: &PersistentVolume) -> Option<u32> {
    volume.annotations().get(ANNOTATION)?.parse().ok()
}

pub(super) fn record(pod_directory: &Path, group: u32) -> Result<(), VolumeError> {
    let directory = pod_directory.join(RECORDS_DIR);
    create_dir(&directory, 0o750)?;
    std::fs::write(directory.join(group.to_string()), "").map_err(io_error("write in", &directory))
}

pub fn recorded(pod_directory: &Path) -> Vec<i64> {
    let entries = std::fs::read_dir(pod_directory.join(RECORDS_DIR))
        .into_iter()
        .flatten()
        .flatten();
    entries
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect()
}
