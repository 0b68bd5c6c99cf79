//! The store: an ordered key-value store of all cluster objects, with a history window.
//!
//! Defines the [`Store`] trait, which has two implementations: [`memory::MemoryStore`] (the state machine alone) and
//! `raft::RaftStore` (the same state machine behind a replicated, fsynced log). It deals in keys, bytes and revisions
//! and never decodes an object.
//!
//! Keys are `<group or core>/<resource>/<namespace or empty>/<name>`. Every change gets a higher revision from one
//! 64-bit counter; revisions are never reused and are the same on every replica.

mod entries;
mod history;
pub mod json_cache;
mod machine;
pub mod memory;
mod page_counts;
pub mod quota;
pub mod reflector;
pub mod state;
pub mod steps;
mod topic_index;
pub mod vault;
mod view;
mod watch;

use std::sync::{Arc, OnceLock, Weak};

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;

pub use machine::StoreStateMachine;
pub use memory::MemoryStore;
pub use state::HistoryWindow;
pub use view::EntryView;
pub use watch::{StoreWatcher, WatchTopic};

/// A point in the store's history. `0` is the empty store.
pub type Revision = u64;

/// Writes the revision into an object's bytes, so that an entry can be served as stored.
pub type RevisionStamper = fn(&[u8], Revision) -> Vec<u8>;

/// Matches upstream's limit on an etcd request.
pub const MAX_VALUE_BYTES: usize = 3 << 19;

/// One object at one revision.
#[derive(Debug)]
pub struct StoreEntry {
    pub key: Arc<str>,
    /// Revision at which the key was created.
    pub create_revision: Revision,
    /// Revision of this value.
    pub revision: Revision,
    /// The object as a Kubernetes protobuf message, with its resource version set.
    pub value: Bytes,
    /// Unix time in seconds after which the key is deleted.
    pub expires_at: Option<i64>,
    json: Mutex<Weak<Bytes>>,
    derived: view::DerivedEntries,
}

impl StoreEntry {
    pub fn new(
        key: Arc<str>,
        create_revision: Revision,
        revision: Revision,
        value: Bytes,
        expires_at: Option<i64>,
    ) -> Self {
        Self {
            key,
            create_revision,
            revision,
            value,
            expires_at,
            json: Mutex::default(),
            derived: OnceLock::new(),
        }
    }

    /// Shares the JSON form with later readers of this entry, for as long as [`json_cache`] keeps it.
    pub fn cache_json(&self, json: Bytes) {
        *self.json.lock() = json_cache::insert(json);
    }

    pub fn cached_json(&self) -> Option<Bytes> {
        self.json.lock().upgrade().as_deref().cloned()
    }
}

/// The consistency that a read requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadAt {
    /// Linearizable: sees everything acknowledged before the call.
    Latest,
    /// This replica's current state, possibly stale.
    Any,
    /// At least this revision. Waits briefly for it, then fails with [`StoreError::FutureRevision`].
    AtLeast(Revision),
    /// Exactly this revision, if it is still in the history window.
    Exact(Revision),
}

/// A range of keys to read.
#[derive(Debug, Clone, Copy)]
pub struct ListQuery<'a> {
    /// Key prefix.
    pub prefix: &'a str,
    /// Exclusive start key.
    pub start_after: Option<&'a str>,
    /// Maximum number of entries; `0` for no limit.
    pub limit: usize,
    pub at: ReadAt,
}

#[derive(Debug, Clone)]
pub struct ListResult {
    /// In key order.
    pub entries: Vec<Arc<StoreEntry>>,
    /// The revision of the list's snapshot.
    pub revision: Revision,
    pub more: bool,
    /// Number of entries beyond the limit.
    pub remaining: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyExpectation {
    Absent,
    Exists,
    /// The key was last written at this revision.
    Revision(Revision),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TxnCondition {
    pub key: String,
    pub expect: KeyExpectation,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TxnOp {
    /// Stores a value; the store writes the revision into it.
    Put {
        key: String,
        value: Bytes,
        /// Unix time in seconds after which the key is deleted.
        expires_at: Option<i64>,
    },
    /// Removes a key; a no-op if it is absent.
    Delete { key: String },
}

/// An atomic transaction: if all conditions hold, all operations are applied; otherwise none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Txn {
    /// Checked in order before any change.
    pub conditions: Vec<TxnCondition>,
    /// Applied in order, each at its own revision.
    pub ops: Vec<TxnOp>,
}

impl Txn {
    /// Creates `key`, which must be absent.
    pub fn create(key: impl Into<String>, value: Bytes) -> Self {
        let key = key.into();
        Self {
            conditions: vec![TxnCondition {
                key: key.clone(),
                expect: KeyExpectation::Absent,
            }],
            ops: vec![TxnOp::Put {
                key,
                value,
                expires_at: None,
            }],
        }
    }

    /// Replaces `key` if it is still at `revision`.
    pub fn update(key: impl Into<String>, revision: Revision, value: Bytes) -> Self {
        let key = key.into();
        Self {
            conditions: vec![TxnCondition {
                key: key.clone(),
                expect: KeyExpectation::Revision(revision),
            }],
            ops: vec![TxnOp::Put {
                key,
                value,
                expires_at: None,
            }],
        }
    }

    /// Deletes `key` if it is still at `revision`.
    pub fn delete(key: impl Into<String>, revision: Revision) -> Self {
        let key = key.into();
        Self {
            conditions: vec![TxnCondition {
                key: key.clone(),
                expect: KeyExpectation::Revision(revision),
            }],
            ops: vec![TxnOp::Delete { key }],
        }
    }
}

#[derive(Debug, Clone)]
pub enum TxnOutcome {
    Committed {
        /// The revision after the last change; the store's current one if nothing changed.
        revision: Revision,
        /// For each op the new entry, or the deleted one (`None` if the key was absent).
        entries: Vec<Option<Arc<StoreEntry>>>,
    },
    /// A condition failed and nothing changed.
    Conflict {
        /// Index of the first condition that failed.
        condition: usize,
        /// The current entry for that condition's key.
        current: Option<Arc<StoreEntry>>,
    },
}

/// A change of one key.
#[derive(Debug, Clone)]
pub enum EntryChange {
    Put {
        entry: Arc<StoreEntry>,
        /// The value it replaced; `None` if the key is new.
        previous: Option<Arc<StoreEntry>>,
    },
    Delete {
        /// Its last value, stamped with the revision at which that value was written.
        previous: Arc<StoreEntry>,
    },
}

impl EntryChange {
    pub fn key(&self) -> &Arc<str> {
        match self {
            Self::Put { entry, .. } => &entry.key,
            Self::Delete { previous } => &previous.key,
        }
    }

    /// The value before the change.
    pub fn previous(&self) -> Option<&Arc<StoreEntry>> {
        match self {
            Self::Put { previous, .. } => previous.as_ref(),
            Self::Delete { previous } => Some(previous),
        }
    }

    /// The value after the change.
    pub fn current(&self) -> Option<&Arc<StoreEntry>> {
        match self {
            Self::Put { entry, .. } => Some(entry),
            Self::Delete { .. } => None,
        }
    }
}

/// The encodings in which an event is sent to clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FrameEncoding {
    /// A line of JSON.
    Json,
    /// A length-prefixed Kubernetes protobuf event.
    Protobuf,
    /// A message of Keelson's gRPC watch.
    Grpc,
}

/// A change as delivered to watchers. One value is shared by all of them.
#[derive(Debug)]
pub struct StoreEvent {
    pub revision: Revision,
    pub change: EntryChange,
    frames: [OnceLock<Bytes>; 3],
}

impl StoreEvent {
    pub(crate) fn new(revision: Revision, change: EntryChange) -> Self {
        Self {
            revision,
            change,
            frames: Default::default(),
        }
    }

    /// The event as sent to watchers without a selector, encoded once for all of them.
    pub fn frame(&self, frame: FrameEncoding, make: impl FnOnce() -> Bytes) -> &Bytes {
        self.frames[frame as usize].get_or_init(make)
    }
}

#[derive(Debug, Clone, thiserror::Error)]
pub enum StoreError {
    /// The revision is older than the history window.
    #[error("revision has been compacted, the oldest available is {oldest}")]
    Compacted {
        /// The oldest revision that can still be read.
        oldest: Revision,
    },
    /// The revision does not exist (yet).
    #[error("revision {requested} is in the future, the current one is {current}")]
    FutureRevision { requested: Revision, current: Revision },
    /// The watcher was too slow and was dropped; it must relist.
    #[error("the watcher fell too far behind")]
    WatchLagged,
    /// A value exceeds [`MAX_VALUE_BYTES`] or a transaction exceeds the log entry size limit.
    #[error("request is too large: {size} bytes")]
    TooLarge { size: usize },
    /// No leader, no quorum, or the store is stopping. Nothing was written.
    #[error("store is unavailable: {0}")]
    Unavailable(String),
    /// The leader was lost during a write, which may or may not be committed, now or later.
    #[error("the outcome of the write is unknown: {0}")]
    Unknown(String),
    /// The disk is full. The write did not happen.
    #[error("no space left for the store")]
    Full,
    /// The storage quota is exhausted and the write would grow the store. Nothing was written.
    #[error("storage quota exceeded: {used} of {quota} bytes used")]
    Quota { used: u64, quota: u64 },
    /// A file is corrupt; the message names it.
    #[error("store is corrupt: {0}")]
    Corrupt(String),
}

/// Storage for the cluster's objects.
///
/// The conformance suite checks these guarantees on both implementations: a transaction is atomic and each of its
/// changes has a revision; revisions only increase; a [`ReadAt::Latest`] read sees every transaction acknowledged
/// before it started; a watcher sees every change under its prefix after its start revision exactly once and in order,
/// or gets [`StoreError::WatchLagged`]; no watcher delays a writer.
#[async_trait]
pub trait Store: Send + Sync + 'static {
    async fn get(&self, key: &str, at: ReadAt) -> Result<Option<Arc<StoreEntry>>, StoreError>;

    /// Lists a range of keys at a single revision.
    async fn list(&self, query: ListQuery<'_>) -> Result<ListResult, StoreError>;

    /// Like `list`, for one topic. Entries of other topics may also be listed.
    async fn list_topic(&self, query: ListQuery<'_>, _topic: WatchTopic<'_>) -> Result<ListResult, StoreError> {
        self.list(query).await
    }

    /// Watches the changes to keys under `prefix` after revision `after`.
    ///
    /// Errors: [`StoreError::Compacted`] if `after` is older than the window, [`StoreError::FutureRevision`] if this
    /// replica has not reached it yet.
    fn watch(&self, prefix: &str, after: Revision) -> Result<StoreWatcher, StoreError>;

    /// Like `watch`, for one topic. Events of other topics may also be delivered.
    fn watch_topic(&self, prefix: &str, _topic: WatchTopic<'_>, after: Revision) -> Result<StoreWatcher, StoreError> {
        self.watch(prefix, after)
    }

    /// Runs a transaction. On `Committed` the change is durable.
    async fn transact(&self, txn: Txn) -> Result<TxnOutcome, StoreError>;

    /// The revision of this replica.
    fn revision(&self) -> Revision;

    /// Drops this replica's history before `revision`. Exact reads and watches from earlier revisions get
    /// [`StoreError::Compacted`].
    fn compact(&self, revision: Revision);
}
