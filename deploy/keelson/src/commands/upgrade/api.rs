//! API access with this node's kubelet and kube-proxy credentials, which every node has.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use anyhow::{Context, Result, anyhow};
use jiff::Timestamp;
use semver::Version;
use serde_json::Value;

use crate::cluster::api::ApiClient as Client;
use crate::cluster::nodes::{self, ClusterNode};
use crate::node;

const PKI_DIR: &str = "/etc/kubernetes/pki";
const API_PORT: u16 = 6443;

pub struct UpgradeApiClient {
    runtime: tokio::runtime::Runtime,
    /// May read its own node and related objects.
    kubelet: Client,
    /// May read all nodes.
    proxy: Client,
    /// This node's name.
    node: String,
    /// This node's address.
    address: IpAddr,
}

impl UpgradeApiClient {
    pub fn new() -> Result<Self> {
        let machine =
            node::this_node().context("/etc/kubernetes/kubelet.env: --hostname-override or --node-ip is missing")?;
        let client = |daemon: &str| Client::from_kubeconfig(&Path::new(PKI_DIR).join(format!("{daemon}.kubeconfig")));
        Ok(Self {
            runtime: tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .context("cannot start the async runtime")?,
            kubelet: client("kubelet")?,
            proxy: client("kube-proxy")?,
            node: machine.name,
            address: machine.address,
        })
    }

    /// Fails if this node's API server is not ready.
    pub fn check_own_server(&self) -> Result<()> {
        let own = self.kubelet.at(SocketAddr::new(self.address, API_PORT));
        self.runtime.block_on(own.read("/readyz")).map(drop).context("/readyz")
    }

    /// Fails unless this node's kubelet has reported since `start` and the node is ready.
    pub fn check_node(&self, start: Timestamp) -> Result<()> {
        let lease = format!(
            "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/{}",
            self.node
        );
        let lease = self.runtime.block_on(self.kubelet.get(&lease))?;
        let node = format!("/api/v1/nodes/{}", self.node);
        check_node_status(&lease, &self.runtime.block_on(self.kubelet.get(&node))?, start)
    }

    /// The API servers on other nodes, with their versions. Unreachable ones are skipped, since they run nothing that
    /// could be too old.
    pub fn other_servers(&self) -> Result<Vec<(String, Version)>> {
        let endpoints = self.runtime.block_on(self.kubelet.get(nodes::API_ENDPOINTS_PATH))?;
        let others = nodes::servers(&endpoints).into_iter();
        let version = |server: IpAddr| {
            let server = SocketAddr::new(server, API_PORT);
            let answer = self.runtime.block_on(self.kubelet.at(server).get("/version")).ok()?;
            Some((server.to_string(), keelson_version(&answer)?))
        };
        Ok(others
            .filter(|server| *server != self.address)
            .filter_map(version)
            .collect())
    }

    /// All nodes of the cluster, sorted by name.
    pub fn hosts(&self) -> Result<Vec<ClusterNode>> {
        self.runtime.block_on(nodes::list(&self.proxy))
    }

    pub fn is_this_node(&self, host: &ClusterNode) -> bool {
        host.name == self.node
    }

    /// Fails if the API server of any of these nodes is not ready.
    pub fn check_servers(&self, hosts: &[ClusterNode]) -> Result<()> {
        self.runtime.block_on(nodes::check_servers(&self.kubelet, hosts))
    }
}

fn check_node_status(lease: &Value, node: &Value, start: Timestamp) -> Result<()> {
    let renewed = lease["spec"]["renewTime"]
        .as_str()
        .and_then(|time| time.parse::<Timestamp>().ok());
    if renewed.is_none_or(|renewed| renewed < start) {
        return Err(anyhow!("the kubelet has not reported its status yet"));
    }
    let conditions = node["status"]["conditions"]
        .as_array()
        .map(Vec::as_slice)
        .unwrap_or_default();
    match conditions.iter().find(|condition| condition["type"] == "Ready") {
        Some(ready) if ready["status"] == "True" => Ok(()),
        Some(ready) => Err(anyhow!(
            "the node is not ready: {}",
            ready["message"].as_str().unwrap_or_default()
        )),
        None => Err(anyhow!("the node is not ready")),
    }
}

/// The Keelson version in a `/version` response: `v1.35.0+keelson-0.1.0`.
fn keelson_version(answer: &Value) -> Option<Version> {
    answer["gitVersion"].as_str()?.split_once("+keelson-")?.1.parse().ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn node_is_ready_only_after_the_new_kubelet_reports() {
        let start: Timestamp = "2026-01-01T10:00:00Z".parse().expect("a time");
        let lease = |time: &str| json!({"spec": {"renewTime": time}});
        let node = |ready: &str| json!({"status": {"conditions": [{"type": "Ready", "status": ready, "message": "no runtime"}]}});
        for (renewed, ready, complaint) in [
            ("2026-01-01T10:00:00.250000Z", "True", None),
            ("2026-01-01T09:59:59.900000Z", "True", Some("not reported")),
            ("2026-01-01T10:00:01.000000Z", "False", Some("no runtime")),
        ] {
            let judged = check_node_status(&lease(renewed), &node(ready), start).map_err(|error| error.to_string());
            match complaint {
                None => assert_eq!(judged, Ok(())),
                Some(complaint) => assert!(judged.is_err_and(|error| error.contains(complaint)), "{complaint}"),
            }
        }
        assert!(check_node_status(&lease("2026-01-01T10:00:01Z"), &json!({}), start).is_err());
    }

    #[test]
    fn keelson_version_is_parsed_from_git_version() {
        assert_eq!(
            keelson_version(&json!({"gitVersion": "v1.35.0+keelson-0.2.1"})),
            Some(Version::new(0, 2, 1))
        );
        assert_eq!(keelson_version(&json!({"gitVersion": "v1.35.0"})), None);
    }
}
