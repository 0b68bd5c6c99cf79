//! A load generator with bounded concurrency.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use http::Method;

use crate::connection::ApiConnection;
use crate::process;
use crate::server::ApiServerProcess;

pub const APPLY: &str = "application/apply-patch+yaml";
pub const MERGE: &str = "application/merge-patch+json";
pub const STRATEGIC: &str = "application/strategic-merge-patch+json";
pub const JSON: &str = "application/json";
pub const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";

pub struct BenchRequest {
    pub method: Method,
    pub path: String,
    pub accept: String,
    /// Empty for none.
    pub content_type: &'static str,
    pub body: Bytes,
}

impl BenchRequest {
    pub fn get(path: &str, accept: &str) -> Self {
        Self {
            method: Method::GET,
            path: path.to_owned(),
            accept: accept.to_owned(),
            content_type: "",
            body: Bytes::new(),
        }
    }

    pub fn patch(kind: &'static str, path: &str, body: &serde_json::Value) -> Self {
        Self {
            content_type: kind,
            ..Self::json(Method::PATCH, path, body.to_string().into())
        }
    }

    pub fn json(method: Method, path: &str, body: Bytes) -> Self {
        Self {
            method,
            body,
            content_type: "application/json",
            ..Self::get(path, "application/json")
        }
    }
}

#[derive(Clone, Copy)]
pub struct LoadPlan {
    pub total: usize,
    /// Concurrent requests, on one connection.
    pub in_flight: usize,
    /// No request starts after this time.
    pub limit: Duration,
}

pub struct LoadResult {
    /// The server's CPU time.
    pub cpu: Duration,
    /// Per-request latencies, sorted.
    latencies: Vec<Duration>,
}

/// Sends the requests that `make` builds from the numbers 0 and up, in a closed loop. Fails if one is rejected.
pub async fn drive(
    server: &ApiServerProcess,
    connection: &ApiConnection,
    plan: LoadPlan,
    make: impl Fn(usize) -> BenchRequest + Sync,
) -> Result<LoadResult> {
    let next = AtomicUsize::new(0);
    let before = server.cpu()?;
    let started = Instant::now();
    let worker = async || -> Result<Vec<Duration>> {
        let mut latencies = Vec::with_capacity(plan.total / plan.in_flight + 1);
        while started.elapsed() < plan.limit {
            let number = next.fetch_add(1, Ordering::Relaxed);
            if number >= plan.total {
                break;
            }
            let call = make(number);
            let sent = Instant::now();
            let (status, response) = connection.call(call).await?;
            latencies.push(sent.elapsed());
            ensure!(
                status.is_success(),
                "request {number}: {status} {}",
                String::from_utf8_lossy(&response)
            );
        }
        Ok(latencies)
    };
    let mut latencies = process::all((0..plan.in_flight).map(|_| worker())).await?.concat();
    let cpu = server.cpu()?.saturating_sub(before);
    ensure!(!latencies.is_empty(), "not one request was made in {:?}", plan.limit);
    latencies.sort_unstable();
    Ok(LoadResult { cpu, latencies })
}

impl LoadResult {
    pub fn requests(&self) -> usize {
        self.latencies.len()
    }

    /// Server CPU per request, in seconds.
    pub fn cpu_per_request(&self) -> f64 {
        self.cpu.as_secs_f64() / self.requests() as f64
    }

    /// The latency quantile, in ms.
    pub fn quantile(&self, share: f64) -> f64 {
        let index = (self.requests() as f64 * share) as usize;
        self.latencies[index.min(self.requests() - 1)].as_secs_f64() * 1e3
    }
}
