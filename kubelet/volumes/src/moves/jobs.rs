//! Runs what moves ask of this node, one job at a time for each volume, and retries it until it succeeds.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::ensure;
use api::core::v1::PersistentVolume;
use api::{Object as _, ObjectKey};
use client::{Cache, Client, Event, ListParams, Patch};
use daemon::Shutdown;
use daemon::backoff::Backoff;
use daemon::failure_log::FailureLog;
use keelson_api::volume_task::{VolumeTaskSpec, VolumeTaskType};
use local_volumes::JsonAnnotation as _;
use local_volumes::moves::{MovePhase, MoveRequest, MoveState, MoveStatus, printable};
use local_volumes::task::Task;
use mutual_tls::ClientTls;
use serde_json::json;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::incoming::IncomingMove;
use super::site::MoveSite;
use super::tasks::{NodeTasks, TaskKey};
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
    /// What asks for the job, and gets its status. `None` for the volume itself, whose report of an installed copy must
    /// exclude a cancellation.
    task: Option<TaskKey>,
    /// A finished job runs again for an object that was created again.
    uid: String,
}

impl MoveJob {
    fn from_task(task: &Task) -> Option<Self> {
        let spec = &task.spec;
        Some(Self {
            kind: match spec.r#type {
                VolumeTaskType::Receive => JobKind::Receive,
                VolumeTaskType::Discard => JobKind::Discard,
                VolumeTaskType::RemoveSource => JobKind::RemoveSource,
            },
            id: spec.request_id.clone(),
            volume: spec.volume_name.clone(),
            site: MoveSite::new(&spec.volume_name, Path::new(&spec.path), &spec.request_id)?,
            task: Some(TaskKey::of(task)),
            uid: task.uid.clone(),
        })
    }

    fn from_volume(volume: &PersistentVolume) -> Option<Self> {
        let request = MoveRequest::from_annotations(volume.annotations())?;
        if request.phase != MovePhase::Switched || request.is_installed(volume.annotations()) {
            return None;
        }
        let own = ProvisionedVolume::from_volume(volume)?;
        Some(Self {
            kind: JobKind::Install,
            site: MoveSite::new(volume.name(), &own.path, &request.id)?,
            id: request.id,
            volume: volume.name().to_owned(),
            task: None,
            uid: volume.uid().to_owned(),
        })
    }

    /// `volume` is the job's, if it is on this node.
    fn can_run(&self, volume: Option<&PersistentVolume>) -> bool {
        let request = volume.and_then(|volume| MoveRequest::from_annotations(volume.annotations()));
        match self.kind {
            JobKind::Receive => volume.is_none(),
            // The task can arrive before the news that the volume has left, or that its move has ended.
            JobKind::RemoveSource | JobKind::Discard => request.is_none_or(|request| request.id != self.id),
            JobKind::Install => true,
        }
    }

    /// The lowest runs first. After a rollback of kube-controller-manager, only the helpers are up to date.
    fn rank(&self) -> (JobKind, bool, &str) {
        (self.kind, matches!(self.task, Some(TaskKey::Object(_))), &self.id)
    }
}

/// The next job of each volume.
fn wanted_jobs(volumes: &[Arc<PersistentVolume>], tasks: &[Task]) -> HashMap<String, MoveJob> {
    let unfinished = tasks.iter().filter(|task| !task.is_complete);
    let mut jobs = Vec::from_iter(unfinished.filter_map(MoveJob::from_task));
    jobs.extend(volumes.iter().filter_map(|volume| MoveJob::from_volume(volume)));
    jobs.retain(|job| {
        job.can_run(
            volumes
                .iter()
                .map(Arc::as_ref)
                .find(|volume| volume.name() == job.volume),
        )
    });
    jobs.sort_by(|one, other| other.rank().cmp(&one.rank()));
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

    pub(crate) fn start(self, node: &str, volumes: Cache<PersistentVolume>, shutdown: &Shutdown) {
        let of_node = ListParams::default().fields(&format!("spec.nodeName={node}"));
        let changed = self.changed.clone();
        // An API server of release 0.3.0 refuses it.
        let informer = self.client.custom::<VolumeTaskSpec>().informer(&of_node).optional();
        let tasks = NodeTasks {
            client: self.client.clone(),
            objects: informer.on_event(move |_| changed.notify_one()).start(shutdown),
            volumes,
        };
        daemon::tasks::spawn_critical("volume moves", Arc::new(self).run(tasks, shutdown.token()));
    }

    async fn run(self: Arc<Self>, tasks: NodeTasks, stop: CancellationToken) {
        stop.run_until_cancelled(tasks.volumes.synced()).await;
        let mut running: HashMap<String, RunningJob> = HashMap::new();
        while stop.run_until_cancelled(self.changed.notified()).await.is_some() {
            let volumes = tasks.volumes.list();
            self.volumes.outgoing.sync(&volumes);
            let wanted = wanted_jobs(&volumes, &tasks.list());
            running.retain(|volume, current| {
                if wanted.get(volume) != Some(&current.job) {
                    current.cancel.cancel();
                }
                !(current.cancel.is_cancelled() && current.finished.is_cancelled())
            });
            for (volume, job) in wanted {
                running.entry(volume).or_insert_with(|| self.spawn(job, &tasks, &stop));
            }
        }
        self.volumes.outgoing.sync(&[]);
    }

    fn spawn(self: &Arc<Self>, job: MoveJob, tasks: &NodeTasks, stop: &CancellationToken) -> RunningJob {
        let running = RunningJob {
            job: job.clone(),
            cancel: stop.child_token(),
            finished: CancellationToken::new(),
        };
        let mover = self.clone();
        let tasks = tasks.clone();
        let cancel = running.cancel.clone();
        let finished = running.finished.clone().drop_guard();
        daemon::spawn(async move {
            mover.retry(&job, &tasks, &cancel).await;
            drop(finished);
            mover.changed.notify_one();
        });
        running
    }

    async fn retry(&self, job: &MoveJob, tasks: &NodeTasks, cancel: &CancellationToken) {
        let failures = FailureLog::new("move a volume", "fix the cause, or run `keelson volume move --cancel`");
        let mut backoff = Backoff::new(FIRST_RETRY, LAST_RETRY);
        while !cancel.is_cancelled() {
            let started = Instant::now();
            let Err(error) = self.attempt(job, tasks, cancel).await else {
                return;
            };
            if cancel.is_cancelled() {
                return;
            }
            let message = printable(&format!("{error:#}"));
            failures.failed(&format!("{}: {message}", job.volume));
            let pause = async {
                self.report_failure(job, tasks, message).await;
                if started.elapsed() > LAST_RETRY * 4 {
                    backoff.reset();
                }
                tokio::time::sleep(backoff.next_delay()).await;
            };
            cancel.run_until_cancelled(pause).await;
        }
    }

    /// Best effort, because the failure is logged, and the next attempt reports it again.
    async fn report_failure(&self, job: &MoveJob, tasks: &NodeTasks, message: String) {
        let report = MoveStatus {
            id: job.id.clone(),
            error: Some(message),
            ..MoveStatus::default()
        };
        if let Some(key) = &job.task {
            if let Some(task) = tasks
                .get(key)
                .filter(|task| MoveJob::from_task(task).as_ref() == Some(job))
            {
                let _ = tasks.report(&Task { report, ..task }).await;
            }
        } else if let Some(volume) = tasks.volumes.get(&ObjectKey::new("", job.volume.as_str()))
            && MoveJob::from_volume(&volume).as_ref() == Some(job)
        {
            // A report whose response was lost may have told the cluster that the copy is installed. That must stay true.
            let metadata = json!({
                "resourceVersion": volume.resource_version(),
                "annotations": {MoveStatus::KEY: report.to_text()},
            });
            let _ = self.patch_status(&job.volume, metadata).await;
        }
    }

    async fn attempt(&self, job: &MoveJob, tasks: &NodeTasks, cancel: &CancellationToken) -> anyhow::Result<()> {
        let volume = tasks.volumes.get(&ObjectKey::new("", job.volume.as_str()));
        let Some(key) = &job.task else {
            return self.install(job, volume.as_deref()).await;
        };
        let Some(mut task) = tasks
            .get(key)
            .filter(|task| MoveJob::from_task(task).as_ref() == Some(job))
        else {
            return Ok(());
        };
        let site = job.site.clone();
        match task.spec.r#type {
            VolumeTaskType::Receive => {
                let incoming = IncomingMove {
                    mover: self,
                    tasks,
                    key,
                    id: &job.id,
                    site: &site,
                    cancel,
                };
                return incoming.run().await;
            }
            VolumeTaskType::Discard => on_own_thread(move || site.discard_staging()).await??,
            // A restore can have brought the volume back to this node.
            VolumeTaskType::RemoveSource if volume.is_some() => (),
            VolumeTaskType::RemoveSource => self.remove_source(site).await?,
        }
        task.report = MoveStatus::default();
        task.is_complete = true;
        Ok(tasks.report(&task).await?)
    }

    async fn install(&self, job: &MoveJob, volume: Option<&PersistentVolume>) -> anyhow::Result<()> {
        let Some(own) = volume.and_then(ProvisionedVolume::from_volume) else {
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
        let metadata = json!({"annotations": {MoveStatus::KEY: status.to_text()}});
        self.patch_status(&job.volume, metadata).await?;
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

    async fn patch_status(&self, volume: &str, metadata: serde_json::Value) -> client::Result<()> {
        let patch = Patch::Merge(json!({"metadata": metadata}));
        let api = self.client.api::<PersistentVolume>();
        api.patch("", volume, "status", &patch).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use keelson_api::names::LOCAL_PROVISIONER;

    use super::*;

    fn task(r#type: VolumeTaskType, id: &str) -> Task {
        let spec = VolumeTaskSpec {
            volume_name: "pvc-1".into(),
            request_id: id.into(),
            path: "/v/pvc-1".into(),
            r#type,
            ..VolumeTaskSpec::default()
        };
        Task {
            spec,
            ..Task::default()
        }
    }

    fn volume(phase: MovePhase, state: MoveState) -> Option<Arc<PersistentVolume>> {
        let request = MoveRequest {
            id: "a".into(),
            phase,
            ..MoveRequest::default()
        };
        let annotations = json!({
            local_volumes::PROVISIONED_BY: LOCAL_PROVISIONER,
            MoveRequest::KEY: request.to_text(),
            MoveStatus::KEY: json!({"id": "a", "state": state}).to_string(),
        });
        let volume =
            json!({"metadata": {"name": "pvc-1", "annotations": annotations}, "spec": {"local": {"path": "/v/pvc-1"}}});
        PersistentVolume::from_value(volume).ok().map(Arc::new)
    }

    #[test]
    fn each_volume_gets_its_most_urgent_job() {
        let receive = task(VolumeTaskType::Receive, "a");
        let discard = task(VolumeTaskType::Discard, "a");
        let remove = task(VolumeTaskType::RemoveSource, "a");
        let mut helper = task(VolumeTaskType::Receive, "b");
        helper.is_helper = true;
        let mut removed = remove.clone();
        removed.is_complete = true;
        let mut remove_home = remove.clone();
        remove_home.spec.path = "/home".into();
        let leaving = volume(MovePhase::Stopping, MoveState::Verified);
        let arriving = volume(MovePhase::Switched, MoveState::Verified);
        let arrived = volume(MovePhase::Switched, MoveState::Installed);
        for (volume, tasks, expected) in [
            (&None, vec![&receive], Some((JobKind::Receive, "a"))),
            (&arriving, vec![&receive], Some((JobKind::Install, "a"))),
            (&arriving, vec![&discard], Some((JobKind::Install, "a"))),
            (&arrived, vec![&receive], None),
            (&None, vec![&remove, &receive], Some((JobKind::RemoveSource, "a"))),
            (&None, vec![&removed, &receive], Some((JobKind::Receive, "a"))),
            (&None, vec![&receive, &helper], Some((JobKind::Receive, "b"))),
            (&leaving, vec![&remove], None),
            (&None, vec![&remove_home], None),
        ] {
            let tasks = Vec::from_iter(tasks.into_iter().cloned());
            let jobs = wanted_jobs(volume.as_slice(), &tasks);
            assert_eq!(jobs.get("pvc-1").map(|job| (job.kind, &*job.id)), expected, "{tasks:?}");
        }
    }
}
