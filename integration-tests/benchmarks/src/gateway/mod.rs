//! keelson-gateway compared with nginx: the same clients and backend, one proxy at a time.
//!
//! Everything runs in its own network namespace, with loopback and one more address, since endpoints may not be in
//! 127.0.0.0/8. CPU is the user and system time of the proxy's processes, which stays comparable on a busy machine. See
//! [`proxies::find`] for where nginx comes from.

mod objects;
mod proxies;
mod traffic;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::connection::ApiConnection;
use crate::load::BenchRequest;
use crate::pki::BenchPki;
use crate::process::all;
use crate::report::{self, BenchmarkResult, Measurement};
use crate::server::ApiServerProcess;
use proxies::{ProxyProcess, find};
use traffic::{ClientProtocol, DOWNLOAD_BYTES, HOST, Http1Client, PAGE_BYTES, TrafficPlan, send_requests};

const BACKEND_ADDRESS: &str = "192.0.2.1:8000";
/// For HTTP and HTTPS.
const KEELSON_PORTS: (u16, u16) = (8080, 8443);
const NGINX_PORTS: (u16, u16) = (8081, 8444);

/// The proxies take turns, so that background load affects them equally.
const TURNS: usize = 24;
const REQUESTS_PER_TURN: usize = 5_000;
const WARMUP_REQUESTS: usize = 2_000;
/// Requests per second while latency is measured.
const RATE: u32 = 2_000;
const HANDSHAKES_PER_TURN: usize = 320;
const CONCURRENT_CONNECTS: usize = 32;

/// Starts the proxies and gives them to `benchmark`.
pub async fn measure(benchmark: impl AsyncFnOnce(&[ProxyProcess]) -> Result<()>) -> Result<()> {
    let directory = tempfile::Builder::new().prefix("keelson-bench-").tempdir()?;
    let certificates = BenchPki::make(&directory.path().join("pki"))?;
    let credentials = certificates.admin()?;
    let (server, _) = ApiServerProcess::start(&certificates, &credentials, &directory.path().join("data")).await?;
    let connection = ApiConnection::open(server.address(), &credentials).await?;
    let service: SocketAddr = BACKEND_ADDRESS.parse()?;
    traffic::serve(service).await?;
    objects::shop(&connection, &certificates, service, KEELSON_PORTS).await?;

    let mut proxies = vec![ProxyProcess::keelson(&server, &certificates, service, KEELSON_PORTS)?];
    match find("nginx") {
        Some(program) => {
            let nginx = ProxyProcess::nginx(&program, directory.path(), &certificates, service, NGINX_PORTS)?;
            proxies.push(nginx);
        }
        None => report::remark("nginx was not found and is left out of the comparison; set KEELSON_BENCH_RIVALS"),
    }
    for proxy in &mut proxies {
        proxy.ready().await?;
    }
    benchmark(&proxies).await
}

/// Prints keelson-gateway's result beside that of nginx.
fn print(name: &str, method: String, unit: &str, found: &[f64]) {
    let values = vec![Measurement::new(unit, found[0], found.get(1).copied())];
    report::print(&BenchmarkResult { name, method, values });
}

pub async fn requests(proxies: &[ProxyProcess]) -> Result<()> {
    for (name, speaks, users) in [
        ("a request over HTTP/1.1", ClientProtocol::Http, (32, 1)),
        ("a request over TLS", ClientProtocol::Https, (32, 1)),
        ("a request over HTTP/2 and TLS", ClientProtocol::Http2, (4, 16)),
    ] {
        let load = |requests, pace| TrafficPlan {
            speaks,
            requests,
            users,
            pace,
        };
        let mut before = Vec::new();
        for proxy in proxies {
            send_requests(proxy.address(speaks), load(WARMUP_REQUESTS, Duration::ZERO)).await?;
            before.push(proxy.cpu()?);
        }
        in_turns(proxies, load(REQUESTS_PER_TURN, Duration::ZERO)).await?;
        let mut cpu = Vec::new();
        for (proxy, before) in proxies.iter().zip(before) {
            cpu.push((proxy.cpu()? - before).as_secs_f64() * 1e6 / (TURNS * REQUESTS_PER_TURN) as f64);
        }
        let times = in_turns(proxies, load(REQUESTS_PER_TURN / 10, Duration::from_secs(1) / RATE)).await?;
        let late = Vec::from_iter(
            times
                .iter()
                .map(|times| times[times.len() * 99 / 100].as_secs_f64() * 1e3),
        );
        let method = format!(
            "GET of a page of {PAGE_BYTES} bytes, in {TURNS} turns of {REQUESTS_PER_TURN}, on {} connections that are kept, {} at once on each; user and system time of the proxy",
            users.0, users.1
        );
        print(name, method, "CPU, us", &cpu);
        let method = format!("the same at {RATE} requests per second, from when each was due until its last byte");
        print(&format!("{name}, 99 of 100"), method, "ms", &late);
    }
    Ok(())
}

pub async fn transfers(proxies: &[ProxyProcess]) -> Result<()> {
    for (name, speaks) in [
        ("a large download", ClientProtocol::Http),
        ("a large download over TLS", ClientProtocol::Https),
    ] {
        let download = async |proxy: &ProxyProcess| {
            Http1Client::connect(proxy.address(speaks), speaks)
                .await?
                .download()
                .await
        };
        let cpu = cpu_per_turn(proxies, download).await?;
        let per_gigabyte = Vec::from_iter(cpu.iter().map(|cpu| cpu * 1e12 / DOWNLOAD_BYTES as f64));
        print(
            name,
            format!("GET of {} MiB over HTTP/1.1, in {TURNS} turns", DOWNLOAD_BYTES >> 20),
            "CPU, ms/GB",
            &per_gigabyte,
        );
    }
    let client = async |proxy: &ProxyProcess| {
        for _ in 0..HANDSHAKES_PER_TURN / CONCURRENT_CONNECTS {
            let mut user = Http1Client::connect(proxy.address(ClientProtocol::Https), ClientProtocol::Https).await?;
            ensure!(user.get(HOST, "/").await?, "expected a page");
        }
        Ok(())
    };
    let cpu = cpu_per_turn(proxies, async |proxy| {
        all((0..CONCURRENT_CONNECTS).map(|_| client(proxy))).await.map(drop)
    })
    .await?;
    let rates = Vec::from_iter(cpu.iter().map(|cpu| HANDSHAKES_PER_TURN as f64 / cpu));
    let method = format!("a full TLS 1.3 handshake and one request, in {TURNS} turns of {HANDSHAKES_PER_TURN}");
    print("new TLS connections", method, "per CPU second", &rates);
    Ok(())
}

/// Each proxy's mean CPU time for `work`, in seconds.
async fn cpu_per_turn(proxies: &[ProxyProcess], work: impl AsyncFn(&ProxyProcess) -> Result<()>) -> Result<Vec<f64>> {
    let cpu = || proxies.iter().map(ProxyProcess::cpu).collect::<Result<Vec<_>>>();
    let before = cpu()?;
    for proxy in proxies.iter().cycle().take(TURNS * proxies.len()) {
        work(proxy).await?;
    }
    let used = cpu()?.into_iter().zip(before).map(|(after, before)| after - before);
    Ok(used.map(|used| used.as_secs_f64() / TURNS as f64).collect())
}

/// The sorted latencies of each proxy.
async fn in_turns(proxies: &[ProxyProcess], load: TrafficPlan) -> Result<Vec<Vec<Duration>>> {
    let mut all = vec![Vec::new(); proxies.len()];
    for _ in 0..TURNS {
        for (proxy, times) in proxies.iter().zip(&mut all) {
            times.extend(send_requests(proxy.address(load.speaks), load).await?);
        }
    }
    all.iter_mut().for_each(|times| times.sort_unstable());
    Ok(all)
}

async fn create(connection: &ApiConnection, path: &str, body: serde_json::Value) -> Result<()> {
    let started = Instant::now();
    loop {
        let call = BenchRequest::json(http::Method::POST, path, body.to_string().into());
        let (status, response) = connection.call(call).await?;
        // Custom resources are served a moment after the server is ready.
        if status == http::StatusCode::NOT_FOUND && started.elapsed() < crate::BENCHMARK_TIME_LIMIT {
            tokio::time::sleep(Duration::from_millis(50)).await;
            continue;
        }
        ensure!(
            status.is_success(),
            "POST {path}: {status} {}",
            String::from_utf8_lossy(&response)
        );
        return Ok(());
    }
}
