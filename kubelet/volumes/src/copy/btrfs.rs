//! Temporary read-only snapshots of a Btrfs subvolume.
//!
//! Volumes are plain directories and files, so a snapshot is of the subvolume around them, which is often the root file
//! system. It is therefore kept in a staging directory, which only root can enter, and only for one pass.

use std::collections::BTreeSet;
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use kubelet_base::walk;
use nix::errno::Errno;
use nix::fcntl::{OpenHow, ResolveFlag, openat2};
use nix::sys::statfs::{BTRFS_SUPER_MAGIC, statfs};
use parking_lot::Mutex;

use super::mirror::PATH_FLAGS;

const BTRFS_IOC_SNAP_CREATE_V2: libc::Ioctl = 0x5000_9417;
const BTRFS_IOC_SNAP_DESTROY: libc::Ioctl = 0x5000_940f;
const BTRFS_SUBVOL_RDONLY: u64 = 2;
/// Of every subvolume's top directory.
const ROOT_INODE: u64 = 256;
/// Of the empty directory that a snapshot has in place of a nested subvolume.
const PLACEHOLDER_INODE: u64 = 2;
const SNAPSHOT_NAME: &str = "btrfs-snapshot";

/// `struct btrfs_ioctl_vol_args_v2`.
#[repr(C)]
struct CreateArguments {
    source: i64,
    transaction: u64,
    flags: u64,
    unused: [u64; 4],
    name: [u8; 4040],
}

/// `struct btrfs_ioctl_vol_args`.
#[repr(C)]
struct DestroyArguments {
    unused: i64,
    name: [u8; 4088],
}

fn padded_name<const LENGTH: usize>() -> [u8; LENGTH] {
    let mut name = [0; LENGTH];
    name[..SNAPSHOT_NAME.len()].copy_from_slice(SNAPSHOT_NAME.as_bytes());
    name
}

pub(super) struct Subvolume {
    path: PathBuf,
    root: File,
    /// Each subvolume has its own.
    device: u64,
}

impl Subvolume {
    /// The subvolume that has all `volumes`. `None` if none of them is on Btrfs.
    pub(super) fn containing(volumes: &[&Path]) -> io::Result<Option<Self>> {
        let is_on_btrfs = |path: &Path| statfs(path).is_ok_and(|found| found.filesystem_type() == BTRFS_SUPER_MAGIC);
        let Some(first) = volumes.iter().find(|volume| is_on_btrfs(volume)) else {
            return Ok(None);
        };
        let first = first.canonicalize()?;
        let device = first.metadata()?.dev();
        let path = first.ancestors().find(|path| {
            path.metadata()
                .is_ok_and(|found| found.dev() == device && found.ino() == ROOT_INODE)
        });
        let path = path.ok_or_else(behind_bind_mount)?;
        let subvolume = Self {
            path: path.to_owned(),
            root: walk::open_root(path)?.into(),
            device,
        };
        for volume in volumes {
            subvolume.open_volume(&subvolume.root, volume)?;
        }
        Ok(Some(subvolume))
    }

    /// Opens `volume` below `root`, which is this subvolume or a snapshot of it.
    fn open_volume(&self, root: &File, volume: &Path) -> io::Result<File> {
        let volume = volume.canonicalize()?;
        let original = volume.metadata()?;
        if original.dev() != self.device {
            return Err(io::Error::other("the volumes of a group are in different subvolumes"));
        }
        let relative = volume.strip_prefix(&self.path).map_err(|_| behind_bind_mount())?;
        let how = OpenHow::new()
            .flags(PATH_FLAGS)
            .resolve(ResolveFlag::RESOLVE_NO_XDEV | ResolveFlag::RESOLVE_NO_SYMLINKS);
        let found = match openat2(root, &Path::new(".").join(relative), how) {
            Err(Errno::EXDEV) => return Err(behind_bind_mount()),
            found => File::from(found?),
        };
        if found.metadata()?.ino() != original.ino() {
            return Err(io::Error::other("the volume was replaced"));
        }
        Ok(found)
    }

    /// Writes now what a snapshot would have to write during the pause.
    pub(super) fn sync(&self) -> io::Result<()> {
        // The first call can take long, and the second writes what has accumulated meanwhile.
        nix::unistd::syncfs(&self.root)?;
        Ok(nix::unistd::syncfs(&self.root)?)
    }

    /// Has every write that ended before the call, but only some of those during it.
    pub(super) fn snapshot<'a>(&'a self, staging: &'a Path) -> io::Result<Snapshot<'a>> {
        let directory = walk::open_root(staging)?;
        let arguments = CreateArguments {
            source: self.root.as_raw_fd().into(),
            transaction: 0,
            flags: BTRFS_SUBVOL_RDONLY,
            unused: [0; 4],
            name: padded_name(),
        };
        // SAFETY: the call reads a structure with this layout.
        let result = unsafe { libc::ioctl(directory.as_raw_fd(), BTRFS_IOC_SNAP_CREATE_V2, &raw const arguments) };
        match Errno::result(result) {
            Ok(_) => Ok(Snapshot { origin: self, staging }),
            Err(Errno::ETXTBSY) => Err(io::Error::other("the subvolume has an active swap file")),
            Err(Errno::EXDEV | Errno::ENOTTY) => Err(io::Error::other("the copy is on another file system")),
            Err(errno) => Err(errno.into()),
        }
    }
}

fn behind_bind_mount() -> io::Error {
    io::Error::other("a bind mount hides the top directory of the subvolume")
}

/// Deleted on drop.
pub(super) struct Snapshot<'a> {
    origin: &'a Subvolume,
    staging: &'a Path,
}

impl Snapshot<'_> {
    /// Opens the snapshot's version of `volume` as a path.
    pub(super) fn open(&self, volume: &Path) -> io::Result<File> {
        let root = File::from(walk::open_root(&self.staging.join(SNAPSHOT_NAME))?);
        self.origin.open_volume(&root, volume)
    }

    /// The device number of the originals. All else that identifies a file is the same in the snapshot.
    pub(super) fn original_device(&self) -> u64 {
        self.origin.device
    }
}

impl Drop for Snapshot<'_> {
    fn drop(&mut self) {
        // The removal of the staging directory tries again, and reports the error.
        let _ = remove_snapshot(self.staging);
    }
}

/// Whether a file of a snapshot stands for a nested subvolume, whose data the snapshot lacks.
pub(super) fn is_placeholder(metadata: &Metadata) -> bool {
    metadata.is_dir() && metadata.ino() == PLACEHOLDER_INODE
}

/// Deletes the snapshot in a staging directory, if it has one.
pub(super) fn remove_snapshot(staging: &Path) -> io::Result<()> {
    let snapshot = staging.join(SNAPSHOT_NAME).symlink_metadata();
    if !snapshot.is_ok_and(|found| found.is_dir() && found.ino() == ROOT_INODE) {
        return Ok(());
    }
    let directory = walk::open_root(staging)?;
    let arguments = DestroyArguments {
        unused: 0,
        name: padded_name(),
    };
    // SAFETY: the call reads a structure with this layout.
    Errno::result(unsafe { libc::ioctl(directory.as_raw_fd(), BTRFS_IOC_SNAP_DESTROY, &raw const arguments) })?;
    Ok(())
}

/// Logs each reason once. It is no failure for `keelson status`, because the copy continues. No reason has a path, so
/// there are few.
pub(super) fn log_fallback(reason: &io::Error) {
    static LOGGED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    if LOGGED.lock().insert(reason.to_string()) {
        tracing::warn!(
            %reason,
            remedy = "keep the volumes in one mounted subvolume without swap files or nested subvolumes",
            "cannot use a Btrfs snapshot, so pods stay paused while their last changes are copied"
        );
    }
}
