//! The applied state in sled, so that a clean restart needs neither snapshot nor log.
//!
//! Owns `data_dir/state`. sled 0.34 neither fsyncs on flush nor detects all corruption, so durability never depends on
//! it. It is used only if the last shutdown was clean (the file `clean` exists), it opens, and the entry count and
//! fingerprint sum match the recorded values. Otherwise it is wiped and rewritten. There are two trees: `objects`,
//! where a record under a reserved key holds the applied log ID and is written in the same batch as the objects, and
//! `history`, written at clean shutdown so that watches can resume after a restart.

use std::collections::HashMap;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use store::state::HistoryRecord;
use store::vault::Vault;
use store::{EntryChange, Revision, StoreEntry};

use super::clean_marker::{CleanMarker, RecordDigest};
use super::codec::{self, MalformedRecord};
use super::database::{DatabaseTable, RecordChange, StateDatabase};
use super::disk::Disk;
use super::load_ranges::history_split_keys;
use super::snapshot::{meta_from_pb, meta_to_pb};
use super::start_error::{PathContext, StoreStartError};
use super::types::{LogId, SnapshotMeta, StoredMembership};

/// No object key starts with a zero byte.
const HEAD_KEY: &[u8] = b"\0head";
/// Larger batches would stall requests, and sled would allocate many times their size and never release it.
pub(super) const WRITE_BATCH_ENTRIES: usize = 64;

/// The cost of reading or writing a key, as if it were part of the value.
pub(super) const KEY_COST_BYTES: usize = 2 << 10;

/// A key's change since the last write: the stored value and the new one.
#[derive(Debug)]
pub(super) struct PendingWrite {
    pub(super) stored: Option<Arc<StoreEntry>>,
    pub(super) now: Option<Arc<StoreEntry>>,
}

/// The log position that a state corresponds to.
#[derive(Debug, Clone, Default)]
pub(super) struct AppliedPosition {
    pub(super) applied: Option<LogId>,
    pub(super) membership: StoredMembership,
    pub(super) revision: Revision,
}

pub(super) struct RestoredState {
    pub(super) point: AppliedPosition,
    pub(super) entries: Vec<Arc<StoreEntry>>,
    pub(super) compacted: Revision,
    pub(super) history: Vec<HistoryRecord>,
}

fn fingerprint(key: &[u8], value: &[u8]) -> u64 {
    u64::from(crc32c::crc32c(key)) << 32 | u64::from(crc32c::crc32c(value))
}

pub(super) struct StateFile {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    vault: Arc<dyn Vault>,
    open: Option<Box<dyn StateDatabase>>,
    tally: RecordDigest,
}

/// The error covers any sled failure, including a panic.
type SledResult<T> = Result<T, String>;

fn catch_sled_panic<T>(work: impl FnOnce() -> SledResult<T>) -> SledResult<T> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|_| Err("sled panicked".to_owned()))
}

impl StateFile {
    /// Opens the saved state if it is trustworthy, otherwise an empty one.
    pub(super) fn open(
        disk: &Arc<dyn Disk>,
        dir: &Path,
        vault: Arc<dyn Vault>,
    ) -> Result<(Self, Option<RestoredState>), StoreStartError> {
        disk.create_dir_all(dir).with_path("create", dir)?;
        let mut file = Self {
            disk: disk.clone(),
            dir: dir.to_owned(),
            vault,
            open: None,
            tally: RecordDigest::default(),
        };
        let marker = file.clean_marker_path();
        let marker_bytes = disk.read(&marker).ok();
        // The state counts as unclean from now until the next clean shutdown.
        disk.remove_if_present(&marker).with_path("remove", &marker)?;
        disk.sync_dir(dir).with_path("sync", dir)?;
        if let Some(marker_bytes) = marker_bytes {
            match catch_sled_panic(|| file.restore(&marker_bytes)) {
                Ok(restored) => return Ok((file, Some(restored))),
                Err(why) => tracing::warn!(dir = %dir.display(), why, "the state database is corrupt, rebuilding it"),
            }
        }
        file.wipe().with_path("wipe", dir)?;
        Ok((file, None))
    }

    fn clean_marker_path(&self) -> PathBuf {
        self.dir.join("clean")
    }

    fn sled_dir(&self) -> PathBuf {
        self.dir.join("sled")
    }

    /// Removes everything; the next write creates an empty sled database.
    pub(super) fn wipe(&mut self) -> io::Result<()> {
        let open = self.open.take();
        // Dropping a corrupt sled database may also panic.
        let _ = catch_sled_panic(|| {
            drop(open);
            Ok(())
        });
        self.tally = RecordDigest::default();
        self.disk.remove_dir_if_present(&self.sled_dir())
    }

    fn ensure_open(&mut self) -> SledResult<&dyn StateDatabase> {
        if self.open.is_none() {
            self.open = Some(self.disk.open_database(&self.sled_dir())?);
        }
        self.open.as_deref().ok_or_else(|| "not open".to_owned())
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(super) fn free_bytes(&self) -> Option<u64> {
        self.disk.free_bytes(&self.dir)
    }

    pub(super) fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Syncs and closes the database until the next write.
    pub(super) fn release(&mut self) -> SledResult<()> {
        self.open
            .take()
            .map_or(Ok(()), |open| catch_sled_panic(|| open.close()))
    }

    fn store(&mut self, changes: Vec<RecordChange>) -> SledResult<()> {
        catch_sled_panic(|| self.ensure_open()?.write(DatabaseTable::Objects, changes))
    }

    /// Advances the database to `point` in batches. Intermediate states are inconsistent, which is harmless because the
    /// state is trusted only after a clean shutdown.
    pub(super) fn write(
        &mut self,
        pending: &HashMap<Arc<str>, PendingWrite>,
        point: &AppliedPosition,
        mut pause: impl FnMut(),
    ) -> SledResult<()> {
        let mut tally = self.tally;
        let mut batch = Vec::new();
        // In key order, sled reads each page once, however small its cache is.
        let mut pending: Vec<_> = pending.iter().collect();
        pending.sort_unstable_by_key(|(key, _)| *key);
        for (number, (key, PendingWrite { stored, now })) in pending.into_iter().enumerate() {
            if number > 0 && number % WRITE_BATCH_ENTRIES == 0 {
                let portion = std::mem::take(&mut batch);
                self.store(portion)?;
                pause();
            }
            if let Some(stored) = stored {
                tally.remove(fingerprint(key.as_bytes(), &encode_body(stored)));
            }
            match now {
                Some(entry) => insert(&mut batch, &mut tally, entry, &*self.vault),
                None => batch.push((key.as_bytes().to_vec(), None)),
            }
        }
        self.commit(batch, tally, point)
    }

    /// Replaces the entire contents, in batches.
    pub(super) fn rewrite(
        &mut self,
        entries: &[Arc<StoreEntry>],
        point: &AppliedPosition,
        mut pause: impl FnMut(),
    ) -> SledResult<()> {
        self.wipe().map_err(|e| e.to_string())?;
        let mut tally = RecordDigest::default();
        for portion in entries.chunks(WRITE_BATCH_ENTRIES) {
            let mut batch = Vec::new();
            portion
                .iter()
                .for_each(|entry| insert(&mut batch, &mut tally, entry, &*self.vault));
            self.store(batch)?;
            pause();
        }
        self.commit(Vec::new(), tally, point)
    }

    fn commit(&mut self, mut batch: Vec<RecordChange>, tally: RecordDigest, point: &AppliedPosition) -> SledResult<()> {
        batch.push((HEAD_KEY.to_vec(), Some(encode_head(tally, point))));
        self.store(batch)?;
        self.tally = tally;
        Ok(())
    }

    /// Clean shutdown: writes the marker that makes the next start trust the state.
    pub(super) fn close<'a>(
        &mut self,
        split_keys: Vec<Bytes>,
        compacted: Revision,
        history: impl Iterator<Item = &'a HistoryRecord>,
    ) -> Result<(), String> {
        let mut tally = RecordDigest::default();
        let mut batch = Vec::new();
        for (n, past) in history.enumerate() {
            let (key, value) = ((n as u64).to_be_bytes(), encode_history_record(past));
            tally.add(fingerprint(&key, &value));
            let record = encrypt_record(past.change.key(), &key, value, &*self.vault);
            batch.push((key.to_vec(), Some(record)));
        }
        catch_sled_panic(|| {
            let open = self.ensure_open()?;
            open.clear(DatabaseTable::History)?;
            open.write(DatabaseTable::History, batch)
        })?;
        let marker = CleanMarker {
            objects: self.tally,
            history: tally,
            compacted,
            split_keys,
        };
        self.release()?;
        let sealed = self.disk.write_atomic(&self.clean_marker_path(), &marker.encode());
        sealed.map_err(|e| e.to_string())
    }

    fn restore(&mut self, marker: &[u8]) -> SledResult<RestoredState> {
        let marker = CleanMarker::decode(marker).map_err(|_| "the marker is malformed")?;
        let vault = self.vault.clone();
        let open = self.ensure_open()?;
        let (mut entries, mut head, mut tally) = (Vec::new(), None, RecordDigest::default());
        open.read(DatabaseTable::Objects, &marker.split_keys, &mut |key, value| {
            if key == HEAD_KEY {
                head = Some(decode_head(value).map_err(|_| "the head is malformed")?);
                return Ok(());
            }
            let (value, sealed) = decrypt_record(key, value, &*vault)?;
            tally.add(fingerprint(key, &value));
            let key = std::str::from_utf8(key).map_err(|_| "a key is malformed")?;
            if !sealed && vault.protects(key) {
                vault.mark_stale();
            }
            // sled frees its values only when it closes. Copies would lie between them, and keep their pages resident.
            let entry = codec::entry_body_in_place(key.into(), value);
            entries.push(Arc::new(entry.map_err(|_| "an entry is malformed")?));
            Ok(())
        })?;
        let (counted, point) = head.ok_or("the head is missing")?;
        let mut history_tally = RecordDigest::default();
        let mut records = Vec::new();
        let split_keys = history_split_keys(marker.history.count);
        open.read(DatabaseTable::History, &split_keys, &mut |key, value| {
            let (value, _) = decrypt_record(key, value, &*vault)?;
            history_tally.add(fingerprint(key, &value));
            records.push(decode_history_record(value).map_err(|_| "the history is malformed")?);
            Ok(())
        })?;
        if tally != marker.objects || counted != marker.objects || history_tally != marker.history {
            return Err(format!(
                "digest mismatch over {} objects and {} changes",
                tally.count, history_tally.count
            ));
        }
        let history = rebuild_history(&entries, records).ok_or("the history does not match the objects")?;
        self.tally = tally;
        Ok(RestoredState {
            point,
            entries,
            compacted: marker.compacted,
            history,
        })
    }
}

fn encode_body(entry: &StoreEntry) -> Vec<u8> {
    let mut out = Vec::with_capacity(entry.value.len() + 32);
    codec::put_entry_body(&mut out, entry);
    out
}

/// Fingerprints cover the plaintext, because encryption is not deterministic.
fn insert(batch: &mut Vec<RecordChange>, tally: &mut RecordDigest, entry: &StoreEntry, vault: &dyn Vault) {
    let body = encode_body(entry);
    tally.add(fingerprint(entry.key.as_bytes(), &body));
    let record = encrypt_record(&entry.key, entry.key.as_bytes(), body, vault);
    batch.push((entry.key.as_bytes().to_vec(), Some(record)));
}

/// A plaintext record starts with its revision, which is never zero.
const ENCRYPTED_MARKER: u8 = 0;

/// The stored form of a record for `object` under `key`, encrypted if configured.
fn encrypt_record(object: &str, key: &[u8], record: Vec<u8>, vault: &dyn Vault) -> Vec<u8> {
    match vault.seal(object, key, &record) {
        Some(sealed) => [&[ENCRYPTED_MARKER], &sealed[..]].concat(),
        None => record,
    }
}

/// The plaintext record, and whether it was encrypted.
fn decrypt_record(key: &[u8], stored: Bytes, vault: &dyn Vault) -> SledResult<(Bytes, bool)> {
    match stored.split_first() {
        Some((&ENCRYPTED_MARKER, sealed)) => Ok((vault.open(key, sealed)?.into(), true)),
        _ => Ok((stored, false)),
    }
}

fn encode_head(tally: RecordDigest, point: &AppliedPosition) -> Vec<u8> {
    let meta = SnapshotMeta {
        last_log_id: point.applied,
        last_membership: point.membership.clone(),
        snapshot_id: String::new(),
    };
    let mut out = Vec::new();
    codec::put_number(&mut out, tally.count);
    codec::put_number(&mut out, tally.sum);
    codec::put_number(&mut out, point.revision);
    codec::put_bytes(&mut out, &meta_to_pb(&meta).encode_to_vec());
    out.extend(crc32c::crc32c(&out).to_le_bytes());
    out
}

fn decode_head(record: Bytes) -> Result<(RecordDigest, AppliedPosition), MalformedRecord> {
    let mut input = record.clone();
    let tally = RecordDigest {
        count: codec::number(&mut input)?,
        sum: codec::number(&mut input)?,
    };
    let revision = codec::number(&mut input)?;
    let meta = proto::raft::SnapshotOpen::decode(codec::bytes(&mut input)?).map_err(|_| MalformedRecord)?;
    let meta = meta_from_pb(meta)?;
    // Earlier versions write no checksum and ignore one if present.
    if !input.is_empty() && *input != crc32c::crc32c(&record[..record.len() - input.len()]).to_le_bytes() {
        return Err(MalformedRecord);
    }
    Ok((
        tally,
        AppliedPosition {
            applied: meta.last_log_id,
            membership: meta.last_membership,
            revision,
        },
    ))
}

/// Encodes a history record: revision, key and previous value. The new value is found in a later change or in the
/// objects.
fn encode_history_record(past: &HistoryRecord) -> Vec<u8> {
    let mut out = Vec::new();
    codec::put_number(&mut out, past.revision);
    codec::put_bytes(&mut out, past.change.key().as_bytes());
    if let Some(previous) = past.change.previous() {
        codec::put_entry_body(&mut out, previous);
    }
    out
}

fn decode_history_record(mut input: Bytes) -> Result<(Revision, Arc<str>, Option<Arc<StoreEntry>>), MalformedRecord> {
    let revision = codec::number(&mut input)?;
    let key: Arc<str> = codec::string(&mut input)?.into();
    let previous = if input.is_empty() {
        None
    } else {
        Some(Arc::new(codec::entry_body(key.clone(), &mut input)?))
    };
    Ok((revision, key, previous))
}

/// Rebuilds the history by walking backwards from the current objects, which are in key order.
/// `None` if the records are inconsistent.
fn rebuild_history(
    entries: &[Arc<StoreEntry>],
    records: Vec<(Revision, Arc<str>, Option<Arc<StoreEntry>>)>,
) -> Option<Vec<HistoryRecord>> {
    let current = |key: &Arc<str>| {
        let index = entries.binary_search_by(|entry| entry.key.cmp(key)).ok()?;
        Some(entries[index].clone())
    };
    let mut undone = HashMap::new();
    let mut history = Vec::with_capacity(records.len());
    for (revision, key, previous) in records.into_iter().rev() {
        let after = undone
            .insert(key.clone(), previous.clone())
            .unwrap_or_else(|| current(&key));
        let change = match (after, previous) {
            (Some(entry), previous) if entry.revision == revision => EntryChange::Put { entry, previous },
            (None, Some(previous)) => EntryChange::Delete { previous },
            _ => return None,
        };
        history.push(HistoryRecord { revision, change });
    }
    history.reverse();
    Some(history)
}

#[cfg(test)]
mod tests {
    use store::vault::PlaintextVault;

    use super::*;
    use crate::disk::LocalDisk;
    use crate::load_ranges::split_keys;

    #[test]
    fn batched_writes_are_restored_after_clean_shutdown() {
        let dir = tempfile::tempdir().unwrap();
        let entry = |number: usize, revision, value: &str| {
            let key = format!("core/configmaps/a/{number}").into();
            Arc::new(StoreEntry::new(key, 1, revision, value.to_owned().into(), None))
        };
        let pending = |revision, old: Option<&str>, new: &str| -> HashMap<_, _> {
            let changes = (0..WRITE_BATCH_ENTRIES * 3 + 1).map(|number| {
                let now = entry(number, revision, new);
                let stored = old.map(|old| entry(number, revision - 1, old));
                (now.key.clone(), PendingWrite { stored, now: Some(now) })
            });
            changes.collect()
        };
        let disk: Arc<dyn Disk> = Arc::new(LocalDisk);
        let (mut file, restored) = StateFile::open(&disk, dir.path(), Arc::new(PlaintextVault)).unwrap();
        assert!(restored.is_none());
        let mut pauses = 0;
        for (revision, old, new) in [(1, None, "old"), (2, Some("old"), "new")] {
            let point = AppliedPosition {
                revision,
                ..AppliedPosition::default()
            };
            file.write(&pending(revision, old, new), &point, || pauses += 1)
                .unwrap();
        }
        assert_eq!(pauses, 6, "between four portions, twice");
        let all: Vec<_> = pending(2, None, "new").into_values().filter_map(|p| p.now).collect();
        let point = AppliedPosition {
            revision: 2,
            ..AppliedPosition::default()
        };
        file.rewrite(&all, &point, || pauses += 1).unwrap();
        assert_eq!(pauses, 10, "after each portion of everything");
        file.close(Vec::new(), 0, std::iter::empty()).unwrap();

        let (_, restored) = StateFile::open(&disk, dir.path(), Arc::new(PlaintextVault)).unwrap();
        let restored = restored.expect("the state is trusted");
        assert_eq!(
            (restored.entries.len(), restored.point.revision),
            (WRITE_BATCH_ENTRIES * 3 + 1, 2)
        );
        assert!(restored.entries.iter().all(|entry| *entry.value == *b"new"));
    }

    #[test]
    fn split_tables_are_restored_whole_or_not_at_all() {
        let dir = tempfile::tempdir().unwrap();
        let disk: Arc<dyn Disk> = Arc::new(LocalDisk);
        let open = || StateFile::open(&disk, dir.path(), Arc::new(PlaintextVault)).unwrap();
        let entry = |revision| StoreEntry::new(format!("{revision:04}").into(), revision, revision, "x".into(), None);
        let entries = Vec::from_iter((1..=5000).map(entry).map(Arc::new));
        let history = Vec::from_iter(entries.iter().map(|entry| HistoryRecord {
            revision: entry.revision,
            change: EntryChange::Put {
                entry: entry.clone(),
                previous: None,
            },
        }));
        let (mut file, _) = open();
        file.rewrite(&entries, &AppliedPosition::default(), || {}).unwrap();
        file.close(split_keys(&entries), 0, history.iter()).unwrap();

        let (mut file, restored) = open();
        let restored = restored.expect("the state is trusted");
        assert!(restored.entries.iter().map(|entry| entry.revision).eq(1..=5000));
        assert!(restored.history.iter().map(|past| past.revision).eq(1..=5000));

        file.store(vec![(b"3000".to_vec(), None)]).unwrap();
        file.close(split_keys(&entries), 0, std::iter::empty()).unwrap();
        assert!(open().1.is_none(), "the second range has lost an object");
    }

    #[test]
    fn bit_flip_cannot_change_applied_position() {
        let head = encode_head(
            RecordDigest::default(),
            &AppliedPosition {
                revision: 4711,
                ..AppliedPosition::default()
            },
        );
        let revision = |head: &[u8]| {
            decode_head(Bytes::copy_from_slice(head))
                .ok()
                .map(|(_, point)| point.revision)
        };
        assert_eq!(revision(&head), Some(4711));
        assert_eq!(
            revision(&head[..head.len() - 4]),
            Some(4711),
            "as earlier versions write it"
        );
        for bit in 0..head.len() * 8 {
            let mut flipped = head.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(revision(&flipped), None, "bit {bit}");
        }
    }

    #[test]
    fn writes_between_releases_are_restored() {
        let (dir, disk): (_, Arc<dyn Disk>) = (tempfile::tempdir().unwrap(), Arc::new(LocalDisk));
        let open = || StateFile::open(&disk, dir.path(), Arc::new(PlaintextVault)).unwrap();
        let (mut file, mut state) = (open().0, HashMap::new());
        for revision in 1..=10 {
            let pending = (revision * 100..).take(300).map(|number| {
                let key: Arc<str> = format!("core/pods/a/{number}").into();
                let now = Arc::new(StoreEntry::new(key.clone(), 1, revision, vec![0; 3000].into(), None));
                (
                    key.clone(),
                    PendingWrite {
                        stored: state.insert(key, now.clone()),
                        now: Some(now),
                    },
                )
            });
            file.write(&pending.collect(), &AppliedPosition::default(), || {})
                .unwrap();
            file.release().unwrap();
            assert!(!file.is_open());
        }
        // A stored key, one that is not stored, and one after the last.
        let split_keys = ["core/pods/a/200", "core/pods/a/500x", "d"].map(Bytes::from);
        file.close(split_keys.into(), 0, std::iter::empty()).unwrap();
        let restored = open().1.expect("the state is trusted").entries;
        assert_eq!(restored.len(), 1200);
        assert!(restored.is_sorted_by_key(|entry| &entry.key));
        assert!(
            restored
                .iter()
                .all(|entry| entry.revision == state[&entry.key].revision)
        );
    }
}
