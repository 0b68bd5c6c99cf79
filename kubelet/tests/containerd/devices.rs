//! A device plugin, and containers with its devices.

use super::support::TestKubelet;
use super::{kubelet, message, phase, pod, ready, restart_kubelet};
use api::core::v1::Pod;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use kubelet_base::devices::API_VERSION;
use kubelet_base::plugin::PluginClient;
use kubelet_proto::device_plugin::{
    AllocateRequest, AllocateResponse, ContainerAllocateResponse, Device, DevicePluginOptions, DeviceSpec, Empty,
    ListAndWatchResponse, NumaNode, RegisterRequest, TopologyInfo, method,
};
use kubelet_proto::pod_resources::{
    self, AllocatableResourcesResponse, ContainerDevices, GetPodResourcesRequest, GetPodResourcesResponse, PodResources,
};
use serde_json::json;
use std::convert::Infallible;
use std::path::Path;
use tokio::net::UnixListener;
use tokio_stream::StreamExt as _;
use tonic::Status;
use tonic::body::Body;

const RESOURCE: &str = "example.com/toy";

/// Serves three devices, one unhealthy. A container is told which one it has.
async fn answer(request: Request<Incoming>) -> Response<Body> {
    match request.uri().path() {
        method::LIST_AND_WATCH => {
            let service = tower::service_fn(|_: tonic::Request<Empty>| async {
                let device = |id: &str, health: &str| Device {
                    id: id.into(),
                    health: health.into(),
                    topology: Some(TopologyInfo {
                        nodes: vec![NumaNode { id: 1 }],
                    }),
                };
                let devices = vec![device("a", "Healthy"), device("b", "Healthy"), device("c", "Unhealthy")];
                let all = tokio_stream::once(Ok::<_, Status>(ListAndWatchResponse { devices }));
                Ok::<_, Status>(tonic::Response::new(all.chain(tokio_stream::pending())))
            });
            let codec = tonic_prost::ProstCodec::<ListAndWatchResponse, Empty>::default();
            tonic::server::Grpc::new(codec).server_streaming(service, request).await
        }
        method::GET_DEVICE_PLUGIN_OPTIONS => {
            let service = tower::service_fn(|_: tonic::Request<Empty>| async {
                Ok::<_, Status>(tonic::Response::new(DevicePluginOptions::default()))
            });
            let codec = tonic_prost::ProstCodec::<DevicePluginOptions, Empty>::default();
            tonic::server::Grpc::new(codec).unary(service, request).await
        }
        method::ALLOCATE => {
            let service = tower::service_fn(|message: tonic::Request<AllocateRequest>| async {
                let needs = |ids: &[String]| ContainerAllocateResponse {
                    envs: [("TOY".to_owned(), ids.join(","))].into(),
                    devices: vec![DeviceSpec {
                        container_path: "/dev/toy".into(),
                        host_path: "/dev/null".into(),
                        permissions: "rw".into(),
                    }],
                    ..Default::default()
                };
                let containers = message.into_inner().container_requests;
                let containers = containers.iter().map(|one| needs(&one.devices_ids)).collect();
                Ok::<_, Status>(tonic::Response::new(AllocateResponse {
                    container_responses: containers,
                }))
            });
            let codec = tonic_prost::ProstCodec::<AllocateResponse, AllocateRequest>::default();
            tonic::server::Grpc::new(codec).unary(service, request).await
        }
        _ => Status::unimplemented("no such call").into_http(),
    }
}

fn serve(socket: &Path) -> anyhow::Result<()> {
    let listener = UnixListener::bind(socket)?;
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let service = service_fn(|request| async { Ok::<_, Infallible>(answer(request).await) });
            let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            tokio::spawn(server.serve_connection(TokioIo::new(stream), service));
        }
    });
    Ok(())
}

/// Registers as a plugin does when it sees the kubelet's socket.
async fn register(node: &TestKubelet) -> anyhow::Result<()> {
    let directory = node.deps.node.root.join("device-plugins");
    let socket = directory.join("kubelet.sock");
    let _ = std::fs::remove_file(&socket);
    let (devices, stop) = (node.deps.devices.clone(), node.token());
    tokio::spawn(async move { devices.serve(stop).await });
    node.eventually("socket", || socket.exists()).await?;
    let plugin = directory.join("toy.sock");
    if !plugin.exists() {
        serve(&plugin)?;
    }
    let request = RegisterRequest {
        version: API_VERSION.into(),
        endpoint: "toy.sock".into(),
        resource_name: RESOURCE.into(),
        options: None,
    };
    let _: Empty = PluginClient::new(&socket)?.call(method::REGISTER, request).await?;
    let count =
        |amounts: &kubelet_base::runtime::resources::ResourceList| amounts.get(RESOURCE).map(|amount| amount.0.clone());
    node.eventually("devices", || {
        let (capacity, allocatable) = node.deps.devices.capacity();
        (count(&capacity).as_deref(), count(&allocatable).as_deref()) == (Some("3"), Some("2"))
    })
    .await
}

fn pod_with_device(name: &str, command: &str) -> anyhow::Result<Pod> {
    let spec = json!({"restartPolicy": "Never", "terminationGracePeriodSeconds": 1,
        "containers": [{"name": "main", "command": ["sh", "-c", command], "resources": {"limits": {RESOURCE: "1"}}}]});
    pod(name, spec)
}

/// The pod resources API reports the allocations.
async fn check_pod_resources_api(node: &TestKubelet) -> anyhow::Result<()> {
    tokio::spawn(kubelet_pods::pod_resources::serve(node.deps.clone(), node.token()));
    let path = node.deps.node.root.join("pod-resources/kubelet.sock");
    node.eventually("socket", || path.exists()).await?;
    let socket = PluginClient::new(&path)?;
    let ids = |devices: &[ContainerDevices]| {
        let near = |device: &ContainerDevices| device.topology.as_ref().map(|topology| topology.nodes[0].id);
        assert!(
            devices
                .iter()
                .all(|device| device.resource_name == RESOURCE && near(device) == Some(1))
        );
        devices
            .iter()
            .map(|device| device.device_ids.join(","))
            .collect::<Vec<_>>()
    };
    let has = |pod: &PodResources| (pod.name.clone(), ids(&pod.containers[0].devices));

    let all: pod_resources::ListPodResourcesResponse = socket.call(pod_resources::method::LIST, Empty {}).await?;
    let expected = ("keeps".to_owned(), vec!["a".to_owned()]);
    assert_eq!(
        all.pod_resources.iter().map(has).collect::<Vec<_>>(),
        std::slice::from_ref(&expected)
    );
    let free: AllocatableResourcesResponse = socket
        .call(pod_resources::method::GET_ALLOCATABLE_RESOURCES, Empty {})
        .await?;
    assert_eq!(ids(&free.devices), ["a", "b"]);
    let which = |name: &str| GetPodResourcesRequest {
        pod_name: name.into(),
        pod_namespace: "default".into(),
    };
    let one: GetPodResourcesResponse = socket.call(pod_resources::method::GET, which("keeps")).await?;
    assert_eq!(one.pod_resources.as_ref().map(has), Some(expected));
    let missing = socket
        .call::<_, GetPodResourcesResponse>(pod_resources::method::GET, which("nobody"))
        .await;
    let message = missing.err().map(|status| status.message().to_owned());
    assert_eq!(message.as_deref(), Some("pod nobody in namespace default not found"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn containers_get_the_requested_devices() -> anyhow::Result<()> {
    let (_containerd, node) = kubelet().await?;
    register(&node).await?;
    let script = "[ -c /dev/toy ] && echo -n $TOY > /dev/termination-log";
    let is_over = |pod: &Pod| matches!(phase(pod), "Succeeded" | "Failed");

    node.apply(pod_with_device("keeps", "sleep 1000")?);
    let running = node.until("uid-keeps", "readiness", ready).await?;
    let health = json!([{"name": RESOURCE, "resources": [{"resourceID": "a", "health": "Healthy"}]}]);
    assert_eq!(
        json!(running.status)["containerStatuses"][0]["allocatedResourcesStatus"],
        health
    );
    node.apply(pod_with_device("second", script)?);
    let over = node.until("uid-second", "end", is_over).await?;
    assert_eq!(message(&over).as_deref(), Some("b"), "{:#?}", over.status);
    node.delete("uid-second", 1).await?;
    check_pod_resources_api(&node).await?;

    // Allocations survive a kubelet restart, and a terminated pod's devices can be reused.
    node.stop();
    let node = restart_kubelet(&node).await?;
    node.apply(node.memory.pod("uid-keeps"));
    register(&node).await?;
    node.apply(pod_with_device("third", script)?);
    let over = node.until("uid-third", "end", is_over).await?;
    assert_eq!(message(&over).as_deref(), Some("b"), "{:#?}", over.status);
    node.delete("uid-keeps", 1).await?;
    node.apply(pod_with_device("fourth", script)?);
    let over = node.until("uid-fourth", "end", is_over).await?;
    assert_eq!(message(&over).as_deref(), Some("a"), "{:#?}", over.status);
    for uid in ["uid-third", "uid-fourth"] {
        node.delete(uid, 1).await?;
    }
    // A device plugin can also register through the plugin watcher.
    let socket = PluginClient::new(&node.deps.node.root.join("device-plugins/toy.sock"))?;
    let (devices, stop) = (&node.deps.devices, node.token());
    let refused = devices
        .register_discovered("example.com/late", socket.clone(), &["v1".into()], &stop)
        .await?;
    assert!(refused.is_err_and(|problem| problem.starts_with("none of the versions")));
    let taken = devices
        .register_discovered("example.com/late", socket, &[API_VERSION.into()], &stop)
        .await?;
    assert_eq!(taken, Ok(()));
    let is_allocatable = || {
        devices
            .capacity()
            .1
            .get("example.com/late")
            .is_some_and(|amount| amount.0 == "2")
    };
    node.eventually("devices", is_allocatable).await
}
