//! The decision: from what was seen of a target and its metrics to its replicas, the status and the events.

use std::cmp::Ordering;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use api::Object;
use api::autoscaling::v1::Scale;
use api::autoscaling::v2::{HPAScalingRules, HorizontalPodAutoscaler, HorizontalPodAutoscalerSpec, MetricStatus};
use api::quantity::Quantity;
use jiff::Timestamp;

use super::census::Youth;
use super::limits::{History, Limit, Range};
use super::proposal::{Answer, Fault, Proposal, propose};
use super::replicas::{Target, Tolerances};
use super::selection::Refusal;
use super::status::{About, Report};
use crate::cached_pod::CachedPod;

/// What the manager's flags say.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// How often each autoscaler is looked at.
    pub sync_period: Duration,
    /// For autoscalers without a tolerance of their own.
    pub tolerance: f64,
    /// For how long the highest wish counts, for those without a window of their own.
    pub downscale_stabilization: Duration,
    /// See there.
    pub youth: Youth,
}

/// What can be said without any metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Course {
    /// Somebody scaled the target to nothing: it stays so.
    Paused,
    /// The target is outside the autoscaler's bounds.
    Bounded {
        /// The replicas to have.
        replicas: i32,
        /// For people.
        why: &'static str,
    },
    /// The metrics decide.
    Measured,
}

/// What the autoscaler is to do. The API server lets none in that has no spec.
pub fn spec(autoscaler: &HorizontalPodAutoscaler) -> &HorizontalPodAutoscalerSpec {
    static NONE: LazyLock<HorizontalPodAutoscalerSpec> = LazyLock::new(HorizontalPodAutoscalerSpec::default);
    autoscaler.spec.as_ref().unwrap_or(&NONE)
}

/// The replicas that a target has been told to have.
pub fn current(scale: &Scale) -> i32 {
    scale.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(0)
}

fn least(spec: &HorizontalPodAutoscalerSpec) -> i32 {
    spec.min_replicas.unwrap_or(1)
}

/// Whether metrics are needed.
pub fn course(spec: &HorizontalPodAutoscalerSpec, current: i32) -> Course {
    let least = least(spec);
    if current == 0 && least != 0 {
        Course::Paused
    } else if current > spec.max_replicas {
        Course::Bounded {
            replicas: spec.max_replicas,
            why: "Current number of replicas above Spec.MaxReplicas",
        }
    } else if current < least {
        Course::Bounded {
            replicas: least,
            why: "Current number of replicas below Spec.MinReplicas",
        }
    } else {
        Course::Measured
    }
}

/// What is to be done to the target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The replicas to have.
    pub replicas: i32,
    /// For people.
    pub why: String,
}

/// What was seen.
#[derive(Clone, Copy, Debug)]
pub struct Observed<'a> {
    /// The autoscaler.
    pub autoscaler: &'a HorizontalPodAutoscaler,
    /// Its target.
    pub scale: &'a Scale,
    /// What the target's pods and metrics say. Nothing is read for a course that needs none.
    pub measurement: &'a Result<Measurement, Refusal>,
}

/// See [`Observed`].
#[derive(Clone, Debug, Default)]
pub struct Measurement {
    /// The pods that the target selects.
    pub pods: Vec<Arc<CachedPod>>,
    /// One a metric.
    pub answers: Vec<Answer>,
}

/// Decides about a target whose scale was read. The report has all of the status but what becomes of the change.
pub fn plan(
    seen: &Observed<'_>,
    settings: Settings,
    history: &mut History,
    report: &mut Report,
    now: Timestamp,
) -> Option<Change> {
    let autoscaler = seen.autoscaler;
    let (spec, current) = (spec(autoscaler), current(seen.scale));
    let message = "the HPA controller was able to get the target's current scale";
    report.set(About::AbleToScale, true, "SucceededGetScale", message);
    history.begin(current, now);
    let (change, metrics) = match course(spec, current) {
        Course::Paused => {
            let message = "scaling is disabled since the replica count of the target is zero";
            report.set(About::ScalingActive, false, "ScalingDisabled", message);
            (None, Vec::new())
        }
        Course::Bounded { replicas, why } => {
            let why = why.to_owned();
            (Some(Change { replicas, why }), Vec::new())
        }
        Course::Measured => {
            let (wish, metrics) = measure(seen, settings, report, now);
            let Some(wish) = wish else {
                report.observed(autoscaler, current, metrics);
                return None;
            };
            (limit(spec, wish, current, settings, history, report, now), metrics)
        }
    };
    report.observed(autoscaler, current, metrics);
    if change.is_none() {
        report.status.desired_replicas = current;
    }
    change
}

/// The largest proposal. One metric that fails keeps the target from shrinking, for it might ask for more than the others.
fn measure(
    seen: &Observed<'_>,
    settings: Settings,
    report: &mut Report,
    now: Timestamp,
) -> (Option<Proposal>, Vec<MetricStatus>) {
    let measurement = match seen.measurement {
        Ok(measurement) => measurement,
        Err(refusal) => {
            refusal.tell(report);
            report.warn("FailedComputeMetricsReplicas", &*refusal.why);
            return (None, Vec::new());
        }
    };
    let (spec, current) = (spec(seen.autoscaler), current(seen.scale));
    let target = Target {
        pods: &measurement.pods,
        wanted: current,
        present: seen.scale.status.as_ref().map_or(0, |status| status.replicas),
        tolerances: tolerances(spec, settings.tolerance),
        youth: settings.youth,
        now,
    };
    let specs = spec.metrics.as_deref().unwrap_or_default();
    let (mut best, mut faults, mut statuses) = (None::<Proposal>, Vec::<Fault>::new(), Vec::new());
    for (metric, answer) in specs.iter().zip(&measurement.answers) {
        match propose(metric, answer, &target, seen.autoscaler.namespace()) {
            Ok(proposal) => {
                statuses.push(proposal.status.clone());
                if best.as_ref().is_none_or(|best| proposal.replicas > best.replicas) {
                    best = Some(proposal);
                }
            }
            Err(fault) => {
                report.warn(fault.reason, &*fault.why);
                // Its place in the list stays: readers match the items with the spec's.
                statuses.push(MetricStatus::default());
                faults.push(fault);
            }
        }
    }
    let shrinks = best.as_ref().is_none_or(|best| best.replicas < current);
    if let Some(first) = faults.first().filter(|_| shrinks) {
        let message = format!("the HPA was unable to compute the replica count: {}", first.why);
        report.set(About::ScalingActive, false, first.reason, message);
        let (invalid, all, first) = (faults.len(), specs.len(), &first.error);
        let message = format!("invalid metrics ({invalid} invalid out of {all}), first error is: {first}");
        report.warn("FailedComputeMetricsReplicas", message);
        return (None, statuses);
    }
    if let Some(best) = &best {
        let message = format!(
            "the HPA was able to successfully calculate a replica count from {}",
            best.metric
        );
        report.set(About::ScalingActive, true, "ValidMetricFound", message);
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

/// The part of a wish that is granted now.
fn limit(
    spec: &HorizontalPodAutoscalerSpec,
    wish: Proposal,
    current: i32,
    settings: Settings,
    history: &mut History,
    report: &mut Report,
    now: Timestamp,
) -> Option<Change> {
    let range = Range {
        least: least(spec),
        most: spec.max_replicas,
        current,
    };
    let window = settings.downscale_stabilization;
    let limited = match &spec.behavior {
        Some(behavior) => history.limit_by(behavior, wish.replicas, range, window, now),
        None => history.limit(wish.replicas, range, window, now),
    };
    let ready = ("ReadyForNewScale", "recommended size matches current size");
    let (reason, message) = limited.stabilized.map_or(ready, |stabilized| stabilized.texts());
    report.set(About::AbleToScale, true, reason, message);
    let (reason, message) = limited.limit.texts();
    report.set(About::ScalingLimited, limited.limit != Limit::Within, reason, message);
    let why = match wish.replicas.cmp(&current) {
        Ordering::Greater => format!("{} above target", wish.metric),
        Ordering::Less => "All metrics below target".to_owned(),
        Ordering::Equal => "recent recommendations were higher".to_owned(),
    };
    (limited.replicas != current).then_some(Change {
        replicas: limited.replicas,
        why,
    })
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
