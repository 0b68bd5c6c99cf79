//! `/metrics/resource`: CPU and memory only, as scraped by metrics-server.

use super::exposition::{LabelledSource, MetricDefinition, MetricType, SampleReader, labels, write};
use crate::stats::cgroup::CgroupUsage;
use crate::stats::{CgroupStats, ContainerStatsSnapshot, StatsSnapshot};
use jiff::Timestamp;

fn cpu(usage: &CgroupUsage) -> Option<f64> {
    usage.cpu.map(|cpu| cpu.total as f64 / 1e9)
}

fn memory(usage: &CgroupUsage) -> Option<f64> {
    usage.memory.map(|memory| memory.working_set as f64)
}

fn swap(usage: &CgroupUsage) -> Option<f64> {
    usage.memory.map(|memory| memory.swap as f64)
}

/// Seconds since the Unix epoch, as Prometheus expects.
pub(super) fn unix_seconds(time: Timestamp) -> f64 {
    time.as_microsecond() as f64 / 1e6
}

const fn one<T>(
    name: &'static str,
    kind: MetricType,
    help: &'static str,
    read: fn(&T) -> Option<f64>,
) -> MetricDefinition<T> {
    MetricDefinition {
        name,
        kind,
        help,
        read: SampleReader::One(read),
    }
}

const NODE_METRICS: [MetricDefinition<StatsSnapshot>; 4] = [
    one(
        "node_cpu_usage_seconds_total",
        MetricType::Counter,
        "Cumulative CPU time consumed by the node, in seconds.",
        |f| cpu(&f.machine.usage),
    ),
    one(
        "node_memory_working_set_bytes",
        MetricType::Gauge,
        "Current working set of the node in bytes.",
        |f| memory(&f.machine.usage),
    ),
    one(
        "node_swap_usage_bytes",
        MetricType::Gauge,
        "Current swap usage of the node in bytes.",
        |f| swap(&f.machine.usage),
    ),
    one(
        "resource_scrape_error",
        MetricType::Gauge,
        "1 if there was an error while collecting container metrics, otherwise 0.",
        |_| Some(0.0),
    ),
];

const POD_METRICS: [MetricDefinition<CgroupStats>; 3] = [
    one(
        "pod_cpu_usage_seconds_total",
        MetricType::Counter,
        "Cumulative CPU time consumed by the pod, in seconds.",
        |g| cpu(&g.usage),
    ),
    one(
        "pod_memory_working_set_bytes",
        MetricType::Gauge,
        "Current working set of the pod in bytes.",
        |g| memory(&g.usage),
    ),
    one(
        "pod_swap_usage_bytes",
        MetricType::Gauge,
        "Current swap usage of the pod in bytes.",
        |g| swap(&g.usage),
    ),
];

const CONTAINER_METRICS: [MetricDefinition<ContainerStatsSnapshot>; 5] = [
    one(
        "container_cpu_usage_seconds_total",
        MetricType::Counter,
        "Cumulative CPU time consumed by the container, in seconds.",
        |c| cpu(&c.group.usage),
    ),
    one(
        "container_memory_working_set_bytes",
        MetricType::Gauge,
        "Current working set of the container in bytes.",
        |c| memory(&c.group.usage),
    ),
    one(
        "container_swap_usage_bytes",
        MetricType::Gauge,
        "Current swap usage of the container in bytes.",
        |c| swap(&c.group.usage),
    ),
    one(
        "container_swap_limit_bytes",
        MetricType::Gauge,
        "Swap limit of the container in bytes.",
        |c| c.group.usage.limits.swap.map(|limit| limit as f64),
    ),
    one(
        "container_start_time_seconds",
        MetricType::Gauge,
        "Start time of the container, in seconds since the Unix epoch.",
        |c| Some(unix_seconds(c.started)),
    ),
];

pub(crate) fn render(stats: &StatsSnapshot) -> String {
    let mut out = String::new();
    let (mut pods, mut containers) = (Vec::new(), Vec::new());
    for pod in &stats.pods {
        let of_pod = [("namespace", pod.namespace.as_str()), ("pod", pod.name.as_str())];
        pods.push(LabelledSource {
            labels: labels(&of_pod),
            of: &pod.group,
        });
        containers.extend(pod.containers.iter().map(|container| LabelledSource {
            labels: labels(&[("container", container.name.as_str()), of_pod[0], of_pod[1]]),
            of: container,
        }));
    }
    CONTAINER_METRICS
        .iter()
        .for_each(|metric| write(&mut out, metric, &containers));
    POD_METRICS.iter().for_each(|metric| write(&mut out, metric, &pods));
    let node = [LabelledSource {
        labels: String::new(),
        of: stats,
    }];
    NODE_METRICS.iter().for_each(|metric| write(&mut out, metric, &node));
    out
}

#[cfg(test)]
mod tests {
    use super::super::fixtures;
    use super::*;

    #[test]
    fn metrics_server_finds_nodes_and_containers() {
        let text = render(&fixtures::sample_stats());
        for line in [
            "# TYPE node_cpu_usage_seconds_total counter",
            "node_cpu_usage_seconds_total 2.5",
            "pod_memory_working_set_bytes{namespace=\"n\",pod=\"p\"} 700",
            "container_cpu_usage_seconds_total{container=\"c\",namespace=\"n\",pod=\"p\"} 0.5",
            "container_start_time_seconds{container=\"c\",namespace=\"n\",pod=\"p\"} 2",
            "resource_scrape_error 0",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}\n{text}");
        }
    }
}
