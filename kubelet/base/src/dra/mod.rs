//! Dynamic resource allocation (DRA). Before a pod starts, drivers prepare its ResourceClaims and its containers get
//! the CDI devices they return. A claim is unprepared when its last pod terminates.

pub mod drivers;
pub mod extended;
mod health;
mod prepared;
pub mod versions;

use crate::cluster::{ClusterApi, ClusterApiError};
use crate::isolation::KeyedSemaphore;
use crate::state_file;
use api::Object as _;
use api::core::v1::{Container, Pod, ResourceHealth, ResourceStatus};
use api::features::Feature;
use drivers::DriverInstance;
use kubelet_proto::device_plugin::{CdiDevice, ContainerAllocateResponse};
use kubelet_proto::dra::{
    Device, NodePrepareResourcesRequest, NodePrepareResourcesResponse, NodeUnprepareResourcesRequest,
    NodeUnprepareResourcesResponse,
};
use parking_lot::Mutex;
use placement_rules::claim::{self, PodClaimRef};
use prepared::{ClaimCheckpoint, ClaimInfo};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Weak;
use tokio::sync::watch;
use tonic::Status;

const FILE: &str = "claims.json";

#[derive(Debug, thiserror::Error)]
pub enum DraError {
    /// The claim is missing or not usable by the pod.
    #[error("{0}")]
    Claim(String),
    /// The API request failed.
    #[error("fetch ResourceClaim {0}: {1}")]
    Cluster(String, ClusterApiError),
    #[error("DRA driver {0} is not registered")]
    NoDriver(String),
    /// The driver returned an error.
    #[error("{0}")]
    Driver(String),
    /// The checkpoint cannot be written.
    #[error("cannot checkpoint prepared claims: {0}")]
    Io(#[from] std::io::Error),
}

/// The devices that a container gets through one reference to a claim.
pub struct ClaimedDevices {
    /// The ResourceClaim's name.
    pub claim: String,
    /// Its name in `allocatedResourcesStatus`; `None` for an extended resource.
    reference: Option<String>,
    /// Each with its driver.
    pub devices: Vec<(String, Device)>,
}

#[derive(Debug)]
pub struct DraManager {
    file: PathBuf,
    /// Oldest first.
    drivers: Mutex<Vec<Weak<DriverInstance>>>,
    prepared: Mutex<ClaimCheckpoint>,
    /// Serializes the pods that share a claim, by its UID.
    claim_locks: KeyedSemaphore<String>,
    /// Signalled when the health of a device changes.
    changed: watch::Sender<()>,
}

impl DraManager {
    /// `root` is the kubelet's root directory.
    pub fn new(root: &Path) -> Self {
        let file = root.join(FILE);
        Self {
            prepared: Mutex::new(state_file::read(&file)),
            file,
            drivers: Mutex::default(),
            claim_locks: KeyedSemaphore::default(),
            changed: watch::Sender::default(),
        }
    }

    pub fn health_changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Prepares a pod's claims, unless they are already prepared.
    ///
    /// # Errors
    ///
    /// If the pod has to wait.
    pub async fn prepare(&self, cluster: &dyn ClusterApi, pod: &Pod) -> Result<(), DraError> {
        let mut claims: Vec<_> = claim::entries(pod)
            .map(|entry| PodClaimRef::resolve(pod, entry))
            .collect();
        claims.extend(extended::claim_name(pod).cloned().map(PodClaimRef::Generated));
        let mut wanted = Vec::new();
        for named in claims {
            let name = match &named {
                PodClaimRef::None => continue,
                PodClaimRef::Pending => {
                    return Err(DraError::Claim(format!(
                        "pod \"{}\": ResourceClaim not created yet",
                        pod.key()
                    )));
                }
                PodClaimRef::Named(name) | PodClaimRef::Generated(name) => name,
            };
            let found = cluster.resource_claim(pod.namespace(), name).await;
            let found = found.map_err(|error| DraError::Cluster(name.clone(), error))?;
            let found =
                found.ok_or_else(|| DraError::Claim(format!("resourceclaims.resource.k8s.io {name:?} not found")))?;
            if matches!(named, PodClaimRef::Generated(_)) && !claim::is_generated_for(&found, pod.uid()) {
                let claim = found.key();
                let pod = pod.key();
                return Err(DraError::Claim(format!(
                    "ResourceClaim {claim} was not created for pod {pod} (pod is not owner)"
                )));
            }
            if !claim::is_reserved_for(&found, pod.uid()) {
                let (pod, own, claim) = (pod.name(), pod.uid(), found.uid());
                return Err(DraError::Claim(format!(
                    "pod {pod} ({own}) is not allowed to use ResourceClaim {name} ({claim})"
                )));
            }
            let entry = ClaimInfo::new(&found);
            // Drivers may know a claim by its name, so its predecessor has to be unprepared first.
            let is_predecessor = |(uid, old): &(&String, &ClaimInfo)| {
                *uid != found.uid() && (&old.namespace, &old.name) == (&entry.namespace, &entry.name)
            };
            if let Some((uid, _)) = self.prepared.lock().0.iter().find(is_predecessor) {
                return Err(DraError::Claim(format!(
                    "old ResourceClaim with same name {name} and different UID {uid} still exists (previous pod force-deleted?!)"
                )));
            }
            // Check before checkpointing, so that a pod whose driver never registered can be deleted without it.
            entry.drivers().try_for_each(|driver| self.driver(driver).map(drop))?;
            wanted.push((found.uid().to_owned(), entry));
        }
        for (uid, entry) in wanted {
            let _lock = self.claim_locks.acquire(uid.clone()).await;
            self.update_checkpoint(|prepared| {
                let entry = prepared.0.entry(uid.clone()).or_insert(entry);
                entry.pods.insert(pod.uid().to_owned());
            })?;
            let entry = self.prepared.lock().0.get(&uid).cloned().unwrap_or_default();
            for driver in entry.pending_drivers() {
                self.prepare_one(&uid, &entry, &driver).await?;
            }
        }
        Ok(())
    }

    async fn prepare_one(&self, uid: &str, entry: &ClaimInfo, name: &str) -> Result<(), DraError> {
        let driver = self.driver(name)?;
        let request = NodePrepareResourcesRequest {
            claims: vec![entry.to_wire(uid)],
        };
        let response: Result<NodePrepareResourcesResponse, Status> =
            driver.socket.call(driver.version.prepare, request).await;
        let mut response =
            response.map_err(|status| DraError::Driver(format!("NodePrepareResources: {}", status.message())))?;
        let claim = &entry.name;
        let response = response.claims.remove(uid);
        let response =
            response.ok_or_else(|| DraError::Driver(format!("NodePrepareResources skipped ResourceClaim {claim}")))?;
        if !response.error.is_empty() {
            let why = format!(
                "NodePrepareResources failed for ResourceClaim {claim}: {}",
                response.error
            );
            return Err(DraError::Driver(why));
        }
        self.update_checkpoint(|prepared| {
            if let Some(entry) = prepared.0.get_mut(uid) {
                entry.mark_prepared(name, &response.devices);
            }
        })
    }

    /// The prepared devices of a container's claims and extended resources.
    pub fn claimed_devices(&self, pod: &Pod, container: &Container) -> Vec<ClaimedDevices> {
        let wanted = container.resources.iter().flat_map(|it| it.claims.iter().flatten());
        let wanted = wanted.filter_map(|wanted| {
            let entry = claim::entries(pod).find(|entry| entry.name == wanted.name)?;
            let claim = PodClaimRef::resolve(pod, entry).name()?.to_owned();
            let request = wanted.request.as_deref().unwrap_or_default();
            let reference = format!("claim:{}/{request}", wanted.name);
            Some((claim, request, Some(reference.trim_end_matches('/').to_owned())))
        });
        let mapped = extended::mappings(pod)
            .iter()
            .filter(|it| it.container_name == container.name);
        let mapped = mapped.filter_map(|it| Some((extended::claim_name(pod)?.clone(), it.request_name.as_str(), None)));
        let prepared = self.prepared.lock();
        let found = wanted.chain(mapped).filter_map(|(claim, request, reference)| {
            let entry = prepared
                .0
                .values()
                .find(|it| it.name == claim && it.pods.contains(pod.uid()))?;
            Some(ClaimedDevices {
                claim,
                reference,
                devices: entry.devices(request),
            })
        });
        found.collect()
    }

    /// The CDI devices of a container's claims.
    pub fn container_devices(&self, pod: &Pod, container: &Container) -> ContainerAllocateResponse {
        let devices = self
            .claimed_devices(pod, container)
            .into_iter()
            .flat_map(|it| it.devices);
        let mut seen = BTreeSet::new();
        let names = devices
            .flat_map(|(_, device)| device.cdi_device_ids)
            .filter(|name| seen.insert(name.clone()));
        ContainerAllocateResponse {
            cdi_devices: names.map(|name| CdiDevice { name }).collect(),
            ..ContainerAllocateResponse::default()
        }
    }

    /// The entries of a container's `allocatedResourcesStatus` for its claims.
    pub fn container_health(&self, pod: &Pod, container: &Container) -> Vec<ResourceStatus> {
        let health = |(driver, device): (String, Device)| {
            let report = self
                .driver(&driver)
                .map(|it| it.health.get(&device.pool_name, &device.device_name));
            let report = report.unwrap_or_default();
            let id = device.cdi_device_ids.first().cloned();
            let has_message = !report.message.is_empty() && Feature::ResourceHealthStatusMessage.enabled();
            ResourceHealth {
                resource_id: id.unwrap_or_else(|| format!("{driver}/{}/{}", device.pool_name, device.device_name)),
                health: Some(report.health.to_owned()),
                message: has_message.then_some(report.message),
            }
        };
        let status = |claimed: ClaimedDevices| {
            let mut seen = BTreeSet::new();
            let all = claimed.devices.into_iter().map(health);
            let all: Vec<_> = all.filter(|it| seen.insert(it.resource_id.clone())).collect();
            Some(ResourceStatus {
                name: claimed.reference.filter(|_| !all.is_empty())?,
                resources: Some(all),
            })
        };
        self.claimed_devices(pod, container)
            .into_iter()
            .filter_map(status)
            .collect()
    }

    /// Unprepares the claims of a terminated pod that no other pod uses.
    ///
    /// # Errors
    ///
    /// If a driver fails; the caller must retry.
    pub async fn release(&self, pod: &str) -> Result<(), DraError> {
        let used = self.prepared.lock().claims_of_pod(pod);
        for uid in used {
            let _lock = self.claim_locks.acquire(uid.clone()).await;
            let entry = self.prepared.lock().0.get(&uid).cloned().unwrap_or_default();
            if entry.pods.len() == 1 {
                // A call that fails may have taken effect, so a pod that joins the claim must prepare it again.
                if entry.pending_drivers().len() < entry.drivers().count() {
                    self.update_checkpoint(|prepared| {
                        prepared.0.entry(uid.clone()).and_modify(ClaimInfo::mark_unprepared);
                    })?;
                }
                for name in entry.drivers() {
                    self.unprepare(&uid, &entry, name).await?;
                }
            }
            self.update_checkpoint(|prepared| {
                if let Some(entry) = prepared.0.get_mut(&uid) {
                    entry.pods.remove(pod);
                }
                prepared.0.retain(|_, entry| !entry.pods.is_empty());
            })?;
        }
        Ok(())
    }

    async fn unprepare(&self, uid: &str, entry: &ClaimInfo, name: &str) -> Result<(), DraError> {
        let driver = self.driver(name)?;
        let request = NodeUnprepareResourcesRequest {
            claims: vec![entry.to_wire(uid)],
        };
        let response: Result<NodeUnprepareResourcesResponse, Status> =
            driver.socket.call(driver.version.unprepare, request).await;
        let response =
            response.map_err(|status| DraError::Driver(format!("NodeUnprepareResources: {}", status.message())))?;
        match response.claims.get(uid) {
            Some(response) if response.error.is_empty() => Ok(()),
            Some(response) => Err(DraError::Driver(format!(
                "NodeUnprepareResources failed for ResourceClaim {}: {}",
                entry.name, response.error
            ))),
            None => Err(DraError::Driver(format!(
                "NodeUnprepareResources skipped ResourceClaim {}",
                entry.name
            ))),
        }
    }

    /// The UIDs of pods with claims, for orphan cleanup.
    pub fn pods(&self) -> Vec<String> {
        let prepared = self.prepared.lock();
        prepared
            .0
            .values()
            .flat_map(|entry| entry.pods.iter().cloned())
            .collect()
    }

    fn update_checkpoint(&self, change: impl FnOnce(&mut ClaimCheckpoint)) -> Result<(), DraError> {
        let mut prepared = self.prepared.lock();
        change(&mut prepared);
        Ok(state_file::write(&self.file, &*prepared)?)
    }
}
