//! What the kubelet and kube-proxy cost on a full node that Prometheus scrapes.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::comparison::{self, Cost};
use crate::connection::ApiConnection;
use crate::load::BenchRequest;
use crate::node::{self, NODE, NodeFixture, POD_PORT, PODS, SERVICES};
use crate::server::Implementation;
use crate::{process, service_client};

/// The default maximum per node.
const POD_COUNT: usize = 110;
const SCRAPE_INTERVAL: Duration = Duration::from_secs(15);
const WARM_UP_SCRAPES: u32 = 2;
/// They cover one period of upstream's sync of every pod.
const MEASURED_SCRAPES: u32 = 6;
const KUBELET_PATHS: [&str; 4] = ["/metrics", "/metrics/cadvisor", "/metrics/probes", "/metrics/resource"];
const PROXY_PORT: u16 = 10249;

pub async fn run() -> Result<()> {
    comparison::compare(&comparison::upstream_name(), measure)
        .await
        .map(drop)
}

fn probed_pod(number: usize) -> Value {
    let mut pod = node::pod(number);
    for probe in ["readinessProbe", "livenessProbe"] {
        // The timeout keeps the burst of starting pods from restarting any.
        pod["spec"]["containers"][0][probe] =
            json!({"httpGet": {"port": POD_PORT}, "periodSeconds": 10, "timeoutSeconds": 10});
    }
    pod
}

async fn measure(implementation: Implementation) -> Result<Vec<Cost>> {
    let node = NodeFixture::with_daemons_of(implementation).await?;
    node.create_many(SERVICES, POD_COUNT, node::service_of_pod).await?;
    node.create_many(PODS, POD_COUNT, probed_pod).await?;
    let services = Vec::from_iter((0..POD_COUNT).map(node::service_address));
    node.in_network(|| service_client::wait_for_hello(&services))?;

    let scraper = Scraper::connect(&node, implementation).await?;
    scraper.run(WARM_UP_SCRAPES).await?;
    let daemons = [node.kubelet_pid, node.proxy_pid];
    let runtime = runtime_pids(&node)?;
    let cpu = || -> Result<[Duration; 2]> {
        let own = daemons.into_iter().map(process::cpu).sum::<Result<_>>()?;
        Ok([own, runtime.iter().copied().map(process::cpu).sum::<Result<_>>()?])
    };
    let (started, before) = (Instant::now(), cpu()?);
    scraper.run(MEASURED_SCRAPES).await?;
    let (elapsed, after) = (started.elapsed(), cpu()?);
    let [own, runtime] = [0, 1].map(|index| (after[index] - before[index]).div_duration_f64(elapsed) * 1e3);
    let bytes: u64 = daemons.into_iter().map(process::resident).sum::<Result<_>>()?;
    Ok(vec![
        Cost::record("CPU of the kubelet and kube-proxy", "millicores", own),
        Cost::record("CPU of containerd and its shims", "millicores", runtime),
        Cost::record("Memory of the kubelet and kube-proxy", "MB", bytes as f64 / 1e6),
    ])
}

/// The shims are not containerd's children, but they share its network namespace.
fn runtime_pids(node: &NodeFixture) -> Result<Vec<u32>> {
    let network = |pid: u32| std::fs::read_link(format!("/proc/{pid}/ns/net"));
    let own_network = network(node.runtime_pid())?;
    let is_runtime = |pid: &u32| {
        std::fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name.starts_with("containerd"))
            && network(*pid).is_ok_and(|other| other == own_network)
    };
    let pids = std::fs::read_dir("/proc")?
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    Ok(pids.filter(is_runtime).collect())
}

struct Scraper<'a> {
    node: &'a NodeFixture,
    /// Upstream's kube-proxy serves plain HTTP on loopback instead.
    proxy: Option<ApiConnection>,
}

impl<'a> Scraper<'a> {
    async fn connect(node: &'a NodeFixture, implementation: Implementation) -> Result<Self> {
        let (address, credentials) = (node.address()?, node::credentials(&node.cluster.dir().join("pki"))?);
        let proxy = match implementation {
            Implementation::Keelson => {
                Some(ApiConnection::open(SocketAddr::from((address, PROXY_PORT)), &credentials).await?)
            }
            Implementation::Upstream => None,
        };
        Ok(Self { node, proxy })
    }

    async fn run(&self, scrapes: u32) -> Result<()> {
        let started = Instant::now();
        for scrape in 1..=scrapes {
            for path in KUBELET_PATHS {
                let path = format!("/api/v1/nodes/{NODE}/proxy{path}");
                self.node.connection.succeed(BenchRequest::get(&path, "*/*")).await?;
            }
            if let Some(proxy) = &self.proxy {
                proxy.succeed(BenchRequest::get("/metrics", "*/*")).await?;
            } else {
                let server = SocketAddr::from(([127, 0, 0, 1], PROXY_PORT));
                let response = self.node.in_network(|| service_client::get(server, "/metrics"))?;
                ensure!(response.contains("kubeproxy_"), "kube-proxy has no metrics: {response}");
            }
            tokio::time::sleep_until((started + SCRAPE_INTERVAL * scrape).into()).await;
        }
        Ok(())
    }
}
