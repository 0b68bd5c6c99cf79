//! Removes a daemon's directory, which may be on its own disk and have unrelated mounts below it.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use keelson_host::node::host_state::STORE_PARTS;
use keelson_host::system::host;
use nix::mount::{MntFlags, umount2};

/// Belongs to the file system, not to the daemon.
pub(super) const LOST_AND_FOUND: &str = "lost+found";

/// Removes a file or a directory, and returns the mount points that were emptied instead. The directory `spared` is
/// kept with its contents, under whatever path it is found, because pod volumes may share the daemon's disk.
pub fn wipe(path: &Path, spared: &Path) -> Result<Vec<PathBuf>> {
    let context = || path.display().to_string();
    if !path.is_dir() {
        return fs::remove_file(path).with_context(context).map(|()| Vec::new());
    }
    // Paths in the mount table contain no symbolic links.
    let real = path.canonicalize().with_context(context)?;
    if path.is_symlink() {
        // The target may hold more than the daemon's files, so emptying it is the administrator's decision.
        let mut entries = fs::read_dir(&real).with_context(context)?.flatten();
        ensure!(
            entries.all(|entry| entry.file_name() == LOST_AND_FOUND),
            "{} is a symbolic link to {}, which still holds data: unmount anything mounted below it, empty it, and run `keelson reset` again",
            path.display(),
            real.display()
        );
        return Ok(Vec::new());
    }
    let is_own = |mount: &PathBuf| is_own_mount(&real, mount);
    // The data in other mounts, such as pod volumes or a backup share, must be kept.
    for mount in host::mounts_below(&real)?.iter().filter(|mount| !is_own(mount)) {
        umount2(mount, MntFlags::MNT_DETACH).with_context(|| format!("cannot unmount {}", mount.display()))?;
    }
    let mut kept = host::mounts_below(&real)?;
    ensure!(
        kept.iter().all(is_own),
        "{}: a file system is still mounted below it",
        path.display()
    );
    kept.dedup();
    let spared = fs::metadata(spared).ok().map(|found| (found.dev(), found.ino()));
    remove_tree(&real, &kept, spared).with_context(context)?;
    Ok(kept)
}

/// Whether a mount point holds the daemon's own data: its directory, a part of the store, or the kubelet's pod directories.
fn is_own_mount(directory: &Path, mount: &Path) -> bool {
    let mut parts = STORE_PARTS.iter().chain(&["pods"]);
    mount == directory || parts.any(|part| mount == directory.join(part))
}

/// Returns whether the directory was removed.
fn remove_tree(directory: &Path, mounts: &[PathBuf], spared: Option<(u64, u64)>) -> std::io::Result<bool> {
    let found = fs::symlink_metadata(directory)?;
    if spared == Some((found.dev(), found.ino())) {
        return Ok(false);
    }
    let is_mount = mounts.iter().any(|mount| mount == directory);
    let mut is_removable = !is_mount;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let path = entry.path();
        if !entry.file_type()?.is_dir() {
            fs::remove_file(path)?;
        } else if directory.ends_with("pods") {
            // Containers can nest directories arbitrarily deep here, which only the standard library's walk handles.
            fs::remove_dir_all(path)?;
        } else if !(is_mount && entry.file_name() == LOST_AND_FOUND) {
            is_removable &= remove_tree(&path, mounts, spared)?;
        }
    }
    if is_removable {
        fs::remove_dir(directory)?;
    }
    Ok(is_removable)
}

#[cfg(test)]
mod tests {
    use nix::mount::{MsFlags, mount};

    use super::*;

    /// Subdirectories of a temporary directory, bind-mounted onto one another to simulate disks.
    struct FakeHost(tempfile::TempDir);

    impl FakeHost {
        fn new(files: &[&str], mounts: &[(&str, &str)]) -> Self {
            let machine = Self(tempfile::tempdir().unwrap());
            for file in files.iter().map(|file| machine.path(file)) {
                fs::create_dir_all(file.parent().unwrap()).unwrap();
                fs::write(file, "data").unwrap();
            }
            for (disk, point) in mounts {
                let disk = machine.path(disk);
                let point = machine.path(point);
                let none = None::<&str>;
                fs::create_dir_all(&point).unwrap();
                mount(Some(&disk), &point, none, MsFlags::MS_BIND, none).expect("mount, as root");
                mount(none, &point, none, MsFlags::MS_PRIVATE, none).unwrap();
            }
            machine
        }

        fn path(&self, path: &str) -> PathBuf {
            self.0.path().join(path)
        }

        fn wipe(&self, path: &str) -> Result<Vec<PathBuf>> {
            wipe(&self.path(path), &self.path("volumes"))
        }

        fn has(&self, path: &str) -> bool {
            self.path(path).exists()
        }
    }

    impl Drop for FakeHost {
        fn drop(&mut self) {
            for mount in host::mounts_below(self.0.path()).unwrap() {
                let _ = umount2(&mount, MntFlags::MNT_DETACH);
            }
        }
    }

    #[test]
    fn own_disks_are_emptied_and_other_mounts_keep_their_data_as_root() {
        let machine = FakeHost::new(
            &[
                "disk/state/db",
                "disk/lost+found/1",
                "fast/1.log",
                "share/backup",
                "disk/pv/data",
            ],
            &[
                ("disk", "store"),
                ("fast", "store/raft"),
                ("share", "store/backups"),
                ("disk/pv", "volumes"),
            ],
        );
        assert_eq!(
            machine.wipe("store").unwrap(),
            ["store/raft", "store"].map(|path| machine.path(path))
        );
        assert!(!machine.has("disk/state") && !machine.has("fast/1.log"));
        assert!(machine.has("store/lost+found/1") && machine.has("share/backup") && machine.has("volumes/data"));
    }

    #[test]
    fn pod_volumes_survive_below_a_symlinked_parent_as_root() {
        let machine = FakeHost::new(
            &["pv/data", "var/kubelet/pods/1/hosts"],
            &[("pv", "var/kubelet/pods/1/volumes/pv")],
        );
        std::os::unix::fs::symlink("var", machine.path("link")).unwrap();
        assert_eq!(machine.wipe("link/kubelet").unwrap(), Vec::<PathBuf>::new());
        assert!(machine.has("pv/data") && !machine.has("var/kubelet"));
    }

    #[test]
    fn data_behind_a_symbolic_link_is_reported() {
        let machine = FakeHost::new(&["disk/raft/1.log"], &[]);
        std::os::unix::fs::symlink("disk", machine.path("store")).unwrap();
        let error = machine.wipe("store").unwrap_err().to_string();
        assert!(error.contains("disk, which still holds data"), "{error}");
        fs::remove_dir_all(machine.path("disk/raft")).unwrap();
        assert!(machine.wipe("store").is_ok());
    }
}
