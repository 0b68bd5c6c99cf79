//! Holds a pod's last reported status. The worker reports the whole status; probes update readiness directly, so that
//! traffic follows it even while the worker is busy.

use super::conditions;
use super::own_status::is_up_to_date;
use super::probes::ProbeResults;
use super::status_writer::PodStatusWriter;
use crate::manifests::mirrors::MirrorPodManager;
use crate::pods_api::PodsApi;
use api::core::v1::{Pod, PodStatus};
use jiff::Timestamp;
use kubelet_base::pod_source;
use kubelet_base::runtime::resources::is_sidecar;
use parking_lot::Mutex;
use std::sync::Arc;

struct LastReport {
    /// The pod's object at that time.
    pod: Arc<Pod>,
    status: PodStatus,
}

pub(super) struct StatusReporter {
    statuses: Arc<PodStatusWriter>,
    mirrors: Arc<MirrorPodManager>,
    pods_api: Arc<PodsApi>,
    pub(super) board: ProbeResults,
    last: Mutex<Option<LastReport>>,
}

impl StatusReporter {
    pub(super) fn new(statuses: Arc<PodStatusWriter>, mirrors: Arc<MirrorPodManager>, pods_api: Arc<PodsApi>) -> Self {
        Self {
            statuses,
            mirrors,
            pods_api,
            board: ProbeResults::default(),
            last: Mutex::default(),
        }
    }

    pub(super) fn last_status(&self) -> Option<PodStatus> {
        self.last.lock().as_ref().map(|last| last.status.clone())
    }

    /// Submits a status if it changed or the stored one was overwritten.
    pub(super) fn report(&self, pod: &Arc<Pod>, status: PodStatus) {
        let theirs = pod.status.as_ref();
        let mut last = self.last.lock();
        let is_wanting = match last.as_ref().filter(|last| last.status == status) {
            // Writes come back through the watch later, so an unchanged object says nothing about them.
            Some(last) => {
                let is_newer = last.pod.metadata.resource_version != pod.metadata.resource_version;
                is_newer && theirs.is_none_or(|theirs| !is_up_to_date(&status, theirs))
            }
            None => theirs != Some(&status),
        };
        if is_wanting {
            self.submit(pod, status.clone());
        } else if last.as_ref().is_none_or(|last| !Arc::ptr_eq(&last.pod, pod)) {
            self.pods_api.set(&with_status(pod, status.clone()));
        }
        *last = Some(LastReport {
            pod: pod.clone(),
            status,
        });
        drop(last);
        // Probe results may have changed since the status was generated.
        self.probes_changed();
    }

    /// Reports container readiness if it changed.
    pub(super) fn probes_changed(&self) {
        let mut last = self.last.lock();
        if let Some(last) = last.as_mut()
            && let Some(status) = with_readiness(&last.pod, &last.status, &self.board, Timestamp::now())
        {
            self.submit(&last.pod, status.clone());
            last.status = status;
        }
    }

    fn submit(&self, pod: &Pod, status: PodStatus) {
        let pod = with_status(pod, status);
        self.pods_api.set(&pod);
        match pod_source::is_static(&pod) {
            true => self.mirrors.report_status(pod),
            false => self.statuses.set(pod),
        }
    }
}

pub(super) fn with_status(pod: &Pod, status: PodStatus) -> Pod {
    Pod {
        metadata: pod.metadata.clone(),
        spec: pod.spec.clone(),
        status: Some(status),
    }
}

/// The status with current probe results; `None` if nothing changed.
fn with_readiness(pod: &Pod, status: &PodStatus, results: &ProbeResults, now: Timestamp) -> Option<PodStatus> {
    let spec = pod.spec.as_ref()?;
    let is_once = |name: &str| {
        let mut init = spec.init_containers.iter().flatten();
        init.any(|container| container.name == name && !is_sidecar(container))
    };
    let mut changes = Vec::new();
    for container in [&status.container_statuses, &status.init_container_statuses]
        .into_iter()
        .flatten()
        .flatten()
    {
        let runs = container.state.as_ref().is_some_and(|state| state.running.is_some());
        let id = container.container_id.as_deref().and_then(|id| id.split_once("://"));
        let Some((_, id)) = id.filter(|_| runs && !is_once(&container.name)) else {
            continue;
        };
        if let Some((started, ready)) = results.started_and_ready(id)
            && (container.started, container.ready) != (Some(started), ready)
        {
            changes.push((container.name.clone(), started, ready));
        }
    }
    if changes.is_empty() {
        return None;
    }
    let mut status = status.clone();
    let lists = [&mut status.container_statuses, &mut status.init_container_statuses];
    for container in lists.into_iter().flatten().flatten() {
        if let Some((_, started, ready)) = changes.iter().find(|(name, ..)| *name == container.name) {
            (container.started, container.ready) = (Some(*started), *ready);
        }
    }
    let mut conditions = status.conditions.iter().flatten();
    let has_sandbox = conditions.any(|it| it.type_ == "PodReadyToStartContainers" && it.status == "True");
    let all = conditions::generate(spec, &status, has_sandbox, pod.metadata.generation, now);
    status.conditions = Some(all);
    Some(status)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::probes::ProbeKind;

    #[test]
    fn only_changed_running_containers_are_reported() -> anyhow::Result<()> {
        let container = |name: &str, state: &str, ready: bool| {
            serde_json::json!({"name": name, "ready": ready, "started": true, "containerID": format!("containerd://id-{name}"), "state": {state: {}},
                "image": "", "imageID": "", "restartCount": 0})
        };
        let pod = serde_json::json!({"metadata": {"name": "p"},
            "spec": {"containers": [{"name": "a"}, {"name": "b"}], "initContainers": [{"name": "once"}]},
            "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}, {"type": "Own", "status": "True"}],
                "initContainerStatuses": [container("once", "running", false)],
                "containerStatuses": [container("a", "running", true), container("b", "running", true)]}});
        let mut pod: Pod = api::Object::from_value(pod)?;
        let now = Timestamp::UNIX_EPOCH;
        let results = |a: Option<bool>| {
            let results = ProbeResults::default();
            results.set("id-once", ProbeKind::Readiness, Some(false));
            results.set("id-a", ProbeKind::Readiness, a);
            results
        };
        let readiness = |pod: &Pod, results: &ProbeResults| {
            let status = pod.status.as_ref()?;
            with_readiness(pod, status, results, now)
        };
        assert_eq!(
            readiness(&pod, &results(Some(true))),
            None,
            "what has no probe stays as it is"
        );
        pod.status = readiness(&pod, &results(None));
        let status = pod.status.clone().unwrap_or_default();
        let shown: Vec<bool> = status.container_statuses.iter().flatten().map(|it| it.ready).collect();
        assert_eq!(shown, [false, true]);
        let conditions = status.conditions.unwrap_or_default();
        let of = |kind: &str| {
            conditions
                .iter()
                .find(|it| it.type_ == kind)
                .map(|it| it.status.as_str())
        };
        assert_eq!(
            (of("Ready"), of("ContainersReady"), of("Own")),
            (Some("False"), Some("False"), Some("True"))
        );
        assert_eq!(readiness(&pod, &results(Some(false))), None);
        Ok(())
    }
}
