//! Runs what moves ask of this node, one job at a time for each volume, and retries it until it succeeds.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::ensure;
use api::core::v1::PersistentVolume;
use api::{Object as _, ObjectKey};
use client::{Cache, Client, DeleteParams, Event, ListParams, Patch};
use daemon::backoff::Backoff;
use daemon::failure_log::FailureLog;
use daemon::tls::ClientTls;
use daemon::{Shutdown, tasks};
use local_volumes::moves::{MoveOrder, MovePhase, MoveRequest, MoveState, MoveStatus, MoveTask, printable};
use local_volumes::{JsonAnnotation as _, NODE_LABEL};
use serde_json::json;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::incoming::IncomingMove;
use super::site::MoveSite;
use crate::NodeVolumes;
use crate::copy::reserve::DiskThresholds;
use crate::provisioned::ProvisionedVolume;
use kubelet_base::isolation::on_own_thread;

/// Short, because a pod may be waiting.
const FIRST_RETRY: Duration = Duration::from_millis(500);
const LAST_RETRY: Duration = Duration::from_secs(15);

/// In the order in which the jobs of one volume run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum JobKind {
    Discard,
    RemoveSource,
    Install,
    Receive,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct MoveJob {
    kind: JobKind,
    id: String,
    volume: String,
    site: MoveSite,
    /// The name and UID of the PersistentVolume that asks for the job, and gets its status.
    object: String,
    uid: String,
}

impl MoveJob {
    fn from_object(object: &PersistentVolume) -> Option<Self> {
        let job = |kind, id: String, volume: &str, path: &Path| {
            Some(Self {
                kind,
                site: MoveSite::new(volume, path, &id)?,
                id,
                volume: volume.to_owned(),
                object: object.name().to_owned(),
                uid: object.uid().to_owned(),
            })
        };
        if let Some(order) = MoveOrder::from_annotations(object.annotations()) {
            let kind = match order.task {
                MoveTask::Receive { .. } => JobKind::Receive,
                MoveTask::Discard => JobKind::Discard,
                MoveTask::RemoveSource => JobKind::RemoveSource,
            };
            return job(kind, order.id, &order.volume, Path::new(&order.path));
        }
        let request = MoveRequest::from_annotations(object.annotations())?;
        if request.phase != MovePhase::Switched || request.is_installed(object.annotations()) {
            return None;
        }
        let own = ProvisionedVolume::from_volume(object)?;
        job(JobKind::Install, request.id, object.name(), &own.path)
    }
}

/// The next job of each volume.
fn wanted_jobs(objects: &[Arc<PersistentVolume>]) -> HashMap<String, MoveJob> {
    let mut jobs = Vec::from_iter(objects.iter().filter_map(|object| MoveJob::from_object(object)));
    // A node receives only volumes that it does not have yet.
    jobs.retain(|job| job.kind != JobKind::Receive || !objects.iter().any(|object| object.name() == job.volume));
    jobs.sort_by(|one, other| (other.kind, &other.id).cmp(&(one.kind, &one.id)));
    jobs.into_iter().map(|job| (job.volume.clone(), job)).collect()
}

struct RunningJob {
    job: MoveJob,
    cancel: CancellationToken,
    finished: CancellationToken,
}

pub struct VolumeMover {
    client: Client,
    pub(super) tls: Arc<ClientTls>,
    pub(super) thresholds: DiskThresholds,
    volumes: Arc<NodeVolumes>,
    changed: Arc<Notify>,
}

impl VolumeMover {
    pub fn new(client: Client, tls: Arc<ClientTls>, volumes: Arc<NodeVolumes>, thresholds: DiskThresholds) -> Self {
        Self {
            client,
            tls,
            thresholds,
            volumes,
            changed: Arc::default(),
        }
    }

    /// The event handler for the informer of the node's PersistentVolumes.
    pub(crate) fn waker(&self) -> impl Fn(&Event<PersistentVolume>) + Send + Sync + 'static {
        let changed = self.changed.clone();
        move |_| changed.notify_one()
    }

    pub(crate) fn start(self, cache: Cache<PersistentVolume>, shutdown: &Shutdown) {
        tasks::spawn_critical("volume moves", Arc::new(self).run(cache, shutdown.token()));
    }

    async fn run(self: Arc<Self>, cache: Cache<PersistentVolume>, stop: CancellationToken) {
        stop.run_until_cancelled(cache.synced()).await;
        let mut running: HashMap<String, RunningJob> = HashMap::new();
        while stop.run_until_cancelled(self.changed.notified()).await.is_some() {
            let objects = cache.list();
            self.volumes.outgoing.sync(&objects);
            let wanted = wanted_jobs(&objects);
            running.retain(|volume, current| {
                if wanted.get(volume) != Some(&current.job) {
                    current.cancel.cancel();
                }
                !(current.cancel.is_cancelled() && current.finished.is_cancelled())
            });
            for (volume, job) in wanted {
                running.entry(volume).or_insert_with(|| self.spawn(job, &cache, &stop));
            }
        }
        self.volumes.outgoing.sync(&[]);
    }

    fn spawn(self: &Arc<Self>, job: MoveJob, cache: &Cache<PersistentVolume>, stop: &CancellationToken) -> RunningJob {
        let running = RunningJob {
            job: job.clone(),
            cancel: stop.child_token(),
            finished: CancellationToken::new(),
        };
        let mover = self.clone();
        let cache = cache.clone();
        let cancel = running.cancel.clone();
        let finished = running.finished.clone().drop_guard();
        daemon::spawn(async move {
            mover.retry(&job, &cache, &cancel).await;
            drop(finished);
            mover.changed.notify_one();
        });
        running
    }

    async fn retry(&self, job: &MoveJob, cache: &Cache<PersistentVolume>, cancel: &CancellationToken) {
        let failures = FailureLog::new("move a volume", "fix the cause, or run `keelson volume move --cancel`");
        let mut backoff = Backoff::new(FIRST_RETRY, LAST_RETRY);
        while !cancel.is_cancelled() {
            let started = Instant::now();
            let Err(error) = self.attempt(job, cache, cancel).await else {
                return;
            };
            if cancel.is_cancelled() {
                return;
            }
            let message = printable(&format!("{error:#}"));
            failures.failed(&format!("{}: {message}", job.volume));
            let pause = async {
                self.report_failure(job, cache, message).await;
                if started.elapsed() > LAST_RETRY * 4 {
                    backoff.reset();
                }
                tokio::time::sleep(backoff.next_delay()).await;
            };
            cancel.run_until_cancelled(pause).await;
        }
    }

    async fn report_failure(&self, job: &MoveJob, cache: &Cache<PersistentVolume>, message: String) {
        let Some(object) = cache.get(&ObjectKey::new("", job.object.as_str())) else {
            return;
        };
        let status = MoveStatus {
            id: job.id.clone(),
            error: Some(message),
            ..MoveStatus::default()
        };
        // A report whose response was lost may have told the cluster that the copy is installed. That must stay true.
        let metadata = json!({
            "resourceVersion": object.resource_version(),
            "annotations": {MoveStatus::KEY: status.to_text()},
        });
        if MoveJob::from_object(&object).as_ref() == Some(job) {
            // The failure is logged, and the next attempt reports it again.
            let _ = self.patch_status(&job.object, metadata).await;
        }
    }

    async fn attempt(
        &self,
        job: &MoveJob,
        cache: &Cache<PersistentVolume>,
        cancel: &CancellationToken,
    ) -> anyhow::Result<()> {
        let Some(object) = cache.get(&ObjectKey::new("", job.object.as_str())) else {
            return Ok(());
        };
        let site = job.site.clone();
        match job.kind {
            JobKind::Receive => {
                let incoming = IncomingMove {
                    mover: self,
                    cache,
                    helper: &job.object,
                    id: &job.id,
                    site: &site,
                    cancel,
                };
                incoming.run().await
            }
            JobKind::Install => self.install(job, &object).await,
            JobKind::Discard => {
                on_own_thread(move || site.discard_staging()).await??;
                self.delete_helper(&object).await
            }
            JobKind::RemoveSource => {
                // A restore can have brought the volume back to this node.
                if cache.get(&ObjectKey::new("", job.volume.as_str())).is_none() {
                    self.remove_source(site).await?;
                }
                self.delete_helper(&object).await
            }
        }
    }

    async fn install(&self, job: &MoveJob, volume: &PersistentVolume) -> anyhow::Result<()> {
        let Some(own) = ProvisionedVolume::from_volume(volume) else {
            return Ok(());
        };
        let site = job.site.clone();
        let set_aside = on_own_thread(move || site.install(&own)).await??;
        let set_aside = set_aside.map(|path| path.display().to_string());
        let status = MoveStatus {
            id: job.id.clone(),
            state: MoveState::Installed,
            set_aside,
            ..MoveStatus::default()
        };
        self.report(&job.object, &status).await?;
        tracing::info!(volume = job.volume, set_aside = status.set_aside, "received a volume");
        Ok(())
    }

    async fn remove_source(&self, site: MoveSite) -> anyhow::Result<()> {
        let path = site.volume().display().to_string();
        let volumes = self.volumes.clone();
        let removal = on_own_thread(move || {
            ensure!(
                !volumes.is_used(site.volume()),
                "a pod still has the source mounted: delete that pod"
            );
            Ok(site.remove_source()?)
        });
        if removal.await?? {
            tracing::warn!(
                path,
                "keeping the source of a moved volume, because it was used after it was sent"
            );
        } else {
            tracing::info!(path, "removed the source of a moved volume");
        }
        Ok(())
    }

    /// A node may delete volumes only through a selector for its own.
    async fn delete_helper(&self, helper: &PersistentVolume) -> anyhow::Result<()> {
        let node = helper.labels().get(NODE_LABEL).cloned().unwrap_or_default();
        let only = ListParams::default()
            .labels(&format!("{NODE_LABEL}={node}"))
            .fields(&format!("metadata.name={}", helper.name()));
        let api = self.client.api::<PersistentVolume>();
        Ok(api.delete_collection(&only, &DeleteParams::default()).await?)
    }

    pub(super) async fn report(&self, object: &str, status: &MoveStatus) -> client::Result<()> {
        let metadata = json!({"annotations": {MoveStatus::KEY: status.to_text()}});
        self.patch_status(object, metadata).await
    }

    async fn patch_status(&self, object: &str, metadata: serde_json::Value) -> client::Result<()> {
        let patch = Patch::Merge(json!({"metadata": metadata}));
        let api = self.client.api::<PersistentVolume>();
        api.patch("", object, "status", &patch).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn helper(path: &str, task: MoveTask) -> serde_json::Value {
        let order = MoveOrder {
            id: "a1".into(),
            volume: "pvc-1".into(),
            path: path.into(),
            task,
        };
        json!({"metadata": {"name": "helper", "annotations": {MoveOrder::KEY: order.to_text()}}})
    }

    fn switched(state: MoveState) -> serde_json::Value {
        let request = MoveRequest {
            id: "a1".into(),
            phase: MovePhase::Switched,
            ..MoveRequest::default()
        };
        let annotations = json!({
            local_volumes::PROVISIONED_BY: local_volumes::PROVISIONER,
            MoveRequest::KEY: request.to_text(),
            MoveStatus::KEY: json!({"id": "a1", "state": state}).to_string(),
        });
        json!({"metadata": {"name": "pvc-1", "annotations": annotations}, "spec": {"local": {"path": "/v/pvc-1"}}})
    }

    #[test]
    fn each_volume_gets_its_most_urgent_job() {
        let task = MoveTask::Receive {
            source: "n1".into(),
            address: "192.0.2.1:10250".into(),
            nonce: "n".into(),
        };
        let receive = helper("/v/pvc-1", task);
        for (objects, expected) in [
            (vec![receive.clone()], Some(JobKind::Receive)),
            (
                vec![receive.clone(), switched(MoveState::Verified)],
                Some(JobKind::Install),
            ),
            (vec![receive.clone(), switched(MoveState::Installed)], None),
            (
                vec![helper("/v/pvc-1", MoveTask::RemoveSource), receive.clone()],
                Some(JobKind::RemoveSource),
            ),
            (vec![helper("/home", MoveTask::RemoveSource)], None),
        ] {
            let decode = |object: &serde_json::Value| Arc::new(PersistentVolume::from_value(object.clone()).unwrap());
            let jobs = wanted_jobs(&Vec::from_iter(objects.iter().map(decode)));
            assert_eq!(jobs.get("pvc-1").map(|job| job.kind), expected, "{objects:?}");
        }
    }
}
