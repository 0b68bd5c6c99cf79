//! Garbage collection of orphaned pods, replaced containers, unused sandboxes and unused images.

mod failures;
mod images;

use crate::cluster::ClusterApi;
use crate::devices::DeviceManager;
use crate::dra::DraManager;
use crate::logs::links;
use crate::metrics::Metrics;
use crate::pinning::PinningManager;
use crate::pods::PodWorkers;
use crate::runtime::cgroups::CgroupManager;
use crate::runtime::images::ImagePuller as Puller;
use crate::runtime::labels;
use crate::runtime::model::ObservedContainerState;
use crate::runtime::{CriClient, CriError};
use crate::volumes::NodeVolumes;
use api::core::v1::Pod;
use daemon::failure_log::FailureLog;
use failures::ErrorCollector;
pub use images::ImageGcPolicy;
use images::{ImageGcDeps, ImageGcManager};
use jiff::Timestamp;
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
    places: GcTargets,
    store: ImageGcDeps,
    images: Mutex<ImageGcManager>,
}

impl GarbageCollector {
    /// Anything that belongs to `pods` is kept. `policy` applies to images.
    pub fn new(
        pods: Arc<PodWorkers>,
        places: GcTargets,
        policy: ImageGcPolicy,
        puller: Arc<Puller>,
        metrics: Arc<Metrics>,
    ) -> Arc<Self> {
        let (runtime, volumes) = (places.runtime.clone(), places.volumes.clone());
        Arc::new(Self {
            pods,
            places,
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
        let trouble = FailureLog::new("remove unused images", "free space on the image file system");
        let mut outcome = self.images.lock().await.detect_images(&self.store).await;
        loop {
            match outcome {
                Ok(()) => trouble.succeeded(),
                Err(error) => trouble.failed(&format!("{error:#}")),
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
        let trouble = FailureLog::new(
            "garbage collect pods and containers",
            "check that the container runtime is running",
        );
        loop {
            match collect_pods(&self.pods, &self.places).await {
                Ok(()) => trouble.succeeded(),
                Err(error) => trouble.failed(&format!("{error:#}")),
            }
            tokio::select! {
                () = tokio::time::sleep(CONTAINER_GC_PERIOD) => {}
                () = stop.cancelled() => return,
            }
        }
    }

    /// Under disk pressure, removes all dispensable dead containers and unused images.
    pub async fn reclaim_all(&self) -> anyhow::Result<()> {
        let containers = self.places.runtime.list_containers(None).await?;
        let over = self.pods.list().into_iter().filter(|pod| is_terminal(pod));
        let over: BTreeSet<String> = over.filter_map(|pod| pod.metadata.uid.clone()).collect();
        let mut failures = ErrorCollector::default();
        for container in dispensable_containers(&containers, &over) {
            failures.record(remove_container(container, &self.places).await);
        }
        failures.record(self.images.lock().await.remove_all_unused(&self.store).await);
        failures.into_result()
    }
}

async fn collect_pods(pods: &PodWorkers, places: &GcTargets) -> anyhow::Result<()> {
    let (sandboxes, containers) = tokio::try_join!(
        places.runtime.list_sandboxes(None),
        places.runtime.list_containers(None)
    )?;
    let directories = places.volumes.pods();
    let cgroups = places.cgroups.pods();
    // Read after the listings, so that a pod added in between is known.
    let known = pods.uids();
    places.cluster.retain_for_pods(&pods.list());
    let mut failures = ErrorCollector::default();
    for container in surplus_containers(&containers) {
        failures.record(remove_container(container, places).await);
    }
    for id in surplus_sandboxes(&sandboxes, &containers) {
        failures.record(places.runtime.remove_sandbox(&id).await);
    }
    links::remove_dangling(&places.log_root);
    let now = i64::try_from(Timestamp::now().as_nanosecond()).unwrap_or(i64::MAX);
    for sandbox in &sandboxes {
        let Some(uid) = sandbox.labels.get(labels::POD_UID) else {
            continue;
        };
        if known.contains(uid) || now.abs_diff(sandbox.created_at) < ORPHAN_GRACE_NANOS {
            continue;
        }
        tracing::info!(uid, sandbox = sandbox.id, "stopping the sandbox of a deleted pod");
        failures.record(remove_orphan(sandbox, &containers, places).await);
    }
    let in_use: BTreeSet<&String> = sandboxes
        .iter()
        .filter_map(|sandbox| sandbox.labels.get(labels::POD_UID))
        .collect();
    // Read again: a pod that arrived since may already have devices and CPUs.
    let current = pods.uids();
    let keeps = |uid: &str| current.contains(uid) || in_use.iter().any(|used| used.as_str() == uid);
    places.devices.retain_pods(keeps);
    places.pinning.retain_pods(keeps);
    for uid in places.claims.pods() {
        if !known.contains(&uid) && !in_use.contains(&uid) {
            // Its driver may be gone; the next round retries.
            if let Err(error) = places.claims.release(&uid).await {
                tracing::debug!(%error, uid, "cannot unprepare the claims of a deleted pod");
            }
        }
    }
    for uid in directories
        .iter()
        .filter(|uid| !known.contains(*uid) && !in_use.contains(uid))
    {
        failures.record(places.volumes.tear_down(uid).await);
    }
    for (uid, path) in cgroups
        .iter()
        .filter(|(uid, _)| !known.contains(uid) && !in_use.contains(uid))
    {
        tracing::info!(uid, "removing the cgroup of a deleted pod");
        let (cgroups, path) = (places.cgroups.clone(), path.clone());
        failures.record(tokio::task::spawn_blocking(move || cgroups.remove(&path)).await?);
    }
    failures.into_result()
}

/// Removes a dead container, and its log first, which could not be found afterwards.
async fn remove_container(container: &cri::Container, places: &GcTargets) -> anyhow::Result<()> {
    links::remove_logs(&places.log_root, container)?;
    Ok(places.runtime.remove_container(&container.id).await?)
}

/// Stops and removes an orphaned sandbox and its containers.
async fn remove_orphan(
    sandbox: &cri::PodSandbox,
    containers: &[cri::Container],
    places: &GcTargets,
) -> Result<(), CriError> {
    for container in containers
        .iter()
        .filter(|container| container.pod_sandbox_id == sandbox.id)
    {
        if ObservedContainerState::from_cri(container.state) == ObservedContainerState::Running {
            places.runtime.stop_container(&container.id, 30).await?;
        }
    }
    places.runtime.stop_sandbox(&sandbox.id).await?;
    places.runtime.remove_sandbox(&sandbox.id).await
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

fn is_terminal(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    matches!(phase, Some("Succeeded" | "Failed"))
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
