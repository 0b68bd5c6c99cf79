//! Plans in-place resizes: which resources are allocated, which are applied, and what the status reports. Pure;
//! `worker` carries it out.
//!
//! The pod's spec holds the desired resources, and the worker's copy of the pod the allocated ones. The status shows
//! the applied ones, and the kubelet recovers them from there after a restart.

use api::core::v1::{Container, Pod, PodCondition, PodSpec, ResourceRequirements};
use api::meta::Time;
use jiff::Timestamp;
use kubelet_base::runtime::model::ObservedPod;
use kubelet_base::runtime::resources::{container_resources, pod_level_resources, request_milli};
use proto::cri;
use std::collections::BTreeMap;
use std::sync::Arc;

pub(crate) const RESIZE_CONDITIONS: [&str; 2] = ["PodResizePending", "PodResizeInProgress"];

#[derive(Clone, Debug, Default)]
pub(crate) struct AppliedResources {
    /// By container ID.
    pub containers: BTreeMap<String, AppliedContainerResources>,
    /// The pod as of its admission or its last complete resize, which its cgroup reflects.
    pub pod: Option<Arc<Pod>>,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct AppliedContainerResources {
    pub own: ResourceRequirements,
    /// The pod-level resources, whose limits a container inherits.
    pod_level: Option<ResourceRequirements>,
}

impl AppliedContainerResources {
    pub(crate) fn new(pod: &Pod, container: &Container) -> Self {
        Self {
            own: container.resources.clone().unwrap_or_default(),
            pod_level: pod_level_resources(pod).cloned(),
        }
    }

    /// What the runtime was told.
    pub(crate) fn to_cri(&self) -> cri::LinuxContainerResources {
        let container = Container {
            resources: Some(self.own.clone()),
            ..Default::default()
        };
        let spec = PodSpec {
            resources: self.pod_level.clone(),
            ..Default::default()
        };
        container_resources(
            &Pod {
                spec: Some(spec),
                ..Default::default()
            },
            &container,
            1,
        )
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ResizeProgress {
    /// Why it has not been allocated: reason and message.
    pub pending: Option<(String, String)>,
    /// Why the runtime could not apply it.
    pub error: Option<String>,
}

impl ResizeProgress {
    /// Whether a resize is pending or has failed.
    pub(crate) fn is_waiting(&self) -> bool {
        *self != Self::default()
    }

    /// Replaces the resize conditions in `all`.
    pub(crate) fn conditions(
        &self,
        all: Vec<PodCondition>,
        generation: Option<i64>,
        now: Timestamp,
    ) -> Vec<PodCondition> {
        let (old, mut all): (Vec<_>, Vec<_>) = all
            .into_iter()
            .partition(|c| RESIZE_CONDITIONS.contains(&c.type_.as_str()));
        let [pending, in_progress] = RESIZE_CONDITIONS;
        let error = self.error.as_ref().map(|text| ("Error".to_owned(), text.clone()));
        for (kind, why) in [(pending, &self.pending), (in_progress, &error)] {
            let Some((reason, message)) = why else { continue };
            let before = old.iter().find(|condition| condition.type_ == kind);
            all.push(PodCondition {
                type_: kind.to_owned(),
                status: "True".into(),
                reason: Some(reason.clone()),
                message: Some(message.clone()),
                last_transition_time: before.map_or(Some(Time(now)), |before| before.last_transition_time.clone()),
                last_probe_time: None,
                observed_generation: generation,
            });
        }
        all
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ResizeAction {
    /// Change its limits in place.
    Update { id: String, name: String },
    /// Restart it with the new resources.
    Restart { id: String, name: String },
}

fn resizable(spec: &PodSpec) -> impl Iterator<Item = &Container> {
    spec.containers.iter().chain(spec.init_containers.iter().flatten())
}

fn map_resources(
    pod: &Pod,
    pod_level: Option<ResourceRequirements>,
    resources: impl Fn(&Container) -> Option<ResourceRequirements>,
) -> Pod {
    let mut pod = pod.clone();
    if let Some(spec) = &mut pod.spec {
        spec.resources = pod_level;
    }
    let containers = pod.spec.iter_mut().flat_map(|spec| {
        spec.containers
            .iter_mut()
            .chain(spec.init_containers.iter_mut().flatten())
    });
    for container in containers {
        if let Some(resources) = resources(container) {
            container.resources = Some(resources);
        }
    }
    pod
}

/// The pod with its resources replaced by those of `granted`.
pub(crate) fn with_resources_of(pod: &Pod, granted: &Pod) -> Pod {
    map_resources(pod, pod_level_resources(granted).cloned(), |container| {
        let mut all = granted.spec.iter().flat_map(resizable);
        let same = all.find(|other| other.name == container.name)?;
        Some(same.resources.clone().unwrap_or_default())
    })
}

/// The pod with the resources that its status reports.
pub(crate) fn as_reported(pod: &Pod) -> Pod {
    let status = pod.status.iter().flat_map(|status| {
        let lists = [&status.container_statuses, &status.init_container_statuses];
        lists.into_iter().flatten().flatten()
    });
    let reported: BTreeMap<&str, &ResourceRequirements> = status
        .filter_map(|status| Some((status.name.as_str(), status.resources.as_ref()?)))
        .collect();
    map_resources(pod, super::pod_level::as_reported(pod), |container| {
        let reported = *reported.get(container.name.as_str())?;
        // Resources in a status do not include claims.
        let claims = container.resources.as_ref().and_then(|own| own.claims.clone());
        Some(ResourceRequirements {
            claims,
            ..reported.clone()
        })
    })
}

/// Whether two versions of a pod have different resources.
pub(crate) fn differs(one: &Pod, other: &Pod) -> bool {
    let all = |pod: &Pod| -> BTreeMap<String, ResourceRequirements> {
        let containers = pod.spec.iter().flat_map(resizable);
        containers
            .map(|container| (container.name.clone(), container.resources.clone().unwrap_or_default()))
            .collect()
    };
    pod_level_resources(one) != pod_level_resources(other) || all(one) != all(other)
}

/// The actions that give all running containers their allocated resources.
pub(crate) fn plan(pod: &Pod, observed: &ObservedPod, in_force: &AppliedResources) -> Vec<ResizeAction> {
    let mut steps = Vec::new();
    for container in pod.spec.iter().flat_map(resizable) {
        let seen = observed.running().find(|seen| seen.name == container.name);
        let Some((seen, has)) = seen.and_then(|seen| Some((seen, in_force.containers.get(&seen.id)?))) else {
            continue;
        };
        let (wanted, had) = (container_resources(pod, container, 1), has.to_cri());
        let cpu = (wanted.cpu_shares, wanted.cpu_quota) != (had.cpu_shares, had.cpu_quota);
        let request = |own: Option<&ResourceRequirements>| request_milli(own, "memory");
        let memory = wanted.memory_limit_in_bytes != had.memory_limit_in_bytes
            || request(container.resources.as_ref()) != request(Some(&has.own));
        let (id, name) = (seen.id.clone(), seen.name.clone());
        if (cpu && restarts_for(container, "cpu")) || (memory && restarts_for(container, "memory")) {
            steps.push(ResizeAction::Restart { id, name });
        } else if cpu || memory || container.resources.clone().unwrap_or_default() != has.own {
            steps.push(ResizeAction::Update { id, name });
        }
    }
    steps
}

fn restarts_for(container: &Container, resource: &str) -> bool {
    let mut policies = container.resize_policy.iter().flatten();
    policies.any(|policy| policy.resource_name == resource && policy.restart_policy == "RestartContainer")
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::core::v1::{ContainerResizePolicy, ContainerStatus, PodStatus};
    use api::meta::Quantity;
    use kubelet_base::runtime::model::{ObservedContainer as Seen, ObservedContainerState};

    fn limits(memory: &str) -> ResourceRequirements {
        ResourceRequirements {
            limits: Some([("memory".to_owned(), Quantity(memory.into()))].into()),
            ..Default::default()
        }
    }

    fn pod(memory: &str) -> Pod {
        let container = Container {
            name: "c".into(),
            resources: Some(limits(memory)),
            ..Default::default()
        };
        Pod {
            spec: Some(PodSpec {
                containers: vec![container],
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    fn running() -> ObservedPod {
        let seen = Seen {
            id: "1".into(),
            name: "c".into(),
            state: ObservedContainerState::Running,
            ..Default::default()
        };
        ObservedPod {
            containers: vec![seen],
            ..Default::default()
        }
    }

    fn applied(pod: &Pod) -> AppliedResources {
        let containers = pod.spec.iter().flat_map(resizable);
        let containers = containers.map(|container| ("1".to_owned(), AppliedContainerResources::new(pod, container)));
        AppliedResources {
            containers: containers.collect(),
            pod: None,
        }
    }

    #[test]
    fn only_containers_without_their_own_limit_follow_the_pod_level_limit() {
        let sized = |memory: &str, own: Option<ResourceRequirements>| {
            let mut pod = pod("1");
            let spec = pod.spec.get_or_insert_default();
            (spec.resources, spec.containers[0].resources) = (Some(limits(memory)), own);
            pod
        };
        for (own, updates) in [(None, 1), (Some(limits("16Mi")), 0)] {
            let (before, after) = (sized("32Mi", own.clone()), sized("64Mi", own));
            assert!(differs(&before, &after) && !differs(&before, &with_resources_of(&after, &before)));
            assert_eq!(plan(&before, &running(), &applied(&before)), []);
            assert_eq!(plan(&after, &running(), &applied(&before)).len(), updates);
        }
    }

    #[test]
    fn applied_resources_follow_the_allocation() {
        let in_force = applied(&pod("32Mi"));
        assert!(plan(&pod("32Mi"), &running(), &in_force).is_empty());
        let (id, name) = ("1".to_owned(), "c".to_owned());
        let update = [ResizeAction::Update {
            id: id.clone(),
            name: name.clone(),
        }];
        assert_eq!(plan(&pod("64Mi"), &running(), &in_force), update);
        let mut stubborn = pod("64Mi");
        if let Some(container) = stubborn.spec.as_mut().and_then(|spec| spec.containers.first_mut()) {
            container.resize_policy = Some(vec![ContainerResizePolicy {
                resource_name: "memory".into(),
                restart_policy: "RestartContainer".into(),
            }]);
        }
        let restart = [ResizeAction::Restart { id, name }];
        assert_eq!(plan(&stubborn, &running(), &in_force), restart);
        let before = applied(&stubborn);
        let resources = &mut stubborn.spec.get_or_insert_default().containers[0].resources;
        resources.get_or_insert_default().requests = limits("16Mi").limits;
        assert_eq!(
            plan(&stubborn, &running(), &before),
            restart,
            "only the request changed"
        );
        assert!(plan(&pod("64Mi"), &ObservedPod::default(), &in_force).is_empty());
    }

    #[test]
    fn allocation_is_recovered_from_the_status() {
        let mut wanted = pod("64Mi");
        wanted.status = Some(PodStatus {
            container_statuses: Some(vec![ContainerStatus {
                name: "c".into(),
                resources: Some(limits("32Mi")),
                ..Default::default()
            }]),
            ..Default::default()
        });
        let granted = as_reported(&wanted);
        assert!(differs(&wanted, &granted));
        assert!(!differs(&granted, &pod("32Mi")));
        assert!(!differs(&with_resources_of(&wanted, &pod("32Mi")), &granted));
    }

    #[test]
    fn conditions_exist_only_while_pending_or_failed() {
        let progress = ResizeProgress {
            pending: Some(("Infeasible".into(), "too much".into())),
            error: None,
        };
        let first = progress.conditions(Vec::new(), Some(2), Timestamp::UNIX_EPOCH);
        let again = progress.conditions(first.clone(), Some(2), Timestamp::MAX);
        assert_eq!(first, again, "since when it is so does not change");
        assert_eq!(first.len(), 1);
        assert_eq!(ResizeProgress::default().conditions(first, Some(2), Timestamp::MAX), []);
    }
}
