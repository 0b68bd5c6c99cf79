//! Pod volumes: set up before the containers start, updated while they run, and torn down afterwards.
//!
//! Owns `volumes`, `volumes.json`, `san-volumes`, `volume-groups` and `volume-subpaths` in `pods/<uid>` under the root directory.
//! `manager` schedules the work, `source` classifies a volume, and `set_up` creates it.

mod atomic;
mod backup;
mod bind;
mod command;
pub mod copy;
pub mod creation;
pub mod csi;
mod device;
mod error;
mod fs_group;
#[cfg(test)]
mod growth_tests;
mod image;
mod keys;
mod local;
mod loop_devices;
pub mod manager;
mod medium;
pub mod moves;
pub mod nested;
mod nfs;
mod nfs_directory;
mod on_node;
mod path_checkpoint;
mod payload;
mod payload_budget;
mod pod_certificates;
mod processes;
pub mod provisioned;
mod quota;
pub mod reconciler;
mod relabel;
mod san;
mod schedule;
mod set_aside;
mod set_up;
pub mod source;
mod subpath;
pub mod supplemental_groups;
pub mod tokens;
mod trust_bundles;
mod usage;

use kubelet_base::cluster::ClusterApi;
use kubelet_base::isolation::{KeyedSemaphore, on_own_thread, on_path};
use kubelet_base::metrics::Metrics;

use kubelet_base::runtime::{CriClient, resources};

use api::core::v1::{Container, EnvVar, Pod, VolumeDevice, VolumeMount};
pub use error::{VolumeError, VolumeSetUpError};
use local::io_error;
use nix::mount::{MntFlags, umount2};
use parking_lot::Mutex;
use source::PodVolumeSource;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The directory of subPath bind mounts, in a pod's directory.
const SUB_PATHS_DIR: &str = "volume-subpaths";

/// The host paths of a pod's volumes, by name.
pub type VolumePaths = BTreeMap<String, PathBuf>;

/// The volumes of this node's pods.
pub struct NodeVolumes {
    root: PathBuf,
    cluster: Arc<dyn ClusterApi>,
    pub tokens: tokens::TokenManager,
    certificates: pod_certificates::PodCertificateManager,
    /// Holds the views of image volumes.
    runtime: CriClient,
    csi: csi::CsiVolumes,
    /// The pod UID and path of each persistent volume in use.
    in_use_by_pod: Mutex<BTreeSet<(String, PathBuf)>>,
    fences: moves::MountFences,
    pub(crate) outgoing: moves::OutgoingMoves,
    /// Keyed by pod UID.
    paths: Mutex<HashMap<String, VolumePaths>>,
    payloads: payload_budget::PayloadBudget,
    /// The file systems that are being asked for their usage.
    usage_calls: KeyedSemaphore<PathBuf>,
    /// Serializes the setup of a directory, so that exactly one pod is its first user.
    directory_locks: KeyedSemaphore<PathBuf>,
    metrics: Arc<Metrics>,
}

impl NodeVolumes {
    /// `root` is the kubelet's root directory.
    pub fn new(root: &Path, cluster: Arc<dyn ClusterApi>, runtime: CriClient, metrics: Arc<Metrics>) -> Self {
        Self {
            root: root.to_path_buf(),
            csi: csi::CsiVolumes::new(root, cluster.clone()),
            cluster,
            tokens: tokens::TokenManager::default(),
            certificates: Default::default(),
            runtime,
            in_use_by_pod: Mutex::default(),
            fences: Default::default(),
            outgoing: Default::default(),
            paths: Mutex::default(),
            payloads: Default::default(),
            usage_calls: KeyedSemaphore::default(),
            directory_locks: KeyedSemaphore::default(),
            metrics,
        }
    }

    /// The paths of the pod's volumes that are set up.
    pub fn paths(&self, uid: &str) -> VolumePaths {
        self.paths.lock().get(uid).cloned().unwrap_or_default()
    }

    pub fn pod_directory(&self, uid: &str) -> PathBuf {
        self.root.join("pods").join(uid)
    }

    /// Whether a pod on this node uses the directory or file as a volume.
    pub fn is_used(&self, volume: &Path) -> bool {
        // The caller deletes the data of an unused volume, so if in doubt, treat it as in use.
        let is_mounted = || match bind::users(&self.root, volume) {
            Ok(users) => !users.is_empty(),
            Err(error) => error.kind() != std::io::ErrorKind::NotFound,
        };
        let is_recorded = self.in_use_by_pod.lock().iter().any(|(_, path)| path == volume);
        is_recorded || loop_devices::is_used(&self.root, volume) || is_mounted()
    }

    pub fn csi(&self) -> &csi::CsiVolumes {
        &self.csi
    }

    /// Whether all volumes that the pod's containers use are set up.
    pub(crate) fn all_set_up(&self, pod: &Pod) -> bool {
        let mut used = used_volumes(pod).into_iter();
        let all = self.paths.lock();
        let paths = all.get(pod.metadata.uid.as_deref().unwrap_or_default());
        used.all(|name| paths.is_some_and(|paths| paths.contains_key(name)))
    }

    /// Records a volume's path and returns whether it changed.
    fn record_path(&self, uid: &str, name: &str, path: PathBuf) -> bool {
        let mut all = self.paths.lock();
        let paths = all.entry(uid.to_owned()).or_default();
        paths.insert(name.to_owned(), path.clone()) != Some(path)
    }

    /// Persists the pod's volume paths across kubelet restarts.
    async fn checkpoint(&self, uid: &str) -> Result<(), VolumeError> {
        let (directory, paths) = (self.pod_directory(uid), self.paths(uid));
        blocking(move || path_checkpoint::write(&directory, paths)).await
    }

    /// Adopts the volumes that an earlier kubelet set up.
    async fn adopt(&self, uid: &str) -> Result<(), VolumeError> {
        let directory = self.pod_directory(uid);
        let found = blocking(move || path_checkpoint::read(&directory)).await?;
        for (name, path) in found {
            self.in_use_by_pod.lock().insert((uid.to_owned(), path.clone()));
            self.record_path(uid, &name, path);
        }
        let directory = self.pod_directory(uid);
        blocking(move || fs_group::move_old_marks(&directory)).await
    }

    /// The host path for a container's mount: the volume, or its subPath.
    pub async fn mount_source(
        &self,
        pod: &Pod,
        container: &str,
        index: usize,
        mount: &VolumeMount,
        paths: &VolumePaths,
        sub_path: Option<String>,
    ) -> Result<PathBuf, VolumeError> {
        let volume = paths
            .get(&mount.name)
            .ok_or_else(|| VolumeError::NoVolume(mount.name.clone()))?
            .clone();
        let Some(sub_path) = sub_path.filter(|path| !path.is_empty()) else {
            return Ok(volume);
        };
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let path = self
            .pod_directory(uid)
            .join(SUB_PATHS_DIR)
            .join(&mount.name)
            .join(container)
            .join(index.to_string());
        access(&volume.join(&sub_path), move |_| {
            subpath::bind(&volume, &sub_path, path)
        })
        .await
    }

    /// Unmounts the subPaths of a container that is about to be recreated.
    pub async fn release_sub_paths(&self, pod_uid: &str, container: &str) -> Result<(), VolumeError> {
        let base = self.pod_directory(pod_uid).join(SUB_PATHS_DIR);
        let container = container.to_owned();
        blocking(move || {
            let Ok(volumes) = std::fs::read_dir(&base) else {
                return Ok(());
            };
            for volume in volumes.flatten() {
                unmount_below(&volume.path().join(&container))?;
            }
            Ok(())
        })
        .await
    }

    /// Unmounts and releases all of a pod's volumes, but keeps its directory.
    async fn unmount_all(&self, uid: &str) -> Result<(), VolumeError> {
        // Unmount the subPaths first, or a driver would find its volume busy.
        let parts = self.pod_directory(uid).join(SUB_PATHS_DIR);
        blocking(move || unmount_below(&parts)).await?;
        let directory = self.pod_directory(uid);
        blocking(move || path_checkpoint::remove(&directory)).await?;
        self.csi.release(uid).await?;
        self.tokens.forget(uid);
        self.payloads.forget(uid);
        self.certificates.forget(uid);
        self.paths.lock().remove(uid);
        self.in_use_by_pod.lock().retain(|(owner, _)| owner != uid);
        let (root, directory) = (self.root.clone(), self.pod_directory(uid));
        blocking(move || {
            unmount_below(&directory)?;
            loop_devices::release(&root, &directory)
        })
        .await?;
        self.release_san(uid).await?;
        self.release_images(uid).await
    }

    /// Unmounts and removes a terminated pod's volumes. Termination logs are kept.
    pub async fn release(&self, uid: &str) -> Result<(), VolumeError> {
        self.unmount_all(uid).await?;
        let directory = self.pod_directory(uid);
        blocking(move || {
            let mut parts = ["volumes", SUB_PATHS_DIR, fs_group::MARKERS_DIR, image::MOUNTS_DIR].into_iter();
            parts.try_for_each(|part| local::remove(&directory.join(part)))
        })
        .await
    }

    /// Unmounts everything and removes the pod's directory.
    pub async fn tear_down(&self, uid: &str) -> Result<(), VolumeError> {
        self.unmount_all(uid).await?;
        let directory = self.pod_directory(uid);
        blocking(move || local::remove(&directory)).await
    }

    /// UIDs of pods that have a directory.
    pub fn pods(&self) -> Vec<String> {
        let entries = std::fs::read_dir(self.root.join("pods"))
            .into_iter()
            .flatten()
            .flatten();
        entries
            .filter_map(|entry| entry.file_name().into_string().ok())
            .collect()
    }
}

/// The volumes that a pod's containers use. As upstream, the pod does not wait for others. Image volumes are not
/// included: they are prepared with each container.
pub fn used_volumes(pod: &Pod) -> BTreeSet<&str> {
    let spec = pod.spec.iter();
    let debugging = spec.flat_map(|spec| spec.ephemeral_containers.iter().flatten());
    let debugging = debugging.flat_map(|own| volume_names(&own.volume_mounts, &own.volume_devices, &own.env));
    let mut used: BTreeSet<&str> = resources::all_containers(pod)
        .flat_map(used_by)
        .chain(debugging)
        .collect();
    for volume in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
        if matches!(PodVolumeSource::classify(pod, volume), PodVolumeSource::Image(_)) {
            used.remove(volume.name.as_str());
        }
    }
    used
}

pub fn is_image_volume(pod: &Pod, name: &str) -> bool {
    let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let volume = volumes.find(|volume| volume.name == name);
    volume.is_some_and(|volume| matches!(PodVolumeSource::classify(pod, volume), PodVolumeSource::Image(_)))
}

/// The volumes that a container mounts, uses as a device or reads variables from.
pub fn used_by(container: &Container) -> impl Iterator<Item = &str> {
    volume_names(&container.volume_mounts, &container.volume_devices, &container.env)
}

fn volume_names<'a>(
    mounts: &'a Option<Vec<VolumeMount>>,
    devices: &'a Option<Vec<VolumeDevice>>,
    env: &'a Option<Vec<EnvVar>>,
) -> impl Iterator<Item = &'a str> {
    let env = env.iter().flatten();
    let files = env.filter_map(|env| env.value_from.as_ref()?.file_key_ref.as_ref());
    let mounts = mounts.iter().flatten().map(|mount| mount.name.as_str());
    mounts
        .chain(devices.iter().flatten().map(|device| device.name.as_str()))
        .chain(files.map(|file| file.volume_name.as_str()))
}

/// Mounts a root-only tmpfs, for data that must not reach the disk.
pub fn mount_private_tmpfs(directory: &Path) -> Result<(), VolumeError> {
    local::create_dir(directory, 0o700)?;
    local::tmpfs(directory, None, 0o700)
}

/// Creates the mount points for mounts nested in read-only volumes.
pub async fn create_nested_mount_points(mounts: Vec<nested::ContainerMountInfo>) -> Result<(), VolumeError> {
    blocking(move || nested::create_mount_points(&mounts)).await
}

/// Reads a text file without following symlinks out of the volume; `None` if it does not exist.
pub async fn read_file(volume: PathBuf, path: String) -> Result<Option<String>, VolumeError> {
    access(&volume.join(&path), move |_| subpath::read(&volume, &path)).await
}

fn unmount_below(directory: &Path) -> Result<(), VolumeError> {
    for point in local::mount_points_below(directory)?.iter().rev() {
        umount2(point, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW)
            .map_err(|errno| io_error("unmount", point)(errno.into()))?;
    }
    Ok(())
}

/// See [`on_path`].
async fn access<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce(&Path) -> Result<T, VolumeError> + Send + 'static,
) -> Result<T, VolumeError> {
    on_path(path.to_owned(), work).await.map_err(io_error("access", path))?
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, VolumeError> + Send + 'static,
) -> Result<T, VolumeError> {
    on_own_thread(work)
        .await
        .map_err(io_error("run a blocking task", Path::new("")))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unused_volumes_are_skipped() -> anyhow::Result<()> {
        let names = ["mounted", "device", "first", "file", "left"];
        let volumes = names.map(|name| serde_json::json!({"name": name, "emptyDir": {}}));
        let pod: Pod = api::Object::from_value(serde_json::json!({"spec": {
            "volumes": volumes.as_slice(),
            "initContainers": [{"name": "i", "volumeMounts": [{"name": "first", "mountPath": "/a"}]}],
            "containers": [{"name": "c", "volumeMounts": [{"name": "mounted", "mountPath": "/a"}],
                "volumeDevices": [{"name": "device", "devicePath": "/dev/a"}],
                "env": [{"name": "A", "valueFrom": {"fileKeyRef": {"volumeName": "file", "path": "a", "key": "A"}}}]}]}}))?;
        assert_eq!(used_volumes(&pod), ["device", "file", "first", "mounted"].into());
        Ok(())
    }
}
