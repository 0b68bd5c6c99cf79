//! Ownership of a StatefulSet's PVCs. Depending on `persistentVolumeClaimRetentionPolicy`, they are retained, deleted
//! with the set, or deleted with a scaled-down pod. The garbage collector does the deletion.

use api::Object;
use api::apps::v1::{StatefulSet, StatefulSetSpec};
use api::core::v1::PersistentVolumeClaim;
use api::meta::OwnerReference;

use kube_controller_manager_shared::cached_pod::CachedPod;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ClaimRetentionPolicy {
    /// `whenDeleted: Delete`.
    pub with_set: bool,
    /// `whenScaled: Delete`.
    pub with_surplus: bool,
}

impl ClaimRetentionPolicy {
    /// PVCs are retained by default.
    pub(crate) fn from_spec(spec: &StatefulSetSpec) -> ClaimRetentionPolicy {
        let policy = spec.persistent_volume_claim_retention_policy.as_ref();
        let deletes = |when: Option<&String>| when.is_some_and(|when| when == "Delete");
        ClaimRetentionPolicy {
            with_set: deletes(policy.and_then(|policy| policy.when_deleted.as_ref())),
            with_surplus: deletes(policy.and_then(|policy| policy.when_scaled.as_ref())),
        }
    }
}

fn refers_to(reference: &OwnerReference, kind: &str, name: &str) -> bool {
    reference.kind == kind && reference.name == name
}

/// The desired owners of a pod's PVC, or `None` if unchanged. A PVC with another controller is released to it.
pub(crate) fn owners(
    set: &StatefulSet,
    claim: &PersistentVolumeClaim,
    pod: &CachedPod,
    is_surplus: bool,
    retention: ClaimRetentionPolicy,
) -> Option<Vec<OwnerReference>> {
    let is_ours =
        |owner: &OwnerReference| refers_to(owner, "StatefulSet", set.name()) || refers_to(owner, "Pod", pod.name());
    let before = claim.metadata.owner_references.clone().unwrap_or_default();
    let wanted = match () {
        () if claim.controller().is_some_and(|owner| !is_ours(owner)) => None,
        () if is_surplus && retention.with_surplus => Some(pod.owner_reference(true)),
        () if retention.with_set => Some(set.owner_reference(true)),
        () => None,
    };
    let has = |wanted: &OwnerReference| {
        before
            .iter()
            .any(|owner| owner.uid == wanted.uid && owner.controller == Some(true))
    };
    let ours = before.iter().filter(|owner| is_ours(owner)).count();
    if ours == usize::from(wanted.is_some()) && wanted.as_ref().is_none_or(has) {
        return None;
    }
    let mut owners = before;
    owners.retain(|owner| !is_ours(owner));
    owners.extend(wanted);
    Some(owners)
}

/// Whether a PVC is about to be deleted with the previous pod of this name. The next pod must wait for a new one.
pub(crate) fn is_stale_claim(claim: &PersistentVolumeClaim, pod: &str) -> bool {
    let mut owners = claim.metadata.owner_references.iter().flatten();
    claim.is_deleting() || owners.any(|owner| refers_to(owner, "Pod", pod))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kube_controller_manager_shared::testing::{cached, pod};

    #[test]
    fn claim_owners_follow_retention_policy() {
        let mut set = StatefulSet::default();
        (set.metadata.name, set.metadata.uid) = (Some("db".into()), Some("set".into()));
        let pod = pod("db-1", "Running");
        let claim = |owners: &[OwnerReference]| {
            let mut claim = PersistentVolumeClaim::default();
            claim.metadata.owner_references = Some(owners.to_vec());
            claim
        };
        let by_set = set.owner_reference(true);
        let by_pod = pod.owner_reference(true);
        let mut by_former = by_pod.clone();
        by_former.uid = "former".into();
        let mut by_other = by_set.clone();
        (by_other.kind, by_other.uid) = ("Database".into(), "other".into());
        let policy = |with_set, with_surplus| ClaimRetentionPolicy { with_set, with_surplus };
        for (before, is_surplus, retention, expected) in [
            (vec![], false, policy(false, false), None),
            (vec![by_set.clone()], false, policy(false, false), Some(vec![])),
            (vec![], false, policy(true, false), Some(vec![by_set.clone()])),
            (vec![by_set.clone()], true, policy(true, false), None),
            (
                vec![by_set.clone()],
                true,
                policy(true, true),
                Some(vec![by_pod.clone()]),
            ),
            (vec![by_pod.clone()], true, policy(false, true), None),
            (vec![by_pod.clone()], false, policy(false, true), Some(vec![])),
            (
                vec![by_former.clone()],
                false,
                policy(true, true),
                Some(vec![by_set.clone()]),
            ),
            (
                vec![set.owner_reference(false)],
                false,
                policy(true, false),
                Some(vec![by_set.clone()]),
            ),
            (
                vec![by_other.clone(), set.owner_reference(false)],
                false,
                policy(true, false),
                Some(vec![by_other.clone()]),
            ),
            (vec![by_other.clone()], true, policy(true, true), None),
        ] {
            let owners = owners(&set, &claim(&before), &cached(&pod), is_surplus, retention);
            assert_eq!(owners, expected, "{before:?} {is_surplus} {retention:?}");
        }
        assert!(is_stale_claim(&claim(&[by_former]), "db-1") && !is_stale_claim(&claim(&[by_set]), "db-1"));
    }
}
