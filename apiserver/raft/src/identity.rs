//! The Raft member ID, which is tied to the data directory.
//!
//! Raft is safe only if a member never forgets what it acknowledged and how it voted. An empty directory, whether new
//! or wiped, therefore gets a never-used ID, so that peers cannot mistake the new member for the old one.
//!
//! Directories from earlier versions have no stored ID. They use `--raft-id`, which is recorded at the first start.

use std::path::Path;

use super::disk::Disk;
use super::start_error::{PathContext, StoreStartError};

/// Holds the ID in decimal.
const MEMBER_ID_FILE: &str = "member";
/// Checksummed copy of the ID. Earlier versions know only the first file and may write a different ID to it.
const MEMBER_ID_COPY_FILE: &str = "member.copy";
/// Holds the `--raft-recover` value of the last recovery.
const RECOVERY_MARKER_FILE: &str = "recovered";
/// Lower IDs were assigned with `--raft-id`.
const MIN_GENERATED_ID: u64 = 1 << 32;
/// JSON parsers lose precision above this.
const MAX_GENERATED_ID: u64 = (1 << 53) - 1;

/// Whether the ID came from `--raft-id`. Members of earlier versions do not name the target of a request, which can
/// then only be a member with such an ID.
pub(super) fn is_legacy_id(id: u64) -> bool {
    id < MIN_GENERATED_ID
}

/// The member ID for the log directory `dir`. `configured` is the value of `--raft-id`; `has_state` is whether a snapshot or
/// state exists next to the directory.
pub(super) fn load_or_create_id(
    disk: &dyn Disk,
    dir: &Path,
    configured: u64,
    has_state: bool,
) -> Result<u64, StoreStartError> {
    let path = dir.join(MEMBER_ID_FILE);
    match disk.read(&path) {
        Ok(text) => {
            let copy = read_copy(disk, dir);
            if let Some(id) = copy.filter(|id| differ_in_one_byte(format!("{id}\n").as_bytes(), &text)) {
                tracing::warn!(path = %path.display(), "rewriting corrupt member ID file; check this host's disk");
                return write_id(disk, dir, id);
            }
            let text = String::from_utf8(text).unwrap_or_default();
            let id = text.strip_suffix('\n').and_then(|id| id.parse().ok());
            let id = id.filter(|id| *id > 0);
            let id = id.ok_or_else(|| StoreStartError::corrupt(&path, "no valid member ID"))?;
            if copy != Some(id) {
                // If the disk is full, a later start writes it.
                let _ = write_file(disk, dir, MEMBER_ID_COPY_FILE, &with_checksum(id));
            }
            Ok(id)
        }
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
            match (has_log(disk, dir)?, has_state) {
                (true, _) => write_id(disk, dir, configured),
                (false, false) => write_id(disk, dir, generate_id()),
                // The log is lost and startup will fail. Write nothing until that is fixed.
                (false, true) => Ok(configured),
            }
        }
        Err(e) => Err(e).with_path("read", &path),
    }
}

fn with_checksum(id: u64) -> String {
    format!("{id} {:08x}\n", crc32c::crc32c(&id.to_le_bytes()))
}

fn read_copy(disk: &dyn Disk, dir: &Path) -> Option<u64> {
    let text = String::from_utf8(disk.read(&dir.join(MEMBER_ID_COPY_FILE)).ok()?).ok()?;
    let id = text.split_once(' ')?.0.parse().ok()?;
    (text == with_checksum(id)).then_some(id)
}

/// IDs are random, so two that differ in a single byte indicate corruption.
fn differ_in_one_byte(one: &[u8], other: &[u8]) -> bool {
    one.len() == other.len() && one.iter().zip(other).filter(|(a, b)| a != b).count() == 1
}

fn has_log(disk: &dyn Disk, dir: &Path) -> Result<bool, StoreStartError> {
    let files = disk.list(dir).with_path("list", dir)?;
    // Ignore the vote file: a start that failed because of a missing log leaves one behind.
    Ok(files.iter().any(|path| path.extension().is_some_and(|e| e == "log")))
}

/// Durably stores a new member ID.
pub(super) fn write_id(disk: &dyn Disk, dir: &Path, id: u64) -> Result<u64, StoreStartError> {
    write_file(disk, dir, MEMBER_ID_COPY_FILE, &with_checksum(id))?;
    write_file(disk, dir, MEMBER_ID_FILE, &format!("{id}\n"))?;
    Ok(id)
}

pub(super) fn generate_id() -> u64 {
    rand::random_range(MIN_GENERATED_ID..=MAX_GENERATED_ID)
}

/// Whether a recovery with this `--raft-recover` value has already run here.
pub(super) fn has_recovered(disk: &dyn Disk, dir: &Path, text: &str) -> bool {
    disk.read(&dir.join(RECOVERY_MARKER_FILE))
        .is_ok_and(|recorded| recorded == text.as_bytes())
}

pub(super) fn was_recovered(disk: &dyn Disk, dir: &Path) -> bool {
    disk.exists(&dir.join(RECOVERY_MARKER_FILE))
}

pub(super) fn record_recovery(disk: &dyn Disk, dir: &Path, text: &str) -> Result<(), StoreStartError> {
    write_file(disk, dir, RECOVERY_MARKER_FILE, text)
}

fn write_file(disk: &dyn Disk, dir: &Path, name: &str, text: &str) -> Result<(), StoreStartError> {
    let path = dir.join(name);
    disk.write_atomic(&path, text.as_bytes()).with_path("write", &path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::LocalDisk;

    #[test]
    fn id_persists_and_empty_directory_gets_new_id() {
        let dir = tempfile::tempdir().unwrap();
        let id = load_or_create_id(&LocalDisk, dir.path(), 2, false).unwrap();
        assert!(!is_legacy_id(id));
        assert_eq!(load_or_create_id(&LocalDisk, dir.path(), 3, false).unwrap(), id);
        std::fs::remove_file(dir.path().join(MEMBER_ID_FILE)).unwrap();
        assert_ne!(load_or_create_id(&LocalDisk, dir.path(), 2, false).unwrap(), id);
    }

    #[test]
    fn legacy_directory_keeps_id_from_flag() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("0.log"), "").unwrap();
        assert_eq!(load_or_create_id(&LocalDisk, dir.path(), 2, true).unwrap(), 2);
        assert_eq!(load_or_create_id(&LocalDisk, dir.path(), 1, true).unwrap(), 2);
        assert!(is_legacy_id(2));
    }

    #[test]
    fn directory_with_state_but_no_log_is_not_modified() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(load_or_create_id(&LocalDisk, dir.path(), 2, true).unwrap(), 2);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn corrupt_id_error_names_the_file() {
        let dir = tempfile::tempdir().unwrap();
        for text in ["", "0\n", "x\n", "12", "-1\n", "\n"] {
            std::fs::write(dir.path().join(MEMBER_ID_FILE), text).unwrap();
            let refusal = load_or_create_id(&LocalDisk, dir.path(), 1, false)
                .unwrap_err()
                .to_string();
            assert!(refusal.contains("/member is corrupt"), "{text:?}: {refusal}");
        }
    }

    #[test]
    fn bit_flip_is_repaired_but_id_from_older_version_is_accepted() {
        let dir = tempfile::tempdir().unwrap();
        let number = || load_or_create_id(&LocalDisk, dir.path(), 1, true).unwrap();
        std::fs::write(dir.path().join(MEMBER_ID_FILE), "2\n").unwrap();
        assert_eq!(number(), 2);
        for file in [MEMBER_ID_FILE, MEMBER_ID_COPY_FILE, MEMBER_ID_FILE] {
            let mut text = std::fs::read(dir.path().join(file)).unwrap();
            text[0] ^= 1;
            std::fs::write(dir.path().join(file), text).unwrap();
            assert_eq!(number(), 2, "{file}");
        }
        std::fs::write(dir.path().join(MEMBER_ID_FILE), "4711081547110815\n").unwrap();
        assert_eq!(number(), 4_711_081_547_110_815);
    }
}
