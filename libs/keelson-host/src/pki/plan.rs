//! Which certificates a cluster needs. No I/O.

use keelson_api::names::{
    ADMINISTRATORS_GROUP, AGENTS_GROUP, API_SERVERS_GROUP, CONTROL_PLANE_AGENTS_GROUP, GATEWAYS_GROUP,
};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// The defaults of the cluster configuration.
use keelson_api::configuration::{DOMAIN, SERVICE_CIDR};

/// A certificate to issue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CertificateSpec {
    /// Its path in the certificate directory, without the extension.
    pub file: String,
    /// The Kubernetes user.
    pub common_name: String,
    /// The Kubernetes group.
    pub organization: Option<String>,
    pub dns_names: Vec<String>,
    pub addresses: Vec<IpAddr>,
}

impl CertificateSpec {
    /// Whether an existing certificate satisfies this spec. An administrator certificate in `system:masters`, from
    /// before the administrators group existed, is kept: on servers that do not know the group yet, a new one would
    /// have no permissions.
    pub fn is_satisfied_by(&self, current: &Self) -> bool {
        let is_older = self.organization.as_deref() == Some(ADMINISTRATORS_GROUP)
            && current.organization.as_deref() == Some(SUPERUSERS_GROUP);
        let wanted = match is_older {
            true => &Self {
                organization: current.organization.clone(),
                ..self.clone()
            },
            false => self,
        };
        wanted == current
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PkiNode {
    pub name: String,
    pub addresses: Vec<IpAddr>,
    /// Whether it runs the control plane.
    pub control_plane: bool,
}

/// The inputs that determine the certificates' names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PkiCluster {
    /// The nodes whose certificates are issued here.
    pub nodes: Vec<PkiNode>,
    /// Addresses of the API servers on other nodes.
    pub other_servers: Vec<IpAddr>,
    /// The API's virtual IP.
    pub virtual_address: Option<IpAddr>,
    pub api_names: ApiNames,
}

/// The names that all API servers have in common.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ApiNames {
    /// The cluster's DNS domain, such as `cluster.local`.
    pub domain: String,
    /// The address of the `kubernetes` service.
    pub kubernetes_address: IpAddr,
    /// Further DNS names and IP addresses.
    pub extra: Vec<String>,
}

impl Default for ApiNames {
    fn default() -> Self {
        Self {
            domain: DOMAIN.into(),
            kubernetes_address: super::first_address(SERVICE_CIDR.parse().unwrap_or_default()),
            extra: Vec::new(),
        }
    }
}

/// The control plane daemons that are clients of the API server.
pub const CONTROL_PLANE_CLIENTS: [&str; 2] = ["kube-scheduler", "kube-controller-manager"];
/// The daemons that run on every node.
pub const NODE_CLIENTS: [&str; 4] = ["kubelet", "kube-proxy", "keelson-gateway", AGENT];
/// The file stem of the agent's credentials.
pub const AGENT: &str = "keelson-agent";
/// The file stem and user of the certificate with which an API server asserts a user's identity to extension API
/// servers.
pub const FRONT_PROXY_CLIENT: &str = "front-proxy-client";
/// The group that bypasses authorization.
const SUPERUSERS_GROUP: &str = "system:masters";
const API_PORT: u16 = 6443;

impl PkiCluster {
    /// Every certificate that this cluster needs: the administrator's, Prometheus', and one for each component on
    /// each node.
    pub(crate) fn certificates(&self) -> Vec<CertificateSpec> {
        let mut specs = vec![
            client_spec("admin", "kubernetes-admin", ADMINISTRATORS_GROUP),
            client_spec("emergency", "kubernetes-emergency", SUPERUSERS_GROUP),
            client_spec("prometheus", "prometheus", "system:monitoring"),
        ];
        for node in &self.nodes {
            if node.control_plane {
                specs.push(self.apiserver(node));
                specs.push(component_spec(node, "kube-scheduler", "system:kube-scheduler", None));
                specs.push(component_spec(
                    node,
                    "kube-controller-manager",
                    "system:kube-controller-manager",
                    None,
                ));
                specs.push(CertificateSpec {
                    file: format!("{}/{FRONT_PROXY_CLIENT}", node.name),
                    common_name: FRONT_PROXY_CLIENT.into(),
                    organization: None,
                    dns_names: Vec::new(),
                    addresses: Vec::new(),
                });
            }
            specs.push(component_spec(
                node,
                "kubelet",
                &format!("system:node:{}", node.name),
                Some("system:nodes"),
            ));
            specs.push(component_spec(
                node,
                "kube-proxy",
                "system:kube-proxy",
                Some("system:node-proxier"),
            ));
            specs.push(component_spec(
                node,
                "keelson-gateway",
                "system:keelson-gateway",
                Some(GATEWAYS_GROUP),
            ));
            specs.push(agent_spec(&node.name, node.control_plane));
        }
        specs
    }

    /// The URLs of the API servers, starting with the one on `node`.
    pub fn servers(&self, node: Option<&PkiNode>) -> Vec<String> {
        let mut control_planes: Vec<&PkiNode> = self.nodes.iter().filter(|other| other.control_plane).collect();
        control_planes.sort_by_key(|other| node.is_none_or(|node| node.name != other.name));
        let first_addresses = control_planes.into_iter().filter_map(|other| other.addresses.first());
        first_addresses
            .chain(&self.other_servers)
            .map(|address| format!("https://{}", SocketAddr::new(*address, API_PORT)))
            .collect()
    }

    /// The URLs for administrator kubeconfigs, starting with the virtual IP, if any.
    pub(crate) fn admin_server_urls(&self) -> Vec<String> {
        let own = self
            .virtual_address
            .map(|address| format!("https://{}", SocketAddr::new(address, API_PORT)));
        own.into_iter().chain(self.servers(None)).collect()
    }

    fn apiserver(&self, node: &PkiNode) -> CertificateSpec {
        let mut spec = component_spec(node, "kube-apiserver", "kube-apiserver", Some(API_SERVERS_GROUP));
        for suffix in ["", ".default", ".default.svc"] {
            spec.dns_names.push(format!("kubernetes{suffix}"));
        }
        spec.dns_names
            .push(format!("kubernetes.default.svc.{}", self.api_names.domain));
        spec.addresses.push(self.api_names.kubernetes_address);
        for name in &self.api_names.extra {
            match name.parse() {
                Ok(address) => spec.addresses.push(address),
                Err(_) => spec.dns_names.push(name.clone()),
            }
        }
        let virtual_address = self.virtual_address.filter(|address| !spec.addresses.contains(address));
        spec.addresses.extend(virtual_address);
        spec
    }
}

/// The agent serves with the kubelet's certificate, so its own is only a client's.
pub(crate) fn agent_spec(node: &str, control_plane: bool) -> CertificateSpec {
    let group = if control_plane {
        CONTROL_PLANE_AGENTS_GROUP
    } else {
        AGENTS_GROUP
    };
    client_spec(&format!("{node}/{AGENT}"), &format!("system:{AGENT}:{node}"), group)
}

/// The certificate's file for a file stem. The agent's does not end in `.crt`: after a rollback, release 0.3.0 would find
/// it due, and never renew it.
pub(crate) fn certificate_file(stem: &str) -> String {
    let is_agents = stem.rsplit('/').next() == Some(AGENT);
    format!("{stem}.{}", if is_agents { "pem" } else { "crt" })
}

/// A client-only certificate.
fn client_spec(file: &str, user: &str, group: &str) -> CertificateSpec {
    CertificateSpec {
        file: file.to_owned(),
        common_name: user.to_owned(),
        organization: Some(group.to_owned()),
        dns_names: Vec::new(),
        addresses: Vec::new(),
    }
}

/// A component's certificate on `node`, also valid for serving under the node's names.
fn component_spec(node: &PkiNode, component: &str, user: &str, group: Option<&str>) -> CertificateSpec {
    let mut addresses = node.addresses.clone();
    addresses.push(Ipv4Addr::LOCALHOST.into());
    CertificateSpec {
        file: format!("{}/{component}", node.name),
        common_name: user.to_owned(),
        organization: group.map(str::to_owned),
        dns_names: vec![node.name.clone(), "localhost".into()],
        addresses,
    }
}
