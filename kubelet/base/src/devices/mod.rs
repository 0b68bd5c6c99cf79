//! The device plugin manager: tracks the node's devices and their allocation to containers. Plugins register through
//! `registration`. A container keeps its devices across restarts until its pod terminates.

mod allocations;
pub mod cdi;
mod listing;
mod registration;
mod upstream_checkpoint;

use crate::isolation::KeyedSemaphore;
use crate::pinning::{NumaDevice, NumaSet};
use crate::plugin::PluginClient;
use crate::runtime::resources::{ResourceList, is_sidecar, units};
use crate::state_file;
use allocations::{DeviceAllocation, DeviceCheckpoint, DeviceOwner};
use api::core::v1::{Container, Pod, ResourceHealth, ResourceStatus};
use api::meta::Quantity;
use kubelet_proto::device_plugin::{
    AllocateRequest, AllocateResponse, ContainerAllocateRequest, ContainerAllocateResponse,
    ContainerPreferredAllocationRequest, Device, DevicePluginOptions, PreStartContainerRequest,
    PreStartContainerResponse, PreferredAllocationRequest, PreferredAllocationResponse, TopologyInfo, method,
};
use parking_lot::Mutex;
use proto::cri;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tonic::Status;

/// The only version of the device plugin API that the kubelet supports.
pub const API_VERSION: &str = "v1beta1";
/// The socket directory, under the kubelet's root.
const PLUGIN_DIR: &str = "device-plugins";
const CHECKPOINT_FILE: &str = "given.json";
/// How long a disconnected plugin's devices stay in the node's capacity, since it may be upgrading. Same as upstream.
const PLUGIN_STOP_GRACE_PERIOD: Duration = Duration::from_secs(300);

#[derive(Debug, thiserror::Error)]
pub enum DeviceError {
    /// The plugin disconnected, or has not registered again since the kubelet restarted.
    #[error("no device plugin for {0} is registered")]
    NoPlugin(String),
    /// Too few devices are free and healthy.
    #[error("requested number of devices unavailable for {resource}. Requested: {requested}, Available: {available}")]
    TooFew {
        resource: String,
        requested: usize,
        available: usize,
    },
    /// The plugin returned an error.
    #[error("device plugin for {resource}: {}", .status.message())]
    Plugin { resource: String, status: Box<Status> },
}

/// A plugin that has registered since the kubelet started.
#[derive(Debug)]
struct DevicePlugin {
    /// Distinguishes it from an earlier registration for the same resource.
    number: u64,
    socket: PluginClient,
    options: DevicePluginOptions,
    /// Keyed by device ID.
    devices: BTreeMap<String, DeviceState>,
    /// When it disconnected.
    gone: Option<Instant>,
}

#[derive(Clone, Debug)]
struct DeviceState {
    is_usable: bool,
    topology: Option<TopologyInfo>,
}

#[derive(Debug)]
pub struct DeviceManager {
    directory: PathBuf,
    plugins: Mutex<BTreeMap<String, DevicePlugin>>,
    checkpoint: Mutex<DeviceCheckpoint>,
    /// Serializes the allocations of each resource, so that a plugin that hangs delays no other.
    resource_locks: KeyedSemaphore<String>,
    changed: watch::Sender<()>,
}

impl DeviceManager {
    /// `root` is the kubelet's root directory.
    pub fn new(root: &Path) -> Self {
        let directory = root.join(PLUGIN_DIR);
        let mut checkpoint = state_file::read(&directory.join(CHECKPOINT_FILE));
        upstream_checkpoint::import(&directory, &mut checkpoint);
        Self {
            checkpoint: Mutex::new(checkpoint),
            directory,
            plugins: Mutex::default(),
            resource_locks: KeyedSemaphore::default(),
            changed: watch::Sender::default(),
        }
    }

    /// Notifies when the node's devices change.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Capacity and allocatable per resource. Omits plugins that have not registered again yet.
    pub fn capacity(&self) -> (ResourceList, ResourceList) {
        let plugins = self.plugins.lock();
        let count = |of: fn(&DevicePlugin) -> usize| {
            let amount = |(name, plugin): (&String, &DevicePlugin)| (name.clone(), Quantity(of(plugin).to_string()));
            plugins.iter().map(amount).collect()
        };
        (count(DevicePlugin::capacity), count(DevicePlugin::allocatable))
    }

    /// Allocates the devices that a container requests, or returns its earlier allocation. Ignores resources without a
    /// plugin.
    ///
    /// # Errors
    ///
    /// If the container has to wait.
    pub async fn allocate(
        &self,
        pod: &Pod,
        container: &Container,
        nodes: &NumaSet,
    ) -> Result<Vec<ContainerAllocateResponse>, DeviceError> {
        let mut all = Vec::new();
        for (name, allocation) in self.reserve(pod, container, nodes).await? {
            let (socket, options) = self.plugin(&name)?;
            all.push(allocation.response());
            if options.pre_start_required {
                let prepared = socket
                    .call(
                        method::PRE_START_CONTAINER,
                        PreStartContainerRequest {
                            devices_ids: allocation.ids,
                        },
                    )
                    .await;
                let _: PreStartContainerResponse = prepared.map_err(|status| DeviceError::Plugin {
                    resource: name,
                    status: Box::new(status),
                })?;
            }
        }
        Ok(all)
    }

    fn plugin(&self, name: &str) -> Result<(PluginClient, DevicePluginOptions), DeviceError> {
        let plugins = self.plugins.lock();
        let plugin = plugins.get(name).filter(|plugin| plugin.gone.is_none());
        plugin
            .map(|plugin| (plugin.socket.clone(), plugin.options))
            .ok_or_else(|| DeviceError::NoPlugin(name.to_owned()))
    }

    /// Allocates devices, on the given NUMA nodes if possible, without preparing them for a start.
    pub async fn reserve(
        &self,
        pod: &Pod,
        container: &Container,
        nodes: &NumaSet,
    ) -> Result<Vec<(String, DeviceAllocation)>, DeviceError> {
        let limits = container
            .resources
            .as_ref()
            .and_then(|resources| resources.limits.as_ref());
        let mut all = Vec::new();
        for name in limits.into_iter().flat_map(BTreeMap::keys) {
            let count = usize::try_from(units(limits, name).unwrap_or(0)).unwrap_or(0);
            let has_plugin = self.checkpoint.lock().resources.contains(name);
            let is_claimed = crate::dra::extended::mappings(pod)
                .iter()
                .any(|it| it.resource_name == *name);
            if count > 0 && has_plugin && !is_claimed {
                all.push((
                    name.clone(),
                    self.allocate_resource(pod, container, name, count, nodes).await?,
                ));
            }
        }
        Ok(all)
    }

    async fn allocate_resource(
        &self,
        pod: &Pod,
        container: &Container,
        name: &str,
        count: usize,
        nodes: &NumaSet,
    ) -> Result<DeviceAllocation, DeviceError> {
        let _lock = self.resource_locks.acquire(name.to_owned()).await;
        let owner: DeviceOwner = (pod.metadata.uid.clone().unwrap_or_default(), container.name.clone());
        let (socket, options) = self.plugin(name)?;
        let refused = |status| DeviceError::Plugin {
            resource: name.to_owned(),
            status: Box::new(status),
        };
        let had = self.checkpoint.lock().get(&owner, name).cloned();
        let grant = match had {
            Some(grant) => grant,
            None => {
                let free = self.prefer_local(name, self.available_devices(pod, &owner, name), nodes, count);
                if free.len() < count {
                    return Err(DeviceError::TooFew {
                        resource: name.to_owned(),
                        requested: count,
                        available: free.len(),
                    });
                }
                let ids = if options.get_preferred_allocation_available {
                    preferred_allocation(&socket, &free, count).await.map_err(refused)?
                } else {
                    free.into_iter().take(count).collect()
                };
                let request = AllocateRequest {
                    container_requests: vec![ContainerAllocateRequest {
                        devices_ids: ids.clone(),
                    }],
                };
                let response: AllocateResponse = socket.call(method::ALLOCATE, request).await.map_err(refused)?;
                let grant = DeviceAllocation::new(
                    ids,
                    &response.container_responses.into_iter().next().unwrap_or_default(),
                );
                self.update_checkpoint(|checkpoint| checkpoint.insert(owner, name, grant.clone()));
                grant
            }
        };
        Ok(grant)
    }

    /// The devices with a known NUMA node. Those of the pod `uid` count as free.
    pub fn numa_devices(&self, uid: &str) -> Vec<NumaDevice> {
        let plugins = self.plugins.lock();
        let checkpoint = self.checkpoint.lock();
        let mut all = Vec::new();
        for (resource, plugin) in plugins.iter() {
            let taken = checkpoint.held_by_other_pods(uid, resource);
            all.extend(plugin.devices.iter().map(|(id, state)| NumaDevice {
                resource: resource.clone(),
                nodes: state.numa_nodes(),
                is_free: state.is_usable && !taken.contains(id),
            }));
        }
        all.retain(|device| !device.nodes.is_empty());
        all
    }

    /// Keeps the devices on `nodes`, and only as many others as are needed to have `count`.
    fn prefer_local(&self, name: &str, free: Vec<String>, nodes: &NumaSet, count: usize) -> Vec<String> {
        let plugins = self.plugins.lock();
        let state = |id: &String| plugins.get(name)?.devices.get(id);
        let is_local = |id: &String| state(id).is_some_and(|state| !state.numa_nodes().is_disjoint(nodes));
        let (mut local, remote): (Vec<_>, Vec<_>) = free.into_iter().partition(is_local);
        let missing = if local.is_empty() {
            remote.len()
        } else {
            count.saturating_sub(local.len())
        };
        local.extend(remote.into_iter().take(missing));
        local
    }

    fn available_devices(&self, pod: &Pod, owner: &DeviceOwner, name: &str) -> Vec<String> {
        let inits = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten());
        let inits: BTreeSet<&str> = inits
            .filter(|container| !is_sidecar(container))
            .map(|container| container.name.as_str())
            .collect();
        let plugins = self.plugins.lock();
        let devices = plugins.get(name).into_iter().flat_map(|plugin| &plugin.devices);
        let healthy = devices.filter(|(_, state)| state.is_usable).map(|(id, _)| id.clone());
        self.checkpoint.lock().available_devices(owner, name, healthy, &inits)
    }

    /// The entries of a container's `allocatedResourcesStatus` for its devices.
    pub fn container_health(&self, uid: &str, container: &str) -> Vec<ResourceStatus> {
        let plugins = self.plugins.lock();
        let checkpoint = self.checkpoint.lock();
        let status = |(resource, grant): (&String, &DeviceAllocation)| {
            let health = |id: &String| {
                let health = match plugins
                    .get(resource)
                    .and_then(|it| Some((it.gone, it.devices.get(id)?.is_usable)))
                {
                    Some((None, true)) => "Healthy",
                    Some(_) => "Unhealthy",
                    None => "Unknown",
                };
                ResourceHealth {
                    resource_id: id.clone(),
                    health: Some(health.to_owned()),
                    message: None,
                }
            };
            ResourceStatus {
                name: resource.clone(),
                resources: Some(grant.ids.iter().map(health).collect()),
            }
        };
        checkpoint.for_container(uid, container).map(status).collect()
    }

    /// Releases the devices of pods for which `keeps` is false.
    pub fn retain_pods(&self, keeps: impl Fn(&str) -> bool) {
        let mut checkpoint = self.checkpoint.lock();
        if checkpoint.retain(keeps) {
            self.write_checkpoint(&checkpoint);
        }
    }

    fn update_checkpoint(&self, change: impl FnOnce(&mut DeviceCheckpoint)) {
        let mut checkpoint = self.checkpoint.lock();
        change(&mut checkpoint);
        self.write_checkpoint(&checkpoint);
    }

    fn write_checkpoint(&self, checkpoint: &DeviceCheckpoint) {
        if let Err(error) = state_file::write(&self.directory.join(CHECKPOINT_FILE), checkpoint) {
            tracing::warn!(%error, directory = %self.directory.display(), "cannot checkpoint device allocations");
        }
    }

    fn update_devices(&self, name: &str, number: u64, devices: Vec<Device>) {
        let mut plugins = self.plugins.lock();
        if let Some(plugin) = plugins.get_mut(name).filter(|plugin| plugin.number == number) {
            let entry = |device: Device| {
                let state = DeviceState {
                    is_usable: device.health == "Healthy",
                    topology: device.topology,
                };
                (device.id, state)
            };
            plugin.devices = devices.into_iter().map(entry).collect();
        }
        drop(plugins);
        self.changed.send_replace(());
    }
}

impl DeviceState {
    fn numa_nodes(&self) -> NumaSet {
        let nodes = self.topology.iter().flat_map(|topology| &topology.nodes);
        nodes.filter_map(|node| u16::try_from(node.id).ok()).collect()
    }
}

impl DevicePlugin {
    fn capacity(&self) -> usize {
        match self.gone {
            Some(since) if since.elapsed() > PLUGIN_STOP_GRACE_PERIOD => 0,
            _ => self.devices.len(),
        }
    }

    fn allocatable(&self) -> usize {
        match self.gone {
            Some(_) => 0,
            None => self.devices.values().filter(|state| state.is_usable).count(),
        }
    }
}

/// The plugin's preferred devices among `free`. An invalid response is ignored.
async fn preferred_allocation(socket: &PluginClient, free: &[String], count: usize) -> Result<Vec<String>, Status> {
    let choice = ContainerPreferredAllocationRequest {
        available_device_i_ds: free.to_vec(),
        must_include_device_i_ds: Vec::new(),
        allocation_size: i32::try_from(count).unwrap_or(i32::MAX),
    };
    let request = PreferredAllocationRequest {
        container_requests: vec![choice],
    };
    let response: PreferredAllocationResponse = socket.call(method::GET_PREFERRED_ALLOCATION, request).await?;
    let ids = response
        .container_responses
        .into_iter()
        .next()
        .unwrap_or_default()
        .device_i_ds;
    let different: BTreeSet<&String> = ids.iter().filter(|id| free.contains(id)).collect();
    if different.len() == count && ids.len() == count {
        Ok(ids)
    } else {
        Ok(free.iter().take(count).cloned().collect())
    }
}

/// Adds device settings to a container's configuration. The pod's own environment variables come later and take
/// precedence.
pub fn apply_to_container_config(config: &mut cri::ContainerConfig, allocations: Vec<ContainerAllocateResponse>) {
    for needs in allocations {
        let envs = needs.envs.into_iter().map(|(key, value)| cri::KeyValue { key, value });
        config.envs.splice(0..0, envs);
        config.mounts.extend(needs.mounts.into_iter().map(|mount| cri::Mount {
            container_path: mount.container_path,
            host_path: mount.host_path,
            readonly: mount.read_only,
            ..Default::default()
        }));
        config
            .devices
            .extend(needs.devices.into_iter().map(|device| cri::Device {
                container_path: device.container_path,
                host_path: device.host_path,
                permissions: device.permissions,
            }));
        config.annotations.extend(needs.annotations);
        let named = needs
            .cdi_devices
            .into_iter()
            .map(|device| cri::CdiDevice { name: device.name });
        config.cdi_devices.extend(named);
    }
}
