//! Carries out a NamespaceRestore: chooses the backups, claims the namespace, imports the volumes' backups, creates the
//! objects, and waits for the data. Each choice is in the status before anything depends on it.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use api::CustomKind as _;
use api::Object as _;
use api::core::v1::{Namespace, PersistentVolumeClaim};
use api::meta::{ObjectMeta, OwnerReference};
use api::storage::v1::StorageClass;
use jiff::{SignedDuration, Timestamp};
use keelson_api::backup_import::BackupImportSpec;
use keelson_api::backup_location::READY;
use keelson_api::names::RESTORED_FROM_ANNOTATION;
use keelson_api::namespace_backup::{MAX_CLAIMS, StoredObjects};
use keelson_api::namespace_restore::{MAX_WARNINGS, NamespaceRestoreSpec, NamespaceRestoreStatus, OBJECTS_RESTORED};
use keelson_api::volume_operation::State;
use keelson_host::backups::catalog_report::IMPORTING;
use keelson_host::backups::claims::ClaimName;
use keelson_host::backups::repositories::Repositories;
use keelson_host::backups::search_path::SearchPath;
use keelson_host::system::block_on;
use keelson_host::system::output::single_line;
use serde_json::{Value, json};

use super::choose::{Found, Request, SavedClaim};
use super::create::Pass;
use super::discovery::Discovery;
use super::filter::{self, Selection};
use super::prepare::{self, Target};
use super::requests::{Operation, Step};
use super::{Header, NAMESPACES, STORAGE_CLASSES, classes, data, live_namespace, namespace_path};
use crate::backup_catalog::BY_NAMESPACE;
use crate::backup_catalog::view::key_of;

/// Annotation on a Namespace: the last NamespaceRestores into it, as `NAME=UID` with commas between them. One that is
/// created again under its name, as from Git, is refused.
const RESTORES_ANNOTATION: &str = "keelson.dev/namespace-restores";
const MAX_REMEMBERED: usize = 20;
/// The catalog lists an import's source every five minutes.
const IMPORT_TIME: SignedDuration = SignedDuration::from_mins(15);
const MAX_WARNING_CHARS: usize = 700;
const INVALID_FILTER: &str = "InvalidFilter";

type Status = NamespaceRestoreStatus;

impl Operation for NamespaceRestoreSpec {
    fn advance(step: &Step<'_, Self>, status: &mut Status) -> Result<State> {
        let state = step.next(status)?;
        // The target's users must not go on reading the source's backups.
        if matches!(state, State::Succeeded(_) | State::Failed(..)) && !status.target_namespace_uid.is_empty() {
            for index in 0..step.object.spec.imports(&status.claims).len() {
                block_on(step.api.delete_custom::<BackupImportSpec>("", &step.import_name(index)))??;
            }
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
            return self.import(status);
        }
        match self.select_objects(&stored)? {
            Ok(mut selection) => {
                classes::name_default_classes(&spec.storage_class_mapping, &mut selection.objects);
                self.create(status, &selection.objects)?;
            }
            Err(text) => return Ok(State::Failed(INVALID_FILTER, text)),
        }
        let text = objects_message(status);
        let conditions = &mut status.summary.conditions;
        conditions.set(OBJECTS_RESTORED, true, "Restored", &text, Timestamp::now());
        if status.claims.is_empty() {
            return Ok(data::result(status, &[]));
        }
        Ok(State::Running("RestoringVolumes", "restoring the volumes".into(), None))
    }

    /// The creation time is rounded down, like those of the backups.
    fn before(&self) -> Timestamp {
        self.object.spec.before.map_or(self.creation_time(), |time| time.0)
    }

    fn location(&self, name: Option<&str>) -> Result<Repositories> {
        let Some(name) = name else {
            let access = self.locations.own.clone();
            let access = access.context("volume backups are off in this cluster; name a BackupLocation")?;
            return Ok(Repositories::new(access));
        };
        let access = self.locations.others.get(name).and_then(|it| it.access.clone());
        let access = access.with_context(|| format!("the BackupLocation {name} does not exist or is not ready"))?;
        Ok(Repositories::named(name, access))
    }

    fn load_objects(&self, stored: &StoredObjects) -> Result<Vec<Value>> {
        let location = self.location(stored.location_name.as_deref())?;
        location.load_objects(&self.object.spec.source_namespace, stored)
    }

    /// The inner error is a mistake in the filter.
    fn select_objects(&self, stored: &StoredObjects) -> Result<Result<Selection, String>> {
        let objects = self.load_objects(stored)?;
        if !self.object.spec.has_filter() {
            return Ok(Ok(Selection {
                objects,
                ..Selection::default()
            }));
        }
        let discovery = block_on(Discovery::read(self.api))??;
        Ok(filter::select(&self.object.spec, &discovery, objects))
    }

    fn plan(&self, status: &mut Status) -> Result<State> {
        let spec = &self.object.spec;
        let source = &spec.source_namespace;
        status.target_namespace = spec.target().to_owned();
        let target = block_on(self.api.get_object::<Namespace>(&namespace_path(spec.target())))??;
        if let Some(refusal) = check_target(spec.target(), target.as_ref(), self.object.name(), self.uid()) {
            return Ok(refusal);
        }
        let search_path =
            SearchPath::with_credentials(self.api, spec.location_name.as_deref(), |name| self.location(name))?;
        let before = self.before();
        let object_backups = search_path.object_backups(source)?;
        let Some(stored) = object_backups.iter().rfind(|stored| stored.time.0 <= before).cloned() else {
            return Ok(State::Failed(
                "NoBackup",
                format!("{source} has no backup of its objects until {before:.0}; see `keelson namespace backups`"),
            ));
        };
        let selection = match self.select_objects(&stored)? {
            Ok(selection) => selection,
            Err(text) => return Ok(State::Failed(INVALID_FILTER, text)),
        };
        let objects = selection.objects;
        let mut saved = Vec::new();
        for object in &objects {
            if Header::of(object).group_kind() == ("", "PersistentVolumeClaim") {
                saved.push(PersistentVolumeClaim::from_value(object.clone())?);
            }
        }
        if saved.len() > MAX_CLAIMS {
            let message = format!("the namespace has more than {MAX_CLAIMS} claims");
            return Ok(State::Failed("TooManyClaims", message));
        }
        let saved = self.with_backups(&search_path, saved, before)?;
        let annotations = saved_namespace(&objects).metadata.annotations.unwrap_or_default();
        let restored_from = annotations.get(RESTORED_FROM_ANNOTATION).map_or("", String::as_str);
        let request = Request {
            source,
            before,
            namespace_uid: &stored.namespace_uid,
            predecessors: restored_from.split_terminator(',').collect(),
            object_backups: &object_backups,
            unreadable: search_path.skipped(),
        };
        let (mut claims, mut warnings) = match request.choose(&saved) {
            Ok(chosen) => chosen,
            Err(text) => return Ok(State::Failed("NoVolumeBackup", text)),
        };
        let existing_classes = block_on(self.api.list_objects::<StorageClass>(STORAGE_CLASSES))??;
        match classes::assign(&spec.storage_class_mapping, &existing_classes, &objects, &mut claims) {
            Ok(more) => warnings.extend(more),
            Err(text) => return Ok(State::Failed("NoStorageClass", text)),
        }
        status.claims = claims;
        status.creates_namespace = target.is_none();
        status.selected = selection.counts;
        status.warnings.clear();
        if spec.has_filter() && status.creates_namespace && spec.target() == source {
            let advice = format!(
                "later backups of {source} lack what the filter leaves out; to restore that, use --before {before:.0}"
            );
            warn(status, vec![advice]);
        }
        if status.creates_namespace {
            let (_, warnings) = self.new_namespace(&objects, status);
            warn(status, warnings);
        }
        warn(status, warnings);
        warn(status, selection.warnings);
        if spec.dry_run {
            self.create(status, &objects)?;
        }
        status.objects = Some(stored);
        if spec.dry_run {
            let volumes = status.claims.len();
            let text = format!("would restore {} object(s) and {volumes} volume(s)", status.created);
            return Ok(State::Succeeded(format!("{text} into {}", spec.target())));
        }
        Ok(State::Running("Preparing", "preparing the namespace".into(), None))
    }

    /// Leaves out the claims that exist in the target, and so keep their data.
    fn with_backups(
        &self,
        search_path: &SearchPath,
        mut claims: Vec<PersistentVolumeClaim>,
        before: Timestamp,
    ) -> Result<Vec<SavedClaim>> {
        let spec = &self.object.spec;
        let collection = format!("{}/persistentvolumeclaims", namespace_path(spec.target()));
        let existing = Vec::from_iter(block_on(self.api.list(&collection, ""))??.iter().map(Header::of));
        claims.retain(|claim| existing.iter().all(|other| other.name() != claim.name()));
        let mut saved = Vec::new();
        for claim in claims {
            let (mut backups, has_foreign_repository) = self.backups_of(search_path, &claim, true)?;
            // Each repository costs a run of restic.
            if backups.iter().all(|found| found.backup.time.0 > before) {
                backups.extend(self.backups_of(search_path, &claim, false)?.0);
            }
            saved.push(SavedClaim {
                claim,
                backups,
                has_foreign_repository,
            });
        }
        Ok(saved)
    }

    /// The claim's own, or else those of the other claims with its name. Also returns whether a repository has another key.
    fn backups_of(
        &self,
        search_path: &SearchPath,
        claim: &PersistentVolumeClaim,
        is_own: bool,
    ) -> Result<(Vec<Found>, bool)> {
        let name = ClaimName::parse(claim.name(), &self.object.spec.source_namespace)?;
        let (points, has_other_key) =
            search_path.points_in_background(&name, |path| (path.uid == claim.uid()) == is_own)?;
        let found = points.into_iter().map(|point| Found {
            backup: point.stored(),
            is_own,
            namespace_uid: point.snapshot.origin().namespace_uid,
        });
        Ok((found.collect(), has_other_key))
    }

    /// Also returns warnings.
    fn new_namespace(&self, objects: &[Value], status: &Status) -> (Value, Vec<String>) {
        let spec = &self.object.spec;
        let saved = saved_namespace(objects);
        let is_original = spec.location_name.is_none() && spec.target() == spec.source_namespace;
        let (labels, warnings) = prepare::namespace_labels(&saved, is_original);
        let mut annotations = saved.metadata.annotations.unwrap_or_default();
        let record = with_restore("", self.object.name(), self.uid());
        annotations.insert(RESTORES_ANNOTATION.to_owned(), record);
        let earlier = annotations.remove(RESTORED_FROM_ANNOTATION).unwrap_or_default();
        annotations.insert(RESTORED_FROM_ANNOTATION.to_owned(), with_sources(&earlier, status));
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
                let objects = self.load_objects(stored)?;
                block_on(self.api.create(NAMESPACES, &self.new_namespace(&objects, status).0))??
            }
            Some(target) => {
                let old = restores_of(target);
                let new = with_restore(old, self.object.name(), self.uid());
                // Another client may have created it since the plan.
                status.creates_namespace &= new == old;
                let earlier = target.annotations().get(RESTORED_FROM_ANNOTATION);
                let sources = with_sources(earlier.map_or("", String::as_str), status);
                let annotations = json!({RESTORES_ANNOTATION: new, RESTORED_FROM_ANNOTATION: sources});
                let metadata = json!({"uid": target.uid(), "annotations": annotations});
                block_on(self.api.patch(&path, &json!({"metadata": metadata})))??
            }
        };
        status.target_namespace_uid = Namespace::from_value(written)?.uid().to_owned();
        Ok(import_progress(status))
    }

    /// `index` is that in [`NamespaceRestoreSpec::imports`].
    fn import_name(&self, index: usize) -> String {
        format!("restore-{}-{index}", self.uid())
    }

    fn create_import(&self, name: String, import: &BackupImportSpec) -> Result<()> {
        let owner = OwnerReference {
            api_version: NamespaceRestoreSpec::api_version(),
            kind: NamespaceRestoreSpec::KIND.to_owned(),
            name: self.object.name().to_owned(),
            uid: self.uid().to_owned(),
            ..OwnerReference::default()
        };
        let metadata = ObjectMeta {
            name: Some(name),
            owner_references: Some(vec![owner]),
            ..ObjectMeta::default()
        };
        block_on(self.api.create_custom(&metadata, import))?.map(drop)
    }

    fn import(&self, status: &mut Status) -> Result<State> {
        let spec = &self.object.spec;
        let wanted = spec.imports(&status.claims);
        let mut imports = Vec::new();
        for (index, import) in wanted.iter().enumerate() {
            let name = self.import_name(index);
            let existing = block_on(self.api.get_custom::<BackupImportSpec>("", &name))??;
            match existing {
                Some(existing) => imports.push(existing),
                None => self.create_import(name, import)?,
            }
        }
        if imports.len() < wanted.len() {
            return Ok(import_progress(status));
        }
        let mut objects = self.context.caches.backups.by_index(BY_NAMESPACE, spec.target());
        // Those of the catalog have no TTL.
        objects.sort_by_key(|object| object.spec.existing_id.is_none());
        for claim in &mut status.claims {
            let key = Some(key_of(&claim.backup));
            let object = objects.iter().find(|it| it.status.backup.as_ref().map(key_of) == key);
            claim.volume_backup_name = object.map(|object| object.name().to_owned()).unwrap_or_default();
        }
        let missing = status.claims.iter().find(|claim| claim.volume_backup_name.is_empty());
        let import = missing.and_then(|claim| imports.iter().find(|import| import.spec == spec.import_of(claim)));
        let Some((claim, import)) = missing.zip(import) else {
            return Ok(import_progress(status));
        };
        let created = import.metadata.creation_timestamp.as_ref();
        let is_late = created.is_some_and(|time| Timestamp::now().duration_since(time.0) > IMPORT_TIME);
        let ready = import.status.conditions.get(READY);
        let Some(ready) = ready.filter(|ready| ready.reason != IMPORTING) else {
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
                classes: &spec.storage_class_mapping,
            },
            creates_namespace: status.creates_namespace,
            is_dry_run: spec.dry_run,
            start: self.creation_time(),
            before: self.before(),
            has_location: spec.location_name.is_some(),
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

fn objects_message(status: &Status) -> String {
    let hint = if status.warnings.is_empty() {
        ""
    } else {
        "; see status.warnings"
    };
    format!("created {} object(s){hint}", status.created)
}

fn import_progress(status: &Status) -> State {
    let missing = status.claims.iter().filter(|claim| claim.volume_backup_name.is_empty());
    match missing.count() {
        0 => State::Running("CreatingObjects", "creating the objects".into(), None),
        count => State::Running("Importing", format!("importing the backups of {count} volume(s)"), None),
    }
}

fn warn(status: &mut Status, warnings: Vec<String>) {
    let shortened = |text: String| single_line(&format!("{text:.MAX_WARNING_CHARS$}"));
    status.warnings.extend(warnings.into_iter().map(shortened));
    status.warnings.truncate(MAX_WARNINGS);
}

fn saved_namespace(objects: &[Value]) -> Header {
    let mut headers = objects.iter().map(Header::of);
    let saved = headers.find(|header| header.group_kind() == ("", "Namespace"));
    saved.unwrap_or_default()
}

/// The value of [`RESTORED_FROM_ANNOTATION`], with the namespaces whose data this restore brings as the first.
fn with_sources(old: &str, status: &Status) -> String {
    let new = status.claims.iter().map(|claim| claim.namespace_uid.as_str());
    let mut seen = BTreeSet::new();
    let uids = new.chain(old.split_terminator(',')).filter(|uid| seen.insert(*uid));
    Vec::from_iter(uids.take(MAX_REMEMBERED)).join(",")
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
        return Some(State::Running("TargetTerminating", message, None));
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
    use keelson_api::namespace_restore::ClaimRestore;

    use super::*;

    #[test]
    fn namespace_remembers_whose_data_it_has() {
        for (old, uids, expected) in [("", "a a", "a"), ("b,a", "a c", "a,c,b"), ("b", "", "b")] {
            let claim = |uid: &str| ClaimRestore {
                namespace_uid: uid.into(),
                ..ClaimRestore::default()
            };
            let status = Status {
                claims: uids.split_whitespace().map(claim).collect(),
                ..Status::default()
            };
            assert_eq!(with_sources(old, &status), expected);
        }
    }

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

    #[test]
    fn condition_points_to_warnings_only_if_there_are_some() {
        for (warnings, expected) in [
            (0, "created 0 object(s)"),
            (1, "created 0 object(s); see status.warnings"),
        ] {
            let status = Status {
                warnings: vec!["a".into(); warnings],
                ..Status::default()
            };
            assert_eq!(objects_message(&status), expected);
        }
    }
}
