//! A start from sled after a clean shutdown, beside a start from the snapshot and the log after a crash.

use std::time::Duration;

use anyhow::Result;
use http::Method;
use nix::sys::signal::Signal;
use serde_json::json;

use crate::connection::ApiConnection;
use crate::load::{BenchRequest, LoadPlan, drive};
use crate::report::{self, BenchmarkResult, Measurement};
use crate::server::{Implementation, ServerFixture};
use crate::{comparison, millis, process};

/// ConfigMaps, and the bytes of text in each.
const STORES: [(usize, usize); 3] = [(100_000, 100), (40_000, 4_000), (400, 400_000)];
/// For sled's rewrite after a crash, and for freed memory to be returned.
const SETTLE_TIME: Duration = Duration::from_secs(20);
const FIGURES: [&str; 4] = [
    "until ready, ms",
    "CPU until ready, ms",
    "CPU in the next 20 s, ms",
    "memory then, MB",
];

pub async fn run() -> Result<()> {
    for (count, size) in STORES {
        let mut fixture = ServerFixture::start(Implementation::Keelson).await?;
        let mut rounds = Vec::new();
        write_all(&fixture, count, size, None).await?;
        for round in 0..comparison::round_count()? {
            // After a crash, sled is written afresh. This gives it the garbage of a store in use.
            write_all(&fixture, count, size, Some(round)).await?;
            tokio::time::sleep(SETTLE_TIME).await;
            let clean = restart(&mut fixture, Signal::SIGTERM).await?;
            rounds.push([clean, restart(&mut fixture, Signal::SIGKILL).await?]);
        }
        let values = FIGURES.iter().enumerate().map(|(line, name)| {
            let [clean, crash] = [0, 1].map(|side| comparison::spread(rounds.iter().map(|round| round[side][line]))[1]);
            Measurement::new(*name, clean, Some(crash))
        });
        report::print(&BenchmarkResult {
            name: &format!("start with {count} ConfigMaps of {size} bytes"),
            method: "after SIGTERM; other: after SIGKILL".into(),
            values: values.collect(),
        });
    }
    Ok(())
}

/// Creates the objects, or updates them for a round.
async fn write_all(fixture: &ServerFixture, total: usize, size: usize, round: Option<usize>) -> Result<()> {
    const PATH: &str = "/api/v1/namespaces/bench/configmaps";
    let connection = ApiConnection::open(fixture.server.address(), &fixture.certificates.admin()?).await?;
    let data = json!({"text": "x".repeat(size), "round": format!("{round:?}")});
    let write = |number| {
        let body = json!({"metadata": {"name": format!("o-{number}")}, "data": data})
            .to_string()
            .into();
        match round {
            None => BenchRequest::json(Method::POST, PATH, body),
            Some(_) => BenchRequest::json(Method::PUT, &format!("{PATH}/o-{number}"), body),
        }
    };
    let plan = LoadPlan {
        total,
        in_flight: 16,
        limit: Duration::MAX,
    };
    drive(&fixture.server, &connection, plan, write).await.map(drop)
}

/// Returns the values of [`FIGURES`].
async fn restart(fixture: &mut ServerFixture, signal: Signal) -> Result<[f64; 4]> {
    let elapsed = fixture.server.restart(signal, &fixture.certificates.admin()?).await?;
    let until_ready = fixture.server.cpu()?;
    tokio::time::sleep(SETTLE_TIME).await;
    let afterwards = fixture.server.cpu()? - until_ready;
    let memory = process::resident(fixture.server.pid())? as f64 / 1e6;
    Ok([millis(elapsed), millis(until_ready), millis(afterwards), memory])
}
