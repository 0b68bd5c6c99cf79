//! Ends the processes of a hook that has timed out. The runtime would kill only the first.
//!
//! The runtime starts each command in a new session, but does not say which. It is the one new session of the container
//! whose leader has the command's arguments. A script gets a random mark, so that no other process has them. If there is
//! no such session, or several, nothing is killed.

use std::path::{Path, PathBuf};

use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::{Pid, getsid};

use crate::processes;

const SHELLS: [&str; 4] = ["ash", "bash", "dash", "sh"];

pub(super) struct HookSession {
    /// The container's.
    cgroup: PathBuf,
    /// The end of the leader's `/proc/PID/cmdline`, which an interpreter and a directory can precede.
    arguments: String,
    earlier_processes: Vec<i32>,
}

impl HookSession {
    /// Call it before `command` starts. Adds the mark if that is a shell with a script. Blocks.
    pub(super) fn prepare(cgroup: PathBuf, command: &mut [String]) -> Self {
        if let [shell, option, script] = command
            && option == "-c"
            && SHELLS.iter().any(|name| Path::new(shell).ends_with(name))
        {
            // `exit` returns the status of the last command, and keeps the shell from replacing itself with that command.
            *script = format!("{script}\nexit # {:016x}", rand::random::<u64>());
        }
        Self {
            earlier_processes: processes::in_cgroup(&cgroup),
            cgroup,
            arguments: command.join("\0") + "\0",
        }
    }

    /// A subshell has the same arguments, but leads no session.
    fn is_leader(&self, pid: Pid) -> bool {
        let has_arguments = |found: Vec<u8>| found.ends_with(self.arguments.as_bytes());
        !self.earlier_processes.contains(&pid.as_raw())
            && getsid(Some(pid)) == Ok(pid)
            && std::fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(has_arguments)
    }

    /// Spares a daemon that the hook has started, which has its own session. Blocks.
    pub(super) fn kill(&self) {
        let pids = Vec::from_iter(processes::in_cgroup(&self.cgroup).into_iter().map(Pid::from_raw));
        let leaders = Vec::from_iter(pids.iter().copied().filter(|pid| self.is_leader(*pid)));
        let [leader] = leaders[..] else { return };
        // These fail only for processes that have ended. The first also reaches those that were just forked.
        let _ = killpg(leader, Signal::SIGKILL);
        for pid in pids.into_iter().filter(|pid| getsid(Some(*pid)) == Ok(leader)) {
            let _ = kill(pid, Signal::SIGKILL);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{self, Read as _};
    use std::process::{Child, Command, Stdio};

    use super::*;

    #[test]
    fn only_a_shell_script_is_marked() {
        for (words, expected) in [
            (["/bin/sh", "-c", "sync"], true),
            (["bash", "-c", "sync"], true),
            (["psql", "-c", "CHECKPOINT"], false),
            (["sh", "-e", "/hook.sh"], false),
        ] {
            let mut command = words.map(String::from);
            HookSession::prepare("/nonexistent".into(), &mut command);
            assert_eq!(command != words, expected);
        }
    }

    #[test]
    fn marked_script_keeps_its_exit_code() -> io::Result<()> {
        let mut command = ["sh", "-c", "(exit 3) # comment"].map(String::from);
        HookSession::prepare("/nonexistent".into(), &mut command);
        assert_eq!(Command::new("sh").args(&command[1..]).status()?.code(), Some(3));
        Ok(())
    }

    fn start(command: &[String]) -> io::Result<Child> {
        let mut setsid = Command::new("setsid");
        setsid.args(command).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = setsid.spawn()?;
        child.stdout.as_mut().unwrap().read_exact(&mut [0])?;
        Ok(child)
    }

    #[test]
    fn whole_pipeline_is_killed_but_no_other_session() -> io::Result<()> {
        // It ends when its input is closed.
        const SCRIPT: &str = "(echo; exec cat) | cat";
        // The second gets no mark.
        for words in [&["sh", "-c", SCRIPT][..], &["sh", "-e", "-c", SCRIPT]] {
            let cgroup = tempfile::tempdir()?;
            let listing = cgroup.path().join("cgroup.procs");
            let mut command = Vec::from_iter(words.iter().map(ToString::to_string));
            let mut other = start(&command)?;
            std::fs::write(&listing, other.id().to_string())?;
            let session = HookSession::prepare(cgroup.path().to_owned(), &mut command);
            let mut hook = start(&command)?;
            let _input = hook.stdin.take();
            std::fs::write(&listing, format!("{}\n{}", other.id(), hook.id()))?;
            session.kill();
            assert!(!hook.wait()?.success());
            // The pipe ends only when `cat` does.
            assert_eq!(hook.stdout.take().unwrap().read(&mut [0])?, 0);
            session.kill();
            assert!(other.wait()?.success());
        }
        Ok(())
    }
}
