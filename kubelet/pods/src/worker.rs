//! A pod's worker: observe, decide, act, report, then wait for a change. `stage` tracks its progress. The actions are
//! in `sandboxes`, `start`, `apply_resize`, `stop` and `terminate`, and reporting is in `publish`. Volumes have their
//! own task.

use super::PodWorkerDeps;
use super::admit::AdmissionRejection;
use super::decide::{self, PodActions, PodSyncInputs};
use super::interactive;
use super::probes::PodProbeManager;
use super::resize;
use super::sandboxes;
use super::stage::{PodStage, PodStageEvent};
use super::status::WaitingState;
use super::status_reporter::StatusReporter;
use super::storage;
use super::workers::PodUpdate;
use crate::shutdown;
use api::core::v1::Pod;
use daemon::backoff::Backoff;
use daemon::failure_log::FailureLog;
use jiff::{SignedDuration, Timestamp};
use kubelet_base::backoff::RestartBackoff;
use kubelet_base::clock::ClockJumpDetector;
use kubelet_base::cluster::{ClusterApiError, EventKind};
use kubelet_base::cpus::CpuSet;
use kubelet_base::pacing::WritePacer;
use kubelet_base::pinning::Assignments;
use kubelet_base::pod_source;
use kubelet_base::priority::is_critical;
use kubelet_base::runtime::model::ObservedPod;
use kubelet_base::runtime::sandbox::format_pod;
use kubelet_volumes::manager::VolumeManager;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use traces::{Span, SpanKind};

/// How often a deferred resize or an assignment of CPUs is retried, since capacity may have been freed.
const RESIZE_RETRY_INTERVAL: SignedDuration = SignedDuration::from_secs(10);
const ADMISSION_RETRY_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub(super) enum SyncOutcome {
    Again,
    Wait(Option<Timestamp>),
    Gone,
}

pub(super) struct PodWorker {
    pub(super) deps: Arc<PodWorkerDeps>,
    /// The pod with its allocated resources, which may differ from the desired ones.
    pub(super) pod: Arc<Pod>,
    /// The pod as in the API, with the desired resources.
    pub(super) wanted: Arc<Pod>,
    /// The pod as last admitted.
    pub(super) granted: Option<Arc<Pod>>,
    pub(super) in_force: resize::AppliedResources,
    pub(super) resizing: resize::ResizeProgress,
    /// Logs sync errors.
    pub(super) failure_log: FailureLog,
    pub(super) updates: watch::Receiver<PodUpdate>,
    pub(super) changed: Arc<Notify>,
    pub(super) observed: ObservedPod,
    pub(super) probes: PodProbeManager,
    /// By container name.
    pub(super) backoffs: BTreeMap<String, RestartBackoff>,
    /// For each name, the container whose exit was last counted for the backoff.
    pub(super) counted: BTreeMap<String, String>,
    /// By container name; "" is the sandbox.
    pub(super) retry_at: BTreeMap<String, Timestamp>,
    /// Consecutive sandbox creation failures.
    pub(super) failures: u32,
    /// The sandbox has a user namespace, and no container has tried to start in it yet.
    pub(super) has_new_user_namespace: bool,
    pub(super) waiting: BTreeMap<String, WaitingState>,
    /// The volume manager, started after admission.
    pub(super) volume_manager: Option<VolumeManager>,
    pub(super) reporter: Arc<StatusReporter>,
    pub(super) first_seen: Timestamp,
    clock: ClockJumpDetector,
    pub(super) stage: PodStage,
    /// Containers whose preStop hook ran.
    pub(super) pre_stopped: Mutex<BTreeSet<String>>,
    /// Stopped sandboxes, with the time at which to retry.
    pub(super) stopped: Mutex<BTreeMap<String, Timestamp>>,
    /// When the pod's storage is measured next.
    pub(super) measure_at: Timestamp,
    /// Paces the deletion of the pod's object, from the first attempt on.
    pub(super) deletion: Option<WritePacer>,
    pub(super) cleanup_backoff: Backoff,
    /// Held while the runtime creates a sandbox or starts a container. Cancelling such a call makes containerd leak a
    /// shim and report a start error, so termination waits for it.
    pub(super) uninterrupted: Arc<tokio::sync::Mutex<()>>,
    /// The CPUs that running containers were last moved to, by container ID.
    pub(super) cpusets: BTreeMap<String, CpuSet>,
    cpu_changes: watch::Receiver<Assignments>,
    /// Signalled by device plugins and by DRA drivers.
    device_changes: [watch::Receiver<()>; 2],
    /// Whether the start latency has been recorded.
    has_started: bool,
}

impl PodWorker {
    pub(super) fn new(deps: Arc<PodWorkerDeps>, updates: watch::Receiver<PodUpdate>, changed: Arc<Notify>) -> Self {
        let pod = updates.borrow().pod.clone();
        let reporter = Arc::new(StatusReporter::new(
            deps.statuses.clone(),
            deps.mirrors.clone(),
            deps.pods_api.clone(),
        ));
        let probes = PodProbeManager::new(
            reporter.clone(),
            deps.runtime.clone(),
            deps.cluster.clone(),
            deps.metrics.clone(),
            changed.clone(),
            deps.node.ip.parse().ok(),
        );
        let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
        let stage = PodStage::initial(phase);
        Self {
            cpusets: BTreeMap::new(),
            cpu_changes: deps.pinning.changes(),
            device_changes: [deps.devices.changes(), deps.claims.health_changes()],
            deps,
            wanted: pod.clone(),
            pod,
            granted: None,
            in_force: resize::AppliedResources::default(),
            resizing: resize::ResizeProgress::default(),
            failure_log: FailureLog::new("cannot run a pod", "see its events and its status"),
            updates,
            changed,
            observed: ObservedPod::default(),
            probes,
            backoffs: BTreeMap::new(),
            counted: BTreeMap::new(),
            clock: ClockJumpDetector::default(),
            retry_at: BTreeMap::new(),
            failures: 0,
            has_new_user_namespace: false,
            waiting: BTreeMap::new(),
            volume_manager: None,
            reporter,
            first_seen: Timestamp::now(),
            stage,
            pre_stopped: Mutex::default(),
            stopped: Mutex::default(),
            measure_at: Timestamp::now()
                .checked_add(storage::CHECK_PERIOD)
                .unwrap_or(Timestamp::MAX),
            deletion: None,
            // The maximum is low, because a replacement pod may be waiting for the volumes or devices.
            cleanup_backoff: Backoff::new(Duration::from_secs(1), Duration::from_secs(10)),
            uninterrupted: Arc::default(),
            has_started: false,
        }
    }

    pub(super) fn uid(&self) -> String {
        self.pod.metadata.uid.clone().unwrap_or_default()
    }

    /// Runs until the pod is fully cleaned up. The steps are boxed, so that a waiting worker does not hold their memory.
    pub(super) async fn run(mut self) {
        let failure_log = FailureLog::new(
            "inspect a pod's containers",
            "check that the container runtime is running",
        );
        loop {
            let update = self.updates.borrow_and_update().clone();
            self.update_pod(update.pod);
            if self.clock.has_jumped() {
                self.reset_timers();
            }
            let is_gone = update.gone;
            self.transition(if is_gone || self.is_deleted() {
                PodStageEvent::Deleted
            } else {
                PodStageEvent::Wanted
            });
            if let Some(eviction) = update.eviction {
                self.transition(PodStageEvent::Evicted(eviction));
            }
            if let Err(error) = Box::pin(self.observe()).await {
                failure_log.failed(&error);
                self.wait(Timestamp::now().checked_add(RETRY_INTERVAL).ok()).await;
                continue;
            }
            failure_log.succeeded();
            Box::pin(self.release_dead_sandboxes()).await;
            let timer = self.deps.metrics.pod_worker.with_label_values(&["sync"]).start_timer();
            let next = match self.stage {
                PodStage::Arriving => Box::pin(self.sync_arriving()).await,
                PodStage::Running => Box::pin(self.sync_running()).await,
                PodStage::Ending(_) | PodStage::Cleared(_) | PodStage::Gone(_) => {
                    Box::pin(self.sync_terminating(is_gone || self.should_recreate())).await
                }
            };
            timer.observe_duration();
            self.deps.synced.succeeded();
            match next {
                SyncOutcome::Again => {}
                SyncOutcome::Wait(until) => self.wait(until).await,
                SyncOutcome::Gone => return,
            }
        }
    }

    pub(super) fn transition(&mut self, event: PodStageEvent) {
        // The placeholder is never observed.
        self.stage = std::mem::replace(&mut self.stage, PodStage::Arriving).transition(event);
    }

    /// Whether a static pod was stopped for a shutdown that was cancelled. It must be removed completely so that it
    /// starts again, since no controller recreates it.
    fn should_recreate(&self) -> bool {
        let reason = self.stage.termination_cause().and_then(|why| Some(why.failure()?.0));
        let by_shutdown = matches!(reason, Some(shutdown::TERMINATED_REASON | shutdown::REJECTED_REASON));
        by_shutdown && pod_source::is_static(&self.pod) && !*self.deps.admission.is_shutting_down.borrow()
    }

    /// After a clock jump, wall clock deadlines are wrong, so everything is retried now.
    fn reset_timers(&mut self) {
        tracing::info!(
            pod = format_pod(&self.pod),
            "the system clock jumped; resetting backoffs and retry timers"
        );
        self.retry_at.clear();
        self.backoffs.clear();
        self.stopped.lock().retain(|_, again| *again == Timestamp::MAX);
        self.measure_at = Timestamp::now();
    }

    fn update_pod(&mut self, object: Arc<Pod>) {
        for name in kubelet_base::backoff::reset_by_update(&self.wanted, &object) {
            self.backoffs.remove(name);
            self.retry_at.remove(name);
        }
        self.pod = match &self.granted {
            Some(granted) if resize::differs(&object, granted) => Arc::new(resize::with_resources_of(&object, granted)),
            _ => object.clone(),
        };
        self.wanted = object;
        if let Some(volume_manager) = &self.volume_manager {
            volume_manager.update_pod(&self.pod);
        }
    }

    pub(super) fn is_deleted(&self) -> bool {
        self.pod.metadata.deletion_timestamp.is_some()
    }

    pub(super) async fn observe(&mut self) -> Result<(), kubelet_base::runtime::CriError> {
        self.observed = self.deps.runtime.observe(&self.uid(), &self.observed).await?;
        self.mark_superseded();
        Ok(())
    }

    async fn wait(&mut self, until: Option<Timestamp>) {
        if self.clock.has_jumped() {
            // `until` may be from before the jump.
            return self.reset_timers();
        }
        let pause = until.map_or(Duration::from_secs(3600), |until| {
            Duration::try_from(until.duration_since(Timestamp::now())).unwrap_or(Duration::ZERO)
        });
        let changed = self.changed.clone();
        let mut network = self.deps.network_ready.clone();
        network.mark_unchanged();
        let statuses = self.reporter.last_status().and_then(|status| status.container_statuses);
        let has_devices = statuses
            .iter()
            .flatten()
            .any(|status| status.allocated_resources_status.is_some());
        let [plugins, drivers] = &mut self.device_changes;
        tokio::select! {
            () = changed.notified() => {}
            _ = self.updates.changed() => {}
            _ = network.changed() => {}
            Ok(()) = self.cpu_changes.changed() => {}
            Ok(()) = plugins.changed(), if has_devices => {}
            Ok(()) = drivers.changed(), if has_devices => {}
            () = tokio::time::sleep(pause) => {}
        }
    }

    /// Runs admission and, if it succeeds, the first sync.
    async fn sync_arriving(&mut self) -> SyncOutcome {
        // The pod may be back after a spurious deletion.
        self.deps.admission.pod_workers.set_finished(&self.uid(), false);
        // Read before admission, because they may be released just after they have caused a rejection.
        let has_stale_allocations = self.deps.has_stale_allocations();
        // A critical pod may wait for preempted pods.
        let ended = self.termination_requested();
        let outcome = tokio::select! {
            outcome = self.admit() => outcome,
            () = ended => return SyncOutcome::Again,
        };
        match outcome {
            Ok(Ok(())) => {
                self.transition(PodStageEvent::Admitted);
                self.sync_running().await
            }
            Ok(Err(refusal)) if has_stale_allocations && refusal.depends_on_other_pods() => {
                let message = format!(
                    "Waiting for deleted pods to release their resources: {}",
                    refusal.message
                );
                self.record_warning("AdmissionDeferred", &message);
                SyncOutcome::Wait(Timestamp::now().checked_add(ADMISSION_RETRY_INTERVAL).ok())
            }
            Ok(Err(refusal)) => {
                self.record_warning(&refusal.reason, &refusal.message);
                let message = format!("Pod was rejected: {}", refusal.message);
                self.transition(PodStageEvent::Refused((refusal.reason, message)));
                SyncOutcome::Again
            }
            Err(error) => {
                self.record_sync_error("get the Node", &error);
                SyncOutcome::Wait(Timestamp::now().checked_add(RETRY_INTERVAL).ok())
            }
        }
    }

    async fn sync_running(&mut self) -> SyncOutcome {
        self.start_volume_manager();
        let now = Timestamp::now();
        if self.exceeds_attachment_limit() {
            return SyncOutcome::Again;
        }
        let deadline = self.deadline();
        if deadline
            .is_some_and(|deadline| deadline <= now && !decide::was_done_before(&self.pod, &self.observed, deadline))
        {
            let message = "Pod was active on the node longer than the specified deadline";
            self.deps
                .cluster
                .event(&self.pod, EventKind::Normal, "DeadlineExceeded", message);
            self.transition(PodStageEvent::Overdue(("DeadlineExceeded".into(), message.into())));
            return SyncOutcome::Again;
        }
        let ended = self.termination_requested();
        let evicted = tokio::select! {
            evicted = self.check_storage(now) => evicted,
            () = ended => true,
        };
        if evicted {
            return SyncOutcome::Again;
        }
        if let Err(error) = self.restart_all_if_triggered() {
            self.record_sync_error("record the restart of all containers", &error);
            return SyncOutcome::Wait(now.checked_add(RETRY_INTERVAL).ok());
        }
        let ended = self.termination_requested();
        tokio::select! {
            () = self.resize() => {}
            () = ended => return SyncOutcome::Again,
        }
        let has_cpusets = self.reconcile_cpusets().await;
        self.probes.reconcile(&self.pod, &self.observed, false);
        let has_stale_address = self.has_stale_address().await;
        let plan = self.decide(has_stale_address, now);
        self.record_crash_loops(&plan);
        let held = interactive::held_until(&self.pod, &self.observed, now);
        let is_finished = held.is_none() && self.publish_status(now, false);
        if is_finished || decide::all_containers_done(&self.pod, &self.observed) {
            self.transition(PodStageEvent::Done);
            return SyncOutcome::Again;
        }
        self.record_start_latency();
        let wake = [
            plan.wake_at,
            deadline,
            held,
            self.next_storage_check(),
            self.retry_at.get("").copied(),
            (self.resizing.is_waiting() || !has_cpusets)
                .then(|| now.checked_add(RESIZE_RETRY_INTERVAL).ok())
                .flatten(),
        ];
        let wake = wake.into_iter().flatten().filter(|at| *at > now).min();
        if plan.is_idle() {
            return SyncOutcome::Wait(wake);
        }
        if !self.may_create_sandbox(&plan, now) {
            // Network readiness also wakes the worker; the timer covers a change between the two checks.
            let again = now.checked_add(RETRY_INTERVAL).ok();
            return SyncOutcome::Wait(wake.into_iter().chain(again).min());
        }
        if plan.create_sandbox.is_some() && !self.volumes_ready().await {
            return SyncOutcome::Wait(wake);
        }
        if has_stale_address {
            let message = "The pod's IP address is outside the node's pod CIDR, so its sandbox will be stopped.";
            self.record_warning("SandboxChanged", message);
        }
        self.apply_unless_terminated(plan).await;
        SyncOutcome::Again
    }

    /// Admits or rejects the pod. The outer error means that it cannot be decided yet.
    async fn admit(&mut self) -> Result<Result<(), AdmissionRejection>, ClusterApiError> {
        if !self.observed.containers.is_empty() || !self.observed.sandboxes.is_empty() {
            // It ran before the kubelet restarted, so it was admitted then, with the resources in its status.
            self.has_started = true;
            let granted = Arc::new(resize::as_reported(&self.wanted));
            self.deps.admission.admitted.insert(&granted);
            self.set_allocated(granted);
            // It keeps running, but gets no new sandbox, which its owner needs to know.
            if let Err((reason, message)) = sandboxes::check_supported(&self.pod, "", &self.deps.admission.features()) {
                self.record_warning(reason, &message);
            }
            return Ok(Ok(()));
        }
        // A static pod must start without an API server.
        if !pod_source::is_static(&self.pod) {
            self.deps.cluster.record_new_pod(&self.pod);
        }
        let mut outcome = self.deps.admission.admit(&self.wanted, &self.deps.cluster.node());
        if outcome.as_ref().is_err_and(AdmissionRejection::may_be_from_stale_node) {
            // The scheduler may have seen a newer label or capacity than the cached Node has.
            let node = self.deps.cluster.fresh_node().await?;
            outcome = self.deps.admission.admit(&self.wanted, &node);
        }
        let lack = outcome
            .as_ref()
            .err()
            .and_then(AdmissionRejection::insufficient_resource)
            .map(str::to_owned);
        if let Some(lack) = lack.filter(|_| is_critical(&self.wanted)) {
            let node = self.deps.cluster.node();
            if self.deps.admission.preempt_for(&self.wanted, &node).await {
                self.deps.metrics.preemptions.with_label_values(&[&lack]).inc();
                outcome = self.deps.admission.admit(&self.wanted, &node);
            }
        }
        if outcome.is_ok()
            && let Err(error) = self.pin().await
            && let Some(reason) = error.rejection_reason()
        {
            self.deps.release(&self.uid());
            outcome = Err(AdmissionRejection::new(reason, &error.to_string()));
        }
        if outcome.is_ok() {
            self.granted = Some(self.wanted.clone());
        }
        Ok(outcome)
    }

    fn deadline(&self) -> Option<Timestamp> {
        let seconds = self.pod.spec.as_ref()?.active_deadline_seconds?;
        let started = self
            .pod
            .status
            .as_ref()?
            .start_time
            .as_ref()
            .map_or(self.first_seen, |time| time.0);
        started.checked_add(SignedDuration::from_secs(seconds)).ok()
    }

    fn decide(&self, has_stale_address: bool, now: Timestamp) -> PodActions {
        let health = self.probes.health();
        decide::compute_pod_actions(&PodSyncInputs {
            pod: &self.pod,
            observed: &self.observed,
            has_stale_address,
            health: &health,
            backoffs: &self.backoffs,
            retry_at: &self.retry_at,
            now,
        })
    }

    /// A sandbox waits for the network and for its own back-off.
    fn may_create_sandbox(&self, plan: &PodActions, now: Timestamp) -> bool {
        if plan.create_sandbox.is_none() {
            return true;
        }
        let host_network = self.pod.spec.as_ref().and_then(|spec| spec.host_network) == Some(true);
        let network = host_network || *self.deps.network_ready.borrow();
        network && self.retry_at.get("").is_none_or(|at| *at <= now)
    }

    fn record_crash_loops(&mut self, plan: &PodActions) {
        self.waiting.retain(|name, waiting| {
            waiting.reason != "CrashLoopBackOff" || plan.held.iter().any(|(held, _)| held == name)
        });
        for (name, message) in &plan.held {
            let waiting = WaitingState {
                reason: "CrashLoopBackOff".into(),
                message: message.clone(),
            };
            if self.waiting.insert(name.clone(), waiting.clone()).as_ref() != Some(&waiting) {
                let text = format!(
                    "Back-off restarting failed container {name} in pod {}",
                    format_pod(&self.pod)
                );
                self.record_container_warning(name, "BackOff", &text);
            }
        }
    }

    fn record_start_latency(&mut self) {
        let all = self.pod.spec.iter().flat_map(|spec| &spec.containers);
        let running = |name: &str| self.observed.running().any(|seen| seen.name == name);
        if !self.has_started && all.clone().count() > 0 && all.clone().all(|container| running(&container.name)) {
            self.has_started = true;
            let took = Timestamp::now().duration_since(self.first_seen);
            self.deps.metrics.pod_start.observe(took.as_secs_f64());
        }
    }

    /// Completes when the pod is deleted or evicted, and the worker may be interrupted.
    fn termination_requested(&self) -> impl Future<Output = ()> + use<> {
        let mut updates = self.updates.clone();
        let uninterrupted = self.uninterrupted.clone();
        async move {
            // The sender lives as long as the worker.
            let _ = updates
                .wait_for(|update| {
                    update.gone || update.eviction.is_some() || update.pod.metadata.deletion_timestamp.is_some()
                })
                .await;
            drop(uninterrupted.lock().await);
        }
    }

    /// Carries out a plan, aborting if the pod is deleted or evicted.
    async fn apply_unless_terminated(&mut self, plan: PodActions) {
        let ended = self.termination_requested();
        let has_work =
            plan.stop_all || plan.create_sandbox.is_some() || !plan.kill.is_empty() || !plan.start.is_empty();
        let mut span = has_work
            .then(|| Span::start(SpanKind::Internal, None, || "syncPod".into()))
            .flatten();
        if let Some(span) = &mut span {
            span.set_text("k8s.pod", &format_pod(&self.pod));
        }
        tokio::select! {
            () = Span::enclose(span.as_ref(), self.apply(plan)) => {}
            () = ended => {}
        }
    }

    async fn apply(&mut self, plan: PodActions) {
        if plan.stop_all {
            self.stop_everything(self.spec_grace()).await;
        }
        if let Some(attempt) = plan.create_sandbox {
            let _span = Span::child(SpanKind::Internal, || "createSandbox".into());
            self.create_sandbox(attempt).await;
        }
        self.kill_containers(&plan.kill).await;
        for start in &plan.start {
            let _span = Span::child(SpanKind::Internal, || "startContainer".into());
            self.start_container(start).await;
        }
    }

    pub(super) fn spec_grace(&self) -> i64 {
        self.pod
            .spec
            .as_ref()
            .and_then(|spec| spec.termination_grace_period_seconds)
            .unwrap_or(30)
    }

    /// Logs an error that may recur on every sync.
    pub(super) fn record_sync_error(&self, what: &str, error: &dyn std::fmt::Display) {
        let text = format!("{}: {what}: {error:#}", format_pod(&self.pod));
        self.failure_log.failed(&text);
    }

    pub(super) fn record_warning(&self, reason: &str, message: &str) {
        self.deps.cluster.event(&self.pod, EventKind::Warning, reason, message);
    }

    pub(super) fn record_container_warning(&self, container: &str, reason: &str, message: &str) {
        let cluster = &self.deps.cluster;
        cluster.container_event(&self.pod, container, EventKind::Warning, reason, message);
    }

    pub(super) fn record_container_event(&self, container: &str, reason: &str, message: &str) {
        let cluster = &self.deps.cluster;
        cluster.container_event(&self.pod, container, EventKind::Normal, reason, message);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn size_of_result<T>(_: fn(PodWorker) -> T) -> usize {
        size_of::<T>()
    }

    #[test]
    fn waiting_worker_is_small() {
        let bytes = size_of_result(PodWorker::run);
        assert!(bytes < 4096, "{bytes}");
    }
}
