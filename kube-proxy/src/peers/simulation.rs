//! The detector on a seeded model of the network. Detectors share nothing, so one node's view covers the cluster.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

use super::detector::{MAX_ROUTINE_PROBES, MAX_SUSPECTS};
use super::{NodeDetector, Peer, PeerProbe, Probe};

/// In ticks.
const SECOND: u64 = 10;
/// The kernel's limit for ICMP errors: one per second, and six in a burst.
const ERROR_BURST: u64 = 6 * SECOND;

/// Which probes a firewall passes.
type Firewall = fn(Probe) -> bool;

const FIREWALLS: [Firewall; 4] = [
    |_| true,
    |probe| !matches!(probe, Probe::Echo(_) | Probe::HopLimit(_)),
    |probe| matches!(probe, Probe::Endpoint(_)),
    |probe| matches!(probe, Probe::HopLimit(_)),
];

/// The path to one peer and back.
struct SimulatedPath {
    is_outbound_up: bool,
    is_inbound_up: bool,
    firewall: Firewall,
    /// The time up to which the peer has used its allowance of ICMP errors.
    errors_until: u64,
}

struct Simulation {
    detector: NodeDetector,
    paths: Vec<SimulatedPath>,
    /// In each direction.
    loss: f64,
    max_delay: u64,
    /// The share of probes that this node fails to send.
    send_errors: f64,
    /// By time of arrival.
    in_flight: BTreeMap<u64, Vec<PeerProbe>>,
    now: u64,
    random: StdRng,
    /// What the detector has reported.
    avoided: Vec<usize>,
    transitions: usize,
    most_probes: usize,
}

fn peer(number: u32) -> Peer {
    let address = IpAddr::V4((0xac10_0000 + number).into());
    let pod = IpAddr::V4((0x0a00_0002 + (number << 8)).into());
    Peer {
        name: number.to_string(),
        addresses: vec![address],
        pod_cidrs: Vec::new(),
        probes: vec![
            Probe::Echo(address),
            Probe::Kubelet(address),
            Probe::Endpoint(SocketAddr::new(pod, 80)),
            Probe::HopLimit(pod),
        ],
    }
}

impl Simulation {
    fn new(seed: u64, peers: u32, loss: f64) -> Self {
        eprintln!("KEELSON_SEED={seed}");
        let mut detector = NodeDetector::default();
        detector.set_peers(&Vec::from_iter((0..peers).map(peer).map(Arc::new)));
        let path = |_| SimulatedPath {
            is_outbound_up: true,
            is_inbound_up: true,
            firewall: FIREWALLS[0],
            errors_until: 0,
        };
        Self {
            detector,
            paths: (0..peers).map(path).collect(),
            loss,
            max_delay: 1,
            send_errors: 0.0,
            in_flight: BTreeMap::new(),
            now: ERROR_BURST,
            random: StdRng::seed_from_u64(seed),
            avoided: Vec::new(),
            transitions: 0,
            most_probes: 0,
        }
    }

    fn run(&mut self, ticks: u64) {
        for _ in 0..ticks {
            self.now += 1;
            let later = self.in_flight.split_off(&(self.now + 1));
            let arrived = std::mem::replace(&mut self.in_flight, later);
            let step = self.detector.tick(&Vec::from_iter(arrived.into_values().flatten()));
            if step.has_changed {
                let names = self.detector.unreachable().names;
                self.avoided = names.iter().map(|name| name.parse().unwrap()).collect();
                self.transitions += 1;
            }
            self.most_probes = self.most_probes.max(step.probes.len());
            for probe in step.probes {
                self.transmit(probe);
            }
        }
    }

    fn transmit(&mut self, request: PeerProbe) {
        if self.send_errors > 0.0 && self.random.random_bool(self.send_errors) {
            self.detector.record_unsent(&request);
            return;
        }
        let path = &mut self.paths[request.peer.name.parse::<usize>().unwrap()];
        if !path.is_outbound_up || !(path.firewall)(request.probe) || self.random.random_bool(self.loss) {
            return;
        }
        if matches!(request.probe, Probe::HopLimit(_)) {
            let until = path.errors_until.max(self.now - ERROR_BURST) + SECOND;
            if until > self.now {
                return;
            }
            path.errors_until = until;
        }
        if path.is_inbound_up && !self.random.random_bool(self.loss) {
            let arrival = self.now + self.random.random_range(1..=self.max_delay);
            self.in_flight.entry(arrival).or_default().push(request);
        }
    }

    fn run_up_to(&mut self, ticks: u64) {
        let ticks = self.random.random_range(1..=ticks);
        self.run(ticks);
    }

    /// Cuts one direction or both.
    fn cut(&mut self, peer: usize) {
        let directions = self.random.random_range(0..3);
        self.paths[peer].is_outbound_up = directions == 1;
        self.paths[peer].is_inbound_up = directions == 2;
    }

    fn repair(&mut self, peer: usize) {
        self.paths[peer].is_outbound_up = true;
        self.paths[peer].is_inbound_up = true;
    }
}

#[test]
fn loss_delay_pauses_and_short_outages_raise_no_alarm() {
    for seed in testing::seeds(10) {
        let mut simulation = Simulation::new(seed, 8, 0.05);
        for _ in 0..60 {
            simulation.max_delay = simulation.random.random_range(1..=4);
            simulation.run_up_to(20 * SECOND);
            // The process is stopped while the network goes on.
            simulation.now += simulation.random.random_range(0..60 * SECOND);
            simulation.run(2 * SECOND);
            let peer = simulation.random.random_range(0..8);
            simulation.cut(peer);
            simulation.run_up_to(SECOND / 2);
            simulation.repair(peer);
            simulation.run(2 * SECOND);
        }
        assert_eq!(simulation.transitions, 0);
    }
}

#[test]
fn partition_in_either_direction_is_detected_within_two_seconds_and_heals() {
    for seed in testing::seeds(100) {
        let mut simulation = Simulation::new(seed, 8, 0.05);
        simulation.run(10 * SECOND);
        simulation.run_up_to(SECOND);
        let peer = simulation.random.random_range(0..8);
        simulation.cut(peer);
        simulation.run(2 * SECOND);
        assert_eq!(simulation.avoided, [peer]);
        simulation.run_up_to(30 * SECOND);
        simulation.repair(peer);
        simulation.run(20 * SECOND);
        assert!(simulation.avoided.is_empty());
        assert_eq!(simulation.transitions, 2);
    }
}

#[test]
fn firewall_raises_no_alarm_and_hides_no_failure() {
    for seed in testing::seeds(40) {
        let mut simulation = Simulation::new(seed, 4, 0.02);
        let is_added_later = seed.is_multiple_of(2);
        if is_added_later {
            simulation.run(5 * SECOND);
        }
        for (path, firewall) in simulation.paths.iter_mut().zip(FIREWALLS) {
            path.firewall = firewall;
        }
        simulation.run(120 * SECOND);
        assert_eq!(simulation.transitions, 0);
        (0..4).for_each(|peer| simulation.cut(peer));
        simulation.run(2 * SECOND);
        // A node of which only endpoints have ever answered is not monitored.
        let monitored: &[usize] = if is_added_later { &[0, 1, 2, 3] } else { &[0, 1, 3] };
        assert!(simulation.avoided.starts_with(&monitored[..monitored.len() - 1]));
        simulation.run(2 * SECOND);
        assert_eq!(simulation.avoided, monitored);
        for peer in 0..4 {
            simulation.repair(peer);
            simulation.paths[peer].firewall = FIREWALLS[3 - peer];
        }
        simulation.run(30 * SECOND);
        assert!(simulation.avoided.is_empty());
    }
}

#[test]
fn local_send_errors_raise_no_alarm() {
    for seed in testing::seeds(20) {
        let mut simulation = Simulation::new(seed, 4, 0.05);
        for share in [0.0, 0.9, 1.0] {
            simulation.send_errors = share;
            simulation.run(20 * SECOND);
        }
        assert_eq!(simulation.transitions, 0);
        simulation.send_errors = 0.0;
        simulation.cut(1);
        simulation.run(4 * SECOND);
        assert_eq!(simulation.avoided, [1]);
    }
}

#[test]
fn restart_keeps_verdicts_and_detects_a_failure_during_it() {
    for seed in testing::seeds(20) {
        let mut simulation = Simulation::new(seed, 4, 0.02);
        simulation.paths[2].firewall = FIREWALLS[1];
        simulation.paths[3].firewall = |_| false;
        simulation.run(10 * SECOND);
        simulation.cut(0);
        simulation.run(2 * SECOND);
        simulation.cut(1);
        simulation.in_flight.clear();
        simulation.detector = NodeDetector::restore(simulation.detector.save());
        assert_eq!(Vec::from_iter(simulation.detector.unreachable().names), ["0"]);
        // Otherwise the API is down.
        if seed.is_multiple_of(2) {
            simulation
                .detector
                .set_peers(&Vec::from_iter((0..4).map(peer).map(Arc::new)));
        }
        simulation.run(2 * SECOND);
        assert_eq!(simulation.avoided, [0, 1]);
        (0..2).for_each(|peer| simulation.repair(peer));
        simulation.run(20 * SECOND);
        assert!(simulation.avoided.is_empty());
    }
}

#[test]
fn loss_of_the_first_probes_does_not_slow_detection() {
    for phase in 0..2 * SECOND {
        let mut simulation = Simulation::new(0, 1, 0.0);
        simulation.paths[0].firewall = FIREWALLS[3];
        simulation.run(2 * SECOND);
        simulation.paths[0].firewall = FIREWALLS[0];
        simulation.run(3 * SECOND + phase);
        simulation.cut(0);
        simulation.run(2 * SECOND);
        assert_eq!(simulation.avoided, [0]);
    }
}

#[test]
fn node_that_never_answered_is_not_avoided() {
    let mut simulation = Simulation::new(0, 2, 0.0);
    simulation.paths[1].firewall = |_| false;
    simulation.run(60 * SECOND);
    assert_eq!(simulation.transitions, 0);
    assert_eq!(simulation.detector.unknown_count(), 1);
}

#[test]
fn removing_the_only_endpoint_that_answered_raises_no_alarm() {
    let mut simulation = Simulation::new(0, 1, 0.0);
    simulation.run(5 * SECOND);
    simulation.paths[0].firewall = FIREWALLS[2];
    simulation.run(5 * SECOND);
    let mut drained = peer(0);
    drained.probes.retain(|probe| !matches!(probe, Probe::Endpoint(_)));
    simulation.detector.set_peers(&[Arc::new(drained)]);
    simulation.run(60 * SECOND);
    assert_eq!(simulation.transitions, 0);
}

#[test]
fn flapping_link_stays_avoided_until_it_is_stable() {
    for seed in testing::seeds(40) {
        let mut simulation = Simulation::new(seed, 2, 0.05);
        simulation.run(10 * SECOND);
        let mut rounds_not_avoided = 0;
        for _ in 0..50 {
            simulation.cut(0);
            simulation.run(3 * SECOND);
            simulation.repair(0);
            simulation.run_up_to(5 * SECOND);
            assert!(!simulation.avoided.contains(&1), "the healthy peer is avoided");
            rounds_not_avoided += usize::from(simulation.avoided.is_empty());
        }
        assert!(rounds_not_avoided < 10, "{rounds_not_avoided}");
        assert!(simulation.transitions <= 9, "{}", simulation.transitions);
        simulation.run(300 * SECOND);
        assert!(simulation.avoided.is_empty());
    }
}

#[test]
fn probes_are_bounded_at_five_thousand_nodes() {
    let routine = usize::try_from(MAX_ROUTINE_PROBES).unwrap();
    let mut simulation = Simulation::new(0, 5000, 0.0);
    simulation.run(11 * SECOND);
    assert_eq!(simulation.detector.unknown_count(), 0);
    assert_eq!(simulation.most_probes, routine);
    simulation.cut(7);
    simulation.run(115);
    assert_eq!(simulation.avoided, [7]);
    (0..5000).for_each(|peer| simulation.cut(peer));
    simulation.run(20 * SECOND);
    assert!(simulation.avoided.len() > 500);
    assert!(simulation.most_probes <= 2 * routine + MAX_SUSPECTS * peer(0).probes.len());
}
