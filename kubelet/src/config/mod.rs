//! Flags and the KubeletConfiguration file, merged into [`KubeletSettings`].

mod drop_ins;
mod duration;
mod file;
mod override_flags;
mod pinning;
mod policies;
mod restrictions;
mod unsupported;

use crate::eviction::EvictionConfig;
use crate::gc;
use config_files::ConfigError;
use jiff::SignedDuration;
use kubelet_base::cpus;
use kubelet_base::threshold;
use kubelet_pods::credential_providers;
use kubelet_pods::credential_providers::config::ProviderConfig;
use kubelet_pods::manifests::remote::{self, StaticPodUrl};
use kubelet_pods::node_address::SecondaryNodeIp;
use kubelet_pods::shutdown::plan::{self, ShutdownPeriods};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

pub use file::{
    KubeletAnonymousAuthentication, KubeletAuthentication, KubeletAuthorization, KubeletAuthorizationMode,
    KubeletConfiguration, KubeletWebhookAuthentication, KubeletWebhookAuthorization, KubeletX509Authentication,
};
pub use override_flags::OverrideFlags;

/// Runs the pods of this node and reports their status.
#[derive(clap::Parser, Clone, Debug)]
#[command(name = "kubelet", version = api::features::version(), about)]
pub struct Flags {
    /// Configuration file of kind KubeletConfiguration (kubelet.config.k8s.io/v1beta1).
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Directory of *.conf files that are merged into the configuration file in lexical order.
    #[arg(long, value_name = "DIR")]
    pub config_dir: Option<PathBuf>,
    /// CredentialProviderConfig file, or a directory of them, for programs that return registry credentials.
    #[arg(long, value_name = "PATH", requires = "image_credential_provider_bin_dir")]
    pub image_credential_provider_config: Option<PathBuf>,
    /// Directory of the image credential provider programs.
    #[arg(long, value_name = "DIR")]
    pub image_credential_provider_bin_dir: Option<PathBuf>,
    /// Kubeconfig file with the API server addresses and the kubelet's credentials.
    #[arg(long, value_name = "FILE", required_unless_present = "write_pause_image")]
    pub kubeconfig: Option<PathBuf>,
    /// Name of the node. Defaults to the hostname.
    #[arg(long, value_name = "NAME")]
    pub hostname_override: Option<String>,
    /// IP address of the node, or one IPv4 and one IPv6 address separated by a comma. Defaults to the source address of
    /// the default route.
    #[arg(long, value_name = "IPS", value_delimiter = ',')]
    pub node_ip: Vec<IpAddr>,
    /// Labels to register the node with: key=value, separated by commas.
    #[arg(long, value_name = "LABELS", value_parser = parse_key_value, value_delimiter = ',')]
    pub node_labels: Vec<(String, String)>,
    /// Taints to register the node with: key=value:effect, separated by commas.
    #[arg(long, value_name = "TAINTS", value_parser = parse_taint, value_delimiter = ',')]
    pub register_with_taints: Vec<api::core::v1::Taint>,
    /// Socket of the container runtime.
    #[arg(long, value_name = "URL")]
    pub container_runtime_endpoint: Option<String>,
    /// Directory of static pod manifests, or a single manifest file.
    #[arg(long, value_name = "PATH")]
    pub pod_manifest_path: Option<PathBuf>,
    /// Directory for pod volumes and other kubelet files.
    #[arg(long, value_name = "DIR", default_value = "/var/lib/kubelet")]
    pub root_dir: PathBuf,
    /// Parent cgroup of the pod cgroups.
    #[arg(long, value_name = "PATH")]
    pub cgroup_root: Option<String>,
    /// Resource settings that override the configuration file.
    #[command(flatten)]
    pub resources: ResourceFlags,
    /// Other settings that override the configuration file.
    #[command(flatten)]
    pub keys: OverrideFlags,
    /// Write the pause image as an archive for `ctr images import`, then exit. Use "-" for standard output.
    #[arg(long, value_name = "FILE")]
    pub write_pause_image: Option<PathBuf>,
    /// Logging options.
    #[command(flatten)]
    pub log: daemon::cli::LogOptions,
    /// Feature gates.
    #[command(flatten)]
    pub features: daemon::feature_gates::FeatureOptions,
}

/// Flags that override resource settings of the configuration file.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct ResourceFlags {
    /// Resources reserved for the operating system, for example cpu=500m,memory=1Gi.
    #[arg(long, value_name = "AMOUNTS", value_parser = parse_key_value, value_delimiter = ',')]
    pub system_reserved: Option<Vec<(String, String)>>,
    /// Resources reserved for the kubelet and the container runtime, for example cpu=500m,memory=1Gi.
    #[arg(long, value_name = "AMOUNTS", value_parser = parse_key_value, value_delimiter = ',')]
    pub kube_reserved: Option<Vec<(String, String)>>,
    /// CPUs reserved for the system and Kubernetes daemons, for example 0-1,4.
    #[arg(long, value_name = "CPUS")]
    pub reserved_cpus: Option<String>,
    /// Hard eviction thresholds, for example memory.available<100Mi,nodefs.available<10%.
    #[arg(long, value_name = "FLOORS", value_parser = parse_threshold, value_delimiter = ',')]
    pub eviction_hard: Option<Vec<(String, String)>>,
    /// Soft eviction thresholds, which apply after a grace period, for example memory.available<300Mi.
    #[arg(long, value_name = "FLOORS", value_parser = parse_threshold, value_delimiter = ',')]
    pub eviction_soft: Option<Vec<(String, String)>>,
    /// How long a soft threshold must be crossed before pods are evicted, for example memory.available=1m30s.
    #[arg(long, value_name = "TIMES", value_parser = parse_key_value, value_delimiter = ',')]
    pub eviction_soft_grace_period: Option<Vec<(String, String)>>,
    /// Amount to reclaim beyond a threshold before eviction stops, for example memory.available=50Mi.
    #[arg(long, value_name = "AMOUNTS", value_parser = parse_key_value, value_delimiter = ',')]
    pub eviction_minimum_reclaim: Option<Vec<(String, String)>>,
    /// How long a pressure condition stays on the node after the pressure has ended.
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub eviction_pressure_transition_period: Option<std::time::Duration>,
    /// Maximum termination grace period, in seconds, for pods evicted because of a soft threshold.
    #[arg(long, value_name = "SECONDS", allow_negative_numbers = true)]
    pub eviction_max_pod_grace_period: Option<i64>,
}

impl ResourceFlags {
    fn apply_to(&self, file: &mut KubeletConfiguration) {
        let maps = [
            (&self.system_reserved, &mut file.system_reserved),
            (&self.kube_reserved, &mut file.kube_reserved),
            (&self.eviction_hard, &mut file.eviction_hard),
            (&self.eviction_soft, &mut file.eviction_soft),
            (&self.eviction_soft_grace_period, &mut file.eviction_soft_grace_period),
            (&self.eviction_minimum_reclaim, &mut file.eviction_minimum_reclaim),
        ];
        for (configured, key) in maps {
            if let Some(configured) = configured {
                *key = configured.iter().cloned().collect();
            }
        }
        if let Some(cpus) = &self.reserved_cpus {
            file.reserved_system_cpus.clone_from(cpus);
        }
        if let Some(period) = self.eviction_pressure_transition_period {
            file.eviction_pressure_transition_period = period;
        }
        if let Some(grace) = self.eviction_max_pod_grace_period {
            file.eviction_max_pod_grace_period = grace;
        }
    }
}

fn parse_threshold(text: &str) -> Result<(String, String), String> {
    let (signal, amount) = text.split_once('<').ok_or("expected signal<amount")?;
    Ok((signal.to_owned(), amount.to_owned()))
}

fn parse_duration(text: &str) -> Result<std::time::Duration, String> {
    time_formats::duration::parse(text).ok_or_else(|| "expected a duration such as 5m0s".to_owned())
}

fn parse_key_value(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("expected key=value")?;
    Ok((key.to_owned(), value.to_owned()))
}

fn parse_taint(text: &str) -> Result<api::core::v1::Taint, String> {
    let (head, effect) = text.rsplit_once(':').ok_or("expected key=value:effect")?;
    if !matches!(effect, "NoSchedule" | "PreferNoSchedule" | "NoExecute") {
        return Err("expected NoSchedule, PreferNoSchedule or NoExecute as effect".into());
    }
    let (key, value) = head.split_once('=').unwrap_or((head, ""));
    let value = Some(value.to_owned()).filter(|value| !value.is_empty());
    Ok(api::core::v1::Taint {
        key: key.to_owned(),
        value,
        effect: effect.to_owned(),
        time_added: None,
    })
}
/// The kubelet's effective configuration.
#[derive(Clone, Debug)]
pub struct KubeletSettings {
    /// The configuration file with the flags applied.
    pub file: KubeletConfiguration,
    /// Keys and flags that request unsupported behaviour.
    pub unserved: Vec<String>,
    /// A message for each restriction with an invalid value.
    pub(crate) invalid_restrictions: Vec<String>,
    pub eviction: EvictionConfig,
    /// The number of CPUs in `reservedSystemCPUs`.
    pub reserved_cpus: u64,
    pub node_name: String,
    pub node_ip: IpAddr,
    /// The node's address in the other family.
    pub second_ip: Option<SecondaryNodeIp>,
    pub labels: BTreeMap<String, String>,
    /// The kubelet's root directory.
    pub root: PathBuf,
    pub kubeconfig: PathBuf,
    /// The URL source of static pods.
    pub remote_pods: Option<StaticPodUrl>,
    pub(crate) policies: policies::NodePolicies,
    pub(crate) credential_providers: Vec<ProviderConfig>,
}

impl KubeletSettings {
    /// Reads the file and applies the flags. Every error is one line that names the key.
    pub fn load(flags: &Flags) -> Result<Self, ConfigError> {
        let (mut file, problems) =
            KubeletConfiguration::read(flags.config.as_deref(), flags.config_dir.as_deref(), &flags.keys)?;
        flags.features.install_leniently(&file.feature_gates)?;
        let mut unserved = problems.unsupported;
        unserved.extend(flags.keys.ignored_flags());
        if let Some(endpoint) = &flags.container_runtime_endpoint {
            file.container_runtime_endpoint = endpoint.clone();
        }
        if let Some(root) = &flags.cgroup_root {
            file.cgroup_root = root.clone();
        }
        if let Some(path) = &flags.pod_manifest_path {
            file.static_pod_path.clone_from(path);
        }
        flags.resources.apply_to(&mut file);
        file.register_with_taints
            .extend(flags.register_with_taints.iter().cloned());
        validate_serving(&file)?;
        for (key, amounts) in [
            ("systemReserved", &file.system_reserved),
            ("kubeReserved", &file.kube_reserved),
        ] {
            for (name, text) in amounts {
                api::quantity::Quantity::parse(text)
                    .map_err(|_| ConfigError::Usage(format!("{key}.{name}: expected a quantity, found {text:?}")))?;
            }
        }
        let thresholds = threshold::parse(threshold::ThresholdSettings {
            hard: &file.eviction_hard,
            soft: &file.eviction_soft,
            grace: &file.eviction_soft_grace_period,
            reclaim: &file.eviction_minimum_reclaim,
        });
        let eviction = EvictionConfig {
            thresholds: thresholds.map_err(ConfigError::Usage)?,
            transition: file
                .eviction_pressure_transition_period
                .try_into()
                .unwrap_or(SignedDuration::MAX),
            max_grace: file.eviction_max_pod_grace_period,
        };
        let reserved_cpus = cpus::parse(&file.reserved_system_cpus)
            .map(|cpus| cpus.len() as u64)
            .ok_or_else(|| {
                let found = &file.reserved_system_cpus;
                ConfigError::Usage(format!(
                    "reservedSystemCPUs: expected a CPU list such as 0-1,4, found {found:?}"
                ))
            })?;
        validate_shutdown(&file)?;
        let kubeconfig = flags
            .kubeconfig
            .clone()
            .ok_or_else(|| ConfigError::Usage("--kubeconfig: expected a file".into()))?;
        let hostname = || {
            nix::unistd::gethostname()
                .ok()
                .map(|name| name.to_string_lossy().to_lowercase())
        };
        let node_name = flags.hostname_override.clone().or_else(hostname).unwrap_or_default();
        if let Some(problem) = api::names::dns1123_subdomain(&node_name).first() {
            return Err(ConfigError::Usage(format!(
                "--hostname-override {node_name:?}: {problem}"
            )));
        }
        let (node_ip, second_ip) = node_addresses(&flags.node_ip)?;
        let labels = flags.node_labels.iter().cloned().collect();
        let remote_pods = remote_pods(&file, &flags.root_dir)?;
        let policies = policies::NodePolicies::new(&file, &mut unserved);
        let credential_providers = match (
            &flags.image_credential_provider_config,
            &flags.image_credential_provider_bin_dir,
        ) {
            (Some(path), Some(programs)) => credential_providers::config::load(path, programs)?,
            _ => Vec::new(),
        };
        Ok(Self {
            policies,
            credential_providers,
            remote_pods,
            file,
            unserved,
            invalid_restrictions: problems.invalid,
            eviction,
            reserved_cpus,
            node_name,
            node_ip,
            second_ip,
            labels,
            root: flags.root_dir.clone(),
            kubeconfig,
        })
    }

    /// The grace periods for node shutdown; empty if graceful shutdown is disabled.
    pub(crate) fn shutdown_periods(&self) -> ShutdownPeriods {
        let file = &self.file;
        let by_priority = file.shutdown_grace_period_by_pod_priority.iter();
        let by_priority: ShutdownPeriods = by_priority
            .map(|period| (period.priority, period.shutdown_grace_period_seconds))
            .collect();
        match by_priority.is_empty() {
            true => plan::periods(
                file.shutdown_grace_period.as_secs(),
                file.shutdown_grace_period_critical_pods.as_secs(),
            ),
            false => by_priority,
        }
    }

    pub(crate) fn static_pod_path(&self) -> Option<&Path> {
        let path = self.file.static_pod_path.as_path();
        Some(path).filter(|path| !path.as_os_str().is_empty())
    }

    pub(crate) fn has_static_pod_source(&self) -> bool {
        self.static_pod_path().is_some() || self.remote_pods.is_some()
    }

    pub(crate) fn image_gc_policy(&self) -> gc::ImageGcPolicy {
        let age = |age: std::time::Duration| SignedDuration::try_from(age).unwrap_or(SignedDuration::MAX);
        gc::ImageGcPolicy {
            high: self.file.image_gc_high_threshold_percent,
            low: self.file.image_gc_low_threshold_percent,
            min_age: age(self.file.image_minimum_gc_age),
            max_age: age(self.file.image_maximum_gc_age),
        }
    }

    /// `containerLogMaxSize` in bytes.
    pub(crate) fn log_max_size(&self) -> Result<u64, ConfigError> {
        let text = &self.file.container_log_max_size;
        let parsed = api::quantity::Quantity::parse(text)
            .ok()
            .and_then(|quantity| u64::try_from(quantity.as_i64()).ok());
        parsed.ok_or_else(|| ConfigError::Usage(format!("containerLogMaxSize: expected a quantity, found {text:?}")))
    }
}

/// Parses `staticPodURL` and `staticPodURLHeader`.
fn remote_pods(file: &KubeletConfiguration, root: &Path) -> Result<Option<StaticPodUrl>, ConfigError> {
    let text = &file.static_pod_url;
    if text.is_empty() {
        return Ok(None);
    }
    let url = text.parse().ok().filter(|url: &http::Uri| {
        let is_http = matches!(url.scheme_str(), Some("http" | "https"));
        is_http && url.host().is_some()
    });
    let url = url.ok_or_else(|| {
        ConfigError::Usage(format!(
            "staticPodURL: expected a URL such as https://example.com/pods, found {text:?}"
        ))
    })?;
    let mut headers = http::HeaderMap::new();
    for (name, values) in &file.static_pod_url_header {
        for value in values {
            let header = name.parse::<http::HeaderName>().ok().zip(value.parse().ok());
            let (name, value) = header.ok_or_else(|| {
                ConfigError::Usage(format!("staticPodURLHeader.{name}: expected a header and its values"))
            })?;
            headers.append(name, value);
        }
    }
    let file = root.join(remote::CACHE_FILE);
    Ok(Some(StaticPodUrl { url, headers, file }))
}

fn validate_shutdown(file: &KubeletConfiguration) -> Result<(), ConfigError> {
    let usage = |text: &str| Err(ConfigError::Usage(text.to_owned()));
    let (whole, critical) = (file.shutdown_grace_period, file.shutdown_grace_period_critical_pods);
    let second = std::time::Duration::from_secs(1);
    match () {
        () if critical > whole => usage("shutdownGracePeriodCriticalPods: expected no more than shutdownGracePeriod"),
        () if !whole.is_zero() && whole < second => usage("shutdownGracePeriod: expected a second or more, or 0s"),
        () if !whole.is_zero() && !file.shutdown_grace_period_by_pod_priority.is_empty() => {
            usage("shutdownGracePeriodByPodPriority: cannot be combined with shutdownGracePeriod")
        }
        () => Ok(()),
    }
}

fn validate_serving(file: &KubeletConfiguration) -> Result<(), ConfigError> {
    let usage = |text: &str| Err(ConfigError::Usage(format!("KubeletConfiguration: {text}")));
    let is_empty = |path: &PathBuf| path.as_os_str().is_empty();
    if is_empty(&file.authentication.x509.client_ca_file) {
        return usage("lacks authentication.x509.clientCAFile: expected a file");
    }
    match (is_empty(&file.tls_cert_file), is_empty(&file.tls_private_key_file)) {
        (true, false) => return usage("tlsPrivateKeyFile without tlsCertFile: expected both or none"),
        (false, true) => return usage("tlsCertFile without tlsPrivateKeyFile: expected both or none"),
        _ => {}
    }
    if file.authentication.anonymous.enabled && file.authorization.mode == KubeletAuthorizationMode::AlwaysAllow {
        return usage(
            "authorization.mode AlwaysAllow with authentication.anonymous.enabled: anybody could run commands in pods",
        );
    }
    Ok(())
}

/// The node's addresses from `--node-ip`, detecting any that are missing.
fn node_addresses(configured: &[IpAddr]) -> Result<(IpAddr, Option<SecondaryNodeIp>), ConfigError> {
    let usage = |text: &str| ConfigError::Usage(format!("--node-ip: {text}"));
    let is_second = |first: IpAddr, second: IpAddr| first.is_ipv4() != second.is_ipv4();
    match configured {
        [] => {
            let default = daemon::address::default_source_address(false)
                .or_else(|| daemon::address::default_source_address(true));
            let first = default.ok_or_else(|| {
                usage("required, because there is no default route to detect the node's address from")
            })?;
            Ok((first, detect_secondary_ip(first)))
        }
        [first] => Ok((*first, detect_secondary_ip(*first))),
        [first, second] if is_second(*first, *second) => Ok((
            *first,
            Some(SecondaryNodeIp {
                ip: *second,
                is_given: true,
            }),
        )),
        _ => Err(usage("expected one address, or an IPv4 and an IPv6 address")),
    }
}

/// The host's address in the other family than `first`.
fn detect_secondary_ip(first: IpAddr) -> Option<SecondaryNodeIp> {
    let ip = daemon::address::default_source_address(first.is_ipv4())?;
    Some(SecondaryNodeIp { ip, is_given: false })
}

#[cfg(test)]
mod tests {
    use super::*;
    use kubelet_base::runtime::driver::CgroupDriver;

    #[test]
    fn config_errors_are_one_line() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let file = directory.path().join("kubelet.yaml");
        let head = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n";
        for (text, expected) in [
            (format!("{head}maxPods: 10\nfoo: 1\n"), "foo"),
            (
                format!("{head}nodeStatusUpdateFrequency: soon\n"),
                "expected a duration",
            ),
            (format!("{head}maxPods: 10\n"), "authentication.x509.clientCAFile"),
            (
                format!("{head}tlsCertFile: c\nauthentication: {{x509: {{clientCAFile: a}}}}\n"),
                "tlsCertFile without",
            ),
            (
                format!(
                    "{head}authentication: {{x509: {{clientCAFile: a}}, anonymous: {{enabled: true}}}}\nauthorization: {{mode: AlwaysAllow}}\n"
                ),
                "anybody",
            ),
            (
                format!("{head}authentication: {{x509: {{clientCAFile: a}}}}\nshutdownGracePeriodCriticalPods: 10s\n"),
                "shutdownGracePeriodCriticalPods: expected no more",
            ),
            (
                "kind: Pod\n".to_owned(),
                "apiVersion: expected kubelet.config.k8s.io/v1beta1",
            ),
        ] {
            std::fs::write(&file, text)?;
            let flags: Flags = clap::Parser::try_parse_from([
                "kubelet".as_ref(),
                "--config".as_ref(),
                file.as_os_str(),
                "--kubeconfig".as_ref(),
                "k".as_ref(),
            ])?;
            let message = KubeletSettings::load(&flags)
                .err()
                .map(|error| error.to_string())
                .unwrap_or_default();
            assert!(message.contains(expected) && !message.contains('\n'), "{message}");
        }
        Ok(())
    }

    /// As written by `kubeadm init` 1.35 to /var/lib/kubelet/config.yaml.
    const KUBEADM: &str = "apiVersion: kubelet.config.k8s.io/v1beta1
authentication:
  anonymous: {enabled: false}
  webhook: {cacheTTL: 0s, enabled: true}
  x509: {clientCAFile: /etc/kubernetes/pki/ca.crt}
authorization:
  mode: Webhook
  webhook: {cacheAuthorizedTTL: 0s, cacheUnauthorizedTTL: 0s}
cgroupDriver: systemd
clusterDNS: [10.96.0.10]
clusterDomain: cluster.local
containerRuntimeEndpoint: ''
cpuManagerReconcilePeriod: 0s
crashLoopBackOff: {}
evictionPressureTransitionPeriod: 0s
fileCheckFrequency: 0s
healthzBindAddress: 127.0.0.1
healthzPort: 10248
httpCheckFrequency: 0s
imageMaximumGCAge: 0s
imageMinimumGCAge: 0s
kind: KubeletConfiguration
logging:
  flushFrequency: 0
  options: {json: {infoBufferSize: '0'}, text: {infoBufferSize: '0'}}
  verbosity: 0
memorySwap: {}
nodeStatusReportFrequency: 0s
nodeStatusUpdateFrequency: 0s
resolvConf: /run/systemd/resolve/resolv.conf
rotateCertificates: true
runtimeRequestTimeout: 0s
shutdownGracePeriod: 0s
shutdownGracePeriodCriticalPods: 0s
staticPodPath: /etc/kubernetes/manifests
streamingConnectionIdleTimeout: 0s
syncFrequency: 0s
volumeStatsAggPeriod: 0s
";

    #[test]
    fn kubeadm_config_is_accepted_and_unsupported_keys_are_listed() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let path = directory.path().join("config.yaml");
        std::fs::write(&path, KUBEADM)?;
        let (file, problems) = KubeletConfiguration::read(Some(&path), None, &OverrideFlags::default())?;
        assert_eq!(problems, file::ConfigProblems::default());
        assert!(file.rotate_certificates);
        validate_serving(&file)?;
        assert_eq!(file.node_status_update_frequency.as_secs(), 10);
        assert_eq!(file.authentication.webhook.cache_ttl.as_secs(), 120);
        assert_eq!(file.authorization.webhook.cache_authorized_ttl.as_secs(), 300);
        assert!(!file.authentication.anonymous.enabled && file.authentication.webhook.enabled);
        assert_eq!(
            file.container_runtime_endpoint,
            "unix:///run/containerd/containerd.sock"
        );
        assert_eq!(file.cgroup_driver, CgroupDriver::Systemd);
        Ok(())
    }

    /// Upstream's defaults, written out.
    const DEFAULTS: &str = "kind: KubeletConfiguration
apiVersion: kubelet.config.k8s.io/v1beta1
cgroupsPerQOS: true
configMapAndSecretChangeDetectionStrategy: Watch
crashLoopBackOff: {maxContainerRestartPeriod: 5m0s}
enforceNodeAllocatable: [pods]
eventBurst: 100
failSwapOn: true
kubeAPIQPS: 50
logging: {flushFrequency: 5s, format: text, options: {json: {infoBufferSize: '0'}, text: {infoBufferSize: '0'}}, verbosity: 0}
seccompDefault: false
streamingConnectionIdleTimeout: 4h0m0s
volumePluginDir: /usr/libexec/kubernetes/kubelet-plugins/volume/exec/
";

    #[test]
    fn explicit_defaults_are_not_reported() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let path = directory.path().join("config.yaml");
        std::fs::write(&path, DEFAULTS)?;
        assert_eq!(
            KubeletConfiguration::read(Some(&path), None, &OverrideFlags::default())?.1,
            file::ConfigProblems::default()
        );
        Ok(())
    }

    #[test]
    fn null_value_means_unset() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let path = directory.path().join("config.yaml");
        let head = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n";
        let read = |text: &str| {
            std::fs::write(&path, format!("{head}{text}"))?;
            anyhow::Ok(KubeletConfiguration::read(
                Some(&path),
                None,
                &OverrideFlags::default(),
            )?)
        };
        let empty = "evictionSoft:\n#  memory.available: 300Mi\nstaticPodPath:\nmaxPods: null\ncgroupsPerQOS:\nauthentication:\n  x509:\n    clientCAFile:\n";
        let (file, problems) = read(empty)?;
        assert_eq!(file.to_configz(), read("")?.0.to_configz());
        assert_eq!(problems, file::ConfigProblems::default());
        assert!(
            read("evictionHard: {memory.available: }\n").is_err(),
            "a floor without an amount"
        );
        Ok(())
    }

    #[test]
    fn flags_override_the_file() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let path = directory.path().join("config.yaml");
        std::fs::write(
            &path,
            "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\nauthentication: {x509: {clientCAFile: a}}\n\
             evictionHard: {memory.available: 1Gi}\nsystemReserved: {cpu: '1'}\nkubeReserved: {cpu: '2'}\n",
        )?;
        let load = |more: &[&str]| {
            let config = format!("--config={}", path.display());
            let all = [
                "kubelet",
                "--kubeconfig=k",
                "--hostname-override=n",
                "--node-ip=192.0.2.1",
                &config,
            ];
            let flags: Flags = clap::Parser::try_parse_from(all.iter().chain(more))?;
            anyhow::Ok(KubeletSettings::load(&flags)?)
        };
        let settings = load(&[
            "--eviction-soft=memory.available<2Gi,nodefs.available<20%",
            "--eviction-soft-grace-period=memory.available=1m,nodefs.available=90s",
            "--eviction-max-pod-grace-period=-1",
            "--kube-reserved=cpu=500m,memory=1Gi",
            "--reserved-cpus=0-1,3",
        ])?;
        let signals: Vec<&str> = settings
            .eviction
            .thresholds
            .iter()
            .map(|threshold| threshold.signal.as_str())
            .collect();
        let expected = [
            "memory.available",
            "memory.available",
            "nodefs.available",
            "allocatableMemory.available",
        ];
        assert_eq!(signals, expected);
        assert_eq!((settings.eviction.max_grace, settings.reserved_cpus), (-1, 3));
        assert_eq!(settings.file.kube_reserved.get("cpu").map(String::as_str), Some("500m"));
        assert_eq!(settings.file.system_reserved.len(), 1);
        for (flag, expected) in [
            ("--eviction-hard=memory<1Gi", "evictionHard: expected one of"),
            ("--eviction-hard=memory.available=1Gi", "expected signal<amount"),
            ("--reserved-cpus=2-1", "reservedSystemCPUs: expected"),
        ] {
            let error = load(&[flag]).err().map(|error| error.to_string()).unwrap_or_default();
            assert!(error.contains(expected), "{flag}: {error}");
        }
        Ok(())
    }

    #[test]
    fn taints_and_labels_are_parsed_from_flags() {
        assert_eq!(
            parse_taint("a=b:NoSchedule").map(|taint| (taint.key, taint.value)),
            Ok(("a".into(), Some("b".into())))
        );
        assert_eq!(parse_taint("a:NoExecute").map(|taint| taint.value), Ok(None));
        assert!(parse_taint("a=b").is_err() && parse_taint("a:Sometimes").is_err());
        assert_eq!(parse_key_value("a=b=c"), Ok(("a".into(), "b=c".into())));
    }

    #[test]
    fn invalid_files_are_rejected_in_one_line() {
        let sample = serde_json::json!({
            "apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration",
            "address": "127.0.0.1", "port": 10250, "tlsCertFile": "c", "tlsPrivateKeyFile": "k",
            "authentication": {"x509": {"clientCAFile": "a"}}, "clusterDNS": ["10.96.0.10"], "maxPods": 10, "podPidsLimit": -1,
            "cgroupDriver": "cgroupfs", "containerLogMaxSize": "10Mi", "containerLogMaxFiles": 3, "registerNode": true,
            "registerWithTaints": [{"key": "a", "effect": "NoSchedule"}], "nodeStatusUpdateFrequency": "10s",
            "systemReserved": {"cpu": "100m"}, "evictionHard": {"memory.available": "100Mi"}, "imageGCHighThresholdPercent": 85,
        });
        let refused = config_files::testing::read_invalid_documents(&sample, |file| {
            let flags: Flags = clap::Parser::try_parse_from([
                "kubelet".as_ref(),
                "--hostname-override=n1".as_ref(),
                "--node-ip=192.0.2.1".as_ref(),
                "--kubeconfig=k".as_ref(),
                "--config".as_ref(),
                file.as_os_str(),
            ])
            .unwrap();
            KubeletSettings::load(&flags)
                .and_then(|settings| settings.log_max_size())
                .map(drop)
        });
        assert!(refused > 200, "{refused}");
    }
}
