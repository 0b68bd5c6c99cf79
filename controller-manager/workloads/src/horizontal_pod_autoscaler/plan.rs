//! Computes the replicas, status and events from a target's observed state and metrics.

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::Object;
use api::autoscaling::v1::Scale;
use api::autoscaling::v2::{HPAScalingRules, HorizontalPodAutoscaler, HorizontalPodAutoscalerSpec, MetricStatus};
use api::features::Feature;
use api::quantity::Quantity;
use jiff::Timestamp;

use super::limits::{ReplicaBounds, ScalingHistory, ScalingLimit};
use super::pod_groups::StartupPeriods;
use super::proposal::{MetricError, MetricResult, ReplicaProposal, propose};
use super::replicas::{ScaleTarget, Tolerances};
use super::requests::{self, PodRequests};
use super::selection::SelectorError;
use super::status::{HpaConditionType, StatusBuilder};
use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::clock::Now;

/// Settings from the controller manager's flags.
#[derive(Clone, Copy, Debug)]
pub struct AutoscalerSettings {
    pub sync_period: Duration,
    /// The default tolerance.
    pub tolerance: f64,
    /// The default scale-down stabilization window.
    pub downscale_stabilization: Duration,
    pub startup: StartupPeriods,
}

/// What can be decided without metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ScalingMode {
    /// A user scaled the target to zero, which disables autoscaling.
    Paused,
    /// The target is outside the autoscaler's bounds.
    Bounded { replicas: i32, why: &'static str },
    /// The metrics determine the replica count.
    Measured,
}

pub(crate) fn spec(autoscaler: &HorizontalPodAutoscaler) -> &HorizontalPodAutoscalerSpec {
    &autoscaler.spec
}

/// The target's `spec.replicas`.
pub(crate) fn current_replicas(scale: &Scale) -> i32 {
    scale.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(0)
}

/// Zero only with a metric that exists without pods, since nothing else could scale the target up again.
fn min_replicas(spec: &HorizontalPodAutoscalerSpec) -> i32 {
    let mut metrics = spec.metrics.iter().flatten();
    let can_wake = Feature::HPAScaleToZero.enabled() && metrics.any(|it| it.object.is_some() || it.external.is_some());
    spec.min_replicas.unwrap_or(1).max(i32::from(!can_wake))
}

/// Whether metrics are needed.
pub(crate) fn scaling_mode(spec: &HorizontalPodAutoscalerSpec, current: i32, report: &StatusBuilder) -> ScalingMode {
    let least = min_replicas(spec);
    if current == 0 && !report.is_scaled_to_zero() {
        ScalingMode::Paused
    } else if current > spec.max_replicas {
        ScalingMode::Bounded {
            replicas: spec.max_replicas,
            why: "Current number of replicas above Spec.MaxReplicas",
        }
    } else if current < least {
        ScalingMode::Bounded {
            replicas: least,
            why: "Current number of replicas below Spec.MinReplicas",
        }
    } else {
        ScalingMode::Measured
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Rescale {
    pub replicas: i32,
    pub why: String,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct AutoscalerState<'a> {
    pub autoscaler: &'a HorizontalPodAutoscaler,
    pub scale: &'a Scale,
    /// The target's pods and metrics. Empty if no metrics are needed.
    pub measurement: &'a Result<Measurement, SelectorError>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Measurement {
    /// The pods that the target selects.
    pub pods: Vec<Arc<CachedPod>>,
    /// One per metric.
    pub answers: Vec<MetricResult>,
}

/// Plans for a target whose scale was read. The report gets the full status except the outcome of the rescale.
pub(crate) fn plan(
    seen: &AutoscalerState<'_>,
    settings: AutoscalerSettings,
    history: &mut ScalingHistory,
    report: &mut StatusBuilder,
    now: Now,
) -> Option<Rescale> {
    let autoscaler = seen.autoscaler;
    let spec = spec(autoscaler);
    let current = current_replicas(seen.scale);
    let message = "the HPA controller was able to get the target's current scale";
    report.set_condition(HpaConditionType::AbleToScale, true, "SucceededGetScale", message);
    history.seed(current, now.monotonic);
    // A user scaled it up. If they scale it to zero again, it has to stay there.
    if current > 0 && report.is_scaled_to_zero() {
        report.set_scaled_to_zero(false);
    }
    let (change, metrics) = match scaling_mode(spec, current, report) {
        ScalingMode::Paused => {
            let message = "scaling is disabled since the replica count of the target is zero";
            report.set_condition(HpaConditionType::ScalingActive, false, "ScalingDisabled", message);
            (None, Vec::new())
        }
        ScalingMode::Bounded { replicas, why } => {
            let why = why.to_owned();
            (Some(Rescale { replicas, why }), Vec::new())
        }
        ScalingMode::Measured => {
            let (proposed, metrics) = best_proposal(seen, settings, report, now.wall);
            let Some(proposed) = proposed else {
                report.set_observed(autoscaler, current, metrics);
                return None;
            };
            (
                limit(spec, proposed, current, settings, history, report, now.monotonic),
                metrics,
            )
        }
    };
    report.set_observed(autoscaler, current, metrics);
    if change.is_none() {
        report.status.desired_replicas = current;
    }
    change
}

/// The largest proposal. A failed metric blocks scale-down, since it might have asked for more than the others.
fn best_proposal(
    seen: &AutoscalerState<'_>,
    settings: AutoscalerSettings,
    report: &mut StatusBuilder,
    now: Timestamp,
) -> (Option<ReplicaProposal>, Vec<MetricStatus>) {
    let measurement = match seen.measurement {
        Ok(measurement) => measurement,
        Err(refusal) => {
            refusal.add_to_report(report);
            report.warn("FailedComputeMetricsReplicas", &*refusal.why);
            return (None, Vec::new());
        }
    };
    let spec = spec(seen.autoscaler);
    let current = current_replicas(seen.scale);
    let specs = spec.metrics.as_deref().unwrap_or_default();
    let target = ScaleTarget {
        pods: &measurement.pods,
        requests: PodRequests::new(&measurement.pods, specs.iter().filter_map(requests::needed_by)),
        wanted: current,
        present: seen.scale.status.as_ref().map_or(0, |status| status.replicas),
        tolerances: tolerances(spec, settings.tolerance),
        startup: settings.startup,
        now,
    };
    let mut best = None::<ReplicaProposal>;
    let mut faults = Vec::<MetricError>::new();
    let mut statuses = Vec::new();
    for (metric, metric_result) in specs.iter().zip(&measurement.answers) {
        match propose(metric, metric_result, &target, seen.autoscaler.namespace()) {
            Ok(proposal) => {
                statuses.push(proposal.status.clone());
                if best.as_ref().is_none_or(|best| proposal.replicas > best.replicas) {
                    best = Some(proposal);
                }
            }
            Err(fault) => {
                report.warn(fault.reason, &*fault.why);
                // Keep its slot: clients match the items to the spec's by position.
                statuses.push(MetricStatus::default());
                faults.push(fault);
            }
        }
    }
    let shrinks = best.as_ref().is_none_or(|best| best.replicas < current);
    if let Some(first) = faults.first().filter(|_| shrinks) {
        let message = format!("the HPA was unable to compute the replica count: {}", first.why);
        report.set_condition(HpaConditionType::ScalingActive, false, first.reason, message);
        let invalid = faults.len();
        let all = specs.len();
        let first = &first.error;
        let message = format!("invalid metrics ({invalid} invalid out of {all}), first error is: {first}");
        report.warn("FailedComputeMetricsReplicas", message);
        return (None, statuses);
    }
    if let Some(best) = &best {
        let message = format!(
            "the HPA was able to successfully calculate a replica count from {}",
            best.metric
        );
        report.set_condition(HpaConditionType::ScalingActive, true, "ValidMetricFound", message);
    }
    (best, statuses)
}

fn tolerances(spec: &HorizontalPodAutoscalerSpec, general: f64) -> Tolerances {
    let behavior = spec.behavior.as_ref();
    let own = |rules: Option<&HPAScalingRules>| {
        let tolerance = Quantity::try_from(rules?.tolerance.as_ref()?).ok()?;
        Some(tolerance.as_f64())
    };
    Tolerances {
        up: own(behavior.and_then(|behavior| behavior.scale_up.as_ref())).unwrap_or(general),
        down: own(behavior.and_then(|behavior| behavior.scale_down.as_ref())).unwrap_or(general),
    }
}

/// Applies stabilization and limits to a proposal.
fn limit(
    spec: &HorizontalPodAutoscalerSpec,
    proposed: ReplicaProposal,
    current: i32,
    settings: AutoscalerSettings,
    history: &mut ScalingHistory,
    report: &mut StatusBuilder,
    now: Instant,
) -> Option<Rescale> {
    let range = ReplicaBounds {
        min: min_replicas(spec),
        max: spec.max_replicas,
        current,
    };
    let window = settings.downscale_stabilization;
    let limited = match &spec.behavior {
        Some(behavior) => history.limit_with_behavior(behavior, proposed.replicas, range, window, now),
        None => history.limit(proposed.replicas, range, window, now),
    };
    let ready = ("ReadyForNewScale", "recommended size matches current size");
    let (reason, message) = limited
        .stabilized
        .map_or(ready, |stabilized| stabilized.reason_and_message());
    report.set_condition(HpaConditionType::AbleToScale, true, reason, message);
    let (reason, message) = limited.limit.reason_and_message();
    report.set_condition(
        HpaConditionType::ScalingLimited,
        limited.limit != ScalingLimit::Within,
        reason,
        message,
    );
    let why = match proposed.replicas.cmp(&current) {
        Ordering::Greater => format!("{} above target", proposed.metric),
        Ordering::Less => "All metrics below target".to_owned(),
        Ordering::Equal => "recent recommendations were higher".to_owned(),
    };
    (limited.replicas != current).then_some(Rescale {
        replicas: limited.replicas,
        why,
    })
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
