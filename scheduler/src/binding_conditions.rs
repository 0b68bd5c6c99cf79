//! Device binding conditions (KEP-5007): a pod is bound only after the drivers report its devices as ready.

use std::time::{Duration, Instant};

use api::Object;
use api::resource::v1::{DeviceRequestAllocationResult, ResourceClaim};
use client::Cache;
use jiff::Timestamp;
use predicates::claim::is_reserved_for;
use predicates::device::{allocated, allocation};

use crate::devices::revision;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Whether the driver has set this condition of an allocated device to True.
fn holds(claim: &ResourceClaim, device: &DeviceRequestAllocationResult, condition: &str) -> bool {
    let statuses = claim.status.iter().flat_map(|status| status.devices.iter().flatten());
    let own = statuses.filter(|it| {
        (&it.driver, &it.pool, &it.device, &it.share_id)
            == (&device.driver, &device.pool, &device.device, &device.share_id)
    });
    let mut conditions = own.flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|it| it.type_ == condition && it.status == "True")
}

/// Whether all binding conditions of an allocated claim hold.
///
/// # Errors
///
/// The failure condition that a driver has set.
pub(crate) fn is_ready(claim: &ResourceClaim) -> Result<bool, String> {
    let mut is_ready = true;
    for device in allocated(claim) {
        if let Some(failure) = device
            .binding_failure_conditions
            .iter()
            .flatten()
            .find(|it| holds(claim, device, it))
        {
            return Err(format!(
                "claim {} failed to bind: device {} has the condition {failure}",
                claim.key(),
                device.device
            ));
        }
        is_ready &= device
            .binding_conditions
            .iter()
            .flatten()
            .all(|it| holds(claim, device, it));
    }
    Ok(is_ready)
}

/// Waits until the claim is ready, for at most `timeout` since its allocation.
///
/// # Errors
///
/// Why it will not become ready for the pod with this UID.
pub(crate) async fn wait(
    claims: &Cache<ResourceClaim>,
    written: &ResourceClaim,
    pod_uid: &str,
    timeout: Duration,
) -> Result<(), String> {
    let key = written.key();
    let since = allocation(written).and_then(|it| it.allocation_timestamp.as_ref());
    // The wall clock is read only once, so that a step does not change the wait.
    let age = since.and_then(|time| Duration::try_from(Timestamp::now().duration_since(time.0)).ok());
    let remaining = timeout.saturating_sub(age.unwrap_or_default());
    let started = Instant::now();
    loop {
        // Until the cache has caught up, it shows an earlier state of the claim.
        if claims.revision() >= revision(written) {
            let claim = claims.get(&key).filter(|claim| is_reserved_for(claim, pod_uid));
            let claim = claim.ok_or_else(|| format!("claim {key} is no longer reserved for the pod"))?;
            if is_ready(&claim)? {
                return Ok(());
            }
        }
        if started.elapsed() >= remaining {
            return Err(format!(
                "claim {key} binding timeout: its devices did not become ready within {timeout:?}"
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn claim_is_ready_when_all_conditions_hold_and_no_failure_does() {
        for (device, conditions, expected) in [
            ("gpu", json!({}), Some(false)),
            ("gpu", json!({"Attached": "True", "Powered": "False"}), Some(false)),
            (
                "gpu",
                json!({"Attached": "True", "Powered": "True", "Broken": "False"}),
                Some(true),
            ),
            (
                "gpu",
                json!({"Attached": "True", "Powered": "True", "Broken": "True"}),
                None,
            ),
            (
                "other",
                json!({"Attached": "True", "Powered": "True", "Broken": "True"}),
                Some(false),
            ),
        ] {
            let all = conditions.as_object().unwrap().iter();
            let all = all.map(|(type_, status)| json!({"type": type_, "status": status, "lastTransitionTime": "2026-01-01T00:00:00Z"}));
            let result = json!({"device": "gpu", "bindingConditions": ["Attached", "Powered"], "bindingFailureConditions": ["Broken"]});
            let status = json!({"allocation": {"devices": {"results": [result]}}, "devices": [{"device": device, "conditions": Vec::from_iter(all)}]});
            assert_eq!(
                is_ready(&from_value(json!({"status": status})).unwrap()).ok(),
                expected,
                "{device} {conditions}"
            );
        }
    }
}
