//! The PLEG relist: detects runtime changes by comparing one cheap listing of sandboxes and containers with the
//! previous one.
//!
//! Runs after an event (`events`), and periodically. Reports only the UIDs of changed pods.

use super::CriClient;
use super::events::EventStreamState;
use super::model::ObservedContainerState;
use crate::metrics::Metrics;
use daemon::health::PlanLog;
use parking_lot::Mutex;
use proto::cri;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Upstream's relist period.
const RELIST_PERIOD: Duration = Duration::from_secs(1);
/// The period while the event stream is open and idle. It bounds the delay after a lost event.
const QUIET_RELIST_PERIOD: Duration = Duration::from_secs(5);
/// The time after the last activity until that period applies. containerd 1.6 sends an exit event before its listing
/// shows the exit.
const QUIET_AFTER: Duration = Duration::from_secs(10);
/// A relist is followed by a pause of this many times its duration. Each starting container and each exec probe causes
/// events, which would otherwise keep a busy runtime listing without a break.
const PAUSE_FACTOR: u32 = 9;
/// An older relist makes the node NotReady, as in upstream's PLEG check.
const HEALTH_THRESHOLD_SECONDS: u64 = 180;

/// The states of a pod's sandboxes and containers, by ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct PodListing {
    sandboxes: BTreeMap<String, cri::PodSandboxState>,
    containers: BTreeMap<String, cri::ContainerState>,
}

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
                .sandboxes
                .insert(sandbox.id.clone(), sandbox.state());
        }
        for container in containers {
            let Some(uid) = uid(&container.labels) else { continue };
            pods.entry(uid)
                .or_default()
                .containers
                .insert(container.id.clone(), container.state());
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

/// The time from the end of one relist to the next.
struct RelistDelay {
    /// The delay if an event arrives.
    min: Duration,
    /// The delay without an event.
    max: Duration,
}

impl RelistDelay {
    /// `quiet_for` is the time since the last event, change or failure.
    fn new(relist_duration: Duration, stream: EventStreamState, quiet_for: Duration) -> Self {
        let is_quiet = stream == EventStreamState::Open && quiet_for >= QUIET_AFTER;
        Self {
            min: RELIST_PERIOD.min(relist_duration * PAUSE_FACTOR),
            max: if is_quiet { QUIET_RELIST_PERIOD } else { RELIST_PERIOD },
        }
    }

    /// Returns whether an event arrived.
    async fn wait(&self, events: &mut watch::Receiver<EventStreamState>) -> bool {
        tokio::time::sleep(self.min).await;
        tokio::time::timeout(self.max - self.min, events.changed())
            .await
            .is_ok()
    }
}

pub struct Relister {
    events: watch::Sender<EventStreamState>,
    last: Mutex<Instant>,
}

impl Default for Relister {
    fn default() -> Self {
        Self {
            events: watch::Sender::new(EventStreamState::Closed),
            last: Mutex::new(Instant::now()),
        }
    }
}

impl Relister {
    /// Each value that is sent triggers a relist.
    pub fn trigger(&self) -> watch::Sender<EventStreamState> {
        self.events.clone()
    }

    /// Whether a relist has succeeded recently.
    pub fn healthy(&self) -> Result<(), String> {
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
        let mut events = self.events.subscribe();
        let mut last_activity = Instant::now();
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
                    for uid in seen.changed_pods(&next) {
                        changed(&uid);
                        last_activity = Instant::now();
                    }
                    seen = next;
                    update_metrics(&metrics, &sandboxes, &containers);
                    *self.last.lock() = Instant::now();
                    metrics.relist_last_seen.set(jiff::Timestamp::now().as_second() as f64);
                }
                Err(error) => {
                    plan_log.failed(&error);
                    last_activity = Instant::now();
                }
            }
            drop(attempt);
            let duration = Duration::from_secs_f64(timer.stop_and_record());
            let delay = RelistDelay::new(duration, *events.borrow(), last_activity.elapsed());
            let Some(has_event) = stop.run_until_cancelled(delay.wait(&mut events)).await else {
                return;
            };
            if has_event {
                last_activity = Instant::now();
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
    fn relists_are_rare_only_while_events_would_report_a_change() {
        use EventStreamState::{Closed, Open};
        for (relist_millis, stream, quiet_seconds, expected_millis) in [
            (1, Open, 0, (9, 1000)),
            (1, Open, 9, (9, 1000)),
            (1, Open, 10, (9, 5000)),
            (1, Closed, 3600, (9, 1000)),
            (50, Open, 0, (450, 1000)),
            (120_000, Open, 0, (1000, 1000)),
        ] {
            let relist = Duration::from_millis(relist_millis);
            let delay = RelistDelay::new(relist, stream, Duration::from_secs(quiet_seconds));
            assert_eq!((delay.min.as_millis(), delay.max.as_millis()), expected_millis);
        }
    }

    #[tokio::test]
    async fn events_during_a_relist_cause_one_more() {
        let (sender, mut events) = watch::channel(EventStreamState::Open);
        let delay = RelistDelay {
            min: Duration::ZERO,
            max: Duration::ZERO,
        };
        sender.send_replace(EventStreamState::Open);
        sender.send_replace(EventStreamState::Open);
        assert!(delay.wait(&mut events).await);
        assert!(!delay.wait(&mut events).await);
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
