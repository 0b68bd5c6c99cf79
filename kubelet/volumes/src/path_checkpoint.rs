//! Checkpoints a pod's volume paths, so that a kubelet that starts while the API server is unreachable can keep using
//! them.

use super::local::{create_dir, io_error};
use super::{VolumeError, VolumePaths, fs_group};
use kubelet_base::state_file;
use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// In a pod's directory.
const CHECKPOINT_FILE: &str = "volumes.json";

#[derive(Default, Deserialize, Serialize)]
struct VolumePathCheckpoint {
    /// The boot ID, since mounts do not survive a reboot.
    boot: String,
    places: VolumePaths,
}

/// `directory` is the pod's directory.
pub(super) fn write(directory: &Path, places: VolumePaths) -> Result<(), VolumeError> {
    let boot = fs_group::boot_id()?;
    create_dir(directory, 0o750)?;
    let file = directory.join(CHECKPOINT_FILE);
    state_file::write(&file, &VolumePathCheckpoint { boot, places }).map_err(io_error("write", &file))
}

/// Empty if the checkpoint is from an earlier boot.
pub(super) fn read(directory: &Path) -> Result<VolumePaths, VolumeError> {
    let (checkpoint, boot): (VolumePathCheckpoint, _) =
        (state_file::read(&directory.join(CHECKPOINT_FILE)), fs_group::boot_id()?);
    Ok(if checkpoint.boot == boot {
        checkpoint.places
    } else {
        VolumePaths::new()
    })
}

/// The directories of the pods whose containers mount exactly this path. `root` is the kubelet's directory.
pub(super) fn users(root: &Path, path: &Path) -> Result<Vec<PathBuf>, VolumeError> {
    let mut users = Vec::new();
    for pod in std::fs::read_dir(root.join("pods")).into_iter().flatten().flatten() {
        if read(&pod.path())?.values().any(|host_path| host_path == path) {
            users.push(pod.path());
        }
    }
    Ok(users)
}

/// Call before the volumes are torn down.
pub(super) fn remove(directory: &Path) -> Result<(), VolumeError> {
    let file = directory.join(CHECKPOINT_FILE);
    match std::fs::remove_file(&file) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(io_error("remove", &file)(error)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_survive_a_kubelet_restart_but_not_a_reboot() -> anyhow::Result<()> {
        let root = tempfile::tempdir()?;
        let directory = root.path().join("uid");
        let paths: VolumePaths = [("data".to_owned(), PathBuf::from("/mnt/data"))].into();
        assert_eq!(read(&directory)?, VolumePaths::new(), "as after an earlier kubelet");
        write(&directory, paths.clone())?;
        assert_eq!(read(&directory)?, paths);
        let boot = "another".to_owned();
        state_file::write(
            &directory.join(CHECKPOINT_FILE),
            &VolumePathCheckpoint {
                boot,
                places: paths.clone(),
            },
        )?;
        assert_eq!(read(&directory)?, VolumePaths::new());
        write(&directory, paths)?;
        remove(&directory)?;
        remove(&directory)?;
        assert_eq!(read(&directory)?, VolumePaths::new());
        Ok(())
    }
}
