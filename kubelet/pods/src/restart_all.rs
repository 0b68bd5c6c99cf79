//! The `RestartAllContainers` action: all containers of a pod are killed, and the pod starts again from its first init
//! container in the same sandbox.
//!
//! The old containers are marked as superseded instead of removed, which keeps their logs and restart counts. Their
//! IDs are stored before any is killed, so a restarted kubelet completes the action, and their exit codes never
//! trigger another one.

use super::restart::{RESTART_ALL, matching_action};
use super::worker::PodWorker;
use api::core::v1::Pod;
use kubelet_base::runtime::model::{ObservedContainerState, ObservedPod};
use kubelet_base::runtime::resources::all_containers;
use kubelet_base::state_file;
use std::collections::BTreeSet;

/// In a pod's directory.
const SUPERSEDED_FILE: &str = "superseded.json";
/// The pod condition.
pub(super) const CONDITION: &str = "AllContainersRestarting";
/// The waiting reason of a container until it is started again.
pub(super) const WAITING_REASON: &str = "RestartingAllContainers";

pub(super) fn has_rule(pod: &Pod) -> bool {
    let mut rules = all_containers(pod).flat_map(|container| container.restart_policy_rules.iter().flatten());
    rules.any(|rule| rule.action == RESTART_ALL)
}

/// Whether containers have been superseded and none has been started since.
pub(super) fn is_in_progress(pod: &Pod, observed: &ObservedPod) -> bool {
    let mut newest = all_containers(pod)
        .filter_map(|it| observed.container(&it.name))
        .peekable();
    newest.peek().is_some() && newest.all(|seen| seen.superseded)
}

/// The name and exit code of a container whose exit restarts all.
fn trigger<'a>(pod: &'a Pod, observed: &ObservedPod) -> Option<(&'a str, i32)> {
    all_containers(pod).find_map(|container| {
        let seen = observed.container(&container.name)?;
        let has_exited = seen.state == ObservedContainerState::Exited && !seen.superseded;
        (has_exited && matching_action(container, seen.exit_code) == Some(RESTART_ALL))
            .then_some((container.name.as_str(), seen.exit_code))
    })
}

impl PodWorker {
    /// Marks the observed containers that a restart of all has superseded.
    pub(super) fn mark_superseded(&mut self) {
        if !has_rule(&self.pod) {
            return;
        }
        let file = self.deps.volumes.pod_directory(&self.uid()).join(SUPERSEDED_FILE);
        let ids: BTreeSet<String> = state_file::read(&file);
        for seen in &mut self.observed.containers {
            seen.superseded = ids.contains(&seen.id);
        }
    }

    /// Supersedes all containers, except ephemeral ones, if one has exited with a matching code.
    pub(super) fn restart_all_if_triggered(&mut self) -> std::io::Result<()> {
        let Some((name, code)) = trigger(&self.pod, &self.observed) else {
            return Ok(());
        };
        let own = self.observed.containers.iter();
        let own = own.filter(|seen| self.container_named(&seen.name).is_some());
        let ids: BTreeSet<&String> = own.map(|seen| &seen.id).collect();
        let directory = self.deps.volumes.pod_directory(&self.uid());
        std::fs::create_dir_all(&directory)?;
        state_file::write(&directory.join(SUPERSEDED_FILE), &ids)?;
        let message = format!("Container {name} exited with code {code}; restarting all containers");
        self.record_container_event(name, WAITING_REASON, &message);
        self.mark_superseded();
        Ok(())
    }
}
