//! Thousands of kubelets, each of which watches the pods of its own node.

use anyhow::{Result, ensure};
use http::{Method, StatusCode};

use crate::connection::{ApiConnection, ClientCredentials};
use crate::load::{BenchRequest, LoadPlan, drive};
use crate::report::{self, BenchmarkResult, Measurement};
use crate::server::ApiServerProcess;
use crate::{BENCHMARK_TIME_LIMIT, requests};

const NODES: usize = 5_000;
/// Watches per connection.
const STREAMS: usize = 100;
const PODS: usize = 1_000;

/// Prints the cost of creating a pod, with and without the watches.
pub async fn measure(
    server: &ApiServerProcess,
    connection: &ApiConnection,
    credentials: &ClientCredentials,
) -> Result<()> {
    let alone = create_pods(server, connection, "alone").await?;
    let (mut connections, mut watches) = (Vec::new(), Vec::new());
    for node in 0..NODES {
        if node % STREAMS == 0 {
            connections.push(ApiConnection::open(server.address(), credentials).await?);
        }
        let path = format!("/api/v1/pods?watch=1&resourceVersion=0&fieldSelector=spec.nodeName%3Dnode-{node}");
        let (status, body) = connections[node / STREAMS]
            .stream(BenchRequest::get(&path, "application/json"))
            .await?;
        ensure!(status == StatusCode::OK, "watch: {status}");
        watches.push(body);
    }
    let watched = create_pods(server, connection, "watched").await?;
    drop((watches, connections));
    report::print(&BenchmarkResult {
        name: &format!("create Pod beside {NODES} kubelets"),
        method: format!("each watches the pods of its node, JSON; {PODS} POSTs of pods without a node, 64 in flight"),
        values: vec![
            Measurement::new("server CPU, ms/request", watched * 1e3, None),
            Measurement::new("without the watches", alone * 1e3, None),
        ],
    });
    Ok(())
}

/// Returns the server's CPU time per pod.
async fn create_pods(server: &ApiServerProcess, connection: &ApiConnection, prefix: &str) -> Result<f64> {
    let plan = LoadPlan {
        total: PODS,
        in_flight: 64,
        limit: BENCHMARK_TIME_LIMIT,
    };
    let load = drive(server, connection, plan, |i| {
        let pod = requests::pod(&format!("{prefix}-{i}"), false);
        BenchRequest::json(Method::POST, "/api/v1/namespaces/bench/pods", pod)
    });
    Ok(load.await?.cpu_per_request())
}
