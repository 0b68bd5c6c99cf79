//! Finds and reads the manifest files.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

const MAX_FILE_BYTES: u64 = 32 << 20;

/// The manifests below `directory`, sorted. Fails rather than return a part, because the rest would be pruned.
pub(super) fn list(directory: &Path) -> Result<Vec<PathBuf>> {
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
        } else if ["yaml", "yml", "json"].iter().any(|known| extension == *known) || path.is_dir() {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}

pub(super) fn read(path: &Path) -> Result<Vec<u8>> {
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

/// Whether the closest directory that is left of a removed file's path is empty, as a mount point is without its mount.
pub(super) fn left_empty_directory(file: &Path) -> bool {
    let closest = file.ancestors().find_map(|directory| fs::read_dir(directory).ok());
    closest.is_some_and(|mut entries| entries.next().is_none())
}

/// Changes whenever a manifest is added, changed or removed.
pub(super) fn fingerprint(directory: &Path) -> impl PartialEq + use<> {
    let stamp = |path: PathBuf| {
        let metadata = fs::metadata(&path).ok();
        (
            path,
            metadata.map(|file| (file.ino(), file.len(), file.ctime(), file.ctime_nsec())),
        )
    };
    list(directory)
        .ok()
        .map(|files| Vec::from_iter(files.into_iter().map(stamp)))
}
