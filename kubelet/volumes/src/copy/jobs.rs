//! Runs the copies that kube-controller-manager requests, and reports their results in the PersistentVolumes.

use super::freezer::FrozenCgroup;
use super::reserve::DiskThresholds;
use super::{Consistency, CopyRequest, FinishedCopy};
use crate::processes;
use crate::provisioned::ProvisionedVolume;
use crate::source::PodVolumeSource;
use anyhow::Context as _;
use api::core::v1::{ObjectReference, PersistentVolume, Pod};
use api::{Object as _, ObjectKey};
use client::{Cache, Client, Patch};
use daemon::Shutdown;
use daemon::backoff::Backoff;
use daemon::failure_log::FailureLog;
pub use keelson_api::names::COPIES_VOLUMES_ANNOTATION as SUPPORTED;
use keelson_api::names::{
    COPIED_AT_ANNOTATION, COPY_ERROR_ANNOTATION, COPY_SOURCE_ANNOTATION, COPY_SOURCE_CLAIM_ANNOTATION,
    VOLUME_NAMESPACE_LABEL,
};
use kubelet_base::isolation::KeyedSemaphore;
use kubelet_base::runtime::cgroups::CgroupManager;
use serde_json::json;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

pub(super) const MAX_CONCURRENT_COPIES: usize = 4;
const FIRST_RETRY: Duration = Duration::from_secs(10);
const LAST_RETRY: Duration = Duration::from_secs(600);

struct CopyJob {
    /// The target and the source.
    volumes: [String; 2],
    cancel: CancellationToken,
    task: JoinHandle<()>,
}

pub struct CopyJobs {
    copier: Arc<Copier>,
    /// By the target's UID.
    jobs: HashMap<String, CopyJob>,
    stop: CancellationToken,
}

impl CopyJobs {
    pub fn new(
        client: Client,
        pods: Cache<Pod>,
        cgroups: CgroupManager,
        eviction: DiskThresholds,
        shutdown: &Shutdown,
    ) -> Self {
        let copier = Copier {
            client,
            pods,
            cgroups,
            eviction,
            slots: Semaphore::new(MAX_CONCURRENT_COPIES),
            namespaces: KeyedSemaphore::default(),
        };
        Self {
            copier: Arc::new(copier),
            jobs: HashMap::new(),
            stop: shutdown.token(),
        }
    }

    pub(crate) fn copier(&self) -> Arc<Copier> {
        self.copier.clone()
    }

    /// Starts the missing jobs for `listed`, and cancels those that are no longer wanted. A job waits while
    /// its source `is_busy`, because it would copy what is left of a volume that is being removed.
    pub(crate) fn sync(
        &mut self,
        listed: &[Arc<PersistentVolume>],
        cache: &Cache<PersistentVolume>,
        is_busy: impl Fn(&str) -> bool,
    ) {
        let pending = listed
            .iter()
            .filter_map(|it| Some((it.uid(), (it, pending_source(it)?))));
        let pending: HashMap<_, _> = pending.collect();
        self.jobs.retain(|uid, job| {
            if !pending.contains_key(uid.as_str()) {
                job.cancel.cancel();
            }
            !(job.cancel.is_cancelled() && job.task.is_finished())
        });
        for (uid, (volume, source)) in pending {
            if is_busy(source) {
                continue;
            }
            self.jobs.entry(uid.to_owned()).or_insert_with(|| {
                let cancel = self.stop.child_token();
                CopyJob {
                    volumes: [volume.name().to_owned(), source.to_owned()],
                    task: daemon::spawn(self.copier.clone().run(volume.clone(), cache.clone(), cancel.clone())),
                    cancel,
                }
            });
        }
    }

    /// Whether a job reads or writes the volume at this path.
    pub(crate) fn uses(&self, path: &Path) -> bool {
        self.jobs
            .values()
            .flat_map(|job| &job.volumes)
            .any(|name| path.ends_with(name))
    }
}

fn pending_source(volume: &PersistentVolume) -> Option<&str> {
    let is_wanted = released_at(volume).is_none() && !volume.annotations().contains_key(COPIED_AT_ANNOTATION);
    volume
        .annotations()
        .get(COPY_SOURCE_ANNOTATION)
        .filter(|_| is_wanted)
        .map(String::as_str)
}

fn released_at(volume: &PersistentVolume) -> Option<jiff::Timestamp> {
    let status = volume
        .status
        .as_ref()
        .filter(|it| it.phase.as_deref() == Some("Released"))?;
    Some(
        status
            .last_phase_transition_time
            .as_ref()
            .map(|time| time.0)
            .unwrap_or_default(),
    )
}

/// The source's path and PVC, if it is still the volume that was meant.
fn check_source(target: &PersistentVolume, source: &PersistentVolume) -> Option<(PathBuf, ObjectReference)> {
    let claim = source.spec.as_ref()?.claim_ref.clone()?;
    let requested = target.metadata.creation_timestamp.as_ref()?.0;
    // The removal of a volume that was released before the request may have begun.
    let is_intact = released_at(source).is_none_or(|released| released >= requested);
    let path = ProvisionedVolume::from_volume(source)?.path;
    (is_intact && claim.uid.as_ref() == target.annotations().get(COPY_SOURCE_CLAIM_ANNOTATION)).then_some((path, claim))
}

/// Copies volumes for clones, snapshots and backups.
pub(crate) struct Copier {
    client: Client,
    pods: Cache<Pod>,
    cgroups: CgroupManager,
    eviction: DiskThresholds,
    slots: Semaphore,
    /// A namespace gets one slot at a time, so that it cannot starve the others or pause a pod twice.
    namespaces: KeyedSemaphore<Option<String>>,
}

impl Copier {
    async fn run(
        self: Arc<Self>,
        volume: Arc<PersistentVolume>,
        cache: Cache<PersistentVolume>,
        cancel: CancellationToken,
    ) {
        let mut backoff = Backoff::new(FIRST_RETRY, LAST_RETRY);
        let failures = FailureLog::new(
            "copy a volume",
            "fix the cause, or delete the VolumeSnapshot or the new PVC",
        );
        if let Some(target) = ProvisionedVolume::from_volume(&volume) {
            // A Btrfs snapshot that a crash has left holds disk space, so it must not wait for a slot or for the source.
            // The copy and the removal of the volume try again, and report the error.
            let staging = super::staging_path(&target.path);
            let _ = tokio::task::spawn_blocking(move || super::btrfs::remove_snapshot(&staging)).await;
        }
        loop {
            let copied = self.copy(&volume, &cache, &cancel).await;
            if cancel.is_cancelled() {
                return;
            }
            let annotations = match &copied {
                Ok(()) => {
                    json!({COPIED_AT_ANNOTATION: format!("{:.0}", jiff::Timestamp::now()), COPY_ERROR_ANNOTATION: null})
                }
                Err(error) => json!({COPY_ERROR_ANNOTATION: local_volumes::bounded_error(&format!("{error:#}"))}),
            };
            let patch = Patch::Merge(json!({"metadata": {"uid": volume.uid(), "annotations": annotations}}));
            let api = self.client.api::<PersistentVolume>();
            let reported = api.patch("", volume.name(), "status", &patch).await;
            match copied.and(reported.map_err(Into::into)) {
                Ok(_) => return tracing::info!(volume = volume.name(), "copied a volume"),
                Err(error) => failures.failed(&format!("{}: {error:#}", volume.name())),
            }
            cancel
                .run_until_cancelled(tokio::time::sleep(backoff.next_delay()))
                .await;
        }
    }

    async fn copy(
        self: &Arc<Self>,
        volume: &PersistentVolume,
        cache: &Cache<PersistentVolume>,
        cancel: &CancellationToken,
    ) -> anyhow::Result<()> {
        let namespace = volume.labels().get(VOLUME_NAMESPACE_LABEL).cloned();
        let slot = self.wait_for_slot(namespace);
        let _slot = cancel.run_until_cancelled(slot).await.context("cancelled")?;
        let key = ObjectKey::new("", pending_source(volume).unwrap_or_default());
        let find = || {
            let source = cache.get(&key).and_then(|source| check_source(volume, &source));
            source.context("the source was deleted before it was copied")
        };
        let (source, claim) = find()?;
        let target = ProvisionedVolume::from_volume(volume).context("not a volume of the built-in provisioner")?;
        let cancel = cancel.clone();
        let request = CopyRequest { source, target, cancel };
        for copied in self
            .copy_data(vec![request], vec![claim], Consistency::Required)
            .await?
        {
            copied?;
        }
        find().map(drop)
    }

    pub(crate) async fn wait_for_slot(&self, namespace: Option<String>) -> impl Send + use<'_> {
        (self.namespaces.acquire(namespace).await, self.slots.acquire().await)
    }

    /// Copies the volumes of `claims` at one instant. The caller holds a slot for their namespace.
    pub(crate) async fn copy_data(
        self: &Arc<Self>,
        requests: Vec<CopyRequest>,
        claims: Vec<ObjectReference>,
        consistency: Consistency,
    ) -> std::io::Result<Vec<std::io::Result<Option<FinishedCopy>>>> {
        let copier = self.clone();
        let copied = tokio::task::spawn_blocking(move || {
            let writers = || copier.processes(&claims);
            super::create(&requests, &copier.eviction, consistency, &writers, || {
                copier.pause(&claims)
            })
        });
        Ok(copied.await?)
    }

    pub(crate) fn cgroups(&self) -> &CgroupManager {
        &self.cgroups
    }

    pub(crate) fn disk_thresholds(&self) -> &DiskThresholds {
        &self.eviction
    }

    pub(crate) async fn pods_synced(&self) {
        self.pods.synced().await;
    }

    pub(crate) fn pods(&self) -> &Cache<Pod> {
        &self.pods
    }

    /// The pods that can write to any of the PVCs.
    pub(crate) fn writers_of(&self, claims: &[ObjectReference]) -> Vec<Arc<Pod>> {
        let writes = |pod: &Pod, claim: &ObjectReference| {
            let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
            let writable = PodVolumeSource::Claim {
                name: claim.name.clone().unwrap_or_default(),
                read_only: false,
            };
            pod.metadata.namespace == claim.namespace
                && volumes.any(|it| PodVolumeSource::classify(pod, it) == writable)
        };
        let pods = self.pods.list().into_iter();
        pods.filter(|pod| claims.iter().any(|claim| writes(pod, claim)))
            .collect()
    }

    fn processes(&self, claims: &[ObjectReference]) -> Vec<i32> {
        let pods = self.writers_of(claims);
        let directories = pods
            .iter()
            .filter_map(|pod| self.cgroups.directory("pids", &self.cgroups.pod_path(pod)));
        directories
            .flat_map(|directory| processes::in_cgroup(&directory))
            .collect()
    }

    fn pause(&self, claims: &[ObjectReference]) -> Vec<FrozenCgroup> {
        let freeze = |pod: &Arc<Pod>| {
            let cgroup = self.cgroups.pod_path(pod);
            // A pod that is not running has no cgroup.
            self.cgroups
                .directory("pids", &cgroup)
                .filter(|directory| directory.exists())?;
            tracing::info!(pod = %pod.key(), "pausing a pod to finish copying its volume");
            let frozen = FrozenCgroup::new(&self.cgroups, &cgroup);
            frozen
                .inspect_err(|error| tracing::warn!(%error, pod = %pod.key(), "cannot pause a pod"))
                .ok()
        };
        self.writers_of(claims).iter().filter_map(freeze).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_must_be_intact_and_belong_to_the_same_claim() -> anyhow::Result<()> {
        let target = json!({"metadata": {"creationTimestamp": "2026-01-02T00:00:00Z", "annotations": {COPY_SOURCE_CLAIM_ANNOTATION: "1"}}});
        let target = PersistentVolume::from_value(target)?;
        for (claim, phase, day, expected) in [
            ("1", "Bound", 1, true),
            ("2", "Bound", 3, false),
            ("1", "Released", 3, true),
            ("1", "Released", 1, false),
        ] {
            let source = PersistentVolume::from_value(json!({
                "metadata": {"name": "pvc-1", "annotations": {"pv.kubernetes.io/provisioned-by": "keelson.dev/node-folder"}},
                "spec": {"local": {"path": "/v/pvc-1"}, "claimRef": {"uid": claim}},
                "status": {"phase": phase, "lastPhaseTransitionTime": format!("2026-01-0{day}T00:00:00Z")}}))?;
            assert_eq!(
                check_source(&target, &source).is_some(),
                expected,
                "{claim} {phase} {day}"
            );
        }
        Ok(())
    }
}
