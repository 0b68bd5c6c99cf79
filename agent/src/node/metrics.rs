//! The metrics of the node loop.

use prometheus::{IntCounter, IntGauge, Registry};

pub(super) struct Metrics {
    pub configuration_failed: IntGauge,
    pub certificate_expiry: IntGauge,
    pub renewal_late: IntGauge,
    pub renewals_started: IntCounter,
}

impl Metrics {
    pub(super) fn new(registry: &Registry) -> prometheus::Result<Self> {
        let metrics = Self {
            configuration_failed: IntGauge::new(
                "keelson_agent_configuration_failed",
                "1 if this node could not apply its revision of the cluster configuration, or does not accept the stored one.",
            )?,
            certificate_expiry: IntGauge::new(
                "keelson_agent_certificate_expiration_timestamp_seconds",
                "Unix time at which the first of the other daemons' certificates on this node expires.",
            )?,
            renewal_late: IntGauge::new(
                "keelson_agent_renewal_late",
                "1 if this node's certificates should have been renewed by now.",
            )?,
            renewals_started: IntCounter::new(
                "keelson_agent_renewals_started_total",
                "Number of times that the agent has started keelson-renew.service.",
            )?,
        };
        registry.register(Box::new(metrics.configuration_failed.clone()))?;
        registry.register(Box::new(metrics.certificate_expiry.clone()))?;
        registry.register(Box::new(metrics.renewal_late.clone()))?;
        registry.register(Box::new(metrics.renewals_started.clone()))?;
        Ok(metrics)
    }
}
