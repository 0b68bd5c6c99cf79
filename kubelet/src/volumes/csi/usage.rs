//! Volume usage as reported by drivers, since the file system that the node sees may be larger than the volume.

use super::wire::{NodeGetVolumeStatsRequest, NodeGetVolumeStatsResponse, capability, method, unit};
use super::{CsiVolumes, records, text};
use crate::node::machine_info::FsSpace;
use crate::stats::dir_usage::DiskUsage;
use std::path::Path;
use std::time::Duration;

/// Short, because other volumes wait for the response.
const STATS_TIMEOUT: Duration = Duration::from_secs(10);

impl CsiVolumes {
    /// The capacity and usage of the volume at `target`; `None` if it has no driver or the driver reports no stats.
    pub(crate) async fn usage(&self, target: &Path) -> Option<(FsSpace, DiskUsage)> {
        // The parent of another kind of volume may be on a mount that hangs.
        let record = records::read(target.parent().filter(|_| super::is_csi_volume_path(target))?)?;
        let driver = self.drivers.get(&record.driver_name)?;
        if !driver.has_capability(capability::STATS) {
            return None;
        }
        let staging = match driver.has_capability(capability::STAGE) && !record.is_ephemeral() {
            true => text(&self.staging_path(&record.driver_name, &record.volume_handle)),
            false => String::new(),
        };
        let request = NodeGetVolumeStatsRequest {
            volume: record.volume_handle,
            path: text(target),
            staging_path: staging,
        };
        let answer = tokio::time::timeout(STATS_TIMEOUT, driver.socket.call(method::STATS, request));
        let stats: NodeGetVolumeStatsResponse = answer.await.ok()?.ok()?;
        Some(convert_stats(&stats))
    }
}

fn convert_stats(stats: &NodeGetVolumeStatsResponse) -> (FsSpace, DiskUsage) {
    let of = |unit: i32| {
        let found = stats.usage.iter().find(|usage| usage.unit == unit).copied();
        let usage = found.unwrap_or_default();
        [usage.total, usage.used, usage.available].map(|amount| u64::try_from(amount).unwrap_or(0))
    };
    let ([total, bytes, available], [files, inodes, inodes_free]) = (of(unit::BYTES), of(unit::INODES));
    let disk = FsSpace {
        total,
        free: total.saturating_sub(bytes),
        available,
        inodes: files,
        inodes_free,
    };
    (disk, DiskUsage { bytes, inodes })
}
