//! PersistentVolumeClaims and PersistentVolumes.

use api::Object;
use api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use api::storage::v1::StorageClass;

use super::{PROGRESS_SECONDS, REACTION_SECONDS, local_volumes};
use crate::fields::{HasSpec, HasStatus, items, text};
use crate::findings::Findings;
use crate::object::AnyObject;
use crate::selector::{node_terms, requirements, volume_fits_node};
use crate::snapshot::Snapshot;
use crate::text::listed;
use crate::{FixAction, ObjectRef, Problem};

const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";

pub(super) fn check(snapshot: &Snapshot, findings: &mut Findings) {
    for claim in snapshot.all::<PersistentVolumeClaim>() {
        if text(&claim.status().phase) == "Lost" {
            findings.add(
                Problem::critical(ObjectRef::of(claim), "ClaimLost", "has lost its PersistentVolume")
                    .remedy(format!(
                        "The data may still exist. Recreate PersistentVolume {}.",
                        text(&claim.spec().volume_name)
                    ))
                    .fix(FixAction::Open),
            );
        } else if text(&claim.status().phase) == "Pending"
            && let Some(problem) = pending(snapshot, claim)
        {
            findings.add(problem);
        } else if let Some(problem) = without_node(snapshot, claim) {
            findings.add(problem);
        }
    }
    for volume in snapshot
        .all::<PersistentVolume>()
        .filter(|volume| text(&volume.status().phase) == "Failed")
    {
        findings.add(
            Problem::warning(ObjectRef::of(volume), "VolumeFailed", "could not be reclaimed")
                .detail(text(&volume.status().message))
                .remedy("If its data is no longer needed, remove that by hand, then delete the PersistentVolume.")
                .fix(FixAction::Open),
        );
    }
}

/// The only node that can use a bound claim's volume. Without the PersistentVolume, the node that it was made for.
pub(super) fn node_of_claim<'a>(snapshot: &'a Snapshot, claim: &'a PersistentVolumeClaim) -> Option<&'a str> {
    let Some(volume) = snapshot.get::<PersistentVolume>("", claim.spec().volume_name.as_deref()?) else {
        return claim.annotation(SELECTED_NODE);
    };
    node_of_volume(volume)
}

/// The only node that can use a volume.
pub(crate) fn node_of_volume(volume: &PersistentVolume) -> Option<&str> {
    let [term] = node_terms(volume) else {
        return None;
    };
    let location = requirements(term)
        .find(|wanted| matches!(&*wanted.key, "kubernetes.io/hostname" | "metadata.name") && wanted.operator == "In")?;
    let [node] = items(&location.values) else {
        return None;
    };
    Some(node.as_str())
}

/// Whether no node satisfies a volume's node affinity.
pub(crate) fn lacks_node(snapshot: &Snapshot, volume: &PersistentVolume) -> bool {
    let terms = node_terms(volume);
    if terms.is_empty() || !snapshot.knows_all("Node") {
        return false;
    }
    let fits = |node: &Node| volume_fits_node(volume, node);
    // The usual case needs no search.
    let named = node_of_volume(volume).and_then(|name| snapshot.get::<Node>("", name));
    !named.is_some_and(fits) && !snapshot.all::<Node>().any(fits)
}

pub(super) fn without_node(snapshot: &Snapshot, claim: &PersistentVolumeClaim) -> Option<Problem> {
    let volume = snapshot.get::<PersistentVolume>("", text(&claim.spec().volume_name))?;
    let term = node_terms(volume).first()?;
    if !lacks_node(snapshot, volume) {
        return None;
    }
    let remedy = local_volumes::remedy_for_lost_node(snapshot, volume);
    let location = listed(requirements(term).flat_map(|wanted| items(&wanted.values)));
    Some(
        Problem::critical(
            ObjectRef::of(claim),
            "VolumeNodeMissing",
            format!("has its data on {location}, which is not in the cluster"),
        )
        .detail(format!(
            "No node matches the node affinity of PersistentVolume {}.{}",
            volume.name(),
            local_volumes::note_on_previous_node(volume)
        ))
        .remedy(remedy.as_deref().unwrap_or(
            "Join that host again under the same name. To give up its data and start with an empty volume, delete the claim and its pod.",
        ))
        .fix(FixAction::Open),
    )
}

fn pending(snapshot: &Snapshot, claim: &PersistentVolumeClaim) -> Option<Problem> {
    let problem = |reason, why: &str| Problem::critical(ObjectRef::of(claim), reason, format!("is Pending: {why}"));
    let (class_name, age) = (text(&claim.spec().storage_class_name), snapshot.age(claim));
    if age < REACTION_SECONDS {
        return None;
    }
    if class_name.is_empty() || !text(&claim.spec().volume_name).is_empty() {
        let remedy =
            "Create a PersistentVolume with its size and access modes, or recreate the claim with a StorageClass.";
        return Some(
            problem("NoMatchingVolume", "no PersistentVolume matches it")
                .detail(snapshot.last_warning(claim))
                .remedy(remedy)
                .fix(FixAction::Open),
        );
    }
    if snapshot.lacks("StorageClass", "", class_name) {
        return Some(
            problem(
                "StorageClassNotFound",
                &format!("StorageClass {class_name} does not exist"),
            )
            .detail(format!(
                "StorageClasses: {}.",
                listed(snapshot.all::<StorageClass>().map(Object::name))
            ))
            .remedy("A claim's class cannot be changed. Delete the claim and create it with an existing class.")
            .fix(FixAction::Delete)
            .fix(FixAction::Create),
        );
    }
    let binds_at_once = snapshot
        .get::<StorageClass>("", class_name)
        .is_some_and(|class| text(&class.volume_binding_mode) != "WaitForFirstConsumer");
    let is_due = binds_at_once || claim.annotation(SELECTED_NODE).is_some();
    let warning = snapshot.last_warning(claim);
    (!warning.is_empty() || (is_due && age > PROGRESS_SECONDS)).then(|| {
        let remedy = if warning.is_empty() {
            format!("Check StorageClass {class_name}, and that its provisioner is running.")
        } else {
            "Correct what the message names. To change its class or access modes, recreate the claim.".to_owned()
        };
        problem("ProvisioningFailed", "its volume was not provisioned")
            .detail(warning)
            .remedy(remedy)
            .fix(FixAction::Open)
    })
}
