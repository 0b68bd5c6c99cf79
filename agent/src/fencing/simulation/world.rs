//! A model of everything around the fencers: hosts, links, quorum, kubelets, controllers and one stateful pod per host.

use std::collections::BTreeSet;
use std::ops::Range;

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use serde_json::Value;

/// In ticks.
pub(crate) const SECOND: u64 = 4;
pub(crate) const HOSTS: usize = 6;
pub(crate) const CONTROL_PLANE: Range<usize> = 0..3;
const LOST_AFTER: u64 = 21 * SECOND;
const GRACE_PERIOD: u64 = 50 * SECOND;
const LEADER_ELECTION: u64 = 15 * SECOND;
/// Between a host's network and its kubelet.
const KUBELET_DELAY: u64 = 6 * SECOND;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum BmcBehavior {
    #[default]
    Works,
    Unreachable,
    /// It obeys, but the fence agent fails.
    LosesResponses,
    /// It reports success and stays on.
    IgnoresOff,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeObject {
    pub is_ready: bool,
    pub is_lost: bool,
    pub is_cordoned: bool,
    pub boot: u32,
    pub shutdown: Option<u32>,
    pub out_of_service: Option<Value>,
}

#[derive(Debug, Default)]
pub struct Host {
    pub node: NodeObject,
    pub node_version: u64,
    pub is_off: bool,
    /// Its network is dead until the next boot, but its pods keep running.
    pub is_hung: bool,
    pub boot: u32,
    pub pods: BTreeSet<usize>,
    pub bmc: BmcBehavior,
    /// The tick until which its packets to each host are dropped.
    pub cut_until: [u64; HOSTS],
    pub flaps_until: u64,
    /// The last tick at which it was neither cordoned nor in a planned reboot.
    pub last_in_service: u64,
    /// The last tick at which it had no connection to each host.
    pub last_disconnected: [u64; HOSTS],
    up_at: u64,
    /// As the controller manager counts it.
    silence: u64,
}

pub(crate) struct World {
    pub now: u64,
    pub random: StdRng,
    pub hosts: [Host; HOSTS],
    /// The node of each pod.
    pub bindings: [Option<usize>; HOSTS],
    pub config_map: Value,
    pub max_nodes: u8,
    pub last_quorum: u64,
    /// The number of events on the fencers' watches.
    pub watch_events: u64,
    pub power_offs: usize,
    /// Whether calls can be slow, and the responses to writes lost.
    pub is_unreliable: bool,
    /// Whether a fencer may have been paused between a check and the command that follows from it.
    pub has_paused_fencers: bool,
    /// Ticks with quorum until a controller manager leads.
    election: u64,
}

impl World {
    pub fn new(seed: u64) -> Self {
        let mut world = Self {
            now: KUBELET_DELAY,
            random: StdRng::seed_from_u64(seed),
            hosts: Default::default(),
            bindings: std::array::from_fn(Some),
            config_map: Value::Null,
            max_nodes: 1,
            last_quorum: 0,
            watch_events: 0,
            power_offs: 0,
            is_unreliable: false,
            has_paused_fencers: false,
            election: 0,
        };
        world.tick();
        world
    }

    pub fn log(&self, text: impl std::fmt::Display) {
        eprintln!("{:>5}s {text}", self.now / SECOND);
    }

    pub fn is_running(&self, host: usize) -> bool {
        !self.hosts[host].is_off && self.now >= self.hosts[host].up_at
    }

    pub fn connects(&self, a: usize, b: usize) -> bool {
        let sends = |from: usize, to: usize| {
            self.is_running(from)
                && !self.hosts[from].is_hung
                && (from == to || self.now >= self.hosts[from].cut_until[to])
        };
        sends(a, b) && sends(b, a)
    }

    fn serves_api(&self, member: usize) -> bool {
        CONTROL_PLANE.filter(|other| self.connects(member, *other)).count() * 2 > CONTROL_PLANE.len()
    }

    pub fn reaches_api(&self, host: usize) -> bool {
        let mut members = CONTROL_PLANE;
        members.any(|member| self.connects(host, member) && self.serves_api(member))
    }

    pub fn has_kubelet(&self, host: usize) -> bool {
        self.now >= self.hosts[host].up_at + KUBELET_DELAY && self.reaches_api(host)
    }

    pub fn boot(&mut self, host: usize) {
        let host = &mut self.hosts[host];
        host.is_off = false;
        host.is_hung = false;
        host.pods.clear();
        host.boot += 1;
        host.up_at = self.now + self.random.random_range(10..90) * SECOND;
    }

    pub fn update_node(&mut self, host: usize, change: impl FnOnce(&mut NodeObject)) {
        let before = self.hosts[host].node.clone();
        change(&mut self.hosts[host].node);
        let after = &self.hosts[host].node;
        if *after == before {
            return;
        }
        self.log(format_args!("node {host} is {after:?}"));
        let is_watched = |node: &NodeObject| node.is_lost || node.out_of_service.is_some();
        self.watch_events += u64::from(is_watched(&before) || is_watched(after));
        self.hosts[host].node_version += 1;
    }

    pub fn tick(&mut self) {
        self.now += 1;
        for host in &mut self.hosts {
            if (host.cut_until[0]..host.flaps_until).contains(&self.now) && self.random.random_bool(0.1) {
                host.cut_until = [self.now + self.random.random_range(1..30 * SECOND); HOSTS];
            }
        }
        let kubelets = Vec::from_iter((0..HOSTS).filter(|host| self.has_kubelet(*host)));
        for host in &kubelets {
            self.run_kubelet(*host);
        }
        if (0..HOSTS).any(|host| self.reaches_api(host)) {
            self.last_quorum = self.now;
            self.election = self.election.saturating_sub(1);
        } else {
            self.election = LEADER_ELECTION.min(self.election + 2);
        }
        for host in 0..HOSTS {
            if self.election == 0 {
                self.run_node_controller(host, &kubelets);
                self.run_pod_controllers(host);
            }
            self.record_history(host);
        }
        self.check_invariants();
    }

    fn run_kubelet(&mut self, host: usize) {
        let boot = self.hosts[host].boot;
        // The status follows the Lease after a while, and the first one of a boot is NotReady.
        if self.hosts[host].node.boot != boot {
            self.update_node(host, |node| {
                node.boot = boot;
                node.shutdown = None;
                node.is_ready = false;
            });
        } else if !self.hosts[host].node.is_ready && self.random.random_bool(0.1) {
            self.update_node(host, |node| node.is_ready = true);
        }
        let pods = (0..HOSTS).filter(|pod| self.bindings[*pod] == Some(host));
        self.hosts[host].pods = pods.collect();
        self.hosts[host].silence = 0;
    }

    fn run_node_controller(&mut self, host: usize, kubelets: &[usize]) {
        self.hosts[host].silence += 1;
        if !self.random.random_bool(0.3) {
            return;
        }
        let silence = self.hosts[host].silence;
        let is_lost = silence >= LOST_AFTER
            && kubelets.len() >= 2
            && !kubelets.iter().any(|witness| self.connects(*witness, host));
        self.update_node(host, |node| {
            node.is_lost = is_lost;
            node.is_ready &= !is_lost && silence < GRACE_PERIOD;
        });
    }

    /// The taint alone makes them delete a pod, without asking its kubelet.
    fn run_pod_controllers(&mut self, pod: usize) {
        if !self.random.random_bool(0.2) {
            return;
        }
        let host = self.bindings[pod].unwrap_or_else(|| self.random.random_range(0..HOSTS));
        let node = &self.hosts[host].node;
        if node.out_of_service.is_none() {
            if node.is_ready {
                self.bindings[pod] = Some(host);
            }
        } else if self.has_kubelet(host) {
            self.hosts[host].pods.remove(&pod);
            self.bindings[pod] = None;
        } else if !node.is_ready {
            self.bindings[pod] = None;
        }
    }

    fn record_history(&mut self, host: usize) {
        let node = &self.hosts[host].node;
        if !node.is_cordoned && node.shutdown.is_none() {
            self.hosts[host].last_in_service = self.now;
        }
        for member in CONTROL_PLANE {
            if !self.connects(host, member) {
                self.hosts[host].last_disconnected[member] = self.now;
            }
        }
    }

    fn check_invariants(&self) {
        for pod in 0..HOSTS {
            let copies = self.hosts.iter().filter(|host| host.pods.contains(&pod));
            assert!(copies.count() <= 1, "pod {pod} runs twice");
        }
        let is_fenced = |host: &&Host| host.is_off || host.node.out_of_service.is_some();
        let fenced = self.hosts.iter().filter(is_fenced).count();
        assert!(
            fenced <= usize::from(self.max_nodes) || self.has_paused_fencers,
            "more than maxNodes nodes are fenced"
        );
    }

    pub fn has_recovered(&self) -> bool {
        let is_in_service =
            |host: &Host| !host.is_off && !host.is_hung && host.node.is_ready && host.node.out_of_service.is_none();
        let running: usize = self.hosts.iter().map(|host| host.pods.len()).sum();
        let has_records = self.config_map["data"].as_object().is_some_and(|data| !data.is_empty());
        self.hosts.iter().all(is_in_service) && running == HOSTS && !has_records
    }
}
