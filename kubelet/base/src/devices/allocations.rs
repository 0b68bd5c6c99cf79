//! The checkpoint of device allocations, so that a restarted kubelet does not allocate a device twice. Device selection
//! is pure.

use kubelet_proto::device_plugin::ContainerAllocateResponse;
use prost::Message as _;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The devices of one resource allocated to a container.
#[derive(Clone, Debug, Default, Deserialize, Serialize, PartialEq, Eq)]
pub struct DeviceAllocation {
    pub ids: Vec<String>,
    /// The plugin's encoded `ContainerAllocateResponse`.
    needs: Vec<u8>,
}

impl DeviceAllocation {
    pub(super) fn new(ids: Vec<String>, needs: &ContainerAllocateResponse) -> Self {
        let needs = needs.encode_to_vec();
        Self { ids, needs }
    }

    pub(super) fn response(&self) -> ContainerAllocateResponse {
        ContainerAllocateResponse::decode(self.needs.as_slice()).unwrap_or_default()
    }
}

/// Pod UID and container name.
pub(super) type DeviceOwner = (String, String);

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct DeviceCheckpoint {
    /// Resources that have had a plugin, whether or not it is registered now.
    pub resources: BTreeSet<String>,
    /// By pod, container and resource.
    pods: BTreeMap<String, BTreeMap<String, BTreeMap<String, DeviceAllocation>>>,
}

impl DeviceCheckpoint {
    pub(super) fn get(&self, (uid, container): &DeviceOwner, resource: &str) -> Option<&DeviceAllocation> {
        self.pods.get(uid)?.get(container)?.get(resource)
    }

    pub(super) fn for_container(
        &self,
        uid: &str,
        container: &str,
    ) -> impl Iterator<Item = (&String, &DeviceAllocation)> {
        let containers = self.pods.get(uid).and_then(|containers| containers.get(container));
        containers.into_iter().flatten()
    }

    pub(super) fn held_by_other_pods(&self, uid: &str, resource: &str) -> BTreeSet<&String> {
        let others = self.pods.iter().filter(|(pod, _)| *pod != uid);
        let containers = others.flat_map(|(_, containers)| containers.values());
        containers
            .filter_map(|all| all.get(resource))
            .flat_map(|it| &it.ids)
            .collect()
    }

    pub(super) fn insert(&mut self, (uid, container): DeviceOwner, resource: &str, grant: DeviceAllocation) {
        let containers = self.pods.entry(uid).or_default();
        containers
            .entry(container)
            .or_default()
            .insert(resource.to_owned(), grant);
    }

    /// Releases the devices of pods for which `keeps` is false. Returns whether anything changed.
    pub(super) fn retain(&mut self, keeps: impl Fn(&str) -> bool) -> bool {
        let before = self.pods.len();
        self.pods.retain(|uid, _| keeps(uid));
        self.pods.len() != before
    }

    /// The healthy devices available to a container. Those of its pod's init containers come first, since these have
    /// exited when it starts.
    pub(super) fn available_devices(
        &self,
        (uid, _): &DeviceOwner,
        resource: &str,
        healthy: impl Iterator<Item = String>,
        inits: &BTreeSet<&str>,
    ) -> Vec<String> {
        let mut passed_on = BTreeSet::new();
        let mut taken = BTreeSet::new();
        for (pod, containers) in &self.pods {
            for (container, grants) in containers {
                let ids = grants.get(resource).into_iter().flat_map(|grant| &grant.ids);
                if pod == uid && inits.contains(container.as_str()) {
                    passed_on.extend(ids)
                } else {
                    taken.extend(ids)
                }
            }
        }
        let mut free: Vec<String> = healthy.filter(|id| !taken.contains(id)).collect();
        free.sort_by_key(|id| !passed_on.contains(id));
        free
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state_file;

    #[test]
    fn a_device_has_one_owner_at_a_time() -> std::io::Result<()> {
        let owner = |pod: &str, container: &str| (pod.to_owned(), container.to_owned());
        let grant = |id: &str| DeviceAllocation::new(vec![id.to_owned()], &ContainerAllocateResponse::default());
        let all = || ["a", "b", "c"].map(str::to_owned).into_iter();
        let mut checkpoint = DeviceCheckpoint::default();
        checkpoint.insert(owner("1", "init"), "r", grant("b"));
        checkpoint.insert(owner("2", "main"), "r", grant("a"));
        let inits = BTreeSet::from(["init"]);
        assert_eq!(
            checkpoint.available_devices(&owner("1", "main"), "r", all(), &inits),
            ["b", "c"]
        );
        assert_eq!(
            checkpoint.available_devices(&owner("3", "main"), "r", all(), &inits),
            ["c"]
        );
        assert_eq!(
            checkpoint
                .available_devices(&owner("3", "main"), "other", all(), &inits)
                .len(),
            3
        );
        checkpoint.insert(owner("1", "main"), "r", grant("b"));
        assert_eq!(
            checkpoint.available_devices(&owner("1", "second"), "r", all(), &inits),
            ["c"]
        );

        let directory = tempfile::tempdir()?;
        let path = directory.path().join("given.json");
        state_file::write(&path, &checkpoint)?;
        let mut again = state_file::read::<DeviceCheckpoint>(&path);
        assert_eq!(again.get(&owner("2", "main"), "r"), Some(&grant("a")));
        assert!(again.retain(|uid| uid == "1") && !again.retain(|uid| uid == "1"));
        assert_eq!(
            again.available_devices(&owner("3", "main"), "r", all(), &inits),
            ["a", "c"]
        );
        Ok(())
    }
}
