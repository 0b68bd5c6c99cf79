//! PersistentVolumeClaims and PersistentVolumes.

use serde_json::Value;

use super::{PROGRESS_SECONDS, REACTION_SECONDS, local_volumes};
use crate::findings::Findings;
use crate::json::{Json, listed};
use crate::selector::volume_fits_node;
use crate::snapshot::Snapshot;
use crate::{FixAction, ObjectRef, Problem};

pub(super) fn check(snapshot: &Snapshot, findings: &mut Findings) {
    for claim in snapshot.all("PersistentVolumeClaim") {
        if claim["status"]["phase"] == "Lost" {
            findings.add(
                Problem::critical(ObjectRef::of(claim), "ClaimLost", "has lost its PersistentVolume")
                    .remedy(format!(
                        "The data may still exist. Recreate PersistentVolume {}.",
                        claim["spec"]["volumeName"].text()
                    ))
                    .fix(FixAction::Open),
            );
        } else if claim["status"]["phase"] == "Pending"
            && let Some(problem) = pending(snapshot, claim)
        {
            findings.add(problem);
        } else if let Some(problem) = without_node(snapshot, claim) {
            findings.add(problem);
        }
    }
    for volume in snapshot
        .all("PersistentVolume")
        .filter(|volume| volume["status"]["phase"] == "Failed")
    {
        findings.add(
            Problem::warning(ObjectRef::of(volume), "VolumeFailed", "could not be reclaimed")
                .detail(volume["status"]["message"].text())
                .remedy("If its data is no longer needed, remove that by hand, then delete the PersistentVolume.")
                .fix(FixAction::Open),
        );
    }
}

/// The only node that can use a bound claim's volume. Without the PersistentVolume, the node that it was made for.
pub(super) fn node_of_claim<'a>(snapshot: &'a Snapshot, claim: &'a Value) -> Option<&'a str> {
    let Some(volume) = snapshot.get("PersistentVolume", "", claim["spec"]["volumeName"].as_str()?) else {
        return claim["metadata"]["annotations"]["volume.kubernetes.io/selected-node"].as_str();
    };
    node_of_volume(volume)
}

/// The only node that can use a volume.
pub(crate) fn node_of_volume(volume: &Value) -> Option<&str> {
    let [term] = volume["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"].items() else {
        return None;
    };
    let mut expressions = term["matchExpressions"]
        .items()
        .iter()
        .chain(term["matchFields"].items());
    let location = expressions.find(|expression| {
        matches!(expression["key"].text(), "kubernetes.io/hostname" | "metadata.name") && expression["operator"] == "In"
    })?;
    let [node] = location["values"].items() else {
        return None;
    };
    node.as_str()
}

/// Whether no node satisfies a volume's node affinity.
pub(crate) fn lacks_node(snapshot: &Snapshot, volume: &Value) -> bool {
    let terms = volume["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"].items();
    if terms.is_empty() || !snapshot.knows("Node") {
        return false;
    }
    let fits = |node: &Value| volume_fits_node(volume, node);
    // The usual case needs no search.
    let named = node_of_volume(volume).and_then(|name| snapshot.get("Node", "", name));
    !named.is_some_and(fits) && !snapshot.all("Node").any(fits)
}

pub(super) fn without_node(snapshot: &Snapshot, claim: &Value) -> Option<Problem> {
    let volume = snapshot.get("PersistentVolume", "", claim["spec"]["volumeName"].text())?;
    let term = volume["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"].get(0)?;
    if !lacks_node(snapshot, volume) {
        return None;
    }
    let remedy = local_volumes::remedy_for_lost_node(snapshot, volume);
    let expressions = term["matchExpressions"]
        .items()
        .iter()
        .chain(term["matchFields"].items());
    let location = listed(
        expressions
            .flat_map(|expression| expression["values"].items())
            .map(Json::text),
    );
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

fn pending(snapshot: &Snapshot, claim: &Value) -> Option<Problem> {
    let problem = |reason, why: &str| Problem::critical(ObjectRef::of(claim), reason, format!("is Pending: {why}"));
    let (class_name, age) = (claim["spec"]["storageClassName"].text(), snapshot.age(claim));
    if age < REACTION_SECONDS {
        return None;
    }
    if class_name.is_empty() || !claim["spec"]["volumeName"].text().is_empty() {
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
                listed(snapshot.all("StorageClass").map(Json::name))
            ))
            .remedy("A claim's class cannot be changed. Delete the claim and create it with an existing class.")
            .fix(FixAction::Delete)
            .fix(FixAction::Create),
        );
    }
    let binds_at_once = snapshot
        .get("StorageClass", "", class_name)
        .is_some_and(|class| class["volumeBindingMode"] != "WaitForFirstConsumer");
    let is_due = binds_at_once || claim["metadata"]["annotations"]["volume.kubernetes.io/selected-node"].is_string();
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
