//! The drivers of this node, for volumes (CSI) and for devices: whoever has a socket in `plugins_registry` is asked who it is, and told in the API as long as
//! the socket is there.

use super::wire::{Capabilities, Empty, NodeInfo, PluginInfo, RegistrationStatus, call};
use crate::claims::Claims;
use crate::cluster::{Cluster, ClusterError};
use crate::devices::Devices;
use crate::pacing::Pacer;
use crate::plugin::Socket;
use api::storage::v1::{CSINodeDriver, VolumeNodeResources};
use daemon::repeated::Repeated;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;
use tonic::Status;

/// The folder of sockets, below the kubelet's.
pub const FOLDER: &str = "plugins_registry";
/// Looking costs next to nothing.
const PERIOD: Duration = Duration::from_secs(1);
/// What one driver may take to introduce itself: others wait for it.
const PATIENCE: Duration = Duration::from_secs(10);
const KIND: &str = "CSIPlugin";
/// A driver of devices that pods have by claims.
const DEVICES: &str = "DRAPlugin";
/// A device plugin, as SR-IOV's, that makes itself known here instead of in a folder of its own.
const PLUGIN: &str = "DevicePlugin";
/// How long a driver of devices may be away before the cluster forgets them: it may be replaced by a newer one. As upstream.
const ABSENCE: Duration = Duration::from_secs(30);

/// A driver that was introduced.
#[derive(Clone, Debug)]
pub(super) struct Driver {
    /// Where it is called.
    pub socket: Socket,
    /// What it can do, as `wire::capability` names it.
    pub capabilities: BTreeSet<i32>,
    info: NodeInfo,
}

impl Driver {
    pub(super) fn can(&self, capability: i32) -> bool {
        self.capabilities.contains(&capability)
    }
}

/// By name.
#[derive(Default)]
pub struct Drivers(Mutex<BTreeMap<String, Driver>>);

/// A socket of the folder; another file of the same name is another one.
type Place = (PathBuf, u64);

/// What became of a socket.
enum Met {
    /// This driver.
    Driver(String),
    /// This driver of devices.
    Devices(String),
    /// A device plugin, which is followed elsewhere.
    Plugin,
    /// One that this kubelet has no use for; it was told so.
    Refused,
}

impl Drivers {
    /// A driver that is here.
    pub(super) fn get(&self, name: &str) -> Option<Driver> {
        self.0.lock().get(name).cloned()
    }

    /// Follows the folder until `stop`.
    pub async fn follow(
        &self,
        folder: &Path,
        cluster: &dyn Cluster,
        (claims, devices): (&Claims, &Arc<Devices>),
        stop: CancellationToken,
    ) {
        let trouble = Repeated::new("get to know a CSI driver", "see the log of the driver's pod");
        let (mut met, mut told) = (BTreeMap::new(), None);
        let mut waiting = Vec::new();
        let (mut withdrawals, mut announcements) = (Pacer::default(), Pacer::default());
        // Drivers from before the kubelet's start have to come back too.
        let (mut of_devices, mut forget_at) = (BTreeSet::new(), Some(Instant::now() + ABSENCE));
        while !stop.is_cancelled() {
            let there = sockets(folder);
            met.retain(|place, _| there.contains(place));
            let mut failed = false;
            for place in there {
                if met.contains_key(&place) {
                    continue;
                }
                let meeting =
                    tokio::time::timeout(PATIENCE, self.meet(&place.0, (claims, devices, &stop), &mut waiting));
                let late = |_| Err(Status::deadline_exceeded("no answer in time"));
                match meeting.await.unwrap_or_else(late) {
                    Ok(outcome) => drop(met.insert(place, outcome)),
                    Err(status) => {
                        failed = true;
                        trouble.failed(&format!("{}: {}", place.0.display(), status.message()));
                    }
                }
            }
            let all = self.keep(&met);
            let here = claims.keep_drivers(|name| {
                met.values()
                    .any(|met| matches!(met, Met::Devices(known) if known == name))
            });
            if !of_devices.is_subset(&here) {
                forget_at = Some(Instant::now() + ABSENCE);
            }
            of_devices = here;
            if forget_at.is_some_and(|at| at <= Instant::now()) {
                match paced(&mut withdrawals, &trouble, cluster.withdraw_devices(&of_devices)).await {
                    true => forget_at = None,
                    false => failed = true,
                }
            }
            // A node that never had a driver says nothing of drivers.
            if told.as_ref().map_or(!all.is_empty(), |told| *told != all) {
                let labels = self.labels();
                match paced(
                    &mut announcements,
                    &trouble,
                    cluster.announce_drivers(all.clone(), labels),
                )
                .await
                {
                    true => told = Some(all),
                    false => failed = true,
                }
            }
            if !failed {
                trouble.succeeded();
                for socket in waiting.drain(..) {
                    notify(&socket, String::new()).await;
                }
            }
            let pause = tokio::time::sleep(PERIOD);
            stop.run_until_cancelled(pause).await;
        }
    }

    /// Asks a socket who it is. Drivers wait to hear that they are known.
    async fn meet(
        &self,
        path: &Path,
        (claims, devices, stop): (&Claims, &Arc<Devices>, &CancellationToken),
        waiting: &mut Vec<Socket>,
    ) -> Result<Met, Status> {
        let socket = Socket::new(path)?;
        let info: PluginInfo = socket.call(call::GET_INFO, Empty {}).await?;
        if let Some(problem) = refusal(&info) {
            tracing::warn!(socket = %path.display(), problem, "a plugin is of no use here");
            notify(&socket, problem).await;
            return Ok(Met::Refused);
        }
        let driver = match info.endpoint.as_str() {
            "" => socket.clone(),
            endpoint => Socket::new(Path::new(endpoint.trim_start_matches("unix://")))?,
        };
        let taken = match info.kind.as_str() {
            DEVICES => claims
                .register(&info.name, driver.clone(), &info.versions)
                .map(|()| Met::Devices(info.name.clone())),
            PLUGIN => devices
                .meet(&info.name, driver.clone(), &info.versions, stop)
                .await?
                .map(|()| Met::Plugin),
            _ => Ok(Met::Refused),
        };
        match taken {
            Ok(Met::Refused) => {}
            Ok(met) => {
                waiting.push(socket);
                return Ok(met);
            }
            Err(problem) => {
                tracing::warn!(socket = %path.display(), problem, "a plugin is of no use here");
                notify(&socket, problem).await;
                return Ok(Met::Refused);
            }
        }
        let capabilities: Capabilities = driver.call(call::CAPABILITIES, Empty {}).await?;
        let node: NodeInfo = driver.call(call::NODE_INFO, Empty {}).await?;
        if node.node_id.is_empty() {
            return Err(Status::invalid_argument("NodeGetInfo answers without a node_id"));
        }
        tracing::info!(driver = info.name, "a CSI driver is here");
        let kinds = capabilities.all.iter().filter_map(|one| one.rpc.as_ref());
        let driver = Driver {
            socket: driver,
            capabilities: kinds.map(|rpc| rpc.kind).collect(),
            info: node,
        };
        self.0.lock().insert(info.name.clone(), driver);
        waiting.push(socket);
        Ok(Met::Driver(info.name))
    }

    /// Forgets drivers without a socket; those that are left, as the API shows them.
    fn keep(&self, met: &BTreeMap<Place, Met>) -> Vec<CSINodeDriver> {
        let is_here = |name: &str| {
            met.values()
                .any(|met| matches!(met, Met::Driver(known) if known == name))
        };
        let mut all = self.0.lock();
        all.retain(|name, _| is_here(name));
        all.iter().map(|(name, driver)| shown(name, &driver.info)).collect()
    }

    /// Where the node is, as its drivers see it.
    fn labels(&self) -> BTreeMap<String, String> {
        let all = self.0.lock();
        let topologies = all.values().filter_map(|driver| driver.info.topology.as_ref());
        topologies.flat_map(|topology| topology.segments.clone()).collect()
    }
}

/// Sends a write unless it has to wait; whether it succeeded.
async fn paced(pacer: &mut Pacer, trouble: &Repeated, write: impl Future<Output = Result<(), ClusterError>>) -> bool {
    if pacer.wait(tokio::time::Instant::now()).is_some() {
        return false;
    }
    let outcome = write.await;
    pacer.record(outcome.as_ref().copied(), tokio::time::Instant::now());
    outcome.inspect_err(|error| trouble.failed(error)).is_ok()
}

/// Tells who introduced a driver that it is known, or why not. It asks again if it does not hear of it.
async fn notify(socket: &Socket, error: String) {
    let status = RegistrationStatus {
        is_registered: error.is_empty(),
        error,
    };
    let outcome: Result<Empty, Status> = socket.call(call::NOTIFY, status).await;
    if let Err(status) = outcome {
        tracing::debug!(%status, "a driver was not told of its registration");
    }
}

/// Why a plugin cannot be used, if it cannot.
fn refusal(info: &PluginInfo) -> Option<String> {
    let is_first = |version: &String| version.trim_start_matches('v').split('.').next() == Some("1");
    match () {
        () if [DEVICES, PLUGIN].contains(&info.kind.as_str()) && !info.name.is_empty() => None,
        () if ![KIND, DEVICES, PLUGIN].contains(&info.kind.as_str()) => {
            Some(format!("no handler registered for plugin type: {}", info.kind))
        }
        () if info.name.is_empty() => Some("the driver has no name".to_owned()),
        () if !info.versions.iter().any(is_first) => Some(format!(
            "none of the versions {:?} is supported: expected 1.x",
            info.versions
        )),
        () => None,
    }
}

fn shown(name: &str, info: &NodeInfo) -> CSINodeDriver {
    let topology = info.topology.as_ref().map(|topology| &topology.segments);
    let count = i32::try_from(info.max_volumes).ok().filter(|count| *count > 0);
    CSINodeDriver {
        name: name.to_owned(),
        node_id: info.node_id.clone(),
        topology_keys: topology.map(|segments| segments.keys().cloned().collect()),
        allocatable: count.map(|count| VolumeNodeResources { count: Some(count) }),
    }
}

/// The sockets of the folder, but hidden ones.
fn sockets(folder: &Path) -> BTreeSet<Place> {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let sockets = entries.filter_map(|entry| {
        let meta = entry.metadata().ok()?;
        let is_hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
        (meta.file_type().is_socket() && !is_hidden).then(|| (entry.path(), meta.ino()))
    });
    sockets.collect()
}

#[cfg(test)]
mod tests {
    use super::super::wire::Topology;
    use super::*;

    #[test]
    fn only_drivers_that_speak_the_first_version_are_known() {
        let info = |kind: &str, name: &str, version: &str| PluginInfo {
            kind: kind.into(),
            name: name.into(),
            versions: vec![version.into()],
            ..Default::default()
        };
        for (info, expected) in [
            (info(KIND, "a", "1.0.0"), ""),
            (info(KIND, "a", "v1.11"), ""),
            (info(KIND, "a", "0.3.0"), "none of the versions"),
            (info(KIND, "", "1.0.0"), "the driver has no name"),
            (info("DevicePlugin", "a", "v1beta1"), ""),
            (info("Other", "a", "v1"), "no handler registered for plugin type"),
        ] {
            let refusal = refusal(&info).unwrap_or_default();
            assert!(refusal.starts_with(expected), "{refusal}");
            assert_eq!(refusal.is_empty(), expected.is_empty(), "{refusal}");
        }
    }

    #[test]
    fn a_driver_is_shown_with_its_limit_and_its_topology() {
        let segments = [("zone".to_owned(), "a".to_owned())].into();
        let info = |max_volumes: i64, topology: Option<Topology>| NodeInfo {
            node_id: "n".into(),
            max_volumes,
            topology,
        };
        let full = shown("d", &info(7, Some(Topology { segments })));
        assert_eq!(full.topology_keys, Some(vec!["zone".to_owned()]));
        assert_eq!(full.allocatable.and_then(|allocatable| allocatable.count), Some(7));
        let bare = shown("d", &info(0, None));
        assert_eq!((bare.topology_keys, bare.allocatable), (None, None));
    }
}
