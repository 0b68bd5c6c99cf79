//! A log segment file: a header followed by checksummed records, in pre-written space.
//!
//! The file is zero-filled on creation, so an append changes no metadata and cannot hit a full disk. (A synced 1 KiB
//! append took 35 us of CPU and 0.11 ms on such a file, 58 us and 0.12 ms on one that was only allocated, and 133 us or
//! more on a growing one.)
//!
//! A record is `length, crc32c, payload`. The checksum is seeded with the file's first index, so a record is invalid in
//! any other file. A zero length ends the records. Transactions that touch an object configured for encryption are
//! encrypted.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use openraft::{CommittedLeaderId, EntryPayload};
use prost::Message;
use store::TxnOp;
use store::vault::{self, Vault};

use super::codec::{self, MalformedRecord};
use super::disk::{BackgroundJob, Disk, DiskFile, OpenMode};
use super::start_error::{PathContext, StoreStartError};
use super::types::{self, Entry, LogId, TxnBatch};

const MAGIC: [u8; 8] = *b"KEELLOG1";
pub(super) const HEADER_BYTES: u32 = 64;
const RECORD_HEADER_BYTES: usize = 8;
/// Maximum size of a record beyond its transactions.
pub(super) const RECORD_OVERHEAD: usize = RECORD_HEADER_BYTES + 64 + vault::MAX_OVERHEAD_BYTES;

/// Larger writes get larger folios in the page cache, and each append and sync then visits every block of its folio.
const FILL_WRITE_BYTES: u32 = 64 << 10;

const BLANK: u8 = 0;
const TRANSACTIONS: u8 = 1;
const MEMBERSHIP: u8 = 2;
const ENCRYPTED_TRANSACTIONS: u8 = 3;
/// Associated data for encrypted records.
const ENCRYPTION_CONTEXT: &[u8] = b"log";

/// An open segment. Its entries are `first..first + positions.len()`.
#[derive(Debug)]
pub(super) struct LogSegment {
    pub(super) first: u64,
    /// The entry before the first one.
    pub(super) prev: Option<LogId>,
    pub(super) path: PathBuf,
    file: Box<dyn DiskFile>,
    /// Offset of each record.
    positions: Vec<u32>,
    /// Offset for the next record.
    end: u32,
    /// File size in bytes.
    capacity: u32,
    vault: Arc<dyn Vault>,
}

/// The result of opening a segment.
pub(super) struct OpenedSegment {
    pub(super) segment: LogSegment,
    /// All entries, or those after the last one that could not be decrypted.
    pub(super) entries: Vec<Entry>,
    pub(super) last: Option<LogId>,
    /// The last entry that could not be decrypted, and why.
    pub(super) unreadable: Option<(LogId, String)>,
    /// The highest commit index in any record.
    pub(super) committed: Option<u64>,
    /// Whether invalid data follows the last record.
    pub(super) garbage: bool,
}

pub(super) fn file_name(first: u64) -> String {
    format!("{first:020}.log")
}

/// A zero-filled file that becomes the next segment.
#[derive(Debug)]
pub(super) struct SpareSegment {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    capacity: u32,
    state: SpareSegmentState,
}

#[derive(Debug)]
enum SpareSegmentState {
    Absent,
    /// A background thread is writing it.
    Filling(BackgroundJob<io::Result<()>>),
    Ready,
}

impl SpareSegment {
    pub(super) fn new(disk: Arc<dyn Disk>, path: PathBuf, capacity: u32) -> Self {
        Self {
            disk,
            path,
            capacity,
            state: SpareSegmentState::Absent,
        }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Starts filling the file in the background. Errors surface when the file is needed.
    pub(super) fn start_filling(&mut self) {
        if matches!(self.state, SpareSegmentState::Absent) {
            let (disk, path, capacity) = (self.disk.clone(), self.path.clone(), self.capacity);
            let filling =
                BackgroundJob::start(&*self.disk, "store-spare", move || preallocate(&*disk, &path, capacity));
            if let Ok(filling) = filling {
                self.state = SpareSegmentState::Filling(filling);
            }
        }
    }

    /// Blocks until the file is ready.
    pub(super) fn ensure_ready(&mut self) -> io::Result<()> {
        match std::mem::replace(&mut self.state, SpareSegmentState::Absent) {
            SpareSegmentState::Ready => {}
            SpareSegmentState::Absent => preallocate(&*self.disk, &self.path, self.capacity)?,
            SpareSegmentState::Filling(filling) => {
                filling
                    .join()
                    .unwrap_or_else(|_| Err(io::Error::other("filling a log segment panicked")))?;
            }
        }
        self.state = SpareSegmentState::Ready;
        Ok(())
    }

    /// Called once the file has become a segment.
    pub(super) fn mark_used(&mut self) {
        self.state = SpareSegmentState::Absent;
    }
}

impl Drop for SpareSegment {
    /// Joins the thread, which must not touch the directory after the log is closed.
    fn drop(&mut self) {
        if let SpareSegmentState::Filling(filling) = std::mem::replace(&mut self.state, SpareSegmentState::Absent)
            && !matches!(filling.join(), Ok(Ok(())))
        {
            tracing::debug!(path = %self.path.display(), "cannot preallocate the next log segment");
        }
    }
}

fn preallocate(disk: &dyn Disk, path: &Path, capacity: u32) -> io::Result<()> {
    let written = fill_with_zeros(disk, path, capacity);
    if written.is_err() {
        // Free the space taken by the partial file.
        let _ = disk.remove(path);
    }
    written
}

fn fill_with_zeros(disk: &dyn Disk, path: &Path, capacity: u32) -> io::Result<()> {
    let file = disk.open(path, OpenMode::Empty)?;
    write_zeros(&*file, 0, capacity)?;
    file.sync()
}

fn write_zeros(file: &dyn DiskFile, start: u32, end: u32) -> io::Result<()> {
    let zeros = vec![0; FILL_WRITE_BYTES as usize];
    for offset in (start..end).step_by(zeros.len()) {
        let count = zeros.len().min((end - offset) as usize);
        file.write_at(&zeros[..count], u64::from(offset))?;
    }
    Ok(())
}

impl LogSegment {
    /// Turns a preallocated file into the segment that starts at `first`, after `prev`. The caller syncs the directory.
    pub(super) fn create(
        disk: &dyn Disk,
        dir: &Path,
        prepared: &Path,
        first: u64,
        prev: Option<LogId>,
        vault: Arc<dyn Vault>,
    ) -> io::Result<Self> {
        let path = dir.join(file_name(first));
        let file = disk.open(prepared, OpenMode::Existing)?;
        file.write_at(&encode_header(first, prev), 0)?;
        file.sync()?;
        let capacity = u32::try_from(file.size()?).unwrap_or(u32::MAX);
        disk.rename(prepared, &path)?;
        Ok(Self {
            first,
            prev,
            path,
            file,
            positions: Vec::new(),
            end: HEADER_BYTES,
            capacity,
            vault,
        })
    }

    /// Reads a segment. The caller checks whether its records end too early.
    pub(super) fn open(disk: &dyn Disk, path: &Path, vault: Arc<dyn Vault>) -> Result<OpenedSegment, StoreStartError> {
        let file = disk.open(path, OpenMode::Existing).with_path("open", path)?;
        let content = Bytes::from(disk.read(path).with_path("read", path)?);
        let (first, prev) = parse_header(&content).ok_or_else(|| StoreStartError::corrupt(path, "bad header"))?;
        if path.file_name().and_then(|n| n.to_str()) != Some(&file_name(first)) {
            return Err(StoreStartError::corrupt(
                path,
                format!("the header belongs to {}", file_name(first)),
            ));
        }
        let capacity =
            u32::try_from(content.len()).map_err(|_| StoreStartError::corrupt(path, "larger than a segment"))?;
        let segment = Self {
            first,
            prev,
            path: path.to_owned(),
            file,
            positions: Vec::new(),
            end: HEADER_BYTES,
            capacity,
            vault,
        };
        let mut opened = OpenedSegment {
            segment,
            entries: Vec::new(),
            last: None,
            unreadable: None,
            committed: None,
            garbage: false,
        };
        opened.scan(&content)?;
        Ok(opened)
    }

    /// The index after the last entry.
    pub(super) fn next_index(&self) -> u64 {
        self.first + self.positions.len() as u64
    }

    pub(super) fn end(&self) -> u32 {
        self.end
    }

    /// The offset of the record for `index`, or the end if there is none.
    pub(super) fn position(&self, index: u64) -> u32 {
        self.positions
            .get(index.saturating_sub(self.first) as usize)
            .copied()
            .unwrap_or(self.end)
    }

    pub(super) fn capacity(&self) -> u32 {
        self.capacity
    }

    pub(super) fn free_bytes(&self) -> usize {
        (self.capacity - self.end) as usize
    }

    /// Encodes a record into `out`, for [`LogSegment::write`].
    pub(super) fn encode(&self, entry: &Entry, committed: u64, out: &mut Vec<u8>) {
        let start = out.len();
        out.extend_from_slice(&[0; RECORD_HEADER_BYTES]);
        encode_entry(entry, committed, &*self.vault, out);
        let payload = start + RECORD_HEADER_BYTES;
        let len = (out.len() - payload) as u32;
        let crc = checksum(self.first, &out[payload..]);
        out[start..start + 4].copy_from_slice(&len.to_le_bytes());
        out[start + 4..payload].copy_from_slice(&crc.to_le_bytes());
    }

    /// Appends records without syncing. `lengths` holds the length of each record.
    pub(super) fn write(&mut self, records: &[u8], lengths: &[u32]) -> io::Result<()> {
        if records.len() > self.free_bytes() {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                "the record does not fit the log segment",
            ));
        }
        self.file.write_at(records, u64::from(self.end))?;
        for len in lengths {
            self.positions.push(self.end);
            self.end += len;
        }
        Ok(())
    }

    /// Rewrites and syncs the records from offset `from` on. After a failed fsync the kernel may serve them from the
    /// page cache and consider them clean, so data read at this startup could be gone at the next.
    pub(super) fn make_durable(&self, from: u32) -> io::Result<()> {
        if from >= self.end {
            return Ok(());
        }
        let mut records = vec![0; (self.end - from) as usize];
        self.file.read_exact_at(&mut records, u64::from(from))?;
        self.file.write_at(&records, u64::from(from))?;
        self.sync()
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }

    /// Reads entries `from..to`, which must be in this segment.
    pub(super) fn read(&self, from: u64, to: u64) -> io::Result<Vec<Entry>> {
        let opened = |record: SegmentRecord| {
            let index = record.log_id.index;
            record
                .entry
                .map_err(|why| io::Error::new(io::ErrorKind::InvalidData, format!("record {index}: {why}")))
        };
        self.records(from, to)?.into_iter().map(opened).collect()
    }

    /// The log ID of an entry, which must be in this segment.
    pub(super) fn log_id(&self, index: u64) -> io::Result<Option<LogId>> {
        Ok(self.records(index, index + 1)?.first().map(|record| record.log_id))
    }

    fn records(&self, from: u64, to: u64) -> io::Result<Vec<SegmentRecord>> {
        let (start, end) = (self.position(from), self.position(to));
        let mut content = vec![0; (end - start) as usize];
        self.file.read_exact_at(&mut content, u64::from(start))?;
        let content = Bytes::from(content);
        let damaged = |index| io::Error::new(io::ErrorKind::InvalidData, format!("record {index} is corrupt"));
        let mut at = 0;
        let mut records = Vec::with_capacity((to - from) as usize);
        for index in from..to {
            let record = parse_record(self.first, &content.slice(at..), &*self.vault).ok_or_else(|| damaged(index))?;
            if record.log_id.index != index {
                return Err(damaged(index));
            }
            at += record.len as usize;
            records.push(record);
        }
        Ok(records)
    }

    /// Removes the entries from `index` on, durably.
    pub(super) fn truncate(&mut self, index: u64) -> io::Result<()> {
        let keep = index.saturating_sub(self.first) as usize;
        if let Some(end) = self.positions.get(keep).copied() {
            self.end = end;
            self.positions.truncate(keep);
        }
        self.clear_tail(self.capacity)
    }

    /// Zero-fills from the last record up to `capacity`. If the disk is full, the segment stays shorter.
    pub(super) fn clear_tail(&mut self, capacity: u32) -> io::Result<()> {
        self.file.set_size(u64::from(self.end))?;
        self.capacity = match write_zeros(&*self.file, self.end, capacity) {
            Ok(()) => capacity.max(self.end),
            Err(e) if super::start_error::is_disk_full(&e) => self.end,
            Err(e) => return Err(e),
        };
        self.file.set_size(u64::from(self.capacity))?;
        self.file.sync()
    }
}

impl OpenedSegment {
    fn scan(&mut self, content: &Bytes) -> Result<(), StoreStartError> {
        let segment = &mut self.segment;
        loop {
            let rest = content.slice(segment.end as usize..);
            let Some(found) = parse_record(segment.first, &rest, &*segment.vault) else {
                self.garbage = rest.iter().any(|b| *b != 0);
                return if self.garbage {
                    self.check_for_lost_records(&rest)
                } else {
                    Ok(())
                };
            };
            let index = found.log_id.index;
            if index != segment.next_index() {
                return Err(StoreStartError::corrupt(
                    &segment.path,
                    format!("entry {index} is out of order"),
                ));
            }
            segment.positions.push(segment.end);
            segment.end += found.len;
            self.committed = self.committed.max(Some(found.committed));
            self.last = Some(found.log_id);
            match found.entry {
                Ok(entry) => self.entries.push(entry),
                Err(why) => {
                    self.entries.clear();
                    self.unreadable = Some((found.log_id, why));
                }
            }
        }
    }

    /// Valid records after an invalid one may mean that it was once durable. Alternatively, a power loss interrupted a
    /// multi-record append: the kernel may write pages in any order, and an unwritten page is still all zeros.
    fn check_for_lost_records(&self, rest: &Bytes) -> Result<(), StoreStartError> {
        let next = self.segment.next_index();
        if has_flipped_bit(self.segment.first, rest, self.segment.end as usize) {
            return Err(StoreStartError::corrupt(
                &self.segment.path,
                format!("entry {next} has a bad checksum"),
            ));
        }
        let mut later = (1..rest.len().saturating_sub(RECORD_HEADER_BYTES)).filter_map(|at| {
            let mut index = rest.slice(at + RECORD_HEADER_BYTES..);
            let plausible = codec::number(&mut index).is_ok_and(|i| i > next && i < next + 10_000);
            let found =
                plausible.then(|| parse_record(self.segment.first, &rest.slice(at..), &*self.segment.vault))??;
            Some((at, found.committed))
        });
        let Some((found, committed)) = later.next() else {
            return Ok(());
        };
        // An entry that was committed when a later record was written must have been durable. 0 also means that
        // nothing was committed.
        let covers = |committed: u64| committed >= next.max(1);
        let was_there = covers(committed) || later.any(|(_, committed)| covers(committed));
        if !was_there && has_lost_sector(&rest[..found], self.segment.end as usize) {
            return Ok(());
        }
        Err(StoreStartError::corrupt(
            &self.segment.path,
            format!("entry {next} has a bad checksum"),
        ))
    }
}

/// The unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;

/// Whether `bytes`, at file offset `position`, contain a sector or the tail of one that is all zeros.
fn has_lost_sector(bytes: &[u8], position: usize) -> bool {
    let ends = (0..=bytes.len()).filter(|at| *at > 0 && (position + at).is_multiple_of(SECTOR_BYTES));
    let mut sectors = ends.map(|end| &bytes[end.saturating_sub(SECTOR_BYTES)..end]);
    sectors.any(|sector| sector.iter().all(|byte| *byte == 0))
}

/// Whether `bytes`, at file offset `position`, start with a record that is valid except for one bit. A torn write
/// cannot cause that, so the record may have been acknowledged, even if it is the last one and beyond the durability
/// mark.
fn has_flipped_bit(first: u64, bytes: &[u8], position: usize) -> bool {
    /// CRC-32C, least significant bit first.
    const POLYNOMIAL: u32 = 0x82f6_3b78;
    let Some((header, rest)) = bytes.split_first_chunk::<RECORD_HEADER_BYTES>() else {
        return false;
    };
    let header = u64::from_le_bytes(*header);
    let (length, crc) = (header as u32, (header >> 32) as u32);
    let difference = |length: u32| {
        let payload = rest.get(..length as usize).filter(|payload| !payload.is_empty())?;
        let end = (position + RECORD_HEADER_BYTES + payload.len()).next_multiple_of(SECTOR_BYTES) - position;
        let is_torn = has_lost_sector(&bytes[..end.min(bytes.len())], position);
        (!is_torn).then(|| checksum(first, payload) ^ crc)
    };
    // A bit's effect on the checksum depends only on its distance from the end: first the checksum's own bits, then
    // the payload's.
    let effects = std::iter::successors(Some(1u32 << 31), |effect| {
        Some((effect >> 1) ^ ((effect & 1) * POLYNOMIAL))
    });
    let mut effects = effects.take(32 + 8 * length as usize);
    difference(length).is_some_and(|difference| effects.any(|effect| effect == difference))
        || (0..32).any(|bit| difference(length ^ (1 << bit)) == Some(0))
}

fn checksum(first: u64, payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&first.to_le_bytes()), payload)
}

struct SegmentRecord {
    log_id: LogId,
    committed: u64,
    /// Length including the header.
    len: u32,
    /// The entry, or why it cannot be decrypted.
    entry: Result<Entry, String>,
}

/// Parses the record at the start of `input`.
fn parse_record(first: u64, input: &Bytes, vault: &dyn Vault) -> Option<SegmentRecord> {
    let len = u32::from_le_bytes(input.get(..4)?.try_into().ok()?);
    let crc = u32::from_le_bytes(input.get(4..RECORD_HEADER_BYTES)?.try_into().ok()?);
    let end = RECORD_HEADER_BYTES.checked_add(len as usize)?;
    if len == 0 || end > input.len() {
        return None;
    }
    let payload = input.slice(RECORD_HEADER_BYTES..end);
    if checksum(first, &payload) != crc {
        return None;
    }
    decode_entry(payload, end as u32, vault).ok()
}

/// The key of an object in the batch that requires encryption. A batch is encrypted as a whole.
fn first_protected_key(batch: &Bytes, vault: &dyn Vault) -> Option<String> {
    let txns = codec::decode_batch(batch.clone()).ok()?;
    let mut ops = txns.into_iter().flat_map(|txn| txn.ops);
    ops.find_map(|op| match op {
        TxnOp::Put { key, .. } if vault.protects(&key) => Some(key),
        _ => None,
    })
}

fn encode_entry(entry: &Entry, committed: u64, vault: &dyn Vault, out: &mut Vec<u8>) {
    codec::put_number(out, entry.log_id.index);
    codec::put_number(out, entry.log_id.leader_id.term);
    codec::put_number(out, entry.log_id.leader_id.node_id);
    codec::put_number(out, committed);
    match &entry.payload {
        EntryPayload::Blank => out.push(BLANK),
        EntryPayload::Normal(batch) => {
            match first_protected_key(&batch.0, vault).and_then(|key| vault.seal(&key, ENCRYPTION_CONTEXT, &batch.0)) {
                Some(sealed) => {
                    out.push(ENCRYPTED_TRANSACTIONS);
                    out.extend_from_slice(&sealed);
                }
                None => {
                    out.push(TRANSACTIONS);
                    out.extend_from_slice(&batch.0);
                }
            }
        }
        EntryPayload::Membership(membership) => {
            out.push(MEMBERSHIP);
            out.extend_from_slice(&types::membership_to_pb(membership).encode_to_vec());
        }
    }
}

fn decode_entry(mut input: Bytes, len: u32, vault: &dyn Vault) -> Result<SegmentRecord, MalformedRecord> {
    let index = codec::number(&mut input)?;
    let leader = CommittedLeaderId::new(codec::number(&mut input)?, codec::number(&mut input)?);
    let committed = codec::number(&mut input)?;
    let payload = match codec::byte(&mut input)? {
        BLANK => Ok(EntryPayload::Blank),
        TRANSACTIONS => Ok(EntryPayload::Normal(TxnBatch(input))),
        ENCRYPTED_TRANSACTIONS => vault
            .open(ENCRYPTION_CONTEXT, &input)
            .map(|batch| EntryPayload::Normal(TxnBatch(batch.into()))),
        MEMBERSHIP => {
            let membership = proto::raft::Membership::decode(input).map_err(|_| MalformedRecord)?;
            Ok(EntryPayload::Membership(types::membership_from_pb(membership)))
        }
        _ => return Err(MalformedRecord),
    };
    let log_id = LogId::new(leader, index);
    Ok(SegmentRecord {
        log_id,
        committed,
        len,
        entry: payload.map(|payload| Entry { log_id, payload }),
    })
}

fn encode_header(first: u64, prev: Option<LogId>) -> [u8; HEADER_BYTES as usize] {
    let mut header = [0; HEADER_BYTES as usize];
    header[..8].copy_from_slice(&MAGIC);
    header[8..16].copy_from_slice(&first.to_le_bytes());
    if let Some(prev) = prev {
        header[16] = 1;
        header[24..32].copy_from_slice(&prev.leader_id.term.to_le_bytes());
        header[32..40].copy_from_slice(&prev.leader_id.node_id.to_le_bytes());
    }
    let crc = crc32c::crc32c(&header[..60]);
    header[60..].copy_from_slice(&crc.to_le_bytes());
    header
}

fn parse_header(content: &[u8]) -> Option<(u64, Option<LogId>)> {
    let found = content.get(..HEADER_BYTES as usize)?;
    let number = |at: usize| u64::from_le_bytes(found[at..at + 8].try_into().unwrap_or_default());
    let first = number(8);
    let prev = match found[16] {
        1 => Some(LogId::new(
            CommittedLeaderId::new(number(24), number(32)),
            first.checked_sub(1)?,
        )),
        _ => None,
    };
    (encode_header(first, prev) == *found).then_some((first, prev))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bit_flip_is_distinguished_from_torn_write() {
        let payload = [1; 505];
        let mut file = [
            &505u32.to_le_bytes()[..],
            &checksum(7, &payload).to_le_bytes(),
            &payload,
        ]
        .concat();
        let bits = file.len() * 8;
        file.resize(4 * SECTOR_BYTES, 0);
        for bit in 0..bits {
            let mut flipped = file.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(has_flipped_bit(7, &flipped, 100), "bit {bit}");
        }
        // The record's part in the next sector has only a single bit set.
        for position in [0, 100, 511] {
            for lost in [0..SECTOR_BYTES - position, SECTOR_BYTES - position..file.len()] {
                let mut torn = file.clone();
                torn[lost].fill(0);
                assert!(!has_flipped_bit(7, &torn, position), "at {position}");
            }
        }
    }
}
