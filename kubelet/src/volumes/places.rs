//! Where a pod's volumes are, in a file beside them: a kubelet that starts while nobody can be asked goes on with what is there.

use super::local::{create_dir, failed};
use super::{Places, VolumeError, group};
use crate::kept;
use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// In a pod's folder.
const FILE: &str = "volumes.json";

#[derive(Default, Deserialize, Serialize)]
struct Known {
    /// What was mounted goes with the boot.
    boot: String,
    places: Places,
}

/// Notes where volumes are. `folder` is the pod's.
pub(super) fn write(folder: &Path, places: Places) -> Result<(), VolumeError> {
    let boot = group::boot()?;
    create_dir(folder, 0o750)?;
    let file = folder.join(FILE);
    kept::write(&file, &Known { boot, places }).map_err(failed("write", &file))
}

/// Those of this boot.
pub(super) fn read(folder: &Path) -> Result<Places, VolumeError> {
    let (known, boot): (Known, _) = (kept::read(&folder.join(FILE)), group::boot()?);
    Ok(if known.boot == boot {
        known.places
    } else {
        Places::new()
    })
}

/// The folders of the pods whose containers mount exactly this path. `root` is the kubelet's folder.
pub(super) fn users(root: &Path, path: &Path) -> Result<Vec<PathBuf>, VolumeError> {
    let mut users = Vec::new();
    for pod in std::fs::read_dir(root.join("pods")).into_iter().flatten().flatten() {
        if read(&pod.path())?.values().any(|place| place == path) {
            users.push(pod.path());
        }
    }
    Ok(users)
}

/// Forgets them, before they are taken down.
pub(super) fn forget(folder: &Path) -> Result<(), VolumeError> {
    let file = folder.join(FILE);
    match std::fs::remove_file(&file) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(failed("remove", &file)(error)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_outlive_a_kubelet_and_no_boot() -> anyhow::Result<()> {
        let root = tempfile::tempdir()?;
        let folder = root.path().join("uid");
        let places: Places = [("data".to_owned(), PathBuf::from("/mnt/data"))].into();
        assert_eq!(read(&folder)?, Places::new(), "as after an earlier kubelet");
        write(&folder, places.clone())?;
        assert_eq!(read(&folder)?, places);
        let boot = "another".to_owned();
        kept::write(
            &folder.join(FILE),
            &Known {
                boot,
                places: places.clone(),
            },
        )?;
        assert_eq!(read(&folder)?, Places::new());
        write(&folder, places)?;
        forget(&folder)?;
        forget(&folder)?;
        assert_eq!(read(&folder)?, Places::new());
        Ok(())
    }
}
