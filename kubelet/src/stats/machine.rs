//! Host-wide usage, from /proc and the file systems.

use super::StatsDetail;
use super::cgroup::{self, CgroupCpuUsage, CgroupMemoryUsage, CgroupUsage, TICK_NANOSECONDS};
use super::cgroup_files::StatTable;
use super::network::{self, InterfaceCounters};
use jiff::Timestamp;
use kubelet_base::file_system::FsSpace as Space;
use kubelet_base::runtime::cgroups::CgroupManager;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

#[derive(Clone, Debug, Default)]
pub struct MachineStats {
    pub booted: Timestamp,
    pub usage: CgroupUsage,
    /// Bytes of memory.
    pub memory: u64,
    /// Total and free swap, in bytes.
    pub swap: (u64, u64),
    /// Maximum and current number of processes and threads.
    pub tasks: (u64, u64),
    pub interfaces: Vec<InterfaceCounters>,
    /// The file systems on disks.
    pub file_systems: Vec<MountedFsStats>,
    /// Names of devices by number.
    pub devices: BTreeMap<(u32, u32), String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MountedFsStats {
    /// For example `/dev/sda1`.
    pub device: String,
    /// The mount point.
    pub mount_point: PathBuf,
    pub space: Space,
}

impl MachineStats {
    /// Total memory minus the working set, in bytes.
    pub(crate) fn available_memory(&self) -> u64 {
        let used = self.usage.memory.map_or(0, |memory| memory.working_set);
        self.memory.saturating_sub(used)
    }

    pub(crate) fn read(cgroups: &CgroupManager, detail: StatsDetail) -> Self {
        let text = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
        let stat = text("/proc/stat");
        let memory = StatTable::new(text("/proc/meminfo"));
        let mut usage = cgroup::read(cgroups, Path::new("/"), detail).unwrap_or_default();
        usage.cpu = Some(cpu(&stat));
        usage.memory = Some(memory_from_meminfo(&memory, &StatTable::new(text("/proc/vmstat"))));
        Self {
            booted: boot_time(&stat),
            usage,
            memory: memory.get("MemTotal") * 1024,
            swap: (memory.get("SwapTotal") * 1024, memory.get("SwapFree") * 1024),
            tasks: tasks(),
            interfaces: network::interfaces("self"),
            file_systems: file_systems(&text("/proc/self/mountinfo"), |mount_point| {
                Space::read(mount_point).ok()
            }),
            devices: devices(&text("/proc/partitions")),
        }
    }
}

/// Available and total memory, in bytes.
pub(crate) fn memory() -> (u64, u64) {
    let text = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let table = StatTable::new(text);
    let total = table.get("MemTotal") * 1024;
    let used = memory_from_meminfo(&table, &StatTable::default()).working_set;
    (total.saturating_sub(used), total)
}

/// Maximum and current number of processes and threads.
pub(crate) fn tasks() -> (u64, u64) {
    let text = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let number = |path: &str| text(path).trim().parse::<u64>().unwrap_or(u64::MAX);
    let max_pids = number("/proc/sys/kernel/pid_max").min(number("/proc/sys/kernel/threads-max"));
    // In `0.00 0.01 0.05 1/234 5678`, the fraction is running/total.
    let load = text("/proc/loadavg");
    let now = load.split(['/', ' ']).nth(4).and_then(|text| text.parse().ok());
    (max_pids, now.unwrap_or(0))
}

fn cpu(stat: &str) -> CgroupCpuUsage {
    let ticks: Vec<u64> = stat
        .lines()
        .next()
        .unwrap_or_default()
        .split_whitespace()
        .skip(1)
        .filter_map(|text| text.parse().ok())
        .collect();
    let time = |fields: &[usize]| {
        let sum: u64 = fields.iter().filter_map(|field| ticks.get(*field)).sum();
        sum * TICK_NANOSECONDS
    };
    // Fields: user nice system idle iowait irq softirq. Guest time is included in user; steal time is not this host's.
    let user = time(&[0, 1]);
    let system = time(&[2, 5, 6]);
    CgroupCpuUsage {
        total: user + system,
        user,
        system,
        ..Default::default()
    }
}

fn boot_time(stat: &str) -> Timestamp {
    let seconds = stat
        .lines()
        .find_map(|line| line.strip_prefix("btime ")?.trim().parse().ok());
    Timestamp::from_second(seconds.unwrap_or(0)).unwrap_or_default()
}

/// Computes the root cgroup's usage as upstream does, from anonymous and file pages. The kernel's own memory is left out,
/// because its dentry and inode caches grow to gigabytes and are reclaimable. Reserved huge pages never are.
fn memory_from_meminfo(memory: &StatTable, events: &StatTable) -> CgroupMemoryUsage {
    let bytes = |name: &str| memory.get(name) * 1024;
    let file = bytes("Cached") + bytes("Buffers") + bytes("SwapCached");
    let usage = bytes("AnonPages") + file + bytes("Hugetlb");
    CgroupMemoryUsage {
        usage,
        working_set: usage.saturating_sub(bytes("Inactive(file)")),
        rss: bytes("AnonPages"),
        cache: bytes("Cached") + bytes("Buffers"),
        mapped_file: bytes("Mapped"),
        swap: bytes("SwapTotal").saturating_sub(bytes("SwapFree")),
        faults: events.get("pgfault"),
        major_faults: events.get("pgmajfault"),
        oom_kills: events.get("oom_kill"),
        ..Default::default()
    }
}

/// Lists each disk once, by its first mount.
fn file_systems(mountinfo: &str, space: impl Fn(&Path) -> Option<Space>) -> Vec<MountedFsStats> {
    let mut found: Vec<MountedFsStats> = Vec::new();
    for line in mountinfo.lines() {
        let Some((head, tail)) = line.split_once(" - ") else {
            continue;
        };
        let mount_point = head.split(' ').nth(4);
        let device = tail.split(' ').nth(1);
        let (Some(mount_point), Some(device)) = (mount_point, device.filter(|device| device.starts_with("/dev/")))
        else {
            continue;
        };
        if found.iter().any(|listed| listed.device == device) {
            continue;
        }
        found.extend(space(Path::new(mount_point)).map(|space| MountedFsStats {
            device: device.to_owned(),
            mount_point: mount_point.into(),
            space,
        }));
    }
    found
}

/// Parses /proc/partitions, with one line per device.
fn devices(partitions: &str) -> BTreeMap<(u32, u32), String> {
    let device = |line: &str| {
        let mut words = line.split_whitespace();
        let number = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
        Some((number, format!("/dev/{}", words.nth(1)?)))
    };
    partitions.lines().filter_map(device).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_time_is_not_counted() {
        let stat = "cpu  100 10 50 9000 800 5 5 70 30 0\ncpu0 1 1 1 1 1 1 1 1 1 1\nbtime 1700000000\n";
        let cpu = cpu(stat);
        assert_eq!((cpu.user, cpu.system), (110 * TICK_NANOSECONDS, 60 * TICK_NANOSECONDS));
        assert_eq!(cpu.total, cpu.user + cpu.system);
        assert_eq!(boot_time(stat).as_second(), 1_700_000_000);
    }

    #[test]
    fn working_set_excludes_inactive_files_and_kernel_caches() {
        let text = "MemTotal: 1000 kB\nMemFree: 300 kB\nCached: 200 kB\nBuffers: 10 kB\nInactive(file): 150 kB\nAnonPages: 400 kB\nSReclaimable: 80 kB\n";
        let memory = memory_from_meminfo(&StatTable::new(text), &StatTable::default());
        assert_eq!((memory.usage, memory.working_set), (610 * 1024, 460 * 1024));
        let machine = MachineStats {
            memory: 1000 * 1024,
            usage: CgroupUsage {
                memory: Some(memory),
                ..Default::default()
            },
            ..Default::default()
        };
        assert_eq!(machine.available_memory(), 540 * 1024);
    }

    #[test]
    fn disk_is_reported_once() {
        let mounts = "\
1 0 254:0 / / rw - ext4 /dev/vda1 rw
2 1 0:5 / /proc rw - proc proc rw
3 1 254:0 /x /mnt rw shared:1 - ext4 /dev/vda1 rw
4 1 254:16 / /data rw - xfs /dev/vdb rw
";
        let found = file_systems(mounts, |_| Some(Space::default()));
        let shown: Vec<_> = found
            .iter()
            .map(|fs| (fs.device.as_str(), fs.mount_point.display().to_string()))
            .collect();
        assert_eq!(shown, [("/dev/vda1", "/".to_owned()), ("/dev/vdb", "/data".to_owned())]);
        let names = devices("major minor  #blocks  name\n\n 254        0  1048576 vda\n");
        assert_eq!(
            names.into_iter().collect::<Vec<_>>(),
            [((254, 0), "/dev/vda".to_owned())]
        );
    }

    #[test]
    fn host_stats_can_be_read() {
        let machine = MachineStats::read(&CgroupManager::from_mounts("", Path::new("/")), StatsDetail::All);
        assert!(machine.memory > machine.available_memory() && machine.available_memory() > 0);
        assert!(machine.tasks.0 > machine.tasks.1 && machine.tasks.1 > 0);
        assert!(machine.usage.cpu.is_some_and(|cpu| cpu.total > 0));
    }

    #[test]
    fn reserved_huge_pages_are_not_available() {
        let text = "MemTotal: 8192 kB\nMemFree: 1024 kB\nHugePages_Total: 2\nHugePages_Free: 2\nHugetlb: 4096 kB\nAnonPages: 3072 kB\n";
        let usage = memory_from_meminfo(&StatTable::new(text), &StatTable::default());
        assert_eq!(usage.working_set, 7168 * 1024);
    }
}
