//! The metrics of the node loop.

use daemon::metrics::RegistryExt;
use prometheus::{IntCounter, IntGauge, Registry};

pub(super) struct Metrics {
    pub configuration_failed: IntGauge,
    pub certificate_expiry: IntGauge,
    pub renewal_late: IntGauge,
    pub renewals_started: IntCounter,
}

impl Metrics {
    pub(super) fn new(registry: &Registry) -> prometheus::Result<Self> {
        Ok(Self {
            configuration_failed: registry.int_gauge(
                "keelson_agent_configuration_failed",
                "1 if this node could not apply its revision of the cluster configuration, or does not accept the stored one.",
            )?,
            certificate_expiry: registry.int_gauge(
                "keelson_agent_certificate_expiration_timestamp_seconds",
                "Unix time at which the first of the other daemons' certificates on this node expires.",
            )?,
            renewal_late: registry.int_gauge(
                "keelson_agent_renewal_late",
                "1 if this node's certificates should have been renewed by now.",
            )?,
            renewals_started: registry.int_counter(
                "keelson_agent_renewals_started_total",
                "Number of times that the agent has started keelson-renew.service.",
            )?,
        })
    }
}
