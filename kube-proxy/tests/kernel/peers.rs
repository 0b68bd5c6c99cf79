//! The detector with real probes: this node, a peer with a pod, and a switch between them.

use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use kube_proxy::config::NetworkMode;
use kube_proxy::peers::{NodeDetector, Peer, PeerProbe, Probe, Prober};
use parking_lot::Mutex;
use socket2::{Domain, Protocol, Socket, Type};

use crate::network::route;
use crate::support::NetnsHost;

/// A fifth of the real one. The peer's ICMP rate limit is scaled to match.
const TICK: Duration = Duration::from_millis(20);
/// The peer's address, its pod, its pod CIDR.
const FAMILIES: [[&str; 3]; 2] = [
    ["192.0.2.2", "10.244.2.2", "10.244.2.0/24"],
    ["fd00:2::2", "fd00:1:2::2", "fd00:1:2::/64"],
];

struct ProbedNetwork {
    node: NetnsHost,
    switch: NetnsHost,
    other: NetnsHost,
    pod: NetnsHost,
    peer: Arc<Peer>,
    state: Arc<Mutex<(NodeDetector, Prober)>>,
}

impl ProbedNetwork {
    fn new([address, pod_address, cidr]: [&str; 3]) -> Self {
        let [node, switch, other, pod] = [(); 4].map(|()| NetnsHost::new());
        for host in [&node, &switch, &other, &pod] {
            host.sh(
                "sysctl -qw net.ipv6.conf.default.accept_dad=0 net.ipv4.icmp_ratelimit=200 net.ipv6.icmp.ratelimit=200",
            );
        }
        switch.sh("ip link add br0 type bridge; ip link set br0 up");
        for (n, host) in [(1, &node), (2, &other)] {
            switch.link(&format!("p{n}"), host, "eth0");
            switch.sh(&format!("ip link set p{n} master br0"));
            host.sh(&format!(
                "ip addr add 192.0.2.{n}/24 dev eth0; ip addr add fd00:2::{n}/64 dev eth0"
            ));
        }
        node.sh(&format!("ip route add {cidr} via {address}"));
        other.link("veth-pod", &pod, "eth0");
        other.sh("sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1
            ip addr add 10.244.2.1/30 dev veth-pod; ip addr add fd00:1:2::1/120 dev veth-pod
            ip route add default via 192.0.2.254; ip route add default via fd00:2::254");
        pod.sh(
            "ip addr add 10.244.2.2/30 dev eth0; ip addr add fd00:1:2::2/120 dev eth0
            ip route add default via 10.244.2.1; ip route add default via fd00:1:2::1",
        );

        let address: IpAddr = address.parse().unwrap();
        let cidr: ipnet::IpNet = cidr.parse().unwrap();
        let peer = Arc::new(Peer {
            name: "other".to_owned(),
            addresses: vec![address],
            pod_cidrs: vec![cidr],
            probes: vec![
                Probe::Echo(address),
                Probe::Kubelet(address),
                Probe::Endpoint(SocketAddr::new(pod_address.parse().unwrap(), 8080)),
                Probe::HopLimit(cidr.broadcast()),
            ],
        });
        let mut detector = NodeDetector::default();
        detector.set_peers(std::slice::from_ref(&peer));
        let state = Arc::new(Mutex::new((detector, node.run(Prober::open).unwrap())));
        let network = Self {
            node,
            switch,
            other,
            pod,
            peer,
            state,
        };
        // Resolves the neighbors, which does not scale with the ticks.
        for probe in network.peer.probes.clone() {
            assert!((0..500).any(|_| network.is_answered(probe)), "{probe:?}");
        }
        network.assert_no_alarm("no firewall");
        assert_eq!(network.state.lock().0.unknown_count(), 0);
        network
    }

    fn is_answered(&self, probe: Probe) -> bool {
        let state = Arc::clone(&self.state);
        let peer = Arc::clone(&self.peer);
        std::thread::sleep(TICK);
        self.node.run(move || {
            let prober = &mut state.lock().1;
            _ = prober.send(&PeerProbe { peer, probe });
            prober.collect().iter().any(|answer| answer.probe == probe)
        })
    }

    /// Returns whether the peer is unreachable.
    fn tick(&self) -> bool {
        let state = Arc::clone(&self.state);
        std::thread::sleep(TICK);
        self.node.run(move || {
            let (detector, prober) = &mut *state.lock();
            for probe in detector.tick(&prober.collect()).probes {
                if prober.send(&probe).is_err() {
                    detector.record_unsent(&probe);
                }
            }
            !detector.unreachable().names.is_empty()
        })
    }

    fn assert_no_alarm(&self, situation: &str) {
        assert!(!(0..60).any(|_| self.tick()), "{situation}");
    }

    /// Neighbor discovery stays allowed, as in any firewall for IPv6.
    fn set_firewall(&self, input: &str, forward: &str) {
        self.other.sh(&format!(
            "nft 'flush ruleset; table inet firewall {{
                chain input {{ type filter hook input priority 0;
                    icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert }} accept; {input}; }};
                chain forward {{ type filter hook forward priority 0; {forward}; }}; }}'"
        ));
    }
}

#[test]
fn firewall_that_is_added_later_is_told_from_a_failure() {
    let no_icmp = "meta l4proto { icmp, icmpv6 } drop";
    for family in FAMILIES {
        for (input, forward) in [
            ("accept", "accept"),
            (no_icmp, "drop"),
            ("drop", "accept"),
            ("drop", "drop"),
            ("reject with icmpx admin-prohibited", "drop"),
        ] {
            let situation = format!("{family:?}, input {input}, forward {forward}");
            let network = ProbedNetwork::new(family);
            network.set_firewall(input, forward);
            network.assert_no_alarm(&situation);
            network.switch.sh("ip link set p2 nomaster");
            assert!((0..40).any(|_| network.tick()), "{situation}");
            network.switch.sh("ip link set p2 master br0");
            assert!((0..1000).any(|_| !network.tick()), "{situation}");
        }
    }
}

#[test]
fn errors_from_another_host_do_not_keep_a_dead_node_alive() {
    let network = ProbedNetwork::new(FAMILIES[0]);
    network
        .switch
        .sh("ip link set p2 nomaster; ip addr add 192.0.2.254/24 dev br0
        sysctl -qw net.ipv4.ip_forward=1; ip route add unreachable 192.0.2.2; ip route add prohibit 10.244.2.0/24");
    network
        .node
        .sh("ip route add 192.0.2.2 via 192.0.2.254; ip route replace 10.244.2.0/24 via 192.0.2.254");
    assert!((0..25).any(|_| network.tick()));
    assert!((0..100).all(|_| network.tick()));
}

#[test]
fn endpoint_accepts_no_connection_from_a_probe() {
    let network = ProbedNetwork::new(FAMILIES[0]);
    let listener = network.pod.run(|| TcpListener::bind("0.0.0.0:8080").unwrap());
    listener.set_nonblocking(true).unwrap();
    assert!((0..500).any(|_| network.is_answered(network.peer.probes[2])));
    assert!(listener.accept().is_err());
}

#[test]
fn probes_pass_through_vxlan_when_the_firewall_allows_nothing_else() {
    for forward in ["accept", "drop"] {
        let network = ProbedNetwork::new(FAMILIES[0]);
        network.node.sh("ip route delete 10.244.2.0/24");
        route(&network.node, 1, NetworkMode::Vxlan);
        route(&network.other, 2, NetworkMode::Vxlan);
        network.set_firewall("udp dport 4789 accept; drop", forward);
        network.assert_no_alarm(forward);
        network.switch.sh("ip link set p2 nomaster");
        assert!((0..40).any(|_| network.tick()), "{forward}");
        network.switch.sh("ip link set p2 master br0");
        assert!((0..1000).any(|_| !network.tick()), "{forward}");
    }
}

#[test]
fn own_output_filter_is_no_failure_of_the_peer_but_a_missing_route_is() {
    let network = ProbedNetwork::new(FAMILIES[0]);
    network
        .node
        .sh("nft 'table ip own { chain output { type filter hook output priority 0; drop; }; }'");
    network.assert_no_alarm("output filter");
    network.node.sh("nft delete table ip own; ip link set eth0 down");
    assert!((0..60).any(|_| network.tick()));
}

fn icmp_socket(host: &NetnsHost, address: [u8; 4]) -> UdpSocket {
    let socket = host
        .run(|| Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::ICMPV4)))
        .unwrap();
    socket.bind(&SocketAddr::from((address, 0)).into()).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    socket.into()
}

#[test]
fn packets_from_a_pod_with_the_peers_address_change_no_verdict() {
    const NODE: [u8; 4] = [192, 0, 2, 1];
    const PEER: [u8; 4] = [192, 0, 2, 2];
    const IP_HEADER: usize = 20;
    let network = ProbedNetwork::new(FAMILIES[0]);
    let pod = NetnsHost::new();
    network.node.link("veth-pod", &pod, "eth0");
    network
        .node
        .sh("sysctl -qw net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.veth-pod.rp_filter=0");
    pod.sh("ip addr add 192.0.2.2/24 dev eth0");

    // The pod even knows an earlier probe, so that its packets pass the socket's filter.
    let capture = icmp_socket(&network.other, PEER);
    network.assert_no_alarm("capture");
    let mut buffer = [0; 128];
    let length = capture.recv(&mut buffer).unwrap();
    let host_unreachable = [&[3, 1, 0, 0, 0, 0, 0, 0], &buffer[..length]].concat();
    let replayed_reply = [&[0], &buffer[IP_HEADER + 1..length]].concat();
    let sender = icmp_socket(&pod, PEER);
    let tick_with_forgeries = |_| {
        let mut guessed_reply = replayed_reply.clone();
        *guessed_reply.last_mut().unwrap() = rand::random();
        for packet in [&host_unreachable, &replayed_reply, &guessed_reply] {
            sender.send_to(packet, SocketAddr::from((NODE, 0))).unwrap();
        }
        network.tick()
    };
    assert!(!(0..60).any(tick_with_forgeries), "a live node is avoided");
    network.switch.sh("ip link set p2 nomaster");
    assert!((0..40).any(tick_with_forgeries), "a dead node is not avoided");
    let arrivals = icmp_socket(&network.node, NODE);
    assert!((0..60).all(tick_with_forgeries), "a dead node is used again");
    let mut senders = std::iter::from_fn(|| arrivals.recv_from(&mut buffer).ok());
    assert!(
        senders.any(|(_, from)| from.ip() == IpAddr::from(PEER)),
        "no forgery arrived"
    );
}
