//! Reads the device allocations of upstream's kubelet, whose containers this kubelet adopts.

use super::allocations::{DeviceAllocation, DeviceCheckpoint};
use anyhow::Result;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kubelet_proto::device_plugin::ContainerAllocateResponse;
use prost::Message as _;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

const FILE: &str = "kubelet_internal_checkpoint";

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Checkpoint {
    data: CheckpointData,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct CheckpointData {
    pod_device_entries: Option<Vec<Entry>>,
    registered_devices: Option<BTreeMap<String, serde::de::IgnoredAny>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Entry {
    #[serde(rename = "PodUID")]
    pod_uid: String,
    container_name: String,
    resource_name: String,
    #[serde(rename = "DeviceIDs")]
    ids_by_numa_node: BTreeMap<String, Vec<String>>,
    alloc_resp: Option<String>,
}

/// Adds the allocations that `own` lacks. The file stays for a return to upstream's kubelet, so those of pods that have
/// ended come back at each start, until the next clean-up releases them.
pub(super) fn import(directory: &Path, own: &mut DeviceCheckpoint) {
    let path = directory.join(FILE);
    if path.exists()
        && let Err(error) = merge(&path, own)
    {
        tracing::error!(%error, file = %path.display(), "cannot read the devices that upstream's kubelet allocated, so they may be allocated twice; drain the node and delete the file");
    }
}

fn merge(path: &Path, own: &mut DeviceCheckpoint) -> Result<()> {
    let Checkpoint { data } = serde_json::from_slice(&std::fs::read(path)?)?;
    own.resources
        .extend(data.registered_devices.unwrap_or_default().into_keys());
    for entry in data.pod_device_entries.unwrap_or_default() {
        let owner = (entry.pod_uid, entry.container_name);
        if own.get(&owner, &entry.resource_name).is_some() {
            continue;
        }
        // A device can be on several NUMA nodes.
        let ids = BTreeSet::from_iter(entry.ids_by_numa_node.into_values().flatten());
        let encoded = STANDARD.decode(entry.alloc_resp.unwrap_or_default())?;
        let response = ContainerAllocateResponse::decode(encoded.as_slice())?;
        own.insert(
            owner,
            &entry.resource_name,
            DeviceAllocation::new(Vec::from_iter(ids), &response),
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::devices::{DeviceManager, PLUGIN_DIR};

    #[test]
    fn devices_of_adopted_containers_are_not_allocated_again() -> Result<()> {
        let root = tempfile::tempdir()?;
        std::fs::create_dir(root.path().join(PLUGIN_DIR))?;
        std::fs::write(
            root.path().join(PLUGIN_DIR).join(FILE),
            r#"{"Data": {"PodDeviceEntries": [{"PodUID": "old", "ContainerName": "main", "ResourceName": "example.com/gpu",
                "DeviceIDs": {"0": ["a"], "1": ["a", "b"]}, "AllocResp": "CgYKAUESATE="}],
                "RegisteredDevices": {"example.com/gpu": ["a", "b", "c"]}}, "Checksum": 1}"#,
        )?;
        let checkpoint = DeviceManager::new(root.path()).checkpoint.into_inner();
        let healthy = ["a", "b", "c"].map(String::from).into_iter();
        let owner = ("new".to_owned(), "main".to_owned());
        assert_eq!(
            checkpoint.available_devices(&owner, "example.com/gpu", healthy, &BTreeSet::new()),
            ["c"]
        );
        let adopted = Vec::from_iter(checkpoint.for_container("old", "main"));
        assert_eq!(adopted[0].1.ids, ["a", "b"]);
        assert_eq!(adopted[0].1.response().envs["A"], "1");
        assert!(checkpoint.resources.contains("example.com/gpu"));
        Ok(())
    }
}
