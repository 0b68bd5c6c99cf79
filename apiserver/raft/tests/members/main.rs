//! Deterministic simulation of a Raft cluster in one process: the clock, network and disks are driven by a seed. Faults
//! are injected for a while, then healed, and then every response is checked for consistency.
//!
//! `make simulate` runs it with fresh seeds for any duration. A failure prints the command that reproduces it.

mod clients;
mod determinism;
mod disk;
mod history_checker;
mod member;
mod network;
mod operators;

use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use store::{ListQuery, ListResult, ReadAt, Store};
use tokio::runtime::Runtime;

use clients::SimClients;
use disk::{CrashKind, CrashPoint};
use history_checker::{HistoryChecker, state_from_entries};
use member::{ClusterFlags, LIST_ALL, SimNode, StartupStage};
use network::{NetworkFaults, SimNetwork};
use operators::{OperatorAction, SimOperator};

const SEED_ENV: &str = "SIMULATION_SEED";
const MINUTES_ENV: &str = "SIMULATION_MINUTES";
/// Fault-injection rounds per run, each followed by a recovery phase.
const ROUNDS: usize = 4;
/// Additional rounds in which a disk flips bits.
const BIT_ROT_ROUNDS: usize = 2;
/// Time within which a healthy quorum must accept writes.
const WRITE_RECOVERY_TIMEOUT_MS: u64 = 2000;
/// How long an isolated server may still report ready.
const MAX_STALE_READY_MS: u64 = 2000;
/// Time within which all members must have rejoined.
const REJOIN_TIMEOUT_MS: u64 = 60_000;

struct Simulation {
    rng: StdRng,
    network: SimNetwork,
    checker: Arc<Mutex<HistoryChecker>>,
    clients: SimClients,
    machines: Vec<SimNode>,
    operator: SimOperator,
    /// Runtime for operator commands.
    operator_runtime: Runtime,
    plan: Option<tokio::task::JoinHandle<()>>,
    plans: usize,
    copy: Option<ListResult>,
    /// When all faults were last healed.
    calm_since: u64,
    /// Clients send no new requests.
    is_quiet: bool,
    slowest: u64,
    /// The node whose disk flips bits. Only one does and no other loses data meanwhile, which is what a cluster must
    /// tolerate.
    rotting: Option<usize>,
    /// Clocks are not skewed, as required when a cluster is seeded from a backup.
    clocks_are_kept: bool,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let checker: Arc<Mutex<HistoryChecker>> = Arc::default();
        let network = SimNetwork::new(rng.random());
        let count = [3, 3, 3, 5][rng.random_range(0..4)];
        let numbers: Vec<usize> = (1..=count).collect();
        let mut machines: Vec<_> = numbers
            .iter()
            .map(|number| SimNode::new(*number, rng.random()))
            .collect();
        let has_grown = rng.random_ratio(1, 2);
        for machine in &mut machines {
            let others = || {
                numbers
                    .iter()
                    .copied()
                    .filter(|other| *other != machine.number)
                    .collect()
            };
            machine.flags = match (has_grown, machine.number) {
                (false, _) => ClusterFlags {
                    founders: numbers.clone(),
                    ..ClusterFlags::default()
                },
                (true, 1) => ClusterFlags {
                    founders: vec![1],
                    peers: others(),
                    ..ClusterFlags::default()
                },
                (true, _) => ClusterFlags {
                    peers: others(),
                    ..ClusterFlags::default()
                },
            };
        }
        let office = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build();
        Self {
            clients: SimClients::new(rng.random(), &checker),
            operator: SimOperator::new(&network, numbers, rng.random()),
            network,
            checker,
            machines,
            operator_runtime: office.expect("a runtime"),
            plan: None,
            plans: 0,
            copy: None,
            calm_since: u64::MAX,
            is_quiet: false,
            slowest: 0,
            rotting: None,
            clocks_are_kept: false,
            rng,
        }
    }

    fn start(&mut self, number: usize) {
        if self.machines[number - 1].process.is_none() {
            // Some files exist only between a stop and a start.
            if self.rotting == Some(number) && self.rng.random() {
                self.inject_bit_rot();
            }
            self.machines[number - 1].start(&self.network, &self.checker);
        }
    }

    fn terminate(&mut self, number: usize, how: CrashKind) {
        self.machines[number - 1].terminate_process(&self.network, how);
    }

    /// Advances time on all nodes.
    fn tick(&mut self) {
        determinism::tick();
        for (to, call) in self.network.deliver() {
            if let Some(machine) = to.checked_sub(1).and_then(|at| self.machines.get(at)) {
                machine.handle_call(call);
            }
        }
        self.machines.iter_mut().for_each(SimNode::tick);
        self.operator_runtime
            .block_on(async { tokio::time::sleep(Duration::from_millis(determinism::TICK_MS)).await });
        for order in self.operator.take_actions() {
            self.execute(order);
        }
        self.supervise();
        if self.is_quiet {
            return;
        }
        if self.rng.random_ratio(1, 5) {
            let machine = self.rng.random_range(0..self.machines.len());
            self.clients.send_request(&self.machines[machine]);
        }
        if self.rng.random_ratio(1, 7) {
            self.clients.reconnect_informers(&self.machines);
        }
    }

    fn execute(&mut self, order: OperatorAction) {
        match order {
            OperatorAction::End(number, how) => {
                self.terminate(number, how);
                self.machines[number - 1].back_at = None;
            }
            OperatorAction::Empty(number) => {
                self.machines[number - 1].disk.wipe();
            }
            OperatorAction::Start(number) => self.start(number),
            OperatorAction::Recover(number, text) => self.machines[number - 1].flags.recover = Some(text),
            OperatorAction::Put(number, path, content) => self.machines[number - 1].disk.put(&path, content),
            OperatorAction::Begin => {
                self.checker.lock().restores_left += 1;
                self.clocks_are_kept = true;
                self.machines.iter_mut().for_each(|machine| machine.skew %= 300);
            }
            OperatorAction::ReportViolation(why) => self.checker.lock().report_violation(why),
        }
    }

    /// Acts as systemd and as an operator who follows a server's error messages.
    fn supervise(&mut self) {
        for at in 0..self.machines.len() {
            let machine = &mut self.machines[at];
            let number = machine.number;
            if machine.disk.has_crashed() {
                machine.terminate_process(&self.network, CrashKind::Killed);
                machine.back_at = Some(determinism::now() + self.rng.random_range(0..4000));
                continue;
            }
            if machine.back_at.is_some_and(|back| back <= determinism::now()) {
                self.start(number);
                continue;
            }
            let Some(process) = &machine.process else { continue };
            match process.stage() {
                StartupStage::Running(store) => {
                    if let Err(why) = store.running() {
                        tracing::info!(machine = number, why, "has stopped");
                        drop(store);
                        machine.terminate_process(&self.network, CrashKind::Killed);
                        machine.back_at = Some(determinism::now() + 1000);
                    } else if determinism::now() > self.calm_since.saturating_add(5000)
                        && store.health().is_err_and(|why| why.contains("was removed"))
                    {
                        drop(store);
                        machine.terminate_process(&self.network, CrashKind::Killed);
                        machine.disk.wipe();
                        machine.back_at = Some(determinism::now());
                    }
                }
                StartupStage::Refused(why) if machine.disk.has_bit_rot() && why.contains("move the data aside") => {
                    tracing::info!(machine = number, why, "is emptied, as it says");
                    machine.terminate_process(&self.network, CrashKind::Killed);
                    machine.disk.wipe();
                    machine.back_at = Some(determinism::now());
                }
                StartupStage::Refused(why) => {
                    tracing::info!(machine = number, why, "does not start");
                    // Only a full or failing disk may prevent a start, and nothing may once faults are healed.
                    let is_wrong = why.contains("is corrupt") || machine.started > self.calm_since;
                    machine.terminate_process(&self.network, CrashKind::Killed);
                    machine.back_at = Some(determinism::now() + 1000);
                    if is_wrong {
                        self.checker
                            .lock()
                            .report_violation(format!("m{number} does not start: {why}"));
                    }
                }
                StartupStage::Starting => {}
            }
        }
    }

    /// An isolated member of a multi-member cluster must report unhealthy.
    fn check_health(&mut self) {
        let count = self.machines.len();
        for machine in &mut self.machines {
            let is_alone = !self.network.reaches(machine.number, count);
            let process = machine
                .process
                .as_ref()
                .filter(|process| is_alone && process.is_awake());
            let Some(store) = process.and_then(member::SimProcess::store) else {
                machine.alone = None;
                continue;
            };
            let since = *machine.alone.get_or_insert(determinism::now());
            if determinism::now() > since + MAX_STALE_READY_MS && store.health().is_ok() {
                let why = format!("m{} reaches nobody since {since} and is ready", machine.number);
                self.checker.lock().report_violation(why);
            }
        }
    }

    fn inject_fault(&mut self) {
        let number = self.rng.random_range(1..=self.machines.len());
        let other = self.rng.random_range(1..=self.machines.len());
        let how = [CrashKind::Killed, CrashKind::PowerCut][self.rng.random_range(0..2)];
        let back = determinism::now() + self.rng.random_range(0..5000);
        let machine = &mut self.machines[number - 1];
        match self.rng.random_range(0..22) {
            0 if machine.process.is_some() => {
                machine.terminate_process(&self.network, how);
                machine.back_at = Some(back);
            }
            1..4 => machine.disk.schedule_crash(self.rng.random_range(0..200), how),
            4 if self.rng.random_ratio(1, 3) => {
                // All at once, as in a site-wide power loss.
                for machine in self.machines.iter_mut().filter(|machine| machine.process.is_some()) {
                    machine.terminate_process(&self.network, CrashKind::PowerCut);
                    machine.back_at = Some(back + self.rng.random_range(0..1000));
                }
            }
            5 => {
                if let Some(process) = &mut machine.process {
                    let millis = self.rng.random_range(1..4000);
                    tracing::info!(machine = number, millis, "hangs");
                    process.hang(millis);
                }
            }
            6..9 => self.network.set_link_cut(number, other, number != other),
            9 => {
                for machine in 1..=self.machines.len() {
                    self.network.set_link_cut(number, machine, number != machine);
                    self.network.set_link_cut(machine, number, number != machine);
                }
            }
            10..13 => self.network.heal(),
            13 => {
                let faults = NetworkFaults {
                    lost: self.rng.random_range(0..100),
                    doubled: self.rng.random_range(0..100),
                    late: self.rng.random_range(0..300),
                    lateness: [20, 200, 3000][self.rng.random_range(0..3)],
                };
                self.network.set_faults(faults);
            }
            14 => machine.disk.set_full(self.rng.random()),
            15 => machine.disk.set_failing([0, 30, 300][self.rng.random_range(0..3)]),
            16 => {
                const YEAR: i64 = 365 * 86_400_000;
                let far = match self.clocks_are_kept {
                    true => 300,
                    false => [300, 3_600_000, 20 * YEAR][self.rng.random_range(0..3)],
                };
                machine.skew = self.rng.random_range(-far..far);
            }
            17 | 18 => {
                if let (Some(store), Some(process)) = (machine.store(), &mut machine.process) {
                    let is_short: bool = self.rng.random();
                    process.is_leaving |= !is_short;
                    tracing::info!(machine = number, is_short, "takes a snapshot or stops in order");
                    process.spawn(async move {
                        match is_short {
                            true => drop(store.snapshot().await),
                            // A clean shutdown; the process exits once the store is seen to have stopped.
                            false => store.shutdown().await,
                        }
                    });
                }
            }
            19 => machine
                .disk
                .schedule_crash_at(CrashPoint::Snapshot, self.rng.random_range(0..16), how),
            20 => machine
                .disk
                .schedule_crash_at(CrashPoint::LongAppend, 0, CrashKind::PowerCut),
            _ => self.inject_bit_rot(),
        }
    }

    fn inject_bit_rot(&mut self) {
        if let Some(number) = self.rotting {
            let file = self.machines[number - 1].disk.flip_bit();
            tracing::info!(machine = number, ?file, "a bit flips");
        }
    }

    /// Injects faults continuously while operators change the membership.
    fn run_fault_phase(&mut self) {
        self.calm_since = u64::MAX;
        let end = determinism::now() + self.rng.random_range(5_000..30_000);
        let plan_at = determinism::now() + self.rng.random_range(0..20_000);
        let calmness = self.rng.random_range(20..500);
        let mut has_plan = self.rotting.is_some();
        self.clocks_are_kept = false;
        self.machines.iter_mut().for_each(|machine| machine.alone = None);
        while determinism::now() < end {
            self.tick();
            if self.rng.random_ratio(1, calmness) {
                self.inject_fault();
            }
            if !has_plan && determinism::now() >= plan_at {
                has_plan = true;
                self.plans += 1;
                let plan = self.operator.random_operation(self.copy.take(), self.plans);
                self.plan = Some(self.operator_runtime.spawn(plan));
            }
            if self.plan.is_none() {
                self.check_health();
            }
            self.check();
        }
    }

    fn check(&self) {
        let checker = self.checker.lock();
        assert!(checker.wrong.is_empty(), "{}", checker.wrong.join("\n"));
    }

    /// Runs the simulation until the condition holds.
    fn wait(&mut self, what: &str, limit: u64, mut is_so: impl FnMut(&mut Self) -> bool) -> u64 {
        let started = determinism::now();
        while !is_so(self) {
            self.tick();
            self.check();
            if determinism::now() - started > limit {
                let states: Vec<_> = self
                    .machines
                    .iter()
                    .map(|machine| (machine.number, describe_state(machine)))
                    .collect();
                panic!("{what} takes more than {limit} ms: {states:?}");
            }
        }
        determinism::now() - started
    }

    /// Heals all faults, waits for all members to return and checks their responses.
    fn run_recovery_phase(&mut self) {
        tracing::info!("all is well from now on");
        self.calm_since = determinism::now();
        self.rotting = None;
        self.network.heal();
        self.network.reset_snapshots();
        for machine in &mut self.machines {
            machine.disk.heal();
            if let Some(process) = &mut machine.process {
                process.hang(0);
            }
            machine.skew = 0;
            if machine.back_at.is_some() {
                machine.back_at = Some(determinism::now());
            }
        }
        // A delayed message from a dead leader still counts as a heartbeat.
        let late = self.network.last_arrival();
        self.wait("what is late", REJOIN_TIMEOUT_MS, |_| determinism::now() >= late);
        let plan = self.plan.take();
        self.wait("what people do", 4 * REJOIN_TIMEOUT_MS, |_| {
            plan.as_ref().is_none_or(|plan| plan.is_finished())
        });
        self.wait("to start all", REJOIN_TIMEOUT_MS, |simulation| {
            let stays = |process: &member::SimProcess| process.store().is_some() && !process.is_leaving;
            let mut processes = simulation.machines.iter().map(|machine| machine.process.as_ref());
            processes.all(|process| process.is_some_and(stays))
        });
        let took = self.wait("a write", WRITE_RECOVERY_TIMEOUT_MS, Self::can_write);
        self.slowest = self.slowest.max(took);
        self.wait("to get all in", REJOIN_TIMEOUT_MS, |simulation| {
            let machines = &simulation.machines;
            machines
                .iter()
                .all(|machine| machine.store().is_some_and(|store| store.health().is_ok()))
        });
        self.is_quiet = true;
        self.wait("the last answer", REJOIN_TIMEOUT_MS, |simulation| {
            simulation.clients.are_idle()
        });
        let lists: Vec<_> = (0..self.machines.len()).map(|at| self.read(at)).collect();
        self.clients.stop_watches();
        self.copy = lists.into_iter().next();
        self.checker.lock().check();
        self.check();
        self.is_quiet = false;
    }

    /// Whether any node currently accepts a write.
    fn can_write(&mut self) -> bool {
        let before = self.checker.lock().highest_revision();
        (0..7).for_each(|_| self.tick());
        self.checker.lock().highest_revision() > before
    }

    /// A node's contents once no client request is pending.
    fn read(&mut self, at: usize) -> ListResult {
        let result: Arc<Mutex<Option<ListResult>>> = Arc::default();
        let found = result.clone();
        self.wait("a list", REJOIN_TIMEOUT_MS, |simulation| {
            let (machine, is_sampled) = (&simulation.machines[at], simulation.rng.random_ratio(1, 30));
            if let (Some(process), Some(store), true) = (&machine.process, machine.store(), is_sampled) {
                let found = found.clone();
                process.spawn(async move {
                    let query = ListQuery {
                        at: ReadAt::Latest,
                        ..LIST_ALL
                    };
                    if let Ok(list) = store.list(query).await {
                        *found.lock() = Some(list);
                    }
                });
            }
            result.lock().is_some()
        });
        let list = result.lock().take().expect("a list");
        let mut checker = self.checker.lock();
        let what = format!("the end at m{}", at + 1);
        checker.record_list(list.revision, "", state_from_entries(&list.entries), what);
        list
    }
}

fn describe_state(machine: &SimNode) -> String {
    match machine.process.as_ref().map(member::SimProcess::stage) {
        None => "is down".into(),
        Some(StartupStage::Starting) => "starts".into(),
        Some(StartupStage::Refused(why)) => why,
        Some(StartupStage::Running(store)) => format!("revision {}, {:?}", store.revision(), store.health()),
    }
}

fn simulate(seed: u64) {
    testing::randomness::seed(seed);
    let mut simulation = Simulation::new(seed);
    (1..=simulation.machines.len()).for_each(|number| simulation.start(number));
    simulation.run_recovery_phase();
    for _ in 0..ROUNDS {
        simulation.run_fault_phase();
        simulation.run_recovery_phase();
    }
    // Last, because a flipped bit may surface much later.
    let rotting = simulation.rng.random_range(1..=simulation.machines.len());
    for _ in 0..BIT_ROT_ROUNDS {
        simulation.rotting = Some(rotting);
        simulation.run_fault_phase();
        simulation.run_recovery_phase();
    }
    let changes: u64 = simulation.machines.iter().map(|machine| machine.disk.changes()).sum();
    let (sent, answers) = (simulation.network.sent(), simulation.checker.lock().answers);
    eprintln!(
        "seed {seed}: {} s, {sent} messages, {changes} changes of disks, {answers} answers, writes after {} ms",
        determinism::now() / 1000,
        simulation.slowest
    );
}

struct SimulatedTimestamp;

impl tracing_subscriber::fmt::time::FormatTime for SimulatedTimestamp {
    fn format_time(&self, w: &mut tracing_subscriber::fmt::format::Writer<'_>) -> std::fmt::Result {
        w.write_str(&determinism::log_prefix())
    }
}

/// Runs each seed in its own process, because leftover in-memory state would affect the next one.
fn run(seed: u64) -> String {
    let name = "store_stays_consistent_under_faults";
    let run = Command::new(std::env::current_exe().expect("this program"))
        .args([name, "--exact", "--nocapture"])
        .env(SEED_ENV, seed.to_string())
        .output()
        .expect("run this program");
    let stderr = String::from_utf8_lossy(&run.stderr);
    let lines: Vec<&str> = stderr.lines().collect();
    let last = &lines[lines.len().saturating_sub(60)..];
    assert!(
        run.status.success(),
        "{}\nagain, with all that was written: {SEED_ENV}={seed} make simulate",
        last.join("\n")
    );
    lines
        .iter()
        .find(|line| line.starts_with("seed "))
        .copied()
        .unwrap_or_default()
        .to_owned()
}

#[test]
fn store_stays_consistent_under_faults() {
    let number = |name| {
        std::env::var(name)
            .ok()
            .and_then(|text: String| text.parse::<u64>().ok())
    };
    if let Some(seed) = number(SEED_ENV) {
        let filter = tracing_subscriber::EnvFilter::try_from_default_env();
        tracing_subscriber::fmt()
            .with_timer(SimulatedTimestamp)
            .with_ansi(false)
            .with_writer(std::io::stderr)
            .with_env_filter(filter.unwrap_or_else(|_| "info,openraft=off".into()))
            .init();
        // A fresh thread, whose hash map keys are not initialized yet.
        return std::thread::spawn(move || simulate(seed)).join().expect("no panic");
    }
    let until = number(MINUTES_ENV).map(|minutes| Instant::now() + Duration::from_secs(60 * minutes));
    let first = if until.is_some() {
        number("KEELSON_SEED").unwrap_or_else(|| rand::random_range(1000..1 << 40))
    } else {
        0
    };
    let next = Mutex::new(first..);
    let work = || {
        loop {
            let seed = next.lock().next().expect("there are more");
            let is_over = until.map_or(seed >= testing::brief_or_full(2, 6), |until| Instant::now() > until);
            if is_over {
                return;
            }
            eprintln!("{}", run(seed));
        }
    };
    std::thread::scope(|scope| {
        let workers = [scope.spawn(work), scope.spawn(work)];
        workers
            .into_iter()
            .for_each(|worker| worker.join().expect("all seeds pass"));
    });
}
