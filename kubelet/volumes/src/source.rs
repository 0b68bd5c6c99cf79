//! The single place that classifies a volume's source.

use api::core::v1::{
    CSIVolumeSource, ConfigMapVolumeSource, DownwardAPIVolumeSource, EmptyDirVolumeSource, HostPathVolumeSource,
    ImageVolumeSource, NFSVolumeSource, PersistentVolume, Pod, ProjectedVolumeSource, SecretVolumeSource, Volume,
};
use api::features::Feature;
use api::pod_volumes::ephemeral_claim_name;
use std::path::Path;

pub(super) const MOUNT_OPTIONS_ANNOTATION: &str = "volume.beta.kubernetes.io/mount-options";

#[derive(Clone, Debug, PartialEq)]
pub enum PodVolumeSource<'a> {
    /// Files that the kubelet writes from API objects. Read-only for containers.
    Files(FileVolumeSource<'a>),
    EmptyDir(&'a EmptyDirVolumeSource),
    HostPath(&'a HostPathVolumeSource),
    /// A PVC or a generic ephemeral volume.
    Claim {
        name: String,
        read_only: bool,
    },
    /// An inline CSI volume.
    Csi(&'a CSIVolumeSource),
    Nfs(&'a NFSVolumeSource),
    Image(&'a ImageVolumeSource),
    Unsupported(&'static str),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum FileVolumeSource<'a> {
    ConfigMap(&'a ConfigMapVolumeSource),
    Secret(&'a SecretVolumeSource),
    DownwardApi(&'a DownwardAPIVolumeSource),
    Projected(&'a ProjectedVolumeSource),
}

impl<'a> PodVolumeSource<'a> {
    pub fn classify(pod: &Pod, volume: &'a Volume) -> Self {
        match volume {
            Volume {
                config_map: Some(source),
                ..
            } => Self::Files(FileVolumeSource::ConfigMap(source)),
            Volume {
                secret: Some(source), ..
            } => Self::Files(FileVolumeSource::Secret(source)),
            Volume {
                downward_api: Some(source),
                ..
            } => Self::Files(FileVolumeSource::DownwardApi(source)),
            Volume {
                projected: Some(source),
                ..
            } => match unsupported(source) {
                Some(part) => Self::Unsupported(part),
                None => Self::Files(FileVolumeSource::Projected(source)),
            },
            Volume {
                empty_dir: Some(source),
                ..
            } => Self::EmptyDir(source),
            Volume {
                host_path: Some(source),
                ..
            } => Self::HostPath(source),
            Volume {
                persistent_volume_claim: Some(source),
                ..
            } => Self::Claim {
                name: source.claim_name.clone(),
                read_only: source.read_only == Some(true),
            },
            Volume { ephemeral: Some(_), .. } => {
                let pod = pod.metadata.name.as_deref().unwrap_or_default();
                Self::Claim {
                    name: ephemeral_claim_name(pod, &volume.name),
                    read_only: false,
                }
            }
            Volume { csi: Some(source), .. } => Self::Csi(source),
            Volume { nfs: Some(source), .. } => Self::Nfs(source),
            Volume {
                image: Some(source), ..
            } if Feature::ImageVolume.enabled() => Self::Image(source),
            Volume { image: Some(_), .. } => Self::Unsupported("image (the feature gate ImageVolume is off)"),
            // A pod could name any LUN that the node can reach, and the baseline Pod Security Standard would allow it.
            Volume { iscsi: Some(_), .. } | Volume { fc: Some(_), .. } => {
                Self::Unsupported("iscsi or fc in a pod; use a PersistentVolume")
            }
            _ => Self::Unsupported("this volume source"),
        }
    }

    /// Upstream's plugin name. For a PVC it is derived from the volume's path.
    pub fn plugin_name(&self, path: Option<&Path>) -> &'static str {
        match self {
            Self::Files(FileVolumeSource::ConfigMap(_)) => "kubernetes.io/configmap",
            Self::Files(FileVolumeSource::Secret(_)) => "kubernetes.io/secret",
            Self::Files(FileVolumeSource::DownwardApi(_)) => "kubernetes.io/downward-api",
            Self::Files(FileVolumeSource::Projected(_)) => "kubernetes.io/projected",
            Self::EmptyDir(_) => "kubernetes.io/empty-dir",
            Self::HostPath(_) => "kubernetes.io/host-path",
            Self::Csi(_) => "kubernetes.io/csi",
            Self::Nfs(_) => "kubernetes.io/nfs",
            Self::Image(_) => "kubernetes.io/image",
            Self::Claim { .. } if path.is_some_and(super::csi::is_csi_volume_path) => "kubernetes.io/csi",
            Self::Claim { .. } if path.is_some_and(super::nfs::is_nfs_volume_path) => "kubernetes.io/nfs",
            Self::Claim { .. } | Self::Unsupported(_) => "kubernetes.io/local-volume",
        }
    }

    /// Whether it is read-only regardless of the mount's setting.
    pub fn is_read_only(&self) -> bool {
        match self {
            Self::Files(_) | Self::Image(_) => true,
            Self::Claim { read_only, .. } => *read_only,
            // A driver that updates the files has to keep its own mount writable.
            Self::Csi(source) => source.read_only == Some(true),
            Self::Nfs(source) => source.read_only == Some(true),
            Self::EmptyDir(_) | Self::HostPath(_) | Self::Unsupported(_) => false,
        }
    }

    /// Whether it counts as local ephemeral storage.
    pub fn is_ephemeral(&self) -> bool {
        match self {
            Self::EmptyDir(source) => source.medium.as_deref() != Some("Memory"),
            Self::Files(files) => matches!(files, FileVolumeSource::ConfigMap(_) | FileVolumeSource::DownwardApi(_)),
            _ => false,
        }
    }
}

/// The mount options of an in-tree volume. As upstream, the legacy annotation takes precedence.
pub(super) fn mount_options(volume: &PersistentVolume) -> Vec<String> {
    let mut options: Vec<String> = match api::Object::annotations(volume).get(MOUNT_OPTIONS_ANNOTATION) {
        Some(text) => text.split(',').map(|option| option.trim().to_owned()).collect(),
        None => volume
            .spec
            .as_ref()
            .and_then(|spec| spec.mount_options.clone())
            .unwrap_or_default(),
    };
    options.retain(|option| !option.is_empty());
    options
}

/// The first unsupported source in a projected volume.
fn unsupported(source: &ProjectedVolumeSource) -> Option<&'static str> {
    source.sources.iter().flatten().find_map(|part| match () {
        () if part.cluster_trust_bundle.is_some() && !Feature::ClusterTrustBundleProjection.enabled() => {
            Some("clusterTrustBundle projection (the feature gate ClusterTrustBundleProjection is off)")
        }
        () if part.pod_certificate.is_some() && !Feature::PodCertificateRequest.enabled() => {
            Some("podCertificate projection (the feature gate PodCertificateRequest is off)")
        }
        () => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::Object as _;
    use serde_json::{Value, json};

    #[test]
    fn volumes_are_classified_by_source() -> anyhow::Result<()> {
        let claim = json!({"persistentVolumeClaim": {"claimName": "c", "readOnly": true}});
        let certificate =
            json!({"projected": {"sources": [{"podCertificate": {"signerName": "s", "keyType": "ED25519"}}]}});
        let driver = Path::new("/pods/u/volumes/kubernetes.io~csi/pv/mount");
        let server = Path::new("/pods/u/volumes/kubernetes.io~nfs/pv");
        let table: [(Value, Option<&Path>, &str, bool, bool); 14] = [
            (json!({"configMap": {"name": "c"}}), None, "configmap", true, true),
            (json!({"secret": {"secretName": "s"}}), None, "secret", true, false),
            (json!({"downwardAPI": {}}), None, "downward-api", true, true),
            (json!({"projected": {"sources": []}}), None, "projected", true, false),
            (json!({"emptyDir": {}}), None, "empty-dir", false, true),
            (
                json!({"emptyDir": {"medium": "Memory"}}),
                None,
                "empty-dir",
                false,
                false,
            ),
            (json!({"hostPath": {"path": "/"}}), None, "host-path", false, false),
            (json!({"csi": {"driver": "d"}}), None, "csi", false, false),
            (json!({"nfs": {"server": "s", "path": "/"}}), None, "nfs", false, false),
            (claim.clone(), Some(driver), "csi", true, false),
            (claim, Some(server), "nfs", true, false),
            (json!({"ephemeral": {}}), None, "local-volume", false, false),
            (certificate, None, "projected", true, false),
            (json!({"image": {"reference": "i"}}), None, "image", true, false),
        ];
        for (source, path, plugin, is_read_only, is_ephemeral) in table {
            let mut volume = source.clone();
            volume["name"] = "v".into();
            let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [], "volumes": [volume]}});
            let pod = Pod::from_value(pod)?;
            let volume = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).next();
            let found = volume.map(|volume| PodVolumeSource::classify(&pod, volume));
            let found = found.ok_or_else(|| anyhow::anyhow!("no volume"))?;
            assert_eq!(found.plugin_name(path), format!("kubernetes.io/{plugin}"), "{source}");
            assert_eq!(
                (found.is_read_only(), found.is_ephemeral()),
                (is_read_only, is_ephemeral),
                "{source}"
            );
        }
        Ok(())
    }
}
