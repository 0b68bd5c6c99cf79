//! Simulates the scheduler in a small cluster where events are delayed, duplicated, reordered or lost. Periodically the
//! injected failures stop; then every schedulable pod must be bound and the scheduler's counts must be correct.

mod server;

use std::sync::Arc;
use std::time::Duration;

use api::Object;
use api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use client::Event;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use tokio::time::Instant;

use super::{BindError, Scheduler, SchedulerInput, SchedulingDecision};
use crate::cluster::ClusterCache;
use crate::cycle::NodePicker;
use crate::node::NodeInfo;
use crate::pod::{DISRUPTION_TARGET, PREEMPTION, PodInfo};
use crate::preemption::{self, PdbCache, Preemption};
use crate::profile::SchedulingProfile;
use crate::profile_map::ProfileMap;
use crate::queue::{BACKOFF, MAX_UNSCHEDULABLE_DURATION, SchedulingQueue};
use crate::testing::{fitting, node, pod};

use server::{SimulatedApiServer, StoreSnapshot};

const HOST: &str = "kubernetes.io/hostname";
const APPS: [&str; 3] = ["a", "b", "c"];
const NODES: u32 = 8;
const PODS: usize = 40;
/// Simulation steps between two quiescent periods.
const STEPS: usize = 150;
/// Quiescent periods per run.
const ROUNDS: usize = 4;
const SEEDS: u64 = 25;
const SEED: &str = "SIMULATION_SEED";

/// Asynchronous work started by the scheduler, completed in any order.
enum PendingTask {
    Bind { pod: Arc<PodInfo>, node: String },
    Preempt { pod: Arc<PodInfo>, preemption: Preemption },
    Answer(SchedulerInput),
}

struct Simulation {
    rng: StdRng,
    server: SimulatedApiServer,
    scheduler: Scheduler,
    tasks: Vec<PendingTask>,
    now: Instant,
    /// Whether a pod was bound since the placements were last checked.
    has_bound: bool,
    /// Number of pods created, for unique UIDs.
    pods: u32,
    /// An older copy of the store.
    copy: Option<StoreSnapshot>,
}

fn scheduler(now: Instant) -> Scheduler {
    let profiles = ProfileMap::new(vec![(
        "default-scheduler".into(),
        NodePicker::new(SchedulingProfile::default(), 0),
    )]);
    let mut scheduler = Scheduler::new(profiles, SchedulingQueue::new(BACKOFF));
    for input in claims() {
        scheduler.handle_input(input, now);
    }
    scheduler
}

/// Bound PVCs, each usable by one pod at a time.
fn claims() -> Vec<SchedulerInput> {
    let inputs = APPS.iter().flat_map(|app| {
        let mut volume = PersistentVolume::default();
        volume.metadata.name = Some(format!("disk-{app}"));
        let mut claim = PersistentVolumeClaim::default();
        (claim.metadata.name, claim.metadata.namespace) = (Some((*app).to_owned()), Some("default".to_owned()));
        claim.metadata.annotations = Some([("pv.kubernetes.io/bind-completed".to_owned(), "yes".to_owned())].into());
        let spec = claim.spec.get_or_insert_default();
        spec.volume_name.clone_from(&volume.metadata.name);
        spec.access_modes = Some(vec!["ReadWriteOncePod".to_owned()]);
        let (volume, claim) = (Arc::new(volume), Arc::new(claim));
        [
            SchedulerInput::Volume(Event::Added(volume)),
            SchedulerInput::Claim(Event::Added(claim)),
        ]
    });
    inputs.collect()
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let now = Instant::now();
        Self {
            rng: StdRng::seed_from_u64(seed),
            server: SimulatedApiServer::default(),
            scheduler: scheduler(now),
            tasks: Vec::new(),
            now,
            has_bound: false,
            pods: 0,
            copy: None,
        }
    }

    fn one_in(&mut self, of: u32) -> bool {
        self.rng.random_ratio(1, of)
    }

    fn any<T: Copy>(&mut self, of: &[T]) -> T {
        *of.choose(&mut self.rng).unwrap()
    }

    fn any_pod(&mut self) -> Option<String> {
        let names: Vec<&String> = self.server.pods.keys().collect();
        names.choose(&mut self.rng).map(|name| (*name).clone())
    }

    fn new_pod(&mut self, name: &str) -> Pod {
        self.pods += 1;
        let app = self.any(&APPS);
        let mut new = pod(name)
            .uid(&format!("uid-{}", self.pods))
            .label("app", app)
            .priority(self.any(&[0, 0, 0, 5, 10]))
            .cpu(self.any(&["0", "500m", "1", "2", "3"]));
        let topology_key = self.any(&[HOST, "zone"]);
        new = match self.rng.random_range(0..12) {
            0..2 => new.away_from(self.any(&APPS), topology_key),
            2 => new.near(self.any(&APPS), topology_key),
            3..5 => new.spread_with(app, topology_key),
            5 => new.claim(self.any(&APPS)),
            6 => new.node_selector("disk", "ssd"),
            _ => new,
        };
        let mut new = new.build();
        if self.one_in(12) {
            let gate = api::core::v1::PodSchedulingGate { name: "wait".into() };
            new.spec.get_or_insert_default().scheduling_gates = Some(vec![gate]);
        }
        new
    }

    /// A node keeps its zone and disk and never shrinks, so valid placements stay valid.
    fn new_node(&mut self, number: u32) -> Arc<Node> {
        let name = format!("n{number}");
        let existing = self.server.nodes.contains_key(&name);
        let new = node(&name)
            .label("zone", ["x", "y", "z"][number as usize % 3])
            .label("disk", ["ssd", "hdd"][number as usize % 2])
            .cpu("4")
            .pods("6");
        match existing && self.one_in(2) {
            true => new.taint("drained", "", "NoSchedule").build(),
            false => new.build(),
        }
    }

    fn step(&mut self) {
        match self.rng.random_range(0..100) {
            0..20 if self.server.pods.len() < PODS => {
                let name = format!("p{}", self.pods);
                let new = self.new_pod(&name);
                self.server.put_pod(new);
            }
            20..25 => self.terminate_pod(),
            25..28 => {
                let number = self.rng.random_range(0..NODES);
                let name = format!("n{number}");
                // A node name is reused only after all remnants of the previous node are removed.
                if self.server.nodes.contains_key(&name) || !self.is_used(&name) {
                    let new = self.new_node(number);
                    self.server.put_node(new);
                }
            }
            28 => {
                let name = format!("n{}", self.rng.random_range(0..NODES));
                self.server.remove_node(&name);
            }
            29 => {
                if let Some(name) = self.any_pod() {
                    self.server.change_pod(&name, |pod| {
                        pod.spec.get_or_insert_default().scheduling_gates = None;
                    });
                }
            }
            30..45 => {
                self.work(true);
            }
            45..65 => {
                self.deliver_pod_event();
            }
            65..75 => {
                self.deliver_node_event();
            }
            75 => self.list(false),
            76 if self.one_in(4) => self.restart(),
            77 if self.one_in(4) => {
                // Deliver pending events first, so that the snapshot is older than every in-flight event.
                while self.deliver_pod_event() {}
                self.copy = Some(self.server.copy());
            }
            78 if self.one_in(4) => self.restore(),
            _ => {
                self.now += Duration::from_millis(self.rng.random_range(0..1500));
                self.decide(3);
            }
        }
    }

    fn is_used(&self, node: &str) -> bool {
        let is_bound = self
            .server
            .pods
            .keys()
            .any(|pod| self.server.node_of(pod) == Some(node));
        let is_meant = |task: &PendingTask| matches!(task, PendingTask::Bind { node: other, .. } if other == node);
        is_bound || self.tasks.iter().any(is_meant)
    }

    /// A pod exits, is deleted, or is recreated under the same name.
    fn terminate_pod(&mut self) {
        let Some(name) = self.any_pod() else { return };
        match self.rng.random_range(0..3) {
            0 => self.server.delete_pod(&name),
            1 => self.server.remove_pod(&name),
            _ => {
                self.server.remove_pod(&name);
                let new = self.new_pod(&name);
                self.server.put_pod(new);
            }
        }
    }

    fn deliver_pod_event(&mut self) -> bool {
        let event = self.server.pod_watch.next();
        event
            .map(|event| self.scheduler.handle_input(SchedulerInput::Pod(event), self.now))
            .is_some()
    }

    fn deliver_node_event(&mut self) -> bool {
        let event = self.server.node_watch.next();
        event
            .map(|event| self.scheduler.handle_input(SchedulerInput::Node(event), self.now))
            .is_some()
    }

    /// Relists, as after the watches have expired.
    fn list(&mut self, replaced: bool) {
        for event in self.server.list_nodes(replaced) {
            self.scheduler.handle_input(SchedulerInput::Node(event), self.now);
        }
        for event in self.server.list_pods(replaced) {
            self.scheduler.handle_input(SchedulerInput::Pod(event), self.now);
        }
    }

    /// Another scheduler takes over; in-flight work is lost.
    fn restart(&mut self) {
        self.tasks.clear();
        self.scheduler = scheduler(self.now);
        (self.server.pod_watch, self.server.node_watch) = Default::default();
        self.list(false);
    }

    fn restore(&mut self) {
        let Some(copy) = self.copy.take() else { return };
        // Writes in flight to the old store are rejected.
        for task in std::mem::take(&mut self.tasks) {
            let input = match task {
                PendingTask::Answer(input) => input,
                PendingTask::Bind { pod, .. } => answer(&pod, Err(BindError::Failed)),
                PendingTask::Preempt { pod, .. } => SchedulerInput::NotPreempted {
                    key: pod.key.clone(),
                    uid: pod.uid().to_owned(),
                },
            };
            self.scheduler.handle_input(input, self.now);
        }
        self.server.restore(copy);
        self.list(true);
    }

    /// Performs one of the scheduler's pending operations; some fail.
    fn work(&mut self, may_fail: bool) -> bool {
        if self.tasks.is_empty() {
            return false;
        }
        let task = self.tasks.swap_remove(self.rng.random_range(0..self.tasks.len()));
        let fails = may_fail && self.one_in(4);
        self.finish(task, fails);
        true
    }

    fn finish(&mut self, task: PendingTask, fails: bool) {
        match task {
            PendingTask::Answer(input) => self.scheduler.handle_input(input, self.now),
            PendingTask::Bind { pod, node } => {
                let is_answered = !fails || self.one_in(2);
                let is_refused = fails && is_answered && self.server.node_of(&pod.key.name).is_none();
                let outcome = match is_refused {
                    true => Err(BindError::Failed),
                    false => self.server.bind(&pod.key.name, pod.uid(), &node),
                };
                self.has_bound |= outcome.is_ok();
                // A write whose response is lost is retried.
                self.tasks.push(match is_answered {
                    true => PendingTask::Answer(answer(&pod, outcome)),
                    false => PendingTask::Bind { pod, node },
                });
            }
            PendingTask::Preempt { pod, preemption } => {
                let (key, uid) = (pod.key.clone(), pod.uid().to_owned());
                let is_it = |server: &SimulatedApiServer, pod: &PodInfo| {
                    server
                        .pods
                        .get(&pod.key.name)
                        .is_some_and(|existing| existing.uid() == pod.uid())
                };
                if fails || !is_it(&self.server, &pod) {
                    return self
                        .tasks
                        .push(PendingTask::Answer(SchedulerInput::NotPreempted { key, uid }));
                }
                self.server.change_pod(&key.name, |pod| {
                    pod.status.get_or_insert_default().nominated_node_name = Some(preemption.node.clone());
                });
                for victim in &preemption.victims {
                    if is_it(&self.server, victim) {
                        self.server.change_pod(&victim.key.name, mark_preempted);
                        self.server.delete_pod(&victim.key.name);
                    }
                }
            }
        }
    }

    fn decide(&mut self, at_most: usize) -> bool {
        for cycles in 0..at_most {
            match self.scheduler.schedule_one(self.now) {
                None => return cycles > 0,
                Some(SchedulingDecision::Bind { queued, node, .. }) => {
                    self.tasks.push(PendingTask::Bind { pod: queued.pod, node })
                }
                Some(SchedulingDecision::Explain { queued, preemption, .. }) => {
                    let pod = queued.pod;
                    self.tasks
                        .extend(preemption.map(|preemption| PendingTask::Preempt { pod, preemption }));
                }
                Some(SchedulingDecision::Consult { .. }) => unreachable!("there are no extenders"),
            }
        }
        true
    }

    /// Runs without failures and delivers all events.
    fn settle(&mut self, seconds: u32) {
        for _ in 0..seconds {
            self.now += Duration::from_secs(1);
            loop {
                let leaving = self.server.pods.iter().filter(|(_, pod)| pod.is_deleting());
                let leaving: Vec<String> = leaving.map(|(name, _)| name.clone()).collect();
                leaving.iter().for_each(|name| self.server.remove_pod(name));
                let any = self.deliver_pod_event() | self.deliver_node_event() | self.work(false) | self.decide(100);
                if !any {
                    break;
                }
            }
        }
    }

    /// The current cluster state, recomputed from scratch.
    fn counted(&self) -> ClusterCache {
        let mut cluster = ClusterCache::default();
        for input in claims() {
            match input {
                SchedulerInput::Claim(event) => cluster.volumes_mut().on_claim_event(&event),
                SchedulerInput::Volume(event) => cluster.volumes_mut().on_volume_event(&event),
                _ => {}
            }
        }
        self.server
            .nodes
            .values()
            .for_each(|node| cluster.put_node(node.clone()));
        for pod in self.server.infos.values() {
            if let Some(node) = &pod.node {
                cluster.place(pod.clone(), node);
            }
        }
        cluster
    }

    /// No node is overcommitted and no anti-affinity is violated.
    fn check_placements(&self) {
        let placed = self.server.infos.values().filter_map(|pod| {
            let node = self.server.nodes.get(pod.node.as_deref()?)?;
            Some((&**pod, &**node))
        });
        let placed: Vec<(&PodInfo, &Node)> = placed.collect();
        for name in self.server.nodes.keys() {
            let here = placed.iter().filter(|(_, node)| node.name() == name);
            let cpu: Vec<i64> = here.map(|(pod, _)| pod.requests.milli_cpu).collect();
            assert!(cpu.iter().sum::<i64>() <= 4000 && cpu.len() <= 6, "{name} has {cpu:?}");
        }
        for (exclusive, host) in &placed {
            let spec = self.server.pods[&exclusive.key.name].spec.as_ref();
            let anti = spec.and_then(|spec| spec.affinity.as_ref()?.pod_anti_affinity.as_ref());
            let terms = anti.and_then(|anti| anti.required_during_scheduling_ignored_during_execution.as_ref());
            for term in terms.into_iter().flatten() {
                let app = term
                    .label_selector
                    .as_ref()
                    .and_then(|it| it.match_labels.as_ref()?.get("app"));
                let domain = |node: &Node| node.labels().get(&term.topology_key).cloned();
                let bothers = |(pod, node): &&(&PodInfo, &Node)| {
                    pod.key != exclusive.key && pod.labels().get("app") == app && domain(node) == domain(host)
                };
                let bother = placed.iter().find(bothers).map(|(pod, node)| (&pod.key, node.name()));
                assert_eq!(bother, None, "{} on {} is not alone", exclusive.key, host.name());
            }
        }
        for app in APPS {
            let uses = |pod: &PodInfo| pod.claims.iter().any(|(claim, _)| claim.name == app);
            let users = placed.iter().filter(|(pod, _)| uses(pod));
            assert!(users.count() <= 1, "claim {app} is used twice");
        }
    }

    /// The scheduler's cache and counts match the server.
    fn check_counts(&mut self) {
        self.scheduler.nominees.hide(&mut self.scheduler.cluster);
        let mut counted = self.counted();
        let facts = |node: &NodeInfo| {
            let mut pods: Vec<&str> = node.pods.iter().map(|pod| pod.uid()).collect();
            pods.sort_unstable();
            (
                format!("{} {pods:?}", node.name()),
                node.requested.clone(),
                node.scored_milli_cpu,
                node.scored_memory,
            )
        };
        for node in counted.nodes() {
            let existing = self.scheduler.cluster.node(node.name()).map(facts);
            assert_eq!(existing, Some(facts(node)), "what is known, and what is true");
        }
        assert_eq!(self.scheduler.cluster.nodes().len(), counted.nodes().len());
        for _ in 0..10 {
            let wanted = Arc::new(PodInfo::new(&self.new_pod("wanted")));
            for filter in &SchedulingProfile::default().filters {
                let mut fitting = [&mut self.scheduler.cluster, &mut counted].map(|it| fitting(&**filter, it, &wanted));
                fitting.iter_mut().for_each(|nodes| nodes.sort());
                assert_eq!(fitting[0], fitting[1], "where {} lets {wanted:?}", filter.name());
            }
        }
    }

    /// Checks that no schedulable pod is still pending.
    fn check_waiting(&self, is_preemption_due: bool) {
        let (mut counted, mut picker) = (self.counted(), NodePicker::new(SchedulingProfile::default(), 0));
        let waiting = self.server.infos.values();
        for pod in waiting.filter(|pod| pod.node.is_none() && pod.gates().is_empty()) {
            match picker.place(pod, &mut counted) {
                Ok(placement) => panic!("{} waits, though {} can have it", pod.key, placement.node),
                Err(why) if is_preemption_due => {
                    let found = preemption::find(&picker, pod, &mut counted, &why.crowded, &PdbCache::default());
                    let found = found.map(|found| (found.node, found.victims.len()));
                    assert_eq!(found, None, "{} waits, though others could make room", pod.key);
                }
                Err(_) => {}
            }
        }
    }
}

/// Prints how to reproduce a failure.
struct SeedReporter(u64);

impl Drop for SeedReporter {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("again: {SEED}={} cargo test -p kube-scheduler --lib simulation", self.0);
        }
    }
}

fn run(seed: u64) {
    let _seed = SeedReporter(seed);
    let mut simulation = Simulation::new(seed);
    for _ in 0..ROUNDS {
        for _ in 0..STEPS {
            simulation.step();
            if std::mem::take(&mut simulation.has_bound) {
                simulation.check_placements();
            }
        }
        // Shorter than the periodic retry of unschedulable pods.
        simulation.settle(60);
        simulation.check_placements();
        simulation.check_counts();
        simulation.check_waiting(false);
        // The change that makes preemption possible is not always related to the reason for the pod's rejection.
        for _ in 0..3 {
            simulation.now += MAX_UNSCHEDULABLE_DURATION;
            simulation.settle(30);
        }
        simulation.check_waiting(true);
    }
}

#[test]
fn placements_are_valid_and_converge_under_failures() {
    match std::env::var(SEED).ok().and_then(|seed| seed.parse().ok()) {
        Some(seed) => run(seed),
        None => testing::seeds(SEEDS).for_each(run),
    }
}

fn answer(pod: &PodInfo, outcome: Result<(), BindError>) -> SchedulerInput {
    let (key, uid) = (pod.key.clone(), pod.uid().to_owned());
    SchedulerInput::Bound { key, uid, outcome }
}

fn mark_preempted(pod: &mut Pod) {
    let condition = api::core::v1::PodCondition {
        type_: DISRUPTION_TARGET.to_owned(),
        status: "True".to_owned(),
        reason: Some(PREEMPTION.to_owned()),
        ..Default::default()
    };
    pod.status.get_or_insert_default().conditions = Some(vec![condition]);
}
