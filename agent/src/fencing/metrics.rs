//! The metrics of fencing. They exist only on control plane nodes of a cluster that uses it.

use daemon::metrics::RegistryExt;
use keelson_host::system::fence_agent::Power;
use prometheus::{IntCounter, IntCounterVec, IntGauge, Registry};

#[derive(Clone)]
pub(super) struct FencingMetrics {
    attempts: IntCounterVec,
    fenced_nodes: IntGauge,
    device_failures: IntGauge,
}

impl FencingMetrics {
    pub fn register(registry: &Registry) -> prometheus::Result<Self> {
        let metrics = Self {
            attempts: registry.int_counter_vec(
                "keelson_fencing_attempts_total",
                "Number of this node's attempts to power another node off or on.",
                &["action", "result"],
            )?,
            fenced_nodes: registry.int_gauge(
                "keelson_fencing_fenced_nodes",
                "Number of nodes that were fenced and have not returned to service.",
            )?,
            device_failures: registry.int_gauge(
                "keelson_fencing_device_check_failures",
                "Number of nodes whose fence devices failed the last test from this node.",
            )?,
        };
        // Without a sample at zero, `increase` would miss the first attempt.
        for power in [Power::Off, Power::On] {
            for is_success in [true, false] {
                metrics.attempts(power, is_success);
            }
        }
        Ok(metrics)
    }

    pub fn attempts(&self, power: Power, is_success: bool) -> IntCounter {
        let action = match power {
            Power::Off => "off",
            Power::On => "on",
        };
        let result = if is_success { "success" } else { "failure" };
        self.attempts.with_label_values(&[action, result])
    }

    pub fn set_fenced_nodes(&self, count: usize) {
        self.fenced_nodes.set(count.try_into().unwrap_or(i64::MAX));
    }

    pub fn set_device_failures(&self, count: usize) {
        self.device_failures.set(count.try_into().unwrap_or(i64::MAX));
    }
}
