//! What `/proc` says about the processes of a pod.

use std::collections::HashSet;
use std::fs;
use std::io;
use std::path::Path;

/// The processes in a cgroup's directory and below it. There are none if it does not exist.
pub(crate) fn in_cgroup(directory: &Path) -> Vec<i32> {
    let mut processes = Vec::new();
    let mut directories = vec![directory.to_owned()];
    while let Some(directory) = directories.pop() {
        let listed = fs::read_to_string(directory.join("cgroup.procs")).unwrap_or_default();
        // A process in another PID namespace is listed as 0.
        let pids = listed.lines().filter_map(|line| line.parse::<i32>().ok());
        processes.extend(pids.filter(|pid| *pid > 0));
        let entries = fs::read_dir(&directory).into_iter().flatten().flatten();
        let children = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        directories.extend(children.map(|entry| entry.path()));
    }
    processes
}

/// The inode numbers, on any file system, of the files that the processes have open for writing or mapped as shared.
pub(crate) fn writable_inodes(processes: &[i32]) -> io::Result<HashSet<u64>> {
    let mut inodes = HashSet::new();
    for pid in processes {
        match add_writable_inodes(Path::new(&format!("/proc/{pid}")), &mut inodes) {
            Err(error) if !is_gone(&error) => return Err(error),
            _ => (),
        }
    }
    Ok(inodes)
}

fn is_gone(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ESRCH))
}

/// Reads the descriptors first, because a process closes one after it has mapped it.
fn add_writable_inodes(process: &Path, inodes: &mut HashSet<u64>) -> io::Result<()> {
    for entry in fs::read_dir(process.join("fd"))? {
        let entry = entry?;
        // Sockets and pipes have no path.
        if fs::read_link(entry.path()).is_ok_and(|target| target.is_relative()) {
            continue;
        }
        // Unlike stat, this cannot hang on a network file system.
        let info = match fs::read_to_string(process.join("fdinfo").join(entry.file_name())) {
            Err(error) if is_gone(&error) => continue,
            info => info?,
        };
        let field = |name: &str| info.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        let flags = field("flags:").and_then(|flags| i64::from_str_radix(flags, 8).ok());
        if flags.is_none_or(|flags| flags & i64::from(libc::O_WRONLY | libc::O_RDWR) != 0) {
            let inode = field("ino:").and_then(|inode| inode.parse::<u64>().ok());
            inodes.insert(inode.ok_or_else(|| io::Error::other("Linux before 5.14 does not list open inodes"))?);
        }
    }
    let maps = fs::read(process.join("maps"))?;
    inodes.extend(String::from_utf8_lossy(&maps).lines().filter_map(shared_inode));
    Ok(())
}

/// A read-only mapping counts too, because it may have been writable a moment ago.
fn shared_inode(mapping: &str) -> Option<u64> {
    let mut fields = mapping.split_ascii_whitespace();
    let is_shared = fields.nth(1)?.ends_with('s');
    fields.nth(2).filter(|_| is_shared)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    #[test]
    fn only_files_that_are_open_for_writing_are_listed() -> io::Result<()> {
        let written = tempfile::NamedTempFile::new()?;
        let path = tempfile::NamedTempFile::new()?.into_temp_path();
        let read = fs::File::open(&path)?;
        let inodes = writable_inodes(&[std::process::id().cast_signed(), i32::MAX])?;
        assert!(inodes.contains(&written.as_file().metadata()?.ino()));
        assert!(!inodes.contains(&read.metadata()?.ino()));
        Ok(())
    }

    #[test]
    fn only_shared_mappings_are_listed() {
        assert_eq!(shared_inode("7f00-7f10 rw-s 00000000 fe:00 42   /data/a b"), Some(42));
        assert_eq!(shared_inode("7f00-7f10 rw-p 00000000 fe:00 42   /data/a"), None);
    }
}
