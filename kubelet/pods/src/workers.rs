//! The registry of pod workers, and the channels to them.

use api::Object as _;
use api::core::v1::Pod;
use kubelet_base::metrics::Metrics;
use kubelet_base::pod_source;
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use tokio::sync::{Notify, watch};

/// The latest known state of a pod's object.
#[derive(Clone, Debug)]
pub(super) struct PodUpdate {
    pub(super) pod: Arc<Pod>,
    /// The object has been deleted.
    pub(super) gone: bool,
    pub(super) eviction: Option<Arc<PodEviction>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodEviction {
    pub reason: String,
    pub message: String,
    /// Maximum grace period in seconds; `None` means the pod's own.
    pub grace: Option<i64>,
    /// Whether to add the `DisruptionTarget` condition.
    pub disrupts: bool,
}

struct PodWorkerHandle {
    updates: watch::Sender<PodUpdate>,
    changed: Arc<Notify>,
    /// The pod has stopped, and its phase may be Succeeded or Failed.
    is_finished: bool,
}

pub struct PodWorkers {
    workers: Mutex<HashMap<String, PodWorkerHandle>>,
    /// Whether pods from the checkpoint are running that may have been deleted since.
    pub(super) has_unconfirmed_pods: AtomicBool,
    metrics: Arc<Metrics>,
}

impl PodWorkers {
    pub fn new(metrics: Arc<Metrics>) -> Arc<Self> {
        Arc::new(Self {
            workers: Mutex::default(),
            has_unconfirmed_pods: AtomicBool::new(false),
            metrics,
        })
    }

    /// Sends a pod to its worker. If it has none, returns the channels for a new one.
    pub(super) fn update(&self, pod: Arc<Pod>) -> Option<(watch::Receiver<PodUpdate>, Arc<Notify>)> {
        let uid = pod.metadata.uid.clone()?;
        let mut workers = self.workers.lock();
        if let Some(worker) = workers.get(&uid) {
            worker.updates.send_modify(|update| {
                update.pod = pod;
                update.gone = false;
            });
            return None;
        }
        let (updates, receiver) = watch::channel(PodUpdate {
            pod,
            gone: false,
            eviction: None,
        });
        let woken = Arc::new(Notify::new());
        let changed = woken.clone();
        workers.insert(
            uid,
            PodWorkerHandle {
                updates,
                changed,
                is_finished: false,
            },
        );
        self.update_metrics(&workers);
        Some((receiver, woken))
    }

    pub(super) fn remove(&self, uid: &str) {
        let mut workers = self.workers.lock();
        workers.remove(uid);
        self.update_metrics(&workers);
    }

    fn update_metrics(&self, workers: &HashMap<String, PodWorkerHandle>) {
        let is_static = |worker: &&PodWorkerHandle| pod_source::is_static(&worker.updates.borrow().pod);
        let own = workers.values().filter(is_static).count();
        for (label, count) in [("true", own), ("", workers.len() - own)] {
            self.metrics.desired_pods.with_label_values(&[label]).set(count as i64);
        }
        self.metrics.mirror_pods.set(own as i64);
    }

    pub(super) fn mark_deleted(&self, pod: &Pod) {
        if let Some(worker) = self.workers.lock().get(pod.uid()) {
            worker.updates.send_modify(|update| {
                // The final object has the deletion's grace period.
                update.pod = Arc::new(pod.clone());
                update.gone = true;
            });
        }
    }

    /// Terminates a pod regardless of its object. Can shorten the grace period of one that is already terminating.
    pub fn evict(&self, uid: &str, eviction: PodEviction) {
        if let Some(worker) = self.workers.lock().get(uid) {
            worker
                .updates
                .send_modify(|update| update.eviction = Some(Arc::new(eviction)));
        }
    }

    /// Wakes a pod's worker after a change in the runtime.
    pub fn wake(&self, uid: &str) {
        if let Some(worker) = self.workers.lock().get(uid) {
            worker.changed.notify_one();
        }
    }

    /// Uids of all pods that have a worker.
    pub fn uids(&self) -> BTreeSet<String> {
        self.workers.lock().keys().cloned().collect()
    }

    pub(super) fn set_finished(&self, uid: &str, is_finished: bool) {
        if let Some(worker) = self.workers.lock().get_mut(uid) {
            worker.is_finished = is_finished;
        }
    }

    /// False for finished and force-deleted pods. The scheduler no longer counts them, although their cleanup may not be
    /// done, so admission must not reject their replacements.
    pub(super) fn is_active(&self, uid: &str) -> bool {
        let workers = self.workers.lock();
        workers
            .get(uid)
            .is_some_and(|worker| !worker.is_finished && !worker.updates.borrow().gone)
    }

    pub fn find(&self, namespace: &str, name: &str) -> Option<Arc<Pod>> {
        let workers = self.workers.lock();
        let all = workers.values().map(|worker| worker.updates.borrow().pod.clone());
        let named = |pod: &Arc<Pod>| {
            pod.metadata.name.as_deref() == Some(name) && pod.metadata.namespace.as_deref() == Some(namespace)
        };
        // If two pods share the name, prefer the one that is not being deleted.
        all.filter(named)
            .min_by_key(|pod| pod.metadata.deletion_timestamp.is_some())
    }

    pub fn list(&self) -> Vec<Arc<Pod>> {
        self.workers
            .lock()
            .values()
            .map(|worker| worker.updates.borrow().pod.clone())
            .collect()
    }
}
