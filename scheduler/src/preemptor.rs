//! Executes a preemption: nominates the node for the preemptor and deletes the victims.

use std::sync::Arc;

use api::core::v1::Pod;
use client::{Client, DeleteParams, EventRecorder, EventType, Patch};
use daemon::failure_log::FailureLog;
use serde_json::json;
use tenant_isolation::KeyedSemaphore;
use tokio::sync::mpsc;

use crate::pending_status;
use crate::pod::{DISRUPTION_TARGET, PREEMPTION, PodInfo};
use crate::preemption::Preemption;
use crate::scheduler::SchedulerInput;

#[derive(Debug)]
pub(crate) struct Preemptor {
    pub client: Client,
    /// Limits concurrent preemptions, by the namespace of the pending pod.
    pub slots: KeyedSemaphore<String>,
    pub events: EventRecorder,
    pub outcomes: mpsc::UnboundedSender<SchedulerInput>,
    /// Suppresses repeated logging of failures.
    pub failure_log: FailureLog,
}

impl Preemptor {
    /// Reports a failure to the scheduler, which retries the pod.
    pub(crate) async fn preempt(&self, pod: &PodInfo, preemption: &Preemption) {
        let _slot = self.slots.get(pod.key.namespace.clone()).acquire_owned().await;
        let Err(error) = self.nominate_and_evict(pod, preemption).await else {
            return self.failure_log.succeeded();
        };
        let (node, is_about_pod) = (&preemption.node, error.is_not_found() || error.is_conflict());
        match !is_about_pod && self.failure_log.record_failure(&error) {
            true => tracing::warn!(pod = %pod.key, node, %error, "preemption failed, retrying"),
            false => tracing::debug!(pod = %pod.key, node, %error, "preemption failed"),
        }
        let (key, uid) = (pod.key.clone(), pod.uid().to_owned());
        // Fails only if the scheduler has stopped.
        let _ = self.outcomes.send(SchedulerInput::NotPreempted { key, uid });
    }

    /// If a victim cannot be deleted, continues with the others and returns the error.
    async fn nominate_and_evict(&self, pod: &PodInfo, preemption: &Preemption) -> client::Result<()> {
        // Skip if the pod is no longer pending.
        if !pending_status::patch_if_pending(&self.client, pod, &json!({"nominatedNodeName": preemption.node})).await? {
            return Ok(());
        }
        let mut outcome = Ok(());
        for victim in &preemption.victims {
            match self.remove(pod, victim).await {
                Ok(()) => {
                    let message = format!("Preempted by pod {} on node {}", pod.uid(), preemption.node);
                    self.events.event(&**victim, EventType::Normal, "Preempted", message);
                }
                Err(error) if error.is_not_found() => {}
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }

    async fn remove(&self, pod: &PodInfo, victim: &Arc<PodInfo>) -> client::Result<()> {
        let (api, key) = (self.client.api::<Pod>(), &victim.key);
        let scheduler = pod.spec().scheduler_name.as_deref();
        let condition = json!({
            "type": DISRUPTION_TARGET,
            "status": "True",
            "reason": PREEMPTION,
            "message": format!("{}: preempting to accommodate a higher priority pod", scheduler.unwrap_or("default-scheduler")),
            "lastTransitionTime": api::meta::Time(jiff::Timestamp::now()),
            "observedGeneration": victim.generation(),
        });
        let marked =
            Patch::Strategic(json!({"metadata": {"uid": victim.uid()}, "status": {"conditions": [condition]}}));
        api.patch(&key.namespace, &key.name, "status", &marked).await?;
        let only_this = DeleteParams::default().uid(victim.uid());
        api.delete(&key.namespace, &key.name, &only_this).await
    }
}
