//! Finds and reads the manifest files.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

/// For the key `manifests`, of which the datastore keeps up to eleven compressed versions.
pub(crate) const MAX_TOTAL_BYTES: usize = 16 << 20;
const MAX_FILE_BYTES: u64 = 32 << 20;

/// The manifests below `directory`, sorted. Fails rather than return a part, because the rest would be pruned.
pub fn list(directory: &Path) -> Result<Vec<PathBuf>> {
    let describe = || format!("cannot read {}", directory.display());
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).with_context(describe)? {
        let entry = entry.with_context(describe)?;
        let (path, kind) = (entry.path(), entry.file_type().with_context(describe)?);
        let extension = path.extension().unwrap_or_default().to_ascii_lowercase();
        if entry.file_name().as_encoded_bytes().starts_with(b".") {
            continue;
        }
        if kind.is_dir() {
            files.extend(list(&path)?);
        // A link to a directory is listed so that it gets reported.
        } else if ["yaml", "yml", "json"].iter().any(|accepted| extension == *accepted) || path.is_dir() {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}

pub fn read(path: &Path) -> Result<Vec<u8>> {
    let metadata = fs::metadata(path)?;
    ensure!(
        metadata.is_file(),
        "not a regular file; links to directories are not followed"
    );
    ensure!(
        metadata.len() <= MAX_FILE_BYTES,
        "larger than {} MiB",
        MAX_FILE_BYTES >> 20
    );
    Ok(fs::read(path)?)
}

/// Whether a user other than root can change the file, and so act as the cluster's administrator.
pub fn is_writable_by_others(path: &Path) -> bool {
    // Whoever can replace a link chooses its target.
    let link_directory = path.parent().unwrap_or(path);
    [path, link_directory].into_iter().any(|path| {
        let resolved = path.canonicalize().unwrap_or_default();
        let metadata = resolved.ancestors().filter_map(|path| fs::metadata(path).ok());
        let mut entries = Vec::from_iter(metadata.map(|entry| (entry.uid(), entry.gid(), entry.mode())));
        entries.reverse();
        others_can_write(&entries)
    })
}

/// Takes the owner, group and mode of each part of a path, from the root down.
fn others_can_write(path: &[(u32, u32, u32)]) -> bool {
    const STICKY: u32 = 0o1000;
    for (index, &(owner, group, mode)) in path.iter().enumerate() {
        let group_rights = if group == 0 { 0 } else { mode >> 3 };
        let rights = (mode | group_rights) & 0o7;
        let protects_entries = mode & STICKY != 0 && index + 1 < path.len();
        if owner != 0 || (rights & 0o2 != 0 && !protects_entries) {
            return true;
        }
        if rights & 0o1 == 0 {
            return false;
        }
    }
    false
}

/// The text of each manifest by its path below `directory`.
pub(crate) fn read_all(directory: &Path) -> Result<BTreeMap<String, String>> {
    let mut texts = BTreeMap::new();
    let mut total = 0;
    for path in list(directory)? {
        let text = read(&path).and_then(|content| Ok(config_files::text::decode(&content)?.replace("\r\n", "\n")));
        let text = text.with_context(|| format!("cannot read {}", path.display()))?;
        total += text.len();
        ensure!(
            total <= MAX_TOTAL_BYTES,
            "the files exceed {} MiB",
            MAX_TOTAL_BYTES >> 20
        );
        texts.insert(path.strip_prefix(directory)?.display().to_string(), text);
    }
    ensure!(
        !texts.is_empty(),
        "{} has no .yaml, .yml or .json file; to remove all add-ons, delete this key",
        directory.display()
    );
    Ok(texts)
}

/// Whether the closest directory that is left of a removed file's path is empty, as a mount point is without its mount.
pub fn left_empty_directory(file: &Path) -> bool {
    let closest = file.ancestors().find_map(|directory| fs::read_dir(directory).ok());
    closest.is_some_and(|mut entries| entries.next().is_none())
}

/// Each file's stamp and path, or `None` if the folder cannot be read.
pub type Fingerprint = Option<Vec<(FileStamp, PathBuf)>>;

/// Changes whenever a manifest is added, changed or removed.
pub fn fingerprint(directory: &Path) -> Fingerprint {
    list(directory)
        .ok()
        .map(|files| Vec::from_iter(files.into_iter().map(|path| (stamp(&path), path))))
}

/// A file's inode, size and change time, or `None` if it is missing.
pub type FileStamp = Option<(u64, u64, i64, i64)>;

pub fn stamp(path: &Path) -> FileStamp {
    let file = fs::metadata(path).ok()?;
    Some((file.ino(), file.len(), file.ctime(), file.ctime_nsec()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_is_exposed_only_if_another_user_can_reach_and_write_it() {
        let open = (0, 0, 0o755);
        let private = (0, 0, 0o700);
        let file = (0, 0, 0o644);
        for (path, expected) in [
            ([open, open, file], false),
            ([open, open, (0, 0, 0o664)], false),
            ([open, open, (0, 50, 0o664)], true),
            ([open, open, (0, 0, 0o666)], true),
            ([open, open, (1000, 0, 0o600)], true),
            ([open, (1000, 0, 0o700), file], true),
            ([open, (0, 0, 0o777), file], true),
            ([open, (0, 0, 0o1777), file], false),
            ([open, private, (1000, 0, 0o666)], false),
            ([private, open, (1000, 0, 0o666)], false),
        ] {
            assert_eq!(others_can_write(&path), expected, "{path:?}");
        }
    }
}
