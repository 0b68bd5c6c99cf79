//! Services and policies over IPv6 in a real kernel, with two pods on a node and an external client.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::sync::Arc;

use api::core::v1::{Namespace, Pod, Service};
use api::discovery::v1::EndpointSlice;
use api::networking::v1::NetworkPolicy;
use kube_proxy::config::NetworkMode;
use kube_proxy::network::{self, PeerNode, VxlanEndpoint};
use kube_proxy::policy;
use kube_proxy::rules::{LocalNodeInfo, NftFamily, RuleApplier, plan_rules, run_nft};
use serde_json::{Value, json};

use crate::network::with_kernel;
use crate::support::NetnsHost;

const POD_A: &str = "fd00:1:1::2";
const POD_B: &str = "fd00:1:1::3";

/// Pods a and b on the node fd00:2::1, and a client fd00:2::9 next to the node.
struct Ipv6TestNetwork {
    node: NetnsHost,
    pods: [NetnsHost; 2],
    client: NetnsHost,
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

impl Ipv6TestNetwork {
    fn new() -> Self {
        let (node, pods, client) = (NetnsHost::new(), [NetnsHost::new(), NetnsHost::new()], NetnsHost::new());
        // The node cannot solicit a pod until duplicate address detection has finished; the CNI plugin waits for that.
        for host in [&node, &pods[0], &pods[1], &client] {
            host.sh("sysctl -qw net.ipv6.conf.default.accept_dad=0");
        }
        node.sh("sysctl -qw net.ipv6.conf.all.forwarding=1");
        node.link("ext", &client, "eth0");
        node.sh("ip addr add fd00:2::1/64 dev ext nodad; ip -6 route add default via fd00:2::9");
        client.sh("ip addr add fd00:2::9/64 dev eth0 nodad; ip -6 route add default via fd00:2::1");
        for (pod, ip, name) in [(&pods[0], POD_A, "a"), (&pods[1], POD_B, "b")] {
            let device = format!("veth-{name}");
            node.link(&device, pod, "eth0");
            // Same setup as CNI's ptp plugin.
            node.sh(&format!(
                "ip addr add fd00:1:1::1/128 dev {device} nodad; ip -6 route add {ip}/128 dev {device}"
            ));
            pod.sh(&format!(
                "ip addr add {ip}/128 dev eth0 nodad; ip -6 route add fd00:1:1::1 dev eth0; ip -6 route add default via fd00:1:1::1"
            ));
            pod.serve_tcp("[::]:8080", name);
        }
        Self { node, pods, client }
    }

    fn apply(&self, spec: Value, endpoints: &[&str]) {
        let rules = plan_rules(&[service(spec)], &[slice(endpoints)], &this_node());
        self.run(async move {
            RuleApplier::new(NftFamily::ALL.to_vec(), 0x4000)
                .apply(rules)
                .await
                .unwrap()
        });
    }

    fn run(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.node.run(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            runtime.block_on(task);
        });
    }
}

fn this_node() -> LocalNodeInfo {
    LocalNodeInfo {
        name: "n1".to_string(),
        addresses: vec![ip("fd00:2::1")],
        pod_cidrs: vec!["fd00:1:1::/64".parse().unwrap()],
        cluster_cidrs: vec!["fd00:1::/32".parse().unwrap()],
        ..LocalNodeInfo::default()
    }
}

fn service(spec: Value) -> Arc<Service> {
    let mut all = json!({"type": "NodePort", "clusterIP": "fd00:96::7", "clusterIPs": ["fd00:96::7"],
        "ports": [{"port": 80, "nodePort": 30080}]});
    for (key, value) in spec.as_object().unwrap() {
        all[key] = value.clone();
    }
    let metadata = json!({"namespace": "default", "name": "web"});
    Arc::new(serde_json::from_value(json!({"metadata": metadata, "spec": all})).unwrap())
}

fn slice(endpoints: &[&str]) -> Arc<EndpointSlice> {
    let endpoints: Vec<_> = endpoints
        .iter()
        .map(|ip| json!({"addresses": [ip], "nodeName": "n1"}))
        .collect();
    let metadata = json!({"namespace": "default", "name": "web-1", "labels": {"kubernetes.io/service-name": "web"}});
    let slice = json!({"metadata": metadata, "addressType": "IPv6", "ports": [{"port": 8080}], "endpoints": endpoints});
    Arc::new(serde_json::from_value(slice).unwrap())
}

#[test]
fn services_are_reachable_from_pods_node_and_outside() {
    let net = Ipv6TestNetwork::new();
    net.apply(json!({}), &[POD_B]);
    for (host, to, source) in [
        (&net.pods[0], "[fd00:96::7]:80", Some(POD_A)),
        (&net.pods[1], "[fd00:96::7]:80", Some("fd00:1:1::1")),
        (&net.node, "[fd00:96::7]:80", None),
        (&net.client, "[fd00:96::7]:80", Some("fd00:1:1::1")),
        (&net.client, "[fd00:2::1]:30080", Some("fd00:1:1::1")),
        (&net.pods[0], "[fd00:2::1]:30080", None),
    ] {
        let (name, seen) = host.ask(to).unwrap_or_else(|error| panic!("{to}: {error}"));
        assert_eq!(name, "b");
        assert!(source.is_none_or(|source| seen == ip(source)), "{to}: {seen}");
    }
    net.apply(json!({"externalTrafficPolicy": "Local"}), &[POD_B]);
    assert_eq!(net.client.ask("[fd00:2::1]:30080").unwrap().1, ip("fd00:2::9"));
    net.apply(json!({"sessionAffinity": "ClientIP"}), &[POD_A, POD_B]);
    let first = net.client.ask("[fd00:96::7]:80").unwrap();
    for _ in 0..10 {
        assert_eq!(net.client.ask("[fd00:96::7]:80").unwrap(), first);
    }
    net.apply(json!({}), &[]);
    assert_eq!(net.client.ask("[fd00:2::1]:30080"), Err(ErrorKind::ConnectionRefused));
    assert_eq!(net.pods[0].ask("[fd00:96::7]:80"), Err(ErrorKind::ConnectionRefused));
}

#[test]
fn pod_egress_is_masqueraded() {
    let net = Ipv6TestNetwork::new();
    net.apply(json!({}), &[]);
    net.client.serve_tcp("[::]:9000", "outside");
    assert_eq!(net.pods[0].ask("[fd00:2::9]:9000").unwrap().1, ip("fd00:2::1"));
    for source in net.pods[0].privileged_sources("[fd00:2::9]:2049", &net.client, 2049) {
        assert!(source.port() >= 1024, "{source}");
    }
    assert_eq!(net.pods[0].ask(&format!("[{POD_B}]:8080")).unwrap().1, ip(POD_A));
}

#[test]
fn cross_namespace_policies_are_enforced() {
    let net = Ipv6TestNetwork::new();
    let pod = |namespace: &str, name: &str, ip: &str| -> Arc<Pod> {
        let pod = json!({"metadata": {"namespace": namespace, "name": name}, "spec": {"nodeName": "n1", "containers": []},
            "status": {"podIP": ip, "podIPs": [{"ip": ip}]}});
        Arc::new(serde_json::from_value(pod).unwrap())
    };
    let namespace = |name: &str| -> Arc<Namespace> {
        Arc::new(serde_json::from_value(json!({"metadata": {"name": name, "labels": {"name": name}}})).unwrap())
    };
    let to_b = format!("[{POD_B}]:8080");
    for (from, expected) in [("one", true), ("three", false)] {
        let spec =
            json!({"podSelector": {}, "ingress": [{"from": [{"namespaceSelector": {"matchLabels": {"name": from}}}]}]});
        let allow = json!({"metadata": {"namespace": "two", "name": "allow"}, "spec": spec});
        let allow: Arc<NetworkPolicy> = Arc::new(serde_json::from_value(allow).unwrap());
        let pods = [pod("one", "a", POD_A), pod("two", "b", POD_B)].map(|pod| Arc::new(Pod::clone(&pod).into()));
        let wanted = policy::plan_policies(
            &[allow],
            &pods,
            &[namespace("one"), namespace("two"), namespace("three")],
            &policy::NodeTopology {
                node: "n1".into(),
                ..Default::default()
            },
        );
        let text = policy::reload(&wanted, &NftFamily::ALL, &[]);
        net.run(async move { run_nft(&text).await.unwrap() });
        assert_eq!(net.pods[0].ask(&to_b).is_ok(), expected, "{from}");
        assert!(net.client.ask(&to_b).is_err());
        assert!(net.node.ask(&to_b).is_ok(), "the node probes its pods");
    }
}

/// A dual-stack node with a pod that responds with its name.
fn dual_stack_node(n: u8, name: &str) -> (NetnsHost, NetnsHost) {
    let (node, pod) = (NetnsHost::new(), NetnsHost::new());
    for host in [&node, &pod] {
        host.sh("sysctl -qw net.ipv6.conf.default.accept_dad=0");
    }
    node.sh("sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1");
    node.link("veth-pod", &pod, "eth0");
    for (gateway, ip, length) in [
        (format!("10.244.{n}.1"), format!("10.244.{n}.2"), 32),
        (format!("fd00:1:{n}::1"), format!("fd00:1:{n}::2"), 128),
    ] {
        node.sh(&format!(
            "ip addr add {gateway}/{length} dev veth-pod; ip route add {ip}/{length} dev veth-pod"
        ));
        pod.sh(&format!(
            "ip addr add {ip}/{length} dev eth0; ip route add {gateway} dev eth0; ip route add default via {gateway}"
        ));
    }
    pod.serve_tcp("[::]:8080", name);
    (node, pod)
}

#[test]
fn dual_stack_pods_reach_other_nodes_directly_and_over_vxlan() {
    let ((one, pod_one), (two, pod_two)) = (dual_stack_node(1, "one"), dual_stack_node(2, "two"));
    one.link("eth0", &two, "eth0");
    for (host, n) in [(&one, 1), (&two, 2)] {
        host.sh(&format!(
            "ip addr add 192.0.2.{n}/24 dev eth0; ip addr add fd00:2::{n}/64 dev eth0"
        ));
    }
    // Nodes that report only an IPv4 address send IPv6 through the tunnel.
    let both = |n: u8| vec![IpAddr::from([192, 0, 2, n]), ip(&format!("fd00:2::{n}"))];
    let one_family = |n: u8| both(n)[..1].to_vec();
    let only_ipv6 = |n: u8| both(n)[1..].to_vec();
    let cases: [(NetworkMode, &dyn Fn(u8) -> Vec<IpAddr>); 4] = [
        (NetworkMode::Auto, &both),
        (NetworkMode::Auto, &one_family),
        (NetworkMode::Vxlan, &both),
        (NetworkMode::Vxlan, &only_ipv6),
    ];
    for (mode, addresses) in cases {
        for (host, n) in [(&one, 1), (&two, 2)] {
            let (node, other) = (addresses(n)[0], 3 - n);
            let cidrs = [format!("10.244.{other}.0/24"), format!("fd00:1:{other}::/64")];
            let peer = PeerNode {
                addresses: addresses(other),
                pod_cidrs: cidrs.iter().map(|cidr| cidr.parse().unwrap()).collect(),
            };
            with_kernel(host, move |kernel| async move {
                let routes = network::plan_routes(&[peer], &kernel.links().await.unwrap(), mode);
                assert_eq!(routes.len(), 2);
                let own = VxlanEndpoint {
                    node,
                    inner: [10, 244, n, 0].into(),
                };
                kernel.apply_routes(&routes, Some(own), 4789, None).await.unwrap();
            });
        }
        for (pod, to, name, source) in [
            (&pod_one, "[fd00:1:2::2]:8080", "two", "fd00:1:1::2"),
            (&pod_two, "[fd00:1:1::2]:8080", "one", "fd00:1:2::2"),
            (&pod_one, "10.244.2.2:8080", "two", "::ffff:10.244.1.2"),
        ] {
            let response = pod.ask(to).unwrap_or_else(|error| panic!("{mode:?} {to}: {error}"));
            assert_eq!(response, (name.to_owned(), ip(source)), "{mode:?}");
        }
        assert!(
            one.ask("[fd00:1:2::2]:8080").is_ok(),
            "{mode:?}: and from the node itself"
        );
    }
}
