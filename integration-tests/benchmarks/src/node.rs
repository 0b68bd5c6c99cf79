//! A one-node local cluster with Keelson's daemons or upstream's. The API server, containerd and the CNI plugins are
//! the same for both.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use http::Method;
use integration_tests::upstream::UpstreamKubelet;
use integration_tests::{Cluster, within};
use serde_json::{Value, json};

use crate::connection::{ApiConnection, ClientCredentials};
use crate::load::BenchRequest;
use crate::process;
use crate::replacements::{Replacements, upstream_line};
use crate::server::Implementation;

pub const NODE: &str = "node-1";
pub const PODS: &str = "/api/v1/namespaces/default/pods";
pub const SERVICES: &str = "/api/v1/namespaces/default/services";
pub const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
pub const IMAGE: &str = "keelson.dev/web:1";
pub const POD_PORT: u16 = 8080;
/// Time for startup work to finish.
pub const SETTLE_TIME: Duration = Duration::from_secs(10);
/// Upstream's default rate limits would set the pace, and Keelson's daemons have none.
const NO_RATE_LIMIT: [&str; 2] = ["--kube-api-qps=10000", "--kube-api-burst=10000"];
const CONCURRENT_WRITES: usize = 32;

pub struct NodeFixture {
    pub connection: ApiConnection,
    pub kubelet_pid: u32,
    pub proxy_pid: u32,
    replacements: Replacements,
    upstream_kubelet: Option<UpstreamKubelet>,
    /// Last, so that it is removed after the replacements have stopped.
    pub cluster: Cluster,
}

impl NodeFixture {
    /// With Keelson's daemons.
    pub async fn start() -> Result<Self> {
        let cluster = Cluster::start(1, 1);
        Ok(Self {
            connection: connect(&cluster).await?,
            kubelet_pid: cluster.pid(NODE, "kubelet"),
            proxy_pid: cluster.pid(NODE, "kube-proxy"),
            replacements: Replacements::default(),
            upstream_kubelet: None,
            cluster,
        })
    }

    /// With the scheduler, controller manager, kubelet and kube-proxy of `implementation`.
    pub async fn with_daemons_of(implementation: Implementation) -> Result<Self> {
        let mut node = Self::start().await?;
        if implementation == Implementation::Upstream {
            for daemon in ["kube-controller-manager", "kube-scheduler"] {
                node.cluster.kill(NODE, daemon);
                let mut line = upstream_line(&node.cluster, NODE, daemon);
                line.extend(NO_RATE_LIMIT.map(String::from));
                line.push("--leader-elect=false".to_owned());
                node.run(daemon, &line)?;
            }
            let kubelet =
                UpstreamKubelet::replace(&node.cluster, NODE, &implementation.program("kubelet"), &NO_RATE_LIMIT);
            node.kubelet_pid = kubelet.pid();
            node.upstream_kubelet = Some(kubelet);
            node.replace_proxy()?;
        }
        Ok(node)
    }

    /// Starts a program on the node, and returns its PID.
    pub fn run(&mut self, name: &str, line: &[String]) -> Result<u32> {
        self.replacements.start(&self.cluster, NODE, name, line)
    }

    pub fn replace_proxy(&mut self) -> Result<()> {
        self.proxy_pid = self.replacements.replace_proxy(&self.cluster, NODE)?;
        Ok(())
    }

    pub fn address(&self) -> Result<Ipv4Addr> {
        Ok(self.cluster.node_address(NODE).parse()?)
    }

    pub fn runtime_pid(&self) -> u32 {
        self.cluster.pid(NODE, "containerd")
    }

    /// Runs blocking work in the node's network namespace.
    pub fn in_network<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let pid = self.runtime_pid();
        tokio::task::block_in_place(|| within(pid, work))
    }

    pub async fn create(&self, path: &str, object: &Value) -> Result<()> {
        let request = BenchRequest::json(Method::POST, path, object.to_string().into());
        self.connection.succeed(request).await.map(drop)
    }

    pub async fn create_many(&self, path: &str, total: usize, object: impl Fn(usize) -> Value) -> Result<()> {
        let worker = async |first: usize| {
            for number in (first..total).step_by(CONCURRENT_WRITES) {
                self.create(path, &object(number)).await?;
            }
            Ok(())
        };
        process::all((0..CONCURRENT_WRITES).map(worker)).await.map(drop)
    }
}

async fn connect(cluster: &Cluster) -> Result<ApiConnection> {
    let pki = cluster.dir().join("pki");
    let config: Value = serde_json::from_slice(&std::fs::read(pki.join("admin.kubeconfig"))?)?;
    let server = config["clusters"][0]["cluster"]["server"].as_str().unwrap_or_default();
    let address = server.trim_start_matches("https://").parse();
    ApiConnection::open(
        address.with_context(|| format!("the server {server:?}"))?,
        &credentials(&pki)?,
    )
    .await
}

pub fn credentials(pki: &Path) -> Result<ClientCredentials> {
    ClientCredentials::load(
        &pki.join("ca.crt"),
        &pki.join("emergency.crt"),
        &pki.join("emergency.key"),
    )
}

/// The cluster IP and port of [`service`].
pub fn service_address(number: usize) -> SocketAddr {
    let first = Ipv4Addr::new(10, 96, 1, 0).to_bits();
    SocketAddr::from((Ipv4Addr::from_bits(first + number as u32), 80))
}

/// A Service without a selector.
pub fn service(number: usize) -> Value {
    let address = service_address(number);
    let port = json!({"port": address.port(), "targetPort": POD_PORT});
    json!({"metadata": {"name": format!("web-{number}")}, "spec": {"clusterIP": address.ip(), "ports": [port]}})
}

/// A Service for [`pod`] of the same number.
pub fn service_of_pod(number: usize) -> Value {
    let mut service = service(number);
    service["spec"]["selector"] = pod(number)["metadata"]["labels"].take();
    service
}

pub fn pod(number: usize) -> Value {
    let name = format!("web-{number}");
    let container = json!({"name": "web", "image": IMAGE, "imagePullPolicy": "Never"});
    json!({
        "metadata": {"name": name, "labels": {"app": name}},
        "spec": {"terminationGracePeriodSeconds": 0, "containers": [container]},
    })
}
