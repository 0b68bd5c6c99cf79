//! Simulated clients that write, read and watch on any responding server.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raft::RaftStore;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use store::{
    EntryChange, KeyExpectation, ListQuery, ReadAt, Revision, Store, StoreError, Txn, TxnCondition, TxnOp, TxnOutcome,
};

use super::history_checker::{HistoryChecker, ObservedWatch, state_from_entries};
use super::member::{LIST_ALL, SimNode};

const KINDS: [&str; 2] = ["core/pods/a/", "apps/sets/a/"];
const NAMES: usize = 4;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

pub struct SimClients {
    rng: StdRng,
    checker: Arc<Mutex<HistoryChecker>>,
    written: u64,
    /// The last revision that clients saw for each key.
    last_seen: Arc<Mutex<BTreeMap<String, Revision>>>,
    /// Number of pending requests.
    pending: Arc<Mutex<usize>>,
    informers: Vec<Arc<Mutex<SimInformer>>>,
}

/// Follows a key prefix like a client library: it resumes from the last revision seen, on any responding server.
struct SimInformer {
    prefix: String,
    /// Revision to resume from; `None` to relist.
    at: Option<Revision>,
    machine: Option<usize>,
    /// Number of watches started.
    watches: u64,
    observed: Option<ObservedWatch>,
}

/// Counts as one pending request until dropped.
struct PendingRequestGuard(Arc<Mutex<usize>>);

impl Drop for PendingRequestGuard {
    fn drop(&mut self) {
        *self.0.lock() -= 1;
    }
}

impl SimClients {
    pub fn new(seed: u64, checker: &Arc<Mutex<HistoryChecker>>) -> Self {
        let prefixes = ["", "core/pods/", "apps/sets/a/x1"];
        let informer = |prefix: &str| SimInformer {
            prefix: prefix.to_owned(),
            at: None,
            machine: None,
            watches: 0,
            observed: None,
        };
        Self {
            rng: StdRng::seed_from_u64(seed),
            checker: checker.clone(),
            written: 0,
            last_seen: Arc::default(),
            pending: Arc::default(),
            informers: prefixes.map(|prefix| Arc::new(Mutex::new(informer(prefix)))).into(),
        }
    }

    pub fn are_idle(&self) -> bool {
        *self.pending.lock() == 0
    }

    fn key(&mut self) -> String {
        let kind = KINDS[self.rng.random_range(0..KINDS.len())];
        format!("{kind}x{}", self.rng.random_range(0..NAMES))
    }

    fn put(&mut self, key: &str) -> (TxnOp, String) {
        self.written += 1;
        let mut value = format!("v{}", self.written);
        if self.rng.random_ratio(1, 50) {
            // Occasionally a value that spans several pages.
            value.push_str(&"-".repeat(self.rng.random_range(0..12_000)));
        }
        self.checker.lock().record_attempt(&value);
        let op = TxnOp::Put {
            key: key.to_owned(),
            value: value.clone().into(),
            expires_at: None,
        };
        (op, value)
    }

    /// Sends a random request to this node.
    pub fn send_request(&mut self, machine: &SimNode) {
        let Some(process) = &machine.process else { return };
        let Some(store) = process.store() else { return };
        let lives = process.is_alive.clone();
        let (checker, beliefs) = (self.checker.clone(), self.last_seen.clone());
        *self.pending.lock() += 1;
        let pending = PendingRequestGuard(self.pending.clone());
        let floor = checker.lock().revision_floor();
        let at = format!("m{}", machine.number);
        let is_heard = move || lives.load(std::sync::atomic::Ordering::Relaxed);
        let key = self.key();
        let believed = self.last_seen.lock().get(&key).copied();
        match self.rng.random_range(0..10) {
            0..6 => {
                let (first, value) = self.put(&key);
                let (mut ops, mut values, mut keys) = (vec![first], vec![value], vec![key.clone()]);
                if self.rng.random_ratio(1, 4) {
                    let other = self.key();
                    if other != key {
                        let (op, value) = self.put(&other);
                        ops.push(op);
                        values.push(value);
                        keys.push(other);
                    }
                }
                let expect = match (self.rng.random_range(0..4), believed) {
                    (0, _) => None,
                    (_, Some(revision)) => Some(KeyExpectation::Revision(revision)),
                    (_, None) => Some(KeyExpectation::Absent),
                };
                if self.rng.random_ratio(1, 10) {
                    let key = key.clone();
                    let gone = TxnOp::Delete { key: key.clone() };
                    (ops, keys) = (vec![gone], vec![key]);
                }
                let conditions = expect.map(|expect| TxnCondition { key, expect });
                let txn = Txn {
                    conditions: conditions.into_iter().collect(),
                    ops,
                };
                process.spawn(async move {
                    let _asked = pending;
                    let result = tokio::time::timeout(REQUEST_TIMEOUT, store.transact(txn)).await;
                    if is_heard() {
                        checker.lock().record_replica_revision(store.revision());
                        record_write(&checker, &beliefs, &keys, &values, floor, result.ok(), &at);
                    }
                });
            }
            6..8 => {
                process.spawn(async move {
                    let _asked = pending;
                    let result = tokio::time::timeout(REQUEST_TIMEOUT, store.get(&key, ReadAt::Latest)).await;
                    if let (true, Ok(Ok(entry))) = (is_heard(), result) {
                        checker.lock().record_replica_revision(store.revision());
                        checker
                            .lock()
                            .record_read(&key, entry.as_deref(), floor, &format!("a get at {at}"));
                        let mut beliefs = beliefs.lock();
                        match entry {
                            Some(entry) => drop(beliefs.insert(key, entry.revision)),
                            None => drop(beliefs.remove(&key)),
                        }
                    }
                });
            }
            read_kind => {
                let highest = checker.lock().highest_revision();
                let read = match self.rng.random_range(0..3) {
                    0 if read_kind == 9 => ReadAt::Exact(highest.saturating_sub(self.rng.random_range(0..40))),
                    1 if read_kind == 9 => ReadAt::AtLeast(highest),
                    2 if read_kind == 9 => ReadAt::Any,
                    _ => ReadAt::Latest,
                };
                let prefix = ["", KINDS[0], KINDS[1]][self.rng.random_range(0..3)];
                process.spawn(async move {
                    let _asked = pending;
                    let query = ListQuery {
                        prefix,
                        at: read,
                        ..LIST_ALL
                    };
                    let result = tokio::time::timeout(REQUEST_TIMEOUT, store.list(query)).await;
                    let (true, Ok(Ok(list))) = (is_heard(), result) else {
                        return;
                    };
                    let what = format!("a list of {prefix:?} at {at} ({read:?})");
                    let mut checker = checker.lock();
                    match read {
                        ReadAt::Latest => checker.record_revision_seen(list.revision, floor, &what),
                        ReadAt::AtLeast(least) => checker.record_revision_seen(list.revision, least, &what),
                        ReadAt::Exact(_) if list.entries.iter().all(|entry| !entry.key.starts_with("keelson/")) => {}
                        // In the middle of a transaction.
                        ReadAt::Exact(_) => return,
                        ReadAt::Any => {}
                    }
                    checker.record_list(list.revision, prefix, state_from_entries(&list.entries), what);
                });
            }
        }
    }

    /// Reconnects informers without a watch to a random node.
    pub fn reconnect_informers(&mut self, machines: &[SimNode]) {
        for informer in &self.informers {
            let mut state = informer.lock();
            let process = |number: usize| {
                machines
                    .iter()
                    .find(|machine| machine.number == number)?
                    .process
                    .as_ref()
            };
            if let Some(number) = state.machine {
                let hears = process(number).and_then(super::member::SimProcess::store).is_some();
                if hears && !self.rng.random_ratio(1, 2000) {
                    continue;
                }
                state.disconnect(&self.checker);
            }
            let machine = &machines[self.rng.random_range(0..machines.len())];
            let Some((process, store)) = machine
                .process
                .as_ref()
                .and_then(|process| Some((process, process.store()?)))
            else {
                continue;
            };
            state.machine = Some(machine.number);
            state.watches += 1;
            let number = state.watches;
            drop(state);
            let (informer, checker, lives) = (informer.clone(), self.checker.clone(), process.is_alive.clone());
            process.spawn(async move {
                run_watch(&informer, &store, &checker, &lives, number).await;
                let mut state = informer.lock();
                if state.watches == number {
                    state.disconnect(&checker);
                }
            });
        }
    }

    /// Ends all watches so that their events can be checked.
    pub fn stop_watches(&mut self) {
        self.informers
            .iter()
            .for_each(|informer| informer.lock().disconnect(&self.checker));
    }
}

impl SimInformer {
    fn is_current_watch(&self, watch: u64) -> bool {
        self.watches == watch && self.machine.is_some()
    }

    fn disconnect(&mut self, checker: &Mutex<HistoryChecker>) {
        self.machine = None;
        if let Some(observed) = self.observed.take() {
            self.at = Some(observed.upto);
            checker.lock().record_watch(observed);
        }
    }
}

/// Watches the way the registry does for a client.
async fn run_watch(
    informer: &Mutex<SimInformer>,
    store: &RaftStore,
    checker: &Mutex<HistoryChecker>,
    lives: &std::sync::atomic::AtomicBool,
    number: u64,
) {
    let (prefix, at) = {
        let state = informer.lock();
        (state.prefix.clone(), state.at)
    };
    let from = match at {
        Some(at) => at,
        None => {
            let query = ListQuery {
                prefix: &prefix,
                at: ReadAt::Latest,
                ..LIST_ALL
            };
            let Ok(list) = store.list(query).await else { return };
            let what = "the first list of an informer".to_owned();
            checker
                .lock()
                .record_list(list.revision, &prefix, state_from_entries(&list.entries), what);
            list.revision
        }
    };
    let mut watcher = match store.watch(&prefix, from.min(store.revision())) {
        Ok(watcher) => watcher,
        Err(StoreError::Compacted { .. }) => {
            informer.lock().at = None;
            return;
        }
        Err(_) => return,
    };
    {
        let mut state = informer.lock();
        if !state.is_current_watch(number) {
            return;
        }
        state.observed = Some(ObservedWatch {
            prefix,
            from,
            upto: from,
            events: Vec::new(),
        });
    }
    loop {
        let event = tokio::time::timeout(Duration::from_millis(300), watcher.next()).await;
        let mut state = informer.lock();
        if !state.is_current_watch(number) || !lives.load(std::sync::atomic::Ordering::Relaxed) {
            return;
        }
        let Some(observed) = &mut state.observed else { return };
        match event {
            Ok(Some(Ok(events))) => {
                for event in events.iter().filter(|event| event.revision > from) {
                    let value = match &event.change {
                        EntryChange::Put { entry, .. } => Some(String::from_utf8_lossy(&entry.value).into_owned()),
                        EntryChange::Delete { .. } => None,
                    };
                    observed
                        .events
                        .push((event.revision, event.change.key().to_string(), value));
                    observed.upto = event.revision;
                }
            }
            Ok(Some(Err(_))) => {
                state.disconnect(checker);
                state.at = None;
                return;
            }
            Ok(None) => return,
            // A bookmark.
            Err(_) => observed.upto = observed.upto.max(watcher.progress()),
        }
    }
}

fn record_write(
    checker: &Mutex<HistoryChecker>,
    beliefs: &Mutex<BTreeMap<String, Revision>>,
    keys: &[String],
    values: &[String],
    floor: Revision,
    result: Option<Result<TxnOutcome, StoreError>>,
    at: &str,
) {
    let (mut checker, mut beliefs) = (checker.lock(), beliefs.lock());
    match result {
        Some(Ok(TxnOutcome::Committed { revision, entries })) => {
            checker.record_revision_seen(revision, floor, &format!("a write at {at}"));
            for (key, entry) in keys.iter().zip(&entries) {
                match entry {
                    Some(entry) if values.iter().any(|value| value.as_bytes() == &entry.value[..]) => {
                        checker.record_written(key, entry, floor);
                        beliefs.insert(key.clone(), entry.revision);
                    }
                    // The key was deleted or did not exist.
                    _ => drop(beliefs.remove(key)),
                }
            }
        }
        Some(Ok(TxnOutcome::Conflict { current, .. })) => {
            checker.record_read(&keys[0], current.as_deref(), floor, &format!("a conflict at {at}"));
            checker.record_rejected(values);
            match current {
                Some(current) => drop(beliefs.insert(keys[0].clone(), current.revision)),
                None => drop(beliefs.remove(&keys[0])),
            }
        }
        Some(Err(StoreError::Unavailable(_) | StoreError::Full | StoreError::TooLarge { .. })) => {
            checker.record_rejected(values)
        }
        Some(Err(StoreError::Corrupt(why))) => checker.report_violation(format!("a write at {at}: {why}")),
        // The outcome is unknown.
        _ => {}
    }
}
