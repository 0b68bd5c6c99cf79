//! Admission latency, per plugin and per step. Source: `k8s.io/apiserver/pkg/admission/metrics`.

use std::sync::OnceLock;
use std::time::Instant;

use daemon::metrics::RegistryExt;
use prometheus::{Histogram, HistogramVec, Registry};
use registry::admission::AdmissionOperation;

const BUCKETS: [f64; 6] = [0.005, 0.025, 0.1, 0.5, 1.0, 2.5];

pub struct Metrics {
    plugins: HistogramVec,
    steps: HistogramVec,
}

impl Metrics {
    /// Registers the metrics.
    ///
    /// # Errors
    ///
    /// If a name is registered twice.
    pub fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        Ok(Self {
            plugins: registry.histogram_vec(
                "apiserver_admission_controller_admission_duration_seconds",
                "Admission controller latency histogram in seconds, identified by name and broken out for each operation and API resource and type (validate or admit).",
                &BUCKETS,
                &["type", "operation", "rejected", "name"],
            )?,
            steps: registry.histogram_vec(
                "apiserver_admission_step_admission_duration_seconds",
                "Admission sub-step latency histogram in seconds, broken out for each operation and API resource and step type (validate or admit).",
                &BUCKETS,
                &["type", "operation", "rejected"],
            )?,
        })
    }

    pub(super) fn plugin(&self, name: &'static str) -> AdmissionTimer {
        AdmissionTimer::new(self.plugins.clone(), Some(name))
    }

    pub(super) fn all(&self) -> AdmissionTimer {
        AdmissionTimer::new(self.steps.clone(), None)
    }
}

/// The two phases that are measured.
#[derive(Clone, Copy)]
pub(super) enum AdmissionStep {
    Admit,
    Validate,
}

/// Times one plugin or step. The histograms of accepted requests are cached.
pub(super) struct AdmissionTimer {
    series: HistogramVec,
    name: Option<&'static str>,
    passed: [OnceLock<Histogram>; 8],
}

impl AdmissionTimer {
    fn new(series: HistogramVec, name: Option<&'static str>) -> Self {
        Self {
            series,
            name,
            passed: Default::default(),
        }
    }

    /// Returns the current time, at which the next plugin starts.
    pub(super) fn observe(
        &self,
        step: AdmissionStep,
        operation: AdmissionOperation,
        since: Instant,
        rejected: bool,
    ) -> Instant {
        let find = || {
            let step = match step {
                AdmissionStep::Admit => "admit",
                AdmissionStep::Validate => "validate",
            };
            let refused = if rejected { "true" } else { "false" };
            let labels = [step, operation.name(), refused, self.name.unwrap_or_default()];
            let count = if self.name.is_some() { 4 } else { 3 };
            self.series.with_label_values(&labels[..count])
        };
        let now = Instant::now();
        let seconds = (now - since).as_secs_f64();
        if rejected {
            find().observe(seconds);
        } else {
            let index = operation as usize * 2 + step as usize;
            self.passed[index].get_or_init(find).observe(seconds);
        }
        now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series() {
        let registry = Registry::new();
        let metrics = Metrics::new(&registry).unwrap();
        let (plugin, all) = (metrics.plugin("Priority"), metrics.all());
        for rejected in [false, false, true] {
            plugin.observe(
                AdmissionStep::Validate,
                AdmissionOperation::Connect,
                Instant::now(),
                rejected,
            );
            all.observe(
                AdmissionStep::Admit,
                AdmissionOperation::Create,
                Instant::now(),
                rejected,
            );
        }
        let text = prometheus::TextEncoder::new()
            .encode_to_string(&registry.gather())
            .unwrap();
        for line in [
            r#"controller_admission_duration_seconds_count{name="Priority",operation="CONNECT",rejected="false",type="validate"} 2"#,
            r#"step_admission_duration_seconds_count{operation="CREATE",rejected="true",type="admit"} 1"#,
        ] {
            assert!(text.contains(line), "{text}");
        }
    }
}
