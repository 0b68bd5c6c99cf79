//! File system abstraction for the store.
//!
//! The interface is small so that the simulation can substitute a disk that loses unsynced data, tears writes, fills up
//! and corrupts files. The durability of acknowledged writes depends only on the guarantees documented here.
//!
//! A file found at startup may not be durable yet, because a killed process leaves its writes in the page cache. It
//! must be synced before anything depends on it.

use std::fmt;
use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::database::{SledDatabase, StateDatabase};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    /// Read-only.
    Read,
    /// Read-write; the file must exist.
    Existing,
    /// Read-write; created if missing.
    Any,
    /// Read-write; created or truncated.
    Empty,
}

/// File and directory operations.
///
/// Durability contract: file contents survive a power loss once [`DiskFile::sync`] has returned; a create, rename or
/// remove does once [`Disk::sync_dir`] has. Until then a power loss may keep any subset of the changes. A rename
/// replaces its target atomically.
pub trait Disk: fmt::Debug + Send + Sync + 'static {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>>;
    /// Renames a file within its directory, replacing any existing target.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Creates a directory and any missing parents. Durable on return.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;
    /// Removes a directory recursively.
    fn remove_dir_all(&self, path: &Path) -> io::Result<()>;
    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>>;
    /// Makes the directory's entries durable.
    fn sync_dir(&self, path: &Path) -> io::Result<()>;
    /// Takes an exclusive lock that is held until the guard is dropped. Returns `None` if another process holds it.
    fn lock(&self, path: &Path) -> io::Result<Option<Box<dyn fmt::Debug + Send>>>;
    /// Opens or creates the database in a directory.
    fn open_database(&self, path: &Path) -> Result<Box<dyn StateDatabase>, String>;
    /// The bytes available on the file system of `path`, if known.
    fn free_bytes(&self, _path: &Path) -> Option<u64> {
        None
    }
    /// `None` for a real disk, whose blocking work runs on threads. A simulated disk uses no threads and returns the
    /// time that such work should take.
    fn simulated_delay(&self) -> Option<Duration> {
        None
    }
}

pub trait DiskFile: fmt::Debug + Send + Sync {
    /// Reads until `buffer` is full or EOF. Returns the number of bytes read.
    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize>;
    /// Writes all of `bytes`. After an error, any part may have been written.
    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()>;
    fn size(&self) -> io::Result<u64>;
    /// Truncates the file or extends it with zeros.
    fn set_size(&self, size: u64) -> io::Result<()>;
    fn sync(&self) -> io::Result<()>;
}

/// The host's real file system.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LocalDisk;

impl Disk for LocalDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        options.read(true).write(mode != OpenMode::Read);
        options.create(matches!(mode, OpenMode::Any | OpenMode::Empty));
        options.truncate(mode == OpenMode::Empty);
        Ok(Box::new(options.open(path)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        std::fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        std::fs::remove_file(path)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        if path.is_dir() {
            return Ok(());
        }
        let above = path.parent().filter(|above| !above.as_os_str().is_empty());
        above.map_or(Ok(()), |above| self.create_dir_all(above))?;
        match std::fs::create_dir(path) {
            // Created concurrently by another caller.
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => Ok(()),
            Err(e) => Err(e),
            Ok(()) => self.sync_dir(above.unwrap_or(Path::new("."))),
        }
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        std::fs::remove_dir_all(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        std::fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect()
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        File::open(path)?.sync_all()
    }

    fn lock(&self, path: &Path) -> io::Result<Option<Box<dyn fmt::Debug + Send>>> {
        let mut options = OpenOptions::new();
        let file = options.read(true).write(true).create(true).truncate(false).open(path)?;
        match file.try_lock() {
            Ok(()) => Ok(Some(Box::new(file))),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(e)) => Err(e),
        }
    }

    fn open_database(&self, path: &Path) -> Result<Box<dyn StateDatabase>, String> {
        Ok(Box::new(SledDatabase::open(path)?))
    }

    fn free_bytes(&self, path: &Path) -> Option<u64> {
        let stat = nix::sys::statvfs::statvfs(path).ok()?;
        // A file system without a size limit reports no blocks at all.
        (stat.blocks() > 0).then(|| stat.blocks_available().saturating_mul(stat.fragment_size()))
    }
}

impl DiskFile for File {
    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
        let mut read = 0;
        while read < buffer.len() {
            match FileExt::read_at(self, &mut buffer[read..], at + read as u64) {
                Ok(0) => break,
                Ok(more) => read += more,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => return Err(e),
            }
        }
        Ok(read)
    }

    fn write_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        self.write_all_at(bytes, at)
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn set_size(&self, size: u64) -> io::Result<()> {
        self.set_len(size)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }
}

impl dyn DiskFile + '_ {
    pub(super) fn read_exact_at(&self, buffer: &mut [u8], at: u64) -> io::Result<()> {
        match self.read_at(buffer, at)? == buffer.len() {
            true => Ok(()),
            false => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }
}

impl dyn Disk {
    pub(super) fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let file = self.open(path, OpenMode::Read)?;
        let mut content = vec![0; file.size()? as usize];
        file.read_exact_at(&mut content, 0)?;
        Ok(content)
    }

    pub(super) fn exists(&self, path: &Path) -> bool {
        let absent = |e: io::Error| e.kind() == io::ErrorKind::NotFound;
        !self.open(path, OpenMode::Read).is_err_and(absent)
    }

    pub(super) fn remove_if_present(&self, path: &Path) -> io::Result<()> {
        match self.remove(path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
            done => done,
        }
    }

    pub(super) fn remove_dir_if_present(&self, path: &Path) -> io::Result<()> {
        match self.remove_dir_all(path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
            done => done,
        }
    }

    /// Replaces the file's contents atomically and durably.
    pub(super) fn write_atomic(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        let mut new = path.as_os_str().to_owned();
        new.push(".new");
        let new = Path::new(&new);
        let file = self.open(new, OpenMode::Empty)?;
        file.write_at(content, 0)?;
        file.sync()?;
        self.rename(new, path)?;
        self.sync_dir(path.parent().unwrap_or(path))
    }
}

/// Sequential reader or writer over a [`DiskFile`].
#[derive(Debug)]
pub(super) struct SequentialFile {
    file: Box<dyn DiskFile>,
    at: u64,
}

impl SequentialFile {
    pub(super) fn open(disk: &dyn Disk, path: &Path, mode: OpenMode) -> io::Result<Self> {
        let file = disk.open(path, mode)?;
        Ok(Self { file, at: 0 })
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }
}

impl Read for SequentialFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read_at(buffer, self.at)?;
        self.at += read as u64;
        Ok(read)
    }
}

/// Large files are synced after every this many bytes. The log shares the disk, and its next fsync waits for all
/// pending writes.
const MAX_UNSYNCED_BYTES: u64 = 16 << 20;

impl Write for SequentialFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write_at(bytes, self.at)?;
        let before = self.at;
        self.at += bytes.len() as u64;
        if before / MAX_UNSYNCED_BYTES != self.at / MAX_UNSYNCED_BYTES {
            self.file.sync()?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Runs blocking disk work without blocking the async runtime.
pub(super) async fn run_blocking<T: Send + 'static>(
    disk: &Arc<dyn Disk>,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let done = match disk.simulated_delay() {
        None => tokio::task::spawn_blocking(work).await,
        // Spawned so that, like a thread, it keeps running if the caller is cancelled.
        Some(delay) => {
            let later = async move {
                tokio::time::sleep(delay).await;
                work()
            };
            tokio::spawn(later).await
        }
    };
    done.map_err(io::Error::other)
}

/// Work on a dedicated thread. With a simulated disk it runs when joined.
pub(super) enum BackgroundJob<T> {
    Thread(std::thread::JoinHandle<T>),
    Later(Mutex<Box<dyn FnOnce() -> T + Send>>),
}

impl<T> fmt::Debug for BackgroundJob<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Beside").finish_non_exhaustive()
    }
}

impl<T: Send + 'static> BackgroundJob<T> {
    pub(super) fn start(disk: &dyn Disk, name: &str, work: impl FnOnce() -> T + Send + 'static) -> io::Result<Self> {
        if disk.simulated_delay().is_some() {
            return Ok(Self::Later(Mutex::new(Box::new(work))));
        }
        let thread = std::thread::Builder::new().name(name.into()).spawn(work)?;
        Ok(Self::Thread(thread))
    }

    /// Fails if the work panicked.
    pub(super) fn join(self) -> std::thread::Result<T> {
        match self {
            Self::Thread(thread) => thread.join(),
            Self::Later(work) => Ok(work.into_inner()()),
        }
    }
}
