//! Ends the processes of a hook that has timed out. The runtime would kill only the first.
//!
//! The runtime starts each command in a new session, but the CRI does not say which. containerd's shim has the ID in a
//! PID file in the container's bundle until the call ends, also if the command has replaced itself or has exited. The
//! hook's file is the first that was written after the call began.

use std::fs;
use std::path::{Path, PathBuf};

use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::{Pid, getsid};

use crate::processes;

pub(super) struct HookSession {
    /// The container's.
    cgroup: PathBuf,
    bundle: PathBuf,
    earlier_pid_files: Vec<PathBuf>,
}

impl HookSession {
    /// Call it just before the command starts. `None` if the container's processes are not on the host, as in a virtual
    /// machine. Blocks.
    pub(super) fn prepare(cgroup: PathBuf, container_id: &str) -> Option<Self> {
        let bundle = find_bundle(&cgroup, container_id)?;
        Some(Self::in_bundle(cgroup, bundle))
    }

    fn in_bundle(cgroup: PathBuf, bundle: PathBuf) -> Self {
        Self {
            earlier_pid_files: pid_files(&bundle),
            cgroup,
            bundle,
        }
    }

    fn id(&self) -> Option<Pid> {
        let mut files = pid_files(&self.bundle);
        files.retain(|file| !self.earlier_pid_files.contains(file));
        let with_time = |file: PathBuf| Some((file.metadata().ok()?.modified().ok()?, file));
        let (_, first) = files.into_iter().filter_map(with_time).min()?;
        fs::read_to_string(first).ok()?.trim().parse().ok().map(Pid::from_raw)
    }

    /// Spares a daemon that the hook has started, which has its own session. Blocks.
    pub(super) fn kill(&self) {
        let Some(session) = self.id() else { return };
        let pids = processes::in_cgroup(&self.cgroup).into_iter().map(Pid::from_raw);
        let members = Vec::from_iter(pids.filter(|pid| getsid(Some(*pid)) == Ok(session)));
        // The ID of a session without members may now be that of any process of the node.
        if members.is_empty() {
            return;
        }
        // These fail only for processes that have ended. The first also reaches those that were just forked.
        let _ = killpg(session, Signal::SIGKILL);
        for pid in members {
            let _ = kill(pid, Signal::SIGKILL);
        }
    }
}

/// The shim is the parent of the container's first process. It runs in the sandbox's bundle, beside the container's.
fn find_bundle(cgroup: &Path, container_id: &str) -> Option<PathBuf> {
    let pids = processes::in_cgroup(cgroup);
    let own_namespace = fs::read_link("/proc/self/ns/pid").ok()?;
    // A process of a pod could have a forged bundle beside its working directory.
    let is_of_host = |pid: &i32| {
        fs::read_link(format!("/proc/{pid}/ns/pid")).is_ok_and(|found| found == own_namespace) && !pids.contains(pid)
    };
    let parents = pids.iter().copied().filter_map(parent_of).filter(is_of_host);
    let mut bundles = parents.map(|pid| PathBuf::from(format!("/proc/{pid}/cwd/../{container_id}")));
    bundles.find(|bundle| bundle.join("init.pid").exists())
}

fn parent_of(pid: i32) -> Option<i32> {
    // The process chooses its name, which need not be UTF-8.
    let status = fs::read(format!("/proc/{pid}/status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    let parent = status.lines().find_map(|line| line.strip_prefix("PPid:"))?;
    parent.trim().parse().ok()
}

fn pid_files(bundle: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(bundle).into_iter().flatten().flatten();
    let paths = entries.map(|entry| entry.path());
    paths
        .filter(|path| path.extension().is_some_and(|extension| extension == "pid"))
        .collect()
}

#[cfg(test)]
mod tests {
    use std::io::{self, BufRead as _, BufReader, Read as _};
    use std::process::{Child, Command, Stdio};
    use std::time::{Duration, SystemTime};

    use super::*;

    /// Starts a session as the shim does, and lists it and the process whose ID it prints in the cgroup. `directory` is
    /// both the bundle and the cgroup. `order` is the time of the PID file.
    fn start(directory: &Path, order: u64, script: &str) -> io::Result<Child> {
        let mut setsid = Command::new("setsid");
        setsid.args(["sh", "-c", script]);
        let mut child = setsid.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let listing = directory.join("cgroup.procs");
        let mut listed = fs::read_to_string(&listing).unwrap_or_default();
        BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut listed)?;
        fs::write(listing, format!("{listed}{}\n", child.id()))?;
        let file = directory.join(format!("{}.pid", 9 - order));
        fs::write(&file, child.id().to_string())?;
        fs::File::open(file)?.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(order))?;
        Ok(child)
    }

    #[test]
    fn whole_session_is_killed_but_no_other() -> io::Result<()> {
        // Each `cat` ends when its input is closed.
        const OTHER: &str = "echo $$; exec cat";
        for (script, has_exited) in [
            ("exec 3<&0; cat <&3 | cat & echo $!; wait", false),
            ("exec env -i /bin/sh -c 'exec 3<&0; cat <&3 & echo $!; wait'", false),
            ("exec 3<&0; cat <&3 & echo $!", true),
        ] {
            let directory = tempfile::tempdir()?;
            let path = directory.path();
            let mut earlier = start(path, 1, OTHER)?;
            let session = HookSession::in_bundle(path.to_owned(), path.to_owned());
            let mut hook = start(path, 2, script)?;
            let mut later = start(path, 3, OTHER)?;
            let _input = hook.stdin.take();
            if has_exited {
                hook.wait()?;
            }
            session.kill();
            assert_eq!(hook.wait()?.success(), has_exited, "{script}");
            // The pipe ends only when `cat` does.
            assert_eq!(hook.stdout.take().unwrap().read(&mut [0])?, 0, "{script}");
            assert!(earlier.wait()?.success() && later.wait()?.success(), "{script}");
        }
        Ok(())
    }

    #[test]
    fn session_outside_the_container_is_spared() -> io::Result<()> {
        let bundle = tempfile::tempdir()?;
        let session = HookSession::in_bundle("/nonexistent".into(), bundle.path().to_owned());
        let mut other = start(bundle.path(), 1, "echo $$; exec cat")?;
        session.kill();
        assert!(other.wait()?.success());
        Ok(())
    }
}
