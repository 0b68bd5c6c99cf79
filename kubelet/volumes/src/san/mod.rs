//! iSCSI and Fibre Channel PersistentVolumes. The node connects a volume's LUN for its first pod, mounts it like a
//! `local` device, and disconnects it after the last pod.
//!
//! The array does not know which node may use a LUN, so a VolumeAttachment serves as the lock between nodes.

mod fibre_channel;
mod iscsi;
mod scsi;

use super::local::{create_dir, io_error};
use super::{NodeVolumes, VolumeError, bind, blocking};
use api::Object as _;
use api::core::v1::{LocalVolumeSource, PersistentVolume, PersistentVolumeSpec, Pod};
use fibre_channel::FibreChannelLun;
use iscsi::{ChapSettings, IscsiLun};
use kubelet_base::state_file;
use placement_rules::attachment::{self, SAN_ATTACHER};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// In a pod's directory. It has a directory for each volume, because a PersistentVolume's name leaves no room for a suffix.
const RECORDS_DIR: &str = "san-volumes";
const RECORD_FILE: &str = "lun.json";

/// Recorded before it is connected, so that it can be disconnected without the API server.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
enum Lun {
    Iscsi(IscsiLun),
    FibreChannel(FibreChannelLun),
}

impl Lun {
    fn from_spec(spec: &PersistentVolumeSpec) -> Result<Self, VolumeError> {
        match &spec.iscsi {
            Some(source) => IscsiLun::resolve(source).map(Self::Iscsi),
            None => Ok(Self::FibreChannel(FibreChannelLun::new(
                spec.fc.clone().unwrap_or_default(),
            ))),
        }
    }

    /// The LUNs of an iSCSI target share its sessions.
    fn lock_key(&self, volume: &str) -> PathBuf {
        match self {
            Self::Iscsi(lun) => PathBuf::from(&lun.iqn),
            Self::FibreChannel(_) => PathBuf::from(volume),
        }
    }

    fn connect(&self, chap: &ChapSettings) -> Result<PathBuf, VolumeError> {
        match self {
            Self::Iscsi(lun) => lun.connect(chap),
            Self::FibreChannel(lun) => lun.connect(),
        }
    }

    fn disconnect(&self) -> Result<(), VolumeError> {
        match self {
            Self::Iscsi(lun) => lun.disconnect(),
            Self::FibreChannel(lun) => scsi::remove(&lun.disks()),
        }
    }
}

/// A pod's LUNs, with the names of their PersistentVolumes.
fn records(pod_directory: &Path) -> Vec<(String, Lun)> {
    let directory = pod_directory.join(RECORDS_DIR);
    let read = |name: String| {
        let lun: Option<Lun> = state_file::read(&directory.join(&name).join(RECORD_FILE));
        Some((name, lun?))
    };
    scsi::entries(&directory).into_iter().filter_map(read).collect()
}

/// The name of a PersistentVolume for each pod that uses it.
pub(super) fn recorded_volumes(root: &Path) -> Vec<String> {
    let pods = root.join("pods");
    let all = scsi::entries(&pods)
        .into_iter()
        .flat_map(|uid| records(&pods.join(uid)));
    all.map(|(name, _)| name).collect()
}

impl NodeVolumes {
    /// Returns the mount point, or the device of a Block volume.
    pub(super) async fn set_up_san(
        &self,
        pod: &Pod,
        volume: &PersistentVolume,
        claim_read_only: bool,
    ) -> Result<PathBuf, VolumeError> {
        let (name, spec) = (volume.name(), volume.spec.clone().unwrap_or_default());
        let directory = self.pod_directory(pod.uid()).join(RECORDS_DIR).join(name);
        let (file, source) = (directory.join(RECORD_FILE), spec.clone());
        let lun = blocking(move || state_file::read::<Option<Lun>>(&file).map_or_else(|| Lun::from_spec(&source), Ok))
            .await?;
        let (lock, record) = (self.directory_locks.acquire(lun.lock_key(name)).await, lun.clone());
        // The lock moves into each task, which finishes even if the pod is deleted meanwhile.
        let lock = blocking(move || {
            create_dir(&directory, 0o750)?;
            state_file::write(&directory.join(RECORD_FILE), &record).map_err(io_error("write in", &directory))?;
            Ok(lock)
        })
        .await?;
        if self.csi.claim_attachment(SAN_ATTACHER, name).await?.is_none() {
            return Err(VolumeError::Mount(format!(
                "volume {name} is not attached to this node yet"
            )));
        }
        let (chap, is_read_only) = (
            self.chap_settings(pod, &spec).await?,
            attachment::is_read_only_san(&spec),
        );
        let (device, _lock) = blocking(move || {
            let device = lun.connect(&chap)?;
            if is_read_only {
                scsi::set_read_only(&device)?;
            }
            Ok((device, lock))
        })
        .await?;
        if spec.volume_mode.as_deref() == Some("Block") {
            return Ok(device);
        }
        let source = LocalVolumeSource {
            path: device.display().to_string(),
            fs_type: spec
                .iscsi
                .and_then(|it| it.fs_type)
                .or(spec.fc.and_then(|it| it.fs_type)),
        };
        let mut options = super::source::mount_options(volume);
        options.extend(is_read_only.then(|| "ro".to_owned()));
        let target = self.volume_directory(pod.uid(), "local-volume", name);
        self.mount_device(pod, name, source, &target, options, claim_read_only)
            .await?;
        Ok(target)
    }

    async fn chap_settings(&self, pod: &Pod, spec: &PersistentVolumeSpec) -> Result<ChapSettings, VolumeError> {
        let source = spec.iscsi.as_ref().filter(|it| it.chap_auth_session == Some(true));
        let Some(reference) = source.and_then(|it| it.secret_ref.as_ref()) else {
            return Ok(ChapSettings::default());
        };
        let namespace = reference
            .namespace
            .as_deref()
            .filter(|it| !it.is_empty())
            .unwrap_or(pod.namespace());
        let name = reference.name.clone().unwrap_or_default();
        ChapSettings::parse(&self.csi.secrets(Some(&(namespace.to_owned(), name))).await?)
    }

    /// Disconnects the LUNs that no other pod uses. The pod's volumes must be unmounted.
    pub(super) async fn release_san(&self, uid: &str) -> Result<(), VolumeError> {
        let directory = self.pod_directory(uid);
        for (name, lun) in blocking(move || Ok(records(&directory))).await? {
            let lock = self.directory_locks.acquire(lun.lock_key(&name)).await;
            let (root, directory, volume) = (self.root.clone(), self.pod_directory(uid), name.clone());
            let (is_last, _lock) = blocking(move || {
                // This also ends copies of the mount in other mount namespaces. If it fails, the device is found busy.
                let _ = std::fs::remove_dir(directory.join("volumes").join(bind::KIND).join(&volume));
                let is_last = recorded_volumes(&root).iter().filter(|it| **it == volume).count() == 1;
                if is_last {
                    lun.disconnect()?;
                }
                super::local::remove(&directory.join(RECORDS_DIR).join(&volume))?;
                Ok((is_last, lock))
            })
            .await?;
            if is_last {
                self.csi.release_attachment(SAN_ATTACHER, &name).await?;
            }
        }
        Ok(())
    }
}
