//! The files that backups and restores keep next to a volume, on its file system. No pod can reach them.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use crate::volumes::provisioned::{ProvisionedVolume, hidden_sibling};
use crate::volumes::quota;
use crate::{state_file, walk};

/// How many restores are remembered.
const MAX_RESTORE_IDS: usize = 100;

#[derive(Clone)]
pub(super) struct WorkFiles {
    volume: PathBuf,
}

impl WorkFiles {
    pub(super) fn of(volume: &Path) -> Self {
        Self {
            volume: volume.to_owned(),
        }
    }

    /// Exists while a job runs. Its path is the same for every backup, because restic finds the previous one by it.
    pub(super) fn directory(&self) -> PathBuf {
        hidden_sibling(&self.volume, "backup")
    }

    /// The copy that is backed up, or the data that is being restored.
    pub(super) fn data(&self) -> PathBuf {
        self.directory().join(volume_backup::DATA_NAME)
    }

    /// restic's cache and temporary files.
    pub(super) fn scratch(&self) -> PathBuf {
        self.directory().join("restic")
    }

    /// Exists from before the first hook of a backup until after the last.
    pub(super) fn hook_marker(&self) -> PathBuf {
        hidden_sibling(&self.volume, "hooks")
    }

    pub(super) fn create_directory(&self, volume: &ProvisionedVolume) -> io::Result<()> {
        self.remove_directory()?;
        volume.create_parent()?;
        for directory in [self.directory(), self.scratch()] {
            DirBuilder::new().mode(0o700).create(directory)?;
        }
        Ok(())
    }

    pub(super) fn remove_directory(&self) -> io::Result<()> {
        let data = self.data();
        if !self.directory().try_exists()? {
            return Ok(());
        }
        crate::volumes::copy::remove_staging(&data)?;
        // A damaged backup may have put a symbolic link there.
        if data.symlink_metadata().is_ok_and(|metadata| metadata.is_dir()) {
            quota::release(&data)?;
        }
        walk::remove(&self.directory())
    }

    /// Whether the request was carried out, or replaced by a later one. A cluster that is restored from its own backup
    /// can repeat it.
    pub(super) fn has_handled(&self, request_id: &str) -> bool {
        let records: Vec<RestoreRecord> = state_file::read(&hidden_sibling(&self.volume, "restores"));
        let Ok(volume) = self.volume.symlink_metadata() else {
            return false;
        };
        match records.iter().position(|record| record.request_id == request_id) {
            Some(0) => records[0].inode == volume.ino(),
            position => position.is_some(),
        }
    }

    /// Called before the data takes the volume's place, so that nothing can fail after that.
    pub(super) fn record_restore(&self, request_id: &str) -> io::Result<()> {
        let path = hidden_sibling(&self.volume, "restores");
        let mut records: Vec<RestoreRecord> = state_file::read(&path);
        records.retain(|record| record.request_id != request_id);
        let record = RestoreRecord {
            request_id: request_id.to_owned(),
            inode: self.data().symlink_metadata()?.ino(),
        };
        records.insert(0, record);
        records.truncate(MAX_RESTORE_IDS);
        state_file::write_synced(&path, &records)
    }
}

#[derive(serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
struct RestoreRecord {
    request_id: String,
    /// Of the restored directory or file. It tells whether the exchange has happened.
    inode: u64,
}

/// Called when the volume itself is removed.
pub(in crate::volumes) fn remove_all(volume: &Path) -> io::Result<()> {
    let files = WorkFiles::of(volume);
    files.remove_directory()?;
    for path in [files.hook_marker(), hidden_sibling(&files.volume, "restores")] {
        match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => (),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_is_handled_from_the_exchange_on() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let volume = directory.path().join("pvc-1");
        let files = WorkFiles::of(&volume);
        fs::create_dir(&volume)?;
        fs::create_dir_all(files.data())?;
        files.record_restore("first")?;
        assert!(!files.has_handled("first"));
        fs::rename(files.data(), &volume)?;
        assert!(files.has_handled("first"));

        fs::create_dir(files.data())?;
        files.record_restore("second")?;
        assert!(files.has_handled("first") && !files.has_handled("second"));
        fs::remove_dir(&volume)?;
        assert!(!files.has_handled("first"));
        Ok(())
    }
}
