//! Watch fan-out: thousands of watchers of one collection.

use anyhow::{Context, Result, ensure};
use http::{Method, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use serde_json::Value as Json;

use crate::connection::{ApiConnection, ClientCredentials};
use crate::load::{BenchRequest, LoadPlan, drive};
use crate::process::all;
use crate::server::ApiServerProcess;
use crate::{FILL_TIME_LIMIT, requests};

const STREAMS: usize = 100;
const WRITES: usize = 300;
const PATH: &str = "/api/v1/namespaces/bench/configmaps";

/// Server CPU per event and watcher in seconds, including the writes.
pub async fn cpu_per_delivery(
    server: &ApiServerProcess,
    writer: &ApiConnection,
    credentials: &ClientCredentials,
    connections: usize,
    selector: &str,
) -> Result<f64> {
    let watchers = connections * STREAMS;
    let (open, bodies) = open(server, writer, credentials, connections, selector).await?;
    let before = server.cpu()?;
    let readers: Vec<_> = bodies.into_iter().map(|body| tokio::spawn(read(body))).collect();
    let plan = LoadPlan {
        total: WRITES,
        in_flight: 16,
        limit: FILL_TIME_LIMIT,
    };
    let write = drive(server, writer, plan, |i| {
        BenchRequest::json(
            Method::POST,
            PATH,
            requests::config_map(&format!("watched-{watchers}-{}{i}", selector.len())),
        )
    });
    let received = async { all(readers.into_iter().map(async |reader| reader.await?)).await };
    tokio::time::timeout(FILL_TIME_LIMIT, async { tokio::try_join!(write, received) })
        .await
        .with_context(|| format!("not every watcher got every event in {FILL_TIME_LIMIT:?}"))??;
    let cpu = server.cpu()? - before;
    drop(open);
    Ok(cpu.as_secs_f64() / (watchers * WRITES) as f64)
}

async fn open(
    server: &ApiServerProcess,
    writer: &ApiConnection,
    credentials: &ClientCredentials,
    count: usize,
    selector: &str,
) -> Result<(Vec<ApiConnection>, Vec<Incoming>)> {
    let (_, list) = writer
        .call(BenchRequest::get(&format!("{PATH}?limit=1"), "application/json"))
        .await?;
    let list: Json = serde_json::from_slice(&list)?;
    let revision = list["metadata"]["resourceVersion"]
        .as_str()
        .context("a list without resourceVersion")?;
    let path = format!("{PATH}?watch=1&resourceVersion={revision}&labelSelector={selector}");
    let mut bodies = Vec::with_capacity(count * STREAMS);
    let mut connections = Vec::with_capacity(count);
    for _ in 0..count {
        let connection = ApiConnection::open(server.address(), credentials).await?;
        for _ in 0..STREAMS {
            let (status, body) = connection.stream(BenchRequest::get(&path, "application/json")).await?;
            ensure!(status == StatusCode::OK, "watch: {status}");
            bodies.push(body);
        }
        connections.push(connection);
    }
    Ok((connections, bodies))
}

/// Reads until every event has arrived.
async fn read(mut body: Incoming) -> Result<()> {
    let mut events = 0;
    while events < WRITES {
        let frame = body.frame().await.context("the watch ended")??;
        if let Some(data) = frame.data_ref() {
            // One JSON line per event.
            events += data.iter().filter(|byte| **byte == b'\n').count();
        }
    }
    Ok(())
}
