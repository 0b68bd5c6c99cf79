//! An on-disk snapshot of Services, EndpointSlices and Nodes, for a start while no API server is reachable.
//!
//! DNS uses it after any start. Rules and routes use it only after a reboot, because until then the kernel has newer
//! ones.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use api::core::v1::{Node, NodeStatus, Service};
use api::discovery::v1::{Endpoint, EndpointSlice};
use api::meta::ObjectMeta;
use api::{Object, ObjectKey};
use daemon::Shutdown;
use daemon::failure_log::FailureLog;

use crate::cache::{ProxyCaches, SyncSignals, owning_service};
use crate::dns::ServiceLookup;
use crate::state_file;

const FILE_NAME: &str = "services";
/// Identifies the file format.
const MAGIC: &[u8] = b"keelson-services-1\n";
/// The pause after a write grows with the snapshot, which limits the average write rate.
const WRITE_BYTES_PER_SECOND: u64 = 10_000;
const MIN_WRITE_INTERVAL: Duration = Duration::from_secs(5);
const MAX_WRITE_INTERVAL: Duration = Duration::from_secs(300);
/// Annotations can be large, and these are the only ones that kube-proxy reads.
const ANNOTATION_PREFIXES: [&str; 3] = [
    "service.kubernetes.io/",
    "service.beta.kubernetes.io/",
    crate::wireguard::KEY_ANNOTATION,
];

#[derive(Debug, Default)]
pub(crate) struct ClusterSnapshot {
    pub services: HashMap<ObjectKey, Arc<Service>>,
    pub slices: HashMap<ObjectKey, Vec<Arc<EndpointSlice>>>,
    pub nodes: HashMap<String, Arc<Node>>,
    /// False for the snapshots of older versions, which lack what rules and routes need.
    pub is_from_earlier_boot: bool,
}

/// A node in a system container reboots without its kernel, but gets a new network namespace.
pub(crate) fn boot_id() -> Vec<u8> {
    let mut id = std::fs::read("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    id.extend(network_namespace_cookie().unwrap_or_default());
    id
}

/// `None` before Linux 5.14.
fn network_namespace_cookie() -> Option<[u8; 8]> {
    let socket = UnixDatagram::unbound().ok()?;
    let mut cookie = [0u8; 8];
    let mut length = 8;
    // SAFETY: the buffer is live and has the given length.
    let status = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_NETNS_COOKIE,
            cookie.as_mut_ptr().cast(),
            &mut length,
        )
    };
    (status == 0).then_some(cookie)
}

impl ClusterSnapshot {
    /// Reads the snapshot in `directory` of the node `node`; `None` if it is missing or corrupt.
    pub(crate) fn read(directory: &Path, node: &str) -> Option<Self> {
        let mut snapshot = Self::parse(&std::fs::read(directory.join(FILE_NAME)).ok()?)?;
        if snapshot.is_from_earlier_boot {
            snapshot.remove_pods_of(node);
        }
        Some(snapshot)
    }

    /// The reboot has ended these pods, and a static pod may get one of their addresses.
    fn remove_pods_of(&mut self, node: &str) {
        let is_gone = |endpoint: &Endpoint| {
            let kind = endpoint.target_ref.as_ref().and_then(|target| target.kind.as_deref());
            kind == Some("Pod") && endpoint.node_name.as_deref() == Some(node)
        };
        for slice in self.slices.values_mut().flatten() {
            if let Some(endpoints) = &mut Arc::make_mut(slice).endpoints {
                endpoints.retain(|endpoint| !is_gone(endpoint));
            }
        }
    }

    fn parse(file: &[u8]) -> Option<Self> {
        let mut rest = file.strip_prefix(MAGIC)?;
        let mut found = Self::default();
        while let Some((kind, after)) = rest.split_first() {
            let (length, after) = after.split_first_chunk::<4>()?;
            let (message, after) = after.split_at_checked(u32::from_be_bytes(*length) as usize)?;
            match kind {
                b's' => {
                    let service = Service::decode(message).ok()?;
                    found.services.insert(service.key(), Arc::new(service));
                }
                b'e' => {
                    let slice = EndpointSlice::decode(message).ok()?;
                    if let Some(key) = owning_service(&slice) {
                        found.slices.entry(key).or_default().push(Arc::new(slice));
                    }
                }
                b'n' => {
                    let node = Node::decode(message).ok()?;
                    found.nodes.insert(node.name().to_owned(), Arc::new(node));
                }
                b'b' => found.is_from_earlier_boot = message != boot_id(),
                _ => (),
            }
            rest = after;
        }
        Some(found)
    }
}

impl ServiceLookup for ClusterSnapshot {
    fn service(&self, namespace: &str, name: &str) -> Option<Arc<Service>> {
        self.services.get(&ObjectKey::new(namespace, name)).cloned()
    }

    fn slices(&self, namespace: &str, service: &str) -> Vec<Arc<EndpointSlice>> {
        let found = self.slices.get(&ObjectKey::new(namespace, service));
        found.cloned().unwrap_or_default()
    }

    fn has_namespace(&self, namespace: &str) -> bool {
        self.services.keys().any(|key| key.namespace == namespace)
    }

    fn service_with_ip(&self, ip: IpAddr) -> Option<Arc<Service>> {
        let ip = ip.to_string();
        let has = |service: &&Arc<Service>| {
            let spec = service.spec.iter();
            let mut ips = spec.flat_map(|spec| spec.cluster_ips.iter().flatten().chain(&spec.cluster_ip));
            ips.any(|own| *own == ip)
        };
        self.services.values().find(has).cloned()
    }

    fn slices_with_ip(&self, ip: IpAddr) -> Vec<Arc<EndpointSlice>> {
        let ip = ip.to_string();
        let has = |slice: &&Arc<EndpointSlice>| {
            let mut addresses = slice
                .endpoints
                .iter()
                .flatten()
                .flat_map(|endpoint| &endpoint.addresses);
            addresses.any(|own| *own == ip)
        };
        self.slices.values().flatten().filter(has).cloned().collect()
    }
}

/// Keeps the snapshot in `directory` up to date until shutdown. The caches must have synced.
pub(crate) async fn run_writer(
    caches: &ProxyCaches,
    wakes: &SyncSignals,
    directory: Option<&Path>,
    shutdown: &Shutdown,
) {
    let Some(directory) = directory else { return };
    let failure_log = FailureLog::new(
        "save the Services for the next start",
        "check the file system of /var/lib/kube-proxy",
    );
    loop {
        let is_last = shutdown.is_requested();
        let caches = caches.clone();
        let path = directory.join(FILE_NAME);
        let write = tokio::task::spawn_blocking(move || {
            let content = encode(
                &caches.services.list(),
                &caches.slices.list(),
                &caches.nodes.list(),
                boot_id(),
            );
            state_file::write(&path, &content).map(|()| content.len() as u64)
        });
        let pause = match write.await.unwrap_or_else(|error| Err(error.into())) {
            Ok(size) => {
                failure_log.succeeded();
                Duration::from_secs(size / WRITE_BYTES_PER_SECOND).clamp(MIN_WRITE_INTERVAL, MAX_WRITE_INTERVAL)
            }
            Err(error) => {
                failure_log.failed(&error);
                wakes.snapshot.notify_one();
                MAX_WRITE_INTERVAL
            }
        };
        if is_last {
            return;
        }
        shutdown
            .run_until(async { tokio::join!(tokio::time::sleep(pause), wakes.snapshot.notified()) })
            .await;
    }
}

/// The order is deterministic, so that an unchanged snapshot is not rewritten.
fn encode(services: &[Arc<Service>], slices: &[Arc<EndpointSlice>], nodes: &[Arc<Node>], boot_id: Vec<u8>) -> Vec<u8> {
    let services = services.iter().map(|service| {
        let light = Service {
            metadata: strip_metadata(&service.metadata),
            spec: service.spec.clone(),
            status: service.status.clone(),
        };
        (service.key(), b's', light.encode())
    });
    let slices = slices.iter().map(|slice| {
        let light = EndpointSlice {
            metadata: strip_metadata(&slice.metadata),
            ..EndpointSlice::clone(slice)
        };
        (slice.key(), b'e', light.encode())
    });
    let nodes = nodes.iter().map(|node| {
        let light = Node {
            metadata: ObjectMeta {
                creation_timestamp: node.metadata.creation_timestamp.clone(),
                ..strip_metadata(&node.metadata)
            },
            spec: node.spec.clone(),
            status: Some(NodeStatus {
                addresses: node.status.as_ref().and_then(|status| status.addresses.clone()),
                ..NodeStatus::default()
            }),
        };
        (node.key(), b'n', light.encode())
    });
    let mut all: Vec<_> = services.chain(slices).chain(nodes).collect();
    all.push((ObjectKey::new("", ""), b'b', boot_id));
    all.sort_unstable();
    let mut text = MAGIC.to_vec();
    for (_, kind, message) in all {
        let Ok(length) = u32::try_from(message.len()) else {
            continue;
        };
        text.push(kind);
        text.extend(length.to_be_bytes());
        text.extend(message);
    }
    text
}

fn strip_metadata(metadata: &ObjectMeta) -> ObjectMeta {
    let annotations: BTreeMap<_, _> = metadata
        .annotations
        .iter()
        .flatten()
        .filter(|(key, _)| ANNOTATION_PREFIXES.iter().any(|prefix| key.starts_with(prefix)))
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect();
    ObjectMeta {
        name: metadata.name.clone(),
        namespace: metadata.namespace.clone(),
        labels: metadata.labels.clone(),
        annotations: Some(annotations).filter(|kept| !kept.is_empty()),
        ..ObjectMeta::default()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn reboot_drops_local_pods_and_keeps_source_ranges() -> anyhow::Result<()> {
        let services = [Arc::new(Service::from_value(json!({
            "metadata": {"namespace": "team", "name": "web",
                "annotations": {"service.beta.kubernetes.io/load-balancer-source-ranges": "192.0.2.0/28"}},
            "spec": {"type": "LoadBalancer", "clusterIP": "10.96.0.7", "ports": [{"port": 80}]},
            "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.200"}]}}}))?)];
        let pod = |ip, node| json!({"addresses": [ip], "nodeName": node, "targetRef": {"kind": "Pod"}});
        let slice = |labels| {
            EndpointSlice::from_value(
                json!({"metadata": {"namespace": "team", "name": "web-1", "labels": labels},
                "addressType": "IPv4", "ports": [{"port": 80}],
                "endpoints": [pod("10.244.1.2", "one"), pod("10.244.2.2", "two")]}),
            )
            .map(Arc::new)
        };
        // Any tenant can create a slice that belongs to no Service.
        let slices = [slice(json!({"kubernetes.io/service-name": "web"}))?, slice(json!({}))?];
        let directory = tempfile::tempdir()?;
        for (boot, is_reboot) in [(boot_id(), false), (b"earlier".to_vec(), true)] {
            state_file::write(
                &directory.path().join(FILE_NAME),
                &encode(&services, &slices, &[], boot),
            )?;
            let found = ClusterSnapshot::read(directory.path(), "one").unwrap_or_default();
            assert_eq!(found.is_from_earlier_boot, is_reboot);
            let services = Vec::from_iter(found.service("team", "web"));
            let rules = crate::rules::plan_rules(&services, &found.slices("team", "web"), &Default::default());
            let has = |ip: [u8; 4]| {
                rules
                    .endpoints
                    .values()
                    .any(|endpoint| endpoint.ip() == IpAddr::from(ip))
            };
            assert_eq!((has([10, 244, 1, 2]), has([10, 244, 2, 2])), (!is_reboot, true));
            assert_eq!((rules.restricted.len(), rules.allowed.len()), (1, 1));
        }
        Ok(())
    }

    #[test]
    fn snapshot_round_trips_and_truncated_file_is_rejected() -> anyhow::Result<()> {
        let service = Service::from_value(json!({"metadata": {"namespace": "team", "name": "web", "uid": "1"},
            "spec": {"clusterIP": "10.96.0.7", "clusterIPs": ["10.96.0.7"], "ports": [{"name": "http", "port": 80}]}}))?;
        let slice = EndpointSlice::from_value(json!({"metadata": {"namespace": "team", "name": "web-1",
            "labels": {"kubernetes.io/service-name": "web"}}, "addressType": "IPv4",
            "endpoints": [{"addresses": ["10.244.0.9"], "conditions": {"ready": true}}]}))?;
        let text = encode(&[Arc::new(service)], &[Arc::new(slice.clone())], &[], boot_id());
        let directory = tempfile::tempdir()?;
        state_file::write(&directory.path().join(FILE_NAME), &text)?;
        let found = ClusterSnapshot::read(directory.path(), "one").unwrap_or_default();
        let ip = |text: &str| text.parse::<IpAddr>();
        assert!(found.service("team", "web").is_some() && found.service("team", "db").is_none());
        assert!(found.has_namespace("team") && !found.has_namespace("other"));
        assert_eq!(
            found.service_with_ip(ip("10.96.0.7")?).map(|found| found.key()),
            Some(ObjectKey::new("team", "web"))
        );
        assert_eq!(found.slices("team", "web"), [Arc::new(slice)]);
        assert_eq!(found.slices_with_ip(ip("10.244.0.9")?).len(), 1);
        assert!(ClusterSnapshot::parse(&text[..text.len() - 1]).is_none());
        assert!(ClusterSnapshot::parse(b"something else").is_none());
        Ok(())
    }
}
