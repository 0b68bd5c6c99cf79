//! Scale benchmarks: a large cluster with its controllers, and a 2 GB store.

use std::cell::Cell;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::Method;
use http_body_util::BodyExt;
use serde_json::{Value as Json, json};

use crate::connection::ApiConnection;
use crate::control::DaemonProcess;
use crate::load::{BenchRequest, LoadPlan, LoadResult, drive};
use crate::pki::BenchPki;
use crate::process;
use crate::report::{self, BenchmarkResult, Measurement};
use crate::server::ApiServerProcess;
use crate::{millis, prepare, requests, scheduling};

const MAPS: &str = "/api/v1/namespaces/bench/configmaps";
const LIMIT: Duration = Duration::from_secs(600);

async fn create(
    server: &ApiServerProcess,
    connection: &ApiConnection,
    total: usize,
    make: impl Fn(usize) -> (String, Bytes) + Sync,
) -> Result<LoadResult> {
    let plan = LoadPlan {
        total,
        in_flight: 64,
        limit: LIMIT,
    };
    let load = drive(server, connection, plan, |number| {
        let (path, body) = make(number);
        BenchRequest::json(Method::POST, &path, body)
    })
    .await?;
    ensure!(load.requests() == total, "{total} objects take more than {LIMIT:?}");
    Ok(load)
}

/// Waits until a process is idle and returns its resident memory.
async fn idle_memory(pid: u32) -> Result<f64> {
    let started = Instant::now();
    loop {
        let before = process::cpu(pid)?;
        tokio::time::sleep(Duration::from_secs(3)).await;
        if process::cpu(pid)? - before < Duration::from_millis(150) {
            return Ok(process::resident(pid)? as f64);
        }
        ensure!(started.elapsed() < LIMIT, "the process is still busy after {LIMIT:?}");
    }
}

/// 50,000 pods of 5,000 ReplicaSets with one Service each, on 1,000 nodes, with 500 CRDs.
pub async fn cluster() -> Result<()> {
    const NODES: usize = 1_000;
    const SETS: usize = 5_000;
    const NAMESPACES: usize = 200;
    const POLICIES: usize = 1_000;
    const CHANGES: usize = 100;
    let directory = tempfile::Builder::new().prefix("keelson-bench-").tempdir()?;
    let certificates = BenchPki::make(&directory.path().join("pki"))?;
    let credentials = certificates.admin()?;
    let (server, _) = ApiServerProcess::start(&certificates, &credentials, &directory.path().join("data")).await?;
    let connection = ApiConnection::open(server.address(), &credentials).await?;
    let start = async |name, flags| DaemonProcess::start(name, flags, &server, &certificates, &credentials).await;
    // The nodes have no kubelets to send heartbeats.
    let manager = start("kube-controller-manager", &["--node-monitor-grace-period=1h"]).await?;
    let scheduler = start("kube-scheduler", &[]).await?;
    scheduling::create_nodes(&server, &connection, "node", NODES, "32").await?;
    let ready = |number| BenchRequest {
        content_type: "application/merge-patch+json",
        ..BenchRequest::json(
            Method::PATCH,
            &format!("/api/v1/nodes/node-{number}/status"),
            r#"{"status":{"conditions":[{"type":"Ready","status":"True"}]}}"#.into(),
        )
    };
    drive(
        &server,
        &connection,
        LoadPlan {
            total: NODES,
            in_flight: 64,
            limit: LIMIT,
        },
        ready,
    )
    .await?;
    let make = async |total, path: &str, object: &(dyn Fn(String) -> Json + Sync)| {
        let path = |number: usize| path.replace('*', &format!("x{}", number % NAMESPACES));
        create(&server, &connection, total, |number| {
            (path(number), object(format!("x{number}")).to_string().into())
        })
        .await
    };
    make(
        NAMESPACES,
        "/api/v1/namespaces",
        &|name| json!({"metadata": {"name": name}}),
    )
    .await?;
    make(500, "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", &|name| {
        let version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
        let spec = json!({"group": "bench.test", "scope": "Namespaced", "names": {"plural": format!("{name}s"), "kind": name.to_uppercase()}, "versions": [version]});
        json!({"metadata": {"name": format!("{name}s.bench.test")}, "spec": spec})
    }).await?;
    make(SETS, "/api/v1/namespaces/*/services", &|name| {
        json!({"metadata": {"name": name}, "spec": {"clusterIP": "None", "selector": {"app": name}, "ports": [{"port": 80}]}})
    }).await?;
    let (without, started) = (idle_memory(manager.pid()).await?, Instant::now());
    let pod: Json = serde_json::from_slice(&requests::pod("", false))?;
    make(SETS, "/apis/apps/v1/namespaces/*/replicasets", &|name| {
        let template = json!({"metadata": {"labels": {"app": name}}, "spec": pod["spec"]});
        json!({"metadata": {"name": name}, "spec": {"replicas": 10, "selector": {"matchLabels": {"app": name}}, "template": template}})
    }).await?;
    for part in 1..=10 {
        scheduler.wait_for(part * SETS).await?;
    }
    let mut values = vec![Measurement::new(
        "until all have a node, s",
        started.elapsed().as_secs_f64(),
        None,
    )];
    let each = (idle_memory(manager.pid()).await? - without) / (10 * SETS) as f64;
    values.push(Measurement::new("manager, kB/pod", each / 1e3, None));
    for (name, pid) in [
        ("API server", server.pid()),
        ("manager", manager.pid()),
        ("scheduler", scheduler.pid()),
    ] {
        values.push(Measurement::new(
            format!("{name}, CPU s"),
            process::cpu(pid)?.as_secs_f64(),
            None,
        ));
        values.push(Measurement::new(
            format!("{name}, MB"),
            process::resident(pid)? as f64 / 1e6,
            None,
        ));
    }
    drop(scheduler);
    let pods = pods(&connection).await?;
    patch(&server, &connection, pods.len(), 64, |number| {
        (format!("{}/status", pods[number]), running(number))
    })
    .await?;
    let each = (idle_memory(manager.pid()).await? - without) / pods.len() as f64;
    values.push(Measurement::new(
        "manager once they run, with their endpoints, kB/pod",
        each / 1e3,
        None,
    ));
    report::print(&BenchmarkResult {
        name: "50,000 pods, 5,000 services, 500 definitions",
        method: "ReplicaSets of ten pods with two containers, in 200 namespaces, on 1,000 nodes without kubelets; a pod's memory includes its share of the ReplicaSet".into(),
        values,
    });
    drop(manager);

    let flags = [
        "--hostname-override=node-0",
        "--cni-conf-dir=",
        "--cluster-cidr=10.0.0.0/8",
    ];
    let proxy = start("kube-proxy", &flags).await?;
    let without = idle_memory(proxy.pid()).await?;
    make(
        POLICIES,
        "/apis/networking.k8s.io/v1/namespaces/*/networkpolicies",
        &|name| {
            let ingress =
                json!({"from": [{"podSelector": {"matchLabels": {"app": name}}}], "ports": [{"port": "http"}]});
            json!({"metadata": {"name": name}, "spec": {"podSelector": {}, "ingress": [ingress]}})
        },
    )
    .await?;
    let (with, before) = (idle_memory(proxy.pid()).await?, process::cpu(proxy.pid())?);
    for pod in pods.iter().step_by(pods.len() / CHANGES) {
        patch(&server, &connection, 1, 1, |_| {
            (pod.clone(), json!({"metadata": {"labels": {"changed": "yes"}}}))
        })
        .await?;
        // Longer than kube-proxy's batching interval.
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let each = (process::cpu(proxy.pid())? - before) / u32::try_from(CHANGES)?;
    report::print(&BenchmarkResult {
        name: "kube-proxy of one of these nodes",
        method: format!(
            "five policies in each namespace, for all its pods; then {CHANGES} pods all over the cluster get a label, one at a time"
        ),
        values: vec![
            Measurement::new("without policies, MB", without / 1e6, None),
            Measurement::new("with them, MB", with / 1e6, None),
            Measurement::new("CPU for a changed pod, ms", millis(each), None),
        ],
    });
    Ok(())
}

/// The paths of all pods.
async fn pods(connection: &ApiConnection) -> Result<Vec<String>> {
    let accept = "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io";
    let (status, list) = connection.call(BenchRequest::get("/api/v1/pods", accept)).await?;
    ensure!(status.is_success(), "list pods: {status}");
    let list: Json = serde_json::from_slice(&list)?;
    let paths = list["items"].as_array().into_iter().flatten().map(|pod| {
        let [namespace, name] = ["namespace", "name"].map(|field| pod["metadata"][field].as_str());
        Some(format!("/api/v1/namespaces/{}/pods/{}", namespace?, name?))
    });
    paths.collect::<Option<_>>().context("a pod without a name")
}

async fn patch(
    server: &ApiServerProcess,
    connection: &ApiConnection,
    total: usize,
    in_flight: usize,
    make: impl Fn(usize) -> (String, Json) + Sync,
) -> Result<()> {
    let plan = LoadPlan {
        total,
        in_flight,
        limit: LIMIT,
    };
    let call = |number| {
        let (path, patch) = make(number);
        BenchRequest {
            content_type: "application/strategic-merge-patch+json",
            ..BenchRequest::json(Method::PATCH, &path, patch.to_string().into())
        }
    };
    drive(server, connection, plan, call).await.map(drop)
}

/// The status that a kubelet reports for the `number`th pod.
pub fn running(number: usize) -> Json {
    let (time, ip) = (
        "2026-01-01T00:00:00Z",
        format!("10.1.{}.{}", number / 250, number % 250 + 1),
    );
    let conditions = ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady"]
        .map(|kind| json!({"type": kind, "status": "True", "lastTransitionTime": time}));
    let containers = ["web", "cache"].map(|name| {
        let image = format!("registry.example.com/shop/{name}");
        json!({
            "name": name, "ready": true, "started": true, "restartCount": 0, "state": {"running": {"startedAt": time}},
            "image": format!("{image}:1.4.2"), "imageID": format!("{image}@sha256:{:064x}", 1), "containerID": format!("containerd://{number:064x}"),
            "resources": {"requests": {"cpu": "100m", "memory": "64Mi"}, "limits": {"memory": "128Mi"}},
        })
    });
    json!({"status": {"phase": "Running", "startTime": time, "podIP": ip, "podIPs": [{"ip": ip}], "conditions": conditions, "containerStatuses": containers}})
}

/// Writes, lists and watches 500,000 objects of 4 kB, then recovers them after a crash. Needs 12 GB of memory.
pub async fn store() -> Result<()> {
    const OBJECTS: usize = 500_000;
    let directory = tempfile::Builder::new().prefix("keelson-bench-").tempdir()?;
    let certificates = BenchPki::make(&directory.path().join("pki"))?;
    let (credentials, data) = (certificates.admin()?, directory.path().join("data"));
    let (server, _) = ApiServerProcess::start(&certificates, &credentials, &data).await?;
    let connection = ApiConnection::open(server.address(), &credentials).await?;
    let writer = ApiConnection::open(server.address(), &credentials).await?;
    prepare(&connection).await?;
    create(&server, &writer, 1, |_| (MAPS.into(), requests::config_map("beside"))).await?;
    let text = "x".repeat(3_750);
    let object = |number| format!(r#"{{"metadata":{{"name":"large-{number}"}},"data":{{"text":"{text}"}}}}"#);
    let fill = create(&server, &connection, OBJECTS, |number| {
        (MAPS.into(), object(number).into())
    });
    beside_writes("written, with the snapshots that this takes", &server, &writer, fill).await?;
    beside_writes("listed in pages of 500, JSON", &server, &writer, pages(&connection)).await?;
    let list = BenchRequest::get(MAPS, "application/vnd.kubernetes.protobuf");
    beside_writes(
        "listed at once, protobuf",
        &server,
        &writer,
        read(&connection, list, None),
    )
    .await?;
    let watch = BenchRequest::get(&format!("{MAPS}?watch=1"), "application/json");
    beside_writes(
        "sent to a new watch, JSON",
        &server,
        &writer,
        read(&connection, watch, Some(OBJECTS)),
    )
    .await?;
    let values = vec![Measurement::new("MB", idle_memory(server.pid()).await? / 1e6, None)];
    report::print(&BenchmarkResult {
        name: "memory after these reads",
        method: "VmRSS once the server is idle".into(),
        values,
    });
    drop(server);
    let (server, took) = ApiServerProcess::start(&certificates, &credentials, &data).await?;
    report::print(&BenchmarkResult {
        name: "500,000 objects of 4 kB after kill -9",
        method: "from the start of the process until /readyz answers 200".into(),
        values: vec![
            Measurement::new("time, s", took.as_secs_f64(), None),
            Measurement::new("peak memory, MB", process::peak(server.pid())? as f64 / 1e6, None),
        ],
    });
    Ok(())
}

async fn pages(connection: &ApiConnection) -> Result<()> {
    let mut token = String::new();
    loop {
        let (status, page) = connection
            .call(BenchRequest::get(
                &format!("{MAPS}?limit=500&continue={token}"),
                "application/json",
            ))
            .await?;
        ensure!(status.is_success(), "a page: {status}");
        let page: Json = serde_json::from_slice(&page)?;
        match page["metadata"]["continue"].as_str() {
            None | Some("") => return Ok(()),
            Some(next) => token = next.to_owned(),
        }
    }
}

/// Reads a whole response, or the given number of lines.
async fn read(connection: &ApiConnection, call: BenchRequest, mut lines: Option<usize>) -> Result<()> {
    let (status, mut body) = connection.stream(call).await?;
    ensure!(status.is_success(), "a read: {status}");
    while lines != Some(0)
        && let Some(frame) = body.frame().await
    {
        let data = frame?.into_data().unwrap_or_default();
        lines = lines.map(|left| left.saturating_sub(data.iter().filter(|byte| **byte == b'\n').count()));
    }
    ensure!(lines.unwrap_or(0) == 0, "the watch ended early");
    Ok(())
}

/// Prints the cost of `work`, and how long it delays another client's writes.
async fn beside_writes<T>(
    what: &str,
    server: &ApiServerProcess,
    writer: &ApiConnection,
    work: impl Future<Output = Result<T>>,
) -> Result<()> {
    let (started, before, is_done) = (Instant::now(), process::cpu(server.pid())?, Cell::new(false));
    let work = async {
        let done = work.await.with_context(|| what.to_owned());
        is_done.set(true);
        done
    };
    let writes = async {
        let mut longest = Duration::ZERO;
        while !is_done.get() {
            let sent = Instant::now();
            let object = json!({"metadata": {"name": "beside"}, "data": {"at": format!("{sent:?}")}});
            let (status, _) = writer
                .call(BenchRequest::json(
                    Method::PUT,
                    &format!("{MAPS}/beside"),
                    object.to_string().into(),
                ))
                .await?;
            ensure!(status.is_success(), "a write beside: {status}");
            longest = longest.max(sent.elapsed());
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(longest)
    };
    let (_, longest) = tokio::try_join!(work, writes)?;
    report::print(&BenchmarkResult {
        name: &format!("500,000 objects of 4 kB {what}"),
        method: "ConfigMaps; another client changes one of them every 10 ms".into(),
        values: vec![
            Measurement::new("time, s", started.elapsed().as_secs_f64(), None),
            Measurement::new(
                "server CPU, s",
                (process::cpu(server.pid())? - before).as_secs_f64(),
                None,
            ),
            Measurement::new("slowest concurrent write, ms", millis(longest), None),
            Measurement::new("memory, MB", process::resident(server.pid())? as f64 / 1e6, None),
            Measurement::new(
                "peak memory so far, MB",
                process::peak(server.pid())? as f64 / 1e6,
                None,
            ),
        ],
    });
    Ok(())
}
