//! The static CPU manager policy: containers of Guaranteed pods that request whole CPUs get exclusive ones, and all
//! other containers share the rest. A pod keeps its CPUs until it terminates, also across kubelet restarts.

mod topology;

use crate::config::cpus::CpuSet;
use crate::runtime::resources::{QosClass, all_containers, pod_level_resources, qos, request_milli};
use crate::state_file;
use api::Object as _;
use api::core::v1::{Container, Pod};
use api::requests::ContainerLifetime;
use predicates::requests::containers_in_start_order;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use tokio::sync::watch;
use topology::CpuTopology;

/// In the kubelet's root directory.
const CHECKPOINT_FILE: &str = "cpus.json";

/// By pod UID and container name.
pub(crate) type CpuAssignments = BTreeMap<String, BTreeMap<String, CpuSet>>;

/// The default is the policy `none`, which leaves cpusets alone.
#[derive(Debug, Default)]
pub struct CpuManager {
    policy: Option<StaticPolicy>,
    assignments: watch::Sender<CpuAssignments>,
}

#[derive(Debug)]
struct StaticPolicy {
    topology: CpuTopology,
    /// Never exclusive, so that the shared pool is never empty.
    reserved: CpuSet,
    file: PathBuf,
}

/// The number of exclusive CPUs that the static policy gives a container.
pub(crate) fn exclusive_count(pod: &Pod, container: &Container) -> usize {
    let is_eligible = qos(pod) == QosClass::Guaranteed && pod_level_resources(pod).is_none();
    let milli = request_milli(container.resources.as_ref(), "cpu").filter(|milli| is_eligible && milli % 1000 == 0);
    usize::try_from(milli.unwrap_or(0) / 1000).unwrap_or(0)
}

impl CpuManager {
    /// `reserved` is `reservedSystemCPUs`; if it is empty, `count` CPUs are reserved instead.
    ///
    /// # Errors
    ///
    /// If the node's topology cannot be read.
    pub fn with_static_policy(root: &Path, reserved: CpuSet, count: usize) -> io::Result<Self> {
        let topology = CpuTopology::read(Path::new("/sys/devices/system/cpu"))?;
        Ok(Self::with_topology(topology, root, reserved, count))
    }

    fn with_topology(topology: CpuTopology, root: &Path, reserved: CpuSet, count: usize) -> Self {
        let (all, file) = (topology.all(), root.join(CHECKPOINT_FILE));
        let reserved = Some(&reserved & &all).filter(|listed| !listed.is_empty());
        let reserved = reserved.unwrap_or_else(|| topology.choose(&all, count.max(1)));
        // A pod whose CPUs are now reserved or offline gets new ones.
        let (mut assignments, usable): (CpuAssignments, _) = (state_file::read(&file), &all - &reserved);
        assignments.retain(|_, containers| containers.values().all(|cpus| cpus.is_subset(&usable)));
        Self {
            policy: Some(StaticPolicy {
                topology,
                reserved,
                file,
            }),
            assignments: watch::Sender::new(assignments),
        }
    }

    pub(crate) fn is_static(&self) -> bool {
        self.policy.is_some()
    }

    /// Signalled when the shared pool changes.
    pub(crate) fn changes(&self) -> watch::Receiver<CpuAssignments> {
        self.assignments.subscribe()
    }

    /// The CPUs that can be exclusive, assigned or not.
    pub(crate) fn allocatable(&self) -> CpuSet {
        let policy = self.policy.as_ref();
        policy.map_or_else(CpuSet::new, |policy| &policy.topology.all() - &policy.reserved)
    }

    pub(crate) fn exclusive(&self, uid: &str, container: &str) -> Option<CpuSet> {
        self.assignments.borrow().get(uid)?.get(container).cloned()
    }

    /// The CPUs that a container may run on; `None` with the policy `none`.
    pub(crate) fn cpuset(&self, uid: &str, container: &str) -> Option<CpuSet> {
        let all = self.policy.as_ref()?.topology.all();
        let own = self.exclusive(uid, container);
        Some(own.unwrap_or_else(|| &all - &assigned(&self.assignments.borrow())))
    }

    /// Assigns CPUs to all of a pod's containers, unless it has them.
    pub(crate) fn assign(&self, pod: &Pod) -> Result<(), String> {
        let is_wanted = all_containers(pod).any(|container| exclusive_count(pod, container) > 0);
        let Some(policy) = self.policy.as_ref().filter(|_| is_wanted) else {
            return Ok(());
        };
        let mut outcome = Ok(false);
        self.assignments.send_if_modified(|all| {
            outcome = policy.assign(all, pod, &self.allocatable() - &assigned(all));
            outcome == Ok(true)
        });
        outcome.map(drop)
    }

    /// Releases the CPUs of pods for which `keeps` is false.
    pub(crate) fn retain_pods(&self, keeps: impl Fn(&str) -> bool) {
        let Some(policy) = &self.policy else { return };
        self.assignments.send_if_modified(|all| {
            let count = all.len();
            all.retain(|uid, _| keeps(uid));
            if all.len() < count
                && let Err(error) = state_file::write(&policy.file, all)
            {
                tracing::warn!(%error, file = %policy.file.display(), "cannot checkpoint released CPUs");
            }
            all.len() < count
        });
    }
}

impl StaticPolicy {
    /// Returns whether the assignment is new.
    fn assign(&self, all: &mut CpuAssignments, pod: &Pod, mut free: CpuSet) -> Result<bool, String> {
        if all.contains_key(pod.uid()) {
            return Ok(false);
        }
        // The CPUs of an init container that has exited go to the containers after it.
        let (mut reusable, mut own) = (CpuSet::new(), BTreeMap::new());
        for (lifetime, container) in pod.spec.iter().flat_map(containers_in_start_order) {
            let count = exclusive_count(pod, container);
            let mut cpus = self.topology.choose(&reusable, count);
            cpus.extend(self.topology.choose(&free, count - cpus.len()));
            if cpus.len() < count {
                let available = cpus.len();
                return Err(format!(
                    "not enough cpus available to satisfy request: requested={count}, available={available}"
                ));
            }
            free = &free - &cpus;
            reusable = match lifetime {
                ContainerLifetime::InItsTurn => &reusable | &cpus,
                _ => &reusable - &cpus,
            };
            own.extend((count > 0).then(|| (container.name.clone(), cpus)));
        }
        all.insert(pod.uid().to_owned(), own);
        state_file::write(&self.file, all).map(|()| true).map_err(|error| {
            all.remove(pod.uid());
            format!("cannot write {}: {error}", self.file.display())
        })
    }
}

fn assigned(all: &CpuAssignments) -> CpuSet {
    all.values().flat_map(BTreeMap::values).flatten().copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::cpus;
    use serde_json::json;

    fn pod(uid: &str, init: &str, main: &[&str]) -> Pod {
        let container =
            |name: &str, cpu: &str| json!({"name": name, "resources": {"limits": {"cpu": cpu, "memory": "1Gi"}}});
        let main: Vec<_> = ["a", "b"]
            .iter()
            .zip(main)
            .map(|(name, cpu)| container(name, cpu))
            .collect();
        let spec = json!({"initContainers": [container("i", init)], "containers": main});
        Pod::from_value(json!({"metadata": {"uid": uid}, "spec": spec})).unwrap()
    }

    #[test]
    fn whole_cpus_are_exclusive_until_released_even_across_a_restart() -> anyhow::Result<()> {
        let root = tempfile::tempdir()?;
        let start = |reserved: &[u16]| {
            CpuManager::with_topology(
                topology::tests::eight_cpus(),
                root.path(),
                reserved.iter().copied().collect(),
                1,
            )
        };
        let of = |manager: &CpuManager, uid, name| {
            manager
                .cpuset(uid, name)
                .map(|it| cpus::format(&it))
                .unwrap_or_default()
        };
        let manager = start(&[]);
        assert_eq!(manager.assign(&pod("1", "2", &["3", "1500m"])), Ok(()));
        assert_eq!(
            ["i", "a", "b"].map(|name| of(&manager, "1", name)),
            ["1,5", "1,4,5", "0,2,3,6,7"]
        );

        let (manager, large) = (start(&[]), pod("2", "100m", &["3", "2"]));
        assert!(manager.assign(&large).is_err() && manager.exclusive("2", "a").is_none());
        manager.retain_pods(|uid| uid != "1");
        assert_eq!(manager.assign(&large), Ok(()));
        assert_eq!(of(&start(&[]), "other", "a"), of(&manager, "2", "i"));
        assert_eq!(start(&[1, 2, 3]).exclusive("2", "a"), None);
        assert_eq!(CpuManager::default().cpuset("2", "a"), None);
        Ok(())
    }
}
