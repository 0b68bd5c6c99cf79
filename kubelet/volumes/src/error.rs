//! Volume setup errors, in upstream's wording where users search for it.

use super::atomic;
use api::messages::NOT_FOUND;
use kubelet_base::cluster::ClusterApiError;
use kubelet_base::expansion::field::FieldRefError;
use std::path::PathBuf;

#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    #[error("{kind} \"{name}\" {NOT_FOUND}")]
    Missing {
        /// `configmap` or `secret`.
        kind: &'static str,
        name: String,
    },
    #[error("{kind} references non-existent config key: {key} (in {name})")]
    Key {
        /// `configmap` or `secret`.
        kind: &'static str,
        name: String,
        key: String,
    },
    #[error("failed to fetch token: {source}")]
    Token { account: String, source: ClusterApiError },
    #[error("the configMap, secret, downwardAPI and projected volumes of {owner} exceed {} MiB: mount fewer keys, or use an image or a PersistentVolume", .limit >> 20)]
    TooLarge { owner: &'static str, limit: usize },
    #[error("clusterTrustBundle: {0}")]
    TrustBundle(String),
    #[error("podCertificate: {0}")]
    Certificate(String),
    #[error(transparent)]
    Field(#[from] FieldRefError),
    #[error(transparent)]
    Cluster(#[from] ClusterApiError),
    #[error("hostPath type check failed: {0}")]
    HostPath(String),
    /// An emptyDir with a huge page size that the pod does not request.
    #[error(
        "medium {0:?} does not match the huge pages that the pod requests: expected HugePages with one size, or HugePages-<size>"
    )]
    Pages(String),
    #[error("persistentvolumeclaim \"{0}\" is not bound")]
    Unbound(String),
    #[error("volume {0} has volumeMode Block, but is specified in volumeMounts")]
    NotFilesystem(String),
    #[error("volume {0} has volumeMode Filesystem, but is specified in volumeDevices")]
    NotBlock(String),
    /// A CSI driver is missing or returned an error.
    #[error("kubernetes.io/csi: {0}")]
    Driver(String),
    /// The volume's node affinity excludes this node.
    #[error("persistentvolume \"{0}\" is not for this node: no matching NodeSelectorTerms")]
    Elsewhere(String),
    #[error("PersistentVolume {0} is being moved to another node: wait, or run `keelson volume move --cancel`")]
    Moving(String),
    /// A volume of the built-in provisioner whose data is missing.
    #[error(
        "the data of PersistentVolume {volume} is missing: {} does not exist on this node. Mount its disk, or restore it from a backup with `keelson volume restore`. To give up that data and start with an empty volume, run `{command} {}` on the node, or delete the PersistentVolumeClaim",
        .path.display(), .path.display()
    )]
    Lost {
        volume: String,
        /// The expected location of the data.
        path: PathBuf,
        /// Creates an empty volume, with the path as its last argument.
        command: &'static str,
    },
    #[error(
        "PersistentVolume {0} is being restored from a backup; a cluster administrator can follow that with `keelson volume list`"
    )]
    BeingRestored(String),
    /// The volume's creation could not be recorded in the PVC.
    #[error("cannot record the volume's creation in the status of PersistentVolumeClaim {claim}: {source}")]
    Unrecorded { claim: String, source: ClusterApiError },
    #[error("subPath {0:?} escapes its volume")]
    SubPath(String),
    #[error("subPath {0:?} does not exist, and its volume is read-only")]
    MissingSubPath(PathBuf),
    #[error("volume \"{0}\" is not defined in the pod")]
    NoVolume(String),
    /// mount(8) or an operation on an NFS server failed; holds the whole message.
    #[error("{0}")]
    Mount(String),
    #[error("unsupported volume type: {0}")]
    Unsupported(&'static str),
    #[error("{}", format_write_error(.0))]
    Write(#[from] atomic::AtomicWriteError),
    #[error("{operation} {}: {source}", .path.display())]
    Io {
        operation: &'static str,
        path: PathBuf,
        source: std::io::Error,
    },
}

fn format_write_error(error: &atomic::AtomicWriteError) -> String {
    match error {
        atomic::AtomicWriteError::Io { source, .. } => format!("{error}: {source}"),
        atomic::AtomicWriteError::Path(_) => error.to_string(),
    }
}

#[derive(Debug, thiserror::Error)]
#[error("MountVolume.SetUp failed for volume \"{volume}\" : {source}")]
pub struct VolumeSetUpError {
    pub volume: String,
    pub source: VolumeError,
}
