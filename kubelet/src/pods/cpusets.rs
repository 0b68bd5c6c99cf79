//! The pod worker's side of the CPU manager and of `cpuCFSQuota`.

use super::worker::PodWorker;
use crate::config::cpus;
use proto::cri;

impl PodWorker {
    /// Applies the node's CPU settings to a container's resources.
    pub(super) fn apply_cpu_policy(&self, container: &str, resources: &mut cri::LinuxContainerResources) {
        let (manager, uid) = (&self.deps.cpus, self.uid());
        resources.cpuset_cpus = manager
            .cpuset(&uid, container)
            .map(|it| cpus::format(&it))
            .unwrap_or_default();
        // A quota only adds latency to a container whose CPUs are its own.
        if !self.deps.cgroups.enforces_cpu_limits() || manager.exclusive(&uid, container).is_some() {
            (resources.cpu_quota, resources.cpu_period) = (0, 0);
        }
    }

    /// Moves running containers to their current CPUs. Returns whether all are there.
    pub(super) async fn reconcile_cpusets(&mut self) -> bool {
        if !self.deps.cpus.is_static() {
            return true;
        }
        // A pod that started under another policy has no assignment yet.
        let mut outcome = self.deps.cpus.assign(&self.pod);
        let (observed, uid) = (&self.observed, self.uid());
        self.cpusets
            .retain(|id, _| observed.running().any(|seen| seen.id == *id));
        for seen in observed.running() {
            let wanted = self.deps.cpus.cpuset(&uid, &seen.name).unwrap_or_default();
            if self.cpusets.get(&seen.id) == Some(&wanted) {
                continue;
            }
            let resources = cri::LinuxContainerResources {
                cpuset_cpus: cpus::format(&wanted),
                ..Default::default()
            };
            match self.deps.runtime.update_container_resources(&seen.id, resources).await {
                Ok(()) => drop(self.cpusets.insert(seen.id.clone(), wanted)),
                Err(error) => outcome = Err(error.to_string()),
            }
        }
        outcome
            .inspect_err(|error| self.record_sync_error("assign CPUs", error))
            .is_ok()
    }
}
