//! The KubeletConfiguration file.

use super::duration;
use super::override_flags::OverrideFlags;
use super::{restrictions, unsupported};
use config_files::{ConfigError, deserialize_lenient, remove_nulls};
use jiff::SignedDuration;
use kubelet_base::runtime::driver::CgroupDriver;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// KubeletConfiguration v1beta1, limited to the keys that this kubelet supports.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct KubeletConfiguration {
    pub address: IpAddr,
    pub port: u16,
    /// Address of the plain HTTP health endpoint.
    pub healthz_bind_address: IpAddr,
    /// 0 disables the health endpoint.
    pub healthz_port: u16,
    /// Serving certificate. Without one, the kubelet generates its own.
    pub tls_cert_file: PathBuf,
    pub tls_private_key_file: PathBuf,
    pub tls_min_version: String,
    pub tls_cipher_suites: Vec<String>,
    /// IANA numbers of the allowed key exchange groups; empty for all.
    pub tls_curve_preferences: Vec<u16>,
    /// Whether the port serves more than health checks.
    pub enable_server: bool,
    /// Whether logs, exec, attach, port forwarding and the debugging endpoints are served.
    pub enable_debugging_handlers: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tracing: Option<traces::TracingConfiguration>,
    pub authentication: KubeletAuthentication,
    pub authorization: KubeletAuthorization,
    pub container_runtime_endpoint: String,
    pub feature_gates: BTreeMap<String, bool>,
    pub cgroup_driver: CgroupDriver,
    /// Whether an OOM kill hits one process instead of the whole container. Always the case on cgroup v1.
    #[serde(rename = "singleProcessOOMKill")]
    pub single_process_oom_kill: Option<bool>,
    /// Sysctls that pods may set in addition to the safe ones: names, or patterns ending in `*`.
    pub allowed_unsafe_sysctls: Vec<String>,
    /// The parent cgroup of `kubepods`.
    pub cgroup_root: String,
    #[serde(rename = "clusterDNS")]
    pub cluster_dns: Vec<String>,
    pub cluster_domain: String,
    /// The host's resolv.conf, "" for none.
    pub resolv_conf: PathBuf,
    /// Directory of static pod manifests, or a single file; "" for none.
    pub static_pod_path: PathBuf,
    /// The longest interval between checks of `static_pod_path`.
    #[serde(with = "duration")]
    pub file_check_frequency: Duration,
    /// URL that serves a static Pod or PodList; "" for none.
    #[serde(rename = "staticPodURL")]
    pub static_pod_url: String,
    #[serde(rename = "staticPodURLHeader")]
    pub static_pod_url_header: BTreeMap<String, Vec<String>>,
    /// Poll interval of `static_pod_url`.
    #[serde(with = "duration")]
    pub http_check_frequency: Duration,
    pub max_pods: u32,
    /// Lowers `max_pods`, unless it is zero.
    pub pods_per_core: i64,
    /// Whether swap is reported as a failure.
    pub fail_swap_on: bool,
    /// Whether cgroup v1 is reported as a failure.
    pub fail_cgroup_v1: bool,
    /// Maximum processes per pod; -1 for no limit.
    pub pod_pids_limit: i64,
    pub pod_logs_dir: PathBuf,
    /// The size at which a log file is rotated.
    pub container_log_max_size: String,
    /// Maximum log files per container.
    pub container_log_max_files: u32,
    /// Whether the kubelet creates its own Node object.
    pub register_node: bool,
    pub register_with_taints: Vec<api::core::v1::Taint>,
    /// How often the node status is computed.
    #[serde(with = "duration")]
    pub node_status_update_frequency: Duration,
    /// How often an unchanged status is reported.
    #[serde(with = "duration")]
    pub node_status_report_frequency: Duration,
    pub node_lease_duration_seconds: i32,
    pub system_reserved: BTreeMap<String, String>,
    pub kube_reserved: BTreeMap<String, String>,
    /// A CPU list such as `0-1,4`. Its size overrides the other CPU reservations.
    #[serde(rename = "reservedSystemCPUs")]
    pub reserved_system_cpus: String,
    /// Hard eviction thresholds, also subtracted from allocatable.
    pub eviction_hard: BTreeMap<String, String>,
    /// Whether signals missing from `evictionHard` keep their default thresholds.
    pub merge_default_eviction_settings: bool,
    /// Thresholds that trigger eviction after a grace period.
    pub eviction_soft: BTreeMap<String, String>,
    pub eviction_soft_grace_period: BTreeMap<String, String>,
    /// Amount to reclaim beyond a threshold before eviction stops.
    pub eviction_minimum_reclaim: BTreeMap<String, String>,
    /// How long a pressure condition stays after the pressure has ended.
    #[serde(with = "duration")]
    pub eviction_pressure_transition_period: Duration,
    /// Maximum termination grace period for soft evictions, in seconds.
    pub eviction_max_pod_grace_period: i64,
    /// Use the runtime's default seccomp profile for containers that specify none.
    pub seccomp_default: bool,
    pub serialize_image_pulls: bool,
    /// Applies when pulls are not serialized. Unset means unlimited upstream, and 8 here.
    pub max_parallel_image_pulls: Option<usize>,
    /// How long node shutdown is delayed for pods; zero disables it.
    #[serde(with = "duration")]
    pub shutdown_grace_period: Duration,
    /// The final part of that period, reserved for critical pods.
    #[serde(with = "duration")]
    pub shutdown_grace_period_critical_pods: Duration,
    /// Alternative to the two fields above.
    pub shutdown_grace_period_by_pod_priority: Vec<ShutdownGracePeriodByPodPriority>,
    /// How often volume usage is measured; negative disables it.
    #[serde(with = "duration::signed")]
    pub volume_stats_agg_period: SignedDuration,
    /// Image file system usage at which unused images are removed.
    #[serde(rename = "imageGCHighThresholdPercent")]
    pub image_gc_high_threshold_percent: u8,
    /// The usage that image garbage collection aims for.
    #[serde(rename = "imageGCLowThresholdPercent")]
    pub image_gc_low_threshold_percent: u8,
    /// Images younger than this are never removed.
    #[serde(rename = "imageMinimumGCAge", with = "duration")]
    pub image_minimum_gc_age: Duration,
    /// Images unused for longer are removed regardless of disk space; zero disables this.
    #[serde(rename = "imageMaximumGCAge", with = "duration")]
    pub image_maximum_gc_age: Duration,
    /// Whether CPU limits are enforced.
    #[serde(rename = "cpuCFSQuota")]
    pub cpu_cfs_quota: bool,
    /// `none` or `static`.
    pub cpu_manager_policy: String,
    pub cpu_manager_policy_options: Map<String, Value>,
    /// `None` or `Static`.
    pub memory_manager_policy: String,
    /// Entries with `numaNode` and `limits`.
    pub reserved_memory: Vec<Value>,
    pub topology_manager_policy: String,
    pub topology_manager_policy_options: Map<String, Value>,
    /// `container` or `pod`.
    pub topology_manager_scope: String,
    /// `None` or `TieredReservation`.
    pub memory_reservation_policy: String,
    pub memory_throttling_factor: Option<f64>,
    pub crash_loop_back_off: CrashLoopBackOffConfig,
    /// Whether `/logs/` is served.
    pub enable_system_log_handler: bool,
    /// Whether `/logs/` answers queries for the logs of services.
    pub enable_system_log_query: bool,
    /// Which images on the node a pod may use without credentials for them.
    pub image_pull_credentials_verification_policy: String,
    /// Repositories, or prefixes that end in `/*`.
    pub preloaded_images_verification_allowlist: Vec<String>,
    pub memory_swap: MemorySwapConfiguration,
    /// Whether kernel tunables are checked at startup.
    pub protect_kernel_defaults: bool,
    #[serde(rename = "providerID")]
    pub provider_id: String,
    /// Whether the client certificate is renewed through CertificateSigningRequests.
    pub rotate_certificates: bool,
    /// Whether the serving certificate is requested and renewed that way.
    #[serde(rename = "serverTLSBootstrap")]
    pub server_tls_bootstrap: bool,
    pub user_namespaces: UserNamespaces,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct CrashLoopBackOffConfig {
    /// Zero means 5 minutes.
    #[serde(with = "duration")]
    pub max_container_restart_period: Duration,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct MemorySwapConfiguration {
    /// `NoSwap` or `LimitedSwap`.
    pub swap_behavior: String,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct UserNamespaces {
    /// Zero means 65536.
    pub ids_per_pod: i64,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct KubeletAuthentication {
    pub x509: KubeletX509Authentication,
    pub webhook: KubeletWebhookAuthentication,
    pub anonymous: KubeletAnonymousAuthentication,
}

/// Bearer token authentication through TokenReviews.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct KubeletWebhookAuthentication {
    pub enabled: bool,
    #[serde(rename = "cacheTTL", with = "duration")]
    pub cache_ttl: Duration,
}

impl Default for KubeletWebhookAuthentication {
    fn default() -> Self {
        Self {
            enabled: true,
            cache_ttl: Duration::from_secs(120),
        }
    }
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct KubeletAnonymousAuthentication {
    /// Whether unauthenticated requests run as `system:anonymous` instead of being rejected.
    pub enabled: bool,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct KubeletAuthorization {
    pub mode: KubeletAuthorizationMode,
    pub webhook: KubeletWebhookAuthorization,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize, PartialEq, Eq)]
pub enum KubeletAuthorizationMode {
    /// The API server decides.
    #[default]
    Webhook,
    /// Every authenticated user is allowed.
    AlwaysAllow,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct KubeletWebhookAuthorization {
    #[serde(rename = "cacheAuthorizedTTL", with = "duration")]
    pub cache_authorized_ttl: Duration,
    #[serde(rename = "cacheUnauthorizedTTL", with = "duration")]
    pub cache_unauthorized_ttl: Duration,
}

impl Default for KubeletWebhookAuthorization {
    fn default() -> Self {
        Self {
            cache_authorized_ttl: Duration::from_secs(300),
            cache_unauthorized_ttl: Duration::from_secs(30),
        }
    }
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct KubeletX509Authentication {
    #[serde(rename = "clientCAFile")]
    pub client_ca_file: PathBuf,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct ShutdownGracePeriodByPodPriority {
    /// Applies from this priority up to the next entry's.
    pub priority: i32,
    pub shutdown_grace_period_seconds: u64,
}

impl Default for KubeletConfiguration {
    fn default() -> Self {
        Self {
            address: IpAddr::from([0, 0, 0, 0]),
            port: 10250,
            healthz_bind_address: IpAddr::from([127, 0, 0, 1]),
            healthz_port: 10248,
            tls_cert_file: PathBuf::new(),
            tls_private_key_file: PathBuf::new(),
            authentication: KubeletAuthentication::default(),
            authorization: KubeletAuthorization::default(),
            container_runtime_endpoint: "unix:///run/containerd/containerd.sock".into(),
            feature_gates: BTreeMap::new(),
            tls_min_version: String::new(),
            tls_cipher_suites: Vec::new(),
            tls_curve_preferences: Vec::new(),
            enable_server: true,
            enable_debugging_handlers: true,
            tracing: None,
            cgroup_driver: CgroupDriver::Cgroupfs,
            single_process_oom_kill: None,
            allowed_unsafe_sysctls: Vec::new(),
            cgroup_root: "/".into(),
            cluster_dns: Vec::new(),
            cluster_domain: "cluster.local".into(),
            resolv_conf: "/etc/resolv.conf".into(),
            static_pod_path: PathBuf::new(),
            file_check_frequency: Duration::from_secs(20),
            static_pod_url: String::new(),
            static_pod_url_header: BTreeMap::new(),
            http_check_frequency: Duration::from_secs(20),
            max_pods: 110,
            pods_per_core: 0,
            fail_swap_on: false,
            fail_cgroup_v1: false,
            pod_pids_limit: -1,
            pod_logs_dir: "/var/log/pods".into(),
            container_log_max_size: "10Mi".into(),
            container_log_max_files: 5,
            register_node: true,
            register_with_taints: Vec::new(),
            node_status_update_frequency: Duration::from_secs(10),
            node_status_report_frequency: Duration::from_secs(300),
            node_lease_duration_seconds: 40,
            system_reserved: BTreeMap::new(),
            kube_reserved: BTreeMap::new(),
            reserved_system_cpus: String::new(),
            eviction_hard: DEFAULT_EVICTION_HARD
                .into_iter()
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .collect(),
            merge_default_eviction_settings: false,
            eviction_soft: BTreeMap::new(),
            eviction_soft_grace_period: BTreeMap::new(),
            eviction_minimum_reclaim: BTreeMap::new(),
            eviction_pressure_transition_period: Duration::from_secs(300),
            eviction_max_pod_grace_period: 0,
            seccomp_default: false,
            serialize_image_pulls: true,
            max_parallel_image_pulls: None,
            shutdown_grace_period: Duration::ZERO,
            shutdown_grace_period_critical_pods: Duration::ZERO,
            shutdown_grace_period_by_pod_priority: Vec::new(),
            volume_stats_agg_period: SignedDuration::from_mins(1),
            image_gc_high_threshold_percent: 85,
            image_gc_low_threshold_percent: 80,
            image_minimum_gc_age: Duration::from_secs(120),
            image_maximum_gc_age: Duration::ZERO,
            cpu_cfs_quota: true,
            cpu_manager_policy: "none".into(),
            cpu_manager_policy_options: Map::new(),
            memory_manager_policy: "None".into(),
            reserved_memory: Vec::new(),
            topology_manager_policy: "none".into(),
            topology_manager_policy_options: Map::new(),
            topology_manager_scope: "container".into(),
            memory_reservation_policy: "None".into(),
            memory_throttling_factor: None,
            crash_loop_back_off: CrashLoopBackOffConfig::default(),
            enable_system_log_handler: true,
            enable_system_log_query: false,
            image_pull_credentials_verification_policy: "NeverVerifyPreloadedImages".into(),
            preloaded_images_verification_allowlist: Vec::new(),
            memory_swap: MemorySwapConfiguration::default(),
            protect_kernel_defaults: false,
            provider_id: String::new(),
            rotate_certificates: false,
            server_tls_bootstrap: false,
            user_namespaces: UserNamespaces::default(),
        }
    }
}

/// Upstream's defaults for Linux.
const DEFAULT_EVICTION_HARD: [(&str, &str); 5] = [
    ("memory.available", "100Mi"),
    ("nodefs.available", "10%"),
    ("nodefs.inodesFree", "5%"),
    ("imagefs.available", "15%"),
    ("imagefs.inodesFree", "5%"),
];

/// Keys whose nested keys may also be null. Quantities may not.
const NESTED_KEYS: [&str; 6] = [
    "authentication",
    "authorization",
    "crashLoopBackOff",
    "memorySwap",
    "shutdownGracePeriodByPodPriority",
    "userNamespaces",
];

pub(super) const API_VERSION: &str = "kubelet.config.k8s.io/v1beta1";
pub(super) const KIND: &str = "KubeletConfiguration";

/// What is wrong with a configuration that the kubelet still starts with.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ConfigProblems {
    /// The keys that request unsupported behaviour.
    pub unsupported: Vec<String>,
    /// A message for each restriction with an invalid value.
    pub invalid: Vec<String>,
}

impl KubeletConfiguration {
    /// Reads the file, if any, and applies the drop-in files and then the flags.
    ///
    /// # Errors
    ///
    /// If the file is invalid or has an unknown key; one line that names the key.
    pub(crate) fn read(
        path: Option<&Path>,
        drop_ins: Option<&Path>,
        flags: &OverrideFlags,
    ) -> Result<(Self, ConfigProblems), ConfigError> {
        let mut document = match path {
            Some(path) => config_files::load_document(path, API_VERSION, KIND)?,
            None => Map::new(),
        };
        if let Some(directory) = drop_ins {
            super::drop_ins::apply(&mut document, directory)?;
        }
        flags.apply_to(&mut document);
        Self::from_document(document, path.unwrap_or(Path::new("flags")))
    }

    /// `path` is named in errors.
    pub(super) fn from_document(
        mut document: Map<String, Value>,
        path: &Path,
    ) -> Result<(Self, ConfigProblems), ConfigError> {
        // As in Go, a null value means unset.
        document.retain(|_, value| !value.is_null());
        for key in NESTED_KEYS {
            document.get_mut(key).into_iter().for_each(remove_nulls);
        }
        // As in Go, an empty address means the default.
        for key in ["address", "healthzBindAddress"] {
            if document.get(key).and_then(Value::as_str) == Some("") {
                document.remove(key);
            }
        }
        let invalid = restrictions::replace_invalid(&mut document);
        let problems = ConfigProblems {
            unsupported: unsupported::remove_unsupported(&mut document),
            invalid: invalid
                .iter()
                .map(|error| format!("{}: {error}", path.display()))
                .collect(),
        };
        let mut file: Self = deserialize_lenient(Value::Object(document)).map_err(|what| ConfigError::Content {
            path: path.to_owned(),
            what,
        })?;
        file.apply_defaults();
        Ok((file, problems))
    }

    /// The effective configuration for `/configz`, including the fixed values of unsupported keys.
    pub(crate) fn to_configz(&self) -> Value {
        let mut shown = unsupported::neutral_values();
        if let Ok(Value::Object(own)) = serde_json::to_value(self) {
            shown.extend(own.into_iter().filter(|(_, value)| !value.is_null()));
        }
        Value::Object(shown)
    }

    /// kubeadm writes every field, mostly as Go's zero value, which means the default.
    fn apply_defaults(&mut self) {
        let defaults = Self::default();
        let authentication = (&mut self.authentication.webhook, defaults.authentication.webhook);
        let authorization = (&mut self.authorization.webhook, defaults.authorization.webhook);
        for (value, defaults) in [
            (
                &mut self.node_status_update_frequency,
                defaults.node_status_update_frequency,
            ),
            (
                &mut self.node_status_report_frequency,
                defaults.node_status_report_frequency,
            ),
            (&mut self.image_minimum_gc_age, defaults.image_minimum_gc_age),
            (&mut self.file_check_frequency, defaults.file_check_frequency),
            (&mut self.http_check_frequency, defaults.http_check_frequency),
            (
                &mut self.eviction_pressure_transition_period,
                defaults.eviction_pressure_transition_period,
            ),
            (&mut authentication.0.cache_ttl, authentication.1.cache_ttl),
            (
                &mut authorization.0.cache_authorized_ttl,
                authorization.1.cache_authorized_ttl,
            ),
            (
                &mut authorization.0.cache_unauthorized_ttl,
                authorization.1.cache_unauthorized_ttl,
            ),
        ] {
            if value.is_zero() {
                *value = defaults;
            }
        }
        if self.merge_default_eviction_settings {
            for (signal, floor) in defaults.eviction_hard {
                self.eviction_hard.entry(signal).or_insert(floor);
            }
        }
        if self.volume_stats_agg_period.is_zero() {
            self.volume_stats_agg_period = defaults.volume_stats_agg_period;
        }
        if self.container_runtime_endpoint.is_empty() {
            self.container_runtime_endpoint = defaults.container_runtime_endpoint;
        }
    }
}
