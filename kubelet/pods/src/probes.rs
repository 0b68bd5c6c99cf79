//! Liveness, readiness and startup probes, with one task per probe and running container. Results go to a shared map
//! that the pod's worker reads.

use super::decide::ProbeHealth;
use super::handler::{HandlerError, ProbeTarget};
use super::status::ContainerReadiness;
use super::status_reporter::StatusReporter;
use api::core::v1::{Container, Pod, Probe};
use api::messages::{LIVENESS_PROBE, READINESS_PROBE, STARTUP_PROBE};
use kubelet_base::cluster::{ClusterApi, EventKind};
use kubelet_base::metrics::Metrics;
use kubelet_base::runtime::CriClient;
use kubelet_base::runtime::model::{ObservedContainer as Seen, ObservedPod};
use kubelet_base::runtime::resources::is_sidecar;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio::task::AbortHandle;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ProbeKind {
    Liveness,
    Readiness,
    /// Delays the other two until it has succeeded once.
    Startup,
}

const FAST_RETRY_WINDOW_NANOS: i128 = 1_000_000_000;
const FAST_RETRY_INTERVAL: Duration = Duration::from_millis(50);

impl ProbeKind {
    fn name(self) -> &'static str {
        match self {
            Self::Liveness => LIVENESS_PROBE,
            Self::Readiness => READINESS_PROBE,
            Self::Startup => STARTUP_PROBE,
        }
    }
}

/// Counts consecutive results against the thresholds. Pure.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProbeThresholdState {
    good: Option<bool>,
    last: Option<bool>,
    run: i32,
}

impl ProbeThresholdState {
    /// `good` is the state before the first result.
    pub(crate) fn new(good: Option<bool>) -> Self {
        Self {
            good,
            last: None,
            run: 0,
        }
    }

    /// Records a result and returns the new state.
    pub(crate) fn record(&mut self, result: bool, success_threshold: i32, failure_threshold: i32) -> Option<bool> {
        self.run = if self.last == Some(result) {
            self.run.saturating_add(1)
        } else {
            1
        };
        self.last = Some(result);
        let threshold = if result { success_threshold } else { failure_threshold };
        if self.run >= threshold.max(1) {
            self.good = Some(result);
        }
        self.good
    }
}

/// Keyed by container ID and probe kind.
#[derive(Default)]
pub(super) struct ProbeResults(Mutex<BTreeMap<(String, ProbeKind), Option<bool>>>);

pub(crate) struct PodProbeManager {
    reporter: Arc<StatusReporter>,
    tasks: BTreeMap<(String, ProbeKind), AbortHandle>,
    runtime: CriClient,
    cluster: Arc<dyn ClusterApi>,
    metrics: Arc<Metrics>,
    changed: Arc<Notify>,
    /// The node's address, for host network pods.
    host_ip: Option<IpAddr>,
    /// The pod and its probed containers, for removing their metrics.
    counted: (Arc<Pod>, BTreeSet<(String, ProbeKind)>),
}

impl Drop for PodProbeManager {
    fn drop(&mut self) {
        self.tasks.values().for_each(AbortHandle::abort);
        let (pod, counted) = &self.counted;
        for (container, kind) in counted {
            self.metrics.probes.forget(pod, container, kind.name());
        }
    }
}

impl PodProbeManager {
    /// `changed` is notified whenever a probe's state changes.
    pub(super) fn new(
        reporter: Arc<StatusReporter>,
        runtime: CriClient,
        cluster: Arc<dyn ClusterApi>,
        metrics: Arc<Metrics>,
        changed: Arc<Notify>,
        host_ip: Option<IpAddr>,
    ) -> Self {
        Self {
            reporter,
            tasks: BTreeMap::new(),
            runtime,
            cluster,
            metrics,
            changed,
            host_ip,
            counted: Default::default(),
        }
    }

    /// Starts missing probes and stops those whose container is no longer running.
    pub(crate) fn reconcile(&mut self, pod: &Arc<Pod>, observed: &ObservedPod, ending: bool) {
        let spec = pod.spec.as_ref();
        let probed = spec.into_iter().flat_map(|spec| {
            spec.init_containers
                .iter()
                .flatten()
                .filter(|container| is_sidecar(container))
                .chain(&spec.containers)
        });
        let mut wanted = BTreeMap::new();
        for container in probed {
            let running = observed.running().find(|seen| seen.name == container.name);
            let Some(seen) = running else { continue };
            for (kind, probe) in probes_of(container) {
                // A terminating pod keeps its readiness probe for its endpoints, but nothing may restart it.
                if !ending || kind == ProbeKind::Readiness {
                    wanted.insert((seen.id.clone(), kind), (container, probe, seen));
                }
            }
        }
        self.tasks.retain(|key, task| {
            let keep = wanted.contains_key(key);
            if !keep {
                task.abort();
                self.reporter.board.0.lock().remove(key);
            }
            keep
        });
        for (key, (container, probe, seen)) in wanted {
            if !self.tasks.contains_key(&key) {
                let task = self.start(pod, observed, container, probe, seen, key.1);
                self.counted.0 = pod.clone();
                self.counted.1.insert((container.name.clone(), key.1));
                self.tasks.insert(key, task);
            }
        }
    }

    fn start(
        &self,
        pod: &Arc<Pod>,
        observed: &ObservedPod,
        container: &Container,
        probe: &Probe,
        seen: &Seen,
        kind: ProbeKind,
    ) -> AbortHandle {
        let first = initial_state(pod, seen, kind);
        self.reporter.board.0.lock().insert((seen.id.clone(), kind), first);
        let ip = observed
            .sandbox()
            .and_then(|sandbox| sandbox.ips.first())
            .and_then(|ip| ip.parse().ok());
        let is_on_host = pod.spec.as_ref().and_then(|spec| spec.host_network) == Some(true);
        let run = ProbeWorker {
            reporter: self.reporter.clone(),
            changed: self.changed.clone(),
            cluster: self.cluster.clone(),
            metrics: self.metrics.clone(),
            pod: pod.clone(),
            target: ProbeTarget {
                runtime: self.runtime.clone(),
                id: seen.id.clone(),
                ip: ip.or(self.host_ip.filter(|_| is_on_host)),
                container: Arc::new(container.clone()),
            },
            probe: probe.clone(),
            kind,
            gated: container.startup_probe.is_some() && kind != ProbeKind::Startup,
            started_at: seen.started_at,
        };
        daemon::spawn(run.run(ProbeThresholdState::new(first))).abort_handle()
    }

    /// The results as input for `decide`.
    pub(crate) fn health(&self) -> ProbeHealth {
        let mut health = ProbeHealth::default();
        for ((id, kind), good) in self.reporter.board.0.lock().iter() {
            match (kind, good) {
                (ProbeKind::Liveness, Some(false)) => health.dead.insert(id.clone()),
                (ProbeKind::Startup, Some(false)) => {
                    health.unstartable.insert(id.clone()) | health.starting.insert(id.clone())
                }
                (ProbeKind::Startup, None) => health.starting.insert(id.clone()),
                _ => false,
            };
        }
        health
    }

    /// The results as input for the pod's status. A container without a probe passes.
    pub(crate) fn readiness(&self, observed: &ObservedPod) -> ContainerReadiness {
        self.reporter.board.readiness(observed)
    }
}

impl ProbeResults {
    /// Stores a probe's state and returns whether it changed.
    pub(super) fn set(&self, id: &str, kind: ProbeKind, good: Option<bool>) -> bool {
        self.0.lock().insert((id.to_owned(), kind), good) != Some(good)
    }

    /// `None` if the container has neither a startup nor a readiness probe.
    pub(super) fn started_and_ready(&self, id: &str) -> Option<(bool, bool)> {
        let results = self.0.lock();
        let [startup, readiness] =
            [ProbeKind::Startup, ProbeKind::Readiness].map(|kind| results.get(&(id.to_owned(), kind)));
        let passes = |good: Option<&Option<bool>>| good.is_none_or(|good| *good == Some(true));
        let is_asked = startup.or(readiness).is_some();
        is_asked.then(|| (passes(startup), passes(startup) && passes(readiness)))
    }

    pub(super) fn readiness(&self, observed: &ObservedPod) -> ContainerReadiness {
        let results = self.0.lock();
        let passes = |id: &str, kind| {
            results
                .get(&(id.to_owned(), kind))
                .is_none_or(|good| *good == Some(true))
        };
        let mut readiness = ContainerReadiness::default();
        for seen in observed.running() {
            if passes(&seen.id, ProbeKind::Startup) {
                readiness.started.insert(seen.id.clone());
                if passes(&seen.id, ProbeKind::Readiness) {
                    readiness.ready.insert(seen.id.clone());
                }
            }
        }
        readiness
    }
}

fn probes_of(container: &Container) -> impl Iterator<Item = (ProbeKind, &Probe)> {
    let all = [
        (ProbeKind::Liveness, &container.liveness_probe),
        (ProbeKind::Readiness, &container.readiness_probe),
        (ProbeKind::Startup, &container.startup_probe),
    ];
    all.into_iter()
        .filter_map(|(kind, probe)| Some((kind, probe.as_ref()?)))
}

/// The state before the first result. A container that the API shows as ready or started stays so, since only the
/// kubelet restarted.
fn initial_state(pod: &Pod, seen: &Seen, kind: ProbeKind) -> Option<bool> {
    let status = pod.status.as_ref();
    let reported = status.and_then(|status| {
        let mut all = status
            .container_statuses
            .iter()
            .chain(&status.init_container_statuses)
            .flatten();
        all.find(|reported| {
            reported
                .container_id
                .as_deref()
                .is_some_and(|id| id.ends_with(&seen.id))
        })
    });
    match kind {
        ProbeKind::Liveness => Some(true),
        ProbeKind::Readiness => Some(reported.is_some_and(|reported| reported.ready)),
        ProbeKind::Startup => reported
            .and_then(|reported| reported.started)
            .filter(|started| *started),
    }
}

struct ProbeWorker {
    reporter: Arc<StatusReporter>,
    changed: Arc<Notify>,
    cluster: Arc<dyn ClusterApi>,
    metrics: Arc<Metrics>,
    pod: Arc<Pod>,
    target: ProbeTarget,
    probe: Probe,
    kind: ProbeKind,
    gated: bool,
    started_at: i64,
}

impl ProbeWorker {
    async fn run(self, mut verdict: ProbeThresholdState) {
        let seconds =
            |value: Option<i32>, default: u64| Duration::from_secs(value.map_or(default, |v| v.max(0) as u64));
        let period = seconds(self.probe.period_seconds, 10).max(Duration::from_secs(1));
        let delay = seconds(self.probe.initial_delay_seconds, 0);
        let age = jiff::Timestamp::now()
            .as_nanosecond()
            .saturating_sub(i128::from(self.started_at));
        let age = Duration::from_nanos(u64::try_from(age).unwrap_or(0));
        tokio::time::sleep(delay.saturating_sub(age)).await;
        loop {
            if self.kind == ProbeKind::Startup && verdict.good == Some(true) {
                return;
            }
            if self.gated && !self.startup_passed() {
                // Poll quickly, so that the startup probe's success is noticed promptly.
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
            let started = Instant::now();
            // Boxed, so that a waiting probe does not hold the memory of a request.
            let result = match Box::pin(self.probe_once()).await {
                Err(error @ HandlerError::Unknown(_)) => {
                    // The runtime may be restarting, so this does not count as a result.
                    self.record_event(
                        &format!("probe errored and resulted in unknown state: {error}"),
                        "Unhealthy",
                    );
                    tokio::time::sleep(period).await;
                    continue;
                }
                result => result,
            };
            if result.is_err() && verdict.good == Some(false) && self.is_in_fast_retry_window() {
                // The server may be just about to listen; retry quickly instead of losing a whole period.
                tokio::time::sleep(FAST_RETRY_INTERVAL).await;
                continue;
            }
            let (container, kind) = (&self.target.container.name, self.kind.name());
            self.metrics
                .probes
                .record(&self.pod, container, kind, result.is_ok(), started.elapsed());
            match &result {
                Ok(None) => {}
                Ok(Some(warning)) => self.record_event(&format!("probe warning: {warning}"), "ProbeWarning"),
                Err(error) => self.record_event(&format!("probe failed: {error}"), "Unhealthy"),
            }
            let (good, bad) = (
                self.probe.success_threshold.unwrap_or(1),
                self.probe.failure_threshold.unwrap_or(3),
            );
            let now = verdict.record(result.is_ok(), good, bad);
            if self.reporter.board.set(&self.target.id, self.kind, now) {
                self.reporter.probes_changed();
                self.changed.notify_one();
            }
            let given_up = now == Some(false) && self.kind != ProbeKind::Readiness;
            if given_up {
                // The container is being restarted, and its replacement gets new probes.
                return;
            }
            tokio::time::sleep(period).await;
        }
    }

    fn record_event(&self, what: &str, reason: &str) {
        let message = format!("{} {what}", self.kind.name());
        let container = &self.target.container.name;
        self.cluster
            .container_event(&self.pod, container, EventKind::Warning, reason, &message);
    }

    /// Whether this is a readiness probe in the container's first second, when failures are not meaningful yet.
    fn is_in_fast_retry_window(&self) -> bool {
        let age = jiff::Timestamp::now()
            .as_nanosecond()
            .saturating_sub(i128::from(self.started_at));
        self.kind == ProbeKind::Readiness && (0..FAST_RETRY_WINDOW_NANOS).contains(&age)
    }

    fn startup_passed(&self) -> bool {
        let results = self.reporter.board.0.lock();
        results
            .get(&(self.target.id.clone(), ProbeKind::Startup))
            .is_none_or(|good| *good == Some(true))
    }

    /// Runs the probe once. A success may carry a warning.
    async fn probe_once(&self) -> Result<Option<String>, HandlerError> {
        let timeout = Duration::from_secs(self.probe.timeout_seconds.map_or(1, |seconds| seconds.max(1) as u64));
        let probe = &self.probe;
        if let Some(action) = &probe.exec {
            self.target.exec(action, timeout).await.map(|_| None)
        } else if let Some(action) = &probe.http_get {
            self.target.http(action, timeout).await
        } else if let Some(action) = &probe.tcp_socket {
            self.target.tcp(action, timeout).await.map(|()| None)
        } else if let Some(action) = &probe.grpc {
            self.target.grpc(action, timeout).await.map(|()| None)
        } else {
            Err(HandlerError::Unknown("missing probe handler".into()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thresholds_count_consecutive_results() {
        let mut verdict = ProbeThresholdState::new(Some(true));
        let results = [false, false, true, false, false, false, true, true];
        let seen: Vec<_> = results.map(|result| verdict.record(result, 2, 3)).into();
        let expected = [true, true, true, true, true, false, false, true].map(Some);
        assert_eq!(seen, expected);
        let mut startup = ProbeThresholdState::new(None);
        assert_eq!(startup.record(false, 1, 3), None);
        assert_eq!(startup.record(true, 1, 3), Some(true));
    }
}
