//! Daemon processes: started on a node, tracked in a pid file, and monitored while `up` waits.

use std::ffi::OsString;
use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use keelson_host::config::daemons::UNITS;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::time::{Instant, sleep};

use super::cluster::{LocalCluster, LocalNode};

/// Log lines shown when a daemon exits.
const TAIL_LINES: usize = 20;
/// How long a daemon has to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// About ten times the CPU share of other processes, as `CPUWeight=` gives in the units.
const NICE_INCREMENT: i32 = -10;

/// The command line of a daemon to run on a node.
#[derive(Debug, Clone)]
pub struct DaemonSpec {
    /// The name of its pid file and log.
    pub name: &'static str,
    pub program: PathBuf,
    pub arguments: Vec<OsString>,
}

/// A process, identified by PID and start time because PIDs are reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProcessIdentity {
    pid: i32,
    /// In clock ticks since boot.
    started: u64,
}

impl ProcessIdentity {
    /// The running process `pid`.
    pub fn find(pid: i32) -> Option<Self> {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let (state, started) = parse_stat(&stat)?;
        (state != 'Z').then_some(Self { pid, started })
    }

    pub fn is_alive(&self) -> bool {
        Self::find(self.pid) == Some(*self)
    }

    pub fn pid(&self) -> i32 {
        self.pid
    }

    /// Whether it runs the binary now at `program`, and not one that has since been replaced.
    fn runs_binary(&self, program: &Path) -> bool {
        let running = fs::read_link(format!("/proc/{}/exe", self.pid));
        running.ok() == program.canonicalize().ok()
    }
}

/// Parses the state and start time from `/proc/<pid>/stat`. The command name may contain anything, so fields are
/// counted from its end.
fn parse_stat(stat: &str) -> Option<(char, u64)> {
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
    let state = fields.next()?.chars().next()?;
    Some((state, fields.nth(18)?.parse().ok()?))
}

fn pid_file(node: &LocalNode, name: &str) -> PathBuf {
    node.path("run").join(format!("{name}.pid"))
}

/// The file that receives a daemon's output.
pub fn log_file(node: &LocalNode, name: &str) -> PathBuf {
    node.path("log").join(format!("{name}.log"))
}

/// The process in a pid file, if it is still running.
pub fn running(node: &LocalNode, name: &str) -> Option<ProcessIdentity> {
    let text = fs::read_to_string(pid_file(node, name)).ok()?;
    let (pid, started) = text.trim().split_once(' ')?;
    let process = ProcessIdentity {
        pid: pid.parse().ok()?,
        started: started.parse().ok()?,
    };
    process.is_alive().then_some(process)
}

/// A handle for monitoring a running daemon.
pub struct RunningDaemon {
    pub name: &'static str,
    /// Whether it was started just now.
    pub fresh: bool,
    process: ProcessIdentity,
    /// Set if it is our child process, which must be reaped.
    child: Option<Child>,
    log: PathBuf,
}

impl RunningDaemon {
    /// If the daemon has exited, a report for the operator.
    pub fn exit_report(&mut self) -> Option<String> {
        let how = match &mut self.child {
            Some(child) => child.try_wait().ok()??.to_string(),
            None if self.process.is_alive() => return None,
            None => "no such process".to_owned(),
        };
        let log = self.log.display();
        Some(match tail(&self.log) {
            text if text.is_empty() => format!("{} exited ({how}) without writing anything to {log}", self.name),
            text => format!("{} exited ({how}); last lines of {log}:\n{text}", self.name),
        })
    }
}

fn tail(path: &Path) -> String {
    let text = fs::read(path).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n")
}

/// Ensures that `daemon` runs on `node`. A running daemon is restarted only if its binary has been replaced.
pub async fn ensure(cluster: &LocalCluster, node: &LocalNode, daemon: &DaemonSpec) -> Result<RunningDaemon> {
    let log = log_file(node, daemon.name);
    if let Some(process) = running(node, daemon.name) {
        if process.runs_binary(&daemon.program) {
            return Ok(RunningDaemon {
                name: daemon.name,
                fresh: false,
                process,
                child: None,
                log,
            });
        }
        stop(process).await?;
    }
    let child =
        start(cluster, node, daemon, &log).with_context(|| format!("{}: cannot start {}", node.name, daemon.name))?;
    let pid = i32::try_from(child.id()).context("PID out of range")?;
    // A child that has already exited keeps its PID until it is reaped; `exit_report` reports it.
    let process = ProcessIdentity::find(pid).unwrap_or(ProcessIdentity { pid, started: 0 });
    fs::write(
        pid_file(node, daemon.name),
        format!("{} {}\n", process.pid, process.started),
    )
    .context("cannot write the pid file")?;
    Ok(RunningDaemon {
        name: daemon.name,
        fresh: true,
        process,
        child: Some(child),
        log,
    })
}

fn start(cluster: &LocalCluster, node: &LocalNode, daemon: &DaemonSpec, log: &Path) -> Result<Child> {
    let log = File::options()
        .create(true)
        .append(true)
        .open(log)
        .with_context(|| format!("cannot open {}", log.display()))?;
    let own = std::env::current_exe().context("cannot find the path of the keelson binary")?;
    let child = prioritized_command(daemon.name, &own)
        .args(["local", "exec", "--dir"])
        .arg(&cluster.dir)
        .args([&node.name, "--"])
        .arg(&daemon.program)
        .args(&daemon.arguments)
        .env_remove("KUBECONFIG")
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .process_group(0)
        .spawn()?;
    Ok(child)
}

/// A node's daemons share one cgroup with containerd, so a nice value stands in for the CPU weight of their units.
fn prioritized_command(daemon: &str, program: &Path) -> Command {
    let mut command = Command::new(program);
    if UNITS
        .iter()
        .any(|(name, unit)| *name == daemon && unit.contains("\nCPUWeight="))
    {
        // SAFETY: `nice` only makes system calls, which is allowed between fork and exec.
        unsafe {
            command.pre_exec(|| {
                // Without CAP_SYS_NICE, the daemon runs at the normal priority.
                nix::libc::nice(NICE_INCREMENT);
                Ok(())
            });
        }
    }
    command
}

async fn stop(process: ProcessIdentity) -> Result<()> {
    let deadline = Instant::now() + STOP_TIMEOUT;
    let mut signal = Signal::SIGTERM;
    while process.is_alive() {
        // It may exit between the check and the signal.
        let _ = kill(Pid::from_raw(process.pid), signal);
        if Instant::now() > deadline {
            signal = Signal::SIGKILL;
        }
        sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_stat_with_special_characters_in_the_name() {
        let stat = "42 (a) Z (b) c) S 1 42 42 0 -1 4194560 1 2 3 4 5 6 7 8 20 0 1 0 987654 1000 10";
        assert_eq!(parse_stat(stat), Some(('S', 987_654)));
        assert_eq!(parse_stat("42 (x"), None);
    }

    #[test]
    fn reused_pid_is_not_the_same_process() {
        let own = ProcessIdentity::find(i32::try_from(std::process::id()).expect("pid")).expect("running");
        assert!(own.is_alive());
        assert!(
            !ProcessIdentity {
                started: own.started + 1,
                ..own
            }
            .is_alive()
        );
        assert!(own.runs_binary(&std::env::current_exe().expect("exe")));
        assert!(!own.runs_binary(Path::new("/bin/busybox")));
    }

    #[test]
    fn exit_report_includes_the_log_tail() {
        let dir = tempfile::tempdir().expect("dir");
        let log = dir.path().join("x.log");
        let lines: Vec<String> = (0..100).map(|i| format!("line {i}")).collect();
        fs::write(&log, lines.join("\n")).expect("write");
        let mut child = Command::new("false").spawn().expect("spawn");
        child.wait().expect("wait");
        let mut running = RunningDaemon {
            name: "x",
            fresh: true,
            process: ProcessIdentity { pid: 1, started: 0 },
            child: Some(child),
            log,
        };
        let report = running.exit_report().expect("ended");
        assert!(
            report.contains("exit status: 1") && report.contains("line 99") && !report.contains("line 79"),
            "{report}"
        );
    }

    #[test]
    fn daemons_but_not_containers_get_a_higher_priority_as_root() {
        testing::require_root();
        let niceness = |daemon: &str| -> i32 {
            let output = prioritized_command(daemon, Path::new("nice"))
                .output()
                .expect("run nice");
            String::from_utf8_lossy(&output.stdout)
                .trim()
                .parse()
                .expect("a number")
        };
        assert_eq!(niceness("kubelet"), (niceness("containerd") - 10).max(-20));
    }
}
