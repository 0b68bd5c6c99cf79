//! The files that a move keeps next to a volume, and the steps that must survive a crash.
//!
//! The cluster's objects can be older than the disk, after a backup was restored. So data is deleted only if the disk
//! itself records that this move has sent it, and that no pod has used it since.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, symlink};
use std::path::{Path, PathBuf};

use local_volumes::moves::is_valid_id;

use crate::provisioned::{ProvisionedVolume, hidden_sibling};
use crate::{backup, loop_devices, quota};
use kubelet_base::walk;

/// The prefixes of a record, before the ID of the move.
const SEALED: &str = "sealed-";
const INSTALLED: &str = "installed-";

/// One move of one volume, on either of its nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MoveSite {
    volume: PathBuf,
    id: String,
}

impl MoveSite {
    /// `None` unless the path is named after the volume, as for every volume that the kubelet may remove.
    pub(super) fn new(name: &str, path: &Path, id: &str) -> Option<Self> {
        let is_named = name.starts_with("pvc-") && path.file_name().is_some_and(|file| file == name);
        (is_named && path.is_absolute() && is_valid_id(id)).then(|| Self {
            volume: path.to_owned(),
            id: id.to_owned(),
        })
    }

    pub(super) fn volume(&self) -> &Path {
        &self.volume
    }

    pub(super) fn staging(&self) -> PathBuf {
        hidden_sibling(&self.volume, &format!("move-{}", self.id))
    }

    pub(super) fn staged_data(&self) -> PathBuf {
        self.staging().join("data")
    }

    pub(super) fn staged_links(&self) -> PathBuf {
        self.staging().join("links")
    }

    /// Exists while the staged copy is complete, and has the nonce of the order.
    fn verification(&self) -> PathBuf {
        self.staging().join("verified")
    }

    fn set_aside_path(&self) -> PathBuf {
        self.volume.with_added_extension(format!("replaced-{}", self.id))
    }

    /// Prepares the staging directory for a pass, and returns whether the file system enforces the volume's size.
    pub(super) fn prepare_staging(&self, volume: &ProvisionedVolume) -> io::Result<bool> {
        let staging = self.staging();
        volume.create_parent()?;
        DirBuilder::new().recursive(true).mode(0o700).create(&staging)?;
        // The copy inherits the project. Until it is complete, a renamed directory can be in it twice.
        // A volume works without its quota, and the reconciler reports the error.
        let has_quota = !volume.is_device && quota::apply(&staging, volume.size.saturating_mul(2)).unwrap_or(false);
        fs::create_dir_all(self.staged_links())?;
        remove_note(&self.verification())?;
        Ok(has_quota)
    }

    pub(super) fn record_verified(&self, nonce: &str) -> io::Result<()> {
        write_note(&self.verification(), nonce)
    }

    /// Whether the target needs nothing more from the source. It has installed the data before if the cluster was
    /// restored to an earlier step of the move.
    pub(super) fn is_verified(&self, nonce: &str) -> io::Result<bool> {
        Ok(read_note(&self.verification())?.as_deref() == Some(nonce) || self.is_installed()?)
    }

    fn has_record(&self, prefix: &str) -> io::Result<bool> {
        Ok(read_note(&record_path(&self.volume))? == Some(format!("{prefix}{}", self.id)))
    }

    fn write_record(&self, prefix: &str) -> io::Result<()> {
        write_note(&record_path(&self.volume), &format!("{prefix}{}", self.id))
    }

    fn is_installed(&self) -> io::Result<bool> {
        Ok(self.has_record(INSTALLED)? && !self.staged_data().try_exists()? && self.volume.try_exists()?)
    }

    /// Puts the verified copy at the volume's path. Returns where it keeps what was there before.
    pub(super) fn install(&self, volume: &ProvisionedVolume) -> io::Result<Option<PathBuf>> {
        let set_aside = self.set_aside_path();
        if !self.is_installed()? {
            if read_note(&self.verification())?.is_none() {
                return Err(io::Error::other(
                    "the verified copy is missing: mount its disk, or cancel the move",
                ));
            }
            walk::remove(&self.staged_links())?;
            match fs::rename(&self.volume, &set_aside) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                renamed => renamed?,
            }
            self.write_record(INSTALLED)?;
            fs::rename(self.staged_data(), &self.volume)?;
        }
        volume.sync_parent()?;
        // The volume exists, so this sets its size as for a provisioned one.
        volume.create()?;
        self.discard_staging()?;
        Ok(set_aside.try_exists()?.then_some(set_aside))
    }

    pub(super) fn discard_staging(&self) -> io::Result<()> {
        let staging = self.staging();
        // An installed volume has taken over the project.
        if staging.try_exists()? && !self.is_installed()? {
            quota::release(&staging)?;
            remove_note(&self.verification())?;
        }
        walk::remove(&staging)
    }

    /// Records on the source that no pod can change the data any more.
    pub(super) fn seal(&self) -> io::Result<()> {
        if self.has_record(SEALED)? || !self.volume.try_exists()? {
            return Ok(());
        }
        self.write_record(SEALED)
    }

    /// Removes the source's data if it is still sealed. Returns whether any is left.
    pub(super) fn remove_source(&self) -> io::Result<bool> {
        let is_sealed = self.has_record(SEALED)?;
        if is_sealed && self.volume.try_exists()? {
            loop_devices::detach_all(&self.volume)?;
            quota::release(&self.volume)?;
            // A partly removed volume must not be at its path. Creating a directory for it could fail on a full disk.
            fs::rename(&self.volume, self.staging())?;
        }
        if is_sealed {
            backup::remove_work_files(&self.volume)?;
            remove_record(&self.volume)?;
        }
        walk::remove(&self.staging())?;
        self.volume.try_exists()
    }
}

/// Withdraws the permission to delete a volume that a pod is about to use.
pub(super) fn unseal(volume: &Path) -> io::Result<()> {
    if read_note(&record_path(volume))?.is_some_and(|record| record.starts_with(SEALED)) {
        remove_record(volume)?;
    }
    Ok(())
}

pub(crate) fn remove_record(volume: &Path) -> io::Result<()> {
    remove_note(&record_path(volume))
}

fn record_path(volume: &Path) -> PathBuf {
    hidden_sibling(volume, "moved")
}

/// A note is the target of a symlink, which is created atomically and needs no free block.
fn write_note(path: &Path, text: &str) -> io::Result<()> {
    walk::remove(path)?;
    symlink(text, path)?;
    sync_parent(path)
}

fn read_note(path: &Path) -> io::Result<Option<String>> {
    match fs::read_link(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        text => Ok(Some(text?.display().to_string())),
    }
}

fn remove_note(path: &Path) -> io::Result<()> {
    if read_note(path)?.is_none() {
        return Ok(());
    }
    fs::remove_file(path)?;
    sync_parent(path)
}

fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(path.parent().unwrap_or(path))?.sync_all()
}
