//! A load test in the manner of ClusterLoader2: kwok plays the kubelets while Deployments with Services are created,
//! rolled and deleted, and probes measure upstream's SLIs.

use std::cell::Cell;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::Method;
use http_body_util::BodyExt;
use nix::sys::signal::Signal;
use serde_json::json;

use crate::connection::ApiConnection;
use crate::load::{BenchRequest, MERGE, PROTOBUF};
use crate::node_watches::NodeWatches;
use crate::process::{self, ChildProcess, all};
use crate::report::{self, BenchmarkResult, Measurement};
use crate::server::{Implementation, ServerFixture};
use crate::workloads::{self, Controllers, REPLICAS};
use crate::{millis, requests};

const DEFAULT_NODES: usize = 5_000;
const DEPLOYMENTS_PER_NAMESPACE: usize = 100;
/// How many Deployments change at a time. The next one starts when one is done, so the cluster sets the pace.
const CONCURRENCY: usize = 6;
/// One in this many Deployments is rolled.
const ROLL_EVERY: usize = 10;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const LIST_INTERVAL: Duration = Duration::from_secs(60);
const TIME_LIMIT: Duration = Duration::from_secs(300);
const SETTLE_TIME: Duration = Duration::from_secs(45);
const PROBE_USER: &str = "probe";
const STAGES: [&str; 4] = [
    "node/fast/node-initialize",
    "node/heartbeat-with-lease/node-heartbeat-with-lease",
    "pod/fast/pod-ready",
    "pod/fast/pod-delete",
];

#[derive(Clone, Copy, Debug)]
enum Phase {
    Create,
    Roll,
    Delete,
}

pub async fn run(implementation: Implementation) -> Result<()> {
    let nodes = std::env::var("KEELSON_BENCH_NODES").map_or(Ok(DEFAULT_NODES), |text| text.parse());
    let nodes = nodes.context("KEELSON_BENCH_NODES must be a number")?;
    let mut fixture = ServerFixture::start(implementation).await?;
    let credentials = fixture.certificates.admin()?;
    let controllers =
        Controllers::start(&fixture, &["--allocate-node-cidrs=true", "--cluster-cidr=10.128.0.0/9"]).await?;
    authorize_probe(&fixture.connection).await?;
    let _kwok = start_kwok(&fixture)?;
    add_nodes(&fixture.connection, nodes).await?;
    let watches = NodeWatches::start(nodes, fixture.server.address(), &fixture.certificates)?;
    until("all nodes watch", async || Ok(watches.are_all_open())).await?;

    measure(&fixture, &controllers, Phase::Create, (0..nodes).collect()).await?;
    measure(
        &fixture,
        &controllers,
        Phase::Roll,
        (0..nodes).step_by(ROLL_EVERY).collect(),
    )
    .await?;
    let signaled = Instant::now();
    let startup = fixture.server.restart(Signal::SIGTERM, &credentials).await?;
    until("all nodes watch again", async || Ok(watches.are_all_open())).await?;
    report::print(&BenchmarkResult {
        name: "restart of the API server",
        method: format!("{nodes} nodes renew their Leases and watch {} pods", nodes * REPLICAS),
        values: vec![
            Measurement::new("process start to ready, s", startup.as_secs_f64(), None),
            Measurement::new("SIGTERM to all watches, s", signaled.elapsed().as_secs_f64(), None),
        ],
    });
    fixture.connection = ApiConnection::open(fixture.server.address(), &credentials).await?;
    measure(&fixture, &controllers, Phase::Delete, (0..nodes).collect()).await?;
    tokio::time::sleep(SETTLE_TIME).await;
    let megabytes = |name, pids: &[u32]| anyhow::Ok(Measurement::new(name, resident_megabytes(pids)?, None));
    report::print(&BenchmarkResult {
        name: "memory without pods",
        method: format!("after {SETTLE_TIME:?}; nodes, their connections and all events remain"),
        values: vec![
            megabytes(
                "API server and datastore, MB",
                &fixture.server.pids().collect::<Vec<_>>(),
            )?,
            megabytes("controller manager, MB", &[controllers.manager.pid()])?,
            megabytes("scheduler, MB", &[controllers.scheduler.pid()])?,
        ],
    });
    Ok(())
}

fn resident_megabytes(pids: &[u32]) -> Result<f64> {
    Ok(pids.iter().copied().map(process::resident).sum::<Result<u64>>()? as f64 / 1e6)
}

async fn authorize_probe(connection: &ApiConnection) -> Result<()> {
    let binding = json!({
        "metadata": {"name": PROBE_USER},
        "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "User", "name": PROBE_USER}],
    });
    let path = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
    connection
        .succeed(BenchRequest::json(Method::POST, path, binding.to_string().into()))
        .await
        .map(drop)
}

fn start_kwok(fixture: &ServerFixture) -> Result<ChildProcess> {
    let (tool, config) = (testing::tool("kwok"), fixture.directory.path().join("kwok.json"));
    // With its default of four workers, kwok renews the Leases of 5,000 nodes only half as often as kubelets do.
    // Options that this file omits get no defaults.
    let options = json!({
        "nodeLeaseParallelism": 64, "podPlayStageParallelism": 32, "nodePlayStageParallelism": 4,
        "podsOnNodeSyncParallelism": 1, "cidr": "10.0.0.0/24",
    });
    std::fs::write(
        &config,
        json!({"apiVersion": "config.kwok.x-k8s.io/v1alpha1", "kind": "KwokConfiguration", "options": options})
            .to_string(),
    )?;
    ChildProcess::spawn(
        Command::new(tool.join("kwok"))
            .arg(
                fixture
                    .certificates
                    .kubeconfig_flag("../emergency", fixture.server.address())?,
            )
            .args([
                "--manage-all-nodes",
                "--node-lease-duration-seconds=40",
                "--node-ip=192.0.2.1",
                "--v=WARN",
            ])
            .arg(format!("--config={}", config.display()))
            .args(STAGES.map(|stage| format!("--config={}/stages/{stage}.yaml", tool.display()))),
    )
}

async fn add_nodes(connection: &ApiConnection, nodes: usize) -> Result<()> {
    let post = async |path, body| connection.succeed(BenchRequest::json(Method::POST, path, body)).await;
    for number in 0..nodes {
        post("/api/v1/nodes", requests::node(number)).await?;
        if number.is_multiple_of(DEPLOYMENTS_PER_NAMESPACE) {
            post(
                "/api/v1/namespaces",
                json!({"metadata": {"name": namespace(number)}}).to_string().into(),
            )
            .await?;
        }
    }
    for number in 0..nodes {
        let path = format!("/api/v1/nodes/node-{number}");
        until("a node is ready", async || {
            Ok(connection.get(&path).await?["spec"]["taints"].is_null())
        })
        .await?;
    }
    Ok(())
}

fn namespace(deployment: usize) -> String {
    format!("load-{}", deployment / DEPLOYMENTS_PER_NAMESPACE)
}

async fn until(what: &str, mut is_done: impl AsyncFnMut() -> Result<bool>) -> Result<()> {
    let started = Instant::now();
    while !is_done().await? {
        ensure!(started.elapsed() < TIME_LIMIT, "waited {TIME_LIMIT:?} until {what}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Changes one Deployment and waits for its pods.
async fn step(connection: &ApiConnection, phase: Phase, number: usize) -> Result<()> {
    let (namespace, name) = (namespace(number), format!("app-{number}"));
    let [service, deployment] = workloads::collections(&namespace).map(|path| format!("{path}/{name}"));
    match phase {
        Phase::Create => workloads::create(connection, &namespace, &name).await?,
        Phase::Roll => {
            let patch = json!({"spec": {"template": {"metadata": {"labels": {"rolled": "true"}}}}});
            connection
                .succeed(BenchRequest::patch(MERGE, &deployment, &patch))
                .await?;
        }
        Phase::Delete => {
            for path in [&deployment, &service] {
                connection
                    .succeed(BenchRequest::json(Method::DELETE, path, Bytes::new()))
                    .await?;
            }
            let pods = format!("/api/v1/namespaces/{namespace}/pods?limit=1&labelSelector=app%3D{name}");
            return until("a Deployment's pods are gone", async || {
                Ok(connection.get(&pods).await?["items"][0].is_null())
            })
            .await;
        }
    }
    until("a Deployment is rolled out", async || {
        let found = connection.get(&deployment).await?;
        let counts = ["replicas", "updatedReplicas", "availableReplicas"].map(|field| &found["status"][field]);
        Ok(found["status"]["observedGeneration"] == found["metadata"]["generation"]
            && counts.iter().all(|count| **count == REPLICAS))
    })
    .await
}

async fn measure(fixture: &ServerFixture, controllers: &Controllers, phase: Phase, numbers: Vec<usize>) -> Result<()> {
    let pids = controllers.pids(&fixture.server);
    let cpu = || pids.iter().copied().map(process::cpu).sum::<Result<Duration>>();
    let (started, before, done) = (Instant::now(), cpu()?, Cell::new(0));
    let worker = async |first: usize| {
        for number in numbers.iter().skip(first).step_by(CONCURRENCY) {
            step(&fixture.connection, phase, *number).await?;
            done.set(done.get() + 1);
            if done.get() % DEPLOYMENTS_PER_NAMESPACE == 0 {
                eprintln!(
                    "{phase:?}: {} of {} Deployments after {:.0?}, {:.0} MB",
                    done.get(),
                    numbers.len(),
                    started.elapsed(),
                    resident_megabytes(&pids)?
                );
            }
        }
        Ok(())
    };
    let is_running = || done.get() < numbers.len();
    let user = fixture.certificates.issue(PROBE_USER, "probes")?;
    let connect = || ApiConnection::open(fixture.server.address(), &user);
    let (prober, lister) = (connect().await?, connect().await?);
    let (_, [calls, startups], lists) = tokio::try_join!(
        all((0..CONCURRENCY).map(worker)),
        probe_pods(&prober, phase, &is_running),
        probe_lists(&lister, &is_running)
    )?;
    let pods = (numbers.len() * REPLICAS) as f64;
    let peak: u64 = pids.iter().copied().map(process::peak).sum::<Result<_>>()?;
    report::print(&BenchmarkResult {
        name: &format!("{phase:?} {pods} pods"),
        method: format!(
            "{CONCURRENCY} Deployments at a time; {} probe pods and {} lists, timed by the client",
            startups.len(),
            lists.len()
        ),
        values: vec![
            Measurement::new("pods/s", pods / started.elapsed().as_secs_f64(), None),
            Measurement::new("p99 single-object call, ms", p99(calls), None),
            Measurement::new("p99 list of all pods, ms", p99(lists), None),
            Measurement::new("p99 pod startup, ms", p99(startups), None),
            Measurement::new("control plane CPU, ms/pod", millis(cpu()? - before) / pods, None),
            Measurement::new("sum of peak memory, MB", peak as f64 / 1e6, None),
            Measurement::new("memory at the end, MB", resident_megabytes(&pids)?, None),
        ],
    });
    Ok(())
}

/// Creates, awaits and deletes one pod after another. Returns the latencies of the calls, and the times until Running.
async fn probe_pods(
    connection: &ApiConnection,
    phase: Phase,
    is_running: &impl Fn() -> bool,
) -> Result<[Vec<Duration>; 2]> {
    const PODS: &str = "/api/v1/namespaces/bench/pods";
    let (mut calls, mut startups) = (Vec::new(), Vec::new());
    let mut call = async |method, path: &str, body| -> Result<serde_json::Value> {
        let sent = Instant::now();
        let response = connection.succeed(BenchRequest::json(method, path, body)).await?;
        calls.push(sent.elapsed());
        Ok(serde_json::from_slice(&response)?)
    };
    while is_running() {
        let name = format!("{phase:?}-{}", startups.len()).to_lowercase();
        let (path, started) = (format!("{PODS}/{name}"), Instant::now());
        call(Method::POST, PODS, requests::pod(&name, false)).await?;
        until("a pod runs", async || {
            Ok(call(Method::GET, &path, Bytes::new()).await?["status"]["phase"] == "Running")
        })
        .await?;
        startups.push(started.elapsed());
        call(Method::DELETE, &path, Bytes::new()).await?;
    }
    Ok([calls, startups])
}

async fn probe_lists(connection: &ApiConnection, is_running: &impl Fn() -> bool) -> Result<Vec<Duration>> {
    let mut times = Vec::new();
    while is_running() {
        let started = Instant::now();
        let (status, mut body) = connection.stream(BenchRequest::get("/api/v1/pods", PROTOBUF)).await?;
        ensure!(status.is_success(), "list pods: {status}");
        while body.frame().await.transpose()?.is_some() {}
        times.push(started.elapsed());
        until("the next list", async || {
            Ok(!is_running() || started.elapsed() > LIST_INTERVAL)
        })
        .await?;
    }
    Ok(times)
}

fn p99(mut times: Vec<Duration>) -> f64 {
    times.sort_unstable();
    times.get(times.len() * 99 / 100).copied().map_or(f64::NAN, millis)
}
