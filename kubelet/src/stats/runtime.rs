//! Stats that only the runtime has: writable layers and image disk usage. Also CPU and memory of containers outside the
//! kubelet's cgroups, such as those in VMs.

use super::cgroup::{CgroupCpuUsage, CgroupMemoryUsage};
use super::{ImageFsStats, PodStatsSnapshot, Space};
use futures_util::future::join_all;
use kubelet_base::dir_usage::DiskUsage;
use kubelet_base::file_system::on_different_file_systems;
use kubelet_base::runtime::CriClient;
use parking_lot::Mutex;
use proto::cri;
use std::collections::HashMap;
use std::path::Path;
use std::time::Duration;

/// Two of these fit into Prometheus's default scrape timeout.
pub(super) const STATS_TIMEOUT: Duration = Duration::from_secs(3);

/// The last known size of each writable layer, by container ID.
#[derive(Default)]
pub struct LayerSizes(Mutex<HashMap<String, DiskUsage>>);

impl LayerSizes {
    /// Fills in the sizes that the runtime did not report, and remembers the others.
    pub(super) fn complete(&self, pods: &mut [PodStatsSnapshot]) {
        let mut layers = self.0.lock();
        let previous = std::mem::take(&mut *layers);
        for container in pods.iter_mut().flat_map(|pod| &mut pod.containers) {
            container.layer = container.layer.or_else(|| previous.get(&container.id).copied());
            layers.extend(container.layer.map(|layer| (container.id.clone(), layer)));
        }
    }
}

/// The stats of the containers that respond. One hung shim blocks the call for all, so each pod is then asked alone.
pub(super) async fn container_stats(
    runtime: &CriClient,
    pods: &[PodStatsSnapshot],
    timeout: Duration,
) -> Vec<cri::ContainerStats> {
    if let Some(stats) = request_stats(runtime, None, timeout).await {
        return stats;
    }
    let requests = Vec::from_iter(pods.iter().map(|pod| request_stats(runtime, Some(&pod.uid), timeout)));
    join_all(requests).await.into_iter().flatten().flatten().collect()
}

async fn request_stats(runtime: &CriClient, uid: Option<&str>, timeout: Duration) -> Option<Vec<cri::ContainerStats>> {
    let mut stats = tokio::time::timeout(timeout, runtime.container_stats(uid))
        .await
        .ok()?
        .ok()?;
    for attributes in stats.iter_mut().flat_map(|stats| &mut stats.attributes) {
        attributes.annotations.clear();
    }
    Some(stats)
}

fn value(value: &Option<cri::UInt64Value>) -> u64 {
    value.as_ref().map_or(0, |value| value.value)
}

pub(super) fn merge_runtime_stats(pods: &mut [PodStatsSnapshot], stats: &[cri::ContainerStats]) {
    let by_id: HashMap<&str, &cri::ContainerStats> = stats
        .iter()
        .filter_map(|stats| Some((stats.attributes.as_ref()?.id.as_str(), stats)))
        .collect();
    for container in pods.iter_mut().flat_map(|pod| &mut pod.containers) {
        let Some(stats) = by_id.get(container.id.as_str()) else {
            continue;
        };
        container.layer = stats.writable_layer.as_ref().map(|layer| DiskUsage {
            bytes: value(&layer.used_bytes),
            inodes: value(&layer.inodes_used),
        });
        let usage = &mut container.group.usage;
        usage.cpu = usage.cpu.or(stats.cpu.as_ref().map(|cpu| CgroupCpuUsage {
            total: value(&cpu.usage_core_nano_seconds),
            ..Default::default()
        }));
        usage.memory = usage.memory.or(stats.memory.as_ref().map(|memory| CgroupMemoryUsage {
            usage: value(&memory.usage_bytes),
            working_set: value(&memory.working_set_bytes),
            rss: value(&memory.rss_bytes),
            faults: value(&memory.page_faults),
            major_faults: value(&memory.major_page_faults),
            ..Default::default()
        }));
    }
}

/// `None` if the runtime or the file system does not report it.
pub(super) async fn image_store(runtime: &CriClient, root: &Path, pods: &[PodStatsSnapshot]) -> Option<ImageFsStats> {
    let response = runtime.image_fs().await.ok()?;
    let images = response.image_filesystems.first()?;
    let mount_point = Path::new(&images.fs_id.as_ref()?.mountpoint);
    Some(ImageFsStats {
        space: Space::read(mount_point).ok()?,
        images: DiskUsage {
            bytes: value(&images.used_bytes),
            inodes: value(&images.inodes_used),
        },
        layers: pods
            .iter()
            .flat_map(|pod| &pod.containers)
            .filter_map(|container| container.layer)
            .sum(),
        is_dedicated: on_different_file_systems(mount_point, root),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stats::ContainerStatsSnapshot;

    #[test]
    fn cgroup_stats_take_precedence_over_runtime_stats() {
        let number = |value| Some(cri::UInt64Value { value });
        let stats = |id: &str| cri::ContainerStats {
            attributes: Some(cri::ContainerAttributes {
                id: id.into(),
                ..Default::default()
            }),
            cpu: Some(cri::CpuUsage {
                usage_core_nano_seconds: number(7),
                ..Default::default()
            }),
            writable_layer: Some(cri::FilesystemUsage {
                used_bytes: number(4096),
                inodes_used: number(2),
                ..Default::default()
            }),
            ..Default::default()
        };
        let mut seen = ContainerStatsSnapshot {
            id: "seen".into(),
            ..Default::default()
        };
        seen.group.usage.cpu = Some(CgroupCpuUsage {
            total: 5,
            ..Default::default()
        });
        let elsewhere = ContainerStatsSnapshot {
            id: "elsewhere".into(),
            ..Default::default()
        };
        let mut pods = [PodStatsSnapshot {
            containers: vec![seen, elsewhere],
            ..Default::default()
        }];
        merge_runtime_stats(&mut pods, &[stats("seen"), stats("elsewhere"), stats("unknown")]);
        let shown = pods[0].containers.iter().map(|container| {
            let total = container.group.usage.cpu.map(|cpu| cpu.total);
            (total, container.layer.map(|layer| layer.bytes))
        });
        assert_eq!(
            shown.collect::<Vec<_>>(),
            [(Some(5), Some(4096)), (Some(7), Some(4096))]
        );
    }
}
