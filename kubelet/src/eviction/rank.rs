//! Ranks pods for eviction and builds the eviction message. Pure.

use super::evaluate::SignalObservation;
use api::core::v1::Pod;
use api::quantity::Quantity;
use kubelet_base::dir_usage::DiskUsage;
use kubelet_base::priority::is_critical;
use kubelet_base::runtime::resources::pod_totals;
use kubelet_base::threshold::{EvictionSignal, EvictionThreshold};
use std::cmp::Reverse;
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PodEvictionUsage {
    /// Bytes of memory.
    pub memory: i64,
    /// Processes and threads.
    pub tasks: i64,
    /// On the file system of the kubelet's root directory.
    pub node_fs: DiskUsage,
    /// On the image file system.
    pub image_fs: DiskUsage,
    /// Bytes of memory and of disk, by the container's name.
    pub containers: BTreeMap<String, (i64, i64)>,
}

/// A running pod and its usage, if known.
pub(crate) type EvictionCandidate<'a> = (&'a Pod, Option<&'a PodEvictionUsage>);

/// Picks the non-critical pod to evict: pods without stats first, then those above their requests, then by lowest
/// priority, then by highest usage.
pub(crate) fn select_victim<'a>(
    signal: EvictionSignal,
    candidates: &[EvictionCandidate<'a>],
) -> Option<EvictionCandidate<'a>> {
    let order = |(pod, used): &&EvictionCandidate<'a>| {
        let priority = pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0);
        let Some(used) = used else {
            return (false, false, priority, Reverse(0));
        };
        let request = pod_totals(pod);
        let bytes = |taken: DiskUsage| i64::try_from(taken.bytes).unwrap_or(i64::MAX);
        let inodes = |taken: DiskUsage| i64::try_from(taken.inodes).unwrap_or(i64::MAX);
        let (used, request) = match signal {
            EvictionSignal::Memory | EvictionSignal::AllocatableMemory => (used.memory, request.memory),
            EvictionSignal::NodeFs => (bytes(used.node_fs), request.ephemeral_storage),
            EvictionSignal::ImageFs => (bytes(used.image_fs), request.ephemeral_storage),
            // These cannot be requested, so all pods count as above their request.
            EvictionSignal::NodeFsInodes => (inodes(used.node_fs), i64::MIN),
            EvictionSignal::ImageFsInodes => (inodes(used.image_fs), i64::MIN),
            EvictionSignal::Pids => (used.tasks, i64::MIN),
        };
        (
            true,
            used <= request,
            priority,
            Reverse(used.saturating_sub(request.max(0))),
        )
    };
    let candidates = candidates.iter().filter(|(pod, _)| !is_critical(pod));
    candidates.min_by_key(order).copied()
}

/// The eviction message, in upstream's wording.
pub(crate) fn eviction_message(
    threshold: &EvictionThreshold,
    observed: SignalObservation,
    (pod, used): EvictionCandidate<'_>,
) -> String {
    let resource = threshold.signal.resource();
    let shown = |amount: i64| match resource {
        "inodes" | "pids" => amount.to_string(),
        _ => Quantity::bytes(u64::try_from(amount).unwrap_or(0)).to_string(),
    };
    let mut text = format!("The node was low on resource: {resource}. ");
    let floor = threshold.floor.resolve(observed.capacity);
    let available = observed.available;
    text.push_str(&format!(
        "Threshold quantity: {}, available: {}. ",
        shown(floor),
        shown(available)
    ));
    for container in kubelet_base::runtime::resources::all_containers(pod) {
        let Some((memory, disk)) = used.and_then(|used| used.containers.get(&container.name)) else {
            continue;
        };
        let used = match resource {
            "memory" => *memory,
            "ephemeral-storage" => *disk,
            _ => continue,
        };
        let requests = container
            .resources
            .as_ref()
            .and_then(|resources| resources.requests.as_ref());
        let request = requests.and_then(|requests| requests.get(resource));
        let requested = request
            .and_then(|request| Quantity::parse(&request.0).ok())
            .map_or(0, |request| request.as_i64());
        if used > requested {
            let request = request.map_or("0", |request| request.0.as_str());
            text.push_str(&format!(
                "Container {} was using {}, request is {request}, has larger consumption of {resource}. ",
                container.name,
                shown(used)
            ));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::Object as _;
    use kubelet_base::priority::SYSTEM_CRITICAL;
    use kubelet_base::threshold::ThresholdValue;
    use std::time::Duration;

    fn pod(name: &str, priority: i32, memory: &str) -> Pod {
        let requests = serde_json::json!({"memory": memory, "ephemeral-storage": memory});
        Pod::from_value(
            serde_json::json!({"metadata": {"name": name}, "spec": {"priority": priority,
            "containers": [{"name": "main", "resources": {"requests": requests}}]}}),
        )
        .unwrap_or_default()
    }

    fn used(amount: i64) -> PodEvictionUsage {
        let taken = DiskUsage {
            bytes: amount.unsigned_abs(),
            inodes: amount.unsigned_abs(),
        };
        PodEvictionUsage {
            memory: amount,
            tasks: amount,
            node_fs: taken,
            containers: [("main".to_owned(), (amount, amount))].into(),
            ..Default::default()
        }
    }

    #[test]
    fn pods_are_ranked_for_eviction() {
        for (what, signal, pods, expected) in [
            (
                "over its request before within it",
                EvictionSignal::Memory,
                vec![("a", 0, "100", 90), ("b", 9, "10", 20)],
                Some("b"),
            ),
            (
                "then the less important",
                EvictionSignal::Memory,
                vec![("a", 5, "10", 90), ("b", 1, "10", 20)],
                Some("b"),
            ),
            (
                "then the one that is most over",
                EvictionSignal::Memory,
                vec![("a", 0, "90", 100), ("b", 0, "10", 30)],
                Some("b"),
            ),
            (
                "on disks the same",
                EvictionSignal::NodeFs,
                vec![("a", 0, "100", 90), ("b", 0, "10", 20)],
                Some("b"),
            ),
            (
                "nobody asks for files",
                EvictionSignal::NodeFsInodes,
                vec![("a", 0, "100", 90), ("b", 0, "10", 20)],
                Some("a"),
            ),
            (
                "nor for processes",
                EvictionSignal::Pids,
                vec![("a", 3, "100", 90), ("b", 0, "10", 20)],
                Some("b"),
            ),
            (
                "critical ones stay",
                EvictionSignal::Memory,
                vec![("a", SYSTEM_CRITICAL, "0", 90), ("b", 0, "100", 20)],
                Some("b"),
            ),
            (
                "even alone",
                EvictionSignal::Memory,
                vec![("a", SYSTEM_CRITICAL, "0", 90)],
                None,
            ),
        ] {
            let pods: Vec<(Pod, PodEvictionUsage)> = pods
                .into_iter()
                .map(|(name, priority, request, amount)| (pod(name, priority, request), used(amount)))
                .collect();
            let candidates: Vec<EvictionCandidate<'_>> = pods.iter().map(|(pod, used)| (pod, Some(used))).collect();
            let chosen = select_victim(signal, &candidates).and_then(|(pod, _)| pod.metadata.name.clone());
            assert_eq!(chosen.as_deref(), expected, "{what}");
        }
        let known = pod("known", 0, "0");
        let unknown = pod("unknown", 5, "0");
        let little = used(9);
        let chosen = select_victim(EvictionSignal::Memory, &[(&known, Some(&little)), (&unknown, None)]);
        assert_eq!(chosen, Some((&unknown, None)));
    }

    #[test]
    fn eviction_message_matches_upstream() {
        let threshold = EvictionThreshold {
            signal: EvictionSignal::Memory,
            floor: ThresholdValue::Fixed(100 << 20),
            grace: Duration::ZERO,
            reclaim: None,
        };
        let observed = SignalObservation {
            available: 50 << 20,
            capacity: 1 << 30,
        };
        assert_eq!(
            eviction_message(&threshold, observed, (&pod("a", 0, "1Ki"), Some(&used(5000 * 1024)))),
            "The node was low on resource: memory. Threshold quantity: 100Mi, available: 50Mi. \
             Container main was using 5000Ki, request is 1Ki, has larger consumption of memory. "
        );
        let pids = EvictionThreshold {
            signal: EvictionSignal::Pids,
            floor: ThresholdValue::Part(10.0),
            ..threshold
        };
        let observed = SignalObservation {
            available: 9,
            capacity: 1000,
        };
        assert_eq!(
            eviction_message(&pids, observed, (&pod("a", 0, "0"), Some(&used(5)))),
            "The node was low on resource: pids. Threshold quantity: 100, available: 9. "
        );
    }
}
