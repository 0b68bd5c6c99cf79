//! The files that backups and restores keep next to a volume, on its file system. No pod can reach them.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use crate::copy::file_index::FileIndex;
use crate::provisioned::{ProvisionedVolume, hidden_sibling};
use crate::{quota, set_aside};
use kubelet_base::{state_file, walk};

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

    fn index_path(&self) -> PathBuf {
        hidden_sibling(&self.volume, "index")
    }

    /// Removes the saved index, and returns it if it is that of `snapshot`. An upload that is interrupted may still
    /// leave a snapshot, which restic then compares with, so no index may outlast the start of one.
    pub(super) fn take_index(&self, snapshot: Option<&str>) -> io::Result<Option<FileIndex>> {
        let saved = fs::read(self.index_path()).unwrap_or_default();
        walk::remove(&self.index_path())?;
        let entries = snapshot.and_then(|id| saved.strip_prefix(format!("{id}\n").as_bytes()));
        Ok(entries.map(FileIndex::from_bytes))
    }

    /// The file appears complete or not at all, because a missing entry would hide a change.
    pub(super) fn save_index(&self, snapshot: &str, index: &FileIndex) -> io::Result<()> {
        let partial = self.directory().join("index");
        let mut file = File::create(&partial)?;
        writeln!(file, "{snapshot}")?;
        file.write_all(index.as_bytes())?;
        file.sync_all()?;
        fs::rename(partial, self.index_path())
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
        // The data that a restore has replaced may still be in the directory.
        set_aside::finish_exchange(&self.volume)?;
        let data = self.data();
        if !self.directory().try_exists()? {
            return Ok(());
        }
        crate::copy::remove_staging(&data)?;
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
    pub(super) fn record_restore(&self, request_id: &str, data: &Path) -> io::Result<()> {
        let path = hidden_sibling(&self.volume, "restores");
        let mut records: Vec<RestoreRecord> = state_file::read(&path);
        records.retain(|record| record.request_id != request_id);
        let record = RestoreRecord {
            request_id: request_id.to_owned(),
            inode: data.symlink_metadata()?.ino(),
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
pub(crate) fn remove_all(volume: &Path) -> io::Result<()> {
    let files = WorkFiles::of(volume);
    files.remove_directory()?;
    for path in [
        files.hook_marker(),
        files.index_path(),
        hidden_sibling(&files.volume, "restores"),
    ] {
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
        files.record_restore("first", &files.data())?;
        assert!(!files.has_handled("first"));
        fs::rename(files.data(), &volume)?;
        assert!(files.has_handled("first"));

        fs::create_dir(files.data())?;
        files.record_restore("second", &files.data())?;
        assert!(files.has_handled("first") && !files.has_handled("second"));
        fs::remove_dir(&volume)?;
        assert!(!files.has_handled("first"));
        Ok(())
    }

    #[test]
    fn index_is_used_once_and_only_for_its_snapshot() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let files = WorkFiles::of(&directory.path().join("pvc-1"));
        fs::create_dir(files.directory())?;
        let index = FileIndex::from_bytes(&[7; 32]);
        for (snapshot, expected) in [(Some("aa"), Some(index.as_bytes())), (Some("a"), None), (None, None)] {
            files.save_index("aa", &index)?;
            assert_eq!(files.take_index(snapshot)?.as_ref().map(FileIndex::as_bytes), expected);
            assert!(files.take_index(Some("aa"))?.is_none());
        }
        files.save_index("aa", &index)?;
        remove_all(&files.volume)?;
        assert_eq!(fs::read_dir(&directory)?.count(), 0);
        Ok(())
    }
}
