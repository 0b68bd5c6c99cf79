//! Masks the per-CPU thermal throttle counters, a side channel to other workloads. Unlike `security`'s masked paths, an
//! empty directory is bind-mounted over each: runc creates a file system per masked directory, and a hundred per
//! container overwhelm old kernels.

use proto::cri;
use std::path::{Path, PathBuf};

/// One directory per CPU, where the hardware has them. They vanish when a CPU goes offline, and mounting over a missing
/// one would fail.
pub fn throttle_directories() -> Vec<PathBuf> {
    find_in(Path::new("/sys/devices/system/cpu"))
}

fn find_in(processors: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(processors).into_iter().flatten().flatten();
    let mut found: Vec<PathBuf> = entries
        .map(|entry| entry.path().join("thermal_throttle"))
        .filter(|path| path.is_dir())
        .collect();
    found.sort();
    found
}

/// Mounts `empty` over the directories.
pub fn masks(directories: &[PathBuf], empty: &Path) -> Vec<cri::Mount> {
    let mask = |directory: &PathBuf| cri::Mount {
        container_path: directory.to_string_lossy().into_owned(),
        host_path: empty.to_string_lossy().into_owned(),
        readonly: true,
        ..Default::default()
    };
    directories.iter().map(mask).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_thermal_throttle_directory_is_masked() -> std::io::Result<()> {
        let sys = tempfile::tempdir()?;
        for directory in ["cpu0/thermal_throttle", "cpu1/thermal_throttle", "cpu2/cache", "power"] {
            std::fs::create_dir_all(sys.path().join(directory))?;
        }
        let directories = find_in(sys.path());
        assert_eq!(directories.len(), 2);
        let masks = masks(&directories, Path::new("/empty"));
        assert!(masks.iter().all(|mask| mask.readonly && mask.host_path == "/empty"));
        assert!(
            masks
                .iter()
                .any(|mask| mask.container_path.ends_with("cpu1/thermal_throttle"))
        );
        Ok(())
    }
}
