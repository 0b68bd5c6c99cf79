//! The configuration's types. `schema.json` documents each key.
//!
//! Unknown keys are errors here too, so that a node never applies only part of a newer release's configuration.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::pki;
use crate::system::configuration::{DOMAIN, POD_CIDR, SERVICE_CIDR};

pub const API_VERSION: &str = "config.keelson.dev/v1";
pub const KIND: &str = "ClusterConfiguration";

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct ClusterConfig {
    pub profile: Profile,
    pub network: Network,
    pub api: ApiSettings,
    pub feature_gates: BTreeMap<String, bool>,
    pub control_plane: ControlPlane,
    pub kubelet: Map<String, Value>,
    pub node_groups: Vec<NodeGroup>,
    pub registries: Registries,
    pub dns: Dns,
    pub load_balancer: LoadBalancer,
    pub acme: Option<Acme>,
    pub components: Components,
    pub ssh: SshSettings,
    pub hosts: Vec<Host>,
}

impl ClusterConfig {
    pub fn is_hardened(&self) -> bool {
        self.profile == Profile::Hardened
    }

    pub fn primary_service_cidr(&self) -> IpNet {
        self.network.service_cidrs.first().copied().unwrap_or_default()
    }

    pub fn dns_address(&self) -> IpAddr {
        self.dns
            .address
            .unwrap_or_else(|| pki::nth_address(self.primary_service_cidr(), 10))
    }

    pub fn issuer(&self) -> String {
        let derived = || format!("https://kubernetes.default.svc.{}", self.network.domain);
        self.api.service_account_issuer.clone().unwrap_or_else(derived)
    }

    pub fn api_names(&self) -> pki::ApiNames {
        let virtual_address = self.api.virtual_address.map(|address| address.to_string());
        pki::ApiNames {
            domain: self.network.domain.clone(),
            kubernetes_address: pki::first_address(self.primary_service_cidr()),
            extra: self.api.extra_names.iter().cloned().chain(virtual_address).collect(),
        }
    }

    pub fn host(&self, name: &str) -> Option<&Host> {
        self.hosts.iter().find(|host| host.name == name)
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Profile {
    #[default]
    Default,
    Hardened,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct Network {
    #[serde(rename = "podCIDRs")]
    pub pod_cidrs: Vec<IpNet>,
    #[serde(rename = "serviceCIDRs")]
    pub service_cidrs: Vec<IpNet>,
    #[serde(rename = "nodeMaskSizeIPv4")]
    pub node_mask_size_ipv4: u8,
    #[serde(rename = "nodeMaskSizeIPv6")]
    pub node_mask_size_ipv6: u8,
    pub domain: String,
    pub node_port_range: String,
    pub mode: String,
    pub vxlan_port: u16,
    pub wireguard: Map<String, Value>,
    pub allow_overlap: bool,
}

impl Default for Network {
    fn default() -> Self {
        Self {
            pod_cidrs: Vec::from_iter(POD_CIDR.parse().ok()),
            service_cidrs: Vec::from_iter(SERVICE_CIDR.parse().ok()),
            node_mask_size_ipv4: 24,
            node_mask_size_ipv6: 64,
            domain: DOMAIN.into(),
            node_port_range: "30000-32767".into(),
            mode: "auto".into(),
            vxlan_port: 4789,
            wireguard: Map::new(),
            allow_overlap: false,
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct ApiSettings {
    pub extra_names: Vec<String>,
    pub virtual_address: Option<IpAddr>,
    pub service_account_issuer: Option<String>,
    /// The keys of [`OIDC_FLAGS`], and `ca`.
    pub oidc: BTreeMap<String, String>,
    pub audit: Option<Audit>,
}

/// The keys of `api.oidc` that are flags of kube-apiserver.
pub const OIDC_FLAGS: [(&str, &str); 7] = [
    ("issuerURL", "--oidc-issuer-url"),
    ("clientID", "--oidc-client-id"),
    ("usernameClaim", "--oidc-username-claim"),
    ("usernamePrefix", "--oidc-username-prefix"),
    ("groupsClaim", "--oidc-groups-claim"),
    ("groupsPrefix", "--oidc-groups-prefix"),
    ("consoleClientID", "--console-client-id"),
];

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct Audit {
    pub policy: Option<Value>,
    pub log_path: String,
    pub max_age: u32,
    pub max_backups: u32,
    pub max_size: u32,
}

impl Default for Audit {
    fn default() -> Self {
        Self {
            policy: None,
            log_path: "/var/log/kube-apiserver/audit.log".into(),
            max_age: 30,
            max_backups: 10,
            max_size: 100,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct ControlPlane {
    pub run_workloads: bool,
}

impl Default for ControlPlane {
    fn default() -> Self {
        Self { run_workloads: true }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NodeGroup {
    pub nodes: Vec<String>,
    pub labels: BTreeMap<String, String>,
    pub taints: Vec<String>,
    pub kubelet: Map<String, Value>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Registries {
    pub mirrors: BTreeMap<String, Mirror>,
    pub configs: BTreeMap<String, RegistryConfig>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Mirror {
    pub endpoint: Vec<String>,
    pub rewrite: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RegistryConfig {
    pub auth: RegistryAuth,
    pub tls: RegistryTls,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RegistryAuth {
    pub username: Option<String>,
    pub password: Option<String>,
    pub auth: Option<String>,
}

/// The keys have k3s' names, but hold PEM text once the configuration is loaded.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RegistryTls {
    pub ca_file: Option<String>,
    pub cert_file: Option<String>,
    pub key_file: Option<String>,
    pub insecure_skip_verify: Option<bool>,
}

/// The lists are in kube-proxy's format.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Dns {
    pub address: Option<IpAddr>,
    pub forwarders: Vec<Value>,
    pub hosts: Vec<Value>,
    pub rewrites: Vec<Value>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LoadBalancer {
    pub pools: Vec<String>,
}

/// Values by the keys of [`ACME_KEYS`].
pub type Acme = BTreeMap<String, String>;

/// Each key of `acme`, and its key in the ConfigMap.
pub const ACME_KEYS: [(&str, &str); 5] = [
    ("email", "email"),
    ("server", "server"),
    ("ca", "ca.crt"),
    ("dnsURL", "dns-url"),
    ("dnsWait", "dns-wait"),
];

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct Components {
    pub pod_network: bool,
    pub service_proxy: bool,
    pub network_policy: bool,
    pub dns: bool,
    pub load_balancer: bool,
    pub gateway: bool,
    pub default_storage_class: bool,
    pub console: bool,
}

impl Default for Components {
    fn default() -> Self {
        Self {
            pod_network: true,
            service_proxy: true,
            network_policy: true,
            dns: true,
            load_balancer: true,
            gateway: true,
            default_storage_class: true,
            console: true,
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct SshSettings {
    pub user: Option<String>,
    pub port: Option<u16>,
    pub key_path: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Host {
    pub name: String,
    pub address: IpAddr,
    pub secondary_address: Option<IpAddr>,
    #[serde(default)]
    pub role: HostRole,
    pub ssh_host: Option<String>,
    #[serde(default)]
    pub ssh: SshSettings,
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    #[serde(default)]
    pub taints: Vec<String>,
    #[serde(default)]
    pub kubelet: Map<String, Value>,
}

impl Host {
    pub fn is_control_plane(&self) -> bool {
        self.role == HostRole::ControlPlane
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum HostRole {
    ControlPlane,
    #[default]
    Worker,
}
