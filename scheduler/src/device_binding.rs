//! Writes the allocation and reservation of a pod's ResourceClaims before the pod is bound.

use std::sync::Arc;
use std::time::Duration;

use api::core::v1::{Pod, PodExtendedResourceClaimStatus};
use api::features::Feature;
use api::meta::Time;
use api::resource::v1::{AllocationResult, ResourceClaim, ResourceClaimConsumerReference, ResourceClaimStatus};
use api::{Object, ObjectKey};
use client::{Client, DeleteParams, Patch};
use jiff::Timestamp;
use placement_rules::claim::{FINALIZER, is_reserved_for};
use serde_json::{Value, json};

use crate::bind::is_indeterminate;
use crate::devices::{ClaimBinding, extended_claim_owner};
use crate::pod::PodInfo;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

enum ClaimAction {
    Done,
    /// The finalizer must be added.
    Protect(ResourceClaim),
    /// The status has to be written.
    Allocate(ResourceClaim),
}

/// Applies a step and returns the updated claim.
///
/// # Errors
///
/// Why it failed; the pod must be rescheduled.
pub(crate) async fn write(client: &Client, pod: &PodInfo, step: &ClaimBinding) -> Result<Arc<ResourceClaim>, String> {
    let api = client.api::<ResourceClaim>();
    let key = step.claim.key();
    let mut claim = match step.mappings.is_empty() {
        true => ResourceClaim::clone(&step.claim),
        // After an unknown outcome, the next attempt finds the claim and deletes it.
        false => api
            .create(&step.claim)
            .await
            .map_err(|error| format!("create ResourceClaim {key}: {error}"))?,
    };
    let uid = claim.uid().to_owned();
    loop {
        let written = match next_action(&claim, step, pod, Timestamp::now())? {
            ClaimAction::Done => return Ok(Arc::new(claim)),
            ClaimAction::Protect(claim) => api.update(&claim).await,
            ClaimAction::Allocate(claim) => api.update_status(&claim).await,
        };
        let error = match written {
            Ok(written) => {
                claim = written;
                continue;
            }
            Err(error) => error,
        };
        if !is_retryable(&error) {
            return Err(format!("ResourceClaim {key}: {error}"));
        }
        // A conflict, or the outcome of the write is unknown.
        claim = loop {
            match api.get(&key.namespace, &key.name).await {
                Ok(found) if found.uid() == uid => break found,
                Ok(_) => return Err(format!("claim {key} got replaced in the meantime")),
                Err(error) if is_retryable(&error) => tokio::time::sleep(RETRY_INTERVAL).await,
                Err(error) => return Err(format!("ResourceClaim {key}: {error}")),
            }
        };
    }
}

fn is_retryable(error: &client::Error) -> bool {
    matches!(error, client::Error::Api(error) if is_indeterminate(error)) || error.is_conflict() || error.is_transport()
}

fn next_action(
    claim: &ResourceClaim,
    step: &ClaimBinding,
    pod: &PodInfo,
    now: Timestamp,
) -> Result<ClaimAction, String> {
    let key = claim.key();
    if claim.is_deleting() {
        return Err(format!("claim {key} got deleted in the meantime"));
    }
    let has = claim.status.as_ref().and_then(|status| status.allocation.as_ref());
    match (&step.allocation, has) {
        (None, None) => return Err(format!("claim {key} got deallocated elsewhere in the meantime")),
        (Some(wanted), Some(has)) if (&wanted.devices, &wanted.node_selector) != (&has.devices, &has.node_selector) => {
            return Err(format!("claim {key} got allocated elsewhere in the meantime"));
        }
        _ => {}
    }
    let mut claim = claim.clone();
    if is_unallocated(&claim) {
        let finalizers = claim.metadata.finalizers.get_or_insert_default();
        if !finalizers.iter().any(|finalizer| finalizer == FINALIZER) {
            finalizers.push(FINALIZER.to_owned());
            return Ok(ClaimAction::Protect(claim));
        }
    } else if is_reserved_for(&claim, pod.uid()) {
        return Ok(ClaimAction::Done);
    }
    let status = claim.status.get_or_insert_default();
    if status.allocation.is_none() {
        status.allocation = step.allocation.clone().map(|allocation| AllocationResult {
            allocation_timestamp: Feature::DRADeviceBindingConditions.enabled().then_some(Time(now)),
            ..allocation
        });
    }
    status
        .reserved_for
        .get_or_insert_default()
        .push(ResourceClaimConsumerReference {
            resource: "pods".to_owned(),
            name: pod.key.name.clone(),
            uid: pod.uid().to_owned(),
            api_group: None,
        });
    Ok(ClaimAction::Allocate(claim))
}

fn is_unallocated(claim: &ResourceClaim) -> bool {
    claim.status.as_ref().is_none_or(|status| status.allocation.is_none())
}

/// Tells the kubelet which containers get the devices of the claim for the pod's extended resources.
///
/// # Errors
///
/// Why it failed; the pod must be rescheduled.
pub(crate) async fn record_mappings(client: &Client, pod: &PodInfo, step: &ClaimBinding) -> Result<(), String> {
    if step.mappings.is_empty() {
        return Ok(());
    }
    let status = PodExtendedResourceClaimStatus {
        resource_claim_name: step.claim.name().to_owned(),
        request_mappings: step.mappings.clone(),
    };
    let written = set_extended_status(client, &pod.key, pod.uid(), json!(status)).await;
    written.map_err(|error| format!("record ResourceClaim {} in the pod's status: {error}", step.claim.key()))
}

async fn set_extended_status(client: &Client, pod: &ObjectKey, uid: &str, status: Value) -> client::Result<()> {
    let patch = Patch::Merge(json!({"metadata": {"uid": uid}, "status": {"extendedResourceClaimStatus": status}}));
    let api = client.api::<Pod>();
    api.patch(&pod.namespace, &pod.name, "status", &patch).await.map(drop)
}

/// Deallocates an unused claim, or deletes it if the scheduler created it.
pub(crate) async fn deallocate(client: &Client, claim: &ResourceClaim) {
    let api = client.api::<ResourceClaim>();
    let outcome = async {
        let mut claim = claim.clone();
        claim.status = Some(ResourceClaimStatus::default());
        let mut claim = api.update_status(&claim).await?;
        let Some((pod, uid)) = extended_claim_owner(&claim) else {
            return Ok(());
        };
        // On the next node, a device plugin may provide the resources.
        set_extended_status(client, &pod, uid, Value::Null).await?;
        claim
            .metadata
            .finalizers
            .get_or_insert_default()
            .retain(|it| it != FINALIZER);
        let claim = api.update(&claim).await?;
        api.delete(claim.namespace(), claim.name(), &DeleteParams::unchanged(&claim))
            .await
    };
    // On a conflict the other write wins, and it triggers a retry of the pod.
    if let Err(error) = outcome.await {
        tracing::info!(claim = %claim.key(), %error, "cannot deallocate ResourceClaim");
    }
}

/// Removes a pod's reservation of a claim, and with the last reservation its allocation.
pub(crate) async fn release(client: &Client, key: &ObjectKey, pod_uid: &str) {
    let api = client.api::<ResourceClaim>();
    let outcome = async {
        let mut claim = api.get(&key.namespace, &key.name).await?;
        if !is_reserved_for(&claim, pod_uid) {
            return Ok(());
        }
        let consumers = claim
            .status
            .get_or_insert_default()
            .reserved_for
            .get_or_insert_default();
        consumers.retain(|consumer| consumer.uid != pod_uid);
        if consumers.is_empty() {
            claim.status = Some(ResourceClaimStatus::default());
        }
        api.update_status(&claim).await.map(drop)
    };
    // The pod's next attempt fails in the same way and gets here again.
    if let Err(error) = outcome.await {
        tracing::info!(claim = %key, %error, "cannot release ResourceClaim");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::pod;

    fn claim(finalizers: Value, status: Value) -> ResourceClaim {
        let metadata = json!({"name": "c", "namespace": "n", "finalizers": finalizers});
        serde_json::from_value(json!({"metadata": metadata, "spec": {}, "status": status})).unwrap()
    }

    #[test]
    fn a_claim_is_protected_allocated_and_reserved() {
        let pod = pod("p").info();
        let step = ClaimBinding {
            claim: Arc::new(claim(json!([]), json!({}))),
            allocation: Some(AllocationResult::default()),
            mappings: Vec::new(),
        };
        let Ok(ClaimAction::Protect(protected)) = next_action(&step.claim, &step, &pod, Timestamp::UNIX_EPOCH) else {
            panic!()
        };
        let Ok(ClaimAction::Allocate(allocated)) = next_action(&protected, &step, &pod, Timestamp::UNIX_EPOCH) else {
            panic!()
        };
        assert!(is_reserved_for(&allocated, pod.uid()) && !is_unallocated(&allocated));
        assert!(matches!(
            next_action(&allocated, &step, &pod, Timestamp::UNIX_EPOCH),
            Ok(ClaimAction::Done)
        ));
    }

    #[test]
    fn concurrent_claim_changes_are_detected() {
        let pod = pod("p").info();
        let theirs = json!({"allocation": {"nodeSelector": {"nodeSelectorTerms": []}}});
        let free = Arc::new(claim(json!([]), json!({})));
        let step = |allocation| ClaimBinding {
            claim: free.clone(),
            allocation,
            mappings: Vec::new(),
        };
        for (found, step, expected) in [
            (
                claim(json!([]), theirs),
                step(Some(AllocationResult::default())),
                "claim n/c got allocated elsewhere in the meantime",
            ),
            (
                claim(json!([]), json!({})),
                step(None),
                "claim n/c got deallocated elsewhere in the meantime",
            ),
        ] {
            let Err(why) = next_action(&found, &step, &pod, Timestamp::UNIX_EPOCH) else {
                panic!()
            };
            assert_eq!(why, expected);
        }
    }
}
