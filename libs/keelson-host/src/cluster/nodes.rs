//! The nodes and API servers of a cluster, as reported by its API.
//!
//! Nodes can join without contacting the first node, so no local node list is complete; this view is always current.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use anyhow::{Result, bail, ensure};
use api::Object;
use api::core::v1::{Endpoints, Node};
use serde_json::Value;

use super::api::{ApiClient, percent_encode};

/// Where running API servers publish their addresses.
pub const API_ENDPOINTS_PATH: &str = "/api/v1/namespaces/default/endpoints/kubernetes";
pub const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterNode {
    pub name: String,
    /// Its internal IP.
    pub address: IpAddr,
    pub control_plane: bool,
    /// Whether its Ready condition is `True`.
    pub is_ready: bool,
    /// Whether its Ready condition is `Unknown`, because the kubelet stopped reporting.
    pub is_silent: bool,
}

impl ClusterNode {
    /// `None` until the node has reported an internal IP.
    pub fn from_object(node: &Node) -> Option<Self> {
        let addresses = node.status.as_ref()?.addresses.as_ref()?;
        let internal = addresses.iter().find(|address| address.type_ == "InternalIP")?;
        Some(Self {
            name: node.name().to_owned(),
            address: internal.address.parse().ok()?,
            control_plane: node.labels().contains_key(CONTROL_PLANE_LABEL),
            is_ready: is_ready(node),
            is_silent: condition(node, "Ready") == Some("Unknown"),
        })
    }

    /// The address of its API server, if it runs one.
    pub fn server(&self) -> String {
        SocketAddr::new(self.address, 6443).to_string()
    }
}

pub async fn get(api: &ApiClient, name: &str) -> Result<Option<Node>> {
    api.get_object(&format!("/api/v1/nodes/{}", percent_encode(name))).await
}

pub async fn list_objects(api: &ApiClient) -> Result<Vec<Node>> {
    api.list_objects("/api/v1/nodes").await
}

/// The status of a condition, such as `True`.
pub fn condition<'a>(node: &'a Node, r#type: &str) -> Option<&'a str> {
    let mut conditions = node.status.as_ref()?.conditions.iter().flatten();
    Some(&conditions.find(|condition| condition.type_ == r#type)?.status)
}

pub fn is_ready(node: &Node) -> bool {
    condition(node, "Ready") == Some("True")
}

pub fn boot_id(node: &Node) -> &str {
    let info = node.status.as_ref().and_then(|status| status.node_info.as_ref());
    info.map_or("", |info| &info.boot_id)
}

pub async fn list(api: &ApiClient) -> Result<Vec<ClusterNode>> {
    let nodes = api.list_objects("/api/v1/nodes").await?;
    let endpoints = api.get(API_ENDPOINTS_PATH).await?;
    Ok(parse_nodes(&nodes, &endpoints))
}

/// Control plane nodes are recognized by their label, which is set a few seconds after startup, or by their API
/// server's endpoint while it runs.
fn parse_nodes(objects: &[Node], endpoints: &Value) -> Vec<ClusterNode> {
    let servers = servers(endpoints);
    let mut nodes: Vec<ClusterNode> = objects.iter().filter_map(ClusterNode::from_object).collect();
    for server in servers {
        // A worker can report a control plane node's address as its own.
        let mut claimants = nodes.iter_mut().filter(|node| node.address == server);
        if let (Some(only), None) = (claimants.next(), claimants.next()) {
            only.control_plane = true;
        }
    }
    nodes
}

/// The addresses of the running API servers.
pub fn servers(endpoints: &Value) -> Vec<IpAddr> {
    let endpoints = Endpoints::from_value(endpoints.clone()).unwrap_or_default();
    let subsets = endpoints.subsets.into_iter().flatten();
    let addresses = subsets.flat_map(|subset| subset.addresses.unwrap_or_default());
    addresses.filter_map(|address| address.ip.parse().ok()).collect()
}

/// Fails if any of these nodes' API servers is not ready, because stopping another could lose quorum.
pub async fn check_servers(api: &ApiClient, machines: &[ClusterNode]) -> Result<()> {
    check_quorum(&server_problems(api, machines).await, &[])
}

/// For each control plane node, why its API server is not ready.
pub type ServerProblems = BTreeMap<String, Option<String>>;

pub async fn server_problems(api: &ApiClient, nodes: &[ClusterNode]) -> ServerProblems {
    let mut problems = ServerProblems::new();
    for node in nodes.iter().filter(|node| node.control_plane) {
        let response = api.at(node.server()).read("/readyz").await;
        problems.insert(node.name.clone(), response.err().map(|error| format!("{error:#}")));
    }
    problems
}

/// Fails unless one API server may restart. Only `skipped` ones may be down, and only if a majority remains.
pub fn check_quorum(servers: &ServerProblems, skipped: &[String]) -> Result<()> {
    let down = Vec::from_iter(
        servers
            .iter()
            .filter_map(|(name, problem)| Some((name, problem.as_ref()?))),
    );
    for (name, problem) in &down {
        ensure!(
            skipped.contains(name),
            "the API server of {name} is not ready: {problem}"
        );
        ensure!(
            servers.len() - down.len() > servers.len() / 2 + 1,
            "restarting an API server while {name} is down would lose quorum; repair or remove it first"
        );
    }
    Ok(())
}

/// Fails if this name or address belongs to another node. `own` is this host's existing node name, if any.
pub(crate) fn check_conflicts(nodes: &[ClusterNode], name: &str, address: IpAddr, own: Option<&str>) -> Result<()> {
    for other in nodes.iter().filter(|other| own != Some(other.name.as_str())) {
        // With the same address, it is this host rejoining.
        if other.name == name && other.address != address && !other.is_silent {
            bail!("the cluster already has a running node named {name}; choose another name with --name");
        }
        if other.name != name && other.address == address {
            bail!(
                "{address} is already the address of node {}; if that node is gone, run `keelson node remove {}` on a control plane node",
                other.name,
                other.name
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn neighbour(name: &str, last: u8, control_plane: bool, ready: &str) -> ClusterNode {
        ClusterNode {
            name: name.into(),
            address: [10, 0, 0, last].into(),
            control_plane,
            is_ready: ready == "True",
            is_silent: ready == "Unknown",
        }
    }

    #[test]
    fn skipped_server_may_be_down_only_while_a_majority_remains() {
        for (total, down, skipped, is_allowed) in [
            (1, 0, 0, true),
            (3, 0, 1, true),
            (3, 1, 1, false),
            (4, 1, 1, false),
            (5, 1, 0, false),
            (5, 1, 1, true),
            (5, 2, 2, false),
        ] {
            let servers = (0..total)
                .map(|index: u8| (index.to_string(), (index < down).then(String::new)))
                .collect();
            let names = Vec::from_iter((0..skipped).map(|index: u8| index.to_string()));
            assert_eq!(
                check_quorum(&servers, &names).is_ok(),
                is_allowed,
                "{total} {down} {skipped}"
            );
        }
    }

    #[test]
    fn control_plane_nodes_are_recognized_by_label_or_endpoint() {
        let node = |name: &str, ip: &str, labels: Value, ready: &str| {
            json!({
                "metadata": { "name": name, "labels": labels },
                "status": {
                    "addresses": [{ "type": "Hostname", "address": name }, { "type": "InternalIP", "address": ip }],
                    "conditions": [{ "type": "Ready", "status": ready }],
                },
            })
        };
        let nodes = [
            node("one", "10.0.0.1", json!({ CONTROL_PLANE_LABEL: "" }), "Unknown"),
            node("two", "10.0.0.2", json!({}), "True"),
            node("three", "10.0.0.3", json!({}), "True"),
            node("impostor", "10.0.0.1", json!({}), "True"),
            json!({ "metadata": { "name": "new" } }),
        ];
        let nodes = nodes.map(|node| Node::from_value(node).unwrap());
        let endpoints = json!({ "subsets": [{ "addresses": [{ "ip": "10.0.0.1" }, { "ip": "10.0.0.2" }] }] });
        let expected = [
            neighbour("one", 1, true, "Unknown"),
            neighbour("two", 2, true, "True"),
            neighbour("three", 3, false, "True"),
            neighbour("impostor", 1, false, "True"),
        ];
        assert_eq!(parse_nodes(&nodes, &endpoints), expected);
    }

    #[test]
    fn conflicting_name_or_address_is_rejected() {
        let all = [
            neighbour("one", 1, true, "False"),
            neighbour("two", 2, false, "Unknown"),
        ];
        for (name, last, own, expected_error) in [
            ("three", 3, None, None),
            ("one", 4, None, Some("a running node named one")),
            ("one", 4, Some("one"), None),
            ("one", 1, None, None),
            ("two", 2, None, None),
            ("two", 5, None, None),
            ("three", 2, None, Some("10.0.0.2 is already the address of node two")),
            (
                "two",
                1,
                Some("two"),
                Some("10.0.0.1 is already the address of node one"),
            ),
        ] {
            let checked = check_conflicts(&all, name, [10, 0, 0, last].into(), own);
            let refused = checked.err().map(|error| error.to_string()).unwrap_or_default();
            assert_eq!(refused.is_empty(), expected_error.is_none(), "{name} {last}: {refused}");
            assert!(refused.contains(expected_error.unwrap_or_default()), "{refused}");
        }
    }
}
