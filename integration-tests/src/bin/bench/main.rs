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
mod selection;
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
use tokio::runtime::Runtime;

use connection::ApiConnection;
use load::BenchRequest;
use server::{Implementation, ServerFixture};

/// The time limit for one benchmark.
const BENCHMARK_TIME_LIMIT: Duration = Duration::from_secs(20);
/// The time limit for filling the server with pods.
const FILL_TIME_LIMIT: Duration = Duration::from_secs(300);
/// The number of pods in the large benchmarks.
const POD_COUNT: usize = 10_000;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match run(&Vec::from_iter(arguments.iter().map(String::as_str))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: &[&str]) -> Result<()> {
    // This process holds the client end of thousands of connections.
    daemon::files::raise_limit();
    let runtime = Runtime::new().context("cannot start the async runtime")?;
    if let [isolated::INSIDE_ARGUMENT, name] = arguments {
        return measure_in_namespace(&runtime, name);
    }
    let names = selection::select(arguments)?;
    report::heading();
    names.into_iter().try_for_each(|name| measure(&runtime, name))
}

fn measure(runtime: &Runtime, name: &str) -> Result<()> {
    match name {
        "pods" | "node-cost" | "dns" | "endpoint-change" if !nix::unistd::geteuid().is_root() => {
            report::remark(&format!("{name}: not measured; it needs root"));
            Ok(())
        }
        "nodes" => runtime.block_on(nodes()),
        "extensions" => runtime.block_on(extensions()),
        "scheduling" => runtime.block_on(scheduling()),
        "large-store" => runtime.block_on(scale::store()),
        "daemons" => daemons::measure(runtime),
        "pods" => runtime.block_on(pod_startup::run()),
        "node-cost" => runtime.block_on(node_cost::run()),
        "dns" => runtime.block_on(dns::run()),
        "endpoint-change" => runtime.block_on(endpoint_change::run()),
        "failover" => failover::measure(),
        "volume-move" => volume_move::measure(),
        "volume-backup" => volume_backup::measure(),
        _ => isolated::measure(name),
    }
}

fn measure_in_namespace(runtime: &Runtime, name: &str) -> Result<()> {
    match name {
        "large-cluster" => runtime.block_on(scale::cluster()),
        "apiserver" => runtime.block_on(comparison::keelson_only()),
        "baseline" => runtime.block_on(baseline::run()),
        "comparison" => runtime.block_on(comparison::run()),
        "three-members" => runtime.block_on(members::run()),
        "restart" => runtime.block_on(restart::run()),
        "load" => runtime.block_on(load_test::run(Implementation::Keelson)),
        "load-upstream" => runtime.block_on(load_test::run(Implementation::Upstream)),
        _ => gateway::measure(runtime, name),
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
