//! Finds the pods that the other kubelet cannot adopt, because it has no record of what they hold. No I/O.

use std::collections::HashMap;

use api::Object as _;
use api::core::v1::Pod;
use keelson_host::cluster::workloads::claim_names;
use keelson_host::config::ClusterConfig;
use keelson_host::config::nodes::NodeSettings;
use serde_json::{Map, Value};

use super::super::json::Json;
use super::super::objects::qualified_name;
use super::super::plan::Direction;
use super::super::report::{Finding, Report};

pub fn check(config: &ClusterConfig, direction: Direction, pods: &[Value], volumes: &[Value], report: &mut Report) {
    let by_claim = HashMap::from_iter(volumes.iter().map(|volume| {
        let claim = &volume["spec"]["claimRef"];
        ((claim["namespace"].text(), claim["name"].text()), &volume["spec"])
    }));
    let mut settings = HashMap::new();
    for pod in pods {
        let node = pod["spec"]["nodeName"].text();
        if node.is_empty() || matches!(pod["status"]["phase"].text(), "Succeeded" | "Failed") {
            continue;
        }
        let kubelet = settings
            .entry(node)
            .or_insert_with(|| NodeSettings::new(config, node, false).kubelet);
        if let Some(held) = held_resource(pod, kubelet, &by_claim, direction) {
            let reason = format!("the pod {} has {held}", qualified_name(pod));
            report.drains.insert(Finding::new(node, reason));
        }
    }
}

fn held_resource(
    pod: &Value,
    kubelet: &Map<String, Value>,
    volumes_by_claim: &HashMap<(&str, &str), &Value>,
    direction: Direction,
) -> Option<&'static str> {
    let spec = &pod["spec"];
    let containers = spec["containers"].items().iter().chain(spec["initContainers"].items());
    let limits = containers.filter_map(|container| container["resources"]["limits"].as_object());
    let limits = Vec::from_iter(limits.flatten().map(|(name, amount)| (name.as_str(), amount.text())));
    // The check of the import reports a pod that does not decode.
    let claims = claim_names(&Pod::from_value(pod.clone()).unwrap_or_default());
    let volumes = Vec::from_iter(
        claims
            .iter()
            .filter_map(|claim| volumes_by_claim.get(&(pod.namespace(), claim.as_str())).copied()),
    );
    let is_guaranteed = pod["status"]["qosClass"] == "Guaranteed";
    let has_policy = |key: &str, policy: &str| is_guaranteed && kubelet.get(key).is_some_and(|value| value == policy);
    let has_whole_cpus = limits
        .iter()
        .any(|(name, amount)| *name == "cpu" && amount.parse::<u32>().is_ok());
    let has_device = limits.iter().any(|(name, _)| name.contains('/'));
    let candidates = [
        (
            has_policy("cpuManagerPolicy", "static") && has_whole_cpus,
            "exclusive CPUs",
        ),
        (has_policy("memoryManagerPolicy", "Static"), "pinned memory"),
        (
            !spec["resourceClaims"].items().is_empty() || pod["status"]["extendedResourceClaimStatus"].is_object(),
            "a ResourceClaim",
        ),
        (
            volumes
                .iter()
                .any(|volume| volume.get("iscsi").or(volume.get("fc")).is_some()),
            "an iSCSI or Fibre Channel volume",
        ),
        (
            volumes.iter().any(|volume| volume["volumeMode"] == "Block"),
            "a block volume",
        ),
        // Keelson's kubelet reads upstream's record of devices, but not the other way round.
        (has_device && direction == Direction::ToKubeadm, "a device"),
    ];
    candidates
        .into_iter()
        .find(|(applies, _)| *applies)
        .map(|(_, held)| held)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn nodes_with_unrecorded_allocations_need_a_drain() {
        let mut config = ClusterConfig::default();
        config.kubelet.insert("cpuManagerPolicy".into(), "static".into());
        let limits = |limits: Value| json!({"containers": [{"resources": {"limits": limits}}]});
        let claim = |name: &str| json!({"volumes": [{"persistentVolumeClaim": {"claimName": name}}]});
        let volumes = [
            json!({"spec": {"claimRef": {"namespace": "a", "name": "raw"}, "volumeMode": "Block"}}),
            json!({"spec": {"claimRef": {"namespace": "a", "name": "files"}, "csi": {}}}),
        ];
        for (mut spec, expected) in [
            (limits(json!({"cpu": "1500m"})), [0, 0]),
            (limits(json!({"cpu": "2"})), [1, 1]),
            (limits(json!({"example.com/gpu": "1"})), [0, 1]),
            (json!({"resourceClaims": [{}]}), [1, 1]),
            (claim("raw"), [1, 1]),
            (claim("files"), [0, 0]),
        ] {
            spec["nodeName"] = "one".into();
            let pods = [json!({"metadata": {"namespace": "a"}, "spec": spec, "status": {"qosClass": "Guaranteed"}})];
            let counts = [Direction::ToKeelson, Direction::ToKubeadm].map(|direction| {
                let mut report = Report::default();
                check(&config, direction, &pods, &volumes, &mut report);
                report.drains.len()
            });
            assert_eq!(counts, expected, "{spec}");
        }
    }
}
