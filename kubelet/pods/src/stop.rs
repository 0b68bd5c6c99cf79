//! Stops containers and sandboxes: preStop hooks, grace periods, and regular containers before their sidecars.

use super::decide::ContainerToKill;
use super::handler::ProbeTarget;
use super::hooks;
use super::worker::PodWorker;
use api::core::v1::Container;
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use jiff::{SignedDuration, Timestamp};
use kubelet_base::runtime::model::{ObservedContainer as Seen, ObservedContainerState};
use kubelet_base::runtime::resources::is_sidecar;
use kubelet_base::runtime::sandbox::format_pod;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

/// The time left for SIGTERM if the hook used up the grace period.
pub const MIN_GRACE_SECONDS: i64 = 2;
/// Limits how many dead sandboxes are stopped at once. After a kubelet start there is one for every terminated pod, and
/// each runs the CNI plugins.
static SANDBOX_RELEASE_PERMITS: Semaphore = Semaphore::const_new(8);
const RELEASE_RETRY_INTERVAL: SignedDuration = SignedDuration::from_secs(60);

impl PodWorker {
    /// Stops all containers within `grace` seconds, then all sandboxes. All hooks run concurrently; sidecars are
    /// signalled after the other containers.
    pub(super) async fn stop_everything(&self, grace: i64) {
        let started = Instant::now();
        let running: Vec<&Seen> = self
            .observed
            .containers
            .iter()
            .filter(|seen| {
                matches!(
                    seen.state,
                    ObservedContainerState::Running | ObservedContainerState::Unknown
                )
            })
            .collect();
        let order = self.sidecar_order();
        let position = |seen: &Seen| order.iter().position(|name| *name == seen.name);
        let (mut sidecars, others): (Vec<&Seen>, Vec<&Seen>) =
            running.iter().partition(|seen| position(seen).is_some());
        sidecars.sort_by_key(|seen| std::cmp::Reverse(position(seen)));
        let message = |seen: &Seen| format!("Stopping container {}", seen.name);
        let hooks: Vec<CancellationToken> = sidecars.iter().map(|_| CancellationToken::new()).collect();
        let prepare = sidecars.iter().zip(&hooks).map(|(seen, done)| {
            let prepared = async move {
                self.prepare_stop(seen, grace, &message(seen)).await;
                done.cancel();
            };
            prepared.boxed()
        });
        let ordered_stop = async {
            let others = others
                .iter()
                .map(|seen| self.stop_one(seen, grace, message(seen)).boxed());
            join_all(others).await;
            for (seen, done) in sidecars.iter().zip(&hooks) {
                done.cancelled().await;
                self.stop_with_remaining_grace(seen, grace, started).await;
            }
        };
        tokio::join!(join_all(prepare), ordered_stop.boxed());
        let mut work = Vec::new();
        for sandbox in self.observed.sandboxes.iter().filter(|sandbox| sandbox.ready) {
            work.push(self.stop_sandbox(&sandbox.id).boxed());
        }
        join_all(work).await;
    }

    async fn stop_sandbox(&self, id: &str) {
        match self.deps.runtime.stop_sandbox(id).await {
            Ok(()) => drop(self.stopped.lock().insert(id.to_owned(), Timestamp::MAX)),
            Err(error) => {
                self.record_sync_error("stop sandbox", &error);
                self.record_warning("FailedKillPod", &format!("error killing pod: {error}"));
                // Delay the retry that the next sync will make.
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        }
    }

    /// Stops sandboxes whose process exited on its own, as after a reboot. Only that releases their addresses and
    /// ports.
    pub(super) async fn release_dead_sandboxes(&self) {
        let now = Timestamp::now();
        for sandbox in self.observed.sandboxes.iter().filter(|sandbox| !sandbox.ready) {
            if self.stopped.lock().get(&sandbox.id).is_some_and(|again| *again > now) {
                continue;
            }
            // Only the pause process died; its containers are stopped normally, with hooks and a grace period.
            if self.observed.running().any(|seen| seen.sandbox_id == sandbox.id) {
                continue;
            }
            // A host network pod runs no CNI plugins, and may be what other pods' plugins are waiting for.
            let on_host = self.pod.spec.as_ref().and_then(|spec| spec.host_network) == Some(true);
            let _lock = match on_host {
                true => None,
                false => SANDBOX_RELEASE_PERMITS.acquire().await.ok(),
            };
            let again = match self.deps.runtime.stop_sandbox(&sandbox.id).await {
                Ok(()) => Timestamp::MAX,
                Err(error) if error.is_not_found() => Timestamp::MAX,
                Err(error) => {
                    self.record_sync_error("release a dead sandbox", &error);
                    now.checked_add(RELEASE_RETRY_INTERVAL).unwrap_or(Timestamp::MAX)
                }
            };
            self.stopped.lock().insert(sandbox.id.clone(), again);
        }
    }

    /// Stops individual containers of a running pod.
    pub(super) async fn kill_containers(&self, kills: &[ContainerToKill]) {
        let mut work = Vec::new();
        for kill in kills {
            if let Some(seen) = self.observed.containers.iter().find(|seen| seen.id == kill.id) {
                work.push(
                    self.stop_one(
                        seen,
                        kill.grace.unwrap_or_else(|| self.spec_grace()),
                        kill.message.clone(),
                    )
                    .boxed(),
                );
            }
        }
        join_all(work).await;
    }

    fn sidecar_order(&self) -> Vec<String> {
        let init = self
            .pod
            .spec
            .iter()
            .flat_map(|spec| spec.init_containers.iter().flatten());
        init.filter(|container| is_sidecar(container))
            .map(|container| container.name.clone())
            .collect()
    }

    async fn stop_one(&self, seen: &Seen, grace: i64, message: String) {
        let started = Instant::now();
        self.prepare_stop(seen, grace, &message).await;
        self.stop_with_remaining_grace(seen, grace, started).await;
    }

    /// Records the event and runs the preStop hook, the latter once per container.
    async fn prepare_stop(&self, seen: &Seen, grace: i64, message: &str) {
        self.record_container_event(&seen.name, "Killing", message);
        let first = self.pre_stopped.lock().insert(seen.id.clone());
        if first && grace > 0 {
            self.pre_stop(seen, grace).await;
        }
    }

    /// Stops a container within what is left of `grace` seconds since `started`.
    async fn stop_with_remaining_grace(&self, seen: &Seen, grace: i64, started: Instant) {
        let used = i64::try_from(started.elapsed().as_secs()).unwrap_or(grace);
        let left = if grace == 0 {
            0
        } else {
            (grace - used).max(MIN_GRACE_SECONDS.min(grace))
        };
        if let Err(error) = self.deps.runtime.stop_container(&seen.id, left).await {
            self.record_sync_error(&format!("stop container {}", seen.name), &error);
            self.record_container_warning(
                &seen.name,
                "FailedKillPod",
                &format!(
                    "error killing pod: failed to \"KillContainer\" for \"{}\": {error}",
                    seen.name
                ),
            );
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    async fn pre_stop(&self, seen: &Seen, grace: i64) {
        let Some(container) = self.container_named(&seen.name) else {
            return;
        };
        let Some(hook) = container
            .lifecycle
            .as_ref()
            .and_then(|lifecycle| lifecycle.pre_stop.as_ref())
        else {
            return;
        };
        let target = self.handler_target(&seen.id, container);
        let limit = Duration::from_secs(grace.max(0) as u64);
        match tokio::time::timeout(limit, hooks::run(&target, hook)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                self.record_container_warning(&seen.name, "FailedPreStopHook", &format!("PreStopHook failed: {error}"))
            }
            Err(_) => tracing::info!(
                pod = format_pod(&self.pod),
                container = seen.name,
                "preStop hook exceeded the grace period"
            ),
        }
    }

    pub(super) fn container_named(&self, name: &str) -> Option<&Container> {
        let spec = self.pod.spec.as_ref()?;
        let mut all = spec.containers.iter().chain(spec.init_containers.iter().flatten());
        all.find(|container| container.name == name)
    }

    pub(super) fn handler_target(&self, id: &str, container: &Container) -> ProbeTarget {
        let sandbox_ip = self.observed.sandbox().and_then(|sandbox| sandbox.ips.first());
        let ip = sandbox_ip.or(Some(&self.deps.node.ip)).and_then(|ip| ip.parse().ok());
        ProbeTarget {
            runtime: self.deps.runtime.clone(),
            id: id.to_owned(),
            ip,
            container: Arc::new(container.clone()),
        }
    }
}
