//! What a configuration means for one node: flags, keys in the daemons' files, and whole files.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use serde::Serialize;
use serde_json::{Value, json};

pub use super::hardened::{SYSCTL_FILE, TMPFILES_FILE};
use super::nodes::NodeSettings;
pub use super::registries::HOSTS_DIR;
use super::{Audit, ClusterConfig, Network, OIDC_FLAGS, hardened, registries};

/// Holds the files that the API server's flags name.
pub const GENERATED_DIR: &str = "/etc/kubernetes/config";

pub const API_SERVER: &str = "kube-apiserver";
pub const CONTROLLER_MANAGER: &str = "kube-controller-manager";
pub const SCHEDULER: &str = "kube-scheduler";
pub const KUBELET: &str = "kubelet";
pub const PROXY: &str = "kube-proxy";
/// In the order in which they restart.
pub const DAEMONS: [&str; 5] = [API_SERVER, CONTROLLER_MANAGER, SCHEDULER, KUBELET, PROXY];

#[derive(Debug, Clone, Copy)]
pub struct NodeIdentity<'a> {
    pub name: &'a str,
    pub address: IpAddr,
    pub control_plane: bool,
}

#[derive(Debug, Clone, PartialEq)]
pub enum FlagValue {
    Exactly(String),
    /// Yields to a value that the operator has set.
    Fallback(String),
    /// Entries of a comma-separated list, to which the operator may add others.
    Entries(Vec<String>),
}

/// A JSON or YAML file that the configuration shares with the operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Document {
    Kubelet,
    Proxy,
    Credentials,
}

impl Document {
    pub fn path(self) -> &'static str {
        match self {
            Self::Kubelet => "/etc/kubernetes/kubelet.yaml",
            Self::Proxy => "/etc/kubernetes/kube-proxy.yaml",
            Self::Credentials => "/var/lib/kubelet/config.json",
        }
    }
}

#[derive(Debug, Clone, PartialEq)]
pub struct WholeFile {
    pub text: String,
    pub is_private: bool,
}

#[derive(Debug, Default, PartialEq)]
pub struct NodeFiles {
    /// By daemon and flag.
    pub flags: BTreeMap<(&'static str, &'static str), FlagValue>,
    pub keys: BTreeMap<(Document, Vec<String>), Value>,
    /// By path.
    pub files: BTreeMap<String, WholeFile>,
}

impl NodeFiles {
    /// For the default configuration, this has only values that a node has without any configuration.
    pub fn new(config: &ClusterConfig, node: NodeIdentity<'_>) -> Self {
        let mut files = Self::default();
        files.api_server(config);
        files.controller_manager(config);
        files.proxy(config);
        if config.primary_service_cidr().addr().is_ipv6() {
            for daemon in [API_SERVER, CONTROLLER_MANAGER, SCHEDULER, PROXY] {
                files
                    .flags
                    .insert((daemon, "--bind-address"), FlagValue::Fallback("::".into()));
            }
        }
        for daemon in DAEMONS {
            let gates = config
                .feature_gates
                .iter()
                .map(|(name, is_on)| format!("{name}={is_on}"));
            files.entries(daemon, "--feature-gates", gates);
        }
        if config.is_hardened() {
            hardened::render(&mut files);
        }
        files.kubelet(config, node);
        registries::render(&config.registries, &mut files);
        if !node.control_plane {
            files.flags.retain(|(daemon, _), _| [KUBELET, PROXY].contains(daemon));
            files.files.retain(|path, _| !path.starts_with(GENERATED_DIR));
        }
        files
    }

    fn api_server(&mut self, config: &ClusterConfig) {
        let (network, on) = (&config.network, &config.components);
        self.flag(API_SERVER, "--service-cluster-ip-range", join(&network.service_cidrs));
        self.flag(API_SERVER, "--service-account-issuer", config.issuer());
        if network.node_port_range != Network::default().node_port_range {
            self.flag(API_SERVER, "--service-node-port-range", &network.node_port_range);
        }
        if !on.console {
            self.flag(API_SERVER, "--enable-console", false);
        }
        let objects = [
            ("dns", on.dns),
            ("gateway", on.gateway),
            ("storage-class", on.default_storage_class),
        ];
        self.entries(API_SERVER, "--skip-default-objects", turned_off(&objects));
        for (key, flag) in OIDC_FLAGS {
            if let Some(value) = json!(config.api.oidc)[key].as_str() {
                self.flag(API_SERVER, flag, value);
            }
        }
        if let Some(ca) = &config.api.oidc.ca {
            let path = self.api_server_file("oidc-ca.crt", ca.clone());
            self.flag(API_SERVER, "--oidc-ca-file", path);
        }
        let Some(audit) = config
            .api
            .audit
            .clone()
            .or_else(|| config.is_hardened().then(Audit::default))
        else {
            return;
        };
        let policy = audit.policy.unwrap_or_else(default_audit_policy);
        let path = self.api_server_file("audit-policy.yaml", format!("{policy:#}\n"));
        let kind = if config.api.audit.is_some() {
            FlagValue::Exactly
        } else {
            FlagValue::Fallback
        };
        for (flag, value) in [
            ("--audit-policy-file", path),
            ("--audit-log-path", audit.log_path),
            ("--audit-log-maxage", audit.max_age.to_string()),
            ("--audit-log-maxbackup", audit.max_backups.to_string()),
            ("--audit-log-maxsize", audit.max_size.to_string()),
        ] {
            self.flags.insert((API_SERVER, flag), kind(value));
        }
    }

    fn controller_manager(&mut self, config: &ClusterConfig) {
        let (network, default, on) = (&config.network, Network::default(), &config.components);
        self.flag(CONTROLLER_MANAGER, "--cluster-cidr", join(&network.pod_cidrs));
        self.flag(
            CONTROLLER_MANAGER,
            "--service-cluster-ip-range",
            join(&network.service_cidrs),
        );
        if network.node_mask_size_ipv4 != default.node_mask_size_ipv4 {
            self.flag(
                CONTROLLER_MANAGER,
                "--node-cidr-mask-size-ipv4",
                network.node_mask_size_ipv4,
            );
        }
        if network.node_mask_size_ipv6 != default.node_mask_size_ipv6 {
            self.flag(
                CONTROLLER_MANAGER,
                "--node-cidr-mask-size-ipv6",
                network.node_mask_size_ipv6,
            );
        }
        let controllers = [
            ("-service-lb-controller", on.load_balancer),
            ("-gateway-addresses-controller", on.gateway),
            ("-host-owners-controller", on.gateway),
            ("-acme-controller", on.gateway),
        ];
        self.entries(CONTROLLER_MANAGER, "--controllers", turned_off(&controllers));
    }

    fn proxy(&mut self, config: &ClusterConfig) {
        let (network, on, dns) = (&config.network, &config.components, &config.dns);
        self.key(Document::Proxy, &["clusterCIDR"], join(&network.pod_cidrs));
        if network.pod_cidrs.iter().any(|cidr| cidr.addr().is_ipv6()) {
            self.key(Document::Proxy, &["healthzBindAddress"], "::");
        }
        let (directory, mode) = if on.pod_network {
            ("/etc/cni/net.d", &*network.mode)
        } else {
            ("", "none")
        };
        // Defaults are left out, because earlier releases reject some of these keys after a rollback.
        for (key, value, default) in [
            ("cniConfDir", json!(directory), Value::Null),
            ("clusterDomain", json!(network.domain), Value::Null),
            (
                "dnsAddresses",
                json!(on.dns.then(|| config.dns_address()).as_slice()),
                Value::Null,
            ),
            ("mode", json!(mode), json!("auto")),
            (
                "vxlanPort",
                json!(network.vxlan_port),
                json!(Network::default().vxlan_port),
            ),
            ("wireguard", json!(network.wireguard), json!({})),
            ("masqueradePods", json!(on.pod_network), json!(true)),
            ("serviceProxy", json!(on.service_proxy), json!(true)),
            ("networkPolicy", json!(on.network_policy), json!(true)),
            ("loadBalancer", json!(on.load_balancer), json!(true)),
        ] {
            if value != default {
                self.key(Document::Proxy, &["nodeNetwork", key], value);
            }
        }
        for (key, entries) in [
            ("forwarders", json!(dns.forwarders)),
            ("hosts", json!(dns.hosts)),
            ("rewrites", json!(dns.rewrites)),
        ] {
            if entries != json!([]) {
                self.key(Document::Proxy, &["nodeNetwork", "dns", key], entries);
            }
        }
    }

    fn kubelet(&mut self, config: &ClusterConfig, node: NodeIdentity<'_>) {
        let secondary = config.host(node.name).and_then(|host| host.secondary_address);
        let secondary = secondary.map(|address| format!(",{address}")).unwrap_or_default();
        self.flag(KUBELET, "--node-ip", format!("{}{secondary}", node.address));
        self.key(Document::Kubelet, &["clusterDNS"], [config.dns_address()]);
        self.key(Document::Kubelet, &["clusterDomain"], &config.network.domain);
        let settings = NodeSettings::new(config, node.name, node.control_plane);
        // Pods could be scheduled in the moment before a control plane node adds the taints.
        if !settings.taints.is_empty() {
            self.key(Document::Kubelet, &["registerWithTaints"], &settings.taints);
        }
        for (key, value) in &settings.kubelet {
            self.key(Document::Kubelet, &[key], value);
        }
    }

    pub(super) fn flag(&mut self, daemon: &'static str, flag: &'static str, value: impl ToString) {
        self.flags.insert((daemon, flag), FlagValue::Exactly(value.to_string()));
    }

    pub(super) fn entries(
        &mut self,
        daemon: &'static str,
        flag: &'static str,
        entries: impl IntoIterator<Item = String>,
    ) {
        let entries = Vec::from_iter(entries);
        if !entries.is_empty() {
            self.flags.insert((daemon, flag), FlagValue::Entries(entries));
        }
    }

    pub(super) fn key(&mut self, document: Document, path: &[&str], value: impl Serialize) {
        self.keys
            .insert((document, path.iter().map(ToString::to_string).collect()), json!(value));
    }

    pub(super) fn private_file(&mut self, path: String, text: String) {
        self.files.insert(path, WholeFile { text, is_private: true });
    }

    /// Returns the file's path. The API server does not run as root, so the file is world-readable.
    pub(super) fn api_server_file(&mut self, name: &str, text: String) -> String {
        let path = format!("{GENERATED_DIR}/{name}");
        self.files.insert(
            path.clone(),
            WholeFile {
                text,
                is_private: false,
            },
        );
        path
    }
}

fn turned_off(switches: &[(&str, bool)]) -> Vec<String> {
    switches
        .iter()
        .filter(|(_, is_on)| !is_on)
        .map(|(name, _)| name.to_string())
        .collect()
}

fn join(networks: &[IpNet]) -> String {
    Vec::from_iter(networks.iter().map(IpNet::to_string)).join(",")
}

/// Logs no request bodies, which may contain secrets.
fn default_audit_policy() -> Value {
    json!({
        "apiVersion": "audit.k8s.io/v1",
        "kind": "Policy",
        "omitStages": ["RequestReceived"],
        "rules": [
            {"level": "None", "nonResourceURLs": ["/healthz*", "/livez*", "/readyz*"]},
            {"level": "None", "verbs": ["get", "update", "patch"], "resources": [{"group": "coordination.k8s.io", "resources": ["leases"]}]},
            {"level": "None", "verbs": ["create", "patch"], "resources": [{"group": "", "resources": ["events"]}, {"group": "events.k8s.io"}]},
            {"level": "None", "verbs": ["get"], "userGroups": ["system:nodes"], "resources": [{"group": "rbac.authorization.k8s.io"}]},
            {"level": "Metadata"},
        ],
    })
}
