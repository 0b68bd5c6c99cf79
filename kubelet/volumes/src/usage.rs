//! The usage of volumes whose driver, server or disk may stop responding.

use super::NodeVolumes;
use kubelet_base::dir_usage::DiskUsage;
use kubelet_base::file_system::FsSpace;
use kubelet_base::isolation::{Unfinished, on_own_thread};
use std::path::Path;
use std::time::Duration;

const STATFS_TIMEOUT: Duration = Duration::from_secs(2);

impl NodeVolumes {
    /// Uses the file system's counters, because the volume can be arbitrarily large. `None` for a block device.
    pub async fn file_system_usage(&self, host_path: &Path) -> Result<Option<(FsSpace, DiskUsage)>, Unfinished> {
        let path = host_path.to_owned();
        let read = on_own_thread(move || FsSpace::read(&path).ok().filter(|_| path.is_dir()));
        let Ok(Some(space)) = self.usage_calls.run(host_path.to_owned(), STATFS_TIMEOUT, read).await? else {
            return Ok(None);
        };
        let taken = DiskUsage {
            bytes: space.total.saturating_sub(space.free),
            inodes: space.inodes.saturating_sub(space.inodes_free),
        };
        Ok(Some((space, taken)))
    }
}
