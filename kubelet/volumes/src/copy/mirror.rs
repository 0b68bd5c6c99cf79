//! Copies a file or a directory tree that containers can modify concurrently.
//!
//! Each pass copies what changed since the previous one. If a pass finds no change, every file was unchanged from its
//! copy until after the pass began, so the copy is the tree's state at that instant.
//!
//! A write changes a file's times when it starts, and a direct one can end long after the file was read. So the last
//! pass also compares the contents of files that were read soon after a change. It then has every write that ended
//! before it began.
//!
//! After the first pass, a [`ChangeTracker`] selects what to visit. Without one, every pass visits everything.
//!
//! A Btrfs snapshot of the source does not change, so one pass over it completes the copy.
//!
//! The source is reached only through descriptors, so that a symlink is never followed and a FIFO or device never opened.

use super::btrfs::{self, Snapshot};
use super::file_index::FileIndex;
use super::tracker::{ChangeTracker, Selection};
use super::{cannot, file};
use kubelet_base::walk;
use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, open, openat2, readlinkat};
use nix::sys::stat::{Mode, SFlag, mknod};
use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// File times come from a clock that ticks at least every 10 ms. A file that changed more recently than this can change
/// again without getting a new time.
pub(crate) const SETTLE_TIME: Duration = Duration::from_millis(25);
/// How long a write is assumed to take at most: twice the time after which the kernel gives up on a disk request.
pub(crate) const MAX_WRITE_TIME: Duration = Duration::from_secs(60);
/// These bound the descriptors and the memory that a tenant's volume can take.
pub(crate) const MAX_DEPTH: usize = 256;
pub(crate) const MAX_FILES: usize = 3_000_000;
pub(crate) const PATH_FLAGS: OFlag = OFlag::O_PATH.union(OFlag::O_CLOEXEC);

/// Differs after any change to a file's contents or metadata.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileVersion {
    device: u64,
    pub(super) inode: u64,
    size: u64,
    pub(super) changed: (i64, i64),
}

impl FileVersion {
    /// `None` if the file has not settled.
    pub(crate) fn of(metadata: &Metadata) -> Option<Self> {
        // Some file systems store whole seconds.
        let margin = SETTLE_TIME + Duration::from_secs((metadata.ctime_nsec() == 0).into());
        (!changed_within(metadata, margin)).then(|| Self::on_device(metadata.dev(), metadata))
    }

    fn on_device(device: u64, metadata: &Metadata) -> Self {
        Self {
            device,
            inode: metadata.ino(),
            size: metadata.size(),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
        }
    }
}

fn change_time(metadata: &Metadata) -> i128 {
    i128::from(metadata.ctime()) * 1_000_000_000 + i128::from(metadata.ctime_nsec())
}

pub(crate) fn changed_within(metadata: &Metadata, period: Duration) -> bool {
    jiff::Timestamp::now().as_nanosecond().abs_diff(change_time(metadata)) < period.as_nanos()
}

struct SnapshotPass {
    original_device: u64,
    has_nested_subvolume: bool,
}

pub(super) struct Mirror<'a> {
    pub source: &'a Path,
    pub target: PathBuf,
    /// Filled by [`Self::audit`].
    pub index: FileIndex,
    pub tracker: Option<ChangeTracker>,
    /// Has the copy of each file with hard links, named after the original's inode.
    links: PathBuf,
    /// By the inode of the copy.
    copied: HashMap<u64, Option<FileVersion>>,
    /// The inodes of the copies whose original may have had a write in flight when it was last read.
    unconfirmed: HashSet<u64>,
    /// The path in the volume that is being copied, for errors.
    position: PathBuf,
    changes: usize,
    /// When the pass gives up.
    deadline: Option<Instant>,
    /// No pass follows, so files are copied even while they change.
    is_last_pass: bool,
    /// Set while a pass reads a snapshot.
    snapshot_pass: Option<SnapshotPass>,
    /// The last pass has read a snapshot.
    is_from_snapshot: bool,
    /// Aborts the copy by failing.
    check: Box<dyn Fn() -> io::Result<()> + 'a>,
}

impl<'a> Mirror<'a> {
    /// `staging` is an empty directory that only root can enter.
    pub(super) fn new(source: &'a Path, staging: &Path, check: impl Fn() -> io::Result<()> + 'a) -> io::Result<Self> {
        let links = staging.join("links");
        fs::create_dir(&links)?;
        Ok(Self {
            source,
            target: staging.join("data"),
            index: FileIndex::default(),
            tracker: None,
            links,
            copied: HashMap::new(),
            unconfirmed: HashSet::new(),
            position: "/".into(),
            changes: 0,
            deadline: None,
            is_last_pass: false,
            snapshot_pass: None,
            is_from_snapshot: false,
            check: Box::new(check),
        })
    }

    /// Returns whether the copy was already up to date. `writable` has the inodes that can change without an event, if
    /// they are known. After a pass that reaches its deadline, only [`Self::last_pass`] can complete the copy.
    pub(super) fn pass(&mut self, writable: Option<&HashSet<u64>>, deadline: Option<Instant>) -> io::Result<bool> {
        self.changes = 0;
        self.position = "/".into();
        self.deadline = deadline;
        self.is_from_snapshot = false;
        let tracker = self.tracker.as_mut();
        let selection = tracker
            .zip(writable)
            .and_then(|(tracker, writable)| tracker.select(writable));
        match self.update(&self.open_source()?, &self.target.clone(), 0, selection.as_ref()) {
            Ok(()) => Ok(self.changes == 0),
            Err(error) if error.kind() == io::ErrorKind::TimedOut && self.is_late() => Ok(false),
            Err(error) => Err(cannot("copy", &self.position)(error)),
        }
    }

    /// Brings the copy to the state of a snapshot, and ends the tracking. Returns false if the snapshot lacks some of the
    /// volume. Other passes can then continue.
    pub(super) fn pass_over(&mut self, snapshot: &Snapshot<'_>) -> io::Result<bool> {
        self.tracker = None;
        let Ok(source) = snapshot.open(self.source).inspect_err(btrfs::log_fallback) else {
            return Ok(false);
        };
        self.position = "/".into();
        self.deadline = None;
        self.is_from_snapshot = true;
        self.snapshot_pass = Some(SnapshotPass {
            original_device: snapshot.original_device(),
            has_nested_subvolume: false,
        });
        let updated = self.update(&source, &self.target.clone(), 0, None);
        let is_incomplete = self.snapshot_pass.take().is_some_and(|pass| pass.has_nested_subvolume);
        updated.map_err(cannot("copy", &self.position))?;
        if is_incomplete {
            btrfs::log_fallback(&io::Error::other("a volume contains a subvolume"));
        }
        Ok(!is_incomplete)
    }

    /// Completes the copy with each file as it is found.
    pub(super) fn last_pass(&mut self) -> io::Result<()> {
        self.tracker = None;
        self.is_last_pass = true;
        self.pass(None, None).map(drop)
    }

    /// Builds the index. Returns false if the tracker has missed a write before `instant`, such as one through a hard
    /// link that existed only between two passes, or through a mapping of a process outside the pods. Also
    /// returns false if a snapshot has only a part of a write, which no later backup could tell from the file's times.
    pub(super) fn audit(&mut self, instant: jiff::Timestamp) -> io::Result<bool> {
        self.index = FileIndex::default();
        self.position = "/".into();
        let may_have_missed = self.tracker.take().is_some() || self.is_from_snapshot;
        let source = may_have_missed.then(|| self.open_source()).transpose()?;
        let limit = instant.as_nanosecond() - SETTLE_TIME.as_nanos().cast_signed();
        self.audit_entry(source.as_ref(), &self.target.clone(), limit)
    }

    fn audit_entry(&mut self, source: Option<&File>, target: &Path, limit: i128) -> io::Result<bool> {
        let copy = target.symlink_metadata()?;
        if copy.is_file() {
            let version = self.copied.get(&copy.ino()).copied().flatten();
            self.index.add(&self.position, &copy, version);
            let Some((source, version)) = source.zip(version) else {
                return Ok(true);
            };
            if self.is_from_snapshot
                && self.unconfirmed.contains(&copy.ino())
                && self.is_torn(source, target, version)?
            {
                return Ok(false);
            }
            let original = source.metadata()?;
            let visible = |file: &Metadata| (file.size(), file.mtime(), file.mtime_nsec());
            let is_comparable = original.ino() == version.inode && change_time(&original) < limit;
            return Ok(!is_comparable || visible(&original) == visible(&copy));
        }
        let mut is_complete = true;
        if copy.is_dir() {
            (self.check)()?;
            let directory = walk::open_root(target)?;
            for entry in fs::read_dir(descriptor_path(&directory))? {
                let entry = entry?;
                let name = entry.file_name();
                let original = source.and_then(|source| open_entry(source, &name).ok());
                self.position.push(&name);
                is_complete &= self.audit_entry(original.as_ref(), &entry.path(), limit)?;
                self.position.pop();
            }
        }
        Ok(is_complete)
    }

    /// Whether the original still has the version of the copy, but other contents.
    fn is_torn(&self, source: &File, target: &Path, version: FileVersion) -> io::Result<bool> {
        let has_version = || -> io::Result<bool> {
            let original = source.metadata()?;
            Ok(FileVersion::on_device(original.dev(), &original) == version)
        };
        // A new write can begin during the comparison.
        Ok(has_version()? && !self.has_same_contents(source, target)? && has_version()?)
    }

    fn has_same_contents(&self, source: &File, target: &Path) -> io::Result<bool> {
        let copy = File::options().read(true).custom_flags(libc::O_NOATIME).open(target)?;
        file::has_contents(&open_contents(source)?, &copy, &*self.check)
    }

    fn open_source(&self) -> io::Result<File> {
        // An administrator may have replaced the volume itself with a symlink.
        Ok(open(self.source, PATH_FLAGS, Mode::empty())?.into())
    }

    fn is_late(&self) -> bool {
        self.deadline.is_some_and(|deadline| deadline <= Instant::now())
    }

    /// Calls the tracker with the present path, and gives it up if it fails.
    fn track<T>(&mut self, call: impl FnOnce(&mut ChangeTracker, &Path) -> io::Result<T>) -> Option<T> {
        let result = call(self.tracker.as_mut()?, &self.position);
        if let Err(error) = &result {
            tracing::warn!(%error, volume = %self.source.display(), "cannot track changes, so a pause must visit every file");
            self.tracker = None;
        }
        result.ok()
    }

    fn revisit(&mut self) {
        if let Some(tracker) = &mut self.tracker {
            tracker.revisit(&self.position);
        }
    }

    fn update(&mut self, source: &File, target: &Path, depth: usize, selection: Option<&Selection>) -> io::Result<()> {
        (self.check)()?;
        if self.is_late() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        if depth > MAX_DEPTH || self.copied.len() > MAX_FILES {
            return Err(too_large());
        }
        let metadata = source.metadata()?;
        let version = match &mut self.snapshot_pass {
            Some(pass) if btrfs::is_placeholder(&metadata) => {
                pass.has_nested_subvolume = true;
                return Ok(());
            }
            Some(pass) => Some(FileVersion::on_device(pass.original_device, &metadata)),
            None => FileVersion::of(&metadata),
        };
        let changes = self.changes;
        if metadata.is_dir() {
            self.update_entries(source, target, depth, selection)?;
        }
        if metadata.is_file() && self.is_current(target, version) {
            self.confirm(source, target, &metadata)?;
        }
        // An abandoned pass may have changed a directory without setting its times again.
        let is_suspect = self.is_last_pass && metadata.is_dir();
        if changes == self.changes && !is_suspect && self.is_current(target, version) {
            return Ok(());
        }
        self.changes += 1;
        if version.is_none() {
            self.revisit();
        }
        let device = version.map_or(metadata.dev(), |version| version.device);
        let link = self.links.join(format!("{device}-{}", metadata.ino()));
        let is_linked = !metadata.is_dir() && metadata.nlink() > 1;
        if !metadata.is_dir() {
            self.track(|tracker, path| tracker.record(&metadata, path));
            walk::remove(target)?;
            if is_linked && self.is_current(&link, version) {
                return fs::hard_link(&link, target);
            }
            self.create(source, target, &metadata, version.is_some() || self.is_last_pass)?;
        }
        file::copy_metadata(&descriptor_path(source), target, &metadata)
            .map_err(cannot("copy the attributes of", &self.position))?;
        self.copied.insert(target.symlink_metadata()?.ino(), version);
        if is_linked {
            walk::remove(&link)?;
            fs::hard_link(target, &link)?;
        }
        Ok(())
    }

    fn is_current(&self, copy: &Path, version: Option<FileVersion>) -> bool {
        let is_recorded = |copy: Metadata| self.copied.get(&copy.ino()) == Some(&version);
        version.is_some() && copy.symlink_metadata().is_ok_and(is_recorded)
    }

    /// Marks an unconfirmed copy as outdated if its contents differ.
    fn confirm(&mut self, source: &File, target: &Path, metadata: &Metadata) -> io::Result<()> {
        let inode = target.symlink_metadata()?.ino();
        if !self.unconfirmed.contains(&inode) {
            return Ok(());
        }
        let is_live = self.snapshot_pass.is_none();
        let is_final = is_live && !changed_within(metadata, MAX_WRITE_TIME);
        if is_live && !is_final && self.changes > 0 {
            // The next pass would have to compare it again.
            self.revisit();
            return Ok(());
        }
        if !self.has_same_contents(source, target)? {
            self.copied.insert(inode, None);
        } else if is_final {
            self.unconfirmed.remove(&inode);
        }
        Ok(())
    }

    fn create(&mut self, source: &File, target: &Path, metadata: &Metadata, is_settled: bool) -> io::Result<()> {
        if metadata.is_symlink() {
            return symlink(readlinkat(source, "")?, target);
        }
        if !metadata.is_file() {
            let kind = SFlag::from_bits_truncate(metadata.mode() & libc::S_IFMT);
            return Ok(mknod(target, kind, Mode::empty(), metadata.rdev())?);
        }
        let from = open_contents(source)?;
        let to = File::create_new(target)?;
        file::flush(&from)?;
        // Unlike a reflink, a snapshot does not wait for a write in flight.
        if self.snapshot_pass.is_some() {
            self.unconfirmed.insert(to.metadata()?.ino());
        }
        // The next pass replaces the copy of a file that has not settled.
        if !is_settled || file::reflink(&from, &to) {
            return Ok(());
        }
        if changed_within(metadata, MAX_WRITE_TIME) {
            self.unconfirmed.insert(to.metadata()?.ino());
        }
        file::copy_contents(&from, &to, metadata.size(), &*self.check)
    }

    fn update_entries(
        &mut self,
        source: &File,
        target: &Path,
        depth: usize,
        selection: Option<&Selection>,
    ) -> io::Result<()> {
        let is_watched = self.track(|tracker, path| tracker.watch(source, path)) == Some(true);
        let exists = target.symlink_metadata().is_ok_and(|found| found.is_dir());
        if !exists {
            self.changes += 1;
            walk::remove(target)?;
            fs::create_dir(target)?;
        }
        let directory = walk::open_root(target)?;
        let target = descriptor_path(&directory);
        if let Some(selection) = selection.filter(|_| is_watched && exists) {
            for (name, below) in &selection.0 {
                self.update_entry(source, &target, name, depth, Some(below))?;
            }
            return Ok(());
        }
        for entry in fs::read_dir(descriptor_path(source))? {
            self.update_entry(source, &target, &entry?.file_name(), depth, None)?;
        }
        for entry in fs::read_dir(&target)? {
            let entry = entry?;
            match open_entry(source, &entry.file_name()) {
                Ok(_) => {}
                Err(Errno::ENOENT | Errno::EXDEV) => {
                    self.changes += 1;
                    walk::remove(&entry.path())?;
                }
                Err(errno) => return Err(errno.into()),
            }
        }
        Ok(())
    }

    fn update_entry(
        &mut self,
        source: &File,
        target: &Path,
        name: &OsStr,
        depth: usize,
        selection: Option<&Selection>,
    ) -> io::Result<()> {
        let copy = target.join(name);
        match open_entry(source, name) {
            Ok(entry) => {
                self.position.push(name);
                self.update(&entry, &copy, depth + 1, selection)?;
                self.position.pop();
            }
            // It was listed a moment ago.
            Err(Errno::ENOENT) if selection.is_none() => self.changes += 1,
            // What is mounted in a volume is not part of it.
            Err(Errno::ENOENT | Errno::EXDEV) => {
                self.changes += usize::from(copy.symlink_metadata().is_ok());
                walk::remove(&copy)?;
            }
            Err(errno) => return Err(errno.into()),
        }
        Ok(())
    }
}

/// Opens a directory's entry as a path, without following a symlink. Fails with `EXDEV` for a mount point.
pub(crate) fn open_entry(directory: &File, name: &OsStr) -> nix::Result<File> {
    let how = OpenHow::new()
        .flags(PATH_FLAGS | OFlag::O_NOFOLLOW)
        .resolve(ResolveFlag::RESOLVE_NO_XDEV);
    openat2(directory, name, how).map(File::from)
}

pub(crate) fn open_contents(source: &File) -> io::Result<File> {
    // A lease on the file must not block the kubelet.
    File::options()
        .read(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(descriptor_path(source))
}

pub(crate) fn too_large() -> io::Error {
    io::Error::other(format!(
        "the volume has more than {MAX_FILES} files or {MAX_DEPTH} levels of directories"
    ))
}

pub(crate) fn descriptor_path(descriptor: &impl AsRawFd) -> PathBuf {
    format!("/proc/self/fd/{}", descriptor.as_raw_fd()).into()
}
