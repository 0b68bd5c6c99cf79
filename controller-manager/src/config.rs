//! Flags and the configuration file, with upstream's names. Flags override the file, which overrides the defaults.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api::ObjectKey;
use config_files::ConfigError;
use daemon::cli::{IgnoredFlags, LogOptions, ServingOptions, log_ignored_flag};
use ipnet::IpNet;
use mutual_tls::TlsOptions;
use serde::Deserialize;

use crate::controllers::certificates::{SigningCa, SigningConfig};
use crate::controllers::node_zones::EvictionRates;
use crate::controllers::{ALIASES, NAMES};
use kube_controller_manager_network::node_ipam::NodeCidrPool;
use kube_controller_manager_workloads::horizontal_pod_autoscaler::{AutoscalerSettings as Autoscaling, StartupPeriods};

/// Upstream configuration keys that are accepted and ignored. Keys that would protect an object from deletion or choose
/// a signer are rejected instead.
const IGNORED_KEYS: [&str; 42] = [
    "attachDetachController",
    "deprecatedController",
    "endpointController.endpointUpdatesBatchPeriod",
    "endpointSliceController.endpointUpdatesBatchPeriod",
    "endpointSliceController.maxEndpointsPerSlice",
    "endpointSliceMirroringController",
    "ephemeralVolumeController",
    "generic.address",
    "generic.clientConnection",
    "generic.controllerStartInterval",
    "generic.debugging",
    "generic.leaderElection.resourceLock",
    "generic.leaderElection.resourceName",
    "generic.leaderElection.resourceNamespace",
    "generic.leaderMigration",
    "generic.leaderMigrationEnabled",
    "generic.minResyncPeriod",
    "generic.port",
    "hpaController.horizontalPodAutoscalerDownscaleForbiddenWindow",
    "hpaController.horizontalPodAutoscalerUpscaleForbiddenWindow",
    "kubeCloudShared.allowUntaggedCloud",
    "kubeCloudShared.cidrAllocatorType",
    "kubeCloudShared.cloudProvider",
    "kubeCloudShared.clusterName",
    "kubeCloudShared.configureCloudRoutes",
    "kubeCloudShared.externalCloudVolumePlugin",
    "kubeCloudShared.nodeMonitorPeriod",
    "kubeCloudShared.nodeSyncPeriod",
    "kubeCloudShared.routeReconciliationPeriod",
    "kubeCloudShared.useServiceAccountCredentials",
    "namespaceController.namespaceSyncPeriod",
    "nodeIPAMController.secondaryServiceCIDR",
    "nodeIPAMController.serviceCIDR",
    "nodeLifecycleController.nodeStartupGracePeriod",
    "nodeLifecycleController.podEvictionTimeout",
    "persistentVolumeBinderController",
    "resourceQuotaController",
    "saController.concurrentSATokenSyncs",
    "saController.serviceAccountKeyFile",
    "serviceController",
    "ttlAfterFinishedController",
    "validatingAdmissionPolicyStatusController",
];

/// The command line of kube-controller-manager.
#[derive(clap::Parser, Clone, Debug)]
#[command(
    name = "kube-controller-manager",
    version = api::features::version(),
    about = "Runs the control loops that drive a cluster towards its desired state."
)]
pub struct Flags {
    /// Path to a KubeControllerManagerConfiguration file (kubecontrollermanager.config.k8s.io/v1alpha1).
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Path to the kubeconfig file for connecting to the API servers.
    #[arg(long, value_name = "FILE")]
    pub kubeconfig: PathBuf,
    /// Logging options.
    #[command(flatten)]
    pub log: LogOptions,
    /// Feature gates.
    #[command(flatten)]
    pub features: daemon::feature_gates::FeatureOptions,
    /// Options for serving health checks and metrics.
    #[command(flatten)]
    pub serving: ServingOptions,
    /// Upstream flags that are accepted and ignored.
    #[command(flatten)]
    pub without_effect: IgnoredFlags,
    /// Ignored: all controllers run as one user.
    #[arg(long, hide = true, num_args = 0..=1, default_missing_value = "true", require_equals = true, value_name = "BOOL")]
    pub use_service_account_credentials: Option<bool>,
    /// Ignored: only cloud controllers use it.
    #[arg(long, hide = true, value_name = "NAME")]
    pub cluster_name: Option<String>,
    /// Ignored: the API server signs tokens.
    #[arg(long, hide = true, value_name = "FILE")]
    pub service_account_private_key_file: Option<PathBuf>,
    /// Port on which to serve health checks and metrics.
    #[arg(long, default_value_t = 10257, value_name = "PORT")]
    pub secure_port: u16,
    /// Use leader election before starting the controllers, so that several managers can run [default: true].
    #[arg(long, num_args = 0..=1, default_missing_value = "true", require_equals = true, value_name = "BOOL")]
    pub leader_elect: Option<bool>,
    /// How long other managers wait before taking over from a leader that stopped renewing its Lease [default: 15s].
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub leader_elect_lease_duration: Option<Duration>,
    /// How long the leader keeps running while it cannot renew its Lease [default: 10s].
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub leader_elect_renew_deadline: Option<Duration>,
    /// Interval between attempts to acquire or renew leadership [default: 2s].
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub leader_elect_retry_period: Option<Duration>,
    /// Name of the Lease for leader election [default: kube-controller-manager]. Another name needs a Role that allows it.
    #[arg(long, value_name = "NAME")]
    pub leader_elect_resource_name: Option<String>,
    /// Namespace of the Lease for leader election [default: kube-system].
    #[arg(long, value_name = "NAMESPACE")]
    pub leader_elect_resource_namespace: Option<String>,
    /// Minimum TLS version: VersionTLS12 or VersionTLS13 [default: VersionTLS12].
    #[arg(long, value_name = "VERSION")]
    pub tls_min_version: Option<String>,
    /// Cipher suites of TLS 1.2 to offer, by their IANA names, comma-separated [default: all that are safe].
    #[arg(long, value_delimiter = ',', value_name = "NAMES")]
    pub tls_cipher_suites: Vec<String>,
    /// Ignored: requests are limited by the API server's priority and fairness.
    #[arg(long, hide = true, value_name = "RATE")]
    pub kube_api_qps: Option<f32>,
    /// Ignored, like --kube-api-qps.
    #[arg(long, hide = true, value_name = "COUNT")]
    pub kube_api_burst: Option<i32>,
    /// Controllers to run: "*" enables all, "name" enables one, "-name" disables one [default: *].
    #[arg(long, value_delimiter = ',', value_name = "NAMES")]
    pub controllers: Option<Vec<String>>,
    /// Comma-separated pod CIDRs, one per IP family.
    #[arg(long, value_delimiter = ',', value_name = "CIDRS")]
    pub cluster_cidr: Option<Vec<IpNet>>,
    /// Service CIDRs. Accepted for compatibility with upstream; the API server allocates Service IPs.
    #[arg(long, value_delimiter = ',', value_name = "CIDRS")]
    pub service_cluster_ip_range: Option<Vec<IpNet>>,
    /// Allocate a pod CIDR to each node from --cluster-cidr [default: false].
    #[arg(long, num_args = 0..=1, default_missing_value = "true", require_equals = true, value_name = "BOOL")]
    pub allocate_node_cidrs: Option<bool>,
    /// Prefix length of a node's IPv4 pod CIDR [default: 24].
    #[arg(long, alias = "node-cidr-mask-size", value_name = "BITS")]
    pub node_cidr_mask_size_ipv4: Option<u8>,
    /// Prefix length of a node's IPv6 pod CIDR [default: 64].
    #[arg(long, value_name = "BITS")]
    pub node_cidr_mask_size_ipv6: Option<u8>,
    /// How long a node may miss heartbeats before it is marked unreachable [default: 50s].
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub node_monitor_grace_period: Option<Duration>,
    /// Evict pods with default tolerations as soon as both the API and the other nodes have lost their node
    /// [default: false].
    #[arg(long, num_args = 0..=1, default_missing_value = "true", require_equals = true, value_name = "BOOL")]
    pub fast_failover: Option<bool>,
    /// Unhealthy nodes per second from which pods are evicted, in each zone [default: 0.1].
    #[arg(long, value_parser = parse_rate, value_name = "RATE")]
    pub node_eviction_rate: Option<f64>,
    /// Node eviction rate in a large unhealthy zone; evictions stop in a small one [default: 0.01].
    #[arg(long, value_parser = parse_rate, value_name = "RATE")]
    pub secondary_node_eviction_rate: Option<f64>,
    /// Number of nodes above which a zone is considered large [default: 50].
    #[arg(long, value_name = "COUNT")]
    pub large_cluster_size_threshold: Option<usize>,
    /// Fraction of unhealthy nodes (at least three) at which a zone is considered unhealthy [default: 0.55].
    #[arg(long, value_parser = parse_rate, value_name = "SHARE")]
    pub unhealthy_zone_threshold: Option<f64>,
    /// Number of terminated pods to keep; 0 keeps all [default: 12500].
    #[arg(long, value_name = "COUNT")]
    pub terminated_pod_gc_threshold: Option<usize>,
    /// PEM CA bundle to publish to every namespace for verifying the API server.
    #[arg(long, value_name = "FILE")]
    pub root_ca_file: Option<PathBuf>,
    /// PEM CA certificate for signing certificate requests [default: none, signing is disabled].
    #[arg(long, value_name = "FILE")]
    pub cluster_signing_cert_file: Option<PathBuf>,
    /// PEM private key of the signing CA.
    #[arg(long, value_name = "FILE")]
    pub cluster_signing_key_file: Option<PathBuf>,
    /// Maximum lifetime of signed certificates [default: 8760h].
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub cluster_signing_duration: Option<Duration>,
    /// How long a legacy service account token must be unused before it is invalidated, and again before it is deleted
    /// [default: 8760h].
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub legacy_service_account_token_clean_up_period: Option<Duration>,
    /// Interval at which each HorizontalPodAutoscaler is reconciled [default: 15s].
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub horizontal_pod_autoscaler_sync_period: Option<Duration>,
    /// How long a target keeps its highest recommended replica count before scaling down [default: 5m].
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub horizontal_pod_autoscaler_downscale_stabilization: Option<Duration>,
    /// Minimum deviation of a metric from its target, as a fraction, that triggers scaling [default: 0.1].
    #[arg(long, value_name = "PART")]
    pub horizontal_pod_autoscaler_tolerance: Option<f64>,
    /// Period after a pod starts during which its CPU samples may be skipped [default: 5m].
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub horizontal_pod_autoscaler_cpu_initialization_period: Option<Duration>,
    /// Period after a pod starts during which an unready pod counts as not yet ready [default: 30s].
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    pub horizontal_pod_autoscaler_initial_readiness_delay: Option<Duration>,
    /// Number of HorizontalPodAutoscalers reconciled concurrently [default: 5].
    #[arg(long, value_name = "COUNT")]
    pub concurrent_horizontal_pod_autoscaler_syncs: Option<usize>,
    /// Number of Deployments reconciled concurrently [default: 5].
    #[arg(long, value_name = "COUNT")]
    pub concurrent_deployment_syncs: Option<usize>,
    /// Number of ReplicaSets reconciled concurrently [default: 5].
    #[arg(long, value_name = "COUNT")]
    pub concurrent_replicaset_syncs: Option<usize>,
    /// Number of ReplicationControllers reconciled concurrently [default: 5].
    #[arg(long, value_name = "COUNT")]
    pub concurrent_rc_syncs: Option<usize>,
    /// Number of Services whose Endpoints are reconciled concurrently [default: 5].
    #[arg(long, value_name = "COUNT")]
    pub concurrent_endpoint_syncs: Option<usize>,
    /// Number of Services whose EndpointSlices are reconciled concurrently [default: 5].
    #[arg(long, value_name = "COUNT")]
    pub concurrent_service_endpoint_syncs: Option<usize>,
    /// Number of namespaces deleted concurrently [default: 10].
    #[arg(long, value_name = "COUNT")]
    pub concurrent_namespace_syncs: Option<usize>,
    /// Number of objects that the garbage collector processes concurrently [default: 20].
    #[arg(long, value_name = "COUNT")]
    pub concurrent_gc_syncs: Option<usize>,
    /// Number of DaemonSets reconciled concurrently [default: 2].
    #[arg(long, value_name = "COUNT")]
    pub concurrent_daemonset_syncs: Option<usize>,
    /// Number of Jobs reconciled concurrently [default: 5].
    #[arg(long, value_name = "COUNT")]
    pub concurrent_job_syncs: Option<usize>,
    /// Number of CronJobs reconciled concurrently [default: 5].
    #[arg(long, value_name = "COUNT")]
    pub concurrent_cron_job_syncs: Option<usize>,
    /// Number of StatefulSets reconciled concurrently [default: 5].
    #[arg(long, value_name = "COUNT")]
    pub concurrent_statefulset_syncs: Option<usize>,
}

impl Flags {
    /// Binds the serving port.
    pub fn listen(&self) -> Result<TcpListener, ConfigError> {
        self.serving.listen(self.secure_port)
    }
}

/// The configuration file: upstream's structure, reduced to the supported fields.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct ControllerManagerConfigFile {
    generic: Generic,
    #[serde(rename = "kubeCloudShared")]
    shared: KubeCloudShared,
    deployment_controller: DeploymentController,
    replica_set_controller: ReplicaSetController,
    replication_controller: ReplicationController,
    endpoint_controller: EndpointController,
    endpoint_slice_controller: EndpointSliceController,
    namespace_controller: NamespaceController,
    garbage_collector_controller: GarbageCollector,
    hpa_controller: HpaController,
    #[serde(rename = "podGCController")]
    pod_gc: PodGc,
    #[serde(rename = "nodeIPAMController")]
    node_ipam: NodeIpam,
    node_lifecycle_controller: NodeLifecycle,
    #[serde(rename = "saController")]
    service_accounts: ServiceAccounts,
    #[serde(rename = "legacySATokenCleaner")]
    legacy_tokens: LegacyTokenCleaner,
    #[serde(rename = "csrSigningController")]
    signing: SigningController,
    daemon_set_controller: DaemonSetController,
    job_controller: JobController,
    cron_job_controller: CronJobController,
    stateful_set_controller: StatefulSetController,
}

macro_rules! section {
    ($($name:ident { $($field:ident: $type:ty $(= $rename:literal)?),* })*) => {
        $(#[derive(Clone, Debug, Default, Deserialize)]
        #[serde(rename_all = "camelCase", deny_unknown_fields, default)]
        struct $name { $($(#[serde(rename = $rename)])? $field: Option<$type>,)* })*
    };
}

section! {
    Generic { controllers: Vec<String>, leader_election: LeaderElection }
    LeaderElection { leader_elect: bool, lease_duration: ConfigDuration, renew_deadline: ConfigDuration, retry_period: ConfigDuration }
    KubeCloudShared { cluster_cidr: String = "clusterCIDR", allocate_node_cidrs: bool = "allocateNodeCIDRs" }
    DeploymentController { concurrent_deployment_syncs: usize }
    ReplicaSetController { concurrent_rs_syncs: usize = "concurrentRSSyncs" }
    ReplicationController { concurrent_rc_syncs: usize = "concurrentRCSyncs" }
    EndpointController { concurrent_endpoint_syncs: usize }
    EndpointSliceController { concurrent_service_endpoint_syncs: usize }
    NamespaceController { concurrent_namespace_syncs: usize }
    GarbageCollector { concurrent_gc_syncs: usize = "concurrentGCSyncs" }
    HpaController {
        horizontal_pod_autoscaler_sync_period: ConfigDuration,
        horizontal_pod_autoscaler_downscale_stabilization_window: ConfigDuration,
        horizontal_pod_autoscaler_tolerance: f64,
        horizontal_pod_autoscaler_cpu_initialization_period: ConfigDuration = "horizontalPodAutoscalerCPUInitializationPeriod",
        horizontal_pod_autoscaler_initial_readiness_delay: ConfigDuration,
        concurrent_horizontal_pod_autoscaler_syncs: usize
    }
    PodGc { terminated_pod_gc_threshold: usize = "terminatedPodGCThreshold" }
    NodeIpam {
        node_cidr_mask_size_ipv4: u8 = "nodeCIDRMaskSizeIPv4",
        node_cidr_mask_size_ipv6: u8 = "nodeCIDRMaskSizeIPv6",
        node_cidr_mask_size: u8 = "nodeCIDRMaskSize"
    }
    NodeLifecycle {
        node_monitor_grace_period: ConfigDuration,
        node_eviction_rate: ConfigRate,
        secondary_node_eviction_rate: ConfigRate,
        large_cluster_size_threshold: usize,
        unhealthy_zone_threshold: ConfigRate
    }
    SigningController { cluster_signing_cert_file: PathBuf, cluster_signing_key_file: PathBuf, cluster_signing_duration: ConfigDuration }
    ServiceAccounts { root_ca_file: PathBuf = "rootCAFile" }
    LegacyTokenCleaner { clean_up_period: ConfigDuration }
    DaemonSetController { concurrent_daemon_set_syncs: usize }
    JobController { concurrent_job_syncs: usize }
    CronJobController { concurrent_cron_job_syncs: usize }
    StatefulSetController { concurrent_stateful_set_syncs: usize }
}

/// Parses a non-negative number.
fn parse_rate(text: &str) -> Result<f64, String> {
    let number = text
        .parse()
        .ok()
        .filter(|number: &f64| number.is_finite() && *number >= 0.0);
    number.ok_or_else(|| "expected a non-negative number such as 0.1".into())
}

/// A non-negative number in the configuration file.
#[derive(Clone, Copy, Debug)]
struct ConfigRate(f64);

impl<'de> Deserialize<'de> for ConfigRate {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        parse_rate(&f64::deserialize(deserializer)?.to_string())
            .map(ConfigRate)
            .map_err(serde::de::Error::custom)
    }
}

/// A Go-style duration in the configuration file.
#[derive(Clone, Copy, Debug)]
struct ConfigDuration(Duration);

impl<'de> Deserialize<'de> for ConfigDuration {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        parse_duration(&String::deserialize(deserializer)?)
            .map(ConfigDuration)
            .map_err(serde::de::Error::custom)
    }
}

/// The merged configuration.
#[derive(Clone, Debug)]
pub struct Config {
    pub kubeconfig: PathBuf,
    pub serving: ServingOptions,
    pub tls: TlsOptions,
    /// The Lease for leader election.
    pub lease: ObjectKey,
    /// `None` if leader election is disabled.
    pub leader_election: Option<LeaderElectionConfig>,
    pub controllers: Vec<&'static str>,
    /// Pools from which node pod CIDRs are allocated; empty if allocation is off.
    pub pools: Vec<NodeCidrPool>,
    pub node_monitor_grace_period: Duration,
    pub fast_failover: bool,
    /// Rate limits for evicting pods from unhealthy nodes.
    pub eviction_pace: EvictionRates,
    /// Number of terminated pods to keep; 0 keeps all.
    pub terminated_pod_gc_threshold: usize,
    /// The CA bundle to publish, in PEM.
    pub root_ca: Option<String>,
    pub legacy_token_clean_up_period: Duration,
    /// The CA that signs certificate requests.
    pub signing: Option<Arc<SigningConfig>>,
    pub horizontal_pod_autoscaler: Autoscaling,
    pub concurrent_horizontal_pod_autoscaler_syncs: usize,
    pub concurrent_deployment_syncs: usize,
    pub concurrent_replicaset_syncs: usize,
    pub concurrent_rc_syncs: usize,
    pub concurrent_endpoint_syncs: usize,
    pub concurrent_service_endpoint_syncs: usize,
    pub concurrent_namespace_syncs: usize,
    pub concurrent_gc_syncs: usize,
    pub concurrent_daemonset_syncs: usize,
    pub concurrent_job_syncs: usize,
    pub concurrent_cron_job_syncs: usize,
    pub concurrent_statefulset_syncs: usize,
}

#[derive(Clone, Copy, Debug)]
pub struct LeaderElectionConfig {
    pub lease_duration: Duration,
    pub renew_deadline: Duration,
    pub retry_period: Duration,
}

impl Config {
    /// Loads the file that the flags name and applies the flags over it.
    pub fn load(flags: Flags) -> Result<Config, ConfigError> {
        flags.without_effect.log_given();
        for (flag, is_given) in [
            (
                "--use-service-account-credentials",
                flags.use_service_account_credentials.is_some(),
            ),
            ("--kube-api-qps", flags.kube_api_qps.is_some()),
            ("--kube-api-burst", flags.kube_api_burst.is_some()),
            ("--cluster-name", flags.cluster_name.is_some()),
            (
                "--service-account-private-key-file",
                flags.service_account_private_key_file.is_some(),
            ),
        ] {
            log_ignored_flag(flag, is_given);
        }
        let file = match &flags.config {
            Some(path) => config_files::load_ignoring(
                path,
                "kubecontrollermanager.config.k8s.io/v1alpha1",
                "KubeControllerManagerConfiguration",
                &IGNORED_KEYS,
            )?,
            None => ControllerManagerConfigFile::default(),
        };
        Config::merge(flags, file)
    }

    fn merge(flags: Flags, file: ControllerManagerConfigFile) -> Result<Config, ConfigError> {
        let autoscaling = autoscaling_config(&flags, &file.hpa_controller)?;
        let election = file.generic.leader_election.unwrap_or_default();
        let leader_election = flags.leader_elect.or(election.leader_elect).unwrap_or(true).then(|| {
            let period = |flag: Option<Duration>, file: Option<ConfigDuration>, seconds| {
                flag.or(file.map(|text| text.0)).unwrap_or(Duration::from_secs(seconds))
            };
            let lease_duration = period(flags.leader_elect_lease_duration, election.lease_duration, 15);
            let renew_deadline = period(flags.leader_elect_renew_deadline, election.renew_deadline, 10);
            let retry_period = period(flags.leader_elect_retry_period, election.retry_period, 2);
            LeaderElectionConfig {
                lease_duration: client::leader::safe_lease_duration(lease_duration, renew_deadline, retry_period),
                renew_deadline,
                retry_period,
            }
        });
        let allocate = flags
            .allocate_node_cidrs
            .or(file.shared.allocate_node_cidrs)
            .unwrap_or(false);
        let clusters = match (flags.cluster_cidr, &file.shared.cluster_cidr) {
            (Some(clusters), _) => clusters,
            (None, Some(text)) => text.split(',').map(parse_cidr).collect::<Result<_, _>>()?,
            (None, None) => Vec::new(),
        };
        let mask_v4 = flags
            .node_cidr_mask_size_ipv4
            .or(file.node_ipam.node_cidr_mask_size_ipv4)
            .or(file.node_ipam.node_cidr_mask_size);
        let masks = (
            mask_v4.unwrap_or(24),
            flags
                .node_cidr_mask_size_ipv6
                .or(file.node_ipam.node_cidr_mask_size_ipv6)
                .unwrap_or(64),
        );
        let wanted = flags
            .controllers
            .or(file.generic.controllers)
            .unwrap_or_else(|| vec!["*".into()]);
        let (lifecycle, pace) = (file.node_lifecycle_controller, EvictionRates::default());
        let grace = flags
            .node_monitor_grace_period
            .or(lifecycle.node_monitor_grace_period.map(|text| text.0));
        let legacy_tokens = flags
            .legacy_service_account_token_clean_up_period
            .or(file.legacy_tokens.clean_up_period.map(|text| text.0))
            .unwrap_or(Duration::from_secs(365 * 24 * 3600));
        if legacy_tokens.is_zero() {
            let fault = "--legacy-service-account-token-clean-up-period: expected more than 0s";
            return Err(ConfigError::Usage(fault.into()));
        }
        let root_ca = flags.root_ca_file.or(file.service_accounts.root_ca_file);
        Ok(Config {
            kubeconfig: flags.kubeconfig,
            serving: flags.serving,
            tls: TlsOptions::new(flags.tls_min_version.as_deref(), &flags.tls_cipher_suites)
                .map_err(|why| ConfigError::Usage(format!("--tls-min-version, --tls-cipher-suites: {why}")))?,
            lease: ObjectKey::new(
                flags
                    .leader_elect_resource_namespace
                    .as_deref()
                    .unwrap_or("kube-system"),
                flags.leader_elect_resource_name.as_deref().unwrap_or(crate::NAME),
            ),
            leader_election,
            controllers: select_controllers(&wanted)?,
            pools: pools(allocate, clusters, masks)?,
            node_monitor_grace_period: grace.unwrap_or(Duration::from_secs(50)),
            fast_failover: flags.fast_failover.unwrap_or(false),
            eviction_pace: EvictionRates {
                rate: flags
                    .node_eviction_rate
                    .or(lifecycle.node_eviction_rate.map(|rate| rate.0))
                    .unwrap_or(pace.rate),
                disturbed_rate: flags
                    .secondary_node_eviction_rate
                    .or(lifecycle.secondary_node_eviction_rate.map(|rate| rate.0))
                    .unwrap_or(pace.disturbed_rate),
                large: flags
                    .large_cluster_size_threshold
                    .or(lifecycle.large_cluster_size_threshold)
                    .unwrap_or(pace.large),
                disturbed: flags
                    .unhealthy_zone_threshold
                    .or(lifecycle.unhealthy_zone_threshold.map(|share| share.0))
                    .unwrap_or(pace.disturbed),
            },
            terminated_pod_gc_threshold: flags
                .terminated_pod_gc_threshold
                .or(file.pod_gc.terminated_pod_gc_threshold)
                .unwrap_or(12500),
            legacy_token_clean_up_period: legacy_tokens,
            root_ca: root_ca.as_deref().map(read_ca).transpose()?,
            signing: load_signing_ca(
                flags
                    .cluster_signing_cert_file
                    .or(file.signing.cluster_signing_cert_file),
                flags.cluster_signing_key_file.or(file.signing.cluster_signing_key_file),
                flags
                    .cluster_signing_duration
                    .or(file.signing.cluster_signing_duration.map(|text| text.0)),
            )?,
            horizontal_pod_autoscaler: autoscaling,
            concurrent_horizontal_pod_autoscaler_syncs: flags
                .concurrent_horizontal_pod_autoscaler_syncs
                .or(file.hpa_controller.concurrent_horizontal_pod_autoscaler_syncs)
                .unwrap_or(5),
            concurrent_deployment_syncs: flags
                .concurrent_deployment_syncs
                .or(file.deployment_controller.concurrent_deployment_syncs)
                .unwrap_or(5),
            concurrent_replicaset_syncs: flags
                .concurrent_replicaset_syncs
                .or(file.replica_set_controller.concurrent_rs_syncs)
                .unwrap_or(5),
            concurrent_rc_syncs: flags
                .concurrent_rc_syncs
                .or(file.replication_controller.concurrent_rc_syncs)
                .unwrap_or(5),
            concurrent_endpoint_syncs: flags
                .concurrent_endpoint_syncs
                .or(file.endpoint_controller.concurrent_endpoint_syncs)
                .unwrap_or(5),
            concurrent_service_endpoint_syncs: flags
                .concurrent_service_endpoint_syncs
                .or(file.endpoint_slice_controller.concurrent_service_endpoint_syncs)
                .unwrap_or(5),
            concurrent_namespace_syncs: flags
                .concurrent_namespace_syncs
                .or(file.namespace_controller.concurrent_namespace_syncs)
                .unwrap_or(10),
            concurrent_gc_syncs: flags
                .concurrent_gc_syncs
                .or(file.garbage_collector_controller.concurrent_gc_syncs)
                .unwrap_or(20),
            concurrent_daemonset_syncs: flags
                .concurrent_daemonset_syncs
                .or(file.daemon_set_controller.concurrent_daemon_set_syncs)
                .unwrap_or(2),
            concurrent_job_syncs: flags
                .concurrent_job_syncs
                .or(file.job_controller.concurrent_job_syncs)
                .unwrap_or(5),
            concurrent_cron_job_syncs: flags
                .concurrent_cron_job_syncs
                .or(file.cron_job_controller.concurrent_cron_job_syncs)
                .unwrap_or(5),
            concurrent_statefulset_syncs: flags
                .concurrent_statefulset_syncs
                .or(file.stateful_set_controller.concurrent_stateful_set_syncs)
                .unwrap_or(5),
        })
    }
}

fn autoscaling_config(flags: &Flags, file: &HpaController) -> Result<Autoscaling, ConfigError> {
    let time = |flag: Option<Duration>, file: Option<ConfigDuration>, seconds| {
        flag.or(file.map(|text| text.0)).unwrap_or(Duration::from_secs(seconds))
    };
    let settings = Autoscaling {
        sync_period: time(
            flags.horizontal_pod_autoscaler_sync_period,
            file.horizontal_pod_autoscaler_sync_period,
            15,
        ),
        downscale_stabilization: time(
            flags.horizontal_pod_autoscaler_downscale_stabilization,
            file.horizontal_pod_autoscaler_downscale_stabilization_window,
            300,
        ),
        tolerance: flags
            .horizontal_pod_autoscaler_tolerance
            .or(file.horizontal_pod_autoscaler_tolerance)
            .unwrap_or(0.1),
        startup: StartupPeriods {
            cpu_initialization_period: time(
                flags.horizontal_pod_autoscaler_cpu_initialization_period,
                file.horizontal_pod_autoscaler_cpu_initialization_period,
                300,
            ),
            initial_readiness_delay: time(
                flags.horizontal_pod_autoscaler_initial_readiness_delay,
                file.horizontal_pod_autoscaler_initial_readiness_delay,
                30,
            ),
        },
    };
    let fault = if settings.sync_period.is_zero() {
        Some("--horizontal-pod-autoscaler-sync-period: expected more than 0s".to_owned())
    } else if !(settings.tolerance >= 0.0 && settings.tolerance.is_finite()) {
        let found = settings.tolerance;
        Some(format!(
            "--horizontal-pod-autoscaler-tolerance: expected a fraction such as 0.1, found {found}"
        ))
    } else {
        None
    };
    fault.map_or(Ok(settings), |fault| Err(ConfigError::Usage(fault)))
}

/// Parses a Go-style duration, or an ISO 8601 one for backward compatibility.
fn parse_duration(text: &str) -> Result<Duration, String> {
    let signed = || text.parse::<jiff::SignedDuration>().ok()?.try_into().ok();
    time_formats::duration::parse(text)
        .or_else(signed)
        .ok_or_else(|| time_formats::duration::expected(text))
}

fn parse_cidr(text: &str) -> Result<IpNet, ConfigError> {
    let expected = || {
        ConfigError::Usage(format!(
            "clusterCIDR: expected ranges such as 10.244.0.0/16, found {text:?}"
        ))
    };
    text.trim().parse().map_err(|_| expected())
}

fn pools(allocate: bool, clusters: Vec<IpNet>, (v4, v6): (u8, u8)) -> Result<Vec<NodeCidrPool>, ConfigError> {
    if !allocate {
        return Ok(Vec::new());
    }
    if clusters.is_empty() {
        return Err(ConfigError::Usage(
            "--allocate-node-cidrs: expected --cluster-cidr with it".into(),
        ));
    }
    let pool = |cluster: IpNet| {
        let bits = if cluster.addr().is_ipv4() { v4 } else { v6 };
        NodeCidrPool::new(cluster, bits).map_err(|error| ConfigError::Usage(format!("--cluster-cidr: {error}")))
    };
    clusters.into_iter().map(pool).collect()
}

/// Resolves a list such as `*,-daemonset` to controller names.
fn select_controllers(wanted: &[String]) -> Result<Vec<&'static str>, ConfigError> {
    let (mut on, mut off) = (Vec::new(), Vec::new());
    for name in wanted.iter().filter(|name| *name != "*") {
        let (list, name) = match name.strip_prefix('-') {
            Some(name) => (&mut off, name),
            None => (&mut on, name.as_str()),
        };
        let full = ALIASES
            .iter()
            .find(|(alias, _)| *alias == name)
            .map_or(name, |(_, full)| full);
        if !NAMES.contains(&full) {
            let expected = NAMES.join(", ");
            return Err(ConfigError::Usage(format!(
                "--controllers: no controller {name:?}; expected * or any of {expected}"
            )));
        }
        list.push(full);
    }
    let all = wanted.iter().any(|name| name == "*");
    let runs = |name: &&&str| !off.contains(*name) && (all || on.contains(*name));
    Ok(NAMES.iter().filter(runs).copied().collect())
}

fn load_signing_ca(
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
    duration: Option<Duration>,
) -> Result<Option<Arc<SigningConfig>>, ConfigError> {
    let (certificate, key) = match (certificate, key) {
        (None, None) => return Ok(None),
        (Some(certificate), Some(key)) => (certificate, key),
        _ => {
            let what = "--cluster-signing-cert-file and --cluster-signing-key-file: expected both or none";
            return Err(ConfigError::Usage(what.into()));
        }
    };
    let read = |path: &PathBuf| {
        std::fs::read(path).map_err(|source| ConfigError::Read {
            path: path.clone(),
            source,
        })
    };
    let authority = SigningCa::from_pem(&read(&certificate)?, &read(&key)?).map_err(|error| {
        ConfigError::Usage(format!(
            "--cluster-signing-cert-file {}, --cluster-signing-key-file {}: {error}",
            certificate.display(),
            key.display()
        ))
    })?;
    Ok(Some(Arc::new(SigningConfig {
        authority,
        duration: duration.unwrap_or(Duration::from_secs(365 * 24 * 3600)),
    })))
}

fn read_ca(path: &Path) -> Result<String, ConfigError> {
    std::fs::read_to_string(path).map_err(|source| ConfigError::Read {
        path: path.to_owned(),
        source,
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    fn flags(more: &[&str]) -> Flags {
        let required = [
            "kcm",
            "--kubeconfig=k",
            "--tls-cert-file=c",
            "--tls-private-key-file=p",
            "--client-ca-file=a",
        ];
        Flags::try_parse_from(required.iter().chain(more)).unwrap()
    }

    #[test]
    fn lease_outlasts_a_leader_that_cannot_renew_it() {
        for (flag, seconds) in [
            ("--leader-elect-lease-duration=5s", 13),
            ("--leader-elect-lease-duration=12500ms", 13),
            ("--leader-elect-lease-duration=60s", 60),
            ("--leader-elect-renew-deadline=30s", 33),
            ("--leader-elect-retry-period=5500ms", 16),
        ] {
            let config = Config::merge(flags(&[flag]), ControllerManagerConfigFile::default()).unwrap();
            let lease_duration = config.leader_election.unwrap().lease_duration;
            assert_eq!(lease_duration, Duration::from_secs(seconds), "{flag}");
        }
    }

    #[test]
    fn defaults_match_upstream() {
        let config = Config::merge(flags(&[]), ControllerManagerConfigFile::default()).unwrap();
        assert_eq!(config.controllers, NAMES);
        assert_eq!(config.leader_election.unwrap().lease_duration, Duration::from_secs(15));
        assert_eq!(config.node_monitor_grace_period, Duration::from_secs(50));
        assert_eq!((config.terminated_pod_gc_threshold, config.pools.len()), (12500, 0));
        let autoscaling = config.horizontal_pod_autoscaler;
        assert_eq!(
            (autoscaling.sync_period, autoscaling.tolerance),
            (Duration::from_secs(15), 0.1)
        );
        assert_eq!(autoscaling.downscale_stabilization, Duration::from_secs(300));
    }

    #[test]
    fn controller_aliases_are_accepted() {
        let chosen = |list: &[&str]| select_controllers(&list.iter().map(ToString::to_string).collect::<Vec<_>>());
        let old = chosen(&["nodeipam", "endpointslicemirroring-controller"]).unwrap();
        assert_eq!(old, ["node-ipam-controller", "endpointslice-mirroring-controller"]);
        assert_eq!(chosen(&["*", "-podgc"]).unwrap().len(), NAMES.len() - 1);
        assert!(ALIASES.iter().all(|(_, full)| NAMES.contains(full)));
        assert!(chosen(&["-pods"]).is_err());
    }

    #[test]
    fn flag_overrides_file() {
        let text = serde_json::json!({
            "generic": {"leaderElection": {"leaderElect": false}, "controllers": ["*", "-deployment-controller"]},
            "kubeCloudShared": {"clusterCIDR": "10.1.0.0/16,fd00::/48", "allocateNodeCIDRs": true},
            "nodeLifecycleController": {"nodeMonitorGracePeriod": "1m30s", "nodeEvictionRate": 0.5, "unhealthyZoneThreshold": 1},
            "podGCController": {"terminatedPodGCThreshold": 7},
            "hpaController": {"horizontalPodAutoscalerSyncPeriod": "30s", "horizontalPodAutoscalerTolerance": 0.2,
                              "horizontalPodAutoscalerCPUInitializationPeriod": "1m", "concurrentHorizontalPodAutoscalerSyncs": 2},
        });
        let file: ControllerManagerConfigFile = serde_json::from_value(text).unwrap();
        let more = [
            "--terminated-pod-gc-threshold=9",
            "--leader-elect",
            "--horizontal-pod-autoscaler-tolerance=0.3",
        ];
        let config = Config::merge(flags(&more), file).unwrap();
        let autoscaling = config.horizontal_pod_autoscaler;
        assert_eq!(
            (autoscaling.sync_period, autoscaling.tolerance),
            (Duration::from_secs(30), 0.3)
        );
        assert_eq!(autoscaling.startup.cpu_initialization_period, Duration::from_secs(60));
        assert_eq!(config.concurrent_horizontal_pod_autoscaler_syncs, 2);
        assert!(config.leader_election.is_some());
        assert_eq!(config.terminated_pod_gc_threshold, 9);
        assert_eq!(config.node_monitor_grace_period, Duration::from_secs(90));
        let pace = EvictionRates {
            rate: 0.5,
            disturbed: 1.0,
            ..EvictionRates::default()
        };
        assert_eq!(config.eviction_pace, pace);
        assert_eq!(config.pools.len(), 2);
        assert!(!config.controllers.contains(&"deployment-controller"));
    }

    #[test]
    fn invalid_value_error_names_flag_and_expectation() {
        let cases: [(&[&str], &str); 5] = [
            (
                &["--horizontal-pod-autoscaler-sync-period=0s"],
                "--horizontal-pod-autoscaler-sync-period: expected more than 0s",
            ),
            (
                &["--horizontal-pod-autoscaler-tolerance=nan"],
                "--horizontal-pod-autoscaler-tolerance: expected a fraction such as 0.1, found NaN",
            ),
            (&["--controllers=nope"], "--controllers: no controller \"nope\""),
            (&["--allocate-node-cidrs"], "expected --cluster-cidr"),
            (
                &["--allocate-node-cidrs", "--cluster-cidr=10.0.0.0/25"],
                "node mask /24 does not fit",
            ),
        ];
        for (more, expected) in cases {
            let error = Config::merge(flags(more), ControllerManagerConfigFile::default())
                .unwrap_err()
                .to_string();
            assert!(error.contains(expected), "{error}");
        }
        assert!(parse_duration("40").is_err() && parse_duration("-1s").is_err());
        assert_eq!(parse_duration("PT5M"), parse_duration("5m"));
    }

    #[test]
    fn invalid_file_is_rejected_with_one_line() {
        let sample = serde_json::json!({
            "apiVersion": "kubecontrollermanager.config.k8s.io/v1alpha1", "kind": "KubeControllerManagerConfiguration",
            "generic": {"leaderElection": {"leaderElect": true, "leaseDuration": "15s", "renewDeadline": "10s", "retryPeriod": "2s"},
                        "controllers": ["*", "-deployment-controller"]},
            "kubeCloudShared": {"clusterCIDR": "10.1.0.0/16,fd00::/48", "allocateNodeCIDRs": true},
            "nodeIPAMController": {"nodeCIDRMaskSizeIPv4": 24, "nodeCIDRMaskSizeIPv6": 64},
            "nodeLifecycleController": {"nodeMonitorGracePeriod": "1m30s"},
            "podGCController": {"terminatedPodGCThreshold": 7},
            "deploymentController": {"concurrentDeploymentSyncs": 3},
            "hpaController": {"horizontalPodAutoscalerSyncPeriod": "15s", "horizontalPodAutoscalerTolerance": 0.1},
        });
        let refused = config_files::testing::read_invalid_documents(&sample, |file| {
            Config::load(flags(&["--config", file.to_str().unwrap()])).map(drop)
        });
        assert!(refused > 150, "{refused}");
    }

    #[test]
    fn flags_that_sites_add_are_accepted() {
        let arguments = [
            "--kube-api-qps=100",
            "--kube-api-burst=200",
            "--tls-min-version=VersionTLS13",
            "--leader-elect-resource-name=second",
        ];
        let config = Config::load(flags(&arguments)).unwrap();
        assert_eq!(config.lease, ObjectKey::new("kube-system", "second"));
        let error = Config::load(flags(&["--tls-min-version=SSL3"])).unwrap_err();
        assert!(error.to_string().starts_with("--tls-min-version"), "{error}");
    }
}
