//! `/metrics/cadvisor`: the container metrics that dashboards and alerts use.

use super::exposition::{LabelledSource, MetricDefinition, MetricType, SampleReader, labels, write};
use super::resource::unix_seconds;
use crate::stats::cgroup::{BlockIoStats, CgroupCpuUsage, CgroupMemoryUsage, CgroupPsi, CgroupUsage, ResourcePsi};
use crate::stats::machine::MountedFsStats;
use crate::stats::network::{InterfaceCounters, TrafficCounters};
use crate::stats::{ContainerProcessStats, StatsSnapshot};
use api::core::v1::NodeSystemInfo;
use jiff::Timestamp;
use kubelet_base::dir_usage::DiskUsage;
use std::collections::BTreeMap;

/// The stats of any cgroup, as input for the metrics.
struct CadvisorSubject<'a> {
    usage: &'a CgroupUsage,
    at: Timestamp,
    started: Timestamp,
    devices: &'a BTreeMap<(u32, u32), String>,
    interfaces: &'a [InterfaceCounters],
    file_systems: &'a [MountedFsStats],
    open_files: Option<ContainerProcessStats>,
    layer: Option<DiskUsage>,
}

type Samples = Vec<(String, f64)>;

impl CadvisorSubject<'_> {
    fn cpu(&self, read: impl Fn(CgroupCpuUsage) -> u64) -> Option<f64> {
        self.usage.cpu.map(|cpu| read(cpu) as f64)
    }

    /// `None` unless a CPU quota is set.
    fn quota(&self, read: impl Fn(CgroupCpuUsage) -> u64) -> Option<f64> {
        self.cpu(read).filter(|_| self.usage.limits.cpu_quota.is_some())
    }

    fn memory(&self, read: impl Fn(CgroupMemoryUsage) -> u64) -> Option<f64> {
        self.usage.memory.map(|memory| read(memory) as f64)
    }

    fn disks(&self, read: impl Fn(&BlockIoStats) -> u64) -> Samples {
        let sample = |disk: &BlockIoStats| {
            Some((
                labels(&[("device", self.devices.get(&disk.device)?)]),
                read(disk) as f64,
            ))
        };
        self.usage.disks.iter().filter_map(sample).collect()
    }

    fn network(
        &self,
        read: impl Fn(&InterfaceCounters) -> TrafficCounters,
        what: impl Fn(TrafficCounters) -> u64,
    ) -> Samples {
        let sample = |interface: &InterfaceCounters| {
            let value = what(read(interface));
            (labels(&[("interface", &interface.name)]), value as f64)
        };
        self.interfaces.iter().map(sample).collect()
    }

    fn file_systems(&self, read: impl Fn(&MountedFsStats) -> u64) -> Samples {
        let sample = |fs: &MountedFsStats| (labels(&[("device", &fs.device)]), read(fs) as f64);
        self.file_systems.iter().map(sample).collect()
    }

    /// PSI stall time in seconds.
    fn stall_seconds(&self, resource: impl Fn(CgroupPsi) -> ResourcePsi, all: bool) -> Option<f64> {
        let stalls = resource(self.usage.pressure?);
        let stall = if all { stalls.full } else { stalls.some };
        Some(stall.total as f64 / 1e6)
    }
}

/// The metrics of each cgroup.
fn metrics<'a>() -> Vec<MetricDefinition<CadvisorSubject<'a>>> {
    use MetricType::{Counter, Gauge};
    let one = |name, kind, help, read: fn(&CadvisorSubject<'a>) -> Option<f64>| MetricDefinition {
        name,
        kind,
        help,
        read: SampleReader::One(read),
    };
    let many = |name, kind, help, read: fn(&CadvisorSubject<'a>) -> Samples| MetricDefinition {
        name,
        kind,
        help,
        read: SampleReader::Many(read),
    };
    vec![
        one("container_last_seen", Gauge, "Last time the container was seen.", |s| {
            Some(s.at.as_second() as f64)
        }),
        one(
            "container_start_time_seconds",
            Gauge,
            "Start time of the container, in seconds since the Unix epoch.",
            |s| Some(unix_seconds(s.started)),
        ),
        many(
            "container_cpu_usage_seconds_total",
            Counter,
            "Cumulative CPU time consumed, in seconds.",
            |s| {
                let total = s
                    .cpu(|cpu| cpu.total)
                    .map(|total| (labels(&[("cpu", "total")]), total / 1e9));
                total.into_iter().collect()
            },
        ),
        one(
            "container_cpu_user_seconds_total",
            Counter,
            "Cumulative user CPU time consumed, in seconds.",
            |s| s.cpu(|cpu| cpu.user).map(|time| time / 1e9),
        ),
        one(
            "container_cpu_system_seconds_total",
            Counter,
            "Cumulative system CPU time consumed, in seconds.",
            |s| s.cpu(|cpu| cpu.system).map(|time| time / 1e9),
        ),
        one(
            "container_cpu_cfs_periods_total",
            Counter,
            "Number of elapsed CPU quota enforcement periods.",
            |s| s.quota(|cpu| cpu.periods),
        ),
        one(
            "container_cpu_cfs_throttled_periods_total",
            Counter,
            "Number of throttled CPU quota periods.",
            |s| s.quota(|cpu| cpu.throttled_periods),
        ),
        one(
            "container_cpu_cfs_throttled_seconds_total",
            Counter,
            "Total time the container has been throttled, in seconds.",
            |s| s.quota(|cpu| cpu.throttled).map(|time| time / 1e9),
        ),
        one(
            "container_memory_usage_bytes",
            Gauge,
            "Current memory usage in bytes, including page cache.",
            |s| s.memory(|memory| memory.usage),
        ),
        one(
            "container_memory_max_usage_bytes",
            Gauge,
            "Peak memory usage in bytes.",
            |s| s.memory(|memory| memory.peak),
        ),
        one(
            "container_memory_working_set_bytes",
            Gauge,
            "Current working set in bytes.",
            |s| s.memory(|memory| memory.working_set),
        ),
        one("container_memory_rss", Gauge, "Anonymous memory (RSS) in bytes.", |s| {
            s.memory(|memory| memory.rss)
        }),
        one("container_memory_cache", Gauge, "Page cache memory in bytes.", |s| {
            s.memory(|memory| memory.cache)
        }),
        one(
            "container_memory_mapped_file",
            Gauge,
            "Size of memory-mapped files in bytes.",
            |s| s.memory(|memory| memory.mapped_file),
        ),
        one("container_memory_swap", Gauge, "Swap usage in bytes.", |s| {
            s.memory(|memory| memory.swap)
        }),
        one(
            "container_memory_failcnt",
            Counter,
            "Number of times memory usage hit the limit.",
            |s| s.memory(|memory| memory.limit_met),
        ),
        many(
            "container_memory_failures_total",
            Counter,
            "Cumulative count of page faults.",
            |s| {
                let labelled = |kind, value: Option<f64>| {
                    let labels = labels(&[("failure_type", kind), ("scope", "hierarchy")]);
                    value.map(|value| (labels, value))
                };
                let faults = labelled("pgfault", s.memory(|memory| memory.faults));
                let major = labelled("pgmajfault", s.memory(|memory| memory.major_faults));
                faults.into_iter().chain(major).collect()
            },
        ),
        one(
            "container_oom_events_total",
            Counter,
            "Number of processes killed by the OOM killer.",
            |s| s.memory(|memory| memory.oom_kills),
        ),
        many(
            "container_fs_reads_bytes_total",
            Counter,
            "Cumulative count of bytes read.",
            |s| s.disks(|disk| disk.read_bytes),
        ),
        many(
            "container_fs_reads_total",
            Counter,
            "Cumulative count of reads completed.",
            |s| s.disks(|disk| disk.reads),
        ),
        many(
            "container_fs_writes_bytes_total",
            Counter,
            "Cumulative count of bytes written.",
            |s| s.disks(|disk| disk.written_bytes),
        ),
        many(
            "container_fs_writes_total",
            Counter,
            "Cumulative count of writes completed.",
            |s| s.disks(|disk| disk.writes),
        ),
        many(
            "container_blkio_device_usage_total",
            Counter,
            "Cumulative block I/O in bytes, by device and operation.",
            |s| {
                let sample = |disk: &BlockIoStats| {
                    let (major, minor) = (disk.device.0.to_string(), disk.device.1.to_string());
                    let device = s.devices.get(&disk.device).cloned().unwrap_or_default();
                    [("Read", disk.read_bytes), ("Write", disk.written_bytes)].map(|(operation, value)| {
                        let all = [
                            ("device", device.as_str()),
                            ("major", &major),
                            ("minor", &minor),
                            ("operation", operation),
                        ];
                        (labels(&all), value as f64)
                    })
                };
                s.usage.disks.iter().flat_map(sample).collect()
            },
        ),
        many("container_fs_usage_bytes", Gauge, "File system usage in bytes.", |s| {
            let layer = s.layer.map(|layer| (labels(&[("device", "")]), layer.bytes as f64));
            let whole = s.file_systems(|fs| fs.space.total.saturating_sub(fs.space.free));
            layer.into_iter().chain(whole).collect()
        }),
        many(
            "container_fs_limit_bytes",
            Gauge,
            "File system capacity in bytes.",
            |s| s.file_systems(|fs| fs.space.total),
        ),
        many("container_fs_inodes_total", Gauge, "Total number of inodes.", |s| {
            s.file_systems(|fs| fs.space.inodes)
        }),
        many("container_fs_inodes_free", Gauge, "Number of free inodes.", |s| {
            s.file_systems(|fs| fs.space.inodes_free)
        }),
        many(
            "container_network_receive_bytes_total",
            Counter,
            "Cumulative count of bytes received.",
            |s| s.network(|interface| interface.received, |traffic| traffic.bytes),
        ),
        many(
            "container_network_receive_packets_total",
            Counter,
            "Cumulative count of packets received.",
            |s| s.network(|interface| interface.received, |traffic| traffic.packets),
        ),
        many(
            "container_network_receive_packets_dropped_total",
            Counter,
            "Cumulative count of packets dropped while receiving.",
            |s| s.network(|interface| interface.received, |traffic| traffic.dropped),
        ),
        many(
            "container_network_receive_errors_total",
            Counter,
            "Cumulative count of errors while receiving.",
            |s| s.network(|interface| interface.received, |traffic| traffic.errors),
        ),
        many(
            "container_network_transmit_bytes_total",
            Counter,
            "Cumulative count of bytes transmitted.",
            |s| s.network(|interface| interface.sent, |traffic| traffic.bytes),
        ),
        many(
            "container_network_transmit_packets_total",
            Counter,
            "Cumulative count of packets transmitted.",
            |s| s.network(|interface| interface.sent, |traffic| traffic.packets),
        ),
        many(
            "container_network_transmit_packets_dropped_total",
            Counter,
            "Cumulative count of packets dropped while transmitting.",
            |s| s.network(|interface| interface.sent, |traffic| traffic.dropped),
        ),
        many(
            "container_network_transmit_errors_total",
            Counter,
            "Cumulative count of errors while transmitting.",
            |s| s.network(|interface| interface.sent, |traffic| traffic.errors),
        ),
        one(
            "container_processes",
            Gauge,
            "Number of processes in the container.",
            |s| s.open_files.map(|files| files.processes as f64),
        ),
        one(
            "container_file_descriptors",
            Gauge,
            "Number of open file descriptors in the container.",
            |s| s.open_files.map(|files| files.open as f64),
        ),
        many(
            "container_ulimits_soft",
            Gauge,
            "Soft ulimits of the container's first process.",
            |s| {
                let limit = s.open_files.and_then(|files| files.limit);
                limit
                    .map(|limit| (labels(&[("ulimit", "max_open_files")]), limit as f64))
                    .into_iter()
                    .collect()
            },
        ),
        one("container_threads", Gauge, "Number of threads in the container.", |s| {
            s.usage.tasks.map(|tasks| tasks as f64)
        }),
        one(
            "container_threads_max",
            Gauge,
            "Maximum number of threads in the container; 0 means unlimited.",
            |s| s.usage.tasks.map(|_| s.usage.limits.tasks.unwrap_or(0) as f64),
        ),
        one(
            "container_spec_cpu_period",
            Gauge,
            "CPU quota period in microseconds.",
            |s| s.usage.limits.cpu_period.map(|period| period as f64),
        ),
        one(
            "container_spec_cpu_quota",
            Gauge,
            "CPU quota per period in microseconds.",
            |s| s.usage.limits.cpu_quota.map(|quota| quota as f64),
        ),
        one(
            "container_spec_cpu_shares",
            Gauge,
            "CPU shares of the container.",
            |s| s.usage.limits.cpu_shares.map(|shares| shares as f64),
        ),
        one(
            "container_spec_memory_limit_bytes",
            Gauge,
            "Memory limit in bytes; 0 means unlimited.",
            |s| s.memory(|_| s.usage.limits.memory.unwrap_or(0)),
        ),
        one(
            "container_spec_memory_swap_limit_bytes",
            Gauge,
            "Swap limit in bytes; 0 means unlimited.",
            |s| s.memory(|_| s.usage.limits.swap.unwrap_or(0)),
        ),
        one(
            "container_pressure_cpu_waiting_seconds_total",
            Counter,
            "Total time that some tasks waited for CPU, in seconds.",
            |s| s.stall_seconds(|pressure| pressure.cpu, false),
        ),
        one(
            "container_pressure_cpu_stalled_seconds_total",
            Counter,
            "Total time that all tasks were stalled on CPU, in seconds.",
            |s| s.stall_seconds(|pressure| pressure.cpu, true),
        ),
        one(
            "container_pressure_memory_waiting_seconds_total",
            Counter,
            "Total time that some tasks waited for memory, in seconds.",
            |s| s.stall_seconds(|pressure| pressure.memory, false),
        ),
        one(
            "container_pressure_memory_stalled_seconds_total",
            Counter,
            "Total time that all tasks were stalled on memory, in seconds.",
            |s| s.stall_seconds(|pressure| pressure.memory, true),
        ),
        one(
            "container_pressure_io_waiting_seconds_total",
            Counter,
            "Total time that some tasks waited for I/O, in seconds.",
            |s| s.stall_seconds(|pressure| pressure.io, false),
        ),
        one(
            "container_pressure_io_stalled_seconds_total",
            Counter,
            "Total time that all tasks were stalled on I/O, in seconds.",
            |s| s.stall_seconds(|pressure| pressure.io, true),
        ),
    ]
}

/// All cgroups with their labels. A container has all labels, a sandbox lacks `container`, a pod also lacks `image`,
/// and non-pod cgroups have only `id`.
fn subjects(stats: &StatsSnapshot) -> Vec<(String, CadvisorSubject<'_>)> {
    let plain = |usage, started| CadvisorSubject {
        usage,
        at: stats.at,
        started,
        devices: &stats.machine.devices,
        interfaces: &[],
        file_systems: &[],
        open_files: None,
        layer: None,
    };
    let labels = |path: &std::path::Path, [container, image, name, namespace, pod]: [&str; 5]| {
        labels(&[
            ("container", container),
            ("id", &path.to_string_lossy()),
            ("image", image),
            ("name", name),
            ("namespace", namespace),
            ("pod", pod),
        ])
    };
    let machine = CadvisorSubject {
        interfaces: &stats.machine.interfaces,
        file_systems: &stats.machine.file_systems,
        ..plain(&stats.machine.usage, stats.machine.booted)
    };
    let mut all = vec![(labels("/".as_ref(), [""; 5]), machine)];
    for (index, service) in stats.system.iter().enumerate() {
        let group = &service.group;
        // Without systemd several may share a cgroup, and Prometheus rejects duplicate samples.
        if stats
            .system
            .iter()
            .take(index)
            .any(|before| before.group.path == group.path)
        {
            continue;
        }
        all.push((labels(&group.path, [""; 5]), plain(&group.usage, service.started)));
    }
    for pod in &stats.pods {
        let (name, namespace) = (pod.name.as_str(), pod.namespace.as_str());
        let whole = labels(&pod.group.path, ["", "", "", namespace, name]);
        all.push((whole, plain(&pod.group.usage, pod.started)));
        let own = &pod.sandbox;
        let sandbox = CadvisorSubject {
            interfaces: &pod.interfaces,
            ..plain(&own.group.usage, own.started)
        };
        all.push((
            labels(&own.group.path, ["", &own.image, &own.id, namespace, name]),
            sandbox,
        ));
        for container in &pod.containers {
            let labels = labels(
                &container.group.path,
                [&container.name, &container.image, &container.id, namespace, name],
            );
            let subject = CadvisorSubject {
                open_files: container.open_files,
                layer: container.layer,
                ..plain(&container.group.usage, container.started)
            };
            all.push((labels, subject));
        }
    }
    all
}

pub(crate) fn render(stats: &StatsSnapshot, info: &NodeSystemInfo) -> String {
    let mut out = String::new();
    let subjects = subjects(stats);
    let all: Vec<LabelledSource<'_, CadvisorSubject<'_>>> = subjects
        .iter()
        .map(|(labels, of)| LabelledSource {
            labels: labels.clone(),
            of,
        })
        .collect();
    metrics().iter().for_each(|metric| write(&mut out, metric, &all));
    let gauge = |name, help, read: fn(&StatsSnapshot) -> Option<f64>| MetricDefinition {
        name,
        kind: MetricType::Gauge,
        help,
        read: SampleReader::One(read),
    };
    let machine = LabelledSource {
        labels: labels(&[
            ("boot_id", &info.boot_id),
            ("machine_id", &info.machine_id),
            ("system_uuid", &info.system_uuid),
        ]),
        of: stats,
    };
    for metric in [
        gauge("machine_cpu_cores", "Number of logical CPU cores.", |_| {
            let stat = std::fs::read_to_string("/proc/stat").ok()?;
            Some(crate::node::machine_info::count_cpus(&stat) as f64)
        }),
        gauge("machine_memory_bytes", "Memory of the node in bytes.", |f| {
            Some(f.machine.memory as f64)
        }),
        gauge("machine_swap_bytes", "Swap space of the node in bytes.", |f| {
            Some(f.machine.swap.0 as f64)
        }),
    ] {
        write(&mut out, &metric, std::slice::from_ref(&machine));
    }
    let version = LabelledSource {
        labels: labels(&[("kernelVersion", &info.kernel_version), ("osVersion", &info.os_image)]),
        of: stats,
    };
    let version_gauge = gauge(
        "cadvisor_version_info",
        "A constant 1, labelled with the kernel and OS versions.",
        |_| Some(1.0),
    );
    write(&mut out, &version_gauge, &[version]);
    let plain = LabelledSource {
        labels: String::new(),
        of: stats,
    };
    for name in ["container_scrape_error", "machine_scrape_error"] {
        let metric = gauge(
            name,
            "1 if there was an error while collecting metrics, otherwise 0.",
            |_| Some(0.0),
        );
        write(&mut out, &metric, std::slice::from_ref(&plain));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::super::fixtures;
    use super::*;

    /// Expressions of kubernetes-mixin, as selectors of one sample each.
    #[test]
    fn dashboard_selectors_match_samples() {
        let mut stats = fixtures::sample_stats();
        stats.system.extend(stats.system.clone());
        let text = render(&stats, &NodeSystemInfo::default());
        let unique: std::collections::BTreeSet<&str> = text.lines().collect();
        assert_eq!(unique.len(), text.lines().count(), "Prometheus takes no sample twice");
        let container =
            "{container=\"c\",id=\"/kubepods/podu/c1\",image=\"example.com/c:1\",name=\"c1\",namespace=\"n\",pod=\"p\"";
        let sandbox = "{container=\"\",id=\"/kubepods/podu/s1\",image=\"keelson.dev/pause:1\",name=\"s1\",namespace=\"n\",pod=\"p\"";
        let node = "{container=\"\",id=\"/\",image=\"\",name=\"\",namespace=\"\",pod=\"\"";
        for (name, labels, more, value) in [
            ("container_cpu_usage_seconds_total", container, ",cpu=\"total\"", "0.5"),
            ("container_cpu_cfs_throttled_periods_total", container, "", "3"),
            ("container_memory_working_set_bytes", container, "", "400"),
            ("container_memory_rss", container, "", "300"),
            ("container_memory_cache", container, "", "150"),
            ("container_memory_swap", container, "", "0"),
            ("container_spec_memory_limit_bytes", container, "", "1000"),
            ("container_spec_cpu_quota", container, "", "50000"),
            ("container_fs_reads_total", container, ",device=\"/dev/vda\"", "2"),
            (
                "container_fs_writes_bytes_total",
                container,
                ",device=\"/dev/vda\"",
                "8192",
            ),
            ("container_fs_usage_bytes", container, ",device=\"\"", "4096"),
            ("container_start_time_seconds", container, "", "2"),
            (
                "container_network_receive_bytes_total",
                sandbox,
                ",interface=\"eth0\"",
                "7",
            ),
            (
                "container_network_transmit_packets_dropped_total",
                sandbox,
                ",interface=\"eth0\"",
                "1",
            ),
            ("container_memory_working_set_bytes", node, "", "550"),
            ("container_fs_limit_bytes", node, ",device=\"/dev/vda\"", "100"),
        ] {
            let line = format!("{name}{labels}{more}}} {value}");
            assert!(text.lines().any(|found| found == line), "{line}\n{text}");
        }
        let others = text
            .lines()
            .filter(|line| line.starts_with("container_network_receive_bytes_total{"));
        assert_eq!(
            others.count(),
            1,
            "traffic is told of the sandbox only, so that sums count it once"
        );
        assert!(text.contains("\nmachine_memory_bytes{boot_id="));
        for line in text.lines().filter(|line| line.starts_with("# TYPE")) {
            let is_counter = (line.contains("_total ") || line.contains("failcnt ")) && !line.contains("inodes_total");
            assert_eq!(is_counter, line.ends_with(" counter"), "{line}");
        }
    }
}
