//! Writes bindings in batches: a namespace's pending bindings go in one call, and so in one Raft log entry.

use std::sync::Arc;
use std::time::Duration;

use api::Object;
use api::core::v1::PersistentVolumeClaim;
use api::resource::v1::ResourceClaim;
use client::{Binding, Cache, Client, EventRecorder, EventType};
use daemon::Shutdown;
use daemon::failure_log::FailureLog;
use daemon::health::PlanLog;
use tenant_isolation::KeyedSemaphore;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::Instant;

use crate::extender::ExtenderClient;
use crate::failure_reporter::SchedulingFailure;
use crate::metrics::Metrics;
use crate::queue::QueuedPod;
use crate::reserve::PodReservation;
use crate::scheduler::{BindError, SchedulerInput};
use crate::write_queue::{self, QueuedWrite, WriteLimits};
use crate::{binding_conditions, device_binding, pending_status, volume_binding};

const LIMITS: WriteLimits = WriteLimits {
    calls: 32,
    calls_per_namespace: 2,
    writes_per_call: 512,
    waiting_per_namespace: 20_000,
};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct BindRequest {
    pub queued: QueuedPod,
    pub node: String,
    /// Reserved volumes and devices, to be written before binding.
    pub reserved: PodReservation,
}

impl QueuedWrite for BindRequest {
    fn namespace(&self) -> &str {
        &self.queued.pod.key.namespace
    }
}

/// Writes bindings, and reports each outcome to the scheduler.
#[derive(Debug)]
pub(crate) struct Binder {
    pub client: Client,
    pub events: EventRecorder,
    /// Writes condition `PodScheduled` of pods that could not be bound.
    pub explanations: mpsc::UnboundedSender<SchedulingFailure>,
    /// The queue of [`Self::run`].
    pub ready: mpsc::UnboundedSender<BindRequest>,
    /// Limits the writes to claims, by namespace.
    pub claim_writes: KeyedSemaphore<String>,
    pub shutdown: Shutdown,
    pub outcomes: mpsc::UnboundedSender<SchedulerInput>,
    pub metrics: Metrics,
    pub claims: Cache<PersistentVolumeClaim>,
    pub device_claims: Cache<ResourceClaim>,
    pub extenders: Arc<ExtenderClient>,
    /// Suppresses repeated logging of binding failures.
    pub failure_log: FailureLog,
    pub scheduled: PlanLog,
}

impl Binder {
    /// Writes the queued bindings until shutdown, and finishes the calls in flight.
    pub(crate) async fn run(self: Arc<Self>, ready: mpsc::UnboundedReceiver<BindRequest>) {
        let write = |batch| {
            let this = self.clone();
            async move { this.write(batch).await }
        };
        let overflow = |order: BindRequest| {
            self.report_failure(
                &order,
                "too many pods of this namespace are waiting to be bound".to_owned(),
            );
            self.send_outcome(&order, Err(BindError::Failed));
        };
        write_queue::run(ready, LIMITS, self.shutdown.clone(), write, overflow).await;
    }

    pub(crate) fn submit(self: &Arc<Self>, order: BindRequest) {
        if order.reserved.is_ready() && !self.extenders.binds(&order.queued.pod) {
            return self.enqueue(order);
        }
        // Provisioning may take minutes and must not block other bindings.
        let this = self.clone();
        daemon::spawn(async move { this.shutdown.run_until(this.prepare_and_bind(order)).await });
    }

    fn enqueue(&self, order: BindRequest) {
        // Fails only at shutdown.
        let _ = self.ready.send(order);
    }

    async fn prepare_and_bind(&self, order: BindRequest) {
        let pod = &*order.queued.pod;
        // Tells an autoscaler and the next leader that the node is taken while the pod waits.
        if !order.reserved.is_ready() {
            self.write_nomination(&order, Some(&order.node)).await;
        }
        if let Err(why) = self.pre_bind(&order).await {
            // The next attempt must be free to choose another node.
            self.write_nomination(&order, None).await;
            tracing::info!(pod = %pod.key, node = %order.node, why, "pod is not ready to be bound");
            self.report_failure(&order, why);
            return self.send_outcome(&order, Err(BindError::Failed));
        }
        match self.extenders.bind(pod, &order.node).await {
            None => self.enqueue(order),
            Some(outcome) => {
                let refused = |why| api::Error::internal(why);
                self.record_outcome(&order, outcome.map_err(refused));
            }
        }
    }

    /// The nomination is only a hint, so a failure does not stop the binding.
    async fn write_nomination(&self, order: &BindRequest, node: Option<&str>) {
        let pod = &order.queued.pod;
        let _permit = self.claim_write_permit(order).await;
        let status = serde_json::json!({"nominatedNodeName": node});
        if let Err(error) = pending_status::patch_if_pending(&self.client, pod, &status).await {
            tracing::debug!(pod = %pod.key, %error, "cannot write the nominated node");
        }
    }

    /// Runs the PreBind steps.
    async fn pre_bind(&self, order: &BindRequest) -> Result<(), String> {
        let PodReservation {
            volumes,
            volume_bind_timeout,
            devices,
            ..
        } = &order.reserved;
        let volumes = async {
            let permit = self.claim_write_permit(order).await;
            volume_binding::write(&self.client, &self.claims, volumes, &order.node).await?;
            drop(permit);
            volume_binding::wait(&self.claims, volumes, &order.node, *volume_bind_timeout).await
        };
        let failed = |why| format!("running PreBind plugin \"VolumeBinding\": {why}");
        let mut outcome = volumes.await.map_err(failed);
        let failed = |why| format!("running PreBind plugin \"DynamicResources\": {why}");
        let mut claims = Vec::new();
        let permit = self.claim_write_permit(order).await;
        for step in devices {
            let written = match &outcome {
                Ok(()) => device_binding::write(&self.client, &order.queued.pod, step).await,
                // Pods waiting for the devices must be notified that they are free.
                Err(why) => Err(why.clone()),
            };
            let claim = step.claim.key();
            let settled = SchedulerInput::DevicesSettled {
                claim,
                written: written.as_ref().ok().cloned(),
            };
            // Fails only if the scheduler has stopped.
            let _ = self.outcomes.send(settled);
            outcome = outcome.and(written.map(|claim| claims.push(claim)).map_err(failed));
        }
        outcome?;
        for step in devices {
            device_binding::record_mappings(&self.client, &order.queued.pod, step)
                .await
                .map_err(failed)?;
        }
        drop(permit);
        self.await_devices(order, claims).await.map_err(failed)
    }

    async fn claim_write_permit(&self, order: &BindRequest) -> Option<OwnedSemaphorePermit> {
        let semaphore = self.claim_writes.get(order.namespace().to_owned());
        // It is never closed.
        semaphore.acquire_owned().await.ok()
    }

    /// Waits for the binding conditions of the pod's claims. A claim that fails is released, so that the next attempt
    /// can allocate other devices.
    async fn await_devices(&self, order: &BindRequest, mut claims: Vec<Arc<ResourceClaim>>) -> Result<(), String> {
        let (pod, timeout) = (&*order.queued.pod, order.reserved.device_bind_timeout);
        claims.retain(|claim| binding_conditions::is_ready(claim) != Ok(true));
        if !claims.is_empty() {
            let message = format!("waiting for binding conditions for device on node {}", order.node);
            self.events
                .event(pod, EventType::Normal, "BindingConditionsPending", message);
        }
        for claim in claims {
            if let Err(why) = binding_conditions::wait(&self.device_claims, &claim, pod.uid(), timeout).await {
                device_binding::release(&self.client, &claim.key(), pod.uid()).await;
                return Err(why);
            }
        }
        Ok(())
    }

    /// Retries until there is a response: an unanswered write may have been applied, so the pod must not be
    /// rescheduled.
    async fn write(&self, mut batch: Vec<BindRequest>) {
        loop {
            match self.client.bind(batch.iter().map(binding).collect()).await {
                Ok(outcomes) => {
                    for (order, outcome) in std::mem::take(&mut batch).into_iter().zip(outcomes) {
                        match outcome {
                            Err(error) if is_indeterminate(&error) => {
                                self.warn(&error, 1);
                                batch.push(order);
                            }
                            outcome => self.record_outcome(&order, outcome),
                        }
                    }
                }
                Err(error) => {
                    self.warn(&error, batch.len());
                    if !error.is_transport() {
                        batch
                            .drain(..)
                            .for_each(|order| self.send_outcome(&order, Err(BindError::Failed)));
                    }
                }
            }
            if batch.is_empty()
                || self
                    .shutdown
                    .run_until(tokio::time::sleep(RETRY_INTERVAL))
                    .await
                    .is_none()
            {
                return;
            }
        }
    }

    fn warn(&self, error: &dyn std::fmt::Display, pods: usize) {
        match self.failure_log.record_failure(error) {
            true => tracing::warn!(%error, pods, "cannot write bindings, retrying"),
            false => tracing::debug!(%error, pods, "cannot write bindings"),
        }
    }

    fn record_outcome(&self, order: &BindRequest, outcome: Result<(), api::Error>) {
        let (pod, key) = (&*order.queued.pod, order.queued.pod.key.clone());
        let outcome = match outcome {
            Ok(()) => {
                self.failure_log.succeeded();
                self.scheduled.succeeded();
                self.metrics
                    .scheduled(order.queued.attempts, Instant::now() - order.queued.since);
                let message = format!("Successfully assigned {key} to {}", order.node);
                self.events.event(pod, EventType::Normal, "Scheduled", message);
                Ok(())
            }
            Err(error) if error.is_not_found() || error.is_conflict() => {
                tracing::info!(pod = %key, %error, "binding is obsolete");
                Err(BindError::Obsolete)
            }
            Err(error) => {
                match self.failure_log.record_failure(&error) {
                    true => tracing::warn!(pod = %key, node = %order.node, %error, "binding rejected, retrying"),
                    false => tracing::debug!(pod = %key, node = %order.node, %error, "binding rejected"),
                }
                self.metrics.error();
                self.report_failure(order, format!("binding rejected: {error}"));
                Err(BindError::Failed)
            }
        };
        self.send_outcome(order, outcome);
    }

    fn report_failure(&self, order: &BindRequest, why: String) {
        let pod = order.queued.pod.clone();
        self.events
            .event(&*pod, EventType::Warning, "FailedScheduling", why.clone());
        // Fails only if the scheduler has stopped.
        let _ = self.explanations.send(SchedulingFailure {
            pod,
            why,
            // The node is released, so its nomination must go.
            is_nominated: false,
            is_error: true,
        });
    }

    fn send_outcome(&self, order: &BindRequest, outcome: Result<(), BindError>) {
        let pod = &order.queued.pod;
        let (key, uid) = (pod.key.clone(), pod.uid().to_owned());
        // Fails only if the scheduler has stopped.
        let _ = self.outcomes.send(SchedulerInput::Bound { key, uid, outcome });
    }
}

fn binding(order: &BindRequest) -> Binding {
    let pod = &order.queued.pod;
    Binding {
        namespace: pod.key.namespace.clone(),
        name: pod.key.name.clone(),
        uid: pod.uid().to_owned(),
        node: order.node.clone(),
    }
}

/// Whether the write may have been applied despite the error (a storage timeout).
pub(crate) fn is_indeterminate(error: &api::Error) -> bool {
    matches!(error.reason.as_str(), "Timeout" | "ServerTimeout")
}
