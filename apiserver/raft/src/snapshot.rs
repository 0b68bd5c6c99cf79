//! Snapshot files: the full state at one log ID, in checksummed blocks.
//!
//! Owns `data_dir/snap`. A file is written under a temporary name, synced and renamed, so a file with its final name is
//! complete unless the disk corrupted it, which the checksums detect. The log is purged only up to a snapshot stored
//! here. A received snapshot gets its final name before openraft is told, because openraft purges the log immediately
//! and installs the snapshot in another task.

use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use prost::Message;
use proto::raft as pb;
use store::vault::{PlaintextVault, Vault};
use store::{Revision, StoreEntry};

use super::codec::{self, MalformedRecord};
use super::disk::{Disk, OpenMode, SequentialFile};
use super::start_error::{PathContext, StoreStartError};
use super::types::{self, LogId, SnapshotMeta, StoredMembership};

const MAGIC: [u8; 8] = *b"KEELSNP1";
/// A block is closed once it reaches this size.
const BLOCK_BYTES: usize = 256 << 10;
/// [`BLOCK_BYTES`] plus one maximum-size entry.
const MAX_BLOCK_BYTES: usize = 8 << 20;

/// The snapshot directory and its current snapshot.
#[derive(Debug)]
pub(super) struct SnapshotStore {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    vault: Arc<dyn Vault>,
    /// The newest snapshot whose state has been applied here. A file with a higher index was received and is about to
    /// be installed.
    current: Mutex<Option<(SnapshotMeta, PathBuf)>>,
    /// Held while the current snapshot changes: one task writes snapshots and another receives them.
    changing: Mutex<()>,
    /// Whether the current snapshot was found unreadable.
    is_damaged: AtomicBool,
}

pub(super) struct SnapshotHeader {
    pub(super) meta: SnapshotMeta,
    pub(super) revision: Revision,
}

impl SnapshotStore {
    /// Finds and verifies the newest snapshot. Corruption is returned separately, because the saved state may make up
    /// for it.
    pub(super) fn open(
        disk: &Arc<dyn Disk>,
        dir: &Path,
        vault: Arc<dyn Vault>,
    ) -> Result<(Self, Option<StoreStartError>), StoreStartError> {
        disk.create_dir_all(dir).with_path("create", dir)?;
        let mut names = Vec::new();
        for path in disk.list(dir).with_path("list", dir)? {
            match path.extension().and_then(|e| e.to_str()) {
                Some("snap") => names.push(path),
                Some("tmp") => disk.remove_if_present(&path).with_path("remove", &path)?,
                _ => {}
            }
        }
        // A killed process may have left a rename that is not durable yet, and the log is about to depend on it.
        disk.sync_dir(dir).with_path("sync", dir)?;
        names.sort();
        let (mut current, mut damage) = (None, None);
        while let (None, Some(path)) = (&current, names.pop()) {
            match read(&**disk, &path, &*vault, |_| {}) {
                Ok(head) => current = Some((head.meta, path)),
                Err(damaged @ StoreStartError::Damaged { .. }) => damage = damage.or(Some(damaged)),
                Err(e) => return Err(e),
            }
        }
        Ok((
            Self {
                disk: disk.clone(),
                dir: dir.to_owned(),
                vault,
                current: Mutex::new(current),
                changing: Mutex::default(),
                is_damaged: AtomicBool::default(),
            },
            damage,
        ))
    }

    pub(super) fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(super) fn vault(&self) -> &Arc<dyn Vault> {
        &self.vault
    }

    pub(super) fn current(&self) -> Option<(SnapshotMeta, PathBuf)> {
        self.current.lock().clone()
    }

    pub(super) fn last_log_id(&self) -> Option<LogId> {
        self.current.lock().as_ref().and_then(|(meta, _)| meta.last_log_id)
    }

    /// Records that the current snapshot is unreadable and cannot be sent to other members.
    pub(super) fn mark_corrupt(&self, error: &StoreStartError) {
        if !self.is_damaged.swap(true, Ordering::AcqRel) {
            tracing::warn!(%error, "rewriting the snapshot from memory; check this host's disk");
        }
    }

    pub(super) fn is_corrupt(&self) -> bool {
        self.is_damaged.load(Ordering::Acquire)
    }

    pub(super) fn current_size(&self) -> u64 {
        let size = |(_, path): (_, PathBuf)| self.disk.open(&path, OpenMode::Read)?.size();
        self.current().map_or(0, |current| size(current).unwrap_or(0))
    }

    /// A file name for a snapshot that is being written or received.
    pub(super) fn temporary_path(&self) -> PathBuf {
        self.dir.join(format!("{}.tmp", uuid::Uuid::new_v4().simple()))
    }

    /// Writes a snapshot and makes it the current one, durably.
    pub(super) fn write(
        &self,
        applied: Option<LogId>,
        membership: &StoredMembership,
        revision: Revision,
        entries: &[Arc<StoreEntry>],
    ) -> io::Result<SnapshotMeta> {
        let snapshot_id = format!(
            "{}-{revision}",
            applied.map_or_else(|| "0".to_owned(), |l| l.index.to_string())
        );
        let meta = SnapshotMeta {
            last_log_id: applied,
            last_membership: membership.clone(),
            snapshot_id,
        };
        let temporary = self.temporary_path();
        let written = write(&*self.disk, &temporary, &meta, revision, entries, &*self.vault);
        let written = written.and_then(|()| self.set_current(&temporary, &meta));
        if written.is_err() {
            // Free the disk space.
            self.disk.remove_if_present(&temporary)?;
        }
        written.map(|()| meta)
    }

    fn path(&self, meta: &SnapshotMeta) -> PathBuf {
        let index = meta.last_log_id.map_or(0, |l| l.index);
        self.dir.join(format!("{index:020}.snap"))
    }

    /// Durably renames a synced file to its final name, where startup finds it.
    pub(super) fn persist(&self, temporary: &Path, meta: &SnapshotMeta) -> io::Result<PathBuf> {
        let path = self.path(meta);
        if path != temporary {
            self.disk.rename(temporary, &path)?;
            self.disk.sync_dir(&self.dir)?;
        }
        Ok(path)
    }

    /// Makes a synced file the current snapshot and removes older ones. If a newer snapshot already exists, the file is
    /// removed instead.
    pub(super) fn set_current(&self, file: &Path, meta: &SnapshotMeta) -> io::Result<()> {
        let _one_at_a_time = self.changing.lock();
        if self.last_log_id() > meta.last_log_id {
            return self.disk.remove_if_present(file);
        }
        let path = self.persist(file, meta)?;
        *self.current.lock() = Some((meta.clone(), path.clone()));
        self.is_damaged.store(false, Ordering::Release);
        for old in self.disk.list(&self.dir)? {
            if old < path && old.extension().is_some_and(|e| e == "snap") {
                self.disk.remove_if_present(&old)?;
            }
        }
        Ok(())
    }

    /// Removes newer, corrupt snapshot files that the current one replaces.
    pub(super) fn remove_newer(&self) -> io::Result<()> {
        let Some((_, current)) = self.current() else {
            return Ok(());
        };
        for other in self.disk.list(&self.dir)? {
            if other > current && other.extension().is_some_and(|e| e == "snap") {
                self.disk.remove_if_present(&other)?;
            }
        }
        self.disk.sync_dir(&self.dir)
    }
}

fn write(
    disk: &dyn Disk,
    path: &Path,
    meta: &SnapshotMeta,
    revision: Revision,
    entries: &[Arc<StoreEntry>],
    vault: &dyn Vault,
) -> io::Result<()> {
    let mut file = BufWriter::with_capacity(BLOCK_BYTES, SequentialFile::open(disk, path, OpenMode::Empty)?);
    file.write_all(&MAGIC)?;
    let mut block = Vec::with_capacity(BLOCK_BYTES + (64 << 10));
    codec::put_bytes(&mut block, &meta_to_pb(meta).encode_to_vec());
    codec::put_number(&mut block, revision);
    codec::put_number(&mut block, entries.len() as u64);
    write_block(&mut file, &block)?;
    block.clear();
    for entry in entries {
        put_entry(&mut block, entry, vault);
        if block.len() >= BLOCK_BYTES {
            write_block(&mut file, &block)?;
            block.clear();
        }
    }
    if !block.is_empty() {
        write_block(&mut file, &block)?;
    }
    write_block(&mut file, &[])?;
    file.into_inner().map_err(io::IntoInnerError::into_error)?.sync()
}

fn write_block(out: &mut impl Write, block: &[u8]) -> io::Result<()> {
    let mut frame = Vec::with_capacity(block.len() + 8);
    append_frame(block, &mut frame);
    out.write_all(&frame)
}

/// Reads and verifies a whole snapshot, visiting its entries in key order.
pub(super) fn read(
    disk: &dyn Disk,
    path: &Path,
    vault: &dyn Vault,
    mut each: impl FnMut(StoreEntry),
) -> Result<SnapshotHeader, StoreStartError> {
    let mut file = BufReader::with_capacity(
        BLOCK_BYTES,
        SequentialFile::open(disk, path, OpenMode::Read).with_path("open", path)?,
    );
    read_magic(&mut file, path)?;
    let damaged = |MalformedRecord| StoreStartError::corrupt(path, "a block is malformed");
    let mut first = read_block(&mut file, path)?;
    let (head, count) = parse_header(&mut first).map_err(damaged)?;
    let mut found = 0u64;
    loop {
        let mut block = read_block(&mut file, path)?;
        if block.is_empty() {
            break;
        }
        while !block.is_empty() {
            each(decode_entry(&mut block, vault).map_err(|fault| fault.into_start_error(path))?);
            found += 1;
        }
    }
    if found != count {
        return Err(StoreStartError::corrupt(
            path,
            format!("{found} entries instead of {count}"),
        ));
    }
    Ok(head)
}

/// An encrypted entry starts with a zero length, which no object key has.
const ENCRYPTED_MARKER: u8 = 0;
/// Associated data for encrypted entries.
const ENCRYPTION_CONTEXT: &[u8] = b"snapshot";

#[derive(Debug)]
pub(super) enum SnapshotEntryError {
    Malformed,
    Sealed(String),
}

impl SnapshotEntryError {
    fn into_start_error(self, path: &Path) -> StoreStartError {
        match self {
            SnapshotEntryError::Malformed => StoreStartError::corrupt(path, "a block is malformed"),
            SnapshotEntryError::Sealed(why) => StoreStartError::Sealed {
                path: path.to_owned(),
                why,
            },
        }
    }
}

impl From<MalformedRecord> for SnapshotEntryError {
    fn from(_: MalformedRecord) -> Self {
        SnapshotEntryError::Malformed
    }
}

fn put_entry(block: &mut Vec<u8>, entry: &StoreEntry, vault: &dyn Vault) {
    let start = block.len();
    codec::put_entry(block, entry);
    if let Some(sealed) = vault.seal(&entry.key, ENCRYPTION_CONTEXT, &block[start..]) {
        block.truncate(start);
        block.push(ENCRYPTED_MARKER);
        codec::put_bytes(block, &sealed);
    }
}

fn decode_entry(block: &mut Bytes, vault: &dyn Vault) -> Result<StoreEntry, SnapshotEntryError> {
    if block.first() != Some(&ENCRYPTED_MARKER) {
        let entry = codec::entry(block)?;
        if vault.protects(&entry.key) {
            vault.mark_stale();
        }
        return Ok(entry);
    }
    codec::byte(block)?;
    let sealed = codec::bytes(block)?;
    let mut plain = vault
        .open(ENCRYPTION_CONTEXT, &sealed)
        .map(Bytes::from)
        .map_err(SnapshotEntryError::Sealed)?;
    Ok(codec::entry(&mut plain)?)
}

/// Decrypts a block with `from` and encrypts it with `to`.
fn reencrypt_block(mut block: Bytes, from: &dyn Vault, to: &dyn Vault) -> Result<Vec<u8>, SnapshotEntryError> {
    let mut out = Vec::with_capacity(block.len());
    while !block.is_empty() {
        put_entry(&mut out, &decode_entry(&mut block, from)?, to);
    }
    Ok(out)
}

/// Reads a snapshot file as decrypted chunks for another member's [`SnapshotReceiver`].
pub(super) struct SnapshotSender {
    file: BufReader<SequentialFile>,
    path: PathBuf,
    vault: Arc<dyn Vault>,
    is_past_header: bool,
    ended: bool,
}

impl SnapshotSender {
    pub(super) fn open(disk: &dyn Disk, path: PathBuf, vault: Arc<dyn Vault>) -> Result<Self, StoreStartError> {
        let file = SequentialFile::open(disk, &path, OpenMode::Read).with_path("open", &path)?;
        Ok(Self {
            file: BufReader::with_capacity(BLOCK_BYTES, file),
            path,
            vault,
            is_past_header: false,
            ended: false,
        })
    }

    /// The next chunk, or `None` after the last one.
    pub(super) fn next(&mut self) -> Result<Option<Vec<u8>>, StoreStartError> {
        if self.ended {
            return Ok(None);
        }
        let mut out = Vec::new();
        if !self.is_past_header {
            read_magic(&mut self.file, &self.path)?;
            out.extend(MAGIC);
            append_frame(&read_block(&mut self.file, &self.path)?, &mut out);
            self.is_past_header = true;
            return Ok(Some(out));
        }
        let block = read_block(&mut self.file, &self.path)?;
        let plain = reencrypt_block(block, &*self.vault, &PlaintextVault)
            .map_err(|fault| fault.into_start_error(&self.path))?;
        self.ended = plain.is_empty();
        append_frame(&plain, &mut out);
        Ok(Some(out))
    }
}

fn append_frame(block: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(&(block.len() as u32).to_le_bytes());
    out.extend_from_slice(&crc32c::crc32c(block).to_le_bytes());
    out.extend_from_slice(block);
}

/// Converts the output of another member's [`SnapshotSender`] to this member's on-disk form, encrypting as configured.
pub(super) struct SnapshotReceiver {
    vault: Arc<dyn Vault>,
    waiting: BytesMut,
    /// Whether the magic and header, which pass through unchanged, have been received.
    is_past_header: bool,
}

impl SnapshotReceiver {
    pub(super) fn new(vault: Arc<dyn Vault>) -> Self {
        Self {
            vault,
            waiting: BytesMut::new(),
            is_past_header: false,
        }
    }

    /// Consumes `bytes` and returns the data that is ready to be written.
    pub(super) fn feed(&mut self, bytes: &[u8]) -> Result<Vec<u8>, SnapshotEntryError> {
        self.waiting.extend_from_slice(bytes);
        let mut out = Vec::new();
        loop {
            let before = if self.is_past_header { 0 } else { MAGIC.len() };
            let Some(len) = self.waiting.get(before..before + 4) else {
                return Ok(out);
            };
            let len = u32::from_le_bytes(len.try_into().map_err(|_| SnapshotEntryError::Malformed)?) as usize;
            if len > MAX_BLOCK_BYTES {
                return Err(SnapshotEntryError::Malformed);
            }
            if self.waiting.len() < before + 8 + len {
                return Ok(out);
            }
            let frame = self.waiting.split_to(before + 8 + len).freeze();
            if self.is_past_header {
                let block = frame.slice(8..);
                if crc32c::crc32c(&block).to_le_bytes() != frame[4..8] {
                    return Err(SnapshotEntryError::Malformed);
                }
                append_frame(&reencrypt_block(block, &PlaintextVault, &*self.vault)?, &mut out);
            } else {
                out.extend_from_slice(&frame);
                self.is_past_header = true;
            }
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.waiting.is_empty()
    }
}

fn read_magic(file: &mut impl Read, path: &Path) -> Result<(), StoreStartError> {
    let mut magic = [0; 8];
    if file.read_exact(&mut magic).is_err() || magic != MAGIC {
        return Err(StoreStartError::corrupt(path, "not a snapshot"));
    }
    Ok(())
}

fn read_block(file: &mut impl Read, path: &Path) -> Result<Bytes, StoreStartError> {
    let cut = |_| StoreStartError::corrupt(path, "the file is truncated");
    let mut header = [0; 8];
    file.read_exact(&mut header).map_err(cut)?;
    let [len, crc] = [&header[..4], &header[4..]].map(|b| u32::from_le_bytes(b.try_into().unwrap_or_default()));
    if len as usize > MAX_BLOCK_BYTES {
        return Err(StoreStartError::corrupt(path, "a block has an invalid length"));
    }
    let mut block = vec![0; len as usize];
    file.read_exact(&mut block).map_err(cut)?;
    if crc32c::crc32c(&block) != crc {
        return Err(StoreStartError::corrupt(path, "a block has a bad checksum"));
    }
    Ok(block.into())
}

fn parse_header(block: &mut Bytes) -> Result<(SnapshotHeader, u64), MalformedRecord> {
    let meta = pb::SnapshotOpen::decode(codec::bytes(block)?).map_err(|_| MalformedRecord)?;
    let head = SnapshotHeader {
        meta: meta_from_pb(meta)?,
        revision: codec::number(block)?,
    };
    Ok((head, codec::number(block)?))
}

/// Snapshot metadata as stored and sent. The sender fills in the vote and the length.
pub(super) fn meta_to_pb(meta: &SnapshotMeta) -> pb::SnapshotOpen {
    pb::SnapshotOpen {
        vote: None,
        last_log_id: meta.last_log_id.as_ref().map(types::log_id_to_pb),
        last_membership: Some(types::stored_membership_to_pb(&meta.last_membership)),
        snapshot_id: meta.snapshot_id.clone(),
        length: 0,
    }
}

pub(super) fn meta_from_pb(open: pb::SnapshotOpen) -> Result<SnapshotMeta, MalformedRecord> {
    Ok(SnapshotMeta {
        last_log_id: types::optional_log_id(open.last_log_id)?,
        last_membership: types::stored_membership_from_pb(open.last_membership)?,
        snapshot_id: open.snapshot_id,
    })
}
