//! `subPath` mounts: the path is resolved without following symlinks out of the volume, then bind-mounted, so that it
//! cannot be swapped after the check.

use super::VolumeError;
use super::local::{create_dir, io_error, is_mount_point};
use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat, openat2};
use nix::mount::{MsFlags, mount};
use nix::sys::stat::{Mode, mkdirat};
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
#[cfg(test)]
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Component, Path, PathBuf};

/// Bind-mounts `volume/sub` at `path` and returns `path`. A missing `sub` is created as a directory.
pub(super) fn bind(volume: &Path, sub: &str, path: PathBuf) -> Result<PathBuf, VolumeError> {
    if is_mount_point(&path)? {
        return Ok(path);
    }
    let found = open_sub_path(volume, Path::new(sub))?;
    let source = proc_fd_path(&found);
    let is_dir = std::fs::metadata(&source).map_err(io_error("stat", &source))?.is_dir();
    if is_dir {
        create_dir(&path, 0o750)?;
    } else {
        if let Some(parent) = path.parent() {
            create_dir(parent, 0o750)?;
        }
        std::fs::write(&path, b"").map_err(io_error("create", &path))?;
    }
    let flags = MsFlags::MS_BIND | MsFlags::MS_REC;
    mount(Some(&source), &path, None::<&str>, flags, None::<&str>)
        .map_err(|errno| io_error("bind-mount the subPath at", &path)(errno.into()))?;
    Ok(path)
}

/// The kernel refuses every absolute link, even one that stays in the volume. Such a link is replaced with its relative
/// form, and the kernel checks the result again.
fn open_sub_path(volume: &Path, sub: &Path) -> Result<OwnedFd, VolumeError> {
    let mut path = sub.to_owned();
    for _ in 0..MAX_ABSOLUTE_LINKS {
        match open_beneath(volume, &path) {
            Err(VolumeError::SubPath(_)) => {
                path = replace_absolute_link(volume, &path).ok_or_else(|| escape_error(sub))?
            }
            other => return other,
        }
    }
    Err(escape_error(sub))
}

/// Looks at nothing outside the volume, so that a pod cannot probe the node's files.
fn replace_absolute_link(volume: &Path, path: &Path) -> Option<PathBuf> {
    path.ancestors().find_map(|link| {
        let directory = open_beneath(volume, link.parent()?).ok()?;
        let target = proc_fd_path(&directory).join(link.file_name()?).read_link().ok()?;
        let real = volume.canonicalize().ok()?;
        let inside = target
            .strip_prefix(volume)
            .or_else(|_| target.strip_prefix(&real))
            .ok()?;
        Some(inside.iter().chain(path.strip_prefix(link).ok()?).collect())
    })
}

const MAX_ABSOLUTE_LINKS: usize = 8;
const MAX_FILE_SIZE: u64 = 64 << 10;

/// Reads a text file in a volume; `None` if it does not exist.
pub(super) fn read(volume: &Path, path: &str) -> Result<Option<String>, VolumeError> {
    let whole = volume.join(path);
    let root = nix::fcntl::open(
        volume,
        OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC,
        Mode::empty(),
    )
    .map_err(|errno| io_error("open", volume)(errno.into()))?;
    // A container could put a FIFO there, which must not block the kubelet.
    let how = OpenHow::new()
        .flags(OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_MAGICLINKS);
    let found = match openat2(root.as_fd(), path, how) {
        Ok(found) => std::fs::File::from(found),
        Err(Errno::ENOENT) => return Ok(None),
        Err(Errno::EXDEV | Errno::ELOOP) => {
            return Err(VolumeError::SubPath(path.to_owned()));
        }
        Err(errno) => return Err(io_error("open", &whole)(errno.into())),
    };
    let meta = found.metadata().map_err(io_error("stat", &whole))?;
    if !meta.is_file() || meta.len() > MAX_FILE_SIZE {
        let error = std::io::Error::other(format!("expected a file of at most {MAX_FILE_SIZE} bytes"));
        return Err(io_error("read", &whole)(error));
    }
    let mut text = String::new();
    std::io::Read::read_to_string(&mut std::io::Read::take(found, MAX_FILE_SIZE), &mut text)
        .map_err(io_error("read", &whole))?;
    Ok(Some(text))
}

/// Creates a directory or an empty file in a volume, unless it exists.
pub(super) fn create(volume: &Path, path: &Path, is_file: bool) -> Result<(), VolumeError> {
    if !is_file {
        return open_beneath(volume, path).map(drop);
    }
    let directory = open_beneath(volume, path.parent().unwrap_or(Path::new("")))?;
    let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    match openat(
        &directory,
        path.file_name().unwrap_or_default(),
        flags,
        Mode::from_bits_truncate(0o644),
    ) {
        Ok(_) | Err(Errno::EEXIST) => Ok(()),
        Err(errno) => Err(io_error("create", &volume.join(path))(errno.into())),
    }
}

fn open_beneath(volume: &Path, relative: &Path) -> Result<OwnedFd, VolumeError> {
    if !relative
        .components()
        .all(|part| matches!(part, Component::Normal(_) | Component::CurDir))
    {
        return Err(escape_error(relative));
    }
    let flags = OFlag::O_PATH | OFlag::O_CLOEXEC;
    let root = nix::fcntl::open(volume, flags | OFlag::O_DIRECTORY, Mode::empty())
        .map_err(|errno| io_error("open", volume)(errno.into()))?;
    let how = || {
        OpenHow::new()
            .flags(flags)
            .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_MAGICLINKS)
    };
    if relative.as_os_str().is_empty() {
        return Ok(root);
    }
    match openat2(root.as_fd(), relative, how()) {
        Ok(found) => return Ok(found),
        Err(Errno::ENOENT) => {}
        Err(Errno::EXDEV | Errno::ELOOP) => return Err(escape_error(relative)),
        Err(errno) => return Err(io_error("open", &volume.join(relative))(errno.into())),
    }
    // New directories get the volume's permissions.
    let rights = std::fs::metadata(proc_fd_path(&root))
        .map_err(io_error("stat", volume))?
        .permissions();
    let mut walked = PathBuf::new();
    let mut current = root.try_clone().map_err(io_error("open", volume))?;
    for part in relative.components() {
        let Component::Normal(name) = part else { continue };
        walked.push(name);
        let wrap = |errno: Errno| io_error("create", &volume.join(&walked))(errno.into());
        let is_new = match mkdirat(current.as_fd(), Path::new(name), Mode::from_bits_truncate(0o750)) {
            Ok(()) => true,
            Err(Errno::EEXIST) => false,
            Err(Errno::EROFS) => return Err(VolumeError::MissingSubPath(relative.to_owned())),
            Err(errno) => return Err(wrap(errno)),
        };
        current = openat2(root.as_fd(), &walked, how()).map_err(wrap)?;
        if is_new {
            std::fs::set_permissions(proc_fd_path(&current), rights.clone())
                .map_err(io_error("change mode of", &volume.join(&walked)))?;
        }
    }
    Ok(current)
}

/// The /proc path of a descriptor, which is immune to renames.
fn proc_fd_path(descriptor: &OwnedFd) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", descriptor.as_raw_fd()))
}

fn escape_error(path: &Path) -> VolumeError {
    VolumeError::SubPath(path.to_string_lossy().into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sub_path_cannot_escape_its_volume() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let volume = directory.path().join("v");
        std::fs::create_dir(&volume)?;
        std::os::unix::fs::symlink("/etc", volume.join("out"))?;
        std::os::unix::fs::symlink("in", volume.join("alias"))?;
        assert!(open_beneath(&volume, Path::new("../x")).is_err());
        assert!(open_beneath(&volume, Path::new("/etc")).is_err());
        assert!(open_beneath(&volume, Path::new("out/passwd")).is_err());
        open_beneath(&volume, Path::new("in/deep"))?;
        assert!(volume.join("in/deep").is_dir());
        open_beneath(&volume, Path::new("alias/deep"))?;
        Ok(())
    }

    #[test]
    fn created_directory_gets_the_volume_mode() -> anyhow::Result<()> {
        let volume = tempfile::tempdir()?;
        let mode =
            |path: &str| std::fs::metadata(volume.path().join(path)).map(|meta| meta.permissions().mode() & 0o7777);
        std::fs::create_dir(volume.path().join("old"))?;
        let old = mode("old")?;
        std::fs::set_permissions(volume.path(), std::fs::Permissions::from_mode(0o2777))?;
        open_beneath(volume.path(), Path::new("old/new/er"))?;
        assert_eq!(
            [mode("old")?, mode("old/new")?, mode("old/new/er")?],
            [old, 0o2777, 0o2777]
        );
        Ok(())
    }

    #[test]
    fn file_reads_cannot_escape_the_volume() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let volume = directory.path().join("v");
        std::fs::create_dir(&volume)?;
        std::fs::write(directory.path().join("secret"), "s")?;
        std::fs::write(volume.join("env"), "A='1'")?;
        std::os::unix::fs::symlink("../secret", volume.join("out"))?;
        std::os::unix::fs::symlink("/etc/passwd", volume.join("far"))?;
        assert_eq!(read(&volume, "env")?.as_deref(), Some("A='1'"));
        assert_eq!(read(&volume, "none")?, None);
        for wrong in ["out", "far", "../secret", "/etc/passwd", "."] {
            assert!(read(&volume, wrong).is_err(), "{wrong}");
        }
        Ok(())
    }

    #[test]
    fn absolute_links_are_followed_only_inside_the_volume() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let volume = directory.path().canonicalize()?.join("v");
        std::fs::create_dir_all(volume.join("releases/1"))?;
        for (link, target) in [
            ("current", "releases/1"),
            ("up", ".."),
            ("out", "/etc"),
            ("loop", "loop"),
        ] {
            std::os::unix::fs::symlink(volume.join(target), volume.join(link))?;
        }
        for (sub, expected) in [
            ("current", Some("releases/1")),
            ("current/new", Some("releases/1/new")),
            ("up", None),
            ("up/v/current", None),
            ("out/passwd", None),
            ("loop", None),
        ] {
            let found = open_sub_path(&volume, Path::new(sub))
                .ok()
                .and_then(|it| proc_fd_path(&it).read_link().ok());
            assert_eq!(found, expected.map(|it| volume.join(it)), "{sub}");
        }
        Ok(())
    }
}
