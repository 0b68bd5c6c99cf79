//! Addresses and routes in a real kernel: two nodes with a pod each, on one link and over VXLAN.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::support::NetnsHost;
use ipnet::IpNet;
use kube_proxy::config::NetworkMode;
use kube_proxy::network::{NetlinkClient, NextHop, PeerNode, VxlanEndpoint, plan_routes};

/// Runs a netlink task in the host's namespace.
pub fn with_kernel<T: Send + 'static, F: Future<Output = T>>(
    host: &NetnsHost,
    task: impl FnOnce(NetlinkClient) -> F + Send + 'static,
) -> T {
    host.run(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async { task(NetlinkClient::open().unwrap()).await })
    })
}

/// Node 192.0.2.`n` with a pod 10.244.`n`.2 that responds with its name.
fn node(n: u8, name: &str) -> (NetnsHost, NetnsHost) {
    let (node, pod) = (NetnsHost::new(), NetnsHost::new());
    node.sh("sysctl -qw net.ipv4.ip_forward=1");
    node.link("veth-pod", &pod, "eth0");
    node.sh(&format!(
        "ip addr add 10.244.{n}.1/32 dev veth-pod; ip route add 10.244.{n}.2/32 dev veth-pod"
    ));
    pod.sh(&format!(
        "ip addr add 10.244.{n}.2/32 dev eth0; ip route add 10.244.{n}.1 dev eth0 scope link; \
         ip route add default via 10.244.{n}.1"
    ));
    pod.serve_tcp("0.0.0.0:8080", name);
    (node, pod)
}

/// Installs the routes from node `n` to the other node.
pub fn route(host: &NetnsHost, n: u8, mode: NetworkMode) -> BTreeMap<IpNet, NextHop> {
    let other = 3 - n;
    let peers = vec![PeerNode {
        addresses: vec![IpAddr::from([192, 0, 2, other])],
        pod_cidrs: vec![format!("10.244.{other}.0/24").parse().unwrap()],
    }];
    with_kernel(host, move |kernel| async move {
        let routes = plan_routes(&peers, &kernel.links().await.unwrap(), mode);
        let own = VxlanEndpoint {
            node: [192, 0, 2, n].into(),
            inner: [10, 244, n, 0].into(),
        };
        for _ in 0..2 {
            kernel.apply_routes(&routes, Some(own), 4789, None).await.unwrap();
        }
        routes
    })
}

#[test]
fn pods_of_two_nodes_connect_directly_and_over_vxlan() {
    let ((one, pod_one), (two, pod_two)) = (node(1, "one"), node(2, "two"));
    one.link("eth0", &two, "eth0");
    one.sh("ip addr add 192.0.2.1/24 dev eth0");
    two.sh("ip addr add 192.0.2.2/24 dev eth0");
    assert!(pod_one.ask("10.244.2.2:8080").is_err(), "nothing leads there yet");

    for (mode, device) in [
        (NetworkMode::Auto, "eth0"),
        (NetworkMode::Vxlan, "keelson-vxlan"),
        (NetworkMode::Auto, "eth0"),
    ] {
        for (host, n) in [(&one, 1), (&two, 2)] {
            assert_eq!(route(host, n, mode).len(), 1);
        }
        let table = one.sh("ip route show 10.244.2.0/24");
        assert!(
            table.contains(device) && table.lines().count() == 1,
            "{mode:?}: {table}"
        );
        let (name, source) = pod_one.ask("10.244.2.2:8080").unwrap();
        assert_eq!(
            (name.as_str(), source),
            ("two", IpAddr::from([10, 244, 1, 2])),
            "{mode:?}"
        );
        assert_eq!(pod_two.ask("10.244.1.2:8080").unwrap().0, "one");
        assert_eq!(one.ask("10.244.2.2:8080").unwrap().0, "two", "and from the node itself");
    }

    one.sh("ip route add 10.9.0.0/16 via 192.0.2.2");
    with_kernel(&one, |kernel| async move { kernel.remove_routes().await.unwrap() });
    assert_eq!(one.sh("ip route show 10.244.2.0/24"), "", "ours are gone with the node");
    assert_ne!(one.sh("ip route show 10.9.0.0/16"), "", "others' stay");
    assert!(!one.sh("ip link").contains("vxlan"));
}

#[test]
fn adding_and_removing_loopback_addresses_is_idempotent() {
    let host = NetnsHost::new();
    with_kernel(&host, |kernel| async move {
        let addresses: Vec<IpAddr> = vec!["10.96.0.10".parse().unwrap(), "fd00::10".parse().unwrap()];
        for _ in 0..2 {
            kernel.add_loopback_addresses(&addresses).await.unwrap();
        }
        assert!(std::net::UdpSocket::bind(("10.96.0.10", 53)).is_ok());
        assert!(
            kernel
                .links()
                .await
                .unwrap()
                .iter()
                .all(|link| !link.network.addr().is_loopback())
        );
        for _ in 0..2 {
            kernel.remove_loopback_addresses(&addresses).await.unwrap();
        }
        assert!(std::net::UdpSocket::bind(("10.96.0.10", 53)).is_err());
    });
}

#[test]
fn externally_removed_routes_and_tunnels_are_restored() {
    let ((one, pod_one), (two, _pod_two)) = (node(1, "one"), node(2, "two"));
    one.link("eth0", &two, "eth0");
    one.sh("ip addr add 192.0.2.1/24 dev eth0");
    two.sh("ip addr add 192.0.2.2/24 dev eth0");
    for (mode, harms) in [
        // Simulates a restart of networking, and one of systemd-networkd.
        (
            NetworkMode::Auto,
            ["ip link set eth0 down; ip link set eth0 up", "ip route flush proto 75"],
        ),
        (
            NetworkMode::Vxlan,
            ["ip link set keelson-vxlan down", "ip address flush dev keelson-vxlan"],
        ),
    ] {
        for (host, n) in [(&one, 1), (&two, 2)] {
            route(host, n, mode);
        }
        for harm in harms {
            assert!(pod_one.ask("10.244.2.2:8080").is_ok(), "before {harm}");
            one.sh(harm);
            assert!(pod_one.ask("10.244.2.2:8080").is_err(), "{harm}");
            route(&one, 1, mode);
            assert!(pod_one.ask("10.244.2.2:8080").is_ok(), "after {harm}");
        }
    }
}

#[test]
fn unusable_node_address_does_not_block_other_routes() {
    for (mode, unusable) in [(NetworkMode::Auto, "192.0.2.255"), (NetworkMode::Vxlan, "224.0.0.1")] {
        let host = NetnsHost::new();
        let other = NetnsHost::new();
        host.link("eth0", &other, "eth0");
        host.sh("ip addr add 192.0.2.1/24 dev eth0");
        let peers = [(unusable, "10.244.2.0/24"), ("192.0.2.3", "10.244.3.0/24")].map(|(address, cidr)| PeerNode {
            addresses: vec![address.parse().unwrap()],
            pod_cidrs: vec![cidr.parse().unwrap()],
        });
        let applied = with_kernel(&host, move |kernel| async move {
            let routes = plan_routes(&peers, &kernel.links().await.unwrap(), mode);
            let own = VxlanEndpoint {
                node: [192, 0, 2, 1].into(),
                inner: [10, 244, 1, 0].into(),
            };
            kernel.apply_routes(&routes, Some(own), 4789, None).await
        });
        assert!(host.sh("ip route").contains("10.244.3.0/24"), "{mode:?}: {applied:?}");
    }
}
