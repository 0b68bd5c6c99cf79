//! Upstream's pod resources API `v1`, for device monitoring agents.

use super::DeviceManager;
use super::wire::{CdiDevice, Empty, NumaNode, TopologyInfo};
use crate::config::cpus::CpuSet;
use crate::dra::ClaimedDevices;
use crate::pinning::{MemoryAmounts, NumaSet};
use crate::plugin::{self, unary};
use crate::pods::PodWorkerDeps;
use crate::runtime::resources::is_sidecar;
use api::Object as _;
use api::core::v1::Pod;
use http::{Request, Response};
use hyper::body::Incoming;
use prost::Message;
use std::path::Path;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;

/// Relative to the kubelet's root directory.
const SOCKET: &str = "pod-resources/kubelet.sock";

/// gRPC method paths.
pub mod method {
    pub const LIST: &str = "/v1.PodResourcesLister/List";
    pub const ALLOCATABLE: &str = "/v1.PodResourcesLister/GetAllocatableResources";
    pub const GET: &str = "/v1.PodResourcesLister/Get";
}

#[derive(Clone, PartialEq, Message)]
pub struct ListPodResourcesResponse {
    /// Pods that have not terminated.
    #[prost(message, repeated, tag = "1")]
    pub pods: Vec<PodResources>,
}

#[derive(Clone, PartialEq, Message)]
pub struct GetPodResourcesRequest {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, tag = "2")]
    pub namespace: String,
}

#[derive(Clone, PartialEq, Message)]
pub struct GetPodResourcesResponse {
    #[prost(message, optional, tag = "1")]
    pub pod: Option<PodResources>,
}

#[derive(Clone, PartialEq, Message)]
pub struct PodResources {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, tag = "2")]
    pub namespace: String,
    /// Sidecars first.
    #[prost(message, repeated, tag = "3")]
    pub containers: Vec<ContainerResources>,
}

#[derive(Clone, PartialEq, Message)]
pub struct ContainerResources {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(message, repeated, tag = "2")]
    pub devices: Vec<ContainerDevices>,
    /// Its exclusive CPUs.
    #[prost(int64, repeated, tag = "3")]
    pub cpus: Vec<i64>,
    #[prost(message, repeated, tag = "4")]
    pub memory: Vec<ContainerMemory>,
    #[prost(message, repeated, tag = "5")]
    pub claims: Vec<DynamicResource>,
}

#[derive(Clone, PartialEq, Message)]
pub struct DynamicResource {
    #[prost(string, tag = "2")]
    pub name: String,
    #[prost(string, tag = "3")]
    pub namespace: String,
    #[prost(message, repeated, tag = "4")]
    pub devices: Vec<ClaimResource>,
}

#[derive(Clone, PartialEq, Message)]
pub struct ClaimResource {
    #[prost(message, repeated, tag = "1")]
    pub named: Vec<CdiDevice>,
    #[prost(string, tag = "2")]
    pub driver: String,
    #[prost(string, tag = "3")]
    pub pool: String,
    #[prost(string, tag = "4")]
    pub device: String,
    #[prost(string, optional, tag = "5")]
    pub share_id: Option<String>,
}

#[derive(Clone, PartialEq, Message)]
pub struct AllocatableResourcesResponse {
    /// Includes devices that are already allocated.
    #[prost(message, repeated, tag = "1")]
    pub devices: Vec<ContainerDevices>,
    #[prost(int64, repeated, tag = "2")]
    pub cpus: Vec<i64>,
    #[prost(message, repeated, tag = "3")]
    pub memory: Vec<ContainerMemory>,
}

#[derive(Clone, PartialEq, Message)]
pub struct ContainerMemory {
    #[prost(string, tag = "1")]
    pub resource: String,
    #[prost(uint64, tag = "2")]
    pub size: u64,
    #[prost(message, optional, tag = "3")]
    pub topology: Option<TopologyInfo>,
}

#[derive(Clone, PartialEq, Message)]
pub struct ContainerDevices {
    #[prost(string, tag = "1")]
    pub resource: String,
    /// A single ID. As upstream, a device on several NUMA nodes is listed once for each.
    #[prost(string, repeated, tag = "2")]
    pub ids: Vec<String>,
    #[prost(message, optional, tag = "3")]
    pub topology: Option<TopologyInfo>,
}

fn device_entries(resource: &str, id: &str, topology: Option<&TopologyInfo>) -> Vec<ContainerDevices> {
    let one = |topology| ContainerDevices {
        resource: resource.to_owned(),
        ids: vec![id.to_owned()],
        topology,
    };
    match topology {
        None => vec![one(None)],
        Some(topology) => {
            let nodes = topology.nodes.iter();
            nodes
                .map(|node| one(Some(TopologyInfo { nodes: vec![*node] })))
                .collect()
        }
    }
}

impl DeviceManager {
    fn container_devices(&self, uid: &str, container: &str) -> Vec<ContainerDevices> {
        let plugins = self.plugins.lock();
        let given = self.given.lock();
        let devices = given.for_container(uid, container).flat_map(|(resource, grant)| {
            let known = plugins.get(resource).map(|plugin| &plugin.devices);
            grant.ids.iter().flat_map(move |id| {
                let topology = known.and_then(|known| known.get(id)?.topology.as_ref());
                device_entries(resource, id, topology)
            })
        });
        devices.collect()
    }

    fn allocatable(&self) -> Vec<ContainerDevices> {
        let plugins = self.plugins.lock();
        let present = plugins.iter().filter(|(_, plugin)| plugin.gone.is_none());
        let devices = present.flat_map(|(resource, plugin)| {
            let usable = plugin.devices.iter().filter(|(_, known)| known.is_usable);
            usable.flat_map(move |(id, known)| device_entries(resource, id, known.topology.as_ref()))
        });
        devices.collect()
    }
}

fn memory_entries(amounts: &MemoryAmounts, nodes: &NumaSet) -> Vec<ContainerMemory> {
    let nodes: Vec<_> = nodes.iter().map(|id| NumaNode { id: (*id).into() }).collect();
    let entry = |(resource, bytes): (&String, &i64)| ContainerMemory {
        resource: resource.clone(),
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
        named: device.named.into_iter().map(|name| CdiDevice { name }).collect(),
        driver,
        pool: device.pool,
        device: device.device,
        share_id: device.share_id,
    });
    DynamicResource {
        name: claimed.claim,
        namespace: namespace.to_owned(),
        devices: devices.collect(),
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
                cpus: cpu_ids(assigned.cpus),
                claims: claims
                    .map(|claimed| dynamic_resource(pod.namespace(), claimed))
                    .collect(),
            }
        });
    PodResources {
        name: pod.name().to_owned(),
        namespace: pod.namespace().to_owned(),
        containers: containers.collect(),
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
    let answer = move |request| {
        let deps = deps.clone();
        async move { handle_request(request, &deps).await }
    };
    plugin::serve(listener, stop, answer).await
}

async fn handle_request(request: Request<Incoming>, deps: &PodWorkerDeps) -> Response<Body> {
    let pods = deps.admission.admitted.list();
    match request.uri().path() {
        method::LIST => {
            let pods = pods.iter().map(|pod| resources(deps, pod)).collect();
            unary(request, |Empty {}| Ok(ListPodResourcesResponse { pods })).await
        }
        method::ALLOCATABLE => {
            let (devices, cpus) = (deps.devices.allocatable(), cpu_ids(deps.pinning.allocatable_cpus()));
            let memory = deps
                .pinning
                .allocatable_memory()
                .flat_map(|(id, amounts)| memory_entries(amounts, &[id].into()))
                .collect();
            unary(request, |Empty {}| {
                Ok(AllocatableResourcesResponse { devices, cpus, memory })
            })
            .await
        }
        method::GET => unary(request, |asked| get_pod_resources(&pods, deps, &asked)).await,
        _ => Status::unimplemented("unknown method").into_http(),
    }
}

fn get_pod_resources(
    pods: &[Arc<Pod>],
    deps: &PodWorkerDeps,
    asked: &GetPodResourcesRequest,
) -> Result<GetPodResourcesResponse, Status> {
    let is_it = |pod: &&Arc<Pod>| {
        let meta = &pod.metadata;
        meta.name.as_ref() == Some(&asked.name) && meta.namespace.as_ref() == Some(&asked.namespace)
    };
    let missing = || Status::unknown(format!("pod {} in namespace {} not found", asked.name, asked.namespace));
    let pod = pods.iter().find(is_it).ok_or_else(missing)?;
    Ok(GetPodResourcesResponse {
        pod: Some(resources(deps, pod)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_is_listed_once_per_numa_node() {
        let topology = |ids: &[i64]| TopologyInfo {
            nodes: ids.iter().map(|id| NumaNode { id: *id }).collect(),
        };
        let places = |told: Option<TopologyInfo>| {
            let told = device_entries("example.com/gpu", "a", told.as_ref());
            let place = |one: ContainerDevices| one.topology.map(|topology| topology.nodes[0].id);
            told.into_iter().map(place).collect::<Vec<_>>()
        };
        assert_eq!(places(None), [None]);
        assert_eq!(places(Some(topology(&[0, 1]))), [Some(0), Some(1)]);
    }

    #[test]
    fn field_numbers_match_upstream() {
        let device = device_entries(
            "r",
            "a",
            Some(&TopologyInfo {
                nodes: vec![NumaNode { id: 1 }],
            }),
        )
        .remove(0);
        let container = ContainerResources {
            name: "c".into(),
            devices: vec![device],
            ..Default::default()
        };
        let pod = PodResources {
            name: "p".into(),
            namespace: "n".into(),
            containers: vec![container],
        };
        // Field 3 of a device is its topology, whose field 1 lists the nodes, each with its ID in field 1.
        let device = [b"\x0a\x01r\x12\x01a\x1a\x04\x0a\x02\x08\x01".as_slice()].concat();
        let container = [b"\x0a\x01c\x12\x0c".as_slice(), &device].concat();
        let expected = [b"\x0a\x01p\x12\x01n\x1a\x11".as_slice(), &container].concat();
        assert_eq!(pod.encode_to_vec(), expected);
    }
}
