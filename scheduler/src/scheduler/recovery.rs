//! Recovery from a panic that may have left the cluster cache half changed. A restart would meet the same object again.

use std::sync::Arc;

use api::ObjectKey;
use client::Event;
use tenant_isolation::contain_panic;
use tokio::time::Instant;

use super::{Scheduler, SchedulerInput, SchedulingDecision};
use crate::cycle::FitError;
use crate::isolate::isolate;
use crate::pod::PodInfo;
use crate::queue::QueuedPod;
use crate::verdicts::Detail;

impl Scheduler {
    pub fn handle_input(&mut self, input: SchedulerInput, now: Instant) {
        if let SchedulerInput::Pod(event) = input {
            return self.handle_pod_event(&event, now);
        }
        if contain_panic(|| self.apply_input(input, now)).is_err() {
            tracing::error!("the scheduler panicked on an event and skips it; report this as a bug");
            self.cluster.rebuild(None);
        }
    }

    fn handle_pod_event(&mut self, event: &Event<PodInfo>, now: Instant) {
        let pod = event.object();
        let Err(why) = self.for_pod(&pod.key, |this| {
            this.apply_input(SchedulerInput::Pod(event.clone()), now)
        }) else {
            return;
        };
        // A bound pod still has to count toward its node, and a pending one needs its condition.
        let refused = Arc::new(pod.refused(why));
        let event = match event {
            Event::Deleted(_) => Event::Deleted(refused),
            Event::Added(_) | Event::Updated { .. } => Event::Added(refused),
        };
        // After a second panic, the pod stays unknown until it changes.
        let _ = self.for_pod(&pod.key, |this| this.on_pod_event(&event, now));
    }

    /// Explains why a pod is pending; `None` for an unknown pod.
    pub(crate) fn explain(&mut self, key: &ObjectKey, detail: Detail, now: Instant) -> Option<String> {
        self.for_pod(key, |this| this.describe(key, detail, now))
            .unwrap_or_else(Some)
    }

    /// Runs a scheduling attempt. A panic makes the pod unschedulable.
    pub(super) fn attempt(
        &mut self,
        queued: QueuedPod,
        now: Instant,
        decide: impl FnOnce(&mut Self) -> Option<SchedulingDecision>,
    ) -> Option<SchedulingDecision> {
        let why = match self.for_pod(&queued.pod.key, decide) {
            Ok(decision) => return decision,
            Err(why) => FitError::refused(&self.cluster, why),
        };
        self.nominees.withdraw(&queued.pod.key, &mut self.cluster);
        crate::reserve::release(&mut self.cluster, &queued.pod);
        self.queue.reject(queued.clone(), why.rejected_by.clone(), now);
        Some(SchedulingDecision::Explain {
            queued,
            why,
            preemption: None,
            is_nominated: false,
            claim_to_deallocate: None,
        })
    }

    /// If `work` panics, rebuilds the cache without the pod.
    fn for_pod<T>(&mut self, pod: &ObjectKey, work: impl FnOnce(&mut Self) -> T) -> Result<T, String> {
        isolate(pod, || work(self)).inspect_err(|_| self.cluster.rebuild(Some(pod)))
    }
}
