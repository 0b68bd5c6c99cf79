//! Starts pods with CRI calls alone, which no kubelet can beat.

use std::net::SocketAddr;
use std::ops::Range;

use anyhow::{Context, Result};
use proto::cri::runtime_service_client::RuntimeServiceClient;
use proto::cri::{
    ContainerConfig, ContainerMetadata, CreateContainerRequest, ImageSpec, LinuxPodSandboxConfig, PodSandboxConfig,
    PodSandboxMetadata, PodSandboxStatusRequest, RunPodSandboxRequest, StartContainerRequest,
};
use serde_json::Value;
use tonic::transport::{Channel, Endpoint};

use crate::node::{IMAGE, NODE, NodeFixture, POD_PORT};
use crate::{process, service_client};

pub struct BareRuntime<'a> {
    node: &'a NodeFixture,
    client: RuntimeServiceClient<Channel>,
    /// Within the node's cgroup, so that removing the cluster stops the pods.
    cgroup_parent: String,
}

impl<'a> BareRuntime<'a> {
    /// The kubelet would remove the pods that it does not know.
    pub async fn replace_kubelet(node: &'a NodeFixture) -> Result<Self> {
        node.cluster.kill(NODE, "kubelet");
        let directory = node.cluster.dir().join("nodes").join(NODE);
        let config: Value = serde_json::from_slice(&std::fs::read(directory.join("etc/kubelet.yaml"))?)?;
        let cgroup_root = config["cgroupRoot"].as_str().context("the kubelet has no cgroupRoot")?;
        let socket = directory.join("run/containerd/containerd.sock");
        let channel = Endpoint::from_shared(format!("unix://{}", socket.display()))?
            .connect()
            .await?;
        Ok(Self {
            node,
            client: RuntimeServiceClient::new(channel),
            cgroup_parent: format!("{cgroup_root}/kubepods"),
        })
    }

    /// Returns when all of them respond at their pod IPs.
    pub async fn start_pods(&self, numbers: Range<usize>) -> Result<()> {
        let servers = process::all(numbers.map(|number| self.start_pod(number))).await?;
        self.node.in_network(|| service_client::wait_for_hello(&servers))
    }

    async fn start_pod(&self, number: usize) -> Result<SocketAddr> {
        let (mut client, name) = (self.client.clone(), format!("web-{number}"));
        let sandbox_config = PodSandboxConfig {
            hostname: name.clone(),
            linux: Some(LinuxPodSandboxConfig {
                cgroup_parent: format!("{}/{name}", self.cgroup_parent),
                ..Default::default()
            }),
            metadata: Some(PodSandboxMetadata {
                uid: name.clone(),
                name,
                namespace: "default".into(),
                attempt: 0,
            }),
            ..Default::default()
        };
        let sandbox = RunPodSandboxRequest {
            config: Some(sandbox_config.clone()),
            ..Default::default()
        };
        let pod_sandbox_id = client.run_pod_sandbox(sandbox).await?.into_inner().pod_sandbox_id;
        let container = CreateContainerRequest {
            pod_sandbox_id: pod_sandbox_id.clone(),
            config: Some(container_config()),
            sandbox_config: Some(sandbox_config),
        };
        let container_id = client.create_container(container).await?.into_inner().container_id;
        client.start_container(StartContainerRequest { container_id }).await?;
        let query = PodSandboxStatusRequest {
            pod_sandbox_id,
            verbose: false,
        };
        let status = client.pod_sandbox_status(query).await?.into_inner().status;
        let network = status
            .and_then(|status| status.network)
            .context("the sandbox has no network")?;
        Ok(SocketAddr::new(network.ip.parse()?, POD_PORT))
    }
}

fn container_config() -> ContainerConfig {
    ContainerConfig {
        metadata: Some(ContainerMetadata {
            name: "web".into(),
            attempt: 0,
        }),
        image: Some(ImageSpec {
            image: IMAGE.into(),
            ..Default::default()
        }),
        ..Default::default()
    }
}
