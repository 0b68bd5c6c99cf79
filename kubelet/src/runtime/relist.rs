//! The PLEG relist: detects runtime changes by comparing one cheap listing of sandboxes and containers with the
//! previous one.
//!
//! Runs immediately after an event (`events`), otherwise every second. Reports only the UIDs of changed pods.

use super::CriClient;
use super::model::ObservedContainerState;
use crate::metrics::Metrics;
use daemon::health::PlanLog;
use parking_lot::Mutex;
use proto::cri;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// Upstream's relist period. With events, it is only a fallback.
const RELIST_PERIOD: Duration = Duration::from_secs(1);
/// An older relist makes the node NotReady, as in upstream's PLEG check.
const HEALTH_THRESHOLD_SECONDS: u64 = 180;

/// The states of a pod's sandboxes and containers, by ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct PodListing(BTreeMap<String, u8>);

/// Keyed by pod UID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct RuntimeListing(HashMap<String, PodListing>);

impl RuntimeListing {
    fn from_lists(sandboxes: &[cri::PodSandbox], containers: &[cri::Container]) -> Self {
        let mut pods: HashMap<String, PodListing> = HashMap::new();
        let uid = |labels: &HashMap<String, String>| labels.get(super::labels::POD_UID).cloned();
        for sandbox in sandboxes {
            let Some(uid) = uid(&sandbox.labels) else { continue };
            pods.entry(uid)
                .or_default()
                .0
                .insert(sandbox.id.clone(), 10 + sandbox.state as u8);
        }
        for container in containers {
            let Some(uid) = uid(&container.labels) else { continue };
            pods.entry(uid)
                .or_default()
                .0
                .insert(container.id.clone(), container.state as u8);
        }
        Self(pods)
    }

    fn changed_pods(&self, next: &Self) -> BTreeSet<String> {
        let uids = self.0.keys().chain(next.0.keys());
        uids.filter(|uid| self.0.get(*uid) != next.0.get(*uid))
            .cloned()
            .collect()
    }
}

pub struct Relister {
    wake: Arc<Notify>,
    last: Mutex<Instant>,
}

impl Default for Relister {
    fn default() -> Self {
        Self {
            wake: Arc::new(Notify::new()),
            last: Mutex::new(Instant::now()),
        }
    }
}

impl Relister {
    /// Notifying this triggers an immediate relist.
    pub fn trigger(&self) -> Arc<Notify> {
        self.wake.clone()
    }

    /// Whether a relist has succeeded recently.
    pub(crate) fn healthy(&self) -> Result<(), String> {
        let age = self.last.lock().elapsed().as_secs();
        if age <= HEALTH_THRESHOLD_SECONDS {
            return Ok(());
        }
        Err(format!(
            "PLEG is not healthy: pleg was last seen active {age}s ago; threshold is {HEALTH_THRESHOLD_SECONDS}s"
        ))
    }

    /// Relists until `stop`, calling `changed` for each changed pod.
    pub async fn run(
        &self,
        runtime: CriClient,
        metrics: Arc<Metrics>,
        changed: impl Fn(&str),
        stop: CancellationToken,
    ) {
        let mut seen = RuntimeListing::default();
        let plan_log = PlanLog::new("list containers", "check that the container runtime is running");
        let mut last_start: Option<Instant> = None;
        loop {
            if let Some(before) = last_start.replace(Instant::now()) {
                metrics.relist_interval.observe(before.elapsed().as_secs_f64());
            }
            let timer = metrics.relist.start_timer();
            let attempt = plan_log.attempt();
            match tokio::try_join!(runtime.list_sandboxes(None), runtime.list_containers(None)) {
                Ok((sandboxes, containers)) => {
                    plan_log.succeeded();
                    let next = RuntimeListing::from_lists(&sandboxes, &containers);
                    seen.changed_pods(&next).iter().for_each(|uid| changed(uid));
                    seen = next;
                    update_metrics(&metrics, &sandboxes, &containers);
                    *self.last.lock() = Instant::now();
                    metrics.relist_last_seen.set(jiff::Timestamp::now().as_second() as f64);
                }
                Err(error) => plan_log.failed(&error),
            }
            drop(attempt);
            timer.observe_duration();
            tokio::select! {
                () = self.wake.notified() => {}
                () = tokio::time::sleep(RELIST_PERIOD) => {}
                () = stop.cancelled() => return,
            }
        }
    }
}

fn update_metrics(metrics: &Metrics, sandboxes: &[cri::PodSandbox], containers: &[cri::Container]) {
    let ready = sandboxes
        .iter()
        .filter(|sandbox| sandbox.state == cri::PodSandboxState::SandboxReady as i32);
    metrics.running_pods.set(ready.count() as i64);
    for (state, label) in [
        (ObservedContainerState::Created, "created"),
        (ObservedContainerState::Running, "running"),
        (ObservedContainerState::Exited, "exited"),
        (ObservedContainerState::Unknown, "unknown"),
    ] {
        let count = containers
            .iter()
            .filter(|container| ObservedContainerState::from_cri(container.state) == state)
            .count();
        metrics.containers.with_label_values(&[label]).set(count as i64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn container(id: &str, uid: &str, state: cri::ContainerState) -> cri::Container {
        cri::Container {
            id: id.into(),
            state: state as i32,
            labels: [(super::super::labels::POD_UID.to_owned(), uid.to_owned())].into(),
            ..Default::default()
        }
    }

    #[test]
    fn change_is_reported_only_for_its_pod() {
        use cri::ContainerState::{ContainerExited, ContainerRunning};
        let before = RuntimeListing::from_lists(
            &[],
            &[
                container("1", "a", ContainerRunning),
                container("2", "b", ContainerRunning),
            ],
        );
        let after = RuntimeListing::from_lists(
            &[],
            &[
                container("1", "a", ContainerExited),
                container("2", "b", ContainerRunning),
            ],
        );
        assert_eq!(before.changed_pods(&after).into_iter().collect::<Vec<_>>(), ["a"]);
        assert!(after.changed_pods(&after).is_empty());
        let gone = RuntimeListing::from_lists(&[], &[container("2", "b", ContainerRunning)]);
        assert_eq!(after.changed_pods(&gone).into_iter().collect::<Vec<_>>(), ["a"]);
    }
}
