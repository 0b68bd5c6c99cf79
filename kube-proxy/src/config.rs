//! Flags and the KubeProxyConfiguration file, validated and merged into [`Config`]. Flags override the file.

pub mod dns;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::num::NonZeroU16;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{OsStringValueParser, TypedValueParser as _};
use config_files::ConfigError;
use daemon::cli::LogOptions;
use ipnet::IpNet;
use mutual_tls::TlsFiles;
use serde::Deserialize;

const API_VERSION: &str = "kubeproxy.config.k8s.io/v1alpha1";
const KIND: &str = "KubeProxyConfiguration";
/// Upstream's default.
const HEALTHZ_PORT: u16 = 10256;
const WIREGUARD_PORT: NonZeroU16 = NonZeroU16::new(51820).unwrap();
const MIN_KEY_ROTATION_PERIOD: Duration = Duration::from_secs(10);

/// Node networking: Service IPs, node ports, cluster DNS, the pod network and its CNI configuration.
#[derive(clap::Parser, Clone, Debug)]
#[command(name = "kube-proxy", version = api::features::version())]
pub struct Flags {
    /// Configuration file: a KubeProxyConfiguration of kubeproxy.config.k8s.io/v1alpha1.
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Kubeconfig file with the API server addresses and the client certificate.
    #[arg(long, value_name = "FILE")]
    pub kubeconfig: Option<PathBuf>,
    /// Name of this node. Defaults to the hostname.
    #[arg(long, value_name = "NAME")]
    pub hostname_override: Option<String>,
    /// CIDR of all pods in the cluster; for dual-stack, two CIDRs separated by a comma.
    #[arg(long, value_name = "CIDRS")]
    pub cluster_cidr: Option<String>,
    /// Backend for the service rules; only nftables is supported.
    #[arg(long, value_name = "MODE")]
    pub proxy_mode: Option<String>,
    /// Masquerade all traffic sent to a cluster IP.
    #[arg(long)]
    pub masquerade_all: bool,
    /// Comma-separated CIDRs of the node addresses that accept node port traffic. Defaults to the addresses of the Node
    /// object.
    #[arg(long, value_name = "CIDRS", value_delimiter = ',')]
    pub nodeport_addresses: Option<Vec<String>>,
    /// Address for /healthz, /livez, /readyz and /metrics. Defaults to that of metricsBindAddress, or 0.0.0.0.
    #[arg(long, value_name = "IP")]
    pub bind_address: Option<IpAddr>,
    /// Port for /healthz, /livez, /readyz and /metrics (HTTPS).
    #[arg(long, default_value_t = 10249, value_name = "PORT")]
    pub secure_port: u16,
    /// PEM file with the serving certificate, reloaded when it changes.
    #[arg(long, value_name = "FILE")]
    pub tls_cert_file: Option<PathBuf>,
    /// PEM file with the private key of the serving certificate, reloaded when it changes.
    #[arg(long, value_name = "FILE")]
    pub tls_private_key_file: Option<PathBuf>,
    /// PEM file with the CA that verifies client certificates, reloaded when it changes.
    #[arg(long, value_name = "FILE")]
    pub client_ca_file: Option<PathBuf>,
    /// Directory from which the container runtime reads its CNI configuration; leave empty if another component writes
    /// it.
    // clap's default path parser rejects an empty value.
    #[arg(long, value_name = "DIR", value_parser = OsStringValueParser::new().map(PathBuf::from))]
    pub cni_conf_dir: Option<PathBuf>,
    /// Remove all kernel state that kube-proxy created, then exit.
    #[arg(long)]
    pub cleanup: bool,
    /// Report other firewalls on this host that drop pod traffic, then exit.
    #[arg(long)]
    pub check_firewalls: bool,
    /// Validate the configuration file, then exit.
    #[arg(long, requires = "config")]
    pub check_config: bool,
    /// Logging options.
    #[command(flatten)]
    pub log: LogOptions,
    /// Feature gates.
    #[command(flatten)]
    pub features: daemon::feature_gates::FeatureOptions,
}

#[derive(Clone, Debug)]
pub struct Config {
    pub node_name: String,
    pub kubeconfig: PathBuf,
    /// Certificates of the admin endpoints.
    pub tls: TlsFiles,
    pub cluster_cidrs: Vec<IpNet>,
    /// CIDRs of node port addresses; `None` for the addresses of the Node object.
    pub node_port_addresses: Option<Vec<IpNet>>,
    pub masquerade_all: bool,
    /// The packet mark that requests masquerading.
    pub masquerade_mark: u32,
    /// Minimum interval between syncs.
    pub min_sync_period: Duration,
    /// Upper bound of the retry backoff.
    pub sync_period: Duration,
    /// Directory for state that survives a restart.
    pub state: Option<PathBuf>,
    /// Kernel connection tracking settings.
    pub conntrack: ConntrackConfig,
    /// Address of the admin endpoints.
    pub bind_address: IpAddr,
    /// Health check address for load balancers.
    pub healthz_address: SocketAddr,
    /// Settings that upstream does not have.
    pub network: NodeNetworkConfig,
}

/// The file's `nodeNetwork` section: pod network and DNS, which upstream leaves to other components.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeNetworkConfig {
    /// The runtime's CNI configuration directory; empty if another component writes it.
    pub cni_conf_dir: PathBuf,
    pub mode: NetworkMode,
    pub vxlan_port: u16,
    /// Of pods and tunnel devices. By default it follows the routes to the other nodes.
    pub mtu: Option<u32>,
    pub wireguard: WireguardConfig,
    /// Masquerade traffic that leaves the pod network.
    pub masquerade_pods: bool,
    pub service_proxy: bool,
    pub network_policy: bool,
    /// Announce the addresses of LoadBalancer Services.
    pub load_balancer: bool,
    /// Probe the other nodes, and keep traffic away from those that do not answer.
    pub avoid_unreachable_nodes: bool,
    /// Addresses to serve DNS on, added to `lo`. Empty disables DNS.
    pub dns_addresses: Vec<IpAddr>,
    pub cluster_domain: String,
    /// Lists the upstream resolvers for all other domains.
    pub resolv_conf: PathBuf,
    pub dns: dns::DnsConfig,
}

impl Default for NodeNetworkConfig {
    fn default() -> Self {
        Self {
            cni_conf_dir: "/etc/cni/net.d".into(),
            mode: NetworkMode::Auto,
            vxlan_port: 4789,
            mtu: None,
            wireguard: WireguardConfig::default(),
            masquerade_pods: true,
            service_proxy: true,
            network_policy: true,
            load_balancer: true,
            avoid_unreachable_nodes: true,
            dns_addresses: vec![IpAddr::from([10, 96, 0, 10])],
            cluster_domain: "cluster.local".to_string(),
            resolv_conf: "/etc/resolv.conf".into(),
            dns: dns::DnsConfig::default(),
        }
    }
}

impl NodeNetworkConfig {
    /// The error starts with the key.
    fn validate(&self) -> Result<(), String> {
        if self.mtu.is_some_and(|mtu| !(576..=65_000).contains(&mtu)) {
            return Err("mtu: expected a number from 576 to 65000".to_owned());
        }
        if self.load_balancer && !self.service_proxy {
            return Err("loadBalancer: must be false if serviceProxy is false".to_owned());
        }
        if self
            .wireguard
            .rotation_period()
            .is_some_and(|period| period < MIN_KEY_ROTATION_PERIOD)
        {
            return Err(format!(
                "wireguard.keyRotationPeriod: expected at least {MIN_KEY_ROTATION_PERIOD:?}, or 0s to keep the key"
            ));
        }
        if self.dns_addresses.is_empty() && self.dns != dns::DnsConfig::default() {
            return Err("dns: cluster DNS is off, because dnsAddresses is empty".to_owned());
        }
        self.dns
            .validate(&self.cluster_domain, &self.dns_addresses)
            .map_err(|error| format!("dns.{error}"))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct WireguardConfig {
    pub(crate) port: NonZeroU16,
    key_rotation_period: GoDuration,
    /// Credentials that may annotate this Node.
    pub(crate) kubeconfig: Option<PathBuf>,
}

impl Default for WireguardConfig {
    fn default() -> Self {
        Self {
            port: WIREGUARD_PORT,
            key_rotation_period: GoDuration(Duration::from_hours(7 * 24)),
            kubeconfig: None,
        }
    }
}

impl WireguardConfig {
    pub(crate) fn rotation_period(&self) -> Option<Duration> {
        Some(self.key_rotation_period.0).filter(|period| !period.is_zero())
    }
}

/// How packets reach pods on other nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum NetworkMode {
    /// Plain routes to nodes on the same link, VXLAN to the others.
    #[default]
    Auto,
    /// VXLAN to every node.
    Vxlan,
    /// WireGuard to every node.
    Wireguard,
    /// Left to another component.
    None,
}

/// The file's `conntrack` section. Unset or zero leaves the kernel's setting unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ConntrackConfig {
    /// Tracked connections per CPU core.
    pub max_per_core: Option<u32>,
    /// Lower bound of the table size.
    pub min: Option<u32>,
    tcp_established_timeout: Option<GoDuration>,
    tcp_close_wait_timeout: Option<GoDuration>,
    /// Treat out-of-window packets as part of their connection (default). Otherwise such a packet reaches the client
    /// with the endpoint's own address, and the client resets the connection.
    tcp_be_liberal: Option<bool>,
    udp_timeout: Option<GoDuration>,
    udp_stream_timeout: Option<GoDuration>,
}

impl ConntrackConfig {
    /// The sysctls under `net.netfilter` and their values. Unset fields get upstream's defaults.
    pub(crate) fn sysctls(&self, cores: u32) -> Vec<(&'static str, u64)> {
        let period = |p: &Option<GoDuration>, default: u64| p.as_ref().map_or(default, |p| p.0.as_secs());
        let max = self
            .max_per_core
            .unwrap_or(32_768)
            .saturating_mul(cores)
            .max(self.min.unwrap_or(131_072));
        [
            (
                "nf_conntrack_max",
                if self.max_per_core == Some(0) {
                    0
                } else {
                    u64::from(max)
                },
            ),
            (
                "nf_conntrack_tcp_timeout_established",
                period(&self.tcp_established_timeout, 86_400),
            ),
            (
                "nf_conntrack_tcp_timeout_close_wait",
                period(&self.tcp_close_wait_timeout, 3_600),
            ),
            ("nf_conntrack_udp_timeout", period(&self.udp_timeout, 0)),
            ("nf_conntrack_udp_timeout_stream", period(&self.udp_stream_timeout, 0)),
            (
                "nf_conntrack_tcp_be_liberal",
                u64::from(self.tcp_be_liberal.unwrap_or(true)),
            ),
        ]
        .into_iter()
        .filter(|(_, value)| *value > 0)
        .collect()
    }
}

/// A Go duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
struct GoDuration(Duration);

impl TryFrom<String> for GoDuration {
    type Error = String;
    fn try_from(text: String) -> Result<Self, String> {
        time_formats::duration::parse(&text)
            .map(Self)
            .ok_or_else(|| time_formats::duration::expected(&text))
    }
}

/// Upstream keys that are accepted but have no effect.
const IGNORED_KEYS: [&str; 18] = [
    "bindAddress",
    "bindAddressHardFail",
    "clientConnection.acceptContentTypes",
    "clientConnection.burst",
    "clientConnection.contentType",
    "clientConnection.qps",
    "configSyncPeriod",
    "detectLocal",
    "detectLocalMode",
    "enableProfiling",
    "iptables",
    "ipvs",
    "logging",
    "oomScoreAdj",
    "portRange",
    "showHiddenMetricsForVersion",
    "windowsRunAsService",
    "winkernel",
];

/// The configuration file, without the ignored keys.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct KubeProxyConfiguration {
    client_connection: ClientConnection,
    #[serde(rename = "clusterCIDR")]
    cluster_cidr: String,
    feature_gates: std::collections::BTreeMap<String, bool>,
    hostname_override: String,
    mode: String,
    node_port_addresses: Vec<String>,
    conntrack: ConntrackConfig,
    nftables: NftablesConfig,
    node_network: NodeNetworkConfig,
    healthz_bind_address: Option<String>,
    /// Earlier releases started with any value.
    metrics_bind_address: serde_json::Value,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ClientConnection {
    kubeconfig: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct NftablesConfig {
    masquerade_all: bool,
    masquerade_bit: Option<u8>,
    min_sync_period: Option<GoDuration>,
    sync_period: Option<GoDuration>,
}

/// Validates the file as the daemon does, without requiring credentials.
///
/// # Errors
///
/// If the file is invalid.
pub fn check(flags: &Flags) -> Result<(), ConfigError> {
    let mut flags = flags.clone();
    for path in [
        &mut flags.kubeconfig,
        &mut flags.tls_cert_file,
        &mut flags.tls_private_key_file,
        &mut flags.client_ca_file,
    ] {
        path.get_or_insert_default();
    }
    Config::load(&flags).map(drop)
}

/// Loads only the DNS addresses, without requiring the daemon's other settings.
///
/// # Errors
///
/// If the file is invalid.
pub fn dns_addresses(flags: &Flags) -> Result<Vec<IpAddr>, ConfigError> {
    Ok(KubeProxyConfiguration::load(flags)?.node_network.dns_addresses)
}

/// Loads only the pod CIDRs.
///
/// # Errors
///
/// If the file or the flag is invalid.
pub fn pod_networks(flags: &Flags) -> Result<Vec<IpNet>, ConfigError> {
    cluster_cidrs(flags, &KubeProxyConfiguration::load(flags)?.cluster_cidr)
}

fn cluster_cidrs(flags: &Flags, of_file: &str) -> Result<Vec<IpNet>, ConfigError> {
    let text = flags.cluster_cidr.as_deref().unwrap_or(of_file);
    parse_cidrs("--cluster-cidr", text.split(',').filter(|text| !text.is_empty()))
}

impl KubeProxyConfiguration {
    fn load(flags: &Flags) -> Result<Self, ConfigError> {
        flags.config.as_ref().map_or_else(
            || Ok(Self::default()),
            |path| config_files::load_ignoring(path, API_VERSION, KIND, &IGNORED_KEYS),
        )
    }
}

impl Config {
    /// Reads the configuration file and merges it with the flags.
    ///
    /// # Errors
    ///
    /// One line that names the file or flag, the key and the expected value.
    pub fn load(flags: &Flags) -> Result<Self, ConfigError> {
        let file = KubeProxyConfiguration::load(flags)?;
        flags.features.install_leniently(&file.feature_gates)?;
        Self::merge(flags, file)
    }

    fn merge(flags: &Flags, file: KubeProxyConfiguration) -> Result<Self, ConfigError> {
        let mode = flags.proxy_mode.as_deref().unwrap_or(&file.mode);
        if !matches!(mode, "" | "nftables") {
            let expected = format!("expected nftables, found {mode:?}");
            return Err(match flags.config.clone().filter(|_| flags.proxy_mode.is_none()) {
                Some(path) => ConfigError::Content {
                    path,
                    what: format!("mode: {expected}"),
                },
                None => ConfigError::Usage(format!("--proxy-mode: {expected}")),
            });
        }
        let bit = file.nftables.masquerade_bit.unwrap_or(14);
        if bit > 15 {
            // Calico and Cilium use the upper half of the mark.
            return Err(ConfigError::Usage(format!(
                "nftables.masqueradeBit: expected 0 to 15, found {bit}"
            )));
        }
        let node_ports = flags.nodeport_addresses.as_ref().unwrap_or(&file.node_port_addresses);
        let mut network = file.node_network;
        network
            .validate()
            .map_err(|error| ConfigError::Usage(format!("nodeNetwork.{error}")))?;
        if let Some(dir) = &flags.cni_conf_dir {
            network.cni_conf_dir.clone_from(dir);
        }
        // Set by systemd's StateDirectory=.
        let state = std::env::var_os("STATE_DIRECTORY").map(PathBuf::from);
        let min_sync_period = file
            .nftables
            .min_sync_period
            .map_or(Duration::from_millis(100), |p| p.0);
        Ok(Self {
            node_name: node_name(flags.hostname_override.as_deref().unwrap_or(&file.hostname_override))?,
            kubeconfig: match (&flags.kubeconfig, file.client_connection.kubeconfig.as_str()) {
                (Some(path), _) => path.clone(),
                (None, "") => return Err(missing_flag_error("kubeconfig")),
                (None, path) => path.into(),
            },
            tls: TlsFiles {
                certificate: flags
                    .tls_cert_file
                    .clone()
                    .ok_or_else(|| missing_flag_error("tls-cert-file"))?,
                key: flags
                    .tls_private_key_file
                    .clone()
                    .ok_or_else(|| missing_flag_error("tls-private-key-file"))?,
                ca: flags
                    .client_ca_file
                    .clone()
                    .ok_or_else(|| missing_flag_error("client-ca-file"))?,
            },
            cluster_cidrs: cluster_cidrs(flags, &file.cluster_cidr)?,
            node_port_addresses: match node_ports.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
                [] | ["primary"] => None,
                texts => Some(parse_cidrs("--nodeport-addresses", texts.iter().copied())?),
            },
            masquerade_all: flags.masquerade_all || file.nftables.masquerade_all,
            masquerade_mark: 1 << bit,
            min_sync_period,
            sync_period: file
                .nftables
                .sync_period
                .map_or(Duration::from_secs(30), |p| p.0)
                .max(min_sync_period),
            conntrack: file.conntrack,
            state,
            bind_address: match (flags.bind_address, metrics_address(&file.metrics_bind_address)) {
                // A wildcard flag only selects the IP family, so it does not lift the file's restriction.
                (Some(flag), key) if !flag.is_unspecified() || key.is_unspecified() => flag,
                (_, key) => key,
            },
            healthz_address: healthz_address(file.healthz_bind_address.as_deref().unwrap_or_default())?,
            network,
        })
    }
}

/// Only the IP address applies: the support bundle and Prometheus expect the port of `--secure-port`.
fn metrics_address(value: &serde_json::Value) -> IpAddr {
    if value.is_null() {
        return Ipv4Addr::UNSPECIFIED.into();
    }
    if let Some(Ok(address)) = value.as_str().map(healthz_address) {
        return address.ip();
    }
    tracing::error!("metricsBindAddress: expected an IP address, found {value}; using 127.0.0.1");
    Ipv4Addr::LOCALHOST.into()
}

/// Uses the default port if none is given.
fn healthz_address(text: &str) -> Result<SocketAddr, ConfigError> {
    let address = match text {
        "" => Some((Ipv4Addr::UNSPECIFIED, HEALTHZ_PORT).into()),
        text => text
            .parse()
            .ok()
            .or_else(|| Some(SocketAddr::new(text.parse().ok()?, HEALTHZ_PORT))),
    };
    address.ok_or_else(|| {
        ConfigError::Usage(format!(
            "healthzBindAddress: expected an address with or without a port, found {text:?}"
        ))
    })
}

fn missing_flag_error(flag: &str) -> ConfigError {
    ConfigError::Usage(format!("--{flag}: expected a file, but the flag is missing"))
}

fn parse_cidrs<'a>(flag: &str, texts: impl Iterator<Item = &'a str>) -> Result<Vec<IpNet>, ConfigError> {
    let parse = |text: &str| {
        let wrong = |_| ConfigError::Usage(format!("{flag}: expected a CIDR such as 10.244.0.0/16, found {text:?}"));
        text.trim().parse::<IpNet>().map(|net| net.trunc()).map_err(wrong)
    };
    texts.map(parse).collect()
}

/// Derives the name in the same way as the kubelet.
fn node_name(configured: &str) -> Result<String, ConfigError> {
    if !configured.is_empty() {
        return Ok(configured.trim().to_lowercase());
    }
    let host = nix::unistd::gethostname().map_err(|e| ConfigError::Usage(format!("cannot read the hostname: {e}")))?;
    Ok(host.to_string_lossy().trim().to_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;
    use serde_json::{Value, json};

    fn flags(more: &[&str]) -> Flags {
        let arguments = [
            "kube-proxy",
            "--kubeconfig=k",
            "--tls-cert-file=c",
            "--tls-private-key-file=p",
            "--client-ca-file=a",
        ];
        Flags::try_parse_from(arguments.iter().chain(more)).unwrap()
    }

    fn read(more: &[&str], file: Value) -> Result<Config, String> {
        let file = serde_json::from_value(file).map_err(|e| e.to_string())?;
        Config::merge(&flags(more), file).map_err(|e| e.to_string())
    }

    #[test]
    fn defaults_match_upstream() {
        let config = read(&["--hostname-override=N1 "], json!({})).unwrap();
        assert_eq!((config.node_name.as_str(), config.masquerade_mark), ("n1", 0x4000));
        assert_eq!(config.sync_period, Duration::from_secs(30));
        assert!(config.cluster_cidrs.is_empty() && config.node_port_addresses.is_none());
        assert_eq!(config.healthz_address.to_string(), "0.0.0.0:10256");
        assert!(
            config
                .conntrack
                .sysctls(2)
                .contains(&("nf_conntrack_tcp_be_liberal", 1))
        );
        assert_eq!(config.conntrack.sysctls(2)[0], ("nf_conntrack_max", 131_072));
        assert_eq!(config.conntrack.sysctls(8)[0], ("nf_conntrack_max", 262_144));
    }

    #[test]
    fn ignored_upstream_keys_are_accepted() {
        let mut file =
            json!({"apiVersion": API_VERSION, "kind": KIND, "clientConnection": {}, "clusterCIDR": "10.0.0.0/8"});
        for key in IGNORED_KEYS {
            match key.split_once('.') {
                Some((section, key)) => file[section][key] = json!(1),
                None => file[key] = json!({"a": 1}),
            }
        }
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("kube-proxy.yaml");
        let load = |file: &Value| {
            std::fs::write(&path, file.to_string()).unwrap();
            KubeProxyConfiguration::load(&flags(&["--config", path.to_str().unwrap()]))
        };
        assert_eq!(load(&file).unwrap().cluster_cidr, "10.0.0.0/8");
        file["clientConnection"]["qqs"] = json!(1);
        let refused = load(&file).unwrap_err().to_string();
        assert!(refused.contains("clientConnection.qqs: unknown key"), "{refused}");
    }

    #[test]
    fn empty_cni_conf_dir_flag_disables_cni_config() {
        let config = read(&["--cni-conf-dir="], json!({})).unwrap();
        assert_eq!(config.network.cni_conf_dir, PathBuf::new());
    }

    #[test]
    fn flags_override_the_config_file() {
        let file = json!({"clusterCIDR": "10.0.0.0/8", "hostnameOverride": "file", "mode": "nftables",
            "nodePortAddresses": ["192.0.2.0/24"], "conntrack": {"maxPerCore": 0, "udpTimeout": "1m30s"},
            "nftables": {"masqueradeBit": 3, "minSyncPeriod": "1.5s", "syncPeriod": "1s"},
            "nodeNetwork": {"mode": "vxlan", "dnsAddresses": []}});
        let config = read(&["--cluster-cidr=10.244.0.0/16,fd00::/48", "--cni-conf-dir=/x"], file).unwrap();
        assert_eq!(config.node_name, "file");
        assert_eq!(config.cluster_cidrs.len(), 2);
        assert_eq!(config.masquerade_mark, 8);
        assert_eq!(config.sync_period, Duration::from_millis(1500));
        assert_eq!(config.node_port_addresses.unwrap().len(), 1);
        assert_eq!(config.network.mode, NetworkMode::Vxlan);
        assert_eq!(config.network.cni_conf_dir, PathBuf::from("/x"));
        assert!(config.conntrack.sysctls(4).contains(&("nf_conntrack_udp_timeout", 90)));
        assert!(
            !config
                .conntrack
                .sysctls(4)
                .iter()
                .any(|(name, _)| *name == "nf_conntrack_max")
        );
    }

    #[test]
    fn healthz_address_comes_from_the_file() {
        let address = |text: &str| {
            let config = read(
                &[],
                json!({"healthzBindAddress": text, "conntrack": {"tcpBeLiberal": false}}),
            )?;
            assert!(
                !config
                    .conntrack
                    .sysctls(1)
                    .iter()
                    .any(|(name, _)| name.ends_with("liberal"))
            );
            Ok::<_, String>(config.healthz_address.to_string())
        };
        assert_eq!(address("127.0.0.1:80").as_deref(), Ok("127.0.0.1:80"));
        assert_eq!(address("::").as_deref(), Ok("[::]:10256"));
        assert!(address("here").is_err_and(|error| error.starts_with("healthzBindAddress: ")));
    }

    #[test]
    fn errors_name_the_invalid_setting() {
        for (more, file, expected) in [
            (
                &["--proxy-mode=ipvs"][..],
                json!({}),
                "--proxy-mode: expected nftables, found \"ipvs\"",
            ),
            (
                &["--config=proxy.yaml"],
                json!({"mode": "ipvs"}),
                "proxy.yaml: mode: expected nftables, found \"ipvs\"",
            ),
            (
                &[],
                json!({"nodeNetwork": {"mtu": 0}}),
                "nodeNetwork.mtu: expected a number from 576 to 65000",
            ),
            (
                &[],
                json!({"nodeNetwork": {"serviceProxy": false}}),
                "nodeNetwork.loadBalancer: must be false if serviceProxy is false",
            ),
            (
                &[],
                json!({"nodeNetwork": {"wireguard": {"keyRotationPeriod": "1s"}}}),
                "nodeNetwork.wireguard.keyRotationPeriod: expected at least 10s, or 0s to keep the key",
            ),
            (
                &["--cluster-cidr=x"],
                json!({}),
                "--cluster-cidr: expected a CIDR such as 10.244.0.0/16, found \"x\"",
            ),
            (
                &[],
                json!({"nftables": {"masqueradeBit": 16}}),
                "nftables.masqueradeBit: expected 0 to 15, found 16",
            ),
            (
                &[],
                json!({"nftables": {"syncPeriod": "30"}}),
                "expected a duration such as 30s or 1h30m, found \"30\"",
            ),
        ] {
            assert_eq!(read(more, file).unwrap_err(), expected);
        }
    }

    #[test]
    fn invalid_files_are_rejected_in_one_line() {
        let sample = json!({"apiVersion": API_VERSION, "kind": KIND,
            "clusterCIDR": "10.0.0.0/8", "hostnameOverride": "file", "mode": "nftables", "clientConnection": {"kubeconfig": "k"},
            "nodePortAddresses": ["192.0.2.0/24"], "conntrack": {"maxPerCore": 0, "min": 5, "udpTimeout": "1m30s", "tcpBeLiberal": true},
            "nftables": {"masqueradeAll": true, "masqueradeBit": 3, "minSyncPeriod": "1s", "syncPeriod": "30s"},
            "nodeNetwork": {"mode": "vxlan", "vxlanPort": 1, "dnsAddresses": ["10.96.0.10"], "clusterDomain": "c.local"}});
        let refused = config_files::testing::read_invalid_documents(&sample, |file| {
            let flags = flags(&["--config", file.to_str().unwrap()]);
            Config::merge(&flags, KubeProxyConfiguration::load(&flags)?).map(drop)
        });
        assert!(refused > 150, "{refused}");
    }

    #[test]
    fn metrics_bind_address_restricts_the_listener() {
        for (flags, value, expected) in [
            (&[][..], Value::Null, "0.0.0.0"),
            (&[], json!(""), "0.0.0.0"),
            (&[], json!("[::1]:10249"), "::1"),
            (&["--bind-address=::"], Value::Null, "::"),
            (&["--bind-address=::"], json!("[::1]:10249"), "::1"),
            (&[], json!("localhost"), "127.0.0.1"),
            (&["--bind-address=192.0.2.1"], json!("127.0.0.1"), "192.0.2.1"),
        ] {
            let config = read(flags, json!({"metricsBindAddress": value})).unwrap();
            assert_eq!(config.bind_address.to_string(), expected, "{value}");
        }
    }
}
