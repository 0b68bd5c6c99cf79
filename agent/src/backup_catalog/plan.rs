//! Compares a namespace's VolumeBackups with the backups that it may see.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::Timestamp;
use keelson_api::volume_backup::{IMPORTED, VolumeBackupStatus};
use keelson_api::volume_operation::{COMPLETE, PROGRESSING, Phase};
use keelson_host::backups::kept::Mark;
use volume_backup::RepositoryPath;

use super::view::{Entry, Key, View, key_of};
use super::{VolumeBackup, keep};

/// More than the longest retention of a BackupSchedule needs.
const MAX_PER_CLAIM: usize = 1000;
const MAX_PER_NAMESPACE: usize = 10_000;
/// Leaves room for the time and the ID in a name of 253 characters.
const MAX_CLAIM_CHARS: usize = 220;

pub(super) enum Change<'a> {
    /// With the name. The status follows once the object is in the cache.
    Create(String, &'a Entry),
    Update(&'a VolumeBackup, Box<VolumeBackupStatus>),
    Delete(&'a VolumeBackup),
}

/// `marks` is `None` if they are unknown. Changes of existing objects come first, because they can free a quota.
pub(super) fn plan<'a>(
    objects: &'a [Arc<VolumeBackup>],
    view: &'a View,
    marks: Option<&BTreeSet<Mark>>,
    now: Timestamp,
) -> Vec<Change<'a>> {
    let mut objects = Vec::from_iter(objects.iter().map(Arc::as_ref));
    // Of two objects for one backup, the user's stays.
    objects.sort_by_key(|object| (object.spec.existing_id.is_some(), object.status.backup.is_none()));
    let listed = within_limits(view, marks);
    let listed_keys = BTreeSet::from_iter(listed.iter().map(|entry| key_of(&entry.backup)));
    let mut covered = BTreeSet::new();
    let mut changes = Vec::new();
    for object in objects.iter().copied() {
        let is_catalogs = object.spec.existing_id.is_some();
        if !is_catalogs && !object.status.summary.has_ended() {
            continue;
        }
        let Some((key, entry)) = entry_of(object, view) else {
            let is_gone = match &object.status.backup {
                Some(backup) => !view.may_have(backup),
                None => view.unread.is_empty() && view.unlisted.is_empty(),
            };
            if is_gone {
                changes.extend(remove(object));
            }
            continue;
        };
        let is_first = covered.insert(key);
        if is_catalogs && object.spec.keep.is_none() && !(is_first && listed_keys.contains(key)) {
            changes.extend(remove(object));
            continue;
        }
        let status = status(object, entry, marks, now);
        if status != object.status && object.fault.is_none() {
            changes.push(Change::Update(object, Box::new(status)));
        }
    }
    let is_running = |object: &&&VolumeBackup| object.spec.existing_id.is_none() && !object.status.summary.has_ended();
    let mut awaited = BTreeSet::from_iter(objects.iter().filter(is_running).map(|it| it.spec.claim_name.as_str()));
    let mut names = BTreeSet::from_iter(objects.iter().map(|object| object.name().to_owned()));
    for entry in listed {
        // A running VolumeBackup may be about to record its claim's newest backup.
        let is_awaited = entry.import.is_none() && awaited.remove(entry.repository.claim.as_str());
        if is_awaited || covered.contains(&key_of(&entry.backup)) {
            continue;
        }
        let name = name(entry);
        let with_id = format!("{name}-{:.8}", entry.backup.id);
        let free = [name, with_id].into_iter().find(|name| names.insert(name.clone()));
        changes.extend(free.map(|name| Change::Create(name, entry)));
    }
    changes
}

/// The kept backups and each claim's newest come first, so that one claim cannot displace the others.
fn within_limits<'a>(view: &'a View, marks: Option<&BTreeSet<Mark>>) -> Vec<&'a Entry> {
    let mut entries = Vec::from_iter(view.entries.values());
    entries.sort_by_key(|entry| Reverse(entry.backup.time));
    let mut counts = BTreeMap::<&RepositoryPath, usize>::new();
    let mut ranked = Vec::new();
    for entry in entries {
        let count = counts.entry(&entry.repository).or_default();
        let is_kept = marks.is_some_and(|marks| marks.contains(&(entry.repository.clone(), entry.backup.id.clone())));
        if is_kept || *count < MAX_PER_CLAIM {
            ranked.push((if is_kept { 0 } else { *count }, entry));
        }
        *count += 1;
    }
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.truncate(MAX_PER_NAMESPACE);
    ranked.into_iter().map(|(_, entry)| entry).collect()
}

fn entry_of<'a>(object: &VolumeBackup, view: &'a View) -> Option<(&'a Key, &'a Entry)> {
    if let Some(backup) = &object.status.backup {
        return view.entries.get_key_value(&key_of(backup));
    }
    let existing_id = object.spec.existing_id.as_deref();
    let id = existing_id.or(object.status.missing_id.as_deref())?;
    // A user's object has no condition `Imported`, so the namespace would own the backup also after the import.
    let entries = view.entries.iter();
    let mut entries = entries.filter(|(_, entry)| existing_id.is_some() || entry.import.is_none());
    entries.find(|(_, entry)| entry.backup.id.starts_with(id) && entry.repository.claim == object.spec.claim_name)
}

fn name(entry: &Entry) -> String {
    let claim = format!("{:.MAX_CLAIM_CHARS$}", entry.repository.claim);
    let time = entry.backup.time.0.strftime("%Y%m%d-%H%M%S");
    format!("{}-{time}", claim.trim_end_matches(['.', '-']))
}

/// A user's object stays, so that GitOps does not take the backup again. A finalizer must not preserve the access.
///
/// The ID stays too, because a repository that was moved aside looks like one that was deleted.
fn remove(object: &VolumeBackup) -> Option<Change<'_>> {
    if object.spec.existing_id.is_some() && object.metadata.deletion_timestamp.is_none() {
        return Some(Change::Delete(object));
    }
    let mut status = object.status.clone();
    let backup = status.backup.take()?;
    status.summary.message = format!("backup {:.8} has expired, or is no longer available", backup.id);
    status.missing_id = Some(backup.id);
    keep::remove_condition(&mut status.summary.conditions);
    Some(Change::Update(object, Box::new(status)))
}

fn status(object: &VolumeBackup, entry: &Entry, marks: Option<&BTreeSet<Mark>>, now: Timestamp) -> VolumeBackupStatus {
    let mut status = object.status.clone();
    let summary = &mut status.summary;
    // A request counts only once the object has its backup.
    if let Some(marks) = marks.filter(|_| object.status.backup.is_some()) {
        keep::set_condition(&mut summary.conditions, object, entry, marks, now);
    }
    if status.missing_id.take().is_some() {
        summary.message = format!("backup {:.8} is available again", entry.backup.id);
    }
    if object.spec.existing_id.is_none() {
        let backup = status.backup.get_or_insert_with(|| entry.backup.clone());
        backup.location_name.clone_from(&entry.backup.location_name);
        return status;
    }
    let time = entry.backup.time;
    summary.observed_generation = object.metadata.generation;
    summary.phase = Some(Phase::Succeeded);
    summary.message = format!("backup {:.8} is complete", entry.backup.id);
    summary.start_time = Some(time);
    summary.completion_time = Some(time);
    for (r#type, holds) in [(PROGRESSING, false), (COMPLETE, true)] {
        summary
            .conditions
            .set(r#type, holds, "Succeeded", &summary.message, time.0);
    }
    match &entry.import {
        Some(import) => {
            let message = format!("through the BackupImport {import}");
            summary.conditions.set(IMPORTED, true, "BackupImport", &message, now);
        }
        None => summary.conditions.0.retain(|condition| condition.r#type != IMPORTED),
    }
    status.node_name = entry.backup.node_name.clone().unwrap_or_default();
    status.backup = Some(entry.backup.clone());
    status
}

#[cfg(test)]
pub(super) mod tests {
    use keelson_api::volume_backup::StoredBackup;

    use super::super::view::Source;
    use super::*;

    const DATA: &str = "shop/data/1";

    pub fn entry(repository: &str, second: i64) -> Entry {
        Entry {
            repository: repository.parse().unwrap(),
            backup: StoredBackup {
                repository: repository.into(),
                id: format!("{second:08x}").repeat(8),
                time: Timestamp::from_second(second).unwrap().into(),
                ..StoredBackup::default()
            },
            import: None,
        }
    }

    pub fn view(entries: &[Entry]) -> View {
        View {
            entries: BTreeMap::from_iter(entries.iter().map(|entry| (key_of(&entry.backup), entry.clone()))),
            ..View::default()
        }
    }

    pub fn recorded(name: &str, entry: &Entry, is_catalogs: bool) -> VolumeBackup {
        let mut object = VolumeBackup::default();
        object.metadata.name = Some(name.into());
        object.metadata.namespace = Some("shop".into());
        object.metadata.generation = Some(1);
        object.spec.claim_name.clone_from(&entry.repository.claim);
        object.spec.existing_id = Some(entry.backup.id.clone());
        object.status = status(&object, entry, None, Timestamp::UNIX_EPOCH);
        if !is_catalogs {
            object.spec.existing_id = None;
            object.status.backup.as_mut().unwrap().id.truncate(8);
        }
        object
    }

    fn describe(objects: &[&VolumeBackup], view: &View) -> String {
        let objects = Vec::from_iter(objects.iter().map(|object| Arc::new((*object).clone())));
        let describe = |change: Change<'_>| match change {
            Change::Create(name, _) => format!("create {name}"),
            Change::Update(object, status) if status.backup.is_none() => format!("expire {}", object.name()),
            Change::Update(object, _) => format!("update {}", object.name()),
            Change::Delete(object) => format!("delete {}", object.name()),
        };
        let changes = plan(&objects, view, None, Timestamp::UNIX_EPOCH);
        Vec::from_iter(changes.into_iter().map(describe)).join(", ")
    }

    #[test]
    fn each_backup_has_one_object() {
        let first = entry(DATA, 1);
        let ours = recorded("ours", &first, true);
        let users = recorded("users", &first, false);
        let without_status = |object: &VolumeBackup| VolumeBackup {
            status: VolumeBackupStatus::default(),
            ..object.clone()
        };
        let new = without_status(&ours);
        let running = without_status(&users);
        let mut namesake = recorded("data-19700101-000001", &first, false);
        namesake.status.backup = None;
        let mut finalized = ours.clone();
        finalized.metadata.deletion_timestamp = Some(api::meta::Time(Timestamp::UNIX_EPOCH));
        let none = view(&[]);
        let one = view(std::slice::from_ref(&first));
        let two = view(&[first.clone(), entry(DATA, 2)]);
        let unlisted = |location: Option<&str>, own_until: Option<i64>| View {
            unlisted: vec![Source {
                location: location.map(String::from),
                namespace: "shop".into(),
                own_until: own_until.map(|second| Timestamp::from_second(second).unwrap()),
                ..Source::default()
            }],
            ..View::default()
        };
        for (objects, view, expected) in [
            (vec![], &one, "create data-19700101-000001"),
            (vec![&namesake], &one, "create data-19700101-000001-00000001"),
            (vec![&new], &one, "update ours"),
            (vec![&ours], &one, ""),
            (vec![&users], &one, ""),
            (vec![&ours, &users], &one, "delete ours"),
            (vec![&running], &two, "create data-19700101-000001"),
            (vec![&ours, &users], &none, "expire users, delete ours"),
            (vec![&finalized], &none, "expire ours"),
            (vec![&new], &none, "delete ours"),
            (vec![&ours, &users, &new], &unlisted(None, None), ""),
            (vec![&users], &unlisted(Some("previous"), Some(5)), ""),
            (vec![&users], &unlisted(Some("previous"), Some(0)), "expire users"),
        ] {
            assert_eq!(describe(&objects, view), expected);
        }
    }

    #[test]
    fn users_object_gets_its_backup_back_unless_that_is_imported() {
        let own = entry(DATA, 1);
        let mut users = recorded("users", &own, false);
        let Some(Change::Update(_, expired)) = remove(&users) else {
            panic!("the object must stay");
        };
        users.status = *expired;
        let ours = recorded("ours", &own, true);
        let imported = Entry {
            import: Some("import".into()),
            ..own.clone()
        };
        for (objects, entries, expected) in [
            (vec![&users], vec![], ""),
            (vec![&users], vec![own.clone()], "update users"),
            (vec![&ours, &users], vec![own.clone()], "update users, delete ours"),
            (vec![&users], vec![imported], "create data-19700101-000001"),
        ] {
            assert_eq!(describe(&objects, &view(&entries)), expected);
        }
        let returned = status(&users, &own, None, Timestamp::UNIX_EPOCH);
        assert_eq!((returned.backup, returned.missing_id), (Some(own.backup), None));
    }

    #[test]
    fn one_claim_displaces_neither_others_nor_kept_backups() {
        let mut entries = Vec::from_iter((0..2000).map(|second| entry(DATA, second)));
        entries.push(entry("shop/log/2", 0));
        let marks = BTreeSet::from([(entries[0].repository.clone(), entries[0].backup.id.clone())]);
        let view = view(&entries);
        let listed = within_limits(&view, Some(&marks));
        assert_eq!(listed.len(), MAX_PER_CLAIM + 2);
        assert_eq!(
            Vec::from_iter(listed[..3].iter().copied().map(name)),
            ["data-19700101-003319", "data-19700101-000000", "log-19700101-000000"]
        );
    }
}
