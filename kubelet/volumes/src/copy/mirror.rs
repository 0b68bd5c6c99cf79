//! Copies a file or a directory tree that containers can modify concurrently.
//!
//! Each pass copies what changed since the previous one. If a pass finds no change, every file was unchanged from its
//! copy until after the pass began, so the copy is the tree's state at that instant.
//!
//! A write changes a file's times when it starts, and a direct one can end long after the file was read. So the last
//! pass also compares the contents of files that were read soon after a change. It then has every write that ended
//! before it began.
//!
//! The source is reached only through descriptors, so that a symlink is never followed and a FIFO or device never opened.

use super::file_index::FileIndex;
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
use std::time::Duration;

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
    inode: u64,
    size: u64,
    changed: (i64, i64),
}

impl FileVersion {
    /// `None` if the file has not settled.
    pub(crate) fn of(metadata: &Metadata) -> Option<Self> {
        let changed = (metadata.ctime(), metadata.ctime_nsec());
        // Some file systems store whole seconds.
        let margin = SETTLE_TIME + Duration::from_secs((changed.1 == 0).into());
        (!changed_within(metadata, margin)).then(|| Self {
            device: metadata.dev(),
            inode: metadata.ino(),
            size: metadata.size(),
            changed,
        })
    }
}

pub(crate) fn changed_within(metadata: &Metadata, period: Duration) -> bool {
    let changed = i128::from(metadata.ctime()) * 1_000_000_000 + i128::from(metadata.ctime_nsec());
    jiff::Timestamp::now().as_nanosecond().abs_diff(changed) < period.as_nanos()
}

pub(super) struct Mirror<'a> {
    source: &'a Path,
    pub target: PathBuf,
    /// The files that the last pass found up to date.
    pub index: FileIndex,
    /// Has the copy of each file with hard links, named after the original's inode.
    links: PathBuf,
    /// By the inode of the copy.
    copied: HashMap<u64, Option<FileVersion>>,
    /// The inodes of the copies whose original may have had a write in flight when it was last read.
    unconfirmed: HashSet<u64>,
    /// The path in the volume that is being copied, for errors.
    position: PathBuf,
    changes: usize,
    /// Aborts the copy by failing.
    check: &'a dyn Fn() -> io::Result<()>,
}

impl<'a> Mirror<'a> {
    /// `staging` is an empty directory that only root can enter.
    pub(super) fn new(source: &'a Path, staging: &Path, check: &'a dyn Fn() -> io::Result<()>) -> io::Result<Self> {
        let links = staging.join("links");
        fs::create_dir(&links)?;
        Ok(Self {
            source,
            target: staging.join("data"),
            index: FileIndex::default(),
            links,
            copied: HashMap::new(),
            unconfirmed: HashSet::new(),
            position: "/".into(),
            changes: 0,
            check,
        })
    }

    /// Returns whether the copy was already up to date.
    pub(super) fn pass(&mut self) -> io::Result<bool> {
        self.changes = 0;
        self.index = FileIndex::default();
        // An administrator may have replaced the volume itself with a symlink.
        let source = open(self.source, PATH_FLAGS, Mode::empty())?.into();
        let updated = self.update(&source, &self.target.clone(), 0);
        updated.map_err(cannot("copy", &self.position))?;
        Ok(self.changes == 0)
    }

    fn update(&mut self, source: &File, target: &Path, depth: usize) -> io::Result<()> {
        (self.check)()?;
        if depth > MAX_DEPTH || self.copied.len() > MAX_FILES {
            return Err(too_large());
        }
        let metadata = source.metadata()?;
        let (version, changes) = (FileVersion::of(&metadata), self.changes);
        if metadata.is_dir() {
            self.update_entries(source, target, depth)?;
        }
        if metadata.is_file() && self.is_current(target, version) {
            self.confirm(source, target, &metadata)?;
            self.index.add(&self.position, &metadata);
        }
        if changes == self.changes && self.is_current(target, version) {
            return Ok(());
        }
        self.changes += 1;
        let link = self.links.join(format!("{}-{}", metadata.dev(), metadata.ino()));
        let is_linked = !metadata.is_dir() && metadata.nlink() > 1;
        if !metadata.is_dir() {
            walk::remove(target)?;
            if is_linked && self.is_current(&link, version) {
                return fs::hard_link(&link, target);
            }
            self.create(source, target, &metadata, version.is_some())?;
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
        let is_final = !changed_within(metadata, MAX_WRITE_TIME);
        if !is_final && self.changes > 0 {
            // The next pass would have to compare it again.
            return Ok(());
        }
        let inode = target.symlink_metadata()?.ino();
        if !self.unconfirmed.contains(&inode) {
            return Ok(());
        }
        let copy = File::options().read(true).custom_flags(libc::O_NOATIME).open(target)?;
        if !file::has_contents(&open_contents(source)?, &copy, self.check)? {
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
        // The next pass replaces the copy of a file that has not settled.
        if !is_settled || file::reflink(&from, &to) {
            return Ok(());
        }
        if changed_within(metadata, MAX_WRITE_TIME) {
            self.unconfirmed.insert(to.metadata()?.ino());
        }
        file::copy_contents(&from, &to, metadata.size(), self.check)
    }

    fn update_entries(&mut self, source: &File, target: &Path, depth: usize) -> io::Result<()> {
        if !target.symlink_metadata().is_ok_and(|found| found.is_dir()) {
            self.changes += 1;
            walk::remove(target)?;
            fs::create_dir(target)?;
        }
        let directory = walk::open_root(target)?;
        let target = descriptor_path(&directory);
        for entry in fs::read_dir(descriptor_path(source))? {
            let name = entry?.file_name();
            match open_entry(source, &name) {
                Ok(entry) => {
                    self.position.push(&name);
                    self.update(&entry, &target.join(&name), depth + 1)?;
                    self.position.pop();
                }
                Err(Errno::ENOENT) => self.changes += 1,
                // What is mounted in a volume is not part of it.
                Err(Errno::EXDEV) => {}
                Err(errno) => return Err(errno.into()),
            }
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
