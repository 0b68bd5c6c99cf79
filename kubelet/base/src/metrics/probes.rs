//! Per-container probe metrics, on a separate endpoint because there are many. They are removed with their pod.

use api::core::v1::Pod;
use daemon::metrics::RegistryExt;
use prometheus::{HistogramVec, IntCounterVec, Registry};
use std::time::Duration;

const RESULTS: [&str; 2] = ["successful", "failed"];

#[derive(Clone)]
pub struct ProbeMetrics {
    pub registry: Registry,
    /// `prober_probe_total{probe_type,result,container,pod,namespace,pod_uid}`.
    total: IntCounterVec,
    /// `prober_probe_duration_seconds{probe_type,container,pod,namespace}`.
    duration: HistogramVec,
}

fn names(pod: &Pod) -> [&str; 3] {
    let meta = &pod.metadata;
    [&meta.name, &meta.namespace, &meta.uid].map(|text| text.as_deref().unwrap_or_default())
}

impl ProbeMetrics {
    pub(super) fn new() -> Result<Self, prometheus::Error> {
        let registry = Registry::new();
        let total = registry.int_counter_vec(
            "prober_probe_total",
            "Number of probes of a container by type and result.",
            &["probe_type", "result", "container", "pod", "namespace", "pod_uid"],
        )?;
        let duration = registry.histogram_vec(
            "prober_probe_duration_seconds",
            "Duration of a container's probes.",
            prometheus::DEFAULT_BUCKETS,
            &["probe_type", "container", "pod", "namespace"],
        )?;
        Ok(Self {
            registry,
            total,
            duration,
        })
    }

    pub fn record(&self, pod: &Pod, container: &str, kind: &str, succeeded: bool, took: Duration) {
        let [name, namespace, uid] = names(pod);
        let [yes, no] = RESULTS;
        let result = if succeeded { yes } else { no };
        self.total
            .with_label_values(&[kind, result, container, name, namespace, uid])
            .inc();
        self.duration
            .with_label_values(&[kind, container, name, namespace])
            .observe(took.as_secs_f64());
    }

    /// Removes the series of a container that is no longer probed.
    pub fn forget(&self, pod: &Pod, container: &str, kind: &str) {
        let [name, namespace, uid] = names(pod);
        // Series that were never created can be ignored.
        for result in RESULTS {
            let _ = self
                .total
                .remove_label_values(&[kind, result, container, name, namespace, uid]);
        }
        let _ = self.duration.remove_label_values(&[kind, container, name, namespace]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::Object as _;

    #[test]
    fn series_are_removed_with_the_pod() -> anyhow::Result<()> {
        let metrics = ProbeMetrics::new()?;
        let pod = Pod::from_value(serde_json::json!({"metadata": {"name": "p", "namespace": "n", "uid": "u"}}))?;
        metrics.record(&pod, "c", "Liveness", true, Duration::from_millis(3));
        metrics.record(&pod, "c", "Liveness", false, Duration::from_millis(3));
        let text = || String::from_utf8(daemon::metrics::render(&metrics.registry));
        let line = "prober_probe_total{container=\"c\",namespace=\"n\",pod=\"p\",pod_uid=\"u\",probe_type=\"Liveness\",result=\"failed\"} 1";
        assert!(text()?.contains(line), "{}", text()?);
        assert!(text()?.contains("prober_probe_duration_seconds_count{"));
        metrics.forget(&pod, "c", "Liveness");
        metrics.forget(&pod, "c", "Readiness");
        assert!(!text()?.contains("container="));
        Ok(())
    }
}
