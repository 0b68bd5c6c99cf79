//! Clones and snapshots of the built-in provisioner's volumes. Both are PersistentVolumes that begin as a copy of
//! another one on this node. They are therefore one operation here, and nodes need no access to the snapshot API.
//!
//! A copy is built in a staging directory and renamed when it is durable, so a volume that exists is complete.

mod btrfs;
pub(super) mod file;
pub(super) mod file_index;
mod freezer;
mod inotify;
pub mod jobs;
pub(super) mod mirror;
pub mod reserve;
#[cfg(test)]
pub(super) mod tests;
mod tracker;

use super::provisioned::ProvisionedVolume;
use super::{processes, quota};
use btrfs::Subvolume;
use file_index::FileIndex;
use kubelet_base::dir_usage::{self, DiskUsage};
use kubelet_base::walk;
use mirror::Mirror;
use reserve::{DiskReserve, DiskThresholds};
use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;
use tracker::{ChangeTracker, TrackingBudget};

const PASSES_BEFORE_PAUSE: usize = 3;
const PASSES_DURING_PAUSE: usize = 10;
const MAX_PAUSE: Duration = Duration::from_secs(freezer::MAX_PAUSE_SECONDS as u64);

pub(crate) struct CopyRequest {
    pub source: PathBuf,
    pub target: ProvisionedVolume,
    pub cancel: CancellationToken,
}

/// What to do if the data changes too much to be copied at one instant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Consistency {
    Required,
    Preferred,
}

#[derive(Debug)]
pub(crate) struct FinishedCopy {
    pub index: FileIndex,
    /// When the source had this data. For an inconsistent copy it is the end, so that no copy has a later write.
    pub instant: jiff::Timestamp,
    pub is_inconsistent: bool,
}

/// Creates each target with the data that its source had at one instant, which is the same for all. If the data keeps
/// changing, calls `pause` and holds its result while it takes a Btrfs snapshot, or else while it finishes. `writers`
/// lists the processes that can change the data.
///
/// Returns a result for each request, which is `None` if the target already existed. A copy that fails or is cancelled
/// leaves nothing behind, and the others continue.
pub(crate) fn create<P>(
    requests: &[CopyRequest],
    eviction: &DiskThresholds,
    consistency: Consistency,
    writers: &dyn Fn() -> Vec<i32>,
    pause: impl Fn() -> P,
) -> Vec<io::Result<Option<FinishedCopy>>> {
    let mut group = CopyGroup {
        members: requests.iter().map(|request| stage(request, eviction)).collect(),
        writers,
    };
    let instant = group.copy_at_one_instant(pause);
    let is_inconsistent = instant.is_none();
    if is_inconsistent {
        group.all(|mirror| {
            if consistency == Consistency::Required {
                return Err(io::Error::other(format!(
                    "the source changes more than can be copied in a pause of {} seconds: stop its pods, or use a file system with reflinks",
                    freezer::MAX_PAUSE_SECONDS
                )));
            }
            mirror.last_pass()?;
            mirror.audit(jiff::Timestamp::now())
        });
    }
    let instant = instant.unwrap_or_else(jiff::Timestamp::now);
    let members = requests.iter().zip(group.members);
    members
        .map(|(request, staged)| finish(&request.target, staged, instant, is_inconsistent))
        .collect()
}

struct StagedCopy<'a> {
    mirror: Mirror<'a>,
    staging: PathBuf,
    /// Opened before the writes, so that syncfs reports their errors.
    file_system: File,
}

struct CopyGroup<'a> {
    members: Vec<io::Result<Option<StagedCopy<'a>>>>,
    writers: &'a dyn Fn() -> Vec<i32>,
}

impl<'a> CopyGroup<'a> {
    /// Whether `step` returns true for all copies. One for which it fails leaves the group.
    fn all(&mut self, mut step: impl FnMut(&mut Mirror<'a>) -> io::Result<bool>) -> bool {
        let mut holds = true;
        for member in &mut self.members {
            let Ok(Some(staged)) = member else { continue };
            match step(&mut staged.mirror) {
                Ok(result) => holds &= result,
                Err(error) => *member = Err(error),
            }
        }
        holds
    }

    fn staged(&self) -> impl Iterator<Item = &StagedCopy<'a>> {
        self.members.iter().flatten().flatten()
    }

    fn start_tracking(&mut self) {
        let budget = TrackingBudget::new();
        self.all(|mirror| {
            let tracker = ChangeTracker::new(budget.clone());
            let warn =
                |error: &io::Error| tracing::warn!(%error, "cannot use inotify, so a pause must visit every file");
            mirror.tracker = tracker.inspect_err(warn).ok();
            Ok(true)
        });
    }

    /// Returns the instant, or `None` if the data changes too much.
    fn copy_at_one_instant<P>(&mut self, pause: impl Fn() -> P) -> Option<jiff::Timestamp> {
        self.start_tracking();
        // An audit ends the tracking, so the second attempt visits every file.
        for _ in 0..2 {
            let instant = self
                .converge(PASSES_BEFORE_PAUSE, None)
                .or_else(|| self.finish_on_btrfs(&pause))
                .or_else(|| {
                    let _paused = pause();
                    self.converge(PASSES_DURING_PAUSE, Some(Instant::now() + MAX_PAUSE))
                })?;
            if self.all(|mirror| mirror.audit(instant)) {
                return Some(instant);
            }
        }
        None
    }

    /// Returns the instant of the copies, if they are complete.
    fn finish_on_btrfs<P>(&mut self, pause: &impl Fn() -> P) -> Option<jiff::Timestamp> {
        let sources = Vec::from_iter(self.staged().map(|staged| staged.mirror.source));
        let subvolume = Subvolume::containing(&sources)
            .inspect_err(btrfs::log_fallback)
            .ok()??;
        let copied = self.copy_from_snapshot(&subvolume, pause);
        let instant = copied.inspect_err(btrfs::log_fallback).ok().flatten();
        // The changes made during a failed attempt must not lengthen the next pause.
        instant.or_else(|| self.converge(PASSES_BEFORE_PAUSE, None))
    }

    /// `None` if the snapshot lacks some of the data.
    fn copy_from_snapshot<P>(
        &mut self,
        subvolume: &Subvolume,
        pause: &impl Fn() -> P,
    ) -> io::Result<Option<jiff::Timestamp>> {
        let Some(staging) = self.staged().next().map(|staged| staged.staging.clone()) else {
            return Ok(None);
        };
        subvolume.sync()?;
        let started = Instant::now();
        let paused = pause();
        // The system calls in progress end, and any write after the pause gets a new time.
        std::thread::sleep(mirror::SETTLE_TIME);
        let instant = jiff::Timestamp::now();
        let snapshot = subvolume.snapshot(&staging)?;
        let has_thawed = started.elapsed() >= MAX_PAUSE;
        drop(paused);
        if has_thawed {
            return Err(io::Error::other("the snapshot took longer than a pause may last"));
        }
        if self.all(|mirror| mirror.pass_over(&snapshot)) {
            return Ok(Some(instant));
        }
        self.start_tracking();
        Ok(None)
    }

    /// Returns the start of the first pass that finds no change in any volume.
    fn converge(&mut self, passes: usize, deadline: Option<Instant>) -> Option<jiff::Timestamp> {
        for _ in 0..passes {
            std::thread::sleep(mirror::SETTLE_TIME);
            if deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                break;
            }
            let instant = jiff::Timestamp::now();
            let writable = processes::writable_inodes(&(self.writers)()).ok();
            if self.all(|mirror| mirror.pass(writable.as_ref(), deadline)) {
                return Some(instant);
            }
        }
        None
    }
}

fn finish(
    target: &ProvisionedVolume,
    staged: io::Result<Option<StagedCopy<'_>>>,
    instant: jiff::Timestamp,
    is_inconsistent: bool,
) -> io::Result<Option<FinishedCopy>> {
    let install = |staged: StagedCopy<'_>| -> io::Result<FinishedCopy> {
        nix::unistd::syncfs(&staged.file_system)?;
        std::fs::rename(&staged.mirror.target, &target.path)?;
        let index = staged.mirror.index;
        Ok(FinishedCopy {
            index,
            instant,
            is_inconsistent,
        })
    };
    let installed = staged.and_then(|staged| staged.map(install).transpose());
    let cleaned = remove_staging(&target.path).map_err(cannot("remove", &staging_path(&target.path)));
    let copy = installed.map_err(cannot("create", &target.path))?;
    cleaned?;
    // The volume exists, so this sets its size as for a provisioned one.
    target.create().map_err(cannot("set the size of", &target.path))?;
    target.sync_parent().map_err(cannot("sync", &target.path))?;
    Ok(copy)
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

/// `None` if the target exists.
fn stage<'a>(request: &'a CopyRequest, eviction: &DiskThresholds) -> io::Result<Option<StagedCopy<'a>>> {
    let CopyRequest { source, target, cancel } = request;
    remove_staging(&target.path).map_err(cannot("remove", &staging_path(&target.path)))?;
    if target.path.try_exists().map_err(cannot("read", &target.path))? {
        return Ok(None);
    }
    if !source.try_exists()? {
        return Err(io::Error::other(
            "the source has no data on this node: no pod has used it yet, or its disk is not mounted",
        ));
    }
    let staging = staging_path(&target.path);
    target.create_parent()?;
    DirBuilder::new().mode(0o700).create(&staging)?;
    let file_system = File::open(&staging)?;
    if !target.is_device {
        // The copy inherits the project. Until it is complete, a renamed directory can be in it twice.
        // A volume works without its quota, and the reconciler reports the error.
        let _ = quota::apply(&staging, target.size.saturating_mul(2));
    }
    // Inside a project, the free space is that of its quota.
    let reserve = DiskReserve::new(target.path.parent().unwrap_or(&target.path), eviction)?;
    let mut needed = dir_usage::measure(&source.canonicalize()?);
    if file::supports_reflinks(&staging)? {
        needed.bytes = 0;
    }
    reserve.check(needed)?;
    let check = move || {
        if cancel.is_cancelled() {
            return Err(io::Error::other("the copy was cancelled"));
        }
        reserve.check(DiskUsage::default())
    };
    let mirror = Mirror::new(source, &staging, check)?;
    Ok(Some(StagedCopy {
        mirror,
        staging,
        file_system,
    }))
}

fn staging_path(volume: &Path) -> PathBuf {
    volume.with_file_name(format!(".{}.partial", volume.file_name().unwrap_or_default().display()))
}

pub(super) fn remove_staging(volume: &Path) -> io::Result<()> {
    let staging = staging_path(volume);
    btrfs::remove_snapshot(&staging)?;
    // A finished volume has taken over the project.
    if staging.try_exists()? && !volume.try_exists()? {
        quota::release(&staging)?;
    }
    walk::remove(&staging)
}
