//! Decides which probes to send and which nodes are unreachable, without I/O or a clock.
//!
//! Time is counted in ticks, and each tick starts with the answers so far. A process that was paused or starved of CPU
//! therefore decides late, but never for lack of probes that it did not send or answers that it did not read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use reachability::UnreachableNodes;
use serde::{Deserialize, Serialize};

use super::{Peer, PeerProbe, Probe};

pub(super) const TICK: Duration = Duration::from_millis(100);
/// Ticks between routine probes of a node. It grows with the cluster, to keep to [`MAX_ROUTINE_PROBES`].
const MIN_PERIOD: u64 = 5;
/// Nodes per tick.
pub(super) const MAX_ROUTINE_PROBES: u64 = 50;
/// Leaves the peer's ICMP rate limit room for retries.
const HOP_LIMIT_PERIOD: u64 = 20;
/// Every so many routine probes, the best kind is tried again.
const UPGRADE_INTERVAL: u64 = 20;
/// It is also tried with the first probes of another kind, because its packets may only have been lost.
const EARLY_UPGRADES: u64 = 3;

/// After this many ticks without an answer, the node is a suspect and gets a probe on every tick.
const RETRY_AFTER: u32 = 2;
/// On these ticks it gets every kind of probe, in case a firewall has begun to block one.
const ESCALATIONS: [u32; 4] = [5, 7, 9, 11];
const UNREACHABLE_AFTER: u32 = 15;
/// Further suspects wait for their turn.
pub(super) const MAX_SUSPECTS: usize = 64;

/// Ticks for which an unreachable node must answer before it gets traffic again. Each relapse doubles them.
const MIN_HOLD: u64 = 15;
const MAX_HOLD: u64 = 240;
/// A failure after this many ticks of health is not a relapse.
const RELAPSE_WINDOW: u64 = 3000;
/// A missed probe cancels this many answers, so that a lossy link recovers and a flapping one does not.
const MISS_PENALTY: u64 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PeerHealth {
    /// It has not answered yet. A firewall may block all probes, so silence means nothing.
    Unknown,
    Reachable,
    Unreachable {
        /// Progress towards the hold, in ticks.
        credit: u64,
    },
}

#[derive(Debug)]
struct PeerState {
    peer: Arc<Peer>,
    health: PeerHealth,
    /// The best probe that is known to work.
    preferred: Probe,
    /// Ticks since the first unanswered probe, as far as the node was a suspect. `None` if the last was answered.
    silence: Option<u32>,
    /// Whether this node has failed to send the preferred probe during the silence.
    has_unsent_probes: bool,
    /// The number of routine probes since the preferred one changed.
    rounds: u64,
    hold: u64,
    /// The tick of the last recovery.
    recovered: Option<u64>,
}

/// What the next process needs to know about a node that has answered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SavedPeer {
    peer: Peer,
    preferred: Probe,
    is_unreachable: bool,
}

/// The result of one tick.
#[derive(Debug, Default)]
pub struct DetectorStep {
    pub probes: Vec<PeerProbe>,
    /// Whether [`NodeDetector::unreachable`] has changed.
    pub has_changed: bool,
}

/// The reachability of the other nodes, as this node sees it.
#[derive(Debug, Default)]
pub struct NodeDetector {
    peers: BTreeMap<String, PeerState>,
    now: u64,
}

impl NodeDetector {
    pub(super) fn restore(saved: Vec<SavedPeer>) -> Self {
        let mut detector = Self::default();
        for saved in saved.into_iter().filter(|saved| !saved.peer.probes.is_empty()) {
            let mut state = PeerState::new(&Arc::new(saved.peer));
            state.preferred = saved.preferred;
            state.health = if saved.is_unreachable {
                PeerHealth::Unreachable { credit: 0 }
            } else {
                PeerHealth::Reachable
            };
            detector.peers.insert(state.peer.name.clone(), state);
        }
        detector
    }

    /// Leaves out the endpoints that are not needed, because they change often.
    pub(super) fn save(&self) -> Vec<SavedPeer> {
        let save = |state: &PeerState| {
            let mut peer = Peer::clone(&state.peer);
            peer.probes
                .retain(|probe| *probe == state.preferred || !matches!(probe, Probe::Endpoint(_)));
            SavedPeer {
                peer,
                preferred: state.preferred,
                is_unreachable: state.is_unreachable(),
            }
        };
        let states = self.peers.values();
        states
            .filter(|state| state.health != PeerHealth::Unknown)
            .map(save)
            .collect()
    }

    pub(super) fn has_peers(&self) -> bool {
        !self.peers.is_empty()
    }

    /// Replaces the nodes to probe, and keeps what is known about those with unchanged addresses.
    pub fn set_peers(&mut self, peers: &[Arc<Peer>]) {
        let mut before = std::mem::take(&mut self.peers);
        for peer in peers {
            let previous = before.remove(&peer.name).filter(|state| state.applies_to(peer));
            let mut state = previous.unwrap_or_else(|| PeerState::new(peer));
            state.peer = Arc::clone(peer);
            self.peers.insert(peer.name.clone(), state);
        }
    }

    /// Advances by one tick. `answers` are those that arrived since the last.
    pub fn tick(&mut self, answers: &[PeerProbe]) -> DetectorStep {
        self.now += 1;
        let period = MIN_PERIOD.max((self.peers.len() as u64).div_ceil(MAX_ROUTINE_PROBES));
        let mut step = DetectorStep::default();
        for answer in answers {
            if let Some(state) = self.peers.get_mut(&answer.peer.name)
                && state.peer.probes.contains(&answer.probe)
            {
                step.has_changed |= state.record_answer(answer.probe, period, self.now);
            }
        }
        let mut suspects = self.peers.values().filter(|state| state.is_suspect()).count();
        for (tick, state) in (self.now..).zip(self.peers.values_mut()) {
            let probes = match state.silence {
                Some(silence) if state.health == PeerHealth::Reachable => {
                    if silence + 1 == RETRY_AFTER {
                        if suspects >= MAX_SUSPECTS {
                            continue;
                        }
                        suspects += 1;
                    }
                    let probes = state.confirm_silence(silence + 1, self.now);
                    step.has_changed |= state.is_unreachable();
                    probes
                }
                _ if tick.is_multiple_of(state.period(period)) => state.routine_probes(period),
                _ => continue,
            };
            step.probes.extend(probes.into_iter().map(|probe| PeerProbe {
                peer: Arc::clone(&state.peer),
                probe,
            }));
        }
        step
    }

    /// Keeps a probe that this node failed to send from counting against its peer.
    pub fn record_unsent(&mut self, request: &PeerProbe) {
        if let Some(state) = self.peers.get_mut(&request.peer.name) {
            state.has_unsent_probes |= request.probe == state.preferred;
        }
    }

    pub fn unreachable(&self) -> UnreachableNodes {
        let mut nodes = UnreachableNodes::default();
        for state in self.peers.values().filter(|state| state.is_unreachable()) {
            nodes.names.insert(state.peer.name.clone());
            nodes.addresses.extend(&state.peer.addresses);
        }
        nodes
    }

    /// The number of nodes that have never answered, and whose failure would therefore go unnoticed.
    pub fn unknown_count(&self) -> usize {
        let states = self.peers.values();
        states.filter(|state| state.health == PeerHealth::Unknown).count()
    }
}

impl PeerState {
    fn new(peer: &Arc<Peer>) -> Self {
        Self {
            peer: Arc::clone(peer),
            health: PeerHealth::Unknown,
            preferred: peer.probes[0],
            silence: None,
            has_unsent_probes: false,
            rounds: 0,
            hold: MIN_HOLD,
            recovered: None,
        }
    }

    /// Behind a firewall, the only probe that worked may go away with its endpoint.
    fn applies_to(&self, peer: &Peer) -> bool {
        self.peer.addresses == peer.addresses && (self.is_unreachable() || peer.probes.contains(&self.preferred))
    }

    fn is_unreachable(&self) -> bool {
        matches!(self.health, PeerHealth::Unreachable { .. })
    }

    fn is_suspect(&self) -> bool {
        self.health == PeerHealth::Reachable && self.silence.is_some_and(|ticks| ticks >= RETRY_AFTER)
    }

    /// A multiple of the cluster's period, so that the node keeps its turn.
    fn period(&self, of_cluster: u64) -> u64 {
        match self.preferred {
            Probe::HopLimit(_) => HOP_LIMIT_PERIOD.next_multiple_of(of_cluster),
            _ => of_cluster,
        }
    }

    /// Returns whether the node has recovered.
    fn record_answer(&mut self, probe: Probe, period: u64, now: u64) -> bool {
        let silence = self.silence.take();
        self.has_unsent_probes = false;
        // If only endpoints answer, their tenants could make the node look dead with a NetworkPolicy.
        if self.health == PeerHealth::Unknown && matches!(probe, Probe::Endpoint(_)) {
            return false;
        }
        let has_failed = silence.is_some_and(|ticks| ticks >= ESCALATIONS[0]);
        let may_fall_back = has_failed || self.health == PeerHealth::Unknown;
        if probe < self.preferred || (probe > self.preferred && may_fall_back) {
            self.preferred = probe;
            self.rounds = 0;
        }
        let PeerHealth::Unreachable { mut credit } = self.health else {
            self.health = PeerHealth::Reachable;
            return false;
        };
        // Several answers to one round count once.
        if silence.is_some() {
            credit += self.period(period);
        }
        if credit < self.hold {
            self.health = PeerHealth::Unreachable { credit };
            return false;
        }
        self.health = PeerHealth::Reachable;
        self.recovered = Some(now);
        true
    }

    fn routine_probes(&mut self, period: u64) -> Vec<Probe> {
        let all = &self.peer.probes;
        let next_kind = all[usize::try_from(self.rounds).unwrap_or_default() % all.len()];
        self.rounds += 1;
        let is_upgrade_due = self.rounds <= EARLY_UPGRADES || self.rounds.is_multiple_of(UPGRADE_INTERVAL);
        let mut probes = match self.health {
            PeerHealth::Unknown => vec![next_kind],
            PeerHealth::Reachable if is_upgrade_due => vec![self.preferred, all[0]],
            PeerHealth::Reachable => vec![self.preferred],
            // The node may return with another firewall.
            PeerHealth::Unreachable { credit } if self.silence.is_some() => {
                let credit = credit.saturating_sub(MISS_PENALTY * self.period(period));
                self.health = PeerHealth::Unreachable { credit };
                self.silence = Some(UNREACHABLE_AFTER);
                vec![self.preferred, next_kind]
            }
            PeerHealth::Unreachable { .. } => vec![self.preferred],
        };
        probes.dedup();
        self.silence.get_or_insert(0);
        probes
    }

    fn confirm_silence(&mut self, ticks: u32, now: u64) -> Vec<Probe> {
        self.silence = Some(ticks);
        if ticks >= UNREACHABLE_AFTER && self.has_unsent_probes {
            // The silence proves nothing, so the count starts again with the next routine probe.
            self.has_unsent_probes = false;
            self.silence = None;
            Vec::new()
        } else if ticks >= UNREACHABLE_AFTER {
            let is_relapse = self.recovered.is_some_and(|tick| now - tick < RELAPSE_WINDOW);
            self.hold = if is_relapse {
                MAX_HOLD.min(2 * self.hold)
            } else {
                MIN_HOLD
            };
            self.health = PeerHealth::Unreachable { credit: 0 };
            Vec::new()
        } else if ESCALATIONS.contains(&ticks) {
            self.peer.probes.clone()
        } else if ticks >= RETRY_AFTER {
            vec![self.preferred]
        } else {
            Vec::new()
        }
    }
}
