//! Metrics, with the same names as upstream.

use std::time::Duration;

use daemon::metrics::RegistryExt;
use prometheus::{Gauge, HistogramVec, IntCounter, IntGauge, Registry};

#[derive(Clone, Debug)]
pub(crate) struct ProxyMetrics {
    sync_duration: HistogramVec,
    network_programming: prometheus::Histogram,
    last_sync: Gauge,
    last_queued: Gauge,
    failures: IntCounter,
    pub service_changes: IntCounter,
    pub endpoint_changes: IntCounter,
    no_local_endpoints: IntGauge,
}

impl ProxyMetrics {
    /// # Errors
    ///
    /// If a metric name is already registered.
    pub(crate) fn new(registry: &Registry) -> prometheus::Result<Self> {
        let sync_duration = registry.histogram_vec(
            "kubeproxy_sync_proxy_rules_duration_seconds",
            "SyncProxyRules latency in seconds.",
            &prometheus::exponential_buckets(0.001, 2.0, 15)?,
            &["ip_family"],
        )?;
        // Upstream's buckets: fine below a second, then coarser up to five minutes.
        let mut buckets = vec![0.25, 0.5];
        buckets.extend((1..60).map(f64::from));
        buckets.extend((60..120).step_by(5).map(f64::from));
        buckets.extend((120..=300).step_by(30).map(f64::from));
        let network_programming = registry.histogram(
            "kubeproxy_network_programming_duration_seconds",
            "In Cluster Network Programming Latency in seconds.",
            &buckets,
        )?;
        Ok(Self {
            sync_duration,
            network_programming,
            last_sync: registry.gauge(
                "kubeproxy_sync_proxy_rules_last_timestamp_seconds",
                "The last time proxy rules were successfully synced.",
            )?,
            last_queued: registry.gauge(
                "kubeproxy_sync_proxy_rules_last_queued_timestamp_seconds",
                "The last time a sync of proxy rules was queued.",
            )?,
            failures: registry.int_counter(
                "kubeproxy_sync_proxy_rules_nftables_sync_failures_total",
                "Cumulative proxy nftables sync failures.",
            )?,
            service_changes: registry.int_counter(
                "kubeproxy_sync_proxy_rules_service_changes_total",
                "Cumulative proxy rules Service changes.",
            )?,
            endpoint_changes: registry.int_counter(
                "kubeproxy_sync_proxy_rules_endpoint_changes_total",
                "Cumulative proxy rules Endpoint changes.",
            )?,
            no_local_endpoints: registry.int_gauge(
                "kubeproxy_sync_proxy_rules_no_local_endpoints_total",
                "Number of frontends with a Local traffic policy and no endpoint on this node.",
            )?,
        })
    }

    pub(crate) fn record_sync_queued(&self) {
        self.last_queued.set(now());
    }

    pub(crate) fn record_sync(&self, took: Duration, ok: bool, ipv6: bool, without_local_endpoints: usize) {
        self.sync_duration
            .with_label_values(&["IPv4"])
            .observe(took.as_secs_f64());
        if ipv6 {
            self.sync_duration
                .with_label_values(&["IPv6"])
                .observe(took.as_secs_f64());
        }
        if !ok {
            self.failures.inc();
            return;
        }
        self.last_sync.set(now());
        self.no_local_endpoints
            .set(i64::try_from(without_local_endpoints).unwrap_or(i64::MAX));
    }

    /// Records that an endpoint change triggered at `at` has reached the kernel.
    pub(crate) fn record_programming_latency(&self, at: jiff::Timestamp) {
        let seconds = jiff::Timestamp::now().duration_since(at).as_secs_f64();
        self.network_programming.observe(seconds.max(0.0));
    }
}

fn now() -> f64 {
    jiff::Timestamp::now().as_duration().as_secs_f64()
}
