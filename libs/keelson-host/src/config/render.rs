//! A node's files as a pure function of the configuration, the membership and the node: flags, keys in the daemons'
//! files, and whole files.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::daemons::{API_SERVER, CONTROLLER_MANAGER, DAEMONS, GATEWAY, KUBELET, PROXY, SCHEDULER};
pub(crate) use super::flag_value::FlagValue;
pub(crate) use super::hardened::{SYSCTL_FILE, TMPFILES_FILE};
use super::nodes::NodeSettings;
pub use super::registries::HOSTS_DIR;
use super::{Audit, ClusterConfig, Network, OIDC_FLAGS, extra_args, hardened, http_proxy, registries};
use crate::system::containerd_config::CgroupDriver;

/// Holds the files that the control plane's flags name.
pub const GENERATED_DIR: &str = "/etc/kubernetes/config";

pub(crate) const SCHEDULER_FILE: &str = "/etc/kubernetes/config/scheduler.yaml";
pub const PKI_DIR: &str = "/etc/kubernetes/pki";

/// The description of a cluster node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct NodeDescription {
    /// Its name as a Node object.
    pub name: String,
    /// The address at which other nodes reach it.
    pub address: IpAddr,
    /// Its Raft member ID, if it runs the control plane.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub raft_id: Option<u64>,
    /// The API server through which it joins the Raft group. `None` for the first node, which bootstraps it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub raft_join: Option<String>,
    /// The other API servers, which one with an empty data directory queries before bootstrapping a new cluster. Filled
    /// in from the node list.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub raft_peers: Vec<String>,
}

impl NodeDescription {
    /// A node that knows no other API servers.
    pub fn new(name: &str, address: IpAddr, raft_id: Option<u64>) -> Self {
        Self {
            name: name.to_owned(),
            address,
            raft_id,
            raft_join: None,
            raft_peers: Vec::new(),
        }
    }
}

/// What the files depend on in the host itself.
#[derive(Debug, Default)]
pub struct HostEnvironment {
    pub cgroup_driver: CgroupDriver,
    /// A resolv.conf for pods, if the host's own is unusable for them.
    pub resolv_conf: Option<&'static Path>,
    pub has_default_route: bool,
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
    pub flags: BTreeMap<(&'static str, String), FlagValue>,
    pub keys: BTreeMap<(Document, Vec<String>), Value>,
    /// By path.
    pub files: BTreeMap<String, WholeFile>,
}

impl NodeFiles {
    pub fn new(config: &ClusterConfig, node: &NodeDescription, host: &HostEnvironment) -> Self {
        let mut files = Self::default();
        files.identity(node, host);
        files.base_documents(host);
        files.networks(config);
        files.api_server(config);
        files.controller_manager(config);
        files.proxy(config);
        if config.primary_service_cidr().addr().is_ipv6() {
            for daemon in [API_SERVER, CONTROLLER_MANAGER, SCHEDULER, PROXY] {
                files.set(daemon, "--bind-address", FlagValue::Fallback("::".into()));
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
        if let Some(scheduler) = &config.scheduler {
            files.files.insert(
                SCHEDULER_FILE.into(),
                WholeFile {
                    text: format!("{scheduler:#}\n"),
                    is_private: false,
                },
            );
            files.flag(SCHEDULER, "--config", SCHEDULER_FILE);
        }
        http_proxy::render(config, node, &mut files);
        extra_args::render(config, &mut files);
        if node.raft_id.is_none() {
            files
                .flags
                .retain(|(daemon, _), _| [KUBELET, PROXY, GATEWAY].contains(daemon));
            files.files.retain(|path, _| !path.starts_with(GENERATED_DIR));
        }
        files
    }

    fn identity(&mut self, node: &NodeDescription, host: &HostEnvironment) {
        self.flag(KUBELET, "--hostname-override", &node.name);
        self.flag(PROXY, "--hostname-override", &node.name);
        self.set(KUBELET, "--node-ip", FlagValue::StartsWith(node.address.to_string()));
        if !host.has_default_route {
            // The gateway takes its address from that route.
            self.set(
                GATEWAY,
                "--publish-address",
                FlagValue::Fallback(node.address.to_string()),
            );
        }
        let Some(id) = node.raft_id else { return };
        self.flag(API_SERVER, "--advertise-address", node.address);
        self.flag(API_SERVER, "--raft-id", id);
        self.flag(API_SERVER, "--raft-name", &node.name);
        let member = format!("{id}={}@{}", node.name, SocketAddr::new(node.address, 6443));
        for (flag, value) in [
            ("--raft-members", node.raft_join.is_none().then_some(member)),
            ("--raft-join", node.raft_join.clone()),
            (
                "--raft-peers",
                Some(node.raft_peers.join(",")).filter(|list| !list.is_empty()),
            ),
        ] {
            self.set(API_SERVER, flag, value.map_or(FlagValue::Absent, FlagValue::Exactly));
        }
    }

    fn base_documents(&mut self, host: &HostEnvironment) {
        use Document::{Kubelet, Proxy};
        self.key(Kubelet, &["apiVersion"], "kubelet.config.k8s.io/v1beta1");
        self.key(Kubelet, &["kind"], "KubeletConfiguration");
        self.key(
            Kubelet,
            &["authentication", "x509", "clientCAFile"],
            format!("{PKI_DIR}/ca.crt"),
        );
        self.key(Kubelet, &["tlsCertFile"], format!("{PKI_DIR}/kubelet.crt"));
        self.key(Kubelet, &["tlsPrivateKeyFile"], format!("{PKI_DIR}/kubelet.key"));
        self.key(
            Kubelet,
            &["containerRuntimeEndpoint"],
            "unix:///run/containerd/containerd.sock",
        );
        self.key(Kubelet, &["cgroupRoot"], "/");
        self.key(Kubelet, &["cgroupDriver"], host.cgroup_driver);
        if let Some(path) = host.resolv_conf {
            self.key(Kubelet, &["resolvConf"], path);
        }
        self.key(Proxy, &["apiVersion"], "kubeproxy.config.k8s.io/v1alpha1");
        self.key(Proxy, &["kind"], "KubeProxyConfiguration");
        self.key(Proxy, &["mode"], "nftables");
        // Upstream's kube-proxy ignores the flag when it has a configuration file.
        self.key(
            Proxy,
            &["clientConnection", "kubeconfig"],
            format!("{PKI_DIR}/kube-proxy.kubeconfig"),
        );
    }

    /// The defaults yield, because clusters from before the configuration set their networks in these flags.
    fn networks(&mut self, config: &ClusterConfig) {
        let flags = |config: &ClusterConfig| {
            [
                (
                    API_SERVER,
                    "--service-cluster-ip-range",
                    join(&config.network.service_cidrs),
                ),
                (API_SERVER, "--service-account-issuer", config.issuer()),
                (
                    CONTROLLER_MANAGER,
                    "--service-cluster-ip-range",
                    join(&config.network.service_cidrs),
                ),
                (CONTROLLER_MANAGER, "--cluster-cidr", join(&config.network.pod_cidrs)),
                (CONTROLLER_MANAGER, "--allocate-node-cidrs", "true".to_owned()),
            ]
        };
        for ((daemon, flag, value), (.., default)) in flags(config).into_iter().zip(flags(&ClusterConfig::default())) {
            let kind = if value == default {
                FlagValue::Fallback
            } else {
                FlagValue::Exactly
            };
            self.set(daemon, flag, kind(value));
        }
    }

    fn api_server(&mut self, config: &ClusterConfig) {
        let (network, on) = (&config.network, &config.components);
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
            self.set(API_SERVER, flag, kind(value));
        }
    }

    fn controller_manager(&mut self, config: &ClusterConfig) {
        let (network, default, on) = (&config.network, Network::default(), &config.components);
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
        if let Some(lifetime) = &config.certificate_lifetime {
            self.flag(CONTROLLER_MANAGER, "--cluster-signing-duration", lifetime);
        }
        if config.fast_failover {
            self.flag(CONTROLLER_MANAGER, "--fast-failover", true);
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
                json!(on.dns.then(|| super::dns_address(config)).as_slice()),
                Value::Null,
            ),
            ("mode", json!(mode), json!("auto")),
            (
                "vxlanPort",
                json!(network.vxlan_port),
                json!(Network::default().vxlan_port),
            ),
            ("mtu", json!(network.mtu), Value::Null),
            ("wireguard", json!(network.wireguard), json!({})),
            (
                "masqueradePods",
                json!(network.masquerade_pods.unwrap_or(on.pod_network)),
                json!(true),
            ),
            (
                "avoidUnreachableNodes",
                json!(network.avoid_unreachable_nodes.unwrap_or(true)),
                json!(true),
            ),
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

    fn kubelet(&mut self, config: &ClusterConfig, node: &NodeDescription) {
        if let Some(secondary) = config.host(&node.name).and_then(|host| host.secondary_address) {
            self.flag(KUBELET, "--node-ip", format!("{},{secondary}", node.address));
        }
        self.key(Document::Kubelet, &["clusterDNS"], [super::dns_address(config)]);
        self.key(Document::Kubelet, &["clusterDomain"], &config.network.domain);
        let settings = NodeSettings::new(config, &node.name, node.raft_id.is_some());
        // Pods could be scheduled in the moment before a control plane node adds the taints.
        if !settings.taints.is_empty() {
            self.key(Document::Kubelet, &["registerWithTaints"], &settings.taints);
        }
        for (key, value) in &settings.kubelet {
            self.key(Document::Kubelet, &[key], value);
        }
    }

    /// The contents of a daemon's file on a node where the operator has added nothing.
    pub fn document(&self, document: Document) -> Value {
        let mut content = json!({});
        for ((_, path), value) in self.keys.iter().filter(|((of, _), _)| *of == document) {
            *path.iter().fold(&mut content, |section, name| &mut section[name]) = value.clone();
        }
        content
    }

    /// A daemon's flags on such a node.
    pub fn arguments(&self, daemon: &str) -> BTreeMap<String, String> {
        let flags = self.flags.iter().filter(|((of, _), _)| *of == daemon);
        flags
            .filter_map(|((_, flag), value)| Some((flag.clone(), value.resolve(flag, None)?)))
            .collect()
    }

    pub(super) fn set(&mut self, daemon: &'static str, flag: &str, value: FlagValue) {
        self.flags.insert((daemon, flag.to_owned()), value);
    }

    pub(super) fn flag(&mut self, daemon: &'static str, flag: &'static str, value: impl ToString) {
        self.set(daemon, flag, FlagValue::Exactly(value.to_string()));
    }

    pub(super) fn entries(
        &mut self,
        daemon: &'static str,
        flag: &'static str,
        entries: impl IntoIterator<Item = String>,
    ) {
        let entries = Vec::from_iter(entries);
        if !entries.is_empty() {
            self.set(daemon, flag, FlagValue::Entries(entries));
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
