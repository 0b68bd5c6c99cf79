//! Writes pod statuses: in batches, only the newest of each pod, and each pod with its own budget and back-off.
//!
//! A write carries the resourceVersion of the object that it was merged into, so it cannot overwrite what another controller wrote meanwhile.

use super::own_status::to_write;
use api::Object as _;
use api::core::v1::Pod;
use daemon::failure_log::FailureLog;
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use kubelet_base::cluster::API_REMEDY;
use kubelet_base::cluster::{ClusterApi, ClusterApiError, EventKind};
use kubelet_base::metrics::Metrics;
use kubelet_base::pacing::{self, WritePacer};
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

const MAX_BATCH_SIZE: usize = 256;
/// Batches in flight. More than one, so that a webhook that hangs on one pod does not stop the rest.
const MAX_BATCHES_IN_FLIGHT: usize = 4;
/// How many deleted pods are remembered.
const MAX_DELETED_UIDS: usize = 256;
/// How long to sleep when nothing is due.
const IDLE_INTERVAL: Duration = Duration::from_secs(3600);

#[derive(Default)]
struct StatusWriteState {
    /// The object as the watch last delivered it.
    watched: Option<Arc<Pod>>,
    /// The resourceVersion that the last write was based on. The stored object is probably newer.
    superseded: u64,
    next: Option<PendingStatus>,
    is_in_flight: bool,
    /// The last write was rejected, so the next one is sent in its own call.
    is_refused: bool,
    pacer: WritePacer,
}

struct PendingStatus {
    pod: Pod,
    waiting: Vec<oneshot::Sender<()>>,
}

struct StatusWriteAttempt {
    update: PendingStatus,
    /// The stored object, or `None` if it must be read first.
    base: Option<Arc<Pod>>,
}

pub struct PodStatusWriter {
    /// By uid.
    pods: Mutex<HashMap<String, StatusWriteState>>,
    /// UIDs of recently deleted pods. Their workers still report, and reading such a pod would be denied.
    deleted: Mutex<VecDeque<String>>,
    wake: Notify,
    failure_log: FailureLog,
}

impl Default for PodStatusWriter {
    fn default() -> Self {
        Self {
            pods: Mutex::default(),
            deleted: Mutex::default(),
            wake: Notify::new(),
            failure_log: FailureLog::new("write the status of pods", API_REMEDY),
        }
    }
}

impl PodStatusWriter {
    /// Queues a pod's latest status.
    pub fn set(&self, pod: Pod) {
        self.put(pod, None);
    }

    /// Queues a status and waits until it is written or the object is deleted.
    pub async fn set_and_wait(&self, pod: Pod) {
        let (sender, receiver) = oneshot::channel();
        self.put(pod, Some(sender));
        // The writer drops the sender when the pod is gone or the kubelet stops.
        let _ = receiver.await;
    }

    /// Records a pod from the watch, which saves a read before the next write.
    pub fn observe(&self, pod: &Arc<Pod>) {
        // Restoring a backup can recreate deleted pods.
        self.deleted.lock().retain(|uid| uid != pod.uid());
        let mut pods = self.pods.lock();
        let entry = pods.entry(pod.uid().to_owned()).or_default();
        let before = entry.watched.replace(pod.clone());
        if pod.is_deleting() && before.is_some_and(|before| !before.is_deleting()) {
            // The final statuses must not be delayed by the budget that the running pod has spent.
            entry.pacer = WritePacer::default();
            self.wake.notify_one();
        }
    }

    /// Called when the pod's object has been deleted.
    pub fn forget(&self, pod: &Pod) {
        self.pods.lock().remove(pod.uid());
        let mut deleted = self.deleted.lock();
        deleted.push_front(pod.uid().to_owned());
        deleted.truncate(MAX_DELETED_UIDS);
    }

    pub fn pending(&self) -> usize {
        let pods = self.pods.lock();
        pods.values()
            .filter(|entry| entry.next.is_some() || entry.is_in_flight)
            .count()
    }

    fn put(&self, pod: Pod, waiter: Option<oneshot::Sender<()>>) {
        if self.deleted.lock().iter().any(|uid| uid == pod.uid()) {
            return;
        }
        let mut pods = self.pods.lock();
        let entry = pods.entry(pod.uid().to_owned()).or_default();
        let mut waiting = entry.next.take().map(|older| older.waiting).unwrap_or_default();
        waiting.extend(waiter);
        entry.next = Some(PendingStatus { pod, waiting });
        drop(pods);
        self.wake.notify_one();
    }

    /// Writes statuses until `stop`, then flushes the remaining ones once.
    pub async fn run(&self, cluster: Arc<dyn ClusterApi>, metrics: Arc<Metrics>, stop: CancellationToken) {
        let (cluster, metrics) = (cluster.as_ref(), metrics.as_ref());
        let (mut batches, mut retries) = (FuturesUnordered::new(), FuturesUnordered::new());
        loop {
            let now = Instant::now();
            let is_due = |entry: &StatusWriteState| entry.pacer.wait(now).is_none();
            for attempt in self.take(|entry| entry.is_refused && is_due(entry)) {
                retries.push(self.write(vec![attempt], cluster, metrics));
            }
            while batches.len() < MAX_BATCHES_IN_FLIGHT {
                let batch = self.take(|entry| !entry.is_refused && is_due(entry));
                if batch.is_empty() {
                    break;
                }
                batches.push(self.write(batch, cluster, metrics));
            }
            tokio::select! {
                () = self.wake.notified() => {}
                Some(()) = batches.next() => {}
                Some(()) = retries.next() => {}
                () = tokio::time::sleep_until(now + self.shortest_wait(now)) => {}
                () = stop.cancelled() => break,
            }
        }
        batches.count().await;
        self.write(self.take(|entry| !entry.is_refused), cluster, metrics).await;
    }

    fn shortest_wait(&self, now: Instant) -> Duration {
        let pods = self.pods.lock();
        let waiting = pods.values().filter(|entry| entry.next.is_some());
        waiting
            .filter_map(|entry| entry.pacer.wait(now))
            .min()
            .unwrap_or(IDLE_INTERVAL)
    }

    /// Takes up to one batch of updates. A pod has at most one write in flight, which keeps its statuses in order.
    fn take(&self, wanted: impl Fn(&StatusWriteState) -> bool) -> Vec<StatusWriteAttempt> {
        let mut pods = self.pods.lock();
        let ready = pods.values_mut().filter(|entry| !entry.is_in_flight && wanted(entry));
        let attempts = ready.filter_map(|entry| {
            let update = entry.next.take()?;
            entry.is_in_flight = true;
            let base = entry.watched.clone().filter(|pod| version(pod) > entry.superseded);
            Some(StatusWriteAttempt { update, base })
        });
        attempts.take(MAX_BATCH_SIZE).collect()
    }

    async fn write(&self, batch: Vec<StatusWriteAttempt>, cluster: &dyn ClusterApi, metrics: &Metrics) {
        let bases = batch.iter().map(|attempt| async {
            match &attempt.base {
                Some(base) => Ok(base.clone()),
                None => cluster.current_pod(&attempt.update.pod).await.map(Arc::new),
            }
        });
        let bases = join_all(bases).await;
        let (mut updates, mut objects) = (Vec::new(), Vec::new());
        for (StatusWriteAttempt { update, .. }, base) in batch.into_iter().zip(bases) {
            match base.map(|base| (version(&base), to_write(&update.pod, &base))) {
                Ok((version, Some(object))) => {
                    updates.push((update, version));
                    objects.push(object);
                }
                Ok((_, None)) => self.finish(update, None, Ok(()), cluster, metrics),
                Err(error) => self.finish(update, None, Err(error), cluster, metrics),
            }
        }
        if objects.is_empty() {
            return;
        }
        for ((update, version), result) in updates.into_iter().zip(cluster.update_statuses(objects).await) {
            self.finish(update, Some(version), result, cluster, metrics);
        }
    }

    /// `sent` is the resourceVersion in the request, if there was one.
    fn finish(
        &self,
        update: PendingStatus,
        sent: Option<u64>,
        result: Result<(), ClusterApiError>,
        cluster: &dyn ClusterApi,
        metrics: &Metrics,
    ) {
        let (mut pods, pod) = (self.pods.lock(), &update.pod);
        if matches!(result, Err(ClusterApiError::NotFound(_))) {
            pods.remove(pod.uid());
        }
        let Some(entry) = pods.get_mut(pod.uid()) else { return };
        entry.is_in_flight = false;
        entry.superseded = sent.unwrap_or(entry.superseded);
        if (sent.is_some() || result.is_err()) && entry.pacer.record(result.as_ref().copied(), Instant::now()) {
            metrics.budgets_exhausted.with_label_values(&["pods"]).inc();
            cluster.event(
                pod,
                EventKind::Warning,
                pacing::EXHAUSTED_REASON,
                pacing::EXHAUSTED_MESSAGE,
            );
        }
        let was_refused = std::mem::replace(
            &mut entry.is_refused,
            matches!(result, Err(ClusterApiError::Refused(_))),
        );
        match result {
            Ok(()) => {
                self.failure_log.succeeded();
                for waiter in update.waiting {
                    // The worker may have stopped waiting.
                    let _ = waiter.send(());
                }
                return;
            }
            Err(ClusterApiError::Refused(error)) if !was_refused => {
                tracing::warn!(pod = %pod.key(), error, "the API server rejected a pod status");
                let message = format!("The API server rejected the status of this pod: {error}");
                cluster.event(pod, EventKind::Warning, "FailedStatusUpdate", &message);
            }
            Err(ClusterApiError::Refused(_) | ClusterApiError::Conflict(_)) => {}
            Err(error) => self.failure_log.failed(&error),
        }
        match &mut entry.next {
            Some(newer) => newer.waiting.extend(update.waiting),
            None => entry.next = Some(update),
        }
    }
}

/// Zero for a resourceVersion that cannot be ordered: such a pod is read before each write.
fn version(pod: &Pod) -> u64 {
    pod.resource_version().parse().unwrap_or(0)
}
