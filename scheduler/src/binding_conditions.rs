//! Device binding conditions (KEP-5007): a pod is bound only after the drivers report its devices as ready.

use std::time::Duration;

use api::Object;
use api::resource::v1::{DeviceRequestAllocationResult, ResourceClaim};
use client::Cache;
use jiff::Timestamp;
use placement_rules::claim::is_reserved_for;
use placement_rules::device::{allocated, allocation};
use tokio::time::Instant;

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
    let check = || {
        // Until the cache has caught up, it shows an earlier state of the claim.
        if claims.revision() < revision(written) {
            return Ok(false);
        }
        let claim = claims.get(&key).filter(|claim| is_reserved_for(claim, pod_uid));
        let claim = claim.ok_or_else(|| format!("claim {key} is no longer reserved for the pod"))?;
        is_ready(&claim)
    };
    if poll(since.map(|time| time.0), timeout, Timestamp::now, check).await? {
        return Ok(());
    }
    Err(format!(
        "claim {key} binding timeout: its devices did not become ready within {timeout:?}"
    ))
}

/// Returns whether `check` succeeds within `timeout` after `since`.
async fn poll(
    since: Option<Timestamp>,
    timeout: Duration,
    wall_clock: impl Fn() -> Timestamp,
    check: impl Fn() -> Result<bool, String>,
) -> Result<bool, String> {
    // The wall clock is read only once, so that a step does not change the wait.
    let age = since.and_then(|time| Duration::try_from(wall_clock().duration_since(time)).ok());
    let remaining = timeout.saturating_sub(age.unwrap_or_default());
    let started = Instant::now();
    while !check()? {
        if started.elapsed() >= remaining {
            return Ok(false);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(true)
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

    #[tokio::test(start_paused = true)]
    async fn wall_clock_step_does_not_change_the_timeout() {
        for (age, step, expected) in [
            (0, 0, 60),
            (20, 3600, 40),
            (20, -3600, 40),
            (90, -3600, 0),
            (-30, 3600, 60),
        ] {
            let started = Instant::now();
            let wall_clock = || {
                let elapsed = started.elapsed().as_secs() as i64;
                Timestamp::from_second(age + elapsed + if elapsed >= 10 { step } else { 0 }).unwrap()
            };
            let outcome = poll(Some(Timestamp::UNIX_EPOCH), Duration::from_secs(60), wall_clock, || {
                Ok(false)
            })
            .await;
            assert_eq!(outcome, Ok(false));
            assert_eq!(started.elapsed().as_secs(), expected, "age {age}, step {step}");
        }
    }
}
