//! The container runtime: a CRI v1 client, and conversion between pods and CRI types.
//!
//! Owns the connection, its timeouts and its metrics. `pods` decides what should run.

pub mod cgroups;
pub mod container;
pub mod driver;
pub mod events;
pub mod features;
pub mod images;
pub mod labels;
mod listing;
pub mod memory_qos;
pub mod model;
pub mod node_limit;
pub mod pod_subnets;
mod pull_queue;
pub mod pull_records;
pub mod relist;
pub mod resources;
pub mod sandbox;
pub mod security;
mod slices;
pub mod snapshots;
pub(crate) mod termination;
pub mod thermal;
pub mod userns;

use crate::metrics::Metrics;
use crate::runtime::driver::CgroupDriver;
use proto::cri;
use proto::cri::image_service_client::ImageServiceClient;
use proto::cri::runtime_service_client::RuntimeServiceClient;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tonic::transport::{Channel, Endpoint};

/// ListContainers on a large node exceeds tonic's 4 MiB default; this is upstream's limit.
const MAX_MESSAGE: usize = 16 << 20;
/// Upstream's `runtimeRequestTimeout`.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// CRI v1 reports no pull progress, so this only guards against hanging forever.
const PULL_TIMEOUT: Duration = Duration::from_secs(3600);

#[derive(Debug, thiserror::Error)]
pub enum CriError {
    #[error("invalid container runtime endpoint {endpoint:?}")]
    Endpoint {
        endpoint: String,
        #[source]
        source: tonic::transport::Error,
    },
    /// The runtime's own error message, as shown in statuses and events.
    #[error("{}", .status.message())]
    Call {
        /// The operation's name, as in the metrics.
        operation: &'static str,
        status: Box<tonic::Status>,
    },
    #[error("{operation} timed out after {}s", .limit.as_secs())]
    Timeout { operation: &'static str, limit: Duration },
    /// The response lacks a field that CRI requires.
    #[error("the runtime's {operation} response lacks {field}")]
    Incomplete {
        operation: &'static str,
        field: &'static str,
    },
}

impl CriError {
    pub(crate) fn is_unimplemented(&self) -> bool {
        matches!(self, Self::Call { status, .. } if status.code() == tonic::Code::Unimplemented)
    }

    /// Whether the container, sandbox or image does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Call { status, .. } if status.code() == tonic::Code::NotFound)
    }

    /// Whether an `ExecSync` command timed out.
    pub fn is_deadline(&self) -> bool {
        match self {
            Self::Call { status, .. } => status.code() == tonic::Code::DeadlineExceeded,
            Self::Timeout { .. } => true,
            _ => false,
        }
    }
}

/// A connection to the container runtime; cheap to clone.
#[derive(Clone)]
pub struct CriClient {
    runtime: RuntimeServiceClient<Channel>,
    images: ImageServiceClient<Channel>,
    channel: Channel,
    metrics: Arc<Metrics>,
    socket: Arc<str>,
    /// Has a subdirectory, named by UID, for each pod that has a container.
    pods_directory: Option<Arc<std::path::Path>>,
}

type Result<T> = std::result::Result<T, CriError>;

impl CriClient {
    /// Prepares the connection to `endpoint` (`unix:///run/containerd/containerd.sock` or a path); connects on first use.
    pub fn new(endpoint: &str, metrics: Arc<Metrics>) -> Result<Self> {
        let socket = endpoint.strip_prefix("unix://").unwrap_or(endpoint).to_owned();
        let url = format!("unix://{socket}");
        let endpoint = Endpoint::from_shared(url).map_err(|source| CriError::Endpoint {
            endpoint: endpoint.to_owned(),
            source,
        })?;
        let channel = endpoint.connect_lazy();
        Ok(Self {
            runtime: RuntimeServiceClient::new(channel.clone()).max_decoding_message_size(MAX_MESSAGE),
            images: ImageServiceClient::new(channel.clone()).max_decoding_message_size(MAX_MESSAGE),
            channel,
            metrics,
            socket: socket.into(),
            pods_directory: None,
        })
    }

    pub fn socket(&self) -> &str {
        &self.socket
    }

    /// The underlying channel, for non-CRI services.
    pub(crate) fn channel(&self) -> Channel {
        self.channel.clone()
    }

    async fn call<T>(
        &self,
        operation: &'static str,
        limit: Duration,
        call: impl Future<Output = std::result::Result<tonic::Response<T>, tonic::Status>>,
    ) -> Result<T> {
        self.metrics.runtime_operations.with_label_values(&[operation]).inc();
        let timer = self
            .metrics
            .runtime_duration
            .with_label_values(&[operation])
            .start_timer();
        let response = tokio::time::timeout(limit, call).await;
        timer.observe_duration();
        let failed = match response {
            Ok(Ok(response)) => return Ok(response.into_inner()),
            Ok(Err(status)) => CriError::Call {
                operation,
                status: Box::new(status),
            },
            Err(_) => CriError::Timeout { operation, limit },
        };
        self.metrics.runtime_errors.with_label_values(&[operation]).inc();
        Err(failed)
    }

    pub async fn version(&self) -> Result<cri::VersionResponse> {
        let request = cri::VersionRequest {
            version: "0.1.0".into(),
        };
        self.call("version", REQUEST_TIMEOUT, self.runtime.clone().version(request))
            .await
    }

    /// The runtime's own conditions (`RuntimeReady`, `NetworkReady`).
    pub async fn status(&self) -> Result<cri::StatusResponse> {
        let request = cri::StatusRequest { verbose: false };
        self.call("status", REQUEST_TIMEOUT, self.runtime.clone().status(request))
            .await
    }

    /// The runtime's cgroup driver, if it reports one: containerd 2 through RuntimeConfig, older versions in their
    /// verbose status.
    pub async fn cgroup_driver(&self) -> Option<CgroupDriver> {
        let request = cri::RuntimeConfigRequest {};
        let mut runtime = self.runtime.clone();
        let call = runtime.runtime_config(request);
        if let Ok(response) = self.call("runtime_config", REQUEST_TIMEOUT, call).await
            && let Some(linux) = response.linux
        {
            return Some(driver::from_runtime_config(&linux));
        }
        driver::from_containerd_config(&self.verbose_status("config").await?)
    }

    /// An entry of containerd's verbose status, as JSON.
    async fn verbose_status(&self, key: &str) -> Option<String> {
        let request = cri::StatusRequest { verbose: true };
        let response = self
            .call("status", REQUEST_TIMEOUT, self.runtime.clone().status(request))
            .await;
        response.ok()?.info.remove(key)
    }

    /// This is the default of containerd 1.7.
    pub async fn has_cdi_disabled(&self) -> bool {
        #[derive(serde::Deserialize)]
        struct RuntimeConfig {
            #[serde(rename = "enableCDI")]
            enable_cdi: bool,
        }
        let config = self.verbose_status("config").await.unwrap_or_default();
        serde_json::from_str::<RuntimeConfig>(&config).is_ok_and(|config| !config.enable_cdi)
    }

    /// Returns the sandbox ID.
    pub async fn run_sandbox(&self, config: cri::PodSandboxConfig, handler: &str) -> Result<String> {
        let request = cri::RunPodSandboxRequest {
            config: Some(config),
            runtime_handler: handler.to_owned(),
        };
        let limit = REQUEST_TIMEOUT * 2;
        Ok(self
            .call("run_podsandbox", limit, self.runtime.clone().run_pod_sandbox(request))
            .await?
            .pod_sandbox_id)
    }

    /// Tears down the sandbox's network and kills its remaining containers.
    pub async fn stop_sandbox(&self, id: &str) -> Result<()> {
        let request = cri::StopPodSandboxRequest {
            pod_sandbox_id: id.to_owned(),
        };
        self.call(
            "stop_podsandbox",
            REQUEST_TIMEOUT,
            self.runtime.clone().stop_pod_sandbox(request),
        )
        .await?;
        Ok(())
    }

    /// Removes a sandbox with its containers.
    pub async fn remove_sandbox(&self, id: &str) -> Result<()> {
        let request = cri::RemovePodSandboxRequest {
            pod_sandbox_id: id.to_owned(),
        };
        self.call(
            "remove_podsandbox",
            REQUEST_TIMEOUT,
            self.runtime.clone().remove_pod_sandbox(request),
        )
        .await?;
        Ok(())
    }

    pub(crate) async fn sandbox_status(&self, id: &str) -> Result<cri::PodSandboxStatus> {
        let request = cri::PodSandboxStatusRequest {
            pod_sandbox_id: id.to_owned(),
            verbose: false,
        };
        let response = self
            .call(
                "podsandbox_status",
                REQUEST_TIMEOUT,
                self.runtime.clone().pod_sandbox_status(request),
            )
            .await?;
        response.status.ok_or(CriError::Incomplete {
            operation: "podsandbox_status",
            field: "status",
        })
    }

    async fn request_sandboxes(&self, pod_uid: Option<&str>) -> Result<Vec<cri::PodSandbox>> {
        let filter = pod_uid.map(|uid| cri::PodSandboxFilter {
            label_selector: uid_selector(uid),
            ..Default::default()
        });
        let request = cri::ListPodSandboxRequest { filter };
        Ok(self
            .call(
                "list_podsandbox",
                REQUEST_TIMEOUT,
                self.runtime.clone().list_pod_sandbox(request),
            )
            .await?
            .items)
    }

    pub async fn exec_url(&self, request: cri::ExecRequest) -> Result<String> {
        Ok(self
            .call("exec", REQUEST_TIMEOUT, self.runtime.clone().exec(request))
            .await?
            .url)
    }

    pub async fn attach_url(&self, request: cri::AttachRequest) -> Result<String> {
        Ok(self
            .call("attach", REQUEST_TIMEOUT, self.runtime.clone().attach(request))
            .await?
            .url)
    }

    pub async fn port_forward_url(&self, request: cri::PortForwardRequest) -> Result<String> {
        Ok(self
            .call(
                "portforward",
                REQUEST_TIMEOUT,
                self.runtime.clone().port_forward(request),
            )
            .await?
            .url)
    }

    async fn request_containers(&self, pod_uid: Option<&str>) -> Result<Vec<cri::Container>> {
        let filter = pod_uid.map(|uid| cri::ContainerFilter {
            label_selector: uid_selector(uid),
            ..Default::default()
        });
        let request = cri::ListContainersRequest { filter };
        Ok(self
            .call(
                "list_containers",
                REQUEST_TIMEOUT,
                self.runtime.clone().list_containers(request),
            )
            .await?
            .containers)
    }

    pub async fn container_status(&self, id: &str) -> Result<cri::ContainerStatus> {
        let request = cri::ContainerStatusRequest {
            container_id: id.to_owned(),
            verbose: false,
        };
        let response = self
            .call(
                "container_status",
                REQUEST_TIMEOUT,
                self.runtime.clone().container_status(request),
            )
            .await?;
        response.status.ok_or(CriError::Incomplete {
            operation: "container_status",
            field: "status",
        })
    }

    /// Returns the container ID.
    pub async fn create_container(
        &self,
        sandbox: &str,
        config: cri::ContainerConfig,
        sandbox_config: cri::PodSandboxConfig,
    ) -> Result<String> {
        let request = cri::CreateContainerRequest {
            pod_sandbox_id: sandbox.to_owned(),
            config: Some(config),
            sandbox_config: Some(sandbox_config),
        };
        Ok(self
            .call(
                "create_container",
                REQUEST_TIMEOUT,
                self.runtime.clone().create_container(request),
            )
            .await?
            .container_id)
    }

    pub async fn start_container(&self, id: &str) -> Result<()> {
        let request = cri::StartContainerRequest {
            container_id: id.to_owned(),
        };
        self.call(
            "start_container",
            REQUEST_TIMEOUT,
            self.runtime.clone().start_container(request),
        )
        .await?;
        Ok(())
    }

    /// Sends the stop signal, then SIGKILL after `grace` seconds. A missing container is not an error.
    pub async fn stop_container(&self, id: &str, grace: i64) -> Result<()> {
        let request = cri::StopContainerRequest {
            container_id: id.to_owned(),
            timeout: grace.max(0),
        };
        let limit = REQUEST_TIMEOUT + Duration::from_secs(grace.max(0) as u64);
        match self
            .call("stop_container", limit, self.runtime.clone().stop_container(request))
            .await
        {
            Err(error) if error.is_not_found() => Ok(()),
            other => other.map(|_| ()),
        }
    }

    /// Removes a container and its writable layer.
    pub async fn remove_container(&self, id: &str) -> Result<()> {
        let request = cri::RemoveContainerRequest {
            container_id: id.to_owned(),
        };
        self.call(
            "remove_container",
            REQUEST_TIMEOUT,
            self.runtime.clone().remove_container(request),
        )
        .await?;
        Ok(())
    }

    /// Writes a checkpoint archive. A `timeout` of 0 seconds selects the default.
    pub async fn checkpoint_container(&self, id: &str, archive: &std::path::Path, timeout: u32) -> Result<()> {
        let limit = if timeout == 0 {
            REQUEST_TIMEOUT
        } else {
            Duration::from_secs(timeout.into())
        };
        let request = cri::CheckpointContainerRequest {
            container_id: id.to_owned(),
            location: archive.to_string_lossy().into_owned(),
            timeout: limit.as_secs() as i64,
        };
        let mut runtime = self.runtime.clone();
        self.call("checkpoint_container", limit, runtime.checkpoint_container(request))
            .await
            .map(drop)
    }

    /// Makes the runtime reopen a container's log file after it was renamed.
    pub(crate) async fn reopen_log(&self, id: &str) -> Result<()> {
        let request = cri::ReopenContainerLogRequest {
            container_id: id.to_owned(),
        };
        self.call(
            "reopen_container_log",
            REQUEST_TIMEOUT,
            self.runtime.clone().reopen_container_log(request),
        )
        .await?;
        Ok(())
    }

    /// Runs a command in a container and waits. `timeout` is in whole seconds; 0 leaves only the client's own limit.
    pub async fn exec(&self, id: &str, command: &[String], timeout: Duration) -> Result<cri::ExecSyncResponse> {
        let seconds = timeout.as_secs() as i64;
        let request = cri::ExecSyncRequest {
            container_id: id.to_owned(),
            cmd: command.to_vec(),
            timeout: seconds,
        };
        let this = self.clone();
        let call = async move |limit| {
            this.call("exec_sync", limit, this.runtime.clone().exec_sync(request))
                .await
        };
        if timeout.is_zero() {
            return call(PULL_TIMEOUT).await;
        }
        // Detached, so that stopping a probe does not cancel it. After a cancelled exec, containerd can block the
        // container's next one for 30 seconds, and that may be its preStop hook.
        match daemon::spawn(call(timeout + Duration::from_secs(5))).await {
            Ok(result) => result,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // The kubelet is shutting down.
            Err(_) => std::future::pending().await,
        }
    }

    /// CPU, memory and writable layer of every container, or of one pod's.
    pub async fn container_stats(&self, uid: Option<&str>) -> Result<Vec<cri::ContainerStats>> {
        let of_pod = |uid| cri::ContainerStatsFilter {
            label_selector: uid_selector(uid),
            ..Default::default()
        };
        let request = cri::ListContainerStatsRequest {
            filter: uid.map(of_pod),
        };
        Ok(self
            .call(
                "list_container_stats",
                REQUEST_TIMEOUT,
                self.runtime.clone().list_container_stats(request),
            )
            .await?
            .stats)
    }

    /// The stream of container events; `Unimplemented` before containerd 1.7. It opens only with the first event, so
    /// there is no timeout.
    pub(crate) async fn container_events(&self) -> Result<tonic::Streaming<cri::ContainerEventResponse>> {
        let request = cri::GetEventsRequest {};
        let response = self.runtime.clone().get_container_events(request).await;
        let response = response.map_err(|status| CriError::Call {
            operation: "get_container_events",
            status: Box::new(status),
        });
        response.map(tonic::Response::into_inner)
    }

    /// Changes the limits of a running container.
    pub async fn update_container_resources(&self, id: &str, linux: cri::LinuxContainerResources) -> Result<()> {
        let request = cri::UpdateContainerResourcesRequest {
            container_id: id.to_owned(),
            linux: Some(linux),
            ..Default::default()
        };
        self.call(
            "update_container",
            REQUEST_TIMEOUT,
            self.runtime.clone().update_container_resources(request),
        )
        .await?;
        Ok(())
    }

    /// `None` if the image is not present.
    pub async fn image(&self, name: &str) -> Result<Option<cri::Image>> {
        let request = cri::ImageStatusRequest {
            image: Some(image_spec(name)),
            verbose: false,
        };
        Ok(self
            .call(
                "image_status",
                REQUEST_TIMEOUT,
                self.images.clone().image_status(request),
            )
            .await?
            .image)
    }

    /// The runtime's own description of an image; empty if it has none.
    async fn image_info(&self, name: &str) -> Result<String> {
        let request = cri::ImageStatusRequest {
            image: Some(image_spec(name)),
            verbose: true,
        };
        let mut images = self.images.clone();
        let mut response = self
            .call("image_status", REQUEST_TIMEOUT, images.image_status(request))
            .await?;
        Ok(response.info.remove("info").unwrap_or_default())
    }

    pub async fn list_images(&self) -> Result<Vec<cri::Image>> {
        let request = cri::ListImagesRequest { filter: None };
        Ok(self
            .call("list_images", REQUEST_TIMEOUT, self.images.clone().list_images(request))
            .await?
            .images)
    }

    /// Returns the image reference.
    pub(crate) async fn pull_image(
        &self,
        name: &str,
        auth: Option<cri::AuthConfig>,
        sandbox: cri::PodSandboxConfig,
    ) -> Result<String> {
        let request = cri::PullImageRequest {
            image: Some(image_spec(name)),
            auth,
            sandbox_config: Some(sandbox),
        };
        Ok(self
            .call("pull_image", PULL_TIMEOUT, self.images.clone().pull_image(request))
            .await?
            .image_ref)
    }

    /// Removes an image with all its names.
    pub async fn remove_image(&self, id: &str) -> Result<()> {
        let request = cri::RemoveImageRequest {
            image: Some(image_spec(id)),
        };
        self.call(
            "remove_image",
            REQUEST_TIMEOUT,
            self.images.clone().remove_image(request),
        )
        .await?;
        Ok(())
    }

    /// Usage of the image file system.
    pub async fn image_fs(&self) -> Result<cri::ImageFsInfoResponse> {
        let request = cri::ImageFsInfoRequest {};
        self.call(
            "image_fs_info",
            REQUEST_TIMEOUT,
            self.images.clone().image_fs_info(request),
        )
        .await
    }

    /// A path on the image file system, if the runtime reports one.
    pub async fn image_fs_path(&self) -> Option<std::path::PathBuf> {
        let response = self.image_fs().await.ok()?;
        Some(response.image_filesystems.into_iter().next()?.fs_id?.mountpoint.into())
    }
}

fn image_spec(name: &str) -> cri::ImageSpec {
    cri::ImageSpec {
        image: name.to_owned(),
        ..Default::default()
    }
}

fn uid_selector(uid: &str) -> std::collections::HashMap<String, String> {
    [(labels::POD_UID.to_owned(), uid.to_owned())].into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A quiet node has no events for hours, and containerd opens the stream with the first one.
    #[tokio::test(start_paused = true)]
    async fn event_stream_has_no_timeout() -> anyhow::Result<()> {
        let directory = tempfile::tempdir()?;
        let socket = directory.path().join("runtime.sock");
        let listener = tokio::net::UnixListener::bind(&socket)?;
        tokio::spawn(async move {
            let mut kept = Vec::new();
            while let Ok((stream, _)) = listener.accept().await {
                kept.push(stream);
            }
        });
        let runtime = CriClient::new(&socket.to_string_lossy(), Metrics::new(&prometheus::Registry::new())?)?;
        let hour = Duration::from_secs(3600);
        assert!(tokio::time::timeout(hour, runtime.container_events()).await.is_err());
        let version = tokio::time::timeout(hour, runtime.version()).await?;
        assert!(matches!(version, Err(CriError::Timeout { .. })), "other calls have one");
        Ok(())
    }
}
