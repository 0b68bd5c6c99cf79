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
mod failover;
mod gateway;
mod isolated;
mod large_store;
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
mod selection;
mod server;
mod service_client;
mod volume_backup;
mod volume_move;
mod watchers;
mod workloads;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use http::Method;
use tokio::runtime::Runtime;

use connection::ApiConnection;
use load::BenchRequest;
use selection::Needs;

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
    daemon::open_files::raise_limit();
    let runtime = Runtime::new().context("cannot start the async runtime")?;
    if let [isolated::INSIDE_ARGUMENT, name] = arguments {
        let (_, _, measure) = selection::find(name)?;
        return measure(&runtime);
    }
    let benchmarks = selection::select(arguments)?;
    report::heading();
    for (name, needs, measure) in benchmarks {
        match needs {
            Needs::Root if !nix::unistd::geteuid().is_root() => {
                report::remark(&format!("{name}: not measured; it needs root"));
            }
            Needs::Root | Needs::Nothing => measure(&runtime)?,
            Needs::Namespace => isolated::measure(name)?,
        }
    }
    Ok(())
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
