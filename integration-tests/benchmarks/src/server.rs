//! Keelson's kube-apiserver, or upstream's with etcd, as processes on loopback.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use testing::ReservedPort;

use crate::connection::{ApiConnection, ClientCredentials};
use crate::load::BenchRequest;
use crate::pki::BenchPki;
use crate::process::{self, ChildProcess};

const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Upstream's server waits a minute for its watches to end.
const TIME_LIMIT: Duration = Duration::from_secs(180);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Implementation {
    Keelson,
    Upstream,
}

impl Implementation {
    pub fn program(self, name: &str) -> PathBuf {
        match self {
            Self::Keelson => integration_tests::program(name),
            Self::Upstream => testing::tool("kubernetes-optimized").join("bin").join(name),
        }
    }
}

/// Not in /tmp, which may be a tmpfs, where fsync is free.
pub fn data_directory() -> Result<tempfile::TempDir> {
    Ok(tempfile::Builder::new()
        .prefix("keelson-bench-")
        .tempdir_in("/var/tmp")?)
}

/// The ports of an API server and its etcd.
pub struct ServerPorts {
    pub api: ReservedPort,
    /// For clients and for peers.
    pub etcd: [ReservedPort; 2],
}

impl ServerPorts {
    pub fn reserve() -> Self {
        Self {
            api: ReservedPort::reserve(),
            etcd: [ReservedPort::reserve(), ReservedPort::reserve()],
        }
    }
}

/// A new server that has the benchmark namespace.
pub struct ServerFixture {
    pub server: ApiServerProcess,
    pub connection: ApiConnection,
    pub certificates: BenchPki,
    pub directory: tempfile::TempDir,
}

impl ServerFixture {
    pub async fn start(implementation: Implementation) -> Result<Self> {
        Self::start_program(implementation, &implementation.program("kube-apiserver")).await
    }

    pub async fn start_program(implementation: Implementation, program: &Path) -> Result<Self> {
        let directory = data_directory()?;
        let certificates = BenchPki::make(&directory.path().join("pki"))?;
        let credentials = certificates.admin()?;
        let data = directory.path().join("data");
        let mut server = ApiServerProcess::spawn(
            implementation,
            program,
            &certificates,
            &data,
            ServerPorts::reserve(),
            &[],
        )?;
        server.ready(&credentials).await?;
        let connection = ApiConnection::open(server.address(), &credentials).await?;
        crate::prepare(&connection).await?;
        Ok(Self {
            server,
            connection,
            certificates,
            directory,
        })
    }
}

/// Killed on drop.
pub struct ApiServerProcess {
    child: ChildProcess,
    command: Command,
    ports: ServerPorts,
    etcd: Option<ChildProcess>,
}

impl ApiServerProcess {
    /// Starts Keelson's server and returns it with the time that it took to become ready.
    pub async fn start(certificates: &BenchPki, client: &ClientCredentials, data: &Path) -> Result<(Self, Duration)> {
        let started = Instant::now();
        let program = Implementation::Keelson.program("kube-apiserver");
        let mut server = Self::spawn(
            Implementation::Keelson,
            &program,
            certificates,
            data,
            ServerPorts::reserve(),
            &[],
        )?;
        server.ready(client).await?;
        Ok((server, started.elapsed()))
    }

    /// `membership` are flags for the program that has the datastore.
    pub fn spawn(
        implementation: Implementation,
        program: &Path,
        certificates: &BenchPki,
        data: &Path,
        ports: ServerPorts,
        membership: &[String],
    ) -> Result<Self> {
        let data = format!("--data-dir={}", data.display());
        let mut command = Command::new(program);
        command
            .args([
                "--bind-address=127.0.0.1",
                &format!("--secure-port={}", ports.api.number()),
            ])
            .args([
                certificates.file_flag("tls-cert-file", "kube-apiserver.crt"),
                certificates.file_flag("tls-private-key-file", "kube-apiserver.key"),
                certificates.file_flag("client-ca-file", "ca.crt"),
                certificates.file_flag("service-account-key-file", "sa.pub"),
                certificates.file_flag("service-account-signing-key-file", "sa.key"),
            ]);
        let mut etcd = None;
        if implementation == Implementation::Upstream {
            let mut datastore = Command::new(implementation.program("etcd"));
            datastore
                .args(integration_tests::upstream::etcd_flags(&ports.etcd))
                .args([&data, "--quota-backend-bytes=8000000000"])
                .args(membership);
            command
                .args(integration_tests::upstream::api_server_flags(&ports.etcd))
                .arg("--advertise-address=192.0.2.1");
            etcd = Some(ChildProcess::spawn(&mut datastore)?);
        } else {
            command.arg(data).args(membership);
        }
        Ok(Self {
            child: ChildProcess::spawn(&mut command)?,
            command,
            ports,
            etcd,
        })
    }

    pub async fn ready(&mut self, client: &ClientCredentials) -> Result<()> {
        let (started, address) = (Instant::now(), self.address());
        let probe = async || {
            ApiConnection::open(address, client)
                .await?
                .succeed(BenchRequest::get("/readyz", "*/*"))
                .await
        };
        while let Err(error) = probe().await {
            if let Some(status) = self.child.0.try_wait()? {
                bail!("kube-apiserver exited: {status}; set KEELSON_BENCH_LOGS to see its log");
            }
            ensure!(started.elapsed() < TIME_LIMIT, "kube-apiserver is not ready: {error}");
            tokio::time::sleep(POLL_INTERVAL.max(started.elapsed() / 50)).await;
        }
        Ok(())
    }

    /// Stops it with `signal` and starts it again. Returns the time from the start of the new process until it is ready.
    pub async fn restart(&mut self, signal: Signal, client: &ClientCredentials) -> Result<Duration> {
        kill(Pid::from_raw(self.pid().try_into()?), signal)?;
        let signaled = Instant::now();
        while self.child.0.try_wait()?.is_none() {
            ensure!(signaled.elapsed() < TIME_LIMIT, "kube-apiserver did not exit");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let started = Instant::now();
        self.child = ChildProcess::spawn(&mut self.command)?;
        self.ready(client).await?;
        Ok(started.elapsed())
    }

    pub fn implementation(&self) -> Implementation {
        self.etcd
            .as_ref()
            .map_or(Implementation::Keelson, |_| Implementation::Upstream)
    }

    pub fn address(&self) -> SocketAddr {
        self.ports.api.address()
    }

    pub fn etcd_address(&self) -> SocketAddr {
        self.ports.etcd[0].address()
    }

    pub fn pid(&self) -> u32 {
        self.child.0.id()
    }

    /// The server and, for upstream, etcd.
    pub fn pids(&self) -> impl Iterator<Item = u32> {
        std::iter::once(self.pid()).chain(self.etcd.iter().map(|etcd| etcd.0.id()))
    }

    pub fn cpu(&self) -> Result<Duration> {
        self.pids().map(process::cpu).sum()
    }
}
