//! The description of a local cluster and every name and path derived from it.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use ipnet::Ipv4Net;
use keelson_host::cluster::api::ApiClient;
use keelson_host::config::ClusterConfig;
use keelson_host::pki;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::daemons;

/// The last octet of the first node's address; the host has .1.
const FIRST_NODE_OCTET: u8 = 11;
/// The limit for a /24 network.
pub const MAX_NODES: u8 = 200;
/// The largest supported Raft group of API servers.
pub const MAX_CONTROL_PLANES: u8 = 5;

/// The persisted description of a cluster. Everything else derives from it and the directory's path.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct LocalClusterSpec {
    pub nodes: u8,
    /// How many nodes, counting from the first, run the control plane.
    pub control_planes: u8,
    /// The network of the nodes: a /24.
    pub network: Ipv4Net,
    /// Whether the nodes have no egress from this host. Earlier versions lack this key, and their clusters had no
    /// egress.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub isolated: bool,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub disabled: BTreeSet<Component>,
    /// The file given with `--config`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub config: Option<ClusterConfig>,
}

/// A built-in component that an add-on can replace, named as in the cluster configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "camelCase")]
#[value(rename_all = "camelCase")]
pub enum Component {
    PodNetwork,
    NetworkPolicy,
    LoadBalancer,
}

#[derive(Debug, Clone)]
pub struct LocalCluster {
    /// The canonical path of its directory.
    pub dir: PathBuf,
    /// Six hex digits that distinguish it from other clusters on this host.
    pub id: String,
    pub shape: LocalClusterSpec,
    /// Derived from `shape`.
    pub config: ClusterConfig,
}

#[derive(Debug, Clone)]
pub struct LocalNode {
    /// Counted from 1.
    pub number: u8,
    pub name: String,
    pub address: Ipv4Addr,
    pub control_plane: bool,
    pub has_gateway: bool,
    /// The directory that holds the node's private parts of the root file system.
    pub root: PathBuf,
    /// Its network namespace, as in `ip netns`.
    pub namespace: String,
}

/// Six hex digits derived only from the directory's path, so that a partly created cluster can be found and removed.
pub fn id(dir: &Path) -> String {
    let digest = Sha256::digest(dir.as_os_str().as_encoded_bytes());
    digest[..3].iter().map(|byte| format!("{byte:02x}")).collect()
}

impl LocalCluster {
    pub fn new(dir: PathBuf, shape: LocalClusterSpec) -> Self {
        let mut cluster = Self {
            id: id(&dir),
            dir,
            shape,
            config: ClusterConfig::default(),
        };
        cluster.config = super::config::effective(&cluster);
        cluster
    }

    /// Loads the cluster in `dir`, if there is one.
    pub fn load(dir: &Path) -> Result<Option<Self>> {
        let Ok(dir) = dir.canonicalize() else { return Ok(None) };
        let path = dir.join("cluster.json");
        let text = match fs::read(&path) {
            Ok(text) => text,
            Err(e) if e.kind() == ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(e).with_context(|| format!("cannot read {}", path.display())),
        };
        let shape = serde_json::from_slice(&text)
            .with_context(|| format!("{}: invalid cluster description", path.display()))?;
        Ok(Some(Self::new(dir, shape)))
    }

    /// Loads the cluster in `dir`, or fails.
    pub fn existing(dir: &Path) -> Result<Self> {
        Self::load(dir)?.with_context(|| format!("no cluster in {}; create one with `keelson local up`", dir.display()))
    }

    /// A new, unsaved cluster in `dir`, which is created if missing and must be empty.
    pub fn create(dir: &Path, nodes: u8, control_planes: u8) -> Result<Self> {
        fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let dir = dir
            .canonicalize()
            .with_context(|| format!("cannot resolve {}", dir.display()))?;
        let mut entries = fs::read_dir(&dir).with_context(|| format!("cannot read {}", dir.display()))?;
        ensure!(
            entries.next().is_none(),
            "{} is not empty and contains no cluster; choose another directory with --dir",
            dir.display()
        );
        let shape = LocalClusterSpec {
            nodes,
            control_planes,
            network: Ipv4Net::default(),
            isolated: false,
            disabled: BTreeSet::new(),
            config: None,
        };
        Ok(Self::new(dir, shape))
    }

    /// Writes `cluster.json`.
    pub fn save(&self) -> Result<()> {
        let text = serde_json::to_vec_pretty(&self.shape)?;
        Ok(pki::write_private(&self.dir.join("cluster.json"), &text)?)
    }

    /// An API client with administrator credentials.
    pub fn api(&self) -> Result<ApiClient> {
        let servers = self.nodes().into_iter().filter(|node| node.control_plane);
        let servers = servers.map(|node| daemons::for_node(&node)[0].1.to_string()).collect();
        ApiClient::administrator(servers, &self.pki())
    }

    pub fn nodes(&self) -> Vec<LocalNode> {
        (1..=self.shape.nodes).map(|number| self.node(number)).collect()
    }

    /// Finds a node by name or number.
    pub fn find_node(&self, name: &str) -> Result<LocalNode> {
        let Some(node) = self
            .nodes()
            .into_iter()
            .find(|node| node.name == name || node.number.to_string() == name)
        else {
            bail!(
                "node {name} not found; this cluster has {} to {}",
                self.node(1).name,
                self.node(self.shape.nodes).name
            )
        };
        Ok(node)
    }

    pub fn node_address(&self, number: u8) -> Ipv4Addr {
        let [a, b, c, _] = self.shape.network.network().octets();
        Ipv4Addr::new(a, b, c, FIRST_NODE_OCTET + number - 1)
    }

    /// The IPv6 address, in a /64 of the cluster's own, that goes with an IPv4 address in a dual-stack cluster.
    pub fn ipv6_twin(&self, address: Ipv4Addr) -> Option<IpAddr> {
        let [.., subnet, host] = address.octets().map(u16::from);
        let is_dual_stack = self.shape.config.as_ref()?.network.service_cidrs.len() > 1;
        is_dual_stack.then(|| [0xfd6b, 0x6565, 0x6c00, subnet, 0, 0, 0, host].into())
    }

    fn node(&self, number: u8) -> LocalNode {
        let name = self.config.hosts[usize::from(number) - 1].name.clone();
        LocalNode {
            number,
            address: self.node_address(number),
            has_gateway: self.config.components.gateway,
            control_plane: number <= self.shape.control_planes,
            root: self.dir.join("nodes").join(&name),
            namespace: format!("keelson-{}-{number}", self.id),
            name,
        }
    }

    /// The host's own address in the cluster's network.
    pub fn host_address(&self) -> Ipv4Addr {
        self.shape.network.hosts().next().unwrap_or(Ipv4Addr::UNSPECIFIED)
    }

    /// The address range after the nodes', for LoadBalancer Services.
    pub fn service_addresses(&self) -> String {
        let [a, b, c, _] = self.shape.network.network().octets();
        format!("{a}.{b}.{c}.{}-{a}.{b}.{c}.254", FIRST_NODE_OCTET + MAX_NODES)
    }

    /// The bridge that connects the nodes.
    pub fn bridge(&self) -> String {
        format!("kl-{}", self.id)
    }

    /// The host end of a node's veth pair.
    pub fn host_veth(&self, node: &LocalNode) -> String {
        format!("kl-{}-{}", self.id, node.number)
    }

    /// The cgroup of the whole cluster, below the root of each hierarchy.
    pub fn cgroup(&self) -> String {
        format!("keelson-{}", self.id)
    }

    /// The certificate directory.
    pub fn pki(&self) -> PathBuf {
        self.dir.join("pki")
    }

    pub fn kubeconfig(&self) -> PathBuf {
        self.pki().join("admin.kubeconfig")
    }

    /// The input for the cluster's certificates and kubeconfigs.
    pub fn credentials(&self) -> pki::PkiCluster {
        let node = |node: LocalNode| pki::PkiNode {
            name: node.name,
            addresses: [node.address.into()]
                .into_iter()
                .chain(self.ipv6_twin(node.address))
                .collect(),
            control_plane: node.control_plane,
        };
        pki::PkiCluster {
            nodes: self.nodes().into_iter().map(node).collect(),
            other_servers: Vec::new(),
            virtual_address: None,
            api_names: keelson_host::pki::ApiNames::configured(&self.config),
        }
    }
}

impl LocalNode {
    /// A path inside the node's own root.
    pub fn path(&self, inside: &str) -> PathBuf {
        self.root.join(inside)
    }

    /// containerd's socket, as it is reached from the host and from the node.
    pub fn runtime_socket(&self) -> PathBuf {
        self.path("run/containerd/containerd.sock")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster() -> LocalCluster {
        let shape = LocalClusterSpec {
            nodes: 3,
            control_planes: 1,
            network: "172.30.9.0/24".parse().expect("network"),
            isolated: false,
            disabled: BTreeSet::new(),
            config: None,
        };
        LocalCluster::new("/d".into(), shape)
    }

    #[test]
    fn names_fit_the_interface_name_limit() {
        let mut cluster = cluster();
        cluster.shape.nodes = MAX_NODES;
        let cluster = LocalCluster::new(cluster.dir, cluster.shape);
        for node in cluster.nodes() {
            assert!(cluster.host_veth(&node).len() <= 15, "{}", cluster.host_veth(&node));
        }
        assert_eq!(cluster.nodes()[199].address.octets()[3], 210);
    }

    #[test]
    fn derives_addresses_from_the_network() {
        let cluster = cluster();
        assert_eq!(cluster.host_address().to_string(), "172.30.9.1");
        assert_eq!(cluster.credentials().servers(None), ["https://172.30.9.11:6443"]);
        assert_eq!(cluster.find_node("2").expect("node").address.to_string(), "172.30.9.12");
        assert!(cluster.find_node("node-4").is_err());
    }

    #[test]
    fn non_empty_directory_is_rejected() {
        let dir = tempfile::tempdir().expect("dir");
        fs::write(dir.path().join("thesis.txt"), "").expect("write");
        let error = LocalCluster::create(dir.path(), 1, 1)
            .expect_err("not empty")
            .to_string();
        assert!(error.contains("not empty"), "{error}");
    }

    #[test]
    fn saved_cluster_is_loaded() {
        let dir = tempfile::tempdir().expect("dir");
        let cluster = LocalCluster::create(dir.path(), 3, 1).expect("created");
        assert!(LocalCluster::load(dir.path()).expect("nothing").is_none());
        cluster.save().expect("saved");
        assert_eq!(LocalCluster::existing(dir.path()).expect("loaded").shape, cluster.shape);
        fs::write(dir.path().join("cluster.json"), "{}").expect("write");
        assert!(format!("{:#}", LocalCluster::load(dir.path()).expect_err("damaged")).contains("cluster.json"));
    }
}
