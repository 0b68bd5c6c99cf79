//! A store of 2 GB.

use std::cell::Cell;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::Method;
use http_body_util::BodyExt;
use serde_json::{Value as Json, json};

use crate::connection::ApiConnection;
use crate::load::{BenchRequest, LoadPlan, LoadResult, drive};
use crate::pki::BenchPki;
use crate::process;
use crate::report::{self, BenchmarkResult, Measurement};
use crate::server::ApiServerProcess;
use crate::{millis, prepare, requests};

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

/// Writes, lists and watches 500,000 objects of 4 kB, then recovers them after a crash. Needs 12 GB of memory.
pub async fn run() -> Result<()> {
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
