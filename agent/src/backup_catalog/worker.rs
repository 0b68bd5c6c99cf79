//! Reconciles the namespaces in turns. A turn is short, so that a large or failing namespace does not stall the others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};
use api::meta::ObjectMeta;
use api::{Object as _, ObjectKey};
use client::DeleteParams;
use jiff::Timestamp;
use keelson_api::backup_import::{BackupImportSpec, BackupImportStatus};
use keelson_api::backup_location::READY;
use keelson_api::volume_backup::{IMPORTED, StoredBackup, VolumeBackupSpec};
use keelson_host::backups::catalog_report::IMPORTING;
use keelson_host::backups::kept::{self, Mark};
use keelson_host::backups::repositories::Repositories;
use keelson_host::cluster::volume_backups::VolumeBackupAccess;
use volume_backup::RepositoryPath;

use super::index::Index;
use super::locations::{Locations, identity};
use super::plan::{self, Change};
use super::view::{self, Key, Owned, Source, View, key_of};
use super::{BY_NAMESPACE, BackupImport, Caches, Shared, VolumeBackup, keep, message};

/// The volumes announce their own changes, so this only finds those of deleted claims.
const OWN_MAX_AGE: Duration = Duration::from_secs(3600);
/// Also the longest time between two turns.
const IMPORT_MAX_AGE: Duration = Duration::from_secs(300);
const FIRST_RETRY: Duration = Duration::from_secs(5);
const MAX_WRITES_PER_TURN: usize = 50;
/// The agent has priority over the pods, so restic rests for twice as long as it ran, up to this time.
const MAX_RESTIC_PAUSE: Duration = Duration::from_secs(10);
const MAX_REPORTED: usize = 10;

pub(super) struct Worker {
    shared: Arc<Shared>,
    caches: Caches,
    locations: Arc<Locations>,
    namespaces: BTreeMap<String, State>,
    next_restic: Instant,
    reported: Option<Vec<String>>,
}

#[derive(Default)]
struct State {
    /// By the location's identity and the source namespace.
    indexes: BTreeMap<(String, String), Index>,
    changed_claims: BTreeSet<String>,
    /// `None` means now.
    due: Option<Instant>,
    last_restic: Option<Instant>,
    retry_delay: Duration,
    problem: Option<String>,
}

/// What reading the sources has found.
#[derive(Default)]
struct Reading {
    view: View,
    /// By the name of the import: its backups, and whether it has been read to the end.
    imports: BTreeMap<String, Result<(Vec<Key>, bool)>>,
    is_unfinished: bool,
    failure: Option<anyhow::Error>,
}

impl Worker {
    pub fn new(shared: Arc<Shared>, caches: Caches) -> Self {
        Self {
            shared,
            caches,
            locations: Arc::default(),
            namespaces: BTreeMap::new(),
            next_restic: Instant::now(),
            reported: None,
        }
    }

    pub fn poll(&mut self) -> Result<()> {
        let locations = self.shared.locations.lock().clone();
        let Some(locations) = locations else {
            self.reported = None;
            return Ok(());
        };
        if !Arc::ptr_eq(&locations, &self.locations) {
            self.locations = locations;
            self.namespaces.values_mut().for_each(|state| state.due = None);
        }
        let changes = std::mem::take(&mut *self.shared.changes.lock());
        for (namespace, claims) in changes {
            let state = self.namespaces.entry(namespace).or_default();
            state.changed_claims.extend(claims);
            state.due = None;
        }
        let now = Instant::now();
        let mut due = Vec::new();
        for (name, state) in &self.namespaces {
            if state.due.is_none_or(|due| due <= now) {
                due.push((state.last_restic, name.clone()));
            }
        }
        due.sort();
        for (_, name) in due {
            if !self.shared.is_leader.load(Ordering::Relaxed) {
                return Ok(());
            }
            self.take_turn(name);
        }
        let problems = self.namespaces.values().filter_map(|state| state.problem.clone());
        let problems = problems.take(MAX_REPORTED).collect();
        self.shared.report("namespaces", problems, &mut self.reported)
    }

    fn take_turn(&mut self, name: String) {
        let mut state = self.namespaces.remove(&name).unwrap_or_default();
        let namespace = self.caches.namespaces.get(&ObjectKey::new("", name.as_str()));
        let namespace = namespace.filter(|namespace| namespace.metadata.deletion_timestamp.is_none());
        let outcome = match &namespace {
            Some(namespace) => self.reconcile(&name, namespace.uid(), &mut state),
            None => self.bind_imports(&name, None).map(|_| false),
        };
        let delay = match outcome {
            Ok(_) if namespace.is_none() => return,
            Ok(is_unfinished) => {
                state.problem = None;
                state.retry_delay = Duration::ZERO;
                if is_unfinished { Duration::ZERO } else { IMPORT_MAX_AGE }
            }
            Err(error) => {
                let problem = format!("the VolumeBackups of {name} are not up to date: {}", message(&error));
                if state.problem.is_none() {
                    tracing::warn!("{problem}");
                }
                state.problem = Some(problem);
                state.retry_delay = (state.retry_delay * 2).clamp(FIRST_RETRY, IMPORT_MAX_AGE);
                state.retry_delay
            }
        };
        state.due = Some(Instant::now() + delay);
        self.namespaces.insert(name, state);
    }

    /// Returns whether there is more to do.
    fn reconcile(&mut self, namespace: &str, uid: &str, state: &mut State) -> Result<bool> {
        let objects = self.caches.backups.by_index(BY_NAMESPACE, namespace);
        let imports = self.bind_imports(namespace, Some(uid))?;
        let sources = sources(namespace, uid, &self.locations, &imports);
        let owned = self.owned(namespace, &objects);
        let mut reading = self.read(&sources, &owned, state);
        let marks = self.update_marks(namespace, &objects, &reading.view);
        let marks = marks.unwrap_or_else(|error| {
            reading.failure.get_or_insert(error);
            None
        });
        let changes = plan::plan(&objects, &reading.view, marks.as_ref(), Timestamp::now());
        let mut refusal = None;
        for change in changes.iter().take(MAX_WRITES_PER_TURN) {
            if let Err(error) = self.apply(namespace, change, &reading.view) {
                refusal.get_or_insert(error);
                // A quota refuses the others too.
                if matches!(change, Change::Create(..)) {
                    break;
                }
            }
        }
        let recorded = objects.iter().filter_map(|object| object.status.backup.as_ref());
        let recorded = BTreeSet::from_iter(recorded.map(key_of));
        for import in &imports {
            let mut status = import.status.clone();
            let (reason, text) = match reading.imports.get(import.name()) {
                None => continue,
                Some(Err(error)) => ("Unreadable", message(error)),
                Some(Ok((keys, is_read))) => {
                    status.backups = keys.iter().filter(|key| recorded.contains(*key)).count().try_into()?;
                    import_state(keys.len(), *is_read && changes.is_empty(), refusal.as_ref())
                }
            };
            self.write_import(import, status, reason, &text)?;
        }
        // Each write causes another turn, so an error need not hold up the rest of a large namespace.
        match refusal.or(reading.failure) {
            Some(error) => {
                if reading.is_unfinished {
                    self.shared.wake(namespace, None);
                }
                Err(error)
            }
            None => Ok(reading.is_unfinished),
        }
    }

    /// Returns the imports that apply to the namespace with this UID. The UID is stored before anything is imported.
    fn bind_imports(&self, namespace: &str, uid: Option<&str>) -> Result<Vec<Arc<BackupImport>>> {
        let mut bound = Vec::new();
        for import in self.caches.imports.by_index(BY_NAMESPACE, namespace) {
            let mut status = import.status.clone();
            let is_bound = !status.target_namespace_uid.is_empty();
            let (reason, text) = match uid {
                _ if import.fault.is_some() => continue,
                Some(uid) if uid == status.target_namespace_uid => {
                    bound.push(import);
                    continue;
                }
                _ if is_bound => ("TargetDeleted", "the target namespace was deleted; delete this object"),
                Some(uid) => {
                    status.target_namespace_uid = uid.to_owned();
                    (IMPORTING, "reading the backups")
                }
                None => ("NoTarget", "the target namespace does not exist; create it"),
            };
            status.backups = 0;
            self.write_import(&import, status, reason, text)?;
        }
        bound.sort_by(|a, b| a.name().cmp(b.name()));
        Ok(bound)
    }

    fn write_import(
        &self,
        import: &BackupImport,
        mut status: BackupImportStatus,
        reason: &str,
        text: &str,
    ) -> Result<()> {
        status.observed_generation = import.metadata.generation;
        status
            .conditions
            .set(READY, reason == IMPORTED, reason, text, Timestamp::now());
        if status == import.status {
            return Ok(());
        }
        let imports = self.shared.client.custom::<BackupImportSpec>();
        ignore_races(self.shared.runtime.block_on(imports.update_status(import, &status)))
    }

    fn owned(&self, namespace: &str, objects: &[Arc<VolumeBackup>]) -> Owned {
        let mut owned = Owned::default();
        for volume in self.caches.volumes.by_index(BY_NAMESPACE, namespace) {
            let claim = super::claim_of(&volume).and_then(|(_, name)| {
                let claim = self.caches.claims.get(&ObjectKey::new(namespace, name))?;
                let bound_uid = volume.spec.as_ref()?.claim_ref.as_ref()?.uid.as_deref()?;
                RepositoryPath::new(namespace, name, bound_uid).filter(|_| claim.uid() == bound_uid)
            });
            let reported = self.shared.new_backups.lock().get(volume.name()).cloned();
            let backup = claim.zip(reported);
            let backup = backup.and_then(|(repository, backup)| view::reported(&volume, &repository, backup));
            owned.backups.extend(backup.map(|backup| (key_of(&backup), backup)));
        }
        for claim in self.caches.claims.by_index(BY_NAMESPACE, namespace) {
            owned.claim_uids.insert(claim.uid().to_owned());
        }
        for object in objects {
            let is_imported = object.status.summary.conditions.is_true(IMPORTED);
            let backup = object.status.backup.clone().filter(|_| !is_imported);
            owned.backups.extend(backup.map(|backup| (key_of(&backup), backup)));
        }
        // Only restic can tell which of two keys to one bucket opens a backup.
        if let Some(until) = self.locations.last_key_change() {
            owned.backups.retain(|_, backup| backup.time.0 > until);
        }
        owned
    }

    fn read(&mut self, sources: &[Source], owned: &Owned, state: &mut State) -> Reading {
        let locations = self.locations.clone();
        let changed_claims = std::mem::take(&mut state.changed_claims);
        let mut reading = Reading::default();
        let mut used = BTreeSet::new();
        for source in sources {
            let Some(access) = access(&locations, source) else {
                // The backups of a location that was deleted are gone for this cluster.
                let location = source.location.as_ref();
                if location.is_none_or(|name| locations.others.contains_key(name)) {
                    reading.view.unlisted.push(source.clone());
                }
                let error = match location {
                    Some(name) => anyhow!("the BackupLocation {name} does not exist or is not ready"),
                    None => anyhow!("volume backups are off; set locationName"),
                };
                reading
                    .imports
                    .extend(source.import.clone().map(|name| (name, Err(error))));
                continue;
            };
            let location = match &source.location {
                Some(name) => Repositories::named(name, access.clone()),
                None => Repositories::new(access.clone()),
            };
            let index_key = (identity(access), source.namespace.clone());
            used.insert(index_key.clone());
            let index = state.indexes.entry(index_key).or_default();
            if source.location.is_none() && source.import.is_none() {
                index.invalidate(&changed_claims);
            }
            let max_age = source.import.as_ref().map_or(OWN_MAX_AGE, |_| IMPORT_MAX_AGE);
            let mut outcome = index.list(&location, &source.namespace, max_age);
            reading.is_unfinished |= outcome.is_ok() && index.is_listing();
            if !index.is_complete {
                reading.view.unlisted.push(source.clone());
            }
            let contribution = reading.view.add(source, index, owned);
            for path in &contribution.unread {
                let Some(repository) = index.repositories.get_mut(path) else {
                    continue;
                };
                reading.is_unfinished |= repository.can_be_read();
                let start = Instant::now();
                if repository.can_be_read() && self.next_restic <= start {
                    repository.read(&location, path);
                    self.next_restic = Instant::now() + MAX_RESTIC_PAUSE.min(start.elapsed() * 2);
                    state.last_restic = Some(start);
                }
                if let Some((_, cause)) = &repository.failure {
                    outcome = outcome.and(Err(anyhow!("{cause}")));
                }
            }
            match (&source.import, outcome) {
                (Some(name), outcome) => {
                    let is_read = index.is_complete && contribution.unread.is_empty();
                    let outcome = outcome.map(|()| (contribution.granted, is_read));
                    reading.imports.insert(name.clone(), outcome);
                }
                (None, outcome) => reading.failure = reading.failure.take().or(outcome.err()),
            }
        }
        state.indexes.retain(|key, _| used.contains(key));
        reading
    }

    /// Returns the marks after the changes, or `None` if the namespace has no backup that could have one.
    fn update_marks(
        &self,
        namespace: &str,
        objects: &[Arc<VolumeBackup>],
        view: &View,
    ) -> Result<Option<BTreeSet<Mark>>> {
        let Some(own) = &self.locations.own else {
            return Ok(Some(BTreeSet::new()));
        };
        if view.entries.is_empty() {
            return Ok(None);
        }
        let marks = kept::list(&own.destination, namespace)?;
        let wanted = keep::wanted(objects, view, &marks);
        for mark in marks.symmetric_difference(&wanted) {
            kept::set(&own.destination, mark, wanted.contains(mark))?;
        }
        Ok(Some(wanted))
    }

    fn apply(&self, namespace: &str, change: &Change<'_>, view: &View) -> Result<()> {
        let backups = self.shared.client.custom::<VolumeBackupSpec>();
        let runtime = &self.shared.runtime;
        match change {
            Change::Create(name, entry) => {
                let metadata = ObjectMeta {
                    name: Some(name.clone()),
                    namespace: Some(namespace.to_owned()),
                    ..ObjectMeta::default()
                };
                let spec = VolumeBackupSpec {
                    claim_name: entry.repository.claim.clone(),
                    existing_id: Some(entry.backup.id.clone()),
                    ..VolumeBackupSpec::default()
                };
                ignore_races(runtime.block_on(backups.create(&metadata, &spec)))
                    .with_context(|| format!("cannot create {name}"))
            }
            Change::Update(object, status) => {
                // A user's object can record its backup before the listing has it.
                if let Some(backup) = &object.status.backup
                    && status.backup.is_none()
                    && object.spec.existing_id.is_none()
                    && !view.rejected.contains(&key_of(backup))
                    && self.exists(backup, namespace)?
                {
                    self.shared.wake(namespace, Some(object.spec.claim_name.as_str()));
                    return Ok(());
                }
                ignore_races(runtime.block_on(backups.update_status(object, status)))
                    .with_context(|| format!("cannot update {}", object.name()))
            }
            Change::Delete(object) => {
                ignore_races(runtime.block_on(backups.delete(namespace, object.name(), &DeleteParams::default())))
                    .with_context(|| format!("cannot delete {}", object.name()))
            }
        }
    }

    /// Asks the cluster's own location, where a new backup is.
    fn exists(&self, backup: &StoredBackup, namespace: &str) -> Result<bool> {
        let path = backup.repository.parse::<RepositoryPath>().ok();
        let path = path.filter(|path| path.namespace == namespace);
        let Some((own, path)) = self.locations.own.clone().zip(path) else {
            return Ok(false);
        };
        let ids = Repositories::new(own).snapshot_ids(&path)?;
        Ok(ids.iter().any(|id| id.starts_with(&backup.id)))
    }
}

/// In the order of precedence.
fn sources(namespace: &str, uid: &str, locations: &Locations, imports: &[Arc<BackupImport>]) -> Vec<Source> {
    let own = Source {
        namespace: namespace.to_owned(),
        namespace_uid: Some(uid.to_owned()),
        ..Source::default()
    };
    let mut sources = vec![own.clone()];
    for (name, location) in locations.others.iter().filter(|(_, it)| it.own_until.is_some()) {
        sources.push(Source {
            location: Some(name.clone()),
            own_until: location.own_until,
            ..own.clone()
        });
    }
    sources.extend(imports.iter().map(|import| Source {
        location: import.spec.location_name.clone(),
        namespace: import.spec.source_namespace.clone(),
        import: Some(import.name().to_owned()),
        namespace_uid: import.spec.source_namespace_uid.clone(),
        own_until: None,
    }));
    sources
}

fn access<'a>(locations: &'a Locations, source: &Source) -> Option<&'a VolumeBackupAccess> {
    match &source.location {
        Some(name) => locations.others.get(name)?.access.as_ref(),
        None => locations.own.as_ref(),
    }
}

/// The reason and the message of `Ready`.
fn import_state(backups: usize, is_done: bool, refusal: Option<&anyhow::Error>) -> (&'static str, String) {
    match refusal {
        Some(error) => ("WriteRefused", message(error)),
        None if !is_done => (IMPORTING, "reading the backups".to_owned()),
        None if backups == 0 => (
            "NoBackups",
            "the location has no backup of that namespace that its key opens; check sourceNamespace".to_owned(),
        ),
        None => (IMPORTED, format!("the source has {backups} backup(s)")),
    }
}

/// The cache was behind, and the event that updates it causes another turn.
fn ignore_races<T>(outcome: client::Result<T>) -> Result<()> {
    match outcome {
        Err(error) if !(error.is_conflict() || error.is_already_exists() || error.is_not_found()) => Err(error.into()),
        _ => Ok(()),
    }
}
