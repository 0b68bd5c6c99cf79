//! Volumes of the built-in NFS provisioner: subdirectories of an export. See [`local_volumes::nfs`].

mod parent;
pub(crate) mod removal;

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use api::Object as _;
use api::core::v1::{NFSVolumeSource, PersistentVolume, PersistentVolumeClaim, Pod};
use jiff::Timestamp;
use keelson_api::names::{NFS_DIRECTORY_MODE_ANNOTATION, NFS_PROVISIONER};
use local_volumes::{PROVISIONED_BY, nfs};
use nix::errno::Errno;
use nix::sys::stat::{Mode, fchmod, mkdirat};

use super::nfs::NfsMountSpec;
use super::source::mount_options;
use super::{NodeVolumes, VolumeError, blocking, creation};
use kubelet_base::walk;

#[derive(Clone, Debug)]
pub(super) struct NfsDirectory {
    /// The directory of the StorageClass.
    parent: NFSVolumeSource,
    name: String,
    mode: u32,
    mount_options: Vec<String>,
}

impl NfsDirectory {
    /// `None` for other volumes.
    pub(super) fn from_volume(volume: &PersistentVolume) -> Option<Self> {
        let annotations = volume.annotations();
        if annotations.get(PROVISIONED_BY)? != NFS_PROVISIONER {
            return None;
        }
        let source = volume.spec.as_ref()?.nfs.as_ref()?;
        let (parent, name) = source.path.rsplit_once('/')?;
        // Only a directory named after the volume is ever removed, whatever the object says.
        if !volume.name().starts_with("pvc-") || !name.ends_with(volume.name()) {
            return None;
        }
        let mode = annotations
            .get(NFS_DIRECTORY_MODE_ANNOTATION)
            .and_then(|mode| nfs::parse_mode(mode));
        Some(Self {
            parent: NFSVolumeSource {
                server: source.server.clone(),
                path: if parent.is_empty() { "/" } else { parent }.to_owned(),
                read_only: None,
            },
            name: name.to_owned(),
            mode: mode.unwrap_or(nfs::DEFAULT_MODE),
            mount_options: mount_options(volume),
        })
    }

    /// The directory's path on the server.
    fn path(&self) -> PathBuf {
        Path::new(&self.parent.path).join(&self.name)
    }

    /// Several nodes may do this at once, and any of them may be interrupted.
    fn create_in(&self, parent: &OwnedFd) -> io::Result<()> {
        let mode = Mode::from_bits_truncate(self.mode);
        match mkdirat(parent, self.name.as_str(), mode) {
            Ok(()) | Err(Errno::EEXIST) => {}
            Err(errno) => return Err(errno.into()),
        }
        let directory = walk::open_dir(parent, self.name.as_ref())?;
        // The umask has narrowed the mode. A directory with files is in use, and its mode is the application's.
        if walk::list_names(&directory)?.is_empty() {
            fchmod(&directory, mode)?;
        }
        Ok(())
    }

    fn error(&self, operation: &str, error: &io::Error, remedy_if_denied: &str) -> VolumeError {
        let remedy = match error.kind() {
            io::ErrorKind::PermissionDenied => remedy_if_denied,
            io::ErrorKind::ReadOnlyFilesystem => "export it with the option rw",
            _ => "check the NFS server",
        };
        VolumeError::Mount(format!(
            "cannot {operation} {} on NFS server {}: {error}: {remedy}",
            self.path().display(),
            self.parent.server
        ))
    }

    /// mount.nfs does not say that a missing directory once existed.
    fn explain_mount_error(&self, volume: &str, error: VolumeError) -> VolumeError {
        match error {
            VolumeError::Mount(output) if output.contains("No such file or directory") => VolumeError::Mount(format!(
                "the data of PersistentVolume {volume} is missing: {path} does not exist on NFS server {}. Check that its disk is mounted there, or restore it from a backup. To give up that data and start with an empty volume, run `mkdir -m {:04o} {path}` on the server, or delete the PersistentVolumeClaim",
                self.parent.server,
                self.mode,
                path = self.path().display(),
            )),
            error => error,
        }
    }
}

impl NodeVolumes {
    /// Mounts an NFS PersistentVolume. The directory of a provisioned one is created at its first use, and never again.
    pub(super) async fn mount_nfs_volume(
        &self,
        pod: &Pod,
        claim: &PersistentVolumeClaim,
        volume: &PersistentVolume,
        export: &NfsMountSpec,
        target: PathBuf,
    ) -> Result<PathBuf, VolumeError> {
        let Some(directory) = NfsDirectory::from_volume(volume) else {
            return export.mount(target).await;
        };
        if creation::is_new(volume, claim, pod, Timestamp::now()) {
            self.create_nfs_directory(directory.clone()).await?;
            // No data may be written before the record exists.
            let recorded = self.cluster.record_volume_created(claim).await;
            recorded.map_err(|source| VolumeError::Unrecorded {
                claim: claim.name().to_owned(),
                source,
            })?;
        }
        let mounted = export.mount(target).await;
        mounted.map_err(|error| directory.explain_mount_error(volume.name(), error))
    }

    async fn create_nfs_directory(&self, directory: NfsDirectory) -> Result<(), VolumeError> {
        // The lock moves into the thread, so that a server that hangs holds one thread per volume, not one per attempt.
        let lock = self.directory_locks.acquire(directory.path()).await;
        let root = self.root.clone();
        let runtime = tokio::runtime::Handle::current();
        blocking(move || {
            let _lock = lock;
            let parent = parent::open(&directory, &root, &runtime)?;
            let remedy = format!(
                "export {} with no_root_squash, or let its anonymous user write to it",
                directory.parent.path
            );
            let created = directory.create_in(&parent);
            created.map_err(|error| directory.error("create", &error, &remedy))
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use serde_json::json;

    use super::*;

    fn directory(name: &str, path: &str, provisioner: &str) -> Option<NfsDirectory> {
        let annotations = json!({PROVISIONED_BY: provisioner, NFS_DIRECTORY_MODE_ANNOTATION: "0772"});
        let volume = json!({
            "metadata": {"name": name, "annotations": annotations},
            "spec": {"nfs": {"server": "nas", "path": path}},
        });
        NfsDirectory::from_volume(&PersistentVolume::from_value(volume).unwrap())
    }

    #[test]
    fn only_a_directory_named_after_the_volume_is_managed() {
        for (name, path, provisioner, parent) in [
            ("pvc-1", "/srv/shop-a-pvc-1", NFS_PROVISIONER, Some("/srv")),
            ("pvc-1", "/shop-a-pvc-1", NFS_PROVISIONER, Some("/")),
            ("pvc-1", "/srv/shop-a-pvc-1", "example.com/nfs", None),
            ("pvc-1", "/srv", NFS_PROVISIONER, None),
            ("pvc-1", "/srv/shop-a-pvc-1/..", NFS_PROVISIONER, None),
            ("pvc-1", "/srv/shop-a-pvc-1/", NFS_PROVISIONER, None),
            ("home", "/home", NFS_PROVISIONER, None),
        ] {
            let found = directory(name, path, provisioner).map(|directory| directory.parent.path);
            assert_eq!(found.as_deref(), parent, "{path}");
        }
    }

    #[test]
    fn repeated_creation_sets_the_mode_only_of_an_empty_directory() -> io::Result<()> {
        let export = tempfile::tempdir()?;
        let parent = walk::open_root(export.path())?;
        let directory = directory("pvc-1", "/srv/pvc-1", NFS_PROVISIONER).unwrap();
        let path = export.path().join("pvc-1");
        let mode = || fs::metadata(&path).unwrap().permissions().mode() & 0o7777;
        directory.create_in(&parent)?;
        assert_eq!(mode(), 0o772);

        fs::set_permissions(&path, fs::Permissions::from_mode(0o700))?;
        directory.create_in(&parent)?;
        assert_eq!(mode(), 0o772);

        fs::set_permissions(&path, fs::Permissions::from_mode(0o700))?;
        fs::write(path.join("data"), "x")?;
        directory.create_in(&parent)?;
        assert_eq!(mode(), 0o700);
        Ok(())
    }

    #[test]
    fn only_a_missing_directory_is_reported_as_lost_data() {
        let directory = directory("pvc-1", "/srv/pvc-1", NFS_PROVISIONER).unwrap();
        for (output, is_lost) in [
            ("reason given by server: No such file or directory", true),
            ("mount.nfs: Connection timed out", false),
        ] {
            let error = directory.explain_mount_error("pvc-1", VolumeError::Mount(output.into()));
            assert_eq!(error.to_string().contains("`mkdir -m 0772 /srv/pvc-1`"), is_lost);
        }
    }
}
