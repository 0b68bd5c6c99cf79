//! Ends the processes of a hook that has timed out. The runtime would kill only the first.
//!
//! The runtime starts each command in a new session, but does not say which. A script therefore gets a random mark, and
//! its session is that of the shell with this very script. Without such a shell, nothing is killed.

use std::path::{Path, PathBuf};

use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::{Pid, getsid};

use crate::processes;

const SHELLS: [&str; 4] = ["ash", "bash", "dash", "sh"];

pub(super) struct HookSession {
    /// The container's.
    cgroup: PathBuf,
    /// The end of the shell's `/proc/PID/cmdline`.
    arguments: String,
}

impl HookSession {
    /// Adds the mark to `command`. `None` if that is not a shell with a script.
    pub(super) fn mark(cgroup: PathBuf, command: &mut [String]) -> Option<Self> {
        let [shell, option, script] = command else { return None };
        let name = Path::new(shell.as_str()).file_name()?.to_str()?;
        if !SHELLS.contains(&name) || option.as_str() != "-c" {
            return None;
        }
        // `exit` returns the status of the last command, and keeps the shell from replacing itself with that command.
        *script = format!("{script}\nexit # {:016x}", rand::random::<u64>());
        Some(Self {
            cgroup,
            arguments: format!("\0-c\0{script}\0"),
        })
    }

    /// A subshell has the same arguments, but leads no session.
    fn is_leader(&self, pid: Pid) -> bool {
        let has_script = |found: Vec<u8>| found.ends_with(self.arguments.as_bytes());
        getsid(Some(pid)) == Ok(pid) && std::fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(has_script)
    }

    /// Spares a daemon that the hook has started, which has its own session. Blocks.
    pub(super) fn kill(&self) {
        let pids = Vec::from_iter(processes::in_cgroup(&self.cgroup).into_iter().map(Pid::from_raw));
        let Some(leader) = pids.iter().copied().find(|pid| self.is_leader(*pid)) else {
            return;
        };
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
            assert_eq!(HookSession::mark(PathBuf::new(), &mut command).is_some(), expected);
            assert_eq!(command != words, expected);
        }
    }

    #[test]
    fn marked_script_keeps_its_exit_code() -> io::Result<()> {
        let mut command = ["sh", "-c", "(exit 3) # comment"].map(String::from);
        HookSession::mark(PathBuf::new(), &mut command).unwrap();
        assert_eq!(Command::new("sh").args(&command[1..]).status()?.code(), Some(3));
        Ok(())
    }

    #[test]
    fn whole_pipeline_is_killed_but_no_other_session() -> io::Result<()> {
        let start = |command: &[String]| -> io::Result<Child> {
            let mut setsid = Command::new("setsid");
            let mut child = setsid
                .args(command)
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()?;
            child.stdout.as_mut().unwrap().read_exact(&mut [0])?;
            Ok(child)
        };
        let cgroup = tempfile::tempdir()?;
        // It ends when its input is closed.
        let mut command = ["sh", "-c", "(echo; exec cat) | cat"].map(String::from);
        let mut other = start(&command)?;
        let session = HookSession::mark(cgroup.path().to_owned(), &mut command).unwrap();
        let mut hook = start(&command)?;
        let _input = hook.stdin.take();
        std::fs::write(
            cgroup.path().join("cgroup.procs"),
            format!("{}\n{}", other.id(), hook.id()),
        )?;
        session.kill();
        assert!(!hook.wait()?.success());
        // The pipe ends only when `cat` does.
        assert_eq!(hook.stdout.take().unwrap().read(&mut [0])?, 0);
        session.kill();
        assert!(other.wait()?.success());
        Ok(())
    }
}
