//! Stats of the system containers: the cgroups of all pods, the kubelet and the runtime.

use super::{CgroupStats, StatsDetail, SystemContainerStats, cgroup};
use jiff::{SignedDuration, Timestamp};
use kubelet_base::runtime::cgroups::{CgroupManager, CgroupVersion};
use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use parking_lot::Mutex;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

/// Omits those without a cgroup of their own.
pub(super) fn system_containers(
    cgroups: &CgroupManager,
    runtime_socket: &str,
    booted: Timestamp,
    detail: StatsDetail,
) -> Vec<SystemContainerStats> {
    let service = |name, path: PathBuf, started| {
        let usage = cgroup::read(cgroups, &path, detail)?;
        let group = CgroupStats {
            path,
            usage,
            rate: None,
        };
        Some(SystemContainerStats { name, started, group })
    };
    let of_process = |name, process: u32| {
        let read = |file: &str| std::fs::read_to_string(format!("/proc/{process}/{file}")).unwrap_or_default();
        let path = own_cgroup(&read("cgroup"), cgroups.version())?;
        service(name, path, process_start_time(&read("stat"), booted))
    };
    let runtime = runtime_process(runtime_socket).and_then(|process| of_process("runtime", process));
    let kubelet = of_process("kubelet", std::process::id());
    let pods = service("pods", cgroups.kubepods(), booted);
    [kubelet, runtime, pods].into_iter().flatten().collect()
}

/// The cgroup in `/proc/<pid>/cgroup`, unless it is the root.
fn own_cgroup(text: &str, version: CgroupVersion) -> Option<PathBuf> {
    let path = text.lines().find_map(|line| {
        let mut parts = line.splitn(3, ':').skip(1);
        let controllers = parts.next()?;
        let path = parts.next()?;
        let is_it = match version {
            CgroupVersion::V1 => controllers.split(',').any(|name| name == "memory"),
            CgroupVersion::V2 => controllers.is_empty(),
        };
        is_it.then(|| PathBuf::from(path))
    });
    path.filter(|path| path != Path::new("/"))
}

/// A process's start time, from `/proc/<pid>/stat`.
fn process_start_time(stat: &str, booted: Timestamp) -> Timestamp {
    // The command name in parentheses may contain spaces; field 3 follows it.
    let fields = stat.rsplit(')').next().unwrap_or_default();
    let ticks: i64 = fields
        .split_whitespace()
        .nth(22 - 3)
        .and_then(|text| text.parse().ok())
        .unwrap_or(0);
    booted
        .checked_add(SignedDuration::from_millis(ticks.saturating_mul(10)))
        .unwrap_or(booted)
}

/// The PID listening on the runtime's socket. Cached, because the runtime logs an error for each empty connection.
fn runtime_process(socket: &str) -> Option<u32> {
    static CACHED_PID: Mutex<Option<u32>> = Mutex::new(None);
    let mut cached_pid = CACHED_PID.lock();
    if let Some(process) = cached_pid.filter(|process| Path::new(&format!("/proc/{process}")).exists()) {
        return Some(process);
    }
    let peer = UnixStream::connect(socket).ok()?;
    let credentials = getsockopt(&peer, PeerCredentials).ok()?;
    *cached_pid = u32::try_from(credentials.pid()).ok();
    *cached_pid
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_cgroup_is_not_a_system_container() {
        let v1 = "9:name=systemd:/system.slice/a.service\n4:cpu,cpuacct:/\n3:memory:/system.slice/containerd.service\n0::/\n";
        let v2 = "0::/system.slice/containerd.service\n";
        let path = Some(PathBuf::from("/system.slice/containerd.service"));
        assert_eq!(own_cgroup(v1, CgroupVersion::V1), path);
        assert_eq!(own_cgroup(v2, CgroupVersion::V2), path);
        assert_eq!(own_cgroup("0::/\n", CgroupVersion::V2), None);
    }

    #[test]
    fn start_time_is_computed_from_clock_ticks() {
        let booted = Timestamp::from_second(1000).unwrap();
        let stat = "42 (a (b) c) S 1 42 42 0 -1 4194560 1 0 0 0 0 0 0 0 20 0 1 0 1500 0 0";
        assert_eq!(process_start_time(stat, booted).as_second(), 1015);
    }
}
