//! This build's API server beside another build. They take turns every fraction of a second, so that both meet the same
//! noise, and a difference of a few percent shows.

use std::time::Duration;

use anyhow::{Context, Result};
use http::Method;
use serde_json::json;

use crate::load::{APPLY, BenchRequest, JSON, LoadPlan, PROTOBUF, STRATEGIC, drive};
use crate::operations::{MAPS, PODS};
use crate::report::{self, BenchmarkResult, Measurement};
use crate::server::{Implementation, ServerFixture};
use crate::{process, requests};

const TURNS: usize = 30;
const PODS_PER_TURN: usize = 400;
const MAPS_PER_TURN: usize = 1_000;

/// A name, the requests per turn, and the request with a given number.
type Work = (&'static str, usize, fn(usize) -> BenchRequest);

const WORK: [Work; 8] = [
    ("create a ConfigMap", MAPS_PER_TURN, |number| {
        BenchRequest::json(Method::POST, MAPS, requests::config_map(&format!("o-{number}")))
    }),
    ("apply a ConfigMap", MAPS_PER_TURN, |number| {
        let name = format!("o-{number}");
        let map =
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"applied": "true"}});
        BenchRequest::patch(APPLY, &format!("{MAPS}/{name}?fieldManager=applier"), &map)
    }),
    ("get a ConfigMap", 4 * MAPS_PER_TURN, |number| {
        BenchRequest::get(&format!("{MAPS}/o-{}", number % MAPS_PER_TURN), JSON)
    }),
    ("create a pod", PODS_PER_TURN, |number| {
        BenchRequest::json(Method::POST, PODS, requests::pod(&format!("o-{number}"), false))
    }),
    ("patch a pod", PODS_PER_TURN, |number| {
        let patch = json!({"metadata": {"labels": {"patched": "true"}}});
        BenchRequest::patch(STRATEGIC, &format!("{PODS}/o-{number}"), &patch)
    }),
    ("get a pod", PODS_PER_TURN, |number| {
        BenchRequest::get(&format!("{PODS}/o-{number}"), JSON)
    }),
    ("list in JSON", 1, |_| BenchRequest::get(PODS, JSON)),
    ("list in protobuf", 2, |_| BenchRequest::get(PODS, PROTOBUF)),
];

pub async fn run() -> Result<()> {
    let other = std::env::var_os("KEELSON_BENCH_BASELINE")
        .context("KEELSON_BENCH_BASELINE must name another kube-apiserver")?;
    let other = std::fs::canonicalize(&other)
        .with_context(|| format!("KEELSON_BENCH_BASELINE: cannot find {}", other.display()))?;
    let mut servers = Vec::new();
    for program in [Implementation::Keelson.program("kube-apiserver"), other] {
        servers.push(ServerFixture::start_program(Implementation::Keelson, &program).await?);
    }
    let mut values = Vec::new();
    for (name, total, request) in WORK {
        let plan = LoadPlan {
            total,
            in_flight: total.min(64),
            limit: Duration::MAX,
        };
        let cpu = || {
            servers
                .iter()
                .map(|fixture| fixture.server.cpu())
                .collect::<Result<Vec<_>>>()
        };
        let before = cpu()?;
        for turn in 0..TURNS {
            for fixture in &servers {
                drive(&fixture.server, &fixture.connection, plan, |number| {
                    request(turn * total + number)
                })
                .await?;
            }
        }
        let after = cpu()?;
        let [this, other] =
            [0, 1].map(|side| (after[side] - before[side]).as_secs_f64() * 1e6 / (TURNS * total) as f64);
        values.push(Measurement::new(format!("{name}, µs"), this, Some(other)));
    }
    let [this, other] = [0, 1].map(|side| process::resident(servers[side].server.pid()));
    values.push(Measurement::new(
        "memory, MB",
        this? as f64 / 1e6,
        Some(other? as f64 / 1e6),
    ));
    report::print(&BenchmarkResult {
        name: "two builds of the API server",
        method: format!(
            "CPU per request over {TURNS} turns, with {} pods; other: the baseline",
            TURNS * PODS_PER_TURN
        ),
        values,
    });
    Ok(())
}
