//! Upstream's pod resources API `v1`, for device monitoring agents.

use crate::PodWorkerDeps;
use api::Object as _;
use api::core::v1::Pod;
use http::{Request, Response};
use hyper::body::Incoming;
use kubelet_base::cpus::CpuSet;
use kubelet_base::dra::ClaimedDevices;
use kubelet_base::pinning::{MemoryAmounts, NumaSet};
use kubelet_base::plugin::{self, unary};
use kubelet_base::runtime::resources::is_sidecar;
use kubelet_proto::pod_resources::{
    AllocatableResourcesRequest, AllocatableResourcesResponse, CdiDevice, ClaimResource, ContainerMemory,
    ContainerResources, DynamicResource, GetPodResourcesRequest, GetPodResourcesResponse, ListPodResourcesRequest,
    ListPodResourcesResponse, NumaNode, PodResources, TopologyInfo, method,
};
use std::path::Path;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;

/// Relative to the kubelet's root directory.
const SOCKET: &str = "pod-resources/kubelet.sock";

fn memory_entries(amounts: &MemoryAmounts, nodes: &NumaSet) -> Vec<ContainerMemory> {
    let nodes: Vec<_> = nodes.iter().map(|id| NumaNode { id: (*id).into() }).collect();
    let entry = |(resource, bytes): (&String, &i64)| ContainerMemory {
        memory_type: resource.clone(),
        size: bytes.unsigned_abs(),
        topology: Some(TopologyInfo { nodes: nodes.clone() }),
    };
    amounts.iter().map(entry).filter(|entry| entry.size > 0).collect()
}

fn cpu_ids(cpus: CpuSet) -> Vec<i64> {
    cpus.into_iter().map(i64::from).collect()
}

fn dynamic_resource(namespace: &str, claimed: ClaimedDevices) -> DynamicResource {
    let devices = claimed.devices.into_iter().map(|(driver, device)| ClaimResource {
        cdi_devices: device
            .cdi_device_ids
            .into_iter()
            .map(|name| CdiDevice { name })
            .collect(),
        driver_name: driver,
        pool_name: device.pool_name,
        device_name: device.device_name,
        share_id: device.share_id,
    });
    DynamicResource {
        claim_name: claimed.claim,
        claim_namespace: namespace.to_owned(),
        claim_resources: devices.collect(),
    }
}

fn resources(deps: &PodWorkerDeps, pod: &Pod) -> PodResources {
    let inits = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten());
    let others = pod.spec.iter().flat_map(|spec| &spec.containers);
    let containers = inits
        .filter(|container| is_sidecar(container))
        .chain(others)
        .map(|container| {
            let claims = deps.claims.claimed_devices(pod, container).into_iter();
            let assigned = deps.pinning.assignment(pod.uid(), &container.name);
            ContainerResources {
                name: container.name.clone(),
                devices: deps.devices.container_devices(pod.uid(), &container.name),
                memory: memory_entries(&assigned.memory, &assigned.nodes),
                cpu_ids: cpu_ids(assigned.cpus),
                dynamic_resources: claims
                    .map(|claimed| dynamic_resource(pod.namespace(), claimed))
                    .collect(),
            }
        });
    PodResources {
        name: pod.name().to_owned(),
        namespace: pod.namespace().to_owned(),
        containers: containers.collect(),
        ..Default::default()
    }
}

/// Serves the API until `stop`.
///
/// # Errors
///
/// If the socket cannot be created.
pub async fn serve(deps: Arc<PodWorkerDeps>, stop: CancellationToken) -> std::io::Result<()> {
    let path = deps.node.root.join(SOCKET);
    std::fs::create_dir_all(path.parent().unwrap_or(Path::new("/")))?;
    let listener = plugin::listen(&path)?;
    let respond = move |request| {
        let deps = deps.clone();
        async move { handle_request(request, &deps).await }
    };
    plugin::serve(listener, stop, respond).await
}

async fn handle_request(request: Request<Incoming>, deps: &PodWorkerDeps) -> Response<Body> {
    let pods = deps.admission.admitted.list();
    match request.uri().path() {
        method::LIST => {
            let pods = pods.iter().map(|pod| resources(deps, pod)).collect();
            unary(request, |ListPodResourcesRequest {}| {
                Ok(ListPodResourcesResponse { pod_resources: pods })
            })
            .await
        }
        method::GET_ALLOCATABLE_RESOURCES => {
            let devices = deps.devices.allocatable();
            let cpus = cpu_ids(deps.pinning.allocatable_cpus());
            let memory = deps
                .pinning
                .allocatable_memory()
                .flat_map(|(id, amounts)| memory_entries(amounts, &[id].into()))
                .collect();
            unary(request, |AllocatableResourcesRequest {}| {
                Ok(AllocatableResourcesResponse {
                    devices,
                    cpu_ids: cpus,
                    memory,
                })
            })
            .await
        }
        method::GET => unary(request, |request| get_pod_resources(&pods, deps, &request)).await,
        _ => Status::unimplemented("unknown method").into_http(),
    }
}

fn get_pod_resources(
    pods: &[Arc<Pod>],
    deps: &PodWorkerDeps,
    request: &GetPodResourcesRequest,
) -> Result<GetPodResourcesResponse, Status> {
    let is_it = |pod: &&Arc<Pod>| {
        let meta = &pod.metadata;
        meta.name.as_ref() == Some(&request.pod_name) && meta.namespace.as_ref() == Some(&request.pod_namespace)
    };
    let missing = || {
        Status::unknown(format!(
            "pod {} in namespace {} not found",
            request.pod_name, request.pod_namespace
        ))
    };
    let pod = pods.iter().find(is_it).ok_or_else(missing)?;
    Ok(GetPodResourcesResponse {
        pod_resources: Some(resources(deps, pod)),
    })
}
