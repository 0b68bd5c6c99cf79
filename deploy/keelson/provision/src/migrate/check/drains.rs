//! Finds the pods that the other kubelet cannot adopt, because it has no record of what they hold. No I/O.

use std::collections::HashMap;

use api::Object as _;
use api::core::v1::{PersistentVolume, PersistentVolumeSpec, Pod};
use keelson_host::cluster::workloads::claim_names;
use keelson_host::config::ClusterConfig;
use keelson_host::config::nodes::NodeSettings;
use serde_json::{Map, Value};

use super::super::plan::Direction;
use super::super::report::{Finding, Report};
use super::restarts::node_name;

pub fn check(
    config: &ClusterConfig,
    direction: Direction,
    pods: &[Pod],
    volumes: &[PersistentVolume],
    report: &mut Report,
) {
    let by_claim = HashMap::from_iter(volumes.iter().filter_map(|volume| {
        let spec = volume.spec.as_ref()?;
        let claim = spec.claim_ref.as_ref()?;
        Some(((claim.namespace.as_deref()?, claim.name.as_deref()?), spec))
    }));
    let mut settings = HashMap::new();
    for pod in pods {
        let node = node_name(pod);
        let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
        if node.is_empty() || matches!(phase, Some("Succeeded" | "Failed")) {
            continue;
        }
        let kubelet = settings
            .entry(node)
            .or_insert_with(|| NodeSettings::new(config, node, false).kubelet);
        if let Some(held) = held_resource(pod, kubelet, &by_claim, direction) {
            let reason = format!("the pod {} has {held}", pod.key());
            report.drains.insert(Finding::new(node, reason));
        }
    }
}

fn held_resource(
    pod: &Pod,
    kubelet: &Map<String, Value>,
    volumes_by_claim: &HashMap<(&str, &str), &PersistentVolumeSpec>,
    direction: Direction,
) -> Option<&'static str> {
    let spec = pod.spec.as_ref()?;
    let status = pod.status.as_ref();
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let limits = containers.filter_map(|container| container.resources.as_ref()?.limits.as_ref());
    let limits = Vec::from_iter(
        limits
            .flatten()
            .map(|(name, amount)| (name.as_str(), amount.0.as_str())),
    );
    let claims = claim_names(pod);
    let volumes = Vec::from_iter(
        claims
            .iter()
            .filter_map(|claim| volumes_by_claim.get(&(pod.namespace(), claim.as_str())).copied()),
    );
    let is_guaranteed = status.is_some_and(|status| status.qos_class.as_deref() == Some("Guaranteed"));
    let has_policy = |key: &str, policy: &str| is_guaranteed && kubelet.get(key).is_some_and(|value| value == policy);
    let has_whole_cpus = limits
        .iter()
        .any(|(name, amount)| *name == "cpu" && amount.parse::<u32>().is_ok());
    let has_device = limits.iter().any(|(name, _)| name.contains('/'));
    let has_resource_claim = spec.resource_claims.as_ref().is_some_and(|claims| !claims.is_empty())
        || status.is_some_and(|status| status.extended_resource_claim_status.is_some());
    let candidates = [
        (
            has_policy("cpuManagerPolicy", "static") && has_whole_cpus,
            "exclusive CPUs",
        ),
        (has_policy("memoryManagerPolicy", "Static"), "pinned memory"),
        (has_resource_claim, "a ResourceClaim"),
        (
            volumes
                .iter()
                .any(|volume| volume.iscsi.is_some() || volume.fc.is_some()),
            "an iSCSI or Fibre Channel volume",
        ),
        (
            volumes
                .iter()
                .any(|volume| volume.volume_mode.as_deref() == Some("Block")),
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
        ]
        .map(|volume| PersistentVolume::from_value(volume).expect("a valid PersistentVolume"));
        for (mut spec, expected) in [
            (limits(json!({"cpu": "1500m"})), [0, 0]),
            (limits(json!({"cpu": "2"})), [1, 1]),
            (limits(json!({"example.com/gpu": "1"})), [0, 1]),
            (json!({"resourceClaims": [{}]}), [1, 1]),
            (claim("raw"), [1, 1]),
            (claim("files"), [0, 0]),
        ] {
            spec["nodeName"] = "one".into();
            let pod = json!({"metadata": {"namespace": "a"}, "spec": spec, "status": {"qosClass": "Guaranteed"}});
            let pods = [Pod::from_value(pod).expect("a valid Pod")];
            let counts = [Direction::ToKeelson, Direction::ToKubeadm].map(|direction| {
                let mut report = Report::default();
                check(&config, direction, &pods, &volumes, &mut report);
                report.drains.len()
            });
            assert_eq!(counts, expected, "{spec}");
        }
    }
}
