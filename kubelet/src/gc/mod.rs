//! Garbage collection of orphaned pods, replaced containers, unused sandboxes and unused images.

mod failures;
mod images;

use anyhow::Context as _;
use daemon::failure_log::FailureLog;
use failures::ErrorCollector;
use futures_util::future::{BoxFuture, try_join_all};
use futures_util::{StreamExt as _, stream};
pub use images::ImageGcPolicy;
use images::{ImageGcDeps, ImageGcManager};
use jiff::Timestamp;
use kubelet_base::cluster::ClusterApi;
use kubelet_base::devices::DeviceManager;
use kubelet_base::dra::DraManager;
use kubelet_base::isolation::{KeyedSemaphore, catch_panic};
use kubelet_base::logs::links;
use kubelet_base::metrics::Metrics;
use kubelet_base::pinning::PinningManager;
use kubelet_base::runtime::cgroups::CgroupManager;
use kubelet_base::runtime::images::ImagePuller as Puller;
use kubelet_base::runtime::labels;
use kubelet_base::runtime::model::ObservedContainerState;
use kubelet_base::runtime::{CriClient, CriError};
use kubelet_pods::status::is_terminal;
use kubelet_pods::{MIN_GRACE_SECONDS, PodWorkers};
use kubelet_volumes::NodeVolumes;
use proto::cri;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

/// Upstream's periods.
const CONTAINER_GC_PERIOD: Duration = Duration::from_secs(60);
const IMAGE_GC_PERIOD: Duration = Duration::from_secs(300);
/// Dead containers kept per pod and container name, besides the newest.
const DEAD_CONTAINERS_TO_KEEP: usize = 1;
/// A sandbox younger than this may belong to a pod that is still being added.
const ORPHAN_GRACE_NANOS: u64 = 1_000_000_000;
const CONCURRENT_REMOVALS: usize = 8;
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(45);

/// The ID of a container, sandbox or pod, and the work that removes it.
type Removal = (String, BoxFuture<'static, anyhow::Result<()>>);

/// Everything that can hold leftovers of a pod.
pub struct GcTargets {
    pub runtime: CriClient,
    pub volumes: Arc<NodeVolumes>,
    pub devices: Arc<DeviceManager>,
    pub claims: Arc<DraManager>,
    pub pinning: Arc<PinningManager>,
    pub cgroups: CgroupManager,
    /// Holds the cached API objects.
    pub cluster: Arc<dyn ClusterApi>,
    /// The parent of all pod log directories.
    pub log_root: PathBuf,
}

pub struct GarbageCollector {
    pods: Arc<PodWorkers>,
    targets: Arc<GcTargets>,
    removals: KeyedSemaphore<String>,
    store: ImageGcDeps,
    images: Mutex<ImageGcManager>,
}

impl GarbageCollector {
    /// Anything that belongs to `pods` is kept. `policy` applies to images.
    pub fn new(
        pods: Arc<PodWorkers>,
        targets: GcTargets,
        policy: ImageGcPolicy,
        puller: Arc<Puller>,
        metrics: Arc<Metrics>,
    ) -> Arc<Self> {
        let (runtime, volumes) = (targets.runtime.clone(), targets.volumes.clone());
        Arc::new(Self {
            pods,
            targets: Arc::new(targets),
            removals: KeyedSemaphore::default(),
            store: ImageGcDeps {
                runtime,
                puller,
                volumes,
                metrics,
            },
            images: Mutex::new(ImageGcManager::new(policy)),
        })
    }

    /// Removes unused images until `stop`. Image age counts from the first scan, which does not wait for the API
    /// server.
    pub(crate) async fn run_image_gc(self: Arc<Self>, stop: CancellationToken) {
        let failure_log = FailureLog::new("remove unused images", "free space on the image file system");
        let mut outcome = self.images.lock().await.detect_images(&self.store).await;
        loop {
            match outcome {
                Ok(()) => failure_log.succeeded(),
                Err(error) => failure_log.failed(&format!("{error:#}")),
            }
            let pause = tokio::time::sleep(IMAGE_GC_PERIOD);
            if stop.run_until_cancelled(pause).await.is_none() {
                return;
            }
            outcome = self.images.lock().await.collect(&self.store).await;
        }
    }

    /// Collects pods and containers until `stop`, starting with pods deleted while the kubelet was down. Call once all
    /// pods are known.
    pub(crate) async fn run(&self, stop: CancellationToken) {
        let failure_log = FailureLog::new(
            "garbage collect pods and containers",
            "check that the container runtime is running",
        );
        loop {
            match catch_panic(self.collect_pods()).await {
                Ok(()) => failure_log.succeeded(),
                Err(error) => failure_log.failed(&format!("{error:#}")),
            }
            tokio::select! {
                () = tokio::time::sleep(CONTAINER_GC_PERIOD) => {}
                () = stop.cancelled() => return,
            }
        }
    }

    /// Under disk pressure, removes all dispensable dead containers and unused images.
    pub async fn reclaim_all(&self) -> anyhow::Result<()> {
        let containers = self.targets.runtime.list_containers(None).await?;
        let over = self
            .pods
            .list()
            .into_iter()
            .filter(|pod| pod.status.as_ref().is_some_and(is_terminal));
        let over: BTreeSet<String> = over.filter_map(|pod| pod.metadata.uid.clone()).collect();
        let removals = dispensable_containers(&containers, &over)
            .into_iter()
            .map(|container| self.container_removal(container))
            .collect();
        let mut failures = self.remove_all(removals).await;
        failures.record(self.images.lock().await.remove_all_unused(&self.store).await);
        failures.into_result()
    }

    fn removal<F>(&self, id: &str, work: impl FnOnce(Arc<GcTargets>) -> F) -> Removal
    where
        F: Future<Output = anyhow::Result<()>> + Send + 'static,
    {
        (id.to_owned(), Box::pin(work(self.targets.clone())))
    }

    /// Removes a part of a deleted pod, unless it is a static pod that returns while the removal waits for its turn.
    fn pod_removal<F>(&self, id: &str, uid: String, work: impl FnOnce(Arc<GcTargets>) -> F) -> Removal
    where
        F: Future<Output = anyhow::Result<()>> + Send + 'static,
    {
        let (id, work) = self.removal(id, work);
        let pods = self.pods.clone();
        let unless_returned = async move {
            if pods.uids().contains(&uid) {
                return Ok(());
            }
            work.await
        };
        (id, Box::pin(unless_returned))
    }

    /// Removes a dead container, and its log first, which could not be found afterwards.
    fn container_removal(&self, container: &cri::Container) -> Removal {
        let owned = container.clone();
        self.removal(&container.id, |targets| async move {
            links::remove_logs(&targets.log_root, &owned)?;
            Ok(targets.runtime.remove_container(&owned.id).await?)
        })
    }

    /// A removal that hangs in a shim, a driver or a mount holds up no other.
    async fn remove_all(&self, removals: Vec<Removal>) -> ErrorCollector {
        let mut attempts: Vec<BoxFuture<'_, anyhow::Result<()>>> = Vec::new();
        for (id, work) in removals {
            attempts.push(Box::pin(async move {
                self.removals
                    .run(id.clone(), REMOVAL_TIMEOUT, work)
                    .await
                    .with_context(|| format!("removal of {id}"))?
            }));
        }
        let mut outcomes = stream::iter(attempts).buffer_unordered(CONCURRENT_REMOVALS).boxed();
        let mut failures = ErrorCollector::default();
        while let Some(outcome) = outcomes.next().await {
            failures.record(outcome);
        }
        failures
    }

    /// Runs one round for pods and containers. A removal that fails does not prevent the others.
    pub async fn collect_pods(&self) -> anyhow::Result<()> {
        let Self { pods, targets, .. } = self;
        let (mut sandboxes, containers) = tokio::try_join!(
            targets.runtime.list_sandboxes(None),
            targets.runtime.list_containers(None)
        )?;
        let directories = targets.volumes.pods();
        let cgroups = targets.cgroups.pods();
        // Read after the listings, so that a pod added in between is known.
        let active_uids = pods.uids();
        targets.cluster.retain_for_pods(&pods.list());
        let mut removals = Vec::from_iter(
            surplus_containers(&containers)
                .into_iter()
                .map(|container| self.container_removal(container)),
        );
        for id in surplus_sandboxes(&sandboxes, &containers) {
            removals.push(self.removal(&id.clone(), |targets| async move {
                Ok(targets.runtime.remove_sandbox(&id).await?)
            }));
        }
        // Before the orphans, whose removal includes the same containers.
        let mut failures = self.remove_all(std::mem::take(&mut removals)).await;
        links::remove_dangling(&targets.log_root);
        let now = i64::try_from(Timestamp::now().as_nanosecond()).unwrap_or(i64::MAX);
        for sandbox in &sandboxes {
            let Some(uid) = sandbox.labels.get(labels::POD_UID) else {
                continue;
            };
            if active_uids.contains(uid) || now.abs_diff(sandbox.created_at) < ORPHAN_GRACE_NANOS {
                continue;
            }
            tracing::info!(uid, sandbox = sandbox.id, "stopping the sandbox of a deleted pod");
            let id = sandbox.id.clone();
            let inside = Vec::from_iter(
                containers
                    .iter()
                    .filter(|container| container.pod_sandbox_id == id)
                    .cloned(),
            );
            removals.push(self.pod_removal(&sandbox.id, uid.clone(), |targets| async move {
                Ok(remove_orphan(&id, &inside, &targets).await?)
            }));
        }
        if !removals.is_empty() {
            failures.record(self.remove_all(std::mem::take(&mut removals)).await.into_result());
            // An orphan that could not be removed keeps its volumes, devices and cgroup.
            sandboxes = targets.runtime.list_sandboxes(None).await?;
        }
        let in_use: BTreeSet<&String> = sandboxes
            .iter()
            .filter_map(|sandbox| sandbox.labels.get(labels::POD_UID))
            .collect();
        // Read again: a pod that arrived since may already have devices and CPUs.
        let current = pods.uids();
        let keeps = |uid: &str| current.contains(uid) || in_use.iter().any(|used| used.as_str() == uid);
        targets.devices.retain_pods(keeps);
        targets.pinning.retain_pods(keeps);
        let is_gone = |uid: &String| !active_uids.contains(uid) && !keeps(uid);
        for uid in BTreeSet::from_iter(targets.claims.pods()).into_iter().filter(is_gone) {
            let id = format!("the claims of pod {uid}");
            removals.push(self.pod_removal(&id, uid.clone(), |targets| async move {
                // Its driver may be gone; the next round retries.
                if let Err(error) = targets.claims.release(&uid).await {
                    tracing::debug!(%error, uid, "cannot unprepare the claims of a deleted pod");
                }
                Ok(())
            }));
        }
        for uid in directories.into_iter().filter(is_gone) {
            let id = format!("the volumes of pod {uid}");
            removals.push(self.pod_removal(&id, uid.clone(), |targets| async move {
                Ok(targets.volumes.tear_down(&uid).await?)
            }));
        }
        for (uid, path) in cgroups.into_iter().filter(|(uid, _)| is_gone(uid)) {
            tracing::info!(uid, "removing the cgroup of a deleted pod");
            let id = format!("the cgroup of pod {uid}");
            removals.push(self.pod_removal(&id, uid, |targets| async move {
                Ok(tokio::task::spawn_blocking(move || targets.cgroups.remove(&path)).await??)
            }));
        }
        failures.record(self.remove_all(removals).await.into_result());
        failures.into_result()
    }
}

/// Stops and removes an orphaned sandbox and its containers. They get the minimum grace period, because the pod is gone
/// from the API, so its replacement may already run and use its volumes.
async fn remove_orphan(sandbox: &str, containers: &[cri::Container], targets: &GcTargets) -> Result<(), CriError> {
    let stops = containers
        .iter()
        .filter(|container| ObservedContainerState::from_cri(container.state) == ObservedContainerState::Running)
        .map(|container| targets.runtime.stop_container(&container.id, MIN_GRACE_SECONDS));
    try_join_all(stops).await?;
    targets.runtime.stop_sandbox(sandbox).await?;
    targets.runtime.remove_sandbox(sandbox).await
}

/// Dead containers other than, per pod and name, the newest and `DEAD_CONTAINERS_TO_KEEP` before it.
fn surplus_containers(containers: &[cri::Container]) -> Vec<&cri::Container> {
    dead_containers(containers, |_| 1 + DEAD_CONTAINERS_TO_KEEP)
}

/// Dead containers removed only under disk pressure: those with a successor, and all of terminated pods. Other pods,
/// even ones not yet known, need their last container to know what not to restart.
fn dispensable_containers<'a>(containers: &'a [cri::Container], over: &BTreeSet<String>) -> Vec<&'a cri::Container> {
    dead_containers(containers, |uid| usize::from(!over.contains(uid)))
}

/// Dead containers except the newest `keep` of each pod and name.
fn dead_containers(containers: &[cri::Container], keep: impl Fn(&str) -> usize) -> Vec<&cri::Container> {
    let mut by_name: BTreeMap<(String, String), Vec<&cri::Container>> = BTreeMap::new();
    for container in containers {
        let label = |key: &str| container.labels.get(key).cloned().unwrap_or_default();
        by_name
            .entry((label(labels::POD_UID), label(labels::CONTAINER_NAME)))
            .or_default()
            .push(container);
    }
    let mut surplus = Vec::new();
    for ((uid, _), mut list) in by_name {
        if uid.is_empty() {
            continue;
        }
        // The clock may have been set back between two attempts.
        let attempt = |container: &cri::Container| container.metadata.as_ref().map(|metadata| metadata.attempt);
        list.sort_by_key(|container| std::cmp::Reverse((attempt(container), container.created_at)));
        let old = list.into_iter().skip(keep(&uid));
        surplus.extend(
            old.filter(|container| ObservedContainerState::from_cri(container.state) == ObservedContainerState::Exited),
        );
    }
    surplus
}

/// Stopped sandboxes that have no containers and are not their pod's newest.
fn surplus_sandboxes(sandboxes: &[cri::PodSandbox], containers: &[cri::Container]) -> Vec<String> {
    let order = |sandbox: &cri::PodSandbox| {
        (
            sandbox.metadata.as_ref().map(|metadata| metadata.attempt),
            sandbox.created_at,
        )
    };
    let mut newest = HashMap::new();
    for sandbox in sandboxes {
        let uid = sandbox.labels.get(labels::POD_UID).map_or("", String::as_str);
        let at = newest.entry(uid).or_insert(order(sandbox));
        *at = (*at).max(order(sandbox));
    }
    let unused = |sandbox: &&cri::PodSandbox| {
        let uid = sandbox.labels.get(labels::POD_UID).map_or("", String::as_str);
        sandbox.state != cri::PodSandboxState::SandboxReady as i32
            && newest.get(uid).is_some_and(|at| *at > order(sandbox))
            && !containers
                .iter()
                .any(|container| container.pod_sandbox_id == sandbox.id)
    };
    sandboxes
        .iter()
        .filter(unused)
        .map(|sandbox| sandbox.id.clone())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn container(id: &str, name: &str, created_at: i64, state: cri::ContainerState) -> cri::Container {
        cri::Container {
            id: id.into(),
            created_at,
            state: state as i32,
            pod_sandbox_id: "s1".into(),
            labels: [
                (labels::POD_UID.to_owned(), "u".to_owned()),
                (labels::CONTAINER_NAME.to_owned(), name.to_owned()),
            ]
            .into(),
            ..Default::default()
        }
    }

    #[test]
    fn two_newest_containers_are_kept() {
        use cri::ContainerState::{ContainerExited, ContainerRunning};
        let all = [
            container("1", "a", 1, ContainerExited),
            container("2", "a", 2, ContainerExited),
            container("3", "a", 3, ContainerRunning),
            container("4", "b", 1, ContainerExited),
        ];
        let ids = |all: Vec<&cri::Container>| all.iter().map(|container| container.id.clone()).collect::<Vec<_>>();
        assert_eq!(ids(surplus_containers(&all)), ["1"]);
        assert_eq!(ids(dispensable_containers(&all, &BTreeSet::new())), ["2", "1"]);
        assert_eq!(
            ids(dispensable_containers(&all, &["u".to_owned()].into())),
            ["2", "1", "4"]
        );
    }

    #[test]
    fn unused_sandboxes_are_removed() {
        let sandbox = |id: &str, created_at: i64| cri::PodSandbox {
            id: id.into(),
            created_at,
            state: cri::PodSandboxState::SandboxNotready as i32,
            labels: [(labels::POD_UID.to_owned(), "u".to_owned())].into(),
            ..Default::default()
        };
        let all = [sandbox("s0", 0), sandbox("s1", 1), sandbox("s2", 2)];
        let containers = [container("1", "a", 1, cri::ContainerState::ContainerExited)];
        assert_eq!(surplus_sandboxes(&all, &containers), ["s0"]);
    }

    #[test]
    fn latest_attempt_is_kept_after_the_clock_was_set_back() {
        let attempts = [("old", 0, 100), ("new", 1, 50)];
        let containers = attempts.map(|(id, attempt, created_at)| cri::Container {
            metadata: Some(cri::ContainerMetadata {
                name: "a".into(),
                attempt,
            }),
            ..container(id, "a", created_at, cri::ContainerState::ContainerExited)
        });
        assert_eq!(dispensable_containers(&containers, &BTreeSet::new()), [&containers[0]]);
        let sandboxes = attempts.map(|(id, attempt, created_at)| cri::PodSandbox {
            id: id.into(),
            created_at,
            metadata: Some(cri::PodSandboxMetadata {
                attempt,
                ..Default::default()
            }),
            state: cri::PodSandboxState::SandboxNotready as i32,
            ..Default::default()
        });
        assert_eq!(surplus_sandboxes(&sandboxes, &[]), ["old"]);
    }
}
