//! The memory cost of idle connections.

use anyhow::Result;

use crate::connection::{ApiConnection, ClientCredentials};
use crate::load::BenchRequest;
use crate::process::{self, all};
use crate::report::{self, BenchmarkResult, Measurement};
use crate::server::ApiServerProcess;

const CONNECTIONS: usize = 10_000;
const CONCURRENT_HANDSHAKES: usize = 32;

pub async fn measure(server: &ApiServerProcess, credentials: &ClientCredentials) -> Result<()> {
    let before = process::resident(server.pid())?;
    let open = async || -> Result<Vec<ApiConnection>> {
        let mut open = Vec::with_capacity(CONNECTIONS / CONCURRENT_HANDSHAKES + 1);
        for _ in 0..CONNECTIONS.div_ceil(CONCURRENT_HANDSHAKES) {
            let connection = ApiConnection::open(server.address(), credentials).await?;
            // One request, so that the connection's buffers are allocated.
            connection
                .call(BenchRequest::get("/version", "application/json"))
                .await?;
            open.push(connection);
        }
        Ok(open)
    };
    let open = all((0..CONCURRENT_HANDSHAKES).map(|_| open())).await?.concat();
    let memory = process::resident(server.pid())?.saturating_sub(before) as f64 / open.len() as f64;
    report::print(&BenchmarkResult {
        name: "idle connections",
        method: format!(
            "{} HTTP/2 connections over TLS with a client certificate, each after one GET of /version; VmRSS",
            open.len()
        ),
        values: vec![Measurement::new("memory, kB/connection", memory / 1e3, None)],
    });
    Ok(())
}
