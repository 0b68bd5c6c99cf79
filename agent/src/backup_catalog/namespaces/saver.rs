//! Backs up the objects of each namespace that has volume backups, when they have changed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use api::{Object as _, ObjectKey};
use jiff::Timestamp;
use keelson_api::namespace_restore::OBJECTS_RESTORED;
use keelson_host::cluster::volume_backups::VolumeBackupAccess;
use keelson_host::system::block_on;
use local_volumes::JsonAnnotation as _;
use local_volumes::backup::{BackupPolicy, BackupStatus};
use volume_backup::RepositoryPath;

use super::collect::Collection;
use super::discovery::Discovery;
use super::{Context, save_objects};
use crate::backup_catalog::locations::identity;
use crate::backup_catalog::{claim_of, message};

/// Between two comparisons of a namespace, each of which takes a request for each resource.
const MIN_INTERVAL: Duration = Duration::from_secs(10);
const MAX_INTERVAL: Duration = Duration::from_secs(3600);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(900);
/// Between two passes over all volumes that find nothing due.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);
const MAX_REPORTED: usize = 10;

pub(in crate::backup_catalog) struct Saver {
    context: Context,
    /// By the UID of the namespace.
    states: BTreeMap<String, State>,
    next_scan: Instant,
    reported: Option<Vec<String>>,
    pass: Pass,
}

/// Namespaces that share one API discovery. All were due before it was read, so none misses a resource that it had then.
#[derive(Default)]
struct Pass {
    /// The UIDs of those that have not had their turn.
    waiting: BTreeSet<String>,
    discovery: Option<Discovery>,
}

impl Pass {
    /// Starts a new pass with the namespaces that are `due`, unless `uid` is waiting in this one.
    fn enter<'a>(&mut self, uid: &str, due: impl Iterator<Item = &'a str>) {
        if !self.waiting.remove(uid) {
            self.waiting = due.filter(|other| *other != uid).map(String::from).collect();
            self.discovery = None;
        }
    }
}

/// A namespace with volume backups.
struct Candidate {
    name: String,
    interval: Duration,
    /// Of each volume. A node writes them, so only a change counts.
    backup_times: BTreeMap<String, Option<Timestamp>>,
}

#[derive(Default)]
struct State {
    checked: Option<Instant>,
    backup_times: BTreeMap<String, Option<Timestamp>>,
    /// What identifies the repository's state, and the digest of the last backup.
    saved: Option<(String, String)>,
    /// Set after a failure.
    retry_delay: Option<Duration>,
    problem: Option<String>,
}

impl State {
    fn delay(&self, candidate: &Candidate) -> Duration {
        match self.retry_delay {
            Some(delay) => delay,
            None if self.backup_times != candidate.backup_times => MIN_INTERVAL,
            None => candidate.interval.clamp(MIN_INTERVAL, MAX_INTERVAL),
        }
    }
}

impl Saver {
    pub fn new(context: Context) -> Self {
        Self {
            context,
            states: BTreeMap::new(),
            next_scan: Instant::now(),
            reported: None,
            pass: Pass::default(),
        }
    }

    /// Handles the namespace that has waited longest.
    pub fn poll(&mut self) -> Result<()> {
        let Some(locations) = self.context.shared.locations_of_leader() else {
            // Another agent may write backups meanwhile.
            self.states.clear();
            self.reported = None;
            self.pass = Pass::default();
            return Ok(());
        };
        if Instant::now() < self.next_scan {
            return Ok(());
        }
        let candidates = self.candidates();
        self.states
            .retain(|uid, _| locations.own.is_some() && candidates.contains_key(uid));
        let mut due = Vec::new();
        for (uid, candidate) in &candidates {
            let state = self.states.entry(uid.clone()).or_default();
            if state
                .checked
                .is_none_or(|time| time.elapsed() >= state.delay(candidate))
            {
                due.push((state.checked, uid));
            }
        }
        match locations.own.as_ref().zip(due.iter().copied().min()) {
            Some((access, (_, uid))) => {
                self.pass.enter(uid, due.iter().map(|(_, uid)| uid.as_str()));
                self.take_turn(access, uid, &candidates[uid]);
            }
            None => {
                self.pass = Pass::default();
                self.next_scan = Instant::now() + SCAN_INTERVAL;
            }
        }
        let problems = self.states.values().filter_map(|state| state.problem.clone());
        let problems = problems.take(MAX_REPORTED).collect();
        self.context.shared.report("objects", problems, &mut self.reported)
    }

    /// By UID.
    fn candidates(&self) -> BTreeMap<String, Candidate> {
        let caches = &self.context.caches;
        let mut restores = self.context.requests.restores.list();
        restores.retain(|restore| !restore.status.summary.has_ended());
        let mut candidates = BTreeMap::new();
        for volume in caches.volumes.list() {
            let Some((policy, (name, claim))) =
                BackupPolicy::from_annotations(volume.annotations()).zip(claim_of(&volume))
            else {
                continue;
            };
            let Some(namespace) = caches.namespaces.get(&ObjectKey::new("", name)) else {
                continue;
            };
            // A backup of half a namespace would hide the complete one.
            let is_incomplete = namespace.is_deleting()
                || restores.iter().any(|restore| {
                    let is_creating = !restore.status.summary.conditions.is_true(OBJECTS_RESTORED);
                    is_creating && restore.status.target_namespace_uid == namespace.uid()
                });
            if is_incomplete || caches.claims.get(&ObjectKey::new(name, claim)).is_none() {
                continue;
            }
            let candidate = candidates.entry(namespace.uid().to_owned()).or_insert(Candidate {
                name: name.to_owned(),
                interval: MAX_INTERVAL,
                backup_times: BTreeMap::new(),
            });
            candidate.interval = candidate.interval.min(Duration::from_secs(policy.interval_seconds));
            let last_good = BackupStatus::from_annotations(volume.annotations()).and_then(|status| status.last_good);
            let time = last_good.map(|backup| backup.time);
            candidate.backup_times.insert(volume.name().to_owned(), time);
        }
        candidates
    }

    fn take_turn(&mut self, access: &VolumeBackupAccess, uid: &str, candidate: &Candidate) {
        let mut state = self.states.remove(uid).unwrap_or_default();
        // A NamespaceBackup may have written other objects, which a change back to the earlier ones must replace.
        let requests = self.context.requests.backups.list();
        let ends = requests.iter().filter(|it| it.status.namespace_uid == uid);
        let last_end = ends.filter_map(|it| it.status.summary.completion_time).max();
        let location = format!("{} {last_end:?}", identity(access));
        let name = &candidate.name;
        let problem = match self.save(access, location, name, uid, &mut state) {
            Ok(gap) => {
                state.retry_delay = gap.is_some().then_some(MAX_RETRY_DELAY);
                gap
            }
            Err(error) => {
                let delay = state.retry_delay.unwrap_or_default() * 2;
                state.retry_delay = Some(delay.clamp(MIN_INTERVAL, MAX_RETRY_DELAY));
                Some(message(&error))
            }
        };
        let problem = problem.map(|cause| format!("cannot back up the objects of {name}: {cause}"));
        if let Some(problem) = problem.as_ref().filter(|_| state.problem.is_none()) {
            tracing::warn!("{problem}");
        }
        // The cause may be a resource that was removed since the discovery.
        if problem.is_some() {
            self.pass.discovery = None;
        }
        state.problem = problem;
        state.checked = Some(Instant::now());
        state.backup_times.clone_from(&candidate.backup_times);
        self.states.insert(uid.to_owned(), state);
    }

    /// Returns what the backup lacks.
    fn save(
        &mut self,
        access: &VolumeBackupAccess,
        location: String,
        name: &str,
        uid: &str,
        state: &mut State,
    ) -> Result<Option<String>> {
        let api = (self.context.shared.connect_as_administrator)()?;
        let discovery = match self.pass.discovery.take() {
            Some(discovery) => discovery,
            None => block_on(Discovery::read(&api))??,
        };
        let discovery = self.pass.discovery.insert(discovery);
        let Some(collection) = block_on(Collection::read(&api, discovery, name, uid))?? else {
            return Ok(None);
        };
        let saved = Some((location, collection.files.digest()));
        if state.saved != saved {
            let path = RepositoryPath::of_objects(name, uid).context("its UID is invalid")?;
            save_objects(access, &path, &collection.files, false)?;
            state.saved = saved;
        }
        Ok(collection.gap())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn discovery_is_shared_only_by_the_namespaces_that_were_due_before_it() {
        let mut pass = Pass::default();
        for (uid, due, is_shared) in [
            ("a", "a b c", false),
            ("b", "b c d", true),
            ("c", "c d a", true),
            ("d", "d a", false),
            ("a", "a", true),
            ("a", "a", false),
        ] {
            pass.enter(uid, due.split(' '));
            assert_eq!(pass.discovery.is_some(), is_shared, "{uid} of {due}");
            pass.discovery = Some(Discovery::default());
        }
    }

    #[test]
    fn objects_are_compared_at_the_interval_and_after_a_volume_backup() {
        for (interval, has_new_backup, retry_delay, expected) in [
            (86_400, false, None, 3600),
            (600, false, None, 600),
            (0, false, None, 10),
            (600, true, None, 10),
            (600, true, Some(40), 40),
        ] {
            let candidate = Candidate {
                name: "shop".into(),
                interval: Duration::from_secs(interval),
                backup_times: BTreeMap::from([("a".into(), has_new_backup.then_some(Timestamp::UNIX_EPOCH))]),
            };
            let state = State {
                backup_times: BTreeMap::from([("a".into(), None)]),
                retry_delay: retry_delay.map(Duration::from_secs),
                ..State::default()
            };
            assert_eq!(state.delay(&candidate).as_secs(), expected);
        }
    }
}
