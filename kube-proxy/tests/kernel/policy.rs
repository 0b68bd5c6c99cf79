//! Network policies on real connections: two pods of one node and a client outside.

use std::net::IpAddr;
use std::sync::Arc;

use api::core::v1::{Namespace, Pod};
use api::networking::v1::NetworkPolicy;
use kube_proxy::policy::{
    Denial, NodeTopology, PolicyDirection, PolicySet, create_if_absent, plan_policies, read_denials, reload, update,
};
use kube_proxy::rules::{NftFamily, PortProtocol, run_nft};
use serde_json::{Value, json};

use crate::support::{NetnsHost, echoes};

/// Pods a (10.244.1.2) and b (10.244.1.3) on a node, a client 192.0.2.9 beside it.
struct PolicyTestNetwork {
    node: NetnsHost,
    pods: [NetnsHost; 2],
    client: NetnsHost,
    current: Option<PolicySet>,
}

impl PolicyTestNetwork {
    fn new() -> Self {
        let (node, pods, client) = (NetnsHost::new(), [NetnsHost::new(), NetnsHost::new()], NetnsHost::new());
        node.link("ext", &client, "eth0");
        node.sh("ip addr add 192.0.2.1/24 dev ext; sysctl -qw net.ipv4.ip_forward=1; ip addr add 10.96.0.10/32 dev lo");
        client.sh("ip addr add 192.0.2.9/24 dev eth0; ip route add default via 192.0.2.1");
        for (pod, ip, name) in [(&pods[0], "10.244.1.2", "a"), (&pods[1], "10.244.1.3", "b")] {
            node.link(&format!("veth-{name}"), pod, "eth0");
            node.sh(&format!(
                "ip addr add 10.244.1.1/32 dev veth-{name}; ip route add {ip}/32 dev veth-{name}"
            ));
            pod.sh(&format!(
                "ip addr add {ip}/32 dev eth0; ip route add 10.244.1.1 dev eth0 scope link; \
                 ip route add default via 10.244.1.1"
            ));
            pod.serve_tcp("0.0.0.0:8080", name);
            pod.serve_tcp("0.0.0.0:9090", name);
        }
        node.serve_tcp("10.96.0.10:53", "dns");
        node.serve_tcp("192.0.2.1:6443", "api");
        client.serve_tcp("0.0.0.0:8080", "outside");
        Self {
            node,
            pods,
            client,
            current: None,
        }
    }

    fn apply(&mut self, policies: &[Arc<NetworkPolicy>]) {
        let pods = [pod("a", "10.244.1.2"), pod("b", "10.244.1.3")].map(|pod| Arc::new(Pod::clone(&pod).into()));
        let namespace: Namespace = serde_json::from_value(json!({"metadata": {"name": "default"}})).unwrap();
        let topology = NodeTopology {
            node: "n1".into(),
            networks: ["10.244.1.0/24".parse().unwrap()].into(),
            tunnels: Vec::new(),
        };
        let wanted = plan_policies(policies, &pods, &[Arc::new(namespace)], &topology);
        let dns: IpAddr = "10.96.0.10".parse().unwrap();
        let text = match &self.current {
            None => reload(&wanted, &NftFamily::ALL, &[dns]),
            Some(current) => update(current, &wanted, &NftFamily::ALL),
        };
        self.load(text);
        self.current = Some(wanted);
    }

    fn load(&self, text: String) {
        self.node.run(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            runtime.block_on(run_nft(&text)).unwrap();
        });
    }
}

fn pod(name: &str, ip: &str) -> Arc<Pod> {
    let pod = json!({"metadata": {"namespace": "default", "name": name, "labels": {"app": name}},
        "spec": {"nodeName": "n1", "containers": [{"name": "c", "ports": [{"name": "http", "containerPort": 8080}]}]}, "status": {"podIP": ip}});
    Arc::new(serde_json::from_value(pod).unwrap())
}

fn policy(name: &str, spec: Value) -> Arc<NetworkPolicy> {
    let policy = json!({"metadata": {"namespace": "default", "name": name}, "spec": spec});
    Arc::new(serde_json::from_value(policy).unwrap())
}

#[test]
fn one_denied_connection_of_each_pod_and_direction_is_sampled() {
    let mut net = PolicyTestNetwork::new();
    let spec = json!({"podSelector": {"matchLabels": {"app": "b"}}, "policyTypes": ["Ingress", "Egress"]});
    net.apply(&[policy("deny", spec)]);
    let samples = || net.node.run(|| read_denials(&NftFamily::ALL).unwrap());
    assert_eq!(samples(), []);
    assert!(net.pods[0].ask("10.244.1.3:8080").is_err());
    assert!(net.client.ask("10.244.1.3:9090").is_err());
    assert!(net.pods[1].ask("192.0.2.1:6443").is_err());
    let denial = |direction, client: &str, server: &str, port| Denial {
        direction,
        client: client.parse().unwrap(),
        server: server.parse().unwrap(),
        protocol: PortProtocol::Tcp,
        port,
    };
    let expected = [
        denial(PolicyDirection::Ingress, "10.244.1.2", "10.244.1.3", 8080),
        denial(PolicyDirection::Egress, "10.244.1.3", "192.0.2.1", 6443),
    ];
    assert_eq!(samples(), expected);
}

#[test]
fn ingress_is_denied_unless_a_policy_allows_it() {
    let mut net = PolicyTestNetwork::new();
    net.apply(&[]);
    let mut open = net.client.connect("10.244.1.3:8080");
    let deny = || {
        policy(
            "deny",
            json!({"podSelector": {"matchLabels": {"app": "b"}}, "policyTypes": ["Ingress"]}),
        )
    };
    net.apply(&[deny()]);
    for host in [&net.client, &net.pods[0]] {
        assert!(host.ask("10.244.1.3:8080").is_err());
    }
    assert!(
        net.node.ask("10.244.1.3:8080").is_ok(),
        "the node probes its pods whatever policies say"
    );
    assert!(
        net.pods[1].ask("10.244.1.2:8080").is_ok(),
        "egress is not restricted, and replies come back"
    );
    assert!(
        net.client.ask("10.244.1.2:8080").is_ok(),
        "the other pod is not isolated"
    );
    assert!(echoes(&mut open), "a connection that was allowed once goes on");

    let allow = policy(
        "allow",
        json!({"podSelector": {"matchLabels": {"app": "b"}}, "ingress": [
        {"from": [{"podSelector": {"matchLabels": {"app": "a"}}}], "ports": [{"port": 8080}]},
        {"from": [{"ipBlock": {"cidr": "192.0.2.0/24", "except": ["192.0.2.8/30"]}}]}]}),
    );
    net.apply(&[deny(), allow]);
    assert!(net.pods[0].ask("10.244.1.3:8080").is_ok());
    assert!(net.pods[0].ask("10.244.1.3:9090").is_err(), "only the port");
    assert!(
        net.client.ask("10.244.1.3:8080").is_err(),
        "the client is in the excepted part"
    );
    // Hairpin traffic through the pod's own Service.
    let nat = "add table ip test\nadd chain ip test to { type nat hook prerouting priority -100; }\n\
        add chain ip test from { type nat hook postrouting priority 100; }\nadd rule ip test to ip daddr 10.96.0.7 dnat to 10.244.1.3\n\
        add rule ip test from ct status dnat masquerade\n";
    net.load(nat.to_owned());
    assert!(
        net.pods[1].ask("10.96.0.7:8080").is_ok(),
        "nobody keeps a pod from itself"
    );
    assert!(net.client.ask("10.96.0.7:8080").is_err());
    net.apply(&[]);
    assert!(net.client.ask("10.244.1.3:9090").is_ok());
}

#[test]
fn boot_rules_allow_only_dns_before_the_first_plan() {
    let mut net = PolicyTestNetwork::new();
    let at_start = PolicySet {
        networks: ["10.244.1.0/24".parse().unwrap()].into(),
        ..PolicySet::default()
    };
    let dns: IpAddr = "10.96.0.10".parse().unwrap();
    net.load(create_if_absent(&at_start, &NftFamily::ALL, &[dns]));
    assert!(net.client.ask("10.244.1.2:8080").is_err());
    assert!(net.pods[0].ask("10.244.1.3:8080").is_err() && net.pods[0].ask("192.0.2.1:6443").is_err());
    assert!(net.pods[0].ask("10.96.0.10:53").is_ok() && net.node.ask("10.244.1.2:8080").is_ok());
    let only_b = policy("b", json!({"podSelector": {"matchLabels": {"app": "b"}}}));
    net.apply(&[only_b]);
    assert!(net.client.ask("10.244.1.2:8080").is_ok(), "the plan has seen it");
    assert!(net.client.ask("10.244.1.3:8080").is_err());
}

#[test]
fn egress_is_denied_except_dns_and_allowed_traffic() {
    let mut net = PolicyTestNetwork::new();
    let with = |egress: Value| {
        policy(
            "p",
            json!({"podSelector": {"matchLabels": {"app": "a"}}, "policyTypes": ["Egress"], "egress": egress}),
        )
    };
    net.apply(&[with(json!([]))]);
    for to in ["10.244.1.3:8080", "192.0.2.9:8080", "192.0.2.1:6443"] {
        assert!(net.pods[0].ask(to).is_err(), "{to}");
    }
    assert!(net.pods[0].ask("10.96.0.10:53").is_ok(), "DNS is part of the node");
    assert!(
        net.client.ask("10.244.1.2:8080").is_ok(),
        "ingress is not restricted, and replies go out"
    );
    net.apply(&[with(
        json!([{"to": [{"ipBlock": {"cidr": "0.0.0.0/0"}}], "ports": [{"port": 8000, "endPort": 8100}]}]),
    )]);
    assert!(net.pods[0].ask("192.0.2.9:8080").is_ok());
    assert!(net.pods[0].ask("192.0.2.1:6443").is_err());
}

#[test]
fn large_policy_is_enforced() {
    let mut net = PolicyTestNetwork::new();
    let block = |number| json!({"ipBlock": {"cidr": format!("192.0.{}.{}/32", number / 100, number % 100 * 2 + 1)}});
    let mut peers = Vec::from_iter((0..2000).map(block));
    peers.push(json!({"ipBlock": {"cidr": "::/0", "except": ["::1:0:0:0/80", "fd00::/8"]}}));
    peers.push(json!({"ipBlock": {"cidr": "0.0.0.0/0", "except": ["10.0.0.0/8", "192.0.0.0/8"]}}));
    let mut ports = Vec::from_iter((0..200).map(|number| json!({"port": 8000 + 2 * number})));
    ports.push(json!({"port": 60000, "endPort": 65535}));
    net.apply(&[policy("p", json!({"ingress": [{"from": peers, "ports": ports}]}))]);
    assert!(net.client.ask("10.244.1.3:8080").is_ok());
    assert!(net.client.ask("10.244.1.3:9090").is_err());
    assert!(net.pods[0].ask("10.244.1.3:8080").is_err());
}

#[test]
fn policy_above_the_limit_isolates_only_its_pods() {
    let mut net = PolicyTestNetwork::new();
    let rule = |number: u32| json!({"from": [{"podSelector": {"matchLabels": {"app": number.to_string()}}}]});
    let rules = Vec::from_iter((0..2500).map(rule).chain([json!({})]));
    let selector = json!({"matchLabels": {"app": "b"}});
    net.apply(&[
        policy("large", json!({"podSelector": selector, "ingress": rules})),
        policy(
            "small",
            json!({"podSelector": selector, "ingress": [{"ports": [{"port": "http"}]}]}),
        ),
    ]);
    assert!(net.client.ask("10.244.1.3:9090").is_err());
    assert!(net.client.ask("10.244.1.3:8080").is_ok());
    assert!(net.client.ask("10.244.1.2:9090").is_ok());
}

#[test]
fn allowed_egress_must_also_be_allowed_as_ingress() {
    let mut net = PolicyTestNetwork::new();
    let with = |ingress: Value| {
        policy(
            "p",
            json!({"ingress": ingress, "egress": [{"ports": [{"port": "http"}]}]}),
        )
    };
    net.apply(&[with(json!([]))]);
    assert!(net.pods[0].ask("10.244.1.3:8080").is_err());
    net.apply(&[with(json!([{}]))]);
    assert!(net.pods[0].ask("10.244.1.3:8080").is_ok());
    assert!(net.pods[0].ask("10.244.1.3:9090").is_err());
    assert!(net.pods[0].ask("192.0.2.9:8080").is_err());
    net.apply(&[]);
}
