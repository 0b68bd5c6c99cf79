//! Generates a pod's status from the runtime's state: phase, container states and related fields. Pure. Conditions are
//! in `conditions`.

use super::decide::{is_stranded, timestamp_from_nanos};
use super::resize::{AppliedResources, ResizeProgress};
use super::restart::should_restart;
use super::{conditions, pod_level, restart_all};
use api::core::v1::{
    Container, ContainerState, ContainerStateRunning, ContainerStateTerminated, ContainerStateWaiting, ContainerStatus,
    ContainerUser, HostIP, LinuxContainerUser, Pod, PodIP, PodSpec, PodStatus, ResourceRequirements, VolumeMountStatus,
};
use api::features::Feature;
use api::meta::Time;
use jiff::Timestamp;
use kubelet_base::runtime::model::{ObservedContainer as Seen, ObservedContainerState, ObservedPod};
use kubelet_base::runtime::resources::{QosClass, is_sidecar, qos};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WaitingState {
    /// `ErrImagePull`, `CrashLoopBackOff`, ...
    pub reason: String,
    pub message: String,
}

pub fn is_terminal(status: &PodStatus) -> bool {
    matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"))
}

/// The IDs of running containers that are ready and started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ContainerReadiness {
    pub ready: BTreeSet<String>,
    pub started: BTreeSet<String>,
}

pub(crate) struct PodStatusInputs<'a> {
    /// The pod with the status that was last written.
    pub pod: &'a Pod,
    pub observed: &'a ObservedPod,
    pub readiness: &'a ContainerReadiness,
    /// Containers that failed to start or are in backoff.
    pub waiting: &'a BTreeMap<String, WaitingState>,
    /// The node's addresses, the primary one first.
    pub host_ips: &'a [String],
    /// When the kubelet first saw the pod.
    pub started: Timestamp,
    /// The reason and message if the kubelet terminates the pod (deadline, eviction), making its phase Failed.
    pub failed: Option<(&'a str, &'a str)>,
    /// Whether the pod has fully stopped and will not be restarted.
    pub over: bool,
    /// The applied resources of running containers.
    pub in_force: &'a AppliedResources,
    pub resizing: &'a ResizeProgress,
    pub now: Timestamp,
}

pub(crate) fn generate(inputs: &PodStatusInputs<'_>) -> PodStatus {
    let pod = inputs.pod;
    let empty = PodSpec::default();
    let spec = pod.spec.as_ref().unwrap_or(&empty);
    let old = pod.status.clone().unwrap_or_default();
    let has_init = spec.init_containers.as_ref().is_some_and(|list| !list.is_empty());
    let builder = ContainerStatusBuilder { inputs, spec };
    let init: Vec<_> = spec
        .init_containers
        .iter()
        .flatten()
        .map(|container| builder.container(container, old.init_container_statuses.as_ref(), "PodInitializing", true))
        .collect();
    let waiting_reason = if has_init {
        "PodInitializing"
    } else {
        "ContainerCreating"
    };
    let main: Vec<_> = spec
        .containers
        .iter()
        .map(|container| builder.container(container, old.container_statuses.as_ref(), waiting_reason, false))
        .collect();
    let ephemeral: Vec<_> = spec
        .ephemeral_containers
        .iter()
        .flatten()
        .map(|container| {
            let plain = Container {
                name: container.name.clone(),
                image: container.image.clone(),
                ..Default::default()
            };
            builder.container(&plain, old.ephemeral_container_statuses.as_ref(), waiting_reason, false)
        })
        .collect();
    // Report Failed only once everything has stopped, so that others do not consider its resources free.
    let failed = inputs.failed.filter(|_| inputs.over);
    let phase = match phase(spec, &init, &main, inputs.over, failed.is_some() || is_failed(&old)) {
        "Pending" if is_stranded(spec, inputs.observed) => "Failed",
        phase => phase,
    };
    let ips = pod_ips(
        spec,
        inputs,
        &old,
        inputs.over && matches!(phase, "Succeeded" | "Failed"),
    );
    let mut status = PodStatus {
        phase: Some(phase.to_owned()),
        observed_generation: pod.metadata.generation,
        conditions: old.conditions.clone(),
        reason: failed.map(|(reason, _)| reason.to_owned()).or(old.reason.clone()),
        message: failed.map(|(_, message)| message.to_owned()).or(old.message.clone()),
        host_ip: inputs.host_ips.first().cloned(),
        host_ips: Some(inputs.host_ips.iter().map(|ip| HostIP { ip: ip.clone() }).collect()),
        pod_ip: ips.first().cloned(),
        pod_ips: (!ips.is_empty()).then(|| ips.iter().map(|ip| PodIP { ip: ip.clone() }).collect()),
        qos_class: Some(qos(pod).as_str().to_owned()),
        start_time: old.start_time.clone().or(Some(Time(inputs.started))),
        init_container_statuses: (!init.is_empty()).then_some(init),
        container_statuses: (!main.is_empty()).then_some(main),
        ephemeral_container_statuses: (!ephemeral.is_empty()).then_some(ephemeral),
        ..old
    };
    let sandbox_ready = inputs
        .observed
        .sandbox()
        .is_some_and(|sandbox| spec.host_network == Some(true) || !sandbox.ips.is_empty());
    let generation = pod.metadata.generation;
    let all = conditions::generate(spec, &status, sandbox_ready, generation, inputs.now);
    status.conditions = Some(inputs.resizing.conditions(all, generation, inputs.now));
    if restart_all::has_rule(pod) {
        let is_restarting = restart_all::is_in_progress(pod, inputs.observed);
        conditions::set_restarting_condition(&mut status, is_restarting, inputs.now);
    }
    // Clients show a waiting container's reason instead of the pod's.
    let mut containers = status
        .init_container_statuses
        .iter()
        .chain(&status.container_statuses)
        .flatten();
    let has_run = |container: &ContainerStatus| {
        container.container_id.is_some() || terminated(container).is_some() || container.restart_count > 0
    };
    if inputs.over && status.reason.as_deref() == Some("Evicted") && !containers.any(has_run) {
        status.init_container_statuses = None;
        status.container_statuses = None;
    }
    let has_totals = Feature::InPlacePodLevelResourcesVerticalScaling.enabled();
    status.allocated_resources = pod_level::effective(pod).requests.filter(|_| has_totals);
    status.resources = has_totals.then(|| pod_level::effective(inputs.in_force.pod.as_deref().unwrap_or(pod)));
    status
}

/// Sorts by name, as upstream does, because scripts select a container by its index. Init containers keep their order.
pub(crate) fn sort_containers(status: &mut PodStatus) {
    let lists = [&mut status.container_statuses, &mut status.ephemeral_container_statuses];
    for list in lists.into_iter().flatten() {
        list.sort_by(|a, b| a.name.cmp(&b.name));
    }
}

fn is_failed(old: &PodStatus) -> bool {
    old.phase.as_deref() == Some("Failed")
}

/// Once the sandbox is gone, another pod can get its IPs. Only a finished pod still shows them, because NetworkPolicies
/// and Services ignore such a pod.
fn pod_ips(spec: &PodSpec, inputs: &PodStatusInputs<'_>, old: &PodStatus, is_finished: bool) -> Vec<String> {
    if spec.host_network == Some(true) {
        return match inputs.observed.sandboxes.is_empty() && old.pod_ip.is_none() {
            true => Vec::new(),
            false => inputs.host_ips.to_vec(),
        };
    }
    match inputs.observed.sandbox() {
        Some(sandbox) if !sandbox.ips.is_empty() => sandbox.ips.clone(),
        _ if is_finished => old.pod_ips.iter().flatten().map(|ip| ip.ip.clone()).collect(),
        _ => Vec::new(),
    }
}

struct ContainerStatusBuilder<'a> {
    inputs: &'a PodStatusInputs<'a>,
    spec: &'a PodSpec,
}

impl ContainerStatusBuilder<'_> {
    fn container(
        &self,
        container: &Container,
        old: Option<&Vec<ContainerStatus>>,
        waiting_reason: &str,
        init: bool,
    ) -> ContainerStatus {
        let name = container.name.as_str();
        let old = old.into_iter().flatten().find(|status| status.name == name);
        let mut all = self.inputs.observed.containers.iter().filter(|seen| seen.name == name);
        let mut status = match all.next() {
            Some(seen) => self.observed_status(container, seen, all.next(), old),
            None => self.missing_status(container, old, waiting_reason),
        };
        self.apply_waiting(container, &mut status, init);
        let is_superseded = self.inputs.observed.container(name).is_some_and(|seen| seen.superseded);
        if is_superseded && terminated(&status).is_some() && !self.inputs.over {
            let waiting = self.inputs.waiting.get(name).cloned().unwrap_or_else(|| WaitingState {
                reason: restart_all::WAITING_REASON.into(),
                message: "The container is restarted with all containers of its pod".into(),
            });
            set_waiting(&mut status, &waiting);
        }
        let id = self
            .inputs
            .observed
            .container(name)
            .map(|seen| seen.id.as_str())
            .unwrap_or_default();
        let running = status.state.as_ref().is_some_and(|state| state.running.is_some());
        let succeeded = terminated(&status).is_some_and(|ended| ended.exit_code == 0);
        let once = init && !is_sidecar(container);
        status.ready = if once {
            succeeded
        } else {
            running && self.inputs.readiness.ready.contains(id)
        };
        status.started = Some(running && (once || self.inputs.readiness.started.contains(id)));
        status
    }

    fn observed_status(
        &self,
        container: &Container,
        seen: &Seen,
        before: Option<&Seen>,
        old: Option<&ContainerStatus>,
    ) -> ContainerStatus {
        let resources = container.resources.as_ref();
        // A container that does not run shows what it would start with.
        let unset = ResourceRequirements::default();
        let applied = self
            .inputs
            .in_force
            .containers
            .get(&seen.id)
            .map(|applied| match seen.state {
                ObservedContainerState::Running => &applied.own,
                _ => resources.unwrap_or(&unset),
            });
        ContainerStatus {
            name: container.name.clone(),
            state: Some(state(seen)),
            last_state: match before {
                Some(before) => Some(state(before)),
                None if seen.attempt > 0 => old.and_then(|old| old.last_state.clone()),
                None => None,
            },
            restart_count: seen.attempt as i32,
            image: if seen.image.is_empty() {
                container.image.clone().unwrap_or_default()
            } else {
                seen.image.clone()
            },
            image_id: seen.image_ref.clone(),
            container_id: Some(format!("containerd://{}", seen.id)),
            allocated_resources: resources.and_then(|resources| resources.requests.clone()),
            resources: applied.or(resources).map(|resources| ResourceRequirements {
                limits: resources.limits.clone(),
                requests: resources.requests.clone(),
                ..Default::default()
            }),
            user: seen.user.as_ref().map(|(uid, gid, groups)| ContainerUser {
                linux: Some(LinuxContainerUser {
                    uid: *uid,
                    gid: *gid,
                    supplemental_groups: Some(groups.clone()),
                }),
            }),
            volume_mounts: mount_statuses(container, &seen.read_only_trees),
            ..Default::default()
        }
    }

    /// For a container that the runtime does not have: not created yet, or lost.
    fn missing_status(
        &self,
        container: &Container,
        old: Option<&ContainerStatus>,
        waiting_reason: &str,
    ) -> ContainerStatus {
        let waiting = ContainerStateWaiting {
            reason: Some(waiting_reason.to_owned()),
            message: None,
        };
        let mut status = ContainerStatus {
            name: container.name.clone(),
            image: container.image.clone().unwrap_or_default(),
            state: Some(ContainerState {
                waiting: Some(waiting),
                ..Default::default()
            }),
            volume_mounts: mount_statuses(container, &[]),
            ..Default::default()
        };
        let Some(old) = old else { return status };
        if terminated(old).is_some() {
            return old.clone();
        }
        status.restart_count = old.restart_count;
        status.last_state = old.last_state.clone();
        if old.state.as_ref().is_some_and(|state| state.running.is_some()) {
            let lost = ContainerStateTerminated {
                exit_code: 137,
                reason: Some("ContainerStatusUnknown".into()),
                message: Some(
                    "The container could not be located when the pod was deleted.  The container used to be Running"
                        .into(),
                ),
                ..Default::default()
            };
            let lost = ContainerState {
                terminated: Some(lost),
                ..Default::default()
            };
            if self.inputs.over {
                status.state = Some(lost);
            } else {
                status.restart_count += 1;
                status.last_state = Some(lost);
            }
        }
        status
    }

    /// A container that will restart but cannot yet is reported as waiting.
    fn apply_waiting(&self, container: &Container, status: &mut ContainerStatus, init: bool) {
        let Some(waiting) = self.inputs.waiting.get(&container.name) else {
            return;
        };
        let state = status.state.get_or_insert_default();
        if state.running.is_some() || self.inputs.over {
            return;
        }
        let passed = |ended: &ContainerStateTerminated| init && !is_sidecar(container) && ended.exit_code == 0;
        let done =
            |ended: &ContainerStateTerminated| passed(ended) || !should_restart(self.spec, container, ended.exit_code);
        if state.terminated.as_ref().is_some_and(done) {
            return;
        }
        set_waiting(status, waiting);
    }
}

/// Makes a container wait, with its termination as the last state.
fn set_waiting(status: &mut ContainerStatus, waiting: &WaitingState) {
    if terminated(status).is_some() {
        status.last_state = status.state.take();
    }
    let waiting = ContainerStateWaiting {
        reason: Some(waiting.reason.clone()),
        message: Some(waiting.message.clone()),
    };
    status.state = Some(ContainerState {
        waiting: Some(waiting),
        ..Default::default()
    });
}

/// `trees` are the recursively read-only mount points.
fn mount_statuses(container: &Container, trees: &[String]) -> Option<Vec<VolumeMountStatus>> {
    let mounts = container.volume_mounts.as_ref()?;
    let status = |mount: &api::core::v1::VolumeMount| VolumeMountStatus {
        volume_status: None,
        name: mount.name.clone(),
        mount_path: mount.mount_path.clone(),
        read_only: mount.read_only.filter(|read_only| *read_only),
        recursive_read_only: (mount.read_only == Some(true)).then(|| {
            let is_tree = trees.contains(&mount.mount_path);
            if is_tree { "Enabled" } else { "Disabled" }.to_owned()
        }),
    };
    Some(mounts.iter().map(status).collect())
}

fn state(seen: &Seen) -> ContainerState {
    let time = |nanoseconds: i64| timestamp_from_nanos(nanoseconds).map(Time);
    match seen.state {
        ObservedContainerState::Running => {
            let running = ContainerStateRunning {
                started_at: time(seen.started_at),
            };
            ContainerState {
                running: Some(running),
                ..Default::default()
            }
        }
        ObservedContainerState::Exited => {
            let terminated = ContainerStateTerminated {
                exit_code: seen.exit_code,
                reason: Some(seen.reason.clone()).filter(|reason| !reason.is_empty()),
                message: Some(seen.message.clone()).filter(|message| !message.is_empty()),
                // A container that never started gets the Unix epoch, for clients that assume the field is set.
                started_at: time(seen.started_at).or(Some(Time(Timestamp::UNIX_EPOCH))),
                finished_at: time(seen.finished_at),
                container_id: Some(format!("containerd://{}", seen.id)),
                ..Default::default()
            };
            ContainerState {
                terminated: Some(terminated),
                ..Default::default()
            }
        }
        ObservedContainerState::Created | ObservedContainerState::Unknown => {
            let waiting = ContainerStateWaiting {
                reason: Some("ContainerCreating".into()),
                message: None,
            };
            ContainerState {
                waiting: Some(waiting),
                ..Default::default()
            }
        }
    }
}

fn terminated(status: &ContainerStatus) -> Option<&ContainerStateTerminated> {
    status.state.as_ref()?.terminated.as_ref()
}

/// The pod's phase from its container states. A running sidecar keeps the pod from finishing.
fn phase(spec: &PodSpec, init: &[ContainerStatus], main: &[ContainerStatus], over: bool, failed: bool) -> &'static str {
    if failed {
        return "Failed";
    }
    let (mut pending_init, mut running) = (false, 0);
    for (container, status) in spec.init_containers.iter().flatten().zip(init) {
        let state = status.state.clone().unwrap_or_default();
        if is_sidecar(container) {
            running += usize::from(state.running.is_some());
            pending_init |= status.started != Some(true) && !over;
            continue;
        }
        match state.terminated {
            Some(ended) if ended.exit_code != 0 && (over || !should_restart(spec, container, ended.exit_code)) => {
                return "Failed";
            }
            Some(ended) if ended.exit_code == 0 => {}
            _ => pending_init = true,
        }
    }
    let (mut has_started, mut waiting, mut stopped, mut succeeded, mut again) = (false, 0, 0, 0, 0);
    for (container, status) in spec.containers.iter().zip(main) {
        let state = status.state.clone().unwrap_or_default();
        if state.running.is_some() {
            running += 1;
            has_started = true;
        } else if let Some(ended) = state.terminated {
            stopped += 1;
            succeeded += usize::from(ended.exit_code == 0);
            again += usize::from(should_restart(spec, container, ended.exit_code));
        } else if status.last_state.as_ref().is_some_and(|last| last.terminated.is_some()) {
            stopped += 1;
            again += 1;
        } else {
            waiting += 1;
        }
    }
    has_started |= stopped > 0;
    match () {
        () if over && waiting == 0 && stopped > 0 && stopped == succeeded => "Succeeded",
        () if over => "Failed",
        () if pending_init && !has_started => "Pending",
        () if waiting > 0 => "Pending",
        () if running > 0 || again > 0 => "Running",
        () if stopped == 0 => "Pending",
        () if stopped == succeeded => "Succeeded",
        () => "Failed",
    }
}

/// The status of a rejected pod. It has no container statuses, so that clients show the reason.
pub(crate) fn rejected(
    old: PodStatus,
    generation: Option<i64>,
    qos: QosClass,
    seen: Timestamp,
    (reason, message): (&str, &str),
) -> PodStatus {
    PodStatus {
        start_time: old.start_time.clone().or(Some(Time(seen))),
        phase: Some("Failed".into()),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        observed_generation: generation,
        // It is immutable, and that of a truncated spec can differ.
        qos_class: old.qos_class.clone().or_else(|| Some(qos.as_str().to_owned())),
        ..old
    }
}

#[cfg(test)]
#[path = "status_tests.rs"]
mod tests;
