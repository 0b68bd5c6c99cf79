//! Calls to a running containerd.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use proto::cri::runtime_service_client::RuntimeServiceClient;
use proto::cri::{
    Container, ContainerFilter, ContainerState, ContainerStatusRequest, ListContainersRequest, ListPodSandboxRequest,
    RemovePodSandboxRequest, StatusRequest, StopContainerRequest, StopPodSandboxRequest,
};
use tokio::net::UnixStream;
use tokio::process::Command;
use tonic::transport::{Channel, Endpoint};

/// Waits until `socket` accepts connections. Does not check that containerd is still running.
pub async fn wait_for_socket(socket: &Path) {
    while UnixStream::connect(socket).await.is_err() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Imports an image archive for the kubelet's use.
pub async fn import(socket: &Path, archive: &Path, snapshotter: &str) -> Result<()> {
    let output = Command::new("ctr")
        .arg("--address")
        .arg(socket)
        .args([
            "--namespace",
            "k8s.io",
            "images",
            "import",
            "--snapshotter",
            snapshotter,
        ])
        .arg(archive)
        // The future is dropped if another step fails.
        .kill_on_drop(true)
        .output()
        .await
        .context("cannot run ctr; install the package containerd")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "cannot import {}: {}",
        archive.display(),
        stderr.trim()
    );
    Ok(())
}

async fn connect(socket: &Path) -> Result<RuntimeServiceClient<Channel>> {
    let endpoint = Endpoint::from_shared(format!("unix://{}", socket.display()))?;
    Ok(RuntimeServiceClient::new(
        endpoint.connect().await.context("cannot connect to containerd")?,
    ))
}

/// containerd keeps running if its CRI plugin rejects the configuration.
pub(crate) async fn check_cri(socket: &Path) -> Result<()> {
    connect(socket)
        .await?
        .status(StatusRequest::default())
        .await
        .map(drop)
        .map_err(|status| anyhow!("{}", status.message()))
}

/// Stops and removes all pod sandboxes, with their containers and networks. Returns how many there were.
pub async fn remove_pods(socket: &Path) -> Result<usize> {
    let mut client = connect(socket).await?;
    let pods = client.list_pod_sandbox(ListPodSandboxRequest::default()).await?;
    let pods = pods.into_inner().items;
    for pod in &pods {
        let pod_sandbox_id = pod.id.clone();
        let stop = StopPodSandboxRequest {
            pod_sandbox_id: pod_sandbox_id.clone(),
        };
        client.stop_pod_sandbox(stop).await?;
        let remove = RemovePodSandboxRequest { pod_sandbox_id };
        client.remove_pod_sandbox(remove).await?;
    }
    Ok(pods.len())
}

async fn running_containers(
    client: &mut RuntimeServiceClient<Channel>,
    namespace: &str,
    pod: &str,
) -> Result<Vec<Container>> {
    let labels = [
        ("io.kubernetes.pod.namespace", namespace),
        ("io.kubernetes.pod.name", pod),
    ];
    let filter = ContainerFilter {
        label_selector: labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
        ..ContainerFilter::default()
    };
    let listed = client
        .list_containers(ListContainersRequest { filter: Some(filter) })
        .await?;
    let mut containers = listed.into_inner().containers;
    containers.retain(|container| container.state() == ContainerState::ContainerRunning);
    Ok(containers)
}

/// Stops the running containers of a pod, and kills them after `grace`. Returns how many there were.
pub async fn stop_containers(socket: &Path, namespace: &str, pod: &str, grace: Duration) -> Result<usize> {
    let mut client = connect(socket).await?;
    let running = running_containers(&mut client, namespace, pod).await?;
    for container in &running {
        let request = StopContainerRequest {
            container_id: container.id.clone(),
            timeout: grace.as_secs().try_into()?,
        };
        client.stop_container(request).await?;
    }
    Ok(running.len())
}

/// The files of a pod's container, as its process sees them. `None` if none runs.
pub async fn root_file_system(socket: &Path, namespace: &str, pod: &str) -> Result<Option<PathBuf>> {
    #[derive(serde::Deserialize)]
    struct Details {
        pid: Option<u64>,
    }
    let mut client = connect(socket).await?;
    let Some(container) = running_containers(&mut client, namespace, pod).await?.pop() else {
        return Ok(None);
    };
    let request = ContainerStatusRequest {
        container_id: container.id,
        verbose: true,
    };
    let details = client.container_status(request).await?.into_inner().info;
    let details: Details = serde_json::from_str(details.get("info").map_or("{}", String::as_str))?;
    Ok(details.pid.map(|pid| format!("/proc/{pid}/root").into()))
}
