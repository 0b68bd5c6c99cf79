//! Creates a pod's sandbox: devices, cgroup, log directory, then the sandbox itself.

use super::worker::PodWorker;
use crate::pod_files;
use api::core::v1::Pod;
use jiff::{SignedDuration, Timestamp};
use kubelet_base::runtime::features::RuntimeFeatures;
use kubelet_base::runtime::resources::units;
use kubelet_base::runtime::sandbox::{SandboxInputs, config, format_pod};
use kubelet_base::runtime::{security, userns};
use proto::cri;

/// Longest wait between two attempts.
const MAX_RETRY_SECONDS: i64 = 30;

/// Rejects a pod that needs sandbox features this node lacks, with the event's reason and message. As upstream, the pod
/// stays pending.
pub(super) fn check_supported(
    pod: &Pod,
    handler: &str,
    features: &RuntimeFeatures,
) -> Result<(), (&'static str, String)> {
    security::check_user_namespace(pod, handler, features).map_err(|error| {
        let message = format!("Failed to create pod sandbox: {error}");
        ("FailedCreatePodSandBox", message)
    })?;
    Ok(())
}

impl PodWorker {
    /// Whether the sandbox's address is from an earlier pod CIDR of the node.
    pub(super) async fn has_stale_address(&self) -> bool {
        let (Some(spec), Some(sandbox)) = (&self.pod.spec, self.observed.sandbox()) else {
            return false;
        };
        // A runtime handler can have a CNI configuration of its own.
        let uses_pod_network = spec.host_network != Some(true) && spec.runtime_class_name.is_none();
        uses_pod_network && self.deps.subnets.excludes(&sandbox.ips).await
    }

    pub(super) async fn create_sandbox(&mut self, attempt: u32) {
        match self.try_create_sandbox(attempt).await {
            Ok(()) => {
                self.failures = 0;
                self.failure_log.succeeded();
                self.retry_at.remove("");
            }
            Err((reason, message)) => {
                self.record_warning(reason, &message);
                self.record_sync_error(reason, &message);
                self.failures = self.failures.saturating_add(1);
                let wait = (1_i64 << self.failures.min(6).saturating_sub(1)).min(MAX_RETRY_SECONDS);
                if let Ok(at) = Timestamp::now().checked_add(SignedDuration::from_secs(wait)) {
                    self.retry_at.insert(String::new(), at);
                }
            }
        }
    }

    async fn try_create_sandbox(&mut self, attempt: u32) -> Result<(), (&'static str, String)> {
        let failed = |error: &dyn std::fmt::Display| {
            (
                "FailedCreatePodSandBox",
                format!("Failed to create pod sandbox: {error}"),
            )
        };
        let handler = self.runtime_handler().await.map_err(|error| failed(&error))?;
        check_supported(&self.pod, &handler, &self.deps.admission.features())?;
        let cluster = self.deps.cluster.clone();
        let prepared = self.deps.claims.prepare(cluster.as_ref(), &self.pod).await;
        prepared.map_err(|error| {
            let message = format!("Failed to prepare dynamic resources: prepare dynamic resources: {error}");
            ("FailedPrepareDynamicResources", message)
        })?;
        let mut config = self.sandbox_config(attempt);
        let users = self.user_namespace().await.map_err(|error| failed(&error))?;
        let user_namespaces = u64::from(users.is_some());
        if let Some(users) = users {
            userns::apply_to_sandbox(&mut config, &users);
        }
        let (cgroups, pod, limit) = (
            self.deps.cgroups.clone(),
            self.pod.clone(),
            self.deps.node.pod_pids_limit,
        );
        let timer = self.deps.metrics.cgroups.with_label_values(&["create"]).start_timer();
        let prepared = tokio::task::spawn_blocking(move || cgroups.prepare_pod(&pod, limit)).await;
        timer.observe_duration();
        prepared.map_err(|error| failed(&error))?.map_err(|error| {
            (
                "FailedCreatePodContainer",
                format!("unable to ensure pod container exists: {error}"),
            )
        })?;
        tokio::fs::create_dir_all(&config.log_directory)
            .await
            .map_err(|error| failed(&error))?;
        let _uninterrupted = self.uninterrupted.clone().lock_owned().await;
        match self.deps.runtime.run_sandbox(config, &handler).await {
            Ok(id) => {
                self.deps.metrics.started_pods.inc();
                self.deps.metrics.started_user_namespaced_pods.inc_by(user_namespaces);
                self.has_new_user_namespace = user_namespaces > 0;
                tracing::debug!(pod = format_pod(&self.pod), id, "sandbox started");
                Ok(())
            }
            Err(error) => {
                self.deps.metrics.started_pods_errors.inc();
                self.deps
                    .metrics
                    .started_user_namespaced_pods_errors
                    .inc_by(user_namespaces);
                Err(failed(&error))
            }
        }
    }

    /// The pod's user namespace, if it has its own.
    pub(super) async fn user_namespace(&self) -> Result<Option<cri::UserNamespace>, String> {
        if !security::has_user_namespace(&self.pod) {
            return Ok(None);
        }
        let (pods, uid) = (self.deps.node.root.join("pods"), self.uid());
        let max_pods = units(Some(&self.deps.node.allocatable), "pods");
        let max_pods = max_pods.and_then(|max_pods| u32::try_from(max_pods).ok()).unwrap_or(0);
        let length = self.deps.node.ids_per_pod;
        let range = tokio::task::spawn_blocking(move || userns::allocate(&pods, &uid, max_pods, length)).await;
        let range = range.map_err(|error| error.to_string())?;
        range
            .map(Some)
            .map_err(|error| format!("cannot create user namespace: {error}"))
    }

    /// An empty string selects the runtime's default handler.
    pub(super) async fn runtime_handler(&self) -> Result<String, String> {
        let class = self
            .pod
            .spec
            .as_ref()
            .and_then(|spec| spec.runtime_class_name.as_deref())
            .unwrap_or_default();
        if class.is_empty() {
            return Ok(String::new());
        }
        match self.deps.cluster.runtime_handler(&self.pod, class).await {
            Ok(Some(handler)) => Ok(handler),
            Ok(None) => Err(format!(
                "failed to get sandbox runtime: RuntimeClass \"{class}\" not found"
            )),
            Err(error) => Err(format!("failed to get sandbox runtime: {error}")),
        }
    }

    /// Also passed to the runtime when creating the sandbox's containers.
    pub(super) fn sandbox_config(&self, attempt: u32) -> cri::PodSandboxConfig {
        let node = &self.deps.node;
        let hostname = pod_files::sandbox_hostname(&self.pod, &node.dns.domain);
        config(
            &self.pod,
            &SandboxInputs {
                attempt,
                hostname: &hostname,
                dns: Some(pod_files::pod_dns_config(&self.pod, &node.dns)),
                log_root: &node.log_root,
                cgroup_parent: self.deps.cgroups.pod_path(&self.pod).to_string_lossy().into_owned(),
            },
        )
    }
}
