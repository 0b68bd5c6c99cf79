//! Test stats of a node with one pod.

use crate::stats::cgroup::{BlockIoStats, CgroupCpuUsage, CgroupLimits, CgroupMemoryUsage, CgroupUsage};
use crate::stats::disk::{PodDiskUsage, PodVolumeUsage};
use crate::stats::machine::{MachineStats, MountedFsStats};
use crate::stats::network::{InterfaceCounters, TrafficCounters};
use crate::stats::{CgroupStats, ContainerStatsSnapshot, PodStatsSnapshot, StatsSnapshot, SystemContainerStats};
use jiff::Timestamp;
use kubelet_base::dir_usage::DiskUsage;
use kubelet_base::file_system::FsSpace as Space;
use std::sync::Arc;

fn group(path: &str, cpu: u64, working_set: u64) -> CgroupStats {
    let usage = CgroupUsage {
        cpu: Some(CgroupCpuUsage {
            total: cpu,
            throttled_periods: 3,
            ..Default::default()
        }),
        memory: Some(CgroupMemoryUsage {
            usage: working_set + 50,
            working_set,
            rss: 300,
            cache: 150,
            ..Default::default()
        }),
        tasks: Some(4),
        ..Default::default()
    };
    CgroupStats {
        path: path.into(),
        usage,
        rate: Some(250_000_000),
    }
}

pub(super) fn sample_stats() -> StatsSnapshot {
    let space = Space {
        total: 100,
        free: 40,
        available: 30,
        inodes: 10,
        inodes_free: 6,
    };
    let started = Timestamp::from_second(2).unwrap_or_default();
    let mut container = ContainerStatsSnapshot {
        id: "c1".into(),
        name: "c".into(),
        image: "example.com/c:1".into(),
        started,
        group: group("/kubepods/podu/c1", 500_000_000, 400),
        layer: Some(DiskUsage { bytes: 4096, inodes: 2 }),
        ..Default::default()
    };
    container.group.usage.disks = vec![BlockIoStats {
        device: (254, 0),
        read_bytes: 4096,
        written_bytes: 8192,
        reads: 2,
        writes: 1,
    }];
    container.group.usage.limits = CgroupLimits {
        memory: Some(1000),
        cpu_quota: Some(50_000),
        ..Default::default()
    };
    let traffic = |bytes, dropped| TrafficCounters {
        bytes,
        dropped,
        ..Default::default()
    };
    let volume = |name: &str, claim: Option<&str>| PodVolumeUsage {
        name: name.into(),
        claim: claim.map(str::to_owned),
        is_ephemeral: claim.is_none(),
        taken: DiskUsage { bytes: 60, inodes: 4 },
        space,
    };
    let pod = PodStatsSnapshot {
        name: "p".into(),
        namespace: "n".into(),
        uid: "u".into(),
        started,
        group: group("/kubepods/podu", 1_000_000_000, 700),
        sandbox: ContainerStatsSnapshot {
            id: "s1".into(),
            image: kubelet_base::pause::IMAGE.into(),
            group: group("/kubepods/podu/s1", 1000, 1),
            ..Default::default()
        },
        interfaces: vec![InterfaceCounters {
            name: "eth0".into(),
            received: traffic(7, 0),
            sent: traffic(8, 1),
        }],
        containers: vec![container],
        on_disk: Some(Arc::new(PodDiskUsage {
            volumes: vec![volume("scratch", None), volume("data", Some("claim"))],
            logs: [("c".to_owned(), DiskUsage { bytes: 5, inodes: 1 })].into(),
            ..Default::default()
        })),
    };
    StatsSnapshot {
        at: started,
        machine: MachineStats {
            usage: group("/", 2_500_000_000, 550).usage,
            memory: 1000,
            swap: (0, 0),
            tasks: (100, 30),
            file_systems: vec![MountedFsStats {
                device: "/dev/vda".into(),
                mount_point: "/".into(),
                space,
            }],
            devices: [((254, 0), "/dev/vda".to_owned())].into(),
            ..Default::default()
        },
        system: vec![SystemContainerStats {
            name: "pods",
            started,
            group: group("/kubepods", 1_000_000_000, 700),
        }],
        pods: vec![pod],
        ..Default::default()
    }
}
