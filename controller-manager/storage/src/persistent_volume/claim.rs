//! Plans a PVC: the volume to bind, or why it stays pending. Order, messages and events follow upstream.

use std::sync::Arc;

use api::Object;
use api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use api::storage::v1::StorageClass;
use client::EventType;
use keelson_api::names::{LOCAL_PROVISIONER, NFS_PROVISIONER};
use placement_rules::volume::{
    class_of_claim, find_best_match, has_explicit_class, is_bound_or_reserved_for, mismatch,
};

use super::{BIND_COMPLETED, SELECTED_NODE, copy};
use kube_controller_manager_shared::indexes::node_of;

#[derive(Debug)]
pub(crate) struct ClaimState<'a> {
    pub claim: &'a PersistentVolumeClaim,
    pub volumes: &'a [Arc<PersistentVolume>],
    /// The PVC's class, if it exists.
    pub class: Option<&'a StorageClass>,
    pub default_class: Option<&'a str>,
    /// Unscheduled pods that use the PVC.
    pub waiting: &'a [String],
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClaimEvent {
    pub kind: EventType,
    /// For example `FailedBinding`.
    pub reason: &'static str,
    /// Upstream's message.
    pub message: String,
}

fn claim_event(kind: EventType, reason: &'static str, message: impl Into<String>) -> ClaimEvent {
    let message = message.into();
    ClaimEvent { kind, reason, message }
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum ClaimAction {
    /// Bind to this volume. Idempotent.
    Bind(Arc<PersistentVolume>),
    /// Set the default class.
    SetClass(String),
    /// Provision a volume on the node that the scheduler selected, or on that of its data source.
    Provision,
    /// Provision a subdirectory on the class's NFS server.
    ProvisionNfs,
    /// Hand the PVC to this external provisioner.
    Ask(String),
    /// Stay pending.
    Wait(Option<ClaimEvent>),
    /// The PVC's volume no longer exists.
    Lost(ClaimEvent),
}

pub(crate) fn plan(observed: &ClaimState<'_>) -> ClaimAction {
    let claim = observed.claim;
    let wanted = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref());
    let wanted = wanted.filter(|name| !name.is_empty());
    let found = wanted.and_then(|name| observed.volumes.iter().find(|volume| volume.name() == name));
    if claim.annotations().contains_key(BIND_COMPLETED) {
        return plan_bound(claim, wanted, found);
    }
    let (Some(name), found) = (wanted, found) else {
        return plan_unbound(observed);
    };
    let Some(volume) = found else {
        return ClaimAction::Wait(None);
    };
    let is_free = volume.spec.as_ref().is_some_and(|spec| spec.claim_ref.is_none());
    if is_free && let Some(why) = mismatch(volume, claim) {
        let message = format!("Cannot bind to requested volume {name:?}: {why}");
        return ClaimAction::Wait(Some(claim_event(EventType::Warning, "VolumeMismatch", message)));
    }
    if is_free || is_bound_or_reserved_for(volume, claim) {
        return bind_when_copied(volume);
    }
    let message = format!("volume {name:?} already bound to a different claim.");
    ClaimAction::Wait(Some(claim_event(EventType::Warning, "FailedBinding", message)))
}

/// As with a CSI driver, a clone that is bound no longer depends on its source.
fn bind_when_copied(volume: &Arc<PersistentVolume>) -> ClaimAction {
    if !copy::is_pending(volume) {
        return ClaimAction::Bind(volume.clone());
    }
    let node = node_of(volume).unwrap_or_default();
    ClaimAction::Wait(Some(match volume.annotations().get(copy::ERROR) {
        Some(error) => claim_event(
            EventType::Warning,
            "ProvisioningFailed",
            format!("node {node}: {error}"),
        ),
        None => claim_event(
            EventType::Normal,
            "Provisioning",
            format!("waiting for node {node} to copy the data"),
        ),
    }))
}

/// A PVC whose binding was completed.
fn plan_bound(
    claim: &PersistentVolumeClaim,
    wanted: Option<&str>,
    found: Option<&Arc<PersistentVolume>>,
) -> ClaimAction {
    let lost = |reason, message: &str| ClaimAction::Lost(claim_event(EventType::Warning, reason, message));
    let Some(volume) = found else {
        let message = match wanted {
            Some(_) => "Bound claim has lost its PersistentVolume. Data on the volume is lost!",
            None => "Bound claim has lost reference to PersistentVolume. Data on the volume is lost!",
        };
        return lost("ClaimLost", message);
    };
    let holder = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    match holder {
        Some(holder) if holder.uid.as_deref() != Some(claim.uid()) => {
            let message = "Two claims are bound to the same volume, this one is bound incorrectly";
            lost("ClaimMisbound", message)
        }
        _ => ClaimAction::Bind(volume.clone()),
    }
}

/// A PVC that names no volume.
fn plan_unbound(observed: &ClaimState<'_>) -> ClaimAction {
    let claim = observed.claim;
    let mode = observed.class.and_then(|class| class.volume_binding_mode.as_deref());
    let waits_for_pod = mode == Some("WaitForFirstConsumer");
    let volumes = observed.volumes.iter();
    // The scheduler chooses and reserves the volume for such a PVC.
    let candidates = volumes.filter(|volume| !waits_for_pod || is_bound_or_reserved_for(volume, claim));
    if let Some(volume) = find_best_match(claim, candidates, None, |_| false) {
        return bind_when_copied(volume);
    }
    if let Some(class) = observed.default_class.filter(|_| !has_explicit_class(claim)) {
        return ClaimAction::SetClass(class.to_owned());
    }
    let is_local = observed
        .class
        .is_some_and(|class| class.provisioner == LOCAL_PROVISIONER);
    if is_local && copy::DataSource::of(claim).is_some() {
        return ClaimAction::Provision;
    }
    if waits_for_pod && !claim.annotations().contains_key(SELECTED_NODE) {
        let (reason, message) = match observed.waiting {
            [] => (
                "WaitForFirstConsumer",
                "waiting for first consumer to be created before binding".to_owned(),
            ),
            [pod] => ("WaitForPodScheduled", format!("waiting for pod {pod} to be scheduled")),
            pods => (
                "WaitForPodScheduled",
                format!("waiting for pods {} to be scheduled", pods.join(",")),
            ),
        };
        return ClaimAction::Wait(Some(claim_event(EventType::Normal, reason, message)));
    }
    let failed = |message| ClaimAction::Wait(Some(claim_event(EventType::Warning, "ProvisioningFailed", message)));
    match (class_of_claim(claim), observed.class) {
        ("", _) => {
            let message = "no persistent volumes available for this claim and no storage class is set";
            ClaimAction::Wait(Some(claim_event(EventType::Normal, "FailedBinding", message)))
        }
        (name, None) => failed(format!("storageclass.storage.k8s.io {name:?} not found")),
        (_, Some(class)) if class.provisioner == LOCAL_PROVISIONER => ClaimAction::Provision,
        (_, Some(class)) if class.provisioner == NFS_PROVISIONER => ClaimAction::ProvisionNfs,
        (_, Some(class)) if class.provisioner.starts_with("kubernetes.io/") => {
            failed(format!("no volume plugin matched name: {}", class.provisioner))
        }
        (_, Some(class)) => ClaimAction::Ask(class.provisioner.clone()),
    }
}

#[cfg(test)]
mod tests {
    use api::core::v1::{ObjectReference, PersistentVolumeClaimSpec, PersistentVolumeSpec, PersistentVolumeStatus};

    use super::*;
    use crate::persistent_volume::local_provisioner;

    fn claim(class: Option<&str>, volume: &str, annotations: &[&str]) -> PersistentVolumeClaim {
        let mut claim = PersistentVolumeClaim::default();
        claim.metadata.name = Some("data".into());
        claim.metadata.uid = Some("uid".into());
        let annotations = annotations.iter().map(|key| ((*key).to_owned(), "yes".to_owned()));
        claim.metadata.annotations = Some(annotations.collect());
        claim.spec = Some(PersistentVolumeClaimSpec {
            storage_class_name: class.map(str::to_owned),
            volume_name: Some(volume.into()),
            ..Default::default()
        });
        claim
    }

    fn volume(name: &str, class: &str, holder: Option<&str>) -> Arc<PersistentVolume> {
        let mut volume = PersistentVolume::default();
        volume.metadata.name = Some(name.into());
        volume.spec = Some(PersistentVolumeSpec {
            storage_class_name: Some(class.into()),
            claim_ref: holder.map(|uid| ObjectReference {
                name: Some("data".into()),
                uid: Some(uid.into()),
                ..Default::default()
            }),
            ..Default::default()
        });
        volume.status = Some(PersistentVolumeStatus {
            phase: Some("Available".into()),
            ..Default::default()
        });
        Arc::new(volume)
    }

    fn class(provisioner: &str, waits: bool) -> StorageClass {
        StorageClass {
            provisioner: provisioner.into(),
            volume_binding_mode: waits.then(|| "WaitForFirstConsumer".into()),
            ..Default::default()
        }
    }

    /// The action's name and the event's reason.
    fn summarize(step: &ClaimAction) -> (&'static str, &str) {
        match step {
            ClaimAction::Bind(volume) => ("bind", volume.name()),
            ClaimAction::SetClass(class) => ("class", class),
            ClaimAction::Provision => ("provision", ""),
            ClaimAction::ProvisionNfs => ("nfs", ""),
            ClaimAction::Ask(provisioner) => ("ask", provisioner),
            ClaimAction::Wait(notice) => ("wait", notice.as_ref().map_or("", |notice| notice.reason)),
            ClaimAction::Lost(notice) => ("lost", notice.reason),
        }
    }

    #[test]
    fn pvc_without_volume_name_is_matched_or_provisioned() {
        let (ours, waiting) = (class(LOCAL_PROVISIONER, false), class(LOCAL_PROVISIONER, true));
        let (old, other) = (
            class("kubernetes.io/no-provisioner", false),
            class("csi.example.com", false),
        );
        let shared = class(NFS_PROVISIONER, false);
        let free = [volume("pv", "fast", None)];
        let kept = [volume("pv", "fast", Some(""))];
        let none: [Arc<PersistentVolume>; 0] = [];
        for (claim, volumes, class, pods, expected) in [
            (
                claim(Some("fast"), "", &[]),
                &free[..],
                Some(&ours),
                &[][..],
                ("bind", "pv"),
            ),
            (
                claim(Some("fast"), "", &[]),
                &free,
                Some(&waiting),
                &[],
                ("wait", "WaitForFirstConsumer"),
            ),
            (claim(Some("fast"), "", &[]), &none, Some(&shared), &[], ("nfs", "")),
            (claim(Some("fast"), "", &[]), &kept, Some(&waiting), &[], ("bind", "pv")),
            (
                claim(Some("fast"), "", &[]),
                &none,
                Some(&waiting),
                &["p"],
                ("wait", "WaitForPodScheduled"),
            ),
            (
                claim(Some("fast"), "", &[SELECTED_NODE]),
                &none,
                Some(&waiting),
                &[],
                ("provision", ""),
            ),
            (
                claim(Some("fast"), "", &[]),
                &none,
                Some(&old),
                &[],
                ("wait", "ProvisioningFailed"),
            ),
            (
                claim(Some("fast"), "", &[]),
                &none,
                Some(&other),
                &[],
                ("ask", "csi.example.com"),
            ),
            (
                claim(Some("fast"), "", &[]),
                &none,
                None,
                &[],
                ("wait", "ProvisioningFailed"),
            ),
            (claim(Some(""), "", &[]), &none, None, &[], ("wait", "FailedBinding")),
            (claim(None, "", &[]), &none, None, &[], ("class", "standard")),
        ] {
            let waiting: Vec<String> = pods.iter().map(ToString::to_string).collect();
            let step = plan(&ClaimState {
                claim: &claim,
                volumes,
                class,
                default_class: Some("standard"),
                waiting: &waiting,
            });
            assert_eq!(summarize(&step), expected, "{:?} {class:?}", claim.spec);
        }
    }

    #[test]
    fn pvc_with_volume_name_binds_only_that_volume() {
        let completed = [BIND_COMPLETED];
        for (annotations, name, volume, expected) in [
            (&[][..], "pv", None, ("wait", "")),
            (&[], "pv", Some(volume("pv", "fast", None)), ("bind", "pv")),
            (&[], "pv", Some(volume("pv", "slow", None)), ("wait", "VolumeMismatch")),
            (&[], "pv", Some(volume("pv", "fast", Some("uid"))), ("bind", "pv")),
            (
                &[],
                "pv",
                Some(volume("pv", "fast", Some("other"))),
                ("wait", "FailedBinding"),
            ),
            (
                &completed,
                "pv",
                Some(volume("pv", "fast", Some("uid"))),
                ("bind", "pv"),
            ),
            (
                &completed,
                "pv",
                Some(volume("pv", "fast", Some("other"))),
                ("lost", "ClaimMisbound"),
            ),
            (&completed, "pv", None, ("lost", "ClaimLost")),
            (&completed, "", None, ("lost", "ClaimLost")),
        ] {
            let claim = claim(Some("fast"), name, annotations);
            let volumes = Vec::from_iter(volume);
            let step = plan(&ClaimState {
                claim: &claim,
                volumes: &volumes,
                class: None,
                default_class: None,
                waiting: &[],
            });
            assert_eq!(summarize(&step), expected, "{annotations:?} {volumes:?}");
        }
    }

    #[test]
    fn claim_growth_is_bounded() {
        let volume = |name| Arc::new(PersistentVolume::from_value(growth::seeds::persistent_volume(name)).unwrap());
        let volumes = ["v1", "v2"].map(volume);
        let class = class(LOCAL_PROVISIONER, false);
        let mut seed = growth::seeds::persistent_volume_claim();
        seed["status"] = serde_json::json!({"phase": "Bound"});
        growth::Growth::new(seed)
            .keep("storageClassName")
            .draws(4)
            .check(|claim: &PersistentVolumeClaim| {
                let state = ClaimState {
                    claim,
                    volumes: &volumes,
                    class: Some(&class),
                    default_class: None,
                    waiting: &[],
                };
                (
                    plan(&state),
                    local_provisioner::volume(claim, &class, &Default::default()),
                    crate::volume_expander::plan(claim, Some(&volumes[0])),
                )
            });
    }
}
