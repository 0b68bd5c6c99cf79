//! Reads a cgroup's usage from the kernel, with the same result for v1 and v2. Values that the kernel does not report
//! are absent.

use super::StatsDetail;
use super::cgroup_files::{CgroupDirectory, number};
use kubelet_base::runtime::cgroups::{CgroupManager, CgroupVersion};
use std::collections::BTreeMap;
use std::path::Path;

/// USER_HZ, as exposed to user space, is 100 on all relevant Linux platforms.
pub(super) const TICK_NANOSECONDS: u64 = 10_000_000;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct CgroupUsage {
    pub cpu: Option<CgroupCpuUsage>,
    pub memory: Option<CgroupMemoryUsage>,
    /// Block I/O per device.
    pub disks: Vec<BlockIoStats>,
    /// Processes and threads.
    pub tasks: Option<u64>,
    pub limits: CgroupLimits,
    /// Pressure stall information (PSI), where available per cgroup.
    pub pressure: Option<CgroupPsi>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CgroupCpuUsage {
    /// Nanoseconds.
    pub total: u64,
    /// Nanoseconds.
    pub user: u64,
    /// Nanoseconds.
    pub system: u64,
    /// CFS enforcement periods.
    pub periods: u64,
    pub throttled_periods: u64,
    /// Nanoseconds spent throttled.
    pub throttled: u64,
}

/// Sizes are in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CgroupMemoryUsage {
    pub usage: u64,
    pub peak: u64,
    /// Usage minus inactive file pages.
    pub working_set: u64,
    pub rss: u64,
    pub cache: u64,
    pub mapped_file: u64,
    pub swap: u64,
    /// Page faults.
    pub faults: u64,
    pub major_faults: u64,
    /// How often the limit was hit.
    pub limit_met: u64,
    pub oom_kills: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BlockIoStats {
    /// Major and minor number.
    pub device: (u32, u32),
    pub read_bytes: u64,
    pub written_bytes: u64,
    pub reads: u64,
    pub writes: u64,
}

/// `None` means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CgroupLimits {
    /// In cgroup v1's scale.
    pub cpu_shares: Option<u64>,
    /// Microseconds per period.
    pub cpu_quota: Option<u64>,
    /// Microseconds.
    pub cpu_period: Option<u64>,
    /// Bytes.
    pub memory: Option<u64>,
    /// Bytes.
    pub swap: Option<u64>,
    /// Processes and threads.
    pub tasks: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct CgroupPsi {
    pub cpu: ResourcePsi,
    pub memory: ResourcePsi,
    pub io: ResourcePsi,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ResourcePsi {
    /// Time during which at least one task was stalled.
    pub some: PsiLine,
    /// Time during which all tasks were stalled.
    pub full: PsiLine,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct PsiLine {
    /// Microseconds.
    pub total: u64,
    /// Percent of the last 10 seconds, minute and 5 minutes.
    pub averages: [f64; 3],
}

/// `None` if the cgroup does not exist.
pub(crate) fn read(cgroups: &CgroupManager, path: &Path, detail: StatsDetail) -> Option<CgroupUsage> {
    let memory = open(cgroups, "memory", path)?;
    let controller = |name: &str| open(cgroups, name, path).unwrap_or_default();
    let mut usage;
    match cgroups.version() {
        CgroupVersion::V1 => {
            let cpuacct = controller("cpuacct");
            let pids = controller("pids");
            usage = read_v1(&memory, &cpuacct, &pids);
            if detail == StatsDetail::All {
                add_details_v1(&mut usage, &memory, &cpuacct, &pids, controller);
            }
        }
        CgroupVersion::V2 => {
            usage = read_v2(&memory);
            if detail == StatsDetail::All {
                add_details_v2(&mut usage, &memory);
            }
        }
    }
    Some(usage)
}

/// The PIDs in a cgroup, excluding its children.
pub(crate) fn processes(cgroups: &CgroupManager, path: &Path) -> Vec<u32> {
    let directory = open(cgroups, "memory", path).unwrap_or_default();
    let text = directory.text("cgroup.procs").unwrap_or_default();
    text.lines().filter_map(|line| line.trim().parse().ok()).collect()
}

/// In v2, all controllers share one directory.
fn open(cgroups: &CgroupManager, controller: &str, path: &Path) -> Option<CgroupDirectory> {
    CgroupDirectory::open(&cgroups.directory(controller, path)?)
}

fn read_v1(memory: &CgroupDirectory, cpuacct: &CgroupDirectory, pids: &CgroupDirectory) -> CgroupUsage {
    let cpu_usage = cpuacct.number("cpuacct.usage").map(|total| CgroupCpuUsage {
        total,
        ..Default::default()
    });
    let memory_usage = memory.number("memory.usage_in_bytes").map(|usage| {
        let stat = memory.table("memory.stat").unwrap_or_default();
        CgroupMemoryUsage {
            usage,
            working_set: usage.saturating_sub(stat.get("total_inactive_file")),
            rss: stat.get("total_rss"),
            cache: stat.get("total_cache"),
            mapped_file: stat.get("total_mapped_file"),
            swap: stat.get("total_swap"),
            faults: stat.get("total_pgfault"),
            major_faults: stat.get("total_pgmajfault"),
            ..Default::default()
        }
    });
    let memory_limit = memory.number("memory.limit_in_bytes").filter(is_limit);
    let with_swap = memory.number("memory.memsw.limit_in_bytes").filter(is_limit);
    CgroupUsage {
        cpu: cpu_usage,
        memory: memory_usage,
        tasks: pids.number("pids.current"),
        limits: CgroupLimits {
            memory: memory_limit,
            swap: with_swap.map(|both| both.saturating_sub(memory_limit.unwrap_or(0))),
            ..Default::default()
        },
        ..Default::default()
    }
}

fn add_details_v1(
    usage: &mut CgroupUsage,
    memory: &CgroupDirectory,
    cpuacct: &CgroupDirectory,
    pids: &CgroupDirectory,
    controller: impl Fn(&str) -> CgroupDirectory,
) {
    let cpu = controller("cpu");
    if let Some(usage) = &mut usage.cpu {
        let times = cpuacct.table("cpuacct.stat").unwrap_or_default();
        usage.user = times.get("user") * TICK_NANOSECONDS;
        usage.system = times.get("system") * TICK_NANOSECONDS;
        let quota = cpu.table("cpu.stat").unwrap_or_default();
        usage.periods = quota.get("nr_periods");
        usage.throttled_periods = quota.get("nr_throttled");
        usage.throttled = quota.get("throttled_time");
    }
    if let Some(usage) = &mut usage.memory {
        usage.peak = memory.number("memory.max_usage_in_bytes").unwrap_or(0);
        usage.limit_met = memory.number("memory.failcnt").unwrap_or(0);
        usage.oom_kills = memory.table("memory.oom_control").unwrap_or_default().get("oom_kill");
    }
    let blkio = controller("blkio");
    let service = |file: &str| {
        let recursive = blkio.text(&format!("blkio.throttle.{file}_recursive"));
        recursive.or_else(|| blkio.text(&format!("blkio.throttle.{file}")))
    };
    usage.disks = disks_v1(
        &service("io_service_bytes").unwrap_or_default(),
        &service("io_serviced").unwrap_or_default(),
    );
    usage.limits.cpu_shares = cpu.number("cpu.shares");
    // -1 means unlimited and parses as `None`.
    usage.limits.cpu_quota = cpu.number("cpu.cfs_quota_us");
    usage.limits.cpu_period = cpu.number("cpu.cfs_period_us");
    usage.limits.tasks = pids.number("pids.max");
}

fn read_v2(directory: &CgroupDirectory) -> CgroupUsage {
    let cpu = directory.table("cpu.stat").map(|stat| CgroupCpuUsage {
        total: stat.get("usage_usec") * 1000,
        user: stat.get("user_usec") * 1000,
        system: stat.get("system_usec") * 1000,
        periods: stat.get("nr_periods"),
        throttled_periods: stat.get("nr_throttled"),
        throttled: stat.get("throttled_usec") * 1000,
    });
    let memory = directory.number("memory.current").map(|usage| {
        let stat = directory.table("memory.stat").unwrap_or_default();
        CgroupMemoryUsage {
            usage,
            working_set: usage.saturating_sub(stat.get("inactive_file")),
            rss: stat.get("anon"),
            cache: stat.get("file"),
            mapped_file: stat.get("file_mapped"),
            swap: directory.number("memory.swap.current").unwrap_or(0),
            faults: stat.get("pgfault"),
            major_faults: stat.get("pgmajfault"),
            ..Default::default()
        }
    });
    let pressure = read_psi(directory, "cpu.pressure").map(|cpu| CgroupPsi {
        cpu,
        memory: read_psi(directory, "memory.pressure").unwrap_or_default(),
        ..Default::default()
    });
    CgroupUsage {
        cpu,
        memory,
        disks: Vec::new(),
        tasks: directory.number("pids.current"),
        limits: CgroupLimits {
            memory: directory.number("memory.max"),
            swap: directory.number("memory.swap.max"),
            ..Default::default()
        },
        pressure,
    }
}

fn add_details_v2(usage: &mut CgroupUsage, directory: &CgroupDirectory) {
    if let Some(memory) = &mut usage.memory {
        let events = directory.table("memory.events").unwrap_or_default();
        memory.limit_met = events.get("max");
        memory.oom_kills = events.get("oom_kill");
        memory.peak = directory.number("memory.peak").unwrap_or(0);
    }
    if let Some(pressure) = &mut usage.pressure {
        pressure.io = read_psi(directory, "io.pressure").unwrap_or_default();
    }
    usage.disks = disks_v2(&directory.text("io.stat").unwrap_or_default());
    let quota = directory.text("cpu.max").unwrap_or_default();
    let mut quota = quota.split_whitespace().map(number);
    usage.limits.cpu_quota = quota.next().flatten();
    usage.limits.cpu_period = quota.next().flatten();
    usage.limits.cpu_shares = directory.number("cpu.weight").map(weight_to_shares);
    usage.limits.tasks = directory.number("pids.max");
}

fn read_psi(directory: &CgroupDirectory, file: &str) -> Option<ResourcePsi> {
    directory.text(file).map(|text| ResourcePsi::parse(&text))
}

/// v1 reports "unlimited" as the maximum page count.
fn is_limit(bytes: &u64) -> bool {
    *bytes < 1 << 62
}

/// Converts a v2 weight to v1 shares; the inverse of what `runtime::cgroups` writes.
fn weight_to_shares(weight: u64) -> u64 {
    2 + weight.saturating_sub(1) * 262_142 / 9999
}

fn device(text: &str) -> Option<(u32, u32)> {
    let (major, minor) = text.split_once(':')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}

/// Parses lines such as `254:0 Read 4096`, one per device and direction.
fn disks_v1(bytes: &str, counts: &str) -> Vec<BlockIoStats> {
    let mut disks: BTreeMap<(u32, u32), BlockIoStats> = BTreeMap::new();
    for (text, is_bytes) in [(bytes, true), (counts, false)] {
        for line in text.lines() {
            let mut words = line.split_whitespace();
            let (Some(device), Some(direction), Some(value)) = (
                words.next().and_then(device),
                words.next(),
                words.next().and_then(number),
            ) else {
                continue;
            };
            let disk = disks.entry(device).or_insert(BlockIoStats {
                device,
                ..Default::default()
            });
            match (direction, is_bytes) {
                ("Read", true) => disk.read_bytes = value,
                ("Write", true) => disk.written_bytes = value,
                ("Read", false) => disk.reads = value,
                ("Write", false) => disk.writes = value,
                _ => {}
            }
        }
    }
    disks.into_values().collect()
}

/// Parses lines such as `254:0 rbytes=4096 wbytes=0 rios=1 wios=0 dbytes=0 dios=0`, one per device.
fn disks_v2(text: &str) -> Vec<BlockIoStats> {
    let disk = |line: &str| {
        let mut words = line.split_whitespace();
        let device = device(words.next()?)?;
        let fields: BTreeMap<&str, u64> = words
            .filter_map(|word| {
                let (name, value) = word.split_once('=')?;
                Some((name, number(value)?))
            })
            .collect();
        let field = |name: &str| fields.get(name).copied().unwrap_or(0);
        Some(BlockIoStats {
            device,
            read_bytes: field("rbytes"),
            written_bytes: field("wbytes"),
            reads: field("rios"),
            writes: field("wios"),
        })
    };
    text.lines().filter_map(disk).collect()
}

impl ResourcePsi {
    /// `some avg10=0.00 avg60=0.00 avg300=0.00 total=0`, and the same for `full`.
    pub(super) fn parse(text: &str) -> Self {
        let line = |kind: &str| {
            let fields: BTreeMap<&str, f64> = text
                .lines()
                .find_map(|line| line.strip_prefix(kind))
                .unwrap_or_default()
                .split_whitespace()
                .filter_map(|word| {
                    let (name, value) = word.split_once('=')?;
                    Some((name, value.parse().ok()?))
                })
                .collect();
            let field = |name: &str| fields.get(name).copied().unwrap_or(0.0);
            PsiLine {
                total: field("total") as u64,
                averages: ["avg10", "avg60", "avg300"].map(field),
            }
        };
        Self {
            some: line("some "),
            full: line("full "),
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Creates a fake hierarchy in `directory` with the cgroup `path` and these files.
    pub(in crate::stats) fn hierarchy(
        directory: &Path,
        version: CgroupVersion,
        path: &str,
        files: &[(&str, &str, &str)],
    ) -> std::io::Result<CgroupManager> {
        let mounts = match version {
            CgroupVersion::V2 => format!("33 25 0:29 / {} rw - cgroup2 cgroup2 rw", directory.display()),
            CgroupVersion::V1 => ["cpu", "cpuacct", "memory", "blkio", "pids"]
                .map(|name| {
                    format!(
                        "30 25 0:26 / {}/{name} rw - cgroup cgroup rw,{name}",
                        directory.display()
                    )
                })
                .join("\n"),
        };
        for (controller, file, text) in files {
            let volume_path = directory.join(controller).join(path.trim_start_matches('/'));
            std::fs::create_dir_all(&volume_path)?;
            std::fs::write(volume_path.join(file), text)?;
        }
        Ok(CgroupManager::from_mounts(&mounts, Path::new("/")))
    }

    const V1: &[(&str, &str, &str)] = &[
        ("cpuacct", "cpuacct.usage", "2500000000\n"),
        ("cpuacct", "cpuacct.stat", "user 200\nsystem 50\n"),
        ("cpu", "cpu.stat", "nr_periods 9\nnr_throttled 4\nthrottled_time 7000\n"),
        ("cpu", "cpu.shares", "512\n"),
        ("cpu", "cpu.cfs_quota_us", "-1\n"),
        ("cpu", "cpu.cfs_period_us", "100000\n"),
        ("memory", "memory.usage_in_bytes", "1000\n"),
        ("memory", "memory.max_usage_in_bytes", "1500\n"),
        (
            "memory",
            "memory.stat",
            "inactive_file 1\ntotal_inactive_file 300\ntotal_rss 500\ntotal_cache 400\ntotal_mapped_file 20\ntotal_pgfault 8\ntotal_pgmajfault 2\n",
        ),
        ("memory", "memory.limit_in_bytes", "9223372036854771712\n"),
        ("memory", "memory.failcnt", "3\n"),
        (
            "memory",
            "memory.oom_control",
            "oom_kill_disable 0\nunder_oom 0\noom_kill 1\n",
        ),
        ("memory", "cgroup.procs", "12\n34\n"),
        ("pids", "pids.current", "6\n"),
        ("pids", "pids.max", "max\n"),
        (
            "blkio",
            "blkio.throttle.io_service_bytes_recursive",
            "254:0 Read 4096\n254:0 Write 8192\n254:0 Total 12288\nTotal 12288\n",
        ),
        (
            "blkio",
            "blkio.throttle.io_serviced_recursive",
            "254:0 Read 1\n254:0 Write 2\n",
        ),
    ];

    const V2: &[(&str, &str, &str)] = &[
        (
            "",
            "cpu.stat",
            "usage_usec 2500000\nuser_usec 2000000\nsystem_usec 500000\nnr_periods 9\nnr_throttled 4\nthrottled_usec 7\n",
        ),
        ("", "cpu.weight", "20\n"),
        ("", "cpu.max", "max 100000\n"),
        ("", "memory.current", "1000\n"),
        ("", "memory.peak", "1500\n"),
        (
            "",
            "memory.stat",
            "anon 500\nfile 400\ninactive_file 300\nfile_mapped 20\npgfault 8\npgmajfault 2\n",
        ),
        ("", "memory.max", "max\n"),
        ("", "memory.events", "low 0\nhigh 0\nmax 3\noom 1\noom_kill 1\n"),
        ("", "cgroup.procs", "12\n34\n"),
        ("", "pids.current", "6\n"),
        ("", "pids.max", "max\n"),
        (
            "",
            "io.stat",
            "254:0 rbytes=4096 wbytes=8192 rios=1 wios=2 dbytes=0 dios=0\n",
        ),
        (
            "",
            "cpu.pressure",
            "some avg10=1.50 avg60=0.25 avg300=0.00 total=77\nfull avg10=0.00 avg60=0.00 avg300=0.00 total=5\n",
        ),
    ];

    #[test]
    fn short_read_has_what_eviction_and_resource_metrics_need() -> std::io::Result<()> {
        let limits = [
            ("memory", "memory.limit_in_bytes", "2000\n"),
            ("memory", "memory.memsw.limit_in_bytes", "2500\n"),
            ("", "memory.max", "2000\n"),
            ("", "memory.swap.max", "500\n"),
        ];
        for (version, files) in [(CgroupVersion::V1, V1), (CgroupVersion::V2, V2)] {
            let directory = tempfile::tempdir()?;
            let cgroups = hierarchy(directory.path(), version, "/pod", &[files, &limits].concat())?;
            let usage = read(&cgroups, Path::new("/pod"), StatsDetail::CpuAndMemory).unwrap_or_default();
            assert_eq!(usage.cpu.map(|cpu| cpu.total), Some(2_500_000_000));
            assert_eq!(usage.memory.map(|memory| memory.working_set), Some(700));
            assert_eq!((usage.limits.memory, usage.limits.swap), (Some(2000), Some(500)));
            assert_eq!(usage.tasks, Some(6));
            assert_eq!(usage.disks, []);
        }
        Ok(())
    }

    #[test]
    fn v1_and_v2_yield_the_same_stats() -> std::io::Result<()> {
        let mut seen = Vec::new();
        for (version, files) in [(CgroupVersion::V1, V1), (CgroupVersion::V2, V2)] {
            let directory = tempfile::tempdir()?;
            let cgroups = hierarchy(directory.path(), version, "/kubepods/podu", files)?;
            let path = Path::new("/kubepods/podu");
            assert_eq!(processes(&cgroups, path), [12, 34], "{version:?}");
            assert_eq!(read(&cgroups, Path::new("/kubepods/other"), StatsDetail::All), None);
            seen.push(read(&cgroups, path, StatsDetail::All).unwrap_or_default());
        }
        let [v1, v2] = &seen[..] else { panic!() };
        assert_eq!(v1.cpu, v2.cpu);
        assert_eq!(
            v1.cpu.map(|cpu| (cpu.total, cpu.throttled)),
            Some((2_500_000_000, 7000))
        );
        assert_eq!(v1.memory, v2.memory);
        assert_eq!(
            v1.memory.map(|memory| (memory.working_set, memory.oom_kills)),
            Some((700, 1))
        );
        assert_eq!((&v1.disks, v1.tasks), (&v2.disks, Some(6)));
        assert_eq!(
            v1.disks
                .first()
                .map(|disk| (disk.device, disk.written_bytes, disk.writes)),
            Some(((254, 0), 8192, 2))
        );
        assert_eq!(
            (v1.limits.memory, v1.limits.cpu_quota, v1.limits.tasks),
            (None, None, None)
        );
        assert_eq!((v1.limits.cpu_shares, v2.limits.cpu_shares), (Some(512), Some(500)));
        assert_eq!(v1.limits.cpu_period, v2.limits.cpu_period);
        let stalls = v2.pressure.unwrap_or_default().cpu;
        assert_eq!(
            (stalls.some.total, stalls.some.averages[0], stalls.full.total),
            (77, 1.5, 5)
        );
        Ok(())
    }
}
