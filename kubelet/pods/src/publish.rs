//! Generates and publishes a worker's pod status.

use super::conditions;
use super::own_status::merge_status;
use super::stage::TerminationCause;
use super::status::{self, PodStatusInputs, is_terminal};
use super::status_reporter::with_status;
use super::worker::PodWorker;
use api::core::v1::PodStatus;
use api::features::Feature;
use jiff::Timestamp;
use kubelet_base::runtime::resources::qos;

impl PodWorker {
    /// Generates the status, submits it if it changed, and returns whether the pod has finished. A terminal phase frees
    /// the pod's resources for the scheduler, so it is submitted only when the pod is `over`.
    pub(super) fn publish_status(&mut self, now: Timestamp, over: bool) -> bool {
        let last = self.reporter.last_status();
        if last.is_none() && self.pod.status.as_ref().is_some_and(is_terminal) {
            // The pod finished before this kubelet started; its status is more complete than the runtime's state.
            return true;
        }
        // The kubelet's last status, plus what others have written since.
        let theirs = self.pod.status.clone().unwrap_or_default();
        let base = match &last {
            Some(ours) => merge_status(ours, theirs),
            None => theirs,
        };
        if let Some(TerminationCause::Refused((reason, message))) = self.stage.termination_cause() {
            let generation = self.pod.metadata.generation;
            let next = status::rejected(base, generation, qos(&self.pod), self.first_seen, (reason, message));
            self.submit_status(next);
            return true;
        }
        let pod = with_status(&self.pod, base);
        let readiness = self.probes.readiness(&self.observed);
        let mut next = status::generate(&PodStatusInputs {
            pod: &pod,
            observed: &self.observed,
            readiness: &readiness,
            waiting: &self.waiting,
            host_ips: &self.deps.host_ips(),
            started: self.first_seen,
            failed: self.stage.termination_cause().and_then(|why| why.failure()),
            over,
            in_force: &self.in_force,
            resizing: &self.resizing,
            now,
        });
        self.add_device_health(&mut next, pod.status.as_ref());
        let eviction = self.stage.termination_cause().and_then(|why| why.eviction());
        if let Some(eviction) = eviction.filter(|eviction| eviction.disrupts && over) {
            conditions::add_disruption_condition(&mut next, &eviction.message, now);
        }
        let is_finished = is_terminal(&next);
        if is_finished && !over {
            let previous = pod.status.as_ref().and_then(|status| status.phase.as_deref());
            next.phase = Some(previous.unwrap_or("Pending").to_owned());
        }
        self.submit_status(next);
        is_finished
    }

    /// Sets the containers' `allocatedResourcesStatus`. It keeps its last value once the devices are released.
    fn add_device_health(&self, status: &mut PodStatus, old: Option<&PodStatus>) {
        if !Feature::ResourceHealthStatus.enabled() {
            return;
        }
        let containers = self.pod.spec.iter().flat_map(|spec| &spec.containers);
        for (container, status) in containers.zip(status.container_statuses.iter_mut().flatten()) {
            let mut all = self.deps.devices.container_health(&self.uid(), &container.name);
            all.extend(self.deps.claims.container_health(&self.pod, container));
            let mut old = old.iter().flat_map(|old| old.container_statuses.iter().flatten());
            let old = || {
                old.find(|old| old.name == container.name)?
                    .allocated_resources_status
                    .clone()
            };
            status.allocated_resources_status = (!all.is_empty()).then_some(all).or_else(old);
        }
    }

    fn submit_status(&mut self, mut next: PodStatus) {
        status::sort_containers(&mut next);
        self.reporter.report(&self.pod, next);
    }
}
