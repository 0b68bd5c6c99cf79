//! Ends a pod: stops what runs, clears away, reports for the last time, deletes the object.

use super::roster::Update;
use super::stage::{Event, Stage};
use super::voice::with_status;
use super::worker::{Next, Worker};
use crate::cluster::ClusterError;
use crate::runtime::sandbox::{log_folder, pod_text};
use crate::runtime::users;
use jiff::Timestamp;
use std::time::Duration;
use tokio::time::Instant;

/// After a failure to clean up.
const RETRY: Duration = Duration::from_secs(1);
/// How long the object waits for its last status.
const LAST_STATUS: Duration = Duration::from_secs(5);

impl Worker {
    /// One step of a pod that is to end: stop, clean up, report, delete.
    pub(super) async fn end(&mut self, gone: bool) -> Next {
        self.probes.follow(&self.pod, &self.observed, true);
        if !self.observed.is_stopped() {
            self.publish(Timestamp::now(), false);
            self.stop_unless_hurried(self.grace()).await;
            return Next::Again;
        }
        self.publish(Timestamp::now(), true);
        if matches!(self.stage, Stage::Ending(_)) {
            if let Err(error) = self.clean_up().await {
                self.hindered("clean up", &error);
                return Next::Wait(Timestamp::now().checked_add(RETRY).ok());
            }
            self.pass(Event::Cleared);
        }
        if gone {
            return self.forget().await;
        }
        if self.is_deleted() && matches!(self.stage, Stage::Cleared(_)) {
            if self.deletion.is_none() {
                self.write_last_status().await;
            }
            // Any event of the pod wakes the worker, so the pause is checked here.
            if let Some(pause) = self.deletion.get_or_insert_default().wait(Instant::now()) {
                return Next::Wait(Timestamp::now().checked_add(pause).ok());
            }
            if let Err(error) = self.delete_object().await {
                self.hindered("delete the pod's object", &error);
                self.deletion
                    .get_or_insert_default()
                    .record(Err(&error), Instant::now());
                return Next::Again;
            }
            self.pass(Event::Forgotten);
            return Next::Again;
        }
        Next::Wait(None)
    }

    /// Seconds that the pod has to end: what deletion was asked with, or what it asks for itself, but no more than the node can wait.
    fn grace(&self) -> i64 {
        let deletion = self
            .pod
            .metadata
            .deletion_grace_period_seconds
            .map(|grace| grace.max(1));
        let own = deletion.unwrap_or_else(|| self.spec_grace());
        let eviction = self.stage.why().and_then(|why| why.eviction());
        let most = eviction.and_then(|eviction| eviction.grace);
        most.map_or(own, |most| own.min(most.max(1)))
    }

    /// Stops everything; begins anew when deletion is asked for with less time.
    async fn stop_unless_hurried(&mut self, grace: i64) {
        let mut updates = self.updates.clone();
        let hurried = async move {
            let shorter = |update: &Update| {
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

    async fn clean_up(&mut self) -> anyhow::Result<()> {
        let uid = self.uid();
        if let Some(keeper) = self.keeper.take() {
            keeper.end().await;
        }
        self.equipment.volumes.release(&uid).await?;
        let (cgroups, path) = (
            self.equipment.cgroups.clone(),
            self.equipment.cgroups.pod_path(&self.pod),
        );
        let timer = self
            .equipment
            .metrics
            .cgroups
            .with_label_values(&["destroy"])
            .start_timer();
        tokio::task::spawn_blocking(move || cgroups.remove(&path)).await??;
        timer.observe_duration();
        users::take_back(&self.equipment.node.root.join("pods"), &uid)?;
        self.equipment.claims.release(&uid).await?;
        self.equipment.admission.release(&uid);
        Ok(())
    }

    /// The object goes only after its last status was written.
    async fn write_last_status(&self) {
        if let Some(status) = self.voice.last() {
            // An API server that does not take the status must not keep the object for ever.
            let written = self.equipment.statuses.set_and_wait(with_status(&self.pod, status));
            if tokio::time::timeout(LAST_STATUS, written).await.is_err() {
                tracing::warn!(pod = pod_text(&self.pod), "the last status was not written");
            }
        }
    }

    async fn delete_object(&self) -> Result<(), ClusterError> {
        let meta = &self.pod.metadata;
        let (name, namespace) = (
            meta.name.as_deref().unwrap_or_default(),
            meta.namespace.as_deref().unwrap_or_default(),
        );
        match self.equipment.cluster.delete_pod(namespace, name, &self.uid()).await {
            Err(ClusterError::NotFound(_) | ClusterError::Conflict(_)) => Ok(()),
            other => other,
        }
    }

    /// The object is gone: so are the containers' remains, the logs and the folder.
    async fn forget(&mut self) -> Next {
        for sandbox in &self.observed.sandboxes {
            if let Err(error) = self.equipment.runtime.remove_sandbox(&sandbox.id).await {
                self.hindered("remove sandbox", &error);
                return Next::Wait(Timestamp::now().checked_add(RETRY).ok());
            }
        }
        let meta = &self.pod.metadata;
        let (name, namespace) = (
            meta.name.as_deref().unwrap_or_default(),
            meta.namespace.as_deref().unwrap_or_default(),
        );
        let uid = self.uid();
        let logs = log_folder(&self.equipment.node.log_root, namespace, name, &uid);
        if let Err(error) = tokio::fs::remove_dir_all(&logs).await
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(%error, folder = %logs.display(), "remove logs");
        }
        if let Err(error) = self.equipment.volumes.tear_down(&uid).await {
            self.hindered("remove the pod's folder", &error);
            return Next::Wait(Timestamp::now().checked_add(RETRY).ok());
        }
        Next::Gone
    }
}
