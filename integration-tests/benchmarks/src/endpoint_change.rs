//! How long kube-proxy takes to apply one endpoint change among thousands of Services.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::comparison::{self, Cost};
use crate::load::{BenchRequest, MERGE};
use crate::node::{self, NodeFixture, POD_PORT, SERVICES, SETTLE_TIME, SLICES};
use crate::server::Implementation;
use crate::{FILL_TIME_LIMIT, millis, process};

const SERVICE_COUNT: usize = 5_000;
const ENDPOINTS_PER_SERVICE: u32 = 3;
/// The Service whose endpoint changes. It is created last.
const CHANGING: usize = SERVICE_COUNT - 1;
const CHANGES: usize = 21;
/// Longer than the batching intervals of both kube-proxies.
const PAUSE: Duration = Duration::from_millis(1_200);
const POLL_INTERVAL: Duration = Duration::from_millis(1);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(20);

pub async fn run() -> Result<()> {
    comparison::compare(&comparison::upstream_name(), measure)
        .await
        .map(drop)
}

fn slice(number: usize, addresses: &[Ipv4Addr], port: u16) -> Value {
    let name = format!("web-{number}");
    let endpoints = addresses.iter().map(|address| json!({"addresses": [address]}));
    json!({
        "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
        "addressType": "IPv4", "ports": [{"name": "", "port": port}], "endpoints": Vec::from_iter(endpoints),
    })
}

/// Nothing connects to its endpoints.
fn idle_slice(number: usize) -> Value {
    let first = Ipv4Addr::new(10, 244, 128, 1).to_bits() + number as u32 * ENDPOINTS_PER_SERVICE;
    let addresses = (first..first + ENDPOINTS_PER_SERVICE).map(Ipv4Addr::from_bits);
    slice(number, &Vec::from_iter(addresses), POD_PORT)
}

async fn measure(implementation: Implementation) -> Result<Vec<Cost>> {
    let mut node = NodeFixture::start().await?;
    let address = node.address()?;
    let listen = || TcpListener::bind((address, 0));
    let backends = [node.in_network(listen)?, node.in_network(listen)?];
    let slice_of =
        |backend: &TcpListener| -> Result<Value> { Ok(slice(CHANGING, &[address], backend.local_addr()?.port())) };
    node.create_many(SERVICES, SERVICE_COUNT, node::service).await?;
    node.create_many(SLICES, CHANGING, idle_slice).await?;
    node.create(SLICES, &slice_of(&backends[0])?).await?;
    if implementation == Implementation::Upstream {
        node.replace_proxy()?;
    }
    let service = node::service_address(CHANGING);
    node.in_network(|| wait_for_connection(service, &backends, 0))?;
    tokio::time::sleep(SETTLE_TIME).await;

    let before = process::cpu(node.proxy_pid)?;
    let mut times = Vec::new();
    for change in 1..=CHANGES {
        let backend = change % backends.len();
        let path = format!("{SLICES}/web-{CHANGING}");
        let patch = BenchRequest::patch(MERGE, &path, &slice_of(&backends[backend])?);
        let started = Instant::now();
        node.connection.succeed(patch).await?;
        node.in_network(|| wait_for_connection(service, &backends, backend))?;
        times.push(millis(started.elapsed()));
        tokio::time::sleep(PAUSE).await;
    }
    let cpu = millis(process::cpu(node.proxy_pid)? - before) / CHANGES as f64;
    let [_, median, _] = comparison::spread(times.into_iter());
    Ok(vec![
        Cost::record(
            "From the write to the first connection to the new endpoint",
            "ms",
            median,
        ),
        Cost::record("CPU of kube-proxy and nft per change", "ms", cpu),
        Cost::record(
            "Memory of kube-proxy",
            "MB",
            process::resident(node.proxy_pid)? as f64 / 1e6,
        ),
    ])
}

/// Connects to the Service until the backend with the index `wanted` gets the connection.
fn wait_for_connection(service: SocketAddr, backends: &[TcpListener], wanted: usize) -> Result<()> {
    let started = Instant::now();
    for backend in backends {
        backend.set_nonblocking(true)?;
    }
    loop {
        let _connection = TcpStream::connect_timeout(&service, CONNECT_TIMEOUT);
        if backends.iter().position(|backend| backend.accept().is_ok()) == Some(wanted) {
            return Ok(());
        }
        ensure!(
            started.elapsed() < FILL_TIME_LIMIT,
            "kube-proxy does not apply the change"
        );
        std::thread::sleep(POLL_INTERVAL);
    }
}
