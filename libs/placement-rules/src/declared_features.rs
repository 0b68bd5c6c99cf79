//! Node declared features (KEP-5328): what a kubelet lists in `status.declaredFeatures`, and which of those features a
//! pod needs. Each feature has the name of its feature gate.

use std::collections::BTreeMap;

use api::core::v1::{Container, Node, PodSpec, ResourceRequirements};
use api::features::Feature;
use api::meta;
use api::quantity::Quantity;
use api::requests::ContainerLifetime;

use crate::requests::containers_in_start_order;

const RESIZE_POD: &str = "InPlacePodLevelResourcesVerticalScaling";
const RESIZE_INIT_CONTAINERS: &str = "InPlacePodVerticalScalingInitContainers";
const RESTART_ALL_CONTAINERS: &str = "RestartAllContainersOnContainerExits";

/// The features that a kubelet with this process's feature gates declares, sorted as the API requires.
pub fn declared() -> Vec<String> {
    let all = [
        (RESIZE_POD, Feature::InPlacePodLevelResourcesVerticalScaling),
        (RESIZE_INIT_CONTAINERS, Feature::InPlacePodVerticalScalingInitContainers),
        (RESTART_ALL_CONTAINERS, Feature::RestartAllContainersOnContainerExits),
    ];
    let enabled = all.into_iter().filter(|(_, gate)| gate.enabled());
    enabled.map(|(name, _)| name.to_owned()).collect()
}

/// The features that a node needs to run the pod.
pub fn required_to_run(spec: &PodSpec) -> Vec<&'static str> {
    let containers = containers_in_start_order(spec);
    let mut rules = containers.flat_map(|(_, container)| container.restart_policy_rules.iter().flatten());
    let restarts_all = rules.any(|rule| rule.action == "RestartAllContainers");
    Vec::from_iter(restarts_all.then_some(RESTART_ALL_CONTAINERS))
}

/// The features that a node needs to apply an update to one of its pods.
pub fn required_to_update(old: &PodSpec, new: &PodSpec) -> Vec<&'static str> {
    let is_resized =
        |((lifetime, old), (_, new)): ((ContainerLifetime, &Container), (ContainerLifetime, &Container))| {
            lifetime == ContainerLifetime::Init && amounts(&old.resources) != amounts(&new.resources)
        };
    let mut containers = containers_in_start_order(old).zip(containers_in_start_order(new));
    let required = [
        (amounts(&old.resources) != amounts(&new.resources)).then_some(RESIZE_POD),
        containers.any(is_resized).then_some(RESIZE_INIT_CONTAINERS),
    ];
    required.into_iter().flatten().collect()
}

/// Requests and limits as numbers, so that `1000m` equals `1`.
fn amounts(resources: &Option<ResourceRequirements>) -> [BTreeMap<&str, Option<Quantity>>; 2] {
    fn parse(list: Option<&BTreeMap<String, meta::Quantity>>) -> BTreeMap<&str, Option<Quantity>> {
        let entries = list.into_iter().flatten();
        entries
            .map(|(name, amount)| (name.as_str(), Quantity::try_from(amount).ok()))
            .collect()
    }
    let resources = resources.as_ref();
    [
        parse(resources.and_then(|it| it.requests.as_ref())),
        parse(resources.and_then(|it| it.limits.as_ref())),
    ]
}

/// The features that a node has declared.
pub fn of_node(node: &Node) -> &[String] {
    let status = node.status.as_ref();
    status
        .and_then(|it| it.declared_features.as_deref())
        .unwrap_or_default()
}

/// The required features that are not declared.
pub fn missing(required: &[&'static str], declared: &[String]) -> Vec<&'static str> {
    let is_missing = |name: &&str| !declared.iter().any(|declared| declared == name);
    required.iter().copied().filter(is_missing).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn spec(value: Value) -> PodSpec {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn only_the_restart_all_action_requires_a_feature() {
        let with = |action: &str| json!([{"name": "c", "restartPolicyRules": [{"action": action}]}]);
        for (pod, expected) in [
            (json!({"containers": with("Restart")}), &[][..]),
            (
                json!({"containers": with("RestartAllContainers")}),
                &[RESTART_ALL_CONTAINERS],
            ),
            (
                json!({"initContainers": with("RestartAllContainers")}),
                &[RESTART_ALL_CONTAINERS],
            ),
        ] {
            assert_eq!(required_to_run(&spec(pod.clone())), expected, "{pod}");
        }
    }

    #[test]
    fn resizing_the_pod_or_an_init_container_requires_a_feature() {
        let pod = |[whole, init, sidecar, main]: [&str; 4]| {
            let cpu = |cpu: &str| json!({"limits": {"cpu": cpu}});
            spec(json!({
                "resources": cpu(whole), "containers": [{"name": "c", "resources": cpu(main)}],
                "initContainers": [
                    {"name": "i", "resources": cpu(init)},
                    {"name": "s", "restartPolicy": "Always", "resources": cpu(sidecar)},
                ],
            }))
        };
        for (new, expected) in [
            (["1000m", "1000m", "2", "2"], &[][..]),
            (["2", "1", "1", "1"], &[RESIZE_POD]),
            (["1", "2", "1", "1"], &[RESIZE_INIT_CONTAINERS]),
        ] {
            assert_eq!(required_to_update(&pod(["1"; 4]), &pod(new)), expected, "{new:?}");
        }
    }

    #[test]
    fn feature_is_declared_only_while_its_gate_is_on() {
        assert!(declared().is_sorted());
        let required = [RESIZE_POD, RESTART_ALL_CONTAINERS];
        assert_eq!(missing(&required, &declared()), [""; 0]);
        let _gate = Feature::RestartAllContainersOnContainerExits.set_for_test(false);
        assert_eq!(missing(&required, &declared()), [RESTART_ALL_CONTAINERS]);
    }
}
