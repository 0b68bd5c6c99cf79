//! kube-scheduler and kube-controller-manager as processes beside an API server.

use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use testing::ReservedPort;

use crate::connection::{ApiConnection, ClientCredentials};
use crate::load::BenchRequest;
use crate::pki::BenchPki;
use crate::process::ChildProcess;
use crate::server::{ApiServerProcess, Implementation};
use crate::{BENCHMARK_TIME_LIMIT, FILL_TIME_LIMIT};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Killed on drop.
pub struct DaemonProcess {
    child: ChildProcess,
    address: SocketAddr,
    metrics: ApiConnection,
}

impl DaemonProcess {
    pub async fn start(
        name: &str,
        flags: &[&str],
        server: &ApiServerProcess,
        certificates: &BenchPki,
        credentials: &ClientCredentials,
    ) -> Result<Self> {
        let port = ReservedPort::reserve();
        let mut command = Command::new(server.implementation().program(name));
        command
            .args(flags)
            .arg("--leader-elect=false")
            .args(["--bind-address=127.0.0.1", &format!("--secure-port={}", port.number())])
            .args([
                certificates.kubeconfig_flag(name, server.address())?,
                certificates.file_flag("tls-cert-file", &format!("{name}.crt")),
                certificates.file_flag("tls-private-key-file", &format!("{name}.key")),
                certificates.file_flag("client-ca-file", "ca.crt"),
            ]);
        let mut probe = "/readyz";
        if server.implementation() == Implementation::Upstream {
            // Its default rate limits would set the pace, and Keelson's daemons have none.
            command.args(["--kube-api-qps=10000", "--kube-api-burst=10000"]);
            if name == "kube-controller-manager" {
                command.arg("--use-service-account-credentials");
                probe = "/healthz";
            }
        }
        let (mut child, address) = (ChildProcess::spawn(&mut command)?, port.address());
        let started = Instant::now();
        let metrics = loop {
            if let Some(status) = child.0.try_wait()? {
                anyhow::bail!("{name} exited: {status}");
            }
            if started.elapsed() > BENCHMARK_TIME_LIMIT {
                anyhow::bail!("{name} is not ready after {BENCHMARK_TIME_LIMIT:?}");
            }
            let ready = async {
                let connection = ApiConnection::open(address, credentials).await?;
                let (status, _) = connection.call(BenchRequest::get(probe, "*/*")).await?;
                ensure!(status.is_success(), "{status}");
                Ok(connection)
            };
            match ready.await {
                Ok(connection) => break connection,
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        };
        Ok(Self {
            child,
            address,
            metrics,
        })
    }

    pub fn pid(&self) -> u32 {
        self.child.0.id()
    }

    /// How many pods a scheduler has bound.
    async fn bound(&self) -> Result<usize> {
        let (status, text) = self.metrics.call(BenchRequest::get("/metrics", "*/*")).await?;
        ensure!(status.is_success(), "{}/metrics: {status}", self.address);
        let text = String::from_utf8_lossy(&text);
        let line = text.lines().find(|line| {
            line.starts_with("scheduler_schedule_attempts_total{") && line.contains(r#"result="scheduled""#)
        });
        let count = line.and_then(|line| line.rsplit(' ').next()?.parse().ok());
        // Upstream has the series only after the first pod.
        Ok(count.unwrap_or(0))
    }

    pub async fn wait_for(&self, bound: usize) -> Result<()> {
        let started = Instant::now();
        loop {
            let now = self.bound().await?;
            if now >= bound {
                return Ok(());
            }
            ensure!(
                started.elapsed() < FILL_TIME_LIMIT,
                "{} pods are still unscheduled after {FILL_TIME_LIMIT:?}",
                bound - now
            );
            // Each poll costs the scheduler CPU time, which is being measured.
            tokio::time::sleep(POLL_INTERVAL.max(started.elapsed() / 10)).await;
        }
    }
}
