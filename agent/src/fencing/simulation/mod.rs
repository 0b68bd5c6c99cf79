//! The fencers of three control plane nodes on a seeded model of a cluster. [`world`] checks the invariants of the
//! state on every tick, and [`host`] those of each command.

mod host;
mod world;

use std::cell::{RefCell, RefMut};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Waker};
use std::time::Instant;

use rand::Rng as _;
use rand::seq::IndexedRandom as _;

use host::SimulatedHost;
use world::{BmcBehavior, CONTROL_PLANE, HOSTS, SECOND, World};

#[derive(Clone, Copy, Debug)]
enum Fault {
    Hang,
    Crash,
    PlannedReboot,
    Cordon,
    Unplug,
    /// Its packets reach only some of the other hosts.
    AsymmetricPartition,
    FlappingLink,
    QuorumLoss,
    Bmc(BmcBehavior),
    /// Ends a cordon and a fault of the BMC.
    Repair,
    KillFencer,
    PauseFencer,
}

const FAULTS: [Fault; 15] = [
    Fault::Hang,
    Fault::Crash,
    Fault::PlannedReboot,
    Fault::Cordon,
    Fault::Unplug,
    Fault::Unplug,
    Fault::AsymmetricPartition,
    Fault::FlappingLink,
    Fault::QuorumLoss,
    Fault::Bmc(BmcBehavior::Unreachable),
    Fault::Bmc(BmcBehavior::LosesResponses),
    Fault::Bmc(BmcBehavior::IgnoresOff),
    Fault::Repair,
    Fault::Repair,
    Fault::KillFencer,
];

#[derive(Default)]
struct FencerProcess {
    task: Option<Pin<Box<dyn Future<Output = ()>>>>,
    paused_until: u64,
}

struct Simulation {
    world: Rc<RefCell<World>>,
    fencers: [FencerProcess; CONTROL_PLANE.end],
}

impl Simulation {
    fn new(seed: u64) -> Self {
        eprintln!("KEELSON_SEED={seed}");
        let mut simulation = Self {
            world: Rc::new(RefCell::new(World::new(seed))),
            fencers: Default::default(),
        };
        assert!(simulation.run_until(60, World::has_recovered));
        simulation
    }

    fn world(&self) -> RefMut<'_, World> {
        self.world.borrow_mut()
    }

    fn tick(&mut self) {
        self.world().tick();
        for (index, process) in self.fencers.iter_mut().enumerate() {
            if !self.world.borrow().is_running(index) {
                process.task = None;
            } else if self.world.borrow().now >= process.paused_until {
                let task = process.task.get_or_insert_with(|| {
                    let host = SimulatedHost {
                        world: Rc::clone(&self.world),
                        index,
                        epoch: Instant::now(),
                    };
                    Box::pin(host.run_fencer())
                });
                let _ = task.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            }
        }
    }

    fn run(&mut self, ticks: u64) {
        (0..ticks).for_each(|_| self.tick());
    }

    fn run_until(&mut self, seconds: u64, condition: impl Fn(&World) -> bool) -> bool {
        (0..seconds * SECOND).any(|_| {
            self.tick();
            condition(&self.world())
        })
    }

    fn inject(&mut self, fault: Fault, host: usize) {
        let mut world = self.world.borrow_mut();
        let seconds = world.random.random_range(5..120);
        let end = world.now + seconds * SECOND;
        let member = host % CONTROL_PLANE.len();
        world.log(format_args!("{fault:?} on {host} ({seconds}s)"));
        match fault {
            Fault::Hang => world.hosts[host].is_hung = true,
            Fault::Crash if !world.hosts[host].is_off => world.boot(host),
            Fault::PlannedReboot if world.has_kubelet(host) => {
                world.update_node(host, |node| node.shutdown = Some(node.boot));
                world.boot(host);
            }
            Fault::Crash | Fault::PlannedReboot => (),
            Fault::Cordon => world.update_node(host, |node| node.is_cordoned = true),
            Fault::Unplug => world.hosts[host].cut_until = [end; HOSTS],
            Fault::AsymmetricPartition => {
                let cuts = std::array::from_fn(|_| if world.random.random_bool(0.7) { end } else { 0 });
                world.hosts[host].cut_until = cuts;
            }
            Fault::FlappingLink => world.hosts[host].flaps_until = end,
            Fault::QuorumLoss => {
                for other in CONTROL_PLANE.filter(|other| *other != member) {
                    world.hosts[other].cut_until = [end; HOSTS];
                }
            }
            Fault::Bmc(behavior) => world.hosts[host].bmc = behavior,
            Fault::Repair => {
                world.hosts[host].bmc = BmcBehavior::Works;
                world.update_node(host, |node| node.is_cordoned = false);
            }
            Fault::KillFencer => self.fencers[member].task = None,
            Fault::PauseFencer => {
                world.has_paused_fencers = true;
                self.fencers[member].paused_until = world.now + 3 * seconds * SECOND;
            }
        }
    }

    fn run_with_faults(&mut self, faults: &[Fault]) {
        self.world().is_unreliable = true;
        for _ in 0..40 {
            let fault = *faults.choose(&mut self.world().random).unwrap();
            let host = self.world().random.random_range(0..HOSTS);
            self.inject(fault, host);
            let ticks = self.world().random.random_range(1..30 * SECOND);
            self.run(ticks);
            self.do_manual_repairs();
        }
    }

    /// What the manual leaves to the administrator: a lasting loss of quorum, and a host that fails to boot.
    fn do_manual_repairs(&self) {
        let mut world = self.world();
        let has_lost_quorum = world.now - world.last_quorum > 120 * SECOND;
        for index in 0..HOSTS {
            let host = &world.hosts[index];
            let is_needed = has_lost_quorum && CONTROL_PLANE.contains(&index);
            let is_stuck = host.is_hung && !host.is_off && host.node.out_of_service.is_some();
            if is_stuck || ((host.is_off || host.is_hung) && (is_needed || host.node.shutdown.is_some())) {
                world.log(format_args!("the administrator resets {index}"));
                world.boot(index);
            }
        }
    }

    fn assert_recovery(&mut self) {
        (0..HOSTS).for_each(|host| self.inject(Fault::Repair, host));
        let has_recovered = (0..60).any(|_| {
            self.do_manual_repairs();
            self.run_until(60, World::has_recovered)
        });
        assert!(has_recovered, "the cluster does not recover");
    }
}

#[test]
fn invariants_hold_under_faults_and_the_cluster_recovers() {
    for seed in testing::seeds(100) {
        let mut simulation = Simulation::new(seed);
        simulation.world().max_nodes = if seed.is_multiple_of(4) { 2 } else { 1 };
        simulation.run_with_faults(&FAULTS);
        simulation.assert_recovery();
    }
}

#[test]
fn paused_fencer_never_lets_a_pod_run_twice() {
    for seed in testing::seeds(30) {
        Simulation::new(seed).run_with_faults(&[Fault::Unplug, Fault::Crash, Fault::PauseFencer]);
    }
}

#[test]
fn planned_reboots_and_quorum_loss_fence_nothing() {
    for seed in testing::seeds(30) {
        let mut simulation = Simulation::new(seed);
        simulation.run_with_faults(&[Fault::PlannedReboot, Fault::KillFencer]);
        simulation.run(120 * SECOND);
        simulation.inject(Fault::QuorumLoss, 0);
        simulation.run(180 * SECOND);
        assert_eq!(simulation.world().power_offs, 0);
    }
}

fn pod_has_moved(world: &World, victim: usize) -> bool {
    (0..HOSTS).any(|host| host != victim && world.hosts[host].pods.contains(&victim))
}

#[test]
fn pod_of_any_node_moves_within_a_minute_after_one_power_off() {
    for seed in testing::seeds(30) {
        let mut simulation = Simulation::new(seed);
        let victim = simulation.world().random.random_range(0..HOSTS);
        simulation.inject(Fault::Hang, victim);
        assert!(simulation.run_until(60, |world| pod_has_moved(world, victim)));
        assert!(simulation.run_until(180, World::has_recovered));
        assert_eq!(simulation.world().power_offs, 1);
    }
}

#[test]
fn another_fencer_continues_after_a_kill_at_any_step() {
    const VICTIM: usize = HOSTS - 1;
    // Each seed is hundreds of simulations.
    for seed in testing::seeds(1).take(10) {
        for killed in CONTROL_PLANE {
            for ticks in 0..15 * SECOND {
                let mut simulation = Simulation::new(seed);
                simulation.inject(Fault::Hang, VICTIM);
                assert!(simulation.run_until(60, |world| world.hosts[VICTIM].node.is_lost));
                simulation.run(ticks);
                simulation.fencers[killed].paused_until = u64::MAX;
                assert!(simulation.run_until(120, |world| pod_has_moved(world, VICTIM)));
                assert!(simulation.run_until(300, World::has_recovered));
            }
        }
    }
}

#[test]
fn late_failure_report_does_not_restore_a_deleted_record() {
    const VICTIM: usize = HOSTS - 1;
    let mut simulation = Simulation::new(0);
    simulation.inject(Fault::Bmc(BmcBehavior::LosesResponses), VICTIM);
    simulation.inject(Fault::Hang, VICTIM);
    let pause = |simulation: &mut Simulation, until: [u64; 3]| {
        for (process, tick) in simulation.fencers.iter_mut().zip(until) {
            process.paused_until = tick;
        }
    };
    pause(&mut simulation, [0, u64::MAX, u64::MAX]);
    assert!(simulation.run_until(60, |world| world.hosts[VICTIM].is_off));
    pause(&mut simulation, [u64::MAX, 0, 0]);
    simulation.assert_recovery();
    pause(&mut simulation, [0; 3]);
    assert!(!simulation.run_until(60, |world| !world.has_recovered()));
}
