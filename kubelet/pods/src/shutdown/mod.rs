//! Graceful node shutdown: terminates pods in order while logind delays the shutdown (`logind`). `plan` determines the
//! order.

mod logind;
pub mod plan;

use crate::status_writer::PodStatusWriter;
use crate::{AdmittedPods, PodEviction, PodWorkers};
use jiff::Timestamp;
use kubelet_base::metrics::Metrics;
use logind::LogindEvent;
pub use logind::LogindPaths;
use plan::{ShutdownGroup, ShutdownPeriods};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// The status reason of pods terminated by the shutdown.
pub const TERMINATED_REASON: &str = "Terminated";
/// The status reason of pods rejected during the shutdown.
pub(crate) const REJECTED_REASON: &str = "NodeShutdown";
const MESSAGE: &str = "Pod was terminated in response to imminent node shutdown.";
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait for the final statuses to reach the API server.
const STATUS_FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

pub struct ShutdownManager {
    pub periods: ShutdownPeriods,
    pub pods: Arc<PodWorkers>,
    pub admitted: AdmittedPods,
    pub statuses: Arc<PodStatusWriter>,
    pub metrics: Arc<Metrics>,
    /// Publishes whether the node is shutting down.
    pub is_shutting_down: watch::Sender<bool>,
}

impl ShutdownManager {
    /// Handles logind's events forever.
    pub async fn run(self, paths: LogindPaths) {
        let whole = Duration::from_secs(self.periods.values().sum());
        let (sender, mut events) = mpsc::unbounded_channel();
        let thread = std::thread::Builder::new().name("logind".into());
        if let Err(error) = thread.spawn(move || logind::watch(&paths, whole, &sender)) {
            tracing::error!(%error, "cannot start the thread that watches for node shutdown");
            return;
        }
        let mut waiting = None;
        while let Some(event) = events.recv().await {
            match event {
                LogindEvent::Inhibited { lock, max_delay } => {
                    waiting = Some((lock, max_delay));
                    self.is_shutting_down.send_replace(false);
                    // After a cancelled shutdown, static pods can start again.
                    self.pods.uids().iter().for_each(|uid| self.pods.wake(uid));
                }
                LogindEvent::ShutdownStarted => {
                    tracing::info!("the node is shutting down; terminating its pods");
                    self.is_shutting_down.send_replace(true);
                    let max_delay = waiting.as_ref().map_or(whole, |(_, max_delay)| *max_delay);
                    self.terminate_all(max_delay).await;
                    // Closing the lock lets the shutdown proceed.
                    drop(waiting.take());
                }
            }
        }
    }

    /// Terminates all pods within logind's maximum delay.
    async fn terminate_all(&self, max_delay: Duration) {
        let metrics = &self.metrics;
        let now = || Timestamp::now().as_millisecond() as f64 / 1e3;
        metrics.shutdown_start.set(now());
        let pods = self.admitted.list();
        for group in plan::plan(&plan::scale_to_fit(&self.periods, max_delay.as_secs()), &pods) {
            self.terminate_group(&group).await;
        }
        let flushed = async {
            while self.statuses.pending() > 0 {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        if tokio::time::timeout(STATUS_FLUSH_TIMEOUT, flushed).await.is_err() {
            tracing::warn!("timed out reporting the final pod statuses to the API server");
        }
        metrics.shutdown_end.set(now());
    }

    async fn terminate_group(&self, group: &ShutdownGroup) {
        let uids: Vec<&str> = group
            .pods
            .iter()
            .filter_map(|pod| pod.metadata.uid.as_deref())
            .collect();
        for uid in &uids {
            let eviction = PodEviction {
                reason: TERMINATED_REASON.into(),
                message: MESSAGE.into(),
                grace: i64::try_from(group.period).ok(),
                disrupts: true,
            };
            self.pods.evict(uid, eviction);
        }
        let ended = self.admitted.wait_until_released(&uids);
        if tokio::time::timeout(Duration::from_secs(group.period), ended)
            .await
            .is_err()
        {
            tracing::warn!(
                seconds = group.period,
                "some pods did not terminate within their grace period"
            );
        }
    }
}

#[cfg(test)]
mod tests;
