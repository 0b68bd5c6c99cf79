//! Store metrics. They use etcd's names where API server dashboards expect them.

use daemon::metrics::RegistryExt;
use prometheus::{Histogram, IntCounter, IntGauge, Registry};

#[derive(Debug)]
pub struct RaftMetrics {
    pub(super) get: Histogram,
    pub(super) list: Histogram,
    pub(super) transact: Histogram,
    pub(super) fsync: Histogram,
    pub(super) proposals: IntCounter,
    pub(super) proposals_failed: IntCounter,
    pub(super) entries: IntCounter,
    pub(super) term: IntGauge,
    pub(super) is_leader: IntGauge,
    pub(super) has_leader: IntGauge,
    pub(super) last_index: IntGauge,
    pub(super) applied_index: IntGauge,
    pub(super) snapshot_index: IntGauge,
}

impl RaftMetrics {
    pub(crate) fn new(registry: &Registry) -> prometheus::Result<Self> {
        let requests = registry.histogram_vec(
            "etcd_request_duration_seconds",
            "Store request latency in seconds, by operation.",
            &prometheus::exponential_buckets(0.0001, 2.0, 15)?,
            &["operation"],
        )?;
        let request = |operation| requests.get_metric_with_label_values(&[operation]);
        Ok(Self {
            get: request("get")?,
            list: request("list")?,
            transact: request("txn")?,
            fsync: registry.histogram(
                "keelson_raft_log_fsync_duration_seconds",
                "Latency of Raft log fsyncs in seconds.",
                &prometheus::exponential_buckets(0.00005, 2.0, 15)?,
            )?,
            proposals: registry.int_counter("keelson_raft_proposals_total", "Transactions proposed by this member.")?,
            proposals_failed: registry.int_counter(
                "keelson_raft_proposals_failed_total",
                "Proposed transactions that failed without a result.",
            )?,
            entries: registry.int_counter("keelson_raft_log_entries_total", "Log entries proposed by this member.")?,
            term: registry.int_gauge("keelson_raft_term", "Current term.")?,
            is_leader: registry.int_gauge("keelson_raft_is_leader", "Whether this member is the leader.")?,
            has_leader: registry.int_gauge("keelson_raft_has_leader", "Whether this member has a leader.")?,
            last_index: registry.int_gauge("keelson_raft_last_index", "Index of the last log entry.")?,
            applied_index: registry.int_gauge("keelson_raft_applied_index", "Index of the last applied entry.")?,
            snapshot_index: registry.int_gauge(
                "keelson_raft_snapshot_index",
                "Index of the last entry in the newest snapshot.",
            )?,
        })
    }
}
