//! Deterministic simulation of kube-controller-manager and kube-scheduler against a model cluster, for hours of
//! simulated time: watches lag, writes fail, processes crash between writes, and sometimes there are two leaders. Users
//! and nodes keep acting meanwhile. [`invariants`] has the invariants.
//!
//! All randomness derives from a seed, and a failure prints the command that reproduces it with the full write log.

mod determinism;
mod invariants;
mod kubelet;
mod proofs;
mod reordering;
mod server;
mod store;
mod stuck;
mod users;

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use daemon::Shutdown;
use kube_controller_manager::config as manager;
use kube_controller_manager::controllers::{self, ControllerInputs};
use kube_scheduler::config as scheduler;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use kubelet::SimulatedKubelets;
use server::{NetworkFaults, SimulatedConnection};
use store::{ModelStore, SharedStore};
use users::SimulatedUsers;

const SEED: &str = "SIMULATION_SEED";
/// Fault periods per run, each followed by convergence.
const ROUNDS: usize = 2;
/// User actions per round.
const ACTIONS: usize = 40;
/// The cluster has converged after this long without a write, which is longer than any retry backoff.
const QUIET_PERIOD: Duration = Duration::from_secs(1200);
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(6 * 3600);

/// The controllers that the model cluster supports.
const CONTROLLERS: &str = "namespace,deployment,replicaset,replicationcontroller,daemonset,job,cronjob,ttl-after-finished,statefulset,\
                           garbagecollector,podgc,disruption";

struct SimulatedProcess {
    link: Arc<SimulatedConnection>,
    shutdown: Shutdown,
}

struct Simulation {
    rng: StdRng,
    store: SharedStore,
    weather: Arc<NetworkFaults>,
    people: SimulatedUsers,
    managers: Vec<SimulatedProcess>,
    scheduler: SimulatedProcess,
    started: usize,
}

fn files() -> [&'static str; 4] {
    [
        "--kubeconfig=none",
        "--tls-cert-file=none",
        "--tls-private-key-file=none",
        "--client-ca-file=none",
    ]
}

impl Simulation {
    fn new(seed: u64) -> Simulation {
        let mut rng = StdRng::seed_from_u64(seed);
        let store = Arc::new(Mutex::new(ModelStore::new(rng.random())));
        let weather = Arc::new(NetworkFaults::default());
        let mut people = SimulatedUsers::new(StdRng::seed_from_u64(rng.random()));
        people.bootstrap(&mut store.lock());
        tokio::spawn(SimulatedKubelets::new(&store, StdRng::seed_from_u64(rng.random())).run());
        let scheduler = start_scheduler(SimulatedConnection::new(
            "scheduler".into(),
            &store,
            &weather,
            StdRng::seed_from_u64(rng.random()),
        ));
        let mut simulation = Simulation {
            rng,
            store,
            weather,
            people,
            managers: Vec::new(),
            scheduler,
            started: 0,
        };
        simulation.start_manager();
        simulation
    }

    fn link(&mut self, name: &str) -> Arc<SimulatedConnection> {
        self.started += 1;
        let rng = StdRng::seed_from_u64(self.rng.random());
        SimulatedConnection::new(format!("{name} {}", self.started), &self.store, &self.weather, rng)
    }

    fn start_manager(&mut self) {
        let link = self.link("manager");
        self.managers.push(start_manager(link, CONTROLLERS));
    }

    /// Crashes and restarts daemons; sometimes the old process lives on for a while.
    fn change_daemons(&mut self, is_gentle: bool) {
        match self.rng.random_range(0..12) {
            0 => {
                let writes = self.rng.random_range(0..6);
                self.managers.iter().for_each(|manager| manager.link.die_after(writes));
            }
            1 => self.scheduler.link.die_after(self.rng.random_range(0..3)),
            2 if !is_gentle && self.managers.len() < 2 => self.start_manager(),
            _ => {}
        }
        self.restart_crashed();
        if self.managers.len() > 1 && self.rng.random_ratio(1, 3) {
            self.managers[0].link.die_after(0);
            self.restart_crashed();
        }
    }

    /// Starts a replacement for each crashed daemon.
    fn restart_crashed(&mut self) {
        for dead in self.managers.extract_if(.., |manager| manager.link.is_dead()) {
            dead.shutdown.request();
        }
        if self.managers.is_empty() {
            self.start_manager();
        }
        if self.scheduler.link.is_dead() {
            self.scheduler.shutdown.request();
            let link = self.link("scheduler");
            self.scheduler = start_scheduler(link);
        }
    }

    async fn round(&mut self, is_gentle: bool) {
        self.weather.is_windy.store(true, Ordering::Relaxed);
        self.weather.is_stormy.store(!is_gentle, Ordering::Relaxed);
        for _ in 0..ACTIONS {
            self.people.act(&mut self.store.lock(), is_gentle);
            self.change_daemons(is_gentle);
            let pause = if self.rng.random_ratio(1, 4) { 20_000 } else { 1500 };
            tokio::time::sleep(Duration::from_millis(self.rng.random_range(0..pause))).await;
            self.check();
        }
        self.weather.is_windy.store(false, Ordering::Relaxed);
        self.weather.is_stormy.store(false, Ordering::Relaxed);
        // End with one process of each daemon and all nodes.
        self.managers
            .iter()
            .skip(1)
            .for_each(|manager| manager.link.die_after(0));
        self.managers[0].link.die_after(i64::MAX);
        self.scheduler.link.die_after(i64::MAX);
        self.restart_crashed();
        self.people.restore_nodes(&mut self.store.lock());
    }

    /// Completes when there are no more writes.
    async fn wait_for_convergence(&self) {
        let started = determinism::elapsed();
        loop {
            let before = self.store.lock().requests;
            tokio::time::sleep(Duration::from_secs(60)).await;
            self.check();
            let last = self.store.lock().last_write;
            if determinism::elapsed() - last > QUIET_PERIOD.as_millis() {
                // Rejected and no-op requests are not writes.
                let requests = self.store.lock().requests - before;
                assert!(
                    requests <= stuck::LIMIT,
                    "{requests} write requests in a minute at rest"
                );
                return;
            }
            assert!(
                determinism::elapsed() - started < CONVERGENCE_TIMEOUT.as_millis(),
                "there is no rest"
            );
        }
    }

    fn check(&self) {
        let broken = std::mem::take(&mut self.store.lock().rules.broken);
        assert!(broken.is_empty(), "{}", broken.join("\n"));
        assert!(!HAS_PANICKED.load(Ordering::Relaxed), "a daemon panicked");
    }

    async fn run(&mut self) {
        for round in 0..ROUNDS {
            let is_gentle = round % 2 == 0;
            {
                let mut store = self.store.lock();
                let mut rules = std::mem::take(&mut store.rules);
                rules.reset(&store, is_gentle);
                store.rules = rules;
            }
            self.round(is_gentle).await;
            self.wait_for_convergence().await;
            let store = self.store.lock();
            let mut wrong = invariants::check_converged(&store);
            let events = store.all(store::resource_of::<api::core::v1::Event>());
            let throttled = events.filter(|(_, event)| event.value["reason"] == controller::WRITE_BUDGET_EXHAUSTED);
            wrong.extend(throttled.map(|(_, event)| format!("a healthy object was slowed down: {}", event.value)));
            assert!(wrong.is_empty(), "at rest:\n{}", wrong.join("\n"));
        }
    }
}

fn start_manager(link: Arc<SimulatedConnection>, names: &str) -> SimulatedProcess {
    let arguments = ["kube-controller-manager", &format!("--controllers={names}")].map(str::to_owned);
    let flags = <manager::Flags as clap::Parser>::parse_from(arguments.into_iter().chain(files().map(str::to_owned)));
    let config = manager::Config::load(flags).expect("a configuration");
    let shutdown = Shutdown::new();
    let inputs = ControllerInputs::new(config);
    let metrics = controller::WorkqueueMetrics::new(&daemon::metrics::registry()).expect("metrics");
    let setup = controllers::register(link.client(), &inputs, metrics, shutdown.clone());
    tokio::spawn(setup.start());
    SimulatedProcess { link, shutdown }
}

fn start_scheduler(link: Arc<SimulatedConnection>) -> SimulatedProcess {
    let arguments = std::iter::once("kube-scheduler").chain(files());
    let flags = <scheduler::Flags as clap::Parser>::parse_from(arguments);
    let config = scheduler::Config::load(&flags).expect("a configuration");
    let (client, shutdown) = (link.client(), Shutdown::new());
    let until = shutdown.clone();
    tokio::spawn(async move { kube_scheduler::schedule(&client, &config, &until).await });
    SimulatedProcess { link, shutdown }
}

/// Controllers catch a reconcile's panic and continue; here it fails the test.
static HAS_PANICKED: AtomicBool = AtomicBool::new(false);

fn simulate(seed: u64) {
    let before = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if !HAS_PANICKED.swap(true, Ordering::Relaxed) {
            before(panic);
        }
    }));
    testing::randomness::seed(seed);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .build();
    runtime.expect("a runtime").block_on(async {
        determinism::use_simulated_clock();
        let mut simulation = Simulation::new(seed);
        let store = simulation.store.clone();
        let outcome = std::panic::AssertUnwindSafe(simulation.run());
        let outcome = futures_util::FutureExt::catch_unwind(outcome).await;
        let store = store.lock();
        match outcome {
            Ok(()) => eprintln!("{} writes in {} s", store.revision, determinism::elapsed() / 1000),
            Err(_) => {
                eprintln!("{}", store.journal.join("\n"));
                std::process::exit(101);
            }
        }
    });
}

/// Each seed runs in its own process, because memory state left by one run would change the next.
#[test]
fn simulation_keeps_workload_invariants_and_converges() {
    if let Some(seed) = std::env::var(SEED).ok().and_then(|seed| seed.parse().ok()) {
        // A fresh thread, whose `HashMap` keys are not seeded yet.
        return std::thread::spawn(move || simulate(seed)).join().expect("no panic");
    }
    let next = Mutex::new(testing::seeds(testing::brief_or_full(2, 5)));
    std::thread::scope(|scope| {
        let work = || {
            while let Some(seed) = { next.lock().next() } {
                let name = "simulation_keeps_workload_invariants_and_converges";
                let run = Command::new(std::env::current_exe().expect("this program"))
                    .args([name, "--exact", "--nocapture"])
                    .env(SEED, seed.to_string())
                    .output();
                let run = run.expect("run this program");
                let output = String::from_utf8_lossy(&run.stderr);
                let lines: Vec<&str> = output.lines().collect();
                let end = lines
                    .iter()
                    .position(|line| line.contains(" people: "))
                    .unwrap_or(lines.len());
                assert!(
                    run.status.success(),
                    "{}\nagain, with all that was written: {SEED}={seed} cargo test -p integration-tests --test simulation -- --nocapture",
                    lines[..end].join("\n")
                );
            }
        };
        let workers = [scope.spawn(work), scope.spawn(work)];
        workers
            .into_iter()
            .for_each(|worker| worker.join().expect("all seeds pass"));
    });
}
