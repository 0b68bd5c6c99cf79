//! Kubelet usage counters, and the usage between two samples.

use std::collections::HashMap;

use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;

/// The subset of the Summary API that is used here.
#[derive(Debug, Deserialize)]
pub(crate) struct StatsSummary {
    node: UsageCounters,
    #[serde(default)]
    pods: Vec<PodSample>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct PodSample {
    pod_ref: PodRef,
    #[serde(default)]
    containers: Vec<UsageCounters>,
}

#[derive(Debug, Deserialize, PartialEq, Eq, Hash)]
struct PodRef {
    namespace: String,
    name: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct UsageCounters {
    #[serde(default)]
    name: String,
    start_time: Timestamp,
    cpu: Option<CpuSample>,
    memory: Option<MemorySample>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct CpuSample {
    time: Timestamp,
    /// Cumulative since start.
    usage_core_nano_seconds: Option<u64>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct MemorySample {
    working_set_bytes: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ResourceUsage {
    /// Nanocores.
    pub cpu: u64,
    /// Working set in bytes.
    pub memory: u64,
    /// End of the measurement window.
    pub at: Timestamp,
    pub window: SignedDuration,
}

/// Resource usage of a node and its pods between two samples.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeUsage {
    pub node: Option<ResourceUsage>,
    pods: HashMap<String, Vec<(String, ResourceUsage)>>,
}

impl NodeUsage {
    /// Compares two summaries of one kubelet.
    pub(crate) fn between(earlier: &StatsSummary, later: &StatsSummary) -> Self {
        let before: HashMap<&PodRef, &[UsageCounters]> = earlier
            .pods
            .iter()
            .map(|pod| (&pod.pod_ref, &*pod.containers))
            .collect();
        let since = earlier.node.cpu.as_ref().map(|cpu| cpu.time);
        let of_pod = |pod: &PodSample| {
            let before = before.get(&pod.pod_ref).copied().unwrap_or_default();
            let of_container = |now: &UsageCounters| {
                let before = before.iter().find(|container| container.name == now.name);
                Some((now.name.clone(), used(before, now, since?)?))
            };
            // A partial pod would look like an idle one.
            let containers: Option<Vec<_>> = pod.containers.iter().map(of_container).collect();
            let containers = containers.filter(|containers| !containers.is_empty())?;
            Some((key(&pod.pod_ref.namespace, &pod.pod_ref.name), containers))
        };
        Self {
            node: since.and_then(|since| used(Some(&earlier.node), &later.node, since)),
            pods: later.pods.iter().filter_map(of_pod).collect(),
        }
    }

    /// A pod's containers by name; `None` unless all have data.
    pub(crate) fn pod(&self, namespace: &str, name: &str) -> Option<&[(String, ResourceUsage)]> {
        self.pods.get(&key(namespace, name)).map(Vec::as_slice)
    }
}

fn key(namespace: &str, name: &str) -> String {
    format!("{namespace}/{name}")
}

/// Usage since `before`, or since its start for a container that was not running at `since`.
fn used(before: Option<&UsageCounters>, now: &UsageCounters, since: Timestamp) -> Option<ResourceUsage> {
    let cpu = now.cpu.as_ref()?;
    let total = cpu.usage_core_nano_seconds?;
    let same = before.filter(|before| before.start_time == now.start_time);
    let counted = same.and_then(|before| {
        let cpu = before.cpu.as_ref()?;
        Some((cpu.time, cpu.usage_core_nano_seconds?))
    });
    let (from, until_then) = counted.unwrap_or_else(|| (now.start_time.max(since), 0));
    let window = cpu.time.duration_since(from);
    let nanos = u128::try_from(window.as_nanos()).ok().filter(|nanos| *nanos > 0)?;
    let rate = u128::from(total.checked_sub(until_then)?) * 1_000_000_000 / nanos;
    Some(ResourceUsage {
        cpu: rate.try_into().ok()?,
        memory: now.memory.as_ref()?.working_set_bytes?,
        at: cpu.time,
        window,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn counted(name: &str, start: &str, time: &str, total: u64) -> Value {
        let moment = |time: &str| format!("2025-01-01T00:00:{time}Z");
        json!({"name": name, "startTime": moment(start), "cpu": {"time": moment(time), "usageCoreNanoSeconds": total},
            "memory": {"time": moment(time), "workingSetBytes": 4096}})
    }

    fn summary(node: Value, pods: &[(&str, Vec<Value>)]) -> StatsSummary {
        let pods: Vec<Value> = pods
            .iter()
            .map(|(name, containers)| json!({"podRef": {"namespace": "n", "name": name, "uid": "u"}, "containers": containers}))
            .collect();
        serde_json::from_value(json!({"node": node, "pods": pods})).unwrap()
    }

    #[test]
    fn usage_is_the_difference_between_samples() {
        const SECOND: u64 = 1_000_000_000;
        let earlier = summary(
            counted("", "00", "10", 5 * SECOND),
            &[
                ("steady", vec![counted("c", "01", "10", SECOND)]),
                ("restarted", vec![counted("c", "01", "10", 9 * SECOND)]),
                ("half", vec![counted("a", "01", "10", 0)]),
            ],
        );
        let mut unknown = counted("b", "01", "20", 0);
        unknown["cpu"] = Value::Null;
        let later = summary(
            counted("", "00", "20", 15 * SECOND),
            &[
                ("steady", vec![counted("c", "01", "20", 2 * SECOND)]),
                ("restarted", vec![counted("c", "15", "20", SECOND)]),
                ("new", vec![counted("c", "16", "20", SECOND)]),
                ("half", vec![counted("a", "01", "20", 0), unknown]),
                ("empty", Vec::new()),
            ],
        );
        let usage = NodeUsage::between(&earlier, &later);
        let summarize = |usage: &ResourceUsage| (usage.cpu, usage.window.as_secs());
        assert_eq!(usage.node.as_ref().map(summarize), Some((SECOND, 10)));
        for (name, expected) in [
            ("steady", Some((SECOND / 10, 10))),
            ("restarted", Some((SECOND / 5, 5))),
            ("new", Some((SECOND / 4, 4))),
            ("half", None),
            ("empty", None),
            ("gone", None),
        ] {
            let containers = usage.pod("n", name);
            assert_eq!(
                containers.map(|containers| summarize(&containers[0].1)),
                expected,
                "{name}"
            );
        }
        // A clock that went back, and two samples with the same timestamp.
        assert_eq!(NodeUsage::between(&later, &earlier).node, None);
        assert_eq!(NodeUsage::between(&later, &later).node, None);
    }
}
