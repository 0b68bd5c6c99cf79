//! Virtual IP election: the node that an IP's Lease names announces it. This module decides what this node does about
//! the Leases, without I/O or a clock.
//!
//! A node that holds IPs also renews its own heartbeat Lease on every tick. Another node may take its IPs once that
//! Lease has not changed for [`MAX_MISSED_HEARTBEATS`] ticks in which the API was readable, so an API outage
//! changes no Lease. One tick is enough if the holder does not answer probes either.
//!
//! A node without an interface in the IP's subnet announces it on another network, where clients may not look. It says so
//! in its heartbeat, and loses the IP to any node that has such an interface.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::candidates::{VipCandidate, VipCandidates};

/// A node counts as dead after this many ticks without a heartbeat.
const MAX_MISSED_HEARTBEATS: u32 = 3;
/// The most ticks that a node waits for better-ranked nodes.
const MAX_TAKEOVER_DELAY: usize = 5;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LeaseSnapshot {
    /// The holder of each IP.
    pub holders: BTreeMap<IpAddr, String>,
    /// The revision of each node's heartbeat Lease.
    pub heartbeats: BTreeMap<String, String>,
    /// The IPs for which each holder has no interface in the subnet. Earlier versions do not report them.
    pub off_link: BTreeMap<String, BTreeSet<IpAddr>>,
}

/// An action; they are applied in this order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LeaseAction {
    /// Renew this node's heartbeat Lease.
    Sign,
    /// Take the IP, if its Lease is unchanged.
    Take(IpAddr),
    /// Delete the IP's Lease, if it is unchanged.
    Leave(IpAddr),
    /// Delete this node's heartbeat Lease, because it holds nothing.
    Rest,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ElectionDecision {
    /// The IPs that this node holds and may announce.
    pub held: BTreeSet<IpAddr>,
    pub steps: BTreeSet<LeaseAction>,
}

/// Each node's last heartbeat, and the number of checks for which it has not changed.
type Heartbeats = BTreeMap<String, (Option<String>, u32)>;

/// Records one more check of these holders and forgets all others.
fn count_misses(heartbeats: &mut Heartbeats, holders: &BTreeSet<&String>, leases: &LeaseSnapshot) {
    heartbeats.retain(|node, _| holders.contains(node));
    for holder in holders {
        let sign = leases.heartbeats.get(*holder);
        match heartbeats.get_mut(*holder) {
            Some((seen, missed)) if seen.as_ref() == sign => *missed += 1,
            _ => _ = heartbeats.insert((*holder).clone(), (sign.cloned(), 0)),
        }
    }
}

/// One node's state between checks.
#[derive(Debug)]
pub(crate) struct VipElection {
    own: String,
    /// Of each holder, counted in ticks.
    heartbeats: Heartbeats,
    /// Of the holders that this node would succeed, counted in half ticks.
    ahead: Heartbeats,
    /// For how many ticks each IP has been available.
    open: BTreeMap<IpAddr, usize>,
    /// The IPs for which this node has no interface in the subnet.
    pub off_link: BTreeSet<IpAddr>,
}

impl VipElection {
    pub(crate) fn new(own: &str) -> Self {
        Self {
            own: own.to_owned(),
            heartbeats: Heartbeats::new(),
            ahead: Heartbeats::new(),
            open: BTreeMap::new(),
            off_link: BTreeSet::new(),
        }
    }

    /// The holders that missed a heartbeat and that this node would succeed; they are worth probing on the link. Call
    /// it twice per tick while [`Self::is_next`].
    pub(crate) fn suspects<'a>(
        &mut self,
        candidates: &VipCandidates,
        leases: &'a LeaseSnapshot,
    ) -> BTreeSet<&'a String> {
        let is_next = |address, holder: &String| {
            let next = candidates
                .get(address)
                .and_then(|candidates| candidates.iter().find(|candidate| candidate.node != *holder));
            next.is_some_and(|next| next.node == self.own)
        };
        let ahead = leases
            .holders
            .iter()
            .filter(|(address, holder)| is_next(*address, holder));
        let mut ahead: BTreeSet<&String> = ahead.map(|(_, holder)| holder).collect();
        count_misses(&mut self.ahead, &ahead, leases);
        ahead.retain(|holder| self.ahead.get(*holder).is_some_and(|(_, misses)| *misses >= 2));
        ahead
    }

    /// Whether this node is next in line for an IP.
    pub(crate) fn is_next(&self) -> bool {
        !self.ahead.is_empty()
    }

    /// Records that a suspect did not answer the probe.
    pub(crate) fn mark_dead(&mut self, holder: &str) {
        if let Some((sign, _)) = self.ahead.get(holder) {
            self.heartbeats
                .insert(holder.to_owned(), (sign.clone(), MAX_MISSED_HEARTBEATS));
        }
    }

    /// Call it once per tick.
    pub(crate) fn decide(&mut self, candidates: &VipCandidates, leases: &LeaseSnapshot) -> ElectionDecision {
        count_misses(&mut self.heartbeats, &leases.holders.values().collect(), leases);
        let mut decision = ElectionDecision::default();
        for (address, holder) in &leases.holders {
            let candidate = candidates
                .get(address)
                .and_then(|candidates| self.own_candidate(candidates));
            let is_own = *holder == self.own;
            if is_own && candidate.is_some() {
                decision.held.insert(*address);
            } else if is_own || (!candidates.contains_key(address) && self.is_silent(holder)) {
                decision.steps.insert(LeaseAction::Leave(*address));
            }
        }
        for (address, candidates) in candidates {
            let holder = leases.holders.get(address);
            let timeout = match holder {
                Some(holder) if *holder == self.own => None,
                _ => self.takeover_delay(*address, candidates, leases),
            };
            let Some(timeout) = timeout else {
                self.open.remove(address);
                continue;
            };
            let waited = self.open.entry(*address).or_default();
            if *waited >= timeout {
                decision.steps.insert(LeaseAction::Take(*address));
            }
            *waited += 1;
        }
        self.open.retain(|address, _| candidates.contains_key(address));
        if !decision.held.is_empty() || decision.steps.iter().any(|step| matches!(step, LeaseAction::Take(_))) {
            decision.steps.insert(LeaseAction::Sign);
        } else if leases.heartbeats.contains_key(&self.own) {
            decision.steps.insert(LeaseAction::Rest);
        }
        decision
    }

    fn is_silent(&self, holder: &str) -> bool {
        self.heartbeats
            .get(holder)
            .is_some_and(|(_, missed)| *missed >= MAX_MISSED_HEARTBEATS)
    }

    fn own_candidate<'a>(&self, candidates: &'a [VipCandidate]) -> Option<&'a VipCandidate> {
        candidates.iter().find(|candidate| candidate.node == self.own)
    }

    /// The ticks that this node waits before taking an IP, or `None` if it must not take it.
    fn takeover_delay(&self, address: IpAddr, candidates: &[VipCandidate], leases: &LeaseSnapshot) -> Option<usize> {
        let holder = leases.holders.get(&address);
        let own = self.own_candidate(candidates)?;
        let others = candidates.iter().filter(|candidate| Some(&candidate.node) != holder);
        let rank = others
            .take_while(|candidate| candidate.node != own.node)
            .count()
            .min(MAX_TAKEOVER_DELAY);
        match holder {
            Some(holder) if !self.is_silent(holder) => {
                let candidate = candidates.iter().find(|candidate| candidate.node == *holder);
                // A live but ineligible holder releases the IP itself. If it does not, its view or ours is stale, so
                // wait.
                let is_off_link = self.off_link.contains(&address);
                let reported = leases.off_link.get(holder);
                let is_holder_off_link = reported.map_or(is_off_link, |addresses| addresses.contains(&address));
                let is_worse = candidate.is_none_or(|candidate| {
                    let should_hand_over = candidate.is_spare && !candidate.has_serving_pod;
                    (is_holder_off_link, should_hand_over) > (is_off_link, own.is_spare)
                });
                (is_worse && !own.is_terminating).then_some(rank + 1)
            }
            _ => Some(rank),
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::sync::Arc;

    use api::Object;
    use api::core::v1::Node;
    use serde_json::json;

    use super::super::candidates::{for_api, for_services};
    use super::*;

    pub const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 200));

    /// The nodes a, b and so on, with those in `cordoned` marked so.
    pub fn places(nodes: &str, cordoned: &str) -> VipCandidates {
        let node = |name: char| {
            let node = json!({"metadata": {"name": name.to_string()}, "spec": {"unschedulable": cordoned.contains(name)},
                "status": {"addresses": [{"type": "InternalIP", "address": "10.0.0.1"}],
                    "conditions": [{"type": "Ready", "status": "True"}]}});
            Arc::new(Node::from_value(node).unwrap())
        };
        let nodes: Vec<_> = nodes.chars().map(node).collect();
        let slice = json!({"ports": [{"port": 1}], "endpoints": [{"addresses": ["10.0.0.1"]}]});
        let slice = Arc::new(api::discovery::v1::EndpointSlice::from_value(slice).unwrap());
        VipCandidates::from([(ADDRESS, for_api(ADDRESS, &nodes, &[slice]))])
    }

    /// Nodes that share Leases, as the API would store them.
    struct FakeCluster {
        contests: BTreeMap<String, VipElection>,
        leases: LeaseSnapshot,
        beats: u32,
    }

    impl FakeCluster {
        fn new(nodes: &str) -> Self {
            let contest = |name: char| (name.to_string(), VipElection::new(&name.to_string()));
            Self {
                contests: nodes.chars().map(contest).collect(),
                leases: LeaseSnapshot::default(),
                beats: 0,
            }
        }

        /// One tick in which the `alive` nodes decide in turn. Returns the holder.
        fn beat(&mut self, alive: &str, candidates: &VipCandidates) -> Option<&str> {
            self.beats += 1;
            for (name, contest) in self
                .contests
                .iter_mut()
                .filter(|(name, _)| alive.contains(name.as_str()))
            {
                for step in contest.decide(candidates, &self.leases).steps {
                    match step {
                        LeaseAction::Sign => {
                            self.leases.heartbeats.insert(name.clone(), self.beats.to_string());
                            self.leases.off_link.insert(name.clone(), contest.off_link.clone());
                        }
                        LeaseAction::Take(address) => _ = self.leases.holders.insert(address, name.clone()),
                        LeaseAction::Leave(address) => _ = self.leases.holders.remove(&address),
                        LeaseAction::Rest => {
                            self.leases.heartbeats.remove(name);
                            self.leases.off_link.remove(name);
                        }
                    }
                }
            }
            self.leases.holders.get(&ADDRESS).map(String::as_str)
        }

        fn beats_until(&mut self, alive: &str, candidates: &VipCandidates, done: impl Fn(Option<&str>) -> bool) -> u32 {
            (1..20)
                .find(|_| done(self.beat(alive, candidates)))
                .expect("it never happened")
        }
    }

    #[test]
    fn dead_holder_is_replaced_and_live_holder_is_not() {
        let candidates = places("abc", "");
        let mut cluster = FakeCluster::new("abc");
        let first = cluster
            .beat("abc", &candidates)
            .expect("the best one takes it at once")
            .to_owned();
        for _ in 0..10 {
            assert_eq!(cluster.beat("abc", &candidates), Some(first.as_str()));
        }
        let left = "abc".replace(&first, "");
        let took = cluster.beats_until(&left, &candidates, |holder| holder != Some(&first));
        assert!(
            (MAX_MISSED_HEARTBEATS..=MAX_MISSED_HEARTBEATS + 1).contains(&took),
            "{took}"
        );
        let second = cluster.beat(&left, &candidates).unwrap().to_owned();
        for _ in 0..10 {
            assert_eq!(
                cluster.beat("abc", &candidates),
                Some(second.as_str()),
                "it stays where it is"
            );
        }
        let last = left.replace(&second, "");
        let took = cluster.beats_until(&last, &candidates, |holder| holder == Some(&last));
        assert!(
            took <= MAX_MISSED_HEARTBEATS + 3,
            "the best one is dead as well, and is waited for: {took}"
        );
    }

    #[test]
    fn drained_node_hands_over_unless_it_is_the_only_one() {
        let mut cluster = FakeCluster::new("ab");
        let first = cluster.beat("ab", &places("ab", "")).unwrap().to_owned();
        let took = cluster.beats_until("ab", &places("ab", &first), |holder| holder != Some(&first));
        assert!(took <= 3, "{took}");
        let all = places("ab", "ab");
        let second = cluster.beat("ab", &all).unwrap().to_owned();
        for _ in 0..10 {
            assert_eq!(cluster.beat("ab", &all), Some(second.as_str()));
        }
    }

    /// The candidates of a Service with a ready pod on node b, and `endpoint` on node a.
    fn service_places(policy: &str, node: &serde_json::Value, mut endpoint: serde_json::Value) -> VipCandidates {
        let ready = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        let status = node.get("status").unwrap_or(&ready);
        let nodes = [
            json!({"metadata": {"name": "a"}, "spec": node["spec"], "status": status}),
            json!({"metadata": {"name": "b"}, "status": ready}),
        ];
        let service = json!({"metadata": {"annotations": {keelson_api::names::POOL_ANNOTATION: ""}},
            "spec": {"type": "LoadBalancer", "externalTrafficPolicy": policy},
            "status": {"loadBalancer": {"ingress": [{"ip": ADDRESS}]}}});
        endpoint["nodeName"] = "a".into();
        let slice = json!({"endpoints": [endpoint, {"nodeName": "b"}]});
        let slice = Arc::new(api::discovery::v1::EndpointSlice::from_value(slice).unwrap());
        for_services(
            &[Arc::new(api::core::v1::Service::from_value(service).unwrap())],
            &nodes.map(|node| Arc::new(Node::from_value(node).unwrap())),
            |_| vec![slice.clone()],
        )
    }

    #[test]
    fn holder_keeps_the_address_while_its_pod_serves() {
        let pod = |ready: bool, serving: bool| json!({"targetRef": {"kind": "Pod"}, "conditions": {"ready": ready, "serving": serving, "terminating": !ready}});
        let healthy = json!({"spec": {}});
        let cordoned = json!({"spec": {"unschedulable": true}});
        let not_ready = json!({"spec": {}, "status": {}});
        for (policy, node, endpoint, expected) in [
            ("Local", &healthy, pod(false, true), "a"),
            ("Local", &healthy, pod(false, false), "b"),
            ("Local", &cordoned, pod(true, true), "a"),
            ("Local", &cordoned, pod(false, true), "a"),
            ("Local", &cordoned, pod(false, false), "b"),
            ("Local", &cordoned, json!({}), "b"),
            ("Local", &not_ready, pod(true, true), "b"),
            ("Cluster", &cordoned, pod(false, true), "a"),
            ("Cluster", &cordoned, pod(false, false), "b"),
        ] {
            let candidates = service_places(policy, node, endpoint.clone());
            let mut cluster = FakeCluster::new("ab");
            cluster.leases.holders.insert(ADDRESS, "a".into());
            for _ in 0..10 {
                cluster.beat("ab", &candidates);
            }
            assert_eq!(cluster.leases.holders[&ADDRESS], expected, "{policy} {node} {endpoint}");
        }
    }

    #[test]
    fn node_in_the_subnet_takes_over_and_keeps_the_address_even_if_cordoned() {
        let mut cluster = FakeCluster::new("ab");
        let first = cluster.beat("ab", &places("ab", "")).unwrap().to_owned();
        let other = "ab".replace(&first, "");
        cluster.contests.get_mut(&first).unwrap().off_link.insert(ADDRESS);
        let took = cluster.beats_until("ab", &places("ab", ""), |holder| holder == Some(&other));
        assert!(took <= 3, "{took}");
        for _ in 0..10 {
            assert_eq!(cluster.beat("ab", &places("ab", &other)), Some(other.as_str()));
        }
    }

    #[test]
    fn ineligible_node_releases_and_unused_leases_are_deleted() {
        let mut cluster = FakeCluster::new("ab");
        let first = cluster.beat("ab", &places("ab", "")).unwrap().to_owned();
        let other = "ab".replace(&first, "");
        let took = cluster.beats_until("ab", &places(&other, ""), |holder| holder == Some(&other));
        assert!(took <= 2, "{took}");
        cluster.beats_until(&first, &VipCandidates::new(), |holder| holder.is_none());
        cluster.beat("ab", &VipCandidates::new());
        assert_eq!(cluster.leases, LeaseSnapshot::default());
    }

    #[test]
    fn only_the_lease_determines_the_holder() {
        let candidates = places("a", "");
        let mut contest = VipElection::new("a");
        let decision = contest.decide(&candidates, &LeaseSnapshot::default());
        assert!(decision.held.is_empty(), "it is not taken yet");
        assert_eq!(
            decision.steps,
            BTreeSet::from([LeaseAction::Sign, LeaseAction::Take(ADDRESS)])
        );
        let taken = LeaseSnapshot {
            holders: [(ADDRESS, "a".into())].into(),
            ..LeaseSnapshot::default()
        };
        assert_eq!(contest.decide(&candidates, &taken).held, BTreeSet::from([ADDRESS]));
    }

    #[test]
    fn successor_probes_after_one_tick_and_replaces_a_dead_host() {
        let candidates = places("abc", "");
        let [first, next, last] = [0, 1, 2].map(|rank| candidates[&ADDRESS][rank].node.clone());
        let mut cluster = FakeCluster::new("abc");
        let suspects = |cluster: &mut FakeCluster, node: &str| {
            let contest = cluster.contests.get_mut(node).unwrap();
            (contest.suspects(&candidates, &cluster.leases).len(), contest.is_next())
        };
        cluster.beat("abc", &candidates);
        assert_eq!(cluster.beat("abc", &candidates), Some(first.as_str()));
        // Its last heartbeat, which only the checks between two ticks see.
        cluster.beat(&first, &candidates);
        let rounds = [(); 3].map(|()| [&next, &last].map(|node| suspects(&mut cluster, node)));
        assert_eq!(rounds, [0, 0, 1].map(|count| [(count, true), (0, false)]));
        cluster.contests.get_mut(&next).unwrap().mark_dead(&first);
        assert_eq!(cluster.beat(&next, &candidates), Some(next.as_str()));
    }
}
