//! Groups a target's pods by readiness.

use std::sync::Arc;
use std::time::Duration;

use api::Object;
use jiff::Timestamp;

use super::samples::PodSamples;
use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::pods::{self, elapsed};

/// How long after a pod's start its metrics may be ignored.
#[derive(Clone, Copy, Debug)]
pub struct StartupPeriods {
    /// During this period, CPU samples count only if their whole window was measured while the pod was ready.
    pub cpu_initialization_period: Duration,
    /// A pod that became unready within this time of its start counts as never having been ready.
    pub initial_readiness_delay: Duration,
}

/// A target's pods, grouped by state.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct PodGroups<'a> {
    /// Number of ready pods with a sample.
    pub ready: usize,
    /// Pods that are not ready yet. Their samples are ignored.
    pub unready: Vec<&'a str>,
    /// Pods without a sample.
    pub missing: Vec<&'a str>,
    /// Terminating and failed pods.
    pub leaving: Vec<&'a str>,
}

impl<'a> PodGroups<'a> {
    /// Only CPU samples of young pods are ignored, since startup uses more CPU than serving.
    pub(crate) fn classify(
        pods: &'a [Arc<CachedPod>],
        samples: &PodSamples,
        is_cpu: bool,
        startup: StartupPeriods,
        now: Timestamp,
    ) -> PodGroups<'a> {
        let mut groups = PodGroups::default();
        for pod in pods {
            let name = pod.name();
            if pod.is_deleting() || pods::phase(pod) == "Failed" {
                groups.leaving.push(name);
            } else if pods::phase(pod) == "Pending" {
                groups.unready.push(name);
            } else if let Some(sample) = samples.get(name) {
                if is_cpu && is_unready(pod, sample.at, sample.window, startup, now) {
                    groups.unready.push(name);
                } else {
                    groups.ready += 1;
                }
            } else {
                groups.missing.push(name);
            }
        }
        groups
    }
}

fn is_unready(pod: &CachedPod, measured: Timestamp, window: Duration, startup: StartupPeriods, now: Timestamp) -> bool {
    let (Some(ready), Some(started)) = (&pod.ready, pod.started) else {
        return true;
    };
    let is_false = ready.status == "False";
    let since = ready.last_transition_time.as_ref().map(|time| time.0);
    if elapsed(started, now) < startup.cpu_initialization_period {
        is_false || since.is_some_and(|since| measured < since || elapsed(since, measured) < window)
    } else {
        is_false && since.is_none_or(|since| elapsed(started, since) < startup.initial_readiness_delay)
    }
}

/// The number of running, ready pods.
pub(crate) fn ready_pod_count(pods: &[Arc<CachedPod>]) -> Result<usize, String> {
    if pods.is_empty() {
        return Err(
            "unable to calculate ready pods: no pods returned by selector while calculating replica count".into(),
        );
    }
    let serves = |pod: &&Arc<CachedPod>| pods::phase(pod) == "Running" && pods::is_ready(pod);
    Ok(pods.iter().filter(serves).count())
}

#[cfg(test)]
mod tests {
    use api::core::v1::Pod;

    use super::*;
    use crate::horizontal_pod_autoscaler::samples::PodSample;
    use kube_controller_manager_shared::testing::{ago, cached, deleting, now, pod, with_ready};

    const STARTUP_PERIODS: StartupPeriods = StartupPeriods {
        cpu_initialization_period: Duration::from_secs(120),
        initial_readiness_delay: Duration::from_secs(10),
    };

    /// A running pod that started and changed readiness the given number of seconds ago.
    fn running(started: i64, ready: bool, since: i64) -> Pod {
        let mut pod = with_ready(pod("a", "Running"), ready, since);
        pod.status.get_or_insert_default().start_time = Some(ago(started));
        pod
    }

    #[test]
    fn young_and_failed_pods_are_distinguished_from_slow_ones() {
        let sample = |seconds| PodSample {
            value: 1,
            at: ago(seconds).0,
            window: Duration::from_secs(30),
        };
        let mut unstarted = running(300, true, 290);
        unstarted.status.get_or_insert_default().start_time = None;
        let ready = "ready";
        let unready = "unready";
        let missing = "missing";
        let leaving = "leaving";
        for (what, pod, sample, cpu, other) in [
            ("a settled one", running(300, true, 290), Some(sample(0)), ready, ready),
            ("no figure", running(300, true, 290), None, missing, missing),
            ("not started", pod("a", "Pending"), Some(sample(0)), unready, unready),
            ("failed", pod("a", "Failed"), Some(sample(0)), leaving, leaving),
            (
                "going",
                deleting(running(300, true, 290)),
                Some(sample(0)),
                leaving,
                leaving,
            ),
            ("no condition", pod("a", "Running"), Some(sample(0)), unready, ready),
            ("no start", unstarted, Some(sample(0)), unready, ready),
            (
                "young, measured as it started",
                running(60, true, 20),
                Some(sample(0)),
                unready,
                ready,
            ),
            (
                "young, measured since it is ready",
                running(60, true, 40),
                Some(sample(5)),
                ready,
                ready,
            ),
            (
                "young and unready",
                running(60, false, 50),
                Some(sample(0)),
                unready,
                ready,
            ),
            (
                "old, never ready",
                running(300, false, 295),
                Some(sample(0)),
                unready,
                ready,
            ),
            (
                "old, once ready",
                running(300, false, 100),
                Some(sample(0)),
                ready,
                ready,
            ),
        ] {
            let pods = [cached(&pod)];
            let samples = sample.map(|sample| ("a".to_owned(), sample));
            let samples: PodSamples = samples.into_iter().collect();
            for (is_cpu, expected) in [(true, cpu), (false, other)] {
                let groups = PodGroups::classify(&pods, &samples, is_cpu, STARTUP_PERIODS, now());
                let found = match groups {
                    PodGroups { ready: 1, .. } => ready,
                    _ if !groups.unready.is_empty() => unready,
                    _ if !groups.missing.is_empty() => missing,
                    _ => leaving,
                };
                assert_eq!(found, expected, "{what}, CPU: {is_cpu}");
            }
        }
    }
}
