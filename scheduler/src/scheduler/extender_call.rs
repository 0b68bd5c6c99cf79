//! The state of a pod while extenders are queried, and the handling of their response. Other pods are scheduled
//! meanwhile, so the response may be stale.

use std::collections::HashMap;

use tokio::time::Instant;

use super::{Scheduler, SchedulingDecision};
use crate::cycle::{FeasibleNodes, FitError};
use crate::extender::{ExtenderNodeResult, ExtenderRequest, ExtenderResponse};
use crate::hints::EXTENDER;
use crate::node::NodeInfo;
use crate::queue::QueuedPod;

#[derive(Debug)]
pub(super) struct PendingExtenderCall {
    pub(super) queued: QueuedPod,
    number: u64,
    /// Why the nodes that were not sent were rejected.
    why: FitError,
    answer: Option<Result<ExtenderResponse, String>>,
    /// Whether the cluster changed meanwhile, which may have helped the pod.
    pub(super) has_changed: bool,
}

impl Scheduler {
    pub(super) fn start_extender_call(
        &mut self,
        queued: QueuedPod,
        question: ExtenderRequest,
        why: FitError,
        has_changed: bool,
    ) -> SchedulingDecision {
        self.questions += 1;
        let (pod, number) = (queued.pod.clone(), self.questions);
        self.consultation = Some(PendingExtenderCall {
            queued,
            number,
            why,
            answer: None,
            has_changed,
        });
        SchedulingDecision::Consult { pod, question, number }
    }

    /// Ignores a response for a pod that is deleted or bound.
    pub(super) fn on_extender_response(&mut self, number: u64, response: Result<ExtenderResponse, String>) {
        if let Some(call) = self.consultation.as_mut().filter(|call| call.number == number) {
            call.answer = Some(response);
        }
    }

    /// Decides on the pod once the extenders have responded.
    pub(super) fn finish_extender_call(&mut self, now: Instant) -> Option<SchedulingDecision> {
        let call = self.consultation.take_if(|call| call.answer.is_some())?;
        let (queued, mut why) = (call.queued, call.why);
        match call.answer? {
            Ok(ExtenderResponse::Nodes(advice)) if advice.nodes.is_empty() => {
                why.rejected_by.insert(EXTENDER);
                for refusal in advice.refusals {
                    *why.reasons.entry(refusal.why).or_default() += 1;
                }
                Some(self.handle_unschedulable(queued, why, call.has_changed, now))
            }
            Ok(ExtenderResponse::Nodes(advice)) => self.bind_to_remaining(queued, &advice, now),
            Ok(ExtenderResponse::Victims(candidates)) => {
                let preemption = self.preempt(&queued.pod, candidates, now);
                Some(self.reject(queued, why, preemption, call.has_changed, now))
            }
            Err(error) => {
                why.refusal = Some(error);
                // Retried after backoff, without waiting for an event.
                Some(self.reject(queued, why, None, true, now))
            }
        }
    }

    /// Binds the pod to one of the remaining nodes, if it still fits there.
    fn bind_to_remaining(
        &mut self,
        queued: QueuedPod,
        advice: &ExtenderNodeResult,
        now: Instant,
    ) -> Option<SchedulingDecision> {
        let pod = queued.pod.clone();
        self.nominees.apply_for(&pod, &mut self.cluster);
        let queries = self.cluster.register_queries(&pod);
        let left = advice.nodes.iter().filter_map(|(name, _)| self.cluster.node(name));
        let left = FeasibleNodes::from_slots(left.map(|node| node.slot).collect());
        let Ok(feasible) = self.confirm(&pod, &queries, left) else {
            // Other pods took the capacity.
            self.queue.put_back(queued);
            return None;
        };
        let added = advice.nodes.iter().map(|(name, score)| (name.as_str(), *score));
        let added: HashMap<&str, i64> = added.collect();
        let added = |node: &NodeInfo| added.get(node.name()).copied().unwrap_or(0);
        Some(self.bind(queued, &queries, &feasible, added, now))
    }
}
