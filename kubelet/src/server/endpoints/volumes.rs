//! The PVC and log usage metrics that are appended to `/metrics`.

use super::exposition::{LabelledSource, MetricDefinition, MetricType, SampleReader, labels, write};
use crate::stats::disk::{DiskUsageCache, PodVolumeUsage};
use api::core::v1::Pod;
use kubelet_base::dir_usage::DiskUsage;
use kubelet_volumes::NodeVolumes;
use kubelet_volumes::source::PodVolumeSource;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

const fn gauge<T>(name: &'static str, help: &'static str, read: fn(&T) -> Option<f64>) -> MetricDefinition<T> {
    MetricDefinition {
        name,
        kind: MetricType::Gauge,
        help,
        read: SampleReader::One(read),
    }
}

const VOLUMES: [MetricDefinition<PodVolumeUsage>; 6] = [
    gauge(
        "kubelet_volume_stats_capacity_bytes",
        "Capacity of the volume in bytes.",
        |v| Some(v.space.total as f64),
    ),
    gauge(
        "kubelet_volume_stats_available_bytes",
        "Available bytes in the volume.",
        |v| Some(v.space.available as f64),
    ),
    gauge("kubelet_volume_stats_used_bytes", "Used bytes in the volume.", |v| {
        Some(v.taken.bytes as f64)
    }),
    gauge(
        "kubelet_volume_stats_inodes",
        "Total number of inodes in the volume.",
        |v| Some(v.space.inodes as f64),
    ),
    gauge(
        "kubelet_volume_stats_inodes_free",
        "Number of free inodes in the volume.",
        |v| Some(v.space.inodes_free as f64),
    ),
    gauge(
        "kubelet_volume_stats_inodes_used",
        "Number of used inodes in the volume.",
        |v| Some(v.taken.inodes as f64),
    ),
];

const LOGS: MetricDefinition<DiskUsage> = gauge(
    "kubelet_container_log_filesystem_used_bytes",
    "Bytes used by the container's logs on the file system.",
    |taken| Some(taken.bytes as f64),
);

const COUNTS: MetricDefinition<usize> = gauge(
    "volume_manager_total_volumes",
    "Number of pod volumes by plugin, in the desired and the actual state.",
    |count| Some(*count as f64),
);

/// Volumes by state and plugin.
fn counts(mounted: &NodeVolumes, pods: &[Arc<Pod>]) -> BTreeMap<(&'static str, &'static str), usize> {
    let mut counts = BTreeMap::new();
    for pod in pods {
        let volume_paths = mounted.paths(pod.metadata.uid.as_deref().unwrap_or_default());
        for volume in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
            let path = volume_paths.get(&volume.name);
            let plugin = PodVolumeSource::classify(pod, volume).plugin_name(path.map(PathBuf::as_path));
            *counts.entry(("desired_state_of_world", plugin)).or_default() += 1;
            *counts.entry(("actual_state_of_world", plugin)).or_default() += usize::from(path.is_some());
        }
    }
    counts
}

pub(crate) fn render(pods: &[Arc<Pod>], mounted: &NodeVolumes, disks: &DiskUsageCache) -> String {
    let identified = pods.iter().filter_map(|pod| {
        let meta = &pod.metadata;
        let text = |text: &Option<String>| text.clone().unwrap_or_default();
        let uid = text(&meta.uid);
        let on_disk = disks.get(&uid)?;
        Some(([text(&meta.namespace), text(&meta.name), uid], on_disk))
    });
    let identified: Vec<_> = identified.collect();
    let (mut volumes, mut logs) = (Vec::new(), Vec::new());
    for ([namespace, pod, uid], on_disk) in &identified {
        let claimed = on_disk.volumes.iter().filter_map(|volume| {
            let claim = volume.claim.as_deref()?;
            Some(LabelledSource {
                labels: labels(&[("namespace", namespace), ("persistentvolumeclaim", claim)]),
                of: volume,
            })
        });
        volumes.extend(claimed);
        logs.extend(on_disk.logs.iter().map(|(container, taken)| LabelledSource {
            labels: labels(&[
                ("container", container),
                ("namespace", namespace),
                ("pod", pod),
                ("uid", uid),
            ]),
            of: taken,
        }));
    }
    // A PVC shared by several pods is reported once, since Prometheus rejects duplicate samples.
    volumes.sort_by(|a, b| a.labels.cmp(&b.labels));
    volumes.dedup_by(|a, b| a.labels == b.labels);
    let mut out = String::new();
    VOLUMES.iter().for_each(|metric| write(&mut out, metric, &volumes));
    write(&mut out, &LOGS, &logs);
    let counts = counts(mounted, pods);
    let counts = counts.iter().map(|((state, plugin), count)| LabelledSource {
        labels: labels(&[("plugin_name", plugin), ("state", state)]),
        of: count,
    });
    write(&mut out, &COUNTS, &counts.collect::<Vec<_>>());
    out
}
