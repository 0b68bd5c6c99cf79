//! `make bench`: Keelson's benchmarks, each with its method.
//!
//! The daemons are binaries from the same build, and kube-apiserver uses its replicated store in a temporary directory,
//! with every write fsynced. CPU is the kernel's accounting for the server process (`/proc/<pid>/stat`); on a shared
//! host it is meaningful while wall times are not. Benchmark names on the command line select a subset.

mod bare_runtime;
mod baseline;
mod chart;
mod comparison;
mod connection;
mod control;
mod daemons;
mod dns;
mod endpoint_change;
mod extensions;
mod failover;
mod gateway;
mod heartbeats;
mod idle;
mod isolated;
mod kubelets;
mod load;
mod load_test;
mod members;
mod node;
mod node_cost;
mod node_watches;
mod operations;
mod pki;
mod pod_startup;
mod process;
mod replacements;
mod report;
mod requests;
mod restart;
mod scale;
mod scheduling;
mod server;
mod service_client;
mod volume_backup;
mod volume_move;
mod watchers;
mod webhook;
mod workloads;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use http::Method;

use connection::ApiConnection;
use load::BenchRequest;
use server::{Implementation, ServerFixture};

/// The time limit for one benchmark.
const BENCHMARK_TIME_LIMIT: Duration = Duration::from_secs(20);
/// The time limit for filling the server with pods.
const FILL_TIME_LIMIT: Duration = Duration::from_secs(300);
/// The number of pods in the large benchmarks.
const POD_COUNT: usize = 10_000;

/// Benchmarks that run only when they are named.
const ON_REQUEST: [&str; 4] = ["apiserver", "baseline", "load", "load-upstream"];

fn main() -> ExitCode {
    let chosen: Vec<String> = std::env::args().skip(1).collect();
    let wants = |name: &str| chosen.is_empty() || chosen.iter().any(|choice| choice == name);
    let wants_as_root = |name: &str| {
        let is_root = nix::unistd::geteuid().is_root();
        if wants(name) && !is_root {
            report::remark(&format!("{name}: not measured; it needs root"));
        }
        wants(name) && is_root
    };
    // This process holds the client end of thousands of connections.
    daemon::files::raise_limit();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let outcome = runtime.context("cannot start the async runtime").and_then(|runtime| {
        if let [isolated::INSIDE_ARGUMENT, figure] = chosen.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            return match figure {
                "large-cluster" => runtime.block_on(scale::cluster()),
                "apiserver" => runtime.block_on(comparison::keelson_only()),
                "baseline" => runtime.block_on(baseline::run()),
                "comparison" => runtime.block_on(comparison::run()),
                "three-members" => runtime.block_on(members::run()),
                "restart" => runtime.block_on(restart::run()),
                "load" => runtime.block_on(load_test::run(Implementation::Keelson)),
                "load-upstream" => runtime.block_on(load_test::run(Implementation::Upstream)),
                _ => gateway::measure(&runtime, figure),
            };
        }
        report::heading();
        for name in ["comparison", "three-members", "restart"]
            .into_iter()
            .filter(|name| wants(name))
        {
            isolated::measure(name)?;
        }
        for name in chosen.iter().filter(|name| ON_REQUEST.contains(&name.as_str())) {
            isolated::measure(name)?;
        }
        if wants("nodes") {
            runtime.block_on(nodes())?;
        }
        if wants("extensions") {
            runtime.block_on(extensions())?;
        }
        if wants("scheduling") {
            runtime.block_on(scheduling())?;
        }
        if wants("large-cluster") {
            isolated::measure("large-cluster")?;
        }
        if wants("large-store") {
            runtime.block_on(scale::store())?;
        }
        if wants("daemons") {
            daemons::measure(&runtime)?;
        }
        if wants_as_root("pods") {
            runtime.block_on(pod_startup::run())?;
        }
        if wants_as_root("node-cost") {
            runtime.block_on(node_cost::run())?;
        }
        if wants_as_root("dns") {
            runtime.block_on(dns::run())?;
        }
        if wants_as_root("endpoint-change") {
            runtime.block_on(endpoint_change::run())?;
        }
        // Only on request, because upstream takes six minutes for each failure.
        if chosen.iter().any(|name| name == "failover") {
            failover::measure()?;
        }
        // Only on request, because it needs twice the volume's size in disk space.
        if chosen.iter().any(|name| name == "volume-move") {
            volume_move::measure()?;
        }
        if chosen.iter().any(|name| name == "volume-backup") {
            volume_backup::measure()?;
        }
        for figure in gateway::BENCHMARKS.into_iter().filter(|figure| wants(figure)) {
            isolated::measure(figure)?;
        }
        Ok(())
    });
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// The cost of thousands of idle nodes, on a separate server.
async fn nodes() -> Result<()> {
    let ServerFixture {
        server,
        connection,
        certificates,
        ..
    } = &ServerFixture::start(Implementation::Keelson).await?;
    heartbeats::measure(server, connection).await?;
    kubelets::measure(server, connection, &certificates.admin()?).await?;
    idle::measure(server, &certificates.admin()?).await
}

/// The cost of API extensions, on a separate server.
async fn extensions() -> Result<()> {
    let ServerFixture {
        server,
        connection,
        certificates,
        ..
    } = &ServerFixture::start(Implementation::Keelson).await?;
    extensions::measure(server, connection, certificates).await
}

/// Scheduling throughput, on a separate server.
async fn scheduling() -> Result<()> {
    let ServerFixture {
        server,
        connection,
        certificates,
        ..
    } = &ServerFixture::start(Implementation::Keelson).await?;
    scheduling::measure(server, connection, certificates).await
}

/// Creates the benchmark namespace and the service account that admission requires.
async fn prepare(connection: &ApiConnection) -> Result<()> {
    for (path, body) in [
        ("/api/v1/namespaces", requests::namespace()),
        ("/api/v1/namespaces/bench/serviceaccounts", requests::service_account()),
    ] {
        let (status, response) = connection.call(BenchRequest::json(Method::POST, path, body)).await?;
        anyhow::ensure!(
            status.is_success(),
            "POST {path}: {status} {}",
            String::from_utf8_lossy(&response)
        );
    }
    Ok(())
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}
