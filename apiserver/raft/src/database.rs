//! On-disk database that holds the applied state between a clean shutdown and the next start.

use std::fs::File;
use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;

/// Large segments keep large values out of sled's blob files.
const SLED_SEGMENT_BYTES: usize = 8 << 20;
/// Small, because the state is read once at startup and only written afterwards.
const SLED_CACHE_BYTES: u64 = 16 << 20;

/// A key and its new value, or `None` to delete the key.
pub type RecordChange = (Vec<u8>, Option<Vec<u8>>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DatabaseTable {
    /// Current objects.
    Objects,
    /// Recent changes to objects.
    History,
}

/// Ordered key-value storage. Errors are plain strings because the response to any failure is to rewrite the state.
pub trait StateDatabase: Send {
    /// Applies the changes atomically.
    fn write(&self, table: DatabaseTable, changes: Vec<RecordChange>) -> Result<(), String>;
    /// Visits all records in key order, stopping at the first error from `each`. Each value has its own allocation.
    /// The ascending `split_keys` divide the table into ranges that may be loaded in parallel.
    fn read(
        &self,
        table: DatabaseTable,
        split_keys: &[Bytes],
        each: &mut dyn FnMut(&[u8], Bytes) -> Result<(), String>,
    ) -> Result<(), String>;
    fn clear(&self, table: DatabaseTable) -> Result<(), String>;
    /// Makes all writes durable and closes the database.
    fn close(self: Box<Self>) -> Result<(), String>;
}

/// [`StateDatabase`] backed by sled 0.34.
pub(super) struct SledDatabase {
    db: sled::Db,
    objects: sled::Tree,
    history: sled::Tree,
    path: PathBuf,
    /// Last, so that it is dropped after sled.
    _cleanup: DeferredCleanup,
}

fn error_to_string(e: sled::Error) -> String {
    e.to_string()
}

impl SledDatabase {
    pub(super) fn open(path: &Path) -> Result<Self, String> {
        let config = sled::Config::new()
            .path(path)
            .cache_capacity(SLED_CACHE_BYTES)
            .segment_size(SLED_SEGMENT_BYTES);
        // Background flushes would needlessly compete with the Raft log for disk I/O.
        let db = config.flush_every_ms(None).open().map_err(error_to_string)?;
        let objects = db.open_tree("objects").map_err(error_to_string)?;
        let history = db.open_tree("history").map_err(error_to_string)?;
        Ok(Self {
            db,
            objects,
            history,
            path: path.to_owned(),
            _cleanup: DeferredCleanup,
        })
    }

    fn tree(&self, table: DatabaseTable) -> &sled::Tree {
        match table {
            DatabaseTable::Objects => &self.objects,
            DatabaseTable::History => &self.history,
        }
    }
}

impl StateDatabase for SledDatabase {
    fn write(&self, table: DatabaseTable, changes: Vec<RecordChange>) -> Result<(), String> {
        let mut batch = sled::Batch::default();
        for (key, value) in changes {
            match value {
                Some(value) => batch.insert(key, value),
                None => batch.remove(key),
            }
        }
        self.tree(table).apply_batch(batch).map_err(error_to_string)
    }

    fn read(
        &self,
        table: DatabaseTable,
        split_keys: &[Bytes],
        each: &mut dyn FnMut(&[u8], Bytes) -> Result<(), String>,
    ) -> Result<(), String> {
        let tree = self.tree(table);
        let starts = std::iter::once(Bound::Unbounded).chain(split_keys.iter().cloned().map(Bound::Included));
        let ends = split_keys
            .iter()
            .cloned()
            .map(Bound::Excluded)
            .chain([Bound::Unbounded]);
        std::thread::scope(|scope| {
            let mut loaders = Vec::new();
            for range in starts.zip(ends) {
                let load = move || tree.range(range).collect::<sled::Result<Vec<_>>>();
                let loader = std::thread::Builder::new().name("store-load".into());
                loaders.push(loader.spawn_scoped(scope, load).map_err(|e| e.to_string())?);
            }
            for loader in loaders {
                let records = loader.join().map_err(|_| "sled panicked")?;
                for (key, value) in records.map_err(error_to_string)? {
                    each(&key, Bytes::from_owner(value))?;
                }
            }
            Ok(())
        })
    }

    fn clear(&self, table: DatabaseTable) -> Result<(), String> {
        self.tree(table).clear().map_err(error_to_string)
    }

    /// Flushing in sled 0.34 does not fsync, so the files are synced explicitly.
    fn close(self: Box<Self>) -> Result<(), String> {
        self.db.flush().map_err(error_to_string)?;
        let path = self.path.clone();
        drop(self);
        wait_for_unlock(&path).map_err(|e| e.to_string())?;
        sync_all(&path).map_err(|e| e.to_string())
    }
}

/// sled frees its pages and its segment buffer during later operations, and a closed database has none.
struct DeferredCleanup;

impl Drop for DeferredCleanup {
    fn drop(&mut self) {
        // Each flush advances the epoch and frees a few hundred objects.
        for _ in 0..256 {
            crossbeam_epoch::pin().flush();
        }
    }
}

/// sled's background threads keep its file locked a little longer than its handle, which would fail the next open.
fn wait_for_unlock(dir: &Path) -> io::Result<()> {
    let file = File::open(dir.join("db"))?;
    for _ in 0..200 {
        if file.try_lock().is_ok() {
            return file.unlock();
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(())
}

/// Recursively fsyncs all files and directories under `dir`.
fn sync_all(dir: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            sync_all(&path)?;
        } else {
            File::open(&path)?.sync_all()?;
        }
    }
    File::open(dir)?.sync_all()
}
