//! JSON state files that survive kubelet restarts and are replaced atomically.

use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io::Write as _;
use std::path::Path;

/// Returns the default if the file is missing or invalid.
pub fn read<T: Default + DeserializeOwned>(path: &Path) -> T {
    let text = std::fs::read(path).unwrap_or_default();
    serde_json::from_slice(&text).unwrap_or_default()
}

/// Replaces the file atomically.
///
/// # Errors
///
/// If the directory cannot be written.
pub fn write<T: Serialize>(path: &Path, value: &T) -> std::io::Result<()> {
    let new = path.with_extension("new");
    std::fs::write(&new, serde_json::to_vec(value)?)?;
    std::fs::rename(&new, path)
}

/// Like [`write`], but syncs the data first, to survive a power loss.
///
/// # Errors
///
/// If the directory cannot be written.
pub fn write_synced<T: Serialize>(path: &Path, value: &T) -> std::io::Result<()> {
    let new = path.with_extension("new");
    let mut file = std::fs::File::create(&new)?;
    file.write_all(&serde_json::to_vec(value)?)?;
    file.sync_all()?;
    std::fs::rename(&new, path)
}
