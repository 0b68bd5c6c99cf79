//! The disk space that a copy must leave free, so that it neither fills the disk nor gets pods evicted.

use kubelet_base::dir_usage::DiskUsage;
use kubelet_base::file_system::FsSpace;
use kubelet_base::file_system::on_different_file_systems;
use kubelet_base::threshold::{EvictionSignal, EvictionThreshold};
use std::io;
use std::path::{Path, PathBuf};

/// A copy leaves a tenth of the file system free for the other volumes, up to this many bytes.
const MAX_RESERVE: u64 = 2 << 30;
/// The distance from a threshold is 1% of the file system, and at least what concurrent copies write between checks.
const MIN_MARGIN: u64 = super::jobs::MAX_CONCURRENT_COPIES as u64 * super::file::CHUNK_SIZE;

/// The node's eviction thresholds, and a path on each file system that they apply to.
#[derive(Clone, Debug, Default)]
pub struct DiskThresholds {
    pub thresholds: Vec<EvictionThreshold>,
    pub node_fs: PathBuf,
    pub image_fs: PathBuf,
}

pub(crate) struct DiskReserve<'a> {
    directory: &'a Path,
    reserved: DiskUsage,
}

impl<'a> DiskReserve<'a> {
    pub(crate) fn new(directory: &'a Path, eviction: &DiskThresholds) -> io::Result<Self> {
        let space = FsSpace::read(directory)?;
        let mut reserved = DiskUsage {
            bytes: MAX_RESERVE.min(space.total / 10),
            inodes: 0,
        };
        for threshold in &eviction.thresholds {
            let watched = match threshold.signal {
                EvictionSignal::NodeFs | EvictionSignal::NodeFsInodes => &eviction.node_fs,
                EvictionSignal::ImageFs | EvictionSignal::ImageFsInodes => &eviction.image_fs,
                _ => continue,
            };
            if on_different_file_systems(watched, directory) {
                continue;
            }
            let floor = |capacity: u64| {
                threshold
                    .floor
                    .resolve(capacity.try_into().unwrap_or(i64::MAX))
                    .unsigned_abs()
            };
            if matches!(threshold.signal, EvictionSignal::NodeFs | EvictionSignal::ImageFs) {
                reserved.bytes = reserved
                    .bytes
                    .max(floor(space.total) + MIN_MARGIN.max(space.total / 100));
            } else if space.inodes > 0 {
                reserved.inodes = reserved.inodes.max(floor(space.inodes) + space.inodes / 100);
            }
        }
        Ok(Self { directory, reserved })
    }

    /// Fails unless `needed` is free in addition to the reserve.
    pub(crate) fn check(&self, needed: DiskUsage) -> io::Result<()> {
        let space = FsSpace::read(self.directory)?;
        let required = self.reserved + needed;
        let shortage = if space.available < required.bytes {
            format!("little free space: {} MiB must stay free", self.reserved.bytes >> 20)
        } else if space.inodes > 0 && space.inodes_free < required.inodes {
            format!("few free inodes: {} must stay free", self.reserved.inodes)
        } else {
            return Ok(());
        };
        Err(io::Error::other(format!("the disk has too {shortage} after the copy")))
    }
}
