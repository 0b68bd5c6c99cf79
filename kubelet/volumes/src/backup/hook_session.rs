//! Ends the processes of a hook that has timed out. The runtime would kill only the first.
//!
//! The runtime starts each command in a new session, but does not say which. It is the oldest one that has appeared in
//! the container since, apart from those that the container's own processes have started.

use std::collections::HashSet;
use std::path::PathBuf;

use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;

use crate::processes::{self, ProcessStatus};

pub(super) struct HookSession {
    /// The container's.
    cgroup: PathBuf,
    earlier: HashSet<i32>,
}

impl HookSession {
    /// Called just before the hook starts. Blocks.
    pub(super) fn expect(cgroup: PathBuf) -> Self {
        let mut session = Self {
            cgroup,
            earlier: HashSet::new(),
        };
        session.earlier = session.processes().iter().map(|process| process.session).collect();
        session
    }

    fn processes(&self) -> Vec<ProcessStatus> {
        let pids = processes::in_cgroup(&self.cgroup);
        pids.into_iter().filter_map(ProcessStatus::read).collect()
    }

    /// Blocks.
    pub(super) fn kill(&self) {
        let processes = self.processes();
        let Some(session) = find_session(&self.earlier, &processes) else {
            return;
        };
        // These fail only for processes that have ended. The first also reaches those that were just forked.
        let _ = killpg(Pid::from_raw(session), Signal::SIGKILL);
        for process in processes.iter().filter(|process| process.session == session) {
            let _ = kill(Pid::from_raw(process.pid), Signal::SIGKILL);
        }
    }
}

fn find_session(earlier: &HashSet<i32>, processes: &[ProcessStatus]) -> Option<i32> {
    let pids: HashSet<i32> = processes.iter().map(|process| process.pid).collect();
    let leaders = processes.iter().filter(|process| process.pid == process.session);
    let started_inside = leaders.filter(|leader| pids.contains(&leader.parent));
    let excluded: HashSet<i32> = started_inside
        .map(|leader| leader.session)
        .chain(earlier.iter().copied())
        .collect();
    // 0 and 1 have special meanings for killpg.
    let candidates = processes
        .iter()
        .filter(|process| process.session > 1 && !excluded.contains(&process.session));
    candidates
        .min_by_key(|process| process.started)
        .map(|process| process.session)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hook_is_the_oldest_new_session_that_the_container_did_not_start() {
        let process = |pid, parent, session, started| ProcessStatus {
            pid,
            parent,
            session,
            started,
        };
        let application = process(10, 5, 10, 0);
        let worker = process(11, 10, 11, 1);
        let hook = process(20, 5, 20, 2);
        let background = process(21, 10, 20, 3);
        let probe = process(30, 5, 30, 4);
        for (processes, expected) in [
            (vec![application, worker, probe, hook, background], Some(20)),
            (vec![application, worker, probe, background], Some(20)),
            (vec![application, worker], None),
        ] {
            assert_eq!(find_session(&HashSet::from([10]), &processes), expected);
        }
    }

    #[test]
    fn whole_pipeline_is_killed() -> std::io::Result<()> {
        use std::io::Read as _;
        use std::process::{Command, Stdio};

        let cgroup = tempfile::tempdir()?;
        let session = HookSession::expect(cgroup.path().to_owned());
        let mut command = Command::new("setsid");
        command
            .args(["sh", "-c", "(echo; exec sleep 777) | cat"])
            .stdout(Stdio::piped());
        let mut hook = command.spawn()?;
        let mut output = hook.stdout.take().unwrap();
        output.read_exact(&mut [0])?;
        std::fs::write(cgroup.path().join("cgroup.procs"), hook.id().to_string())?;
        session.kill();
        assert!(!hook.wait()?.success());
        // The pipe ends only when `cat` does.
        assert_eq!(output.read(&mut [0])?, 0);
        Ok(())
    }
}
