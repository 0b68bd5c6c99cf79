//! Exports the time of the last daily backup, for alerting. `keelson` records it in a ConfigMap.

use std::sync::Arc;
use std::time::Duration;

use api::At;
use daemon::Shutdown;
use daemon::metrics::RegistryExt;
use jiff::Timestamp;
use registry::Registry;

use crate::bootstrap;

const POLL_INTERVAL: Duration = Duration::from_secs(60);

/// Updates the metric, which is absent without automatic backups.
///
/// # Errors
///
/// The metric is already registered.
pub(crate) fn export_metric(
    registry: Arc<Registry>,
    metrics: &prometheus::Registry,
    shutdown: Shutdown,
) -> prometheus::Result<impl Future<Output = ()> + Send + 'static> {
    let taken = metrics.int_gauge_vec(
        "keelson_backup_timestamp_seconds",
        "When the last daily backup was taken, Unix time.",
        &["machine"],
    )?;
    Ok(async move {
        let mut ticks = tokio::time::interval(POLL_INTERVAL);
        while shutdown.run_until(ticks.tick()).await.is_some() {
            let map = bootstrap::read(&registry, ("", "v1", "configmaps"), "kube-system", "keelson-backups").await;
            let Ok(map) = map else { continue };
            taken.reset();
            let text = |key: &str| map.as_ref()?.at("/data")?.get(key)?.as_str();
            if let (Some(machine), Some(Ok(time))) = (text("machine"), text("taken").map(str::parse::<Timestamp>)) {
                taken.with_label_values(&[machine]).set(time.as_second());
            }
        }
    })
}
