//! Node port range and allocation. A port number is shared by all protocols of a service, but never by two services.

use std::collections::BTreeSet;
use std::ops::{Range, RangeInclusive};

use api::{Error, FieldError};
use bytes::Bytes;
use rand::Rng;
use serde_json::{Value, json};
use store::{ReadAt, Store, Txn, TxnOp};
use types::errors::store_error;
use types::field::{each, list, set, text};
use types::strategy::TxnExtras;

use super::{
    ServiceAllocations, decode, encode, exists, health_port, invalid_service, list_all, new_metadata, node_port,
    reserve_key,
};
use crate::service::{has_node_ports, needs_health_port};

/// Key prefix of all allocated node ports.
pub(super) const PREFIX: &str = "keelson.dev/nodeports//";
/// Key of the node port range, shared by all API servers.
const RANGE: &str = "keelson.dev/nodeportrange//current";
/// Upstream's default range of node ports.
const DEFAULT: RangeInclusive<u16> = 30000..=32767;
/// Random attempts before the range is scanned sequentially.
const RANDOM_ATTEMPTS: usize = 8;

pub(super) fn key(port: u16) -> String {
    format!("{PREFIX}{port}")
}

struct NodePortAllocation<'a> {
    store: &'a dyn Store,
    range: RangeInclusive<u16>,
    before: &'a ServiceAllocations,
    /// Numbers that the service has or will have.
    taken: BTreeSet<u16>,
    record: Bytes,
}

impl NodePortAllocation<'_> {
    /// Allocates a requested port unless the service already holds it; the inner error is upstream's text.
    async fn allocate_explicit(&mut self, port: u16, extra: &mut TxnExtras) -> Result<Result<(), String>, Error> {
        if self.before.ports.contains(&port) || !self.taken.insert(port) {
            return Ok(Ok(()));
        }
        if !self.range.contains(&port) {
            return Ok(Err(format!(
                "provided port is not in the valid range. The range of valid ports is {}-{}",
                self.range.start(),
                self.range.end()
            )));
        }
        if exists(self.store, &key(port), ReadAt::Latest).await? {
            return Ok(Err("provided port is already allocated".to_owned()));
        }
        reserve_key(extra, key(port), self.record.clone());
        Ok(Ok(()))
    }

    async fn allocate_free(&mut self, extra: &mut TxnExtras) -> Result<u16, Error> {
        for band in bands(&self.range) {
            if band.is_empty() {
                continue;
            }
            for _ in 0..RANDOM_ATTEMPTS {
                let port = u16::try_from(rand::rng().random_range(band.clone())).unwrap_or(0);
                if !self.taken.contains(&port) && !exists(self.store, &key(port), ReadAt::Any).await? {
                    return Ok(self.reserve(port, extra));
                }
            }
            let used = list_all(self.store, PREFIX, ReadAt::Latest).await?;
            let used: BTreeSet<u16> = used
                .iter()
                .filter_map(|entry| entry.key.strip_prefix(PREFIX)?.parse().ok())
                .collect();
            let start = rand::rng().random_range(band.clone());
            let mut candidates = (start..band.end)
                .chain(band.start..start)
                .filter_map(|n| u16::try_from(n).ok());
            if let Some(port) = candidates.find(|port| !self.taken.contains(port) && !used.contains(port)) {
                return Ok(self.reserve(port, extra));
            }
        }
        Err(Error::internal("failed to allocate a nodePort: range is full"))
    }

    fn reserve(&mut self, port: u16, extra: &mut TxnExtras) -> u16 {
        self.taken.insert(port);
        reserve_key(extra, key(port), self.record.clone());
        port
    }
}

/// The bands for dynamic allocation: the upper first, so that the lower (a thirty-second of the range, at least 16 and
/// at most 128 ports) stays free for static assignment.
fn bands(range: &RangeInclusive<u16>) -> [Range<u32>; 2] {
    let first = u32::from(*range.start());
    let end = u32::from(*range.end()) + 1;
    let size = end - first;
    let reserved = if size <= 16 {
        0
    } else {
        (size / 32).clamp(16, 128).min(size)
    };
    [first + reserved..end, first..first + reserved]
}

pub(super) async fn allocate(
    store: &dyn Store,
    service: &mut Value,
    old: Option<&Value>,
    before: &ServiceAllocations,
    extra: &mut TxnExtras,
) -> Result<(), Error> {
    let spec = &service["spec"];
    let has_ports = matches!(text(spec, "/type"), "NodePort" | "LoadBalancer");
    if !has_ports {
        return Ok(());
    }
    let complete = !has_node_ports(spec) || list(spec, "/ports").iter().all(|port| node_port(port).is_some());
    let healthy = !needs_health_port(spec) || health_port(spec).is_some();
    if complete && healthy && ServiceAllocations::from_service(service).ports.is_subset(&before.ports) {
        return Ok(());
    }
    let mut claim = NodePortAllocation {
        store,
        range: range(store).await?,
        before,
        taken: BTreeSet::new(),
        record: record(service)?,
    };
    // Explicit ports first, so that none is dynamically assigned to another port of the service.
    for i in 0..list(service, "/spec/ports").len() {
        let Some(port) = node_port(&service["spec"]["ports"][i]) else {
            continue;
        };
        if let Err(why) = claim.allocate_explicit(port, extra).await? {
            let fault = FieldError::invalid(format!("spec.ports[{i}].nodePort"), port, why);
            return Err(invalid_service(service, fault));
        }
    }
    let health = health_port(&service["spec"]).filter(|_| needs_health_port(&service["spec"]));
    if let Some(port) = health
        && let Err(why) = claim.allocate_explicit(port, extra).await?
    {
        let detail = format!("failed to allocate requested HealthCheck NodePort {port}: {why}");
        return Err(invalid_service(
            service,
            FieldError::invalid("spec.healthCheckNodePort", port, detail),
        ));
    }
    claim.taken.extend(&before.ports);
    fill(&mut claim, service, old.is_none(), extra).await?;
    if needs_health_port(&service["spec"]) && health.is_none() {
        let port = claim.allocate_free(extra).await?;
        set(&mut service["spec"], "healthCheckNodePort", port);
    }
    Ok(())
}

/// Allocates a node port for each port that lacks one. In a new service, the same port with another protocol shares the
/// node port, as for DNS.
async fn fill(
    claim: &mut NodePortAllocation<'_>,
    service: &mut Value,
    is_new: bool,
    extra: &mut TxnExtras,
) -> Result<(), Error> {
    if !has_node_ports(&service["spec"]) {
        return Ok(());
    }
    for i in 0..list(service, "/spec/ports").len() {
        let ports = list(service, "/spec/ports");
        let Some(port) = ports.get(i).filter(|port| node_port(port).is_none()) else {
            continue;
        };
        let twin = |other: &&Value| other["port"] == port["port"] && other["protocol"] != port["protocol"];
        let shared = ports.iter().filter(|_| is_new).filter(twin).find_map(node_port);
        let number = match shared {
            Some(number) => number,
            None => claim.allocate_free(extra).await?,
        };
        if let Some(port) = each(&mut service["spec"], "ports").nth(i) {
            set(port, "nodePort", number);
        }
    }
    Ok(())
}

/// The range that the servers were started with.
pub(super) async fn range(store: &dyn Store) -> Result<RangeInclusive<u16>, Error> {
    let Some(entry) = store.get(RANGE, ReadAt::Any).await.map_err(store_error)? else {
        return Ok(DEFAULT);
    };
    let record = decode("", "configmaps", &entry.value)?;
    let bound = |name: &str| text(&record["data"], name).parse::<u16>().map_err(Error::internal);
    Ok(bound("/first")?..=bound("/last")?)
}

/// A node port's record. It is encoded as a ConfigMap so that the store can stamp its revision, but no resource serves
/// it.
pub(super) fn record(service: &Value) -> Result<Bytes, Error> {
    let owner = format!(
        "{}/{}",
        text(service, "/metadata/namespace"),
        text(service, "/metadata/name")
    );
    encode(
        "",
        "configmaps",
        &json!({"metadata": new_metadata("nodeport"), "data": {"service": owner}}),
    )
}

/// Stores the node port range. Allocated ports outside it stay with their services.
///
/// # Errors
///
/// When the store is unavailable.
pub async fn ensure_node_ports(store: &dyn Store, (first, last): (u16, u16)) -> Result<(), Error> {
    if range(store).await? == (first..=last) && exists(store, RANGE, ReadAt::Any).await? {
        return Ok(());
    }
    let record =
        json!({"metadata": new_metadata("nodeports"), "data": {"first": first.to_string(), "last": last.to_string()}});
    let put = TxnOp::Put {
        key: RANGE.to_owned(),
        value: encode("", "configmaps", &record)?,
        expires_at: None,
    };
    let txn = Txn {
        conditions: Vec::new(),
        ops: vec![put],
    };
    store.transact(txn).await.map_err(store_error).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lower_band_is_reserved_for_static_ports() {
        let [upper, lower] = bands(&(30000..=32767));
        assert_eq!((lower.clone().count(), lower.start, upper.end), (86, 30000, 32768));
        let [upper, lower] = bands(&(30000..=30009));
        assert_eq!((upper.count(), lower.count()), (10, 0));
    }
}
