//! Which Services kube-proxy serves, and which of them exceed its limits.
//!
//! Nothing here depends on a node, so all nodes reject the same Services, and kube-controller-manager can give those a
//! condition. A node that could write a Service's status could redirect its traffic.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use api::core::v1::{Service, ServiceSpec};
use api::discovery::v1::EndpointSlice;
use api::{Object, ObjectKey};
use ipnet::IpNet;
use tenant_isolation::{Limits, NamespaceBudgets, Rejection};

/// The start of the message for a rejected Service.
pub const REJECTION_EFFECT: &str = "the Service gets no traffic";
/// For [`Rejection::describe`].
pub const COUNTED_PARTS: &str = "combinations of ports, addresses, endpoints and source ranges";

const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";
const SERVICE_PROXY_NAME_LABEL: &str = "service.kubernetes.io/service-proxy-name";
/// The older form of `loadBalancerSourceRanges`.
const SOURCE_RANGES_ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";
/// In map elements.
pub const LIMITS: Limits = Limits {
    object: 100_000,
    namespace: 300_000,
};
/// The kernel loads a range about ten times as slowly as another element.
const SOURCE_RANGE_COST: usize = 10;

pub struct ServiceAdmission<'a> {
    /// In the order of the input, including those above a limit.
    pub proxied: Vec<ProxiedService<'a>>,
    pub rejected: BTreeMap<ObjectKey, Rejection>,
}

/// A Service that kube-proxy handles.
pub struct ProxiedService<'a> {
    pub service: &'a Service,
    pub spec: &'a ServiceSpec,
    pub slices: Vec<&'a EndpointSlice>,
    pub cluster_ips: Vec<IpAddr>,
    pub external_ips: Vec<IpAddr>,
    pub load_balancer_ips: Vec<IpAddr>,
    /// For IPv4 and IPv6. `None` admits every source.
    pub source_ranges: [Option<Vec<IpNet>>; 2],
    /// What it counts toward [`LIMITS`].
    pub cost: usize,
}

/// Applies the limits to the Services of one or more whole namespaces.
pub fn admit<'a>(services: &'a [impl AsRef<Service>], slices: &'a [impl AsRef<EndpointSlice>]) -> ServiceAdmission<'a> {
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
    let budgets = NamespaceBudgets::new(LIMITS);
    let mut by_address = HashMap::new();
    let mut rejected = BTreeMap::new();
    for service in oldest_first::<Service>(services) {
        let slices = by_service.get(&(service.namespace(), service.name()));
        let budget = budgets.for_object(service.namespace());
        let result = budget.run(|| {
            let Some(mut proxied) = ProxiedService::new(service, slices.cloned().unwrap_or_default()) else {
                return Ok(());
            };
            let cost = proxied.count_elements();
            proxied.cost = cost;
            by_address.insert(std::ptr::from_ref(service), proxied);
            budget.charge(cost)
        });
        if let Err(rejection) = result {
            rejected.insert(service.key(), rejection);
        }
    }
    let proxied = services
        .iter()
        .filter_map(|service| by_address.remove(&std::ptr::from_ref(service.as_ref())))
        .collect();
    ServiceAdmission { proxied, rejected }
}

/// Whether two versions of a slice count the same toward the limits.
pub fn has_same_cost(old: &EndpointSlice, new: &EndpointSlice) -> bool {
    endpoint_count(old) == endpoint_count(new) && old.ports == new.ports && old.labels() == new.labels()
}

fn endpoint_count(slice: &EndpointSlice) -> usize {
    slice.endpoints.as_ref().map_or(0, Vec::len)
}

/// The order in which objects use their namespace's budget.
pub fn oldest_first<K: Object>(objects: &[impl AsRef<K>]) -> Vec<&K> {
    let mut sorted: Vec<&K> = objects.iter().map(AsRef::as_ref).collect();
    sorted.sort_by_key(|&object| {
        (
            object.metadata().creation_timestamp.as_ref().map(|time| time.0),
            object.namespace(),
            object.name(),
        )
    });
    sorted
}

impl<'a> ProxiedService<'a> {
    /// `None` for headless and ExternalName Services, and for those that another proxy serves.
    fn new(service: &'a Service, slices: Vec<&'a EndpointSlice>) -> Option<Self> {
        let spec = service.spec.as_ref()?;
        let foreign = service.labels().contains_key(SERVICE_PROXY_NAME_LABEL);
        let headless = matches!(spec.cluster_ip.as_deref(), None | Some("" | "None"));
        if foreign || headless || spec.type_.as_deref() == Some("ExternalName") {
            return None;
        }
        Some(Self {
            service,
            spec,
            slices,
            cluster_ips: parse_ips(spec.cluster_ip.iter().chain(spec.cluster_ips.iter().flatten())),
            external_ips: parse_ips(spec.external_ips.iter().flatten()),
            load_balancer_ips: load_balancer_ips(service, spec),
            source_ranges: [false, true].map(|ipv6| source_ranges(service, spec, ipv6)),
            cost: 0,
        })
    }

    /// About the number of its nftables elements, on a node with one address per family.
    fn count_elements(&self) -> usize {
        let mut endpoints_by_port: HashMap<_, usize> = HashMap::new();
        for slice in &self.slices {
            for port in slice.ports.iter().flatten() {
                let key = (slice.address_type.as_str(), port.name.as_deref().unwrap_or_default());
                *endpoints_by_port.entry(key).or_default() += endpoint_count(slice);
            }
        }
        let has_affinity = self.spec.session_affinity.as_deref() == Some("ClientIP");
        let per_endpoint = if has_affinity { 2 } else { 1 };
        let addresses = 1 + self.external_ips.len() + self.load_balancer_ips.len();
        let mut cost = 0;
        for ipv6 in self.cluster_ips.iter().map(IpAddr::is_ipv6) {
            let family = if ipv6 { "IPv6" } else { "IPv4" };
            let ranges = self.source_ranges[usize::from(ipv6)].as_ref().map_or(0, Vec::len);
            for port in self.spec.ports.iter().flatten() {
                let key = (family, port.name.as_deref().unwrap_or_default());
                let endpoints = endpoints_by_port.get(&key).unwrap_or(&0);
                let frontends = addresses + usize::from(port.node_port.is_some());
                cost += frontends * (1 + endpoints * per_endpoint);
                cost += self.load_balancer_ips.len() * ranges * SOURCE_RANGE_COST;
            }
        }
        cost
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

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, json};

    use super::*;

    fn service(namespace: &str, name: &str, mut spec: Value) -> Arc<Service> {
        spec["clusterIP"] = "10.96.0.7".into();
        let service = json!({"metadata": {"namespace": namespace, "name": name}, "spec": spec,
            "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}}});
        Arc::new(Service::from_value(service).unwrap())
    }

    #[test]
    fn cost_counts_each_combination() {
        let slice = json!({"metadata": {"namespace": "a", "labels": {SERVICE_NAME_LABEL: "web"}},
            "addressType": "IPv4", "ports": [{"port": 80}], "endpoints": vec![json!({"addresses": ["10.0.0.1"]}); 3]});
        let slices = [Arc::new(EndpointSlice::from_value(slice).unwrap())];
        for (spec, expected) in [
            (json!({"ports": [{}]}), 4),
            (json!({"ports": [{}, {"name": "unused"}]}), 5),
            (json!({"ports": [{"nodePort": 30000}]}), 8),
            (json!({"ports": [{}], "sessionAffinity": "ClientIP"}), 7),
            (json!({"ports": [{}], "clusterIPs": ["fd00::1"]}), 5),
            (
                json!({"ports": [{}], "type": "LoadBalancer", "loadBalancerSourceRanges": ["10.0.0.0/8"]}),
                18,
            ),
        ] {
            let services = [service("a", "web", spec.clone())];
            assert_eq!(admit(&services, &slices).proxied[0].cost, expected, "{spec}");
        }
    }

    #[test]
    fn only_services_above_a_limit_are_rejected() {
        let addresses = Vec::from_iter((1..100).map(|host| format!("192.0.2.{host}")));
        let services = [
            ("a", "1", 1001),
            ("a", "2", 1000),
            ("a", "3", 1000),
            ("a", "4", 1000),
            ("a", "5", 1),
            ("b", "6", 1),
        ]
        .map(|(namespace, name, ports)| {
            service(
                namespace,
                name,
                json!({"ports": vec![json!({}); ports], "externalIPs": addresses}),
            )
        });
        let slices: [Arc<EndpointSlice>; 0] = [];
        let expected = [
            (ObjectKey::new("a", "1"), Rejection::ObjectLimit),
            (ObjectKey::new("a", "5"), Rejection::NamespaceLimit),
        ];
        assert_eq!(admit(&services, &slices).rejected, expected.into());
    }
}
