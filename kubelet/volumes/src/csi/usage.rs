//! Volume usage as reported by drivers, since the file system that the node sees may be larger than the volume.

use super::{CsiVolumes, records, text};
use kubelet_base::dir_usage::DiskUsage;
use kubelet_base::file_system::FsSpace;
use kubelet_proto::csi::node_service_capability::rpc::Type as NodeCapability;
use kubelet_proto::csi::volume_usage::Unit;
use kubelet_proto::csi::{NodeGetVolumeStatsRequest, NodeGetVolumeStatsResponse, method};
use std::path::Path;
use std::time::Duration;

/// Short, because other volumes wait for the response.
const STATS_TIMEOUT: Duration = Duration::from_secs(10);

impl CsiVolumes {
    /// The capacity and usage of the volume at `target`; `None` if it has no driver or the driver reports no stats.
    pub async fn usage(&self, target: &Path) -> Option<(FsSpace, DiskUsage)> {
        // The parent of another kind of volume may be on a mount that hangs.
        let record = records::read(target.parent().filter(|_| super::is_csi_volume_path(target))?)?;
        let driver = self.drivers.get(&record.driver_name)?;
        if !driver.has_capability(NodeCapability::GetVolumeStats) {
            return None;
        }
        let staging = if driver.has_capability(NodeCapability::StageUnstageVolume) && !record.is_ephemeral() {
            text(&self.staging_path(&record.driver_name, &record.volume_handle))
        } else {
            String::new()
        };
        let request = NodeGetVolumeStatsRequest {
            volume_id: record.volume_handle,
            volume_path: text(target),
            staging_target_path: staging,
        };
        let response = tokio::time::timeout(
            STATS_TIMEOUT,
            driver.socket.call(method::NODE_GET_VOLUME_STATS, request),
        );
        let stats: NodeGetVolumeStatsResponse = response.await.ok()?.ok()?;
        Some(convert_stats(&stats))
    }
}

fn convert_stats(stats: &NodeGetVolumeStatsResponse) -> (FsSpace, DiskUsage) {
    let of = |unit: Unit| {
        let found = stats.usage.iter().find(|usage| usage.unit() == unit).copied();
        let usage = found.unwrap_or_default();
        [usage.total, usage.used, usage.available].map(|amount| u64::try_from(amount).unwrap_or(0))
    };
    let [total, bytes, available] = of(Unit::Bytes);
    let [files, inodes, inodes_free] = of(Unit::Inodes);
    let disk = FsSpace {
        total,
        free: total.saturating_sub(bytes),
        available,
        inodes: files,
        inodes_free,
    };
    (disk, DiskUsage { bytes, inodes })
}
