//! CSI volumes: staged once per node, published to each pod, and undone in reverse order.
//!
//! A file next to each volume records what was requested from the driver (`records`).

pub mod drivers;
mod expand;
mod records;
mod selinux;
mod spec;
mod staging;
mod usage;

use super::local;
use super::source::PodVolumeSource;
use super::tokens::TokenManager;
use super::{VolumeError, blocking, fs_group};
use api::core::v1::{CSIVolumeSource, PersistentVolume, Pod, ServiceAccountTokenProjection};
use api::storage::v1::{CSIDriverSpec, VolumeAttachment};
use drivers::{CsiDriverRegistry, RegisteredCsiDriver};
use kubelet_base::cluster::ClusterApi;
use kubelet_base::isolation::KeyedSemaphore;
use kubelet_proto::csi::node_service_capability::rpc::Type as NodeCapability;
use kubelet_proto::csi::volume_capability::AccessType;
use kubelet_proto::csi::{
    NodePublishVolumeRequest, NodePublishVolumeResponse, NodeStageVolumeRequest, NodeUnpublishVolumeRequest,
    NodeUnpublishVolumeResponse, method,
};
use parking_lot::Mutex;
use placement_rules::attachment;
use records::{CsiVolumeRecord, PLUGIN_DIR, STAGING_DIR};
use spec::{CsiVolumeSpec, SecretRef, pod_info};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::Notify;
use tonic::Status;

pub use records::in_use;

pub struct CsiVolumes {
    root: PathBuf,
    cluster: Arc<dyn ClusterApi>,
    pub drivers: CsiDriverRegistry,
    /// Published target paths, and whether their driver requires republishing.
    published: Mutex<BTreeMap<PathBuf, bool>>,
    staged: Mutex<BTreeSet<PathBuf>>,
    unstage_deferred: Notify,
    /// Volumes that must stay attached, by their names in the node's status.
    in_use: Mutex<BTreeSet<String>>,
    /// UIDs of pods with a volume that the node has no capacity to attach.
    over_limit: Mutex<BTreeSet<String>>,
    /// By staging path.
    volume_locks: KeyedSemaphore<PathBuf>,
}

impl CsiVolumes {
    pub(super) fn new(root: &Path, cluster: Arc<dyn ClusterApi>) -> Self {
        Self {
            root: root.to_path_buf(),
            cluster,
            drivers: CsiDriverRegistry::default(),
            published: Mutex::default(),
            staged: Mutex::default(),
            unstage_deferred: Notify::new(),
            over_limit: Mutex::default(),
            in_use: Mutex::new(in_use(root)),
            volume_locks: KeyedSemaphore::default(),
        }
    }

    /// Publishes a PersistentVolume to a pod; `None` if it is not a CSI volume.
    pub(super) async fn publish_persistent(
        &self,
        pod: &Pod,
        volume: &PersistentVolume,
        read_only: bool,
        tokens: &TokenManager,
    ) -> Result<Option<PathBuf>, VolumeError> {
        match CsiVolumeSpec::persistent(volume, read_only) {
            Some(wanted) => self.publish(pod, &wanted, tokens).await.map(Some),
            None => Ok(None),
        }
    }

    /// Publishes an inline ephemeral volume.
    pub(super) async fn publish_ephemeral(
        &self,
        pod: &Pod,
        name: &str,
        source: &CSIVolumeSource,
        tokens: &TokenManager,
    ) -> Result<PathBuf, VolumeError> {
        self.publish(pod, &CsiVolumeSpec::ephemeral(pod, name, source), tokens)
            .await
    }

    pub fn exceeds_attachment_limit(&self, uid: &str) -> bool {
        self.over_limit.lock().contains(uid)
    }

    /// The SELinux context to mount a volume with. All pods on the node share its mount, so they must agree.
    fn mount_context(
        &self,
        pod: &Pod,
        wanted: &CsiVolumeSpec,
        object: Option<&CSIDriverSpec>,
        directory: &Path,
    ) -> Result<Option<String>, String> {
        if !selinux::is_enabled() || wanted.is_device {
            return Ok(None);
        }
        let (own, mut others): (Vec<_>, Vec<_>) = records::all(&self.root)
            .into_iter()
            .partition(|(volume_dir, _)| volume_dir == directory);
        // The volume of a running pod stays as it is mounted.
        if let Some((_, record)) = own.into_iter().next() {
            return Ok(record.selinux_context);
        }
        let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        let volumes = volumes.filter(|volume| match PodVolumeSource::classify(pod, volume) {
            PodVolumeSource::Claim { name, .. } => Some(name) == wanted.claim,
            _ => wanted.is_ephemeral && volume.name == wanted.name,
        });
        let names: Vec<&str> = volumes.map(|volume| volume.name.as_str()).collect();
        let context = selinux::mount_context(pod, &names, &wanted.modes, object)?;
        others.extend(records::staged(&self.root));
        others.retain(|(_, other)| (&other.driver_name, &other.volume_handle) == (&wanted.driver, &wanted.handle));
        if others.iter().any(|(_, other)| other.selinux_context != context) {
            Err(format!(
                "conflicting SELinux labels of volume {}: another pod on this node has it mounted with a different one. Give the pods the same level, or set seLinuxChangePolicy to Recursive in all of them",
                wanted.name
            ))
        } else {
            Ok(context)
        }
    }

    pub(super) fn requires_republish(&self, target: &Path) -> bool {
        self.published.lock().get(target) == Some(&true)
    }

    async fn publish(&self, pod: &Pod, wanted: &CsiVolumeSpec, tokens: &TokenManager) -> Result<PathBuf, VolumeError> {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let directory = self.csi_directory(uid).join(&wanted.name);
        let target = directory.join("mount");
        if self.published.lock().get(&target) == Some(&false) {
            return Ok(target);
        }
        let object = self.cluster.csi_driver(&wanted.driver).await?;
        let object = object.map(|object| object.spec);
        if let Some(refusal) = wanted.unsupported_mode_error(object.as_ref()) {
            return Err(VolumeError::Driver(refusal));
        }
        let driver = self.driver(&wanted.driver)?;
        let staging = self.staging_path(&wanted.driver, &wanted.handle);
        let _lock = self.volume_locks.acquire(staging.clone()).await;
        // A pod may use one PVC as two volumes.
        if self.published.lock().get(&target) == Some(&false) {
            return Ok(target);
        }
        let group = fs_group::pod_fs_group(pod);
        let mut capability = wanted.capability(&driver, group);
        let context = self.mount_context(pod, wanted, object.as_ref(), &directory);
        let selinux_context = context.map_err(VolumeError::Driver)?;
        if let Some(AccessType::Mount(mount)) = &mut capability.access_type
            && let Some(context) = &selinux_context
        {
            mount.mount_flags.push(format!("context=\"{context}\""));
        }
        let record = CsiVolumeRecord {
            name: wanted.name.clone(),
            volume_handle: wanted.handle.clone(),
            driver_name: wanted.driver.clone(),
            volume_lifecycle_mode: if wanted.is_ephemeral { "Ephemeral" } else { "Persistent" }.to_owned(),
            selinux_context,
        };
        // Record it first, or it might never be undone.
        let record_dir = directory.clone();
        let pod_record = record.clone();
        blocking(move || records::write(&record_dir, &pod_record)).await?;
        let publish_context = if !wanted.is_ephemeral && attachment::is_attach_required(object.as_ref()) {
            self.publish_context(uid, wanted, object.as_ref()).await?
        } else {
            BTreeMap::new()
        };
        let is_staged = driver.has_capability(NodeCapability::StageUnstageVolume) && !wanted.is_ephemeral;
        if is_staged && !self.staged.lock().contains(&staging) {
            let request = NodeStageVolumeRequest {
                volume_id: wanted.handle.clone(),
                publish_context: publish_context.clone(),
                staging_target_path: text(&staging),
                volume_capability: Some(capability.clone()),
                secrets: self.secrets(wanted.stage_secret.as_ref()).await?,
                volume_context: wanted.attributes.clone(),
            };
            self.stage(&driver, request, record).await?;
        }
        let mount_point = target.clone();
        let is_in_use = group.is_some()
            && fs_group::has_started(pod)
            && blocking(move || Ok(super::bind::is_mounted(&mount_point).unwrap_or(false))).await?;
        let mut request = NodePublishVolumeRequest {
            volume_id: wanted.handle.clone(),
            publish_context,
            staging_target_path: if is_staged { text(&staging) } else { String::new() },
            target_path: text(&target),
            volume_capability: Some(capability),
            readonly: wanted.read_only,
            secrets: self.secrets(wanted.publish_secret.as_ref()).await?,
            volume_context: wanted.attributes.clone(),
        };
        if let Some(object) = &object {
            self.add_pod_context(pod, wanted, object, tokens, &mut request).await?;
        }
        let _: NodePublishVolumeResponse = driver
            .socket
            .call(method::NODE_PUBLISH_VOLUME, request)
            .await
            .map_err(driver_error)?;
        if !is_in_use
            && !driver.has_capability(NodeCapability::VolumeMountGroup)
            && wanted.needs_fs_group(object.as_ref())
        {
            let pod_folder = self.root.join("pods").join(uid);
            fs_group::apply_once(pod, &pod_folder, &wanted.name, &target).await?;
        }
        let again = object.and_then(|object| object.requires_republish) == Some(true);
        self.published.lock().insert(target.clone(), again);
        Ok(target)
    }

    /// Adds the pod information and tokens that the driver requests.
    async fn add_pod_context(
        &self,
        pod: &Pod,
        wanted: &CsiVolumeSpec,
        object: &CSIDriverSpec,
        tokens: &TokenManager,
        request: &mut NodePublishVolumeRequest,
    ) -> Result<(), VolumeError> {
        if object.pod_info_on_mount == Some(true) {
            request.volume_context.extend(pod_info(pod, wanted.is_ephemeral));
        }
        let mut granted = serde_json::Map::new();
        for token_request in object.token_requests.iter().flatten() {
            let source = ServiceAccountTokenProjection {
                user: None,
                audience: Some(token_request.audience.clone()),
                expiration_seconds: token_request.expiration_seconds,
                path: String::new(),
            };
            let grant = tokens.get(self.cluster.as_ref(), pod, &source).await?;
            let end = format!("{:.0}", grant.expires_at);
            let status = serde_json::json!({"token": grant.text, "expirationTimestamp": end});
            granted.insert(token_request.audience.clone(), status);
        }
        if !granted.is_empty() {
            let destination = match object.service_account_token_in_secrets {
                Some(true) => &mut request.secrets,
                _ => &mut request.volume_context,
            };
            let key = "csi.storage.k8s.io/serviceAccount.tokens";
            destination.insert(key.to_owned(), serde_json::Value::Object(granted).to_string());
        }
        Ok(())
    }

    /// Unpublishes and, where possible, unstages all of a pod's volumes.
    pub(super) async fn release(&self, uid: &str) -> Result<(), VolumeError> {
        self.over_limit.lock().remove(uid);
        let directory = self.csi_directory(uid);
        for (volume_dir, record) in blocking(move || Ok(records::list(&directory))).await? {
            let driver = self.driver(&record.driver_name)?;
            let staging = self.staging_path(&record.driver_name, &record.volume_handle);
            let _lock = self.volume_locks.acquire(staging.clone()).await;
            let target = volume_dir.join("mount");
            let request = NodeUnpublishVolumeRequest {
                volume_id: record.volume_handle.clone(),
                target_path: text(&target),
            };
            let _: NodeUnpublishVolumeResponse = driver
                .socket
                .call(method::NODE_UNPUBLISH_VOLUME, request)
                .await
                .map_err(driver_error)?;
            self.published.lock().remove(&target);
            let is_last = !record.is_ephemeral() && !self.is_used_by_other_pod(&volume_dir, &record).await?;
            let is_unstaged = is_last && self.unstage_or_defer(&record).await?;
            // The record is needed up to this point.
            blocking(move || records::remove(&volume_dir)).await?;
            if is_unstaged {
                self.release_attachment(&record.driver_name, &record.volume_handle)
                    .await?;
            } else if is_last {
                self.unstage_deferred.notify_one();
            }
        }
        Ok(())
    }

    async fn is_used_by_other_pod(&self, own: &Path, record: &CsiVolumeRecord) -> Result<bool, VolumeError> {
        let root = self.root.clone();
        let own = own.to_owned();
        let record = record.clone();
        blocking(move || {
            let mut all = records::all(&root).into_iter();
            Ok(all.any(|(volume_dir, other)| other.is_same_volume(&record) && volume_dir != own))
        })
        .await
    }

    /// Reports the volumes that must not be detached.
    async fn report_in_use(&self) -> Result<(), VolumeError> {
        let names = self.in_use.lock().clone();
        Ok(self.cluster.report_volumes_in_use(names).await?)
    }

    fn attachment_name(&self, driver: &str, handle: &str) -> String {
        attachment::name(
            handle,
            driver,
            self.cluster.node().metadata.name.as_deref().unwrap_or_default(),
        )
    }

    /// Keeps a volume from being detached, and then returns its attachment to this node.
    pub(super) async fn claim_attachment(
        &self,
        driver: &str,
        handle: &str,
    ) -> Result<Option<VolumeAttachment>, VolumeError> {
        self.in_use.lock().insert(attachment::volume_name(driver, handle));
        self.report_in_use().await?;
        let found = self
            .cluster
            .volume_attachment(&self.attachment_name(driver, handle))
            .await?;
        Ok(found.filter(|attachment| attachment.metadata.deletion_timestamp.is_none()))
    }

    /// Allows a volume to be detached.
    pub(super) async fn release_attachment(&self, driver: &str, handle: &str) -> Result<(), VolumeError> {
        if self.in_use.lock().remove(&attachment::volume_name(driver, handle)) {
            self.report_in_use().await?;
        }
        Ok(())
    }

    /// Marks the volume as in use and returns its attachment metadata; an error if it is not attached yet.
    async fn publish_context(
        &self,
        uid: &str,
        wanted: &CsiVolumeSpec,
        object: Option<&CSIDriverSpec>,
    ) -> Result<BTreeMap<String, String>, VolumeError> {
        let found = self.claim_attachment(&wanted.driver, &wanted.handle).await?;
        let status = found.and_then(|attachment| attachment.status);
        let code = status
            .as_ref()
            .and_then(|status| status.attach_error.as_ref()?.error_code);
        if code == Some(tonic::Code::ResourceExhausted as i32) && object.and_then(drivers::update_period).is_some() {
            self.drivers.request_update(&wanted.driver);
            self.over_limit.lock().insert(uid.to_owned());
        }
        match status.filter(|status| status.attached) {
            Some(status) => Ok(status.attachment_metadata.unwrap_or_default()),
            None => Err(VolumeError::Driver(format!(
                "volume {} is not attached to this node yet: waiting for volumeattachment {:?}",
                wanted.name,
                self.attachment_name(&wanted.driver, &wanted.handle)
            ))),
        }
    }

    pub(super) async fn secrets(&self, reference: Option<&SecretRef>) -> Result<BTreeMap<String, String>, VolumeError> {
        let Some((namespace, name)) = reference else {
            return Ok(BTreeMap::new());
        };
        let secret = self.cluster.volume_secret(namespace, name).await?;
        let secret = secret.ok_or_else(|| VolumeError::Missing {
            kind: "secret",
            name: name.clone(),
        })?;
        let data = secret.data.iter().flatten();
        Ok(data
            .map(|(key, value)| (key.clone(), String::from_utf8_lossy(&value.0).into_owned()))
            .collect())
    }

    fn driver(&self, name: &str) -> Result<RegisteredCsiDriver, VolumeError> {
        let missing = || {
            VolumeError::Driver(format!(
                "driver name {name} not found in the list of registered CSI drivers"
            ))
        };
        self.drivers.get(name).ok_or_else(missing)
    }

    fn csi_directory(&self, uid: &str) -> PathBuf {
        self.root.join("pods").join(uid).join("volumes").join(PLUGIN_DIR)
    }

    /// The staging path, named as upstream does.
    fn staging_path(&self, driver: &str, handle: &str) -> PathBuf {
        let name = attachment::hashed_name(&[handle]);
        let name = name.trim_start_matches("csi-");
        let directory = self.root.join(STAGING_DIR).join(driver);
        directory.join(name).join("globalmount")
    }
}

/// Whether a path is that of a pod's CSI volume.
pub(super) fn is_csi_volume_path(target: &Path) -> bool {
    let directory = target.parent().and_then(Path::parent).and_then(Path::file_name);
    directory.is_some_and(|name| name == PLUGIN_DIR)
}

/// Whether a volume is mounted with an SELinux context, so that its files cannot be relabeled.
pub(crate) fn has_mount_context(target: &Path) -> bool {
    let directory = target.parent().filter(|_| is_csi_volume_path(target));
    directory
        .and_then(records::read)
        .is_some_and(|record| record.selinux_context.is_some())
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// Formats a driver's error as upstream does.
fn driver_error(status: Status) -> VolumeError {
    VolumeError::Driver(format!(
        "rpc error: code = {:?} desc = {}",
        status.code(),
        status.message()
    ))
}
