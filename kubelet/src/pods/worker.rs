//! One pod's worker: observe, decide, do, report; then wait for news. How far the pod is says its `stage`; what is done is in `sandboxes`, `start`, `change`,
//! `stop` and `ending`, what is told in `publish`. Volumes have a task of their own.

use super::Equipment;
use super::admit::Refusal;
use super::decide::{self, Plan, Situation};
use super::dialog;
use super::probes::Probes;
use super::resize;
use super::roster::Update;
use super::sandboxes;
use super::source;
use super::stage::{Event, Stage};
use super::status::Waiting;
use super::storage;
use super::voice::Voice;
use crate::backoff::Backoff;
use crate::clock::Clock;
use crate::cluster::{ClusterError, EventKind};
use crate::eviction::rank::is_critical;
use crate::pacing::Pacer;
use crate::runtime::model::Observed;
use crate::runtime::sandbox::pod_text;
use crate::shutdown;
use crate::volumes::keeper::Keeper;
use api::core::v1::Pod;
use daemon::repeated::Repeated;
use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// How often a resize that could not be had is looked at again: room may have come.
const RESIZE_RETRY: SignedDuration = SignedDuration::from_secs(10);
/// After a failure to observe.
const RETRY: Duration = Duration::from_secs(1);

/// What to do after a step.
pub(super) enum Next {
    Again,
    Wait(Option<Timestamp>),
    Gone,
}

/// One pod.
pub(super) struct Worker {
    pub(super) equipment: Arc<Equipment>,
    /// The pod's object with the resources that were granted, which are not always those that it asks for by now.
    pub(super) pod: Arc<Pod>,
    /// The pod's object.
    pub(super) wanted: Arc<Pod>,
    /// What was granted, once the pod was let in.
    pub(super) granted: Option<Arc<Pod>>,
    pub(super) in_force: resize::InForce,
    pub(super) resizing: resize::Progress,
    /// What keeps the pod from being as it should.
    pub(super) trouble: Repeated,
    pub(super) updates: watch::Receiver<Update>,
    pub(super) changed: Arc<Notify>,
    pub(super) observed: Observed,
    pub(super) probes: Probes,
    /// By container name.
    pub(super) backoffs: BTreeMap<String, Backoff>,
    /// The container of each name whose end was counted last.
    pub(super) counted: BTreeMap<String, String>,
    /// By container name; "" is the sandbox.
    pub(super) retry_at: BTreeMap<String, Timestamp>,
    /// How often the sandbox failed in a row.
    pub(super) failures: u32,
    pub(super) waiting: BTreeMap<String, Waiting>,
    /// Looks after the volumes, from when the pod was let in.
    pub(super) keeper: Option<Keeper>,
    pub(super) voice: Arc<Voice>,
    pub(super) first_seen: Timestamp,
    clock: Clock,
    pub(super) stage: Stage,
    /// Containers whose preStop hook ran.
    pub(super) pre_stopped: Mutex<BTreeSet<String>>,
    /// Sandboxes that were stopped, with the time from which that is to be tried again.
    pub(super) stopped: Mutex<BTreeMap<String, Timestamp>>,
    /// When the pod's storage is to be measured next.
    pub(super) measure_at: Timestamp,
    /// Paces the deletion of the pod's object, from the first attempt on.
    pub(super) deletion: Option<Pacer>,
    /// Whether the time that its start took was counted.
    has_started: bool,
}

impl Worker {
    pub(super) fn new(equipment: Arc<Equipment>, updates: watch::Receiver<Update>, changed: Arc<Notify>) -> Self {
        let pod = updates.borrow().pod.clone();
        let voice = Arc::new(Voice::new(equipment.statuses.clone(), equipment.mirrors.clone()));
        let probes = Probes::new(
            voice.clone(),
            equipment.runtime.clone(),
            equipment.cluster.clone(),
            equipment.metrics.clone(),
            changed.clone(),
            equipment.node.ip.parse().ok(),
        );
        let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
        let stage = Stage::first(phase);
        Self {
            equipment,
            wanted: pod.clone(),
            pod,
            granted: None,
            in_force: resize::InForce::new(),
            resizing: resize::Progress::default(),
            trouble: Repeated::new("a pod is kept from running", "see its events and its status"),
            updates,
            changed,
            observed: Observed::default(),
            probes,
            backoffs: BTreeMap::new(),
            counted: BTreeMap::new(),
            clock: Clock::default(),
            retry_at: BTreeMap::new(),
            failures: 0,
            waiting: BTreeMap::new(),
            keeper: None,
            voice,
            first_seen: Timestamp::now(),
            stage,
            pre_stopped: Mutex::default(),
            stopped: Mutex::default(),
            measure_at: Timestamp::now().checked_add(storage::PERIOD).unwrap_or(Timestamp::MAX),
            deletion: None,
            has_started: false,
        }
    }

    pub(super) fn uid(&self) -> String {
        self.pod.metadata.uid.clone().unwrap_or_default()
    }

    /// Works until nothing of the pod is left.
    pub(super) async fn run(mut self) {
        let trouble = Repeated::new("look at a pod's containers", "see that the container runtime runs");
        loop {
            let update = self.updates.borrow_and_update().clone();
            self.take(update.pod);
            if self.clock.was_set() {
                self.forget_waits();
            }
            let is_gone = update.gone;
            self.pass(if is_gone || self.is_deleted() {
                Event::Deleted
            } else {
                Event::Wanted
            });
            if let Some(eviction) = update.eviction {
                self.pass(Event::Evicted(eviction));
            }
            if let Err(error) = self.observe().await {
                trouble.failed(&error);
                self.wait(Timestamp::now().checked_add(RETRY).ok()).await;
                continue;
            }
            trouble.succeeded();
            self.release_dead_sandboxes().await;
            let timer = self
                .equipment
                .metrics
                .pod_worker
                .with_label_values(&["sync"])
                .start_timer();
            let next = match self.stage {
                Stage::Arriving => self.arrive().await,
                Stage::Running => self.step().await,
                Stage::Ending(_) | Stage::Cleared(_) | Stage::Gone(_) => self.end(is_gone || self.begins_anew()).await,
            };
            timer.observe_duration();
            match next {
                Next::Again => {}
                Next::Wait(until) => self.wait(until).await,
                Next::Gone => return,
            }
        }
    }

    /// Something happened to the pod.
    pub(super) fn pass(&mut self, event: Event) {
        // Nobody sees what stands there meanwhile.
        self.stage = std::mem::replace(&mut self.stage, Stage::Arriving).after(event);
    }

    /// Whether nothing of it is to be left since the machine goes on after all: nobody else makes a static pod again.
    fn begins_anew(&self) -> bool {
        let reason = self.stage.why().and_then(|why| Some(why.failure()?.0));
        let by_shutdown = matches!(reason, Some(shutdown::REASON | shutdown::REFUSAL));
        by_shutdown && source::is_static(&self.pod) && !*self.equipment.admission.ends.borrow()
    }

    /// Whatever waits for a time of the machine's clock would wait for too long, or not at all: it is tried again now.
    fn forget_waits(&mut self) {
        tracing::info!(
            pod = pod_text(&self.pod),
            "the machine's clock was set: nothing waits for an earlier time"
        );
        self.retry_at.clear();
        self.backoffs.clear();
        self.stopped.lock().retain(|_, again| *again == Timestamp::MAX);
        self.measure_at = Timestamp::now();
    }

    /// A newer object of the pod.
    fn take(&mut self, object: Arc<Pod>) {
        self.pod = match &self.granted {
            Some(granted) if resize::differs(&object, granted) => Arc::new(resize::with_resources_of(&object, granted)),
            _ => object.clone(),
        };
        self.wanted = object;
        if let Some(keeper) = &self.keeper {
            keeper.follow(&self.pod);
        }
    }

    pub(super) fn is_deleted(&self) -> bool {
        self.pod.metadata.deletion_timestamp.is_some()
    }

    async fn observe(&mut self) -> Result<(), crate::runtime::RuntimeError> {
        self.observed = self.equipment.runtime.observe(&self.uid(), &self.observed).await?;
        Ok(())
    }

    async fn wait(&mut self, until: Option<Timestamp>) {
        let pause = until.map_or(Duration::from_secs(3600), |until| {
            Duration::try_from(until.duration_since(Timestamp::now())).unwrap_or(Duration::ZERO)
        });
        let changed = self.changed.clone();
        let mut network = self.equipment.network_ready.clone();
        network.mark_unchanged();
        tokio::select! {
            () = changed.notified() => {}
            _ = self.updates.changed() => {}
            _ = network.changed() => {}
            () = tokio::time::sleep(pause) => {}
        }
    }

    /// Has the node say whether the pod may run, and begins at once if it may.
    async fn arrive(&mut self) -> Next {
        // A critical pod may wait for others to leave.
        let ended = self.ended();
        let outcome = tokio::select! {
            outcome = self.admit() => outcome,
            () = ended => return Next::Again,
        };
        match outcome {
            Ok(Ok(())) => {
                self.pass(Event::LetIn);
                self.step().await
            }
            Ok(Err(refusal)) => {
                self.warn(&refusal.reason, &refusal.message);
                let message = format!("Pod was rejected: {}", refusal.message);
                self.pass(Event::Refused((refusal.reason, message)));
                Next::Again
            }
            Err(error) => {
                self.hindered("look at the node", &error);
                Next::Wait(Timestamp::now().checked_add(RETRY).ok())
            }
        }
    }

    /// One step of a pod that should run.
    async fn step(&mut self) -> Next {
        self.keep_volumes();
        let now = Timestamp::now();
        let deadline = self.deadline();
        if deadline.is_some_and(|deadline| deadline <= now) {
            let message = "Pod was active on the node longer than the specified deadline";
            self.equipment
                .cluster
                .event(&self.pod, EventKind::Normal, "DeadlineExceeded", message);
            self.pass(Event::Overdue(("DeadlineExceeded".into(), message.into())));
            return Next::Again;
        }
        let ended = self.ended();
        let evicted = tokio::select! {
            evicted = self.check_storage(now) => evicted,
            () = ended => true,
        };
        if evicted {
            return Next::Again;
        }
        let ended = self.ended();
        tokio::select! {
            () = self.resize() => {}
            () = ended => return Next::Again,
        }
        self.probes.follow(&self.pod, &self.observed, false);
        let plan = self.decide(now);
        self.note_held(&plan);
        let held = dialog::held_until(&self.pod, &self.observed, now);
        let phase = match held {
            None => self.publish(now, false),
            Some(_) => String::new(),
        };
        if phase == "Succeeded" || phase == "Failed" || decide::is_over(&self.pod, &self.observed) {
            self.pass(Event::Done);
            return Next::Again;
        }
        self.note_running();
        let wake = [
            plan.wake_at,
            deadline,
            held,
            self.storage_at(),
            self.retry_at.get("").copied(),
            self.resizing
                .is_waiting()
                .then(|| now.checked_add(RESIZE_RETRY).ok())
                .flatten(),
        ];
        let wake = wake.into_iter().flatten().filter(|at| *at > now).min();
        if plan.is_idle() {
            return Next::Wait(wake);
        }
        if !self.may_create_sandbox(&plan, now) {
            // The network's coming up wakes this, too; the time is for when it came between the two looks.
            let again = now.checked_add(RETRY).ok();
            return Next::Wait(wake.into_iter().chain(again).min());
        }
        if plan.create_sandbox.is_some() && !self.has_volumes().await {
            return Next::Wait(wake);
        }
        self.apply_unless_ended(plan).await;
        Next::Again
    }

    /// Lets the pod in or refuses it; an error when that cannot be told yet.
    async fn admit(&mut self) -> Result<Result<(), Refusal>, ClusterError> {
        if !self.observed.containers.is_empty() || !self.observed.sandboxes.is_empty() {
            // It ran before the kubelet was restarted, so it was let in then, with the resources that its status shows.
            self.has_started = true;
            let granted = Arc::new(resize::as_reported(&self.wanted));
            self.equipment.admission.admitted.insert(&granted);
            self.grant(granted);
            // It goes on, but nothing new is made for it: its owner has to know.
            if let Err((reason, message)) = sandboxes::refuse(&self.pod, "", &self.equipment.admission.features()) {
                self.warn(reason, &message);
            }
            return Ok(Ok(()));
        }
        let mut outcome = self
            .equipment
            .admission
            .admit(&self.wanted, &self.equipment.cluster.node());
        if outcome.as_ref().is_err_and(Refusal::is_by_placement) {
            // The scheduler may have seen a label that is newer than what is known here.
            let node = self.equipment.cluster.fresh_node().await?;
            outcome = self.equipment.admission.admit(&self.wanted, &node);
        }
        let lack = outcome.as_ref().err().and_then(Refusal::lack).map(str::to_owned);
        if let Some(lack) = lack.filter(|_| is_critical(&self.wanted)) {
            let node = self.equipment.cluster.node();
            if self.equipment.admission.make_room(&self.wanted, &node).await {
                self.equipment.metrics.preemptions.with_label_values(&[&lack]).inc();
                outcome = self.equipment.admission.admit(&self.wanted, &node);
            }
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

    fn decide(&self, now: Timestamp) -> Plan {
        let health = self.probes.health();
        decide::decide(&Situation {
            pod: &self.pod,
            observed: &self.observed,
            health: &health,
            backoffs: &self.backoffs,
            retry_at: &self.retry_at,
            now,
        })
    }

    /// A sandbox waits for the network and for its own back-off.
    fn may_create_sandbox(&self, plan: &Plan, now: Timestamp) -> bool {
        if plan.create_sandbox.is_none() {
            return true;
        }
        let host_network = self.pod.spec.as_ref().and_then(|spec| spec.host_network) == Some(true);
        let network = host_network || *self.equipment.network_ready.borrow();
        network && self.retry_at.get("").is_none_or(|at| *at <= now)
    }

    fn note_held(&mut self, plan: &Plan) {
        self.waiting.retain(|name, waiting| {
            waiting.reason != "CrashLoopBackOff" || plan.held.iter().any(|(held, _)| held == name)
        });
        for (name, message) in &plan.held {
            let waiting = Waiting {
                reason: "CrashLoopBackOff".into(),
                message: message.clone(),
            };
            if self.waiting.insert(name.clone(), waiting.clone()).as_ref() != Some(&waiting) {
                let text = format!(
                    "Back-off restarting failed container {name} in pod {}",
                    pod_text(&self.pod)
                );
                self.warn_of(name, "BackOff", &text);
            }
        }
    }

    fn note_running(&mut self) {
        let all = self.pod.spec.iter().flat_map(|spec| &spec.containers);
        let running = |name: &str| self.observed.running().any(|seen| seen.name == name);
        if !self.has_started && all.clone().count() > 0 && all.clone().all(|container| running(&container.name)) {
            self.has_started = true;
            let took = Timestamp::now().duration_since(self.first_seen);
            self.equipment.metrics.pod_start.observe(took.as_secs_f64());
        }
    }

    /// Completes when the pod is to end.
    fn ended(&self) -> impl Future<Output = ()> + use<> {
        let mut updates = self.updates.clone();
        async move {
            // The worker itself holds the sender's other end alive.
            let _ = updates
                .wait_for(|update| {
                    update.gone || update.eviction.is_some() || update.pod.metadata.deletion_timestamp.is_some()
                })
                .await;
        }
    }

    /// Carries a plan out, but stops in the middle when the pod is to end.
    async fn apply_unless_ended(&mut self, plan: Plan) {
        let ended = self.ended();
        tokio::select! {
            () = self.apply(plan) => {}
            () = ended => {}
        }
    }

    async fn apply(&mut self, plan: Plan) {
        if plan.stop_all {
            self.stop_everything(self.spec_grace()).await;
        }
        if let Some(attempt) = plan.create_sandbox {
            self.create_sandbox(attempt).await;
        }
        self.stop_some(&plan.kill).await;
        for start in &plan.start {
            self.start(start).await;
        }
    }

    pub(super) fn spec_grace(&self) -> i64 {
        self.pod
            .spec
            .as_ref()
            .and_then(|spec| spec.termination_grace_period_seconds)
            .unwrap_or(30)
    }

    /// Tells the log of a failure that may come again with every step.
    pub(super) fn hindered(&self, what: &str, error: &dyn std::fmt::Display) {
        let text = format!("{}: {what}: {error}", pod_text(&self.pod));
        self.trouble.failed(&text);
    }

    pub(super) fn warn(&self, reason: &str, message: &str) {
        self.equipment
            .cluster
            .event(&self.pod, EventKind::Warning, reason, message);
    }

    /// Bad news of a container.
    pub(super) fn warn_of(&self, container: &str, reason: &str, message: &str) {
        let cluster = &self.equipment.cluster;
        cluster.container_event(&self.pod, container, EventKind::Warning, reason, message);
    }

    /// Good news of a container.
    pub(super) fn tell_of(&self, container: &str, reason: &str, message: &str) {
        let cluster = &self.equipment.cluster;
        cluster.container_event(&self.pod, container, EventKind::Normal, reason, message);
    }
}
