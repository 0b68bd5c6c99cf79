//! Volumes of the built-in provisioner: directories and files on this node, created on first mount and removed once
//! their PVC is deleted. Directories get a quota where the file system supports it; files back block devices of the
//! requested size.
//!
//! The provisioner in kube-controller-manager labels these volumes with the node's name. The data is removed before the
//! PersistentVolume, so that none is left without an object.

use std::io;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt};
use std::path::{Path, PathBuf};

use api::Object;
use api::core::v1::PersistentVolume;
use client::Event;
use keelson_api::names::{LOCAL_PROVISIONER, MOVE_ANNOTATION, VOLUMES_DIRECTORY_ANNOTATION};

use super::{backup, copy, loop_devices, quota};
use kubelet_base::walk;

/// The annotation that marks these volumes.
const PROVISIONER_ANNOTATION: (&str, &str) = (local_volumes::PROVISIONED_BY, LOCAL_PROVISIONER);
/// Device sizes are rounded up to this.
const PAGE_SIZE: u64 = 4096;

/// The Node annotation that tells the provisioner where volumes go. They are outside the kubelet's directory, which
/// node reset tools wipe.
pub fn node_annotation(kubelet: &Path) -> (String, String) {
    let directory = kubelet.parent().unwrap_or(kubelet).join("keelson/volumes");
    (VOLUMES_DIRECTORY_ANNOTATION.to_owned(), directory.display().to_string())
}

/// A file next to a volume, on its file system, which no pod can reach.
pub(super) fn hidden_sibling(volume: &Path, suffix: &str) -> PathBuf {
    volume.with_file_name(format!(
        ".{}.{suffix}",
        volume.file_name().unwrap_or_default().display()
    ))
}

/// A volume that this kubelet creates and removes: a directory, or a file that backs a block device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProvisionedVolume {
    pub path: PathBuf,
    /// `volumeMode: Block`.
    pub is_device: bool,
    /// In bytes.
    pub size: u64,
}

impl ProvisionedVolume {
    /// `None` for other volumes.
    pub fn from_volume(volume: &PersistentVolume) -> Option<Self> {
        let is_ours = volume
            .annotations()
            .get(PROVISIONER_ANNOTATION.0)
            .is_some_and(|by| by == PROVISIONER_ANNOTATION.1);
        let spec = volume.spec.as_ref()?;
        let path = PathBuf::from(&spec.local.as_ref()?.path);
        // Only a path named after the volume is ever removed, whatever the object says.
        let is_named = path.file_name().is_some_and(|name| name == volume.name())
            && ["pvc-", "snapshot-"]
                .iter()
                .any(|prefix| volume.name().starts_with(prefix));
        (is_ours && is_named && path.is_absolute()).then(|| Self {
            path,
            is_device: spec.volume_mode.as_deref() == Some("Block"),
            size: u64::try_from(placement_rules::volume::capacity_bytes(volume)).unwrap_or(0),
        })
    }

    /// Creates the volume if it is missing.
    ///
    /// # Errors
    ///
    /// On I/O errors.
    pub fn create(&self) -> io::Result<()> {
        if self.path.exists() {
            // An interrupted creation may have left the file without its size. A directory that an administrator
            // created gets its quota here; errors are reported by the reconciler.
            let fitted = self.apply_size();
            return if self.is_device { fitted } else { Ok(()) };
        }
        self.create_parent()?;
        if self.is_device {
            let mut options = std::fs::OpenOptions::new();
            options.write(true).create_new(true).mode(0o600).open(&self.path)?;
            self.sync_parent()?;
            return self.apply_size();
        }
        std::fs::create_dir(&self.path)?;
        // Any container user may write to it; on the node, only root can list the parent directory.
        std::fs::set_permissions(&self.path, PermissionsExt::from_mode(0o777))?;
        // The reconciler retries and reports errors.
        let _ = self.apply_size();
        self.sync_parent()
    }

    pub(super) fn create_parent(&self) -> io::Result<()> {
        if let Some(root) = self.path.parent().filter(|root| !root.exists()) {
            std::fs::create_dir_all(root)?;
            std::fs::set_permissions(root, PermissionsExt::from_mode(0o711))?;
        }
        Ok(())
    }

    /// The cluster records that the volume exists, so it must survive a power failure.
    pub(super) fn sync_parent(&self) -> io::Result<()> {
        std::fs::File::open(self.path.parent().unwrap_or(&self.path))?.sync_all()
    }

    /// Sets the quota or grows the file.
    ///
    /// # Errors
    ///
    /// On I/O errors.
    pub fn apply_size(&self) -> io::Result<()> {
        match self.is_device {
            true => loop_devices::grow(&self.path, self.size.next_multiple_of(PAGE_SIZE)),
            false => quota::apply(&self.path, self.size).map(drop),
        }
    }

    /// Removes the volume and its data.
    ///
    /// # Errors
    ///
    /// On I/O errors.
    pub fn remove(&self) -> io::Result<()> {
        copy::remove_staging(&self.path)?;
        backup::remove_work_files(&self.path)?;
        super::set_aside::remove_expiring(&self.path)?;
        super::moves::remove_record(&self.path)?;
        let removed = match self.is_device {
            true => loop_devices::detach_all(&self.path).and_then(|()| std::fs::remove_file(&self.path)),
            false => quota::release(&self.path).and_then(|()| walk::remove(&self.path)),
        };
        match removed {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }
}

/// Whether the reclaim policy is `Delete`.
fn is_deletable(volume: &PersistentVolume) -> bool {
    let spec = volume.spec.as_ref();
    spec.and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref()) == Some("Delete")
}

pub(super) fn should_reclaim(volume: &PersistentVolume) -> bool {
    let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
    // A move needs the PersistentVolume until it has ordered the removal of the other node's copy.
    let is_moving = volume.annotations().contains_key(MOVE_ANNOTATION);
    phase == Some("Released") && is_deletable(volume) && !is_moving
}

/// The data left by an explicitly deleted volume. One that vanished otherwise, as after restoring an old backup, keeps
/// its data.
pub(super) fn leftover_data(event: &Event<PersistentVolume>) -> Option<ProvisionedVolume> {
    match event {
        Event::Deleted(volume) if volume.is_deleting() && is_deletable(volume) => {
            ProvisionedVolume::from_volume(volume)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use api::core::v1::{LocalVolumeSource, PersistentVolumeSpec, PersistentVolumeStatus};

    use super::*;

    fn volume(name: &str, path: &str, provisioner: &str) -> PersistentVolume {
        let mut volume = PersistentVolume::default();
        volume.metadata.name = Some(name.into());
        volume.metadata.annotations = Some([(PROVISIONER_ANNOTATION.0.to_owned(), provisioner.to_owned())].into());
        volume.spec = Some(PersistentVolumeSpec {
            local: Some(LocalVolumeSource {
                path: path.into(),
                ..Default::default()
            }),
            ..Default::default()
        });
        volume
    }

    #[test]
    fn only_a_path_named_after_the_volume_is_managed() {
        let ours = PROVISIONER_ANNOTATION.1;
        for (volume, expected) in [
            (volume("pvc-1", "/srv/volumes/pvc-1", ours), true),
            (volume("pvc-1", "/srv/volumes/pvc-1", "somebody/else"), false),
            (volume("pvc-1", "/srv/volumes", ours), false),
            (volume("pvc-1", "/srv/volumes/pvc-1/..", ours), false),
            (volume("pvc-1", "volumes/pvc-1", ours), false),
            (volume("home", "/home", ours), false),
        ] {
            assert_eq!(
                ProvisionedVolume::from_volume(&volume).is_some(),
                expected,
                "{volume:?}"
            );
        }
    }

    #[test]
    fn only_released_volumes_with_delete_policy_are_reclaimed() {
        for (phase, policy, expected) in [
            ("Released", "Delete", true),
            ("Released", "Retain", false),
            ("Bound", "Delete", false),
            ("Failed", "Delete", false),
        ] {
            let mut volume = volume("pvc-1", "/srv/pvc-1", PROVISIONER_ANNOTATION.1);
            volume.spec.as_mut().unwrap().persistent_volume_reclaim_policy = Some(policy.into());
            volume.status = Some(PersistentVolumeStatus {
                phase: Some(phase.into()),
                ..Default::default()
            });
            assert_eq!(should_reclaim(&volume), expected, "{phase} {policy}");
            assert_eq!(
                leftover_data(&Event::Deleted(Arc::new(volume.clone()))),
                None,
                "nobody deleted it"
            );
            volume.metadata.deletion_timestamp = Some(api::meta::Time(jiff::Timestamp::UNIX_EPOCH));
            let left = leftover_data(&Event::Deleted(Arc::new(volume)));
            assert_eq!(left.is_some(), policy == "Delete", "{phase} {policy}");
        }
    }

    #[test]
    fn volume_is_created_once_and_keeps_its_data() -> anyhow::Result<()> {
        let root = tempfile::tempdir()?;
        let own = |name: &str, is_device: bool, size: u64| ProvisionedVolume {
            path: root.path().join("volumes").join(name),
            is_device,
            size,
        };
        let directory = own("pvc-1", false, 1 << 20);
        directory.create()?;
        let mode = |path: &Path| Ok::<_, io::Error>(std::fs::metadata(path)?.permissions().mode() & 0o777);
        assert_eq!(mode(&directory.path)?, 0o777);
        assert_eq!(mode(&root.path().join("volumes"))?, 0o711);
        std::fs::write(directory.path.join("data"), "x")?;
        directory.create()?;
        assert!(directory.path.join("data").exists());

        let file = own("pvc-2", true, 1_000_000);
        file.create()?;
        assert_eq!(
            (mode(&file.path)?, std::fs::metadata(&file.path)?.len()),
            (0o600, 1_003_520)
        );
        own("pvc-2", true, 2 << 20).apply_size()?;
        assert_eq!(std::fs::metadata(&file.path)?.len(), 2 << 20);
        file.apply_size()?;
        assert_eq!(std::fs::metadata(&file.path)?.len(), 2 << 20, "it never shrinks");
        for own in [directory, file] {
            own.remove()?;
            assert!(!own.path.exists());
            own.remove()?;
        }
        Ok(())
    }
}
