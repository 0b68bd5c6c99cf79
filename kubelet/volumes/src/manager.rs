//! Reconciles a pod's volumes in a task separate from its worker. Volumes are handled independently, so a deleted
//! Secret, a hung driver or an unreachable API server blocks neither other volumes nor the rest of the pod.

use super::schedule::VolumeSchedule;
use super::set_up::ReadyVolume;
use super::{NodeVolumes, VolumeSetUpError, used_volumes};
use api::core::v1::Pod;
use daemon::failure_log::FailureLog;
use daemon::tasks;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use kubelet_base::cluster::EventKind;
use kubelet_base::expansion::field::PodRuntimeInfo;
use kubelet_base::isolation::in_namespace;
use kubelet_base::runtime::sandbox::format_pod;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

/// Enough for local volumes. For slower ones, the worker is notified when they are ready.
const READY_WAIT_TIMEOUT: Duration = Duration::from_millis(100);
/// A container restarts with the previous contents if the API server or a driver is slower than this.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);
/// At termination, lets writes in progress finish before their directory is removed.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Each can hold a thread.
const MAX_CONCURRENT_SET_UPS: usize = 16;
/// A setup that takes longer is reported. It is not cancelled, because formatting or `fsGroup` can take hours.
const SLOW_SET_UP: Duration = Duration::from_secs(130);

/// Owns the task for one pod's volumes, which stops on drop.
pub struct VolumeManager {
    volumes: Arc<NodeVolumes>,
    pod: watch::Sender<Arc<Pod>>,
    /// Signalled whenever a volume becomes ready.
    news: watch::Receiver<()>,
    /// Set to request a refresh, and cleared by the task once it is done.
    refreshing: watch::Sender<bool>,
    stop: DropGuard,
    task: JoinHandle<()>,
}

impl VolumeManager {
    /// Starts the task. `changed` is notified when the volumes become ready.
    pub fn new(volumes: &Arc<NodeVolumes>, pod: Arc<Pod>, facts: PodRuntimeInfo, changed: Arc<Notify>) -> Self {
        let stop = CancellationToken::new();
        let about = format_pod(&pod);
        let namespace = pod.metadata.namespace.clone().unwrap_or_default();
        let (pod, pods) = watch::channel(pod);
        let (teller, news) = watch::channel(());
        let (shared, facts, ends) = (volumes.clone(), Arc::new(facts), stop.clone());
        let refreshing = watch::Sender::new(false);
        let requests = refreshing.clone();
        let task = tasks::spawn_restartable("pod volumes", about, move || {
            let work = VolumeReconciler {
                volumes: shared.clone(),
                pod: pods.clone(),
                facts: facts.clone(),
                schedule: VolumeSchedule::default(),
                failure_logs: HashMap::new(),
                news: teller.clone(),
                refreshing: requests.clone(),
                changed: changed.clone(),
            };
            in_namespace(namespace.clone(), work.run(ends.clone()))
        });
        Self {
            volumes: volumes.clone(),
            pod,
            news,
            refreshing,
            stop: stop.drop_guard(),
            task,
        }
    }

    pub fn update_pod(&self, pod: &Arc<Pod>) {
        self.pod.send_if_modified(|current| {
            let is_news = !Arc::ptr_eq(current, pod) && affects_volumes(current, pod);
            current.clone_from(pod);
            is_news
        });
    }

    /// Whether all the pod's volumes are ready, after a brief wait. If not, the worker is notified later.
    pub async fn wait_ready(&self, pod: &Pod) -> bool {
        let mut news = self.news.clone();
        let all = async {
            while !self.volumes.all_set_up(pod) {
                // The background task outlives this call.
                if news.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        tokio::time::timeout(READY_WAIT_TIMEOUT, all).await.is_ok()
    }

    /// Brings the volumes up to date.
    pub async fn refresh(&self) {
        self.refreshing.send_replace(true);
        let mut refreshing = self.refreshing.subscribe();
        let _ = tokio::time::timeout(REFRESH_TIMEOUT, refreshing.wait_for(|refreshing| !refreshing)).await;
    }

    /// Stops the task, so that the volumes can be torn down.
    pub async fn shut_down(self) {
        drop(self.stop);
        // A task that panicked has already stopped; it would only be restarted to exit.
        let _ = tokio::time::timeout(DRAIN_TIMEOUT * 2, self.task).await;
    }
}

/// Whether the pod changed in a way that can affect its volumes' contents.
fn affects_volumes(before: &Pod, now: &Pod) -> bool {
    before.metadata.labels != now.metadata.labels
        || before.metadata.annotations != now.metadata.annotations
        || before.spec != now.spec
}

fn has_certificates(pod: &Pod) -> bool {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let mut sources = volumes
        .filter_map(|volume| volume.projected.as_ref()?.sources.as_ref())
        .flatten();
    sources.any(|source| source.cluster_trust_bundle.is_some() || source.pod_certificate.is_some())
}

type SetUpOutcome = (String, Result<ReadyVolume, VolumeSetUpError>);

struct VolumeReconciler {
    volumes: Arc<NodeVolumes>,
    pod: watch::Receiver<Arc<Pod>>,
    facts: Arc<PodRuntimeInfo>,
    schedule: VolumeSchedule,
    /// The failure log of each volume.
    failure_logs: HashMap<String, FailureLog>,
    news: watch::Sender<()>,
    refreshing: watch::Sender<bool>,
    changed: Arc<Notify>,
}

impl VolumeReconciler {
    async fn run(mut self, stop: CancellationToken) {
        let mut running: FuturesUnordered<BoxFuture<'static, SetUpOutcome>> = FuturesUnordered::new();
        let uid = self.pod.borrow_and_update().metadata.uid.clone().unwrap_or_default();
        if let Err(error) = self.volumes.adopt(&uid).await {
            tracing::warn!(%error, uid, "cannot adopt existing volumes; setting them up again");
        }
        // The worker may have checked before they were adopted, and there will be no later notification.
        if self.volumes.all_set_up(&self.pod.borrow()) {
            self.news.send_replace(());
            self.changed.notify_one();
        }
        let mut certificates = self.volumes.cluster.certificate_changes();
        let has_certificates = has_certificates(&self.pod.borrow());
        let mut requests = self.refreshing.subscribe();
        requests.mark_changed();
        let mut is_refreshing = false;
        loop {
            let (pod, now) = (self.pod.borrow().clone(), Instant::now());
            let paths = self.volumes.paths(&uid);
            for name in used_volumes(&pod) {
                self.schedule.add(name, paths.contains_key(name), now);
            }
            let next = self.schedule.next(now);
            for name in next.due.into_iter().take(MAX_CONCURRENT_SET_UPS - running.len()) {
                self.schedule.mark_started(&name);
                running.push(self.set_up_task(&pod, name));
            }
            if running.is_empty() && std::mem::take(&mut is_refreshing) {
                self.refreshing.send_replace(false);
            }
            let until = next.wake_at.map(tokio::time::Instant::from_std);
            let time = async {
                match until {
                    Some(until) => tokio::time::sleep_until(until).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                Some((name, outcome)) = running.next() => self.record_outcome(&uid, &name, outcome).await,
                Ok(()) = self.pod.changed() => {
                    let newer = self.pod.borrow_and_update().clone();
                    // Changing an annotation is the usual way to force an immediate refresh.
                    self.volumes.cluster.expire_cache(&newer);
                    self.schedule.on_pod_change(Instant::now());
                }
                Ok(()) = requests.changed() => {
                    is_refreshing = *requests.borrow_and_update();
                    if is_refreshing {
                        self.schedule.on_pod_change(Instant::now());
                    }
                }
                Ok(()) = certificates.changed(), if has_certificates => {
                    self.schedule.on_certificate_change(Instant::now());
                }
                () = time => {}
            }
        }
        let rest = async { while running.next().await.is_some() {} };
        // Do not wait for unresponsive drivers or servers.
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, rest).await;
    }

    fn set_up_task(&self, pod: &Arc<Pod>, name: String) -> BoxFuture<'static, SetUpOutcome> {
        let (volumes, pod, facts) = (self.volumes.clone(), pod.clone(), self.facts.clone());
        let work = async move {
            let mut set_up = std::pin::pin!(volumes.set_up(&pod, &facts, &name));
            loop {
                if let Ok(outcome) = tokio::time::timeout(SLOW_SET_UP, &mut set_up).await {
                    return (name.clone(), outcome);
                }
                let message =
                    format!("Volume \"{name}\" is still being set up: check that its disk, server or driver responds");
                volumes.cluster.event(&pod, EventKind::Warning, "FailedMount", &message);
            }
        };
        work.boxed()
    }

    async fn record_outcome(&mut self, uid: &str, name: &str, outcome: Result<ReadyVolume, VolumeSetUpError>) {
        let pod = self.pod.borrow().clone();
        let failures = self.failure_logs.entry(name.to_owned()).or_insert_with(|| {
            let remedy = "see the pod's events; the volume keeps its previous contents";
            FailureLog::new("set up or refresh a pod's volume", remedy)
        });
        match outcome {
            Ok(ready) => {
                failures.succeeded();
                self.schedule.record_success(name, ready.validity, Instant::now());
                if !self.volumes.record_path(uid, name, ready.path) {
                    return;
                }
                self.news.send_replace(());
                if self.volumes.all_set_up(&pod) {
                    self.changed.notify_one();
                    if let Err(error) = self.volumes.checkpoint(uid).await {
                        tracing::warn!(%error, pod = format_pod(&pod), "cannot checkpoint the pod's volumes");
                    }
                }
            }
            Err(error) => {
                self.schedule.record_failure(name, Instant::now());
                if self.volumes.csi.exceeds_attachment_limit(uid) {
                    self.changed.notify_one();
                }
                // A pod's ConfigMaps and Secrets are often deleted along with it, which is not worth reporting.
                if pod.metadata.deletion_timestamp.is_none() {
                    let text = error.to_string();
                    let cluster = &self.volumes.cluster;
                    cluster.event(&pod, EventKind::Warning, "FailedMount", &text);
                    failures.failed(&format!("{}: {text}", format_pod(&pod)));
                }
            }
        }
    }
}
