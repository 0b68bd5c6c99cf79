//! Walks directories that containers can modify concurrently. Uses descriptors, so that symlinks are never followed and
//! depth is unlimited.

use crate::mount_table;
use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, OpenHow, ResolveFlag, open, openat, openat2};
use nix::sys::stat::{FileStat, Mode, SFlag, fstat, fstatat};
use nix::unistd::{UnlinkatFlags, unlinkat};
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::{AsFd, AsRawFd as _, OwnedFd};
use std::path::Path;

const DIR_FLAGS: OFlag = OFlag::O_RDONLY
    .union(OFlag::O_DIRECTORY)
    .union(OFlag::O_NOFOLLOW)
    .union(OFlag::O_CLOEXEC);

/// How to treat mounts inside a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MountHandling {
    Enter,
    Skip,
    /// Fail with an error.
    Refuse,
}

/// A directory entry.
pub struct WalkEntry<'a> {
    /// The parent directory.
    pub directory: &'a OwnedFd,
    pub name: &'a OsStr,
    /// May already be stale.
    pub stat: &'a FileStat,
}

impl WalkEntry<'_> {
    pub fn is_dir(&self) -> bool {
        is_dir(self.stat)
    }
}

fn is_dir(stat: &FileStat) -> bool {
    stat.st_mode & SFlag::S_IFMT.bits() == SFlag::S_IFDIR.bits()
}

/// A directory being walked, with its remaining entries.
struct WalkLevel {
    name: OsString,
    stat: FileStat,
    left: Vec<OsString>,
}

impl WalkLevel {
    fn new(directory: &OwnedFd, name: OsString) -> io::Result<Self> {
        let (stat, left) = (fstat(directory)?, list_names(directory)?);
        Ok(Self { name, stat, left })
    }
}

/// Opens a directory at a path that containers cannot change.
///
/// # Errors
///
/// On I/O errors, or if it is a symlink.
pub fn open_root(path: &Path) -> io::Result<OwnedFd> {
    Ok(open(path, DIR_FLAGS, Mode::empty())?)
}

/// Opens a subdirectory.
///
/// # Errors
///
/// On I/O errors, or if it is a symlink.
pub fn open_dir(parent: impl AsFd, name: &OsStr) -> io::Result<OwnedFd> {
    Ok(openat(parent, name, DIR_FLAGS, Mode::empty())?)
}

/// Lists a directory.
///
/// # Errors
///
/// On I/O errors.
pub fn list_names(directory: &OwnedFd) -> io::Result<Vec<OsString>> {
    let entries = std::fs::read_dir(format!("/proc/self/fd/{}", directory.as_raw_fd()))?;
    entries.map(|entry| Ok(entry?.file_name())).collect()
}

/// Visits everything under `top` in post-order, excluding `top` itself. Skips entries that vanish
/// meanwhile.
///
/// # Errors
///
/// If `visit` fails, on I/O errors, or if a directory is moved during the walk.
pub fn visit_all(
    top: OwnedFd,
    mounts: MountHandling,
    visit: &mut dyn FnMut(WalkEntry<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let mut directory = top;
    let mut levels = vec![WalkLevel::new(&directory, OsString::new())?];
    while let Some(level) = levels.last_mut() {
        if let Some(name) = level.left.pop() {
            let stat = match fstatat(&directory, name.as_os_str(), AtFlags::AT_SYMLINK_NOFOLLOW) {
                Err(Errno::ENOENT) => continue,
                stat => stat?,
            };
            if !is_dir(&stat) {
                visit(WalkEntry {
                    directory: &directory,
                    name: &name,
                    stat: &stat,
                })?;
                continue;
            }
            match enter(&directory, &name, mounts) {
                Ok(inner) => {
                    levels.push(WalkLevel::new(&inner, name)?);
                    directory = inner;
                }
                Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) => {}
                Err(Errno::EXDEV) if mounts == MountHandling::Skip => {}
                Err(errno) => return Err(errno.into()),
            }
            continue;
        }
        let Some(done) = levels.pop() else { break };
        let Some(above) = levels.last() else { break };
        // Going up through `..` needs only one descriptor, but a directory that was moved has a different parent.
        let parent = self::open_dir(&directory, OsStr::new(".."))?;
        let stat = fstat(&parent)?;
        if (stat.st_dev, stat.st_ino) != (above.stat.st_dev, above.stat.st_ino) {
            return Err(Errno::ESTALE.into());
        }
        directory = parent;
        visit(WalkEntry {
            directory: &directory,
            name: &done.name,
            stat: &done.stat,
        })?;
    }
    Ok(())
}

fn enter(parent: &OwnedFd, name: &OsStr, mounts: MountHandling) -> nix::Result<OwnedFd> {
    if mounts == MountHandling::Enter {
        return openat(parent, name, DIR_FLAGS, Mode::empty());
    }
    let how = OpenHow::new().flags(DIR_FLAGS).resolve(ResolveFlag::RESOLVE_NO_XDEV);
    match openat2(parent, name, how) {
        Err(Errno::ENOSYS) => enter_same_mount(parent, name),
        inner => inner,
    }
}

/// `RESOLVE_NO_XDEV` for Linux before 5.6. A persistent volume may be mounted there, so if in doubt, treat it as a
/// mount.
fn enter_same_mount(parent: &OwnedFd, name: &OsStr) -> nix::Result<OwnedFd> {
    let inner = openat(parent, name, DIR_FLAGS, Mode::empty())?;
    match (mount_table::id_of(parent), mount_table::id_of(&inner)) {
        (Ok(outer), Ok(own)) if outer == own => Ok(inner),
        _ => Err(Errno::EXDEV),
    }
}

/// Removes a file or a directory tree, but never anything mounted in it: a mount requested by an earlier kubelet can
/// complete late.
///
/// # Errors
///
/// On I/O errors; a missing path is not an error.
pub fn remove(path: &Path) -> io::Result<()> {
    remove_while(path, &|| true)
}

/// As [`remove`], but asks `is_wanted` before it removes each entry of a directory.
///
/// # Errors
///
/// On I/O errors, and with [`io::ErrorKind::Interrupted`] once `is_wanted` returns false.
pub fn remove_while(path: &Path, is_wanted: &dyn Fn() -> bool) -> io::Result<()> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Ok(());
    };
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let parent = match open(parent, flags, Mode::empty()) {
        Err(Errno::ENOENT) => return Ok(()),
        parent => parent?,
    };
    match unlinkat(&parent, name, UnlinkatFlags::NoRemoveDir) {
        Err(Errno::EISDIR) => {}
        Err(Errno::ENOENT) => return Ok(()),
        outcome => return Ok(outcome?),
    }
    let inner = enter(&parent, name, MountHandling::Refuse)?;
    visit_all(inner, MountHandling::Refuse, &mut |found| {
        if !is_wanted() {
            return Err(io::ErrorKind::Interrupted.into());
        }
        let how = match found.is_dir() {
            true => UnlinkatFlags::RemoveDir,
            false => UnlinkatFlags::NoRemoveDir,
        };
        match unlinkat(found.directory, found.name, how) {
            Err(Errno::ENOENT) => Ok(()),
            outcome => Ok(outcome?),
        }
    })?;
    Ok(unlinkat(&parent, name, UnlinkatFlags::RemoveDir)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::sys::stat::mkdirat;

    #[test]
    fn walk_is_post_order_and_does_not_follow_symlinks() -> io::Result<()> {
        let top = tempfile::tempdir()?;
        let path = top.path();
        std::fs::create_dir_all(path.join("a/b"))?;
        std::fs::write(path.join("a/b/file"), "x")?;
        std::os::unix::fs::symlink("/etc", path.join("a/link"))?;
        let mut seen = Vec::new();
        visit_all(super::open_root(path)?, MountHandling::Enter, &mut |found| {
            seen.push((found.name.to_string_lossy().into_owned(), found.is_dir()));
            Ok(())
        })?;
        let at = |name: &str| seen.iter().position(|(seen, _)| seen == name);
        assert_eq!(seen.len(), 4, "{seen:?}");
        assert!(
            at("file") < at("b") && at("b") < at("a") && at("link") < at("a"),
            "{seen:?}"
        );
        assert!(seen.contains(&("link".into(), false)));
        assert!(super::open_root(&path.join("a/link")).is_err());
        Ok(())
    }

    #[test]
    fn mounts_are_detected_without_openat2() -> io::Result<()> {
        let root = open_root(Path::new("/"))?;
        assert_eq!(enter_same_mount(&root, OsStr::new("proc")).err(), Some(Errno::EXDEV));
        assert!(enter_same_mount(&root, OsStr::new(".")).is_ok());
        Ok(())
    }

    #[test]
    fn deeply_nested_directories_are_removed() -> io::Result<()> {
        // Deeper than PATH_MAX and the usual open file limit allow.
        const DEPTH: usize = 2500;
        let top = tempfile::tempdir()?;
        let path = top.path().join("volume");
        std::fs::create_dir(&path)?;
        let mut inner = super::open_root(&path)?;
        for _ in 0..DEPTH {
            mkdirat(&inner, "d", Mode::S_IRWXU)?;
            inner = open_dir(&inner, OsStr::new("d"))?;
        }
        let mut count = 0;
        visit_all(super::open_root(&path)?, MountHandling::Skip, &mut |_| {
            count += 1;
            Ok(())
        })?;
        assert_eq!(count, DEPTH);
        remove(&path)?;
        assert!(!path.exists());
        remove(&path)
    }
}
