//! Decides whether a missing volume of the built-in provisioner is new or lost.
//!
//! The record that a volume was created is a condition of its PersistentVolumeClaim: it must survive the loss of the node's disk, and the claim's status is the
//! only related object that a node may write.

use api::Object as _;
use api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use jiff::{SignedDuration, Timestamp};
pub use keelson_api::names::TRACKS_CREATION_ANNOTATION as TRACKED;
use local_volumes::state::is_volume_created;

/// A volume is provisioned for a pod that is being scheduled, so its first mount follows within this time.
const FIRST_MOUNT: SignedDuration = SignedDuration::from_mins(10);

/// Whether every kubelet that mounted the volume has recorded that.
pub(super) fn is_tracked(volume: &PersistentVolume) -> bool {
    volume.annotations().contains_key(TRACKED)
}

/// Whether the volume never held data, so that the kubelet may create it.
pub(super) fn is_new(volume: &PersistentVolume, claim: &PersistentVolumeClaim, pod: &Pod, now: Timestamp) -> bool {
    // A retained volume has outlived its first PVC, and therefore the record.
    let is_first_claim = volume.name().strip_prefix("pvc-") == Some(claim.uid());
    if is_volume_created(claim) || !is_first_claim {
        return false;
    }
    if is_tracked(volume) {
        return true;
    }
    // An earlier release provisioned the volume without keeping a record.
    let Some(provisioned) = volume.metadata.creation_timestamp.as_ref().map(|time| time.0) else {
        return false;
    };
    let created = pod.metadata.creation_timestamp.as_ref();
    let waited_for_it = created.is_some_and(|created| created.0 <= provisioned);
    !has_run(pod) && (waited_for_it || now.duration_since(provisioned) < FIRST_MOUNT)
}

/// A pod gets its sandbox only after all its volumes are mounted.
fn has_run(pod: &Pod) -> bool {
    pod.status.as_ref().is_some_and(|status| {
        let lists = [&status.init_container_statuses, &status.container_statuses];
        let mut containers = lists.into_iter().flatten().flatten();
        containers.any(|container| container.container_id.is_some() || container.restart_count > 0)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use keelson_api::names::VOLUME_CREATED_CONDITION;
    use serde_json::json;

    #[test]
    fn only_a_volume_that_was_never_used_is_new() -> anyhow::Result<()> {
        let minute = |minute: i64| Timestamp::UNIX_EPOCH + SignedDuration::from_mins(minute);
        // The volume was provisioned in minute 100.
        for (case, tracked, recorded, claim_uid, pod_created, has_run, now, expected) in [
            ("never mounted", true, false, "1", 900, false, 900, true),
            ("mounted before", true, true, "1", 99, false, 100, false),
            ("bound to a second claim", true, false, "2", 99, false, 100, false),
            ("untracked, just provisioned", false, false, "1", 101, false, 101, true),
            (
                "untracked, its first pod still waits",
                false,
                false,
                "1",
                99,
                false,
                900,
                true,
            ),
            (
                "untracked, its first pod has run",
                false,
                false,
                "1",
                99,
                true,
                101,
                false,
            ),
            ("untracked, a later pod", false, false, "1", 900, false, 900, false),
            ("untracked, recorded since", false, true, "1", 101, false, 101, false),
        ] {
            let annotations = if tracked { json!({TRACKED: "true"}) } else { json!({}) };
            let volume = json!({"metadata": {"name": "pvc-1", "annotations": annotations,
                "creationTimestamp": minute(100).to_string()}});
            let kind = if recorded { VOLUME_CREATED_CONDITION } else { "Resizing" };
            let claim =
                json!({"metadata": {"uid": claim_uid}, "status": {"conditions": [{"type": kind, "status": "True"}]}});
            let pod = json!({"metadata": {"creationTimestamp": minute(pod_created).to_string()},
                "status": {"containerStatuses": [{"name": "c", "containerID": has_run.then_some("containerd://1")}]}});
            let (volume, claim) = (
                PersistentVolume::from_value(volume)?,
                PersistentVolumeClaim::from_value(claim)?,
            );
            assert_eq!(
                is_new(&volume, &claim, &Pod::from_value(pod)?, minute(now)),
                expected,
                "{case}"
            );
        }
        Ok(())
    }
}
