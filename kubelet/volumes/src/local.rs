//! Volumes that are directories on the node: emptyDir, hostPath, and persistent volumes of these kinds.

use super::VolumeError;
use kubelet_base::{mount_table, walk};
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt, PermissionsExt as _};
use std::path::{Path, PathBuf};

/// The kernel's default, which upstream keeps: with the sticky bit, as a directory for temporary files needs.
pub(super) const TMPFS_MODE: u32 = 0o1777;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EmptyDirMedium {
    Disk,
    /// A tmpfs of this many bytes.
    Memory(i64),
    HugePages {
        /// Page size in bytes.
        page: i64,
        /// Maximum bytes; `None` leaves only the pod's limit.
        size: Option<i64>,
    },
}

/// Creates a world-writable emptyDir. Returns whether it is new.
pub(super) fn empty_dir(path: &Path, medium: EmptyDirMedium) -> Result<bool, VolumeError> {
    let is_new = match medium {
        EmptyDirMedium::Disk => !path.exists(),
        // A reboot loses the tmpfs but not its mount point.
        _ => !has_own_file_system(path)?,
    };
    create_dir(path, 0o777)?;
    match medium {
        EmptyDirMedium::Disk => {}
        EmptyDirMedium::Memory(bytes) => tmpfs(path, Some(bytes), TMPFS_MODE)?,
        EmptyDirMedium::HugePages { page, size } if is_new => {
            let size = size.map(|size| format!(",size={size}")).unwrap_or_default();
            let options = format!("mode=777,pagesize={page}{size}");
            let mounted = mount(
                Some("nodev"),
                path,
                Some("hugetlbfs"),
                MsFlags::empty(),
                Some(options.as_str()),
            );
            mounted.map_err(|errno| io_error("mount huge pages on", path)(errno.into()))?;
        }
        EmptyDirMedium::HugePages { .. } => {}
    }
    Ok(is_new)
}

/// Mounts a tmpfs unless one is already mounted.
pub(super) fn tmpfs(path: &Path, size: Option<i64>, mode: u32) -> Result<(), VolumeError> {
    if has_own_file_system(path)? {
        return Ok(());
    }
    let mut options = format!("mode={mode:o}");
    if let Some(size) = size {
        options.push_str(&format!(",size={size}"));
    }
    let mount = |options: &str| mount(Some("tmpfs"), path, Some("tmpfs"), MsFlags::empty(), Some(options));
    // Keep it from reaching the disk through swap. Linux before 6.4 does not support `noswap`.
    let mounted = match mount(&format!("{options},noswap")) {
        Err(Errno::EINVAL) => mount(&options),
        mounted => mounted,
    };
    mounted.map_err(|errno| io_error("mount tmpfs on", path)(errno.into()))
}

/// Whether `path` is on a different file system than its parent. Called for every volume each minute, so reading the
/// mount table would be quadratic.
fn has_own_file_system(path: &Path) -> Result<bool, VolumeError> {
    let device = |path: &Path| std::fs::metadata(path).map(|meta| meta.dev());
    match device(path).and_then(|own| Ok(own != device(&path.join(".."))?)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        found => found.map_err(io_error("stat", path)),
    }
}

/// Whether something is mounted exactly at `path`.
pub(super) fn is_mount_point(path: &Path) -> Result<bool, VolumeError> {
    Ok(!mount_points(path, |point, path| point == path)?.is_empty())
}

/// The mount points at and below `directory`, in mount order.
pub(super) fn mount_points_below(directory: &Path) -> Result<Vec<PathBuf>, VolumeError> {
    mount_points(directory, |point, directory| point.starts_with(directory))
}

fn mount_points(path: &Path, matches: fn(&Path, &Path) -> bool) -> Result<Vec<PathBuf>, VolumeError> {
    // The table has no symlinks, but the kubelet's root may be one. The path itself may be a hung mount.
    let resolved = || Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?));
    let path = resolved().unwrap_or_else(|| path.to_owned());
    let table = mount_table::read().map_err(io_error("read", Path::new(mount_table::PATH)))?;
    let points = table.into_iter().map(|mount| mount.point);
    Ok(points.filter(|point| matches(point, &path)).collect())
}

/// Removes a directory recursively, but never anything mounted in it.
pub(super) fn remove(directory: &Path) -> Result<(), VolumeError> {
    walk::remove(directory).map_err(io_error("remove", directory))
}

/// Checks or creates the path of a hostPath volume.
pub(super) fn host_path(path: &Path, kind: &str) -> Result<(), VolumeError> {
    match kind {
        "DirectoryOrCreate" if !path.exists() => return create_dir(path, 0o755),
        "FileOrCreate" if !path.exists() => {
            std::fs::write(path, b"").map_err(io_error("create", path))?;
            return set_mode(path, 0o644);
        }
        _ => {}
    }
    let meta = match std::fs::metadata(path) {
        Ok(meta) => meta,
        // The runtime creates a missing path as a directory.
        Err(error) if kind.is_empty() && error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(type_mismatch_error(path, kind)),
        Err(error) => return Err(io_error("stat", path)(error)),
    };
    let file_type = meta.file_type();
    let fits = match kind {
        "" => true,
        "Directory" | "DirectoryOrCreate" => file_type.is_dir(),
        "File" | "FileOrCreate" => file_type.is_file(),
        "Socket" => file_type.is_socket(),
        "CharDevice" => file_type.is_char_device(),
        "BlockDevice" => file_type.is_block_device(),
        other => return Err(VolumeError::HostPath(format!("{other} is an invalid volume type"))),
    };
    if fits {
        Ok(())
    } else {
        Err(type_mismatch_error(path, kind))
    }
}

fn type_mismatch_error(path: &Path, kind: &str) -> VolumeError {
    let what = match kind {
        "Directory" | "DirectoryOrCreate" => "directory",
        "File" | "FileOrCreate" => "file",
        "Socket" => "socket file",
        "CharDevice" => "character device",
        _ => "block device",
    };
    VolumeError::HostPath(format!("{} is not a {what}", path.display()))
}

/// Creates a directory with exactly this mode, regardless of the umask.
pub(super) fn create_dir(path: &Path, mode: u32) -> Result<(), VolumeError> {
    if path.is_dir() {
        return Ok(());
    }
    std::fs::create_dir_all(path).map_err(io_error("create", path))?;
    set_mode(path, mode)
}

fn set_mode(path: &Path, mode: u32) -> Result<(), VolumeError> {
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).map_err(io_error("change mode of", path))
}

pub(super) fn io_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> VolumeError {
    let path = path.to_path_buf();
    move |source| VolumeError::Io {
        operation,
        path,
        source,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_path_types_are_checked() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let file = directory.path().join("f");
        let sub = directory.path().join("d/e");
        assert!(host_path(&file, "").is_ok());
        assert!(host_path(&file, "File").is_err());
        host_path(&file, "FileOrCreate")?;
        host_path(&file, "File")?;
        host_path(&sub, "DirectoryOrCreate")?;
        host_path(&sub, "Directory")?;
        let message = host_path(&sub, "File").err().map(|error| error.to_string());
        assert_eq!(
            message,
            Some(format!("hostPath type check failed: {} is not a file", sub.display()))
        );
        Ok(())
    }

    #[test]
    fn memory_volume_is_not_swapped_as_root() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let release = std::fs::read_to_string("/proc/sys/kernel/osrelease")?;
        let mut release = release.split('.').map_while(|part| part.parse::<u32>().ok());
        let can = (release.next(), release.next()) >= (Some(6), Some(4));
        testing::require_root();
        let path = directory.path().join("v");
        assert!(empty_dir(&path, EmptyDirMedium::Memory(1 << 20))?);
        let is_new = empty_dir(&path, EmptyDirMedium::Memory(1 << 20));
        let table = std::fs::read_to_string("/proc/self/mountinfo");
        nix::mount::umount2(&path, nix::mount::MntFlags::MNT_DETACH)?;
        assert!(!is_new?);
        let (path, table) = (path.display().to_string(), table?);
        let line = table.lines().find(|line| line.contains(&path)).unwrap_or_default();
        assert_eq!(line.ends_with("noswap") || line.contains("noswap,"), can, "{line}");
        Ok(())
    }

    #[test]
    fn removal_spares_mounted_data_as_root() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let (data, pod) = (directory.path().join("data"), directory.path().join("pod"));
        std::fs::create_dir(&data)?;
        std::fs::write(data.join("file"), "x")?;
        std::fs::create_dir_all(pod.join("volumes/in"))?;
        std::fs::write(pod.join("volumes/in/file"), "x")?;
        std::os::unix::fs::symlink(&data, pod.join("volumes/link"))?;
        testing::require_root();
        let path = pod.join("volumes/late");
        std::fs::create_dir(&path)?;
        mount(Some(&data), &path, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
        let refused = remove(&pod);
        nix::mount::umount2(&path, nix::mount::MntFlags::MNT_DETACH)?;
        assert!(refused.is_err());
        remove(&pod)?;
        assert!(!pod.exists() && data.join("file").exists());
        remove(&pod)?;
        Ok(remove(&pod.join("volumes"))?)
    }
}
