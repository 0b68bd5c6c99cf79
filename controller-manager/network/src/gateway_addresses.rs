//! Assigns addresses from the LoadBalancer pool to Gateways, and one to all Ingresses: each gets a LoadBalancer Service
//! whose endpoints are the nodes that run a gateway. As for any Service, kube-proxy decides which node announces the
//! address.
//!
//! Without a pool, gateways serve on the nodes' own addresses. A Gateway whose ports are unavailable there gets a
//! NodePort Service.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use api::coordination::v1::Lease;
use api::core::v1::{ObjectReference, Service, ServicePort, ServiceSpec};
use api::discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice};
use api::ingress::{CONTROLLER, is_served, lacks_class};
use api::meta::{ObjectMeta, OwnerReference};
use api::{Object, ObjectKey};
use client::{Cache, Client, CustomObject, DeleteParams, Event, EventRecorder, EventType, Informer, ListParams};
use controller::{Action, Error, Queue};
use keelson_api::names::{GATEWAY_ANNOTATION, GATEWAY_LEASE_LABEL};
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use tokio::time::Instant;

use super::endpointslice::SERVICE_NAME;
use super::service_lb::LoadBalancerSettings;
use kube_controller_manager_shared::ingress_informers::{
    GROUP, GatewaySpec, IngressCaches, has_unavailable_port, is_accepted, parent,
};
use kube_controller_manager_shared::semantic;
use kube_controller_manager_shared::setup::{Caches, ControllerSetup};

/// Annotation on a Gateway's Service: the labels that were copied from `spec.infrastructure`.
const COPIED_LABELS: &str = "gateway.keelson.dev/infrastructure-labels";
/// Annotation on a Gateway's Service: the annotations that were copied from `spec.infrastructure`, so that they can be
/// removed again.
const COPIED_ANNOTATIONS: &str = "gateway.keelson.dev/infrastructure-annotations";
/// The Ingress ports, which the gateways open under the same number.
const INGRESS_PORTS: [ServicePortKey; 3] = [(80, false), (443, false), (443, true)];
/// The Gateway API's label for objects created for a Gateway.
const GATEWAY_NAME: &str = "gateway.networking.k8s.io/gateway-name";
const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
const MANAGER: &str = "gateway-addresses-controller.keelson.dev";
/// The Service type used without a pool.
const NODE_PORT: &str = "NodePort";
/// Namespace and name of the Service for all Ingresses.
const INGRESS_SERVICE: (&str, &str) = ("kube-system", "keelson-gateway");
/// Followed by the node name.
const LEASE_NAME_PREFIX: &str = "keelson-gateway-";
/// A gateway that has not renewed its Lease for this long is considered down.
const LEASE_TIMEOUT: Duration = Duration::from_secs(40);
/// Requeue delay while a created object is not cached yet.
const CACHE_LAG_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Interval for detecting expired Leases.
const RESYNC_INTERVAL: Duration = Duration::from_secs(20);

/// A port number, and whether it is UDP.
type ServicePortKey = (u16, bool);

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct DesiredGatewayService {
    owner: Option<OwnerReference>,
    gateway: String,
    labels: BTreeMap<String, String>,
    annotations: BTreeMap<String, String>,
    /// The requested address.
    address: Option<String>,
    ports: BTreeSet<ServicePortKey>,
    /// Whether the endpoints use [`INGRESS_PORTS`] instead of their node ports. Other ports, such as 22, may be in use
    /// on the nodes.
    is_direct: bool,
    /// Whether the cluster has no pool, so that the Service has only a cluster IP and node ports.
    is_inside: bool,
}

/// A node that runs a gateway.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct GatewayEndpoint {
    address: String,
    node: String,
}

/// The name of a Gateway's Service, which must be a DNS label.
pub(crate) fn service_name(gateway: &str) -> String {
    let name = format!("gateway-{}", gateway.replace('.', "-"));
    if name.len() <= 63 && !gateway.contains('.') {
        return name;
    }
    let print = Sha256::digest(gateway);
    let print: String = print.iter().take(4).map(|byte| format!("{byte:02x}")).collect();
    let kept: String = name.chars().take(54).collect();
    format!("{}-{print}", kept.trim_end_matches('-'))
}

fn port_name_and_protocol((port, is_udp): ServicePortKey) -> (String, &'static str) {
    if is_udp {
        (format!("udp-{port}"), "UDP")
    } else {
        (format!("tcp-{port}"), "TCP")
    }
}

/// The desired Service, preserving fields that others set.
pub(crate) fn service(wanted: &DesiredGatewayService, key: &ObjectKey, before: Option<&Service>) -> Service {
    let mut service = before.cloned().unwrap_or_default();
    service.metadata.namespace = Some(key.namespace.clone());
    service.metadata.name = Some(key.name.clone());
    service.metadata.owner_references = wanted.owner.clone().map(|owner| vec![owner]);
    let mut labels = wanted.labels.clone();
    if wanted.gateway.len() <= 63 && wanted.owner.is_some() {
        labels.insert(GATEWAY_NAME.to_owned(), wanted.gateway.clone());
    }
    let annotations = service.metadata.annotations.get_or_insert_default();
    let [old_labels, old_annotations] =
        [COPIED_LABELS, COPIED_ANNOTATIONS].map(|name| annotations.remove(name).unwrap_or_default());
    let current = service.metadata.labels.get_or_insert_default();
    for key in old_labels.split(',') {
        current.remove(key);
    }
    current.extend(labels);
    for key in old_annotations.split(',') {
        annotations.remove(key);
    }
    annotations.extend(wanted.annotations.clone());
    for (name, copied) in [
        (COPIED_LABELS, &wanted.labels),
        (COPIED_ANNOTATIONS, &wanted.annotations),
    ] {
        if !copied.is_empty() {
            annotations.insert(name.to_owned(), Vec::from_iter(copied.keys().cloned()).join(","));
        }
    }
    annotations.insert(GATEWAY_ANNOTATION.to_owned(), wanted.gateway.clone());
    let spec: &mut ServiceSpec = service.spec.get_or_insert_default();
    spec.type_ = Some(if wanted.is_inside { NODE_PORT } else { "LoadBalancer" }.to_owned());
    if wanted.is_inside {
        (spec.health_check_node_port, spec.allocate_load_balancer_node_ports) = (None, None);
    }
    // Preserves the client's address, and only nodes with a gateway respond.
    spec.external_traffic_policy = Some("Local".to_owned());
    spec.load_balancer_ip.clone_from(&wanted.address);
    let existing = spec.ports.take().unwrap_or_default();
    let ports = wanted.ports.iter().map(|port| {
        let (name, protocol) = port_name_and_protocol(*port);
        let old = existing.iter().find(|old| old.name.as_ref() == Some(&name));
        ServicePort {
            name: Some(name),
            port: i32::from(port.0),
            protocol: Some(protocol.to_owned()),
            ..old.cloned().unwrap_or_default()
        }
    });
    spec.ports = Some(ports.collect());
    service
}

/// Whether a Gateway gets a Service in a cluster without a pool: if an older Gateway has one of its ports, or if it
/// sets infrastructure metadata. It then keeps the Service, since clients know the address.
fn needs_node_port_service(gateway: &CustomObject<GatewaySpec>, before: Option<&Service>) -> bool {
    let infrastructure = &gateway.spec.infrastructure;
    let is_needed =
        has_unavailable_port(gateway) || !(infrastructure.labels.is_empty() && infrastructure.annotations.is_empty());
    match before {
        None => is_needed,
        // Leave an unrelated Service with that name alone.
        Some(service) if !service.annotations().contains_key(GATEWAY_ANNOTATION) => false,
        Some(service) => is_needed || service.spec.as_ref().and_then(|spec| spec.type_.as_deref()) == Some(NODE_PORT),
    }
}

/// A Service's EndpointSlice: every gateway, at the node ports for that Service.
pub(crate) fn slice(
    wanted: &DesiredGatewayService,
    service: &Service,
    gateways: &BTreeSet<GatewayEndpoint>,
    before: Option<&EndpointSlice>,
) -> EndpointSlice {
    let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    let ports = ports.filter_map(|port| {
        let own = if wanted.is_direct && INGRESS_PORTS.iter().any(|(own, _)| i32::from(*own) == port.port) {
            Some(port.port)
        } else {
            port.node_port
        };
        Some(EndpointPort {
            name: port.name.clone(),
            port: Some(own.filter(|port| *port > 0)?),
            protocol: port.protocol.clone(),
            ..EndpointPort::default()
        })
    });
    let endpoint = |gateway: &GatewayEndpoint| Endpoint {
        addresses: vec![gateway.address.clone()],
        node_name: Some(gateway.node.clone()),
        conditions: Some(EndpointConditions {
            ready: Some(true),
            serving: Some(true),
            terminating: Some(false),
        }),
        ..Endpoint::default()
    };
    let labels = [(SERVICE_NAME, service.name()), (MANAGED_BY, MANAGER)];
    EndpointSlice {
        metadata: ObjectMeta {
            namespace: Some(service.namespace().to_owned()),
            name: Some(format!("{}-nodes", service.name())),
            labels: Some(labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into()),
            owner_references: Some(vec![OwnerReference {
                api_version: "v1".to_owned(),
                kind: "Service".to_owned(),
                name: service.name().to_owned(),
                uid: service.metadata.uid.clone().unwrap_or_default(),
                controller: Some(true),
                block_owner_deletion: None,
            }]),
            resource_version: before.and_then(|before| before.metadata.resource_version.clone()),
            ..ObjectMeta::default()
        },
        address_type: "IPv4".to_owned(),
        endpoints: Some(
            gateways
                .iter()
                .filter(|gateway| !gateway.address.contains(':'))
                .map(endpoint)
                .collect(),
        ),
        ports: Some(ports.collect()),
    }
}

fn is_same_slice(before: &EndpointSlice, after: &EndpointSlice) -> bool {
    before.endpoints.iter().flatten().eq(after.endpoints.iter().flatten()) && before.ports == after.ports
}

fn is_same_service(before: &Service, after: &Service) -> bool {
    let mut after = after.clone();
    after
        .metadata
        .owner_references
        .clone_from(&before.metadata.owner_references);
    semantic::equal(before, &after)
}

/// When each Lease was last seen to change. The time in the Lease comes from another host's clock, and is stale for all
/// Leases after an API outage.
type LeaseObservations = BTreeMap<String, Instant>;

/// The live gateways, based on their Leases.
fn live_gateways(leases: &[Arc<Lease>], observations: &LeaseObservations, now: Instant) -> BTreeSet<GatewayEndpoint> {
    let alive = leases.iter().filter(|lease| {
        observations
            .get(lease.name())
            .is_none_or(|at| now - *at < LEASE_TIMEOUT)
    });
    let alive = alive.filter_map(|lease| Some((lease.name(), lease.spec.as_ref()?.holder_identity.as_deref()?)));
    alive
        .flat_map(|(name, addresses)| {
            let node = name.strip_prefix(LEASE_NAME_PREFIX).unwrap_or(name);
            addresses
                .split(',')
                .filter(|address| !address.is_empty())
                .map(move |address| GatewayEndpoint {
                    address: address.to_owned(),
                    node: node.to_owned(),
                })
        })
        .collect()
}

/// The inputs for address assignment.
struct GatewayState {
    routing: IngressCaches,
    leases: Cache<Lease>,
    observations: Arc<Mutex<LeaseObservations>>,
}

impl GatewayState {
    async fn synced(&self) {
        self.routing.synced().await;
        self.leases.synced().await;
    }

    /// The Service that a Gateway needs.
    fn desired_service(
        &self,
        key: &ObjectKey,
        has_pool: bool,
        before: Option<&Service>,
    ) -> Option<DesiredGatewayService> {
        let gateway = self
            .routing
            .gateways
            .get(key)
            .filter(|gateway| gateway.metadata.deletion_timestamp.is_none())?;
        let spec = &gateway.spec;
        let class = self
            .routing
            .classes
            .get(&ObjectKey::new("", spec.gateway_class_name.clone()))?;
        if class.spec.controller_name != CONTROLLER || !(has_pool || needs_node_port_service(&gateway, before)) {
            return None;
        }
        let sets = self.routing.sets.list();
        let sets = sets.iter().filter(|set| parent(set) == *key && is_accepted(set));
        let more = sets.flat_map(|set| &set.spec.listeners);
        let ports = spec.listeners.iter().chain(more).filter(|listener| listener.port > 0);
        let mut addresses = spec.addresses.iter().filter_map(|address| address.value.clone());
        Some(DesiredGatewayService {
            owner: Some(OwnerReference {
                api_version: format!("{GROUP}/v1"),
                kind: "Gateway".to_owned(),
                name: key.name.clone(),
                uid: gateway.metadata.uid.clone().unwrap_or_default(),
                controller: Some(true),
                block_owner_deletion: None,
            }),
            gateway: key.name.clone(),
            labels: spec.infrastructure.labels.clone(),
            annotations: spec.infrastructure.annotations.clone(),
            address: addresses.find(|address| has_pool && address.parse::<IpAddr>().is_ok()),
            ports: ports
                .flat_map(|listener| {
                    let is_udp = listener.protocol == "UDP";
                    let is_both = listener.protocol == "HTTPS";
                    // HTTP/3 uses UDP.
                    [(listener.port, is_udp), (listener.port, is_udp || is_both)]
                })
                .collect(),
            is_direct: false,
            is_inside: !has_pool,
        })
    }

    /// Whether a Service is unwanted only because an object is missing from a cache. That proves nothing, a class may
    /// return shortly, and deleting would lose the address. The garbage collector handles deleted Gateways.
    fn may_still_be_needed(&self, gateway: &ObjectKey, service: &Service) -> bool {
        let caches = &self.routing;
        if gateway.name.is_empty() {
            let classes = caches.ingress_classes.list();
            return caches
                .ingresses
                .list()
                .iter()
                .any(|ingress| lacks_class(ingress, &classes));
        }
        let Some(gateway) = caches.gateways.get(gateway) else {
            return service.controller().is_some();
        };
        let class = ObjectKey::new("", gateway.spec.gateway_class_name.clone());
        gateway.metadata.deletion_timestamp.is_none() && caches.classes.get(&class).is_none()
    }

    /// The Service for Ingresses, TCP services and UDP services, if there are any.
    fn for_ingresses(&self, caches: &Caches) -> Option<DesiredGatewayService> {
        let mut ports = BTreeSet::from(INGRESS_PORTS);
        for (name, is_udp) in ingress_nginx::streams::CONFIG_MAPS {
            let cache = if is_udp {
                &caches.udp_services
            } else {
                &caches.tcp_services
            };
            let map = cache.get(&ObjectKey::new(INGRESS_SERVICE.0, name));
            for (key, value) in map.iter().flat_map(|map| map.data.iter().flatten()) {
                ports.extend(ingress_nginx::streams::parse(key, value, is_udp).map(|entry| (entry.port, is_udp)));
            }
        }
        let classes = self.routing.ingress_classes.list();
        let mut all = self.routing.ingresses.list().into_iter();
        (ports.len() > INGRESS_PORTS.len() || all.any(|ingress| is_served(&ingress, &classes))).then(|| {
            DesiredGatewayService {
                ports,
                is_direct: true,
                ..DesiredGatewayService::default()
            }
        })
    }
}

/// The keys of all Gateways, plus the key for all Ingresses.
fn all_keys(routing: &IngressCaches) -> Vec<ObjectKey> {
    let gateways = routing.gateways.list();
    let gateways = gateways.iter().map(|gateway| gateway.key());
    gateways.chain([ObjectKey::new(INGRESS_SERVICE.0, "")]).collect()
}

pub fn start(setup: &mut ControllerSetup) {
    let queue = setup.queue::<ObjectKey>("gateway-addresses");
    let client = setup.client.clone();
    let routing = setup.ingress_informers.caches();
    let [by_class, by_lease, by_pool] = [(); 3].map(|()| {
        let queue = queue.clone();
        let routing = routing.clone();
        move || all_keys(&routing).into_iter().for_each(|key| queue.add(key))
    });
    let [by_ingress, by_ingress_class, by_tcp, by_udp] = [(); 4].map(|()| {
        let queue = queue.clone();
        move || queue.add(ObjectKey::new(INGRESS_SERVICE.0, ""))
    });
    let by_gateway = queue.clone();
    let by_set = queue.clone();
    let following = &mut setup.ingress_informers;
    following.ingresses.on_event(move |_| by_ingress());
    following.ingress_classes.on_event(move |_| by_ingress_class());
    following.gateways.on_event(move |event| {
        let gateway = event.object();
        if event
            .previous()
            .is_some_and(|old| old.metadata.generation == gateway.metadata.generation)
        {
            by_gateway.add(gateway.key())
        } else {
            by_gateway.add_urgent(gateway.key())
        }
    });
    following.classes.on_event(move |_| by_class());
    following.sets.on_event(move |event| by_set.add(parent(event.object())));
    let observations = Arc::<Mutex<LeaseObservations>>::default();
    let hears = observations.clone();
    let leases = Informer::<Lease>::new(
        &client,
        &ListParams::namespace(INGRESS_SERVICE.0).labels(&format!("{GATEWAY_LEASE_LABEL}=true")),
    )
    .on_event(move |event| {
        let holder = |lease: &Lease| lease.spec.as_ref().and_then(|spec| spec.holder_identity.clone());
        let is_renewed = event
            .previous()
            .is_some_and(|before| holder(before) == holder(event.object()));
        let name = event.object().name();
        let last = match event {
            Event::Deleted(_) => hears.lock().remove(name).and(None),
            _ => hears.lock().insert(name.to_owned(), Instant::now()),
        };
        if !is_renewed || last.is_none_or(|at| at.elapsed() >= LEASE_TIMEOUT) {
            by_lease();
        }
    })
    .start(&setup.shutdown);
    let own = GatewayState {
        routing,
        leases,
        observations,
    };
    setup.informers.load_balancing.on_event(move |_| by_pool());
    setup.informers.tcp_services.on_event(move |_| by_tcp());
    setup.informers.udp_services.on_event(move |_| by_udp());
    let by_service: Queue<ObjectKey> = queue.clone();
    setup.informers.services.on_event(move |event| {
        let service = event.object();
        if let Some(gateway) = service.annotations().get(GATEWAY_ANNOTATION) {
            by_service.add(ObjectKey::new(service.namespace(), gateway.clone()));
        }
    });
    let events = setup.events("gateway-addresses-controller");
    setup.run("gateway-addresses", queue, 2, move |caches| {
        let assigner = Arc::new(GatewayAddressController {
            client,
            events,
            caches,
            own,
        });
        move |key| {
            let assigner = assigner.clone();
            async move { assigner.reconcile(&key).await }
        }
    });
}

struct GatewayAddressController {
    client: Client,
    events: EventRecorder,
    caches: Caches,
    own: GatewayState,
}

impl GatewayAddressController {
    /// Records an event for a rejected write, on the Gateway or on the Ingress Service itself.
    fn report(&self, wanted: &DesiredGatewayService, key: &ObjectKey, error: &client::Error) {
        if let Some((about, message)) = rejection_event(wanted, key, error) {
            self.events
                .event_about(about, EventType::Warning, "FailedService", message);
        }
    }

    async fn reconcile(&self, gateway: &ObjectKey) -> Result<Action, Error> {
        self.own.synced().await;
        let name = match gateway.name.as_str() {
            "" => INGRESS_SERVICE.1.to_owned(),
            name => service_name(name),
        };
        let key = ObjectKey::new(gateway.namespace.clone(), name);
        let has_pool = LoadBalancerSettings::from_caches(&self.caches).pool.is_some();
        let services = self.client.api::<Service>();
        let before = self.caches.services.get(&key);
        let wanted = match gateway.name.as_str() {
            "" => self.own.for_ingresses(&self.caches).filter(|_| has_pool),
            _ => self.own.desired_service(gateway, has_pool, before.as_deref()),
        };
        let Some(wanted) = wanted else {
            // Only Services created by this controller have this annotation.
            let managed = before.filter(|service| service.annotations().contains_key(GATEWAY_ANNOTATION));
            if let Some(service) = managed.filter(|service| !self.own.may_still_be_needed(gateway, service)) {
                let params = DeleteParams {
                    uid: service.metadata.uid.clone().unwrap_or_default(),
                    ..DeleteParams::default()
                };
                match services.delete(&key.namespace, &key.name, &params).await {
                    Err(error) if !error.is_not_found() => {
                        return Err(Error::client(format!("delete Service {key}"))(error));
                    }
                    _ => {}
                }
            }
            return Ok(Action::Done);
        };
        let after = service(&wanted, &key, before.as_deref());
        let written = match &before {
            None => match services.create(&after).await {
                Ok(managed) => managed,
                Err(error) => {
                    self.report(&wanted, &key, &error);
                    return handle_create_error(error, format!("create Service {key}"));
                }
            },
            Some(before) if is_same_service(before, &after) => after,
            Some(_) => services
                .update(&after)
                .await
                .inspect_err(|error| self.report(&wanted, &key, error))
                .map_err(Error::client(format!("update Service {key}")))?,
        };
        let slices = self.client.api::<EndpointSlice>();
        let nodes = live_gateways(&self.own.leases.list(), &self.own.observations.lock(), Instant::now());
        let name = format!("{}-nodes", key.name);
        let before = self
            .caches
            .endpoint_slices
            .get(&ObjectKey::new(key.namespace.clone(), name));
        let after = slice(&wanted, &written, &nodes, before.as_deref());
        let operation = || format!("write the endpoints of Service {key}");
        match &before {
            None => {
                if let Err(error) = slices.create(&after).await {
                    return handle_create_error(error, operation());
                }
            }
            Some(before) if is_same_slice(before, &after) => {}
            Some(_) => drop(slices.update(&after).await.map_err(Error::client(operation()))?),
        }
        Ok(Action::RequeueAfter(RESYNC_INTERVAL))
    }
}

/// The object and message of the event for a rejected Service write.
fn rejection_event(
    wanted: &DesiredGatewayService,
    key: &ObjectKey,
    error: &client::Error,
) -> Option<(ObjectReference, String)> {
    if !controller::budget::is_refusal(error) || error.is_namespace_terminating() {
        return None;
    }
    let owner = wanted.owner.as_ref();
    let about = ObjectReference {
        api_version: Some(owner.map_or("v1", |owner| &owner.api_version).to_owned()),
        kind: Some(owner.map_or("Service", |owner| &owner.kind).to_owned()),
        namespace: Some(key.namespace.clone()),
        name: Some(owner.map_or(&key.name, |owner| &owner.name).clone()),
        uid: owner.map(|owner| owner.uid.clone()),
        ..ObjectReference::default()
    };
    Some((
        about,
        format!("The API server rejected Service {key}, which provides the address: {error}"),
    ))
}

fn handle_create_error(error: client::Error, operation: String) -> Result<Action, Error> {
    match error {
        error if error.is_already_exists() => Ok(Action::RequeueAfter(CACHE_LAG_RETRY_INTERVAL)),
        // The Gateway is deleted with its namespace.
        error if error.is_namespace_terminating() => Ok(Action::Done),
        error => Err(Error::client(operation)(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_stored_service_without_labels_needs_no_update() {
        let wanted = DesiredGatewayService::default();
        let key = ObjectKey::new(INGRESS_SERVICE.0, INGRESS_SERVICE.1);
        let mut stored = service(&wanted, &key, None);
        stored.metadata.labels = None;
        assert!(is_same_service(&stored, &service(&wanted, &key, Some(&stored))));
        stored.spec.as_mut().unwrap().external_traffic_policy = Some("Cluster".into());
        assert!(!is_same_service(&stored, &service(&wanted, &key, Some(&stored))));
    }

    #[test]
    fn rejected_service_is_reported_on_its_gateway() {
        let owner = OwnerReference {
            kind: "Gateway".into(),
            name: "front".into(),
            ..OwnerReference::default()
        };
        let wanted = DesiredGatewayService {
            owner: Some(owner),
            ..DesiredGatewayService::default()
        };
        let key = ObjectKey::new("shop", "gateway-front");
        let quota = api::Error::forbidden(&api::GroupResource::new("", "services"), &key.name, "exceeded quota");
        let (about, message) = rejection_event(&wanted, &key, &quota.into()).unwrap();
        assert_eq!(
            (about.kind.as_deref(), about.name.as_deref()),
            (Some("Gateway"), Some("front"))
        );
        assert!(message.contains("exceeded quota"), "{message}");
        assert_eq!(
            rejection_event(&wanted, &key, &client::Error::Transport("reset".into())),
            None
        );
    }

    #[test]
    fn long_gateway_name_gets_valid_service_name() {
        assert_eq!(service_name("front"), "gateway-front");
        for long in ["a".repeat(253), format!("{}.b", "a".repeat(50)), "a.b".to_owned()] {
            let name = service_name(&long);
            assert!(name.len() <= 63 && !name.contains('.'), "{name}");
        }
        assert_ne!(service_name("a.b"), service_name("a-b"));
    }

    #[test]
    fn service_keeps_allocated_node_ports() {
        let wanted = DesiredGatewayService {
            gateway: "front".to_owned(),
            ports: [(80, false), (53, true)].into(),
            ..DesiredGatewayService::default()
        };
        let key = ObjectKey::new("shop", "gateway-front");
        let mut first = service(&wanted, &key, None);
        for (port, number) in first.spec.as_mut().unwrap().ports.iter_mut().flatten().zip(30_001..) {
            port.node_port = Some(number);
        }
        let more = DesiredGatewayService {
            ports: [(80, false), (443, false), (53, true)].into(),
            ..wanted.clone()
        };
        let second = service(&more, &key, Some(&first));
        let ports = second.spec.clone().unwrap().ports.unwrap();
        let seen: Vec<_> = ports.iter().map(|port| (port.port, port.node_port)).collect();
        assert_eq!(seen, [(53, Some(30_001)), (80, Some(30_002)), (443, None)]);
        assert!(is_same_service(&first, &service(&wanted, &key, Some(&first))));
        // A port without a node port yet has no endpoints.
        let nodes = [GatewayEndpoint {
            address: "10.0.0.1".to_owned(),
            node: "one".to_owned(),
        }];
        let generated = slice(&more, &second, &nodes.into(), None);
        let seen: Vec<_> = generated.ports.unwrap().into_iter().map(|port| port.port).collect();
        assert_eq!(seen, [Some(30_001), Some(30_002)]);
    }

    #[test]
    fn without_pool_service_is_created_only_when_needed() {
        let gateway = |spec, reason: &str| {
            let status = json!({"listeners": [{"conditions": [{"type": "Accepted", "reason": reason}]}]});
            let text = json!({"metadata": {"name": "front"}, "spec": spec, "status": status}).to_string();
            CustomObject::<GatewaySpec>::read(text.as_bytes()).unwrap()
        };
        let plain = gateway(json!({}), "Accepted");
        let displaced = gateway(json!({}), "PortUnavailable");
        let labelled = gateway(json!({"infrastructure": {"labels": {"team": "a"}}}), "Accepted");
        let key = ObjectKey::new("shop", "gateway-front");
        let mut outside = service(&DesiredGatewayService::default(), &key, None);
        outside.spec.as_mut().unwrap().health_check_node_port = Some(30_001);
        let wanted = DesiredGatewayService {
            is_inside: true,
            ..DesiredGatewayService::default()
        };
        let inside = service(&wanted, &key, Some(&outside));
        assert_eq!(inside.spec.as_ref().unwrap().health_check_node_port, None);
        let theirs = Service::default();
        let cases = [
            (&plain, None, false),
            (&displaced, None, true),
            (&labelled, None, true),
            (&plain, Some(&inside), true),
            (&plain, Some(&outside), false),
            (&displaced, Some(&outside), true),
            (&displaced, Some(&theirs), false),
        ];
        for (number, (gateway, before, expected)) in cases.into_iter().enumerate() {
            assert_eq!(needs_node_port_service(gateway, before), expected, "{number}");
        }
    }

    #[test]
    fn gateway_with_stale_lease_is_dropped_regardless_of_its_clock() {
        let lease = |name: &str, renewed: &str| {
            let spec = json!({"holderIdentity": "10.0.0.1,fd00::1", "renewTime": renewed});
            Arc::new(serde_json::from_value::<Lease>(json!({"metadata": {"name": name}, "spec": spec})).unwrap())
        };
        let leases = [
            lease("keelson-gateway-one", "2001-01-01T00:00:00.000000Z"),
            lease("keelson-gateway-two", "2099-01-01T00:00:00.000000Z"),
        ];
        let start = Instant::now();
        let observations = [
            ("keelson-gateway-one", start + LEASE_TIMEOUT / 2),
            ("keelson-gateway-two", start),
        ];
        let found = live_gateways(
            &leases,
            &observations.map(|(name, at)| (name.to_owned(), at)).into(),
            start + LEASE_TIMEOUT,
        );
        let found: Vec<_> = found
            .iter()
            .map(|gateway| (gateway.node.as_str(), gateway.address.as_str()))
            .collect();
        assert_eq!(found, [("one", "10.0.0.1"), ("one", "fd00::1")]);
    }

    #[test]
    fn removed_infrastructure_metadata_leaves_the_service() {
        let wanted = |name: &str| DesiredGatewayService {
            labels: [(name.to_owned(), "1".to_owned())].into(),
            annotations: [(name.to_owned(), "1".to_owned())].into(),
            ..DesiredGatewayService::default()
        };
        let key = ObjectKey::new("shop", "gateway-front");
        let mut first = service(&wanted("old"), &key, None);
        first
            .metadata
            .labels
            .as_mut()
            .unwrap()
            .insert("foreign".to_owned(), "1".to_owned());
        let second = service(&wanted("new"), &key, Some(&first));
        assert_eq!(Vec::from_iter(second.labels().keys()), ["foreign", "new"]);
        assert!(!second.annotations().contains_key("old"));
        assert!(is_same_service(&second, &service(&wanted("new"), &key, Some(&second))));
    }
}
