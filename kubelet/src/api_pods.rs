//! The pods that the API server has for this node: followed from when the node is known there. While it is silent those go on that were here before.

use crate::cluster::Cluster;
use crate::gc::Collector;
use crate::manifests::mirrors::Mirrors;
use crate::metrics::Metrics;
use crate::pods::Pods;
use crate::pods::source::{from_api, is_mirror};
use crate::pods::statuses::StatusWriter;
use crate::remembered::Remembered;
use crate::volumes::{Volumes, folders};
use api::Object as _;
use api::core::v1::{Node, Pod, Service};
use client::{Cache, Client, Event, Informer, ListParams};
use daemon::{Shutdown, tasks};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// An API server that is there has told of this node's pods by then.
const SILENCE: Duration = Duration::from_secs(5);

/// What the kubelet does for the API server's pods.
pub struct ApiPods {
    /// The API server.
    pub client: Client,
    /// All services.
    pub services: Cache<Service>,
    /// This node as the API server has it.
    pub known: watch::Receiver<Arc<Node>>,
    /// All pods.
    pub pods: Arc<Pods>,
    /// The node's name.
    pub node: String,
    /// Shows static pods in the API.
    pub mirrors: Arc<Mirrors>,
    /// Writes the statuses of pods.
    pub statuses: Arc<StatusWriter>,
    /// Takes events.
    pub cluster: Arc<dyn Cluster>,
    /// The kubelet's metrics.
    pub metrics: Arc<Metrics>,
    /// Knows which of the node's volumes are in use.
    pub volumes: Arc<Volumes>,
    /// Clears away, once all pods are known.
    pub collector: Arc<Collector>,
    /// Ends it.
    pub shutdown: Shutdown,
    /// Whether systemd was told already that the kubelet serves.
    pub is_ready: bool,
    /// What was said before this kubelet was started.
    pub remembered: Arc<Remembered>,
}

impl ApiPods {
    /// Runs what the API server says, from when the node is known there.
    pub async fn follow(mut self) {
        // Environment variables of services have to be known before the first container starts.
        let (mut node, services) = (self.known.clone(), self.services.clone());
        let registered = async move { node.wait_for(|node| !node.uid().is_empty()).await.is_ok() };
        let known = async move { tokio::join!(registered, services.synced()) };
        tokio::pin!(known);
        let mut earlier = Vec::new();
        if tokio::time::timeout(SILENCE, &mut known).await.is_err() {
            earlier = go_on(&self.remembered, &self.pods);
            if !earlier.is_empty() && !self.is_ready {
                daemon::notify::ready(&self.shutdown);
                self.is_ready = true;
            }
            if self.shutdown.run_until(known).await.is_none() {
                return;
            }
        }
        let (cache, stop) = (self.follow_pods(), self.shutdown.token());
        if !self.is_ready {
            daemon::notify::ready(&self.shutdown);
        }
        let looking_after = folders::look_after(self.client.clone(), self.node, self.volumes, self.shutdown.clone());
        tasks::vital("the node's volumes", looking_after);
        cache.synced().await;
        let is_there = |pod: &Pod| cache.get(&pod.key()).is_some_and(|known| known.uid() == pod.uid());
        for pod in earlier.iter().filter(|pod| !is_there(pod)) {
            self.pods.gone(pod);
        }
        self.remembered.keep::<Pod>(|key| cache.get(key).is_some());
        tokio::join!(
            self.mirrors.run(self.cluster.as_ref(), &self.metrics, stop.clone()),
            self.collector.run(stop)
        );
    }

    fn follow_pods(&self) -> Cache<Pod> {
        let (pods, mirrors, remembered) = (self.pods.clone(), self.mirrors.clone(), self.remembered.clone());
        let params = ListParams::default().fields(&format!("spec.nodeName={}", self.node));
        let statuses = self.statuses.clone();
        Informer::<Pod>::new(&self.client, &params)
            .on_event(move |event| match track(&statuses, event) {
                Event::Deleted(pod) if is_mirror(pod) => mirrors.gone(pod),
                event if is_mirror(event.object()) => mirrors.seen(event.object().clone()),
                event => {
                    let pod = event.object();
                    match event {
                        Event::Deleted(_) => remembered.forget::<Pod>(&pod.key()),
                        _ => remembered.note(&pod.key(), Some(pod.as_ref())),
                    }
                    hear(&pods, event);
                }
            })
            .start(&self.shutdown)
    }
}

/// Has the pods go on that were here before the kubelet was started anew, as the API server last had them.
fn go_on(remembered: &Remembered, pods: &Arc<Pods>) -> Vec<Arc<Pod>> {
    let earlier = remembered.all::<Pod>();
    if !earlier.is_empty() {
        tracing::warn!(
            pods = earlier.len(),
            "the API server is silent: pods go on as it last had them"
        );
    }
    earlier.iter().for_each(|pod| pods.update(from_api(pod)));
    earlier
}

/// Shows the status writer an event before anyone reacts to it, and passes it on.
fn track<'a>(statuses: &StatusWriter, event: &'a Event<Pod>) -> &'a Event<Pod> {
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

fn hear(pods: &Arc<Pods>, event: &Event<Pod>) {
    match event {
        Event::Added(pod) => pods.update(from_api(pod)),
        Event::Updated { old, new } if old.metadata.uid != new.metadata.uid => {
            pods.gone(old);
            pods.update(from_api(new));
        }
        Event::Updated { new, .. } => pods.update(from_api(new)),
        Event::Deleted(pod) => pods.gone(pod),
    }
}
