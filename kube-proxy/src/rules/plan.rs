//! Computes a node's rule set from Services and EndpointSlices.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};

use api::Object as _;
use api::core::v1::{Service, ServicePort, ServiceSpec};
use api::discovery::v1::EndpointSlice;
use ipnet::IpNet;
use isolation::{Limits, NamespaceBudgets, contain_panic};

use super::endpoints::{EndpointSelection, SliceIndex, TrafficPolicies, port_number, select};
use super::{
    AffinityKey, BalanceChain, EndpointSlot, LOCAL_SLOT_OFFSET, LocalNodeInfo, NoEndpointsAction, PortProtocol,
    ServiceFrontend, ServiceRuleSet,
};
use crate::rejections::oldest_first;

const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";
const SERVICE_PROXY_NAME_LABEL: &str = "service.kubernetes.io/service-proxy-name";
/// The older form of `loadBalancerSourceRanges`.
const SOURCE_RANGES_ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";
const DEFAULT_AFFINITY_SECONDS: i32 = 10_800;
/// In map elements.
const LIMITS: Limits = Limits {
    object: 100_000,
    namespace: 300_000,
};
/// The kernel loads a range about ten times as slowly as another element.
const SOURCE_RANGE_COST: usize = 10;

/// Computes the contents of `node`'s tables. If two Services use the same frontend, the first in `services` wins.
pub fn plan_rules<S: AsRef<Service>, E: AsRef<EndpointSlice>>(
    services: &[S],
    slices: &[E],
    node: &LocalNodeInfo,
) -> ServiceRuleSet {
    let mut by_service: HashMap<(&str, &str), Vec<&EndpointSlice>> = HashMap::new();
    for slice in slices.iter().map(AsRef::as_ref) {
        let labels = slice.metadata.labels.as_ref();
        if labels.is_some_and(|l| l.contains_key(SERVICE_PROXY_NAME_LABEL) || l.contains_key(HEADLESS_LABEL)) {
            continue;
        }
        if let Some(service) = labels.and_then(|l| l.get(SERVICE_NAME_LABEL)) {
            by_service
                .entry((slice.metadata.namespace.as_deref().unwrap_or_default(), service))
                .or_default()
                .push(slice);
        }
    }
    let mut rules = ServiceRuleSet {
        pod_network: node.cluster_cidrs.iter().map(|c| (c.trunc(), ())).collect(),
        local_pods: node.pod_cidrs.iter().map(|c| (c.trunc(), ())).collect(),
        dns_addresses: node.own_vips.iter().map(|ip| (*ip, ())).collect(),
        ..ServiceRuleSet::default()
    };
    let budgets = NamespaceBudgets::new(LIMITS);
    let mut admitted = HashMap::new();
    for service in oldest_first(services) {
        let budget = budgets.for_object(service.namespace());
        let result = budget.run(|| {
            let slices = by_service.get(&(service.namespace(), service.name()));
            let Some(plan) = ServicePlan::new(service, slices.map_or(&[], Vec::as_slice), node) else {
                return Ok(());
            };
            // Also for a rejected Service, whose clients are then refused at once.
            rules.cluster_ips.extend(plan.cluster_ips.iter().map(|ip| (*ip, ())));
            budget.charge(plan.cost())?;
            admitted.insert(std::ptr::from_ref(service), plan);
            Ok(())
        });
        if let Err(rejection) = result {
            rules.rejected.insert(service.key(), rejection);
        }
    }
    for service in services.iter().map(AsRef::as_ref) {
        if let Some(plan) = admitted.remove(&std::ptr::from_ref(service))
            && let Err(rejection) = contain_panic(|| plan.add(&mut rules))
        {
            rules.rejected.insert(service.key(), rejection);
        }
    }
    rules
}

/// A Service that this proxy handles.
struct ServicePlan<'a> {
    spec: &'a ServiceSpec,
    node: &'a LocalNodeInfo,
    policies: TrafficPolicies,
    affinity: Option<u32>,
    slices: SliceIndex<'a>,
    cluster_ips: Vec<IpAddr>,
    external_ips: Vec<IpAddr>,
    load_balancer_ips: Vec<IpAddr>,
    /// For IPv4 and IPv6. `None` admits every source.
    source_ranges: [Option<Vec<IpNet>>; 2],
}

/// How a frontend is reached, which decides policy and masquerading.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FrontendKind {
    Cluster,
    External,
}

impl<'a> ServicePlan<'a> {
    /// None for headless and ExternalName services and for those that another proxy serves.
    fn new(service: &'a Service, slices: &[&'a EndpointSlice], node: &'a LocalNodeInfo) -> Option<Self> {
        let spec = service.spec.as_ref()?;
        let foreign = service
            .metadata
            .labels
            .as_ref()
            .is_some_and(|l| l.contains_key(SERVICE_PROXY_NAME_LABEL));
        let headless = matches!(spec.cluster_ip.as_deref(), None | Some("" | "None"));
        if foreign || headless || spec.type_.as_deref() == Some("ExternalName") {
            return None;
        }
        let affinity = (spec.session_affinity.as_deref() == Some("ClientIP")).then(|| {
            let configured = spec
                .session_affinity_config
                .as_ref()
                .and_then(|c| c.client_ip.as_ref()?.timeout_seconds);
            u32::try_from(configured.unwrap_or(DEFAULT_AFFINITY_SECONDS))
                .unwrap_or(1)
                .max(1)
        });
        let mut cluster_ips = parse_ips(spec.cluster_ip.iter().chain(spec.cluster_ips.iter().flatten()));
        cluster_ips.retain(|ip| !node.own_vips.contains(ip));
        Some(Self {
            slices: SliceIndex::new(slices),
            cluster_ips,
            external_ips: parse_ips(spec.external_ips.iter().flatten()),
            load_balancer_ips: load_balancer_ips(service, spec),
            source_ranges: [false, true].map(|ipv6| source_ranges(service, spec, ipv6)),
            spec,
            node,
            policies: TrafficPolicies::from_service(service),
            affinity,
        })
    }

    /// About the number of elements that [`Self::add`] creates. nftables needs one for each combination.
    fn cost(&self) -> usize {
        let per_endpoint = if self.affinity.is_some() { 2 } else { 1 };
        let mut cost = 0;
        for ipv6 in self.cluster_ips.iter().map(IpAddr::is_ipv6) {
            let node_addresses = self.node.addresses.iter().filter(|ip| ip.is_ipv6() == ipv6).count();
            let ranges = self.source_ranges[usize::from(ipv6)].as_ref().map_or(0, Vec::len);
            let addresses = 1 + self.external_ips.len() + self.load_balancer_ips.len();
            for port in self.spec.ports.iter().flatten() {
                let Some(protocol) = PortProtocol::parse(port.protocol.as_deref()) else {
                    continue;
                };
                let endpoints: usize = self
                    .slices
                    .get(port, protocol, ipv6)
                    .iter()
                    .map(|(endpoints, _)| endpoints.len())
                    .sum();
                let frontends = addresses + port.node_port.map_or(0, |_| node_addresses);
                cost += frontends * (1 + endpoints * per_endpoint);
                cost += self.load_balancer_ips.len() * ranges * SOURCE_RANGE_COST;
            }
        }
        cost
    }

    fn add(&self, rules: &mut ServiceRuleSet) {
        let cluster_ips = &self.cluster_ips;
        for port in self.spec.ports.iter().flatten() {
            let (Some(protocol), Some(number)) =
                (PortProtocol::parse(port.protocol.as_deref()), port_number(port.port))
            else {
                continue;
            };
            for ipv6 in [false, true] {
                let of_family = |ip: &&IpAddr| ip.is_ipv6() == ipv6;
                if !cluster_ips.iter().any(|ip| ip.is_ipv6() == ipv6) {
                    continue;
                }
                let selection = select(self.slices.get(port, protocol, ipv6), ipv6, self.policies, self.node);
                rules.hairpin.extend(selection.on_node.iter().map(|ip| (*ip, ())));
                rules.avoided.extend(&selection.avoided);
                let frontend = |ip: &IpAddr| ServiceFrontend {
                    ip: *ip,
                    protocol,
                    port: number,
                };
                for ip in cluster_ips.iter().filter(of_family) {
                    self.add_frontend(frontend(ip), FrontendKind::Cluster, &selection, rules);
                }
                for ip in self.external_ips.iter().filter(of_family) {
                    self.add_frontend(frontend(ip), FrontendKind::External, &selection, rules);
                }
                for ip in self.load_balancer_ips.iter().filter(of_family) {
                    if self.add_frontend(frontend(ip), FrontendKind::External, &selection, rules) {
                        self.restrict_sources(frontend(ip), rules);
                    }
                }
                self.add_node_port(port, protocol, ipv6, &selection, rules);
            }
        }
    }

    fn add_node_port(
        &self,
        port: &ServicePort,
        protocol: PortProtocol,
        ipv6: bool,
        selection: &EndpointSelection,
        rules: &mut ServiceRuleSet,
    ) {
        let Some(number) = port.node_port.and_then(port_number) else {
            return;
        };
        for ip in self.node.addresses.iter().filter(|ip| ip.is_ipv6() == ipv6) {
            self.add_frontend(
                ServiceFrontend {
                    ip: *ip,
                    protocol,
                    port: number,
                },
                FrontendKind::External,
                selection,
                rules,
            );
        }
    }

    /// Returns false if another service already uses the frontend.
    fn add_frontend(
        &self,
        frontend: ServiceFrontend,
        reach: FrontendKind,
        selection: &EndpointSelection,
        rules: &mut ServiceRuleSet,
    ) -> bool {
        if rules.services.contains_key(&frontend) || rules.refused.contains_key(&frontend) {
            return false;
        }
        if frontend.protocol == PortProtocol::Udp {
            rules.serving.insert(frontend, selection.serving.clone());
        }
        let local = match reach {
            FrontendKind::Cluster => self.policies.internal_local,
            FrontendKind::External => self.policies.external_local,
        };
        let mark = match reach {
            FrontendKind::Cluster => self.node.masquerade_all,
            FrontendKind::External => !local,
        };
        if mark {
            rules.masquerade.insert(frontend, ());
        }
        let chosen = if local { &selection.local } else { &selection.cluster };
        match self.add_endpoint_list(frontend, local, chosen, rules) {
            Some(balance) => _ = rules.services.insert(frontend, balance),
            None => {
                let refusal = if selection.any {
                    NoEndpointsAction::Drop
                } else {
                    NoEndpointsAction::Reject
                };
                rules.refused.insert(frontend, refusal);
            }
        }
        if reach == FrontendKind::External
            && local
            && let Some(balance) = self.add_endpoint_list(frontend, false, &selection.cluster, rules)
        {
            rules.internal.insert(frontend, balance);
        }
        true
    }

    /// Writes the endpoints of one list of a frontend; None if there are none.
    fn add_endpoint_list(
        &self,
        frontend: ServiceFrontend,
        local: bool,
        chosen: &[SocketAddr],
        rules: &mut ServiceRuleSet,
    ) -> Option<BalanceChain> {
        // With more endpoints, the two lists would overlap.
        let chosen = &chosen[..chosen.len().min(LOCAL_SLOT_OFFSET as usize - 1)];
        if chosen.is_empty() {
            return None;
        }
        let first = if local { LOCAL_SLOT_OFFSET } else { 0 };
        let ids = if self.affinity.is_some() {
            affinity_ids(chosen)
        } else {
            Vec::new()
        };
        for (index, endpoint) in (first..).zip(chosen) {
            let slot = EndpointSlot { frontend, index };
            match ids.get((index - first) as usize) {
                None => _ = rules.endpoints.insert(slot, *endpoint),
                Some(id) => {
                    let id = (first | id) << 16;
                    rules.sticky_slots.insert(slot, id);
                    rules.sticky_endpoints.insert(AffinityKey { frontend, id }, *endpoint);
                }
            }
        }
        Some(BalanceChain {
            endpoints: u32::try_from(chosen.len()).ok()?,
            local,
            affinity: self.affinity,
        })
    }

    fn restrict_sources(&self, frontend: ServiceFrontend, rules: &mut ServiceRuleSet) {
        if let Some(ranges) = &self.source_ranges[usize::from(frontend.ip.is_ipv6())] {
            rules.restricted.insert(frontend, ());
            rules
                .allowed
                .extend(ranges.iter().map(|range| ((frontend, *range), ())));
        }
    }
}

/// The sources that a load balancer admits in one family, or `None` for all.
fn source_ranges(service: &Service, spec: &ServiceSpec, ipv6: bool) -> Option<Vec<IpNet>> {
    let mut listed: Vec<&str> = spec
        .load_balancer_source_ranges
        .iter()
        .flatten()
        .map(|range| range.trim())
        .collect();
    if listed.is_empty() {
        let annotation = service.annotations().get(SOURCE_RANGES_ANNOTATION)?;
        listed.extend(annotation.split(',').map(str::trim).filter(|range| !range.is_empty()));
    }
    // A range that cannot be parsed allows nobody.
    let parsed = listed.iter().filter_map(|range| range.parse::<IpNet>().ok());
    let ranges: Vec<IpNet> = parsed
        .filter(|range| range.addr().is_ipv6() == ipv6)
        .map(|range| range.trunc())
        .collect();
    if listed.is_empty() || ranges.iter().any(|range| range.prefix_len() == 0) {
        return None;
    }
    Some(IpNet::aggregate(&ranges))
}

/// Load balancer addresses that arrive as the packets' destination (`ipMode` VIP, the default).
fn load_balancer_ips(service: &Service, spec: &ServiceSpec) -> Vec<IpAddr> {
    if spec.type_.as_deref() != Some("LoadBalancer") {
        return Vec::new();
    }
    let status = service.status.as_ref().and_then(|s| s.load_balancer.as_ref());
    let ingress = status.and_then(|l| l.ingress.as_ref()).into_iter().flatten();
    parse_ips(
        ingress
            .filter(|i| i.ip_mode.as_deref() != Some("Proxy"))
            .filter_map(|i| i.ip.as_ref()),
    )
}

/// Sorted and deduplicated. Skips invalid addresses, which API validation should have rejected.
fn parse_ips<'a>(texts: impl Iterator<Item = &'a String>) -> Vec<IpAddr> {
    let mut ips: Vec<IpAddr> = texts.filter_map(|t| t.parse().ok()).collect();
    ips.sort_unstable();
    ips.dedup();
    ips
}

/// Assigns each endpoint a distinct ID from 1 to 32767. Barring hash collisions it depends only on the endpoint, which
/// therefore keeps its clients when others change.
fn affinity_ids(endpoints: &[SocketAddr]) -> Vec<u32> {
    let mut taken = std::collections::HashSet::new();
    let number = |endpoint: &SocketAddr| {
        let mut id = fnv1a(endpoint.to_string().as_bytes()) % (LOCAL_SLOT_OFFSET - 1) + 1;
        while !taken.insert(id) {
            id = id % (LOCAL_SLOT_OFFSET - 1) + 1;
        }
        id
    };
    endpoints.iter().map(number).collect()
}

fn fnv1a(bytes: &[u8]) -> u32 {
    bytes.iter().fold(0x811c_9dc5, |hash, byte| {
        (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193)
    })
}
