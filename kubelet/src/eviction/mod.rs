//! Has resources of the node back before the kernel does: looks at what is free, tells the node's conditions, clears away what nobody uses, and if that is not
//! enough ends one pod after another. What follows from what is decided in `watch` and `rank`.

pub mod rank;
pub mod threshold;
pub mod watch;

use crate::clock::steady;
use crate::cluster::{Cluster, EventKind};
use crate::figures::folder::Taken;
use crate::figures::{self, Detail, Figures, Meter, cgroup, machine};
use crate::gc::Collector;
use crate::metrics::Metrics;
use crate::node::facts::Disk;
use crate::pods::{Admitted, Eviction, Roster};
use api::core::v1::Pod;
use daemon::repeated::Repeated;
use jiff::SignedDuration;
use rank::{Candidate, Use};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use threshold::{Pressure, Signal, Threshold};
use tokio::sync::watch as channel;
use tokio_util::sync::CancellationToken;
use watch::{Memory, Observation, Observations};

/// Upstream's monitoring interval.
const PERIOD: Duration = Duration::from_secs(10);
/// How long an evicted pod is waited for before the next may go.
const CLEAN_UP: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(250);
/// How long what it had may take to be free.
const SETTLE: Duration = Duration::from_secs(3);
/// What an evicted pod has to end when there is no time to lose.
const AT_ONCE: i64 = 1;

/// When and how.
#[derive(Clone, Debug, Default)]
pub struct Policy {
    /// Floors.
    pub thresholds: Vec<Threshold>,
    /// How long a condition stays after the lack is over.
    pub transition: SignedDuration,
    /// What a pod has at most to end when a soft threshold is undercut; negative is what it asks for.
    pub max_grace: i64,
}

/// Watches over the node.
pub struct Manager {
    /// When and how.
    pub policy: Policy,
    /// What all pods together may have of the memory, if that is limited.
    pub pods_memory: Option<u64>,
    /// The pods.
    pub pods: Arc<Roster>,
    /// Those of them that take something.
    pub admitted: Admitted,
    /// Says what they take.
    pub meter: Arc<Meter>,
    /// Takes events.
    pub cluster: Arc<dyn Cluster>,
    /// Counts.
    pub metrics: Arc<Metrics>,
    /// Clears away.
    pub collector: Arc<Collector>,
    /// Where the node's conditions are told.
    pub pressures: channel::Sender<BTreeSet<Pressure>>,
}

/// The file system of images: where it is, and whether it is another than the kubelet's.
struct Images {
    place: PathBuf,
    is_dedicated: bool,
}

impl Manager {
    /// Watches until `stop`.
    pub async fn run(self, stop: CancellationToken) {
        let mut memory = Memory::default();
        let mut images = None;
        let trouble = Repeated::new(
            "have resources of the node back",
            "end pods, or make room on the node's disks",
        );
        while !stop.is_cancelled() {
            if images.is_none() {
                images = self.find_images().await;
            }
            let observations = self.observe(images.as_ref()).await;
            let Policy {
                thresholds, transition, ..
            } = &self.policy;
            let verdict = watch::judge(thresholds, *transition, &mut memory, &observations, steady());
            self.pressures
                .send_if_modified(|known| std::mem::replace(known, verdict.pressures.clone()) != verdict.pressures);
            let acted = match verdict.reclaim {
                None => {
                    trouble.succeeded();
                    false
                }
                Some(threshold) => match self.reclaim(&threshold, images.as_ref(), &observations, &trouble).await {
                    Ok(evicted) => evicted,
                    Err(error) => {
                        trouble.failed(&format!("{error:#}"));
                        false
                    }
                },
            };
            // After an eviction it is looked at once whether that was enough.
            if !acted {
                let pause = tokio::time::sleep(PERIOD);
                stop.run_until_cancelled(pause).await;
            }
        }
    }

    async fn find_images(&self) -> Option<Images> {
        let answer = self.meter.runtime.image_fs().await.ok()?;
        let place = PathBuf::from(&answer.image_filesystems.first()?.fs_id.as_ref()?.mountpoint);
        Some(Images {
            is_dedicated: figures::is_apart(&place, &self.meter.root),
            place,
        })
    }

    async fn observe(&self, images: Option<&Images>) -> Observations {
        let (cgroups, root) = (self.meter.cgroups.clone(), self.meter.root.clone());
        let images = images.map(|images| images.place.clone());
        let pods_memory = self.pods_memory;
        let look = move || {
            let amount = |amount: u64| i64::try_from(amount).unwrap_or(i64::MAX);
            let observation = |available: u64, capacity: u64| Observation {
                available: amount(available),
                capacity: amount(capacity),
            };
            let mut all = Observations::new();
            let (available, total) = machine::memory();
            all.insert(Signal::Memory, observation(available, total));
            let pods = cgroup::read(&cgroups, &cgroups.kubepods()).unwrap_or_default();
            // The kernel takes no lower limit while pods have more: then some have to go until it does.
            let limit = pods.limits.memory.into_iter().chain(pods_memory).min();
            if let (Some(limit), Some(memory)) = (limit, pods.memory) {
                let left = limit.saturating_sub(memory.working_set);
                all.insert(Signal::AllocatableMemory, observation(left, limit));
            }
            let (most, now) = machine::tasks();
            all.insert(Signal::Pids, observation(most.saturating_sub(now), most));
            let file_systems = [
                (Some(root), Signal::NodeFs, Signal::NodeFsInodes),
                (images, Signal::ImageFs, Signal::ImageFsInodes),
            ];
            for (place, bytes, inodes) in file_systems {
                let Some(disk) = place.and_then(|place| Disk::read(&place).ok()) else {
                    continue;
                };
                all.insert(bytes, observation(disk.available, disk.total));
                // Some file systems have no end of files, and say 0.
                if disk.inodes > 0 {
                    all.insert(inodes, observation(disk.inodes_free, disk.inodes));
                }
            }
            all
        };
        tokio::task::spawn_blocking(look).await.unwrap_or_default()
    }

    /// Has something back; whether a pod was evicted for it.
    async fn reclaim(
        &self,
        threshold: &Threshold,
        images: Option<&Images>,
        observations: &Observations,
        trouble: &Repeated,
    ) -> anyhow::Result<bool> {
        let signal = threshold.signal;
        let text = format!("Attempting to reclaim {}", signal.resource());
        self.cluster
            .node_event(EventKind::Warning, "EvictionThresholdMet", &text);
        let is_dedicated = images.is_some_and(|images| images.is_dedicated);
        let clears = match signal {
            Signal::ImageFs | Signal::ImageFsInodes => true,
            Signal::NodeFs | Signal::NodeFsInodes => !is_dedicated,
            _ => false,
        };
        if clears {
            // What cannot be cleared away is no reason to let the node run full.
            if let Err(error) = self.collector.clear_all().await {
                trouble.failed(&format!("{error:#}"));
            }
            if watch::is_resolved(&self.policy.thresholds, &self.observe(images).await) {
                return Ok(false);
            }
        }
        let pods = self.admitted.list();
        if pods.is_empty() {
            return Ok(false);
        }
        if signal.pressure() == Pressure::Disk {
            for pod in &pods {
                self.meter.disks.look(pod, SignedDuration::ZERO).await;
            }
        }
        let figures = self.meter.look(Detail::All).await?;
        let uses: Vec<Option<Use>> = pods.iter().map(|pod| used(pod, &figures, is_dedicated)).collect();
        let candidates: Vec<Candidate<'_>> = pods
            .iter()
            .map(AsRef::as_ref)
            .zip(uses.iter().map(Option::as_ref))
            .collect();
        let Some(chosen) = rank::choose(signal, &candidates) else {
            anyhow::bail!("short of {}, and no pod can be evicted", signal.resource());
        };
        let observed = observations.get(&signal).copied().unwrap_or_default();
        self.evict(chosen.0, rank::message(threshold, observed, chosen), threshold)
            .await;
        self.settle(images).await;
        Ok(true)
    }

    /// Waits until what an evicted pod had is free. That may be a little after its end: a container that starts meanwhile holds all mounts of the node for a
    /// moment, volumes in memory too. Another pod would have to go for it.
    async fn settle(&self, images: Option<&Images>) {
        let settled = async {
            while !watch::is_resolved(&self.policy.thresholds, &self.observe(images).await) {
                tokio::time::sleep(POLL).await;
            }
        };
        // If it was not enough, another one goes.
        let _ = tokio::time::timeout(SETTLE, settled).await;
    }

    /// Ends a pod and waits until it has given back what it had.
    async fn evict(&self, pod: &Pod, message: String, threshold: &Threshold) {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        self.cluster.event(pod, EventKind::Warning, "Evicted", &message);
        let signal = threshold.signal.as_str();
        self.metrics.evictions.with_label_values(&[signal]).inc();
        let grace = match (threshold.is_hard(), self.policy.max_grace) {
            (true, _) => Some(AT_ONCE),
            (false, most) => Some(most).filter(|most| *most >= 0),
        };
        let eviction = Eviction {
            reason: "Evicted".into(),
            message,
            grace,
            disrupts: true,
        };
        self.pods.evict(uid, eviction);
        if tokio::time::timeout(CLEAN_UP, self.admitted.left(&[uid]))
            .await
            .is_err()
        {
            tracing::warn!(uid, "an evicted pod has not ended yet");
        }
    }
}

/// What a pod uses; nothing while that is not known.
fn used(pod: &Pod, figures: &Figures, images_apart: bool) -> Option<Use> {
    let seen = figures.pod(pod.metadata.uid.as_deref()?)?;
    let amount = |amount: u64| i64::try_from(amount).unwrap_or(i64::MAX);
    let on_disk = seen.on_disk.clone().unwrap_or_default();
    let layers: Taken = seen.containers.iter().filter_map(|container| container.layer).sum();
    let (node_fs, image_fs) = match images_apart {
        true => (on_disk.ephemeral(), layers),
        false => (on_disk.ephemeral() + layers, on_disk.ephemeral() + layers),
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
    Some(Use {
        memory: seen.group.usage.memory.map(|memory| amount(memory.working_set))?,
        tasks: amount(seen.group.usage.tasks.unwrap_or(0)),
        node_fs,
        image_fs,
        containers,
    })
}
