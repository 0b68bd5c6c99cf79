//! The pod worker's side of CPU and memory pinning, memory QoS, swap and `cpuCFSQuota`.

use super::worker::PodWorker;
use api::core::v1::Container;
use kubelet_base::cpus;
use kubelet_base::pinning::PinningError;
use kubelet_base::runtime::resources::{all_containers, swap_limit, units};
use proto::cri;

impl PodWorker {
    /// Assigns NUMA nodes, CPUs and memory to the pod's containers, unless they have them.
    pub(super) async fn pin(&self) -> Result<(), PinningError> {
        let (manager, devices, uid) = (&self.deps.pinning, &self.deps.devices, self.uid());
        if !manager.policy().is_active() {
            return Ok(());
        }
        if !manager.awaits_devices(&self.pod, &devices.numa_devices(&uid)) {
            return manager.assign(&self.pod, Vec::new()).map(drop);
        }
        // A device plugin can hang while this is held, so only new pods that compete for devices wait for it.
        let _lock = manager.planning_lock.lock().await;
        if manager.assign(&self.pod, devices.numa_devices(&uid))? {
            // Otherwise the next pod would be planned with the same devices. A failure is retried at the start.
            for container in all_containers(&self.pod).collect::<Vec<_>>() {
                let nodes = manager.assignment(&uid, &container.name).nodes;
                if let Err(error) = devices.reserve(&self.pod, container, &nodes).await {
                    self.record_sync_error("allocate devices", &error);
                }
            }
        }
        Ok(())
    }

    /// Applies the node's CPU and memory settings to a container's resources.
    pub(super) fn apply_node_policies(&self, container: &Container, resources: &mut cri::LinuxContainerResources) {
        let (manager, cgroups, uid) = (&self.deps.pinning, &self.deps.cgroups, self.uid());
        let assigned = manager.assignment(&uid, &container.name);
        resources.cpuset_cpus = cpus::format(&manager.cpuset(&uid, &container.name));
        if !assigned.memory.is_empty() {
            resources.cpuset_mems = cpus::format(&assigned.nodes);
        }
        // A quota only adds latency to a container whose CPUs are its own.
        if !cgroups.enforces_cpu_limits() || !assigned.cpus.is_empty() {
            (resources.cpu_quota, resources.cpu_period) = (0, 0);
        }
        let node = &self.deps.node;
        let swap = swap_limit(&self.pod, container, node.memory, node.swap);
        resources
            .unified
            .extend(cgroups.container_unified_settings(node.single_process_oom_kill, swap));
        let allocatable = units(Some(&node.allocatable), "memory").unwrap_or(0);
        resources
            .unified
            .extend(cgroups.memory_qos_files(&self.pod, container, allocatable));
    }

    /// Moves running containers to their current CPUs. Returns whether all are there.
    pub(super) async fn reconcile_cpusets(&mut self) -> bool {
        if !self.deps.pinning.policy().static_cpus {
            return true;
        }
        // A pod that started under another policy has no assignment yet.
        let mut outcome = self.pin().await.map_err(|error| error.to_string());
        let (observed, uid) = (&self.observed, self.uid());
        self.cpusets
            .retain(|id, _| observed.running().any(|seen| seen.id == *id));
        for seen in observed.running() {
            let wanted = self.deps.pinning.cpuset(&uid, &seen.name);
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
