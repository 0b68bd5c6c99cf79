//! Prepares a pod's volumes before the pod is bound: writes the scheduler's decisions, then waits for the PVCs to be
//! bound.

use std::time::Duration;

use api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use api::{Object, ObjectKey};
use client::{Cache, Client, Patch};
use serde_json::json;

use crate::volumes::{SELECTED_NODE, VolumeBindingStep};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Writes the chosen volume or node of each claim.
///
/// # Errors
///
/// Why a write failed; the pod must be rescheduled.
pub(crate) async fn write(
    client: &Client,
    claims: &Cache<PersistentVolumeClaim>,
    steps: &[VolumeBindingStep],
    node: &str,
) -> Result<(), String> {
    for step in steps {
        match step {
            VolumeBindingStep::Keep { volume, claim } => prebind_volume(client, claims, volume, claim).await?,
            VolumeBindingStep::Provision { claim } => choose_node(client, claim, node).await?,
        }
    }
    Ok(())
}

/// Waits up to `timeout` for all claims to be bound.
///
/// # Errors
///
/// Why they are not; the pod must be rescheduled.
pub(crate) async fn wait(
    claims: &Cache<PersistentVolumeClaim>,
    steps: &[VolumeBindingStep],
    node: &str,
    timeout: Duration,
) -> Result<(), String> {
    let all_bound = async {
        for step in steps {
            let mut shown = false;
            while !is_bound(claims, step, node, &mut shown)? {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    };
    match tokio::time::timeout(timeout, all_bound).await {
        Ok(outcome) => outcome,
        Err(_) => Err("timed out waiting for the persistent volume claims to be bound".into()),
    }
}

async fn prebind_volume(
    client: &Client,
    claims: &Cache<PersistentVolumeClaim>,
    volume: &str,
    claim: &ObjectKey,
) -> Result<(), String> {
    let uid = claims.get(claim).map(|claim| claim.uid().to_owned());
    let uid = uid.ok_or_else(|| format!("persistentvolumeclaim {:?} not found", claim.name))?;
    let api = client.api::<PersistentVolume>();
    let failed = |error: client::Error| format!("bind PersistentVolume {volume} to {claim}: {error}");
    let found = api.get("", volume).await.map_err(failed)?;
    let holder = found.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref());
    if holder.is_some_and(|holder| {
        holder
            .uid
            .as_deref()
            .is_some_and(|other| !other.is_empty() && other != uid)
    }) {
        return Err(format!("PersistentVolume {volume} is now bound to another claim"));
    }
    let patch = Patch::Merge(json!({
        "metadata": {
            "resourceVersion": found.resource_version(),
            "annotations": {"pv.kubernetes.io/bound-by-controller": "yes"},
        },
        "spec": {"claimRef": {
            "apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": claim.namespace, "name": claim.name, "uid": uid,
        }},
    }));
    api.patch("", volume, "", &patch).await.map(drop).map_err(failed)
}

async fn choose_node(client: &Client, claim: &ObjectKey, node: &str) -> Result<(), String> {
    let patch = Patch::Merge(json!({"metadata": {"annotations": {SELECTED_NODE: node}}}));
    let api = client.api::<PersistentVolumeClaim>();
    let patched = api.patch(&claim.namespace, &claim.name, "", &patch).await;
    patched
        .map(drop)
        .map_err(|error| format!("choose a node for PersistentVolumeClaim {claim}: {error}"))
}

/// Whether the PVC of a step is bound. `shown` is whether the selected node has appeared in the cache.
fn is_bound(
    claims: &Cache<PersistentVolumeClaim>,
    step: &VolumeBindingStep,
    node: &str,
    shown: &mut bool,
) -> Result<bool, String> {
    let key = step.claim();
    let Some(claim) = claims.get(key) else {
        return Err(format!("persistentvolumeclaim {:?} not found", key.name));
    };
    if matches!(step, VolumeBindingStep::Provision { .. }) {
        // The cache may not show our own write yet. If it did and the annotation is gone, the node was rejected.
        let is_refused = match claim.annotations().get(SELECTED_NODE) {
            Some(chosen) => chosen != node,
            None => *shown,
        };
        if is_refused {
            let name = &key.name;
            return Err(format!(
                "the volume of persistentvolumeclaim {name:?} cannot be made on node {node}"
            ));
        }
        *shown = claim.annotations().contains_key(SELECTED_NODE);
    }
    Ok(claim.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound"))
}
