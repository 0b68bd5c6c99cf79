//! Carries out a NamespaceRestore: chooses the backups, claims the namespace, imports the volumes' backups, creates the
//! objects, and waits for the data. Each choice is in the status before anything depends on it.

use anyhow::{Context as _, Result};
use api::CustomKind as _;
use api::Object as _;
use api::core::v1::Namespace;
use api::meta::{ObjectMeta, OwnerReference};
use jiff::{SignedDuration, Timestamp};
use keelson_api::backup_import::BackupImportSpec;
use keelson_api::backup_location::READY;
use keelson_api::namespace_backup::{MAX_CLAIMS, StoredObjects};
use keelson_api::namespace_restore::{MAX_WARNINGS, NamespaceRestoreSpec, NamespaceRestoreStatus, OBJECTS_RESTORED};
use keelson_host::backups::catalog_report::IMPORTING;
use keelson_host::backups::objects::is_absent;
use keelson_host::backups::repositories::Repositories;
use keelson_host::system::block_on;
use keelson_host::system::output::single_line;
use serde_json::{Value, json};
use volume_backup::RepositoryPath;

use super::choose::{Backups, choose};
use super::create::Pass;
use super::prepare::{self, Target};
use super::requests::{Operation, State, Step};
use super::{Header, NAMESPACES, data, live_namespace, namespace_path};
use crate::backup_catalog::view::key_of;
use crate::backup_catalog::{BY_NAMESPACE, message};

/// Annotation on a Namespace: the last NamespaceRestores into it, as `NAME=UID` with commas between them. One that is
/// created again under its name, as from Git, is refused.
const RESTORES_ANNOTATION: &str = "keelson.dev/namespace-restores";
const MAX_REMEMBERED: usize = 20;
/// The catalog lists an import's source every five minutes.
const IMPORT_TIME: SignedDuration = SignedDuration::from_mins(15);
const MAX_WARNING_CHARS: usize = 700;

type Status = NamespaceRestoreStatus;

impl Operation for NamespaceRestoreSpec {
    fn advance(step: &Step<'_, Self>, status: &mut Status) -> Result<State> {
        let state = step.next(status)?;
        // The target's users must not go on reading the source's backups.
        if matches!(state, State::Succeeded(_) | State::Failed(..)) && !status.target_namespace_uid.is_empty() {
            block_on(step.api.delete_custom::<BackupImportSpec>("", &step.import_name()))??;
        }
        Ok(state)
    }

    /// Once it has changed something, finishing is better than giving up.
    fn max_errors(status: &Status) -> u32 {
        if status.target_namespace_uid.is_empty() {
            4
        } else {
            u32::MAX
        }
    }
}

impl Step<'_, NamespaceRestoreSpec> {
    fn next(&self, status: &mut Status) -> Result<State> {
        let spec = &self.object.spec;
        let restored = status.summary.conditions.get(OBJECTS_RESTORED);
        let restored = restored.map(|condition| condition.last_transition_time.0);
        if let Some(expiry) = self.expiry().filter(|_| restored.is_none()) {
            return Ok(expiry);
        }
        let Some(stored) = status.objects.clone() else {
            return self.plan(status);
        };
        if status.target_namespace_uid.is_empty() {
            return self.claim_namespace(status, &stored);
        }
        if block_on(live_namespace(self.api, spec.target(), &status.target_namespace_uid))??.is_none() {
            return Ok(State::Failed(
                "TargetDeleted",
                "the target namespace was deleted".into(),
            ));
        }
        if let Some(restored) = restored {
            return block_on(data::follow(self.api, &self.context.caches, status, restored))?;
        }
        if status.claims.iter().any(|claim| claim.volume_backup_name.is_empty()) {
            return self.import(status, &stored);
        }
        let objects = self.location()?.load_objects(&spec.source_namespace, &stored)?;
        self.create(status, &objects)?;
        let conditions = &mut status.summary.conditions;
        conditions.set(
            OBJECTS_RESTORED,
            true,
            "Restored",
            "see status.warnings",
            Timestamp::now(),
        );
        if status.claims.is_empty() {
            return Ok(data::result(status, &[]));
        }
        Ok(State::Running("RestoringVolumes", "restoring the volumes".into()))
    }

    fn location(&self) -> Result<Repositories> {
        let access = match &self.object.spec.location_name {
            Some(name) => {
                let access = self.locations.others.get(name).and_then(|it| it.access.clone());
                access.with_context(|| format!("the BackupLocation {name} does not exist or is not ready"))?
            }
            None => {
                let access = self.locations.own.clone();
                access.context("volume backups are off in this cluster; name a BackupLocation")?
            }
        };
        Ok(Repositories::new(access))
    }

    fn plan(&self, status: &mut Status) -> Result<State> {
        let spec = &self.object.spec;
        let source = &spec.source_namespace;
        status.target_namespace = spec.target().to_owned();
        let target = block_on(self.api.get_object::<Namespace>(&namespace_path(spec.target())))??;
        if let Some(refusal) = check_target(spec.target(), target.as_ref(), self.object.name(), self.uid()) {
            return Ok(refusal);
        }
        let location = self.location()?;
        // The creation time is rounded down, like those of the backups.
        let before = spec.before.map_or(self.creation_time(), |time| time.0);
        let mut candidates = location.object_backups(source)?.into_iter();
        let Some(stored) = candidates.rfind(|stored| stored.time.0 <= before) else {
            return Ok(State::Failed(
                "NoBackup",
                format!("{source} has no backup of its objects until {before:.0}; see `keelson namespace backups`"),
            ));
        };
        let objects = location.load_objects(source, &stored)?;
        let mut headers = Vec::from_iter(objects.iter().map(Header::of));
        headers.retain(|header| header.group_kind() == ("", "PersistentVolumeClaim"));
        if headers.len() > MAX_CLAIMS {
            let message = format!("the namespace has more than {MAX_CLAIMS} claims");
            return Ok(State::Failed("TooManyClaims", message));
        }
        let (claims, warnings) = choose(&self.backups_of(&location, &headers)?, before);
        for claim in &claims {
            let class = block_on(data::class_of(self.api, claim))??;
            if let Err(error) = volume_planning::restore::check_class(class.as_ref(), &claim.backup) {
                return Ok(State::Failed("NoStorageClass", message(&error)));
            }
        }
        status.claims = claims;
        status.creates_namespace = target.is_none();
        status.warnings.clear();
        if status.creates_namespace {
            warn(status, self.new_namespace(&objects).1);
        }
        warn(status, warnings);
        if spec.dry_run {
            self.create(status, &objects)?;
        }
        status.objects = Some(stored);
        if spec.dry_run {
            let volumes = status.claims.len();
            let text = format!("would restore {} object(s) and {volumes} volume(s)", status.created);
            return Ok(State::Succeeded(format!("{text} into {}", spec.target())));
        }
        Ok(State::Running("Preparing", "preparing the namespace".into()))
    }

    /// Leaves out the claims that exist in the target, and so keep their data.
    fn backups_of(&self, location: &Repositories, claims: &[Header]) -> Result<Backups> {
        let spec = &self.object.spec;
        let collection = format!("{}/persistentvolumeclaims", namespace_path(spec.target()));
        let existing = Vec::from_iter(block_on(self.api.list(&collection, ""))??.iter().map(Header::of));
        let mut backups = Backups::new();
        for claim in claims {
            let uid = claim.metadata.uid.as_deref().unwrap_or_default();
            let path = RepositoryPath::new(&spec.source_namespace, claim.name(), uid);
            let Some(path) = path.filter(|_| existing.iter().all(|other| other.name() != claim.name())) else {
                continue;
            };
            let points = match location.points_in_background(&path) {
                Err(error) if is_absent(&error) => Vec::new(),
                points => points?,
            };
            let mut stored = Vec::from_iter(points.iter().map(|point| point.stored()));
            for backup in &mut stored {
                backup.location_name.clone_from(&spec.location_name);
            }
            backups.insert(path.claim, stored);
        }
        Ok(backups)
    }

    /// Also returns warnings.
    fn new_namespace(&self, objects: &[Value]) -> (Value, Vec<String>) {
        let spec = &self.object.spec;
        let mut headers = objects.iter().map(Header::of);
        let saved = headers.find(|header| header.group_kind() == ("", "Namespace"));
        let saved = saved.unwrap_or_default();
        let is_original = spec.location_name.is_none() && spec.target() == spec.source_namespace;
        let (labels, warnings) = prepare::namespace_labels(&saved, is_original);
        let mut annotations = saved.metadata.annotations.unwrap_or_default();
        let record = with_restore("", self.object.name(), self.uid());
        annotations.insert(RESTORES_ANNOTATION.to_owned(), record);
        let metadata = json!({"name": spec.target(), "labels": labels, "annotations": annotations});
        (
            json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata}),
            warnings,
        )
    }

    fn claim_namespace(&self, status: &mut Status, stored: &StoredObjects) -> Result<State> {
        let spec = &self.object.spec;
        let path = namespace_path(spec.target());
        let target = block_on(self.api.get_object::<Namespace>(&path))??;
        if let Some(refusal) = check_target(spec.target(), target.as_ref(), self.object.name(), self.uid()) {
            return Ok(refusal);
        }
        let written = match &target {
            None => {
                let objects = self.location()?.load_objects(&spec.source_namespace, stored)?;
                block_on(self.api.create(NAMESPACES, &self.new_namespace(&objects).0))??
            }
            Some(target) => {
                let old = restores_of(target);
                let new = with_restore(old, self.object.name(), self.uid());
                // Another client may have created it since the plan.
                status.creates_namespace &= new == old;
                let metadata = json!({"uid": target.uid(), "annotations": {RESTORES_ANNOTATION: new}});
                block_on(self.api.patch(&path, &json!({"metadata": metadata})))??
            }
        };
        status.target_namespace_uid = Namespace::from_value(written)?.uid().to_owned();
        Ok(import_progress(status))
    }

    fn import_name(&self) -> String {
        format!("restore-{}", self.uid())
    }

    fn import(&self, status: &mut Status, stored: &StoredObjects) -> Result<State> {
        let spec = &self.object.spec;
        let Some(import) = block_on(self.api.get_custom::<BackupImportSpec>("", &self.import_name()))?? else {
            let owner = OwnerReference {
                api_version: NamespaceRestoreSpec::api_version(),
                kind: NamespaceRestoreSpec::KIND.to_owned(),
                name: self.object.name().to_owned(),
                uid: self.uid().to_owned(),
                ..OwnerReference::default()
            };
            let metadata = ObjectMeta {
                name: Some(self.import_name()),
                owner_references: Some(vec![owner]),
                ..ObjectMeta::default()
            };
            let import = BackupImportSpec {
                source_namespace: spec.source_namespace.clone(),
                source_namespace_uid: Some(stored.namespace_uid.clone()),
                location_name: spec.location_name.clone(),
                target_namespace: spec.target().to_owned(),
            };
            block_on(self.api.create_custom(&metadata, &import))??;
            return Ok(import_progress(status));
        };
        let mut objects = self.context.caches.backups.by_index(BY_NAMESPACE, spec.target());
        // Those of the catalog have no TTL.
        objects.sort_by_key(|object| object.spec.existing_id.is_none());
        for claim in &mut status.claims {
            let key = Some(key_of(&claim.backup));
            let object = objects.iter().find(|it| it.status.backup.as_ref().map(key_of) == key);
            claim.volume_backup_name = object.map(|object| object.name().to_owned()).unwrap_or_default();
        }
        let created = import.metadata.creation_timestamp.as_ref();
        let is_late = created.is_some_and(|time| Timestamp::now().duration_since(time.0) > IMPORT_TIME);
        let ready = import.status.conditions.get(READY);
        let missing = status.claims.iter().find(|claim| claim.volume_backup_name.is_empty());
        let Some((claim, ready)) = missing.zip(ready.filter(|ready| ready.reason != IMPORTING)) else {
            return Ok(import_progress(status));
        };
        let text = format!("the backup of {} is not imported: {}", claim.name, ready.message);
        Ok(if is_late {
            State::Failed("ImportFailed", text)
        } else if import.status.conditions.is_true(READY) {
            import_progress(status)
        } else {
            State::Blocked("ImportBlocked", text)
        })
    }

    fn create(&self, status: &mut Status, objects: &[Value]) -> Result<()> {
        let spec = &self.object.spec;
        let pass = Pass {
            shared: &self.context.shared,
            target: Target {
                source: &spec.source_namespace,
                namespace: spec.target(),
                claims: &status.claims,
            },
            creates_namespace: status.creates_namespace,
            is_dry_run: spec.dry_run,
            start: self.creation_time(),
        };
        let tally = block_on(pass.run(self.api, objects))??;
        status.created = tally.created;
        status.existing = tally.existing.len().try_into()?;
        status.refused = tally.refused.len().try_into()?;
        for warnings in [tally.refused, tally.changed, tally.existing] {
            warn(status, warnings);
        }
        Ok(())
    }
}

fn import_progress(status: &Status) -> State {
    let missing = status.claims.iter().filter(|claim| claim.volume_backup_name.is_empty());
    match missing.count() {
        0 => State::Running("CreatingObjects", "creating the objects".into()),
        count => State::Running("Importing", format!("importing the backups of {count} volume(s)")),
    }
}

fn warn(status: &mut Status, warnings: Vec<String>) {
    let shortened = |text: String| single_line(&format!("{text:.MAX_WARNING_CHARS$}"));
    status.warnings.extend(warnings.into_iter().map(shortened));
    status.warnings.truncate(MAX_WARNINGS);
}

fn restores_of(namespace: &Namespace) -> &str {
    let text = namespace.annotations().get(RESTORES_ANNOTATION);
    text.map_or("", String::as_str)
}

/// The annotation's value with this restore as the first, unless it has it already.
fn with_restore(old: &str, name: &str, uid: &str) -> String {
    let entry = format!("{name}={uid}");
    if old.split(',').any(|other| other == entry) {
        return old.to_owned();
    }
    let entries = [entry.as_str()].into_iter().chain(old.split_terminator(','));
    Vec::from_iter(entries.take(MAX_REMEMBERED)).join(",")
}

/// `name` and `uid` are the NamespaceRestore's.
fn check_target(target: &str, namespace: Option<&Namespace>, name: &str, uid: &str) -> Option<State> {
    // Keelson takes its settings from there, and admission exempts the pods.
    if target.starts_with("kube-") {
        let message = format!("{target} is reserved for the cluster; restore under another name");
        return Some(State::Failed("ReservedNamespace", message));
    }
    let namespace = namespace?;
    if namespace.is_deleting() {
        let message = format!("waiting until the namespace {target} is deleted");
        return Some(State::Running("TargetTerminating", message));
    }
    let mut entries = restores_of(namespace)
        .split(',')
        .filter_map(|entry| entry.split_once('='));
    entries
        .any(|(other, other_uid)| other == name && other_uid != uid)
        .then(|| {
            let message =
                format!("a NamespaceRestore {name} has already restored into {target}; to repeat it, use a new name");
            State::Failed("AlreadyRestored", message)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restore_from_git_is_carried_out_once() {
        let deleted = Some("2026-01-01T00:00:00Z");
        for (target, restores, deletion, expected) in [
            ("shop", None, None, "None"),
            ("shop", Some(""), None, "None"),
            ("shop", Some("other=1,mine=2"), None, "None"),
            ("shop", Some("other=2,mine=1"), None, "AlreadyRestored"),
            ("shop", Some("mine=1"), deleted, "TargetTerminating"),
            ("kube-system", None, None, "ReservedNamespace"),
        ] {
            let namespace = restores.map(|text: &str| {
                let mut metadata = json!({"annotations": {RESTORES_ANNOTATION: text}});
                if let Some(time) = deletion {
                    metadata["deletionTimestamp"] = json!(time);
                }
                Namespace::from_value(json!({"metadata": metadata})).unwrap()
            });
            let found = format!("{:?}", check_target(target, namespace.as_ref(), "mine", "2"));
            assert!(found.contains(expected), "{found}");
        }
    }

    #[test]
    fn namespace_remembers_its_last_restores() {
        for (old, expected) in [("", "a=1"), ("b=2", "a=1,b=2"), ("b=2,a=1", "b=2,a=1")] {
            assert_eq!(with_restore(old, "a", "1"), expected);
        }
        assert_eq!(
            with_restore(&"b=2,".repeat(50), "a", "1").split(',').count(),
            MAX_REMEMBERED
        );
    }
}
