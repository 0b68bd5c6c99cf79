//! Sets up a PersistentVolume that is a directory, a file or a device of this node.

use super::local::{self, io_error};
use super::provisioned::ProvisionedVolume;
use super::set_up::VolumeValidity;
use super::source::{PodVolumeSource, mount_options};
use super::{
    NodeVolumes, VolumeError, access, bind, blocking, creation, device, fs_group, loop_devices, path_checkpoint,
};
use api::Object as _;
use api::core::v1::{LocalVolumeSource, PersistentVolume, PersistentVolumeClaim, Pod};
use jiff::Timestamp;
use kubelet_base::cluster::EventKind;
use kubelet_base::runtime::resources::units;
use local_volumes::restore::RestoreRequest;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

impl NodeVolumes {
    /// Returns the path that containers mount.
    pub(super) async fn set_up_node_local(
        &self,
        pod: &Pod,
        claim: &PersistentVolumeClaim,
        volume: &PersistentVolume,
        read_only: bool,
    ) -> Result<PathBuf, VolumeError> {
        let spec = volume.spec.clone().unwrap_or_default();
        let target = self.volume_directory(pod.uid(), "local-volume", volume.name());
        if let Some(own) = ProvisionedVolume::from_volume(volume) {
            if RestoreRequest::pending(volume.annotations()).is_some() {
                return Err(VolumeError::BeingRestored(volume.name().to_owned()));
            }
            self.admit_mount(pod, volume, &own, &target).await?;
            // A running pod keeps its mount, even if the path has changed since.
            let mounted = target.clone();
            if !access(&own.path, move |source| {
                Ok(bind::is_mounted(&mounted)? && !source.exists())
            })
            .await?
            {
                let created = self.create_if_new(pod, claim, volume, &own).await;
                if matches!(created, Err(VolumeError::Lost { .. })) {
                    // A pod that waits for lost data must not hold up its restore.
                    self.in_use_by_pod
                        .lock()
                        .remove(&(pod.uid().to_owned(), own.path.clone()));
                }
                created?;
            }
            if own.is_device {
                let pod_dir = self.pod_directory(pod.uid());
                return blocking(move || loop_devices::attach(&pod_dir, &own.path)).await;
            }
        }
        let is_device = match &spec.local {
            Some(source) => access(Path::new(&source.path), |path| Ok(device::is_block_device(path))).await?,
            None => false,
        };
        let (path, kind) = match (spec.host_path, spec.local) {
            (Some(source), _) => (PathBuf::from(source.path), source.type_.unwrap_or_default()),
            (None, Some(source)) if spec.volume_mode.as_deref() == Some("Block") => {
                (PathBuf::from(source.path), "BlockDevice".to_owned())
            }
            (None, Some(source)) if is_device => {
                let options = mount_options(volume);
                self.mount_device(pod, volume.name(), source, &target, options, read_only)
                    .await?;
                return Ok(target);
            }
            (None, Some(source)) => {
                let options = bind::BindMountOptions::parse(&mount_options(volume));
                let source = PathBuf::from(source.path);
                self.mount_local(pod, volume.name(), &source, &target, &options, read_only)
                    .await?;
                // Mounts made in the pod's bind mount do not reach the volume's own path, where other pods would see them.
                let is_direct = options.is_empty() && is_bidirectional(pod, claim.name());
                return Ok(if is_direct { source } else { target });
            }
            (None, None) => {
                return Err(VolumeError::Unsupported(
                    "a persistent volume that is not hostPath, local, nfs, iscsi, fc or csi",
                ));
            }
        };
        access(&path, move |path| local::host_path(path, &kind)).await?;
        self.in_use_by_pod.lock().insert((pod.uid().to_owned(), path.clone()));
        Ok(path)
    }

    /// Creates a volume of the built-in provisioner on first use, and refuses to replace a lost one with an empty one.
    async fn create_if_new(
        &self,
        pod: &Pod,
        claim: &PersistentVolumeClaim,
        volume: &PersistentVolume,
        own: &ProvisionedVolume,
    ) -> Result<(), VolumeError> {
        let is_new = creation::is_new(volume, claim, pod, Timestamp::now());
        let (own, name) = (own.clone(), volume.name().to_owned());
        blocking(move || {
            if is_new || own.path.try_exists().map_err(io_error("stat", &own.path))? {
                return own.create().map_err(io_error("make", &own.path));
            }
            Err(VolumeError::Lost {
                volume: name,
                command: if own.is_device {
                    "install -D -m 0600 /dev/null"
                } else {
                    "mkdir -p -m 0777"
                },
                path: own.path,
            })
        })
        .await?;
        if local_volumes::state::is_volume_created(claim) {
            return Ok(());
        }
        match self.cluster.record_volume_created(claim).await {
            // No data may be written before the record exists.
            Err(source) if creation::is_tracked(volume) => Err(VolumeError::Unrecorded {
                claim: claim.name().to_owned(),
                source,
            }),
            // An untracked volume is protected by its age.
            Err(error) => {
                tracing::warn!(%error, volume = volume.name(), "cannot record the volume's creation in its PersistentVolumeClaim");
                Ok(())
            }
            Ok(()) => Ok(()),
        }
    }

    fn warn_unsupported_options(&self, pod: &Pod, volume: &str, options: &bind::BindMountOptions) {
        if !options.unsupported.is_empty() {
            let message = format!(
                "PersistentVolume {volume} is a bind mount, so the mountOptions {} have no effect. Set them where the node mounts the disk.",
                options.unsupported.join(",")
            );
            self.cluster
                .event(pod, EventKind::Warning, "UnsupportedMountOption", &message);
        }
    }

    /// Applies `fsGroup` and then mounts: a mount that another pod finds proves that the ownership change is complete.
    async fn mount_local(
        &self,
        pod: &Pod,
        name: &str,
        source: &Path,
        target: &Path,
        options: &bind::BindMountOptions,
        read_only: bool,
    ) -> Result<(), VolumeError> {
        let (path, mounted) = (source.to_owned(), target.to_owned());
        let (resolved, is_mounted) = blocking(move || {
            let is_mounted = bind::is_mounted(&mounted)?;
            if is_mounted {
                return Ok((path.canonicalize().unwrap_or(path), true));
            }
            local::host_path(&path, "Directory")?;
            // The administrator chose this path, so it may be a link. Links below it are never followed.
            Ok((path.canonicalize().map_err(io_error("resolve", &path))?, false))
        })
        .await?;
        self.in_use_by_pod
            .lock()
            .insert((pod.uid().to_owned(), source.to_owned()));
        if !is_mounted {
            self.warn_unsupported_options(pod, name, options);
        }
        let guard = self.directory_locks.acquire(resolved.clone()).await;
        // A pod that uses the PVC twice, once read-only, may already have the mount.
        let is_in_use = is_mounted && fs_group::has_started(pod);
        if !read_only && !options.is_read_only() && !is_in_use {
            let current = if is_mounted { target } else { &resolved };
            self.apply_group(pod, name, source, current).await?;
        }
        let (target, options) = (target.to_owned(), options.clone());
        blocking(move || {
            let _turn = guard;
            if !bind::is_mounted(&target)? {
                bind::attach(&resolved, &target)?;
            }
            bind::configure(&target, &options)
        })
        .await
    }

    /// Mounts the file system on a device, after creating it if the device is empty.
    pub(super) async fn mount_device(
        &self,
        pod: &Pod,
        name: &str,
        source: LocalVolumeSource,
        target: &Path,
        options: Vec<String>,
        read_only: bool,
    ) -> Result<(), VolumeError> {
        let path = Path::new(&source.path);
        let device = access(path, |path| path.canonicalize().map_err(io_error("resolve", path))).await?;
        let is_writable = !read_only && !bind::BindMountOptions::parse(&options).is_read_only();
        let (guard, path) = (self.directory_locks.acquire(device.clone()).await, target.to_owned());
        // The lock moves into the task, which finishes even if the pod is deleted while its volume is formatted.
        let (_turn, was_mounted) = blocking(move || {
            let was_mounted = bind::is_mounted(&path)?;
            if !was_mounted {
                device::mount(&device, &path, source.fs_type.as_deref(), &options, is_writable)?;
            }
            Ok((guard, was_mounted))
        })
        .await?;
        let is_in_use = was_mounted && fs_group::has_started(pod);
        if is_writable && !is_in_use {
            self.apply_group(pod, name, target, target).await?;
        }
        Ok(())
    }

    /// Completes the expansion of a `local` volume whose capacity an administrator has raised, and returns when to check
    /// again. The built-in provisioner's volumes are expanded without a pod.
    pub(super) async fn expand_local(
        &self,
        claim: &PersistentVolumeClaim,
        volume: &PersistentVolume,
        path: &Path,
    ) -> Result<VolumeValidity, VolumeError> {
        let spec = volume
            .spec
            .as_ref()
            .filter(|_| ProvisionedVolume::from_volume(volume).is_none());
        let Some((spec, source)) = spec.and_then(|spec| Some((spec, spec.local.as_ref()?))) else {
            return Ok(VolumeValidity::Always);
        };
        let reported = claim.status.as_ref().and_then(|status| status.capacity.as_ref());
        let has_grown =
            units(reported, "storage").is_some_and(|size| Some(size) < units(spec.capacity.as_ref(), "storage"));
        if let Some(size) = spec
            .capacity
            .as_ref()
            .and_then(|all| all.get("storage"))
            .filter(|_| has_grown)
        {
            let (device, path) = (PathBuf::from(&source.path), path.to_owned());
            blocking(move || {
                if bind::is_local_volume_path(&path) && device::is_block_device(&device) {
                    device::grow(&device, &path)?;
                }
                Ok(())
            })
            .await?;
            self.cluster.mark_pvc_resized(claim, size).await?;
        }
        Ok(VolumeValidity::PERIODIC)
    }

    /// Applies the pod's `fsGroup` to `directory`, unless another pod uses the volume: a running database depends on the modes of its files.
    async fn apply_group(&self, pod: &Pod, name: &str, source: &Path, directory: &Path) -> Result<(), VolumeError> {
        let Some(group) = fs_group::pod_fs_group(pod) else {
            return Ok(());
        };
        let (root, pod_dir) = (self.root.clone(), self.pod_directory(pod.uid()));
        let (own, source, looked_at) = (pod_dir.clone(), source.to_owned(), directory.to_owned());
        let shared_with_group = blocking(move || {
            let mut users = bind::users(&root, &looked_at).map_err(io_error("find the users of", &looked_at))?;
            // Pods started by an earlier release have no bind mount until this kubelet syncs them.
            users.extend(path_checkpoint::users(&root, &source)?);
            let metadata = std::fs::metadata(&looked_at).map_err(io_error("stat", &looked_at))?;
            Ok(users.iter().any(|user| *user != own).then(|| metadata.gid()))
        });
        let Some(present) = shared_with_group.await? else {
            return fs_group::apply_once(pod, &pod_dir, name, directory).await;
        };
        if fs_group::skip(&pod_dir, name).await? && present != group {
            let message = format!(
                "fsGroup {group} was not applied to PersistentVolume {name}, because another pod has it mounted. Its group is {present}: add that to supplementalGroups if this pod needs access."
            );
            self.cluster
                .event(pod, EventKind::Warning, "AlreadyMountedVolume", &message);
        }
        Ok(())
    }
}

/// Whether a container mounts the claim with `mountPropagation: Bidirectional`.
fn is_bidirectional(pod: &Pod, claim: &str) -> bool {
    let is_claim = |mounted: &str| {
        let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        volumes.any(|volume| {
            volume.name == mounted && matches!(PodVolumeSource::classify(pod, volume), PodVolumeSource::Claim { name, .. } if name == claim)
        })
    };
    kubelet_base::runtime::resources::all_containers(pod)
        .flat_map(|container| container.volume_mounts.iter().flatten())
        .any(|mount| mount.mount_propagation.as_deref() == Some("Bidirectional") && is_claim(&mount.name))
}
