//! Selects the files that a pass must visit, so that its duration depends on the changes and not on the volume's size.
//!
//! inotify reports most changes by name. It reports neither writes through a memory mapping nor asynchronous ones, but
//! such a file is either still open, which `/proc` shows, or was closed, which is an event. An event names only one of a
//! file's hard links, so the others are found by the inode.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ffi::OsString;
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use super::inotify::Inotify;

const MAX_PATH_BYTES: usize = 256 << 20;
/// What a path takes in a collection, besides its text.
const PATH_OVERHEAD: usize = 64;

/// The entries of a directory to visit, each with those below it.
#[derive(Debug, Default)]
pub(super) struct Selection(pub BTreeMap<OsString, Selection>);

impl Selection {
    /// `path` begins with a slash.
    fn add(&mut self, path: &Path) {
        let mut selection = self;
        for name in path.iter().skip(1) {
            selection = selection.0.entry(name.to_owned()).or_default();
        }
    }
}

/// What the volumes that are copied together may still use.
pub(super) struct TrackingBudget {
    path_bytes: Cell<usize>,
    watches: Cell<usize>,
}

impl TrackingBudget {
    pub(super) fn new() -> Rc<Self> {
        let limit = std::fs::read_to_string("/proc/sys/fs/inotify/max_user_watches").unwrap_or_default();
        Rc::new(Self {
            path_bytes: Cell::new(MAX_PATH_BYTES),
            // Every process of root shares the limit.
            watches: Cell::new(limit.trim().parse::<usize>().unwrap_or(8192) / 2),
        })
    }

    fn spend_path(&self, path: &Path) -> io::Result<()> {
        let left = self
            .path_bytes
            .get()
            .checked_sub(path.as_os_str().len() + PATH_OVERHEAD);
        let left = left.ok_or_else(|| io::Error::other("the volume's paths take too much memory"))?;
        self.path_bytes.set(left);
        Ok(())
    }

    fn spend_watch(&self) -> io::Result<()> {
        let left = self.watches.get().checked_sub(1);
        let left = left.ok_or_else(|| io::Error::other("too many directories; raise fs.inotify.max_user_watches"))?;
        self.watches.set(left);
        Ok(())
    }
}

/// Paths are those in the volume. An outdated one costs only a needless visit, so none is removed.
pub(super) struct ChangeTracker {
    inotify: Inotify,
    budget: Rc<TrackingBudget>,
    /// By watch descriptor.
    directories: HashMap<i32, PathBuf>,
    watches: HashMap<PathBuf, i32>,
    /// With the original's inode.
    files: BTreeSet<(u64, PathBuf)>,
    /// The inodes of the files with several links.
    linked: HashMap<PathBuf, u64>,
    next: Selection,
    next_inodes: HashSet<u64>,
}

impl ChangeTracker {
    pub(super) fn new(budget: Rc<TrackingBudget>) -> io::Result<Self> {
        Ok(Self {
            inotify: Inotify::new()?,
            budget,
            directories: HashMap::new(),
            watches: HashMap::new(),
            files: BTreeSet::new(),
            linked: HashMap::new(),
            next: Selection::default(),
            next_inodes: HashSet::new(),
        })
    }

    /// Called before a directory is read. Returns whether this directory was last read at this path.
    pub(super) fn watch(&mut self, directory: &File, path: &Path) -> io::Result<bool> {
        let watch = self.inotify.watch(directory)?;
        let known_path = self.directories.get(&watch).map(PathBuf::as_path);
        if known_path == Some(path) && self.watches.get(path) == Some(&watch) {
            return Ok(true);
        }
        if self.directories.insert(watch, path.to_owned()).is_none() {
            self.budget.spend_watch()?;
            self.budget.spend_path(path)?;
        }
        self.watches.insert(path.to_owned(), watch);
        self.budget.spend_path(path).map(|()| false)
    }

    /// Called when anything but a directory is copied.
    pub(super) fn record(&mut self, original: &Metadata, path: &Path) -> io::Result<()> {
        if self.files.insert((original.ino(), path.to_owned())) {
            self.budget.spend_path(path)?;
        }
        if original.nlink() > 1 {
            self.next_inodes.insert(original.ino());
            if self.linked.insert(path.to_owned(), original.ino()).is_none() {
                self.budget.spend_path(path)?;
            }
        }
        Ok(())
    }

    /// Selects a path for the next pass.
    pub(super) fn revisit(&mut self, path: &Path) {
        self.next.add(path);
    }

    /// `None` if everything must be visited. `writable` has to be read first, so that a file that is closed in between
    /// is in one of the two.
    pub(super) fn select(&mut self, writable: &HashSet<u64>) -> Option<Selection> {
        let mut selection = std::mem::take(&mut self.next);
        let mut inodes = std::mem::take(&mut self.next_inodes);
        inodes.extend(writable);
        for (watch, name) in self.inotify.take()? {
            let path = self.directories.get(&watch)?.join(name);
            inodes.extend(self.linked.get(&path));
            selection.add(&path);
        }
        for inode in inodes {
            let following = self.files.range((inode, PathBuf::new())..);
            for (_, path) in following.take_while(|(found, _)| *found == inode) {
                selection.add(path);
            }
        }
        Some(selection)
    }
}
