//! Clones and snapshots of the built-in provisioner's volumes. Both are PersistentVolumes that begin as a copy of
//! another one on this node. They are therefore one operation here, and nodes need no access to the snapshot API.
//!
//! A copy is built in a staging directory and renamed when it is durable, so a volume that exists is complete.

pub(super) mod file;
pub(super) mod file_index;
mod freezer;
pub mod jobs;
pub(super) mod mirror;
pub mod reserve;
#[cfg(test)]
pub(super) mod tests;

use super::provisioned::ProvisionedVolume;
use super::quota;
use file_index::FileIndex;
use kubelet_base::dir_usage::{self, DiskUsage};
use kubelet_base::walk;
use mirror::Mirror;
use reserve::{DiskReserve, DiskThresholds};
use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use tokio_util::sync::CancellationToken;

const PASSES_BEFORE_PAUSE: usize = 3;
const PASSES_DURING_PAUSE: usize = 10;

/// Creates `target` with the data that `source` had at one instant. If the data keeps changing, calls `pause` and holds
/// its result while it finishes. Returns the index of the copy, or `None` if `target` already existed.
///
/// # Errors
///
/// On I/O errors, if cancelled, or if the data changes even then. No partial copy is left.
pub(crate) fn create<P>(
    source: &Path,
    target: &ProvisionedVolume,
    eviction: &DiskThresholds,
    cancel: &CancellationToken,
    pause: impl FnOnce() -> P,
) -> io::Result<Option<FileIndex>> {
    let clean_up = || remove_staging(&target.path).map_err(cannot("remove", &staging_path(&target.path)));
    clean_up()?;
    let mut index = None;
    if !target.path.try_exists().map_err(cannot("read", &target.path))? {
        let built = build(source, target, eviction, cancel, pause).map_err(cannot("create", &target.path));
        let cleaned = clean_up();
        index = Some(built?);
        cleaned?;
    }
    // The volume exists, so this sets its size as for a provisioned one.
    target.create().map_err(cannot("set the size of", &target.path))?;
    target.sync_parent().map_err(cannot("sync", &target.path))?;
    Ok(index)
}

/// Adds the operation and its path to a bare system error.
pub(super) fn cannot(operation: &str, path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| {
        if error.raw_os_error().is_none() {
            return error;
        }
        // A tenant chooses the names, and the message goes into an annotation.
        let path: String = path.to_string_lossy().chars().take(256).collect();
        io::Error::new(error.kind(), format!("cannot {operation} {path:?}: {error}"))
    }
}

fn build<P>(
    source: &Path,
    target: &ProvisionedVolume,
    eviction: &DiskThresholds,
    cancel: &CancellationToken,
    pause: impl FnOnce() -> P,
) -> io::Result<FileIndex> {
    if !source.try_exists()? {
        return Err(io::Error::other(
            "the source has no data on this node: no pod has used it yet, or its disk is not mounted",
        ));
    }
    let staging = staging_path(&target.path);
    target.create_parent()?;
    DirBuilder::new().mode(0o700).create(&staging)?;
    // Opened before the writes, so that syncfs reports their errors.
    let file_system = File::open(&staging)?;
    if !target.is_device {
        // The copy inherits the project. Until it is complete, a renamed directory can be in it twice.
        // A volume works without its quota, and the reconciler reports the error.
        let _ = quota::apply(&staging, target.size.saturating_mul(2));
    }
    // Inside a project, the free space is that of its quota.
    let reserve = DiskReserve::new(staging.parent().unwrap_or(&staging), eviction)?;
    let mut needed = dir_usage::measure(&source.canonicalize()?);
    if file::supports_reflinks(&staging)? {
        needed.bytes = 0;
    }
    reserve.check(needed)?;
    let check = || {
        if cancel.is_cancelled() {
            return Err(io::Error::other("the copy was cancelled"));
        }
        reserve.check(DiskUsage::default())
    };
    let mut mirror = Mirror::new(source, &staging, &check)?;
    if !converge(&mut mirror, PASSES_BEFORE_PAUSE)? {
        let _paused = pause();
        if !converge(&mut mirror, PASSES_DURING_PAUSE)? {
            return Err(io::Error::other(format!(
                "the source changes more than can be copied in a pause of {} seconds: stop its pods, or use a file system with reflinks",
                freezer::MAX_PAUSE_SECONDS
            )));
        }
    }
    nix::unistd::syncfs(&file_system)?;
    std::fs::rename(&mirror.target, &target.path)?;
    Ok(mirror.index)
}

fn converge(mirror: &mut Mirror<'_>, passes: usize) -> io::Result<bool> {
    for _ in 0..passes {
        std::thread::sleep(mirror::SETTLE_TIME);
        if mirror.pass()? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn staging_path(volume: &Path) -> PathBuf {
    volume.with_file_name(format!(".{}.partial", volume.file_name().unwrap_or_default().display()))
}

pub(super) fn remove_staging(volume: &Path) -> io::Result<()> {
    let staging = staging_path(volume);
    // A finished volume has taken over the project.
    if staging.try_exists()? && !volume.try_exists()? {
        quota::release(&staging)?;
    }
    walk::remove(&staging)
}
