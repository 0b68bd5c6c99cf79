//! Validates the listeners of a Gateway, its own and those of its ListenerSets, and computes their conditions.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use api::ObjectKey;
use api::ingress::PORT_UNAVAILABLE;
use rustls::ServerConfig;
use rustls::sign::CertifiedKey;
use tenant_isolation::{Limits, NamespaceBudgets, Rejection};

use super::conditions::{DesiredCondition, DesiredListenerStatus, DesiredStatus, StatusReport};
use super::exposure::{AccessPath, GatewayExposure, conflicting_listener};
use super::grants::{self, ReferenceSource, ReferenceTarget};
use super::namespaces::NamespaceFilter;
use super::objects::{GROUP, GatewaySpec, Listener as Spec, ListenerSetSpec, Reference};
use super::{ClusterLookups, GatewayApiObject, GatewayApiObjects, Translation, TranslationCaches};
use crate::blocked_routes::BlockedRoutes;
use crate::certificates::CertificateCache;
use crate::hosts::{HostPattern, HostSet};
use crate::plan::{ListenerHandler, PlanListener, SocketKey, StreamRoute};
use crate::rules::ListenerRules;
use crate::tls::{CaBundle, ClientCertValidation};

/// Listeners are compared in pairs to find conflicts. The API allows 64 in one object.
pub(super) const LISTENER_LIMITS: Limits = Limits {
    object: usize::MAX,
    namespace: 5_000,
};

/// A Gateway that this controller manages.
pub(crate) struct ManagedGateway {
    pub key: ObjectKey,
    gateway: GatewayApiObject<GatewaySpec>,
    /// The listeners, in order of precedence.
    pub entries: Vec<ListenerState>,
    /// The ListenerSets that reference it.
    pub sets: Vec<AttachedListenerSet>,
    /// The client certificate that it presents to backends.
    pub certificate: Option<Arc<CertifiedKey>>,
    resolved: Option<DesiredCondition>,
    admitted: Result<(), Rejection>,
}

pub(crate) struct AttachedListenerSet {
    pub key: ObjectKey,
    object: ListenerSetObject,
    is_allowed: bool,
    admitted: Result<(), Rejection>,
}

pub(crate) struct ListenerState {
    /// The index of the ListenerSet that it comes from.
    pub set: Option<usize>,
    pub spec: Spec,
    /// The hosts that it matches.
    pub hosts: HostPattern,
    /// The route kinds that it accepts.
    pub kinds: Vec<&'static str>,
    /// The attached routes, by kind and name.
    pub routes: HashSet<(&'static str, ObjectKey)>,
    /// The hosts already used by HTTP and gRPC routes, by route kind.
    pub taken: BTreeMap<&'static str, HostSet>,
    /// The namespaces whose routes it accepts.
    pub namespaces: NamespaceFilter,
    /// Its HTTP rules.
    pub site: ListenerRules,
    pub blocked: BlockedRoutes,
    /// Its stream routes, oldest first.
    pub streams: Vec<StreamRoute>,
    accepted: DesiredCondition,
    resolved: DesiredCondition,
    conflict: Option<&'static str>,
    /// Why it may not use the nodes' addresses.
    excluded: Option<String>,
    is_overlapping: bool,
    is_guarded: bool,
    tls: Option<Arc<ServerConfig>>,
}

fn route_kinds_for(protocol: &str) -> &'static [&'static str] {
    match protocol {
        "HTTP" | "HTTPS" => &["HTTPRoute", "GRPCRoute"],
        "TLS" => &["TLSRoute"],
        "TCP" => &["TCPRoute"],
        "UDP" => &["UDPRoute"],
        _ => &[],
    }
}

/// An unresolved reference, as a condition reason and message.
struct UnresolvedRef {
    reason: &'static str,
    message: String,
}

impl ManagedGateway {
    pub(crate) fn new(
        gateway: &GatewayApiObject<GatewaySpec>,
        sets: &[ListenerSetObject],
        lookups: &ClusterLookups<'_>,
        listener_counts: &NamespaceBudgets,
    ) -> Self {
        let key = gateway.key();
        let mut entries = Vec::new();
        let mut admit = |namespace: &str, listeners: &[Spec], set| {
            let budget = listener_counts.for_object(namespace);
            budget.charge(listeners.len())?;
            entries.extend(budget.run(|| {
                Ok(Vec::from_iter(
                    listeners.iter().map(|spec| ListenerState::new(spec, set)),
                ))
            })?);
            Ok(())
        };
        let admitted =
            super::check_decoded(gateway).and_then(|()| admit(&key.namespace, &gateway.spec.listeners, None));
        let allowed = gateway
            .spec
            .allowed_listeners
            .as_ref()
            .map(|allowed| &allowed.namespaces);
        let allowed = NamespaceFilter::new(allowed, NamespaceFilter::None);
        let mut attached = Vec::new();
        for (index, set) in sets.iter().enumerate() {
            let set_key = set.key();
            let is_allowed = allowed.allows(&key.namespace, &set_key.namespace, lookups);
            attached.push(AttachedListenerSet {
                admitted: if is_allowed {
                    super::check_decoded(set).and_then(|()| admit(&set_key.namespace, &set.spec.listeners, Some(index)))
                } else {
                    Ok(())
                },
                key: set_key,
                object: set.clone(),
                is_allowed,
            });
        }
        let mut front = Self {
            key,
            gateway: gateway.clone(),
            entries,
            sets: attached,
            certificate: None,
            resolved: None,
            admitted,
        };
        front.detect_conflicts();
        front
    }

    /// The indexes of a ListenerSet's listeners, or of the Gateway's own.
    pub(crate) fn listeners_of(&self, set: Option<usize>) -> std::ops::Range<usize> {
        self.entries.partition_point(|entry| entry.set < set)..self.entries.partition_point(|entry| entry.set <= set)
    }

    /// The namespace of a ListenerSet, or of the Gateway.
    pub(crate) fn namespace_of(&self, set: Option<usize>) -> &str {
        &set.map_or(&self.key, |set| &self.sets[set].key).namespace
    }

    /// A listener above its object's budget stays in the plan and serves nothing.
    pub(crate) fn resolve_certificates(
        &mut self,
        objects: &GatewayApiObjects,
        cluster_lookups: &ClusterLookups<'_>,
        kept: TranslationCaches<'_>,
        read: &mut CertificateCache,
        budgets: &NamespaceBudgets,
    ) {
        for set in [None].into_iter().chain((0..self.sets.len()).map(Some)) {
            let budget = budgets.for_object(self.namespace_of(set));
            for index in self.listeners_of(set) {
                if self.entries[index].spec.tls.is_none() {
                    continue;
                }
                let resolved = cluster_lookups.within_budget(&budget, |lookups| {
                    self.resolve_tls(index, objects, lookups, kept, read);
                    Ok(())
                });
                if let Err(rejection) = resolved {
                    let rejected = DesiredCondition::rejected(rejection, "certificates");
                    self.entries[index].resolved = DesiredCondition {
                        name: "ResolvedRefs",
                        ..rejected.clone()
                    };
                    self.entries[index].accepted = rejected;
                }
            }
        }
        self.admitted = self.admitted.and(tenant_isolation::contain_panic(|| {
            self.resolve_client_certificate(objects, cluster_lookups, read)
        }));
    }

    /// Marks the listeners that conflict with each other.
    fn detect_conflicts(&mut self) {
        for number in 0..self.entries.len() {
            let (before, rest) = self.entries.split_at_mut(number);
            let Some(own) = rest.first_mut() else { continue };
            for other in before {
                let is_udp = |entry: &ListenerState| entry.spec.protocol == "UDP";
                if other.spec.port != own.spec.port || is_udp(other) != is_udp(own) || other.conflict.is_some() {
                    continue;
                }
                let have_tls = |entry: &ListenerState| matches!(entry.spec.protocol.as_str(), "HTTPS" | "TLS");
                let are_alike = other.spec.protocol == own.spec.protocol;
                let conflict = match (
                    other.hosts == own.hosts,
                    are_alike || (have_tls(other) && have_tls(own)),
                ) {
                    (true, _) if are_alike => "HostnameConflict",
                    (true, _) | (_, false) => "ProtocolConflict",
                    (false, true) => {
                        if other.spec.protocol == "HTTPS" && are_alike && other.hosts.intersection(&own.hosts).is_some()
                        {
                            other.is_overlapping = true;
                            own.is_overlapping = true;
                        }
                        continue;
                    }
                };
                own.conflict = Some(conflict);
                // Among the Gateway's own listeners, neither takes precedence.
                if own.set.is_none() {
                    other.conflict = Some(conflict);
                }
            }
        }
        for entry in &mut self.entries {
            if let Some(conflict) = entry.conflict {
                let reason = if entry.set.is_some() { conflict } else { "Invalid" };
                entry.accepted = DesiredCondition::unsatisfied(
                    "Accepted",
                    reason,
                    "another listener uses this port with the same hostname or a different protocol",
                );
            }
        }
    }

    /// Resolves a listener's certificate references.
    fn resolve_tls(
        &mut self,
        number: usize,
        objects: &GatewayApiObjects,
        lookups: &ClusterLookups<'_>,
        kept: TranslationCaches<'_>,
        read: &mut CertificateCache,
    ) {
        let (kind, namespace) = match self.entries[number].set {
            None => ("Gateway", self.key.namespace.clone()),
            Some(set) => ("ListenerSet", self.sets[set].key.namespace.clone()),
        };
        let from = ReferenceSource {
            kind,
            namespace: &namespace,
        };
        let demand = match self.entries[number].spec.protocol.as_str() {
            "HTTPS" => self.client_validation(self.entries[number].spec.port, objects, lookups),
            _ => Ok(None),
        };
        let entry = &mut self.entries[number];
        let Some(tls) = entry.spec.tls.clone() else { return };
        if !matches!(entry.spec.protocol.as_str(), "HTTPS" | "TLS") || tls.mode.as_deref() == Some("Passthrough") {
            return;
        }
        let mut certificates = Vec::new();
        for reference in &tls.certificate_refs {
            match resolve_certificate(reference, from, objects, lookups, read) {
                Ok(pair) => certificates.push(pair),
                Err(lost) => entry.resolved = DesiredCondition::unsatisfied("ResolvedRefs", lost.reason, lost.message),
            }
        }
        let demand = match demand {
            Ok(demand) => demand,
            Err((lost, rest)) => {
                entry.resolved = DesiredCondition::unsatisfied("ResolvedRefs", lost.reason, lost.message);
                if rest.is_none() {
                    let message = "client certificates are required, but none of the CA certificates can be read";
                    entry.accepted = DesiredCondition::unsatisfied("Accepted", "NoValidCACertificate", message);
                    return;
                }
                rest
            }
        };
        entry.is_guarded = demand.is_some();
        if certificates.is_empty() {
            if tls.certificate_refs.is_empty() {
                entry.resolved = DesiredCondition::unsatisfied(
                    "ResolvedRefs",
                    "InvalidCertificateRef",
                    "tls.certificateRefs is empty",
                );
            }
            return;
        }
        let is_http = entry.spec.protocol == "HTTPS";
        match kept.configs.server(&certificates, demand.as_ref(), is_http) {
            Ok(config) => entry.tls = Some(config),
            Err(error) => {
                entry.resolved = DesiredCondition::unsatisfied("ResolvedRefs", "InvalidCertificateRef", error)
            }
        }
    }

    /// The client certificate validation of a port. An error includes the part that could be resolved.
    fn client_validation(
        &self,
        port: u16,
        objects: &GatewayApiObjects,
        lookups: &ClusterLookups<'_>,
    ) -> Result<Option<ClientCertValidation>, (UnresolvedRef, Option<ClientCertValidation>)> {
        let tls = self.gateway.spec.tls.as_ref();
        let Some(frontend) = tls.and_then(|tls| tls.frontend.as_ref()) else {
            return Ok(None);
        };
        let own = frontend
            .per_port
            .iter()
            .find(|one| one.port == port)
            .map(|one| &one.tls);
        let Some(validation) = &own.unwrap_or(&frontend.default).validation else {
            return Ok(None);
        };
        let from = ReferenceSource {
            kind: "Gateway",
            namespace: &self.key.namespace,
        };
        let mut authorities = None::<CaBundle>;
        let mut wrong = None;
        for reference in &validation.ca_certificate_refs {
            match resolve_ca_bundle(reference, from, objects, lookups) {
                Ok(more) => authorities.get_or_insert_default().extend(more),
                Err(lost) => wrong = Some(lost),
            }
        }
        let demand = authorities.map(|authorities| ClientCertValidation {
            authorities,
            is_optional: validation.mode.as_deref() == Some("AllowInsecureFallback"),
        });
        match wrong {
            None => Ok(demand),
            Some(lost) => Err((lost, demand)),
        }
    }

    /// Resolves the client certificate that the Gateway presents to backends.
    fn resolve_client_certificate(
        &mut self,
        objects: &GatewayApiObjects,
        lookups: &ClusterLookups<'_>,
        read: &mut CertificateCache,
    ) {
        let tls = self.gateway.spec.tls.as_ref();
        let reference = tls.and_then(|tls| tls.backend.as_ref()?.client_certificate_ref.as_ref());
        let Some(reference) = reference else { return };
        let from = ReferenceSource {
            kind: "Gateway",
            namespace: &self.key.namespace,
        };
        match resolve_certificate(reference, from, objects, lookups, read) {
            Ok(pair) => {
                self.certificate = Some(pair);
                self.resolved = Some(DesiredCondition::satisfied("ResolvedRefs", "ResolvedRefs"));
            }
            Err(lost) => {
                let reason = match lost.reason {
                    "RefNotPermitted" => "RefNotPermitted",
                    _ => "InvalidClientCertificateRef",
                };
                self.resolved = Some(DesiredCondition::unsatisfied("ResolvedRefs", reason, lost.message));
            }
        }
    }

    /// The listeners of rejected objects that name a host, each with a local socket that it would have used.
    pub(crate) fn rejected_listeners(&self, lookups: &ClusterLookups<'_>) -> Vec<(SocketKey, PlanListener)> {
        let own = self
            .admitted
            .is_err()
            .then_some((&self.key, &self.gateway.spec.listeners));
        let sets = self.sets.iter().filter(|set| set.admitted.is_err());
        let mut rejected = Vec::new();
        for (owner, specs) in own
            .into_iter()
            .chain(sets.map(|set| (&set.key, &set.object.spec.listeners)))
        {
            let exposure = (lookups.exposure)(&self.key);
            let (advertised, additional) = exposure.access_paths(false);
            let no_routes = Arc::new(BlockedRoutes::default());
            for path in additional.into_iter().chain([advertised]) {
                rejected.extend(specs.iter().filter_map(|spec| {
                    let listener = PlanListener {
                        name: format!("{}/{}", self.key, spec.name),
                        hosts: HostPattern::parse(spec.hostname.as_deref()?),
                        serves: ListenerHandler::Nothing,
                        blocked: no_routes.clone(),
                        is_guarded: false,
                        namespace: owner.namespace.clone(),
                        gateway_namespace: self.key.namespace.clone(),
                        owners: lookups.sharing.owners.clone(),
                        is_shared: matches!(path, AccessPath::Nodes(_)),
                    };
                    Some((path.local_socket(SocketKey::tcp(spec.port))?, listener))
                }));
            }
        }
        rejected
    }

    /// Adds its listeners to the ports and computes its statuses.
    pub(crate) fn finish(mut self, translation: &mut Translation, lookups: &ClusterLookups<'_>) {
        let exposure = (lookups.exposure)(&self.key);
        let refused = self.rejection();
        let entries = std::mem::take(&mut self.entries).into_iter();
        let entries: Vec<(PlanListener, ListenerState)> = entries
            .map(|mut entry| {
                let namespace = self.namespace_of(entry.set);
                if matches!(exposure, GatewayExposure::Nodes(..)) {
                    entry.excluded = lookups
                        .sharing
                        .exclusion_reason(&entry.spec, namespace, &self.key.namespace);
                }
                (
                    entry.plan_listener(&self.key, namespace, refused.is_some(), lookups),
                    entry,
                )
            })
            .collect();
        let mut own = entries.iter().filter(|(_, entry)| entry.set.is_none());
        let excluded = own.find_map(|(_, entry)| entry.excluded.clone());
        // A ListenerSet may belong to someone else, so it never displaces the Gateway.
        let is_displaced = entries.iter().any(|(listener, entry)| {
            let port_config = translation.port_configs.get(&entry.socket());
            entry.set.is_none()
                && entry.accepted.status == "True"
                && (entry.excluded.is_some()
                    || port_config.is_some_and(|port_config| conflicting_listener(port_config, listener).is_some()))
        });
        let (access_path, beside) = exposure.access_paths(is_displaced);
        let mut states: Vec<(Option<usize>, DesiredListenerStatus)> = Vec::new();
        for (listener, entry) in entries {
            states.push((
                entry.set,
                entry.program(&listener, (access_path, beside), refused.is_some(), translation),
            ));
        }
        let of = |number: Option<usize>| {
            let first = states.partition_point(|(set, _)| *set < number);
            let own = states[first..].iter().take_while(move |(set, _)| *set == number);
            own.map(|(_, listener)| listener)
        };
        let good = of(None).filter(|listener| listener.has_condition("Accepted")).count();
        let is_open = states.iter().any(|(_, listener)| listener.has_condition("Programmed"));
        let all = of(None).count();
        // It is about to get a Service. Until then, the nodes' addresses would lead clients to another Gateway.
        let is_moving = is_displaced && matches!(access_path, AccessPath::Nodes(_));
        let mut addresses = if is_moving {
            Vec::new()
        } else {
            access_path.addresses().to_vec()
        };
        let accepted = match refused {
            Some(refused) => refused,
            None if good == all => DesiredCondition::satisfied("Accepted", "Accepted"),
            None if good > 0 => DesiredCondition::satisfied("Accepted", "ListenersNotValid"),
            None => DesiredCondition::unsatisfied("Accepted", "ListenersNotValid", "no listener is valid"),
        };
        let wanted = &self.gateway.spec.addresses;
        let named = wanted.iter().filter_map(|address| address.value.as_ref());
        let named: Vec<&String> = named.filter(|value| !value.is_empty()).collect();
        // An entry without a value requests any address.
        if !named.is_empty() && named.len() == wanted.len() {
            addresses.retain(|address| named.contains(&address));
        }
        let has_too_many = named.len() > 1 && matches!(exposure, GatewayExposure::Pool(_));
        let missing = named.into_iter().find(|value| !addresses.contains(value));
        let programmed = match missing {
            _ if accepted.status != "True" => DesiredCondition::unsatisfied("Programmed", "Invalid", "see the Accepted condition"),
            Some(missing) => {
                let message = if has_too_many { "a Gateway gets one address from the pool; keep one entry in spec.addresses, and create another Gateway for each other address".to_owned() } else { format!("{missing} has not been assigned; if this persists, it is in use or not one of the cluster's addresses") };
                DesiredCondition::unsatisfied("Programmed", "AddressNotUsable", message)
            }
            None if addresses.is_empty() => {
                let message = "the Service of this Gateway has no address yet: see the events of the Gateway and of its Service";
                DesiredCondition::unsatisfied("Programmed", "AddressNotAssigned", message)
            }
            None if !is_open => DesiredCondition::unsatisfied("Programmed", "Invalid", "no listener is valid"),
            None if excluded.is_some() && matches!(access_path, AccessPath::Own(_)) => DesiredCondition {
                message: format!("this address is only reachable inside the cluster: {}", excluded.unwrap_or_default()),
                ..DesiredCondition::satisfied("Programmed", "Programmed")
            },
            None if is_displaced && matches!(beside, Some(AccessPath::Nodes(_))) => DesiredCondition {
                message: "an older Gateway already uses one of these ports on the nodes for the same hostnames, so this address is only reachable inside the cluster; external clients must use the node ports of this Gateway's Service. Configure load balancer addresses to give each Gateway its own external address"
                    .to_owned(),
                ..DesiredCondition::satisfied("Programmed", "Programmed")
            },
            None => DesiredCondition::satisfied("Programmed", "Programmed"),
        };
        let is_accepted = accepted.status == "True";
        let mut conditions = vec![accepted, programmed];
        conditions.extend(self.resolved);
        let frontend = self.gateway.spec.tls.as_ref().and_then(|tls| tls.frontend.as_ref());
        let demands = frontend.into_iter().flat_map(|all| {
            let ports = all.per_port.iter().map(|one| &one.tls);
            ports.chain([&all.default])
        });
        let mut modes = demands.filter_map(|demand| demand.validation.as_ref()?.mode.as_deref());
        if modes.any(|mode| mode == "AllowInsecureFallback") {
            conditions.push(DesiredCondition {
                message: "clients are also accepted without a valid certificate".to_owned(),
                ..DesiredCondition::satisfied("InsecureFrontendValidationMode", "ConfigurationChanged")
            });
        }
        let mut attached = 0;
        for (number, set) in self.sets.iter().enumerate() {
            let listeners: Vec<DesiredListenerStatus> = of(Some(number)).cloned().collect();
            let conditions = set.conditions(&listeners, is_accepted);
            attached += usize::from(conditions[0].status == "True");
            let status = DesiredStatus::Set(conditions, listeners);
            translation
                .statuses
                .push(StatusReport::new("listenersets", &set.object.metadata, status));
        }
        let status = DesiredStatus::Gateway {
            addresses: if is_accepted { addresses } else { Vec::new() },
            conditions,
            listeners: of(None).cloned().collect(),
            sets: attached,
        };
        translation
            .statuses
            .push(StatusReport::new("gateways", &self.gateway.metadata, status));
    }

    /// The condition that rejects the whole Gateway, if any.
    fn rejection(&self) -> Option<DesiredCondition> {
        if let Err(rejection) = self.admitted {
            return Some(DesiredCondition::rejected(rejection, "listeners"));
        }
        let spec = &self.gateway.spec;
        let infrastructure = spec.infrastructure.as_ref();
        if infrastructure.is_some_and(|infrastructure| infrastructure.parameters_ref.is_some()) {
            let message = "spec.infrastructure.parametersRef is not supported";
            return Some(DesiredCondition::unsatisfied("Accepted", "InvalidParameters", message));
        }
        let mut kinds = spec.addresses.iter().filter_map(|address| address.r#type.as_deref());
        let other = kinds.find(|kind| *kind != "IPAddress")?;
        let message = format!("spec.addresses: only type IPAddress is supported, not {other}");
        Some(DesiredCondition::unsatisfied("Accepted", "UnsupportedAddress", message))
    }
}

impl AttachedListenerSet {
    /// `Accepted`, then `Programmed`.
    fn conditions(&self, listeners: &[DesiredListenerStatus], has_parent: bool) -> Vec<DesiredCondition> {
        let both = |reason, message: &str| {
            let both = ["Accepted", "Programmed"].map(|name| DesiredCondition::unsatisfied(name, reason, message));
            both.to_vec()
        };
        if let Err(rejection) = self.admitted {
            return both(rejection.reason(), &rejection.describe("listeners"));
        }
        let good = listeners.iter().filter(|listener| listener.is_valid()).count();
        let accepted = match good {
            _ if !self.is_allowed => {
                return both("NotAllowed", "the Gateway does not allow listeners from this namespace");
            }
            _ if !has_parent => return both("ParentNotAccepted", "see the Gateway's Accepted condition"),
            0 => return both("ListenersNotValid", "no listener is valid"),
            good if good == listeners.len() => "Accepted",
            _ => "ListenersNotValid",
        };
        let programmed = if listeners.iter().any(|listener| listener.has_condition("Programmed")) {
            DesiredCondition::satisfied("Programmed", "Programmed")
        } else {
            DesiredCondition::unsatisfied(
                "Programmed",
                "Pending",
                "no listener is programmed yet: see their conditions",
            )
        };
        vec![DesiredCondition::satisfied("Accepted", accepted), programmed]
    }
}

impl DesiredListenerStatus {
    fn has_condition(&self, name: &str) -> bool {
        let mut all = self.conditions.iter();
        all.any(|condition| condition.name == name && condition.status == "True")
    }

    /// A listener whose Secret is merely missing counts as valid, because ACME certificates are only ordered for
    /// accepted ListenerSets.
    fn is_valid(&self) -> bool {
        let mut reasons = self.conditions.iter().map(|condition| condition.reason);
        self.has_condition("Programmed")
            || (self.has_condition("Accepted") && reasons.all(|reason| reason != "RefNotPermitted"))
    }
}

pub(super) fn sets_by_gateway(sets: &[ListenerSetObject]) -> HashMap<ObjectKey, Vec<ListenerSetObject>> {
    let mut by_gateway: HashMap<_, Vec<_>> = HashMap::new();
    for set in sets {
        let parent = &set.spec.parent_ref;
        if parent.is_kind(GROUP, "Gateway", (GROUP, "Gateway")) {
            let namespace = parent.namespace.as_ref().or(set.metadata.namespace.as_ref());
            let key = ObjectKey::new(namespace.cloned().unwrap_or_default(), parent.name.clone());
            by_gateway.entry(key).or_default().push(set.clone());
        }
    }
    by_gateway
}

type ListenerSetObject = GatewayApiObject<ListenerSetSpec>;

impl ListenerState {
    fn new(spec: &Spec, set: Option<usize>) -> Self {
        let possible = route_kinds_for(&spec.protocol);
        let wanted = spec.allowed_routes.as_ref().map(|allowed| allowed.kinds.as_slice());
        let wanted = wanted.unwrap_or_default();
        let is_wanted = |kind: &str| {
            let mut all = wanted.iter();
            all.any(|one| one.kind == kind && one.group.as_deref().unwrap_or(GROUP) == GROUP)
        };
        let kinds: Vec<&'static str> = match wanted {
            [] => possible.to_vec(),
            _ => possible.iter().copied().filter(|kind| is_wanted(kind)).collect(),
        };
        let resolved = if kinds.len() < wanted.len() {
            let message = format!(
                "allowedRoutes.kinds: {} only supports {}",
                spec.protocol,
                possible.join(" and ")
            );
            DesiredCondition::unsatisfied("ResolvedRefs", "InvalidRouteKinds", message)
        } else {
            DesiredCondition::satisfied("ResolvedRefs", "ResolvedRefs")
        };
        let accepted = match possible {
            [] => {
                let message = format!("protocol {} is not supported", spec.protocol);
                DesiredCondition::unsatisfied("Accepted", "UnsupportedProtocol", message)
            }
            _ => DesiredCondition::satisfied("Accepted", "Accepted"),
        };
        let hosts = HostPattern::parse(spec.hostname.as_deref().unwrap_or(""));
        let namespaces = spec
            .allowed_routes
            .as_ref()
            .and_then(|allowed| allowed.namespaces.as_ref());
        Self {
            set,
            spec: spec.clone(),
            hosts,
            namespaces: NamespaceFilter::new(namespaces, NamespaceFilter::Same),
            kinds,
            routes: HashSet::new(),
            taken: BTreeMap::new(),
            site: ListenerRules::default(),
            blocked: BlockedRoutes::default(),
            streams: Vec::new(),
            accepted,
            resolved,
            conflict: None,
            excluded: None,
            is_overlapping: false,
            is_guarded: false,
            tls: None,
        }
    }

    /// What the listener serves, if anything.
    fn take_handler(&mut self) -> ListenerHandler {
        let site = Arc::new(std::mem::take(&mut self.site));
        let streams = std::mem::take(&mut self.streams);
        let is_open = self
            .spec
            .tls
            .as_ref()
            .is_some_and(|tls| tls.mode.as_deref() == Some("Passthrough"));
        match (self.spec.protocol.as_str(), self.tls.take()) {
            ("HTTP", _) => ListenerHandler::Http(site),
            ("HTTPS", Some(config)) => ListenerHandler::Https(site, config),
            ("TLS", config) if is_open || config.is_some() => ListenerHandler::Tls(streams, config),
            ("TCP" | "UDP", _) => match streams.into_iter().next() {
                Some(route) => ListenerHandler::Bytes(route.backends),
                None => ListenerHandler::Nothing,
            },
            ("HTTPS" | "TLS", None) => ListenerHandler::AwaitingCertificate,
            _ => ListenerHandler::Nothing,
        }
    }

    /// Its port as clients see it.
    fn socket(&self) -> SocketKey {
        SocketKey {
            port: self.spec.port,
            is_udp: self.spec.protocol == "UDP",
        }
    }

    /// The listener for the routing plan. One that cannot serve is included too, so that its hosts do not fall through
    /// to another.
    fn plan_listener(
        &mut self,
        gateway: &ObjectKey,
        namespace: &str,
        is_refused: bool,
        lookups: &ClusterLookups<'_>,
    ) -> PlanListener {
        let is_good = self.accepted.status == "True" && !is_refused;
        PlanListener {
            name: format!("{gateway}/{}", self.spec.name),
            hosts: self.hosts.clone(),
            serves: if is_good {
                self.take_handler()
            } else {
                ListenerHandler::Nothing
            },
            blocked: Arc::new(std::mem::take(&mut self.blocked)),
            is_guarded: self.is_guarded,
            namespace: namespace.to_owned(),
            gateway_namespace: gateway.namespace.clone(),
            owners: lookups.sharing.owners.clone(),
            is_shared: false,
        }
    }

    /// Adds the listener to its ports and computes its status.
    fn program(
        mut self,
        listener: &PlanListener,
        (access_path, beside): (AccessPath<'_>, Option<AccessPath<'_>>),
        is_refused: bool,
        translation: &mut Translation,
    ) -> DesiredListenerStatus {
        let socket = self.socket();
        let is_good = self.accepted.status == "True" && !is_refused;
        let serves = &listener.serves;
        let is_waiting = matches!(
            (serves, self.spec.protocol.as_str()),
            (ListenerHandler::Nothing, "TCP" | "UDP")
        );
        let can_serve =
            !matches!(serves, ListenerHandler::Nothing | ListenerHandler::AwaitingCertificate) || is_waiting;
        let mut programmed = match (is_good, can_serve, access_path.local_socket(socket)) {
            (false, ..) => DesiredCondition::unsatisfied(
                "Programmed",
                self.conflict.unwrap_or("Invalid"),
                "see the Accepted condition",
            ),
            (_, false, _) => DesiredCondition::unsatisfied("Programmed", "Invalid", "see the ResolvedRefs condition"),
            (.., None) => DesiredCondition::unsatisfied(
                "Programmed",
                "Pending",
                "the Gateway's Service does not have this port yet",
            ),
            _ => DesiredCondition::satisfied("Programmed", "Programmed"),
        };
        if self.conflict.is_none() {
            let mut put = |access_path: AccessPath<'_>| match (access_path, &self.excluded) {
                (AccessPath::Nodes(_), Some(reason)) => Err(reason.clone()),
                _ => access_path.add_listener(&mut translation.port_configs, socket, listener),
            };
            if let Err(error) = put(access_path)
                && self.accepted.status == "True"
            {
                // This reason tells kube-controller-manager that the Gateway needs its own Service.
                self.accepted = DesiredCondition::unsatisfied("Accepted", PORT_UNAVAILABLE, error);
                programmed = DesiredCondition::unsatisfied("Programmed", "Invalid", "see the Accepted condition");
            }
            if let Some(beside) = beside {
                // Best effort: the status does not advertise this path.
                let _ = put(beside);
            }
        }
        let conflicted = match self.conflict {
            Some(reason) => DesiredCondition {
                message: "see the Accepted condition".to_owned(),
                ..DesiredCondition::satisfied("Conflicted", reason)
            },
            None => DesiredCondition::unsatisfied("Conflicted", "NoConflicts", ""),
        };
        let mut conditions = vec![self.accepted, programmed, self.resolved, conflicted];
        if self.is_overlapping {
            conditions.push(DesiredCondition {
                message: "the hostname overlaps with another listener's; a browser may reuse one connection for both, and such requests are rejected".to_owned(),
                ..DesiredCondition::satisfied("OverlappingTLSConfig", "OverlappingHostnames")
            });
        }
        DesiredListenerStatus {
            name: self.spec.name,
            kinds: self.kinds,
            routes: self.routes.len(),
            conditions,
        }
    }
}

fn resolve_certificate(
    reference: &Reference,
    from: ReferenceSource<'_>,
    objects: &GatewayApiObjects,
    lookups: &ClusterLookups<'_>,
    read: &mut CertificateCache,
) -> Result<Arc<CertifiedKey>, UnresolvedRef> {
    let lost = |reason, message| UnresolvedRef { reason, message };
    if !reference.is_kind("", "Secret", ("", "Secret")) {
        let message = format!("{}: a certificate reference must be a Secret", reference.name);
        return Err(lost("InvalidCertificateRef", message));
    }
    let key = check_reference_grant(reference, "Secret", from, objects)?;
    let pair = read.get(&key, (lookups.secret)(&key));
    pair.map_err(|error| lost("InvalidCertificateRef", format!("Secret {key}: {error}")))
}

/// Resolves a reference to a ConfigMap with CA certificates.
fn resolve_ca_bundle(
    reference: &Reference,
    from: ReferenceSource<'_>,
    objects: &GatewayApiObjects,
    lookups: &ClusterLookups<'_>,
) -> Result<CaBundle, UnresolvedRef> {
    if !reference.is_kind("", "ConfigMap", ("", "ConfigMap")) {
        return Err(UnresolvedRef {
            reason: "InvalidCACertificateKind",
            message: format!(
                "{}: a CA certificate reference must be a ConfigMap with the key ca.crt",
                reference.name
            ),
        });
    }
    let key = check_reference_grant(reference, "ConfigMap", from, objects)?;
    super::policies::read_ca_bundle(&key, lookups).map_err(|message| UnresolvedRef {
        reason: "InvalidCACertificateRef",
        message,
    })
}

fn check_reference_grant(
    reference: &Reference,
    kind: &str,
    from: ReferenceSource<'_>,
    objects: &GatewayApiObjects,
) -> Result<ObjectKey, UnresolvedRef> {
    let namespace = reference.namespace.as_deref().unwrap_or(from.namespace);
    let to = ReferenceTarget {
        kind,
        namespace,
        name: &reference.name,
    };
    if grants::is_granted(&objects.grants, from, to) {
        Ok(ObjectKey::new(namespace, reference.name.clone()))
    } else {
        Err(UnresolvedRef {
            reason: "RefNotPermitted",
            message: format!(
                "{kind} {namespace}/{}: no ReferenceGrant in its namespace allows this reference",
                reference.name
            ),
        })
    }
}
