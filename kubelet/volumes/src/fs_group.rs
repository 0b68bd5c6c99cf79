//! Applies `fsGroup` to a volume's files.
//!
//! There may be many files, so it is done once per pod and boot, even across kubelet restarts; a marker file in the
//! pod's directory records that.

use super::local::{create_dir, io_error};
use super::{VolumeError, blocking};
use api::core::v1::Pod;
use kubelet_base::walk::{self, MountHandling};
use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, openat};
use nix::sys::stat::{Mode, SFlag, fstat};
use nix::unistd::{Gid, fchownat};
use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use tokio_util::sync::CancellationToken;

/// Full group access, plus setgid so that new files inherit the group.
const DIR_MODE_BITS: u32 = 0o2770;
const FILE_MODE_BITS: u32 = 0o660;
/// The directory of markers, in a pod's directory. Not under `volumes`, because backup agents treat `volumes/*/<name>`
/// as the volume.
pub(super) const MARKERS_DIR: &str = "volume-groups";
/// The location used by earlier releases.
const LEGACY_MARKERS_DIR: &str = "volumes/keelson.dev~group";
/// Changes at every boot, when all mounts are lost.
const BOOT_ID_FILE: &str = "/proc/sys/kernel/random/boot_id";

pub(super) fn pod_fs_group(pod: &Pod) -> Option<u32> {
    let group = pod.spec.as_ref()?.security_context.as_ref()?.fs_group?;
    u32::try_from(group).ok()
}

/// `fsGroupChangePolicy: OnRootMismatch`.
fn is_on_mismatch_only(pod: &Pod) -> bool {
    let context = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref());
    context.and_then(|context| context.fs_group_change_policy.as_deref()) == Some("OnRootMismatch")
}

/// Such a pod's mounted volumes have their `fsGroup`, even without a marker, which upstream's kubelet does not write.
pub(super) fn has_started(pod: &Pod) -> bool {
    let Some(status) = &pod.status else { return false };
    let lists = status.init_container_statuses.iter().chain(&status.container_statuses);
    lists
        .flatten()
        .any(|container| container.container_id.as_ref().is_some_and(|id| !id.is_empty()))
}

pub(super) fn boot_id() -> Result<String, VolumeError> {
    std::fs::read_to_string(BOOT_ID_FILE).map_err(io_error("read", Path::new(BOOT_ID_FILE)))
}

/// Applies the pod's `fsGroup` to a volume unless that was already done. `directory` is the pod's directory, and `name`
/// identifies the volume.
pub(super) async fn apply_once(pod: &Pod, directory: &Path, name: &str, path: &Path) -> Result<(), VolumeError> {
    let Some(group) = pod_fs_group(pod) else { return Ok(()) };
    let (mark, path) = (directory.join(MARKERS_DIR).join(name), path.to_owned());
    let is_on_mismatch_only = is_on_mismatch_only(pod);
    // The walk for a deleted pod would keep the volume busy, and undo the changes for the next pod.
    let abandoned = CancellationToken::new();
    let _guard = abandoned.clone().drop_guard();
    blocking(move || {
        if is_marked(&mark)? {
            return Ok(());
        }
        if !is_on_mismatch_only || !root_matches(&path, group)? {
            apply_recursive(&path, group, || abandoned.is_cancelled())?;
        }
        write_mark(&mark)
    })
    .await
}

/// Leaves a volume unchanged for the rest of the pod's lifetime, or until a reboot. Returns whether that is a new
/// decision.
pub(super) async fn skip(directory: &Path, name: &str) -> Result<bool, VolumeError> {
    let mark = directory.join(MARKERS_DIR).join(name);
    blocking(move || match is_marked(&mark)? {
        true => Ok(false),
        false => write_mark(&mark).map(|()| true),
    })
    .await
}

fn is_marked(mark: &Path) -> Result<bool, VolumeError> {
    let boot = boot_id()?;
    Ok(std::fs::read_to_string(mark).is_ok_and(|marked| marked == boot))
}

fn write_mark(mark: &Path) -> Result<(), VolumeError> {
    create_dir(mark.parent().unwrap_or(mark), 0o750)?;
    std::fs::write(mark, boot_id()?).map_err(io_error("write", mark))
}

/// Migrates the markers of an earlier release, so that an upgrade does not change the files of a running pod.
pub(super) fn move_old_marks(directory: &Path) -> Result<(), VolumeError> {
    let (old, new) = (directory.join(LEGACY_MARKERS_DIR), directory.join(MARKERS_DIR));
    let Ok(marks) = std::fs::read_dir(&old) else {
        return Ok(());
    };
    create_dir(&new, 0o750)?;
    for mark in marks.flatten() {
        std::fs::rename(mark.path(), new.join(mark.file_name())).map_err(io_error("move", &mark.path()))?;
    }
    std::fs::remove_dir(&old).map_err(io_error("remove", &old))
}

/// Recursively changes a volume's group and makes new files inherit it. The root comes last, so that it indicates
/// completion.
///
/// File servers may refuse ownership changes. That is only logged, since the pod may be able to use the files anyway.
pub(super) fn apply_recursive(path: &Path, group: u32, is_cancelled: impl Fn() -> bool) -> Result<(), VolumeError> {
    let mut refused = None;
    let mut give = |directory: &OwnedFd, name: &OsStr| match apply_to_entry(directory, name, group) {
        Err(error) if is_permission_error(&error) => {
            refused.get_or_insert((name.to_owned(), error));
            Ok(())
        }
        applied => applied,
    };
    let applied = walk::open_root(path).and_then(|top| {
        walk::visit_all(top.try_clone()?, MountHandling::Enter, &mut |found| {
            if is_cancelled() {
                return Err(Errno::ECANCELED.into());
            }
            give(found.directory, found.name)
        })?;
        give(&top, OsStr::new("."))
    });
    applied.map_err(io_error("change group of", path))?;
    if let Some((name, error)) = refused {
        tracing::warn!(volume = %path.display(), group, file = ?name, %error, "cannot change the group of some files in a volume");
    }
    Ok(())
}

fn is_permission_error(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EPERM | libc::EACCES | libc::EROFS))
}

/// Works on a descriptor, because the name could be swapped for another file at any time.
fn apply_to_entry(directory: &OwnedFd, name: &OsStr, group: u32) -> io::Result<()> {
    let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let one = match openat(directory, name, flags, Mode::empty()) {
        Err(Errno::ENOENT) => return Ok(()),
        one => one?,
    };
    let stat = fstat(&one)?;
    let kind = stat.st_mode & SFlag::S_IFMT.bits();
    if kind == SFlag::S_IFLNK.bits() {
        return Ok(());
    }
    let rights = if kind == SFlag::S_IFDIR.bits() {
        DIR_MODE_BITS
    } else {
        FILE_MODE_BITS
    };
    let wanted = stat.st_mode | rights;
    if stat.st_gid == group && stat.st_mode == wanted {
        return Ok(());
    }
    fchownat(&one, "", None, Some(Gid::from_raw(group)), AtFlags::AT_EMPTY_PATH)?;
    // An O_PATH descriptor does not support fchmod, so go through its /proc link.
    let own = format!("/proc/self/fd/{}", one.as_raw_fd());
    std::fs::set_permissions(own, std::fs::Permissions::from_mode(wanted & 0o7777))
}

/// Whether the volume's root already has the group and the permissions that `apply_recursive` sets.
fn root_matches(path: &Path, group: u32) -> Result<bool, VolumeError> {
    let meta = std::fs::metadata(path).map_err(io_error("stat", path))?;
    Ok(meta.gid() == group && meta.permissions().mode() & DIR_MODE_BITS == DIR_MODE_BITS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::{Permissions, metadata, set_permissions, write};

    fn mode(path: &Path) -> io::Result<u32> {
        Ok(metadata(path)?.permissions().mode() & 0o7777)
    }

    #[test]
    fn fs_group_applies_to_the_whole_volume_and_nothing_outside() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let (volume, outside) = (directory.path().join("v"), directory.path().join("outside"));
        std::fs::create_dir_all(volume.join("in"))?;
        for path in [&volume.join("in/f"), &outside] {
            write(path, "x")?;
            set_permissions(path, Permissions::from_mode(0o600))?;
        }
        std::os::unix::fs::symlink(&outside, volume.join("link"))?;
        // Only root can change the group; otherwise only the mode is checked.
        let own = nix::unistd::getgid().as_raw();
        assert!(apply_recursive(&volume, own, || true).is_err());
        assert_eq!(mode(&volume.join("in/f"))?, 0o600, "a cancelled walk stops");
        assert!(!root_matches(&volume, own)?);
        apply_recursive(&volume, own, || false)?;
        assert_eq!([mode(&volume.join("in/f"))?, mode(&outside)?], [0o660, 0o600]);
        assert_eq!(mode(&volume.join("in"))? & DIR_MODE_BITS, DIR_MODE_BITS);
        assert!(root_matches(&volume, own)? && !root_matches(&volume, own + 1)?);
        Ok(())
    }

    #[tokio::test]
    async fn fs_group_is_applied_once() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let (volumes, volume) = (directory.path().join("pod"), directory.path().join("v"));
        std::fs::create_dir(&volume)?;
        let own = i64::from(nix::unistd::getgid().as_raw());
        let pod = serde_json::json!({"spec": {"securityContext": {"fsGroup": own}}});
        let pod: Pod = api::Object::from_value(pod)?;
        let file = volume.join("late");
        write(&file, "")?;
        let mut modes = Vec::new();
        for name in ["v", "v", "other"] {
            set_permissions(&file, Permissions::from_mode(0o600))?;
            apply_once(&pod, &volumes, name, &volume).await?;
            modes.push(mode(&file)?);
        }
        write(volumes.join(MARKERS_DIR).join("v"), "an earlier boot")?;
        set_permissions(&file, Permissions::from_mode(0o600))?;
        apply_once(&pod, &volumes, "v", &volume).await?;
        modes.push(mode(&file)?);
        assert_eq!(modes, [0o660, 0o600, 0o660, 0o660]);
        apply_once(&Pod::default(), &volumes, "none", &volume).await?;
        assert!(!volumes.join(MARKERS_DIR).join("none").exists());
        Ok(())
    }
}
