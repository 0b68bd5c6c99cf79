//! The names of CSI volume attachments, shared by the components that create, await and count them.

use api::core::v1::PersistentVolumeSpec;
use api::storage::v1::CSIDriverSpec;
use sha2::{Digest as _, Sha256};

/// `csi-` and a hash of the parts, as upstream generates names.
pub fn hashed_name(parts: &[&str]) -> String {
    let digest = Sha256::digest(parts.concat());
    let hex: String = digest.iter().map(|byte| format!("{byte:02x}")).collect();
    format!("csi-{hex}")
}

/// Whether a name has the form of [`hashed_name`].
pub fn is_hashed_name(name: &str) -> bool {
    let hex = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
    name.strip_prefix("csi-")
        .is_some_and(|hash| hash.len() == 64 && hash.bytes().all(hex))
}

/// The name of the VolumeAttachment for a volume handle on a node.
pub fn name(handle: &str, driver: &str, node: &str) -> String {
    hashed_name(&[handle, driver, node])
}

/// The prefix of CSI volume names in a node's status, followed by `driver^handle`.
pub const CSI_VOLUME_PREFIX: &str = "kubernetes.io/csi/";

/// The volume's name in a node's status.
pub fn volume_name(driver: &str, handle: &str) -> String {
    format!("{CSI_VOLUME_PREFIX}{driver}^{handle}")
}

/// Whether the driver's volumes must be attached before a node can use them. The default is yes.
pub fn is_attach_required(driver: Option<&CSIDriverSpec>) -> bool {
    driver.and_then(|driver| driver.attach_required) != Some(false)
}

/// Takes the place of a driver for iSCSI and Fibre Channel volumes, whose handle is the PersistentVolume's name.
pub const SAN_ATTACHER: &str = "san.keelson.dev";

/// Whether the kubelet connects the volume itself, over iSCSI or Fibre Channel.
pub fn is_san(volume: &PersistentVolumeSpec) -> bool {
    volume.iscsi.is_some() || volume.fc.is_some()
}

/// Whether no node writes to an iSCSI or Fibre Channel volume, whatever its pods ask for.
pub fn is_read_only_san(volume: &PersistentVolumeSpec) -> bool {
    volume.iscsi.as_ref().is_some_and(|it| it.read_only == Some(true))
        || volume.fc.as_ref().is_some_and(|it| it.read_only == Some(true))
        || volume.access_modes.iter().flatten().all(|mode| mode == "ReadOnlyMany")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attachment_name_matches_upstream() {
        // echo -n 'vol-1ebs.csi.aws.comnode-1' | sha256sum
        let expected = "csi-58932ddfc9a6504f794af09a26429db947138ba3d683dee3d975aa932cb39f48";
        assert_eq!(name("vol-1", "ebs.csi.aws.com", "node-1"), expected);
        assert!(is_hashed_name(expected) && !is_hashed_name("csi-mine") && !is_hashed_name("by-hand"));
    }
}
