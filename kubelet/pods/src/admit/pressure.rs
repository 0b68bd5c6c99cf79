//! Admission check for node pressure.

use super::AdmissionRejection;
use api::core::v1::{Pod, Toleration};
use kubelet_base::priority::is_critical;
use kubelet_base::runtime::resources::{QosClass, qos};
use kubelet_base::threshold::PressureCondition;
use std::collections::BTreeSet;

pub(super) fn check(pod: &Pod, pressures: &BTreeSet<PressureCondition>) -> Result<(), AdmissionRejection> {
    if pressures.is_empty() || is_critical(pod) {
        return Ok(());
    }
    // Under memory pressure alone, pods that are not BestEffort or that tolerate it are admitted.
    let only_memory = pressures.iter().all(|pressure| *pressure == PressureCondition::Memory);
    if only_memory && (qos(pod) != QosClass::BestEffort || tolerates_memory_pressure(pod)) {
        return Ok(());
    }
    let names: Vec<&str> = pressures.iter().map(|pressure| pressure.as_str()).collect();
    let message = format!("The node had condition: [{}]. ", names.join(" "));
    Err(AdmissionRejection::new("Evicted", &message))
}

fn tolerates_memory_pressure(pod: &Pod) -> bool {
    let tolerates = |toleration: &Toleration| {
        let text = |text: &Option<String>| text.clone().unwrap_or_default();
        let (key, operator) = (text(&toleration.key), text(&toleration.operator));
        let is_key = key == "node.kubernetes.io/memory-pressure" || (key.is_empty() && operator == "Exists");
        let is_value = operator == "Exists" || text(&toleration.value).is_empty();
        is_key && is_value && matches!(text(&toleration.effect).as_str(), "" | "NoSchedule")
    };
    let spec = pod.spec.as_ref();
    spec.and_then(|spec| spec.tolerations.as_ref())
        .is_some_and(|all| all.iter().any(tolerates))
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::Object as _;

    #[test]
    fn pressure_rejects_pods_that_would_worsen_it() {
        let pod = |spec: serde_json::Value| Pod::from_value(serde_json::json!({"spec": spec})).unwrap_or_default();
        let plain = pod(serde_json::json!({"containers": [{"name": "a"}]}));
        let with_request =
            pod(serde_json::json!({"containers": [{"name": "a", "resources": {"requests": {"memory": "1Mi"}}}]}));
        let tolerates = pod(serde_json::json!({"containers": [{"name": "a"}], "tolerations": [
            {"key": "node.kubernetes.io/memory-pressure", "operator": "Exists", "effect": "NoSchedule"}]}));
        let critical = pod(serde_json::json!({"containers": [{"name": "a"}], "priority": 2_000_000_000}));
        let judged = |pod: &Pod, pressures: &[PressureCondition]| {
            let refusal = check(pod, &pressures.iter().copied().collect()).err();
            refusal.map(|refusal| refusal.message).unwrap_or_default()
        };
        let (memory, both) = (
            &[PressureCondition::Memory][..],
            &[PressureCondition::Disk, PressureCondition::Memory][..],
        );
        let both_message = "The node had condition: [MemoryPressure DiskPressure]. ";
        for (pod, pressures, expected) in [
            (&plain, &[][..], ""),
            (&plain, memory, "The node had condition: [MemoryPressure]. "),
            (&with_request, memory, ""),
            (&tolerates, memory, ""),
            (&with_request, both, both_message),
            (&tolerates, both, both_message),
            (&critical, both, ""),
        ] {
            assert_eq!(judged(pod, pressures), expected);
        }
    }
}
