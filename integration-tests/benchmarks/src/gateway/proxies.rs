//! keelson-gateway and nginx as processes, each configured to route the same host to the same backend, over plain HTTP
//! and TLS.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use integration_tests::program;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::traffic::{ClientProtocol, HOST, Http1Client};
use crate::BENCHMARK_TIME_LIMIT;
use crate::pki::BenchPki;
use crate::process;
use crate::server::ApiServerProcess;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Stopped on drop.
pub struct ProxyProcess {
    child: Child,
    ports: (u16, u16),
}

/// Finds another proxy's binary in `$KEELSON_BENCH_RIVALS/bin` or on the PATH.
pub fn find(name: &str) -> Option<PathBuf> {
    let configured = std::env::var_os("KEELSON_BENCH_RIVALS").map(|directory| Path::new(&directory).join("bin"));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = configured.into_iter().chain(std::env::split_paths(&path));
    directories
        .map(|directory| directory.join(name))
        .find(|file| file.is_file())
}

impl ProxyProcess {
    /// Starts keelson-gateway. The cluster's objects define its listeners.
    pub fn keelson(
        server: &ApiServerProcess,
        certificates: &BenchPki,
        address: SocketAddr,
        ports: (u16, u16),
    ) -> Result<Self> {
        let mut command = Command::new(program("keelson-gateway"));
        command
            .arg(certificates.kubeconfig_flag("keelson-gateway", server.address())?)
            .args(["--http-address=127.0.0.1:80", "--https-address=127.0.0.1:443"])
            .arg(format!("--publish-address={}", address.ip()));
        Self::start(command, ports)
    }

    /// Starts nginx, with the same added headers as keelson-gateway and with upstream keep-alive.
    pub fn nginx(
        program: &Path,
        directory: &Path,
        certificates: &BenchPki,
        service: SocketAddr,
        ports: (u16, u16),
    ) -> Result<Self> {
        let directory = directory.join("nginx");
        std::fs::create_dir_all(&directory)?;
        let at = directory.display();
        let (certificate, key) = (
            certificates.node_file("kube-apiserver.crt"),
            certificates.node_file("kube-apiserver.key"),
        );
        let text = format!(
            "user root;\nworker_processes auto;\nworker_rlimit_nofile 100000;\ndaemon off;\npid {at}/pid;\n\
             events {{ worker_connections 30000; }}\n\
             http {{\n  access_log off;\n  client_body_temp_path {at}/body;\n  proxy_temp_path {at}/proxy;\n\
             fastcgi_temp_path {at}/fastcgi;\n  uwsgi_temp_path {at}/uwsgi;\n  scgi_temp_path {at}/scgi;\n\
             keepalive_requests 10000000;\n  keepalive_timeout 75s;\n\
             upstream web {{ server {service}; keepalive 256; keepalive_requests 10000000; }}\n\
             server {{\n    listen 127.0.0.1:{};\n    listen 127.0.0.1:{} ssl;\n    http2 on;\n    server_name {HOST};\n\
             ssl_certificate {};\n    ssl_certificate_key {};\n    ssl_session_cache shared:SSL:10m;\n\
             location / {{\n      proxy_pass http://web;\n      proxy_http_version 1.1;\n      proxy_set_header Connection \"\";\n\
             proxy_set_header Host $host;\n      proxy_set_header X-Real-IP $remote_addr;\n\
             proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;\n      proxy_set_header X-Forwarded-Host $host;\n\
             proxy_set_header X-Forwarded-Port $server_port;\n      proxy_set_header X-Forwarded-Proto $scheme;\n    }}\n  }}\n}}\n",
            ports.0,
            ports.1,
            certificate.display(),
            key.display()
        );
        let file = directory.join("nginx.conf");
        std::fs::write(&file, text)?;
        let mut command = Command::new(program);
        command.args([Path::new("-c"), &file, Path::new("-p"), &directory]);
        command.args(["-e", "stderr"]);
        Self::start(command, ports)
    }

    fn start(mut command: Command, ports: (u16, u16)) -> Result<Self> {
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let child = child.spawn().with_context(|| format!("start {command:?}"))?;
        Ok(Self { child, ports })
    }

    /// The listener for this protocol.
    pub fn address(&self, speaks: ClientProtocol) -> SocketAddr {
        let port = match speaks {
            ClientProtocol::Http => self.ports.0,
            ClientProtocol::Https | ClientProtocol::Http2 => self.ports.1,
        };
        (Ipv4Addr::LOCALHOST, port).into()
    }

    /// Waits until it proxies to the backend.
    pub async fn ready(&mut self) -> Result<()> {
        let started = Instant::now();
        for speaks in [ClientProtocol::Http, ClientProtocol::Https] {
            loop {
                if let Ok(mut user) = Http1Client::connect(self.address(speaks), speaks).await
                    && user.get(HOST, "/").await.unwrap_or(false)
                {
                    break;
                }
                if let Some(status) = self.child.try_wait()? {
                    bail!("the proxy exited: {status}");
                }
                ensure!(
                    started.elapsed() < BENCHMARK_TIME_LIMIT,
                    "the proxy does not serve the backend after {BENCHMARK_TIME_LIMIT:?}"
                );
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Its process and its children.
    fn pids(&self) -> Result<Vec<u32>> {
        let own = self.child.id();
        let children = std::fs::read_to_string(format!("/proc/{own}/task/{own}/children"))?;
        let children = children.split_whitespace().filter_map(|number| number.parse().ok());
        Ok(std::iter::once(own).chain(children).collect())
    }

    /// Total CPU time so far.
    pub fn cpu(&self) -> Result<Duration> {
        self.pids()?.into_iter().map(process::cpu).sum()
    }
}

impl Drop for ProxyProcess {
    fn drop(&mut self) {
        // nginx stops its workers on SIGTERM; SIGKILL follows if that takes too long. These calls fail only if the
        // process has exited.
        if let Ok(pid) = self.child.id().try_into() {
            let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
        }
        let started = Instant::now();
        while matches!(self.child.try_wait(), Ok(None)) && started.elapsed() < Duration::from_secs(2) {
            std::thread::sleep(POLL_INTERVAL);
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
