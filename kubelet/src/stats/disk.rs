//! Disk usage of pod volumes and logs. Walking directories is slow, so it is measured periodically and cached.

use anyhow::Context as _;
use api::Object as _;
use api::core::v1::Pod;
use daemon::failure_log::FailureLog;
use futures_util::{StreamExt as _, stream};
use jiff::{SignedDuration, Timestamp};
use kubelet_base::clock::monotonic_now;
use kubelet_base::dir_usage::{self, DiskUsage};
use kubelet_base::file_system::FsSpace as Space;
use kubelet_base::isolation::{KeyedSemaphore, on_own_thread};
use kubelet_base::runtime::sandbox::pod_log_directory;
use kubelet_pods::{AdmittedPods, HOSTS_FILE, TERMINATION_LOG_DIR};
use kubelet_volumes::source::PodVolumeSource;
use kubelet_volumes::{NodeVolumes, VolumePaths};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// How often to check for pods that are due.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The next measurement waits at least this multiple of the last one's duration, for pods with millions of files.
const MEASURE_BACKOFF_FACTOR: i32 = 20;
const CONCURRENT_PODS: usize = 4;
/// After this, a pod keeps its last values until its measurement ends.
const POD_TIMEOUT: Duration = Duration::from_secs(20);
/// The part of it for drivers and servers.
const EXTERNAL_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Clone, Debug, Default, PartialEq)]
pub struct PodDiskUsage {
    /// When it was measured.
    pub at: Timestamp,
    /// When the next measurement is due.
    pub due: Timestamp,
    /// Excludes hostPath volumes.
    pub volumes: Vec<PodVolumeUsage>,
    /// Logs by the container's name.
    pub logs: BTreeMap<String, DiskUsage>,
    /// The files mounted into containers: /etc/hosts and the termination log.
    pub kubelet_files: DiskUsage,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct PodVolumeUsage {
    pub name: String,
    /// The name of its PVC.
    pub claim: Option<String>,
    /// Whether it counts as local ephemeral storage.
    pub is_ephemeral: bool,
    pub taken: DiskUsage,
    pub space: Space,
}

impl PodDiskUsage {
    /// Ephemeral storage usage, excluding writable layers.
    pub fn ephemeral(&self) -> DiskUsage {
        let volumes = self.volumes.iter().filter(|volume| volume.is_ephemeral);
        volumes
            .map(|volume| volume.taken)
            .chain(self.logs.values().copied())
            .chain([self.kubelet_files])
            .sum()
    }
}

pub struct DiskUsageCache {
    volumes: Arc<NodeVolumes>,
    log_root: PathBuf,
    /// Keyed by pod UID.
    found: Mutex<HashMap<String, Arc<PodDiskUsage>>>,
    measuring: KeyedSemaphore<String>,
    /// The pods with a volume that does not respond.
    failures: Mutex<HashMap<String, FailureLog>>,
}

impl DiskUsageCache {
    /// `log_root` is the parent of all pod log directories.
    pub fn new(volumes: Arc<NodeVolumes>, log_root: PathBuf) -> Arc<Self> {
        let found = Mutex::default();
        Arc::new(Self {
            volumes,
            log_root,
            found,
            measuring: KeyedSemaphore::default(),
            failures: Mutex::default(),
        })
    }

    pub fn get(&self, uid: &str) -> Option<Arc<PodDiskUsage>> {
        self.found.lock().get(uid).cloned()
    }

    fn is_due(&self, uid: &str, now: Timestamp) -> bool {
        self.found
            .lock()
            .get(uid)
            .is_none_or(|measurement| measurement.due <= now)
    }

    /// Measures each pod every `period` until `stop`.
    pub(crate) async fn run(self: Arc<Self>, admitted: AdmittedPods, period: Duration, stop: CancellationToken) {
        let period = SignedDuration::try_from(period).unwrap_or(SignedDuration::MAX);
        loop {
            let pods = admitted.list();
            let uids: Vec<&str> = pods.iter().filter_map(|pod| pod.metadata.uid.as_deref()).collect();
            self.found.lock().retain(|uid, _| uids.contains(&uid.as_str()));
            self.failures.lock().retain(|uid, _| uids.contains(&uid.as_str()));
            let due = Vec::from_iter(
                pods.iter()
                    .filter(|pod| self.is_due(pod.uid(), monotonic_now()))
                    .cloned(),
            );
            stop.run_until_cancelled(self.measure_pods(due, period)).await;
            tokio::select! {
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
                () = stop.cancelled() => return,
            }
        }
    }

    /// Measures the pods independently of each other.
    pub(crate) async fn measure_pods(self: &Arc<Self>, pods: Vec<Arc<Pod>>, period: SignedDuration) {
        let measure = |pod: Arc<Pod>| async move {
            let uid = pod.uid().to_owned();
            let cache = self.clone();
            let work = async move { cache.measure_pod(&pod, period).await };
            if let Err(error) = self.measuring.run(uid.clone(), POD_TIMEOUT, work).await {
                tracing::debug!(%error, uid, "keeping a pod's last disk usage");
            }
        };
        stream::iter(pods).for_each_concurrent(CONCURRENT_PODS, measure).await;
    }

    /// Asks for the usage of volumes that the kubelet did not create. Stops at the first that does not respond, because
    /// each would cost a thread.
    async fn ask_external(
        &self,
        pod: &Pod,
        volume_paths: &VolumePaths,
        reported: &mut ReportedVolumeUsage,
    ) -> anyhow::Result<()> {
        for volume in pod
            .spec
            .as_ref()
            .and_then(|spec| spec.volumes.as_deref())
            .unwrap_or_default()
        {
            let Some(path) = volume_paths.get(&volume.name) else {
                continue;
            };
            let mut usage = self.volumes.csi().usage(path).await;
            let source = PodVolumeSource::classify(pod, volume);
            if usage.is_none() && matches!(source, PodVolumeSource::Claim { .. } | PodVolumeSource::Nfs(_)) {
                usage = self
                    .volumes
                    .file_system_usage(path)
                    .await
                    .with_context(|| format!("volume {}", volume.name))?;
            }
            reported.extend(usage.map(|usage| (volume.name.clone(), usage)));
        }
        Ok(())
    }

    fn record_outcome(&self, pod: &Pod, outcome: anyhow::Result<()>) {
        let mut failures = self.failures.lock();
        let Err(error) = outcome else {
            failures.remove(pod.uid());
            return;
        };
        let new = || {
            FailureLog::new(
                "measure a pod's volumes",
                "check that their disk, server or driver responds",
            )
        };
        failures
            .entry(pod.uid().to_owned())
            .or_insert_with(new)
            .failed(&format_args!("{}: {error:#}", pod.key()));
    }

    pub async fn measure_pod(&self, pod: &Arc<Pod>, period: SignedDuration) {
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        let volume_paths = self.volumes.paths(&uid);
        let log_root = self.log_root.clone();
        let measured = pod.clone();
        let mut reported = ReportedVolumeUsage::new();
        let outcome =
            tokio::time::timeout(EXTERNAL_TIMEOUT, self.ask_external(pod, &volume_paths, &mut reported)).await;
        self.record_outcome(pod, outcome.context("timed out").flatten());
        let started = monotonic_now();
        let kubelet_files = [HOSTS_FILE, TERMINATION_LOG_DIR].map(|name| self.volumes.pod_directory(&uid).join(name));
        let found = on_own_thread(move || {
            let (volumes, logs) = measure(&measured, &volume_paths, &reported, &log_root);
            (
                volumes,
                logs,
                kubelet_files.iter().map(|path| dir_usage::measure(path)).sum(),
            )
        });
        let Ok((volumes, logs, kubelet_files)) = found.await else {
            return;
        };
        let now = monotonic_now();
        let pause = period.max(now.duration_since(started).saturating_mul(MEASURE_BACKOFF_FACTOR));
        let found = PodDiskUsage {
            at: Timestamp::now(),
            due: now.checked_add(pause).unwrap_or(Timestamp::MAX),
            volumes,
            logs,
            kubelet_files,
        };
        self.found.lock().insert(uid, Arc::new(found));
    }
}

/// Usage reported by drivers and file systems, by volume name.
type ReportedVolumeUsage = BTreeMap<String, (Space, DiskUsage)>;

fn measure(
    pod: &Pod,
    volume_paths: &VolumePaths,
    reported: &ReportedVolumeUsage,
    log_root: &Path,
) -> (Vec<PodVolumeUsage>, BTreeMap<String, DiskUsage>) {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let volumes = volumes.filter_map(|volume| {
        let source = PodVolumeSource::classify(pod, volume);
        let claim = match &source {
            PodVolumeSource::Claim { name, .. } => Some(name.clone()),
            _ => None,
        };
        // Any other path may be on a mount that hangs.
        let (space, taken) = if matches!(source, PodVolumeSource::EmptyDir(_) | PodVolumeSource::Files(_)) {
            let path = volume_paths.get(&volume.name)?;
            (Space::read(path).ok()?, dir_usage::measure(path))
        } else {
            *reported.get(&volume.name)?
        };
        Some(PodVolumeUsage {
            name: volume.name.clone(),
            is_ephemeral: source.is_ephemeral(),
            claim,
            taken,
            space,
        })
    });
    (volumes.collect(), measure_logs(pod, log_root))
}

/// There is one directory per container.
fn measure_logs(pod: &Pod, root: &Path) -> BTreeMap<String, DiskUsage> {
    let text = |text: &Option<String>| text.clone().unwrap_or_default();
    let meta = &pod.metadata;
    let directory: PathBuf = pod_log_directory(root, &text(&meta.namespace), &text(&meta.name), &text(&meta.uid));
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let container =
        |entry: std::fs::DirEntry| Some((entry.file_name().into_string().ok()?, dir_usage::measure(&entry.path())));
    entries.filter_map(container).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_and_logs_of_a_pod_are_measured() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let pod = Pod::from_value(serde_json::json!({
            "metadata": {"name": "p", "namespace": "n", "uid": "u"},
            "spec": {"containers": [{"name": "c"}], "volumes": [
                {"name": "scratch", "emptyDir": {}}, {"name": "fast", "emptyDir": {"medium": "Memory"}},
                {"name": "host", "hostPath": {"path": "/"}}, {"name": "data", "ephemeral": {}},
                {"name": "named", "persistentVolumeClaim": {"claimName": "claim"}}, {"name": "not yet there", "emptyDir": {}}]}}))?;
        let mut volume_paths = VolumePaths::new();
        for name in ["scratch", "fast", "host", "data", "named"] {
            let path = directory.path().join(name);
            std::fs::create_dir(&path)?;
            std::fs::write(path.join("file"), [1; 10_000])?;
            volume_paths.insert(name.to_owned(), path);
        }
        let logs = directory.path().join("logs/n_p_u/c");
        std::fs::create_dir_all(&logs)?;
        std::fs::write(logs.join("0.log"), [1; 5000])?;
        let (volumes, logs) = measure(
            &pod,
            &volume_paths,
            &["data", "named"]
                .map(|name| (name.to_owned(), Default::default()))
                .into(),
            &directory.path().join("logs"),
        );
        let shown: Vec<_> = volumes
            .iter()
            .map(|v| (v.name.as_str(), v.claim.as_deref(), v.is_ephemeral))
            .collect();
        assert_eq!(
            shown,
            [
                ("scratch", None, true),
                ("fast", None, false),
                ("data", Some("p-data"), false),
                ("named", Some("claim"), false)
            ]
        );
        let found = PodDiskUsage {
            volumes,
            logs,
            ..Default::default()
        };
        assert_eq!(found.ephemeral().inodes, 4);
        assert!((15_000..50_000).contains(&found.ephemeral().bytes));
        Ok(())
    }
}
