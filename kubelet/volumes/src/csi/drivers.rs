//! The plugin watcher for CSI drivers, DRA drivers and device plugins: queries each socket in `plugins_registry`, and
//! keeps the plugin registered while its socket exists.

use api::features::Feature;
use api::storage::v1::{CSIDriverSpec, CSINodeDriver, VolumeNodeResources};
use daemon::failure_log::FailureLog;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use kubelet_base::cluster::{ClusterApi, ClusterApiError};
use kubelet_base::devices::DeviceManager;
use kubelet_base::dra::DraManager;
use kubelet_base::dra::drivers::{DriverInstance, SliceWipeSchedule};
use kubelet_base::pacing::WritePacer;
use kubelet_base::plugin::PluginClient;
use kubelet_proto::csi::node_service_capability::rpc::Type as NodeCapability;
use kubelet_proto::csi::{
    NodeGetCapabilitiesRequest, NodeGetCapabilitiesResponse, NodeGetInfoRequest, NodeGetInfoResponse, method,
    node_service_capability,
};
use kubelet_proto::plugin_registration::method::{GET_INFO, NOTIFY_REGISTRATION_STATUS};
use kubelet_proto::plugin_registration::{InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use tokio_util::sync::CancellationToken;
use tonic::Status;

/// The socket directory, under the kubelet's root.
pub const REGISTRY_DIR: &str = "plugins_registry";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(10);
/// The API's minimum of `nodeAllocatableUpdatePeriodSeconds`.
const MIN_UPDATE_PERIOD: Duration = Duration::from_secs(10);
/// How often a CSIDriver without that field is read again.
const UPDATE_PERIOD_POLL: Duration = Duration::from_secs(60);
const CSI_PLUGIN_TYPE: &str = "CSIPlugin";
const DRA_PLUGIN_TYPE: &str = "DRAPlugin";
/// For device plugins, such as SR-IOV's, that register here instead of in the device plugin directory.
const DEVICE_PLUGIN_TYPE: &str = "DevicePlugin";

#[derive(Clone, Debug)]
pub(super) struct RegisteredCsiDriver {
    pub socket: PluginClient,
    pub capabilities: BTreeSet<NodeCapability>,
    info: NodeGetInfoResponse,
    /// When to check whether its volume limit is due for an update.
    update_at: Instant,
}

impl RegisteredCsiDriver {
    pub(super) fn has_capability(&self, capability: NodeCapability) -> bool {
        self.capabilities.contains(&capability)
    }
}

/// By name.
#[derive(Default)]
pub struct CsiDriverRegistry(Mutex<BTreeMap<String, RegisteredCsiDriver>>);

/// A socket's path, inode and time of creation, so that a recreated socket counts as new even if it reuses the inode.
type PluginSocketId = (PathBuf, u64, Option<SystemTime>);

enum RegistrationOutcome {
    /// A CSI driver and its registration socket.
    Driver(String, PluginClient),
    /// A DRA driver.
    Devices { _instance: Arc<DriverInstance> },
    /// A device plugin, which the device manager tracks.
    Plugin,
    /// Rejected; the plugin has been notified.
    Refused,
}

impl CsiDriverRegistry {
    pub(super) fn get(&self, name: &str) -> Option<RegisteredCsiDriver> {
        self.0.lock().get(name).cloned()
    }

    /// Watches the directory until `stop`.
    pub async fn watch(
        &self,
        directory: &Path,
        cluster: &dyn ClusterApi,
        (claims, devices): (&DraManager, &Arc<DeviceManager>),
        stop: CancellationToken,
    ) {
        let failure_log = FailureLog::new("register a plugin", "see the log of the plugin's pod");
        let mut registrations = BTreeMap::new();
        let mut published = None;
        // CSI drivers are notified once the CSINode lists them.
        let mut waiting = Vec::new();
        let mut withdrawals = WritePacer::default();
        let mut announcements = WritePacer::default();
        let mut wipes = SliceWipeSchedule::new(Instant::now());
        // Concurrent, so that a socket that does not respond delays no other plugin.
        let mut attempts = FuturesUnordered::new();
        let mut attempted = BTreeSet::new();
        let handlers = (claims, devices, &stop);
        let attempt = |socket_id: PluginSocketId| async move {
            let registration = self.register_plugin(&socket_id.0, handlers);
            let outcome = tokio::time::timeout(REGISTRATION_TIMEOUT, registration).await;
            (
                socket_id,
                outcome.unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out"))),
            )
        };
        while !stop.is_cancelled() {
            let present = sockets(directory);
            registrations.retain(|socket_id, _| present.contains(socket_id));
            let new = present
                .into_iter()
                .filter(|socket_id| !registrations.contains_key(socket_id) && attempted.insert(socket_id.clone()));
            attempts.extend(new.map(attempt));
            let next_poll = tokio::time::Instant::now() + POLL_INTERVAL;
            let mut failed = false;
            while let Ok(Some((socket_id, outcome))) = tokio::time::timeout_at(next_poll, attempts.next()).await {
                attempted.remove(&socket_id);
                match outcome {
                    Ok(outcome) => {
                        if let RegistrationOutcome::Driver(_, socket) = &outcome {
                            waiting.push(socket.clone());
                        }
                        registrations.insert(socket_id, outcome);
                    }
                    Err(status) => {
                        failed = true;
                        failure_log.failed(&format!("{}: {}", socket_id.0.display(), status.message()));
                    }
                }
            }
            self.update_volume_limits(cluster).await;
            let all = self.prune(&registrations);
            if let Some(kept) = wipes.observe(claims.reachable_drivers(), Instant::now()) {
                if paced_write(
                    &mut withdrawals,
                    &failure_log,
                    cluster.delete_stale_resource_slices(&kept),
                )
                .await
                {
                    wipes.record_deletion()
                } else {
                    failed = true
                }
            }
            // After a restart, the CSINode keeps its drivers until the first one has registered.
            if published
                .as_ref()
                .map_or(!all.is_empty(), |published| *published != all)
            {
                let labels = self.topology_labels();
                if paced_write(
                    &mut announcements,
                    &failure_log,
                    cluster.publish_csi_drivers(all.clone(), labels),
                )
                .await
                {
                    published = Some(all.clone())
                } else {
                    failed = true
                }
            }
            if published.as_ref() == Some(&all) {
                waiting.drain(..).for_each(|socket| notify(&socket, String::new()));
            }
            if !failed && attempts.is_empty() {
                failure_log.succeeded();
            }
            let pause = tokio::time::sleep_until(next_poll);
            stop.run_until_cancelled(pause).await;
        }
    }

    /// Registers the plugin at `path`.
    async fn register_plugin(
        &self,
        path: &Path,
        (claims, devices, stop): (&DraManager, &Arc<DeviceManager>, &CancellationToken),
    ) -> Result<RegistrationOutcome, Status> {
        let socket = PluginClient::new(path)?;
        let info: PluginInfo = socket.call(GET_INFO, InfoRequest {}).await?;
        if let Some(problem) = rejection_reason(&info) {
            tracing::warn!(socket = %path.display(), problem, "rejected plugin registration");
            notify(&socket, problem);
            return Ok(RegistrationOutcome::Refused);
        }
        let driver = match info.endpoint.as_str() {
            "" => socket.clone(),
            endpoint => PluginClient::new(Path::new(endpoint.trim_start_matches("unix://")))?,
        };
        let taken = match info.r#type.as_str() {
            DRA_PLUGIN_TYPE => claims
                .register(&info.name, driver.clone(), &info.supported_versions)
                .map(|instance| RegistrationOutcome::Devices { _instance: instance }),
            DEVICE_PLUGIN_TYPE => devices
                .register_discovered(&info.name, driver.clone(), &info.supported_versions, stop)
                .await?
                .map(|()| RegistrationOutcome::Plugin),
            _ => Ok(RegistrationOutcome::Refused),
        };
        match taken {
            Ok(RegistrationOutcome::Refused) => {}
            Ok(outcome) => {
                notify(&socket, String::new());
                return Ok(outcome);
            }
            Err(problem) => {
                tracing::warn!(socket = %path.display(), problem, "rejected plugin registration");
                notify(&socket, problem);
                return Ok(RegistrationOutcome::Refused);
            }
        }
        let capabilities: NodeGetCapabilitiesResponse = driver
            .call(method::NODE_GET_CAPABILITIES, NodeGetCapabilitiesRequest {})
            .await?;
        let node: NodeGetInfoResponse = driver.call(method::NODE_GET_INFO, NodeGetInfoRequest {}).await?;
        if node.node_id.is_empty() {
            return Err(Status::invalid_argument("NodeGetInfo returned no node_id"));
        }
        tracing::info!(driver = info.name, "registered CSI driver");
        let kinds = capabilities
            .capabilities
            .iter()
            .filter_map(|capability| capability.r#type);
        let driver = RegisteredCsiDriver {
            socket: driver,
            capabilities: kinds
                .map(|node_service_capability::Type::Rpc(rpc)| rpc.r#type())
                .collect(),
            info: node,
            update_at: Instant::now() + MIN_UPDATE_PERIOD,
        };
        self.0.lock().insert(info.name.clone(), driver);
        Ok(RegistrationOutcome::Driver(info.name, socket))
    }

    /// Has a driver asked for its volume limit at the next opportunity.
    pub(super) fn request_update(&self, name: &str) {
        if let Some(driver) = self.0.lock().get_mut(name) {
            driver.update_at = Instant::now();
        }
    }

    /// Asks the drivers with `nodeAllocatableUpdatePeriodSeconds` that are due how many volumes the node can have.
    async fn update_volume_limits(&self, cluster: &dyn ClusterApi) {
        let all = self.0.lock().clone();
        for (name, driver) in all.iter().filter(|(_, driver)| driver.update_at <= Instant::now()) {
            let update = async {
                let period = update_period(&cluster.csi_driver(name).await.ok()??.spec)?;
                let info = driver
                    .socket
                    .call::<_, NodeGetInfoResponse>(method::NODE_GET_INFO, NodeGetInfoRequest {})
                    .await;
                let info = info.inspect_err(|status| tracing::debug!(%status, name, "cannot update a volume limit"));
                Some((period, info.ok()))
            };
            let update = tokio::time::timeout(REGISTRATION_TIMEOUT, update).await.ok().flatten();
            let (period, info) = update.unwrap_or((UPDATE_PERIOD_POLL, None));
            if let Some(driver) = self.0.lock().get_mut(name) {
                driver.update_at = Instant::now() + period;
                driver.info.max_volumes_per_node =
                    info.map_or(driver.info.max_volumes_per_node, |info| info.max_volumes_per_node);
            }
        }
    }

    /// Removes drivers whose socket is gone, and returns the rest for the CSINode.
    fn prune(&self, registrations: &BTreeMap<PluginSocketId, RegistrationOutcome>) -> Vec<CSINodeDriver> {
        let is_here = |name: &str| {
            registrations
                .values()
                .any(|outcome| matches!(outcome, RegistrationOutcome::Driver(driver_name, _) if driver_name == name))
        };
        let mut all = self.0.lock();
        all.retain(|name, _| is_here(name));
        all.iter()
            .map(|(name, driver)| to_csi_node_driver(name, &driver.info))
            .collect()
    }

    fn topology_labels(&self) -> BTreeMap<String, String> {
        let all = self.0.lock();
        let topologies = all
            .values()
            .filter_map(|driver| driver.info.accessible_topology.as_ref());
        topologies.flat_map(|topology| topology.segments.clone()).collect()
    }
}

pub(super) fn update_period(driver: &CSIDriverSpec) -> Option<Duration> {
    let seconds = driver
        .node_allocatable_update_period_seconds
        .filter(|_| Feature::MutableCSINodeAllocatableCount.enabled())?;
    Some(Duration::from_secs(u32::try_from(seconds).ok()?.into()).max(MIN_UPDATE_PERIOD))
}

/// Sends a write unless it is being paced. Returns whether it succeeded.
async fn paced_write(
    pacer: &mut WritePacer,
    failure_log: &FailureLog,
    write: impl Future<Output = Result<(), ClusterApiError>>,
) -> bool {
    if pacer.wait(tokio::time::Instant::now()).is_some() {
        return false;
    }
    let outcome = write.await;
    pacer.record(outcome.as_ref().copied(), tokio::time::Instant::now());
    outcome.inspect_err(|error| failure_log.failed(error)).is_ok()
}

/// Sends the registration status. A registrar that does not receive it retries.
fn notify(socket: &PluginClient, error: String) {
    let status = RegistrationStatus {
        plugin_registered: error.is_empty(),
        error,
    };
    let socket = socket.clone();
    daemon::spawn(async move {
        if let Err(status) = socket
            .call::<_, RegistrationStatusResponse>(NOTIFY_REGISTRATION_STATUS, status)
            .await
        {
            tracing::debug!(%status, "cannot notify a driver of its registration");
        }
    });
}

fn rejection_reason(info: &PluginInfo) -> Option<String> {
    let is_first = |version: &String| version.trim_start_matches('v').split('.').next() == Some("1");
    match () {
        () if [DRA_PLUGIN_TYPE, DEVICE_PLUGIN_TYPE].contains(&info.r#type.as_str()) && !info.name.is_empty() => None,
        () if ![CSI_PLUGIN_TYPE, DRA_PLUGIN_TYPE, DEVICE_PLUGIN_TYPE].contains(&info.r#type.as_str()) => {
            Some(format!("no handler registered for plugin type: {}", info.r#type))
        }
        () if info.name.is_empty() => Some("the driver has no name".to_owned()),
        () if !info.supported_versions.iter().any(is_first) => Some(format!(
            "none of the versions {:?} is supported: expected 1.x",
            info.supported_versions
        )),
        () => None,
    }
}

fn to_csi_node_driver(name: &str, info: &NodeGetInfoResponse) -> CSINodeDriver {
    let topology = info.accessible_topology.as_ref().map(|topology| &topology.segments);
    let count = i32::try_from(info.max_volumes_per_node).ok().filter(|count| *count > 0);
    CSINodeDriver {
        name: name.to_owned(),
        node_id: info.node_id.clone(),
        topology_keys: topology.map(|segments| segments.keys().cloned().collect()),
        allocatable: count.map(|count| VolumeNodeResources { count: Some(count) }),
    }
}

/// Lists the non-hidden sockets, including those in subdirectories.
fn sockets(directory: &Path) -> BTreeSet<PluginSocketId> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let visible = entries.filter(|entry| !entry.file_name().as_encoded_bytes().starts_with(b"."));
    let found = visible.flat_map(|entry| match entry.metadata() {
        Ok(meta) if meta.is_dir() => sockets(&entry.path()),
        Ok(meta) if meta.file_type().is_socket() => [(entry.path(), meta.ino(), meta.modified().ok())].into(),
        _ => BTreeSet::new(),
    });
    found.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use kubelet_proto::csi::Topology;

    #[test]
    fn only_csi_v1_drivers_are_accepted() {
        let info = |kind: &str, name: &str, version: &str| PluginInfo {
            r#type: kind.into(),
            name: name.into(),
            supported_versions: vec![version.into()],
            ..Default::default()
        };
        for (info, expected) in [
            (info(CSI_PLUGIN_TYPE, "a", "1.0.0"), ""),
            (info(CSI_PLUGIN_TYPE, "a", "v1.11"), ""),
            (info(CSI_PLUGIN_TYPE, "a", "0.3.0"), "none of the versions"),
            (info(CSI_PLUGIN_TYPE, "", "1.0.0"), "the driver has no name"),
            (info("DevicePlugin", "a", "v1beta1"), ""),
            (info("Other", "a", "v1"), "no handler registered for plugin type"),
        ] {
            let refusal = rejection_reason(&info).unwrap_or_default();
            assert!(refusal.starts_with(expected), "{refusal}");
            assert_eq!(refusal.is_empty(), expected.is_empty(), "{refusal}");
        }
    }

    #[test]
    fn csi_node_entry_has_limit_and_topology() {
        let segments = [("zone".to_owned(), "a".to_owned())].into();
        let info = |max_volumes: i64, topology: Option<Topology>| NodeGetInfoResponse {
            node_id: "n".into(),
            max_volumes_per_node: max_volumes,
            accessible_topology: topology,
        };
        let full = to_csi_node_driver("d", &info(7, Some(Topology { segments })));
        assert_eq!(full.topology_keys, Some(vec!["zone".to_owned()]));
        assert_eq!(full.allocatable.and_then(|allocatable| allocatable.count), Some(7));
        let bare = to_csi_node_driver("d", &info(0, None));
        assert_eq!((bare.topology_keys, bare.allocatable), (None, None));
    }

    #[test]
    fn sockets_are_found_in_subdirectories_and_a_reused_inode_is_a_new_socket() -> anyhow::Result<()> {
        use nix::sys::time::TimeVal;
        let directory = tempfile::tempdir()?;
        let socket = directory.path().join("driver/reg.sock");
        std::fs::create_dir(directory.path().join("driver"))?;
        for path in [&socket, &directory.path().join(".hidden")] {
            std::os::unix::net::UnixListener::bind(path)?;
        }
        let before = sockets(directory.path());
        assert_eq!(Vec::from_iter(before.iter().map(|id| &id.0)), [&socket]);
        assert_eq!(sockets(directory.path()), before);
        nix::sys::stat::utimes(&socket, &TimeVal::new(1, 0), &TimeVal::new(1, 0))?;
        assert!(sockets(directory.path()).is_disjoint(&before));
        Ok(())
    }
}
