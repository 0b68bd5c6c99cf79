//! The Raft log, which makes acknowledged writes durable.
//!
//! Owns `data_dir/raft`: the segments ([`super::segment`]), the vote and the durability mark. An append writes, fsyncs
//! and only then reports success; the mark then records, without its own fsync, how far the log is known to be durable.
//! Startup can thus distinguish a torn tail (after the mark: never acknowledged, truncated) from corruption (before the
//! mark: startup fails and names the file).
//!
//! Why not a crate: raft-engine 0.4.2, the only well-maintained candidate, targets many Raft groups in one log, with
//! rewriting, compression and recovery on a thread pool; this is one group with one writer. It also pulls in LZ4 in C,
//! rayon, protobuf 2 and second copies of prometheus and nix.
//!
//! Disk space is reserved before each proposal ([`LogStore::reserve`]), because openraft cannot survive an append that
//! hits a full disk. A read error aborts the process: openraft 0.9 could otherwise send a malformed append to a
//! follower.

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use openraft::storage::{LogFlushed, LogState, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend, RaftLogReader, StorageIOError};
use parking_lot::Mutex;
use store::vault::Vault;

use super::disk::{Disk, DiskFile, OpenMode};
use super::metrics::RaftMetrics;
use super::segment::{self, LogSegment, OpenedSegment, RECORD_OVERHEAD, SpareSegment};
use super::start_error::{PathContext, StoreStartError};
use super::types::{Entry, LogId, StorageError, TypeConfig, Vote, entry_size};
use super::vote::VoteFile;

/// Size of the in-memory entry cache used for applying and replicating.
const CACHE_BYTES: usize = 4 << 20;
/// Its size while less than this is appended per maintenance interval.
pub(super) const QUIET_CACHE_BYTES: usize = 256 << 10;
/// Size limit of one read for replication.
const MAX_READ_BYTES: usize = 1 << 20;
/// Space that client writes leave free for openraft's own entries (blank entries, memberships).
const HEADROOM_BYTES: usize = 64 << 10;

/// The log, shared by openraft's core, its replication tasks and the batcher.
#[derive(Debug, Clone)]
pub(crate) struct LogStore {
    inner: Arc<Mutex<LogStoreInner>>,
    /// Kept outside the lock: every write reads it, and the lock is held during fsync.
    segment_bytes: u32,
    status: Arc<LogStatus>,
}

/// Log state that can be read without the log's lock.
#[derive(Debug, Default)]
pub(super) struct LogStatus {
    /// Whether the newest membership in the log is this member alone.
    sole_voter: AtomicBool,
    caught_up: AtomicBool,
    /// Bytes in the log after the snapshot at startup, plus those appended since.
    pub(super) appended: AtomicU64,
    node_id: u64,
}

impl LogStatus {
    /// Whether this member may serve reads without contacting its peers.
    ///
    /// A sole voter acknowledges only what it has applied and no other member can lead, so its state is linearizable
    /// once it has caught up after startup.
    pub(super) fn reads_are_local(&self) -> bool {
        self.sole_voter.load(Ordering::Acquire) && self.caught_up.load(Ordering::Acquire)
    }

    pub(super) fn is_sole_voter(&self) -> bool {
        self.sole_voter.load(Ordering::Acquire)
    }

    /// Records that a ReadIndex round has succeeded.
    pub(super) fn mark_caught_up(&self) {
        self.caught_up.store(true, Ordering::Release);
        // This order ensures that a concurrently appended membership is not missed.
        if !self.is_sole_voter() {
            self.caught_up.store(false, Ordering::Release);
        }
    }

    /// A membership takes effect when appended, so this must be called before it is replicated.
    pub(super) fn set_membership(&self, membership: &super::types::Membership) {
        let mut voters = membership.voter_ids();
        let sole = voters.next() == Some(self.node_id) && voters.next().is_none();
        self.set_sole_voter(sole);
    }

    fn set_sole_voter(&self, sole: bool) {
        self.sole_voter.store(sole, Ordering::Release);
        if !sole {
            self.caught_up.store(false, Ordering::Release);
        }
    }
}

#[derive(Debug)]
struct LogStoreInner {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    segment_bytes: u32,
    vault: Arc<dyn Vault>,
    /// Oldest first; the last one is written to.
    segments: VecDeque<LogSegment>,
    cache: VecDeque<Entry>,
    cache_bytes: usize,
    purged: Option<LogId>,
    last: Option<LogId>,
    committed: Option<LogId>,
    vote: VoteFile,
    mark: DurabilityMark,
    spare: SpareSegment,
    metrics: Arc<RaftMetrics>,
}

impl LogStore {
    /// Opens or creates the log. `covered` is the last entry contained in a snapshot or the state; earlier entries may
    /// be missing. `snapshot` is the snapshot's last entry; entries up to it are dropped if they can no longer be
    /// decrypted.
    #[expect(
        clippy::too_many_arguments,
        reason = "the arguments are independent results of startup"
    )]
    pub(super) fn open(
        disk: &Arc<dyn Disk>,
        dir: &Path,
        node_id: u64,
        segment_bytes: u32,
        covered: Option<LogId>,
        snapshot: Option<LogId>,
        metrics: Arc<RaftMetrics>,
        vault: Arc<dyn Vault>,
    ) -> Result<Self, StoreStartError> {
        disk.create_dir_all(dir).with_path("create", dir)?;
        disk.remove_if_present(&dir.join(SPARE_SEGMENT_FILE))
            .with_path("remove", dir)?;
        let found = find_segments(&**disk, dir)?;
        let mut vote = VoteFile::open(&**disk, dir, !found.is_empty())?;
        vote.step_down(node_id);
        let mark = DurabilityMark::open(&**disk, dir)?;
        let mut inner = LogStoreInner {
            disk: disk.clone(),
            dir: dir.to_owned(),
            segment_bytes,
            vault,
            segments: VecDeque::new(),
            cache: VecDeque::new(),
            cache_bytes: 0,
            purged: None,
            last: None,
            committed: None,
            vote,
            mark,
            spare: SpareSegment::new(disk.clone(), dir.join(SPARE_SEGMENT_FILE), segment_bytes),
            metrics,
        };
        if found.is_empty() {
            inner.start_empty(covered)?;
        } else {
            inner.recover(&found, covered, snapshot)?;
        }
        let status = Arc::new(LogStatus {
            node_id,
            // Otherwise a server that restarts often enough would never take a snapshot.
            appended: inner.bytes_after(snapshot).into(),
            ..LogStatus::default()
        });
        Ok(Self {
            inner: Arc::new(Mutex::new(inner)),
            segment_bytes,
            status,
        })
    }

    pub(super) fn dir(&self) -> PathBuf {
        self.inner.lock().dir.clone()
    }

    /// Makes the log continue after `upto`, a snapshot's last entry, unless it already contains that entry. Followers
    /// that lack the earlier part receive the snapshot.
    pub(super) fn reset_to_snapshot(&self, upto: LogId) -> io::Result<()> {
        let mut inner = self.inner.lock();
        if inner.log_id_at(upto.index)? == Some(upto) {
            return Ok(());
        }
        let vote = Vote::new(upto.leader_id.term, upto.leader_id.node_id);
        if inner.vote.vote().is_none_or(|promised| promised < vote) {
            inner.vote.save(vote)?;
        }
        inner.purge(upto)
    }

    /// The last purged entry.
    pub(super) fn purged(&self) -> Option<LogId> {
        self.inner.lock().purged
    }

    /// Frees the entries of a past burst, unless that would wait for a write.
    pub(super) fn shrink_cache(&self) {
        if let Some(mut inner) = self.inner.try_lock() {
            inner.trim_cache(QUIET_CACHE_BYTES);
        }
    }

    pub(super) fn status(&self) -> &Arc<LogStatus> {
        &self.status
    }

    pub(super) fn last(&self) -> Option<LogId> {
        self.inner.lock().last
    }

    /// Whether the entry is in the log, or was purged from it.
    pub(super) fn contains(&self, id: LogId) -> bool {
        let inner = self.inner.lock();
        let reaches = |end: Option<LogId>| end.is_some_and(|end| id.index <= end.index);
        reaches(inner.purged) || reaches(inner.last) && inner.log_id_at(id.index).is_ok_and(|own| own == Some(id))
    }

    /// Reserves disk space for an append of `bytes`.
    pub(super) fn reserve(&self, bytes: usize) -> io::Result<()> {
        self.inner.lock().reserve(bytes + HEADROOM_BYTES)
    }

    /// Reserves space for a new segment, which the log needs after installing a snapshot that is ahead of it.
    pub(super) fn reserve_segment(&self) -> io::Result<()> {
        self.inner.lock().spare.ensure_ready()
    }

    /// The largest batch that fits a segment.
    pub(super) fn max_batch(&self) -> usize {
        self.segment_bytes as usize - HEADROOM_BYTES - segment::HEADER_BYTES as usize - RECORD_OVERHEAD
    }
}

const SPARE_SEGMENT_FILE: &str = "spare.new";

fn find_segments(disk: &dyn Disk, dir: &Path) -> Result<Vec<PathBuf>, StoreStartError> {
    let mut found = disk.list(dir).with_path("list", dir)?;
    found.retain(|path| path.extension().is_some_and(|e| e == "log"));
    found.sort();
    Ok(found)
}

/// How far the log is known to be durable. Written without fsync, so it may lag but is never ahead.
#[derive(Debug)]
struct DurabilityMark {
    file: Box<dyn DiskFile>,
    path: PathBuf,
    /// First index of the segment and the end of its durable records.
    at: Option<(u64, u32)>,
}

impl DurabilityMark {
    fn open(disk: &dyn Disk, dir: &Path) -> Result<Self, StoreStartError> {
        let path = dir.join("mark");
        let file = disk.open(&path, OpenMode::Any).with_path("open", &path)?;
        let mut record = [0; 16];
        // A short or torn mark is treated as absent.
        let at = file.read_exact_at(&mut record, 0).ok().and_then(|()| {
            let at = (
                u64::from_le_bytes(record[..8].try_into().ok()?),
                u32::from_le_bytes(record[8..12].try_into().ok()?),
            );
            (Self::encode(at) == record).then_some(at)
        });
        Ok(Self { file, path, at })
    }

    fn encode((first, end): (u64, u32)) -> [u8; 16] {
        let mut record = [0; 16];
        record[..8].copy_from_slice(&first.to_le_bytes());
        record[8..12].copy_from_slice(&end.to_le_bytes());
        let crc = crc32c::crc32c(&record[..12]);
        record[12..].copy_from_slice(&crc.to_le_bytes());
        record
    }

    fn set(&mut self, first: u64, end: u32) -> io::Result<()> {
        self.at = Some((first, end));
        self.file.write_at(&Self::encode((first, end)), 0)
    }
}

impl LogStoreInner {
    fn start_empty(&mut self, covered: Option<LogId>) -> Result<(), StoreStartError> {
        if self.mark.at.is_some() || covered.is_some() {
            return Err(StoreStartError::corrupt(&self.dir, "the log's segments are missing"));
        }
        self.add_segment(0, None)
            .with_path("create a log segment in", &self.dir)?;
        self.update_mark().with_path("write", &self.mark.path)
    }

    fn recover(
        &mut self,
        found: &[PathBuf],
        covered: Option<LogId>,
        snapshot: Option<LogId>,
    ) -> Result<(), StoreStartError> {
        let (mut committed, mut unreadable) = (None, None);
        for (i, path) in found.iter().enumerate() {
            let opened = LogSegment::open(&*self.disk, path, self.vault.clone())?;
            committed = committed.max(opened.committed);
            if let Some((id, why)) = opened.unreadable.clone() {
                if Some(id) > snapshot {
                    return Err(StoreStartError::Sealed {
                        path: path.clone(),
                        why,
                    });
                }
                unreadable = Some(id);
            }
            self.load_segment(opened, i + 1 == found.len(), covered)?;
        }
        if let Some((first, _)) = self.mark.at {
            let begins = self.segments.front().map_or(0, |s| s.first);
            if first > begins && !self.segments.iter().any(|s| s.first == first) {
                return Err(StoreStartError::corrupt(
                    &self.dir.join(segment::file_name(first)),
                    "the file is missing",
                ));
            }
        }
        self.disk.sync_dir(&self.dir).with_path("sync", &self.dir)?;
        if let Some(id) = unreadable {
            self.purge(id).with_path("purge the log in", &self.dir.clone())?;
        }
        if let Some(index) = committed {
            self.committed = self.log_id_at(index).with_path("read the log in", &self.dir)?;
        }
        Ok(())
    }

    fn load_segment(
        &mut self,
        opened: OpenedSegment,
        is_last: bool,
        covered: Option<LogId>,
    ) -> Result<(), StoreStartError> {
        let OpenedSegment {
            mut segment,
            entries,
            last,
            unreadable,
            garbage,
            ..
        } = opened;
        if unreadable.is_some() {
            self.cache.clear();
            self.cache_bytes = 0;
        }
        if self.segments.is_empty() || segment.prev != self.last {
            if !self.segments.is_empty() {
                self.finish_interrupted_purge(&segment, covered)?;
            }
            self.purged = segment.prev;
            self.last = segment.prev;
        }
        let durable = self
            .mark
            .at
            .filter(|(first, _)| *first == segment.first)
            .map_or(0, |(_, end)| end);
        if segment.end() < durable {
            let what = format!(
                "records end at byte {}, but {durable} bytes were durable",
                segment.end()
            );
            return Err(StoreStartError::corrupt(&segment.path, what));
        }
        if garbage && !is_last {
            let what = format!("entry {} has a bad checksum", segment.next_index());
            return Err(StoreStartError::corrupt(&segment.path, what));
        }
        let known_durable = self.mark.at.is_some_and(|(first, _)| segment.first < first);
        if !known_durable {
            segment.make_durable(durable).with_path("write", &segment.path)?;
        }
        if is_last && (garbage || segment.capacity() < self.segment_bytes) {
            segment
                .clear_tail(self.segment_bytes)
                .with_path("clear the tail of", &segment.path)?;
        }
        self.last = last.or(self.last);
        entries.into_iter().for_each(|e| self.cache_entry(e));
        self.segments.push_back(segment);
        Ok(())
    }

    /// A gap is valid if a purge up to an installed snapshot was interrupted. The segments before it are removed.
    fn finish_interrupted_purge(&mut self, next: &LogSegment, covered: Option<LogId>) -> Result<(), StoreStartError> {
        let follows = next.prev > self.last && next.prev <= covered;
        if !follows {
            let missing = self.last.map_or(0, |l| l.index + 1);
            let what = format!("entries from {missing} up to the start of this segment are missing");
            return Err(StoreStartError::corrupt(&next.path, what));
        }
        for old in self.segments.drain(..) {
            self.disk.remove_if_present(&old.path).with_path("remove", &old.path)?;
        }
        self.cache.clear();
        self.cache_bytes = 0;
        Ok(())
    }
}

impl LogStoreInner {
    fn append(&mut self, entries: impl IntoIterator<Item = Entry>) -> io::Result<()> {
        let committed = self.committed.map_or(0, |c| c.index);
        let mut records = Vec::new();
        let mut lengths = Vec::new();
        for entry in entries {
            if self.last.is_none() && entry.log_id.index != self.active_segment()?.first {
                self.start_at(entry.log_id.index)?;
            }
            if records.len() + entry_size(&entry) + RECORD_OVERHEAD > self.active_segment()?.free_bytes() {
                self.write(&mut records, &mut lengths)?;
                self.add_segment(entry.log_id.index, self.last)?;
            }
            let start = records.len();
            self.active_segment()?.encode(&entry, committed, &mut records);
            lengths.push((records.len() - start) as u32);
            self.last = Some(entry.log_id);
            self.cache_entry(entry);
        }
        self.write(&mut records, &mut lengths)
    }

    /// An empty log may start at any index.
    fn start_at(&mut self, first: u64) -> io::Result<()> {
        let empty = std::mem::take(&mut self.segments);
        self.add_segment(first, None)?;
        for segment in &empty {
            self.disk.remove_if_present(&segment.path)?;
        }
        self.update_mark()
    }

    /// Writes and syncs; the records are durable on return.
    fn write(&mut self, records: &mut Vec<u8>, lengths: &mut Vec<u32>) -> io::Result<()> {
        if records.is_empty() {
            return Ok(());
        }
        let segment = self.active_segment()?;
        segment.write(records, lengths)?;
        let started = Instant::now();
        segment.sync()?;
        let half_full = segment.free_bytes() < segment.capacity() as usize / 2;
        self.metrics.fsync.observe(started.elapsed().as_secs_f64());
        if half_full {
            self.spare.start_filling();
        }
        records.clear();
        lengths.clear();
        self.update_mark()
    }

    fn active_segment(&mut self) -> io::Result<&mut LogSegment> {
        self.segments
            .back_mut()
            .ok_or_else(|| io::Error::other("the log has no segment"))
    }

    fn update_mark(&mut self) -> io::Result<()> {
        let segment = self.active_segment()?;
        let (first, end) = (segment.first, segment.end());
        self.mark.set(first, end)
    }

    /// Ensures that `bytes` can be appended without allocating more disk space.
    fn reserve(&mut self, bytes: usize) -> io::Result<()> {
        if self.active_segment()?.free_bytes() >= bytes {
            Ok(())
        } else {
            self.spare.ensure_ready()
        }
    }

    fn add_segment(&mut self, first: u64, prev: Option<LogId>) -> io::Result<()> {
        self.spare.ensure_ready()?;
        let segment = LogSegment::create(
            &*self.disk,
            &self.dir,
            self.spare.path(),
            first,
            prev,
            self.vault.clone(),
        )?;
        self.spare.mark_used();
        self.disk.sync_dir(&self.dir)?;
        // The new file replaced any empty segment with the same first index. Removing that segment later would delete
        // the new file.
        self.segments.retain(|earlier| earlier.first != first);
        self.segments.push_back(segment);
        Ok(())
    }

    fn cache_entry(&mut self, entry: Entry) {
        self.cache_bytes += entry_size(&entry);
        self.cache.push_back(entry);
        self.trim_cache(CACHE_BYTES);
    }

    fn trim_cache(&mut self, bytes: usize) {
        while self.cache_bytes > bytes && self.cache.len() > 1 {
            if let Some(old) = self.cache.pop_front() {
                self.cache_bytes -= entry_size(&old);
            }
        }
    }

    /// Removes the entries from `index` on. The mark is first moved back durably, because it must never be ahead of the
    /// log.
    fn truncate(&mut self, index: u64) -> io::Result<()> {
        while self.segments.len() > 1 && self.segments.back().is_some_and(|s| s.first >= index) {
            let Some(segment) = self.segments.pop_back() else { break };
            self.update_mark()?;
            self.mark.file.sync()?;
            self.disk.remove_if_present(&segment.path)?;
            self.disk.sync_dir(&self.dir)?;
        }
        let kept = index.checked_sub(1).map(|i| self.log_id_at(i)).transpose()?.flatten();
        let segment = self.active_segment()?;
        let (first, end) = (segment.first, segment.position(index));
        self.mark.set(first, end)?;
        self.mark.file.sync()?;
        self.active_segment()?.truncate(index)?;
        while self.cache.back().is_some_and(|e| e.log_id.index >= index) {
            if let Some(gone) = self.cache.pop_back() {
                self.cache_bytes -= entry_size(&gone);
            }
        }
        self.last = kept;
        Ok(())
    }

    /// Purges the entries up to `upto`. A segment file is deleted once all its entries are purged.
    fn purge(&mut self, upto: LogId) -> io::Result<()> {
        self.purged = self.purged.max(Some(upto));
        if self.last < Some(upto) {
            if self.last.is_some_and(|last| last.index > upto.index) {
                // These entries are from a deposed leader and were never committed.
                self.truncate(upto.index + 1)?;
            }
            self.cache.clear();
            self.cache_bytes = 0;
            self.last = Some(upto);
            self.add_segment(upto.index + 1, Some(upto))?;
            self.update_mark()?;
        }
        while self.segments.len() > 1 && self.segments[0].next_index() <= upto.index + 1 {
            if let Some(segment) = self.segments.pop_front() {
                self.disk.remove_if_present(&segment.path)?;
            }
        }
        self.disk.sync_dir(&self.dir)
    }
}

impl LogStoreInner {
    fn first_index(&self) -> u64 {
        self.purged.map_or(0, |p| p.index + 1)
    }

    /// On-disk size of the entries after `entry`.
    fn bytes_after(&self, entry: Option<LogId>) -> u64 {
        let from = entry.map_or(0, |entry| entry.index + 1);
        let behind = self.segments.iter().filter(|segment| segment.next_index() > from);
        behind
            .map(|segment| u64::from(segment.end() - segment.position(from)))
            .sum()
    }

    fn log_id_at(&self, index: u64) -> io::Result<Option<LogId>> {
        if let Some(purged) = self.purged.filter(|p| index <= p.index) {
            return Ok(Some(purged));
        }
        let index = index.min(self.last.map_or(0, |l| l.index));
        if let Some(cached) = self.cache.iter().find(|e| e.log_id.index == index) {
            return Ok(Some(cached.log_id));
        }
        let segment = self
            .segments
            .iter()
            .find(|s| s.first <= index && index < s.next_index());
        segment.map_or(Ok(None), |segment| segment.log_id(index))
    }

    fn read(&self, from: u64, to: u64) -> io::Result<Vec<Entry>> {
        let (from, to) = (
            from.max(self.first_index()),
            to.min(self.last.map_or(0, |l| l.index + 1)),
        );
        if from >= to {
            return Ok(Vec::new());
        }
        let cached_from = self.cache.front().map_or(to, |e| e.log_id.index);
        let mut entries = Vec::with_capacity((to - from) as usize);
        for segment in self.segments.iter().filter(|s| s.first < to && s.next_index() > from) {
            let (start, end) = (from.max(segment.first), to.min(segment.next_index()).min(cached_from));
            if start < end {
                entries.extend(segment.read(start, end)?);
            }
        }
        if to > cached_from {
            let skip = from.saturating_sub(cached_from) as usize;
            entries.extend(self.cache.range(skip..(to - cached_from) as usize).cloned());
        }
        Ok(entries)
    }
}

/// A read error must not reach openraft, which could send incomplete data to a follower.
fn or_abort<T>(read: io::Result<T>) -> T {
    match read {
        Ok(value) => value,
        Err(error) => {
            tracing::error!(%error, "cannot read the raft log, aborting");
            std::process::abort()
        }
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, StorageError> {
        let from = match range.start_bound() {
            Bound::Included(i) => *i,
            Bound::Excluded(i) => i.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(i) => i.saturating_add(1),
            Bound::Excluded(i) => *i,
            Bound::Unbounded => u64::MAX,
        };
        Ok(or_abort(self.inner.lock().read(from, to)))
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, StorageError> {
        let inner = self.inner.lock();
        let (mut entries, mut bytes) = (Vec::new(), 0);
        for index in start..end {
            let entry = or_abort(inner.read(index, index + 1));
            bytes += entry.iter().map(entry_size).sum::<usize>();
            if entry.is_empty() || (bytes > MAX_READ_BYTES && !entries.is_empty()) {
                break;
            }
            entries.extend(entry);
        }
        Ok(entries)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, StorageError> {
        let inner = self.inner.lock();
        Ok(LogState {
            last_purged_log_id: inner.purged,
            last_log_id: inner.last,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        let mut inner = self.inner.lock();
        let saved = inner.vote.save(*vote);
        saved.map_err(|e| StorageIOError::write_vote(&io_error_with_path("write", inner.vote.path(), &e)).into())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        Ok(self.inner.lock().vote.vote())
    }

    /// Kept in memory and persisted with the next entry. After a restart the state may be slightly stale, but never
    /// wrong.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        self.inner.lock().committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        Ok(self.inner.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<TypeConfig>) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let status = &self.status;
        let entries = entries.into_iter().inspect(|entry| {
            status.appended.fetch_add(entry_size(entry) as u64, Ordering::Relaxed);
            if let EntryPayload::Membership(membership) = &entry.payload {
                status.set_membership(membership);
            }
        });
        let mut inner = self.inner.lock();
        let written = inner.append(entries);
        let described = written.map_err(|e| io_error_with_path("append to the log in", &inner.dir, &e));
        drop(inner);
        callback.log_io_completed(described);
        Ok(())
    }

    async fn truncate(&mut self, log_id: LogId) -> Result<(), StorageError> {
        // A membership entry may be truncated, so reads consult the peers until the next one.
        self.status.set_sole_voter(false);
        let mut inner = self.inner.lock();
        let done = inner.truncate(log_id.index);
        done.map_err(|e| StorageIOError::write_logs(&io_error_with_path("truncate the log in", &inner.dir, &e)).into())
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), StorageError> {
        let mut inner = self.inner.lock();
        let done = inner.purge(log_id);
        done.map_err(|e| StorageIOError::write_logs(&io_error_with_path("purge the log in", &inner.dir, &e)).into())
    }
}

fn io_error_with_path(action: &str, path: &Path, e: &io::Error) -> io::Error {
    io::Error::new(e.kind(), format!("{action} {}: {e}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use openraft::CommittedLeaderId;
    use store::vault::PlaintextVault;

    use super::*;
    use crate::disk::LocalDisk;
    use crate::types::TxnBatch;

    fn open(dir: &Path) -> Result<LogStore, StoreStartError> {
        let metrics = Arc::new(RaftMetrics::new(&prometheus::Registry::new()).unwrap());
        LogStore::open(
            &(Arc::new(LocalDisk) as Arc<dyn Disk>),
            dir,
            1,
            256 << 10,
            None,
            None,
            metrics,
            Arc::new(PlaintextVault),
        )
    }

    fn id(index: u64) -> LogId {
        LogId::new(CommittedLeaderId::new(1, 1), index)
    }

    /// Appends entries of several sizes in one call.
    fn append(log: &LogStore, range: Range<u64>) {
        let entries = range.map(|index| Entry {
            log_id: id(index),
            payload: EntryPayload::Normal(TxnBatch(vec![b'x'; 300 + index as usize * 97 % 900].into())),
        });
        log.inner.lock().append(entries).unwrap();
    }

    /// The offset of an entry's record.
    fn position(log: &LogStore, index: u64) -> usize {
        log.inner.lock().segments[0].position(index) as usize
    }

    #[test]
    fn log_reset_at_segment_start_keeps_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let log = open(dir.path()).unwrap();
        log.inner.lock().purge(id(9)).unwrap();
        append(&log, 10..12);
        log.inner
            .lock()
            .purge(LogId::new(CommittedLeaderId::new(2, 2), 9))
            .unwrap();
        assert_eq!(
            find_segments(&LocalDisk, dir.path()).unwrap(),
            [dir.path().join(segment::file_name(10))]
        );
        let last = log.last();
        drop(log);
        assert_eq!(open(dir.path()).unwrap().last(), last);
    }

    #[test]
    fn entries_from_before_restart_count_towards_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let log = open(dir.path()).unwrap();
        append(&log, 0..30);
        let bytes = |from| (position(&log, 30) - position(&log, from)) as u64;
        let all = bytes(0);
        assert_eq!(log.inner.lock().bytes_after(Some(id(29))), 0);
        let behind = log.inner.lock().bytes_after(Some(id(19)));
        assert_eq!(behind, bytes(20));
        drop(log);
        assert_eq!(open(dir.path()).unwrap().status().appended.load(Ordering::Relaxed), all);
    }

    #[test]
    fn power_loss_during_first_append_discards_it() {
        let dir = tempfile::tempdir().unwrap();
        let (path, mark) = (dir.path().join(segment::file_name(0)), dir.path().join("mark"));
        let log = open(dir.path()).unwrap();
        let old_mark = std::fs::read(&mark).unwrap();
        append(&log, 0..30);
        drop(log);
        let mut content = std::fs::read(&path).unwrap();
        content[segment::HEADER_BYTES as usize..4096].fill(0);
        std::fs::write(&path, content).unwrap();
        std::fs::write(&mark, old_mark).unwrap();
        assert_eq!(open(dir.path()).unwrap().last(), None);
    }

    #[test]
    fn append_with_missing_page_is_discarded_after_power_loss() {
        const PAGE: usize = 4096;
        let dir = tempfile::tempdir().unwrap();
        let (path, mark) = (dir.path().join(segment::file_name(0)), dir.path().join("mark"));
        let log = open(dir.path()).unwrap();
        append(&log, 0..10);
        let (start, old_mark) = (position(&log, 10), std::fs::read(&mark).unwrap());
        append(&log, 10..41);
        let ends: Vec<_> = (10..41).map(|index| position(&log, index + 1)).collect();
        let end = ends[30];
        let one_append = std::fs::read(&path).unwrap();
        log.inner.lock().committed = Some(id(40));
        append(&log, 41..43);
        drop(log);
        let two_appends = std::fs::read(&path).unwrap();
        let start_with = |content: &[u8], change: &dyn Fn(&mut [u8])| {
            let mut content = content.to_vec();
            change(&mut content);
            std::fs::write(&path, content).unwrap();
            std::fs::write(&mark, &old_mark).unwrap();
            open(dir.path())
        };

        for page in start / PAGE..=(end - 1) / PAGE {
            let missing = start.max(page * PAGE)..end.min((page + 1) * PAGE);
            let whole = ends.iter().filter(|end| **end <= missing.start).count() as u64;
            let lose = |content: &mut [u8]| content[missing.clone()].fill(0);
            let log = start_with(&one_append, &lose).unwrap();
            assert_eq!(log.last(), Some(id(9 + whole)), "page {page}");
            // A commit index recorded with a later entry is preserved.
            let refused = start_with(&two_appends, &lose).unwrap_err().to_string();
            assert!(
                refused.ends_with(&format!("entry {} has a bad checksum", 10 + whole)),
                "{refused}"
            );
        }
        for at in (start + 20..ends[29]).step_by(977) {
            let refused = start_with(&one_append, &|content| content[at] ^= 0x10);
            assert!(refused.is_err(), "a flipped bit at {at} is damage");
        }
    }

    #[test]
    fn entries_stay_readable_after_the_cache_shrinks() {
        let dir = tempfile::tempdir().unwrap();
        let log = open(dir.path()).unwrap();
        (0..10).for_each(|batch| append(&log, batch * 100..(batch + 1) * 100));
        assert!(log.inner.lock().cache_bytes > QUIET_CACHE_BYTES);
        log.shrink_cache();
        let inner = log.inner.lock();
        assert!(inner.cache_bytes <= QUIET_CACHE_BYTES);
        assert!(
            inner
                .read(0, 1000)
                .unwrap()
                .iter()
                .map(|entry| entry.log_id.index)
                .eq(0..1000)
        );
    }
}
