//! The status that a worker gives its pod.

use super::conditions;
use super::own_status::merged;
use super::stage::Why;
use super::status::{self, StatusInputs};
use super::voice::with_status;
use super::worker::Worker;
use crate::runtime::resources::qos;
use api::core::v1::PodStatus;
use jiff::Timestamp;

impl Worker {
    /// Generates the status and hands it in when it changed; the phase.
    pub(super) fn publish(&mut self, now: Timestamp, over: bool) -> String {
        let known = self
            .pod
            .status
            .as_ref()
            .and_then(|status| status.phase.clone())
            .unwrap_or_default();
        let last = self.voice.last();
        if last.is_none() && matches!(known.as_str(), "Succeeded" | "Failed") {
            // Finished before this kubelet started: its status says more than the runtime still knows.
            return known;
        }
        // Our last word, with what others have written since.
        let theirs = self.pod.status.clone().unwrap_or_default();
        let base = match &last {
            Some(ours) => merged(ours, theirs),
            None => theirs,
        };
        if let Some(Why::Refused((reason, message))) = self.stage.why() {
            let generation = self.pod.metadata.generation;
            let next = status::rejected(base, generation, qos(&self.pod), self.first_seen, (reason, message));
            return self.hand_in(next);
        }
        let pod = with_status(&self.pod, base);
        let readiness = self.probes.readiness(&self.observed);
        let mut next = status::generate(&StatusInputs {
            pod: &pod,
            observed: &self.observed,
            readiness: &readiness,
            waiting: &self.waiting,
            host_ips: &self.equipment.host_ips(),
            started: self.first_seen,
            failed: self.stage.why().and_then(|why| why.failure()),
            over,
            in_force: &self.in_force,
            resizing: &self.resizing,
            now,
        });
        let eviction = self.stage.why().and_then(|why| why.eviction());
        if let Some(eviction) = eviction.filter(|eviction| eviction.disrupts && over) {
            conditions::note_eviction(&mut next, &eviction.message, now);
        }
        self.hand_in(next)
    }

    /// Hands a status in; its phase.
    fn hand_in(&mut self, next: PodStatus) -> String {
        let phase = next.phase.clone().unwrap_or_default();
        self.voice.tell(&self.pod, next);
        phase
    }
}
