//! Which volumes the runtime gives the pod's SELinux label. containerd fails a container if it cannot, even in
//! permissive mode.

use super::local::io_error;
use super::{NodeVolumes, SUB_PATHS_DIR, VolumeError, bind, blocking, csi, nfs};
use kubelet_base::mount_table::{self, MountEntry};
use std::path::Path;

impl NodeVolumes {
    /// `path` is that of a volume of the pod `uid`.
    pub async fn needs_relabel(&self, uid: &str, path: &Path) -> Result<bool, VolumeError> {
        // Host paths and NFS exports have their own labels.
        let Ok(relative) = path.strip_prefix(&self.root) else {
            return Ok(false);
        };
        if !path.starts_with(self.pod_directory(uid)) || nfs::is_nfs_volume_path(path) || csi::has_mount_context(path) {
            return Ok(false);
        }
        if !csi::is_csi_volume_path(path) && !bind::is_local_volume_path(path) {
            // The kubelet created it for this pod alone.
            return Ok(true);
        }
        let root = self.root.clone();
        let relative = relative.to_owned();
        // Only the mount table is read, because the volume's server may not respond.
        blocking(move || {
            let path = root.canonicalize().map_err(io_error("resolve", &root))?.join(relative);
            let mounts = mount_table::read().map_err(io_error("read", Path::new(mount_table::PATH)))?;
            Ok(is_relabeled(&mounts, &path))
        })
        .await
    }
}

/// For a CSI or local volume.
fn is_relabeled(mounts: &[MountEntry], path: &Path) -> bool {
    // Of several mounts at one point, the last is visible.
    let containing = mounts.iter().filter(|mount| path.starts_with(&mount.point));
    let Some(own) = containing.max_by_key(|mount| mount.point.components().count()) else {
        return false;
    };
    // A directory of the host keeps its label, because others may share it. A device that only pods have mounted, such
    // as an iSCSI LUN, can get one in no other way.
    let is_of_pod = |mount: &MountEntry| {
        let mut ancestors = mount.point.ancestors();
        ancestors.any(|path| bind::is_local_volume_path(path) || path.ends_with(SUB_PATHS_DIR))
    };
    let mut of_device = mounts.iter().filter(|mount| mount.device == own.device);
    own.can_relabel && (!bind::is_local_volume_path(path) || of_device.all(is_of_pod))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_writable_mounts_that_store_labels_are_relabeled() {
        const CSI: &str = "/k/pods/1/volumes/kubernetes.io~csi/pv/mount";
        const LOCAL: &str = "/k/pods/1/volumes/kubernetes.io~local-volume/pv";
        let host = "1 0 8:1 / / rw - xfs /dev/sda1 rw,seclabel\n\
            2 1 8:2 / /data rw - xfs /dev/sda2 rw,seclabel\n\
            3 1 8:16 /logs /k/pods/2/volume-subpaths/v/c/0 rw - ext4 /dev/sdb rw,seclabel\n";
        for (path, device, rest, expected) in [
            (CSI, "8:16", "rw shared:1 - ext4 /dev/sdb rw,seclabel", true),
            (CSI, "8:16", "ro - ext4 /dev/sdb rw,seclabel", false),
            (CSI, "8:16", "rw - ext4 /dev/sdb ro,seclabel", false),
            (CSI, "8:16", "rw - ext4 /dev/sdb rw,seclabel,errors=remount-ro", true),
            (CSI, "0:50", "rw - nfs4 nas:/export rw,vers=4.1", false),
            (CSI, "0:50", "rw - fuse.s3fs s3fs rw,user_id=0", false),
            (LOCAL, "8:16", "rw - ext4 /dev/sdb rw,seclabel", true),
            (LOCAL, "8:16", "ro - ext4 /dev/sdb ro,seclabel", false),
            (LOCAL, "8:1", "rw - xfs /dev/sda1 rw,seclabel", false),
            (LOCAL, "8:2", "rw - xfs /dev/sda2 rw,seclabel", false),
        ] {
            let mounts = mount_table::parse(format!("{host}9 1 {device} / {path} {rest}\n").as_bytes());
            assert_eq!(is_relabeled(&mounts, Path::new(path)), expected, "{path} {rest}");
        }
    }
}
