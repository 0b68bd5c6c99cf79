//! `/metrics/slis`: the results of a daemon's health checks, for availability SLOs.

use std::sync::LazyLock;

use prometheus::{IntCounterVec, IntGaugeVec, Registry};

use crate::health::HealthChecks;
use crate::metrics;
use crate::metrics::RegistryExt;

struct SliMetrics {
    registry: Registry,
    latest: IntGaugeVec,
    total: IntCounterVec,
}

static METRICS: LazyLock<Result<SliMetrics, prometheus::Error>> = LazyLock::new(|| {
    let registry = Registry::new();
    let latest = registry.int_gauge_vec(
        "kubernetes_healthcheck",
        "1 when a health check passes, else 0.",
        &["name", "type"],
    )?;
    let total = registry.int_counter_vec(
        "kubernetes_healthchecks_total",
        "Number of health checks by their outcome.",
        &["name", "status", "type"],
    )?;
    Ok(SliMetrics {
        registry,
        latest,
        total,
    })
});

impl HealthChecks {
    /// Runs every check and renders the metrics.
    pub fn render_slis(&self) -> Vec<u8> {
        let Ok(slis) = &*METRICS else { return Vec::new() };
        for path in self.paths() {
            let Some((kind, name)) = path.trim_start_matches('/').split_once('/') else {
                continue;
            };
            let passes = self.respond(&path, "").is_some_and(|(code, _)| code == 200);
            slis.latest.with_label_values(&[name, kind]).set(i64::from(passes));
            let status = if passes { "success" } else { "error" };
            slis.total.with_label_values(&[name, status, kind]).inc();
        }
        metrics::render(&slis.registry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::HealthScope;

    #[test]
    fn each_check_is_reported() -> anyhow::Result<()> {
        let mut health = HealthChecks::new();
        health.add("pleg", HealthScope::Ready, || Err("not synced".into()));
        health.render_slis();
        let text = String::from_utf8(health.render_slis())?;
        for line in [
            "kubernetes_healthcheck{name=\"ping\",type=\"healthz\"} 1",
            "kubernetes_healthcheck{name=\"pleg\",type=\"readyz\"} 0",
            "kubernetes_healthchecks_total{name=\"pleg\",status=\"error\",type=\"readyz\"} 2",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}\n{text}");
        }
        Ok(())
    }
}
