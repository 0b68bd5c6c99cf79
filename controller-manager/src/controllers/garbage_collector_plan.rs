//! Decides what happens to one object, given its owners and dependents.
//!
//! An object lives as long as one of its owners does. Once the last is gone, it is deleted in the background. While the
//! last is in foreground deletion, the object is deleted first and blocks its owner if the reference says so.

use api::meta::{ObjectMeta, OwnerReference};

/// The finalizer for deleting dependents first.
pub(crate) const FOREGROUND: &str = "foregroundDeletion";
/// The finalizer for keeping dependents.
pub(crate) const ORPHAN: &str = "orphan";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OwnerState {
    /// It exists, or is not proven gone.
    Solid,
    /// No object of that name has that uid.
    Absent,
    /// It is in foreground deletion.
    Waiting,
    /// Invalid reference: the owner's kind is namespaced but the object is not.
    Foreign,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DeletionPolicy {
    /// Immediately; dependents are deleted afterwards.
    Background,
    /// After its dependents.
    Foreground,
    /// Immediately; dependents are kept.
    Orphan,
}

/// An object that lists this one as an owner.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Dependent<I> {
    pub id: I,
    /// Whether its owner reference blocks foreground deletion of the owner.
    pub blocks: bool,
    /// Whether it is itself being deleted in the foreground.
    pub waiting: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum OwnerChange<I> {
    Delete(DeletionPolicy),
    /// Remove the owner references with these UIDs.
    DropOwners(Vec<String>),
    /// Clear `blockOwnerDeletion` on all owner references, to break a cycle.
    Unblock,
    /// Remove the reference to the object from a dependent.
    Release(I),
    RemoveFinalizer(&'static str),
    /// Enqueue a dependent.
    Enqueue(I),
}

/// Whether the object is in foreground deletion.
pub(crate) fn is_deleting_dependents(meta: &ObjectMeta) -> bool {
    meta.deletion_timestamp.is_some() && has_finalizer(meta, FOREGROUND)
}

pub(crate) fn has_finalizer(meta: &ObjectMeta, name: &str) -> bool {
    meta.finalizers.iter().flatten().any(|finalizer| finalizer == name)
}

/// `owners` has the state of each of the object's owner references.
pub(crate) fn plan<I: Clone>(
    meta: &ObjectMeta,
    owners: &[(OwnerReference, OwnerState)],
    dependents: &[Dependent<I>],
) -> Vec<OwnerChange<I>> {
    if meta.deletion_timestamp.is_some() {
        return plan_finalization(meta, dependents);
    }
    if owners.iter().any(|(_, state)| *state == OwnerState::Foreign) {
        return Vec::new();
    }
    let in_state = |wanted: OwnerState| owners.iter().filter(move |(_, state)| *state == wanted);
    let solid = in_state(OwnerState::Solid).count();
    let waiting = in_state(OwnerState::Waiting).count();
    if owners.is_empty() || (solid > 0 && solid == owners.len()) {
        return Vec::new();
    }
    if solid > 0 {
        let gone = owners.iter().filter(|(_, state)| *state != OwnerState::Solid);
        return vec![OwnerChange::DropOwners(
            gone.map(|(owner, _)| owner.uid.clone()).collect(),
        )];
    }
    if waiting > 0 && !dependents.is_empty() {
        let mut changes = Vec::new();
        if dependents.iter().any(|dependent| dependent.waiting) {
            changes.push(OwnerChange::Unblock);
        }
        changes.push(OwnerChange::Delete(DeletionPolicy::Foreground));
        return changes;
    }
    let policy = match () {
        () if has_finalizer(meta, ORPHAN) => DeletionPolicy::Orphan,
        () if has_finalizer(meta, FOREGROUND) => DeletionPolicy::Foreground,
        () => DeletionPolicy::Background,
    };
    vec![OwnerChange::Delete(policy)]
}

/// Plans for an object that is already being deleted.
fn plan_finalization<I: Clone>(meta: &ObjectMeta, dependents: &[Dependent<I>]) -> Vec<OwnerChange<I>> {
    if has_finalizer(meta, ORPHAN) {
        let released = dependents
            .iter()
            .map(|dependent| OwnerChange::Release(dependent.id.clone()));
        return released.chain([OwnerChange::RemoveFinalizer(ORPHAN)]).collect();
    }
    if !has_finalizer(meta, FOREGROUND) {
        return Vec::new();
    }
    if dependents.iter().any(|dependent| dependent.blocks) {
        return dependents
            .iter()
            .map(|dependent| OwnerChange::Enqueue(dependent.id.clone()))
            .collect();
    }
    let visits = dependents
        .iter()
        .map(|dependent| OwnerChange::Enqueue(dependent.id.clone()));
    visits.chain([OwnerChange::RemoveFinalizer(FOREGROUND)]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use kube_controller_manager_shared::testing::ago;

    fn object(deleting: bool, finalizers: &[&str]) -> ObjectMeta {
        ObjectMeta {
            deletion_timestamp: deleting.then(|| ago(1)),
            finalizers: Some(finalizers.iter().map(|finalizer| (*finalizer).to_owned()).collect()),
            ..Default::default()
        }
    }

    fn owners(states: &[OwnerState]) -> Vec<(OwnerReference, OwnerState)> {
        let owner = |n: usize| OwnerReference {
            uid: format!("owner-{n}"),
            ..Default::default()
        };
        states.iter().enumerate().map(|(n, state)| (owner(n), *state)).collect()
    }

    fn dependent(id: u8, blocks: bool, waiting: bool) -> Dependent<u8> {
        Dependent { id, blocks, waiting }
    }

    #[test]
    fn object_is_kept_while_an_owner_exists() {
        use OwnerState::{Absent, Foreign, Solid, Waiting};
        let drop = |uids: &[&str]| {
            vec![OwnerChange::DropOwners(
                uids.iter().map(|uid| (*uid).to_owned()).collect(),
            )]
        };
        let cases = [
            (vec![], vec![]),
            (vec![Solid], vec![]),
            (vec![Solid, Absent, Waiting], drop(&["owner-1", "owner-2"])),
            (
                vec![Absent, Absent],
                vec![OwnerChange::Delete(DeletionPolicy::Background)],
            ),
            (vec![Waiting], vec![OwnerChange::Delete(DeletionPolicy::Background)]),
            (vec![Foreign], vec![]),
            (vec![Absent, Foreign], vec![]),
        ];
        for (states, expected) in cases {
            assert_eq!(
                plan::<u8>(&object(false, &[]), &owners(&states), &[]),
                expected,
                "{states:?}"
            );
        }
    }

    #[test]
    fn finalizers_choose_the_propagation_policy() {
        let gone = owners(&[OwnerState::Absent]);
        assert_eq!(
            plan::<u8>(&object(false, &[ORPHAN]), &gone, &[]),
            [OwnerChange::Delete(DeletionPolicy::Orphan)]
        );
        assert_eq!(
            plan::<u8>(&object(false, &[FOREGROUND]), &gone, &[]),
            [OwnerChange::Delete(DeletionPolicy::Foreground)]
        );
    }

    #[test]
    fn foreground_deletion_cascades_and_breaks_cycles() {
        let waiting = owners(&[OwnerState::Waiting]);
        let down = plan(&object(false, &[]), &waiting, &[dependent(1, true, false)]);
        assert_eq!(down, [OwnerChange::Delete(DeletionPolicy::Foreground)]);
        let circle = plan(&object(false, &[]), &waiting, &[dependent(1, true, true)]);
        assert_eq!(
            circle,
            [OwnerChange::Unblock, OwnerChange::Delete(DeletionPolicy::Foreground)]
        );
    }

    #[test]
    fn foreground_deletion_waits_for_blocking_dependents() {
        let object = object(true, &[FOREGROUND]);
        let blocked = plan(&object, &[], &[dependent(1, true, false), dependent(2, false, false)]);
        assert_eq!(blocked, [OwnerChange::Enqueue(1), OwnerChange::Enqueue(2)]);
        let free = plan(&object, &[], &[dependent(2, false, false)]);
        assert_eq!(
            free,
            [OwnerChange::Enqueue(2), OwnerChange::RemoveFinalizer(FOREGROUND)]
        );
    }

    #[test]
    fn dependents_are_orphaned_before_owner_is_removed() {
        let changes = plan(
            &object(true, &[ORPHAN]),
            &[],
            &[dependent(1, true, false), dependent(2, false, false)],
        );
        assert_eq!(
            changes,
            [
                OwnerChange::Release(1),
                OwnerChange::Release(2),
                OwnerChange::RemoveFinalizer(ORPHAN)
            ]
        );
    }

    #[test]
    fn ordinary_deletion_needs_no_action() {
        assert_eq!(
            plan(
                &object(true, &["example.com/x"]),
                &owners(&[OwnerState::Absent]),
                &[dependent(1, true, false)]
            ),
            []
        );
    }
}
