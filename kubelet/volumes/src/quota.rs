//! Project quotas: a directory gets its own project, whose size the file system limits. ext4 and XFS support them if
//! the operator has enabled them; elsewhere everything here succeeds without effect.
//!
//! The project ID is stored on the directory itself, so there is no list that could be lost or wrong.

use libc::{Q_GETQUOTA, Q_SETQUOTA, QCMD, QIF_BLIMITS, SYS_quotactl_fd, dqblk};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::sync::Arc;

/// Operators and other programs use small IDs.
const PROJECT_ID_RANGE: std::ops::Range<u32> = 1 << 30..1 << 31;
/// The files in which operators define projects.
const PROJECT_FILES: [&str; 2] = ["/etc/projects", "/etc/projid"];
const PRJQUOTA: i32 = 2;
/// The kernel counts limits in blocks of this size.
const QUOTA_BLOCK_SIZE: u64 = 1024;
const FS_IOC_FSGETXATTR: libc::Ioctl = 0x801c_581f;
const FS_IOC_FSSETXATTR: libc::Ioctl = 0x401c_5820;
/// New files inherit the directory's project.
const FS_XFLAG_PROJINHERIT: u32 = 0x200;

/// Prevents concurrent allocations from picking the same project ID. Keyed by file system, because one may hang.
static ALLOCATION_LOCKS: Mutex<BTreeMap<u64, Arc<Mutex<()>>>> = Mutex::new(BTreeMap::new());

/// `struct fsxattr`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default)]
struct FsXattr {
    flags: u32,
    extent_size: u32,
    extents: u32,
    project: u32,
    cow_extent_size: u32,
    reserved: [u8; 8],
}

/// Limits a directory to `bytes`, and returns whether the limit is enforced. Only an empty directory outside the
/// operator's projects gets a project.
///
/// # Errors
///
/// On I/O errors other than missing quota support.
pub(super) fn apply(directory: &Path, bytes: u64) -> io::Result<bool> {
    let device = nix::sys::stat::stat(directory)?.st_dev;
    let lock = ALLOCATION_LOCKS.lock().entry(device).or_default().clone();
    let _turn = lock.lock();
    ignore_unsupported(|| {
        let open = File::open(directory)?;
        let mut attributes = attributes(&open)?;
        if !PROJECT_ID_RANGE.contains(&attributes.project) {
            let is_new = attributes.project == 0 && std::fs::read_dir(directory)?.next().is_none();
            if !is_new {
                return Ok(false);
            }
            let named = PROJECT_FILES.map(|path| std::fs::read_to_string(path).unwrap_or_default());
            let named = named.iter().flat_map(|text| parse_project_ids(text)).collect();
            attributes.project = find_free_id(rand::random(), &named, |project| is_used(&open, project))?;
            attributes.flags |= FS_XFLAG_PROJINHERIT;
            set_attributes(&open, &attributes)?;
        }
        set_limit(&open, attributes.project, bytes.div_ceil(QUOTA_BLOCK_SIZE))?;
        Ok(true)
    })
}

/// Clears the limit of a directory that is about to be removed, which frees its project ID.
///
/// # Errors
///
/// As [`apply`].
pub(super) fn release(directory: &Path) -> io::Result<()> {
    let released = ignore_unsupported(|| {
        let open = File::open(directory)?;
        let project = attributes(&open)?.project;
        if PROJECT_ID_RANGE.contains(&project) {
            set_limit(&open, project, 0)?;
        }
        Ok(true)
    });
    released.map(drop)
}

/// Treats missing or disabled quota support as `Ok(false)`.
fn ignore_unsupported(work: impl FnOnce() -> io::Result<bool>) -> io::Result<bool> {
    const UNSUPPORTED_ERRNOS: [i32; 5] = [libc::ENOTTY, libc::EOPNOTSUPP, libc::ENOSYS, libc::ESRCH, libc::EINVAL];
    work().or_else(|error| match error.raw_os_error() {
        Some(number) if UNSUPPORTED_ERRNOS.contains(&number) => Ok(false),
        _ => Err(error),
    })
}

/// The IDs in a projects file: `id:path` or `name:id`.
fn parse_project_ids(text: &str) -> BTreeSet<u32> {
    let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    lines
        .flat_map(|line| line.split(':').filter_map(|field| field.trim().parse().ok()))
        .collect()
}

/// The first unused project ID in the range, from `start` on.
fn find_free_id(start: u32, named: &BTreeSet<u32>, is_used: impl Fn(u32) -> io::Result<bool>) -> io::Result<u32> {
    let length = PROJECT_ID_RANGE.end - PROJECT_ID_RANGE.start;
    for step in 0..length {
        let project = PROJECT_ID_RANGE.start + (start % length + step) % length;
        if !named.contains(&project) && !is_used(project)? {
            return Ok(project);
        }
    }
    Err(io::Error::other("no free project ID"))
}

/// Whether a project has any usage or a limit.
fn is_used(directory: &File, project: u32) -> io::Result<bool> {
    match quota(directory, project) {
        Ok(quota) => Ok(quota.dqb_curinodes > 0 || quota.dqb_curspace > 0 || quota.dqb_bhardlimit > 0),
        // XFS returns ENOENT for unused projects.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

fn attributes(directory: &File) -> io::Result<FsXattr> {
    let mut attributes = FsXattr::default();
    // SAFETY: the call fills a structure of exactly this layout.
    checked(unsafe { libc::ioctl(directory.as_raw_fd(), FS_IOC_FSGETXATTR, &raw mut attributes) }.into())?;
    Ok(attributes)
}

fn set_attributes(directory: &File, attributes: &FsXattr) -> io::Result<()> {
    // SAFETY: the call reads a structure of exactly this layout.
    checked(unsafe { libc::ioctl(directory.as_raw_fd(), FS_IOC_FSSETXATTR, &raw const *attributes) }.into())
}

fn quota(directory: &File, project: u32) -> io::Result<dqblk> {
    // SAFETY: all zeros is valid for a struct of integers.
    let mut quota: dqblk = unsafe { std::mem::zeroed() };
    let command = QCMD(Q_GETQUOTA, PRJQUOTA);
    // SAFETY: the call fills a structure of exactly this layout.
    checked(unsafe { libc::syscall(SYS_quotactl_fd, directory.as_raw_fd(), command, project, &raw mut quota) })?;
    Ok(quota)
}

fn set_limit(directory: &File, project: u32, blocks: u64) -> io::Result<()> {
    // SAFETY: all zeros is valid for a struct of integers.
    let mut quota: dqblk = unsafe { std::mem::zeroed() };
    quota.dqb_bhardlimit = blocks;
    quota.dqb_valid = QIF_BLIMITS;
    let command = QCMD(Q_SETQUOTA, PRJQUOTA);
    // SAFETY: the call reads a structure of exactly this layout.
    checked(unsafe {
        libc::syscall(
            SYS_quotactl_fd,
            directory.as_raw_fd(),
            command,
            project,
            &raw const quota,
        )
    })
}

fn checked(outcome: libc::c_long) -> io::Result<()> {
    match outcome {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocated_project_id_is_unused() -> io::Result<()> {
        let first = PROJECT_ID_RANGE.start;
        let named = parse_project_ids(&format!("# 1:/old\n{first}:/srv/data\nlogs:{}\n", first + 1));
        assert_eq!(named, BTreeSet::from([first, first + 1]));
        let used = |project| Ok(project == first + 2);
        for (start, expected) in [
            (0, first + 3),
            (2, first + 3),
            (7, first + 7),
            (first + 7, first + 7),
            (u32::MAX, PROJECT_ID_RANGE.end - 1),
        ] {
            assert_eq!(find_free_id(start, &named, used)?, expected, "{start}");
        }
        let last = |project| Ok(project == PROJECT_ID_RANGE.end - 1);
        assert_eq!(find_free_id(u32::MAX, &named, last)?, first + 2, "it begins again");
        Ok(())
    }

    #[test]
    fn file_system_without_quotas_enforces_nothing() -> io::Result<()> {
        // /proc has no file attributes at all.
        assert!(!apply(Path::new("/proc/self/fdinfo"), 1)?);
        release(Path::new("/proc/self/fdinfo"))
    }
}
