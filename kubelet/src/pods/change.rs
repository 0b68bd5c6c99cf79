//! Grants changed resources to a running pod and has the runtime put them in force. What that means is decided in `resize`.

use super::decide::{Kill, Role, Start};
use super::resize::{self, Step};
use super::worker::Worker;
use crate::runtime::resources::container_resources;
use api::core::v1::Pod;
use std::sync::Arc;

impl Worker {
    /// From now on the pod has these resources; it is counted with them.
    pub(super) fn grant(&mut self, granted: Arc<Pod>) {
        self.granted = Some(granted.clone());
        self.pod = granted;
    }

    /// Brings what is granted, then what is in force, nearer to what the pod's object asks for.
    pub(super) async fn resize(&mut self) {
        self.note_adopted();
        if resize::differs(&self.wanted, &self.pod) {
            match self.equipment.admission.regrant(&self.wanted) {
                Ok(()) => {
                    self.resizing.pending = None;
                    let before = self.pod.clone();
                    self.grant(self.wanted.clone());
                    self.size_pod(Some(&before)).await;
                }
                Err(pending) => self.resizing.pending = Some(pending),
            }
        } else {
            self.resizing.pending = None;
        }
        let steps = resize::plan(&self.pod, &self.observed, &self.in_force);
        if steps.is_empty() {
            self.resizing.error = None;
            return;
        }
        let mut kills = Vec::new();
        let mut error = None;
        for step in steps {
            match step {
                Step::Restart { id, name } => {
                    let message = format!("Container {name} resize requires restart");
                    kills.push(Kill {
                        id,
                        name,
                        message,
                        grace: None,
                    });
                }
                Step::Update { id, name } => error = self.update(&id, &name).await.err().or(error),
            }
        }
        self.stop_some(&kills).await;
        self.size_pod(None).await;
        // At once: a program that ends well when it is asked to would count as done otherwise.
        for kill in &kills {
            if let Some(start) = self.successor(kill) {
                self.start(&start).await;
            }
        }
        self.resizing.error = error;
    }

    /// What takes the place of a container that was stopped for its new resources.
    fn successor(&self, stopped: &Kill) -> Option<Start> {
        let seen = self.observed.containers.iter().find(|seen| seen.id == stopped.id)?;
        let spec = self.pod.spec.as_ref()?;
        let is_main = spec.containers.iter().any(|container| container.name == stopped.name);
        Some(Start {
            role: if is_main { Role::Main } else { Role::Sidecar },
            name: stopped.name.clone(),
            attempt: seen.attempt + 1,
        })
    }

    /// Containers that ran before this kubelet did have what the status says, which is what was granted to them.
    fn note_adopted(&mut self) {
        let observed = &self.observed;
        self.in_force
            .retain(|id, _| observed.containers.iter().any(|seen| seen.id == *id));
        for seen in self.observed.running() {
            if self.in_force.contains_key(&seen.id) {
                continue;
            }
            if let Some(container) = self.container_named(&seen.name) {
                let resources = container.resources.clone().unwrap_or_default();
                self.in_force.insert(seen.id.clone(), resources);
            }
        }
    }

    async fn update(&mut self, id: &str, name: &str) -> Result<(), String> {
        let Some(container) = self.container_named(name).cloned() else {
            return Ok(());
        };
        let linux = container_resources(&self.pod, &container, self.equipment.node.memory);
        let failed = |error: &dyn std::fmt::Display| {
            self.hindered("resize", error);
            format!("failed to resize container \"{name}\": {error}")
        };
        let cgroups = &self.equipment.cgroups;
        if linux.memory_limit_in_bytes > 0 {
            let own = cgroups.container_path(&cgroups.pod_path(&self.pod), id);
            let checked = cgroups.check_memory(&own, linux.memory_limit_in_bytes);
            checked.map_err(|_| failed(&"it uses more memory than its new limit"))?;
        }
        let updated = self.equipment.runtime.update_container_resources(id, linux).await;
        updated.map_err(|error| failed(&error))?;
        self.in_force
            .insert(id.to_owned(), container.resources.unwrap_or_default());
        Ok(())
    }

    /// Sets the limits of the pod's own cgroup; none of them below those in `before`, while its containers still have these.
    async fn size_pod(&self, before: Option<&Arc<Pod>>) {
        let (cgroups, pod, before) = (self.equipment.cgroups.clone(), self.pod.clone(), before.cloned());
        let limit = self.equipment.node.pod_pids_limit;
        let sized = tokio::task::spawn_blocking(move || cgroups.size_pod(&pod, before.as_deref(), limit)).await;
        match sized {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => {
                let cause = std::error::Error::source(&error).map(ToString::to_string);
                self.hindered("resize", &format!("{error}: {}", cause.unwrap_or_default()));
            }
            Err(error) => self.hindered("resize", &error),
        }
    }
}
