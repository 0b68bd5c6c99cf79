//! Memory QoS on cgroup v2: throttling before the limit is reached, and protection of requested memory from reclaim.

use super::resources::{QosClass, container_resources, memory_request, qos};
use api::core::v1::{Container, Pod};

/// The default changes nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct MemoryQos {
    /// Where between request and limit throttling starts.
    pub throttling_factor: Option<f64>,
    /// The policy `TieredReservation`.
    pub protects_requests: bool,
}

/// Bytes that the kernel never reclaims (`min`), or only as a last resort (`low`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct MemoryProtection {
    pub min: i64,
    pub low: i64,
}

impl MemoryProtection {
    pub(super) fn files(self) -> [(&'static str, i64); 2] {
        [("memory.min", self.min), ("memory.low", self.low)]
    }
}

impl MemoryQos {
    pub(super) fn protection(self, class: QosClass, request: i64) -> Option<MemoryProtection> {
        self.protects_requests.then_some(match class {
            QosClass::Guaranteed => MemoryProtection { min: request, low: 0 },
            QosClass::Burstable | QosClass::BestEffort => MemoryProtection { min: 0, low: request },
        })
    }

    /// A container's cgroup files. The node's `allocatable` memory stands in for a missing limit.
    pub(super) fn container_files(self, pod: &Pod, container: &Container, allocatable: i64) -> Vec<(String, String)> {
        let class = qos(pod);
        let request = memory_request(container);
        let limit = Some(container_resources(pod, container, allocatable).memory_limit_in_bytes).filter(|it| *it > 0);
        let range = limit.unwrap_or(allocatable) - request;
        // "max" lifts the threshold after a resize. The kernel rounds down to pages.
        let high = self.throttling_factor.map(|factor| {
            if class != QosClass::Guaranteed && range > 0 {
                (request + (range as f64 * factor) as i64).to_string()
            } else {
                "max".to_owned()
            }
        });
        let protected = self
            .protection(class, request)
            .into_iter()
            .flat_map(MemoryProtection::files);
        let files = protected.map(|(file, bytes)| (file.to_owned(), bytes.to_string()));
        files.chain(high.map(|high| ("memory.high".to_owned(), high))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::Object as _;
    use serde_json::json;

    #[test]
    fn min_low_and_high_follow_the_qos_class() {
        let policy = MemoryQos {
            throttling_factor: Some(0.5),
            protects_requests: true,
        };
        for (class, resources, expected) in [
            (
                "Guaranteed",
                json!({"requests": {"memory": "100"}, "limits": {"memory": "100"}}),
                ["100", "0", "max"],
            ),
            (
                "Burstable",
                json!({"requests": {"memory": "100"}, "limits": {"memory": "300"}}),
                ["0", "100", "200"],
            ),
            ("Burstable", json!({"requests": {"memory": "100"}}), ["0", "100", "550"]),
            ("BestEffort", json!({}), ["0", "0", "500"]),
        ] {
            let spec = json!({"containers": [{"name": "c", "resources": resources}]});
            let pod = Pod::from_value(json!({"spec": spec, "status": {"qosClass": class}})).unwrap();
            let container = &pod.spec.as_ref().unwrap().containers[0];
            let (files, values): (Vec<_>, Vec<_>) = policy.container_files(&pod, container, 1000).into_iter().unzip();
            assert_eq!(files, ["memory.min", "memory.low", "memory.high"]);
            assert_eq!(values, expected, "{resources}");
            assert_eq!(MemoryQos::default().container_files(&pod, container, 1000), []);
        }
    }
}
