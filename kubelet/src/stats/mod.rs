//! Resource usage of the node, pods and containers, read on demand from cgroups, /proc, file systems and, where
//! necessary, the runtime. The server exposes the stats, and `eviction` acts on them.

pub(crate) mod cgroup;
mod cgroup_files;
pub mod disk;
pub(crate) mod machine;
pub(crate) mod network;
pub(crate) mod rates;
mod runtime;
mod system;

use cgroup::CgroupUsage;
use disk::{DiskUsageCache, PodDiskUsage};
use jiff::{SignedDuration, Timestamp};
use kubelet_base::dir_usage::DiskUsage;
use kubelet_base::file_system::FsSpace as Space;
use kubelet_base::runtime::cgroups::CgroupManager;
use kubelet_base::runtime::labels;
use kubelet_base::runtime::model::ObservedContainerState;
use kubelet_base::runtime::resources::{all_containers, container_resources};
use kubelet_base::runtime::{CriClient, CriError};
use kubelet_pods::AdmittedPods;
use machine::MachineStats;
use network::InterfaceCounters;
use proto::cri;
use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// CPU samples older than this are discarded.
const RATE_RETENTION: SignedDuration = SignedDuration::from_mins(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StatsDetail {
    /// What eviction, the resource metrics and the short summary need, which includes the number of processes.
    CpuAndMemory,
    All,
}

#[derive(Clone, Debug, Default)]
pub struct StatsSnapshot {
    pub at: Timestamp,
    pub machine: MachineStats,
    /// CPU usage in nanocores.
    pub machine_rate: Option<u64>,
    /// All pods together, the kubelet and the runtime.
    pub system: Vec<SystemContainerStats>,
    /// The running pods.
    pub pods: Vec<PodStatsSnapshot>,
    pub images: Option<ImageFsStats>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct CgroupStats {
    pub path: PathBuf,
    pub usage: CgroupUsage,
    /// CPU usage in nanocores.
    pub rate: Option<u64>,
}

/// A system container in the summary API.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SystemContainerStats {
    /// `pods`, `kubelet` or `runtime`.
    pub name: &'static str,
    pub started: Timestamp,
    pub group: CgroupStats,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct PodStatsSnapshot {
    pub name: String,
    pub namespace: String,
    pub uid: String,
    pub started: Timestamp,
    pub group: CgroupStats,
    pub sandbox: ContainerStatsSnapshot,
    /// Empty for host network pods.
    pub interfaces: Vec<InterfaceCounters>,
    /// Running containers only.
    pub containers: Vec<ContainerStatsSnapshot>,
    /// Volume and log usage, once measured.
    pub on_disk: Option<Arc<PodDiskUsage>>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct ContainerStatsSnapshot {
    pub id: String,
    /// Empty for the sandbox.
    pub name: String,
    pub image: String,
    pub started: Timestamp,
    pub group: CgroupStats,
    pub open_files: Option<ContainerProcessStats>,
    /// Usage of the writable layer.
    pub layer: Option<DiskUsage>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ContainerProcessStats {
    pub processes: u64,
    /// Open file descriptors.
    pub open: u64,
    /// The first process's open file limit.
    pub limit: Option<u64>,
}

/// The runtime's file system for images and writable layers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ImageFsStats {
    pub space: Space,
    pub images: DiskUsage,
    pub layers: DiskUsage,
    /// Whether it is separate from the file system of the kubelet's root directory.
    pub is_dedicated: bool,
}

pub struct StatsProvider {
    pub runtime: CriClient,
    pub cgroups: CgroupManager,
    /// The kubelet's root directory.
    pub root: PathBuf,
    pub admitted: AdmittedPods,
    pub disks: Arc<DiskUsageCache>,
    pub rates: rates::CpuRateTracker,
    pub layers: runtime::LayerSizes,
}

impl StatsProvider {
    /// # Errors
    ///
    /// If the runtime cannot list its sandboxes and containers.
    pub async fn collect(&self, detail: StatsDetail) -> Result<StatsSnapshot, CriError> {
        self.collect_with_timeout(detail, runtime::STATS_TIMEOUT).await
    }

    /// `timeout` applies to each request for the runtime's container statistics.
    pub(crate) async fn collect_with_timeout(
        &self,
        detail: StatsDetail,
        timeout: std::time::Duration,
    ) -> Result<StatsSnapshot, CriError> {
        let (sandboxes, containers) =
            tokio::try_join!(self.runtime.list_sandboxes(None), self.runtime.list_containers(None))?;
        let cgroups = self.cgroups.clone();
        let socket = self.runtime.socket().to_owned();
        let read = move || {
            let mut snapshot = StatsSnapshot {
                at: Timestamp::now(),
                machine: MachineStats::read(&cgroups, detail),
                ..Default::default()
            };
            snapshot.system = system::system_containers(&cgroups, &socket, snapshot.machine.booted, detail);
            snapshot.pods = collect_pod_stats(&cgroups, &sandboxes, &containers, detail);
            snapshot
        };
        let mut snapshot = match tokio::task::spawn_blocking(read).await {
            Ok(snapshot) => snapshot,
            // Only on a panic or at shutdown.
            Err(error) => std::panic::resume_unwind(Box::new(error.to_string())),
        };
        let is_seen = |container: &ContainerStatsSnapshot| container.group.usage.cpu.is_some();
        let all_seen = snapshot.pods.iter().flat_map(|pod| &pod.containers).all(is_seen);
        if detail == StatsDetail::All || !all_seen {
            let stats = runtime::container_stats(&self.runtime, &snapshot.pods, timeout).await;
            runtime::merge_runtime_stats(&mut snapshot.pods, &stats);
            self.layers.complete(&mut snapshot.pods);
        }
        fill_from_spec(&self.admitted, &mut snapshot.pods);
        if detail == StatsDetail::All {
            snapshot.images = runtime::image_store(&self.runtime, &self.root, &snapshot.pods).await;
            for pod in &mut snapshot.pods {
                pod.on_disk = self.disks.get(&pod.uid);
            }
        }
        snapshot.record_rates(&self.rates);
        Ok(snapshot)
    }
}

impl StatsSnapshot {
    fn record_rates(&mut self, rates: &rates::CpuRateTracker) {
        let now = kubelet_base::clock::monotonic_now();
        let note = |group: &mut CgroupStats| {
            let total = group.usage.cpu.map(|cpu| cpu.total);
            group.rate = total.and_then(|total| rates.record(&group.path, total, now));
        };
        let total = self.machine.usage.cpu.map_or(0, |cpu| cpu.total);
        self.machine_rate = rates.record(Path::new("/"), total, now);
        self.system.iter_mut().for_each(|service| note(&mut service.group));
        for pod in &mut self.pods {
            note(&mut pod.group);
            pod.containers
                .iter_mut()
                .for_each(|container| note(&mut container.group));
        }
        rates.prune(now.checked_sub(RATE_RETENTION).unwrap_or(Timestamp::MIN));
    }

    pub fn pod(&self, uid: &str) -> Option<&PodStatsSnapshot> {
        self.pods.iter().find(|pod| pod.uid == uid)
    }
}

/// Stats of ready sandboxes and their running containers.
fn collect_pod_stats(
    cgroups: &CgroupManager,
    sandboxes: &[cri::PodSandbox],
    containers: &[cri::Container],
    detail: StatsDetail,
) -> Vec<PodStatsSnapshot> {
    let paths: BTreeMap<String, PathBuf> = cgroups.pods().into_iter().collect();
    let mut inside: HashMap<&str, Vec<&cri::Container>> = HashMap::new();
    for container in containers {
        if ObservedContainerState::from_cri(container.state) == ObservedContainerState::Running {
            inside.entry(&container.pod_sandbox_id).or_default().push(container);
        }
    }
    let group = |path: PathBuf| CgroupStats {
        usage: cgroup::read(cgroups, &path, detail).unwrap_or_default(),
        path,
        rate: None,
    };
    let pod = |sandbox: &cri::PodSandbox| {
        let label = |key: &str| sandbox.labels.get(key).cloned().unwrap_or_default();
        let uid = label(labels::POD_UID);
        // A pod that the runtime runs elsewhere still gets a cgroup path, though an empty one.
        let path = paths
            .get(&uid)
            .cloned()
            .unwrap_or_else(|| cgroups.kubepods().join(format!("pod{uid}")));
        let started = time(sandbox.created_at);
        let own = ContainerStatsSnapshot {
            id: sandbox.id.clone(),
            image: kubelet_base::pause::IMAGE.to_owned(),
            started,
            group: match detail {
                StatsDetail::All => group(cgroups.container_path(&path, &sandbox.id)),
                StatsDetail::CpuAndMemory => CgroupStats::default(),
            },
            ..Default::default()
        };
        let containers = inside.get(sandbox.id.as_str()).into_iter().flatten().map(|container| {
            let path = cgroups.container_path(&path, &container.id);
            ContainerStatsSnapshot {
                id: container.id.clone(),
                name: container
                    .labels
                    .get(labels::CONTAINER_NAME)
                    .cloned()
                    .unwrap_or_default(),
                image: container
                    .image
                    .as_ref()
                    .map(|image| image.image.clone())
                    .unwrap_or_default(),
                started: time(container.created_at),
                open_files: (detail == StatsDetail::All).then(|| open_files(&cgroup::processes(cgroups, &path))),
                group: group(path),
                layer: None,
            }
        });
        PodStatsSnapshot {
            name: label(labels::POD_NAME),
            namespace: label(labels::POD_NAMESPACE),
            started,
            group: group(path.clone()),
            interfaces: match detail {
                StatsDetail::All => pod_interfaces(&cgroup::processes(cgroups, &own.group.path)),
                StatsDetail::CpuAndMemory => Vec::new(),
            },
            sandbox: own,
            containers: containers.collect(),
            on_disk: None,
            uid,
        }
    };
    let ready = |sandbox: &&cri::PodSandbox| sandbox.state == cri::PodSandboxState::SandboxReady as i32;
    let is_pod = |sandbox: &&cri::PodSandbox| sandbox.labels.contains_key(labels::POD_UID);
    sandboxes.iter().filter(ready).filter(is_pod).map(pod).collect()
}

/// Uses the image names from the pod spec, since the runtime may report only a digest, and the requested CPU
/// shares, since runtimes differ in how they convert those to a cgroup v2 weight.
fn fill_from_spec(admitted: &AdmittedPods, pods: &mut [PodStatsSnapshot]) {
    for pod in pods {
        let Some(object) = admitted.get(&pod.uid) else { continue };
        for container in &mut pod.containers {
            let named = all_containers(&object).find(|named| named.name == container.name);
            if let Some(image) = named.and_then(|named| named.image.clone()) {
                container.image = image;
            }
            if let (Some(named), Some(shares)) = (named, &mut container.group.usage.limits.cpu_shares) {
                *shares = container_resources(&object, named, i64::MAX).cpu_shares.unsigned_abs();
            }
        }
    }
}

/// The interfaces of the first process, unless it is in the host's network namespace.
fn pod_interfaces(processes: &[u32]) -> Vec<InterfaceCounters> {
    let namespace = |process: &str| std::fs::read_link(format!("/proc/{process}/ns/net")).ok();
    let Some(process) = processes.first().map(u32::to_string) else {
        return Vec::new();
    };
    match namespace(&process) {
        Some(own) if Some(&own) != namespace("self").as_ref() => network::interfaces(&process),
        _ => Vec::new(),
    }
}

fn open_files(processes: &[u32]) -> ContainerProcessStats {
    let open = |process: &u32| std::fs::read_dir(format!("/proc/{process}/fd")).map_or(0, |files| files.count() as u64);
    let limits = processes
        .first()
        .and_then(|process| std::fs::read_to_string(format!("/proc/{process}/limits")).ok());
    ContainerProcessStats {
        processes: processes.len() as u64,
        open: processes.iter().map(open).sum(),
        limit: limits.and_then(|text| {
            let line = text.lines().find_map(|line| line.strip_prefix("Max open files"))?;
            line.split_whitespace().next()?.parse().ok()
        }),
    }
}

fn time(nanoseconds: i64) -> Timestamp {
    Timestamp::from_nanosecond(i128::from(nanoseconds)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use kubelet_base::runtime::cgroups::CgroupVersion;

    #[test]
    fn running_containers_are_grouped_by_pod() -> std::io::Result<()> {
        let directory = tempfile::tempdir()?;
        let file = |pod: &str| ("", "cpu.stat", format!("usage_usec {pod}\n"));
        let mut cgroups = CgroupManager::from_mounts("", Path::new("/"));
        for (path, usage) in [
            ("/kubepods/burstable/podu", "9"),
            ("/kubepods/burstable/podu/s", "1"),
            ("/kubepods/burstable/podu/c", "8"),
        ] {
            let (controller, name, text) = file(usage);
            cgroups =
                cgroup::tests::hierarchy(directory.path(), CgroupVersion::V2, path, &[(controller, name, &text)])?;
        }
        let labels: HashMap<String, String> = [
            (labels::POD_UID, "u"),
            (labels::POD_NAME, "p"),
            (labels::POD_NAMESPACE, "n"),
            (labels::CONTAINER_NAME, "main"),
        ]
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .into();
        let sandbox = |id: &str, ready: bool| cri::PodSandbox {
            id: id.into(),
            state: i32::from(!ready),
            created_at: 5_000_000_000,
            labels: labels.clone(),
            ..Default::default()
        };
        let container = |id: &str, state: cri::ContainerState| cri::Container {
            id: id.into(),
            pod_sandbox_id: "s".into(),
            state: state as i32,
            labels: labels.clone(),
            ..Default::default()
        };
        let found = collect_pod_stats(
            &cgroups,
            &[sandbox("old", false), sandbox("s", true)],
            &[
                container("c", cri::ContainerState::ContainerRunning),
                container("done", cri::ContainerState::ContainerExited),
            ],
            StatsDetail::All,
        );
        let [pod] = &found[..] else { panic!("{found:?}") };
        assert_eq!(
            (pod.name.as_str(), pod.namespace.as_str(), pod.started.as_second()),
            ("p", "n", 5)
        );
        let used = |group: &CgroupStats| group.usage.cpu.map(|cpu| cpu.total);
        assert_eq!(used(&pod.group), Some(9000));
        assert_eq!(used(&pod.sandbox.group), Some(1000));
        let containers: Vec<_> = pod
            .containers
            .iter()
            .map(|c| (c.name.as_str(), used(&c.group)))
            .collect();
        assert_eq!(containers, [("main", Some(8000))]);
        Ok(())
    }

    #[test]
    fn cpu_rate_is_updated_after_the_clock_was_set_back() {
        let rates = rates::CpuRateTracker::default();
        let earlier = kubelet_base::clock::monotonic_now() - jiff::SignedDuration::from_secs(10);
        rates.record(Path::new("/"), 0, earlier);
        let mut snapshot = StatsSnapshot {
            at: earlier - jiff::SignedDuration::from_hours(1),
            ..Default::default()
        };
        snapshot.record_rates(&rates);
        assert_eq!(snapshot.machine_rate, Some(0));
    }
}
