//! Writes a set of files atomically, with upstream's layout: a timestamped directory, the `..data` symlink to it, and a
//! symlink through `..data` for each top-level name.

use kubelet_base::walk::{self, MountHandling};
use nix::errno::Errno;
use nix::fcntl::{OFlag, openat};
use nix::sys::stat::{Mode, fchmod, mkdirat};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{File, Permissions};
use std::io::{self, Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{PermissionsExt as _, fchown, symlink};
use std::path::{Component, Path, PathBuf};

const DATA_LINK: &str = "..data";
const NEW_DATA_LINK: &str = "..data_tmp";

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct ProjectedFile {
    pub data: Vec<u8>,
    pub mode: u32,
    /// `None` means root.
    pub owner: Option<u32>,
}

impl std::fmt::Debug for ProjectedFile {
    /// Omits the contents, which may be secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes, mode {:o}", self.data.len(), self.mode)
    }
}

/// Files by relative path.
pub(crate) type VolumePayload = BTreeMap<String, ProjectedFile>;

#[derive(Debug, thiserror::Error)]
pub enum AtomicWriteError {
    /// A path that would escape the volume or clash with the writer's own names.
    #[error("invalid path {0:?}: must be relative, without \"..\"")]
    Path(String),
    #[error("{operation} {}", .path.display())]
    Io {
        operation: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// Makes `target` contain exactly `payload`, and returns whether anything changed. `group`, if given, owns the files.
///
/// Containers may have had write access, so only the writer's own symlinks are followed, and only within `target`.
pub(crate) fn write(target: &Path, payload: &VolumePayload, group: Option<u32>) -> Result<bool, AtomicWriteError> {
    for path in payload.keys() {
        validate_path(path)?;
    }
    let top = walk::open_root(target).map_err(failed("open", target))?;
    let current = std::fs::read_link(target.join(DATA_LINK)).ok();
    if let Some(current) = current.filter(|current| is_timestamp_dir(current.as_os_str()))
        && dir_matches_payload(&top, current.as_os_str(), payload).unwrap_or(false)
        && has_top_level_links(target, payload)
    {
        return Ok(false);
    }
    let stamp = jiff::Timestamp::now().strftime("..%Y_%m_%d_%H_%M_%S.").to_string() + &suffix();
    let host_path = target.join(&stamp);
    let directory = ensure_dir(&top, OsStr::new(&stamp)).map_err(failed("create", &host_path))?;
    for (path, content) in payload {
        write_file(&directory, Path::new(path), content, group).map_err(failed("write", &host_path.join(path)))?;
    }
    let new_data = target.join(NEW_DATA_LINK);
    remove_if_there(&new_data)?;
    symlink(&stamp, &new_data).map_err(failed("link", &new_data))?;
    let data = target.join(DATA_LINK);
    std::fs::rename(&new_data, &data).map_err(failed("rename", &data))?;
    link_names(target, payload)?;
    for name in walk::list_names(&top).map_err(failed("list", target))? {
        if is_timestamp_dir(&name) && name != stamp.as_str() {
            let old = target.join(name);
            walk::remove(&old).map_err(failed("remove", &old))?;
        }
    }
    Ok(true)
}

fn is_timestamp_dir(name: &OsStr) -> bool {
    let numbers = name.to_str().and_then(|name| name.strip_prefix(".."));
    numbers.is_some_and(|numbers| {
        let mut parts = numbers.split(['_', '.']);
        parts.clone().count() == 7
            && parts.all(|part| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit()))
    })
}

fn validate_path(path: &str) -> Result<(), AtomicWriteError> {
    let all_normal = Path::new(path)
        .components()
        .all(|part| matches!(part, Component::Normal(_)));
    let first = path.split('/').next().unwrap_or_default();
    if path.is_empty() || !all_normal || first.starts_with("..") || path.len() > 4096 {
        return Err(AtomicWriteError::Path(path.to_owned()));
    }
    Ok(())
}

fn suffix() -> String {
    format!("{:010}", rand::random::<u32>())
}

/// Creates a world-readable directory if it is missing.
fn ensure_dir(parent: &OwnedFd, name: &OsStr) -> io::Result<OwnedFd> {
    match mkdirat(parent, name, Mode::S_IRWXU) {
        Err(Errno::EEXIST) => {}
        created => created?,
    }
    let directory = walk::open_dir(parent, name)?;
    fchmod(&directory, Mode::from_bits_truncate(0o755))?;
    Ok(directory)
}

/// Writes a new file, creating its parent directories.
fn write_file(directory: &OwnedFd, path: &Path, content: &ProjectedFile, group: Option<u32>) -> io::Result<()> {
    let mut directory = directory.try_clone()?;
    for name in path.parent().into_iter().flatten() {
        directory = ensure_dir(&directory, name)?;
    }
    let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let name = path.file_name().unwrap_or_default();
    let mut file = File::from(openat(&directory, name, flags, Mode::S_IRUSR | Mode::S_IWUSR)?);
    file.write_all(&content.data)?;
    if group.is_some() || content.owner.is_some() {
        fchown(&file, content.owner, group)?;
    }
    // The group gets read access only, because programs reject group-writable keys.
    let mode = if group.is_some() {
        content.mode | 0o440
    } else {
        content.mode
    };
    file.set_permissions(Permissions::from_mode(mode))
}

fn dir_matches_payload(top: &OwnedFd, name: &OsStr, payload: &VolumePayload) -> io::Result<bool> {
    let directory = walk::open_dir(top, name)?;
    let mut files = 0;
    walk::visit_all(directory.try_clone()?, MountHandling::Refuse, &mut |found| {
        files += usize::from(!found.is_dir());
        Ok(())
    })?;
    if files != payload.len() {
        return Ok(false);
    }
    for (path, content) in payload {
        if !file_matches(&directory, Path::new(path), &content.data)? {
            return Ok(false);
        }
    }
    Ok(true)
}

fn file_matches(directory: &OwnedFd, path: &Path, expected: &[u8]) -> io::Result<bool> {
    let mut directory = directory.try_clone()?;
    for name in path.parent().into_iter().flatten() {
        directory = walk::open_dir(&directory, name)?;
    }
    // A FIFO would block the kubelet.
    let flags = OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let file = File::from(openat(
        &directory,
        path.file_name().unwrap_or_default(),
        flags,
        Mode::empty(),
    )?);
    let (meta, length) = (file.metadata()?, u64::try_from(expected.len()).unwrap_or(u64::MAX));
    if !meta.is_file() || meta.len() != length {
        return Ok(false);
    }
    let mut data = Vec::with_capacity(expected.len());
    file.take(length).read_to_end(&mut data)?;
    Ok(data == expected)
}

fn top_names(payload: &VolumePayload) -> BTreeSet<&str> {
    payload.keys().filter_map(|path| path.split('/').next()).collect()
}

fn has_top_level_links(target: &Path, payload: &VolumePayload) -> bool {
    top_names(payload)
        .into_iter()
        .all(|name| std::fs::symlink_metadata(target.join(name)).is_ok())
}

/// Creates missing symlinks and removes those whose file is gone.
fn link_names(target: &Path, payload: &VolumePayload) -> Result<(), AtomicWriteError> {
    let wanted = top_names(payload);
    for name in &wanted {
        let link = target.join(name);
        if std::fs::symlink_metadata(&link).is_err() {
            symlink(Path::new(DATA_LINK).join(name), &link).map_err(failed("link", &link))?;
        }
    }
    for entry in std::fs::read_dir(target).map_err(failed("list", target))?.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let ours = entry.file_type().is_ok_and(|kind| kind.is_symlink());
        if ours && !name.starts_with("..") && !wanted.contains(name.as_str()) {
            remove_if_there(&entry.path())?;
        }
    }
    Ok(())
}

fn remove_if_there(path: &Path) -> Result<(), AtomicWriteError> {
    match std::fs::remove_file(path) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => Err(failed("remove", path)(source)),
        _ => Ok(()),
    }
}

fn failed(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> AtomicWriteError {
    let path = path.to_path_buf();
    move |source| AtomicWriteError::Io {
        operation,
        path,
        source,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn payload(files: &[(&str, &str)]) -> VolumePayload {
        let content = |text: &str| ProjectedFile {
            data: text.into(),
            mode: 0o640,
            owner: None,
        };
        files
            .iter()
            .map(|(path, text)| ((*path).to_owned(), content(text)))
            .collect()
    }

    fn read(target: &Path, path: &str) -> Option<String> {
        std::fs::read_to_string(target.join(path)).ok()
    }

    #[test]
    fn file_set_is_replaced_atomically() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let target = directory.path();
        assert!(write(target, &payload(&[("a", "1"), ("sub/b", "2")]), None)?);
        assert_eq!(
            (read(target, "a"), read(target, "sub/b")),
            (Some("1".into()), Some("2".into()))
        );
        let first = std::fs::read_link(target.join(DATA_LINK))?;
        assert!(!write(target, &payload(&[("a", "1"), ("sub/b", "2")]), None)?);
        assert!(write(target, &payload(&[("a", "3"), ("c", "4")]), None)?);
        assert_eq!(
            (read(target, "a"), read(target, "c")),
            (Some("3".into()), Some("4".into()))
        );
        assert!(std::fs::symlink_metadata(target.join("sub")).is_err());
        assert!(!target.join(first).exists());
        assert_eq!(std::fs::metadata(target.join("a"))?.permissions().mode() & 0o777, 0o640);
        assert!(std::fs::symlink_metadata(target.join("a"))?.is_symlink());
        assert!(write(target, &payload(&[]), None)?);
        assert_eq!(read(target, "a"), None);
        Ok(())
    }

    #[test]
    fn symlinks_planted_by_a_container_are_not_followed() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let (target, outside) = (directory.path().join("volume"), directory.path().join("outside"));
        let files = payload(&[("a", "1"), ("sub/b", "2")]);
        for leads_to in ["/", "../outside", "..2026_01_02_03_04_05.7/../../outside"] {
            std::fs::create_dir_all(&target)?;
            std::fs::create_dir_all(&outside)?;
            std::fs::write(outside.join("a"), "mine")?;
            let link = if leads_to == "/" {
                outside.clone()
            } else {
                leads_to.into()
            };
            symlink(link, target.join(DATA_LINK))?;
            assert!(write(&target, &files, None)?, "{leads_to}");
            assert_eq!(std::fs::read_to_string(outside.join("a"))?, "mine", "{leads_to}");
            assert_eq!(read(&target, "sub/b"), Some("2".into()));
            std::fs::remove_dir_all(&target)?;
        }
        // A non-directory with a timestamp name, and a FIFO inside a real one.
        std::fs::create_dir_all(target.join("..2026_01_02_03_04_06.8"))?;
        nix::unistd::mkfifo(&target.join("..2026_01_02_03_04_06.8/a"), Mode::S_IRWXU)?;
        symlink(&outside, target.join("..2026_01_02_03_04_05.7"))?;
        symlink("..2026_01_02_03_04_06.8", target.join(DATA_LINK))?;
        assert!(write(&target, &payload(&[("a", "1")]), None)?);
        assert_eq!(std::fs::read_to_string(outside.join("a"))?, "mine");
        let names = std::fs::read_dir(&target)?.flatten().map(|entry| entry.file_name());
        assert_eq!(
            names.filter(|name| is_timestamp_dir(name)).count(),
            1,
            "only the newest is left"
        );
        Ok(())
    }

    #[test]
    fn group_gets_read_only_access() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let mut files = payload(&[("key", "1"), ("open", "2")]);
        for (name, mode) in [("key", 0o600), ("open", 0o644)] {
            files.get_mut(name).expect("it is there").mode = mode;
        }
        write(directory.path(), &files, Some(nix::unistd::getgid().as_raw()))?;
        let mode = |name| std::fs::metadata(directory.path().join(name)).map(|meta| meta.permissions().mode() & 0o777);
        assert_eq!((mode("key")?, mode("open")?), (0o640, 0o644));
        Ok(())
    }

    #[test]
    fn paths_cannot_escape_the_volume() {
        for path in ["", "/etc/passwd", "../x", "a/../b", "..data", "..x"] {
            assert!(validate_path(path).is_err(), "{path}");
        }
        for path in ["a", "a/b", "a..b", ".hidden"] {
            assert!(validate_path(path).is_ok(), "{path}");
        }
    }
}
