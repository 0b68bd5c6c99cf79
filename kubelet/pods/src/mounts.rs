//! A container's mounts: its volumes, /etc/hosts, the termination log, and empty directories over masked paths.

use super::image_volumes::RuntimeImageMounts;
use super::worker::PodWorker;
use super::{EMPTY_DIR, HOSTS_FILE, TERMINATION_LOG_DIR};
use crate::pod_files;
use api::core::v1::{Container, Pod, Volume, VolumeMount};
use kubelet_base::expansion::budget::TextBudget;
use kubelet_base::expansion::expand::expand;
use kubelet_base::runtime::{labels, security, thermal};
use kubelet_volumes::source::PodVolumeSource;
use kubelet_volumes::{VolumePaths, nested};
use proto::cri;
use std::collections::{HashMap, HashSet};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

/// Files that the runtime mounts into every container.
const RUNTIME_MOUNTS: [&str; 2] = ["/etc/hostname", "/etc/resolv.conf"];

impl PodWorker {
    /// The pod's volume mounts first, then those that every container gets.
    pub(super) async fn mounts(
        &self,
        container: &Container,
        env: &[(String, String)],
        ips: &[String],
        volume_paths: &VolumePaths,
        images: &RuntimeImageMounts,
    ) -> anyhow::Result<Vec<cri::Mount>> {
        let uid = self.uid();
        self.deps.volumes.release_sub_paths(&uid, &container.name).await?;
        let mut mounts = Vec::new();
        let can_recurse = self.supports_recursive_read_only(container).await;
        let env: HashMap<&str, &str> = env
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str()))
            .collect();
        for (index, mount) in container.volume_mounts.iter().flatten().enumerate() {
            let lookup = |name: &str| env.get(name).copied();
            let sub_path = match &mount.sub_path_expr {
                Some(expression) if !expression.is_empty() => {
                    Some(expand(expression, lookup, &mut TextBudget::sub_path())?)
                }
                _ => mount.sub_path.clone(),
            };
            if let Some(image) = images.get(&mount.name) {
                mounts.push(cri::Mount {
                    container_path: absolute(&mount.mount_path),
                    readonly: true,
                    image: Some(image.clone()),

                    ..Default::default()
                });
                continue;
            }
            let volumes = &self.deps.volumes;
            let selinux_relabel = match volume_paths.get(&mount.name) {
                Some(path) if may_relabel(&self.pod, &mount.name) => volumes.needs_relabel(&uid, path).await?,
                _ => false,
            };
            let source = volumes
                .mount_source(&self.pod, &container.name, index, mount, volume_paths, sub_path)
                .await?;
            let propagation = match mount.mount_propagation.as_deref() {
                Some("HostToContainer") => cri::MountPropagation::PropagationHostToContainer,
                Some("Bidirectional") => cri::MountPropagation::PropagationBidirectional,
                _ => cri::MountPropagation::PropagationPrivate,
            };
            let recursive = recursive_read_only(mount, can_recurse).map_err(anyhow::Error::msg)?;
            mounts.push(cri::Mount {
                container_path: absolute(&mount.mount_path),
                host_path: source.to_string_lossy().into_owned(),
                readonly: mount.read_only == Some(true) || is_read_only(&self.pod, &mount.name),
                selinux_relabel,
                recursive_read_only: recursive,
                propagation: propagation as i32,
                ..Default::default()
            });
        }
        // Another runtime class may use a VM, which has different CPUs.
        let spec = self.pod.spec.as_ref();
        let is_own_kernel = spec.is_some_and(|spec| spec.runtime_class_name.is_none());
        if let Some(directories) = self
            .deps
            .node
            .thermal
            .filter(|_| is_own_kernel && security::is_masked(container))
        {
            let empty = self.deps.node.root.join(EMPTY_DIR);
            mounts.extend(thermal::masks(&directories(), &empty));
        }
        let directory = self.deps.volumes.pod_directory(&uid);
        if !mounts.iter().any(|mount| mount.container_path == "/etc/hosts") {
            let path = self.write_hosts(&directory, ips).await?;
            mounts.push(bind("/etc/hosts", &path));
        }
        let message_path = labels::termination_path(container);
        if !message_path.is_empty() {
            let path = termination_log(&directory, &container.name).await?;
            mounts.push(bind(message_path, &path));
        }
        kubelet_volumes::create_nested_mount_points(nested_mounts(&self.pod, container, &mounts)).await?;
        Ok(mounts)
    }

    async fn write_hosts(&self, directory: &Path, ips: &[String]) -> anyhow::Result<PathBuf> {
        let spec = self.pod.spec.as_ref();
        let aliases = spec.and_then(|spec| spec.host_aliases.as_deref()).unwrap_or_default();
        let text = if spec.and_then(|spec| spec.host_network) == Some(true) {
            let host = tokio::fs::read("/etc/hosts").await.unwrap_or_default();
            pod_files::host_etc_hosts(&host, aliases)
        } else {
            let (name, domain) = pod_files::hostname(&self.pod, &self.deps.node.dns.domain);
            pod_files::etc_hosts(ips, &name, &domain, aliases).into_bytes()
        };
        tokio::fs::create_dir_all(directory).await?;
        let path = directory.join(HOSTS_FILE);
        tokio::fs::write(&path, text).await?;
        let readable = std::fs::Permissions::from_mode(0o644);
        tokio::fs::set_permissions(&path, readable).await?;
        Ok(path)
    }

    /// Whether the container requests recursive read-only mounts and the runtime supports them.
    async fn supports_recursive_read_only(&self, container: &Container) -> bool {
        let mut mounts = container.volume_mounts.iter().flatten();
        if !mounts.any(|mount| mount.recursive_read_only.is_some()) {
            return false;
        }
        let handler = self.runtime_handler().await.unwrap_or_default();
        self.deps.admission.features().handler(&handler).recursive_read_only
    }
}

/// The container's raw block devices. Blocks if a volume does not respond.
pub(super) fn devices(
    pod: &Pod,
    container: &Container,
    volume_paths: &VolumePaths,
) -> anyhow::Result<Vec<cri::Device>> {
    let devices = container.volume_devices.iter().flatten();
    devices
        .map(|device| {
            let path = volume_paths.get(&device.name);
            let path = path.ok_or_else(|| anyhow::anyhow!("volume \"{}\" is not defined in the pod", device.name))?;
            // containerd would grant access to every device node in a directory, and a pod can create those. An
            // ephemeral container may be added after the volume's mode was checked.
            anyhow::ensure!(
                !path.is_dir(),
                kubelet_volumes::VolumeError::NotBlock(device.name.clone())
            );
            Ok(cri::Device {
                container_path: device.device_path.clone(),
                host_path: path.to_string_lossy().into_owned(),
                permissions: if is_read_only(pod, &device.name) { "r" } else { "mrw" }.into(),
            })
        })
        .collect()
}

fn volume<'a>(pod: &'a Pod, name: &str) -> Option<&'a Volume> {
    let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.find(|volume| volume.name == name)
}

/// Whether a volume is read-only regardless of the mount's setting.
fn is_read_only(pod: &Pod, name: &str) -> bool {
    volume(pod, name).is_some_and(|volume| PodVolumeSource::classify(pod, volume).is_read_only())
}

/// The kubelet's own files are read-only only for the container.
fn may_relabel(pod: &Pod, name: &str) -> bool {
    volume(pod, name).is_some_and(|volume| match PodVolumeSource::classify(pod, volume) {
        PodVolumeSource::Files(_) => true,
        PodVolumeSource::Image(_) => false,
        source => !source.is_read_only(),
    })
}

/// All of a container's mounts, for creating nested mount points in volumes.
pub(super) fn nested_mounts(
    pod: &Pod,
    container: &Container,
    mounts: &[cri::Mount],
) -> Vec<nested::ContainerMountInfo> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let written_volumes: HashSet<&String> = volumes
        .filter(|volume| matches!(PodVolumeSource::classify(pod, volume), PodVolumeSource::Files(_)))
        .map(|volume| &volume.name)
        .collect();
    let written_paths: HashSet<String> = container
        .volume_mounts
        .iter()
        .flatten()
        .filter(|mount| written_volumes.contains(&mount.name))
        .map(|mount| absolute(&mount.mount_path))
        .collect();
    let mut all: Vec<nested::ContainerMountInfo> = mounts
        .iter()
        .map(|mount| nested::ContainerMountInfo {
            inside: PathBuf::from(&mount.container_path),
            source: Some(PathBuf::from(&mount.host_path)),
            is_written_here: written_paths.contains(&mount.container_path),
        })
        .collect();
    for path in RUNTIME_MOUNTS.map(PathBuf::from) {
        if !all.iter().any(|mount| mount.inside == path) {
            all.push(nested::ContainerMountInfo {
                inside: path,
                source: None,
                is_written_here: false,
            });
        }
    }
    all
}

fn recursive_read_only(mount: &VolumeMount, can: bool) -> Result<bool, String> {
    let mode = mount.recursive_read_only.as_deref().unwrap_or("Disabled");
    let refuse = |why: &str| {
        Err(format!(
            "failed to resolve recursive read-only mode: volume \"{}\" requested recursive read-only mode, but it is {why}",
            mount.name
        ))
    };
    match (mode, mount.mount_propagation.as_deref().unwrap_or("None")) {
        ("Disabled", _) => Ok(false),
        _ if mount.read_only != Some(true) => refuse("not read-only"),
        (_, other) if other != "None" => refuse(&format!("not compatible with propagation \"{other}\"")),
        ("Enabled", _) if !can => refuse("not supported by the runtime"),
        _ => Ok(can),
    }
}

/// Creates an empty, world-writable file.
async fn termination_log(directory: &Path, container: &str) -> anyhow::Result<PathBuf> {
    let directory = directory.join(TERMINATION_LOG_DIR).join(container);
    tokio::fs::create_dir_all(&directory).await?;
    let path = directory.join(format!("{:08x}", rand::random::<u32>()));
    tokio::fs::write(&path, b"").await?;
    tokio::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o666)).await?;
    Ok(path)
}

fn bind(container_path: &str, host_path: &Path) -> cri::Mount {
    cri::Mount {
        container_path: container_path.to_owned(),
        host_path: host_path.to_string_lossy().into_owned(),
        selinux_relabel: true,
        ..Default::default()
    }
}

/// As upstream, a relative mount path is relative to the root.
fn absolute(path: &str) -> String {
    if path.starts_with('/') {
        path.to_owned()
    } else {
        format!("/{path}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recursive_read_only_is_applied_or_rejected() {
        let mount = |mode: &str, read_only: bool, propagation: Option<&str>| VolumeMount {
            name: "v".into(),
            read_only: Some(read_only),
            recursive_read_only: Some(mode.into()),
            mount_propagation: propagation.map(str::to_owned),
            ..Default::default()
        };
        assert_eq!(recursive_read_only(&VolumeMount::default(), true), Ok(false));
        assert_eq!(recursive_read_only(&mount("Disabled", true, None), true), Ok(false));
        assert_eq!(recursive_read_only(&mount("IfPossible", true, None), false), Ok(false));
        assert_eq!(recursive_read_only(&mount("IfPossible", true, None), true), Ok(true));
        assert_eq!(recursive_read_only(&mount("Enabled", true, None), true), Ok(true));
        let refusal = recursive_read_only(&mount("Enabled", true, None), false).unwrap_err();
        assert!(
            refusal
                .ends_with("volume \"v\" requested recursive read-only mode, but it is not supported by the runtime")
        );
        assert!(recursive_read_only(&mount("Enabled", false, None), true).is_err());
        assert!(recursive_read_only(&mount("Enabled", true, Some("HostToContainer")), true).is_err());
    }

    #[test]
    fn read_only_volumes_are_mounted_read_only() -> anyhow::Result<()> {
        let volumes = serde_json::json!([
            {"name": "config", "configMap": {"name": "c"}}, {"name": "secret", "secret": {"secretName": "s"}},
            {"name": "facts", "downwardAPI": {}}, {"name": "all", "projected": {"sources": []}},
            {"name": "read", "persistentVolumeClaim": {"claimName": "c", "readOnly": true}},
            {"name": "csi", "csi": {"driver": "d", "readOnly": true}},
            {"name": "nfs", "nfs": {"server": "s", "path": "/", "readOnly": true}},
            {"name": "claim", "persistentVolumeClaim": {"claimName": "c"}}, {"name": "scratch", "emptyDir": {}}]);
        let pod = serde_json::json!({"spec": {"containers": [], "volumes": volumes}});
        let pod: Pod = api::Object::from_value(pod)?;
        for name in ["config", "secret", "facts", "all", "read", "csi", "nfs"] {
            assert!(is_read_only(&pod, name), "{name}");
        }
        for name in ["claim", "scratch", "other"] {
            assert!(!is_read_only(&pod, name), "{name}");
        }
        let relabeled = ["config", "read", "csi", "claim", "scratch"].map(|name| may_relabel(&pod, name));
        assert_eq!(relabeled, [true, false, false, true, true]);
        Ok(())
    }

    #[test]
    fn block_device_uses_its_volume_path() -> anyhow::Result<()> {
        let container = Container {
            volume_devices: Some(vec![api::core::v1::VolumeDevice {
                name: "disk".into(),
                device_path: "/dev/xvda".into(),
            }]),
            ..Default::default()
        };
        let volume_paths: VolumePaths = [("disk".to_owned(), PathBuf::from("/dev/loop7"))].into();
        let found = devices(&Pod::default(), &container, &volume_paths)?;
        assert_eq!(
            found.first().map(|device| device.host_path.as_str()),
            Some("/dev/loop7")
        );
        assert!(devices(&Pod::default(), &container, &VolumePaths::new()).is_err());
        Ok(())
    }

    #[test]
    fn directory_is_not_passed_as_a_device() -> anyhow::Result<()> {
        let container = serde_json::json!({"name": "a", "volumeDevices": [{"name": "v", "devicePath": "/dev/v"}]});
        let volume_paths = [("v".to_owned(), std::env::temp_dir())].into();
        let error = devices(&Pod::default(), &serde_json::from_value(container)?, &volume_paths).unwrap_err();
        assert_eq!(
            error.to_string(),
            "volume v has volumeMode Filesystem, but is specified in volumeDevices"
        );
        Ok(())
    }
}
