//! Assigns each LoadBalancer Service an address from the cluster's pool, the `services` key of the ConfigMap
//! `kube-system/load-balancing`. kube-proxy decides which node announces the address.
//!
//! Without a pool the controller does nothing, so that another load balancer can be used. Services with an address from
//! the pool are annotated.

mod pool;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use api::core::v1::{ConfigMap, LoadBalancerIngress, LoadBalancerStatus, Node, Service};
use api::{Object, ObjectKey};
use client::{Client, Event, EventRecorder, EventType, ListParams};
use controller::{Action, Error};
use keelson_api::names::POOL_ANNOTATION;

use super::service_pods::enqueue_service;
use kube_controller_manager_shared::setup::{Caches, ControllerSetup};
use pool::AddressPool;

/// Upstream's finalizer: keeps the Service until its address is released.
const FINALIZER: &str = "service.kubernetes.io/load-balancer-cleanup";
/// Selects this pool when another load balancer handles the Services without a class.
const LOAD_BALANCER_CLASS: &str = "keelson.dev/load-balancer";
const SETTINGS_CONFIG_MAP: (&str, &str) = ("kube-system", "load-balancing");

/// The operator's load balancer settings.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LoadBalancerSettings {
    /// `None` if no pool is configured.
    pub pool: Option<Result<AddressPool, String>>,
    /// The API's virtual IP, which no Service may get.
    pub api: Option<IpAddr>,
}

impl LoadBalancerSettings {
    pub fn from_caches(caches: &Caches) -> Self {
        let (namespace, name) = SETTINGS_CONFIG_MAP;
        Self::read(caches.load_balancing.get(&ObjectKey::new(namespace, name)).as_deref())
    }

    fn read(settings: Option<&ConfigMap>) -> Self {
        let data = settings.and_then(|settings| settings.data.as_ref());
        let text = |key| data.and_then(|data| data.get(key)).map(|text| text.trim());
        let (namespace, name) = SETTINGS_CONFIG_MAP;
        let wrong = |error| format!("ConfigMap {namespace}/{name}: services: {error}");
        Self {
            pool: text("services").map(|text| text.parse().map_err(wrong)),
            api: text("api").and_then(|text| text.parse().ok()),
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum LoadBalancerChange {
    /// Write metadata and status with the assigned addresses.
    Assign(Box<Service>),
    /// Write metadata and status without the pool's addresses.
    Release(Box<Service>),
    /// No address can be assigned; the reason is recorded as an event.
    Wait(String),
}

fn wants_load_balancer(service: &Service) -> bool {
    let Some(spec) = &service.spec else { return false };
    let is_our_class = spec
        .load_balancer_class
        .as_deref()
        .is_none_or(|class| class == LOAD_BALANCER_CLASS);
    spec.type_.as_deref() == Some("LoadBalancer") && is_our_class
}

fn has_pool_address(service: &Service) -> bool {
    service.annotations().contains_key(POOL_ANNOTATION)
}

fn addresses(service: &Service) -> Vec<IpAddr> {
    let status = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    let ingress = status
        .and_then(|balancer| balancer.ingress.as_ref())
        .into_iter()
        .flatten();
    ingress
        .filter_map(|ingress| ingress.ip.as_ref()?.parse().ok())
        .collect()
}

/// A Service's load balancer addresses and external IPs.
fn used_addresses(service: &Service) -> impl Iterator<Item = IpAddr> {
    let external = service.spec.iter().flat_map(|spec| spec.external_ips.iter().flatten());
    addresses(service)
        .into_iter()
        .chain(external.filter_map(|ip| ip.parse().ok()))
}

/// The addresses that this Service cannot get, each with whether it must give the address up if it already has it.
fn unavailable_addresses(
    service: &Service,
    services: &[Arc<Service>],
    nodes: &[Arc<Node>],
    api: Option<IpAddr>,
) -> BTreeMap<IpAddr, bool> {
    let age = |service: &Service| {
        (
            service.metadata.creation_timestamp.clone().map(|at| at.0),
            service.key(),
        )
    };
    let mut taken = BTreeMap::new();
    for other in services.iter().filter(|other| other.key() != service.key()) {
        for address in used_addresses(other) {
            *taken.entry(address).or_default() |= age(other) < age(service);
        }
    }
    taken.extend(node_addresses(nodes).chain(api).map(|address| (address, true)));
    taken
}

fn node_addresses(nodes: &[Arc<Node>]) -> impl Iterator<Item = IpAddr> {
    let statuses = nodes.iter().flat_map(|node| node.status.iter());
    let addresses = statuses.flat_map(|status| status.addresses.iter().flatten());
    addresses.filter_map(|address| address.address.parse().ok())
}

/// `taken` has all other addresses in the cluster, as computed by [`unavailable_addresses`].
pub(crate) fn plan(
    service: &Service,
    settings: &LoadBalancerSettings,
    taken: &BTreeMap<IpAddr, bool>,
) -> Option<LoadBalancerChange> {
    let pool = settings
        .pool
        .as_ref()
        .filter(|_| wants_load_balancer(service) && !service.is_deleting());
    let Some(pool) = pool else {
        return has_pool_address(service).then(|| LoadBalancerChange::Release(Box::new(released(service))));
    };
    let present = addresses(service);
    if !has_pool_address(service) && !present.is_empty() {
        return None;
    }
    let chosen = match pool {
        Ok(pool) => choose_addresses(service, pool, &present, taken),
        Err(error) => Err(error.clone()),
    };
    match chosen {
        Err(why) => Some(LoadBalancerChange::Wait(why)),
        Ok(chosen) if chosen == present && has_pool_address(service) => None,
        Ok(chosen) => Some(LoadBalancerChange::Assign(Box::new(assigned(service, &chosen)))),
    }
}

fn choose_addresses(
    service: &Service,
    pool: &AddressPool,
    present: &[IpAddr],
    taken: &BTreeMap<IpAddr, bool>,
) -> Result<Vec<IpAddr>, String> {
    let Some(spec) = &service.spec else {
        return Ok(Vec::new());
    };
    let requested = spec.load_balancer_ip.as_deref().filter(|text| !text.is_empty());
    let requested: Option<IpAddr> = match requested.map(str::parse) {
        Some(Err(_)) => return Err("spec.loadBalancerIP is not a valid IP address".to_owned()),
        Some(Ok(address)) => Some(address),
        None => None,
    };
    let in_use: BTreeSet<IpAddr> = taken.keys().copied().collect();
    let mut chosen = Vec::new();
    for (index, family) in spec.ip_families.iter().flatten().enumerate() {
        let is_ipv6 = family == "IPv6";
        if let Some(address) = requested.filter(|address| address.is_ipv6() == is_ipv6) {
            if !pool.contains(address) {
                return Err(format!(
                    "spec.loadBalancerIP {address} is not in the pool; {}",
                    add_addresses_hint()
                ));
            }
            if in_use.contains(&address) {
                return Err(format!("spec.loadBalancerIP {address} is in use"));
            }
            chosen.push(address);
            continue;
        }
        let stays = |address: &&IpAddr| {
            address.is_ipv6() == is_ipv6 && pool.contains(**address) && taken.get(*address) != Some(&true)
        };
        let kept = present.iter().find(stays).copied();
        match kept.or_else(|| pool.first_free(is_ipv6, &in_use)) {
            Some(address) => chosen.push(address),
            None if index > 0 && spec.ip_family_policy.as_deref() == Some("PreferDualStack") => (),
            None if pool.has_family(is_ipv6) => {
                return Err(format!(
                    "every {family} address of the pool is in use; {}",
                    add_addresses_hint()
                ));
            }
            None => return Err(format!("the pool has no {family} addresses; {}", add_addresses_hint())),
        }
    }
    match requested {
        Some(address) if !chosen.contains(&address) => Err(format!(
            "spec.loadBalancerIP {address} does not match the Service's IP families"
        )),
        _ => Ok(chosen),
    }
}

fn add_addresses_hint() -> String {
    let (namespace, name) = SETTINGS_CONFIG_MAP;
    format!("add addresses with: kubectl edit configmap -n {namespace} {name}")
}

fn assigned(service: &Service, addresses: &[IpAddr]) -> Service {
    let mut service = service.clone();
    let finalizers = service.metadata.finalizers.get_or_insert_default();
    if !finalizers.iter().any(|finalizer| finalizer == FINALIZER) {
        finalizers.push(FINALIZER.to_owned());
    }
    let annotations = service.metadata.annotations.get_or_insert_default();
    annotations.insert(POOL_ANNOTATION.to_owned(), SETTINGS_CONFIG_MAP.1.to_owned());
    let ingress = |address: &IpAddr| LoadBalancerIngress {
        ip: Some(address.to_string()),
        ip_mode: Some("VIP".to_owned()),
        ..LoadBalancerIngress::default()
    };
    service.status.get_or_insert_default().load_balancer = Some(LoadBalancerStatus {
        ingress: Some(addresses.iter().map(ingress).collect()),
    });
    service
}

fn released(service: &Service) -> Service {
    let mut service = service.clone();
    if let Some(finalizers) = &mut service.metadata.finalizers {
        finalizers.retain(|finalizer| finalizer != FINALIZER);
    }
    if let Some(annotations) = &mut service.metadata.annotations {
        annotations.remove(POOL_ANNOTATION);
    }
    service.status.get_or_insert_default().load_balancer = Some(LoadBalancerStatus::default());
    service
}

/// Whether a Service has stopped using an address of the pool.
fn frees_pool_address(event: &Event<Service>, settings: impl FnOnce() -> LoadBalancerSettings) -> bool {
    let mut freed: BTreeSet<IpAddr> = event
        .previous()
        .into_iter()
        .flat_map(|old| used_addresses(old))
        .collect();
    if let Event::Updated { new, .. } = event {
        for address in used_addresses(new) {
            freed.remove(&address);
        }
    }
    !freed.is_empty()
        && matches!(settings().pool, Some(Ok(pool)) if freed.iter().any(|address| pool.contains(*address)))
}

pub fn start(setup: &mut ControllerSetup) {
    let queue = setup.queue::<ObjectKey>("service-lb");
    let changed = queue.clone();
    let late = setup.informers.services.lazy_cache();
    let config_maps = setup.informers.load_balancing.lazy_cache();
    setup.informers.services.on_event(move |event| {
        let service = event.object();
        if wants_load_balancer(service) || has_pool_address(service) {
            enqueue_service(event, &changed);
        }
        // A released address may go to a waiting Service. Each attempt that fails records an event.
        let settings = || {
            let (namespace, name) = SETTINGS_CONFIG_MAP;
            LoadBalancerSettings::read(config_maps.get(&ObjectKey::new(namespace, name)).as_deref())
        };
        if frees_pool_address(event, settings) {
            let waits = |other: &Arc<Service>| wants_load_balancer(other) && addresses(other).is_empty();
            late.list()
                .into_iter()
                .filter(waits)
                .for_each(|other| changed.add(other.key()));
        }
    });
    let all = queue.clone();
    let late = setup.informers.services.lazy_cache();
    setup.informers.load_balancing.on_event(move |_| {
        let concerned = |service: &Arc<Service>| wants_load_balancer(service) || has_pool_address(service);
        late.list()
            .into_iter()
            .filter(concerned)
            .for_each(|service| all.add_urgent(service.key()));
    });
    let client = setup.client.clone();
    let events = setup.events("service-controller");
    // One worker, so that no two Services get the same address.
    setup.run("service-lb", queue, 1, move |caches| {
        let assigner = Arc::new(ServiceLbController { client, events, caches });
        move |key| {
            let assigner = assigner.clone();
            async move { assigner.reconcile(key).await }
        }
    });
}

struct ServiceLbController {
    client: Client,
    events: EventRecorder,
    caches: Caches,
}

impl ServiceLbController {
    fn plan(&self, service: &Service, services: &[Arc<Service>]) -> Option<LoadBalancerChange> {
        let settings = LoadBalancerSettings::from_caches(&self.caches);
        let nodes = self.caches.nodes.list();
        let mut taken = unavailable_addresses(service, services, &nodes, settings.api);
        if let Some(Ok(pool)) = &settings.pool {
            // They are only suspect, so a Service may keep one or ask for one.
            let requested = service
                .spec
                .as_ref()
                .and_then(|spec| spec.load_balancer_ip.as_ref()?.parse().ok());
            let boundaries = pool.link_boundaries(&Vec::from_iter(node_addresses(&nodes)));
            for address in boundaries.into_iter().filter(|address| Some(*address) != requested) {
                taken.entry(address).or_insert(false);
            }
        }
        plan(service, &settings, &taken)
    }

    async fn reconcile(&self, key: ObjectKey) -> Result<Action, Error> {
        let Some(service) = self.caches.services.get(&key) else {
            return Ok(Action::Done);
        };
        if self.plan(&service, &self.caches.services.list()).is_none() {
            return Ok(Action::Done);
        }
        // The cache may not show the most recent assignments yet.
        let api = self.client.api::<Service>();
        let listed = api
            .list(&ListParams::default())
            .await
            .map_err(Error::client("list services"))?;
        let services: Vec<Arc<Service>> = listed.items.into_iter().map(Arc::new).collect();
        let Some(service) = services.iter().find(|service| service.key() == key) else {
            return Ok(Action::Done);
        };
        let record_event = |kind, reason, message: &str| self.events.event(&**service, kind, reason, message);
        let operation = || format!("update the status of Service {key}");
        match self.plan(service, &services) {
            None => {}
            Some(LoadBalancerChange::Wait(why)) => {
                let message = format!("Error syncing load balancer: {why}");
                record_event(EventType::Warning, "SyncLoadBalancerFailed", &message);
            }
            Some(LoadBalancerChange::Assign(written)) => {
                record_event(EventType::Normal, "EnsuringLoadBalancer", "Ensuring load balancer");
                api.update_status(&written).await.map_err(Error::client(operation()))?;
                record_event(EventType::Normal, "EnsuredLoadBalancer", "Ensured load balancer");
            }
            Some(LoadBalancerChange::Release(written)) => {
                record_event(EventType::Normal, "DeletingLoadBalancer", "Deleting load balancer");
                api.update_status(&written).await.map_err(Error::client(operation()))?;
                record_event(EventType::Normal, "DeletedLoadBalancer", "Deleted load balancer");
            }
        }
        Ok(Action::Done)
    }
}

#[cfg(test)]
mod tests;
