//! An on-disk snapshot of Services and EndpointSlices, used to answer queries when the process starts while no API
//! server is reachable.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api::core::v1::Service;
use api::discovery::v1::EndpointSlice;
use api::meta::ObjectMeta;
use api::{Object, ObjectKey};
use daemon::Shutdown;
use daemon::failure_log::FailureLog;

use super::ServiceLookup;
use crate::cache::{ProxyCaches, owning_service};

const FILE_NAME: &str = "services";
/// Identifies the file format.
const MAGIC: &[u8] = b"keelson-services-1\n";
/// The snapshot is also written at shutdown.
const WRITE_INTERVAL: Duration = Duration::from_secs(300);

#[derive(Debug, Default)]
pub struct ServiceSnapshot {
    services: HashMap<ObjectKey, Arc<Service>>,
    slices: HashMap<ObjectKey, Vec<Arc<EndpointSlice>>>,
}

impl ServiceSnapshot {
    /// Reads the snapshot in `directory`; `None` if it is missing or corrupt.
    pub(crate) fn read(directory: &Path) -> Option<Self> {
        let text = std::fs::read(directory.join(FILE_NAME)).ok()?;
        Self::parse(&text)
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
                _ => {
                    let slice = EndpointSlice::decode(message).ok()?;
                    let key = owning_service(&slice)?;
                    found.slices.entry(key).or_default().push(Arc::new(slice));
                }
            }
            rest = after;
        }
        Some(found)
    }
}

impl ServiceLookup for ServiceSnapshot {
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

/// Keeps the snapshot in `directory` up to date until shutdown.
pub async fn run_snapshot_writer(caches: &ProxyCaches, directory: PathBuf, shutdown: &Shutdown) {
    if shutdown.run_until(caches.synced()).await.is_none() {
        return;
    }
    let trouble = FailureLog::new(
        "save the DNS snapshot for the next start",
        "check the file system of /var/lib/kube-proxy",
    );
    let mut written = 0;
    loop {
        let goes_on = shutdown.run_until(tokio::time::sleep(WRITE_INTERVAL)).await.is_some();
        let text = encode(&caches.services.list(), &caches.slices.list());
        let mut hasher = DefaultHasher::new();
        text.hash(&mut hasher);
        if hasher.finish() != written {
            match write_atomically(&directory, &text) {
                Ok(()) => {
                    trouble.succeeded();
                    written = hasher.finish();
                }
                Err(error) => trouble.failed(&error),
            }
        }
        if !goes_on {
            return;
        }
    }
}

/// The order is deterministic, so that an unchanged snapshot is not rewritten.
fn encode(services: &[Arc<Service>], slices: &[Arc<EndpointSlice>]) -> Vec<u8> {
    let services = services.iter().map(|service| {
        let light = Service {
            metadata: strip_metadata(&service.metadata),
            spec: service.spec.clone(),
            status: None,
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
    let mut all: Vec<_> = services.chain(slices).collect();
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

/// Keeps only the name, the namespace and the labels, which link a slice to its Service.
fn strip_metadata(metadata: &ObjectMeta) -> ObjectMeta {
    ObjectMeta {
        name: metadata.name.clone(),
        namespace: metadata.namespace.clone(),
        labels: metadata.labels.clone(),
        ..ObjectMeta::default()
    }
}

fn write_atomically(directory: &Path, text: &[u8]) -> io::Result<()> {
    let temporary = directory.join(format!(".{FILE_NAME}.new"));
    std::fs::write(&temporary, text)?;
    std::fs::rename(&temporary, directory.join(FILE_NAME))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn snapshot_round_trips_and_truncated_file_is_rejected() -> anyhow::Result<()> {
        let service = Service::from_value(json!({"metadata": {"namespace": "team", "name": "web", "uid": "1"},
            "spec": {"clusterIP": "10.96.0.7", "clusterIPs": ["10.96.0.7"], "ports": [{"name": "http", "port": 80}]}}))?;
        let slice = EndpointSlice::from_value(json!({"metadata": {"namespace": "team", "name": "web-1",
            "labels": {"kubernetes.io/service-name": "web"}}, "addressType": "IPv4",
            "endpoints": [{"addresses": ["10.244.0.9"], "conditions": {"ready": true}}]}))?;
        let text = encode(&[Arc::new(service)], &[Arc::new(slice.clone())]);
        let directory = tempfile::tempdir()?;
        write_atomically(directory.path(), &text)?;
        let found = ServiceSnapshot::read(directory.path()).unwrap_or_default();
        let ip = |text: &str| text.parse::<IpAddr>();
        assert!(found.service("team", "web").is_some() && found.service("team", "db").is_none());
        assert!(found.has_namespace("team") && !found.has_namespace("other"));
        assert_eq!(
            found.service_with_ip(ip("10.96.0.7")?).map(|found| found.key()),
            Some(ObjectKey::new("team", "web"))
        );
        assert_eq!(found.slices("team", "web"), [Arc::new(slice)]);
        assert_eq!(found.slices_with_ip(ip("10.244.0.9")?).len(), 1);
        assert!(ServiceSnapshot::parse(&text[..text.len() - 1]).is_none());
        assert!(ServiceSnapshot::parse(b"something else").is_none());
        Ok(())
    }
}
