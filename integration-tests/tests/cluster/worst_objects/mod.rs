//! One namespace creates the most expensive objects for every daemon, while another rolls out and serves requests.
//!
//! `KEELSON_SCENARIOS` selects scenarios by comma-separated parts of their names.

mod scenarios;

use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use integration_tests::{Cluster, poll, within};

use crate::namespace;

const NODE: &str = "node-1";
/// Peak resident memory in MiB, including the code of a debug build.
const MEMORY_CAPS: [(&str, u64); 6] = [
    ("kube-apiserver", 1024),
    ("kube-controller-manager", 384),
    ("kube-scheduler", 256),
    ("kubelet", 384),
    ("kube-proxy", 256),
    ("keelson-gateway", 512),
];
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const INTERVAL: Duration = Duration::from_millis(50);
const DNS_TYPE_A: u8 = 1;

/// With the NetworkPolicy, each new pod depends on kube-proxy's next plan.
const SHOP: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers:
      - name: web
        image: keelson.dev/web:1
        readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1, timeoutSeconds: 10}
        lifecycle: {preStop: {sleep: {seconds: 15}}}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web}
spec: {ingress: [{ports: [{port: 8080}]}]}
";

#[test]
fn worst_objects_do_not_disturb_another_namespace() {
    let filter = std::env::var("KEELSON_SCENARIOS").unwrap_or_default();
    let mut selected = scenarios::ALL.to_vec();
    selected.retain(|(name, _)| filter.split(',').any(|part| name.contains(part)));
    assert!(!selected.is_empty(), "KEELSON_SCENARIOS={filter} matches no scenario");

    let cluster = &Cluster::start(1, 1);
    let kubectl = cluster.kubectl();
    for name in ["shop", "tenant"] {
        namespace(cluster, name);
        kubectl.run(&format!("-n {name} run idle --image=keelson.dev/web:1"));
        kubectl.run(&format!("-n {name} wait pod/idle --for=condition=Ready --timeout=180s"));
    }
    kubectl.run_with("-n shop create -f -", SHOP);
    roll_out(cluster, "shop");
    let service = cluster_ip(cluster, "shop", "web");
    let dns = cluster_ip(cluster, "kube-system", "kube-dns");
    poll("the shop responds", || on_node(cluster, || visit_shop(service, dns)));

    let is_done = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        for (daemon, cap) in MEMORY_CAPS {
            scope.spawn(move || enforce_memory_cap(cluster, daemon, cap, is_done));
        }
        let visitor = scope.spawn(|| {
            on_node(cluster, || {
                let mut results = Vec::new();
                while !is_done.load(Ordering::Relaxed) {
                    results.push(visit_shop(service, dns));
                    std::thread::sleep(INTERVAL);
                }
                results
            })
        });
        let outcome = std::panic::catch_unwind(|| {
            // The objects stay, so each rollout happens beside those of all earlier scenarios.
            for (name, scenario) in &selected {
                eprintln!("scenario: {name}");
                scenario(cluster);
                roll_out(cluster, name);
            }
            poll("the old pods are gone", || {
                let pods = kubectl.run("-n shop get pods -l app=web -o name");
                if pods.lines().count() == 1 { Ok(()) } else { Err(pods) }
            });
        });
        is_done.store(true, Ordering::Relaxed);
        let results = visitor.join().expect("the visitor");
        let failures: Vec<_> = results.iter().filter_map(|result| result.as_ref().err()).collect();
        eprintln!("{} of {} visits failed", failures.len(), results.len());
        assert_eq!(failures.first(), None);
        assert!(outcome.is_ok() && !results.is_empty());
    });
}

/// Replaces the shop's pod and adds a host, which takes every daemon.
fn roll_out(cluster: &Cluster, release: &str) {
    let kubectl = cluster.kubectl();
    kubectl.run(&format!("-n shop set env deployment/web RELEASE={release}"));
    kubectl.run(&format!(
        "-n shop create ingress {release} --rule={release}.test/*=web:80"
    ));
    kubectl.run("-n shop rollout status deployment/web --timeout=180s");
    expect_status(cluster, &format!("{release}.test"), "/", 200);
    poll("another pod reaches the new one", || {
        let output = kubectl.call("-n shop exec idle -- timeout 5 wget -q -O - http://web.shop.svc.cluster.local/");
        if output.code == 0 { Ok(()) } else { Err(output.err) }
    });
}

/// Kills a daemon that passes its cap. A cgroup with a limit would take it out of the one that the cluster gave it.
fn enforce_memory_cap(cluster: &Cluster, daemon: &str, cap: u64, is_done: &AtomicBool) {
    let file = format!("/proc/{}/status", cluster.pid(NODE, daemon));
    let mut peak = 0;
    while !is_done.load(Ordering::Relaxed) {
        std::thread::sleep(INTERVAL);
        let status = std::fs::read_to_string(&file).unwrap_or_default();
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        let line = line.unwrap_or_else(|| panic!("{daemon} has exited"));
        peak = line.trim_end_matches("kB").trim().parse::<u64>().expect("a size") >> 10;
        if peak > cap {
            cluster.kill(NODE, daemon);
            panic!("{daemon} used {peak} MiB, above its cap of {cap} MiB");
        }
    }
    eprintln!("{daemon}: at most {peak} of {cap} MiB");
}

fn on_node<T: Send>(cluster: &Cluster, work: impl FnOnce() -> T + Send) -> T {
    within(cluster.pid(NODE, "kube-proxy"), work)
}

fn cluster_ip(cluster: &Cluster, namespace: &str, name: &str) -> IpAddr {
    let text = cluster.kubectl().run(&format!(
        "-n {namespace} get service {name} -o jsonpath={{.spec.clusterIP}}"
    ));
    text.parse().expect("a cluster IP")
}

/// Uses DNS, the Service and the gateway once each, without retries.
fn visit_shop(service: IpAddr, dns: IpAddr) -> Result<(), String> {
    resolve(dns, "web.shop", DNS_TYPE_A, 1).map_err(|error| format!("DNS: {error}"))?;
    get(service, "shop.test", "/", 200).map_err(|error| format!("Service: {error}"))?;
    get(Ipv4Addr::LOCALHOST.into(), "shop.test", "/", 200).map_err(|error| format!("gateway: {error}"))
}

fn expect_status(cluster: &Cluster, host: &str, path: &str, status: u16) {
    poll(host, || {
        on_node(cluster, || get(Ipv4Addr::LOCALHOST.into(), host, path, status)).map_err(|error| error.to_string())
    });
}

/// Logs in as `u`, for the Ingresses that ask.
fn get(address: IpAddr, host: &str, path: &str, status: u16) -> io::Result<()> {
    let mut stream = TcpStream::connect_timeout(&SocketAddr::new(address, 80), REQUEST_TIMEOUT)?;
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    let request =
        format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nAuthorization: Basic dTpw\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    if response.split(' ').nth(1) != Some(&status.to_string()) {
        return Err(io::Error::other(format!("{response:.300}")));
    }
    Ok(())
}

/// Sends `count` queries for a Service at once. Each must get a record.
fn resolve(server: IpAddr, service: &str, record_type: u8, count: usize) -> io::Result<()> {
    let mut query = vec![0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in format!("{service}.svc.cluster.local.").split('.') {
        query.push(label.len().try_into().expect("a short label"));
        query.extend(label.bytes());
    }
    query.extend([0, record_type, 0, 1]);
    let socket = UdpSocket::bind((server, 0))?;
    socket.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    for _ in 0..count {
        socket.send_to(&query, (server, 53))?;
    }
    for _ in 0..count {
        let mut response = [0; 512];
        socket.recv(&mut response)?;
        if response[6..8] == [0, 0] {
            return Err(io::Error::other("the response has no records"));
        }
    }
    Ok(())
}
