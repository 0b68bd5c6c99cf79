//! What clients of a three-replica Service see when a node loses its network link.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use integration_tests::{Cluster, eventually, poll, within};

use crate::replacements::{Replacements, upstream_line};
use crate::report::{self, BenchmarkResult, Measurement};
use crate::server::Implementation;
use crate::service_client;

const CONFIG: &str = "apiVersion: config.keelson.dev/v1
kind: ClusterConfiguration
fastFailover: true
hosts:
- {name: node-1, address: 192.0.2.1, role: control-plane}
- {name: node-2, address: 192.0.2.2, role: control-plane}
- {name: node-3, address: 192.0.2.3, role: control-plane}
- {name: node-4, address: 192.0.2.4}
";
const WORKLOAD: &str = "apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 3
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers: [{name: web, image: 'keelson.dev/web:1'}]
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: web}}}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {clusterIP: 10.96.0.80, selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}
";
const SERVICE: ([u8; 4], u16) = ([10, 96, 0, 80], 80);
const CONTROL_PLANES: [&str; 3] = ["node-1", "node-2", "node-3"];
const WORKER: &str = "node-4";
const ELECTED_DAEMONS: [&str; 2] = ["kube-controller-manager", "kube-scheduler"];
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
/// Shorter than TCP's first retransmission, so that a retry hides no failure.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(900);
const SETTLE_TIME: Duration = Duration::from_secs(15);
const TIME_LIMIT: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, PartialEq)]
enum Victim {
    Worker,
    /// Leads Raft, the controller managers and the schedulers.
    Leader,
}

struct Outage {
    /// Until the last request that failed was sent.
    failed_requests: Duration,
    full_strength: Duration,
}

pub fn measure() -> Result<()> {
    for (name, victim) in [("a worker fails", Victim::Worker), ("the leader fails", Victim::Leader)] {
        let ours = fail_node(Implementation::Keelson, victim)?;
        let theirs = fail_node(Implementation::Upstream, victim)?;
        let compare = |name: &str, time: fn(&Outage) -> Duration| {
            Measurement::new(name, time(&ours).as_secs_f64(), Some(time(&theirs).as_secs_f64()))
        };
        report::print(&BenchmarkResult {
            name,
            method: "its link is set down; 20 new connections per second to a cluster IP; other: upstream's controller manager, scheduler and kube-proxy".into(),
            values: vec![
                compare("failed requests, s", |outage| outage.failed_requests),
                compare("three replicas again, s", |outage| outage.full_strength),
            ],
        });
    }
    Ok(())
}

fn raft_leader(cluster: &Cluster) -> &'static str {
    poll("a Raft leader", || {
        let leads = |node: &&str| {
            let server = cluster.node_address(node);
            let metrics = cluster
                .kubectl()
                .run(&format!("--server=https://{server}:6443 get --raw /metrics"));
            metrics.contains("\nkeelson_raft_is_leader 1")
        };
        CONTROL_PLANES.into_iter().find(leads).ok_or_else(String::new)
    })
}

/// Restarts the elected daemons so that those of `leader` win.
fn elect(cluster: &Cluster, implementation: Implementation, leader: &str, started: &mut Replacements) -> Result<()> {
    let mut nodes = CONTROL_PLANES;
    nodes.sort_by_key(|node| *node != leader);
    for daemon in ELECTED_DAEMONS {
        let mut lines = Vec::new();
        for node in nodes {
            let own = std::fs::read_to_string(format!("/proc/{}/cmdline", cluster.pid(node, daemon)))?;
            lines.push(match implementation {
                Implementation::Keelson => own.split_terminator('\0').map(String::from).collect(),
                Implementation::Upstream => upstream_line(cluster, node, daemon),
            });
            cluster.kill(node, daemon);
        }
        let lease = format!("lease {daemon} -n kube-system");
        cluster.kubectl().run(&format!("delete {lease}"));
        for (node, line) in nodes.iter().zip(&lines) {
            started.start(cluster, node, daemon, line)?;
            eventually("a leader", || cluster.kubectl().call(&format!("get {lease}")).code == 0);
        }
    }
    Ok(())
}

fn request() -> bool {
    service_client::says_hello(SocketAddr::from(SERVICE), REQUEST_TIMEOUT)
}

/// Sends requests until `stop`, and returns when the last failed one was sent.
fn last_failure(stop: &AtomicBool) -> Option<Instant> {
    let last = std::sync::Mutex::new(None);
    std::thread::scope(|scope| {
        while !stop.load(Ordering::Relaxed) {
            scope.spawn(|| {
                let sent = Some(Instant::now());
                if !request()
                    && let Ok(mut last) = last.lock()
                {
                    *last = sent.max(*last);
                }
            });
            std::thread::sleep(REQUEST_INTERVAL);
        }
    });
    last.into_inner().ok().flatten()
}

fn fail_node(implementation: Implementation, victim: Victim) -> Result<Outage> {
    let cluster = Cluster::with_config(CONFIG);
    let kubectl = cluster.kubectl();
    let leader = raft_leader(&cluster);
    // It runs the client, and has room for the replacement.
    let spare = CONTROL_PLANES
        .into_iter()
        .find(|node| *node != leader)
        .context("no follower")?;
    let mut replacements = Replacements::default();
    elect(&cluster, implementation, leader, &mut replacements)?;
    if implementation == Implementation::Upstream {
        replacements.replace_proxy(&cluster, spare)?;
    }
    kubectl.run(&format!("cordon {spare}"));
    kubectl.run_with("create -f -", WORKLOAD);
    kubectl.run("rollout status deployment/web --timeout=120s");
    kubectl.run(&format!("uncordon {spare}"));
    let client = cluster.pid(spare, "kubelet");
    // Otherwise a connection that reuses the port of an unanswered one follows its conntrack entry for two minutes.
    within(client, || {
        std::fs::write("/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_syn_sent", "3")
    })?;
    eventually("the Service", || within(client, request));
    std::thread::sleep(SETTLE_TIME);
    ensure!(
        raft_leader(&cluster) == leader,
        "the Raft leader changed; run the benchmark again"
    );

    let wait_for_replacement = format!(
        "--server=https://{}:6443 wait pod --field-selector=spec.nodeName={spare} --for=condition=Ready --timeout=5s",
        cluster.node_address(spare)
    );
    let failed = if victim == Victim::Leader { leader } else { WORKER };
    cluster
        .on_node(failed, &["ip", "link", "set", "eth0", "down"])
        .context("cannot set the link down")?;
    let cut = Instant::now();
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let traffic = scope.spawn(|| within(client, || last_failure(&stop)));
        while kubectl.call(&wait_for_replacement).code != 0 && cut.elapsed() < TIME_LIMIT {
            std::thread::sleep(Duration::from_millis(500));
        }
        let full_strength = cut.elapsed();
        stop.store(true, Ordering::Relaxed);
        ensure!(
            full_strength < TIME_LIMIT,
            "the pod was not replaced within {TIME_LIMIT:?}"
        );
        let last = traffic.join().ok().context("the client failed")?;
        Ok(Outage {
            failed_requests: last.map_or(Duration::ZERO, |sent| sent - cut),
            full_strength,
        })
    })
}
