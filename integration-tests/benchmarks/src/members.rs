//! Writes to a control plane of one member, or of three through a follower.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use http::Method;

use crate::comparison::{self, Cost};
use crate::connection::{ApiConnection, ClientCredentials};
use crate::load::{BenchRequest, LoadPlan, drive};
use crate::pki::BenchPki;
use crate::server::{self, ApiServerProcess, Implementation, ServerPorts};
use crate::{BENCHMARK_TIME_LIMIT, prepare, requests, service_client};

const NAMES: [&str; 3] = ["one", "two", "three"];
/// Both servers continue to initialize after they are ready.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// Keelson writes to sled every five seconds, and takes up to five more.
const CATCH_UP_TIME: Duration = Duration::from_secs(11);
/// Requests in flight, and their total.
const LOADS: [(usize, usize); 2] = [(1, 1_500), (64, 5_000)];

pub async fn run(count: usize) -> Result<()> {
    comparison::compare(&comparison::upstream_name(), async |implementation| {
        measure(implementation, count).await
    })
    .await
    .map(drop)
}

async fn measure(implementation: Implementation, count: usize) -> Result<Vec<Cost>> {
    let directory = server::data_directory()?;
    let certificates = BenchPki::for_nodes(&directory.path().join("pki"), NAMES)?;
    let credentials = certificates[0].admin()?;
    let ports = Vec::from_iter((0..count).map(|_| ServerPorts::reserve()));
    let memberships = Vec::from_iter((0..count).map(|index| membership_flags(implementation, &ports, index)));
    let mut members = Vec::new();
    for (index, ports) in ports.into_iter().enumerate() {
        let data = directory.path().join(NAMES[index]);
        members.push(ApiServerProcess::spawn(
            implementation,
            &implementation.program("kube-apiserver"),
            &certificates[index],
            &data,
            ports,
            &memberships[index],
        )?);
    }
    for member in &mut members {
        member.ready(&credentials).await?;
    }
    tokio::time::sleep(SETTLE_TIME).await;
    let leader = find_leader(&members, &credentials).await?;
    let follower = &members[(leader + 1) % members.len()];
    let connection = ApiConnection::open(follower.address(), &credentials).await?;
    prepare(&connection).await?;

    let cpu = || members.iter().map(ApiServerProcess::cpu).sum::<Result<Duration>>();
    let before = cpu()?;
    tokio::time::sleep(CATCH_UP_TIME).await;
    let idle = cpu()? - before;
    let mut costs = Vec::new();
    for (kind, resource) in [("ConfigMap", "configmaps"), ("pod", "pods")] {
        for (in_flight, total) in LOADS {
            let create = |number| {
                let name = format!("o-{in_flight}-{number}");
                let body = if kind == "pod" {
                    requests::pod(&name, false)
                } else {
                    requests::config_map(&name)
                };
                BenchRequest::json(Method::POST, &format!("/api/v1/namespaces/bench/{resource}"), body)
            };
            let plan = LoadPlan {
                total,
                in_flight,
                limit: BENCHMARK_TIME_LIMIT,
            };
            let before = cpu()?;
            let load = drive(follower, &connection, plan, create).await?;
            tokio::time::sleep(CATCH_UP_TIME).await;
            let each = (cpu()? - before).saturating_sub(idle).as_secs_f64() / load.requests() as f64;
            let name = |what| format!("Create a {kind}, {in_flight} in flight: {what}");
            costs.extend([
                Cost::record(&name("CPU"), "µs", each * 1e6),
                Cost::record(&name("p50"), "ms", load.quantile(0.5)),
                Cost::record(&name("p99"), "ms", load.quantile(0.99)),
            ]);
        }
    }
    ensure!(
        find_leader(&members, &credentials).await? == leader,
        "the leader changed; run the benchmark again"
    );
    Ok(costs)
}

fn membership_flags(implementation: Implementation, ports: &[ServerPorts], index: usize) -> Vec<String> {
    let list = |member: &dyn Fn(usize) -> String| Vec::from_iter((0..ports.len()).map(member)).join(",");
    match implementation {
        Implementation::Keelson => {
            let members = list(&|other| format!("{}={}@{}", other + 1, NAMES[other], ports[other].api.address()));
            vec![
                format!("--raft-id={}", index + 1),
                format!("--raft-name={}", NAMES[index]),
                format!("--raft-members={members}"),
            ]
        }
        Implementation::Upstream => {
            let members = list(&|other| format!("{}=http://{}", NAMES[other], ports[other].etcd[1].address()));
            vec![
                format!("--name={}", NAMES[index]),
                format!("--initial-cluster={members}"),
            ]
        }
    }
}

async fn find_leader(members: &[ApiServerProcess], credentials: &ClientCredentials) -> Result<usize> {
    let mut leader = None;
    for (index, member) in members.iter().enumerate() {
        let is_leader = match member.implementation() {
            Implementation::Keelson => {
                let connection = ApiConnection::open(member.address(), credentials).await?;
                let metrics = connection.succeed(BenchRequest::get("/metrics", "*/*")).await?;
                String::from_utf8_lossy(&metrics).contains("\nkeelson_raft_is_leader 1")
            }
            Implementation::Upstream => {
                service_client::get(member.etcd_address(), "/metrics")?.contains("\netcd_server_is_leader 1")
            }
        };
        leader = leader.or(is_leader.then_some(index));
    }
    leader.context("no member is the leader")
}
