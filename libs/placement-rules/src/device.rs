//! Allocated devices and device taints.

use api::core::v1::{Taint, Toleration};
use api::resource::v1::{
    AllocationResult, DeviceRequestAllocationResult, DeviceTaint, DeviceTaintRule, DeviceToleration, ResourceClaim,
};

pub fn allocation(claim: &ResourceClaim) -> Option<&AllocationResult> {
    claim.status.as_ref()?.allocation.as_ref()
}

/// The devices of an allocation.
pub fn results(allocation: &AllocationResult) -> &[DeviceRequestAllocationResult] {
    let devices = allocation.devices.as_ref();
    devices.and_then(|it| it.results.as_deref()).unwrap_or_default()
}

/// The devices that are allocated to a claim.
pub fn allocated(claim: &ResourceClaim) -> &[DeviceRequestAllocationResult] {
    allocation(claim).map(results).unwrap_or_default()
}

/// Whether a rule taints a device. An empty selector selects every device, a missing one none.
pub fn rule_selects(rule: &DeviceTaintRule, driver: &str, pool: &str, device: &str) -> bool {
    rule.spec.device_selector.as_ref().is_some_and(|selector| {
        [
            (&selector.driver, driver),
            (&selector.pool, pool),
            (&selector.device, device),
        ]
        .into_iter()
        .all(|(wanted, name)| wanted.as_deref().is_none_or(|wanted| wanted == name))
    })
}

/// Tolerations match device taints as they match node taints.
pub fn tolerates(toleration: &DeviceToleration, taint: &DeviceTaint) -> bool {
    let toleration = Toleration {
        key: toleration.key.clone(),
        operator: toleration.operator.clone(),
        value: toleration.value.clone(),
        effect: toleration.effect.clone(),
        ..Toleration::default()
    };
    let taint = Taint {
        key: taint.key.clone(),
        value: taint.value.clone(),
        effect: taint.effect.clone(),
        ..Taint::default()
    };
    crate::node::tolerates(&toleration, &taint)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn rule_selects_devices_that_match_all_its_fields() {
        for (selector, expected) in [
            (json!(null), false),
            (json!({}), true),
            (json!({"driver": "d", "pool": "p", "device": "x"}), true),
            (json!({"driver": "other"}), false),
            (json!({"driver": "d", "pool": "other"}), false),
            (json!({"pool": "p", "device": "other"}), false),
        ] {
            let rule = json!({"spec": {"deviceSelector": selector, "taint": {"key": "k", "effect": "None"}}});
            let rule = serde_json::from_value(rule).unwrap();
            assert_eq!(rule_selects(&rule, "d", "p", "x"), expected, "{selector}");
        }
    }
}
