//! The number that a member has in Raft, which belongs to its data folder.
//!
//! Raft is safe only while a member never forgets what it has acknowledged and whom it voted for. So a folder that is empty, be it new or be its
//! content lost, gets a number that nobody has had: whoever knew the old member does not take the new one for it.
//!
//! Folders of earlier versions have no number of their own: theirs is the one of `--raft-id`, and is noted at the first start.

use std::path::Path;

use super::disk::Disk;
use super::files::{At, StartError};

/// The file that holds the number, in decimal.
const FILE: &str = "member";
/// The same once more, with a checksum. Earlier versions know only the first file, and may write another number there.
const COPY: &str = "member.copy";
/// The file that holds the text of the last recovery.
const RECOVERED: &str = "recovered";
/// Numbers below were given by `--raft-id`.
const FIRST_OWN: u64 = 1 << 32;
/// Above, JSON readers lose digits.
const LAST_OWN: u64 = (1 << 53) - 1;

/// Whether the number was given with a flag. Members of earlier versions do not say whom they write to; that can only be such a member.
pub(super) fn is_given(id: u64) -> bool {
    id < FIRST_OWN
}

/// The number of the log's folder `dir`. `given` is the one of `--raft-id`, `has_state` whether a snapshot or a state lies beside the folder.
pub(super) fn of_folder(disk: &dyn Disk, dir: &Path, given: u64, has_state: bool) -> Result<u64, StartError> {
    let path = dir.join(FILE);
    match disk.read(&path) {
        Ok(text) => {
            let copy = read_copy(disk, dir);
            if let Some(id) = copy.filter(|id| differ_in_one_byte(format!("{id}\n").as_bytes(), &text)) {
                tracing::warn!(path = %path.display(), "the file was damaged and is written anew; check this machine's disk");
                return renew(disk, dir, id);
            }
            let text = String::from_utf8(text).unwrap_or_default();
            let id = text.strip_suffix('\n').and_then(|id| id.parse().ok());
            let id = id.filter(|id| *id > 0);
            let id = id.ok_or_else(|| StartError::damaged(&path, "it holds no member's number"))?;
            if copy != Some(id) {
                // On a full disk a later start writes it.
                let _ = replace(disk, dir, COPY, &with_checksum(id));
            }
            Ok(id)
        }
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
            match (has_log(disk, dir)?, has_state) {
                (true, _) => renew(disk, dir, given),
                (false, false) => renew(disk, dir, new()),
                // The log is lost and will be missed: nothing is written before that is mended.
                (false, true) => Ok(given),
            }
        }
        Err(e) => Err(e).at("read", &path),
    }
}

fn with_checksum(id: u64) -> String {
    format!("{id} {:08x}\n", crc32c::crc32c(&id.to_le_bytes()))
}

fn read_copy(disk: &dyn Disk, dir: &Path) -> Option<u64> {
    let text = String::from_utf8(disk.read(&dir.join(COPY)).ok()?).ok()?;
    let id = text.split_once(' ')?.0.parse().ok()?;
    (text == with_checksum(id)).then_some(id)
}

/// Numbers are drawn by chance: two that are so alike are one.
fn differ_in_one_byte(one: &[u8], other: &[u8]) -> bool {
    one.len() == other.len() && one.iter().zip(other).filter(|(a, b)| a != b).count() == 1
}

fn has_log(disk: &dyn Disk, dir: &Path) -> Result<bool, StartError> {
    let files = disk.list(dir).at("list", dir)?;
    // Not the vote: a start that failed for want of the log leaves one.
    Ok(files.iter().any(|path| path.extension().is_some_and(|e| e == "log")))
}

/// Gives the folder another number, durably.
pub(super) fn renew(disk: &dyn Disk, dir: &Path, id: u64) -> Result<u64, StartError> {
    replace(disk, dir, COPY, &with_checksum(id))?;
    replace(disk, dir, FILE, &format!("{id}\n"))?;
    Ok(id)
}

/// A number that nobody has had.
pub(super) fn new() -> u64 {
    rand::random_range(FIRST_OWN..=LAST_OWN)
}

/// Whether the cluster was recovered here for the same `--raft-recover` already.
pub(super) fn has_recovered(disk: &dyn Disk, dir: &Path, text: &str) -> bool {
    disk.read(&dir.join(RECOVERED))
        .is_ok_and(|noted| noted == text.as_bytes())
}

/// Whether the cluster was ever recovered here.
pub(super) fn was_recovered(disk: &dyn Disk, dir: &Path) -> bool {
    disk.has(&dir.join(RECOVERED))
}

/// Notes that the cluster was recovered here.
pub(super) fn note_recovery(disk: &dyn Disk, dir: &Path, text: &str) -> Result<(), StartError> {
    replace(disk, dir, RECOVERED, text)
}

fn replace(disk: &dyn Disk, dir: &Path, name: &str, text: &str) -> Result<(), StartError> {
    let path = dir.join(name);
    disk.replace(&path, text.as_bytes()).at("write", &path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::LocalDisk;

    #[test]
    fn a_folder_keeps_its_number_and_an_empty_one_gets_a_new_one() {
        let dir = tempfile::tempdir().unwrap();
        let id = of_folder(&LocalDisk, dir.path(), 2, false).unwrap();
        assert!(!is_given(id));
        assert_eq!(of_folder(&LocalDisk, dir.path(), 3, false).unwrap(), id);
        std::fs::remove_file(dir.path().join(FILE)).unwrap();
        assert_ne!(of_folder(&LocalDisk, dir.path(), 2, false).unwrap(), id);
    }

    #[test]
    fn a_folder_of_an_earlier_version_keeps_the_number_of_the_flag() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("0.log"), "").unwrap();
        assert_eq!(of_folder(&LocalDisk, dir.path(), 2, true).unwrap(), 2);
        assert_eq!(of_folder(&LocalDisk, dir.path(), 1, true).unwrap(), 2);
        assert!(is_given(2));
    }

    #[test]
    fn a_folder_that_lost_its_log_beside_a_state_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(of_folder(&LocalDisk, dir.path(), 2, true).unwrap(), 2);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_damaged_number_is_refused_by_name() {
        let dir = tempfile::tempdir().unwrap();
        for text in ["", "0\n", "x\n", "12", "-1\n", "\n"] {
            std::fs::write(dir.path().join(FILE), text).unwrap();
            let refusal = of_folder(&LocalDisk, dir.path(), 1, false).unwrap_err().to_string();
            assert!(refusal.contains("/member is damaged"), "{text:?}: {refusal}");
        }
    }

    #[test]
    fn a_flipped_bit_makes_no_other_member_but_an_earlier_version_may() {
        let dir = tempfile::tempdir().unwrap();
        let number = || of_folder(&LocalDisk, dir.path(), 1, true).unwrap();
        std::fs::write(dir.path().join(FILE), "2\n").unwrap();
        assert_eq!(number(), 2);
        for file in [FILE, COPY, FILE] {
            let mut text = std::fs::read(dir.path().join(file)).unwrap();
            text[0] ^= 1;
            std::fs::write(dir.path().join(file), text).unwrap();
            assert_eq!(number(), 2, "{file}");
        }
        std::fs::write(dir.path().join(FILE), "4711081547110815\n").unwrap();
        assert_eq!(number(), 4_711_081_547_110_815);
    }
}
