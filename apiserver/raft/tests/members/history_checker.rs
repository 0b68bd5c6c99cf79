//! Records requests and responses and checks that they are linearizable.
//!
//! Every change has a revision, so the total order is known and no search is needed. Each replica reports every change
//! it applies, and every response must match that order at some point between the request and the response.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry as Place;

use store::{EntryChange, Revision, StoreEntry, StoreEvent};

use super::determinism;

/// Prefix of the store's internal keys.
const INTERNAL_PREFIX: &str = "keelson/";
const IN_PROGRESS_TXN_KEY: &str = "keelson/transactions//now";
/// A restore or recovery makes revisions jump by more than any writes could.
const MIN_RESTORE_REVISION_JUMP: Revision = 1_000_000;

/// A value and the revision at which it was written.
pub type VersionedValue = (Revision, String);
pub type KeyValueState = BTreeMap<String, VersionedValue>;

/// The outcome of an attempted write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WriteOutcome {
    Open,
    Refused,
    Written(Revision),
}

/// One key as read by a client at some point between two revisions.
struct ObservedRead {
    key: String,
    value: Option<VersionedValue>,
    between: (Revision, Revision),
    what: String,
}

/// A list as seen by a client.
struct ObservedList {
    revision: Revision,
    prefix: String,
    state: KeyValueState,
    what: String,
}

/// The events delivered by a watch.
#[derive(Debug, Clone, Default)]
pub struct ObservedWatch {
    pub prefix: String,
    pub from: Revision,
    pub upto: Revision,
    pub events: Vec<(Revision, String, Option<String>)>,
}

#[derive(Default)]
pub struct HistoryChecker {
    /// The changes made by each revision.
    changes: BTreeMap<Revision, BTreeMap<String, Option<String>>>,
    outcomes: BTreeMap<String, WriteOutcome>,
    pages: Vec<ObservedList>,
    /// Initial states of clusters that were seeded from a backup.
    copies: BTreeMap<Revision, KeyValueState>,
    reads: Vec<ObservedRead>,
    watches: Vec<ObservedWatch>,
    /// The highest revision in any response. Later requests must not see less.
    shown: Revision,
    /// The highest revision of any replica.
    highest: Revision,
    /// How many more clusters may be seeded from a backup.
    pub restores_left: usize,
    pub answers: u64,
    pub wrong: Vec<String>,
}

fn versioned_value(entry: &StoreEntry) -> VersionedValue {
    (entry.revision, String::from_utf8_lossy(&entry.value).into_owned())
}

pub fn state_from_entries<'a>(entries: impl IntoIterator<Item = &'a std::sync::Arc<StoreEntry>>) -> KeyValueState {
    entries
        .into_iter()
        .map(|entry| (entry.key.to_string(), versioned_value(entry)))
        .collect()
}

impl HistoryChecker {
    pub fn report_violation(&mut self, why: String) {
        if self.wrong.len() < 20 {
            self.wrong.push(format!("{} {why}", determinism::log_prefix()));
        }
    }

    /// The lowest revision that a request starting now may see.
    pub fn revision_floor(&self) -> Revision {
        self.shown
    }

    pub fn highest_revision(&self) -> Revision {
        self.highest
    }

    /// Records a replica's revision, since it may respond before reporting its last change.
    pub fn record_replica_revision(&mut self, revision: Revision) {
        self.highest = self.highest.max(revision);
    }

    /// Records an attempted write.
    pub fn record_attempt(&mut self, value: &str) {
        self.outcomes.insert(value.to_owned(), WriteOutcome::Open);
    }

    /// Records a response that nothing was written.
    pub fn record_rejected(&mut self, values: &[String]) {
        for value in values {
            self.outcomes.insert(value.clone(), WriteOutcome::Refused);
        }
    }

    /// Records a response that the entry was written after `floor`.
    pub fn record_written(&mut self, key: &str, entry: &StoreEntry, floor: Revision) {
        let (revision, value) = versioned_value(entry);
        if revision <= floor {
            self.report_violation(format!(
                "{key} was written at {revision}, after a client had seen {floor}"
            ));
        }
        self.outcomes.insert(value.clone(), WriteOutcome::Written(revision));
        self.change(revision, key, Some(value));
        self.raise_floor(revision);
    }

    /// Records that a request started at `floor` saw the state at this revision.
    pub fn record_revision_seen(&mut self, revision: Revision, floor: Revision, what: &str) {
        if revision < floor {
            self.report_violation(format!("{what} shows {revision}, after a client had seen {floor}"));
        }
        self.raise_floor(revision);
    }

    fn raise_floor(&mut self, revision: Revision) {
        self.answers += 1;
        self.shown = self.shown.max(revision);
        self.highest = self.highest.max(revision);
    }

    pub fn record_read(&mut self, key: &str, entry: Option<&StoreEntry>, floor: Revision, what: &str) {
        let value = entry.map(versioned_value);
        if let Some((revision, _)) = value {
            self.raise_floor(revision);
        }
        self.reads.push(ObservedRead {
            key: key.to_owned(),
            value,
            between: (floor, self.highest),
            what: what.to_owned(),
        });
    }

    pub fn record_list(&mut self, revision: Revision, prefix: &str, picture: KeyValueState, what: String) {
        self.highest = self.highest.max(revision);
        if picture.contains_key(IN_PROGRESS_TXN_KEY) {
            self.report_violation(format!("{what} at {revision} shows half a transaction"));
        }
        self.pages.push(ObservedList {
            revision,
            prefix: prefix.to_owned(),
            state: picture,
            what,
        });
    }

    pub fn record_watch(&mut self, observed: ObservedWatch) {
        self.watches.push(observed);
    }

    /// Records a change applied by a replica.
    pub fn observe(&mut self, event: &StoreEvent) {
        let value = match &event.change {
            EntryChange::Put { entry, .. } => Some(String::from_utf8_lossy(&entry.value).into_owned()),
            EntryChange::Delete { .. } => None,
        };
        self.change(event.revision, event.change.key(), value);
    }

    fn change(&mut self, revision: Revision, key: &str, value: Option<String>) {
        self.highest = self.highest.max(revision);
        let changes = self.changes.entry(revision).or_default();
        let mut faults = Vec::new();
        if !key.starts_with(INTERNAL_PREFIX)
            && changes
                .keys()
                .any(|other| other != key && !other.starts_with(INTERNAL_PREFIX))
        {
            faults.push(format!(
                "{revision} is the revision of {key} and of another object: {changes:?}"
            ));
        }
        match changes.entry(key.to_owned()) {
            Place::Vacant(vacant) => drop(vacant.insert(value)),
            Place::Occupied(occupied) if *occupied.get() == value => {}
            Place::Occupied(occupied) => faults.push(format!(
                "{revision} came twice: {key} is {:?} and {value:?}",
                occupied.get()
            )),
        }
        faults.into_iter().for_each(|fault| self.report_violation(fault));
    }

    /// Checks all responses against the history. All replicas must have reported their changes.
    pub fn check(&mut self) {
        let mut faults = self.find_restored_states();
        self.infer_unreported_changes();
        let mut history = HistoryReplay::new(&self.changes, &self.copies);
        let mut pages = std::mem::take(&mut self.pages);
        pages.sort_by_key(|page| page.revision);
        for page in &pages {
            history.advance(page.revision);
            let inside = history.state.iter().filter(|(key, _)| key.starts_with(&page.prefix));
            let expected: KeyValueState = inside.map(|(key, value)| (key.clone(), value.clone())).collect();
            if page.state != expected {
                let keys = page.state.keys().chain(expected.keys());
                let differs = keys.map(|key| (key, page.state.get(key), expected.get(key)));
                let wrong = differs.filter(|(_, shown, true_one)| shown != true_one).take(2);
                let (what, revision) = (&page.what, page.revision);
                faults.push(format!(
                    "{what} at {revision}: a key, what is shown and what it is: {:?}",
                    wrong.collect::<Vec<_>>()
                ));
            }
        }
        history.advance(Revision::MAX);
        faults.append(&mut history.faults);
        for (text, committed) in &history.origins {
            match self.outcomes.get(*text) {
                Some(WriteOutcome::Refused) => faults.push(format!("{text} was refused, and written at {committed}")),
                Some(WriteOutcome::Written(reported)) if reported != committed => {
                    faults.push(format!("{text} was written at {committed}, not at {reported}"));
                }
                Some(_) => {}
                None => faults.push(format!("nobody wrote {text}, which is there at {committed}")),
            }
        }
        for sight in self.reads.drain(..) {
            let (from, to) = sight.between;
            let values = history.values.get(&*sight.key).map(Vec::as_slice).unwrap_or_default();
            let first = values.partition_point(|(since, _)| *since <= from);
            let before = first.checked_sub(1).and_then(|at| values[at].1.as_ref());
            let later = values[first..].iter().take_while(|(since, _)| *since <= to.max(from));
            let mut possible = std::iter::once(before).chain(later.map(|(_, value)| value.as_ref()));
            if !possible.any(|value| value == sight.value.as_ref()) {
                let (key, value, what) = (&sight.key, &sight.value, &sight.what);
                faults.push(format!(
                    "{what} shows {value:?} under {key}, which was not so between {from} and {to}: {values:?}"
                ));
            }
        }
        for reported in self.watches.drain(..) {
            let committed = self
                .changes
                .range(reported.from + 1..reported.upto.max(reported.from) + 1);
            let changed = committed
                .flat_map(|(revision, changed)| changed.iter().map(move |(key, value)| (*revision, key, value)));
            let inside = changed.filter(|(_, key, _)| key.starts_with(&reported.prefix));
            let expected: Vec<_> = inside
                .map(|(revision, key, value)| (revision, key.clone(), value.clone()))
                .collect();
            if expected != reported.events {
                let differs = expected
                    .iter()
                    .zip(&reported.events)
                    .position(|(one, other)| one != other);
                let at = differs.unwrap_or(expected.len().min(reported.events.len()));
                let ObservedWatch { prefix, from, upto, .. } = &reported;
                faults.push(format!(
                    "a watch of {prefix:?} from {from} to {upto} told {:?} instead of {:?}",
                    reported.events.get(at),
                    expected.get(at)
                ));
            }
        }
        faults.into_iter().for_each(|fault| self.report_violation(fault));
    }

    /// A replica may have crashed before reporting a change that later shows up in its state.
    fn infer_unreported_changes(&mut self) {
        for page in self.pages.iter().filter(|page| page.prefix.is_empty()) {
            let copies_start = self
                .copies
                .range(..=page.revision)
                .next_back()
                .map_or(0, |(copied, _)| *copied);
            for (key, (revision, value)) in page.state.iter().filter(|(_, (revision, _))| *revision > copies_start) {
                let changes = self.changes.entry(*revision).or_default();
                changes.entry(key.clone()).or_insert_with(|| Some(value.clone()));
            }
        }
    }

    /// Finds the initial states of clusters that were seeded from a backup.
    fn find_restored_states(&mut self) -> Vec<String> {
        let mut faults = Vec::new();
        let mut firsts: Vec<_> = self.pages.iter().filter(|page| page.prefix.is_empty()).collect();
        firsts.sort_by_key(|page| page.revision);
        // The first revision of each cluster.
        let revisions = self.changes.keys().chain(self.copies.keys());
        let mut revisions: Vec<_> = revisions
            .copied()
            .chain(firsts.iter().map(|page| page.revision))
            .collect();
        revisions.push(0);
        revisions.sort_unstable();
        let begins = revisions
            .windows(2)
            .filter(|pair| pair[1] >= pair[0] + MIN_RESTORE_REVISION_JUMP)
            .map(|pair| pair[1]);
        let begins: Vec<_> = begins.collect();
        for page in firsts {
            let cluster = begins.partition_point(|begin| *begin <= page.revision);
            let Some(begin) = cluster.checked_sub(1).map(|at| begins[at]) else {
                continue;
            };
            if self.copies.range(begin..=page.revision).next().is_some() {
                continue;
            }
            let ObservedList {
                revision,
                state: picture,
                what,
                ..
            } = page;
            match self.restores_left.checked_sub(1) {
                Some(left) => self.restores_left = left,
                None => faults.push(format!("{what}: another cluster has begun at {revision}")),
            }
            for (key, (_, value)) in picture.iter().filter(|(key, _)| !key.starts_with(INTERNAL_PREFIX)) {
                if !matches!(
                    self.outcomes.get(value),
                    Some(WriteOutcome::Open | WriteOutcome::Written(_))
                ) {
                    faults.push(format!("{what}: nobody wrote {value} to {key}"));
                }
            }
            self.copies.insert(*revision, picture.clone());
        }
        faults
    }
}

/// Replays the recorded history from the start.
struct HistoryReplay<'a> {
    changes: std::iter::Peekable<std::collections::btree_map::Iter<'a, Revision, BTreeMap<String, Option<String>>>>,
    copies: std::iter::Peekable<std::collections::btree_map::Iter<'a, Revision, KeyValueState>>,
    at: Revision,
    state: KeyValueState,
    /// Each key's values and the revisions at which they took effect.
    values: BTreeMap<&'a str, Vec<(Revision, Option<VersionedValue>)>>,
    /// The revision at which each value was written.
    origins: BTreeMap<&'a str, Revision>,
    faults: Vec<String>,
}

impl<'a> HistoryReplay<'a> {
    fn new(
        changes: &'a BTreeMap<Revision, BTreeMap<String, Option<String>>>,
        copies: &'a BTreeMap<Revision, KeyValueState>,
    ) -> Self {
        Self {
            changes: changes.iter().peekable(),
            copies: copies.iter().peekable(),
            at: 0,
            state: KeyValueState::new(),
            values: BTreeMap::new(),
            origins: BTreeMap::new(),
            faults: Vec::new(),
        }
    }

    /// Advances to the state at a revision.
    fn advance(&mut self, revision: Revision) {
        loop {
            let copied = self.copies.peek().map_or(Revision::MAX, |(at, _)| **at);
            let change_revision = self.changes.peek().map_or(Revision::MAX, |(at, _)| **at);
            if copied.min(change_revision) > revision || copied.min(change_revision) == Revision::MAX {
                return;
            }
            if copied <= change_revision {
                self.apply_restore();
            } else {
                self.apply_change();
            }
        }
    }

    fn apply_restore(&mut self) {
        let Some((at, copy)) = self.copies.next() else { return };
        self.at = *at;
        // A recovery applies entries that were only in the log, which no replica reported.
        for key in copy.keys() {
            self.values.entry(key).or_default();
        }
        for (key, values) in &mut self.values {
            values.push((*at, copy.get(*key).cloned()));
        }
        self.state = copy.clone();
    }

    fn apply_change(&mut self) {
        let Some((change_revision, changed)) = self.changes.next() else {
            return;
        };
        let is_copied = *change_revision >= self.at + MIN_RESTORE_REVISION_JUMP;
        if !is_copied && *change_revision > self.at + 1 {
            self.faults.push(format!(
                "nobody knows what {} to {change_revision} changed",
                self.at + 1
            ));
        }
        if !is_copied {
            self.at = *change_revision;
        }
        for (key, value) in changed {
            if let Some(text) = value.as_ref().filter(|_| !key.starts_with(INTERNAL_PREFIX))
                && let Some(first) = self.origins.insert(text, *change_revision)
            {
                self.faults
                    .push(format!("{text} was written at {first} and at {change_revision}"));
            }
            if is_copied {
                // The first known state of this cluster is a later one.
                continue;
            }
            let value = value.as_ref().map(|value| (*change_revision, value.clone()));
            match &value {
                Some(value) => drop(self.state.insert(key.clone(), value.clone())),
                None => drop(self.state.remove(key)),
            }
            self.values.entry(key).or_default().push((*change_revision, value));
        }
    }
}
