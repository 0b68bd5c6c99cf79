//! The keys of the CPU, memory and topology managers.

use super::KubeletConfiguration;
use api::quantity::Quantity;
use kubelet_base::pinning::{MemoryAmounts, PinningPolicy, TopologyPolicy, is_memory};
use serde_json::Value;
use std::collections::BTreeMap;

/// YAML files have both `true` and `"true"`.
fn scalar_text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Adds the keys that it has to ignore to `ignored`, each with what was expected.
pub(super) fn parse_policy(file: &KubeletConfiguration, ignored: &mut Vec<String>) -> PinningPolicy {
    let mut policy = PinningPolicy::default();
    let mut ignore = |what: &str| ignored.push(what.to_owned());
    let reserves_cpu = |amounts: &BTreeMap<String, String>| {
        let amount = amounts.get("cpu").and_then(|text| Quantity::parse(text).ok());
        amount.is_some_and(|amount| amount.as_milli() > 0)
    };
    let has_reservation = !file.reserved_system_cpus.is_empty()
        || reserves_cpu(&file.system_reserved)
        || reserves_cpu(&file.kube_reserved);
    match file.cpu_manager_policy.as_str() {
        "" | "none" => {}
        "static" if has_reservation => policy.static_cpus = true,
        "static" => {
            ignore("cpuManagerPolicy (static needs reservedSystemCPUs, or CPU in systemReserved or kubeReserved)")
        }
        _ => ignore("cpuManagerPolicy (expected none or static)"),
    }
    match (
        file.memory_manager_policy.as_str(),
        reserved_memory(&file.reserved_memory),
    ) {
        ("" | "None", None) => {}
        ("" | "None", Some(_)) => ignore("reservedMemory (needs memoryManagerPolicy: Static)"),
        ("Static", Some(reserved)) => (policy.static_memory, policy.reserved_memory) = (true, reserved),
        ("Static", None) => ignore("memoryManagerPolicy (Static needs reservedMemory, a list of numaNode and limits)"),
        _ => ignore("memoryManagerPolicy (expected None or Static)"),
    }
    match file.topology_manager_policy.as_str() {
        "" | "none" => {}
        "best-effort" => policy.topology = TopologyPolicy::BestEffort,
        "restricted" => policy.topology = TopologyPolicy::Restricted,
        "single-numa-node" => policy.topology = TopologyPolicy::SingleNumaNode,
        _ => ignore("topologyManagerPolicy (expected none, best-effort, restricted or single-numa-node)"),
    }
    match file.topology_manager_scope.as_str() {
        "" | "container" => {}
        "pod" => policy.pod_scope = true,
        _ => ignore("topologyManagerScope (expected container or pod)"),
    }
    for (key, options) in [
        ("cpuManagerPolicyOptions", &file.cpu_manager_policy_options),
        ("topologyManagerPolicyOptions", &file.topology_manager_policy_options),
    ] {
        for (name, value) in options {
            let name = format!("{key}.{name}");
            match (option(&mut policy, &name), scalar_text(value).to_lowercase().parse()) {
                (Some(option), Ok(enabled)) => *option = enabled,
                (Some(_), Err(_)) => ignore(&format!("{name} (expected true or false)")),
                (None, _) => ignore(&name),
            }
        }
    }
    policy
}

fn option<'a>(policy: &'a mut PinningPolicy, name: &str) -> Option<&'a mut bool> {
    match name {
        "cpuManagerPolicyOptions.full-pcpus-only" => Some(&mut policy.full_cores_only),
        "cpuManagerPolicyOptions.strict-cpu-reservation" => Some(&mut policy.strict_reservation),
        "cpuManagerPolicyOptions.distribute-cpus-across-numa" => Some(&mut policy.distribute_across_numa),
        "cpuManagerPolicyOptions.prefer-align-cpus-by-uncorecache" => Some(&mut policy.align_by_cache),
        "topologyManagerPolicyOptions.prefer-closest-numa-nodes" => Some(&mut policy.prefer_closest),
        _ => None,
    }
}

/// `None` if the list is empty or invalid.
fn reserved_memory(entries: &[Value]) -> Option<BTreeMap<u16, MemoryAmounts>> {
    let mut reserved: BTreeMap<u16, MemoryAmounts> = BTreeMap::new();
    for entry in entries {
        let node = scalar_text(entry.get("numaNode")?).parse().ok()?;
        for (resource, amount) in entry.get("limits")?.as_object()? {
            let bytes = Quantity::parse(&scalar_text(amount)).ok()?.as_i64();
            if bytes < 0 || !is_memory(resource) {
                return None;
            }
            reserved.entry(node).or_default().insert(resource.clone(), bytes);
        }
    }
    Some(reserved).filter(|reserved| !reserved.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn read(file: Value) -> (PinningPolicy, usize) {
        let mut ignored = Vec::new();
        (
            parse_policy(&serde_json::from_value(file).unwrap(), &mut ignored),
            ignored.len(),
        )
    }

    #[test]
    fn valid_keys_apply_and_invalid_ones_are_reported() {
        let valid = json!({"cpuManagerPolicy": "static", "kubeReserved": {"cpu": "1"},
            "cpuManagerPolicyOptions": {"full-pcpus-only": "True", "strict-cpu-reservation": true},
            "memoryManagerPolicy": "Static", "reservedMemory": [{"numaNode": 1, "limits": {"memory": "1Ki"}}],
            "topologyManagerPolicy": "restricted", "topologyManagerScope": "pod"});
        let expected = PinningPolicy {
            static_cpus: true,
            full_cores_only: true,
            strict_reservation: true,
            static_memory: true,
            reserved_memory: [(1, [("memory".to_owned(), 1024)].into())].into(),
            topology: TopologyPolicy::Restricted,
            pod_scope: true,
            ..Default::default()
        };
        assert_eq!(read(valid), (expected, 0));
        let invalid = json!({"cpuManagerPolicy": "static", "topologyManagerPolicy": "Restricted",
            "cpuManagerPolicyOptions": {"full-pcpus-only": "yes", "align-by-socket": "true"},
            "memoryManagerPolicy": "Static", "reservedMemory": [{"numaNode": 0, "limits": {"cpu": "1"}}]});
        assert_eq!(read(invalid), (PinningPolicy::default(), 5));
    }
}
