//! Keeps pods from mounting a volume during the last steps of its move.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use api::Object as _;
use api::core::v1::{PersistentVolume, Pod};
use local_volumes::moves::holds_pods;
use parking_lot::Mutex;

use super::site;
use crate::local::io_error;
use crate::provisioned::ProvisionedVolume;
use crate::{NodeVolumes, VolumeError, access, bind, loop_devices};

/// The revision of each PersistentVolume at which its last copy began, by its path. A pod reads the PersistentVolume
/// before it mounts, and any time can pass in between.
#[derive(Default)]
pub(crate) struct MountFences(Mutex<HashMap<PathBuf, u64>>);

fn revision(volume: &PersistentVolume) -> u64 {
    volume.resource_version().parse().unwrap_or(0)
}

impl NodeVolumes {
    /// Records that the pod uses the volume, unless a move forbids that. A pod that has it at `target` keeps it.
    pub(crate) async fn admit_mount(
        &self,
        pod: &Pod,
        volume: &PersistentVolume,
        own: &ProvisionedVolume,
        target: &Path,
    ) -> Result<(), VolumeError> {
        let pod_directory = self.pod_directory(pod.uid());
        let target = target.to_owned();
        let has_volume = access(&own.path, move |path| {
            Ok(bind::is_mounted(&target)? || loop_devices::is_used_by(&pod_directory, path))
        });
        if has_volume.await? {
            return Ok(());
        }
        {
            // Held until the use is recorded, so that `fence` either sees it or prevents it.
            let fences = self.fences.0.lock();
            let is_fenced = fences.get(&own.path).is_some_and(|fence| revision(volume) <= *fence);
            if is_fenced || holds_pods(volume.annotations()) {
                return Err(VolumeError::Moving(volume.name().to_owned()));
            }
            self.in_use_by_pod
                .lock()
                .insert((pod.uid().to_owned(), own.path.clone()));
        }
        access(&own.path, |path| site::unseal(path).map_err(io_error("unseal", path))).await
    }

    /// Prevents mounts by pods that have read this or an earlier state of the volume. Returns whether it is unused.
    pub(crate) fn fence(&self, volume: &PersistentVolume, path: &Path) -> bool {
        self.fences.0.lock().insert(path.to_owned(), revision(volume));
        !self.is_used(path)
    }
}
