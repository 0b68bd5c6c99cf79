//! A CSI volume's specification, and the request fields derived from it. Pure.

use super::drivers::RegisteredCsiDriver;
use crate::bind::BindMountOptions;
use api::core::v1::{CSIVolumeSource, PersistentVolume, Pod, SecretReference};
use api::storage::v1::CSIDriverSpec;
use kubelet_proto::csi::VolumeCapability;
use kubelet_proto::csi::node_service_capability::rpc::Type as NodeCapability;
use kubelet_proto::csi::volume_capability::access_mode::Mode;
use kubelet_proto::csi::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume};
use placement_rules::attachment::hashed_name;
use std::collections::BTreeMap;

/// Namespace and name.
pub(super) type SecretRef = (String, String);

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct CsiVolumeSpec {
    pub driver: String,
    pub handle: String,
    /// The PersistentVolume's name, or for an inline volume its name in the pod.
    pub name: String,
    /// The name of the PersistentVolumeClaim.
    pub claim: Option<String>,
    pub is_ephemeral: bool,
    pub read_only: bool,
    /// The PersistentVolume itself is read-only, by `csi.readOnly` or the mount option `ro`.
    pub is_volume_read_only: bool,
    /// `volumeMode: Block`.
    pub is_device: bool,
    pub fs_type: String,
    pub attributes: BTreeMap<String, String>,
    /// Access modes of the persistent volume.
    pub modes: Vec<String>,
    /// Mount options.
    pub flags: Vec<String>,
    pub stage_secret: Option<SecretRef>,
    pub publish_secret: Option<SecretRef>,
    pub expand_secret: Option<SecretRef>,
}

impl CsiVolumeSpec {
    /// `None` if it is not a CSI volume.
    pub(super) fn persistent(volume: &PersistentVolume, read_only: bool) -> Option<Self> {
        let spec = volume.spec.as_ref()?;
        let source = spec.csi.as_ref()?;
        let reference = |secret: &Option<SecretReference>| {
            let secret = secret.as_ref()?;
            Some((secret.namespace.clone()?, secret.name.clone()?))
        };
        Some(Self {
            driver: source.driver.clone(),
            handle: source.volume_handle.clone(),
            name: volume.metadata.name.clone()?,
            claim: spec.claim_ref.as_ref().and_then(|claim| claim.name.clone()),
            is_ephemeral: false,
            read_only,
            is_volume_read_only: source.read_only == Some(true)
                || BindMountOptions::parse(spec.mount_options.as_deref().unwrap_or_default()).is_read_only(),
            is_device: spec.volume_mode.as_deref() == Some("Block"),
            fs_type: source.fs_type.clone().unwrap_or_default(),
            attributes: source.volume_attributes.clone().unwrap_or_default(),
            modes: spec.access_modes.clone().unwrap_or_default(),
            flags: spec.mount_options.clone().unwrap_or_default(),
            stage_secret: reference(&source.node_stage_secret_ref),
            publish_secret: reference(&source.node_publish_secret_ref),
            expand_secret: reference(&source.node_expand_secret_ref),
        })
    }

    pub(super) fn ephemeral(pod: &Pod, name: &str, source: &CSIVolumeSource) -> Self {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let namespace = pod.metadata.namespace.clone().unwrap_or_default();
        let secret = source.node_publish_secret_ref.as_ref();
        Self {
            driver: source.driver.clone(),
            handle: hashed_name(&[uid, name]),
            name: name.to_owned(),
            is_ephemeral: true,
            read_only: source.read_only == Some(true),
            fs_type: source.fs_type.clone().unwrap_or_default(),
            attributes: source.volume_attributes.clone().unwrap_or_default(),
            publish_secret: secret.map(|secret| (namespace, secret.name.clone())),
            ..Default::default()
        }
    }

    /// The capability to request. The group is passed only to drivers that apply it themselves.
    pub(super) fn capability(&self, driver: &RegisteredCsiDriver, group: Option<u32>) -> VolumeCapability {
        let group = group.filter(|_| driver.has_capability(NodeCapability::VolumeMountGroup));
        let has_multi_writer = driver.has_capability(NodeCapability::SingleNodeMultiWriter);
        let access_type = if self.is_device {
            AccessType::Block(BlockVolume {})
        } else {
            AccessType::Mount(MountVolume {
                fs_type: self.fs_type.clone(),
                mount_flags: self.flags.clone(),
                volume_mount_group: group.map(|group| group.to_string()).unwrap_or_default(),
            })
        };
        let mode = csi_access_mode(
            self.modes.first().map_or("ReadWriteOnce", String::as_str),
            has_multi_writer,
        );
        VolumeCapability {
            access_type: Some(access_type),
            access_mode: Some(AccessMode { mode: mode.into() }),
        }
    }

    /// Whether the kubelet applies `fsGroup`, for a driver that does not.
    pub(super) fn needs_fs_group(&self, object: Option<&CSIDriverSpec>) -> bool {
        let policy = object.and_then(|object| object.fs_group_policy.as_deref());
        let is_once = self.is_ephemeral
            || self
                .modes
                .iter()
                .any(|mode| matches!(mode.as_str(), "ReadWriteOnce" | "ReadWriteOncePod"));
        match policy.unwrap_or("ReadWriteOnceWithFSType") {
            _ if self.is_device || self.read_only || self.is_volume_read_only => false,
            "None" => false,
            "File" => true,
            _ => !self.fs_type.is_empty() && is_once,
        }
    }

    /// An error message if the driver does not support this lifecycle mode.
    pub(super) fn unsupported_mode_error(&self, object: Option<&CSIDriverSpec>) -> Option<String> {
        let default_modes = vec!["Persistent".to_owned()];
        let modes = object.and_then(|object| object.volume_lifecycle_modes.clone());
        let modes = modes.filter(|modes| !modes.is_empty()).unwrap_or(default_modes);
        let mode = if self.is_ephemeral { "Ephemeral" } else { "Persistent" };
        let is_known = modes.iter().any(|supported| supported == mode);
        (!is_known).then(|| {
            format!(
                "volume mode {mode:?} not supported by driver {} (only supports {modes:?})",
                self.driver
            )
        })
    }
}

/// The CSI enum value of an access mode.
fn csi_access_mode(name: &str, has_multi_writer: bool) -> Mode {
    match (name, has_multi_writer) {
        ("ReadOnlyMany", _) => Mode::MultiNodeReaderOnly,
        ("ReadWriteMany", _) => Mode::MultiNodeMultiWriter,
        ("ReadWriteOncePod", true) => Mode::SingleNodeSingleWriter,
        (_, true) => Mode::SingleNodeMultiWriter,
        (_, false) => Mode::SingleNodeWriter,
    }
}

/// The volume context entries for `podInfoOnMount`.
pub(super) fn pod_info(pod: &Pod, is_ephemeral: bool) -> [(String, String); 5] {
    let meta = &pod.metadata;
    let text = |text: &Option<String>| text.clone().unwrap_or_default();
    let account = pod.spec.as_ref().and_then(|spec| spec.service_account_name.clone());
    [
        ("pod.name", text(&meta.name)),
        ("pod.namespace", text(&meta.namespace)),
        ("pod.uid", text(&meta.uid)),
        ("serviceAccount.name", text(&account)),
        ("ephemeral", is_ephemeral.to_string()),
    ]
    .map(|(name, value)| (format!("csi.storage.k8s.io/{name}"), value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn access_modes_map_to_csi_values() {
        for (name, old, new) in [
            ("ReadWriteOnce", 1, 7),
            ("ReadOnlyMany", 3, 3),
            ("ReadWriteMany", 5, 5),
            ("ReadWriteOncePod", 1, 6),
        ] {
            assert_eq!(
                (csi_access_mode(name, false) as i32, csi_access_mode(name, true) as i32),
                (old, new),
                "{name}"
            );
        }
    }

    #[test]
    fn fs_group_is_not_applied_to_read_only_volumes() -> anyhow::Result<()> {
        for (claim, source, option, expected) in [
            (false, false, "noatime", true),
            (true, false, "noatime", false),
            (false, true, "noatime", false),
            (false, false, "ro", false),
        ] {
            let volume = serde_json::json!({"metadata": {"name": "v"}, "spec": {"accessModes": ["ReadWriteOnce"], "mountOptions": [option],
                "csi": {"driver": "d", "volumeHandle": "h", "fsType": "ext4", "readOnly": source}}});
            let wanted = CsiVolumeSpec::persistent(&api::Object::from_value(volume)?, claim);
            assert_eq!(
                wanted.map(|wanted| wanted.needs_fs_group(None)),
                Some(expected),
                "{claim} {source} {option}"
            );
        }
        Ok(())
    }

    #[test]
    fn csi_driver_object_controls_lifecycle_modes_and_fs_group() {
        let object = |modes: Option<&str>, policy: Option<&str>| CSIDriverSpec {
            volume_lifecycle_modes: modes.map(|mode| vec![mode.to_owned()]),
            fs_group_policy: policy.map(str::to_owned),
            ..Default::default()
        };
        let wanted = |is_ephemeral: bool, fs_type: &str| CsiVolumeSpec {
            is_ephemeral,
            fs_type: fs_type.into(),
            modes: vec!["ReadWriteOnce".into()],
            ..Default::default()
        };
        for (is_ephemeral, object, expected) in [
            (false, None, false),
            (true, None, true),
            (true, Some(object(Some("Ephemeral"), None)), false),
            (false, Some(object(Some("Ephemeral"), None)), true),
        ] {
            let refusal = wanted(is_ephemeral, "").unsupported_mode_error(object.as_ref());
            assert_eq!(refusal.is_some(), expected, "{is_ephemeral} {object:?}");
        }
        for (fs_type, policy, expected) in [
            ("ext4", None, true),
            ("", None, false),
            ("", Some("File"), true),
            ("ext4", Some("None"), false),
        ] {
            let is_given = wanted(false, fs_type).needs_fs_group(Some(&object(None, policy)));
            assert_eq!(is_given, expected, "{fs_type:?} {policy:?}");
        }
    }

    #[test]
    fn fs_group_applies_to_all_single_node_volumes() {
        for (mode, expected) in [
            (Some("ReadWriteOncePod"), true),
            (Some("ReadWriteMany"), false),
            (None, true),
        ] {
            let volume = CsiVolumeSpec {
                is_ephemeral: mode.is_none(),
                fs_type: "ext4".into(),
                modes: mode.into_iter().map(String::from).collect(),
                ..Default::default()
            };
            assert_eq!(volume.needs_fs_group(None), expected, "{mode:?}");
        }
    }
}
