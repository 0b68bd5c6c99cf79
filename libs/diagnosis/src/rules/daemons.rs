//! The kubelet, kube-proxy and gateway of each node. They are not pods, so no other rule sees them.

use std::collections::{HashMap, HashSet};

use api::Object;
use api::core::v1::{Node, Service};
use api::networking::v1::{Ingress, IngressClass};
use keelson_api::names::{GATEWAY_ANNOTATION, PORTS_TAKEN_ANNOTATION};

use super::cluster;
use crate::conditions::HasConditions;
use crate::fields::{HasSpec, age, items, text};
use crate::findings::Findings;
use crate::heartbeats::{Heartbeat, Heartbeats, has_proxy_heartbeat, renewed_text};
use crate::object::{AnyObject, View};
use crate::snapshot::Snapshot;
use crate::text::listed;
use crate::views::{Gateway, GatewayClass};
use crate::{Component, FixAction, GATEWAY, Health, ObjectRef, Problem, Tally, Unchecked, UnitState};

const PROXY: &str = "kube-proxy";
const CONTROLLER: &str = keelson_api::names::GATEWAY_LEASE_LABEL;
/// Seconds for the first heartbeat on a node that is Ready.
const FIRST_HEARTBEAT_SECONDS: i64 = 120;

pub(super) fn check(snapshot: &Snapshot, findings: &mut Findings) {
    for node in snapshot.all::<Node>() {
        let kubelet = if cluster::is_down(node) {
            Component::new("kubelet", Health::Failing, node.condition("Ready").message)
        } else {
            Component::new("kubelet", Health::Healthy, "")
        };
        findings.components.push(kubelet.of(node));
    }
    if let Some(heartbeats) = &snapshot.heartbeats {
        proxies(snapshot, heartbeats, findings);
        gateways(snapshot, heartbeats, findings);
    }
}

/// The Services through which the gateways are reached. kube-controller-manager undoes any edit.
pub(super) fn is_gateway_service(service: &Service) -> bool {
    service.annotation(GATEWAY_ANNOTATION).is_some()
}

fn proxies(snapshot: &Snapshot, heartbeats: &Heartbeats, findings: &mut Findings) {
    // An older API server refuses the Lease.
    let accepts_heartbeats = snapshot
        .all::<Node>()
        .filter(|node| node.label("node-role.kubernetes.io/control-plane").is_some())
        .all(has_proxy_heartbeat);
    let mut problems: HashMap<&str, Problem> = HashMap::new();
    let mut unverified = Vec::new();
    for node in snapshot.all::<Node>() {
        let (component, problem) = proxy(node, heartbeats, accepts_heartbeats);
        if component.health == Health::Unknown && !cluster::is_down(node) {
            unverified.push(node.name());
        }
        findings.components.push(component.of(node));
        problems.extend(problem.map(|problem| (node.name(), problem)));
    }
    for pod in snapshot.pods().filter(|pod| pod.is_active()) {
        if let Some(problem) = problems.get_mut(&*pod.spec.node_name) {
            problem.affects.extend([pod.reference(), snapshot.workload(pod)]);
        }
    }
    problems.into_values().for_each(|problem| findings.add(problem));
    if !unverified.is_empty() && snapshot.is_whole_cluster() {
        findings.unchecked.push(Unchecked {
            what: format!("kube-proxy on {}", listed(unverified)),
            why: "no heartbeat from a node that is new or runs another release".into(),
            is_failure: false,
        });
    }
}

fn proxy(node: &Node, heartbeats: &Heartbeats, accepts_heartbeats: bool) -> (Component, Option<Problem>) {
    let unknown = |why: &str| (Component::new(PROXY, Health::Unknown, why), None);
    if cluster::is_down(node) {
        return unknown("The node is not ready.");
    }
    if !has_proxy_heartbeat(node) || !accepts_heartbeats {
        return unknown("This node or an API server runs a release without heartbeats.");
    }
    let ready_seconds = age(node.condition("Ready").since, heartbeats.clock(node));
    let problem = match heartbeats.of(PROXY, node) {
        Heartbeat::Current(_) => return (Component::new(PROXY, Health::Healthy, ""), None),
        Heartbeat::Missing if ready_seconds <= FIRST_HEARTBEAT_SECONDS => return unknown("No heartbeat yet."),
        Heartbeat::Missing => Problem::warning(
            ObjectRef::of(node),
            "NoKubeProxyHeartbeat",
            "has no heartbeat from kube-proxy",
        )
        .detail("It is not running, or it is upstream's or older than 0.3.0."),
        Heartbeat::Expired(lease) => Problem::critical(
            ObjectRef::of(node),
            "KubeProxyDown",
            "has a kube-proxy that is not running",
        )
        .detail("Its heartbeat has stopped. Pods on the node may have no DNS, and miss changes of Services.")
        .since(&renewed_text(lease)),
        Heartbeat::Failing(text) => Problem::critical(
            ObjectRef::of(node),
            "KubeProxyFailing",
            "has a kube-proxy that is failing",
        )
        .detail(format!("Last reported: {text}")),
    };
    let problem = problem
        .remedy("Run `systemctl status kube-proxy` and `journalctl -u kube-proxy` on the node.")
        .fix(FixAction::Open);
    (Component::new(PROXY, Health::Failing, &problem.detail), Some(problem))
}

fn gateways(snapshot: &Snapshot, heartbeats: &Heartbeats, findings: &mut Findings) {
    // Turning the gateway off in the cluster configuration deletes its classes, but leaves the Leases.
    let ingress_classes = own_ingress_classes(snapshot).map(ObjectRef::of);
    let Some(class) = ingress_classes
        .chain(own_gateway_classes(snapshot).map(ObjectRef::of))
        .next()
    else {
        return;
    };
    let routes = served_routes(snapshot);
    let mut tally = Tally::default();
    let mut is_any_running = false;
    for node in snapshot.all::<Node>() {
        let heartbeat = heartbeats.of(GATEWAY, node);
        let (component, problem) = gateway(node, &heartbeat, !routes.is_empty());
        is_any_running |= !cluster::is_down(node) && matches!(heartbeat, Heartbeat::Current(_) | Heartbeat::Failing(_));
        tally.total += usize::from(component.health != Health::Off);
        tally.healthy += usize::from(component.health == Health::Healthy);
        findings.components.push(component.of(node));
        if let Some(problem) = problem {
            findings.add(problem.fix(FixAction::Open));
        }
    }
    if !is_any_running && !routes.is_empty() {
        let services = snapshot.all::<Service>().filter(|service| is_gateway_service(service));
        findings.add(
            Problem::critical(class, "NoGateway", "has no running gateway on any node")
                .detail("No request reaches an Ingress or Gateway.")
                .remedy("Run `systemctl status keelson-gateway` and `journalctl -u keelson-gateway` on the nodes.")
                .affecting(routes.iter().cloned().chain(services.map(ObjectRef::of))),
        );
    }
    findings.gateways = Some((tally, routes));
}

/// These are warnings, because traffic moves to the other nodes.
fn gateway(node: &Node, heartbeat: &Heartbeat<'_>, has_routes: bool) -> (Component, Option<Problem>) {
    let state = |health, detail: &str| (Component::new(GATEWAY, health, detail), None);
    let warning = |reason, summary: &str| Problem::warning(ObjectRef::of(node), reason, summary);
    let unit = UnitState::of(GATEWAY, node);
    let down = || {
        warning("GatewayDown", "has a gateway that is not running")
            .remedy("Run `systemctl status keelson-gateway` on the node.")
    };
    let problem = match heartbeat {
        Heartbeat::Missing | Heartbeat::Expired(_) if unit == Some(UnitState::Disabled) => {
            return state(Health::Off, "It is disabled on this node.");
        }
        Heartbeat::Missing if unit == Some(UnitState::Stopped) && !cluster::is_down(node) => {
            down().detail("It has never sent a heartbeat.")
        }
        Heartbeat::Missing => return state(Health::Off, "It has never run on this node."),
        _ if cluster::is_down(node) => return state(Health::Unknown, "The node is not ready."),
        Heartbeat::Current(lease) => {
            let ports = lease.annotation(PORTS_TAKEN_ANNOTATION).unwrap_or_default();
            if ports.is_empty() || !has_routes {
                return state(Health::Healthy, "");
            }
            warning("GatewayPortInUse", "has a gateway that cannot open all of its ports")
                .detail(format!("In use by another program: {ports}."))
                .remedy("Find the program with `ss -lntup` on the node, and stop it or disable the gateway there.")
        }
        Heartbeat::Failing(text) => warning("GatewayFailing", "has a gateway that is failing")
            .detail(format!("Last reported: {text}"))
            .remedy("Run `journalctl -u keelson-gateway` on the node."),
        Heartbeat::Expired(lease) if unit.is_some() => {
            down().detail("Its heartbeat has stopped.").since(&renewed_text(lease))
        }
        Heartbeat::Expired(lease) => warning("NoGatewayHeartbeat", "has no heartbeat from its gateway")
            .detail("It has failed or was disabled.")
            .since(&renewed_text(lease))
            .remedy(format!(
                "Run `systemctl status keelson-gateway` on the node. If you disabled it, run `{}`.",
                crate::command("kubectl delete lease -n kube-system", &[lease.name()])
            )),
    };
    (Component::new(GATEWAY, Health::Failing, &problem.detail), Some(problem))
}

fn own_ingress_classes(snapshot: &Snapshot) -> impl Iterator<Item = &IngressClass> {
    let classes = snapshot.all::<IngressClass>();
    classes.filter(|class| text(&class.spec().controller) == CONTROLLER)
}

fn own_gateway_classes(snapshot: &Snapshot) -> impl Iterator<Item = &View<GatewayClass>> {
    let classes = snapshot.views::<GatewayClass>("GatewayClass");
    classes.filter(|class| class.body.spec.controller_name == CONTROLLER)
}

/// The Ingresses, Gateways and routes that depend on Keelson's gateway.
fn served_routes(snapshot: &Snapshot) -> HashSet<ObjectRef> {
    let ingress_classes: HashSet<&str> = own_ingress_classes(snapshot).map(Object::name).collect();
    let gateway_classes: HashSet<&str> = own_gateway_classes(snapshot).map(|class| class.name()).collect();
    let is_default = own_ingress_classes(snapshot)
        .any(|class| class.annotation("ingressclass.kubernetes.io/is-default-class") == Some("true"));
    let ingresses = snapshot.all::<Ingress>().filter(|ingress| {
        let legacy_class = ingress.annotation("kubernetes.io/ingress.class");
        let class = ingress.spec().ingress_class_name.as_deref().or(legacy_class);
        class.map_or(is_default, |class| ingress_classes.contains(class))
    });
    let gateways = snapshot
        .views::<Gateway>("Gateway")
        .filter(|gateway| gateway_classes.contains(gateway.body.spec.gateway_class_name.as_str()));
    let routes = snapshot.routes().filter(|route| {
        let parents = items(&route.body.status.parents);
        parents.iter().any(|parent| parent.controller_name == CONTROLLER)
    });
    ingresses
        .map(ObjectRef::of)
        .chain(gateways.map(ObjectRef::of))
        .chain(routes.map(ObjectRef::of))
        .collect()
}
