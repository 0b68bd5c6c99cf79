//! Which endpoints a service port may use on this node: readiness, termination, traffic policies, topology hints.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};

use api::core::v1::{Service, ServicePort};
use api::discovery::v1::{Endpoint, EndpointSlice};

use super::{LocalNodeInfo, PortProtocol};

/// The endpoints of one service port in one address family that this node may send connections to.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct EndpointSelection {
    /// Endpoints for traffic policy Cluster, sorted.
    pub(super) cluster: Vec<SocketAddr>,
    /// Endpoints for traffic policy Local, sorted.
    pub(super) local: Vec<SocketAddr>,
    /// Whether any node has a usable endpoint.
    pub(super) any: bool,
    /// Every usable endpoint on this node, for hairpin traffic.
    pub(super) on_node: Vec<IpAddr>,
    /// Every serving endpoint, whether or not it gets new connections.
    pub(super) serving: BTreeSet<SocketAddr>,
    /// Endpoints that are in none of the above because their node is unreachable.
    pub(super) avoided: Vec<SocketAddr>,
}

struct EndpointCandidate<'a> {
    address: SocketAddr,
    local: bool,
    ready: bool,
    /// Terminating but still serving; used only if none is ready.
    draining: bool,
    serving: bool,
    endpoint: &'a Endpoint,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct TrafficPolicies {
    pub(super) internal_local: bool,
    pub(super) external_local: bool,
}

impl TrafficPolicies {
    pub(super) fn from_service(service: &Service) -> Self {
        let spec = service.spec.as_ref();
        let is_local = |policy: Option<&String>| policy.is_some_and(|p| p == "Local");
        Self {
            internal_local: is_local(spec.and_then(|s| s.internal_traffic_policy.as_ref())),
            external_local: externally_accessible(service)
                && is_local(spec.and_then(|s| s.external_traffic_policy.as_ref())),
        }
    }
}

/// Whether `externalTrafficPolicy` applies to this Service.
fn externally_accessible(service: &Service) -> bool {
    let Some(spec) = service.spec.as_ref() else {
        return false;
    };
    matches!(spec.type_.as_deref(), Some("NodePort" | "LoadBalancer"))
        || spec.external_ips.as_ref().is_some_and(|ips| !ips.is_empty())
}

/// The endpoints of one slice, and the port on which they listen.
type PortEndpoints<'a> = (&'a [Endpoint], u16);

/// The slices of a Service, by address type, protocol and port name.
pub(super) struct SliceIndex<'a>(HashMap<(&'a str, PortProtocol, &'a str), Vec<PortEndpoints<'a>>>);

impl<'a> SliceIndex<'a> {
    pub(super) fn new(slices: &[&'a EndpointSlice]) -> Self {
        let mut index = Self(HashMap::new());
        for slice in slices {
            let endpoints = slice.endpoints.as_deref().unwrap_or_default();
            for port in slice.ports.iter().flatten() {
                if let Some(protocol) = PortProtocol::parse(port.protocol.as_deref())
                    && let Some(number) = port.port.and_then(port_number)
                {
                    let key = (
                        slice.address_type.as_str(),
                        protocol,
                        port.name.as_deref().unwrap_or_default(),
                    );
                    index.0.entry(key).or_default().push((endpoints, number));
                }
            }
        }
        index
    }

    pub(super) fn get(&self, port: &'a ServicePort, protocol: PortProtocol, ipv6: bool) -> &[PortEndpoints<'a>] {
        let family = if ipv6 { "IPv6" } else { "IPv4" };
        let key = (family, protocol, port.name.as_deref().unwrap_or_default());
        self.0.get(&key).map_or(&[], Vec::as_slice)
    }
}

pub(super) fn port_number(port: i32) -> Option<u16> {
    u16::try_from(port).ok().filter(|port| *port != 0)
}

/// Chooses among the endpoints of one Service port.
pub(super) fn select(
    slices: &[PortEndpoints<'_>],
    ipv6: bool,
    policies: TrafficPolicies,
    node: &LocalNodeInfo,
) -> EndpointSelection {
    let mut candidates = candidates(slices, ipv6, node);
    // Before the hints, so that a zone without reachable endpoints uses the other zones.
    let avoided = reachability::remove_unreachable(
        &mut candidates,
        |c| node.unreachable.hosts(c.endpoint.node_name.as_deref(), c.address.ip()),
        |c| c.ready || c.draining,
    );
    let hints = TopologyHints::usable(&candidates, node);
    let cluster = pick(&candidates, |c| hints.admits(c.endpoint, node));
    let local = pick(&candidates, |c| c.local);
    EndpointSelection {
        any: !cluster.is_empty() || candidates.iter().any(|c| c.ready || c.draining),
        local: if policies.internal_local || policies.external_local {
            local
        } else {
            Vec::new()
        },
        cluster,
        on_node: candidates
            .iter()
            .filter(|c| c.local && (c.ready || c.draining))
            .map(|c| c.address.ip())
            .collect(),
        serving: candidates.iter().filter(|c| c.serving).map(|c| c.address).collect(),
        avoided: avoided.iter().map(|c| c.address).collect(),
    }
}

/// The ready endpoints that match `admit`, or if there are none, the matching draining ones (KEP-1669).
fn pick(candidates: &[EndpointCandidate<'_>], admit: impl Fn(&EndpointCandidate<'_>) -> bool) -> Vec<SocketAddr> {
    let ready: Vec<_> = candidates
        .iter()
        .filter(|c| c.ready && admit(c))
        .map(|c| c.address)
        .collect();
    if !ready.is_empty() {
        return ready;
    }
    candidates
        .iter()
        .filter(|c| c.draining && admit(c))
        .map(|c| c.address)
        .collect()
}

fn candidates<'a>(slices: &[PortEndpoints<'a>], ipv6: bool, node: &LocalNodeInfo) -> Vec<EndpointCandidate<'a>> {
    let mut found = Vec::new();
    for (endpoints, port) in slices {
        found.extend(
            endpoints
                .iter()
                .filter_map(|endpoint| candidate(endpoint, *port, ipv6, node)),
        );
    }
    // An endpoint may briefly be in two slices while the controller moves it; the better state wins.
    found.sort_by_key(|c| (c.address, !c.ready, !c.draining));
    found.dedup_by_key(|c| c.address);
    found
}

fn candidate<'a>(endpoint: &'a Endpoint, port: u16, ipv6: bool, node: &LocalNodeInfo) -> Option<EndpointCandidate<'a>> {
    // All addresses of an endpoint are interchangeable; upstream uses the first.
    let ip: IpAddr = endpoint.addresses.first()?.parse().ok()?;
    if ip.is_ipv6() != ipv6 || ip.is_unspecified() || ip.is_loopback() || ip.is_multicast() {
        return None;
    }
    let conditions = endpoint.conditions.as_ref();
    let ready = conditions.and_then(|c| c.ready).unwrap_or(true);
    let serving = conditions.and_then(|c| c.serving).unwrap_or(ready);
    let terminating = conditions.and_then(|c| c.terminating).unwrap_or(false);
    Some(EndpointCandidate {
        address: SocketAddr::new(ip, port),
        local: endpoint.node_name.as_deref() == Some(node.name.as_str()),
        ready,
        draining: serving && terminating,
        serving: ready || serving,
        endpoint,
    })
}

/// Topology hints apply only if every ready endpoint has one and some hint names this node or zone.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TopologyHints {
    None,
    Zone,
    Node,
}

impl TopologyHints {
    fn usable(candidates: &[EndpointCandidate<'_>], node: &LocalNodeInfo) -> Self {
        let ready = || candidates.iter().filter(|c| c.ready).map(|c| c.endpoint);
        let usable = |mode: Self| {
            ready().next().is_some()
                && ready().all(|e| mode.names(e).next().is_some())
                && ready().any(|e| mode.admits(e, node))
        };
        if usable(Self::Node) {
            Self::Node
        } else if !node.zone.is_empty() && usable(Self::Zone) {
            Self::Zone
        } else {
            Self::None
        }
    }

    fn names(self, endpoint: &Endpoint) -> Box<dyn Iterator<Item = &str> + '_> {
        let hints = endpoint.hints.as_ref();
        match self {
            Self::None => Box::new(std::iter::empty()),
            Self::Zone => Box::new(
                hints
                    .and_then(|h| h.for_zones.as_ref())
                    .into_iter()
                    .flatten()
                    .map(|z| z.name.as_str()),
            ),
            Self::Node => Box::new(
                hints
                    .and_then(|h| h.for_nodes.as_ref())
                    .into_iter()
                    .flatten()
                    .map(|n| n.name.as_str()),
            ),
        }
    }

    fn admits(self, endpoint: &Endpoint, node: &LocalNodeInfo) -> bool {
        match self {
            Self::None => true,
            Self::Zone => self.names(endpoint).any(|n| n == node.zone),
            Self::Node => self.names(endpoint).any(|n| n == node.name),
        }
    }
}
