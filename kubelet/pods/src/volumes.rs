//! The pod worker's side of volumes: starts the volume manager and waits for the volumes that a container needs.

use super::PodEviction;
use super::stage::PodStageEvent;
use super::worker::PodWorker;
use api::core::v1::Container;
use kubelet_volumes::VolumePaths;
use kubelet_volumes::manager::VolumeManager;

impl PodWorker {
    /// Starts the volume manager. It outlives the pod's containers, and is stopped before the volumes are torn down.
    pub(super) fn start_volume_manager(&mut self) {
        if self.volume_manager.is_some() || kubelet_volumes::used_volumes(&self.pod).is_empty() {
            return;
        }
        let facts = self.deps.runtime_info(&self.pod, &[]);
        let volume_manager = VolumeManager::new(&self.deps.volumes, self.pod.clone(), facts, self.changed.clone());
        self.volume_manager = Some(volume_manager);
    }

    /// Fails a pod that has not started and whose volume the node has no capacity to attach, so that its controller
    /// replaces it.
    pub(super) fn exceeds_attachment_limit(&mut self) -> bool {
        const REASON: &str = "VolumeAttachmentLimitExceeded";
        let exceeds =
            self.observed.sandboxes.is_empty() && self.deps.volumes.csi().exceeds_attachment_limit(&self.uid());
        if exceeds {
            let message = "Node has reached its volume attachment limit, rejecting pod";
            self.record_warning(REASON, message);
            let eviction = PodEviction {
                reason: REASON.into(),
                message: message.into(),
                ..Default::default()
            };
            self.transition(PodStageEvent::Evicted(eviction.into()));
        }
        exceeds
    }

    /// Whether the sandbox can be created. If not, the worker is woken once it can.
    pub(super) async fn volumes_ready(&self) -> bool {
        match &self.volume_manager {
            Some(volume_manager) => volume_manager.wait_ready(&self.pod).await,
            None => true,
        }
    }

    /// The volumes' host paths; an error if one that the container needs is missing.
    pub(super) async fn volume_paths(&self, container: &Container) -> Result<VolumePaths, String> {
        // After a kubelet restart they may still be being set up.
        self.volumes_ready().await;
        let volume_paths = self.deps.volumes.paths(&self.uid());
        let missing = kubelet_volumes::used_by(container)
            .find(|name| !volume_paths.contains_key(*name) && !kubelet_volumes::is_image_volume(&self.pod, name));
        match missing {
            Some(name) => Err(format!("volume \"{name}\" is not ready yet: see the pod's events")),
            None => Ok(volume_paths),
        }
    }
}
