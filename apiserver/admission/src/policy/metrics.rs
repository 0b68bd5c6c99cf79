//! Metrics of policies and match conditions, with upstream's names and labels.

use std::time::{Duration, Instant};

use daemon::metrics::RegistryExt;
use prometheus::{HistogramVec, IntCounterVec, Registry};
use registry::admission::AdmissionOperation;

const POLICY_BUCKETS: &[f64] = &[5e-7, 0.001, 0.01, 0.1, 1.0];

pub struct PolicyMetrics {
    conditions: HistogramVec,
    condition_errors: IntCounterVec,
    exclusions: IntCounterVec,
    /// `pod_security_evaluations_total`.
    pub(crate) pod_security: IntCounterVec,
    /// For ValidatingAdmissionPolicies. Labels: policy, binding, error type, enforcement action.
    pub(super) validating: PolicyCheckMetrics,
    /// For MutatingAdmissionPolicies. Labels: policy, binding, error type.
    pub(super) mutating: PolicyCheckMetrics,
}

/// The webhook or policy that has the match conditions.
#[derive(Debug, Clone)]
pub(crate) struct ConditionOwner {
    /// The name of the webhook or policy.
    pub name: String,
    /// `webhook` or `policy`.
    pub kind: &'static str,
    /// `admit`, `validating` or `validate`.
    pub step: &'static str,
}

/// Checks of policies of one kind.
pub(super) struct PolicyCheckMetrics {
    total: IntCounterVec,
    time: HistogramVec,
}

impl PolicyCheckMetrics {
    fn new(registry: &Registry, subsystem: &str, labels: &[&str]) -> Result<Self, prometheus::Error> {
        Ok(Self {
            total: registry.int_counter_vec(
                &format!("{subsystem}_check_total"),
                "Checks of admission policies, by policy, binding and outcome.",
                labels,
            )?,
            time: registry.histogram_vec(
                &format!("{subsystem}_check_duration_seconds"),
                "Time that a check of an admission policy took, by policy, binding and outcome.",
                POLICY_BUCKETS,
                labels,
            )?,
        })
    }

    pub(super) fn observe(&self, labels: &[&str], time: Duration) {
        self.total.with_label_values(labels).inc();
        self.time.with_label_values(labels).observe(time.as_secs_f64());
    }
}

impl PolicyMetrics {
    /// Registers the metrics.
    ///
    /// # Errors
    ///
    /// If a name is registered twice.
    pub fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let condition = &["name", "kind", "type", "operation"];
        let checks = ["policy", "policy_binding", "error_type", "enforcement_action"];
        Ok(Self {
            conditions: registry.histogram_vec(
                "apiserver_admission_match_condition_evaluation_seconds",
                "Time that the match conditions of a webhook or policy took.",
                &[0.001, 0.005, 0.01, 0.025, 0.1, 0.2, 0.25],
                condition,
            )?,
            condition_errors: registry.int_counter_vec(
                "apiserver_admission_match_condition_evaluation_errors_total",
                "Match conditions of a webhook or policy that failed.",
                condition,
            )?,
            exclusions: registry.int_counter_vec(
                "apiserver_admission_match_condition_exclusions_total",
                "Requests excluded from a webhook or policy by its match conditions.",
                condition,
            )?,
            pod_security: registry.int_counter_vec(
                "pod_security_evaluations_total",
                "Pods and pod templates that PodSecurity evaluated. The modes audit and warn count only violations.",
                &[
                    "decision",
                    "policy_level",
                    "policy_version",
                    "mode",
                    "request_operation",
                    "resource",
                    "subresource",
                ],
            )?,
            validating: PolicyCheckMetrics::new(registry, "apiserver_validating_admission_policy", &checks)?,
            mutating: PolicyCheckMetrics::new(registry, "apiserver_mutating_admission_policy", &checks[..3])?,
        })
    }

    /// Records an evaluation of match conditions.
    pub(super) fn conditions(
        &self,
        of: &ConditionOwner,
        operation: AdmissionOperation,
        started: Instant,
        errors: usize,
        excluded: bool,
    ) {
        let labels = [&*of.name, of.kind, of.step, operation.name()];
        let time = started.elapsed().as_secs_f64();
        self.conditions.with_label_values(&labels).observe(time);
        if errors > 0 {
            let errors = u64::try_from(errors).unwrap_or(u64::MAX);
            self.condition_errors.with_label_values(&labels).inc_by(errors);
        }
        if excluded {
            self.exclusions.with_label_values(&labels).inc();
        }
    }
}
