//! Calls to a running containerd.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use proto::cri::runtime_service_client::RuntimeServiceClient;
use proto::cri::{ListPodSandboxRequest, RemovePodSandboxRequest, StatusRequest, StopPodSandboxRequest};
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
pub async fn check_cri(socket: &Path) -> Result<()> {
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
