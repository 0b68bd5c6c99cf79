//! The runtime's view of one pod, without CRI types: the observed input of `kubelet_pods::decide`.

use super::labels;
use super::{CriClient, CriError};
use proto::cri;

/// Sandboxes and containers of one pod, newest first.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ObservedPod {
    /// Newest first.
    pub sandboxes: Vec<ObservedSandbox>,
    /// Newest first.
    pub containers: Vec<ObservedContainer>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct ObservedSandbox {
    pub id: String,
    /// How many sandboxes the pod had before this.
    pub attempt: u32,
    pub ready: bool,
    /// Nanoseconds since 1970.
    pub created_at: i64,
    /// The pod's addresses, the primary one first; empty on the host's network.
    pub ips: Vec<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ObservedContainerState {
    Created,
    Running,
    Exited,
    /// The runtime has lost track of the container.
    #[default]
    Unknown,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct ObservedContainer {
    pub id: String,
    pub name: String,
    /// Empty if built from a status alone.
    pub sandbox_id: String,
    /// How many containers of this name the pod had before.
    pub attempt: u32,
    pub state: ObservedContainerState,
    /// Nanoseconds since 1970.
    pub created_at: i64,
    /// Nanoseconds since 1970; 0 if not started.
    pub started_at: i64,
    /// Nanoseconds since 1970; 0 if not finished.
    pub finished_at: i64,
    /// Valid once the container has exited.
    pub exit_code: i32,
    /// `Completed`, `Error`, `OOMKilled`, `StartError`.
    pub reason: String,
    /// The runtime's explanation, then the termination message.
    pub message: String,
    /// The image by the name that the pod uses.
    pub image: String,
    /// The image by digest or id.
    pub image_ref: String,
    /// The image by id.
    pub image_id: String,
    /// Hash of the container spec that it was created from.
    pub hash: Option<u64>,
    pub log_path: String,
    /// The termination message's file on the host, if there is one.
    pub termination_file: Option<String>,
    /// Whether an empty termination message is replaced by the end of the log.
    pub fallback_to_logs: bool,
    /// Recursively read-only mount points.
    pub read_only_trees: Vec<String>,
    /// UID, GID and groups of the first process, if the runtime reports them.
    pub user: Option<(i64, i64, Vec<i64>)>,
    /// Set by the pod worker: a restart of all containers has made it obsolete, whatever its exit code.
    pub superseded: bool,
}

impl ObservedPod {
    /// By attempt, because the clock may have been set back between two of them.
    fn sort_newest_first(&mut self) {
        self.sandboxes
            .sort_by_key(|sandbox| std::cmp::Reverse((sandbox.attempt, sandbox.created_at)));
        self.containers
            .sort_by_key(|container| std::cmp::Reverse((container.attempt, container.created_at)));
    }

    /// The newest container of that name.
    pub fn container(&self, name: &str) -> Option<&ObservedContainer> {
        self.containers.iter().find(|container| container.name == name)
    }

    /// The sandbox in use: the newest, if it runs.
    pub fn sandbox(&self) -> Option<&ObservedSandbox> {
        self.sandboxes.first().filter(|sandbox| sandbox.ready)
    }

    pub fn running(&self) -> impl Iterator<Item = &ObservedContainer> {
        self.containers
            .iter()
            .filter(|container| container.state == ObservedContainerState::Running)
    }

    /// Whether all of the pod's sandboxes and containers have stopped.
    pub fn is_stopped(&self) -> bool {
        self.running().next().is_none() && self.sandboxes.iter().all(|sandbox| !sandbox.ready)
    }
}

impl CriClient {
    /// Reads a pod's state from the runtime. `previous` saves calls: an exited container and its sandbox never change.
    pub async fn observe(&self, pod_uid: &str, previous: &ObservedPod) -> Result<ObservedPod, CriError> {
        let (sandboxes, containers) =
            tokio::try_join!(self.list_sandboxes(Some(pod_uid)), self.list_containers(Some(pod_uid)))?;
        let mut observed = ObservedPod::default();
        for listed in sandboxes {
            match self.observe_sandbox(&listed, previous).await {
                Ok(sandbox) => observed.sandboxes.push(sandbox),
                Err(error) if error.is_not_found() => {}
                Err(error) => return Err(error),
            }
        }
        for listed in containers {
            match self.observe_container(&listed, previous).await {
                Ok(container) => observed.containers.push(container),
                Err(error) if error.is_not_found() => {}
                Err(error) => return Err(error),
            }
        }
        observed.sort_newest_first();
        Ok(observed)
    }

    async fn observe_sandbox(
        &self,
        listed: &cri::PodSandbox,
        previous: &ObservedPod,
    ) -> Result<ObservedSandbox, CriError> {
        let ready = listed.state == cri::PodSandboxState::SandboxReady as i32;
        let before = previous.sandboxes.iter().find(|sandbox| sandbox.id == listed.id);
        if let Some(before) = before.filter(|before| before.ready == ready && (!ready || !before.ips.is_empty())) {
            return Ok(before.clone());
        }
        let mut ips = Vec::new();
        if ready {
            let status = self.sandbox_status(&listed.id).await?;
            let network = status.network.unwrap_or_default();
            ips.extend(Some(network.ip).filter(|ip| !ip.is_empty()));
            ips.extend(network.additional_ips.into_iter().map(|ip| ip.ip));
        }
        let attempt = listed.metadata.as_ref().map_or(0, |metadata| metadata.attempt);
        Ok(ObservedSandbox {
            id: listed.id.clone(),
            attempt,
            ready,
            created_at: listed.created_at,
            ips,
        })
    }

    async fn observe_container(
        &self,
        listed: &cri::Container,
        previous: &ObservedPod,
    ) -> Result<ObservedContainer, CriError> {
        let state = ObservedContainerState::from_cri(listed.state);
        let before = previous.containers.iter().find(|container| container.id == listed.id);
        if let Some(before) = before.filter(|before| before.state == state && state != ObservedContainerState::Unknown)
        {
            return Ok(before.clone());
        }
        let mut container = ObservedContainer::from_status(self.container_status(&listed.id).await?);
        container.sandbox_id = listed.pod_sandbox_id.clone();
        if container.state == ObservedContainerState::Exited {
            crate::runtime::termination::read_message(&mut container).await;
        }
        Ok(container)
    }
}

impl ObservedContainerState {
    pub fn from_cri(state: i32) -> Self {
        match cri::ContainerState::try_from(state) {
            Ok(cri::ContainerState::ContainerCreated) => Self::Created,
            Ok(cri::ContainerState::ContainerRunning) => Self::Running,
            Ok(cri::ContainerState::ContainerExited) => Self::Exited,
            _ => Self::Unknown,
        }
    }
}

impl ObservedContainer {
    /// Converts a CRI status, which does not include `sandbox_id`.
    pub(crate) fn from_status(status: cri::ContainerStatus) -> Self {
        let annotation = |key: &str| status.annotations.get(key).map(String::as_str);
        let metadata = status.metadata.clone().unwrap_or_default();
        let termination_path = annotation(labels::TERMINATION_PATH).filter(|path| !path.is_empty());
        let termination_file = termination_path.and_then(|path| {
            status
                .mounts
                .iter()
                .find(|mount| mount.container_path == path)
                .map(|mount| mount.host_path.clone())
        });
        let trees = status.mounts.iter().filter(|mount| mount.recursive_read_only);
        let read_only_trees = trees.map(|mount| mount.container_path.clone()).collect();
        let user = status.user.as_ref().and_then(|user| user.linux.as_ref());
        Self {
            name: status
                .labels
                .get(labels::CONTAINER_NAME)
                .cloned()
                .unwrap_or(metadata.name),
            sandbox_id: String::new(),
            attempt: annotation(labels::RESTART_COUNT)
                .and_then(|text| text.parse().ok())
                .unwrap_or(metadata.attempt),
            state: ObservedContainerState::from_cri(status.state),
            created_at: status.created_at,
            started_at: status.started_at,
            finished_at: status.finished_at,
            exit_code: status.exit_code,
            hash: annotation(labels::HASH).and_then(|text| u64::from_str_radix(text, 16).ok()),
            fallback_to_logs: annotation(labels::TERMINATION_POLICY) == Some("FallbackToLogsOnError"),
            termination_file,
            read_only_trees,
            user: user.map(|user| (user.uid, user.gid, user.supplemental_groups.clone())),
            superseded: false,
            image: status.image.map(|image| image.image).unwrap_or_default(),
            image_ref: status.image_ref,
            image_id: status.image_id,
            reason: status.reason,
            message: status.message,
            log_path: status.log_path,
            id: status.id,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latest_attempt_is_current_after_the_clock_was_set_back() {
        let container = |attempt, created_at| ObservedContainer {
            name: "a".into(),
            attempt,
            created_at,
            ..Default::default()
        };
        let mut pod = ObservedPod {
            containers: vec![container(0, 100), container(1, 50)],
            ..Default::default()
        };
        pod.sort_newest_first();
        assert_eq!(pod.container("a").map(|container| container.attempt), Some(1));
    }
}
