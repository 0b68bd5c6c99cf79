//! Endpoints controller: the legacy form of [`super::endpointslice`], one object per Service.
//!
//! Covers only the Service's first IP family, only pods that are not terminating, and at most 1000 addresses.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use api::core::v1::{EndpointAddress, EndpointPort, EndpointSubset, Endpoints, Service};
use api::meta::ObjectMeta;
use api::{Object, ObjectKey};
use client::{Cache, Client, DeleteParams, Event, EventRecorder};
use controller::{Action, Error};
use parking_lot::Mutex;

use super::admitted_labels::AdmittedLabels;
use super::endpoint_budget::{self, NamespaceUsage};
use super::service_pods::{self, HEADLESS, NamedTargets, TRIGGER_TIME};
use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::setup::ControllerSetup;
use kube_controller_manager_shared::{pods, semantic};

const MAX_ADDRESSES: usize = 1000;
const OVER_CAPACITY: &str = "endpoints.kubernetes.io/over-capacity";
const TRUNCATED_CONDITION: &str = "EndpointsTruncated";
/// Marks an object that this controller created and may delete with its Service.
pub(crate) const MANAGED_BY: &str = "endpoints.kubernetes.io/managed-by";
/// The value of [`MANAGED_BY`].
pub(crate) const MANAGER: &str = "endpoint-controller";

pub(crate) struct EndpointsState<'a> {
    /// `None` if the Service does not exist.
    pub service: Option<&'a Service>,
    /// Whether the Service's deletion was observed.
    pub deleted: bool,
    /// The pods that the Service selects.
    pub pods: &'a [Arc<CachedPod>],
    /// The Endpoints object with the Service's name.
    pub endpoints: Option<&'a Endpoints>,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum EndpointsChange {
    Create(Box<Endpoints>),
    Update(Box<Endpoints>),
    Delete,
}

/// The change that brings the object in line with the pods.
pub(crate) fn plan(observed: &EndpointsState<'_>) -> Option<EndpointsChange> {
    let Some(service) = observed.service else {
        let ours = observed
            .endpoints?
            .labels()
            .get(MANAGED_BY)
            .is_some_and(|manager| manager == MANAGER);
        // Delete it regardless of its author, or the next Service with this name would send traffic there. Endpoints
        // that never had a Service may be waiting for one.
        return (ours || observed.deleted).then_some(EndpointsChange::Delete);
    };
    service_pods::selector(service)?;
    let before = observed.endpoints.cloned().unwrap_or_default();
    let mut after = before.clone();
    after.metadata = ObjectMeta {
        name: Some(service.name().to_owned()),
        namespace: Some(service.namespace().to_owned()),
        ..after.metadata
    };
    after.metadata.labels = Some(labels(service));
    let (subsets, truncated) = subsets(service, observed.pods);
    after.subsets = Some(subsets);
    let annotations = after.metadata.annotations.get_or_insert_default();
    if truncated {
        annotations.insert(OVER_CAPACITY.into(), "truncated".into());
    } else {
        annotations.remove(OVER_CAPACITY);
    }
    if observed.endpoints.is_some() && semantic::equal(&before, &after) {
        return None;
    }
    if let Some(time) = service_pods::trigger_time(service, observed.pods.iter().map(|pod| &**pod)) {
        after
            .metadata
            .annotations
            .get_or_insert_default()
            .insert(TRIGGER_TIME.into(), time);
    }
    let change = if observed.endpoints.is_some() {
        EndpointsChange::Update
    } else {
        EndpointsChange::Create
    };
    Some(change(Box::new(after)))
}

fn labels(service: &Service) -> BTreeMap<String, String> {
    let mut labels = service.labels().clone();
    labels.remove(HEADLESS);
    if service_pods::is_headless(service) {
        labels.insert(HEADLESS.into(), String::new());
    }
    labels.insert(MANAGED_BY.into(), MANAGER.into());
    labels
}

/// Fields are in upstream's subset sort order.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct SubsetPort {
    name: String,
    protocol: String,
    port: i32,
    app_protocol: Option<String>,
}

/// Groups addresses with the same ports into subsets. A pod appears once per subset, as ready or not ready.
fn subsets(service: &Service, pods: &[Arc<CachedPod>]) -> (Vec<EndpointSubset>, bool) {
    let spec = service.spec.clone().unwrap_or_default();
    let ipv6 = spec
        .ip_families
        .iter()
        .flatten()
        .next()
        .is_some_and(|family| family == "IPv6");
    let early = service_pods::publishes_not_ready(service);
    let targets = NamedTargets::new(service);
    let mut groups = HashMap::new();
    for pod in pods {
        if pods::is_terminated(pod) || (pod.is_deleting() && !early) {
            continue;
        }
        let Some(ip) = service_pods::addresses(pod, ipv6).into_iter().next() else {
            continue;
        };
        let ports = spec.ports.iter().flatten().filter_map(|port| {
            Some(SubsetPort {
                name: port.name.clone().unwrap_or_default(),
                protocol: port.protocol.clone().unwrap_or_else(|| "TCP".into()),
                port: service_pods::target_port(pod, port)?,
                app_protocol: port.app_protocol.clone(),
            })
        });
        let (ports, addresses) = groups
            .entry(targets.of_pod(pod))
            .or_insert_with(|| (BTreeSet::from_iter(ports), Vec::new()));
        if ports.is_empty() && !(service_pods::is_headless(service) && spec.ports.iter().flatten().next().is_none()) {
            continue;
        }
        let address = EndpointAddress {
            ip,
            hostname: service_pods::hostname(pod, service),
            node_name: Some(pods::node(pod).to_owned()).filter(|node| !node.is_empty()),
            target_ref: Some(service_pods::reference(pod)),
        };
        addresses.push((address, early || pods::is_ready(pod)));
    }
    let groups: BTreeMap<_, _> = groups
        .into_values()
        .filter(|(_, addresses)| !addresses.is_empty())
        .collect();
    let total: usize = groups.values().map(Vec::len).sum();
    let mut capacity = MAX_ADDRESSES;
    let subset = |(ports, mut addresses): (BTreeSet<SubsetPort>, Vec<(EndpointAddress, bool)>)| {
        // Truncate not-ready addresses first.
        addresses
            .sort_by(|(left, left_ready), (right, right_ready)| (right_ready, &left.ip).cmp(&(left_ready, &right.ip)));
        addresses.truncate(capacity);
        capacity -= addresses.len();
        let (ready, not_ready): (Vec<_>, Vec<_>) = addresses.into_iter().partition(|(_, ready)| *ready);
        let list = |addresses: Vec<(EndpointAddress, bool)>| {
            Some(addresses.into_iter().map(|(address, _)| address).collect::<Vec<_>>()).filter(|list| !list.is_empty())
        };
        EndpointSubset {
            addresses: list(ready),
            not_ready_addresses: list(not_ready),
            ports: Some(ports.into_iter().map(endpoint_port).collect()),
        }
    };
    (groups.into_iter().map(subset).collect(), total > MAX_ADDRESSES)
}

fn endpoint_port(port: SubsetPort) -> EndpointPort {
    EndpointPort {
        name: Some(port.name).filter(|name| !name.is_empty()),
        port: port.port,
        protocol: Some(port.protocol),
        app_protocol: port.app_protocol,
    }
}

pub fn start(setup: &mut ControllerSetup, workers: usize) {
    let queue = setup.queue("endpoint");
    let handler_queue = queue.clone();
    setup
        .informers
        .endpoints
        .on_event(move |event| handler_queue.add(event.object().key()));
    let admitted = AdmittedLabels::tracking(&mut setup.informers.endpoints);
    let deleted = Arc::new(Mutex::new(HashSet::new()));
    let handler_deleted = deleted.clone();
    setup.informers.services.on_event(move |event| {
        let key = event.object().key();
        match event {
            Event::Deleted(_) => handler_deleted.lock().insert(key),
            _ => handler_deleted.lock().remove(&key),
        };
    });
    service_pods::register_handlers(&mut setup.informers, &queue);
    let usage = NamespaceUsage::tracking(&mut setup.informers.endpoints, endpoint_budget::endpoints_cost);
    let events = setup.events("endpoint-controller");
    let client = setup.client.clone();
    setup.run("endpoint", queue, workers, move |caches| {
        let controller = Arc::new(EndpointsController {
            client,
            services: caches.services,
            pods: caches.pods,
            endpoints: caches.endpoints,
            deleted,
            admitted,
            usage,
            events,
        });
        move |key| {
            let controller = controller.clone();
            async move { controller.reconcile(key).await }
        }
    });
}

struct EndpointsController {
    client: Client,
    services: Cache<Service>,
    pods: Cache<CachedPod>,
    endpoints: Cache<Endpoints>,
    /// Deleted Services whose Endpoints may still exist.
    deleted: Arc<Mutex<HashSet<ObjectKey>>>,
    admitted: AdmittedLabels,
    usage: Arc<NamespaceUsage<Endpoints>>,
    events: EventRecorder,
}

impl EndpointsController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Action, Error> {
        let service = self.services.get(&key);
        let mut pods = service
            .as_ref()
            .map(|service| service_pods::selected(&self.pods, service))
            .unwrap_or_default();
        let endpoints = self.endpoints.get(&key);
        let allowance = self.usage.allowance(&key.namespace, endpoints.as_slice());
        let is_truncated = service
            .as_deref()
            .is_some_and(|service| allowance.truncate(service, &mut pods));
        let observed = EndpointsState {
            service: service.as_deref(),
            deleted: self.deleted.lock().contains(&key),
            pods: &pods,
            endpoints: endpoints.as_deref(),
        };
        self.apply(&key, plan(&observed), endpoints.as_deref()).await?;
        endpoint_budget::write_condition(&self.client, service.as_deref(), TRUNCATED_CONDITION, is_truncated).await?;
        Ok(service.map_or(Action::Done, |service| {
            endpoint_budget::report(&self.events, &*service, is_truncated)
        }))
    }

    async fn apply(
        &self,
        key: &ObjectKey,
        change: Option<EndpointsChange>,
        endpoints: Option<&Endpoints>,
    ) -> Result<(), Error> {
        let api = self.client.api::<Endpoints>();
        let outcome = match change {
            None => {
                self.deleted.lock().remove(key);
                return Ok(());
            }
            Some(EndpointsChange::Create(object)) => api
                .create(&object)
                .await
                .map(|stored| self.admitted.record(&*object, &stored)),
            Some(EndpointsChange::Update(object)) => {
                if endpoints.is_some_and(|current| self.admitted.is_futile(current, &object)) {
                    return Ok(());
                }
                api.update(&object)
                    .await
                    .map(|stored| self.admitted.record(&*object, &stored))
            }
            Some(EndpointsChange::Delete) => {
                // It may have been rewritten for a new Service with this name.
                let how = endpoints.map(DeleteParams::unchanged).unwrap_or_default();
                api.delete(&key.namespace, &key.name, &how).await
            }
        };
        match outcome {
            Ok(()) => Ok(()),
            // A create repeated because of a stale cache ends here; the cache's event requeues the key.
            Err(error) if error.is_already_exists() || error.is_not_found() || error.is_namespace_terminating() => {
                Ok(())
            }
            Err(error) => Err(Error::client(format!("write Endpoints {key}"))(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::service_pods::testing::service;
    use super::*;
    use api::core::v1::Pod;
    use kube_controller_manager_shared::testing::backend;
    use kube_controller_manager_shared::testing::{cached, deleting};

    fn planned(service: &Service, pods: &[Pod], endpoints: Option<&Endpoints>) -> Option<EndpointsChange> {
        let pods: Vec<_> = pods.iter().map(cached).collect();
        plan(&EndpointsState {
            service: Some(service),
            deleted: false,
            pods: &pods,
            endpoints,
        })
    }

    fn created(service: &Service, pods: &[Pod]) -> Endpoints {
        match planned(service, pods, None) {
            Some(EndpointsChange::Create(endpoints)) => *endpoints,
            other => panic!("{other:?}"),
        }
    }

    fn ips(addresses: &Option<Vec<EndpointAddress>>) -> Vec<&str> {
        addresses.iter().flatten().map(|address| address.ip.as_str()).collect()
    }

    #[test]
    fn ready_and_not_ready_pods_share_one_subset() {
        let pods = [
            backend("b", "10.244.0.3", true),
            backend("a", "10.244.0.2", true),
            backend("c", "10.244.0.4", false),
        ];
        let endpoints = created(&service(), &pods);
        assert_eq!(endpoints.labels()[MANAGED_BY], MANAGER);
        let subsets = endpoints.subsets.as_deref().unwrap();
        assert_eq!(subsets.len(), 1);
        assert_eq!(ips(&subsets[0].addresses), ["10.244.0.2", "10.244.0.3"]);
        assert_eq!(ips(&subsets[0].not_ready_addresses), ["10.244.0.4"]);
        assert_eq!(subsets[0].ports.as_ref().unwrap()[0].port, 8080);
        assert_eq!(
            planned(&service(), &pods, Some(&endpoints)),
            None,
            "a second pass has nothing to do"
        );
    }

    #[test]
    fn terminating_pod_is_dropped_unless_publishing_not_ready() {
        let pods = [deleting(backend("a", "10.244.0.2", true))];
        assert_eq!(created(&service(), &pods).subsets.unwrap(), []);
        let mut early = service();
        early.spec.as_mut().unwrap().publish_not_ready_addresses = Some(true);
        assert_eq!(
            ips(&created(&early, &pods).subsets.unwrap()[0].addresses),
            ["10.244.0.2"]
        );
    }

    #[test]
    fn excess_addresses_are_truncated_and_annotated() {
        let ip = |n: usize| format!("10.244.{}.{}", n / 250, n % 250);
        let mut pods: Vec<_> = (0..1000).map(|n| backend(&format!("p{n}"), &ip(n), true)).collect();
        assert!(!created(&service(), &pods).annotations().contains_key(OVER_CAPACITY));
        pods.insert(0, backend("unready", "10.0.0.1", false));
        let endpoints = created(&service(), &pods);
        assert_eq!(endpoints.annotations()[OVER_CAPACITY], "truncated");
        assert_eq!(endpoints.subsets.unwrap()[0].not_ready_addresses, None);
    }

    #[test]
    fn endpoints_are_deleted_with_their_service() {
        let ours = created(&service(), &[]);
        let manual = Endpoints::default();
        for (deleted, endpoints, expected) in [
            (false, Some(&ours), Some(EndpointsChange::Delete)),
            (false, Some(&manual), None),
            (true, Some(&manual), Some(EndpointsChange::Delete)),
            (true, None, None),
        ] {
            assert_eq!(
                plan(&EndpointsState {
                    service: None,
                    deleted,
                    pods: &[],
                    endpoints
                }),
                expected
            );
        }
    }

    #[test]
    fn endpoints_of_selectorless_service_are_left_alone() {
        let mut manual = service();
        manual.spec.as_mut().unwrap().selector = None;
        assert_eq!(planned(&manual, &[backend("a", "10.244.0.2", true)], None), None);
    }
}
