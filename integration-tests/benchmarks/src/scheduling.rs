//! Scheduling benchmarks: kube-apiserver and kube-scheduler as processes, thousands of nodes without kubelets, and a
//! client that creates pods.

use std::collections::HashMap;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::{Method, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use serde_json::{Value as Json, json};

use crate::connection::ApiConnection;
use crate::control::DaemonProcess;
use crate::load::{BenchRequest, LoadPlan, drive, paced};
use crate::pki::BenchPki;
use crate::process;
use crate::report::{self, BenchmarkResult, Measurement};
use crate::server::ApiServerProcess;
use crate::{BENCHMARK_TIME_LIMIT, FILL_TIME_LIMIT};

const NODES: usize = 5_000;
const PODS: usize = 3_000;
/// Nodes that are full when the high-priority pods arrive.
const FULL_NODES: usize = 300;
const NODES_PATH: &str = "/api/v1/nodes";
const PODS_PATH: &str = "/api/v1/namespaces/bench/pods";

pub async fn measure(server: &ApiServerProcess, connection: &ApiConnection, certificates: &BenchPki) -> Result<()> {
    let credentials = certificates.admin()?;
    create_nodes(server, connection, "node", NODES, "32").await?;
    let scheduler = DaemonProcess::start("kube-scheduler", &[], server, certificates, &credentials).await?;
    let with_nodes = process::resident(scheduler.pid())? as f64;
    let bench = SchedulingBenchmark {
        server,
        connection,
        scheduler: &scheduler,
    };
    let none = json!({});
    bench.throughput("plain", &none).await?;
    bench.throughput("with anti-affinity by host", &anti_affinity()).await?;
    bench.throughput("spread over ten zones", &spread()).await?;
    bench.throughput("plain, beside 6,000 with constraints", &none).await?;
    bench.latency().await?;
    bench.preemption().await?;
    let (pods, memory) = (scheduler.bound().await?, process::resident(scheduler.pid())? as f64);
    report::print(&BenchmarkResult {
        name: "memory of kube-scheduler",
        method: format!("VmRSS with {NODES} nodes, and with {pods} pods more"),
        values: vec![
            Measurement::new("nodes only, MB", with_nodes / 1e6, None),
            Measurement::new("all, MB", memory / 1e6, None),
            Measurement::new("kB/pod", (memory - with_nodes) / 1e3 / pods as f64, None),
        ],
    });
    Ok(())
}

fn plan(total: usize) -> LoadPlan {
    LoadPlan {
        total,
        in_flight: 64,
        limit: FILL_TIME_LIMIT,
    }
}

pub async fn create_nodes(
    server: &ApiServerProcess,
    connection: &ApiConnection,
    pool: &str,
    count: usize,
    cpu: &str,
) -> Result<()> {
    let make = |i| BenchRequest::json(Method::POST, NODES_PATH, node(pool, i, cpu));
    drive(server, connection, plan(count), make).await?;
    // Admission taints every new node as not ready.
    let untaint = |i| {
        let body = Bytes::from_static(br#"{"spec":{"taints":null}}"#);
        let mut call = BenchRequest::json(Method::PATCH, &format!("{NODES_PATH}/{pool}-{i}"), body);
        call.content_type = "application/merge-patch+json";
        call
    };
    drive(server, connection, plan(count), untaint).await.map(drop)
}

pub fn node(pool: &str, number: usize, cpu: &str) -> Bytes {
    let name = format!("{pool}-{number}");
    let node = json!({
        "apiVersion": "v1", "kind": "Node",
        "metadata": {"name": name, "labels": {
            "kubernetes.io/hostname": name, "kubernetes.io/os": "linux",
            "topology.kubernetes.io/zone": format!("zone-{}", number % 10), "pool": pool,
        }},
        "status": {"capacity": {"cpu": cpu, "memory": "128Gi", "pods": "110"}},
    });
    node.to_string().into()
}

fn anti_affinity() -> Json {
    let term = json!({"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"group": "away"}}});
    json!({
        "metadata": {"labels": {"group": "away"}},
        "spec": {"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}},
    })
}

fn spread() -> Json {
    let constraint = json!({
        "topologyKey": "topology.kubernetes.io/zone", "maxSkew": 5, "whenUnsatisfiable": "DoNotSchedule",
        "labelSelector": {"matchLabels": {"group": "spread"}},
    });
    json!({"metadata": {"labels": {"group": "spread"}}, "spec": {"topologySpreadConstraints": [constraint]}})
}

/// A pod with one container that requests `cpu`, merged with `rules`.
fn pod(name: &str, cpu: &str, rules: &Json) -> Bytes {
    let mut pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "labels": {"app": "shop"}},
        "spec": {
            "containers": [{
                "name": "web", "image": "registry.example.com/shop/web:1.4.2",
                "resources": {"requests": {"cpu": cpu, "memory": "64Mi"}},
            }],
        },
    });
    for part in ["metadata", "spec"] {
        for (key, value) in rules[part].as_object().into_iter().flatten() {
            pod[part][key] = value.clone();
        }
    }
    pod.to_string().into()
}

struct SchedulingBenchmark<'a> {
    server: &'a ApiServerProcess,
    connection: &'a ApiConnection,
    scheduler: &'a DaemonProcess,
}

impl SchedulingBenchmark<'_> {
    fn cpu(&self) -> Result<[Duration; 3]> {
        let pids = [self.server.pid(), self.scheduler.pid(), std::process::id()];
        let mut times = [Duration::ZERO; 3];
        for (time, pid) in times.iter_mut().zip(pids) {
            *time = process::cpu(pid)?;
        }
        Ok(times)
    }

    async fn throughput(&self, name: &str, rules: &Json) -> Result<()> {
        let (before, already) = (self.cpu()?, self.scheduler.bound().await?);
        let started = Instant::now();
        let prefix: String = name.chars().filter(char::is_ascii_lowercase).collect();
        let load = drive(self.server, self.connection, plan(PODS), |i| {
            BenchRequest::json(Method::POST, PODS_PATH, pod(&format!("{prefix}-{i}"), "100m", rules))
        })
        .await?;
        let pods = load.requests();
        self.scheduler.wait_for(already + pods).await?;
        let elapsed = started.elapsed();
        let after = self.cpu()?;
        let each = |process: usize| (after[process] - before[process]).as_secs_f64() * 1e3 / pods as f64;
        report::print(&BenchmarkResult {
            name: &format!("schedule pods, {name}"),
            method: format!(
                "{pods} pods onto {NODES} nodes, made with POST, 64 in flight; from the first request until all are bound"
            ),
            values: vec![
                Measurement::new("pods/s", pods as f64 / elapsed.as_secs_f64(), None),
                Measurement::new("CPU of all, ms/pod", each(0) + each(1) + each(2), None),
                Measurement::new("kube-scheduler, ms/pod", each(1), None),
            ],
        });
        Ok(())
    }

    /// Measures the time from a pod's create request until a watcher sees its binding.
    async fn latency(&self) -> Result<()> {
        const RATE: u32 = 500;
        let path = format!("{PODS_PATH}?watch=1&labelSelector=pace%3Deven&resourceVersion=0");
        let (status, body) = self
            .connection
            .stream(BenchRequest::get(&path, "application/json"))
            .await?;
        ensure!(status == StatusCode::OK, "watch: {status}");
        let reader = tokio::spawn(binding_times(body));
        let rules = json!({"metadata": {"labels": {"pace": "even"}}});
        let started = Instant::now();
        let pace = Duration::from_secs(1) / RATE;
        let sent: Vec<OnceLock<Instant>> = vec![OnceLock::new(); PODS];
        let load = paced(self.server, self.connection, plan(PODS), pace, |i| {
            let call = BenchRequest::json(Method::POST, PODS_PATH, pod(&format!("even-{i}"), "100m", &rules));
            sent[i].get_or_init(Instant::now);
            call
        })
        .await?;
        let bound = tokio::time::timeout(BENCHMARK_TIME_LIMIT, reader)
            .await
            .context("pods without a node")???;
        let latencies = bound.iter().map(|(name, bound)| {
            let number = name
                .strip_prefix("even-")
                .and_then(|number| number.parse::<usize>().ok());
            let sent = number.and_then(|number| sent.get(number)?.get());
            Ok(*bound - *sent.with_context(|| format!("{name} was not made here"))?)
        });
        let mut latencies = latencies.collect::<Result<Vec<Duration>>>()?;
        latencies.sort_unstable();
        let at = |share: f64| latencies[(latencies.len() as f64 * share) as usize].as_secs_f64() * 1e3;
        report::print(&BenchmarkResult {
            name: "pod scheduling latency",
            method: format!(
                "{PODS} pods at {RATE}/s; from the POST that makes one until a watcher hears of its binding, {:.1} s in all",
                started.elapsed().as_secs_f64()
            ),
            values: vec![
                Measurement::new("p50, ms", at(0.5), None),
                Measurement::new("p99, ms", at(0.99), None),
                Measurement::new("p99 of the POST itself, ms", load.quantile(0.99), None),
            ],
        });
        Ok(())
    }

    /// Schedules high-priority pods onto full nodes.
    async fn preemption(&self) -> Result<()> {
        create_nodes(self.server, self.connection, "full", FULL_NODES, "1").await?;
        let class = json!({
            "apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": "urgent"}, "value": 1000,
        });
        let path = "/apis/scheduling.k8s.io/v1/priorityclasses";
        let (status, _) = self
            .connection
            .call(BenchRequest::json(Method::POST, path, class.to_string().into()))
            .await?;
        ensure!(status.is_success(), "POST {path}: {status}");
        for (name, rules) in [
            (
                "old",
                json!({"spec": {"nodeSelector": {"pool": "full"}, "terminationGracePeriodSeconds": 0}}),
            ),
            (
                "urgent",
                json!({"spec": {"nodeSelector": {"pool": "full"}, "priorityClassName": "urgent"}}),
            ),
        ] {
            let (before, already, started) = (self.cpu()?, self.scheduler.bound().await?, Instant::now());
            drive(self.server, self.connection, plan(FULL_NODES), |i| {
                BenchRequest::json(Method::POST, PODS_PATH, pod(&format!("{name}-{i}"), "1", &rules))
            })
            .await?;
            self.scheduler.wait_for(already + FULL_NODES).await?;
            let (elapsed, after) = (started.elapsed(), self.cpu()?);
            if name == "urgent" {
                let cpu = (after[1] - before[1]).as_secs_f64() * 1e3 / FULL_NODES as f64;
                report::print(&BenchmarkResult {
                    name: "schedule pods that preempt others",
                    method: format!(
                        "{FULL_NODES} pods onto {FULL_NODES} full nodes of {}; each waits its back-off of a second",
                        NODES + FULL_NODES
                    ),
                    values: vec![
                        Measurement::new("until all are bound, s", elapsed.as_secs_f64(), None),
                        Measurement::new("kube-scheduler, ms/pod", cpu, None),
                    ],
                });
            }
        }
        Ok(())
    }
}

/// The time at which each pod's binding was observed, by pod name.
async fn binding_times(mut body: Incoming) -> Result<HashMap<String, Instant>> {
    let (mut bound, mut rest) = (HashMap::new(), Vec::new());
    while bound.len() < PODS {
        let frame = body.frame().await.context("the watch ended")??;
        rest.extend_from_slice(frame.data_ref().map_or(&[][..], |data| data));
        while let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
            let event: Json = serde_json::from_slice(&rest[..end])?;
            rest.drain(..=end);
            let pod = &event["object"];
            if pod["spec"]["nodeName"].is_string() {
                let name = pod["metadata"]["name"].as_str().unwrap_or_default();
                bound.entry(name.to_owned()).or_insert_with(Instant::now);
            }
        }
    }
    Ok(bound)
}
