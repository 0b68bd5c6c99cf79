//! Sets up or refreshes one volume. Idempotent.

use super::local::EmptyDirMedium;
use super::source::{FileVolumeSource, PodVolumeSource};
use super::{
    NodeVolumes, VolumeError, VolumeSetUpError, access, atomic, blocking, fs_group, local, medium, nfs, payload,
    supplemental_groups,
};
use api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod, Volume};
use jiff::Timestamp;
use kubelet_base::expansion::field::PodRuntimeInfo;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// How often ConfigMap, Secret and token files are refreshed: upstream's sync frequency.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ReadyVolume {
    /// The host path.
    pub path: PathBuf,
    pub validity: VolumeValidity,
}

/// How long a volume stays up to date.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum VolumeValidity {
    /// Never needs a refresh.
    Always,
    /// Until the pod's object changes.
    AsPod,
    /// For this long, or until the pod's object changes.
    For(Duration),
    /// As `For`, or until a ClusterTrustBundle or PodCertificateRequest changes.
    AsCertificates(Duration),
}

impl VolumeValidity {
    /// The shorter of the two.
    pub(super) fn min(self, other: Self) -> Self {
        match (self, other) {
            (Self::AsCertificates(one), Self::AsCertificates(other) | Self::For(other))
            | (Self::For(other), Self::AsCertificates(one)) => Self::AsCertificates(one.min(other)),
            (Self::AsCertificates(time), _) | (_, Self::AsCertificates(time)) => Self::AsCertificates(time),
            (Self::For(one), Self::For(other)) => Self::For(one.min(other)),
            (Self::For(time), _) | (_, Self::For(time)) => Self::For(time),
            (Self::AsPod, _) | (_, Self::AsPod) => Self::AsPod,
            (Self::Always, Self::Always) => Self::Always,
        }
    }

    /// For content from mutable API objects.
    pub(super) const PERIODIC: Self = Self::For(REFRESH_INTERVAL);
    pub(super) const CERTIFICATES: Self = Self::AsCertificates(REFRESH_INTERVAL);
}

/// Operators often mount an empty Secret, write their webhook's certificate to it, and wait for the files. So an empty
/// volume is refreshed often while its pod is new.
fn empty_volume_interval(pod: &Pod, now: Timestamp) -> Duration {
    let created = pod.metadata.creation_timestamp.as_ref().map_or(now, |time| time.0);
    (now.duration_since(created).unsigned_abs() / 5).clamp(Duration::from_secs(2), REFRESH_INTERVAL)
}

fn permanent(path: PathBuf) -> ReadyVolume {
    ReadyVolume {
        path,
        validity: VolumeValidity::Always,
    }
}

impl NodeVolumes {
    pub(super) async fn set_up(
        &self,
        pod: &Pod,
        facts: &PodRuntimeInfo,
        name: &str,
    ) -> Result<ReadyVolume, VolumeSetUpError> {
        let failed = |source| VolumeSetUpError {
            volume: name.to_owned(),
            source,
        };
        let mut all = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        let volume = all.find(|volume| volume.name == name);
        let volume = volume.ok_or_else(|| failed(VolumeError::NoVolume(name.to_owned())))?;
        let started = Instant::now();
        let outcome = self.set_up_by_source(pod, facts, volume).await;
        let status = if outcome.is_ok() { "success" } else { "fail-unknown" };
        let path = outcome.as_ref().ok().map(|ready| ready.path.as_path());
        let plugin = PodVolumeSource::classify(pod, volume).plugin_name(path);
        self.metrics
            .storage
            .with_label_values(&["false", "volume_mount", status, plugin])
            .observe(started.elapsed().as_secs_f64());
        outcome.map_err(failed)
    }

    async fn set_up_by_source(
        &self,
        pod: &Pod,
        facts: &PodRuntimeInfo,
        volume: &Volume,
    ) -> Result<ReadyVolume, VolumeError> {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        match PodVolumeSource::classify(pod, volume) {
            PodVolumeSource::Files(files) => self.set_up_files(pod, facts, &volume.name, files).await,
            PodVolumeSource::EmptyDir(source) => {
                let host_path = self.volume_directory(uid, "empty-dir", &volume.name);
                let medium = medium::medium_of(source, pod, &facts.allocatable)?;
                let state = self.pod_directory(uid).join("plugins/kubernetes.io~empty-dir");
                Self::empty_dir(
                    host_path.clone(),
                    state.join(&volume.name),
                    medium,
                    fs_group::pod_fs_group(pod),
                )
                .await?;
                Ok(permanent(host_path))
            }
            PodVolumeSource::HostPath(source) => {
                let (path, kind) = (PathBuf::from(&source.path), source.type_.clone().unwrap_or_default());
                access(&path, move |path| local::host_path(path, &kind)).await?;
                Ok(permanent(path))
            }
            PodVolumeSource::Claim { name, read_only } => self.set_up_pvc(pod, &volume.name, &name, read_only).await,
            PodVolumeSource::Csi(source) => {
                let host_path = self
                    .csi
                    .publish_ephemeral(pod, &volume.name, source, &self.tokens)
                    .await?;
                let validity = match self.csi.requires_republish(&host_path) {
                    true => VolumeValidity::PERIODIC,
                    false => VolumeValidity::Always,
                };
                Ok(ReadyVolume {
                    path: host_path,
                    validity,
                })
            }
            PodVolumeSource::Nfs(source) => {
                let export = nfs::NfsMountSpec::new(source, false, Vec::new());
                export.mount(self.nfs_directory(uid, &volume.name)).await.map(permanent)
            }
            PodVolumeSource::Image(_) => Err(VolumeError::Unsupported("an image volume without a container")),
            PodVolumeSource::Unsupported(what) => Err(VolumeError::Unsupported(what)),
        }
    }

    pub(super) fn volume_directory(&self, uid: &str, kind: &str, name: &str) -> PathBuf {
        let volumes = self.pod_directory(uid).join("volumes");
        volumes.join(format!("kubernetes.io~{kind}")).join(name)
    }

    fn nfs_directory(&self, uid: &str, name: &str) -> PathBuf {
        self.pod_directory(uid).join("volumes").join(nfs::PLUGIN_DIR).join(name)
    }

    /// Sets up a volume whose files the kubelet writes.
    async fn set_up_files(
        &self,
        pod: &Pod,
        facts: &PodRuntimeInfo,
        name: &str,
        files: FileVolumeSource<'_>,
    ) -> Result<ReadyVolume, VolumeError> {
        let collector = payload::PayloadCollector {
            cluster: self.cluster.as_ref(),
            budget: &self.payloads,
            tokens: &self.tokens,
            certificates: &self.certificates,
            volume: name,
            pod,
            facts,
        };
        let (payload, mut validity) = collector.collect(files).await?;
        if payload.is_empty() && validity == VolumeValidity::PERIODIC {
            validity = VolumeValidity::For(empty_volume_interval(pod, Timestamp::now()));
        }
        let (kind, in_memory) = match files {
            FileVolumeSource::ConfigMap(_) => ("configmap", false),
            FileVolumeSource::Secret(_) => ("secret", true),
            FileVolumeSource::DownwardApi(_) => ("downward-api", false),
            FileVolumeSource::Projected(_) => ("projected", true),
        };
        let path = self.volume_directory(pod.metadata.uid.as_deref().unwrap_or_default(), kind, name);
        let (target, group) = (path.clone(), fs_group::pod_fs_group(pod));
        blocking(move || {
            local::create_dir(&target, 0o777)?;
            if in_memory {
                local::tmpfs(&target, None, local::TMPFS_MODE)?;
            }
            atomic::write(&target, &payload, group)?;
            Ok(())
        })
        .await?;
        Ok(ReadyVolume { path, validity })
    }

    async fn empty_dir(
        path: PathBuf,
        state: PathBuf,
        medium: EmptyDirMedium,
        group: Option<u32>,
    ) -> Result<(), VolumeError> {
        blocking(move || {
            let is_new = local::empty_dir(&path, medium)?;
            let Some(group) = group else { return Ok(()) };
            if is_new {
                fs_group::apply_recursive(&path, group, || false)?;
            }
            // Without this file, upstream's kubelet would apply the group again when it adopts the pod.
            local::create_dir(&state, 0o750)?;
            std::fs::write(state.join("ready"), "").map_err(local::io_error("write to", &state))
        })
        .await
    }

    /// Sets up a PVC that is bound to a node-local, NFS, SAN or CSI volume.
    async fn set_up_pvc(
        &self,
        pod: &Pod,
        name_in_pod: &str,
        name: &str,
        read_only: bool,
    ) -> Result<ReadyVolume, VolumeError> {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let found = self.cluster.pvc_with_volume(namespace, name).await?;
        let (claim, volume) = found.ok_or_else(|| VolumeError::Missing {
            kind: "persistentvolumeclaim",
            name: name.to_owned(),
        })?;
        let node = self.cluster.node();
        if let Some(volume) = volume
            .as_ref()
            .filter(|volume| !placement_rules::volume::is_accessible_from(volume, (&*node).into()))
        {
            return Err(VolumeError::Elsewhere(volume.metadata.name.clone().unwrap_or_default()));
        }
        let volume = volume.filter(|_| is_bound(&claim));
        let volume = volume.ok_or_else(|| VolumeError::Unbound(name.to_owned()))?;
        check_volume_mode(pod, name_in_pod, &volume)?;
        if let Some(group) = supplemental_groups::of_volume(&volume) {
            let directory = self.pod_directory(pod.metadata.uid.as_deref().unwrap_or_default());
            blocking(move || supplemental_groups::record(&directory, group)).await?;
        }
        if let Some(path) = self
            .csi
            .publish_persistent(pod, &volume, read_only, &self.tokens)
            .await?
        {
            self.csi.expand(&claim, &volume, &path).await?;
            // It may be expanded later.
            return Ok(ReadyVolume {
                path,
                validity: VolumeValidity::PERIODIC,
            });
        }
        if let Some(export) = nfs::NfsMountSpec::persistent(&volume, read_only) {
            let uid = pod.metadata.uid.as_deref().unwrap_or_default();
            let name = volume.metadata.name.as_deref().unwrap_or_default();
            let target = self.nfs_directory(uid, name);
            let mounted = self.mount_nfs_volume(pod, &claim, &volume, &export, target).await;
            return mounted.map(permanent);
        }
        if volume.spec.as_ref().is_some_and(placement_rules::attachment::is_san) {
            return self.set_up_san(pod, &volume, read_only).await.map(permanent);
        }
        let path = self.set_up_node_local(pod, &claim, &volume, read_only).await?;
        let validity = self.expand_local(&claim, &volume, &path).await?;
        Ok(ReadyVolume { path, validity })
    }
}

fn check_volume_mode(pod: &Pod, name: &str, volume: &PersistentVolume) -> Result<(), VolumeError> {
    let is_block = volume.spec.as_ref().and_then(|spec| spec.volume_mode.as_deref()) == Some("Block");
    let mut containers = kubelet_base::runtime::resources::all_containers(pod);
    if is_block && containers.any(|it| it.volume_mounts.iter().flatten().any(|mount| mount.name == name)) {
        return Err(VolumeError::NotFilesystem(name.to_owned()));
    }
    if !is_block && containers.any(|it| it.volume_devices.iter().flatten().any(|device| device.name == name)) {
        return Err(VolumeError::NotBlock(name.to_owned()));
    }
    Ok(())
}

fn is_bound(claim: &PersistentVolumeClaim) -> bool {
    claim.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound")
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::Object as _;
    use serde_json::json;

    #[test]
    fn empty_volumes_are_refreshed_less_often_as_the_pod_ages() {
        let pod = Pod::from_value(json!({"metadata": {"creationTimestamp": "1970-01-01T00:00:00Z"}})).unwrap();
        for (age, interval) in [(0, 2), (50, 10), (300, 60), (86400, 60)] {
            let now = Timestamp::from_second(age).unwrap();
            assert_eq!(empty_volume_interval(&pod, now).as_secs(), interval);
        }
    }

    #[test]
    fn containers_must_use_a_volume_in_its_mode() {
        for (mode, list, expected) in [
            (None, "volumeMounts", true),
            (None, "volumeDevices", false),
            (Some("Block"), "volumeMounts", false),
            (Some("Block"), "volumeDevices", true),
        ] {
            let pod = Pod::from_value(json!({"spec": {"containers": [{"name": "a", list: [{"name": "v"}]}]}})).unwrap();
            let volume = PersistentVolume::from_value(json!({"spec": {"volumeMode": mode}})).unwrap();
            assert_eq!(
                check_volume_mode(&pod, "v", &volume).is_ok(),
                expected,
                "{mode:?} {list}"
            );
        }
    }
}
