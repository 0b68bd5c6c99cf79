//! Ingresses, Gateways and their routes.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use api::Object;
use api::core::v1::{Service, ServicePort};
use api::meta::IntOrString;
use api::networking::v1::{Ingress, IngressClass};

use super::{PROGRESS_SECONDS, containers, services};
use crate::conditions::{Condition, HasConditions};
use crate::fields::{HasSpec, HasStatus, items, text};
use crate::findings::Findings;
use crate::object::AnyObject;
use crate::snapshot::Snapshot;
use crate::text::{listed, port_text};
use crate::views::{Gateway, Reference, Status};
use crate::{FixAction, ObjectRef, Problem};

/// The routes that lead to each port of a Service.
pub(super) type RoutesByPort = BTreeMap<i32, BTreeSet<ObjectRef>>;
/// By Service.
pub(super) type Backends = HashMap<ObjectRef, RoutesByPort>;

pub(super) fn check(snapshot: &Snapshot, findings: &mut Findings) -> Backends {
    let mut backends = Backends::new();
    for gateway in snapshot.views::<Gateway>("Gateway") {
        let status = &gateway.body.status;
        let listeners = items(&status.listeners).iter();
        let problem = |summary| Problem::critical(ObjectRef::of(gateway), "GatewayNotProgrammed", summary);
        let accepted = status.condition("Accepted");
        if let Some(condition) = listeners.chain([status]).find_map(failed_condition) {
            findings.add(
                problem("is not serving all of its listeners")
                    .condition(condition)
                    .remedy("Correct what the message names.")
                    .edit("listeners"),
            );
        } else if accepted.status != "True" && snapshot.age(gateway) > PROGRESS_SECONDS {
            findings.add(
                problem("has not been accepted by a controller")
                    .remedy("Check `gatewayClassName`, and that the class's controller is running.")
                    .edit("gatewayClassName"),
            );
        }
    }
    for ingress in snapshot.all::<Ingress>() {
        let spec = ingress.spec();
        let rules = items(&spec.rules).iter().filter_map(|rule| rule.http.as_ref());
        let paths = rules.flat_map(|http| &http.paths);
        let all = paths.map(|path| &path.backend).chain(&spec.default_backend);
        let mut seen = HashSet::new();
        for backend in all.filter_map(|backend| backend.service.as_ref()) {
            let name = backend.port.as_ref().map_or("", |port| text(&port.name));
            let number = backend.port.as_ref().and_then(|port| port.number);
            if !seen.insert((&backend.name, name, number)) {
                continue;
            }
            let service = ObjectRef::core("Service", ingress.namespace(), &backend.name);
            let port = match name {
                "" => number.map(IntOrString::Int),
                _ => Some(IntOrString::String(name.to_owned())),
            };
            link(snapshot, ingress, service, port.as_ref(), &mut backends, findings);
        }
        if !findings.has_reason(&ObjectRef::of(ingress), "NoGateway")
            && let Some(problem) = unserved(snapshot, ingress)
        {
            findings.add(problem);
        }
    }
    for route in snapshot.routes() {
        let spec = &route.body.spec;
        let target = |api_version: &str, kind: &str, reference: &Reference| {
            let namespace = reference.namespace.as_deref().unwrap_or(route.namespace());
            (reference.kind.as_deref().unwrap_or(kind) == kind)
                .then(|| ObjectRef::new(api_version, kind, namespace, &reference.name))
        };
        let failure = items(&route.body.status.parents).iter().find_map(failed_condition);
        let is_permitted = failure.is_none_or(|condition| condition.reason != "RefNotPermitted");
        for backend in spec.rules.iter().flat_map(|rule| &rule.backend_refs) {
            let is_used = is_permitted && backend.weight != Some(0);
            if let Some(service) = target("v1", "Service", backend).filter(|_| is_used) {
                let port = backend.port.map(IntOrString::Int);
                link(snapshot, route, service, port.as_ref(), &mut backends, findings);
            }
        }
        let reference = ObjectRef::of(route);
        if let Some(condition) = failure.filter(|_| !findings.involves(&reference)) {
            let summary = format!("is rejected by its Gateway: {}", condition.reason);
            findings.add(
                Problem::critical(reference.clone(), "RouteRejected", summary)
                    .condition(condition)
                    .remedy("Correct the route, or allow it on the Gateway or with a ReferenceGrant.")
                    .edit("spec"),
            );
        }
        for gateway in spec
            .parent_refs
            .iter()
            .filter_map(|parent| target(&route.api_version, "Gateway", parent))
        {
            if snapshot.lacks("Gateway", &gateway.namespace, &gateway.name) {
                findings.add(
                    Problem::critical(
                        reference.clone(),
                        "GatewayNotFound",
                        format!("refers to {gateway}, which does not exist"),
                    )
                    .remedy("Correct `parentRefs`, or create the Gateway.")
                    .edit("parentRefs"),
                );
            }
            findings.propagate(&gateway, std::slice::from_ref(&reference));
        }
    }
    backends
}

fn failed_condition(status: &Status) -> Option<Condition<'_>> {
    let find = |kind: &&str| {
        status
            .conditions()
            .find(|condition| condition.kind == *kind && condition.status == "False")
    };
    ["Accepted", "ResolvedRefs", "Programmed"].iter().find_map(find)
}

fn unserved(snapshot: &Snapshot, ingress: &Ingress) -> Option<Problem> {
    let balancer = ingress.status().load_balancer.as_ref();
    if balancer.is_some_and(|balancer| !items(&balancer.ingress).is_empty()) {
        return None;
    }
    let class = text(&ingress.spec().ingress_class_name);
    let problem = if !class.is_empty() && snapshot.lacks("IngressClass", "", class) {
        Problem::critical(
            ObjectRef::of(ingress),
            "IngressClassNotFound",
            format!("uses IngressClass {class}, which does not exist"),
        )
        .detail(format!(
            "IngressClasses: {}.",
            listed(snapshot.all::<IngressClass>().map(Object::name))
        ))
    } else if snapshot.age(ingress) > PROGRESS_SECONDS {
        Problem::warning(ObjectRef::of(ingress), "NoAddress", "has no address").detail(snapshot.last_warning(ingress))
    } else {
        return None;
    };
    Some(
        problem
            .remedy("Set `ingressClassName` to a class whose controller is running.")
            .edit("ingressClassName"),
    )
}

fn link(
    snapshot: &Snapshot,
    route: &dyn AnyObject,
    service: ObjectRef,
    port: Option<&IntOrString>,
    backends: &mut Backends,
    findings: &mut Findings,
) {
    if snapshot.budgets.is_exhausted(text(&route.meta().namespace)) || snapshot.budgets.is_exhausted(&service.namespace)
    {
        return;
    }
    let route = ObjectRef::of(route);
    if snapshot.lacks("Service", &service.namespace, &service.name) {
        // A route can name any namespace, and must not add to that namespace's problems or spend its budget.
        if service.namespace != route.namespace {
            let summary = format!("refers to {service}, which does not exist");
            return findings.add(
                Problem::critical(route, "BackendNotFound", summary)
                    .remedy("Correct `backendRefs`, or create the Service.")
                    .edit("backendRefs"),
            );
        }
        let detail = format!(
            "Services in its namespace: {}.",
            listed(snapshot.within::<Service>(&service.namespace).map(Object::name))
        );
        return findings.add(
            containers::not_found(service)
                .detail(detail)
                .fix_other(FixAction::Edit, route.clone())
                .affecting([route]),
        );
    }
    let Some(found) = snapshot
        .get::<Service>(&service.namespace, &service.name)
        .filter(|found| !services::is_external_name(found))
    else {
        return;
    };
    let ports = items(&found.spec().ports);
    if !snapshot.budgets.spend(&route.namespace, ports.len()) {
        return;
    }
    let is_meant = |own: &&ServicePort| match port {
        Some(IntOrString::Int(number)) => own.port == *number,
        Some(IntOrString::String(name)) => text(&own.name) == name,
        None => text(&own.name).is_empty(),
    };
    match ports.iter().find(is_meant) {
        Some(own) => {
            let routes = backends.entry(service).or_default();
            routes.entry(own.port).or_default().insert(route);
        }
        None => findings.add(
            Problem::critical(
                route,
                "ServicePortNotFound",
                format!(
                    "uses port {}, which Service {} does not have",
                    port_text(port),
                    service.name
                ),
            )
            .detail(format!(
                "The Service's ports: {}.",
                listed(ports.iter().map(|own| own.port))
            ))
            .remedy("Use the Service's `port`, not its `targetPort`.")
            .edit("port"),
        ),
    }
}
