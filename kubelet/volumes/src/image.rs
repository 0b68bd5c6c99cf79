//! Image volumes. Each is resolved to an image ID once, so that all containers of a pod see the same files. The record
//! in the pod's directory also protects the image from garbage collection, and names the views to remove with the pod.

use super::local::{create_dir, io_error};
use super::{NodeVolumes, VolumeError, bind, blocking};
use kubelet_base::runtime::snapshots::SnapshotMount;
use kubelet_base::state_file;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// In a pod's directory.
const RECORD_FILE: &str = "image-volumes.json";
/// Where views are mounted, in a pod's directory. Not under `volumes`, which backup agents copy.
pub(super) const MOUNTS_DIR: &str = "image-volumes";

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
struct ImageVolumeRecord {
    image: String,
    /// Set before the kubelet creates a view.
    snapshotter: Option<String>,
}

/// By volume name.
type ImageVolumeRecords = BTreeMap<String, ImageVolumeRecord>;

impl NodeVolumes {
    fn image_records(&self, uid: &str) -> ImageVolumeRecords {
        state_file::read(&self.pod_directory(uid).join(RECORD_FILE))
    }

    /// Only the pod's worker writes the file. It is synced, because containerd keeps views across a power loss.
    async fn change_image_record(
        &self,
        uid: &str,
        name: &str,
        change: impl FnOnce(&mut ImageVolumeRecord),
    ) -> Result<(), VolumeError> {
        let (directory, mut records) = (self.pod_directory(uid), self.image_records(uid));
        change(records.entry(name.to_owned()).or_default());
        blocking(move || {
            create_dir(&directory, 0o750)?;
            let file = directory.join(RECORD_FILE);
            state_file::write_synced(&file, &records).map_err(io_error("write", &file))
        })
        .await
    }

    /// The image ID that a volume was resolved to.
    pub fn volume_image(&self, uid: &str, name: &str) -> Option<String> {
        self.image_records(uid).remove(name).map(|record| record.image)
    }

    pub async fn record_volume_image(&self, uid: &str, name: &str, image: &str) -> Result<(), VolumeError> {
        let change = |record: &mut ImageVolumeRecord| record.image = image.to_owned();
        self.change_image_record(uid, name, change).await
    }

    /// The IDs of the images that pods have as volumes.
    pub fn images_in_use(&self) -> BTreeSet<String> {
        let records = self.pods().into_iter().flat_map(|uid| self.image_records(&uid));
        records.map(|(_, record)| record.image).collect()
    }

    /// Mounts a view of the image unless that was done, and returns its path.
    pub async fn mount_image(&self, uid: &str, name: &str, image: &str) -> Result<PathBuf, VolumeError> {
        let parent = self.pod_directory(uid).join(MOUNTS_DIR);
        let target = parent.join(name);
        if bind::is_mounted(&target)? {
            return Ok(target);
        }
        let failed = |error: anyhow::Error| VolumeError::Mount(format!("cannot mount image volume {name}: {error:#}"));
        let snapshotter = self.runtime.snapshotter().await.map_err(failed)?;
        let change = |record: &mut ImageVolumeRecord| record.snapshotter = Some(snapshotter.clone());
        self.change_image_record(uid, name, change).await?;
        let key = view_key(uid, name);
        let view = self.runtime.view_image(&snapshotter, &key, image).await;
        let view = view.map_err(failed)?;
        blocking(move || {
            // An image can contain setuid programs and device files, which users of the node must not reach.
            create_dir(&parent, 0o700)?;
            create_dir(&target, 0o755)?;
            mount_view(&view, &target).map_err(|errno| io_error("mount the image at", &target)(errno.into()))?;
            Ok(target)
        })
        .await
    }

    /// Removes a pod's views, which must be unmounted, and releases its images.
    pub(super) async fn release_images(&self, uid: &str) -> Result<(), VolumeError> {
        let records = self.image_records(uid);
        for (name, record) in &records {
            if let Some(snapshotter) = &record.snapshotter {
                let removed = self.runtime.remove_view(snapshotter, &view_key(uid, name)).await;
                removed.map_err(|error| VolumeError::Mount(format!("cannot release image volume {name}: {error}")))?;
            }
        }
        let file = self.pod_directory(uid).join(RECORD_FILE);
        match records.is_empty() {
            true => Ok(()),
            false => std::fs::remove_file(&file).map_err(io_error("remove", &file)),
        }
    }
}

fn view_key(uid: &str, name: &str) -> String {
    format!("keelson-image-volume/{uid}/{name}")
}

fn mount_view(view: &SnapshotMount, target: &Path) -> nix::Result<()> {
    let (source, restricted) = (Some(view.source.as_str()), MsFlags::MS_RDONLY | MsFlags::MS_NODEV);
    if view.kind == "bind" {
        let none = None::<&str>;
        mount(source, target, none, MsFlags::MS_BIND, none)?;
        return mount(
            none,
            target,
            none,
            MsFlags::MS_BIND | MsFlags::MS_REMOUNT | restricted,
            none,
        );
    }
    let (directory, data) = mount_data(&view.options);
    // On a thread of its own, because it changes the working directory.
    let work = || {
        unshare(CloneFlags::CLONE_FS)?;
        nix::unistd::chdir(&directory)?;
        mount(
            source,
            target,
            Some(view.kind.as_str()),
            restricted,
            Some(data.as_str()),
        )
    };
    std::thread::scope(|scope| scope.spawn(work).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// The working directory and the data for mount(2). The data must fit into a page, which the absolute paths of some
/// fifty layers exceed, so layers are named relative to their common directory.
fn mount_data(options: &[String]) -> (PathBuf, String) {
    let mut directory = Path::new("/");
    let mut data = Vec::new();
    for option in options.iter().filter(|option| *option != "ro") {
        let Some(layers) = option.strip_prefix("lowerdir=") else {
            data.push(option.clone());
            continue;
        };
        let layers: Vec<&Path> = layers.split(':').map(Path::new).collect();
        let mut parents = layers.iter().take(1).flat_map(|first| first.ancestors().skip(1));
        let common = parents.find(|parent| layers.iter().all(|layer| layer.starts_with(parent)));
        directory = common.unwrap_or(directory);
        let relative = |layer: &&Path| layer.strip_prefix(directory).unwrap_or(layer).display().to_string();
        data.push(format!(
            "lowerdir={}",
            layers.iter().map(relative).collect::<Vec<_>>().join(":")
        ));
    }
    (directory.to_owned(), data.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlay_of_127_layers_is_mounted_read_only_as_root() -> anyhow::Result<()> {
        testing::require_root();
        let directory = tempfile::tempdir()?;
        let snapshots = directory
            .path()
            .join("io.containerd.snapshotter.v1.overlayfs/snapshots");
        let mut layers = Vec::new();
        for number in 0..127 {
            let layer = snapshots.join(format!("{number}/fs"));
            std::fs::create_dir_all(&layer)?;
            std::fs::write(layer.join(number.to_string()), "")?;
            layers.push(layer.display().to_string());
        }
        let view = SnapshotMount {
            kind: "overlay".into(),
            source: "overlay".into(),
            options: vec!["index=off".into(), format!("lowerdir={}", layers.join(":"))],
        };
        let (target, before) = (directory.path().join("target"), std::env::current_dir()?);
        std::fs::create_dir(&target)?;
        mount_view(&view, &target)?;
        let found = (
            std::fs::read_dir(&target)?.count(),
            std::fs::write(target.join("new"), "").is_ok(),
        );
        nix::mount::umount(&target)?;
        assert_eq!(found, (127, false));
        assert_eq!(std::env::current_dir()?, before);
        Ok(())
    }
}
