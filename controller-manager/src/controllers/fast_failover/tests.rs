use std::collections::HashSet;
use std::time::Instant;

use api::core::v1::{NodeAddress, NodeCondition, NodeStatus, Toleration};
use api::meta::MicroTime;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::tolerations::{PodAuthor, default_position};
use super::*;
use crate::controllers::node_lifecycle::{NOT_READY, UNREACHABLE};
use kube_controller_manager_shared::testing::now;

fn node(number: usize) -> Arc<Node> {
    let mut node = Node::default();
    node.metadata.name = Some(number.to_string());
    node.status = Some(NodeStatus {
        addresses: Some(vec![NodeAddress {
            type_: "InternalIP".into(),
            address: format!("192.0.2.{number}"),
        }]),
        conditions: Some(vec![NodeCondition {
            type_: "Ready".into(),
            status: "True".into(),
            last_heartbeat_time: Some(api::meta::Time(now())),
            ..Default::default()
        }]),
        ..Default::default()
    });
    Arc::new(node)
}

fn lease(number: usize, second: u64) -> Lease {
    let mut lease = Lease::default();
    lease.metadata.name = Some(number.to_string());
    lease.spec.get_or_insert_default().renew_time = Some(MicroTime(now() + Duration::from_secs(second)));
    lease
}

#[test]
fn two_witnesses_that_reach_their_control_are_needed_and_one_can_veto() {
    use Reachability::{Unknown, Unreachable};
    let reachable = |witness: &str| Reachability::Reachable(witness.into());
    let nodes = Vec::from_iter((0..5).map(node));
    let requests = witnesses::choose(&nodes[0], Some("1"), &nodes, |_| false, 0);
    let reply = |target, control| Some(ProbeReply { target, control });
    let (lost, reached, cut_off) = (reply(false, true), reply(true, true), reply(false, false));
    for (replies, cluster_size, expected) in [
        (vec![lost, lost], 3, Unreachable),
        (vec![lost, lost, None, cut_off], 9, Unreachable),
        (vec![lost, lost, lost, reached], 9, reachable("4")),
        (vec![lost, lost, reply(true, false)], 9, reachable("3")),
        (vec![None, lost, lost], 9, Unknown),
        (vec![lost, cut_off, None], 9, Unknown),
        (vec![lost], 3, Unknown),
        (vec![lost], 2, Unreachable),
        (vec![], 1, Unknown),
    ] {
        assert_eq!(
            witnesses::combine(&requests, &replies, cluster_size),
            expected,
            "{replies:?}"
        );
    }
}

#[test]
fn witnesses_with_heartbeats_come_first() {
    let nodes = Vec::from_iter((0..9).map(node));
    let requests = witnesses::choose(&nodes[0], None, &nodes, |name| !["7", "8"].contains(&name), 0);
    let pairs = Vec::from_iter(requests.iter().map(|request| (&*request.witness, &*request.control)));
    assert_eq!(
        pairs,
        [
            ("7", "192.0.2.8"),
            ("8", "192.0.2.7"),
            ("1", "192.0.2.7"),
            ("2", "192.0.2.7")
        ]
    );
    assert!(requests.iter().all(|request| request.target == "192.0.2.0"));
    assert_eq!(witnesses::choose(&Node::default(), None, &nodes, |_| false, 0), []);
}

#[test]
fn heartbeat_during_a_probe_overrules_it() {
    let heartbeats = NodeHeartbeats::default();
    let start = Instant::now();
    let at = |second| start + Duration::from_secs(second);
    heartbeats.observe_lease(&lease(0, 0), at(0));
    heartbeats.observe_lease(&lease(0, 19), at(19));
    assert!(!heartbeats.observe_peers("0", &Reachability::Unreachable, at(18)));
    assert!(!heartbeats.liveness("0", at(40)).is_lost());
    assert!(heartbeats.observe_peers("0", &Reachability::Unreachable, at(37)));
    assert!(heartbeats.liveness("0", at(40)).is_lost());
    assert!(!heartbeats.observe_lease(&lease(0, 19), at(40)));
    assert!(heartbeats.observe_lease(&lease(0, 41), at(41)));
    assert!(!heartbeats.liveness("0", at(99)).is_lost());
}

#[test]
fn new_leader_inherits_only_part_of_a_silence() {
    let heartbeats = NodeHeartbeats::default();
    let start = Instant::now();
    let at = |second| start + Duration::from_secs(second);
    heartbeats.observe_lease(&lease(0, 0), at(0));
    heartbeats.limit_silence(Duration::from_secs(20), at(600));
    heartbeats.observe_status(&node(0), at(601));
    assert_eq!(heartbeats.silence("0", at(602)).as_secs(), 22);
}

#[test]
fn only_the_toleration_from_admission_is_a_default() {
    let toleration = |key: &str, seconds| Toleration {
        key: Some(key.into()),
        operator: Some("Exists".into()),
        effect: Some("NoExecute".into()),
        toleration_seconds: seconds,
        ..Default::default()
    };
    let gpu = toleration("gpu", None);
    let not_ready = toleration(NOT_READY, Some(300));
    let unreachable = toleration(UNREACHABLE, Some(300));
    let longer = toleration(UNREACHABLE, Some(900));
    let admitted = vec![gpu.clone(), not_ready.clone(), unreachable.clone()];
    let written = vec![unreachable.clone(), not_ready.clone()];
    for (tolerations, author, expected) in [
        (&admitted, PodAuthor::Template(vec![gpu]), Some(2)),
        (&admitted, PodAuthor::OtherController, Some(2)),
        (&admitted, PodAuthor::User, None),
        (&admitted, PodAuthor::Template(admitted.clone()), None),
        (&written, PodAuthor::Template(vec![unreachable]), None),
        (&written, PodAuthor::OtherController, None),
        (&vec![not_ready, longer], PodAuthor::Template(Vec::new()), None),
    ] {
        assert_eq!(
            default_position(tolerations, &author),
            expected,
            "{author:?} {tolerations:?}"
        );
    }
}

/// What is wrong with node 0 during a whole run. The API server is another party on the network.
#[derive(Clone, Copy, Debug)]
enum Fault {
    Dead,
    CutOffFromApi,
    /// It is cut off from the API. Three of the others cannot reach it, and after the first probe only one can.
    AsymmetricPartition,
    /// It is cut off from the API, and a firewall drops all probes between nodes.
    Firewall,
    /// Its link is down for this many seconds, and then up for five.
    Flapping(u64),
    ApiOutage,
}

/// Runs the detector second by second at 5% packet loss, and returns when each node was first lost.
fn simulate(fault: Fault, rng: &mut StdRng) -> Vec<(usize, u64)> {
    const FAULT_START: u64 = 30;
    let nodes = Vec::from_iter((0..rng.random_range(3..=12)).map(node));
    let heartbeats = NodeHeartbeats::default();
    let start = Instant::now();
    let at = |second| start + Duration::from_secs(second);
    let has_link = |number: usize, second: u64| match fault {
        _ if number != 0 || second < FAULT_START => true,
        Fault::Dead => false,
        Fault::Flapping(down) => (second - FAULT_START) % (down + 5) >= down,
        _ => true,
    };
    let reaches_api = |number: usize, second: u64| match fault {
        _ if second < FAULT_START => true,
        Fault::ApiOutage => second > 200,
        Fault::CutOffFromApi | Fault::AsymmetricPartition | Fault::Firewall => number != 0,
        Fault::Dead | Fault::Flapping(_) => has_link(number, second),
    };
    let probe = |from: usize, address: &str, second: u64, rng: &mut StdRng| {
        let to: usize = address.rsplit('.').next().unwrap().parse().unwrap();
        let is_blocked = match fault {
            Fault::Firewall => true,
            Fault::AsymmetricPartition => {
                let first_witness = heartbeats.liveness("0", at(second)).reached_by;
                to == 0 && first_witness.map_or((2..5).contains(&from), |witness| witness != from.to_string())
            }
            _ => false,
        };
        let mut attempts = (0..12).map(|attempt| second + attempt / 4);
        !is_blocked && attempts.any(|second| has_link(from, second) && has_link(to, second) && rng.random_bool(0.9))
    };
    let mut next_renewal = Vec::from_iter(nodes.iter().map(|_| rng.random_range(0..10)));
    let mut next_probe = vec![0; nodes.len()];
    let mut running: Vec<(usize, u64, Reachability)> = Vec::new();
    let (mut lost, mut reported) = (Vec::new(), HashSet::new());
    for second in 0..300 {
        for (number, started, peers) in running.extract_if(.., |(_, started, _)| *started + 3 == second) {
            heartbeats.observe_peers(&number.to_string(), &peers, at(started));
        }
        for (number, node) in nodes.iter().enumerate() {
            if second >= next_renewal[number] && reaches_api(number, second) && rng.random_bool(0.95) {
                heartbeats.observe_lease(&lease(number, second), at(second));
                next_renewal[number] = second + 10;
            }
            let liveness = heartbeats.liveness(node.name(), at(second));
            if liveness.is_lost() && reported.insert(number) {
                lost.push((number, second.saturating_sub(FAULT_START)));
            }
            if liveness.silence < liveness.probe_after() || second < next_probe[number] {
                continue;
            }
            let is_overdue = |name: &str| heartbeats.liveness(name, at(second)).is_overdue();
            let requests = witnesses::choose(node, liveness.reached_by.as_deref(), &nodes, is_overdue, rng.random());
            let replies = Vec::from_iter(requests.iter().map(|request| {
                let witness = request.witness.parse().unwrap();
                reaches_api(witness, second).then(|| ProbeReply {
                    target: probe(witness, &request.target, second, rng),
                    control: probe(witness, &request.control, second, rng),
                })
            }));
            running.push((number, second, witnesses::combine(&requests, &replies, nodes.len())));
            next_probe[number] = second + 3 + witnesses::next_probe(&liveness).as_secs();
        }
    }
    lost
}

#[test]
fn simulation_loses_dead_nodes_and_no_others() {
    for seed in testing::seeds(20) {
        let mut rng = StdRng::seed_from_u64(seed);
        let lost = simulate(Fault::Dead, &mut rng);
        assert!(matches!(lost[..], [(0, 0..=21)]), "seed {seed}: {lost:?}");
        for fault in [
            Fault::CutOffFromApi,
            Fault::AsymmetricPartition,
            Fault::Firewall,
            Fault::Flapping(rng.random_range(1..=8)),
            Fault::ApiOutage,
        ] {
            assert_eq!(simulate(fault, &mut rng), [], "seed {seed}: {fault:?}");
        }
    }
}
