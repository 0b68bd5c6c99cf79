//! The memory of every daemon, in a cluster of one node made with `keelson local up`.

use std::time::Duration;

use anyhow::{Context, Result};
use integration_tests::{Cluster, is_built};
use tokio::runtime::Runtime;

use crate::node::{NodeFixture, PODS};
use crate::report::{self, BenchmarkResult, Measurement};
use crate::{FILL_TIME_LIMIT, POD_COUNT, process, requests};

const DAEMONS: [&str; 6] = [
    "kube-apiserver",
    "kube-scheduler",
    "kube-controller-manager",
    "kubelet",
    "kube-proxy",
    "keelson-gateway",
];
/// Time for the memory used during startup to be released.
const SETTLE_TIME: Duration = Duration::from_secs(10);
const IDLE_TIME: Duration = Duration::from_secs(60);

/// Prints each daemon's memory, idle and with [`POD_COUNT`] pods that never run.
pub fn measure(runtime: &Runtime) -> Result<()> {
    let missing: Vec<_> = DAEMONS.iter().filter(|name| !is_built(name)).collect();
    if !nix::unistd::geteuid().is_root() || !missing.is_empty() {
        report::remark(&format!(
            "memory of all daemons: not measured; it needs root and a build of all of them (missing: {missing:?})"
        ));
        return Ok(());
    }
    let node = runtime.block_on(NodeFixture::start())?;
    let cluster = &node.cluster;
    std::thread::sleep(SETTLE_TIME);
    let cpu = || -> Result<Duration> {
        DAEMONS
            .iter()
            .map(|name| process::cpu(cluster.pid("node-1", name)))
            .sum()
    };
    let before = cpu()?;
    std::thread::sleep(IDLE_TIME);
    report::print(&BenchmarkResult {
        name: "CPU of the daemons, idle",
        method: format!("all six, over {IDLE_TIME:?}"),
        values: vec![Measurement::new(
            "% of a core",
            (cpu()? - before).div_duration_f64(IDLE_TIME) * 100.0,
            None,
        )],
    });
    memory(cluster, "idle", "PSS 70 s after `keelson local up --nodes 1`")?;
    runtime.block_on(fill(&node))?;
    std::thread::sleep(SETTLE_TIME);
    let method = format!(
        "PSS 10 s after the creation of {POD_COUNT} pods with a scheduling gate, which are cached but never run"
    );
    memory(cluster, "loaded", &method)
}

fn memory(cluster: &Cluster, state: &str, method: &str) -> Result<()> {
    let mut values = Vec::new();
    let mut sum = 0.0;
    let mut anonymous = 0.0;
    for daemon in DAEMONS {
        let pid = cluster.pid("node-1", daemon);
        let resident = process::proportional(pid)? as f64 / 1e6;
        anonymous += process::anonymous(pid)? as f64 / 1e6;
        sum += resident;
        values.push(Measurement::new(format!("{daemon}, MB"), resident, None));
    }
    values.push(Measurement::new("all, MB", sum, None));
    values.push(Measurement::new("of which anonymous, MB", anonymous, None));
    report::print(&BenchmarkResult {
        name: &format!("memory of the daemons, {state}"),
        method: method.to_owned(),
        values,
    });
    Ok(())
}

async fn fill(node: &NodeFixture) -> Result<()> {
    let pod = |number| serde_json::from_slice(&requests::pod(&format!("bench-{number}"), true)).expect("JSON");
    tokio::time::timeout(FILL_TIME_LIMIT, node.create_many(PODS, POD_COUNT, pod))
        .await
        .context("the creation of the pods takes too long")?
}
