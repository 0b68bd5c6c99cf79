//! Watches this node's pods once the node is registered. While the API server is unreachable, checkpointed pods keep
//! running.

use crate::checkpoint::ObjectCheckpoint;
use crate::gc::GarbageCollector;
use api::Object as _;
use api::core::v1::{Node, Pod, Service};
use client::{Cache, Client, Event, Informer, ListParams};
use daemon::{Shutdown, tasks};
use kubelet_base::cluster::ClusterApi;
use kubelet_base::metrics::Metrics;
use kubelet_base::pod_source::{from_api, is_mirror};
use kubelet_base::runtime::cgroups::CgroupManager;
use kubelet_pods::PodManager;
use kubelet_pods::manifests::mirrors::MirrorPodManager;
use kubelet_pods::status_writer::PodStatusWriter;
use kubelet_volumes::copy::jobs::CopyJobs;
use kubelet_volumes::copy::reserve::DiskThresholds;
use kubelet_volumes::moves::VolumeMover;
use kubelet_volumes::{NodeVolumes, reconciler};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// A reachable API server should have responded by then.
const CHECKPOINT_FALLBACK_DELAY: Duration = Duration::from_secs(5);
const UNREGISTERED_LIST_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) struct ApiPodSource {
    pub client: Client,
    pub services: Cache<Service>,
    /// The last observed Node.
    pub observed_node: watch::Receiver<Arc<Node>>,
    pub pods: Arc<PodManager>,
    pub node: String,
    pub mirrors: Arc<MirrorPodManager>,
    pub statuses: Arc<PodStatusWriter>,
    /// Records events.
    pub cluster: Arc<dyn ClusterApi>,
    pub metrics: Arc<Metrics>,
    pub volumes: Arc<NodeVolumes>,
    pub cgroups: CgroupManager,
    pub disk_thresholds: DiskThresholds,
    /// Authenticates this node to the kubelet from which it receives a volume.
    pub own_certificate: Arc<mutual_tls::ClientTls>,
    /// The garbage collector, started once all pods are known.
    pub collector: Arc<GarbageCollector>,
    /// `None` if the node has no source of static pods.
    pub static_pods_scanned: Option<watch::Receiver<bool>>,
    pub shutdown: Shutdown,
    /// Whether readiness has been reported to systemd.
    pub is_ready: bool,
    /// The checkpoint from before this kubelet started.
    pub checkpoint: Arc<ObjectCheckpoint>,
}

impl ApiPodSource {
    /// Runs the API server's pods once the node is registered.
    pub(crate) async fn run(mut self) {
        // Service environment variables must be known before the first container starts.
        let (mut node, services) = (self.observed_node.clone(), self.services.clone());
        let registered = async move { node.wait_for(|node| !node.uid().is_empty()).await.is_ok() };
        let synced = async move { tokio::join!(registered, services.synced()) };
        tokio::pin!(synced);
        let mut earlier = Vec::new();
        if tokio::time::timeout(CHECKPOINT_FALLBACK_DELAY, &mut synced)
            .await
            .is_err()
        {
            earlier = resume_from_checkpoint(&self.checkpoint, &self.pods);
            if !earlier.is_empty() && !self.is_ready {
                daemon::notify::ready(&self.shutdown);
                self.is_ready = true;
            }
            let registration = async {
                tokio::select! {
                    _ = synced => (),
                    never = self.stop_deleted_pods(&mut earlier) => match never {},
                }
            };
            if self.shutdown.run_until(registration).await.is_none() {
                return;
            }
        }
        let (cache, stop) = (self.start_pod_informer(), self.shutdown.token());
        if !self.is_ready {
            daemon::notify::ready(&self.shutdown);
        }
        let mover = VolumeMover::new(
            self.client.clone(),
            self.own_certificate,
            self.volumes.clone(),
            self.disk_thresholds.clone(),
        );
        let copies = CopyJobs::new(
            self.client.clone(),
            cache.clone(),
            self.cgroups,
            self.disk_thresholds,
            &self.shutdown,
        );
        let looking_after = reconciler::run(
            self.client.clone(),
            self.node,
            self.volumes,
            copies,
            mover,
            self.shutdown.clone(),
        );
        tasks::spawn_critical("the node's volumes", looking_after);
        cache.synced().await;
        let is_cached = |pod: &Pod| cache.get(&pod.key()).is_some_and(|cached| cached.uid() == pod.uid());
        for pod in earlier.iter().filter(|pod| !is_cached(pod)) {
            self.pods.handle_deletion(pod);
        }
        self.pods.set_unconfirmed(false);
        self.checkpoint.retain::<Pod>(|key| cache.get(key).is_some());
        // Until the first scan, a running static pod and its mirror pod look like orphans.
        if let Some(mut scanned) = self.static_pods_scanned {
            let first_scan = scanned.wait_for(|is_scanned| *is_scanned);
            if !matches!(self.shutdown.run_until(first_scan).await, Some(Ok(_))) {
                return;
            }
        }
        self.pods.mark_synced();
        tokio::join!(
            self.mirrors.run(self.cluster.as_ref(), &self.metrics, stop.clone()),
            self.collector.run(stop)
        );
    }

    fn own_pods(&self) -> ListParams {
        ListParams::default().fields(&format!("spec.nodeName={}", self.node))
    }

    /// A node that was removed from the cluster never registers, and would run its old pods beside their replacements.
    async fn stop_deleted_pods(&self, resumed: &mut Vec<Arc<Pod>>) -> Infallible {
        while !resumed.is_empty() {
            // The registration already reports an unreachable API server.
            if let Ok(list) = self.client.api::<Pod>().list(&self.own_pods()).await {
                let is_deleted = |pod: &mut Arc<Pod>| list.items.iter().all(|listed| listed.uid() != pod.uid());
                for pod in resumed.extract_if(.., is_deleted) {
                    self.checkpoint.remove::<Pod>(&pod.key());
                    self.pods.handle_deletion(&pod);
                }
            }
            tokio::time::sleep(UNREGISTERED_LIST_INTERVAL).await;
        }
        std::future::pending().await
    }

    fn start_pod_informer(&self) -> Cache<Pod> {
        let (pods, mirrors, checkpoint) = (self.pods.clone(), self.mirrors.clone(), self.checkpoint.clone());
        let statuses = self.statuses.clone();
        Informer::<Pod>::new(&self.client, &self.own_pods())
            .transform(kubelet_pods::admit::size::truncate)
            .on_event(move |event| match track(&statuses, event) {
                Event::Deleted(pod) if is_mirror(pod) => mirrors.observe_deletion(pod),
                event if is_mirror(event.object()) => mirrors.observe(event.object().clone()),
                event => {
                    let pod = event.object();
                    match event {
                        Event::Deleted(_) => checkpoint.remove::<Pod>(&pod.key()),
                        _ => checkpoint.store(&pod.key(), Some(pod.as_ref())),
                    }
                    handle_pod_event(&pods, event);
                }
            })
            .start(&self.shutdown)
    }
}

/// Resumes the pods in the checkpoint.
fn resume_from_checkpoint(checkpoint: &ObjectCheckpoint, pods: &Arc<PodManager>) -> Vec<Arc<Pod>> {
    let earlier = checkpoint.all::<Pod>();
    if !earlier.is_empty() {
        tracing::warn!(
            pods = earlier.len(),
            "the API server is unreachable; resuming pods from the checkpoint"
        );
    }
    pods.set_unconfirmed(!earlier.is_empty());
    earlier.iter().for_each(|pod| pods.update(from_api(pod)));
    if !earlier.is_empty() {
        pods.mark_synced();
    }
    earlier
}

/// Passes an event to the status writer before anything else reacts to it, and returns it.
fn track<'a>(statuses: &PodStatusWriter, event: &'a Event<Pod>) -> &'a Event<Pod> {
    match event {
        Event::Deleted(pod) => statuses.forget(pod),
        Event::Updated { old, new } if old.uid() != new.uid() => {
            statuses.forget(old);
            statuses.observe(new);
        }
        event => statuses.observe(event.object()),
    }
    event
}

fn handle_pod_event(pods: &Arc<PodManager>, event: &Event<Pod>) {
    match event {
        Event::Added(pod) => pods.update(from_api(pod)),
        Event::Updated { old, new } if old.metadata.uid != new.metadata.uid => {
            pods.handle_deletion(old);
            pods.update(from_api(new));
        }
        Event::Updated { new, .. } => pods.update(from_api(new)),
        Event::Deleted(pod) => pods.handle_deletion(pod),
    }
}
