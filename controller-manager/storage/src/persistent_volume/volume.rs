//! Plans a PV after its PVC appeared or disappeared.

use api::Object;
use api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use keelson_api::names::LOCAL_PROVISIONER;

use super::{PROVISIONED_BY, copy, recycle};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum VolumeAction {
    /// Set this phase.
    Phase(&'static str),
    /// Its PVC is gone: mark it released and apply the reclaim policy.
    Release(ReclaimAction),
    /// Its PVC is bound to another volume: make this one available again.
    Unbind,
    /// Its PVC does not name it yet: enqueue the PVC.
    WakeClaim,
}

/// What happens to a released volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ReclaimAction {
    /// It is retained, or its provisioner deletes it.
    Leave,
    /// It is wiped and becomes available.
    Recycle,
    /// No plugin supports the policy.
    Fail {
        /// For example `VolumeFailedDelete`.
        reason: &'static str,
        message: String,
    },
}

/// `claim` is the PVC that the volume is bound to, by name and UID.
pub(crate) fn plan(volume: &PersistentVolume, claim: Option<&PersistentVolumeClaim>) -> VolumeAction {
    if copy::content_of(volume).is_some() {
        return VolumeAction::Phase(if copy::is_discarded(volume) {
            "Released"
        } else {
            "Bound"
        });
    }
    let holder = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    if holder.is_none_or(|holder| holder.uid.as_deref().unwrap_or_default().is_empty()) {
        return VolumeAction::Phase("Available");
    }
    let Some(claim) = claim else {
        return VolumeAction::Release(reclaim(volume));
    };
    let chosen = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref());
    match chosen.unwrap_or_default() {
        "" => VolumeAction::WakeClaim,
        name if name == volume.name() => VolumeAction::Phase("Bound"),
        _ if volume.annotations().contains_key(PROVISIONED_BY) && policy(volume) == "Delete" => {
            VolumeAction::Release(reclaim(volume))
        }
        _ => VolumeAction::Unbind,
    }
}

pub(super) fn policy(volume: &PersistentVolume) -> &str {
    let spec = volume.spec.as_ref();
    let policy = spec.and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
    policy.unwrap_or("Retain")
}

fn reclaim(volume: &PersistentVolume) -> ReclaimAction {
    let provisioner = volume.annotations().get(PROVISIONED_BY).map(String::as_str);
    match (policy(volume), provisioner) {
        ("Recycle", _) if recycle::is_recyclable(volume) => ReclaimAction::Recycle,
        ("Recycle", _) => ReclaimAction::Fail {
            reason: "VolumeFailedRecycle",
            message: "No recycler plugin found for the volume!".into(),
        },
        // The node's kubelet deletes the directory and then the PV; a CSI driver deletes its own volumes.
        ("Delete", Some(provisioner))
            if provisioner == LOCAL_PROVISIONER || !provisioner.starts_with("kubernetes.io/") =>
        {
            ReclaimAction::Leave
        }
        ("Delete", _) => ReclaimAction::Fail {
            reason: "VolumeFailedDelete",
            message: format!(
                "error getting deleter volume plugin for volume {:?}: no volume plugin matched",
                volume.name()
            ),
        },
        _ => ReclaimAction::Leave,
    }
}

#[cfg(test)]
mod tests {
    use api::core::v1::{ObjectReference, PersistentVolumeClaimSpec, PersistentVolumeSpec};

    use super::*;

    fn volume(holder: Option<&str>, policy: &str, provisioner: Option<&str>) -> PersistentVolume {
        let mut volume = PersistentVolume::default();
        volume.metadata.name = Some("pv".into());
        volume.metadata.annotations =
            provisioner.map(|provisioner| [(PROVISIONED_BY.to_owned(), provisioner.to_owned())].into());
        volume.spec = Some(PersistentVolumeSpec {
            claim_ref: holder.map(|uid| ObjectReference {
                uid: Some(uid.into()),
                ..Default::default()
            }),
            persistent_volume_reclaim_policy: Some(policy.into()),
            ..Default::default()
        });
        volume
    }

    fn claim(volume: &str) -> PersistentVolumeClaim {
        PersistentVolumeClaim {
            spec: Some(PersistentVolumeClaimSpec {
                volume_name: Some(volume.into()),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[test]
    fn volume_phase_follows_its_claim() {
        let (csi, old) = (Some("csi.example.com"), Some("kubernetes.io/rbd"));
        let failed = |step: VolumeAction| matches!(step, VolumeAction::Release(ReclaimAction::Fail { .. }));
        let left = VolumeAction::Release(ReclaimAction::Leave);
        for (volume, claim, expected) in [
            (volume(None, "Retain", None), None, VolumeAction::Phase("Available")),
            (volume(Some(""), "Retain", None), None, VolumeAction::Phase("Available")),
            (
                volume(Some("u"), "Retain", None),
                Some(claim("")),
                VolumeAction::WakeClaim,
            ),
            (
                volume(Some("u"), "Retain", None),
                Some(claim("pv")),
                VolumeAction::Phase("Bound"),
            ),
            (
                volume(Some("u"), "Retain", None),
                Some(claim("other")),
                VolumeAction::Unbind,
            ),
            (volume(Some("u"), "Delete", csi), Some(claim("other")), left.clone()),
            (volume(Some("u"), "Retain", None), None, left.clone()),
            (volume(Some("u"), "Delete", csi), None, left.clone()),
            (volume(Some("u"), "Delete", Some(LOCAL_PROVISIONER)), None, left),
        ] {
            assert_eq!(plan(&volume, claim.as_ref()), expected, "{volume:?}");
        }
        assert!(failed(plan(&volume(Some("u"), "Delete", old), None)));
        let mut recycled = volume(Some("u"), "Recycle", None);
        assert!(failed(plan(&recycled, None)));
        recycled.spec.get_or_insert_default().host_path = Some(Default::default());
        assert_eq!(plan(&recycled, None), VolumeAction::Release(ReclaimAction::Recycle));
    }
}
