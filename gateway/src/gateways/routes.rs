//! Attaches routes to listeners.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use api::ObjectKey;
use api::meta::ObjectMeta;
use hostnames::HostOwners;
use tenant_isolation::{NamespaceBudgets, Rejection};

use super::backends::{BackendProtocol, BackendResolver, BackendTlsConfigs};
use super::conditions::{DesiredCondition, DesiredStatus, StatusReport};
use super::grants::ReferenceSource;
use super::http::{self, ParsedRoute};
use super::listeners::ManagedGateway;
use super::matches::MatchParser;
use super::objects::{GROUP, GrpcRouteSpec, HttpRouteSpec, Reference, StreamRouteSpec};
use super::policies::{BackendTlsPolicies, GatewaysByService};
use super::{ClusterLookups, GatewayApiObject, GatewayApiObjects, TranslationCaches, precedence};
use crate::actions::{RouteAction, RouteFilters, RouteOwner, WeightedBackend};
use crate::blocked_routes::{BlockedRoute, BlockedRouteIndex};
use crate::costs;
use crate::hosts::HostPattern;
use crate::plan::{StreamBackends, StreamRoute};
use crate::rule_groups::RuleGroup;
use crate::rules::RoutingRule;

enum AnyRoute {
    Http(GatewayApiObject<HttpRouteSpec>),
    Grpc(GatewayApiObject<GrpcRouteSpec>),
    Stream(&'static str, GatewayApiObject<StreamRouteSpec>),
}

/// A route as translated for the Gateways with one client certificate.
enum TranslatedRoute {
    Rules(RuleGroup),
    /// With its position among all routes.
    Streams(Arc<StreamBackends>, usize),
}

impl AnyRoute {
    fn kind(&self) -> &'static str {
        match self {
            Self::Http(_) => "HTTPRoute",
            Self::Grpc(_) => "GRPCRoute",
            Self::Stream(kind, _) => kind,
        }
    }

    /// The plural resource name.
    fn resource(&self) -> &'static str {
        match self.kind() {
            "HTTPRoute" => "httproutes",
            "GRPCRoute" => "grpcroutes",
            "TLSRoute" => "tlsroutes",
            "TCPRoute" => "tcproutes",
            _ => "udproutes",
        }
    }

    fn precedence(&self) -> (Option<jiff::Timestamp>, ObjectKey) {
        match self {
            Self::Http(route) => precedence(route),
            Self::Grpc(route) => precedence(route),
            Self::Stream(_, route) => precedence(route),
        }
    }

    fn metadata(&self) -> &ObjectMeta {
        match self {
            Self::Http(route) => &route.metadata,
            Self::Grpc(route) => &route.metadata,
            Self::Stream(_, route) => &route.metadata,
        }
    }

    fn parents(&self) -> &[Reference] {
        match self {
            Self::Http(route) => &route.spec.parent_refs,
            Self::Grpc(route) => &route.spec.parent_refs,
            Self::Stream(_, route) => &route.spec.parent_refs,
        }
    }

    fn hosts(&self) -> Vec<HostPattern> {
        let names = match self {
            Self::Http(route) => &route.spec.hostnames,
            Self::Grpc(route) => &route.spec.hostnames,
            Self::Stream(_, route) => &route.spec.hostnames,
        };
        match names.as_slice() {
            [] => vec![HostPattern::All],
            names => names.iter().map(|name| HostPattern::parse(name)).collect(),
        }
    }

    fn decode_error(&self) -> Option<&String> {
        match self {
            Self::Http(route) => route.fault.as_ref(),
            Self::Grpc(route) => route.fault.as_ref(),
            Self::Stream(_, route) => route.fault.as_ref(),
        }
    }

    /// Translates the route for a Gateway. Returns the conditions that do not depend on attachment.
    fn translate(
        &self,
        key: &ObjectKey,
        position: usize,
        finder: &mut BackendResolver<'_>,
    ) -> (TranslatedRoute, Vec<DesiredCondition>) {
        let owner = RouteOwner {
            kind: self.kind(),
            key: key.clone(),
        };
        let parsed = match self {
            Self::Http(route) => http::parse_http_route(&route.spec, owner, finder),
            Self::Grpc(route) => http::parse_grpc_route(&route.spec, owner, finder),
            Self::Stream(kind, route) => return translate_stream_route(&route.spec, kind, owner, position, finder),
        };
        let ParsedRoute {
            rules,
            resolved,
            dropped,
            count,
        } = parsed;
        let mut conditions = vec![resolved];
        if let Some(first) = dropped.first() {
            if dropped.len() == count {
                conditions.insert(0, DesiredCondition::unsatisfied("Accepted", "UnsupportedValue", first))
            } else {
                conditions.push(DesiredCondition {
                    message: format!("Dropped Rule: {first}"),
                    ..DesiredCondition::satisfied("PartiallyInvalid", "UnsupportedValue")
                })
            }
        }
        (TranslatedRoute::Rules(ranked(rules, position)), conditions)
    }

    /// The cost of one translation, without its backends and regular expressions.
    fn base_cost(&self) -> usize {
        let text = match self {
            Self::Http(route) => serde_json::to_vec(&route.spec.rules),
            Self::Grpc(route) => serde_json::to_vec(&route.spec.rules),
            Self::Stream(_, route) => serde_json::to_vec(&route.spec.rules),
        };
        4 * text.map_or(0, |text| text.len())
    }

    /// Rules that return 503 for all its matches.
    fn blocked(&self, key: &ObjectKey, position: usize) -> BlockedRoute {
        let mut parser = MatchParser::default();
        let matchers = match self {
            Self::Http(route) => route
                .spec
                .rules
                .iter()
                .flat_map(|rule| parser.http(&rule.matches))
                .collect(),
            Self::Grpc(route) => route
                .spec
                .rules
                .iter()
                .flat_map(|rule| parser.grpc(&rule.matches))
                .collect(),
            Self::Stream(..) => Vec::new(),
        };
        let owner = RouteOwner {
            kind: self.kind(),
            key: key.clone(),
        };
        let action = Arc::new(RouteAction::fail_closed(Arc::new(owner)));
        let rules = matchers.into_iter().map(|terms| RoutingRule {
            terms,
            action: action.clone(),
        });
        BlockedRoute {
            position,
            rules: ranked(rules, position),
        }
    }
}

fn ranked(rules: impl IntoIterator<Item = RoutingRule>, position: usize) -> RuleGroup {
    RuleGroup::new(
        rules
            .into_iter()
            .map(|rule| (rule.terms.rank(position), rule))
            .collect(),
    )
}

fn translate_stream_route(
    spec: &StreamRouteSpec,
    kind: &str,
    owner: RouteOwner,
    position: usize,
    finder: &mut BackendResolver<'_>,
) -> (TranslatedRoute, Vec<DesiredCondition>) {
    let protocol = if kind == "UDPRoute" {
        BackendProtocol::Udp
    } else {
        BackendProtocol::Tcp
    };
    let mut resolved = DesiredCondition::satisfied("ResolvedRefs", "ResolvedRefs");
    let mut choices = Vec::new();
    for backend in spec.rules.iter().flat_map(|rule| &rule.backend_refs) {
        let from = ReferenceSource {
            kind: owner.kind,
            namespace: &owner.key.namespace,
        };
        let service = finder.resolve(from, backend, protocol).unwrap_or_else(|problem| {
            resolved = DesiredCondition::unsatisfied("ResolvedRefs", problem.reason, problem.message);
            None
        });
        choices.push(WeightedBackend {
            weight: backend.weight.unwrap_or(1),
            service,
            filters: RouteFilters::default(),
        });
    }
    let streams = StreamBackends {
        sends_proxy_protocol: false,
        owner: Arc::new(owner),
        choices,
    };
    (TranslatedRoute::Streams(Arc::new(streams), position), vec![resolved])
}

/// Attaches routes to listeners and returns each route's status.
pub(crate) fn attach(
    objects: &GatewayApiObjects,
    cluster_lookups: &ClusterLookups<'_>,
    kept: TranslationCaches<'_>,
    policies: &BackendTlsPolicies,
    used: &mut GatewaysByService,
    fronts: &mut [ManagedGateway],
    budgets: &NamespaceBudgets,
) -> Vec<StatusReport> {
    let streams = [
        ("TLSRoute", &objects.tls),
        ("TCPRoute", &objects.tcp),
        ("UDPRoute", &objects.udp),
    ];
    let streams = streams
        .into_iter()
        .flat_map(|(kind, all)| all.iter().map(move |route| AnyRoute::Stream(kind, route.clone())));
    let http = objects.http.iter().cloned().map(AnyRoute::Http);
    let grpc = objects.grpc.iter().cloned().map(AnyRoute::Grpc);
    let mut routes: Vec<AnyRoute> = http.chain(grpc).chain(streams).collect();
    routes.sort_by_cached_key(AnyRoute::precedence);
    let indexes: HashMap<ObjectKey, usize> = fronts
        .iter()
        .enumerate()
        .map(|(number, front)| (front.key.clone(), number))
        .collect();
    let sets: HashMap<ObjectKey, (usize, usize)> = fronts
        .iter()
        .enumerate()
        .flat_map(|(front, all)| {
            let sets = all.sets.iter().enumerate();
            sets.map(move |(set, one)| (one.key.clone(), (front, set)))
        })
        .collect();
    let mut attacher = RouteAttacher {
        objects,
        kept,
        policies,
        used,
        fronts,
        tls_configs: HashMap::new(),
        blocked: BlockedRouteIndex::default(),
    };
    let mut statuses = Vec::with_capacity(routes.len());
    for (position, route) in routes.iter().enumerate() {
        let key = route.precedence().1;
        let mut parents = Vec::new();
        for parent in route.parents() {
            let namespace = parent.namespace.as_deref().unwrap_or(&key.namespace);
            let named = ObjectKey::new(namespace, parent.name.clone());
            let target = match parent.kind.as_deref().unwrap_or("Gateway") {
                _ if parent.group.as_deref().unwrap_or(GROUP) != GROUP => None,
                "Gateway" => indexes.get(&named).map(|front| (*front, None)),
                "ListenerSet" => sets.get(&named).map(|(front, set)| (*front, Some(*set))),
                _ => None,
            };
            let Some((number, set)) = target else { continue };
            parents.push(Parent {
                reference: parent,
                gateway: number,
                listeners: select_listeners(&attacher.fronts[number], set, parent, route, &key, cluster_lookups),
            });
        }
        let budget = budgets.for_object(&key.namespace);
        let attached = cluster_lookups.within_budget(&budget, |lookups| {
            attacher.attach(route, &key, position, &parents, lookups, &budget)
        });
        let conditions = attached.unwrap_or_else(|rejection| {
            attacher.block(route, &key, position, &parents, &cluster_lookups.sharing.owners);
            let rejected = match route.decode_error() {
                Some(fault) => DesiredCondition::unsatisfied("Accepted", "UnsupportedValue", fault),
                None => DesiredCondition::rejected(rejection, "rules, hostnames and regular expressions"),
            };
            vec![vec![rejected]; parents.len()]
        });
        let parents = parents
            .iter()
            .map(|parent| parent.reference.clone())
            .zip(conditions)
            .collect();
        statuses.push(StatusReport::new(
            route.resource(),
            route.metadata(),
            DesiredStatus::Route(parents),
        ));
    }
    let index = Arc::new(attacher.blocked);
    for listener in fronts.iter_mut().flat_map(|front| &mut front.entries) {
        listener.blocked.index = index.clone();
    }
    statuses
}

/// A parent of a route that this controller manages.
struct Parent<'a> {
    reference: &'a Reference,
    gateway: usize,
    /// The indexes of the listeners that allow the route, or why there are none.
    listeners: Result<Vec<usize>, DesiredCondition>,
}

struct RouteAttacher<'a> {
    objects: &'a GatewayApiObjects,
    kept: TranslationCaches<'a>,
    policies: &'a BackendTlsPolicies,
    used: &'a mut GatewaysByService,
    fronts: &'a mut [ManagedGateway],
    tls_configs: BackendTlsConfigs,
    blocked: BlockedRouteIndex,
}

impl RouteAttacher<'_> {
    /// Returns the conditions for each parent. Everything is paid for before the first listener changes.
    fn attach(
        &mut self,
        route: &AnyRoute,
        key: &ObjectKey,
        position: usize,
        parents: &[Parent<'_>],
        lookups: &ClusterLookups<'_>,
        budget: &tenant_isolation::Budget,
    ) -> Result<Vec<Vec<DesiredCondition>>, Rejection> {
        if route.decode_error().is_some() {
            return Err(Rejection::Undecodable);
        }
        let hosts = route.hosts();
        let identity = |front: &ManagedGateway| front.certificate.as_ref().map(Arc::as_ptr);
        let mut translations = HashMap::new();
        for parent in parents {
            let front = &self.fronts[parent.gateway];
            for index in parent.listeners.iter().flatten() {
                let common = hosts
                    .iter()
                    .filter_map(|host| host.intersection(&front.entries[*index].hosts));
                budget.charge(common.map(|host| 4 * (costs::ENTRY + host.key().len())).sum())?;
            }
            if let Entry::Vacant(entry) = translations.entry(identity(front)) {
                budget.charge(route.base_cost())?;
                let mut resolver = BackendResolver {
                    objects: self.objects,
                    lookups,
                    kept: self.kept,
                    policies: self.policies,
                    budget,
                    tls_configs: &mut self.tls_configs,
                    certificate: front.certificate.as_ref(),
                    used: Default::default(),
                };
                let (translated, conditions) = route.translate(key, position, &mut resolver);
                budget.charge(resolver.used.len() * parents.len() * costs::ENTRY)?;
                entry.insert((translated, conditions, resolver.used));
            }
        }
        let mut statuses = Vec::new();
        for parent in parents {
            let front = &mut self.fronts[parent.gateway];
            let (translated, conditions, services) = &translations[&identity(front)];
            for service in services {
                self.used.entry(service.clone()).or_default().insert(front.key.clone());
            }
            let is_bad = conditions.iter().any(|condition| condition.name == "Accepted");
            let accepted = match &parent.listeners {
                Err(refusal) => refusal.clone(),
                Ok(listeners) => attach_to_listeners(front, listeners, route, key, translated, is_bad, lookups),
            };
            let mut conditions = conditions.clone();
            if !is_bad || accepted.status != "True" {
                conditions.retain(|condition| condition.name != "Accepted");
                conditions.insert(0, accepted);
            }
            statuses.push(conditions);
        }
        Ok(statuses)
    }

    /// Keeps the traffic of a rejected route from falling through to a wider one.
    fn block(
        &mut self,
        route: &AnyRoute,
        key: &ObjectKey,
        position: usize,
        parents: &[Parent<'_>],
        owners: &HostOwners,
    ) {
        let Ok(blocked) = tenant_isolation::contain_panic(|| route.blocked(key, position)) else {
            return;
        };
        let hosts = route.hosts();
        self.blocked.insert(&key.namespace, &hosts, &blocked);
        let closed = StreamRoute {
            hosts: HostPattern::All,
            position,
            backends: Arc::new(StreamBackends {
                owner: Arc::new(RouteOwner {
                    kind: route.kind(),
                    key: key.clone(),
                }),
                choices: Vec::new(),
                sends_proxy_protocol: false,
            }),
        };
        // The rest of the hostname policy is checked for each request.
        let needs_host = hosts.contains(&HostPattern::All) && owners.grant_route(&key.namespace, "").is_err();
        for parent in parents {
            for index in parent.listeners.iter().flatten() {
                let listener = &mut self.fronts[parent.gateway].entries[*index];
                if needs_host && listener.hosts == HostPattern::All {
                    continue;
                }
                match route {
                    AnyRoute::Stream("TCPRoute" | "UDPRoute", _) => listener.streams.push(closed.clone()),
                    _ => listener.blocked.attach(&key.namespace, position),
                }
            }
        }
    }
}

/// The listeners that a route references and that allow it.
fn select_listeners(
    front: &ManagedGateway,
    set: Option<usize>,
    parent: &Reference,
    route: &AnyRoute,
    key: &ObjectKey,
    lookups: &ClusterLookups<'_>,
) -> Result<Vec<usize>, DesiredCondition> {
    let section = parent.section_name.as_deref().filter(|name| !name.is_empty());
    let mut selected: Vec<usize> = front.listeners_of(set).collect();
    selected.retain(|index| {
        let spec = &front.entries[*index].spec;
        section.is_none_or(|name| name == spec.name) && parent.port.is_none_or(|port| port == spec.port)
    });
    if selected.is_empty() {
        return Err(DesiredCondition::unsatisfied(
            "Accepted",
            "NoMatchingParent",
            "no listener matches this parentRef",
        ));
    }
    selected.retain(|index| {
        let entry = &front.entries[*index];
        entry.kinds.contains(&route.kind())
            && entry
                .namespaces
                .allows(front.namespace_of(set), &key.namespace, lookups)
    });
    if selected.is_empty() {
        let message = format!("no listener allows a {} from namespace {}", route.kind(), key.namespace);
        return Err(DesiredCondition::unsatisfied(
            "Accepted",
            "NotAllowedByListeners",
            message,
        ));
    }
    Ok(selected)
}

/// Returns the `Accepted` condition.
fn attach_to_listeners(
    front: &mut ManagedGateway,
    listeners: &[usize],
    route: &AnyRoute,
    key: &ObjectKey,
    does: &TranslatedRoute,
    is_bad: bool,
    lookups: &ClusterLookups<'_>,
) -> DesiredCondition {
    let hosts = route.hosts();
    let mut is_attached = false;
    let mut older = None;
    let mut forbidden = None;
    let owners = &lookups.sharing.owners;
    for index in listeners {
        let entry = &mut front.entries[*index];
        let mut common = Vec::new();
        for pattern in hosts.iter().filter_map(|hosts| hosts.intersection(&entry.hosts)) {
            let host = if *pattern == HostPattern::All {
                String::new()
            } else {
                pattern.to_string()
            };
            match owners.grant_route(&key.namespace, &host) {
                Ok(granted) => common.push((pattern.clone(), granted)),
                Err(reason) => forbidden = Some(reason),
            }
        }
        if common.is_empty() {
            continue;
        }
        // Older routes come first, and a hostname may only be used by one route kind.
        let mut others = entry.taken.iter().filter(|(kind, _)| **kind != route.kind());
        let conflict =
            others.find_map(|(kind, taken)| Some((kind, common.iter().find_map(|(own, _)| taken.overlapping(own))?)));
        if let Some((kind, taken)) = conflict {
            older = Some(format!(
                "an older {kind} already uses {taken} on listener {}",
                entry.spec.name
            ));
            continue;
        }
        is_attached = true;
        if is_bad {
            // Only rules that return 503 are left.
            if let TranslatedRoute::Rules(rules) = does {
                for (_, granted) in &common {
                    entry.site.add(granted, rules.clone());
                }
            }
            continue;
        }
        // Several parent references may select the same listener.
        if !entry.routes.insert((route.kind(), key.clone())) {
            continue;
        }
        for (hosts, granted) in &common {
            match does {
                TranslatedRoute::Rules(rules) => {
                    entry.site.add(granted, rules.clone());
                    entry.taken.entry(route.kind()).or_default().insert(hosts);
                }
                TranslatedRoute::Streams(streams, position) => entry.streams.push(StreamRoute {
                    hosts: hosts.clone(),
                    position: *position,
                    backends: streams.clone(),
                }),
            }
        }
    }
    match (is_attached, older) {
        (true, _) => DesiredCondition::satisfied("Accepted", "Accepted"),
        (false, Some(older)) => DesiredCondition::unsatisfied("Accepted", "Conflicted", older),
        (false, None) => match forbidden {
            Some(reason) => DesiredCondition::unsatisfied("Accepted", "HostnameNotAllowed", reason),
            None => DesiredCondition::unsatisfied(
                "Accepted",
                "NoMatchingListenerHostname",
                "no listener matches any of the route's hostnames",
            ),
        },
    }
}
