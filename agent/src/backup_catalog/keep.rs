//! `spec.keep` and the condition `Kept`. The marks in the backup location decide, and an object only asks for a change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::Timestamp;
use keelson_api::Conditions;
use keelson_api::volume_backup::KEPT;
use keelson_host::backups::kept::Mark;

use super::VolumeBackup;
use super::view::{Entry, View, key_of};

const MAX_PER_NAMESPACE: usize = 100;

/// `None` unless the backup's expiry is up to the namespace.
pub(super) fn mark(entry: &Entry, namespace: &str) -> Option<Mark> {
    let is_own = entry.backup.location_name.is_none() && entry.repository.namespace == namespace;
    is_own.then(|| (entry.repository.clone(), entry.backup.id.clone()))
}

/// Those of the backup and of the others of its instant, without which it may be useless.
fn marks_of_group(entry: &Entry, view: &View, namespace: &str) -> Vec<Mark> {
    let Some(own) = mark(entry, namespace) else {
        return Vec::new();
    };
    let group = &entry.backup.group;
    let members = view
        .entries
        .values()
        .filter(|it| group.is_some() && it.backup.group == *group);
    // One for each repository, because a node can give any number of snapshots the same group.
    let marks = BTreeMap::from_iter(members.filter_map(|it| mark(it, namespace)).chain([own]));
    marks.into_iter().collect()
}

/// The marks that the namespace should have.
pub(super) fn wanted(objects: &[Arc<VolumeBackup>], view: &View, marks: &BTreeSet<Mark>) -> BTreeSet<Mark> {
    let mut groups = BTreeSet::new();
    let mut released = BTreeSet::new();
    for object in objects {
        let backup = object.status.backup.as_ref();
        let entry = backup.and_then(|backup| view.entries.get(&key_of(backup)));
        let group = || entry.map(|entry| marks_of_group(entry, view, &object.key().namespace));
        let condition = object.status.summary.conditions.get(KEPT);
        // Once only, so that an object from an old backup of the cluster does not undo a later mark.
        let is_new = condition.is_none_or(|condition| condition.observed_generation != object.metadata.generation);
        match object.spec.keep {
            Some(true) => groups.extend(group()),
            Some(false) if is_new => released.extend(group().into_iter().flatten()),
            _ => (),
        }
    }
    let kept = BTreeSet::from_iter(groups.iter().flatten());
    let mut wanted = marks.clone();
    wanted.retain(|mark| kept.contains(mark) || !released.contains(mark));
    for group in &groups {
        // The limit never divides a group, whose backups can be listed one after another.
        if wanted.len() < MAX_PER_NAMESPACE || group.iter().any(|mark| wanted.contains(mark)) {
            wanted.extend(group.iter().cloned());
        }
    }
    wanted
}

/// `marks` are those that the location has after the changes of [`wanted`].
pub(super) fn set_condition(
    conditions: &mut Conditions,
    object: &VolumeBackup,
    entry: &Entry,
    marks: &BTreeSet<Mark>,
    now: Timestamp,
) {
    let mark = mark(entry, &object.key().namespace);
    let is_kept = mark.as_ref().is_some_and(|mark| marks.contains(mark));
    let (reason, message) = match object.spec.keep {
        None | Some(false) if is_kept && entry.backup.group.is_some() => (
            KEPT,
            "the backup does not expire until spec.keep is false for one of its group, and true for none".to_owned(),
        ),
        _ if is_kept => (KEPT, "the backup does not expire until spec.keep is false".to_owned()),
        None if conditions.get(KEPT).is_none() => return,
        _ if mark.is_none() => (
            "ReadOnly",
            "the backup belongs to another namespace or location".to_owned(),
        ),
        Some(true) => (
            "LimitReached",
            format!("the namespace keeps {MAX_PER_NAMESPACE} backups already; set spec.keep to false on one"),
        ),
        _ => ("Released", "the backup expires like a scheduled one".to_owned()),
    };
    conditions.set(KEPT, is_kept, reason, &message, now);
    for condition in conditions.0.iter_mut().filter(|condition| condition.r#type == KEPT) {
        condition.observed_generation = object.metadata.generation;
    }
}

pub(super) fn remove_condition(conditions: &mut Conditions) {
    conditions.0.retain(|condition| condition.r#type != KEPT);
}

#[cfg(test)]
mod tests {
    use keelson_api::volume_backup::BackupGroup;

    use super::super::plan::tests::{entry, recorded, view};
    use super::*;

    #[test]
    fn group_is_kept_and_released_as_a_whole() {
        let member = |repository: &str, second: i64, group: &str| {
            let mut entry = entry(repository, second);
            entry.backup.group = Some(BackupGroup {
                id: group.into(),
                size: 2,
            });
            entry
        };
        let entries = [
            member("shop/data/1", 1, "a"),
            member("shop/log/2", 1, "a"),
            member("shop/log/2", 2, "b"),
            member("prod/log/3", 1, "a"),
        ];
        let view = view(&entries);
        let all = Vec::from_iter(entries.iter().map(|it| (it.repository.clone(), it.backup.id.clone())));
        // `marked` and `expected` count from the first entry.
        for (keeps, marked, others, expected) in [
            ([Some(true), None], 0, 0, 2),
            ([Some(true), None], 0, 99, 2),
            ([Some(true), None], 0, 100, 0),
            ([Some(true), None], 1, 100, 2),
            ([Some(true), Some(false)], 2, 0, 2),
            ([Some(false), None], 2, 0, 0),
            ([None, Some(false)], 2, 0, 0),
        ] {
            let objects = Vec::from_iter(entries.iter().zip(keeps).map(|(entry, keep)| {
                let mut object = recorded("mine", entry, false);
                object.spec.keep = keep;
                Arc::new(object)
            }));
            let mut marks = BTreeSet::from_iter((0..others).map(|id: u32| (all[0].0.clone(), id.to_string())));
            marks.extend(all.iter().take(marked).cloned());
            let wanted = wanted(&objects, &view, &marks);
            for (index, mark) in all.iter().enumerate() {
                assert_eq!(wanted.contains(mark), index < expected, "{keeps:?} {marked} {others}");
            }
        }
    }

    #[test]
    fn marks_follow_the_requests_of_their_namespace() {
        let now = Timestamp::UNIX_EPOCH;
        for (keep, is_marked, others, repository, expected) in [
            (None, false, 0, "shop/data/1", None),
            (None, true, 0, "shop/data/1", Some(KEPT)),
            (Some(true), false, 99, "shop/data/1", Some(KEPT)),
            (Some(true), false, 100, "shop/data/1", Some("LimitReached")),
            (Some(false), true, 0, "shop/data/1", Some("Released")),
            (Some(true), false, 0, "prod/data/1", Some("ReadOnly")),
            (Some(false), true, 0, "prod/data/1", Some("ReadOnly")),
        ] {
            let entry = entry(repository, 1);
            let view = view(std::slice::from_ref(&entry));
            let own = (entry.repository.clone(), entry.backup.id.clone());
            let mut marks = BTreeSet::from_iter((0..others).map(|id: u32| (own.0.clone(), id.to_string())));
            marks.extend(is_marked.then(|| own.clone()));
            let mut object = recorded("mine", &entry, false);
            object.spec.keep = keep;
            let mut marks = wanted(&[Arc::new(object.clone())], &view, &marks);
            let mut conditions = Conditions::default();
            set_condition(&mut conditions, &object, &entry, &marks, now);
            assert_eq!(conditions.get(KEPT).map(|kept| kept.reason.as_str()), expected);
            let is_untouched = expected == Some("ReadOnly") && is_marked;
            assert_eq!(marks.contains(&own), expected == Some(KEPT) || is_untouched);

            object.status.summary.conditions = conditions;
            marks.insert(own.clone());
            assert!(wanted(&[Arc::new(object)], &view, &marks).contains(&own));
        }
    }
}
