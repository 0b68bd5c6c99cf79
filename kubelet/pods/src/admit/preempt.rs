//! Selects the pods to preempt for a critical pod. Pure.

use super::resources;
use api::core::v1::Pod;
use kubelet_base::pod_source::is_static;
use kubelet_base::priority::is_critical;
use kubelet_base::runtime::resources::{QosClass, ResourceList, qos};
use std::cmp::Reverse;

/// The fewest and least important pods to evict so that `pod` fits; `None` if that cannot help.
pub(crate) fn victims<'a>(pod: &Pod, others: &[&'a Pod], allocatable: &ResourceList) -> Option<Vec<&'a Pod>> {
    let priority = |pod: &Pod| pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0);
    let gives_way = |other: &&&Pod| match is_critical(other) {
        // A static pod would never be recreated.
        true => !is_static(other) && priority(other) < priority(pod),
        false => true,
    };
    let (mut yielding, mut staying): (Vec<&Pod>, Vec<&Pod>) = others.iter().partition(|other| gives_way(other));
    resources::check(pod, &staying, allocatable).ok()?;
    // Try to spare the most important pods first.
    yielding.sort_by_key(|other| {
        let class = match qos(other) {
            QosClass::Guaranteed => 0,
            QosClass::Burstable => 1,
            QosClass::BestEffort => 2,
        };
        (Reverse(priority(other)), class)
    });
    yielding.retain(|other| {
        staying.push(other);
        let fits = resources::check(pod, &staying, allocatable).is_ok();
        if !fits {
            staying.pop();
        }
        !fits
    });
    Some(yielding)
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::Object as _;
    use api::meta::Quantity;

    #[test]
    fn preempts_only_as_many_low_priority_pods_as_needed() {
        let pod = |name: &str, cpu: &str, priority: i32| {
            let requests = serde_json::json!({"cpu": cpu});
            Pod::from_value(
                serde_json::json!({"metadata": {"name": name}, "spec": {"priority": priority,
                "containers": [{"name": "c", "resources": {"requests": requests}}]}}),
            )
            .unwrap_or_default()
        };
        let allocatable: ResourceList = [("cpu", "4"), ("pods", "10")]
            .map(|(name, amount)| (name.to_owned(), Quantity(amount.into())))
            .into();
        const CRITICAL: i32 = 2_000_000_000;
        let others = [
            pod("dns", "1", CRITICAL),
            pod("db", "1", 1000),
            pod("web", "1", 0),
            pod("batch", "1", -1),
        ];
        let others: Vec<&Pod> = others.iter().collect();
        for (cpu, expected) in [
            ("0", Some(vec![])),
            ("1", Some(vec!["batch"])),
            ("2", Some(vec!["web", "batch"])),
            ("3", Some(vec!["db", "web", "batch"])),
            ("4", None),
        ] {
            let victims = victims(&pod("own", cpu, CRITICAL), &others, &allocatable);
            let names = victims.map(|all| {
                all.iter()
                    .filter_map(|pod| pod.metadata.name.as_deref())
                    .collect::<Vec<_>>()
            });
            assert_eq!(names, expected, "{cpu} processors");
        }
        let mut own = pod("own", "3", 0);
        own.metadata.annotations = Some(
            [(
                kubelet_base::pod_source::SOURCE_ANNOTATION.to_owned(),
                "file".to_owned(),
            )]
            .into(),
        );
        let victims = victims(&pod("vital", "2", CRITICAL), &[&own], &allocatable);
        assert_eq!(victims, None, "nobody would make a static pod again");
    }
}
