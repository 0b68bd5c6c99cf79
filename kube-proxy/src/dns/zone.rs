//! The records of the cluster domain.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use api::core::v1::Service;
use api::discovery::v1::{Endpoint, EndpointSlice};
use hickory_proto::rr::rdata::{A, AAAA, CNAME, NS, PTR, SOA, SRV, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};

use super::TTL;
use super::overrides::NameOverrides;
use crate::config::dns::DnsConfig;

const DNS_SPEC_VERSION: &str = "1.1.0";

/// In-memory lookups of the objects that records are built from.
pub trait ServiceLookup: Send + Sync {
    fn service(&self, namespace: &str, name: &str) -> Option<Arc<Service>>;
    fn slices(&self, namespace: &str, service: &str) -> Vec<Arc<EndpointSlice>>;
    /// Whether any service is in the namespace.
    fn has_namespace(&self, namespace: &str) -> bool;
    fn service_with_ip(&self, ip: IpAddr) -> Option<Arc<Service>>;
    fn slices_with_ip(&self, ip: IpAddr) -> Vec<Arc<EndpointSlice>>;
}

#[derive(Debug, PartialEq)]
pub enum ZoneAnswer {
    /// The name is outside the zone and must be forwarded.
    Foreign,
    /// The name exists. Empty `answers` means it has no record of this type.
    Records {
        answers: Vec<Record>,
        /// Address records for the names in `answers`.
        additionals: Vec<Record>,
    },
    /// The name does not exist.
    NameError,
    /// The name is a CNAME that needs further resolution.
    Alias { record: Box<Record>, target: Name },
}

impl ZoneAnswer {
    pub(super) fn records(answers: Vec<Record>) -> Self {
        Self::Records {
            answers,
            additionals: Vec::new(),
        }
    }

    fn nodata_or_nxdomain(exists: bool) -> Self {
        if exists {
            Self::records(Vec::new())
        } else {
            Self::NameError
        }
    }
}

#[derive(Clone, Debug)]
pub struct ClusterZone {
    pub(super) apex: Name,
    pub(super) overrides: NameOverrides,
    /// Addresses of the name server itself.
    servers: Vec<IpAddr>,
    /// The SOA serial; only indicates when the zone was loaded.
    serial: u32,
}

struct ZoneQuery<'a> {
    zone: &'a ClusterZone,
    directory: &'a dyn ServiceLookup,
    /// As the client spelled it; answers must preserve the case.
    name: &'a Name,
    kind: RecordType,
    /// Of more records than this, only a random sample is built.
    max_records: usize,
}

impl ClusterZone {
    /// The zone `domain` (such as `cluster.local`), served at `servers`.
    pub fn new(domain: &str, servers: Vec<IpAddr>, serial: u32) -> Result<Self, hickory_proto::ProtoError> {
        let mut apex = Name::from_ascii(domain)?.to_lowercase();
        apex.set_fqdn(true);
        Ok(Self {
            apex,
            overrides: NameOverrides::default(),
            servers,
            serial,
        })
    }

    /// Adds the static hosts and rewrites.
    pub(crate) fn with_overrides(mut self, config: &DnsConfig) -> Self {
        self.overrides = NameOverrides::new(config);
        self
    }

    /// Answers one query of class IN.
    pub(crate) fn answer(
        &self,
        directory: &dyn ServiceLookup,
        name: &Name,
        kind: RecordType,
        max_records: usize,
    ) -> ZoneAnswer {
        let question = ZoneQuery {
            zone: self,
            directory,
            name,
            kind,
            max_records,
        };
        if !self.apex.zone_of(name) {
            return if kind == RecordType::PTR {
                question.reverse_lookup()
            } else {
                ZoneAnswer::Foreign
            };
        }
        let lower = name.to_lowercase();
        let own = usize::from(lower.num_labels() - self.apex.num_labels());
        let labels: Option<Vec<&str>> = lower
            .iter()
            .take(own)
            .map(|label| std::str::from_utf8(label).ok())
            .collect();
        labels.map_or(ZoneAnswer::NameError, |labels| question.forward_lookup(&labels))
    }

    /// The zone's SOA record, which accompanies negative answers.
    pub(crate) fn soa(&self) -> Record {
        let mname = self.name(&["ns", "dns"]);
        let soa = SOA::new(mname, self.name(&["hostmaster"]), self.serial, 7200, 1800, 86_400, TTL);
        Record::from_rdata(self.apex.clone(), TTL, RData::SOA(soa))
    }

    /// A name below the apex, or the apex itself if the labels are too long.
    fn name(&self, labels: &[&str]) -> Name {
        let relative = Name::from_labels(labels.iter().map(|l| l.as_bytes()));
        relative
            .and_then(|name| name.append_name(&self.apex))
            .unwrap_or_else(|_| self.apex.clone())
    }

    fn service_name(&self, service: &Service) -> Name {
        let (namespace, name) = key(service);
        self.name(&[name, namespace, "svc"])
    }
}

impl ZoneQuery<'_> {
    fn forward_lookup(&self, labels: &[&str]) -> ZoneAnswer {
        match labels {
            [] => self.apex(),
            ["dns-version"] => self.record_if_type(RecordType::TXT, || {
                RData::TXT(TXT::new(vec![DNS_SPEC_VERSION.to_string()]))
            }),
            ["ns", "dns"] => ZoneAnswer::records(self.addresses(self.name, self.zone.servers.iter().copied())),
            ["dns" | "svc" | "pod"] | [_, "pod"] => ZoneAnswer::records(Vec::new()),
            [ip, _, "pod"] => self.pod(ip),
            [namespace, "svc"] => ZoneAnswer::nodata_or_nxdomain(self.directory.has_namespace(namespace)),
            [service, namespace, "svc"] => self.with_service(namespace, service, |s| self.service(s)),
            ["_tcp" | "_udp" | "_sctp", service, namespace, "svc"] => {
                self.with_service(namespace, service, |_| ZoneAnswer::records(Vec::new()))
            }
            [host, service, namespace, "svc"] => self.with_service(namespace, service, |s| self.endpoint(s, host)),
            [port, protocol, service, namespace, "svc"] => match (port.strip_prefix('_'), protocol.strip_prefix('_')) {
                (Some(port), Some(protocol)) => {
                    self.with_service(namespace, service, |s| self.srv_lookup(s, Some((port, protocol))))
                }
                _ => ZoneAnswer::NameError,
            },
            _ => ZoneAnswer::NameError,
        }
    }

    fn apex(&self) -> ZoneAnswer {
        match self.kind {
            RecordType::SOA => ZoneAnswer::records(vec![self.zone.soa()]),
            RecordType::NS => self.record_if_type(RecordType::NS, || RData::NS(NS(self.zone.name(&["ns", "dns"])))),
            _ => ZoneAnswer::records(Vec::new()),
        }
    }

    fn record_if_type(&self, kind: RecordType, data: impl FnOnce() -> RData) -> ZoneAnswer {
        ZoneAnswer::records(if self.kind == kind {
            vec![self.record(self.name, data())]
        } else {
            Vec::new()
        })
    }

    fn record(&self, owner: &Name, data: RData) -> Record {
        Record::from_rdata(owner.clone(), TTL, data)
    }

    fn addresses(&self, owner: &Name, ips: impl Iterator<Item = IpAddr>) -> Vec<Record> {
        let is_wanted = |ip: &IpAddr| self.kind == if ip.is_ipv4() { RecordType::A } else { RecordType::AAAA };
        let ips: Vec<IpAddr> = ips.filter(is_wanted).collect();
        self.sample(ips.len())
            .map(|index| self.record(owner, address_data(ips[index])))
            .collect()
    }

    /// The indexes of the records to build, out of `total`.
    fn sample(&self, total: usize) -> impl Iterator<Item = usize> {
        rand::seq::index::sample(&mut rand::rng(), total, total.min(self.max_records)).into_iter()
    }

    /// `1-2-3-4.ns.pod` resolves to the address in the name, whether or not a pod has it.
    fn pod(&self, ip: &str) -> ZoneAnswer {
        let parsed = ip.replace('-', ".").parse().map(IpAddr::V4);
        match parsed.or_else(|_| ip.replace('-', ":").parse().map(IpAddr::V6)) {
            Ok(ip) => ZoneAnswer::records(self.addresses(self.name, std::iter::once(ip))),
            Err(_) => ZoneAnswer::NameError,
        }
    }

    fn with_service(&self, namespace: &str, name: &str, respond: impl FnOnce(&Service) -> ZoneAnswer) -> ZoneAnswer {
        self.directory
            .service(namespace, name)
            .map_or(ZoneAnswer::NameError, |service| respond(&service))
    }

    fn service(&self, service: &Service) -> ZoneAnswer {
        if let Some(alias) = self.external_name(service) {
            return alias;
        }
        if self.kind == RecordType::SRV {
            return self.srv_lookup(service, None);
        }
        if !is_headless(service) {
            return ZoneAnswer::records(self.addresses(self.name, cluster_ips(service).into_iter()));
        }
        self.endpoint_addresses(service, |_| true)
    }

    fn external_name(&self, service: &Service) -> Option<ZoneAnswer> {
        let spec = service.spec.as_ref()?;
        if spec.type_.as_deref() != Some("ExternalName") {
            return None;
        }
        let target = spec
            .external_name
            .as_deref()
            .and_then(|name| Name::from_ascii(name).ok());
        Some(target.map_or(ZoneAnswer::NameError, |mut target| {
            target.set_fqdn(true);
            ZoneAnswer::Alias {
                record: Box::new(self.record(self.name, RData::CNAME(CNAME(target.clone())))),
                target,
            }
        }))
    }

    /// A named endpoint, as used by StatefulSet pods, for any type of Service.
    fn endpoint(&self, service: &Service, host: &str) -> ZoneAnswer {
        self.endpoint_addresses(service, |endpoint| hostname(endpoint).is_some_and(|name| name == host))
    }

    /// The addresses of the ready endpoints that match `admit`. NXDOMAIN if there are none in either family.
    fn endpoint_addresses(&self, service: &Service, admit: impl Fn(&Endpoint) -> bool) -> ZoneAnswer {
        let mut ips = BTreeSet::new();
        for slice in self.slices(service) {
            ips.extend(
                ready_endpoints(&slice)
                    .filter(|endpoint| admit(endpoint))
                    .flat_map(addresses_of),
            );
        }
        if ips.is_empty() {
            return ZoneAnswer::NameError;
        }
        ZoneAnswer::records(self.addresses(self.name, ips.into_iter()))
    }

    fn slices(&self, service: &Service) -> Vec<Arc<EndpointSlice>> {
        let (namespace, name) = key(service);
        self.directory.slices(namespace, name)
    }

    /// SRV records of the ports that match `(name, protocol)`, or of all ports.
    fn srv_lookup(&self, service: &Service, wanted: Option<(&str, &str)>) -> ZoneAnswer {
        let matches = |name: Option<&str>, protocol: Option<&str>| {
            let protocol = protocol.unwrap_or("TCP");
            wanted.is_none_or(|(n, p)| name == Some(n) && protocol.eq_ignore_ascii_case(p))
        };
        if !is_headless(service) {
            let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
            let ports = ports.filter(|port| matches(port.name.as_deref(), port.protocol.as_deref()));
            let group = SrvGroup {
                ports: ports.filter_map(|port| port.port.try_into().ok()).collect(),
                targets: vec![None],
            };
            return self.srv(service, &[group]);
        }
        let slices = self.slices(service);
        let mut groups = Vec::new();
        for slice in &slices {
            let ports = slice
                .ports
                .iter()
                .flatten()
                .filter(|port| matches(port.name.as_deref(), port.protocol.as_deref()));
            groups.push(SrvGroup {
                ports: ports.filter_map(|port| port.port?.try_into().ok()).collect(),
                targets: ready_endpoints(slice).map(Some).collect(),
            });
        }
        self.srv(service, &groups)
    }

    fn srv(&self, service: &Service, groups: &[SrvGroup<'_>]) -> ZoneAnswer {
        let mut starts = Vec::new();
        let mut total = 0;
        for group in groups {
            starts.push(total);
            total += group.ports.len() * group.targets.len();
        }
        if total == 0 || self.kind != RecordType::SRV {
            return ZoneAnswer::nodata_or_nxdomain(total > 0);
        }
        // Equal weights that add up to about 100.
        let weight = u16::try_from(100 / total).unwrap_or(0).max(1);
        let (namespace, name) = key(service);
        let mut answers = Vec::new();
        let mut additionals = Vec::new();
        let mut seen = BTreeSet::new();
        for index in self.sample(total) {
            let position = starts.partition_point(|start| *start <= index) - 1;
            let SrvGroup { ports, targets } = &groups[position];
            let offset = index - starts[position];
            let endpoint = targets[offset / ports.len()];
            let host = endpoint.and_then(hostname);
            let target = match &host {
                Some(host) => self.zone.name(&[host, name, namespace, "svc"]),
                None => self.zone.service_name(service),
            };
            if additionals.len() < self.max_records {
                for ip in endpoint.map_or_else(|| cluster_ips(service), addresses_of) {
                    if seen.insert((ip, host.clone())) {
                        additionals.push(self.record(&target, address_data(ip)));
                    }
                }
            }
            answers.push(self.record(
                self.name,
                RData::SRV(SRV::new(0, weight, ports[offset % ports.len()], target)),
            ));
        }
        ZoneAnswer::Records { answers, additionals }
    }

    /// Resolves a cluster IP or an endpoint of a headless Service. Other addresses are forwarded.
    fn reverse_lookup(&self) -> ZoneAnswer {
        let whole = self
            .name
            .parse_arpa_name()
            .ok()
            .filter(|net| net.prefix_len() == net.max_prefix_len());
        let Some(ip) = whole.map(|net| net.addr()) else {
            return ZoneAnswer::Foreign;
        };
        let ptr = |target: Name| self.record_if_type(RecordType::PTR, || RData::PTR(PTR(target)));
        if let Some(service) = self.directory.service_with_ip(ip) {
            return ptr(self.zone.service_name(&service));
        }
        let named = self
            .directory
            .slices_with_ip(ip)
            .into_iter()
            .find_map(|slice| self.endpoint_name(&slice, ip));
        named.map_or(ZoneAnswer::Foreign, ptr)
    }

    fn endpoint_name(&self, slice: &EndpointSlice, ip: IpAddr) -> Option<Name> {
        let namespace = slice.metadata.namespace.as_deref()?;
        let name = slice.metadata.labels.as_ref()?.get("kubernetes.io/service-name")?;
        let service = self.directory.service(namespace, name)?;
        let endpoint = slice
            .endpoints
            .iter()
            .flatten()
            .find(|e| addresses_of(e).contains(&ip))?;
        let host = hostname(endpoint).filter(|_| is_headless(&service))?;
        Some(self.zone.name(&[&host, name, namespace, "svc"]))
    }
}

/// Stands for one SRV record for each port of each target.
struct SrvGroup<'a> {
    ports: Vec<u16>,
    /// `None` is the Service itself.
    targets: Vec<Option<&'a Endpoint>>,
}

fn ready_endpoints(slice: &EndpointSlice) -> impl Iterator<Item = &Endpoint> {
    let is_ready = |endpoint: &&Endpoint| endpoint.conditions.as_ref().and_then(|all| all.ready).unwrap_or(true);
    slice.endpoints.iter().flatten().filter(is_ready)
}

fn address_data(ip: IpAddr) -> RData {
    match ip {
        IpAddr::V4(ip) => RData::A(A(ip)),
        IpAddr::V6(ip) => RData::AAAA(AAAA(ip)),
    }
}

fn key(service: &Service) -> (&str, &str) {
    (
        service.metadata.namespace.as_deref().unwrap_or_default(),
        service.metadata.name.as_deref().unwrap_or_default(),
    )
}

fn is_headless(service: &Service) -> bool {
    service.spec.as_ref().and_then(|s| s.cluster_ip.as_deref()) == Some("None")
}

fn cluster_ips(service: &Service) -> Vec<IpAddr> {
    let Some(spec) = service.spec.as_ref() else {
        return Vec::new();
    };
    let ips: BTreeSet<IpAddr> = spec
        .cluster_ip
        .iter()
        .chain(spec.cluster_ips.iter().flatten())
        .filter_map(|ip| ip.parse().ok())
        .collect();
    ips.into_iter().collect()
}

fn addresses_of(endpoint: &Endpoint) -> Vec<IpAddr> {
    endpoint.addresses.iter().filter_map(|a| a.parse().ok()).collect()
}

/// The endpoint's hostname, or its address with dashes.
fn hostname(endpoint: &Endpoint) -> Option<String> {
    match endpoint.hostname.as_deref() {
        Some(name) if !name.is_empty() => Some(name.to_ascii_lowercase()),
        _ => endpoint
            .addresses
            .first()
            .map(|address| address.replace(['.', ':'], "-")),
    }
}
