//! `spec.keep` and the condition `Kept`. The marks in the backup location decide, and an object only asks for a change.

use std::collections::BTreeSet;
use std::sync::Arc;

use jiff::Timestamp;
use keelson_api::Conditions;
use keelson_host::backups::kept::Mark;

use super::VolumeBackup;
use super::view::{Entry, View, key_of};

const KEPT: &str = "Kept";
const MAX_PER_NAMESPACE: usize = 100;

/// `None` unless the backup's expiry is up to the namespace.
pub(super) fn mark(entry: &Entry, namespace: &str) -> Option<Mark> {
    let is_own = entry.backup.location_name.is_none() && entry.repository.namespace == namespace;
    is_own.then(|| (entry.repository.clone(), entry.backup.id.clone()))
}

/// The marks that the namespace should have.
pub(super) fn wanted(objects: &[Arc<VolumeBackup>], view: &View, marks: &BTreeSet<Mark>) -> BTreeSet<Mark> {
    let mut kept = BTreeSet::new();
    let mut released = BTreeSet::new();
    for object in objects {
        let backup = object.status.backup.as_ref();
        let entry = backup.and_then(|backup| view.entries.get(&key_of(backup)));
        let mark = entry.and_then(|entry| mark(entry, &object.key().namespace));
        let condition = object.status.summary.conditions.get(KEPT);
        // Once only, so that an object from an old backup of the cluster does not undo a later mark.
        let is_new = condition.is_none_or(|condition| condition.observed_generation != object.metadata.generation);
        match object.spec.keep {
            Some(true) => kept.extend(mark),
            Some(false) if is_new => released.extend(mark),
            _ => (),
        }
    }
    let mut wanted = marks.clone();
    wanted.retain(|mark| kept.contains(mark) || !released.contains(mark));
    for mark in kept {
        if wanted.len() < MAX_PER_NAMESPACE {
            wanted.insert(mark);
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
    use super::super::plan::tests::{entry, recorded, view};
    use super::*;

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
