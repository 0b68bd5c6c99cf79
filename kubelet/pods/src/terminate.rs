//! Terminates a pod: stops its containers, cleans up, reports the final status and deletes the object.

use super::stage::{PodStage, PodStageEvent};
use super::status_reporter::with_status;
use super::worker::{PodWorker, SyncOutcome};
use super::workers::PodUpdate;
use jiff::Timestamp;
use kubelet_base::cluster::ClusterApiError;
use kubelet_base::runtime::sandbox::{format_pod, pod_log_directory};
use kubelet_base::runtime::userns;
use std::time::Duration;
use tokio::time::Instant;

/// A cgroup stays busy for a moment after the runtime reports that its processes have exited.
const CGROUP_REMOVAL_PAUSES: [Duration; 3] = [
    Duration::from_millis(50),
    Duration::from_millis(250),
    Duration::from_secs(1),
];
/// How long deletion waits for the final status to be written.
const FINAL_STATUS_TIMEOUT: Duration = Duration::from_secs(5);

impl PodWorker {
    /// One step of termination: stop, clean up, report, delete.
    pub(super) async fn sync_terminating(&mut self, gone: bool) -> SyncOutcome {
        self.probes.reconcile(&self.pod, &self.observed, true);
        if !self.observed.is_stopped() {
            self.publish_status(Timestamp::now(), false);
            self.stop_unless_grace_shortened(self.grace_period()).await;
            return SyncOutcome::Again;
        }
        if matches!(self.stage, PodStage::Ending(_)) {
            let finished = self.finish().await;
            if let Err(error) = self.clean_up().await.and(finished) {
                self.record_sync_error("clean up", &error);
                return self.back_off_cleanup();
            }
            self.cleanup_backoff.reset();
            self.deps.admission.admitted.remove(&self.uid());
            self.transition(PodStageEvent::Cleared);
        } else {
            self.publish_status(Timestamp::now(), true);
        }
        if gone {
            return self.remove_remains().await;
        }
        if self.is_deleted() && matches!(self.stage, PodStage::Cleared(_)) {
            if self.deletion.is_none() {
                self.write_final_status().await;
            }
            // Any pod event wakes the worker, so the back-off is checked here.
            if let Some(pause) = self.deletion.get_or_insert_default().wait(Instant::now()) {
                return SyncOutcome::Wait(Timestamp::now().checked_add(pause).ok());
            }
            if let Err(error) = self.delete_object().await {
                self.record_sync_error("delete the Pod object", &error);
                self.deletion
                    .get_or_insert_default()
                    .record(Err(&error), Instant::now());
                return SyncOutcome::Again;
            }
            self.transition(PodStageEvent::Forgotten);
            return SyncOutcome::Again;
        }
        SyncOutcome::Wait(None)
    }

    /// The grace period in seconds: the deletion's or else the spec's, capped by the eviction's.
    fn grace_period(&self) -> i64 {
        let deletion = self
            .pod
            .metadata
            .deletion_grace_period_seconds
            .map(|grace| grace.max(1));
        let own = deletion.unwrap_or_else(|| self.spec_grace());
        let eviction = self.stage.termination_cause().and_then(|why| why.eviction());
        let max_grace = eviction.and_then(|eviction| eviction.grace);
        max_grace.map_or(own, |max_grace| own.min(max_grace.max(1)))
    }

    /// Stops all containers, but returns early if the grace period is shortened.
    async fn stop_unless_grace_shortened(&mut self, grace: i64) {
        let mut updates = self.updates.clone();
        let hurried = async move {
            let shorter = |update: &PodUpdate| {
                let deletion = update.pod.metadata.deletion_grace_period_seconds;
                let eviction = update.eviction.as_ref().and_then(|eviction| eviction.grace);
                update.gone
                    || [deletion, eviction]
                        .into_iter()
                        .flatten()
                        .any(|less| less.max(1) < grace)
            };
            if updates.borrow().gone {
                return std::future::pending().await;
            }
            let _ = updates.wait_for(shorter).await;
        };
        tokio::select! {
            () = self.stop_everything(grace) => {}
            () = hurried => {}
        }
    }

    /// Releases what the scheduler gives to another pod as soon as it sees the terminal phase, and reports that phase.
    async fn finish(&mut self) -> anyhow::Result<()> {
        let uid = self.uid();
        self.deps.release_cpus_and_devices(&uid);
        self.deps.admission.pod_workers.set_finished(&uid, true);
        // An eviction is not held back for a DRA driver, because a restart of the kubelet would lose it.
        let has_failed = self
            .stage
            .termination_cause()
            .is_some_and(|cause| cause.failure().is_some());
        if has_failed {
            self.publish_status(Timestamp::now(), true);
        }
        let unprepared = self.deps.claims.release(&uid).await;
        if let Err(error) = &unprepared {
            self.record_warning("FailedUnprepareDynamicResources", &error.to_string());
        }
        if !has_failed {
            self.publish_status(Timestamp::now(), unprepared.is_ok());
        }
        Ok(unprepared?)
    }

    fn back_off_cleanup(&mut self) -> SyncOutcome {
        let delay = self.cleanup_backoff.next_delay();
        SyncOutcome::Wait(Timestamp::now().checked_add(delay).ok())
    }

    async fn clean_up(&mut self) -> anyhow::Result<()> {
        let uid = self.uid();
        if let Some(volume_manager) = self.volume_manager.take() {
            volume_manager.shut_down().await;
        }
        self.deps.volumes.release(&uid).await?;
        self.remove_cgroup().await?;
        userns::release(&self.deps.node.root.join("pods"), &uid)?;
        Ok(())
    }

    async fn remove_cgroup(&self) -> anyhow::Result<()> {
        let _timer = self.deps.metrics.cgroups.with_label_values(&["destroy"]).start_timer();
        let mut pauses = CGROUP_REMOVAL_PAUSES.into_iter();
        loop {
            let (cgroups, path) = (self.deps.cgroups.clone(), self.deps.cgroups.pod_path(&self.pod));
            let remove = move || cgroups.remove(&path);
            match (tokio::task::spawn_blocking(remove).await?, pauses.next()) {
                (Err(_), Some(pause)) => tokio::time::sleep(pause).await,
                (removed, _) => return Ok(removed?),
            }
        }
    }

    /// The object is deleted only after its final status has been written.
    async fn write_final_status(&self) {
        if let Some(status) = self.reporter.last_status() {
            // A failing status write must not block deletion forever.
            let written = self.deps.statuses.set_and_wait(with_status(&self.pod, status));
            if tokio::time::timeout(FINAL_STATUS_TIMEOUT, written).await.is_err() {
                tracing::warn!(pod = format_pod(&self.pod), "timed out writing the final pod status");
            }
        }
    }

    async fn delete_object(&self) -> Result<(), ClusterApiError> {
        let meta = &self.pod.metadata;
        let (name, namespace) = (
            meta.name.as_deref().unwrap_or_default(),
            meta.namespace.as_deref().unwrap_or_default(),
        );
        match self.deps.cluster.delete_pod(namespace, name, &self.uid()).await {
            Err(ClusterApiError::NotFound(_) | ClusterApiError::Conflict(_)) => Ok(()),
            other => other,
        }
    }

    /// Once the object is deleted, removes the sandboxes, the logs and the pod's directory.
    async fn remove_remains(&mut self) -> SyncOutcome {
        for sandbox in &self.observed.sandboxes {
            if let Err(error) = self.deps.runtime.remove_sandbox(&sandbox.id).await {
                self.record_sync_error("remove sandbox", &error);
                return self.back_off_cleanup();
            }
        }
        let meta = &self.pod.metadata;
        let (name, namespace) = (
            meta.name.as_deref().unwrap_or_default(),
            meta.namespace.as_deref().unwrap_or_default(),
        );
        let uid = self.uid();
        let logs = pod_log_directory(&self.deps.node.log_root, namespace, name, &uid);
        if let Err(error) = tokio::fs::remove_dir_all(&logs).await
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(%error, directory = %logs.display(), "cannot remove the pod's logs");
        }
        if let Err(error) = self.deps.volumes.tear_down(&uid).await {
            self.record_sync_error("remove the pod's directory", &error);
            return self.back_off_cleanup();
        }
        SyncOutcome::Gone
    }
}
