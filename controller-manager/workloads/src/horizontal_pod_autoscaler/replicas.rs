//! Computes the replicas that bring a metric to its target.
//!
//! The measured ratio to the target decides the direction. Pods without a sample are then counted conservatively: they
//! can dampen or stop the change, but never reverse it.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;

use super::pod_groups::{PodGroups, StartupPeriods, ready_pod_count};
use super::requests::PodRequests;
use super::samples::PodSamples;
use kube_controller_manager_shared::cached_pod::CachedPod;

/// How far a ratio may deviate from 1 without triggering scaling.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Tolerances {
    /// Above 1.
    pub up: f64,
    /// Below 1.
    pub down: f64,
}

impl Tolerances {
    fn contains(self, ratio: f64) -> bool {
        (1.0 - self.down) <= ratio && ratio <= (1.0 + self.up)
    }
}

/// The current state of the scale target.
#[derive(Debug)]
pub(crate) struct ScaleTarget<'a> {
    /// The pods that the target selects.
    pub pods: &'a [Arc<CachedPod>],
    pub requests: PodRequests<'a>,
    /// The target's `spec.replicas`.
    pub wanted: i32,
    /// The target's `status.replicas`.
    pub present: i32,
    pub tolerances: Tolerances,
    pub startup: StartupPeriods,
    pub now: Timestamp,
}

/// The result for a utilization target.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct UtilizationResult {
    pub replicas: i32,
    /// Percent of the requests.
    pub percent: i32,
    /// Milli-units per pod.
    pub average: i64,
}

/// The result for a per-pod value target.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct UsageResult {
    pub replicas: i32,
    /// Milli-units per pod.
    pub average: i64,
}

/// Milli-units by pod name.
pub(crate) type PodValues<'a> = BTreeMap<&'a str, i64>;

impl<'a> ScaleTarget<'a> {
    /// For a utilization target, in percent of the requests.
    pub(crate) fn by_utilization(
        &self,
        samples: &'a PodSamples,
        resource: &str,
        container: Option<&str>,
        wanted: i32,
    ) -> Result<UtilizationResult, String> {
        let (groups, values) = self.usable_samples(samples, resource == "cpu")?;
        let requests = self.requests.get(resource, container)?;
        let (ratio, percent, average) = utilization(&values, requests, wanted)?;
        // Assume that it uses its full request, or the target if that is higher.
        let full = |pod: &str| {
            let request = requests.get(pod).copied().unwrap_or_default();
            request.saturating_mul(i64::from(wanted.max(100))) / 100
        };
        let again = |values: &PodValues<'_>| Ok(utilization(values, requests, wanted)?.0);
        let replicas = self.replicas_for_ratio(ratio, &groups, values, full, again)?;
        Ok(UtilizationResult {
            replicas,
            percent,
            average,
        })
    }

    /// For a per-pod average target, in milli-units.
    pub(crate) fn by_average(&self, samples: &'a PodSamples, is_cpu: bool, wanted: i64) -> Result<UsageResult, String> {
        let (groups, values) = self.usable_samples(samples, is_cpu)?;
        let (ratio, average) = usage(&values, wanted);
        let again = |values: &PodValues<'_>| Ok(usage(values, wanted).0);
        let replicas = self.replicas_for_ratio(ratio, &groups, values, |_| wanted, again)?;
        Ok(UsageResult { replicas, average })
    }

    /// For a single value that more replicas reduce, in milli-units.
    pub(crate) fn by_value(&self, total: i64, wanted: i64) -> Result<i32, String> {
        let ratio = total as f64 / wanted as f64;
        if self.wanted == 0 {
            return Ok(round_up(ratio));
        }
        if self.tolerances.contains(ratio) {
            return Ok(self.wanted);
        }
        Ok(round_up(ratio * ready_pod_count(self.pods)? as f64))
    }

    /// For a single value divided among the replicas, in milli-units per replica.
    pub(crate) fn by_share(&self, total: i64, wanted: i64) -> UsageResult {
        let ratio = total as f64 / (wanted as f64 * f64::from(self.present));
        let replicas = if self.tolerances.contains(ratio) {
            self.present
        } else {
            round_up(total as f64 / wanted as f64)
        };
        // With zero replicas, the first one would get the whole value.
        let average = (total as f64 / f64::from(self.present.max(1))).ceil() as i64;
        UsageResult { replicas, average }
    }

    /// The pod groups and the usable samples.
    fn usable_samples(&self, samples: &'a PodSamples, is_cpu: bool) -> Result<(PodGroups<'a>, PodValues<'a>), String> {
        if self.pods.is_empty() {
            return Err("no pods returned by selector while calculating replica count".to_owned());
        }
        let groups = PodGroups::classify(self.pods, samples, is_cpu, self.startup, self.now);
        let mut values: PodValues<'a> = samples.iter().map(|(pod, sample)| (&**pod, sample.value)).collect();
        for pod in groups.leaving.iter().chain(&groups.unready) {
            values.remove(pod);
        }
        if values.is_empty() {
            return Err("did not receive metrics for targeted pods (pods might be unready)".to_owned());
        }
        Ok((groups, values))
    }

    /// The replicas for a measured ratio. `full` is the value assumed for a pod without a sample when scaling down.
    fn replicas_for_ratio(
        &self,
        ratio: f64,
        groups: &PodGroups<'a>,
        mut values: PodValues<'a>,
        full: impl Fn(&str) -> i64,
        again: impl Fn(&PodValues<'_>) -> Result<f64, String>,
    ) -> Result<i32, String> {
        let more_will_serve = !groups.unready.is_empty() && ratio > 1.0;
        if !more_will_serve && groups.missing.is_empty() {
            return Ok(if self.tolerances.contains(ratio) {
                self.wanted
            } else {
                round_up(ratio * groups.ready as f64)
            });
        }
        if ratio < 1.0 {
            values.extend(groups.missing.iter().map(|pod| (*pod, full(pod))));
        } else if ratio > 1.0 {
            values.extend(groups.missing.iter().map(|pod| (*pod, 0)));
        }
        if more_will_serve {
            values.extend(groups.unready.iter().map(|pod| (*pod, 0)));
        }
        let corrected = again(&values)?;
        let turned = (ratio < 1.0 && corrected > 1.0) || (ratio > 1.0 && corrected < 1.0);
        if self.tolerances.contains(corrected) || turned {
            return Ok(self.wanted);
        }
        let replicas = round_up(corrected * values.len() as f64);
        let turned = (corrected < 1.0 && replicas > self.wanted) || (corrected > 1.0 && replicas < self.wanted);
        Ok(if turned { self.wanted } else { replicas })
    }
}

fn round_up(replicas: f64) -> i32 {
    replicas.ceil() as i32
}

/// Ratio to the target, percent of the requests and average, over the pods that have a request.
fn utilization(values: &PodValues<'_>, requests: &PodValues<'_>, wanted: i32) -> Result<(f64, i32, i64), String> {
    let mut used = 0i64;
    let mut requested = 0i64;
    let mut pods = 0i64;
    for (pod, value) in values {
        if let Some(request) = requests.get(pod) {
            used = used.saturating_add(*value);
            requested = requested.saturating_add(*request);
            pods += 1;
        }
    }
    if requested == 0 {
        return Err("no metrics returned matched known pods".to_owned());
    }
    let percent = i32::try_from(used.saturating_mul(100) / requested).unwrap_or(i32::MAX);
    Ok((f64::from(percent) / f64::from(wanted), percent, used / pods))
}

/// Ratio to the target, and the average. `values` is not empty.
fn usage(values: &PodValues<'_>, wanted: i64) -> (f64, i64) {
    let used = values.values().fold(0i64, |sum, value| sum.saturating_add(*value));
    let average = used / (values.len().max(1) as i64);
    (average as f64 / wanted as f64, average)
}

#[cfg(test)]
#[path = "replicas_tests.rs"]
mod tests;
