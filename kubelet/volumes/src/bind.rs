//! The bind mount of a `local` volume in a pod's directory, where backup agents look for it.
//!
//! The mount also records that the pod uses the volume: it survives a kubelet restart, but not a reboot.

use super::VolumeError;
use super::local::{create_dir, io_error};
use kubelet_base::mount_table::{self, MountEntry};
use nix::fcntl::{OFlag, open};
use nix::mount::{MsFlags, mount};
use nix::sys::stat::Mode;
use nix::sys::statvfs::{FsFlags, statvfs};
use std::io;
use std::path::{Path, PathBuf};

/// The directory of a pod's local volumes, inside its volumes directory.
pub(super) const KIND: &str = "kubernetes.io~local-volume";

/// Whether a path is that of a pod's local volume.
pub(super) fn is_local_volume_path(path: &Path) -> bool {
    path.parent()
        .is_some_and(|parent| parent.ends_with(Path::new("volumes").join(KIND)))
}

/// The subset of a volume's `mountOptions` that a bind mount supports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BindMountOptions {
    flags: MsFlags,
    /// Options that apply to the file system, which is already mounted.
    pub unsupported: Vec<String>,
}

impl BindMountOptions {
    /// If two options conflict, the last one wins, as with mount(8).
    pub(super) fn parse(options: &[String]) -> Self {
        let atime = MsFlags::MS_NOATIME | MsFlags::MS_RELATIME | MsFlags::MS_STRICTATIME;
        let (mut flags, mut unsupported, none) = (MsFlags::empty(), Vec::new(), MsFlags::empty());
        for option in options.iter().flat_map(|option| option.split(',')).map(str::trim) {
            let (set, clear) = match option {
                "ro" => (MsFlags::MS_RDONLY, none),
                "rw" => (none, MsFlags::MS_RDONLY),
                "noexec" => (MsFlags::MS_NOEXEC, none),
                "exec" => (none, MsFlags::MS_NOEXEC),
                "nosuid" => (MsFlags::MS_NOSUID, none),
                "suid" => (none, MsFlags::MS_NOSUID),
                "nodev" => (MsFlags::MS_NODEV, none),
                "dev" => (none, MsFlags::MS_NODEV),
                "nodiratime" => (MsFlags::MS_NODIRATIME, none),
                "diratime" => (none, MsFlags::MS_NODIRATIME),
                "noatime" => (MsFlags::MS_NOATIME, atime),
                "relatime" => (MsFlags::MS_RELATIME, atime),
                "strictatime" => (MsFlags::MS_STRICTATIME, atime),
                "" | "defaults" | "bind" | "rbind" => (none, none),
                other => {
                    unsupported.push(other.to_owned());
                    continue;
                }
            };
            flags = flags.difference(clear) | set;
        }
        Self { flags, unsupported }
    }

    pub(super) fn is_read_only(&self) -> bool {
        self.flags.contains(MsFlags::MS_RDONLY)
    }

    /// Whether the bind mount is the same as its source.
    pub(super) fn is_empty(&self) -> bool {
        self.flags.is_empty()
    }
}

fn mount_id(path: &Path) -> io::Result<u64> {
    mount_table::id_of(open(path, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?)
}

/// Whether something is mounted at `target`.
pub(super) fn is_mounted(target: &Path) -> Result<bool, VolumeError> {
    let parent = target.parent().unwrap_or(target);
    match mount_id(target).and_then(|own| Ok(own != mount_id(parent)?)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        found => found.map_err(io_error("inspect", target)),
    }
}

/// Mounts `source`, with the mounts below it, at `target`. [`configure`] must follow.
pub(super) fn attach(source: &Path, target: &Path) -> Result<(), VolumeError> {
    create_dir(target, 0o750)?;
    let flags = MsFlags::MS_BIND | MsFlags::MS_REC;
    mount(Some(source), target, None::<&str>, flags, None::<&str>)
        .map_err(|errno| io_error("bind-mount the volume at", target)(errno.into()))
}

/// Sets the propagation and the options of the mount at `target`. Idempotent.
pub(super) fn configure(target: &Path, options: &BindMountOptions) -> Result<(), VolumeError> {
    let change = |flags| mount(None::<&str>, target, None::<&str>, flags, None::<&str>);
    let configure = || {
        // If the mount were a peer of the source, unmounting it would also unmount the administrator's mounts below
        // the source.
        change(MsFlags::MS_SLAVE | MsFlags::MS_REC)?;
        // The runtime requires this for `mountPropagation`.
        change(MsFlags::MS_SHARED | MsFlags::MS_REC)?;
        if options.is_empty() {
            return Ok(());
        }
        // A remount clears any restrictions that it does not specify.
        let (present, mut flags) = (statvfs(target)?.flags(), options.flags);
        for (restriction, flag) in [
            (FsFlags::ST_RDONLY, MsFlags::MS_RDONLY),
            (FsFlags::ST_NOEXEC, MsFlags::MS_NOEXEC),
            (FsFlags::ST_NOSUID, MsFlags::MS_NOSUID),
            (FsFlags::ST_NODEV, MsFlags::MS_NODEV),
        ] {
            if present.contains(restriction) {
                flags |= flag;
            }
        }
        change(MsFlags::MS_REMOUNT | MsFlags::MS_BIND | flags)
    };
    configure().map_err(|errno| io_error("set the mount options of", target)(errno.into()))
}

/// The directories of the pods that have `source` mounted, under whichever PersistentVolume. `root` is the kubelet's directory.
pub(super) fn users(root: &Path, source: &Path) -> io::Result<Vec<PathBuf>> {
    let (pods, source) = (root.canonicalize()?.join("pods"), source.canonicalize()?);
    let uids = users_in(&mount_table::read()?, &pods, mount_id(&source)?, &source);
    Ok(uids.into_iter().map(|uid| root.join("pods").join(uid)).collect())
}

/// Uses only the mount table, because a `stat` of another pod's volume can hang. `id` is the mount that contains
/// `source`.
fn users_in(table: &[MountEntry], pods: &Path, id: u64, source: &Path) -> Vec<PathBuf> {
    let Some(outer) = table.iter().find(|mount| mount.id == id) else {
        return Vec::new();
    };
    let directory = outer.root.join(source.strip_prefix(&outer.point).unwrap_or(source));
    let same = table
        .iter()
        .filter(|mount| mount.device == outer.device && mount.root == directory && is_local_volume_path(&mount.point));
    same.filter_map(|mount| mount.point.strip_prefix(pods).ok()?.iter().next().map(PathBuf::from))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_options_become_flags() {
        for (options, flags, unsupported) in [
            (&["defaults"][..], MsFlags::empty(), &[][..]),
            (&["noexec, nosuid"], MsFlags::MS_NOEXEC | MsFlags::MS_NOSUID, &[]),
            (&["ro", "rw"], MsFlags::empty(), &[]),
            (&["relatime", "noatime", "discard"], MsFlags::MS_NOATIME, &["discard"]),
        ] {
            let parsed = BindMountOptions::parse(&options.iter().map(ToString::to_string).collect::<Vec<_>>());
            assert_eq!(parsed.flags, flags, "{options:?}");
            assert_eq!(parsed.unsupported, unsupported, "{options:?}");
        }
    }

    #[test]
    fn users_are_found_by_file_system_and_directory() {
        let table = mount_table::parse(
            b"1 0 8:1 / / rw\n\
              2 1 8:2 /subvolume /mnt rw\n\
              3 1 8:2 /subvolume/db /k/pods/a/volumes/kubernetes.io~local-volume/one rw\n\
              4 1 8:2 /subvolume/db /k/pods/b/volumes/kubernetes.io~local-volume/other-name rw\n\
              5 1 8:1 /subvolume/db /k/pods/c/volumes/kubernetes.io~local-volume/other-disk rw\n\
              6 1 8:2 /subvolume /k/pods/d/volumes/kubernetes.io~local-volume/whole-disk rw\n\
              7 1 8:2 /subvolume/db /k/pods/d/volume-subpaths/v/c/0 rw\n",
        );
        let users = |source: &str| users_in(&table, Path::new("/k/pods"), 2, Path::new(source));
        assert_eq!(users("/mnt/db"), [Path::new("a"), Path::new("b")]);
        assert_eq!(users("/mnt"), [Path::new("d")]);
        assert!(users("/mnt/unused").is_empty());
    }
}
