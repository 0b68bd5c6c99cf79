//! Steady node traffic: Lease renewals and events.

use std::time::Duration;

use anyhow::Result;
use http::Method;

use crate::connection::ApiConnection;
use crate::load::{BenchRequest, LoadPlan, drive, paced};
use crate::process;
use crate::report::{self, BenchmarkResult, Measurement};
use crate::server::ApiServerProcess;
use crate::{BENCHMARK_TIME_LIMIT, FILL_TIME_LIMIT, requests};

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
const NODES: usize = 5_000;
/// How often a kubelet renews its Lease.
const RENEW_INTERVAL: Duration = Duration::from_secs(10);
const EVENTS: usize = 20_000;

pub async fn measure(server: &ApiServerProcess, connection: &ApiConnection) -> Result<()> {
    let plan = |total, limit| LoadPlan {
        total,
        in_flight: 64,
        limit,
    };
    drive(server, connection, plan(NODES, FILL_TIME_LIMIT), |i| {
        BenchRequest::json(Method::POST, LEASES, requests::lease(&format!("node-{i}")))
    })
    .await?;
    // Two rounds.
    let load = paced(
        server,
        connection,
        plan(2 * NODES, 3 * RENEW_INTERVAL),
        RENEW_INTERVAL / NODES as u32,
        |i| {
            let path = format!("{LEASES}/node-{}", i % NODES);
            let mut call = BenchRequest::json(Method::PATCH, &path, requests::renewal(i));
            call.content_type = "application/strategic-merge-patch+json";
            call
        },
    )
    .await?;
    report::print(&BenchmarkResult {
        name: &format!("leases of {NODES} nodes"),
        method: format!(
            "each renewed every {} s by a strategic merge patch in JSON, one after another at an even pace, {} renewals on one connection; every one is \
             fsynced",
            RENEW_INTERVAL.as_secs(),
            load.requests()
        ),
        values: vec![
            Measurement::new("renewals/s", load.requests() as f64 / load.elapsed.as_secs_f64(), None),
            Measurement::new(
                "server CPU, % of a core",
                load.cpu.as_secs_f64() / load.elapsed.as_secs_f64() * 100.0,
                None,
            ),
            Measurement::new("server CPU, ms/renewal", load.cpu_per_request() * 1e3, None),
        ],
    });
    let before = process::resident(server.pid())?;
    let load = drive(server, connection, plan(EVENTS, BENCHMARK_TIME_LIMIT), |i| {
        BenchRequest::json(Method::POST, "/api/v1/namespaces/bench/events", requests::event(i))
    })
    .await?;
    let memory = process::resident(server.pid())?.saturating_sub(before) as f64 / load.requests() as f64;
    report::print(&BenchmarkResult {
        name: "create Event, 64 in flight",
        method: format!(
            "POST of {} bytes of JSON, {} of them",
            requests::event(1_000).len(),
            load.requests()
        ),
        values: vec![
            Measurement::new("requests/s", load.requests() as f64 / load.elapsed.as_secs_f64(), None),
            Measurement::new("server CPU, ms/request", load.cpu_per_request() * 1e3, None),
            Measurement::new("memory, kB/event", memory / 1e3, None),
        ],
    });
    Ok(())
}
