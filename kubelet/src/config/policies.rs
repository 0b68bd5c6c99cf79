//! The keys that select how pods use the node. Earlier releases accepted any value for them, so an invalid one is
//! reported and has its default, instead of keeping the kubelet from starting.

use super::KubeletConfiguration;
use super::pinning::parse_policy;
use api::features::Feature;
use kubelet_base::pinning::PinningPolicy;
use kubelet_base::runtime::memory_qos::MemoryQos;
use kubelet_base::runtime::pull_records::ImageVerificationPolicy;
use std::time::Duration;

/// The number of IDs in a user namespace is a multiple of this.
const ID_UNIT: u32 = 65536;

#[derive(Clone, Debug, Default)]
pub(crate) struct NodePolicies {
    pub pinning: PinningPolicy,
    pub memory_qos: MemoryQos,
    pub has_limited_swap: bool,
    pub max_restart_period: Option<Duration>,
    pub ids_per_pod: Option<u32>,
    pub image_verification: ImageVerificationPolicy,
}

impl NodePolicies {
    /// Adds the keys that it has to ignore to `ignored`, each with what was expected.
    pub(super) fn new(file: &KubeletConfiguration, ignored: &mut Vec<String>) -> Self {
        let mut policies = Self {
            pinning: parse_policy(file, ignored),
            ..Self::default()
        };
        let mut ignore = |what: &str| ignored.push(what.to_owned());
        match file.memory_throttling_factor {
            None | Some(0.0) => {}
            factor @ Some(0.0..=1.0) if Feature::MemoryQoS.enabled() => policies.memory_qos.throttling_factor = factor,
            _ => ignore("memoryThrottlingFactor (expected a number from 0 to 1, and the feature gate MemoryQoS)"),
        }
        match file.memory_reservation_policy.as_str() {
            "" | "None" => {}
            "TieredReservation" if Feature::MemoryQoS.enabled() => policies.memory_qos.protects_requests = true,
            _ => ignore("memoryReservationPolicy (expected None, or TieredReservation and the feature gate MemoryQoS)"),
        }
        match file.memory_swap.swap_behavior.as_str() {
            "" | "NoSwap" => {}
            "LimitedSwap" => policies.has_limited_swap = true,
            _ => ignore("memorySwap.swapBehavior (expected NoSwap or LimitedSwap)"),
        }
        match file.crash_loop_back_off.max_container_restart_period {
            Duration::ZERO => {}
            period if (1..=300).contains(&period.as_secs()) && Feature::KubeletCrashLoopBackOffMax.enabled() => {
                policies.max_restart_period = Some(period);
            }
            _ => ignore(
                "crashLoopBackOff.maxContainerRestartPeriod (expected 1s to 5m, and the feature gate KubeletCrashLoopBackOffMax)",
            ),
        }
        match u32::try_from(file.user_namespaces.ids_per_pod) {
            Ok(ids) if ids % ID_UNIT == 0 => policies.ids_per_pod = Some(ids).filter(|ids| *ids > 0),
            _ => ignore("userNamespaces.idsPerPod (expected a multiple of 65536 below 2^32)"),
        }
        let allowed = &file.preloaded_images_verification_allowlist;
        match file.image_pull_credentials_verification_policy.as_str() {
            "" | "NeverVerifyPreloadedImages" => {}
            "NeverVerify" => policies.image_verification = ImageVerificationPolicy::Never,
            "NeverVerifyAllowlistedImages" => {
                policies.image_verification = ImageVerificationPolicy::Except(allowed.clone())
            }
            _ => policies.image_verification = ImageVerificationPolicy::Except(Vec::new()),
        }
        if !allowed.is_empty() && file.image_pull_credentials_verification_policy != "NeverVerifyAllowlistedImages" {
            ignore("preloadedImagesVerificationAllowlist (needs the policy NeverVerifyAllowlistedImages)");
        }
        policies
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn invalid_values_are_reported_and_have_their_defaults() {
        let read = |file: Value| {
            let mut ignored = Vec::new();
            let it = NodePolicies::new(&serde_json::from_value(file).unwrap(), &mut ignored);
            (
                it.pinning.static_cpus,
                it.has_limited_swap,
                it.max_restart_period,
                it.ids_per_pod,
                ignored.len(),
            )
        };
        let file = |cpus: &str, swap: &str, period: &str, ids: i64| {
            json!({"cpuManagerPolicy": "static", "reservedSystemCPUs": cpus, "memorySwap": {"swapBehavior": swap},
                "crashLoopBackOff": {"maxContainerRestartPeriod": period}, "userNamespaces": {"idsPerPod": ids}})
        };
        assert_eq!(read(json!({})), (false, false, None, None, 0));
        assert_eq!(
            read(file("0", "LimitedSwap", "2s", 131_072)),
            (true, true, Some(Duration::from_secs(2)), Some(131_072), 0)
        );
        assert_eq!(
            read(file("", "UnlimitedSwap", "6m", 1000)),
            (false, false, None, None, 4)
        );
    }
}
