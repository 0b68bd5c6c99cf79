//! In-place resize: allocates changed resources to a running pod and applies them through the runtime. `resize` does
//! the planning.

use super::decide::{ContainerRole, ContainerToKill, ContainerToStart};
use super::resize::{self, AppliedContainerResources, ResizeAction};
use super::worker::PodWorker;
use api::Object as _;
use api::core::v1::Pod;
use kubelet_base::cluster::EventKind;
use kubelet_base::runtime::resources::{container_resources, pod_totals};
use std::path::Path;
use std::sync::Arc;

impl PodWorker {
    /// Records the pod's allocated resources.
    pub(super) fn set_allocated(&mut self, granted: Arc<Pod>) {
        self.granted = Some(granted.clone());
        self.pod = granted;
    }

    /// Moves the allocated resources, then the applied ones, towards the pod's spec.
    pub(super) async fn resize(&mut self) {
        self.record_adopted_resources();
        let applied = self.in_force.pod.get_or_insert_with(|| self.pod.clone()).clone();
        self.allocate_resize();
        let steps = resize::plan(&self.pod, &self.observed, &self.in_force);
        if steps.is_empty() && !resize::differs(&applied, &self.pod) && self.resizing.error.is_none() {
            return;
        }
        let error = self.apply_resize(&applied, steps).await.err();
        match &error {
            Some(error) if self.resizing.error.is_none() => {
                self.record_sync_error("resize", error);
                self.record_warning("ResizeError", &format!("Pod resize error: {error}"));
            }
            Some(_) => {}
            None => {
                self.in_force.pod = Some(self.pod.clone());
                self.record_resize_event("ResizeCompleted", "completed");
            }
        }
        self.resizing.error = error;
    }

    fn allocate_resize(&mut self) {
        let before = self.resizing.pending.take();
        if !resize::differs(&self.wanted, &self.pod) {
            if before.is_some() {
                self.deps.admission.deferred.lock().withdraw(self.pod.uid());
            }
            return;
        }
        let admitted = match self.deps.pinning.allows_resize(&self.pod, &self.wanted) {
            true => self.deps.admission.admit_resize(&self.pod, &self.wanted),
            false => Err((
                "Infeasible".to_owned(),
                "Exclusive CPUs and pinned memory cannot be resized".to_owned(),
            )),
        };
        match admitted {
            Ok(()) => {
                self.set_allocated(self.wanted.clone());
                self.record_resize_event("ResizeStarted", "started");
            }
            Err((reason, message)) => {
                if before.is_none_or(|(before, _)| before != reason) {
                    self.record_warning(&format!("Resize{reason}"), &format!("Pod resize {reason}: {message}"));
                }
                self.resizing.pending = Some((reason, message));
            }
        }
    }

    fn record_resize_event(&self, reason: &str, progress: &str) {
        let generation = self.pod.metadata.generation.unwrap_or_default();
        let message = format!("Pod resize {progress}: generation {generation}");
        self.deps.cluster.event(&self.pod, EventKind::Normal, reason, &message);
    }

    /// Raises the limits of the pod's cgroup, resizes the containers, then lowers the limits. `applied` is the pod
    /// before the resize.
    async fn apply_resize(&mut self, applied: &Arc<Pod>, steps: Vec<ResizeAction>) -> Result<(), String> {
        // Stopping a container frees its memory.
        if !steps.iter().any(|step| matches!(step, ResizeAction::Restart { .. })) {
            let (old, new) = (pod_totals(applied).memory_limit, pod_totals(&self.pod).memory_limit);
            let cgroup = self.deps.cgroups.pod_path(&self.pod);
            self.check_memory_limit("pod", &cgroup, old.unwrap_or(0), new.unwrap_or(0))?;
        }
        // This can fail while a container still has the higher limit of an unfinished resize; the last step decides.
        if let Err(error) = self.resize_pod_cgroup(Some(applied)).await {
            tracing::debug!(error, "cannot raise the limits of a pod's cgroup");
        }
        let mut kills = Vec::new();
        let mut error = None;
        for step in steps {
            match step {
                ResizeAction::Restart { id, name } => {
                    let message = format!("Container {name} resize requires restart");
                    kills.push(ContainerToKill {
                        id,
                        name,
                        message,
                        grace: None,
                    });
                }
                ResizeAction::Update { id, name } => {
                    error = self.update_container_resources(&id, &name).await.err().or(error)
                }
            }
        }
        self.kill_containers(&kills).await;
        if error.is_none() {
            error = self.resize_pod_cgroup(None).await.err();
        }
        // Restart immediately: otherwise a container that exits with 0 on SIGTERM would count as completed.
        for kill in &kills {
            if let Some(start) = self.replacement_for(kill) {
                self.start_container(&start).await;
            }
        }
        // The status that reports the resize as complete must show the new containers.
        if !kills.is_empty() {
            self.observe().await.map_err(|error| error.to_string())?;
        }
        error.map_or(Ok(()), Err)
    }

    /// Refuses to lower a memory limit below the usage, which would cause an OOM kill. Zero means no limit.
    fn check_memory_limit(&self, owner: &str, cgroup: &Path, old: i64, new: i64) -> Result<(), String> {
        let is_lowered = new > 0 && (old == 0 || new < old);
        match is_lowered.then(|| self.deps.cgroups.memory_in_use(cgroup)) {
            Some(usage) if usage >= new => Err(format!(
                "cannot decrease memory limits: attempting to set {owner} memory limit ({new}) below current usage ({usage})"
            )),
            _ => Ok(()),
        }
    }

    /// The replacement of a container that was stopped for a resize.
    fn replacement_for(&self, stopped: &ContainerToKill) -> Option<ContainerToStart> {
        let seen = self.observed.containers.iter().find(|seen| seen.id == stopped.id)?;
        let spec = self.pod.spec.as_ref()?;
        let is_main = spec.containers.iter().any(|container| container.name == stopped.name);
        Some(ContainerToStart {
            role: if is_main {
                ContainerRole::Main
            } else {
                ContainerRole::Sidecar
            },
            name: stopped.name.clone(),
            attempt: seen.attempt + 1,
        })
    }

    /// Containers that predate this kubelet have the resources in their status, which are the allocated ones.
    fn record_adopted_resources(&mut self) {
        let observed = &self.observed;
        self.in_force
            .containers
            .retain(|id, _| observed.containers.iter().any(|seen| seen.id == *id));
        for seen in self.observed.running() {
            if self.in_force.containers.contains_key(&seen.id) {
                continue;
            }
            if let Some(container) = self.container_named(&seen.name) {
                let resources = AppliedContainerResources::new(&self.pod, container);
                self.in_force.containers.insert(seen.id.clone(), resources);
            }
        }
    }

    async fn update_container_resources(&mut self, id: &str, name: &str) -> Result<(), String> {
        let Some(container) = self.container_named(name).cloned() else {
            return Ok(());
        };
        let mut linux = container_resources(&self.pod, &container, self.deps.node.memory);
        self.apply_node_policies(&container, &mut linux);
        let cgroups = &self.deps.cgroups;
        let (owner, cgroup) = (
            format!("container \"{name}\""),
            cgroups.container_path(&cgroups.pod_path(&self.pod), id),
        );
        let old = self
            .in_force
            .containers
            .get(id)
            .map_or(0, |old| old.to_cri().memory_limit_in_bytes);
        self.check_memory_limit(&owner, &cgroup, old, linux.memory_limit_in_bytes)?;
        let updated = self.deps.runtime.update_container_resources(id, linux).await;
        updated.map_err(|error| format!("failed to resize {owner}: {error}"))?;
        let applied = AppliedContainerResources::new(&self.pod, &container);
        self.in_force.containers.insert(id.to_owned(), applied);
        Ok(())
    }

    /// Sets the limits of the pod's cgroup, but not below those of `before` while its containers still have those.
    async fn resize_pod_cgroup(&self, before: Option<&Arc<Pod>>) -> Result<(), String> {
        let (cgroups, pod, before) = (self.deps.cgroups.clone(), self.pod.clone(), before.cloned());
        let limit = self.deps.node.pod_pids_limit;
        let sized = tokio::task::spawn_blocking(move || cgroups.resize_pod(&pod, before.as_deref(), limit)).await;
        let sized = sized.map_err(|error| error.to_string())?;
        sized
            .map(drop)
            .map_err(|error| format!("failed to resize the pod: {error}"))
    }
}
