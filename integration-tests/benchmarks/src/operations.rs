//! The work that both implementations get, and what each part of it costs them.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use http::Method;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::comparison::Cost;
use crate::load::{APPLY, BenchRequest, JSON, LoadPlan, MERGE, PROTOBUF, STRATEGIC, drive};
use crate::server::{Implementation, ServerFixture};
use crate::workloads::{self, Controllers};
use crate::{BENCHMARK_TIME_LIMIT, POD_COUNT, millis, process, requests, watchers};

pub const MAPS: &str = "/api/v1/namespaces/bench/configmaps";
pub const PODS: &str = "/api/v1/namespaces/bench/pods";
const WIDGETS: &str = "/apis/bench.keelson.dev/v1/namespaces/bench/widgets";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/bench/leases";
/// Objects of each kind that are changed.
const OBJECTS: usize = 3_000;
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// Idle time before memory is read, in which both implementations release some.
const RELEASE_TIME: Duration = Duration::from_secs(25);

struct Run {
    fixture: ServerFixture,
    costs: Vec<Cost>,
}

pub async fn measure(implementation: Implementation) -> Result<Vec<Cost>> {
    let mut run = Run {
        fixture: ServerFixture::start(implementation).await?,
        costs: Vec::new(),
    };
    // Both servers continue to initialize after they are ready.
    tokio::time::sleep(SETTLE_TIME / 2).await;
    run.pods().await?;
    run.small_objects().await?;
    let startup = run
        .fixture
        .server
        .restart(Signal::SIGTERM, &run.fixture.certificates.admin()?)
        .await?;
    run.record(
        "Start the API server with these objects, elapsed",
        "ms",
        millis(startup),
    );
    run.fixture = ServerFixture::start(implementation).await?;
    run.deployments().await?;
    Ok(run.costs)
}

impl Run {
    fn record(&mut self, name: &str, unit: &'static str, value: f64) {
        self.costs.push(Cost::record(name, unit, value));
    }

    /// Server CPU per request in seconds.
    async fn send(&self, total: usize, in_flight: usize, make: impl Fn(usize) -> BenchRequest + Sync) -> Result<f64> {
        let plan = LoadPlan {
            total,
            in_flight,
            limit: Duration::MAX,
        };
        Ok(drive(&self.fixture.server, &self.fixture.connection, plan, make)
            .await?
            .cpu_per_request())
    }

    async fn requests(&mut self, name: &str, total: usize, make: impl Fn(usize) -> BenchRequest + Sync) -> Result<()> {
        let cpu = self.send(total, 64, make).await.context(name.to_owned())?;
        self.record(name, "µs", cpu * 1e6);
        Ok(())
    }

    fn memory(&mut self, name: &str, pids: Vec<u32>) -> Result<()> {
        let bytes: u64 = pids.into_iter().map(process::resident).sum::<Result<_>>()?;
        self.record(name, "MB", bytes as f64 / 1e6);
        Ok(())
    }

    async fn pods(&mut self) -> Result<()> {
        let pod = serde_json::from_slice(&requests::pod("", false))?;
        self.create("pod", PODS, POD_COUNT, &pod).await?;
        tokio::time::sleep(RELEASE_TIME).await;
        self.memory("Memory with 10,000 pods", self.fixture.server.pids().collect())?;
        for (encoding, accept) in [("JSON", JSON), ("protobuf", PROTOBUF)] {
            let cpu = self.send(10, 1, |_| BenchRequest::get("/api/v1/pods", accept)).await?;
            self.record(&format!("List 10,000 pods in {encoding}"), "ms", cpu * 1e3);
        }
        self.change("pod", PODS, STRATEGIC, &pod).await?;
        self.requests("Patch a pod's status", OBJECTS, |i| {
            BenchRequest::patch(STRATEGIC, &format!("{PODS}/o-{i}/status"), &requests::running_status(i))
        })
        .await
    }

    async fn small_objects(&mut self) -> Result<()> {
        let map = serde_json::from_slice(&requests::config_map(""))?;
        self.create("ConfigMap", MAPS, OBJECTS, &map).await?;
        self.requests("Get a ConfigMap", 20_000, |i| {
            BenchRequest::get(&format!("{MAPS}/o-{}", i % OBJECTS), JSON)
        })
        .await?;
        self.change("ConfigMap", MAPS, STRATEGIC, &map).await?;

        self.define_widgets().await?;
        let spec = json!({"name": "shop", "replicas": 3, "limit": 10, "ports": [80, 443, 8080]});
        let widget = json!({"apiVersion": "bench.keelson.dev/v1", "kind": "widgets", "spec": spec});
        self.create("custom resource", WIDGETS, OBJECTS, &widget).await?;
        self.change("custom resource", WIDGETS, MERGE, &widget).await?;

        self.send(1_000, 64, |i| {
            BenchRequest::json(Method::POST, LEASES, requests::lease(&format!("o-{i}")))
        })
        .await?;
        self.requests("Patch a Lease", 5_000, |i| BenchRequest {
            content_type: STRATEGIC,
            ..BenchRequest::json(
                Method::PATCH,
                &format!("{LEASES}/o-{}", i % 1_000),
                requests::renewal(i + 1),
            )
        })
        .await?;

        let ServerFixture {
            server,
            connection,
            certificates,
            ..
        } = &self.fixture;
        let cpu = watchers::cpu_per_delivery(server, connection, &certificates.admin()?, 10, "app%3Dbench").await?;
        self.record("Send an event to one of 1,000 watchers", "µs", cpu * 1e6);
        Ok(())
    }

    /// Returns once they are served.
    async fn define_widgets(&self) -> Result<()> {
        let connection = &self.fixture.connection;
        let path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
        let post = BenchRequest::json(Method::POST, path, requests::widget_definition());
        connection.succeed(post).await?;
        let started = Instant::now();
        while let Err(error) = connection.get(WIDGETS).await {
            ensure!(
                started.elapsed() < BENCHMARK_TIME_LIMIT,
                "widgets are not served: {error}"
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Ok(())
    }

    async fn create(&mut self, kind: &str, path: &str, total: usize, template: &Value) -> Result<()> {
        let post = |i| BenchRequest::json(Method::POST, path, named(template, i).to_string().into());
        self.requests(&format!("Create a {kind}"), total, post).await
    }

    /// Each request sets one label. Update and apply send the whole object.
    async fn change(&mut self, kind: &str, path: &str, patch_type: &'static str, template: &Value) -> Result<()> {
        let labeled = |mut object: Value, label: &str| {
            object["metadata"]["labels"][label] = "true".into();
            object
        };
        let list = self.fixture.connection.get(&format!("{path}?limit={OBJECTS}")).await?;
        ensure!(list["items"][OBJECTS - 1].is_object(), "{path} has too few objects");
        self.requests(&format!("Update a {kind}"), OBJECTS, |i| {
            let mut object = labeled(list["items"][i].clone(), "updated");
            for field in ["apiVersion", "kind"] {
                object[field] = template[field].clone();
            }
            let name = object["metadata"]["name"].as_str().unwrap_or_default();
            BenchRequest::json(Method::PUT, &format!("{path}/{name}"), object.to_string().into())
        })
        .await?;
        let patch = |i| BenchRequest::patch(patch_type, &format!("{path}/o-{i}"), &labeled(json!({}), "patched"));
        self.requests(&format!("Patch a {kind}"), OBJECTS, patch).await?;
        // Each object twice, because a manager's first apply has nothing to prune.
        self.requests(&format!("Apply a {kind}"), OBJECTS, |i| {
            let (round, i) = (i / (OBJECTS / 2), i % (OBJECTS / 2));
            let mut object = named(template, i);
            object["metadata"]["labels"]["applied"] = round.to_string().into();
            BenchRequest::patch(APPLY, &format!("{path}/o-{i}?fieldManager=applier&force=true"), &object)
        })
        .await
    }

    /// The whole control plane, on nodes without kubelets.
    async fn deployments(&mut self) -> Result<()> {
        const NODES: usize = 200;
        let ServerFixture { server, connection, .. } = &self.fixture;
        self.send(NODES, 64, |i| {
            BenchRequest::json(Method::POST, "/api/v1/nodes", requests::node(i))
        })
        .await?;
        // Admission taints every new node as not ready.
        let untainted = json!({"spec": {"taints": null}});
        self.send(NODES, 64, |i| {
            BenchRequest::patch(MERGE, &format!("/api/v1/nodes/node-{i}"), &untainted)
        })
        .await?;
        let ready = json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}});
        self.send(NODES, 64, |i| {
            BenchRequest::patch(MERGE, &format!("/api/v1/nodes/node-{i}/status"), &ready)
        })
        .await?;
        let controllers = Controllers::start(&self.fixture, &["--node-monitor-grace-period=1h"]).await?;
        let pids = controllers.pids(server);
        let cpu = || pids.iter().copied().map(process::cpu).sum::<Result<Duration>>();
        tokio::time::sleep(SETTLE_TIME).await;
        let before = cpu()?;
        for number in 0..NODES {
            workloads::create(connection, "bench", &format!("app-{number}")).await?;
        }
        let pods = NODES * workloads::REPLICAS;
        controllers.scheduler.wait_for(pods).await?;
        // The controllers' last status updates belong to the work.
        tokio::time::sleep(SETTLE_TIME).await;
        self.record(
            "A pod from Deployment to bound",
            "µs",
            (cpu()? - before).as_secs_f64() * 1e6 / pods as f64,
        );
        tokio::time::sleep(RELEASE_TIME - SETTLE_TIME).await;
        self.memory("Control plane memory with 6,000 bound pods", pids)
    }
}

fn named(template: &Value, number: usize) -> Value {
    let mut object = template.clone();
    object["metadata"]["name"] = format!("o-{number}").into();
    object
}
