//! Node-pressure eviction, which reclaims resources before the kernel has to: observes what is available, sets the node
//! conditions, collects garbage and, if that is not enough, evicts pods one at a time. The decisions are made in
//! `watch` and `rank`.

pub(crate) mod evaluate;
pub(crate) mod rank;

use crate::gc::GarbageCollector;
use crate::stats::{StatsDetail, StatsProvider, StatsSnapshot, cgroup, machine};
use anyhow::Context as _;
use api::Object as _;
use api::core::v1::Pod;
use daemon::failure_log::FailureLog;
use evaluate::{SignalObservation, SignalObservations, ThresholdHistory};
use jiff::SignedDuration;
use kubelet_base::clock::monotonic_now;
use kubelet_base::cluster::{ClusterApi, EventKind};
use kubelet_base::dir_usage::DiskUsage;
use kubelet_base::file_system::{FsSpace, on_different_file_systems};
use kubelet_base::isolation::{KeyedSemaphore, catch_panic};
use kubelet_base::metrics::Metrics;
use kubelet_base::threshold::{EvictionSignal, EvictionThreshold, PressureCondition};
use kubelet_pods::{AdmittedPods, PodEviction, PodWorkers};
use rank::{EvictionCandidate, PodEvictionUsage};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch as channel;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Upstream's monitoring interval.
const MONITORING_INTERVAL: Duration = Duration::from_secs(10);
/// How long to wait for an evicted pod before evicting the next.
const POD_CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long an evicted pod's resources may take to be released.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);
/// Eviction waits this long for garbage collection, which then continues in the background.
const COLLECTION_TIMEOUT: Duration = Duration::from_secs(60);
/// Pods that are not measured by then are ranked by their last known disk usage.
const MEASUREMENT_TIMEOUT: Duration = Duration::from_secs(30);
/// A filling disk slows the runtime down, and without the sizes of the writable layers the wrong pod is evicted.
const LAYER_SIZE_TIMEOUT: Duration = Duration::from_secs(20);
const HARD_EVICTION_GRACE_SECONDS: i64 = 1;

#[derive(Clone, Debug, Default)]
pub struct EvictionConfig {
    pub thresholds: Vec<EvictionThreshold>,
    /// How long a pressure condition stays after the pressure has ended.
    pub transition: SignedDuration,
    /// Maximum termination grace period for soft evictions, in seconds. Negative means the pod's own.
    pub max_grace: i64,
}

pub struct EvictionManager {
    pub policy: EvictionConfig,
    /// The memory limit of all pods together, if any.
    pub pods_memory: Option<u64>,
    pub pods: Arc<PodWorkers>,
    /// The pods that hold resources.
    pub admitted: AdmittedPods,
    pub stats: Arc<StatsProvider>,
    pub cluster: Arc<dyn ClusterApi>,
    pub metrics: Arc<Metrics>,
    pub collector: Arc<GarbageCollector>,
    /// Publishes the node's pressure conditions.
    pub pressures: channel::Sender<BTreeSet<PressureCondition>>,
}

/// The image file system's mount point, and whether it is separate from the kubelet's.
struct ImageFsLocation {
    path: PathBuf,
    is_dedicated: bool,
}

/// What earlier rounds started.
#[derive(Default)]
struct ReclaimProgress {
    collection: KeyedSemaphore<()>,
    /// When each evicted pod should have terminated, by UID. One that is stuck would be the victim forever.
    deadlines: BTreeMap<String, Instant>,
}

impl EvictionManager {
    pub async fn run(self, stop: CancellationToken) {
        let mut memory = ThresholdHistory::default();
        let mut images = None;
        let mut progress = ReclaimProgress::default();
        let failure_log = FailureLog::new(
            "reclaim node resources",
            "stop some pods, or free disk space on the node",
        );
        while !stop.is_cancelled() {
            if images.is_none() {
                images = self.find_image_fs().await;
            }
            let observations = self.observe(images.as_ref()).await;
            let EvictionConfig {
                thresholds, transition, ..
            } = &self.policy;
            let verdict =
                evaluate::evaluate_thresholds(thresholds, *transition, &mut memory, &observations, monotonic_now());
            self.pressures
                .send_if_modified(|current| std::mem::replace(current, verdict.pressures.clone()) != verdict.pressures);
            let acted = match verdict.reclaim {
                None => {
                    failure_log.succeeded();
                    false
                }
                Some(threshold) => {
                    let reclaim = self.reclaim(&threshold, images.as_ref(), &observations, &failure_log, &mut progress);
                    catch_panic(reclaim).await.unwrap_or_else(|error| {
                        failure_log.failed(&format!("{error:#}"));
                        false
                    })
                }
            };
            // After an eviction, check again immediately.
            if !acted {
                let pause = tokio::time::sleep(MONITORING_INTERVAL);
                stop.run_until_cancelled(pause).await;
            }
        }
    }

    async fn find_image_fs(&self) -> Option<ImageFsLocation> {
        let path = self.stats.runtime.image_fs_path().await?;
        Some(ImageFsLocation {
            is_dedicated: on_different_file_systems(&path, &self.stats.root),
            path,
        })
    }

    async fn observe(&self, images: Option<&ImageFsLocation>) -> SignalObservations {
        let cgroups = self.stats.cgroups.clone();
        let root = self.stats.root.clone();
        let images = images.map(|images| images.path.clone());
        let pods_memory = self.pods_memory;
        let read_signals = move || {
            let amount = |amount: u64| i64::try_from(amount).unwrap_or(i64::MAX);
            let observation = |available: u64, capacity: u64| SignalObservation {
                available: amount(available),
                capacity: amount(capacity),
            };
            let mut all = SignalObservations::new();
            let (available, total) = machine::memory();
            all.insert(EvictionSignal::Memory, observation(available, total));
            let pods = cgroup::read(&cgroups, &cgroups.kubepods(), StatsDetail::CpuAndMemory).unwrap_or_default();
            // The kernel rejects a limit below current usage, so pods are evicted until the configured limit can be
            // set.
            let limit = pods.limits.memory.into_iter().chain(pods_memory).min();
            if let (Some(limit), Some(memory)) = (limit, pods.memory) {
                let left = limit.saturating_sub(memory.working_set);
                all.insert(EvictionSignal::AllocatableMemory, observation(left, limit));
            }
            let (max_pids, now) = machine::tasks();
            all.insert(
                EvictionSignal::Pids,
                observation(max_pids.saturating_sub(now), max_pids),
            );
            let file_systems = [
                (Some(root), EvictionSignal::NodeFs, EvictionSignal::NodeFsInodes),
                (images, EvictionSignal::ImageFs, EvictionSignal::ImageFsInodes),
            ];
            for (path, bytes, inodes) in file_systems {
                let Some(disk) = path.and_then(|path| FsSpace::read(&path).ok()) else {
                    continue;
                };
                all.insert(bytes, observation(disk.available, disk.total));
                // File systems without an inode limit report 0.
                if disk.inodes > 0 {
                    all.insert(inodes, observation(disk.inodes_free, disk.inodes));
                }
            }
            all
        };
        tokio::task::spawn_blocking(read_signals).await.unwrap_or_default()
    }

    /// Reclaims the resource. Returns whether a pod was evicted.
    async fn reclaim(
        &self,
        threshold: &EvictionThreshold,
        images: Option<&ImageFsLocation>,
        observations: &SignalObservations,
        failure_log: &FailureLog,
        progress: &mut ReclaimProgress,
    ) -> anyhow::Result<bool> {
        let signal = threshold.signal;
        let text = format!("Attempting to reclaim {}", signal.resource());
        self.cluster
            .node_event(EventKind::Warning, "EvictionThresholdMet", &text);
        let is_dedicated = images.is_some_and(|images| images.is_dedicated);
        let clears = match signal {
            EvictionSignal::ImageFs | EvictionSignal::ImageFsInodes => true,
            EvictionSignal::NodeFs | EvictionSignal::NodeFsInodes => !is_dedicated,
            _ => false,
        };
        if clears {
            // A garbage collection failure must not prevent eviction.
            let collector = self.collector.clone();
            let collected =
                progress
                    .collection
                    .run((), COLLECTION_TIMEOUT, async move { collector.reclaim_all().await });
            if let Err(error) = collected.await.context("garbage collection").flatten() {
                failure_log.failed(&format!("{error:#}"));
            }
            if evaluate::is_resolved(&self.policy.thresholds, &self.observe(images).await) {
                return Ok(false);
            }
        }
        let mut pods = self.admitted.list();
        if pods.is_empty() {
            return Ok(false);
        }
        progress.deadlines.retain(|uid, _| self.admitted.get(uid).is_some());
        pods.retain(|pod| {
            progress
                .deadlines
                .get(pod.uid())
                .is_none_or(|deadline| *deadline > Instant::now())
        });
        let stats = if signal.pressure() == PressureCondition::Disk {
            let measured = self.stats.disks.measure_pods(pods.clone(), SignedDuration::ZERO);
            let _ = tokio::time::timeout(MEASUREMENT_TIMEOUT, measured).await;
            self.stats
                .collect_with_timeout(StatsDetail::All, LAYER_SIZE_TIMEOUT)
                .await?
        } else {
            self.stats.collect(StatsDetail::CpuAndMemory).await?
        };
        let uses: Vec<Option<PodEvictionUsage>> = pods.iter().map(|pod| pod_usage(pod, &stats, is_dedicated)).collect();
        let candidates: Vec<EvictionCandidate<'_>> = pods
            .iter()
            .map(AsRef::as_ref)
            .zip(uses.iter().map(Option::as_ref))
            .collect();
        let Some(chosen) = rank::select_victim(signal, &candidates) else {
            anyhow::bail!("the node is low on {}, and no pod can be evicted", signal.resource());
        };
        let observed = observations.get(&signal).copied().unwrap_or_default();
        self.evict(
            chosen.0,
            rank::eviction_message(threshold, observed, chosen),
            threshold,
            progress,
        )
        .await;
        self.wait_for_release(images).await;
        Ok(true)
    }

    /// Waits until an evicted pod's resources are released, to avoid evicting another needlessly. That can lag its
    /// termination: a container that starts meanwhile briefly holds all of the node's mounts, including tmpfs volumes.
    async fn wait_for_release(&self, images: Option<&ImageFsLocation>) {
        let settled = async {
            while !evaluate::is_resolved(&self.policy.thresholds, &self.observe(images).await) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        // On timeout, the next pod is evicted.
        let _ = tokio::time::timeout(RELEASE_TIMEOUT, settled).await;
    }

    /// Evicts a pod and waits until it has terminated.
    async fn evict(&self, pod: &Pod, message: String, threshold: &EvictionThreshold, progress: &mut ReclaimProgress) {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        self.cluster.event(pod, EventKind::Warning, "Evicted", &message);
        let signal = threshold.signal.as_str();
        self.metrics.evictions.with_label_values(&[signal]).inc();
        let grace = match (threshold.is_hard(), self.policy.max_grace) {
            (true, _) => Some(HARD_EVICTION_GRACE_SECONDS),
            (false, max_grace) => Some(max_grace).filter(|max_grace| *max_grace >= 0),
        };
        let own_grace = pod
            .spec
            .as_ref()
            .and_then(|spec| spec.termination_grace_period_seconds)
            .unwrap_or(30);
        let seconds = own_grace.min(grace.unwrap_or(i64::MAX)).clamp(0, i32::MAX.into());
        let deadline = Instant::now() + Duration::from_secs(seconds.unsigned_abs()) + POD_CLEANUP_TIMEOUT;
        let earliest = progress.deadlines.entry(uid.to_owned()).or_insert(deadline);
        *earliest = deadline.min(*earliest);
        let eviction = PodEviction {
            reason: "Evicted".into(),
            message,
            grace,
            disrupts: true,
        };
        self.pods.evict(uid, eviction);
        if tokio::time::timeout(POD_CLEANUP_TIMEOUT, self.admitted.wait_until_released(&[uid]))
            .await
            .is_err()
        {
            tracing::warn!(uid, "evicted pod has not terminated yet");
        }
    }
}

/// `None` if the pod has no stats yet.
fn pod_usage(pod: &Pod, stats: &StatsSnapshot, images_apart: bool) -> Option<PodEvictionUsage> {
    let seen = stats.pod(pod.metadata.uid.as_deref()?)?;
    let amount = |amount: u64| i64::try_from(amount).unwrap_or(i64::MAX);
    let on_disk = seen.on_disk.clone().unwrap_or_default();
    let layers: DiskUsage = seen.containers.iter().filter_map(|container| container.layer).sum();
    let (node_fs, image_fs) = if images_apart {
        (on_disk.ephemeral(), layers)
    } else {
        (on_disk.ephemeral() + layers, on_disk.ephemeral() + layers)
    };
    let containers: BTreeMap<String, (i64, i64)> = seen
        .containers
        .iter()
        .map(|container| {
            let memory = container.group.usage.memory.map_or(0, |memory| memory.working_set);
            let log = on_disk.logs.get(&container.name).copied().unwrap_or_default();
            let disk = container.layer.unwrap_or_default() + log;
            (container.name.clone(), (amount(memory), amount(disk.bytes)))
        })
        .collect();
    Some(PodEvictionUsage {
        memory: seen.group.usage.memory.map(|memory| amount(memory.working_set))?,
        tasks: amount(seen.group.usage.tasks.unwrap_or(0)),
        node_fs,
        image_fs,
        containers,
    })
}
