//! The built-in NFS provisioner, whose volumes are subdirectories of an export.
//!
//! kube-controller-manager creates the PersistentVolume, and the kubelet that first mounts it creates the directory. To
//! delete a released volume, kube-controller-manager gives it `VOLUME_NODE_LABEL`. That node's kubelet removes the
//! directory and then the PersistentVolume.
//!
//! Kubelets do that work because kube-controller-manager cannot mount. They take turns, and the PersistentVolume goes
//! last, so nothing has to be handed over.

/// Any container user may write, because `fsGroup` does not apply to NFS.
pub const DEFAULT_MODE: u32 = 0o777;

/// Parses an octal mode such as `0770` or `2775`. Zero is refused, because it means "do not set a mode" to
/// csi-driver-nfs and would lock everyone out here.
pub fn parse_mode(text: &str) -> Option<u32> {
    let mode = u32::from_str_radix(text, 8).ok()?;
    (1..=0o7777).contains(&mode).then_some(mode)
}
