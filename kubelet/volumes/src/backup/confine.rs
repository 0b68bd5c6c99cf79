//! Limits what a restic process can take from the node's pods, and where it can write.
//!
//! The closures run between fork and exec, where only system calls on prepared arguments are safe.

use std::ffi::{CStr, CString};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::Mode;

use kubelet_base::runtime::cgroups::CgroupManager;

const IOPRIO_WHO_PROCESS: libc::c_int = 1;
/// The lowest level of the best-effort class. In the idle class, a busy disk would never be backed up.
const IO_PRIORITY: libc::c_int = (2 << 13) | 7;

/// Gives the process the CPU share and the place in the out-of-memory order of a BestEffort pod. In the kubelet's own
/// cgroup, it would outrank every pod.
pub(super) fn run_as_best_effort(command: &mut Command, cgroups: &CgroupManager) {
    let cgroup = cgroups.background_path();
    let open_member_list = |controller| {
        let directory = cgroups.directory(controller, &cgroup)?;
        let opened = fs::create_dir_all(&directory)
            .and_then(|()| File::options().write(true).open(directory.join("cgroup.procs")));
        opened
            .inspect_err(|error| tracing::warn!(%error, "restic runs in the kubelet's cgroup"))
            .ok()
    };
    let member_lists = Vec::from_iter(["cpu", "memory"].into_iter().filter_map(open_member_list));
    let lower_priority = move || {
        // A backup with too high a priority is better than none.
        for mut list in &member_lists {
            let _ = list.write(b"0");
        }
        if let Ok(file) = open(c"/proc/self/oom_score_adj", OFlag::O_WRONLY, Mode::empty()) {
            let _ = File::from(file).write(b"1000");
        }
        // SAFETY: the calls take no pointers.
        unsafe {
            libc::setpriority(libc::PRIO_PROCESS, 0, 19);
            libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, 0, IO_PRIORITY);
        }
        Ok(())
    };
    // SAFETY: the closure neither allocates nor locks.
    unsafe { command.pre_exec(lower_priority) };
}

/// Makes everything but `directory` read-only for the process. A node that once held the volume can have written a
/// snapshot whose symbolic links lead out of it.
pub(super) fn write_only_below(command: &mut Command, directory: &Path) -> io::Result<()> {
    let directory = CString::new(directory.as_os_str().as_bytes())?;
    let isolate = move || {
        let none: Option<&CStr> = None;
        let directory = directory.as_c_str();
        unshare(CloneFlags::CLONE_NEWNS)?;
        // As a slave, the namespace loses the mounts of pods that end, and passes on none of its own.
        mount(none, c"/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)?;
        mount(Some(directory), directory, none, MsFlags::MS_BIND, none)?;
        set_read_only(c"/", true)?;
        set_read_only(directory, false)
    };
    // SAFETY: the closure neither allocates nor locks.
    unsafe { command.pre_exec(isolate) };
    Ok(())
}

fn set_read_only(path: &CStr, is_read_only: bool) -> io::Result<()> {
    let attributes = libc::mount_attr {
        attr_set: if is_read_only { libc::MOUNT_ATTR_RDONLY } else { 0 },
        attr_clr: if is_read_only { 0 } else { libc::MOUNT_ATTR_RDONLY },
        propagation: 0,
        userns_fd: 0,
    };
    // SAFETY: both pointers are valid during the call, and the size is that of the structure.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            libc::AT_FDCWD,
            path.as_ptr(),
            libc::AT_RECURSIVE,
            &raw const attributes,
            size_of::<libc::mount_attr>(),
        )
    };
    Errno::result(result)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn symbolic_link_does_not_lead_out_of_the_directory_as_root() -> io::Result<()> {
        let inside = tempfile::tempdir()?;
        let outside = tempfile::tempdir()?;
        std::os::unix::fs::symlink(outside.path(), inside.path().join("link"))?;
        let mut command = Command::new("sh");
        command.args(["-c", r#"echo > "$0/kept"; echo > "$0/link/escaped""#]);
        command.arg(inside.path());
        write_only_below(&mut command, inside.path())?;
        let stderr = String::from_utf8_lossy(&command.output()?.stderr).into_owned();
        assert!(stderr.contains("Read-only file system"), "{stderr}");
        assert!(inside.path().join("kept").exists());
        assert!(!outside.path().join("escaped").exists());
        fs::write(outside.path().join("ours"), "")
    }
}
