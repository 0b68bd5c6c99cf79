//! The store's size quota and size metrics.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use daemon::Shutdown;
use daemon::metrics::RegistryExt;
use prometheus::{GaugeVec, IntGauge, Registry};
use store::quota::QuotaStore;

/// The default quota is memory divided by this. The server needs up to four times the objects' size for history, cached
/// encodings and snapshots.
const MEMORY_DIVISOR: u64 = 5;
const POLL_INTERVAL: Duration = Duration::from_secs(10);
const WARN_PERCENT: u64 = 80;
const WARN_INTERVAL: Duration = Duration::from_secs(3600);

pub(crate) fn default_quota() -> u64 {
    available_memory() / MEMORY_DIVISOR
}

/// Bytes of memory that this server may use.
pub(crate) fn available_memory() -> u64 {
    memory(&|path| std::fs::read_to_string(path).ok())
}

/// The host's memory or the cgroup limit, whichever is lower, in bytes.
fn memory(read: &dyn Fn(&Path) -> Option<String>) -> u64 {
    let total = || {
        let meminfo = read(Path::new("/proc/meminfo"))?;
        let kibibytes = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
        kibibytes.trim().trim_end_matches("kB").trim().parse::<u64>().ok()
    };
    let groups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    let limits = groups.lines().flat_map(limit_files).filter_map(|file| {
        // `max` means unlimited.
        read(&file)?.trim().parse::<u64>().ok()
    });
    limits
        .chain(total().map(|kibibytes| kibibytes * 1024))
        .min()
        .unwrap_or(u64::MAX)
}

/// The memory limit files of a cgroup and its ancestors.
fn limit_files(line: &str) -> Vec<PathBuf> {
    let mut parts = line.splitn(3, ':').skip(1);
    let (root, name) = match parts.next() {
        Some("") => ("/sys/fs/cgroup", "memory.max"),
        Some(controllers) if controllers.split(',').any(|c| c == "memory") => {
            ("/sys/fs/cgroup/memory", "memory.limit_in_bytes")
        }
        _ => return Vec::new(),
    };
    let group = Path::new(parts.next().unwrap_or_default().trim_start_matches('/'));
    group
        .ancestors()
        .map(|group| Path::new(root).join(group).join(name))
        .collect()
}

/// Uses upstream's and etcd's metric names.
struct StoreSizeGauges {
    size: IntGauge,
    storage: GaugeVec,
    quota: IntGauge,
}

impl StoreSizeGauges {
    fn new(registry: &Registry) -> prometheus::Result<Self> {
        Ok(Self {
            size: registry.int_gauge(
                "etcd_mvcc_db_total_size_in_bytes",
                "Total size of all objects in bytes.",
            )?,
            storage: registry.gauge_vec(
                "apiserver_storage_size_bytes",
                "Total size of all objects in bytes.",
                &["storage_cluster_id"],
            )?,
            quota: registry.int_gauge("etcd_server_quota_backend_bytes", "Storage quota in bytes.")?,
        })
    }

    fn set(&self, used: u64, quota: u64) {
        let whole = |bytes| i64::try_from(bytes).unwrap_or(i64::MAX);
        self.size.set(whole(used));
        self.storage.with_label_values(&["etcd-0"]).set(used as f64);
        self.quota.set(whole(quota));
    }
}

/// Exports the store size and warns near the quota. The returned future runs until shutdown.
///
/// # Errors
///
/// The metrics are already registered.
pub(crate) fn monitor(
    store: Arc<QuotaStore>,
    registry: &Registry,
    shutdown: Shutdown,
) -> prometheus::Result<impl Future<Output = ()> + Send + 'static> {
    let gauges = StoreSizeGauges::new(registry)?;
    Ok(async move {
        let mut ticks = tokio::time::interval(POLL_INTERVAL);
        let mut warned: Option<Instant> = None;
        while shutdown.run_until(ticks.tick()).await.is_some() {
            let (used, quota) = store.usage();
            gauges.set(used, quota);
            let is_nearly_full = u128::from(used) * 100 >= u128::from(quota) * u128::from(WARN_PERCENT);
            if is_nearly_full && warned.is_none_or(|at| at.elapsed() >= WARN_INTERVAL) {
                warned = Some(Instant::now());
                tracing::warn!(
                    used_mib = used >> 20,
                    quota_mib = quota >> 20,
                    "the store is near its quota, beyond which nothing new is stored: delete objects (the `apiserver_storage_objects` metric has counts per resource) or raise --quota-backend-bytes"
                );
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_minimum_of_host_and_cgroup() {
        let of = |group: &str, limits: &[(&str, &str)]| {
            let limits: Vec<_> = limits
                .iter()
                .map(|(path, text)| (path.to_string(), text.to_string()))
                .collect();
            let group = group.to_owned();
            memory(&move |path| match path.to_str()? {
                "/proc/meminfo" => Some("MemTotal:        2048 kB\nMemFree: 7 kB\n".into()),
                "/proc/self/cgroup" => Some(group.clone()),
                other => limits
                    .iter()
                    .find(|(path, _)| path == other)
                    .map(|(_, text)| text.clone()),
            })
        };
        let unit = "0::/system.slice/kube-apiserver.service\n";
        assert_eq!(of("", &[]), 2 << 20);
        assert_eq!(
            of(unit, &[("/sys/fs/cgroup/system.slice/memory.max", "max\n")]),
            2 << 20
        );
        assert_eq!(
            of(
                unit,
                &[
                    (
                        "/sys/fs/cgroup/system.slice/kube-apiserver.service/memory.max",
                        "1048576\n"
                    ),
                    ("/sys/fs/cgroup/system.slice/memory.max", "524288\n"),
                ]
            ),
            524_288
        );
        assert_eq!(
            of(
                "5:cpu,cpuacct:/a\n4:memory:/a\n",
                &[("/sys/fs/cgroup/memory/a/memory.limit_in_bytes", "4096\n")]
            ),
            4096
        );
    }
}
