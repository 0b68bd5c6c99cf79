//! The endpoints of a Service port, and load balancing across them.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use api::Object as _;
use api::core::v1::{Service, ServicePort};
use api::discovery::v1::EndpointSlice;
use reachability::UnreachableNodes;
use sha2::{Digest as _, Sha256};

use crate::endpoint_health::EndpointHealth;
use crate::frontend::ProxyProtocolVersion;
use crate::services::{PortSelector, ServicePortRef};

/// Annotation that you set on a Service: the PROXY protocol version, such as `v2`, to send on passthrough connections.
const PROXY_PROTOCOL_ANNOTATION: &str = "gateway.keelson.dev/proxy-protocol";
/// `appProtocol` values of Services that use cleartext HTTP/2, as gRPC does.
const HTTP2_APP_PROTOCOLS: [&str; 2] = ["kubernetes.io/h2c", "grpc"];

/// Where this gateway runs, for topology hints.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeTopology {
    pub node: String,
    /// Empty if the node has no zone.
    pub zone: String,
}

/// The usable endpoints of a Service port.
#[derive(Debug, Default)]
pub struct ServiceEndpoints {
    /// Sorted.
    pub all: Vec<SocketAddr>,
    /// Whether they use HTTP/2.
    pub is_http2: bool,
    /// The PROXY protocol version for passthrough connections.
    pub proxy_protocol: Option<ProxyProtocolVersion>,
    /// Why the Service port cannot be used.
    pub error: Option<String>,
    /// Endpoints that are left out because their node is unreachable.
    pub(crate) avoided: Vec<SocketAddr>,
    /// Kept so that the choice can be repeated without the cluster's objects.
    candidates: Arc<[EndpointCandidate]>,
    next: AtomicUsize,
    /// Endpoints by affinity cookie value, built on first use.
    marks: OnceLock<HashMap<String, SocketAddr>>,
}

#[derive(Debug)]
struct EndpointCandidate {
    address: SocketAddr,
    node: Option<Box<str>>,
    is_ready: bool,
    is_serving: bool,
    /// Whether its topology hints match this node; `None` if it has none.
    is_near: Option<bool>,
}

impl ServiceEndpoints {
    pub(crate) fn unusable(error: String) -> Self {
        Self {
            error: Some(error),
            ..Self::default()
        }
    }

    /// Resolves the endpoints of a port, given by number or name.
    ///
    /// # Errors
    ///
    /// A message for the route's author.
    pub fn resolve(
        service: &Service,
        slices: &[Arc<EndpointSlice>],
        port: &ServicePortRef,
        topology: &NodeTopology,
        unreachable: &UnreachableNodes,
    ) -> Result<Self, String> {
        let wanted = find_service_port(service, port)?;
        let name = wanted.name.as_deref().unwrap_or("");
        let mut found = Vec::new();
        // The API server keeps loopback and link-local addresses out of IPv4 slices, but `127.0.0.1` is a valid FQDN.
        for slice in slices.iter().filter(|slice| slice.address_type != "FQDN") {
            let ports = slice.ports.iter().flatten();
            let mut ports = ports.filter(|port| port.name.as_deref().unwrap_or("") == name);
            let Some(number) = ports.find_map(|port| u16::try_from(port.port?).ok()) else {
                continue;
            };
            found.extend(slice.endpoints.iter().flatten().filter_map(|endpoint| {
                let ip = endpoint.addresses.first()?.parse::<IpAddr>().ok()?;
                if ip.is_ipv6() && !ingress_nginx::destination::is_allowed(ip) {
                    return None;
                }
                let conditions = endpoint.conditions.as_ref();
                let is_ready = conditions.and_then(|all| all.ready).unwrap_or(true);
                let hints = endpoint.hints.as_ref();
                let nodes = hints.and_then(|hints| hints.for_nodes.as_ref());
                let zones = hints.and_then(|hints| hints.for_zones.as_ref());
                Some(EndpointCandidate {
                    address: SocketAddr::new(ip, number),
                    node: endpoint.node_name.as_deref().map(Box::from),
                    is_ready,
                    is_serving: conditions.and_then(|all| all.serving).unwrap_or(is_ready),
                    is_near: match (nodes, zones) {
                        (Some(nodes), _) => Some(nodes.iter().any(|node| node.name == topology.node)),
                        (None, Some(zones)) => Some(zones.iter().any(|zone| zone.name == topology.zone)),
                        (None, None) => None,
                    },
                })
            }));
        }
        let (all, avoided) = select(&found, unreachable);
        Ok(Self {
            all,
            avoided,
            candidates: found.into(),
            is_http2: wanted
                .app_protocol
                .as_deref()
                .is_some_and(|name| HTTP2_APP_PROTOCOLS.contains(&name)),
            proxy_protocol: service
                .annotations()
                .get(PROXY_PROTOCOL_ANNOTATION)
                .and_then(|text| ProxyProtocolVersion::parse(text)),
            next: AtomicUsize::new(rand::random_range(0..1 << 16)),
            error: None,
            marks: OnceLock::new(),
        })
    }

    /// The same Service port, given these unreachable nodes. `None` if that changes nothing.
    pub(crate) fn avoiding(&self, unreachable: &UnreachableNodes) -> Option<Self> {
        if unreachable.names.is_empty() && self.avoided.is_empty() {
            return None;
        }
        let (all, avoided) = select(&self.candidates, unreachable);
        (avoided != self.avoided).then(|| Self {
            all,
            avoided,
            candidates: Arc::clone(&self.candidates),
            is_http2: self.is_http2,
            proxy_protocol: self.proxy_protocol,
            next: AtomicUsize::new(self.next.load(Ordering::Relaxed)),
            ..Self::default()
        })
    }

    /// Up to `limit` distinct endpoints in round-robin order, with ejected ones last.
    pub(crate) fn choose(&self, health: &EndpointHealth, limit: usize) -> Vec<SocketAddr> {
        let count = self.all.len();
        if count == 0 {
            return Vec::new();
        }
        let first = self.next.fetch_add(1, Ordering::Relaxed) % count;
        let (later, now) = self.all.split_at(first);
        // Take extra endpoints, to make up for those that may be ejected.
        let wanted = limit.saturating_add(health.failing_count());
        let mut chosen: Vec<SocketAddr> = now.iter().chain(later).take(wanted).copied().collect();
        health.sort_ejected_last(&mut chosen);
        chosen.truncate(limit);
        chosen
    }

    /// The endpoint for a key, by rendezvous hashing: all gateways agree, and only the keys of a removed endpoint move.
    pub(crate) fn by_hash(&self, key: &str) -> Option<SocketAddr> {
        let key = Sha256::new_with_prefix(key);
        let score = |endpoint: &SocketAddr| {
            let ip = match endpoint.ip() {
                IpAddr::V4(ip) => ip.to_ipv6_mapped(),
                IpAddr::V6(ip) => ip,
            };
            key.clone()
                .chain_update(ip.octets())
                .chain_update(endpoint.port().to_be_bytes())
                .finalize()
        };
        self.all.iter().copied().max_by_key(score)
    }

    /// The endpoint that an affinity cookie refers to.
    pub(crate) fn by_affinity_key(&self, mark: &str) -> Option<SocketAddr> {
        let all = || self.all.iter().map(|one| (affinity_key(*one), *one)).collect();
        self.marks.get_or_init(all).get(mark).copied()
    }
}

/// The endpoints to use, sorted, and those that are left out because their node is unreachable.
fn select(candidates: &[EndpointCandidate], unreachable: &UnreachableNodes) -> (Vec<SocketAddr>, Vec<SocketAddr>) {
    let mut found: Vec<&EndpointCandidate> = candidates.iter().collect();
    let avoided = reachability::remove_unreachable(
        &mut found,
        |one| unreachable.hosts(one.node.as_deref(), one.address.ip()),
        |one| one.is_ready || one.is_serving,
    );
    // If none is ready, fall back to terminating endpoints that are still serving.
    let has_ready = found.iter().any(|one| one.is_ready);
    found.retain(|one| if has_ready { one.is_ready } else { one.is_serving });
    // Hints apply only if every endpoint has them and at least one matches.
    if found.iter().all(|one| one.is_near.is_some()) && found.iter().any(|one| one.is_near == Some(true)) {
        found.retain(|one| one.is_near == Some(true));
    }
    let mut all: Vec<SocketAddr> = found.iter().map(|one| one.address).collect();
    all.sort_unstable();
    all.dedup();
    (all, avoided.iter().map(|one| one.address).collect())
}

/// An endpoint's affinity cookie value: a hash, so that it does not reveal cluster addresses.
pub(crate) fn affinity_key(endpoint: SocketAddr) -> String {
    let print = Sha256::digest(endpoint.to_string());
    print.iter().take(8).fold(String::new(), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

pub(crate) fn is_udp(port: &ServicePort) -> bool {
    port.protocol.as_deref() == Some("UDP")
}

/// Finds the Service port that a route refers to. It has another protocol only if none has the right one.
///
/// # Errors
///
/// A message for the route's author.
pub(crate) fn find_service_port<'a>(service: &'a Service, port: &ServicePortRef) -> Result<&'a ServicePort, String> {
    let spec = service.spec.as_ref().ok_or("the service has no ports")?;
    if spec.type_.as_deref() == Some("ExternalName") {
        return Err("a service of type ExternalName can only be the backend of an Ingress, with allow-external-name-services in the ConfigMap kube-system/gateway-nginx".to_owned());
    }
    let matching = spec.ports.iter().flatten().filter(|listed| port.port.matches(listed));
    let protocol = if port.is_udp { "UDP" } else { "TCP" };
    let wanted = matching.min_by_key(|one| one.protocol.as_deref().unwrap_or("TCP") != protocol);
    wanted.ok_or_else(|| match &port.port {
        PortSelector::Number(number) => format!("the service has no port {number}"),
        PortSelector::Name(name) => format!("the service has no port named {name}"),
        PortSelector::First => "the service has no ports".to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoint_health::MAX_CONSECUTIVE_ERRORS;
    use serde_json::json;
    use std::time::Instant;

    fn tcp(port: PortSelector) -> ServicePortRef {
        ServicePortRef::tcp(api::ObjectKey::new("shop", "web"), port)
    }

    fn service() -> Service {
        let ports =
            json!([{"name": "web", "port": 80}, {"name": "rpc", "port": 90, "appProtocol": "kubernetes.io/h2c"}]);
        serde_json::from_value(json!({"spec": {"ports": ports}})).unwrap()
    }

    fn resolve(
        slices: &[Arc<EndpointSlice>],
        port: &ServicePortRef,
        topology: &NodeTopology,
    ) -> Result<ServiceEndpoints, String> {
        ServiceEndpoints::resolve(&service(), slices, port, topology, &UnreachableNodes::default())
    }

    fn slice(conditions: [serde_json::Value; 2]) -> Arc<EndpointSlice> {
        let [first, second] = conditions;
        let slice = json!({"addressType": "IPv4", "ports": [{"name": "rpc", "port": 9000}, {"name": "web", "port": 8080}],
            "endpoints": [{"addresses": ["10.0.0.2"], "conditions": first}, {"addresses": ["10.0.0.1"], "conditions": second}]});
        Arc::new(serde_json::from_value(slice).unwrap())
    }

    #[test]
    fn serving_endpoints_are_used_only_if_none_is_ready() {
        let leaving = json!({"ready": false, "serving": true, "terminating": true});
        let gone = json!({"ready": false, "serving": false});
        for (conditions, expected) in [
            (
                [json!({}), json!({"ready": true})],
                &["10.0.0.1:8080", "10.0.0.2:8080"][..],
            ),
            ([json!({}), leaving.clone()], &["10.0.0.2:8080"]),
            ([gone.clone(), leaving], &["10.0.0.1:8080"]),
            ([gone.clone(), gone], &[]),
        ] {
            let backend = resolve(
                &[slice(conditions)],
                &tcp(PortSelector::Number(80)),
                &NodeTopology::default(),
            )
            .unwrap();
            let found: Vec<String> = backend.all.iter().map(ToString::to_string).collect();
            assert_eq!(found, expected);
        }
    }

    #[test]
    fn a_port_is_found_by_number_or_name() {
        let all = [slice([json!({}), json!({})])];
        let named = resolve(
            &all,
            &tcp(PortSelector::Name("rpc".to_owned())),
            &NodeTopology::default(),
        )
        .unwrap();
        assert!(named.is_http2 && named.all[0].port() == 9000);
        let missing = resolve(&all, &tcp(PortSelector::Number(81)), &NodeTopology::default()).unwrap_err();
        assert_eq!(missing, "the service has no port 81");
    }

    #[test]
    fn round_robin_puts_ejected_endpoints_last() {
        let backend = resolve(
            &[slice([json!({}), json!({})])],
            &tcp(PortSelector::Number(80)),
            &NodeTopology::default(),
        )
        .unwrap();
        let health = EndpointHealth::default();
        let (first, second) = (backend.choose(&health, 3), backend.choose(&health, 3));
        assert_eq!((first[0], first[1]), (second[1], second[0]));
        health.record_connect_failure(first[0], &"refused", Instant::now());
        assert!((0..4).all(|_| backend.choose(&health, 3)[1] == first[0]));
        assert!((0..4).all(|_| backend.choose(&health, 1) == [first[1]]));
        health.record_success(first[0]);
        assert!((0..4).any(|_| backend.choose(&health, 3)[0] == first[0]));
        // A single error does not eject an endpoint, but consecutive errors do.
        for number in 1..=MAX_CONSECUTIVE_ERRORS {
            let is_last = (0..4).all(|_| backend.choose(&health, 3)[1] == first[0]);
            assert!(!is_last, "after {} errors", number - 1);
            health.record_error_response(first[0], Instant::now());
        }
        assert!((0..4).all(|_| backend.choose(&health, 3)[1] == first[0]));
    }

    #[test]
    fn topology_hints_prefer_nearby_endpoints() {
        let slice = |hints: [serde_json::Value; 2]| {
            let [first, second] = hints;
            let slice = json!({"addressType": "IPv4", "ports": [{"name": "web", "port": 8080}],
                "endpoints": [{"addresses": ["10.0.0.1"], "hints": first}, {"addresses": ["10.0.0.2"], "hints": second}]});
            [Arc::new(serde_json::from_value(slice).unwrap())]
        };
        let zone = |name: &str| json!({"forZones": [{"name": name}]});
        let node = |name: &str| json!({"forNodes": [{"name": name}], "forZones": [{"name": "here"}]});
        let topology = NodeTopology {
            node: "own".to_owned(),
            zone: "here".to_owned(),
        };
        for (hints, expected) in [
            ([zone("here"), zone("there")], 1),
            ([zone("there"), zone("there")], 2),
            ([zone("here"), json!({})], 2),
            ([node("own"), node("other")], 1),
        ] {
            let found = resolve(&slice(hints.clone()), &tcp(PortSelector::Number(80)), &topology).unwrap();
            assert_eq!(found.all.len(), expected, "{hints:?}");
        }
    }

    #[test]
    fn removing_an_endpoint_moves_only_its_hash_keys() {
        let [four, three] = [4, 3].map(|count| ServiceEndpoints {
            all: (0..count).map(|last| ([10, 0, 0, last], 80).into()).collect(),
            ..ServiceEndpoints::default()
        });
        let moved: Vec<_> = (0..400)
            .map(|key| key.to_string())
            .filter(|key| four.by_hash(key) != three.by_hash(key))
            .collect();
        assert!((70..130).contains(&moved.len()), "{}", moved.len());
        assert!(moved.iter().all(|key| four.by_hash(key) == Some(four.all[3])));
    }
}
