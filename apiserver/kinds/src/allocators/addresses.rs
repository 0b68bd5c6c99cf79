//! Cluster IP ranges and allocation.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::Range;

use api::{Error, FieldError};
use bytes::Bytes;
use ipnet::IpNet;
use rand::Rng;
use serde_json::{Value, json};
use store::{ReadAt, Store, Txn};
use types::errors::store_error;
use types::field::{list, set, text};
use types::meta;
use types::strategy::TxnExtras;

use super::{ServiceAllocations, decode, encode, exists, invalid_service, list_all, new_metadata, reserve_key};
use crate::common::condition;
use crate::ip;
use crate::service::{has_cluster_ip, is_headless};

pub(super) const GROUP: &str = "networking.k8s.io";
/// Key prefix of all `IPAddress` objects.
pub(super) const PREFIX: &str = "networking.k8s.io/ipaddresses//";
const CIDRS: &str = "networking.k8s.io/servicecidrs//";
/// Name of the range configured at server startup, as upstream.
const DEFAULT: &str = "kubernetes";
/// Marks the addresses that this allocator created.
const MANAGER: &str = "ipallocator.k8s.io";
/// Random attempts before the range is scanned sequentially.
const RANDOM_ATTEMPTS: usize = 8;

/// The store key of an address, whose text form is also its object's name.
pub(super) fn key(ip: IpAddr) -> String {
    format!("{PREFIX}{ip}")
}

/// The IP families of the default ServiceCIDR, primary first: the default for services, and what they may request.
///
/// # Errors
///
/// When the store is unavailable.
pub async fn families(store: &dyn Store) -> Result<Vec<&'static str>, Error> {
    let found = store.get(&format!("{CIDRS}{DEFAULT}"), ReadAt::Any).await;
    let families: Vec<&str> = match found.map_err(store_error)? {
        Some(entry) => cidrs(&decode(GROUP, "servicecidrs", &entry.value)?)
            .map(|c| ip::family(c.network()))
            .collect(),
        None => Vec::new(),
    };
    Ok(if families.is_empty() { vec!["IPv4"] } else { families })
}

fn cidrs(object: &Value) -> impl Iterator<Item = IpNet> {
    list(object, "/spec/cidrs")
        .iter()
        .filter_map(|c| c.as_str()?.parse().ok())
}

pub(super) async fn allocate(
    store: &dyn Store,
    service: &mut Value,
    before: &ServiceAllocations,
    extra: &mut TxnExtras,
) -> Result<(), Error> {
    let spec = &service["spec"];
    if !has_cluster_ip(spec) || is_headless(spec) {
        return Ok(());
    }
    let families: Vec<String> = list(spec, "/ipFamilies")
        .iter()
        .filter_map(Value::as_str)
        .map(str::to_owned)
        .collect();
    let mut wanted = list(spec, "/clusterIPs").to_vec();
    wanted.resize(wanted.len().max(families.len()), Value::from(""));
    for ip in ServiceAllocations::from_service(service).ips.difference(&before.ips) {
        allocate_explicit(store, service, *ip, &wanted, extra).await?;
    }
    for (address, family) in wanted.iter_mut().zip(&families).filter(|(address, _)| *address == "") {
        let mut ranges = ranges(store, ReadAt::Any).await?;
        ranges.retain(|range| ip::family(range.network()) == family);
        let ip = find_free(store, &ranges).await?;
        reserve_key(extra, key(ip), object(ip, service)?);
        *address = ip.to_string().into();
    }
    if let Some(first) = wanted.first().cloned() {
        set(&mut service["spec"], "clusterIP", first);
        set(&mut service["spec"], "clusterIPs", wanted);
    }
    Ok(())
}

/// Allocates an explicitly requested address.
async fn allocate_explicit(
    store: &dyn Store,
    service: &Value,
    ip: IpAddr,
    all: &[Value],
    extra: &mut TxnExtras,
) -> Result<(), Error> {
    let fault = |why: &str| {
        let mut texts = all.iter().filter_map(Value::as_str);
        let written = texts.find(|text| ip::parse(text) == Some(ip)).unwrap_or_default();
        let detail = format!("failed to allocate IP {written}: {why}");
        Err(invalid_service(
            service,
            FieldError::invalid("spec.clusterIPs", all.to_vec(), detail),
        ))
    };
    if !in_ranges(store, ip).await? {
        return fault("the provided network does not match the current range");
    }
    if exists(store, &key(ip), ReadAt::Latest).await? {
        return fault("provided IP is already allocated");
    }
    reserve_key(extra, key(ip), object(ip, service)?);
    Ok(())
}

/// Whether a range contains the address. On a miss, rereads the ranges from the leader in case one is new.
async fn in_ranges(store: &dyn Store, ip: IpAddr) -> Result<bool, Error> {
    for at in [ReadAt::Any, ReadAt::Latest] {
        if ranges(store, at).await?.iter().any(|range| usable(range, ip)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The ranges of all ready ServiceCIDRs that are not being deleted. One without a condition counts as ready, because
/// its controller may not run yet.
pub(super) async fn ranges(store: &dyn Store, at: ReadAt) -> Result<Vec<IpNet>, Error> {
    let mut out = Vec::new();
    for entry in list_all(store, CIDRS, at).await? {
        let object = decode(GROUP, "servicecidrs", &entry.value)?;
        let ready = condition(&object, "Ready").is_none_or(|ready| text(ready, "/status") == "True");
        if ready && !meta::is_deleting(&object) {
            out.extend(cidrs(&object));
        }
    }
    Ok(out)
}

#[derive(Debug, PartialEq, Eq)]
pub struct RangeUsage {
    pub range: IpNet,
    pub allocated: u128,
    pub available: u128,
}

/// The usage of each range that addresses are allocated from.
///
/// # Errors
///
/// When the store is unavailable.
pub async fn range_usage(store: &dyn Store) -> Result<Vec<RangeUsage>, Error> {
    let entries = list_all(store, PREFIX, ReadAt::Any).await?;
    let used: Vec<IpAddr> = entries
        .iter()
        .filter_map(|entry| entry.key.strip_prefix(PREFIX)?.parse().ok())
        .collect();
    let usage = |range: IpNet| {
        let size: u128 = bands(&range).iter().map(|band| band.end - band.start).sum();
        let allocated = used.iter().filter(|ip| usable(&range, **ip)).count() as u128;
        RangeUsage {
            range,
            allocated,
            available: size.saturating_sub(allocated),
        }
    };
    Ok(ranges(store, ReadAt::Any).await?.into_iter().map(usage).collect())
}

/// Whether the address is in the range and is neither its first nor, for IPv4, its last address.
pub(super) fn usable(range: &IpNet, ip: IpAddr) -> bool {
    range.contains(&ip) && ip != range.network() && !(ip.is_ipv4() && ip == range.broadcast())
}

/// The bands for dynamic allocation, as numbers: the upper first, so that the lower (a sixteenth of the range, at least
/// 16 and at most 256 addresses) stays free for static assignment.
pub(super) fn bands(range: &IpNet) -> [Range<u128>; 2] {
    let network = number(range.network());
    let last = number(range.broadcast());
    let size = (last - network).saturating_add(1);
    let reserved = if size <= 16 { 0 } else { (size / 16).clamp(16, 256) };
    // Only IPv4 has a broadcast address.
    let end = if range.addr().is_ipv4() {
        last
    } else {
        last.saturating_add(1)
    };
    let start = network.saturating_add(1).min(end);
    let middle = (start + reserved).min(end);
    [middle..end, start..middle]
}

fn number(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => u32::from(ip).into(),
        IpAddr::V6(ip) => ip.into(),
    }
}

fn address(range: &IpNet, number: u128) -> IpAddr {
    match u32::try_from(number) {
        Ok(number) if range.addr().is_ipv4() => Ipv4Addr::from(number).into(),
        _ => Ipv6Addr::from(number).into(),
    }
}

async fn find_free(store: &dyn Store, ranges: &[IpNet]) -> Result<IpAddr, Error> {
    for range in ranges {
        for band in bands(range).into_iter().filter(|band| !band.is_empty()) {
            for _ in 0..RANDOM_ATTEMPTS {
                let ip = address(range, rand::rng().random_range(band.clone()));
                if !exists(store, &key(ip), ReadAt::Any).await? {
                    return Ok(ip);
                }
            }
            // Only the latest state can prove that a band is full. The scan takes at most as many steps as there are
            // addresses in use.
            let used = list_all(store, PREFIX, ReadAt::Latest).await?;
            let used: BTreeSet<&str> = used.iter().filter_map(|entry| entry.key.strip_prefix(PREFIX)).collect();
            let start = rand::rng().random_range(band.clone());
            let mut candidates = (start..band.end).chain(band.start..start).map(|n| address(range, n));
            if let Some(ip) = candidates.find(|ip| !used.contains(ip.to_string().as_str())) {
                return Ok(ip);
            }
        }
    }
    Err(Error::internal("failed to allocate a serviceIP: range is full"))
}

/// The `IPAddress` of a service.
pub(super) fn object(ip: IpAddr, service: &Value) -> Result<Bytes, Error> {
    let mut metadata = new_metadata(&ip.to_string());
    let family = ip::family(ip);
    metadata["labels"] =
        json!({"ipaddress.kubernetes.io/ip-family": family, "ipaddress.kubernetes.io/managed-by": MANAGER});
    metadata["generation"] = json!(1);
    let parent = json!({"group": "", "resource": "services", "namespace": text(service, "/metadata/namespace"), "name": text(service, "/metadata/name")});
    encode(
        GROUP,
        "ipaddresses",
        &json!({"metadata": metadata, "spec": {"parentRef": parent}}),
    )
}

/// The allocator frees only addresses that it created.
pub(super) fn is_ours(address: &Value) -> bool {
    text(address, "/metadata/labels/ipaddress.kubernetes.io~1managed-by") == MANAGER
}

/// Creates the default ServiceCIDR from the configured ranges, one per family.
///
/// An existing one is left unchanged, since a range in use is immutable, except that a second family may be added.
///
/// # Errors
///
/// When the store is unavailable.
pub async fn ensure_service_cidr(store: &dyn Store, ranges: &[IpNet]) -> Result<(), Error> {
    let key = format!("{CIDRS}{DEFAULT}");
    let wanted: Vec<String> = ranges.iter().map(|range| range.trunc().to_string()).collect();
    if let Some(entry) = store.get(&key, ReadAt::Latest).await.map_err(store_error)? {
        let mut object = decode(GROUP, "servicecidrs", &entry.value)?;
        if wanted.len() == 2 && list(&object, "/spec/cidrs") == [wanted[0].as_str()] {
            set(&mut object["spec"], "cidrs", wanted);
            let update = Txn::update(key, entry.revision, encode(GROUP, "servicecidrs", &object)?);
            store.transact(update).await.map_err(store_error)?;
        }
        return Ok(());
    }
    let mut metadata = new_metadata(DEFAULT);
    metadata["finalizers"] = json!(["networking.k8s.io/service-cidr-finalizer"]);
    metadata["generation"] = json!(1);
    let now = metadata["creationTimestamp"].clone();
    let object = json!({"metadata": metadata, "spec": {"cidrs": wanted}, "status": {"conditions": [
        {"type": "Ready", "status": "True", "reason": "", "message": "Kubernetes default Service CIDR is ready", "lastTransitionTime": now}]}});
    let creation = Txn::create(key, encode(GROUP, "servicecidrs", &object)?);
    store.transact(creation).await.map(drop).map_err(store_error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges() {
        let cidr: IpNet = "10.96.0.0/16".parse().unwrap_or_else(|_| panic!("cidr"));
        for (ip, want) in [
            ("10.96.0.0", false),
            ("10.96.0.1", true),
            ("10.96.255.255", false),
            ("10.97.0.1", false),
        ] {
            assert_eq!(
                usable(&cidr, ip.parse().unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED))),
                want,
                "{ip}"
            );
        }
        // The first and last allocatable address, and the start of the static band.
        for (range, want) in [
            ("10.96.0.0/16", ["10.96.1.1", "10.96.255.254", "10.96.0.1"]),
            ("10.96.0.0/20", ["10.96.1.1", "10.96.15.254", "10.96.0.1"]),
            ("fd00::/112", ["fd00::101", "fd00::ffff", "fd00::1"]),
            ("fd00::/64", ["fd00::101", "fd00::ffff:ffff:ffff:ffff", "fd00::1"]),
            ("10.96.0.0/28", ["10.96.0.1", "10.96.0.14", "10.96.0.1"]),
        ] {
            let range: IpNet = range.parse().unwrap_or_else(|_| panic!("cidr"));
            let [upper, lower] = bands(&range);
            let shown = [upper.start, upper.end - 1, lower.start].map(|n| address(&range, n).to_string());
            assert_eq!(shown, want, "{range}");
        }
        for tiny in ["10.96.0.1/32", "10.96.0.0/31"] {
            assert!(bands(&tiny.parse().unwrap_or(cidr)).iter().all(Range::is_empty));
        }
    }
}
