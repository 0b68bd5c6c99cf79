//! Pod startup latency and the cost of idle pods, in a single-node cluster from `keelson local up`.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use http::Method;
use http_body_util::BodyExt;
use integration_tests::{Cluster, is_built};
use serde_json::{Value as Json, json};
use tokio::runtime::Runtime;

use crate::connection::{ApiConnection, ClientCredentials};
use crate::load::BenchRequest;
use crate::report::{self, BenchmarkResult, Measurement};
use crate::{FILL_TIME_LIMIT, millis, process};

const PODS: &str = "/api/v1/namespaces/default/pods";
const ONE_BY_ONE: usize = 10;
const TOGETHER: usize = 30;
/// The default maximum per node.
const IDLE: usize = 110;
/// Time for startup work to finish.
const SETTLE_TIME: Duration = Duration::from_secs(10);
const IDLE_WINDOW: Duration = Duration::from_secs(30);
/// The CRI calls that a starting pod waits for.
const START_OPERATIONS: [&str; 3] = ["run_podsandbox", "create_container", "start_container"];

pub fn measure(runtime: &Runtime) -> Result<()> {
    if !nix::unistd::geteuid().is_root() || !is_built("kubelet") {
        report::remark("pods: not measured; it needs root and a build of all daemons");
        return Ok(());
    }
    let cluster = Cluster::start(1, 1);
    runtime.block_on(async {
        let connection = connect(&cluster).await?;
        one_by_one(&connection).await?;
        together(&connection).await?;
        idle(&cluster, &connection).await
    })
}

async fn connect(cluster: &Cluster) -> Result<ApiConnection> {
    let pki = cluster.dir().join("pki");
    let config: Json = serde_json::from_slice(&std::fs::read(pki.join("admin.kubeconfig"))?)?;
    let server = config["clusters"][0]["cluster"]["server"].as_str().unwrap_or_default();
    let address = server.trim_start_matches("https://").parse();
    let credentials = ClientCredentials::load(
        &pki.join("ca.crt"),
        &pki.join("emergency.crt"),
        &pki.join("emergency.key"),
    )?;
    ApiConnection::open(address.with_context(|| format!("the server {server:?}"))?, &credentials).await
}

async fn one_by_one(connection: &ApiConnection) -> Result<()> {
    let (mut all, mut runtime) = (Duration::ZERO, 0.0);
    for number in 0..ONE_BY_ONE {
        let before = runtime_seconds(connection).await?;
        all += time_until_ready(connection, [format!("one-{number}")].into()).await?;
        runtime += runtime_seconds(connection).await? - before;
    }
    let count = ONE_BY_ONE as f64;
    let (all, runtime) = (millis(all) / count, runtime * 1e3 / count);
    report::print(&BenchmarkResult {
        name: "a pod, until it is ready",
        method: format!(
            "from the POST of one container without probes to the watch event that says Ready; mean of {ONE_BY_ONE}. The runtime's part is what the kubelet waited for its calls"
        ),
        values: vec![
            Measurement::new("all, ms", all, None),
            Measurement::new("without the runtime, ms", all - runtime, None),
        ],
    });
    Ok(())
}

async fn together(connection: &ApiConnection) -> Result<()> {
    let names = (0..TOGETHER).map(|number| format!("together-{number}")).collect();
    let all = time_until_ready(connection, names).await?;
    report::print(&BenchmarkResult {
        name: &format!("{TOGETHER} pods, until all are ready"),
        method: "the same, made one after another without waiting".into(),
        values: vec![Measurement::new("all, s", all.as_secs_f64(), None)],
    });
    Ok(())
}

async fn idle(cluster: &Cluster, connection: &ApiConnection) -> Result<()> {
    let more = IDLE - ONE_BY_ONE - TOGETHER;
    time_until_ready(connection, (0..more).map(|number| format!("idle-{number}")).collect()).await?;
    tokio::time::sleep(SETTLE_TIME).await;
    let pid = cluster.pid("node-1", "kubelet");
    let (started, before) = (Instant::now(), process::cpu(pid)?);
    tokio::time::sleep(IDLE_WINDOW).await;
    let used = process::cpu(pid)?.saturating_sub(before).as_secs_f64();
    report::print(&BenchmarkResult {
        name: &format!("kubelet with {IDLE} idle pods"),
        method: format!("CPU of its process over {} s, nothing changes", IDLE_WINDOW.as_secs()),
        values: vec![
            Measurement::new("% of a core", used / started.elapsed().as_secs_f64() * 100.0, None),
            Measurement::new("memory, MB", process::resident(pid)? as f64 / 1e6, None),
        ],
    });
    Ok(())
}

/// Creates pods and returns the time until all are ready.
async fn time_until_ready(connection: &ApiConnection, mut left: BTreeSet<String>) -> Result<Duration> {
    let (status, mut events) = connection
        .stream(BenchRequest::get(&format!("{PODS}?watch=1"), "application/json"))
        .await?;
    ensure!(status.is_success(), "watch of pods: {status}");
    let started = Instant::now();
    for name in &left {
        let container = json!({"name": "c", "image": "keelson.dev/pause:1", "imagePullPolicy": "Never"});
        let pod = json!({"metadata": {"name": name}, "spec": {"terminationGracePeriodSeconds": 0, "containers": [container]}});
        let call = BenchRequest::json(Method::POST, PODS, pod.to_string().into());
        let (status, response) = connection.call(call).await?;
        ensure!(
            status.is_success(),
            "POST of a pod: {status} {}",
            String::from_utf8_lossy(&response)
        );
    }
    let wait = async {
        let mut text = Vec::new();
        while !left.is_empty() {
            let frame = events.frame().await.context("the watch ended")??;
            text.extend_from_slice(frame.data_ref().map_or(&[], |data| &data[..]));
            while let Some(end) = text.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = text.drain(..=end).collect();
                let event: Json = serde_json::from_slice(&line)?;
                if is_ready(&event["object"]) {
                    left.remove(event["object"]["metadata"]["name"].as_str().unwrap_or_default());
                }
            }
        }
        Ok(started.elapsed())
    };
    tokio::time::timeout(FILL_TIME_LIMIT, wait)
        .await
        .context("the pods are not ready in time")?
}

fn is_ready(pod: &Json) -> bool {
    let conditions = pod["status"]["conditions"].as_array();
    let mut conditions = conditions.into_iter().flatten();
    conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

/// The time that the kubelet has spent in CRI calls to start pods, from its metrics.
async fn runtime_seconds(connection: &ApiConnection) -> Result<f64> {
    let call = BenchRequest::get("/api/v1/nodes/node-1/proxy/metrics", "*/*");
    let (status, text) = connection.call(call).await?;
    ensure!(status.is_success(), "the kubelet's metrics: {status}");
    let text = String::from_utf8_lossy(&text);
    let sum = |operation: &str| {
        let name = format!("kubelet_runtime_operations_duration_seconds_sum{{operation_type=\"{operation}\"}} ");
        let value = text
            .lines()
            .find_map(|line| line.strip_prefix(&name)?.parse::<f64>().ok());
        value.unwrap_or(0.0)
    };
    Ok(START_OPERATIONS.map(sum).iter().sum())
}
