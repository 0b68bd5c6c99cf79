//! Exports how full the cluster IP ranges are.

use std::sync::Arc;
use std::time::Duration;

use daemon::Shutdown;
use prometheus::{GaugeVec, Opts};
use store::Store;

const POLL_INTERVAL: Duration = Duration::from_secs(30);

/// # Errors
///
/// A metric is already registered.
pub(crate) fn export(
    store: Arc<dyn Store>,
    metrics: &prometheus::Registry,
    shutdown: Shutdown,
) -> prometheus::Result<impl Future<Output = ()> + Send + 'static> {
    let gauge = |name: &str, help: &str| {
        let gauge = GaugeVec::new(Opts::new(name, help), &["cidr"])?;
        metrics.register(Box::new(gauge.clone())).map(|()| gauge)
    };
    let allocated = gauge(
        "kube_apiserver_clusterip_allocator_allocated_ips",
        "Cluster IPs in use.",
    )?;
    let available = gauge(
        "kube_apiserver_clusterip_allocator_available_ips",
        "Cluster IPs that are free.",
    )?;
    Ok(async move {
        let mut ticks = tokio::time::interval(POLL_INTERVAL);
        while shutdown.run_until(ticks.tick()).await.is_some() {
            let Ok(ranges) = kinds::allocators::range_usage(&*store).await else {
                continue;
            };
            allocated.reset();
            available.reset();
            for usage in ranges {
                let cidr = [usage.range.to_string()];
                allocated.with_label_values(&cidr).set(usage.allocated as f64);
                available.with_label_values(&cidr).set(usage.available as f64);
            }
        }
    })
}
