//! Traffic avoids a dead node, and a virtual IP leaves a dead link.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

use integration_tests::{Cluster, eventually, poll, within};

use crate::load_balancing::{LinkDown, address};

const NODES: [&str; 3] = ["node-1", "node-2", "node-3"];
/// With one endpoint in three dead, that many successes in a row are no accident.
const ATTEMPTS: usize = 40;
const OBJECTS: &str = r"
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      tolerations: [{operator: Exists}]
      containers: [{name: web, image: 'keelson.dev/web:1'}]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: LoadBalancer, selector: {app: web}, ports: [{port: 80, targetPort: 8080, nodePort: 30080}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web}
spec: {defaultBackend: {service: {name: web, port: {number: 80}}}}
";

#[test]
fn three_node_cluster_routes_around_dead_nodes_and_links() {
    let cluster = Cluster::start(3, 3);
    let kubectl = cluster.kubectl();
    kubectl.run_with("apply -f -", OBJECTS);
    kubectl.run("rollout status daemonset/web --timeout=90s");
    node_fails_while_the_api_is_down(&cluster);
    link_to_the_pools_network_fails(&cluster);
}

/// Without an API server, nothing but the probes can remove the node's endpoints.
fn node_fails_while_the_api_is_down(cluster: &Cluster) {
    let kubectl = cluster.kubectl();
    let cluster_ip = address(&kubectl, "get service web -o jsonpath={.spec.clusterIP}");
    let virtual_ip = address(
        &kubectl,
        "get service web -o jsonpath={.status.loadBalancer.ingress[0].ip}",
    );
    let victim = poll("a node announces the address", || holder(cluster, virtual_ip));
    let survivor = NODES.into_iter().find(|node| *node != victim).expect("another node");
    let [victim_ip, survivor_ip]: [Ipv4Addr; 2] =
        [&victim, survivor].map(|node| cluster.node_address(node).parse().expect("an address"));
    let survivor_pid = cluster.pid(survivor, "kubelet");
    let served_by = |pods: usize| {
        poll("the cluster IP", || {
            within(survivor_pid, || expect_pods((cluster_ip, 80), pods))
        });
        poll("the node port", || expect_pods((survivor_ip, 30080), pods));
        poll("the gateway", || expect_pods((survivor_ip, 80), pods));
        poll("the virtual IP", || expect_pods((virtual_ip, 80), pods));
    };
    let has_victims_api_server = || {
        let endpoints = cluster.on_node(survivor, &["nft", "list map ip keelson-proxy endpoints-tcp"]);
        endpoints.expect("the map").contains(&format!(": {victim_ip} . 6443"))
    };
    served_by(3);
    assert!(has_victims_api_server());

    for node in NODES {
        cluster.kill(node, "kube-apiserver");
    }
    let firewall = "table ip firewall { chain input { type filter hook input priority 0; iifname eth0 drop; }; }";
    cluster.on_node(&victim, &["nft", firewall]).expect("a firewall");
    std::thread::sleep(Duration::from_secs(4));
    cluster
        .on_node(&victim, &["nft", "delete table ip firewall"])
        .expect("no firewall");
    let log = cluster.dir().join("nodes").join(survivor).join("log/kube-proxy.log");
    let log = std::fs::read_to_string(log).expect("kube-proxy's log");
    assert!(!log.contains("node is unreachable"), "{log}");

    let cable = LinkDown::cut(survivor_ip, &victim);
    served_by(2);
    assert!(!has_victims_api_server());
    drop(cable);
    served_by(3);
    assert!(has_victims_api_server());
    cluster.keelson(&["up"]);
}

/// Two nodes get a second interface, and the pool moves to its network.
fn link_to_the_pools_network_fails(cluster: &Cluster) {
    let sh = |node: &str, commands: &str| cluster.on_node(node, &["sh", "-ec", commands]).expect(commands);
    let connected = &NODES[1..];
    for (number, node) in (2..).zip(connected) {
        let commands = format!(
            "ip link add eth1 up type veth peer name port; ip link set port up; ip address add 198.51.100.{number}/24 dev eth1"
        );
        sh(node, &commands);
    }
    let pool = r#"{"data":{"services":"198.51.100.100-198.51.100.101"}}"#;
    let kubectl = cluster.kubectl();
    kubectl.run(&format!("patch configmap load-balancing -n kube-system -p '{pool}'"));
    let virtual_ip = Ipv4Addr::new(198, 51, 100, 100);
    let first = poll("a node in the subnet announces the address", || {
        let node = holder(cluster, virtual_ip)?;
        if node == NODES[0] { Err(node) } else { Ok(node) }
    });
    sh(&first, "ip link set port down");
    eventually("the other node in the subnet takes over", || {
        holder(cluster, virtual_ip).is_ok_and(|node| node != first && node != NODES[0])
    });
}

fn holder(cluster: &Cluster, address: Ipv4Addr) -> Result<String, String> {
    let line = format!("get lease address-{address} -n kube-public -o jsonpath={{.spec.holderIdentity}}");
    let output = cluster.kubectl().call(&line);
    if output.code == 0 {
        Ok(output.out)
    } else {
        Err(output.err)
    }
}

/// Checks that every request succeeds, and that this many pods respond.
fn expect_pods(to: (Ipv4Addr, u16), count: usize) -> Result<(), String> {
    let pods: std::io::Result<BTreeSet<String>> = (0..ATTEMPTS).map(|_| last_line(to.into())).collect();
    let pods = pods.map_err(|error| error.to_string())?;
    if pods.len() == count && pods.iter().all(|line| line.starts_with("Hello")) {
        Ok(())
    } else {
        Err(format!("{pods:?}"))
    }
}

/// The timeout is below the gateway's own for a connection, so that its retries hide nothing.
fn last_line(to: SocketAddr) -> std::io::Result<String> {
    let timeout = Duration::from_secs(1);
    let mut stream = TcpStream::connect_timeout(&to, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(b"GET / HTTP/1.0\r\nHost: web.test\r\n\r\n")?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    Ok(text.lines().last().unwrap_or_default().to_owned())
}
