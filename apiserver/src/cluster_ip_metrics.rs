//! Exports how full the cluster IP ranges are.

use std::sync::Arc;
use std::time::Duration;

use daemon::Shutdown;
use daemon::metrics::RegistryExt;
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
    let allocated = metrics.gauge_vec(
        "kube_apiserver_clusterip_allocator_allocated_ips",
        "Cluster IPs in use.",
        &["cidr"],
    )?;
    let available = metrics.gauge_vec(
        "kube_apiserver_clusterip_allocator_available_ips",
        "Cluster IPs that are free.",
        &["cidr"],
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
