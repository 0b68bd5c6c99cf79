//! Reconciles address and port records with the services: at startup, periodically, and whenever an address is deleted
//! while its service still uses it.

use std::collections::BTreeMap;
use std::net::IpAddr;

use api::Error;
use serde_json::Value;
use store::{EntryChange, ListQuery, ReadAt, Store, StoreEntry, StoreWatcher, Txn};
use types::errors::store_error;
use types::field::text;

use super::{ServiceAllocations, addresses, decode, list_all, ports};

const SERVICES: &str = "core/services/";

/// An inconsistency, to be reported as an event on a service.
#[derive(Debug, Clone, PartialEq)]
pub struct RepairFinding {
    /// Namespace and name of the service.
    pub service: (String, String),
    /// Upstream's reason string.
    pub reason: &'static str,
    pub message: String,
}

fn finding(service: &Value, reason: &'static str, message: String) -> RepairFinding {
    tracing::warn!(reason, message, "repairing service allocations");
    RepairFinding {
        service: (
            text(service, "/metadata/namespace").to_owned(),
            text(service, "/metadata/name").to_owned(),
        ),
        reason,
        message,
    }
}

/// The address or port that a key represents.
enum AllocatedResource {
    Address(IpAddr),
    Port(u16),
}

impl AllocatedResource {
    fn from_key(key: &str) -> Option<AllocatedResource> {
        if let Some(ip) = key.strip_prefix(addresses::PREFIX) {
            return ip.parse().ok().map(AllocatedResource::Address);
        }
        key.strip_prefix(ports::PREFIX)?
            .parse()
            .ok()
            .map(AllocatedResource::Port)
    }

    fn taken(&self, service: &Value) -> RepairFinding {
        match self {
            AllocatedResource::Address(ip) => finding(
                service,
                "ClusterIPAlreadyAllocated",
                format!("Cluster IP {ip} was assigned to multiple services; please recreate service"),
            ),
            AllocatedResource::Port(port) => finding(
                service,
                "PortAlreadyAllocated",
                format!("Port {port} was assigned to multiple services; please recreate service"),
            ),
        }
    }

    fn missing(&self, service: &Value) -> RepairFinding {
        match self {
            AllocatedResource::Address(ip) => finding(
                service,
                "ClusterIPNotAllocated",
                format!("Cluster IP {ip} is not allocated; repairing"),
            ),
            AllocatedResource::Port(port) => finding(
                service,
                "PortNotAllocated",
                format!("Port {port} is not allocated; repairing"),
            ),
        }
    }

    fn record(&self, service: &Value) -> Result<bytes::Bytes, Error> {
        match self {
            AllocatedResource::Address(ip) => addresses::object(*ip, service),
            AllocatedResource::Port(_) => ports::record(service),
        }
    }
}

/// Creates missing records and deletes leaked ones. Returns the inconsistencies found, including unrepairable ones.
///
/// # Errors
///
/// When the store is unavailable.
pub async fn repair(store: &dyn Store) -> Result<Vec<RepairFinding>, Error> {
    let query = ListQuery {
        prefix: SERVICES,
        start_after: None,
        limit: 0,
        at: ReadAt::Latest,
    };
    // Read services and records at one revision, so that a concurrent write does not look like a leak.
    let services = store.list(query).await.map_err(store_error)?;
    let at = ReadAt::Exact(services.revision);
    let records = [
        list_all(store, addresses::PREFIX, at).await?,
        list_all(store, ports::PREFIX, at).await?,
    ]
    .concat();
    let ranges = addresses::ranges(store, ReadAt::Any).await?;
    let node_ports = ports::range(store).await?;
    let mut findings = Vec::new();
    let mut wanted: BTreeMap<String, Value> = BTreeMap::new();
    for entry in &services.entries {
        let service = decode("", "services", &entry.value)?;
        let held = ServiceAllocations::from_service(&service);
        for ip in held
            .ips
            .iter()
            .filter(|ip| !ranges.iter().any(|range| addresses::usable(range, **ip)))
        {
            let message = format!("Cluster IP {ip} is not within any configured Service CIDR; please recreate service");
            findings.push(finding(&service, "ClusterIPOutOfRange", message));
        }
        for port in held.ports.iter().filter(|port| !node_ports.contains(port)) {
            let message = format!(
                "Port {port} is not within the port range {}-{}; please recreate service",
                node_ports.start(),
                node_ports.end()
            );
            findings.push(finding(&service, "PortOutOfRange", message));
        }
        for key in held.keys() {
            match (wanted.contains_key(&key), AllocatedResource::from_key(&key)) {
                (true, Some(what)) => findings.push(what.taken(&service)),
                _ => drop(wanted.insert(key, service.clone())),
            }
        }
    }
    for entry in records {
        let owner = owner(&entry.key, &entry)?;
        match (wanted.remove(&*entry.key), owner) {
            // Leave addresses of other managers alone.
            (_, None) => {}
            (Some(service), Some(owner)) => {
                if owner != namespaced_name(&service) {
                    findings.extend(replace(store, &entry, &service).await?);
                }
            }
            (None, Some(_)) => {
                tracing::warn!(key = %entry.key, "releasing a leaked allocation");
                let delete = Txn::delete(entry.key.to_string(), entry.revision);
                store.transact(delete).await.map_err(store_error)?;
            }
        }
    }
    for (key, service) in wanted {
        if let Some(what) = AllocatedResource::from_key(&key) {
            findings.push(what.missing(&service));
            let creation = Txn::create(key, what.record(&service)?);
            store.transact(creation).await.map_err(store_error)?;
        }
    }
    Ok(findings)
}

fn namespaced_name(service: &Value) -> (String, String) {
    (
        text(service, "/metadata/namespace").to_owned(),
        text(service, "/metadata/name").to_owned(),
    )
}

/// The service that owns a record; `None` for an address of another manager.
fn owner(key: &str, entry: &StoreEntry) -> Result<Option<(String, String)>, Error> {
    if key.starts_with(ports::PREFIX) {
        let record = decode("", "configmaps", &entry.value)?;
        let owner = text(&record, "/data/service").split_once('/');
        return Ok(Some(
            owner.map_or_else(Default::default, |(n, s)| (n.to_owned(), s.to_owned())),
        ));
    }
    let address = decode(addresses::GROUP, "ipaddresses", &entry.value)?;
    let parent = |field: &str| text(&address, &format!("/spec/parentRef/{field}")).to_owned();
    Ok(addresses::is_ours(&address).then(|| (parent("namespace"), parent("name"))))
}

/// Rewrites a record that names the wrong service, unless it has changed meanwhile.
async fn replace(store: &dyn Store, entry: &StoreEntry, service: &Value) -> Result<Option<RepairFinding>, Error> {
    let Some(what) = AllocatedResource::from_key(&entry.key) else {
        return Ok(None);
    };
    let update = Txn::update(entry.key.to_string(), entry.revision, what.record(service)?);
    store.transact(update).await.map_err(store_error)?;
    Ok(Some(what.missing(service)))
}

/// Watches for addresses that are deleted while their services still use them.
pub struct AddressWatch(StoreWatcher);

impl AddressWatch {
    /// Starts at the current revision.
    ///
    /// # Errors
    ///
    /// When the store is unavailable.
    pub fn new(store: &dyn Store) -> Result<Self, Error> {
        let watcher = store.watch(addresses::PREFIX, store.revision()).map_err(store_error)?;
        Ok(Self(watcher))
    }

    /// Waits for the next such deletion and repairs it; `None` when the watch ends.
    ///
    /// # Errors
    ///
    /// When the store is unavailable.
    pub async fn next(&mut self, store: &dyn Store) -> Result<Option<Vec<RepairFinding>>, Error> {
        while let Some(batch) = self.0.next().await {
            for event in batch.map_err(store_error)? {
                if let EntryChange::Delete { previous } = &event.change
                    && is_held(store, previous).await?
                {
                    return repair(store).await.map(Some);
                }
            }
        }
        Ok(None)
    }
}

/// Whether the service still uses a deleted address. A deleted service releases its address in the same transaction.
async fn is_held(store: &dyn Store, address: &StoreEntry) -> Result<bool, Error> {
    let Some((namespace, name)) = owner(&address.key, address)? else {
        return Ok(false);
    };
    let key = format!("{SERVICES}{namespace}/{name}");
    let Some(service) = store.get(&key, ReadAt::Any).await.map_err(store_error)? else {
        return Ok(false);
    };
    let held = ServiceAllocations::from_service(&decode("", "services", &service.value)?);
    Ok(held.keys().any(|key| *key == *address.key))
}
