//! When device taints evict the pods of a ResourceClaim, and what a DeviceTaintRule reports about it.

use std::collections::BTreeSet;
use std::sync::Arc;

use api::ObjectKey;
use api::meta::{Condition, Time};
use api::resource::v1::{DeviceRequestAllocationResult, DeviceTaint, DeviceTaintRule, ResourceSlice};
use jiff::{SignedDuration, Timestamp};
use placement_rules::device::{rule_selects, tolerates};

use kube_controller_manager_shared::conditions;

pub(super) const NO_EXECUTE: &str = "NoExecute";
pub(super) const NO_EFFECT: &str = "None";
pub(super) const EVICTION_IN_PROGRESS: &str = "EvictionInProgress";

#[derive(Clone, Debug, PartialEq)]
pub(super) enum TaintSource {
    Slice(Arc<ResourceSlice>),
    Rule(Arc<DeviceTaintRule>),
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Eviction {
    pub at: Timestamp,
    pub source: TaintSource,
}

/// The slices of a pool's newest generation.
pub(super) fn newest(pool: &[Arc<ResourceSlice>]) -> impl Iterator<Item = &Arc<ResourceSlice>> {
    let generation = pool.iter().map(|slice| slice.spec.pool.generation).max();
    pool.iter()
        .filter(move |slice| Some(slice.spec.pool.generation) == generation)
}

/// One eviction for each `NoExecute` taint on the device that its request does not tolerate indefinitely.
pub(super) fn evictions(
    device: &DeviceRequestAllocationResult,
    pool: &[Arc<ResourceSlice>],
    rules: &[Arc<DeviceTaintRule>],
) -> Vec<Eviction> {
    let published = newest(pool).flat_map(|slice| {
        let same = slice
            .spec
            .devices
            .iter()
            .flatten()
            .filter(|it| it.name == device.device);
        let taints = same.flat_map(|it| it.taints.iter().flatten());
        taints.map(|taint| (taint, TaintSource::Slice(slice.clone())))
    });
    let rules = rules
        .iter()
        .filter(|rule| rule_selects(rule, &device.driver, &device.pool, &device.device));
    let by_rule = rules.map(|rule| (&rule.spec.taint, TaintSource::Rule(rule.clone())));
    let evicting = published.chain(by_rule).filter_map(|(taint, source)| {
        let at = deadline(device, taint)?;
        Some(Eviction { at, source })
    });
    evicting.collect()
}

/// A toleration without a limit wins; otherwise the shortest one applies, counted from when the taint was added.
fn deadline(device: &DeviceRequestAllocationResult, taint: &DeviceTaint) -> Option<Timestamp> {
    if taint.effect != NO_EXECUTE {
        return None;
    }
    let matching = device.tolerations.iter().flatten().filter(|it| tolerates(it, taint));
    let limits: Option<Vec<i64>> = matching.map(|it| it.toleration_seconds).collect();
    let added = taint.time_added.as_ref().map_or(Timestamp::UNIX_EPOCH, |time| time.0);
    match limits?.into_iter().min() {
        // The time of the taint may come from a clock that is ahead.
        None | Some(..=0) => Some(Timestamp::UNIX_EPOCH),
        Some(seconds) => added.checked_add(SignedDuration::from_secs(seconds)).ok(),
    }
}

/// What a rule affects, or would affect with the effect `NoExecute`.
#[derive(Debug, Default)]
pub(super) struct RuleImpact {
    pub published_devices: usize,
    pub allocated_devices: usize,
    pub pending: BTreeSet<ObjectKey>,
    /// Pods that this process has evicted for the rule.
    pub evicted: usize,
}

fn count(number: usize, one: &str, many: &str) -> String {
    format!("{number} {}", if number == 1 { one } else { many })
}

/// The rule's condition, with upstream's reasons and messages.
pub(super) fn rule_condition(rule: &DeviceTaintRule, impact: &RuleImpact, now: Timestamp) -> Condition {
    let effect = rule.spec.taint.effect.as_str();
    let pending = impact.pending.len();
    let namespaces: BTreeSet<&str> = impact.pending.iter().map(|pod| pod.namespace.as_str()).collect();
    let namespaces = count(namespaces.len(), "namespace", "different namespaces");
    let (reason, message) = match effect {
        NO_EXECUTE if pending > 0 => {
            let pods = count(pending, "pod needs", "pods need");
            (
                "PodsPendingEviction",
                Some(format!("{pods} to be evicted in {namespaces}.")),
            )
        }
        NO_EXECUTE if impact.evicted > 0 => ("Completed", None),
        NO_EXECUTE => ("NotStarted", None),
        NO_EFFECT => {
            let published = count(impact.published_devices, "published device", "published devices");
            let allocated = count(impact.allocated_devices, "allocated device", "allocated devices");
            let pods = count(pending, "pod", "pods");
            let message = format!(
                "{published} selected. {allocated} selected. {pods} would be evicted in {namespaces} if the effect was \
                 NoExecute. This information will not be updated again. Recreate the DeviceTaintRule to trigger an update."
            );
            ("NoEffect", Some(message))
        }
        _ => (
            "OtherEffect",
            Some("Eviction only happens for the NoExecute effect.".to_owned()),
        ),
    };
    let evicted = format!(
        "{} evicted since starting the controller.",
        count(impact.evicted, "pod", "pods")
    );
    let sentences: Vec<String> = message
        .into_iter()
        .chain((impact.evicted > 0).then_some(evicted))
        .collect();
    Condition {
        type_: EVICTION_IN_PROGRESS.to_owned(),
        status: conditions::status(effect == NO_EXECUTE && pending > 0),
        reason: reason.to_owned(),
        message: sentences.join(" "),
        observed_generation: rule.metadata.generation,
        last_transition_time: Time(now),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;
    use kube_controller_manager_shared::pods::elapsed;
    use kube_controller_manager_shared::testing::{ago, now};

    fn taint(effect: &str) -> Value {
        json!({"key": "broken", "effect": effect, "timeAdded": ago(100)})
    }

    fn rule(device: &str, effect: &str) -> Arc<DeviceTaintRule> {
        Arc::new(from_value(json!({"spec": {"deviceSelector": {"device": device}, "taint": taint(effect)}})).unwrap())
    }

    fn seconds_left(tolerations: Value, pool: &[Arc<ResourceSlice>], rules: &[Arc<DeviceTaintRule>]) -> Option<u64> {
        let device = json!({"driver": "d", "pool": "p", "device": "gpu", "request": "r", "tolerations": tolerations});
        let evictions = evictions(&from_value(device).unwrap(), pool, rules);
        evictions
            .iter()
            .map(|eviction| elapsed(now(), eviction.at).as_secs())
            .min()
    }

    #[test]
    fn tolerations_delay_or_prevent_eviction() {
        let tolerate = |key: &str, seconds: Option<i64>| json!({"key": key, "operator": "Exists", "effect": NO_EXECUTE, "tolerationSeconds": seconds});
        for (tolerations, expected) in [
            (json!([]), Some(0)),
            (json!([tolerate("other", None)]), Some(0)),
            (json!([tolerate("broken", None)]), None),
            (json!([tolerate("broken", Some(300))]), Some(200)),
            (
                json!([tolerate("broken", Some(300)), tolerate("", Some(130))]),
                Some(30),
            ),
            (json!([tolerate("broken", Some(300)), tolerate("", None)]), None),
            (json!([tolerate("broken", Some(-5))]), Some(0)),
            (json!([tolerate("broken", Some(i64::MAX))]), None),
        ] {
            assert_eq!(
                seconds_left(tolerations.clone(), &[], &[rule("gpu", NO_EXECUTE)]),
                expected,
                "{tolerations}"
            );
        }
    }

    #[test]
    fn only_current_no_execute_taints_of_the_device_evict() {
        let slice = |generation: i64, device: &str, effect: &str| -> Arc<ResourceSlice> {
            let devices = json!([{"name": device, "taints": [taint(effect)]}]);
            Arc::new(from_value(json!({"spec": {"pool": {"generation": generation}, "devices": devices}})).unwrap())
        };
        for (pool, rules, expected) in [
            (vec![slice(1, "gpu", NO_EXECUTE)], vec![], Some(0)),
            (
                vec![slice(1, "gpu", NO_EXECUTE), slice(2, "gpu", "NoSchedule")],
                vec![],
                None,
            ),
            (
                vec![slice(1, "other", NO_EXECUTE)],
                vec![rule("other", NO_EXECUTE)],
                None,
            ),
            (vec![], vec![rule("gpu", NO_EFFECT), rule("gpu", "NoSchedule")], None),
        ] {
            assert_eq!(seconds_left(json!([]), &pool, &rules), expected, "{pool:?} {rules:?}");
        }
    }

    #[test]
    fn rule_reports_pending_and_evicted_pods() {
        for (effect, pending, evicted, expected) in [
            (NO_EXECUTE, 0, 0, "False NotStarted: "),
            (
                NO_EXECUTE,
                1,
                2,
                "True PodsPendingEviction: 1 pod needs to be evicted in 1 namespace. 2 pods evicted",
            ),
            (
                NO_EXECUTE,
                0,
                1,
                "False Completed: 1 pod evicted since starting the controller.",
            ),
            (
                NO_EFFECT,
                2,
                0,
                "False NoEffect: 3 published devices selected. 1 allocated device selected. 2 pods would be evicted in 2 different",
            ),
            ("NoSchedule", 2, 0, "False OtherEffect: Eviction only"),
        ] {
            let impact = RuleImpact {
                published_devices: 3,
                allocated_devices: 1,
                pending: (0..pending)
                    .map(|number| ObjectKey::new(number.to_string(), "pod"))
                    .collect(),
                evicted,
            };
            let found = rule_condition(&rule("gpu", effect), &impact, now());
            let found = format!("{} {}: {}", found.status, found.reason, found.message);
            assert!(found.starts_with(expected), "{found}");
        }
    }
}
