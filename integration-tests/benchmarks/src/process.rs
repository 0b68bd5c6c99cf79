//! Child processes, and their statistics from `/proc`.

use std::fs;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};

/// Killed on drop.
pub struct ChildProcess(pub Child);

impl ChildProcess {
    /// Its log is shown only if KEELSON_BENCH_LOGS is set.
    pub fn spawn(command: &mut Command) -> Result<Self> {
        if std::env::var_os("KEELSON_BENCH_LOGS").is_none() {
            command.stdout(Stdio::null()).stderr(Stdio::null());
        }
        Ok(Self(command.spawn().with_context(|| format!("start {command:?}"))?))
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        // Both fail only if the process has exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The user and system CPU time of a process, and of the children that it has waited for, such as nft. The kernel
/// counts in hundredths of a second.
pub fn cpu(pid: u32) -> Result<Duration> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).context("read the server's CPU time")?;
    // The command name may contain anything, so count the fields from its end.
    let fields = stat.rsplit_once(')').map_or("", |(_, rest)| rest);
    let ticks = fields.split_whitespace().skip(11).take(4).map(str::parse::<u64>);
    let ticks: u64 = ticks
        .sum::<Result<_, _>>()
        .with_context(|| format!("/proc/{pid}/stat: expected CPU times, found {stat:?}"))?;
    Ok(Duration::from_millis(ticks * 10))
}

/// Resident memory of a process, in bytes.
pub fn resident(pid: u32) -> Result<u64> {
    memory(pid, "status", "VmRSS:")
}

/// Peak resident memory of a process, in bytes.
pub fn peak(pid: u32) -> Result<u64> {
    memory(pid, "status", "VmHWM:")
}

/// Proportional set size of a process, in bytes.
pub fn proportional(pid: u32) -> Result<u64> {
    memory(pid, "smaps_rollup", "Pss:")
}

/// The resident memory that no file backs, and that the kernel therefore cannot drop, in bytes.
pub fn anonymous(pid: u32) -> Result<u64> {
    memory(pid, "smaps_rollup", "Anonymous:")
}

fn memory(pid: u32, file: &str, key: &str) -> Result<u64> {
    let path = format!("/proc/{pid}/{file}");
    let status = fs::read_to_string(&path).with_context(|| path.clone())?;
    let line = status.lines().find_map(|line| line.strip_prefix(key));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    Ok(kib.with_context(|| format!("{path}: no {key}"))? * 1024)
}

/// Runs futures concurrently in this task and stops at the first error.
pub async fn all<T>(futures: impl Iterator<Item = impl Future<Output = Result<T>>>) -> Result<Vec<T>> {
    futures_util::future::try_join_all(futures).await
}
