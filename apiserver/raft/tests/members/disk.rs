//! An in-memory disk with only the documented guarantees: after a power loss, any subset of unsynced writes may be
//! lost.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use raft::database::{DatabaseTable, RecordChange, StateDatabase};
use raft::disk::{Disk, DiskFile, OpenMode};
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{Rng, SeedableRng};

/// The unit that the kernel may write back in any order.
const PAGE_BYTES: usize = 4096;
/// The unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;

#[derive(Debug, Clone, Default)]
struct FileContent {
    /// The contents visible to processes.
    now: Vec<u8>,
    /// The contents guaranteed to survive a power loss.
    synced: Vec<u8>,
    /// Pages in which the two may differ.
    dirty: BTreeSet<usize>,
}

/// A change to a directory's entries.
#[derive(Debug, Clone)]
enum DirectoryOp {
    Make(PathBuf, u64),
    Rename(PathBuf, PathBuf),
    Remove(PathBuf),
}

impl DirectoryOp {
    fn apply(&self, names: &mut BTreeMap<PathBuf, u64>) {
        match self {
            Self::Make(path, file) => drop(names.insert(path.clone(), *file)),
            Self::Rename(from, to) => {
                if let Some(file) = names.remove(from) {
                    names.insert(to.clone(), file);
                }
            }
            Self::Remove(path) => drop(names.remove(path)),
        }
    }
}

#[derive(Debug, Clone, Default)]
struct DiskImage {
    directories: BTreeSet<PathBuf>,
    names: BTreeMap<PathBuf, u64>,
    /// Directory entries as last synced, and the changes since then per directory.
    synced: BTreeMap<PathBuf, u64>,
    steps: BTreeMap<PathBuf, Vec<DirectoryOp>>,
    files: BTreeMap<u64, FileContent>,
    next: u64,
    is_rotten: bool,
}

/// How a process terminates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CrashKind {
    /// Only the process dies; the kernel keeps its writes.
    Killed,
    /// The whole node loses power.
    PowerCut,
}

/// Targeted crash points that random timing would rarely hit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CrashPoint {
    /// A local or received snapshot is being synced.
    Snapshot,
    /// Several pages of the log are written at once.
    LongAppend,
}

#[derive(Debug)]
struct SimDiskState {
    image: DiskImage,
    rng: StdRng,
    /// The process that owns the disk; calls from others have no effect.
    process: u64,
    is_alive: Arc<AtomicBool>,
    /// The process crashes after this many changes.
    fuse: Option<(u32, CrashKind)>,
    /// Arms `fuse` when any process reaches this crash point.
    trap: Option<(CrashPoint, u32, CrashKind)>,
    /// The image left by the crash. Until the process is dropped, it works on a copy that is discarded.
    left: Option<DiskImage>,
    full: bool,
    /// One in this many syncs fails; 0 for none.
    failing: u32,
    changes: u64,
}

/// The disk of one node.
#[derive(Debug, Clone)]
pub struct SimDisk(Arc<Mutex<SimDiskState>>);

impl SimDisk {
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(SimDiskState {
            image: DiskImage::default(),
            rng: StdRng::seed_from_u64(seed),
            process: 0,
            is_alive: Arc::default(),
            fuse: None,
            trap: None,
            left: None,
            full: false,
            failing: 0,
            changes: 0,
        })))
    }

    /// The disk handle for the next process.
    pub fn boot(&self) -> Arc<ProcessDisk> {
        let mut state = self.0.lock();
        state.process += 1;
        state.fuse = None;
        state.is_alive = Arc::new(AtomicBool::new(true));
        let SimDiskState {
            image,
            process,
            is_alive: lives,
            ..
        } = &mut *state;
        let used: BTreeSet<_> = image.names.values().chain(image.synced.values()).copied().collect();
        image.files.retain(|file, _| used.contains(file));
        Arc::new(ProcessDisk {
            machine: self.clone(),
            process: *process,
            is_alive: lives.clone(),
        })
    }

    /// Crashes the process during one of its next changes.
    pub fn schedule_crash(&self, changes: u32, end: CrashKind) {
        self.0.lock().fuse = Some((changes, end));
    }

    /// Like `schedule_crash`, counted from the next time the crash point is reached.
    pub fn schedule_crash_at(&self, moment: CrashPoint, changes: u32, end: CrashKind) {
        self.0.lock().trap = Some((moment, changes, end));
    }

    /// Whether a scheduled crash has happened.
    pub fn has_crashed(&self) -> bool {
        self.0.lock().left.is_some()
    }

    /// Called when the process has terminated.
    pub fn end_process(&self, how: CrashKind) {
        let mut state = self.0.lock();
        state.process += 1;
        state.fuse = None;
        state.is_alive.store(false, Ordering::Relaxed);
        match state.left.take() {
            Some(left) => state.image = left,
            None => state.image = state.image_after_crash(how),
        }
    }

    pub fn set_full(&self, full: bool) {
        self.0.lock().full = full;
    }

    pub fn set_failing(&self, one_in: u32) {
        self.0.lock().failing = one_in;
    }

    /// Removes everything. No process may be running.
    pub fn wipe(&self) {
        self.0.lock().image = DiskImage::default();
    }

    /// Writes a file durably. No process may be running.
    pub fn put(&self, path: &Path, content: Vec<u8>) {
        let mut state = self.0.lock();
        let directory = path.parent().expect("a folder").to_owned();
        state.image.directories.insert(directory);
        state.image.next += 1;
        let file = state.image.next;
        state.image.names.insert(path.to_owned(), file);
        state.image.synced.insert(path.to_owned(), file);
        let synced = content.clone();
        let content = FileContent {
            now: content,
            synced,
            dirty: BTreeSet::new(),
        };
        state.image.files.insert(file, content);
    }

    /// Flips a bit in a random file and returns its path.
    pub fn flip_bit(&self) -> Option<PathBuf> {
        let SimDiskState { image, rng, left, .. } = &mut *self.0.lock();
        let image = left.as_mut().unwrap_or(image);
        let (path, file) = image.names.iter().choose(rng)?;
        let content = image.files.get_mut(file)?;
        // A segment is mostly zeros, and the start and end of a file are parsed specially.
        let used = content.synced.iter().rposition(|byte| *byte != 0)? + 1;
        let at = match rng.random_range(0..3) {
            0 => rng.random_range(0..used.min(64)),
            1 => rng.random_range(used.saturating_sub(32)..used),
            _ => rng.random_range(0..used),
        };
        let bit = 1 << rng.random_range(0..8);
        content.synced[at] ^= bit;
        if let Some(byte) = content
            .now
            .get_mut(at)
            .filter(|_| !content.dirty.contains(&(at / PAGE_BYTES)))
        {
            *byte ^= bit;
        }
        image.is_rotten = true;
        Some(path.clone())
    }

    /// Whether a bit was flipped since the last wipe.
    pub fn has_bit_rot(&self) -> bool {
        self.0.lock().image.is_rotten
    }

    /// Cancels scheduled crashes and injected failures.
    pub fn heal(&self) {
        let mut state = self.0.lock();
        (state.fuse, state.trap, state.full, state.failing) = (None, None, false, 0);
    }

    pub fn changes(&self) -> u64 {
        self.0.lock().changes
    }
}

impl SimDiskState {
    /// The disk image left when the process terminates.
    fn image_after_crash(&mut self, how: CrashKind) -> DiskImage {
        let mut image = self.image.clone();
        if how == CrashKind::Killed {
            return image;
        }
        let mut names = image.synced.clone();
        for steps in image.steps.values() {
            let kept = self.rng.random_range(0..=steps.len());
            steps[..kept].iter().for_each(|step| step.apply(&mut names));
        }
        image.steps.clear();
        image.synced = names.clone();
        image.names = names;
        let used: BTreeSet<_> = image.names.values().copied().collect();
        image.files.retain(|file, _| used.contains(file));
        for content in image.files.values_mut() {
            let size = match self.rng.random() {
                true => content.now.len(),
                false => content.synced.len(),
            };
            let mut left = content.synced.clone();
            left.resize(size, 0);
            // Usually some pages, sometimes all or none.
            let written = [0.0, 0.5, 0.9, 1.0][self.rng.random_range(0..4)];
            for page in &content.dirty {
                let (from, mut to) = (
                    page * PAGE_BYTES,
                    ((page + 1) * PAGE_BYTES).min(size).min(content.now.len()),
                );
                if from >= to || !self.rng.random_bool(written) {
                    continue;
                }
                if self.rng.random_ratio(1, 8) {
                    to = to.min(from + SECTOR_BYTES * self.rng.random_range(0..PAGE_BYTES / SECTOR_BYTES));
                }
                left[from..to].copy_from_slice(&content.now[from..to]);
            }
            *content = FileContent {
                now: left.clone(),
                synced: left,
                dirty: BTreeSet::new(),
            };
        }
        image
    }

    fn reach_crash_point(&mut self, now: CrashPoint) {
        if self.left.is_none()
            && let Some((_, changes, end)) = self.trap.take_if(|(moment, ..)| *moment == now)
        {
            self.fuse = Some((changes, end));
        }
    }

    /// Called before each change; the process may crash here.
    fn before_change(&mut self) {
        self.changes += 1;
        if let Some((left, end)) = self.fuse {
            if left == 0 {
                self.fuse = None;
                self.left = Some(self.image_after_crash(end));
                self.is_alive.store(false, Ordering::Relaxed);
            } else {
                self.fuse = Some((left - 1, end));
            }
        }
    }
}

/// One process's view of the disk.
pub struct ProcessDisk {
    machine: SimDisk,
    process: u64,
    /// False once the process has crashed; its output is then ignored.
    pub is_alive: Arc<AtomicBool>,
}

impl fmt::Debug for ProcessDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "process {}", self.process)
    }
}

fn not_found() -> io::Error {
    io::ErrorKind::NotFound.into()
}

impl ProcessDisk {
    fn with<T>(&self, work: impl FnOnce(&mut SimDiskState) -> io::Result<T>) -> io::Result<T> {
        let mut state = self.machine.0.lock();
        if state.process != self.process {
            return Err(io::Error::other("the process has ended"));
        }
        work(&mut state)
    }

    fn step(&self, directory: &Path, step: DirectoryOp) -> io::Result<()> {
        self.with(|state| {
            state.before_change();
            step.apply(&mut state.image.names);
            state.image.steps.entry(directory.to_owned()).or_default().push(step);
            Ok(())
        })
    }
}

fn parent_dir(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}

impl Disk for ProcessDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        let found = self.with(|state| {
            let is_folder = state.image.directories.contains(path);
            if is_folder {
                return Err(io::ErrorKind::IsADirectory.into());
            }
            Ok(state.image.names.get(path).copied())
        })?;
        let file = match (found, mode) {
            (Some(file), OpenMode::Empty) => {
                self.with(|state| {
                    state.before_change();
                    if let Some(content) = state.image.files.get_mut(&file) {
                        content.dirty.extend(0..content.now.len().div_ceil(PAGE_BYTES));
                        content.now.clear();
                    }
                    Ok(())
                })?;
                file
            }
            (Some(file), _) => file,
            (None, OpenMode::Any | OpenMode::Empty) => {
                let file = self.with(|state| {
                    if !state.image.directories.contains(parent_dir(path)) {
                        return Err(not_found());
                    }
                    state.image.next += 1;
                    let file = state.image.next;
                    state.image.files.insert(file, FileContent::default());
                    Ok(file)
                })?;
                self.step(parent_dir(path), DirectoryOp::Make(path.to_owned(), file))?;
                file
            }
            (None, _) => return Err(not_found()),
        };
        Ok(Box::new(SimFile {
            machine: self.machine.clone(),
            process: self.process,
            file,
            path: path.to_owned(),
        }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        assert_eq!(parent_dir(from), parent_dir(to), "files stay in their folder");
        self.with(|state| state.image.names.contains_key(from).then_some(()).ok_or_else(not_found))?;
        self.step(parent_dir(from), DirectoryOp::Rename(from.to_owned(), to.to_owned()))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.with(|state| state.image.names.contains_key(path).then_some(()).ok_or_else(not_found))?;
        self.step(parent_dir(path), DirectoryOp::Remove(path.to_owned()))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.with(|state| {
            state.image.directories.extend(path.ancestors().map(Path::to_owned));
            Ok(())
        })
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        let inside = self.with(|state| {
            if !state.image.directories.contains(path) {
                return Err(not_found());
            }
            let inside = state.image.names.keys().filter(|name| name.starts_with(path));
            Ok(inside.cloned().collect::<Vec<_>>())
        })?;
        for name in inside {
            self.remove(&name)?;
        }
        self.with(|state| {
            state.image.directories.retain(|directory| !directory.starts_with(path));
            Ok(())
        })
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        self.with(|state| {
            if !state.image.directories.contains(path) {
                return Err(not_found());
            }
            let names = state.image.names.keys().chain(&state.image.directories);
            Ok(names.filter(|name| name.parent() == Some(path)).cloned().collect())
        })
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.with(|state| {
            state.before_change();
            let steps = state.image.steps.remove(path).unwrap_or_default();
            steps.iter().for_each(|step| step.apply(&mut state.image.synced));
            Ok(())
        })
    }

    fn lock(&self, _: &Path) -> io::Result<Option<Box<dyn fmt::Debug + Send>>> {
        self.with(|_| Ok(Some(Box::new(()) as Box<dyn fmt::Debug + Send>)))
    }

    fn open_database(&self, path: &Path) -> Result<Box<dyn StateDatabase>, String> {
        self.create_dir_all(path).map_err(|e| e.to_string())?;
        let boot = ProcessDisk {
            machine: self.machine.clone(),
            process: self.process,
            is_alive: self.is_alive.clone(),
        };
        let read = |table: DatabaseTable| -> BTreeMap<Vec<u8>, Vec<u8>> {
            let file = boot.open(&path.join(format!("{table:?}")), OpenMode::Read);
            let mut content = Vec::new();
            if let Ok(file) = file {
                content.resize(file.size().unwrap_or(0) as usize, 0);
                let _ = file.read_at(&mut content, 0);
            }
            let mut rest = &content[..];
            let mut part = || {
                let (length, after) = rest.split_first_chunk::<4>()?;
                let (part, after) = after.split_at_checked(u32::from_le_bytes(*length) as usize)?;
                rest = after;
                Some(part.to_vec())
            };
            std::iter::from_fn(|| Some((part()?, part()?))).collect()
        };
        let tables = [DatabaseTable::Objects, DatabaseTable::History].map(|table| (table, read(table)));
        Ok(Box::new(SimDatabase {
            path: path.to_owned(),
            tables: Mutex::new(tables.into()),
            boot,
        }))
    }

    fn simulated_delay(&self) -> Option<Duration> {
        let mut state = self.machine.0.lock();
        let millis = match state.rng.random_range(0..10) {
            0 => state.rng.random_range(0..400),
            _ => state.rng.random_range(0..4),
        };
        Some(Duration::from_millis(millis))
    }
}

struct SimFile {
    machine: SimDisk,
    process: u64,
    file: u64,
    /// The path it was opened with.
    path: PathBuf,
}

impl fmt::Debug for SimFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "file {}", self.file)
    }
}

impl SimFile {
    fn with<T>(&self, changes: bool, work: impl FnOnce(&mut FileContent, bool) -> io::Result<T>) -> io::Result<T> {
        let mut state = self.machine.0.lock();
        if state.process != self.process {
            return Err(io::Error::other("the process has ended"));
        }
        if changes {
            state.before_change();
        }
        let full = state.full;
        let content = state.image.files.get_mut(&self.file).ok_or_else(not_found)?;
        work(content, full)
    }
}

impl DiskFile for SimFile {
    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        self.with(false, |content, _| {
            let rest = content.now.get(at as usize..).unwrap_or_default();
            let read = rest.len().min(buffer.len());
            buffer[..read].copy_from_slice(&rest[..read]);
            Ok(read)
        })
    }

    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        self.with(true, |content, full| {
            let (from, to) = (at as usize, at as usize + bytes.len());
            if to > content.now.len() {
                if full {
                    return Err(io::ErrorKind::StorageFull.into());
                }
                content.now.resize(to, 0);
            }
            content.now[from..to].copy_from_slice(bytes);
            content.dirty.extend(from / PAGE_BYTES..to.div_ceil(PAGE_BYTES));
            Ok(())
        })?;
        if bytes.len() > PAGE_BYTES && bytes.iter().any(|byte| *byte != 0) && parent_dir(&self.path).ends_with("raft") {
            self.machine.0.lock().reach_crash_point(CrashPoint::LongAppend);
        }
        Ok(())
    }

    fn size(&self) -> io::Result<u64> {
        self.with(false, |content, _| Ok(content.now.len() as u64))
    }

    fn set_size(&self, size: u64) -> io::Result<()> {
        self.with(true, |content, _| {
            let (size, before) = (size as usize, content.now.len());
            content.now.resize(size, 0);
            content
                .dirty
                .extend(size.min(before) / PAGE_BYTES..size.max(before).div_ceil(PAGE_BYTES));
            Ok(())
        })
    }

    fn sync(&self) -> io::Result<()> {
        let fails = {
            let mut state = self.machine.0.lock();
            if parent_dir(&self.path).ends_with("snap") {
                state.reach_crash_point(CrashPoint::Snapshot);
            }
            let one_in = state.failing;
            one_in > 0 && state.rng.random_ratio(1, one_in)
        };
        self.with(true, |content, _| {
            let pages = std::mem::take(&mut content.dirty);
            if fails {
                // The kernel marks pages that it failed to write as clean.
                return Err(io::Error::other("input/output error"));
            }
            content.synced.resize(content.now.len(), 0);
            for page in pages {
                let (from, to) = (page * PAGE_BYTES, ((page + 1) * PAGE_BYTES).min(content.now.len()));
                if from < to {
                    content.synced[from..to].copy_from_slice(&content.now[from..to]);
                }
            }
            Ok(())
        })
    }
}

/// A database that is written in full on close.
struct SimDatabase {
    path: PathBuf,
    tables: Mutex<BTreeMap<DatabaseTable, BTreeMap<Vec<u8>, Vec<u8>>>>,
    boot: ProcessDisk,
}

impl StateDatabase for SimDatabase {
    fn write(&self, table: DatabaseTable, changes: Vec<RecordChange>) -> Result<(), String> {
        let mut tables = self.tables.lock();
        let records = tables.entry(table).or_default();
        for (key, value) in changes {
            match value {
                Some(value) => drop(records.insert(key, value)),
                None => drop(records.remove(&key)),
            }
        }
        Ok(())
    }

    fn read(
        &self,
        table: DatabaseTable,
        _split_keys: &[Bytes],
        each: &mut dyn FnMut(&[u8], Bytes) -> Result<(), String>,
    ) -> Result<(), String> {
        let tables = self.tables.lock();
        let records = tables.get(&table).into_iter().flatten();
        records
            .into_iter()
            .try_for_each(|(key, value)| each(key, Bytes::copy_from_slice(value)))
    }

    fn clear(&self, table: DatabaseTable) -> Result<(), String> {
        self.tables.lock().remove(&table);
        Ok(())
    }

    fn close(self: Box<Self>) -> Result<(), String> {
        let write = |table: &DatabaseTable, records: &BTreeMap<Vec<u8>, Vec<u8>>| -> io::Result<()> {
            let mut content = Vec::new();
            for part in records.iter().flat_map(|(key, value)| [key, value]) {
                content.extend((part.len() as u32).to_le_bytes());
                content.extend(part);
            }
            let file = self.boot.open(&self.path.join(format!("{table:?}")), OpenMode::Empty)?;
            file.write_at(&content, 0)?;
            file.sync()
        };
        let tables = self.tables.lock();
        let written = tables.iter().try_for_each(|(table, records)| write(table, records));
        let synced = written.and_then(|()| self.boot.sync_dir(&self.path));
        synced.map_err(|e| e.to_string())
    }
}
