//! Ingresses, Gateways and their routes.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use serde_json::Value;

use super::{PROGRESS_SECONDS, containers};
use crate::findings::Findings;
use crate::json::{Json, listed};
use crate::snapshot::Snapshot;
use crate::{FixAction, ObjectRef, Problem};

/// The routes that lead to each port of a Service.
pub(super) type RoutesByPort = BTreeMap<i64, BTreeSet<ObjectRef>>;
/// By Service.
pub(super) type Backends = HashMap<ObjectRef, RoutesByPort>;

pub(super) fn check(snapshot: &Snapshot, findings: &mut Findings) -> Backends {
    let mut backends = Backends::new();
    for gateway in snapshot.all("Gateway") {
        let listeners = gateway["status"]["listeners"].items().iter();
        let problem = |summary| Problem::critical(ObjectRef::of(gateway), "GatewayNotProgrammed", summary);
        let accepted = gateway.condition("Accepted");
        if let Some(condition) = listeners.chain([&gateway["status"]]).find_map(failed_condition) {
            findings.add(
                problem("is not serving all of its listeners")
                    .condition(condition)
                    .remedy("Correct what the message names.")
                    .edit("listeners"),
            );
        } else if accepted["status"] != "True" && snapshot.age(gateway) > PROGRESS_SECONDS {
            findings.add(
                problem("has not been accepted by a controller")
                    .remedy("Check `gatewayClassName`, and that the class's controller is running.")
                    .edit("gatewayClassName"),
            );
        }
    }
    for ingress in snapshot.all("Ingress") {
        let paths = ingress["spec"]["rules"]
            .items()
            .iter()
            .flat_map(|rule| rule["http"]["paths"].items());
        let all = paths
            .map(|path| &path["backend"])
            .chain([&ingress["spec"]["defaultBackend"]]);
        let mut seen = HashSet::new();
        for backend in all
            .filter_map(|backend| backend.get("service"))
            .filter(|backend| seen.insert(*backend))
        {
            let service = ObjectRef::core("Service", ingress.namespace(), backend["name"].text());
            let port = backend["port"].get("name").unwrap_or(&backend["port"]["number"]);
            link(snapshot, ingress, service, port, &mut backends, findings);
        }
        if !findings.has_reason(&ObjectRef::of(ingress), "NoGateway")
            && let Some(problem) = unserved(snapshot, ingress)
        {
            findings.add(problem);
        }
    }
    for route in ["HTTPRoute", "GRPCRoute"].iter().flat_map(|kind| snapshot.all(kind)) {
        let target = |api_version: &str, kind: &str, reference: &Value| {
            let namespace = reference["namespace"].as_str().unwrap_or(route.namespace());
            (reference["kind"].as_str().unwrap_or(kind) == kind)
                .then(|| ObjectRef::new(api_version, kind, namespace, reference["name"].text()))
        };
        let failure = route["status"]["parents"].items().iter().find_map(failed_condition);
        let is_permitted = failure.is_none_or(|condition| condition["reason"] != "RefNotPermitted");
        for backend in route["spec"]["rules"]
            .items()
            .iter()
            .flat_map(|rule| rule["backendRefs"].items())
        {
            if let Some(service) = target("v1", "Service", backend).filter(|_| is_permitted && backend["weight"] != 0) {
                link(snapshot, route, service, &backend["port"], &mut backends, findings);
            }
        }
        let reference = ObjectRef::of(route);
        if let Some(condition) = failure.filter(|_| !findings.involves(&reference)) {
            let summary = format!("is rejected by its Gateway: {}", condition["reason"].text());
            findings.add(
                Problem::critical(reference.clone(), "RouteRejected", summary)
                    .condition(condition)
                    .remedy("Correct the route, or allow it on the Gateway or with a ReferenceGrant.")
                    .edit("spec"),
            );
        }
        for gateway in route["spec"]["parentRefs"]
            .items()
            .iter()
            .filter_map(|parent| target(route["apiVersion"].text(), "Gateway", parent))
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

fn failed_condition(status: &Value) -> Option<&Value> {
    let find = |kind: &&str| {
        status["conditions"]
            .items()
            .iter()
            .find(|condition| condition["type"] == *kind && condition["status"] == "False")
    };
    ["Accepted", "ResolvedRefs", "Programmed"].iter().find_map(find)
}

fn unserved(snapshot: &Snapshot, ingress: &Value) -> Option<Problem> {
    if !ingress["status"]["loadBalancer"]["ingress"].items().is_empty() {
        return None;
    }
    let class = ingress["spec"]["ingressClassName"].text();
    let problem = if !class.is_empty() && snapshot.lacks("IngressClass", "", class) {
        Problem::critical(
            ObjectRef::of(ingress),
            "IngressClassNotFound",
            format!("uses IngressClass {class}, which does not exist"),
        )
        .detail(format!(
            "IngressClasses: {}.",
            listed(snapshot.all("IngressClass").map(Json::name))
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
    route: &Value,
    service: ObjectRef,
    port: &Value,
    backends: &mut Backends,
    findings: &mut Findings,
) {
    if snapshot.budgets.is_exhausted(route.namespace()) || snapshot.budgets.is_exhausted(&service.namespace) {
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
            listed(snapshot.within("Service", &service.namespace).map(Json::name))
        );
        return findings.add(
            containers::not_found(service)
                .detail(detail)
                .fix_other(FixAction::Edit, route.clone())
                .affecting([route]),
        );
    }
    let Some(found) = snapshot
        .find(&service)
        .filter(|found| found["spec"]["type"] != "ExternalName")
    else {
        return;
    };
    let ports = found["spec"]["ports"].items();
    if !snapshot.budgets.spend(&route.namespace, ports.len()) {
        return;
    }
    match ports.iter().find(|own| own["port"] == *port || own["name"] == *port) {
        Some(own) => {
            let routes = backends.entry(service).or_default();
            routes.entry(own["port"].number()).or_default().insert(route);
        }
        None => findings.add(
            Problem::critical(
                route,
                "ServicePortNotFound",
                format!("uses port {port}, which Service {} does not have", service.name),
            )
            .detail(format!(
                "The Service's ports: {}.",
                listed(ports.iter().map(|own| &own["port"]))
            ))
            .remedy("Use the Service's `port`, not its `targetPort`.")
            .edit("port"),
        ),
    }
}
