//! The node's devices and their allocations, as the pod resources API lists them.

use super::DeviceManager;
use kubelet_proto::device_plugin;
use kubelet_proto::pod_resources::{ContainerDevices, NumaNode, TopologyInfo};

/// As upstream, a device on several NUMA nodes is listed once for each.
fn device_entries(resource: &str, id: &str, topology: Option<&device_plugin::TopologyInfo>) -> Vec<ContainerDevices> {
    let one = |topology| ContainerDevices {
        resource_name: resource.to_owned(),
        device_ids: vec![id.to_owned()],
        topology,
    };
    match topology {
        None => vec![one(None)],
        Some(topology) => {
            let nodes = topology.nodes.iter();
            nodes
                .map(|node| {
                    one(Some(TopologyInfo {
                        nodes: vec![NumaNode { id: node.id }],
                    }))
                })
                .collect()
        }
    }
}

impl DeviceManager {
    pub fn container_devices(&self, uid: &str, container: &str) -> Vec<ContainerDevices> {
        let plugins = self.plugins.lock();
        let checkpoint = self.checkpoint.lock();
        let devices = checkpoint.for_container(uid, container).flat_map(|(resource, grant)| {
            let states = plugins.get(resource).map(|plugin| &plugin.devices);
            grant.ids.iter().flat_map(move |id| {
                let topology = states.and_then(|states| states.get(id)?.topology.as_ref());
                device_entries(resource, id, topology)
            })
        });
        devices.collect()
    }

    pub fn allocatable(&self) -> Vec<ContainerDevices> {
        let plugins = self.plugins.lock();
        let present = plugins.iter().filter(|(_, plugin)| plugin.gone.is_none());
        let devices = present.flat_map(|(resource, plugin)| {
            let usable = plugin.devices.iter().filter(|(_, state)| state.is_usable);
            usable.flat_map(move |(id, state)| device_entries(resource, id, state.topology.as_ref()))
        });
        devices.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_is_listed_once_per_numa_node() {
        let topology = |ids: &[i64]| device_plugin::TopologyInfo {
            nodes: ids.iter().map(|id| device_plugin::NumaNode { id: *id }).collect(),
        };
        let numa_nodes = |topology_info: Option<device_plugin::TopologyInfo>| {
            let entries = device_entries("example.com/gpu", "a", topology_info.as_ref());
            let numa_node = |one: ContainerDevices| one.topology.map(|topology| topology.nodes[0].id);
            entries.into_iter().map(numa_node).collect::<Vec<_>>()
        };
        assert_eq!(numa_nodes(None), [None]);
        assert_eq!(numa_nodes(Some(topology(&[0, 1]))), [Some(0), Some(1)]);
    }
}
