//! Registers the kubelet's metrics, under upstream's names.

mod client;
mod probes;

pub use self::client::RestClientMetrics;
use daemon::metrics::RegistryExt;
pub use probes::ProbeMetrics;
use prometheus::{Gauge, HistogramVec, IntCounterVec, IntGauge, IntGaugeVec, Registry};
use std::sync::Arc;

const DURATION_BUCKETS: &[f64] = &[
    0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0,
];

/// Every metric of the kubelet; cheap to clone.
#[derive(Clone)]
pub struct Metrics {
    /// `kubelet_runtime_operations_total{operation_type}`.
    pub runtime_operations: IntCounterVec,
    /// `kubelet_runtime_operations_errors_total{operation_type}`.
    pub runtime_errors: IntCounterVec,
    /// `kubelet_runtime_operations_duration_seconds{operation_type}`.
    pub runtime_duration: HistogramVec,
    /// `kubelet_running_pods`.
    pub running_pods: IntGauge,
    /// `kubelet_running_containers{container_state}`.
    pub containers: IntGaugeVec,
    /// `kubelet_desired_pods{static}`.
    pub desired_pods: IntGaugeVec,
    /// `kubelet_mirror_pods`.
    pub mirror_pods: IntGauge,
    /// `kubelet_pod_start_duration_seconds`: from when the kubelet first saw the pod to all its containers running.
    pub pod_start: prometheus::Histogram,
    /// `kubelet_pod_worker_duration_seconds{operation_type}`.
    pub pod_worker: HistogramVec,
    /// `kubelet_pleg_relist_duration_seconds`.
    pub relist: prometheus::Histogram,
    /// `kubelet_pleg_last_seen_seconds`.
    pub relist_last_seen: Gauge,
    /// `kubelet_started_containers_total{container_type}`.
    pub started_containers: IntCounterVec,
    /// `kubelet_started_containers_errors_total{container_type,code}`.
    pub started_containers_errors: IntCounterVec,
    /// `kubelet_started_pods_total`.
    pub started_pods: prometheus::IntCounter,
    /// `kubelet_started_pods_errors_total`.
    pub started_pods_errors: prometheus::IntCounter,
    /// `kubelet_started_user_namespaced_pods_total`.
    pub started_user_namespaced_pods: prometheus::IntCounter,
    /// `kubelet_started_user_namespaced_pods_errors_total`.
    pub started_user_namespaced_pods_errors: prometheus::IntCounter,
    /// `kubelet_pleg_relist_interval_seconds`.
    pub relist_interval: prometheus::Histogram,
    /// `kubelet_cgroup_manager_duration_seconds{operation_type}`.
    pub cgroups: HistogramVec,
    /// `storage_operation_duration_seconds{migrated,operation_name,status,volume_plugin}`.
    pub storage: HistogramVec,
    /// `kubelet_evictions{eviction_signal}`.
    pub evictions: IntCounterVec,
    /// `kubelet_preemptions{preemption_signal}`.
    pub preemptions: IntCounterVec,
    /// `kubelet_image_garbage_collected_total{reason}`.
    pub images_removed: IntCounterVec,
    /// `kubelet_graceful_shutdown_start_time_seconds`.
    pub shutdown_start: Gauge,
    /// `kubelet_graceful_shutdown_end_time_seconds`.
    pub shutdown_end: Gauge,
    /// `kubelet_certificate_manager_client_ttl_seconds`.
    pub client_certificate: Gauge,
    /// `kubelet_certificate_manager_server_ttl_seconds`.
    pub server_certificate: Gauge,
    /// `kubelet_write_budget_exhausted_total{resource}`.
    pub budgets_exhausted: IntCounterVec,
    /// `rest_client_*`.
    pub client: RestClientMetrics,
    /// Served at `/metrics/probes`.
    pub probes: ProbeMetrics,
    /// `kubelet_node_name{node}`.
    pub node_name: IntGaugeVec,
}

impl Metrics {
    /// Fails if a name is already registered.
    pub fn new(registry: &Registry) -> Result<Arc<Self>, prometheus::Error> {
        Ok(Arc::new(Self {
            runtime_operations: registry.int_counter_vec(
                "kubelet_runtime_operations_total",
                "Number of container runtime calls.",
                &["operation_type"],
            )?,
            runtime_errors: registry.int_counter_vec(
                "kubelet_runtime_operations_errors_total",
                "Number of failed container runtime calls.",
                &["operation_type"],
            )?,
            runtime_duration: registry.histogram_vec(
                "kubelet_runtime_operations_duration_seconds",
                "Duration of container runtime calls.",
                DURATION_BUCKETS,
                &["operation_type"],
            )?,
            running_pods: registry.int_gauge("kubelet_running_pods", "Number of pods that have a running sandbox.")?,
            containers: registry.int_gauge_vec(
                "kubelet_running_containers",
                "Number of containers by state.",
                &["container_state"],
            )?,
            desired_pods: registry.int_gauge_vec(
                "kubelet_desired_pods",
                "Number of pods that this node should run; static is true for static pods.",
                &["static"],
            )?,
            mirror_pods: registry.int_gauge(
                "kubelet_mirror_pods",
                "Number of mirror pods that the kubelet should create.",
            )?,
            pod_start: registry.histogram(
                "kubelet_pod_start_duration_seconds",
                "Time from the kubelet first seeing a pod until its containers are running.",
                DURATION_BUCKETS,
            )?,
            pod_worker: registry.histogram_vec(
                "kubelet_pod_worker_duration_seconds",
                "Duration of one pod sync.",
                DURATION_BUCKETS,
                &["operation_type"],
            )?,
            relist: registry.histogram(
                "kubelet_pleg_relist_duration_seconds",
                "Duration of a relist of the runtime.",
                DURATION_BUCKETS,
            )?,
            relist_last_seen: registry.gauge("kubelet_pleg_last_seen_seconds", "Unix time of the last relist.")?,
            shutdown_start: registry.gauge(
                "kubelet_graceful_shutdown_start_time_seconds",
                "Unix time at which the last graceful node shutdown started.",
            )?,
            shutdown_end: registry.gauge(
                "kubelet_graceful_shutdown_end_time_seconds",
                "Unix time at which the last graceful node shutdown finished.",
            )?,
            started_containers: registry.int_counter_vec(
                "kubelet_started_containers_total",
                "Number of containers started.",
                &["container_type"],
            )?,
            started_containers_errors: registry.int_counter_vec(
                "kubelet_started_containers_errors_total",
                "Number of containers that could not be started.",
                &["container_type", "code"],
            )?,
            started_pods: registry.int_counter("kubelet_started_pods_total", "Number of pod sandboxes started.")?,
            started_pods_errors: registry.int_counter(
                "kubelet_started_pods_errors_total",
                "Number of pod sandboxes that could not be started.",
            )?,
            started_user_namespaced_pods: registry.int_counter(
                "kubelet_started_user_namespaced_pods_total",
                "Number of pod sandboxes started in a user namespace.",
            )?,
            started_user_namespaced_pods_errors: registry.int_counter(
                "kubelet_started_user_namespaced_pods_errors_total",
                "Number of sandboxes, or first containers in them, that could not be started in a user namespace.",
            )?,
            relist_interval: registry.histogram(
                "kubelet_pleg_relist_interval_seconds",
                "Time between two relists; 5 seconds on a quiet node.",
                DURATION_BUCKETS,
            )?,
            cgroups: registry.histogram_vec(
                "kubelet_cgroup_manager_duration_seconds",
                "Duration of creating, updating and removing pod cgroups.",
                DURATION_BUCKETS,
                &["operation_type"],
            )?,
            storage: registry.histogram_vec(
                "storage_operation_duration_seconds",
                "Duration of volume setup and teardown.",
                DURATION_BUCKETS,
                &["migrated", "operation_name", "status", "volume_plugin"],
            )?,
            evictions: registry.int_counter_vec(
                "kubelet_evictions",
                "Number of evicted pods, by eviction signal.",
                &["eviction_signal"],
            )?,
            preemptions: registry.int_counter_vec(
                "kubelet_preemptions",
                "Number of preemptions for critical pods, by insufficient resource.",
                &["preemption_signal"],
            )?,
            images_removed: registry.int_counter_vec(
                "kubelet_image_garbage_collected_total",
                "Number of images garbage collected, by reason (space or age).",
                &["reason"],
            )?,
            client_certificate: registry.gauge(
                "kubelet_certificate_manager_client_ttl_seconds",
                "Seconds until the kubelet's client certificate expires.",
            )?,
            server_certificate: registry.gauge(
                "kubelet_certificate_manager_server_ttl_seconds",
                "Seconds until the kubelet's serving certificate expires.",
            )?,
            budgets_exhausted: registry.int_counter_vec(
                "kubelet_write_budget_exhausted_total",
                "Number of times that the kubelet used up its write budget for an object.",
                &["resource"],
            )?,
            client: RestClientMetrics {
                requests: registry.int_counter_vec(
                    "rest_client_requests_total",
                    "Number of API server requests, by status code and method.",
                    &["code", "method"],
                )?,
                duration: registry.histogram_vec(
                    "rest_client_request_duration_seconds",
                    "Latency of API server requests.",
                    DURATION_BUCKETS,
                    &["verb"],
                )?,
            },
            probes: ProbeMetrics::new()?,
            node_name: registry.int_gauge_vec("kubelet_node_name", "The node's name.", &["node"])?,
        }))
    }
}
