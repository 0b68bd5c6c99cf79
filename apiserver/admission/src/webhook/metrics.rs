//! `apiserver_admission_webhook_*`, with upstream's names and labels.

use std::time::Duration;

use daemon::metrics::RegistryExt;
use prometheus::{HistogramVec, IntCounterVec, Registry};
use registry::admission::AdmissionOperation;

use super::hooks::{ConfiguredWebhook, WebhookPhase};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CallOutcome {
    /// Allowed, or denied by the webhook with this code.
    Answered(u16),
    /// The call failed with this code.
    Unreachable(u16),
    /// The response was unusable.
    Unusable,
}

pub(super) struct WebhookMetrics {
    duration: HistogramVec,
    requests: IntCounterVec,
    rejections: IntCounterVec,
    open: IntCounterVec,
}

impl WebhookMetrics {
    pub(super) fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let buckets = [0.005, 0.025, 0.1, 0.5, 1.0, 2.5, 10.0, 25.0];
        Ok(Self {
            duration: registry.histogram_vec(
                "apiserver_admission_webhook_admission_duration_seconds",
                "Admission webhook latency histogram in seconds, identified by name and broken out for each operation and API resource and type (validate or admit).",
                &buckets,
                &["name", "type", "operation", "rejected"],
            )?,
            requests: registry.int_counter_vec(
                "apiserver_admission_webhook_request_total",
                "Admission webhook request total, identified by name and broken out for each admission type (validating or mutating) and operation. Additional labels specify whether the request was rejected or not and an HTTP status code. Codes greater than 600 are truncated to 600, to keep the metrics cardinality bounded.",
                &["name", "type", "operation", "code", "rejected"],
            )?,
            rejections: registry.int_counter_vec(
                "apiserver_admission_webhook_rejection_count",
                "Admission webhook rejection count, identified by name and broken out for each admission type (validating or admit) and operation. Additional labels specify an error type (calling_webhook_error or apiserver_internal_error if an error occurred; no_error otherwise) and optionally a non-zero rejection code if the webhook rejects the request with an HTTP status code (honored by the apiserver when the code is greater or equal to 400). Codes greater than 600 are truncated to 600, to keep the metrics cardinality bounded.",
                &["name", "type", "operation", "error_type", "rejection_code"],
            )?,
            open: registry.int_counter_vec(
                "apiserver_admission_webhook_fail_open_count",
                "Admission webhook fail open count, identified by name and broken out for each admission type (validating or mutating).",
                &["name", "type"],
            )?,
        })
    }

    pub(super) fn observe(
        &self,
        (hook, phase, operation): (&ConfiguredWebhook, WebhookPhase, AdmissionOperation),
        time: Duration,
        ending: CallOutcome,
        rejected: bool,
    ) {
        let (name, step, operation) = (hook.name.as_str(), phase.step(), operation.name());
        let (error, code) = match ending {
            CallOutcome::Answered(code) => ("no_error", code),
            CallOutcome::Unreachable(code) => ("calling_webhook_error", code),
            CallOutcome::Unusable => ("apiserver_internal_error", 0),
        };
        let (code, rejected_text) = (code.min(600).to_string(), rejected.to_string());
        self.duration
            .with_label_values(&[name, step, operation, &rejected_text])
            .observe(time.as_secs_f64());
        self.requests
            .with_label_values(&[name, step, operation, &code, &rejected_text])
            .inc();
        if rejected {
            self.rejections
                .with_label_values(&[name, step, operation, error, &code])
                .inc();
        }
    }

    /// Counts a request that proceeded although its webhook failed.
    pub(super) fn failed_open(&self, hook: &ConfiguredWebhook, phase: WebhookPhase) {
        self.open.with_label_values(&[&hook.name, phase.step()]).inc();
    }
}
