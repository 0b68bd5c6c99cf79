//! The pod worker's side of image volumes: pulls their images as it does a container's, and has them mounted.

use super::start::ContainerStartError;
use super::worker::PodWorker;
use api::core::v1::Container;
use kubelet_base::runtime::snapshots::has_image_mounts;
use kubelet_volumes::VolumePaths;
use kubelet_volumes::source::PodVolumeSource;
use proto::cri;
use std::collections::BTreeMap;

/// The images that the runtime mounts itself, by volume name.
pub(super) type RuntimeImageMounts = BTreeMap<String, cri::ImageSpec>;

impl PodWorker {
    /// Prepares a container's image volumes, and adds those that the kubelet mounts to `volume_paths`.
    pub(super) async fn image_volumes(
        &self,
        container: &Container,
        sandbox: &cri::PodSandboxConfig,
        volume_paths: &mut VolumePaths,
    ) -> Result<RuntimeImageMounts, ContainerStartError> {
        let (uid, volumes, runtime) = (self.uid(), &self.deps.volumes, &self.deps.runtime);
        let failed = |error: &dyn std::fmt::Display| {
            self.record_container_warning(&container.name, "Failed", &format!("Error: {error}"));
            ContainerStartError("ImageVolumeMountFailed", error.to_string())
        };
        let mut by_runtime = RuntimeImageMounts::new();
        for volume in self.pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
            let (name, source) = match PodVolumeSource::classify(&self.pod, volume) {
                PodVolumeSource::Image(source)
                    if kubelet_volumes::used_by(container).any(|used| used == volume.name) =>
                {
                    (&volume.name, source)
                }
                _ => continue,
            };
            let reference = source.reference.as_deref().unwrap_or_default();
            let existing = match volumes.volume_image(&uid, name) {
                Some(id) => runtime.image(&id).await.map_err(|error| failed(&error))?,
                None => None,
            };
            let image = match existing {
                Some(image) => image,
                None => {
                    let policy = source.pull_policy.as_deref();
                    let image = self.ensure_image(container, reference, policy, sandbox).await?;
                    let recorded = volumes.record_volume_image(&uid, name, &image.id).await;
                    recorded.map_err(|error| failed(&error))?;
                    image
                }
            };
            let version = runtime.version().await.map_err(|error| failed(&error))?;
            // The kubelet resolves a subPath itself, as for every other volume, so it needs the files.
            let mut mounts = container
                .volume_mounts
                .iter()
                .flatten()
                .filter(|mount| mount.name == *name);
            let has_sub_path =
                mounts.any(|it| it.sub_path.iter().chain(&it.sub_path_expr).any(|path| !path.is_empty()));
            if !has_sub_path && has_image_mounts(&version.runtime_name, &version.runtime_version) {
                let spec = cri::ImageSpec {
                    image: image.id,
                    user_specified_image: reference.to_owned(),
                    ..Default::default()
                };
                by_runtime.insert(name.clone(), spec);
            } else {
                let path = volumes.mount_image(&uid, name, &image.id).await;
                volume_paths.insert(name.clone(), path.map_err(|error| failed(&error))?);
            }
        }
        Ok(by_runtime)
    }
}
