//! EndpointSlice controller: the addresses behind each Service that has a selector.
//!
//! A slice holds at most 100 endpoints, which share one port list. An endpoint stays in its slice for its lifetime, so
//! a change to one pod rewrites one slice. Slices of deleted Services are left to the garbage collector.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use api::core::v1::{Node, Service};
use api::discovery::v1::{Endpoint, EndpointConditions, EndpointHints, EndpointPort, EndpointSlice, ForNode, ForZone};
use api::meta::ObjectMeta;
use api::{Object, ObjectKey};
use client::{Cache, Client, DeleteParams, Event, EventRecorder};
use controller::{Action, Error, Expectations};

use super::admitted_labels::AdmittedLabels;
use super::endpoint_budget::{self, NamespaceUsage};
use super::service_pods::{self, HEADLESS, NamedTargets, TRIGGER_TIME};
use super::topology_hints::{self, ZoneCpus};
use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::setup::{ControllerSetup, NODE, OWNER};
use kube_controller_manager_shared::{pods, semantic};

pub(super) const MAX_ENDPOINTS: usize = 100;
/// The label that ties a slice to its service.
pub(crate) const SERVICE_NAME: &str = "kubernetes.io/service-name";
const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
const MANAGER: &str = "endpointslice-controller.k8s.io";
const TRUNCATED_CONDITION: &str = "EndpointSlicesTruncated";
pub(super) const ZONE: &str = "topology.kubernetes.io/zone";

pub(crate) struct EndpointSliceState<'a> {
    /// The Service, which has a selector.
    pub service: &'a Service,
    /// The pods that the Service selects.
    pub pods: &'a [Arc<CachedPod>],
    /// The nodes of those pods, by name.
    pub nodes: &'a HashMap<String, Arc<Node>>,
    /// Empty unless the Service asks for topology-aware routing.
    pub zones: ZoneCpus,
    /// The slices of the service that this controller manages.
    pub slices: &'a [Arc<EndpointSlice>],
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum SliceChange {
    /// The API server generates the name.
    Create(Box<EndpointSlice>),
    Update(Box<EndpointSlice>),
    Delete(Arc<EndpointSlice>),
}

/// The minimal writes that bring the slices in line with the pods.
pub(crate) fn plan(observed: &EndpointSliceState<'_>) -> Vec<SliceChange> {
    let families = observed
        .service
        .spec
        .as_ref()
        .and_then(|spec| spec.ip_families.clone())
        .filter(|list| !list.is_empty());
    let families = families.unwrap_or_else(|| vec!["IPv4".into()]);
    let mut changes = Vec::new();
    for slice in observed.slices {
        if !slice.is_deleting() && !families.contains(&slice.address_type) {
            changes.push(SliceChange::Delete(slice.clone()));
        }
    }
    for family in &families {
        changes.extend(plan_family(observed, family));
    }
    // Deletions come last, so that the Service is never without endpoints.
    changes.sort_by_key(|change| matches!(change, SliceChange::Delete(_)));
    changes
}

type Ports = Vec<EndpointPort>;

/// A port list as a map key. It is sorted, because upstream's controller orders ports differently.
pub(super) type PortsKey = Vec<(Option<i32>, [Option<String>; 3])>;

pub(super) fn ports_key(ports: &[EndpointPort]) -> PortsKey {
    let key = |port: EndpointPort| (port.port, [port.name, port.protocol, port.app_protocol]);
    let mut keys: PortsKey = ports.iter().cloned().map(key).collect();
    keys.sort();
    keys
}

fn plan_family(observed: &EndpointSliceState<'_>, family: &str) -> Vec<SliceChange> {
    let mut groups = desired(observed, family);
    let slices = observed
        .slices
        .iter()
        .filter(|slice| slice.address_type == family && !slice.is_deleting());
    let mut existing: BTreeMap<PortsKey, Vec<Arc<EndpointSlice>>> = BTreeMap::new();
    for slice in slices {
        let key = ports_key(slice.ports.as_deref().unwrap_or_default());
        existing.entry(key).or_default().push(slice.clone());
    }
    if groups.is_empty() {
        // One empty slice shows that the Service was processed and has no endpoints.
        let kept = existing
            .values()
            .next()
            .and_then(|slices| slices[0].ports.clone())
            .unwrap_or_default();
        groups.push((kept, BTreeMap::new()));
    }
    let take_own = |(ports, _): &(Ports, _)| existing.remove(&ports_key(ports)).unwrap_or_default();
    let mut slices_by_group = Vec::from_iter(groups.iter().map(take_own));
    // A slice with outdated ports follows its endpoints, so that one write changes it and no endpoint has to move.
    if !existing.is_empty() {
        let mut group_by_address = HashMap::new();
        for (index, (_, endpoints)) in groups.iter().enumerate() {
            group_by_address.extend(endpoints.keys().map(|addresses| (addresses, index)));
        }
        for slice in existing.into_values().flatten() {
            let mut endpoints = slice.endpoints.iter().flatten();
            let index = endpoints.find_map(|endpoint| group_by_address.get(&endpoint.addresses).copied());
            slices_by_group[index.unwrap_or(0)].push(slice);
        }
    }
    let meta = SliceMetadata::new(observed);
    let mut changes = Vec::new();
    for ((ports, endpoints), slices) in groups.into_iter().zip(slices_by_group) {
        changes.extend(plan_group(&meta, family, &ports, endpoints, &slices));
    }
    changes
}

/// Whether a change is made although an earlier one failed. Stale endpoints must go, but the failed write may have been
/// the new place of those that are still wanted.
fn applies_after_failure(change: &SliceChange, pods: &[Arc<CachedPod>]) -> bool {
    let SliceChange::Delete(slice) = change else {
        return false;
    };
    let targets = slice.endpoints.iter().flatten();
    let uids: HashSet<&str> = targets
        .filter_map(|endpoint| endpoint.target_ref.as_ref()?.uid.as_deref())
        .collect();
    !pods
        .iter()
        .any(|pod| !pods::is_terminated(pod) && uids.contains(pod.uid()))
}

/// The desired endpoints, by port list and then by address. Pods whose named ports differ are in separate groups.
fn desired(observed: &EndpointSliceState<'_>, family: &str) -> Vec<(Ports, BTreeMap<Vec<String>, Endpoint>)> {
    let mut groups: Vec<(Ports, BTreeMap<Vec<String>, Endpoint>)> = Vec::new();
    let targets = NamedTargets::new(observed.service);
    let mut positions = HashMap::new();
    for pod in observed.pods.iter().filter(|pod| !pods::is_terminated(pod)) {
        let addresses = service_pods::addresses(pod, family == "IPv6");
        let Some(node) = observed.nodes.get(pods::node(pod)) else {
            continue;
        };
        if addresses.is_empty() {
            continue;
        }
        let endpoint = endpoint(observed.service, pod, node, addresses.clone());
        let position = *positions.entry(targets.of_pod(pod)).or_insert_with(|| {
            groups.push((ports(observed.service, pod), BTreeMap::new()));
            groups.len() - 1
        });
        groups[position].1.insert(addresses, endpoint);
    }
    let endpoints = groups.iter_mut().flat_map(|(_, endpoints)| endpoints.values_mut());
    topology_hints::assign(&observed.zones, endpoints.collect());
    groups
}

fn ports(service: &Service, pod: &CachedPod) -> Ports {
    let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    let resolved = ports.filter_map(|port| {
        Some(EndpointPort {
            name: Some(port.name.clone().unwrap_or_default()),
            port: Some(service_pods::target_port(pod, port)?),
            protocol: Some(port.protocol.clone().unwrap_or_else(|| "TCP".into())),
            app_protocol: port.app_protocol.clone(),
        })
    });
    resolved.collect()
}

fn endpoint(service: &Service, pod: &CachedPod, node: &Node, addresses: Vec<String>) -> Endpoint {
    let serving = pods::is_ready(pod);
    let terminating = pod.is_deleting();
    let ready = service_pods::publishes_not_ready(service) || (serving && !terminating);
    Endpoint {
        addresses,
        conditions: Some(EndpointConditions {
            ready: Some(ready),
            serving: Some(serving),
            terminating: Some(terminating),
        }),
        hostname: service_pods::hostname(pod, service),
        node_name: Some(node.name().to_owned()),
        zone: node.labels().get(ZONE).cloned(),
        target_ref: Some(service_pods::reference(pod)),
        hints: hints(service, node).filter(|_| ready && !topology_hints::is_requested(service)),
        ..Default::default()
    }
}

/// Topology hints for kube-proxy, if the Service prefers nearby endpoints.
fn hints(service: &Service, node: &Node) -> Option<EndpointHints> {
    let distribution = service.spec.as_ref()?.traffic_distribution.as_deref()?;
    let zone = node.labels().get(ZONE).map(|zone| vec![ForZone { name: zone.clone() }]);
    let name = node.name().to_owned();
    let hints = EndpointHints {
        for_zones: zone,
        for_nodes: (distribution == "PreferSameNode").then(|| vec![ForNode { name }]),
    };
    let is_near = ["PreferClose", "PreferSameZone", "PreferSameNode"].contains(&distribution);
    (is_near && hints != EndpointHints::default()).then_some(hints)
}

/// The metadata shared by all slices of a Service.
struct SliceMetadata<'a> {
    service: &'a Service,
    labels: BTreeMap<String, String>,
    trigger_time: Option<String>,
}

impl<'a> SliceMetadata<'a> {
    fn new(observed: &EndpointSliceState<'a>) -> SliceMetadata<'a> {
        let service = observed.service;
        let mut labels = service.labels().clone();
        // These labels are reserved for slices, so ignore them on the Service.
        labels.retain(|key, _| key != HEADLESS && key != SERVICE_NAME && key != MANAGED_BY);
        if service_pods::is_headless(service) {
            labels.insert(HEADLESS.into(), String::new());
        }
        labels.insert(SERVICE_NAME.into(), service.name().to_owned());
        labels.insert(MANAGED_BY.into(), MANAGER.into());
        let trigger_time = service_pods::trigger_time(service, observed.pods.iter().map(|pod| &**pod));
        SliceMetadata {
            service,
            labels,
            trigger_time,
        }
    }

    fn new_slice(&self, family: &str, ports: &Ports, endpoints: Vec<Endpoint>) -> EndpointSlice {
        EndpointSlice {
            metadata: ObjectMeta {
                generate_name: Some(format!("{}-", self.service.name())),
                namespace: Some(self.service.namespace().to_owned()),
                labels: Some(self.labels.clone()),
                annotations: self
                    .trigger_time
                    .clone()
                    .map(|time| [(TRIGGER_TIME.to_owned(), time)].into()),
                owner_references: Some(vec![self.service.owner_reference(true)]),
                ..Default::default()
            },
            address_type: family.to_owned(),
            endpoints: Some(endpoints),
            ports: Some(ports.clone()),
        }
    }

    /// The slice with these ports and endpoints, or `None` if unchanged.
    fn updated(&self, slice: &EndpointSlice, ports: &Ports, endpoints: Vec<Endpoint>) -> Option<EndpointSlice> {
        let mut updated = slice.clone();
        if ports_key(slice.ports.as_deref().unwrap_or_default()) != ports_key(ports) {
            updated.ports = Some(ports.clone());
        }
        updated.endpoints = Some(endpoints);
        updated.metadata.labels = Some(self.labels.clone());
        updated.metadata.owner_references = Some(vec![self.service.owner_reference(true)]);
        if semantic::equal(&updated, slice) {
            return None;
        }
        if let Some(time) = &self.trigger_time {
            updated
                .metadata
                .annotations
                .get_or_insert_default()
                .insert(TRIGGER_TIME.into(), time.clone());
        }
        Some(updated)
    }
}

/// Distributes the endpoints of one port list. Existing ones stay in place; new ones first fill slices that change
/// anyway, then a slice with capacity for all of them, then new slices.
fn plan_group(
    meta: &SliceMetadata<'_>,
    family: &str,
    ports: &Ports,
    mut wanted: BTreeMap<Vec<String>, Endpoint>,
    slices: &[Arc<EndpointSlice>],
) -> Vec<SliceChange> {
    let mut contents: Vec<(Arc<EndpointSlice>, Vec<Endpoint>)> = Vec::new();
    for slice in slices {
        let kept = slice.endpoints.iter().flatten().filter_map(|endpoint| {
            let same = wanted.get(&endpoint.addresses)?.target_ref == endpoint.target_ref;
            if same { wanted.remove(&endpoint.addresses) } else { None }
        });
        let kept: Vec<_> = kept.take(MAX_ENDPOINTS).collect();
        contents.push((slice.clone(), kept));
    }
    let mut fresh: Vec<Endpoint> = wanted.into_values().collect();
    for (slice, endpoints) in &mut contents {
        let changes = endpoints.is_empty() || meta.updated(slice, ports, endpoints.clone()).is_some();
        if changes {
            let capacity = (MAX_ENDPOINTS - endpoints.len()).min(fresh.len());
            endpoints.extend(fresh.drain(..capacity));
        }
    }
    let with_room = contents
        .iter_mut()
        .filter(|(_, endpoints)| MAX_ENDPOINTS - endpoints.len() >= fresh.len());
    if let Some((_, fullest)) = with_room.max_by_key(|(_, endpoints)| endpoints.len()) {
        fullest.append(&mut fresh);
    }
    let mut changes: Vec<_> = fresh
        .chunks(MAX_ENDPOINTS)
        .map(|chunk| SliceChange::Create(Box::new(meta.new_slice(family, ports, chunk.to_vec()))))
        .collect();
    if contents.is_empty() && changes.is_empty() {
        changes.push(SliceChange::Create(Box::new(meta.new_slice(family, ports, Vec::new()))));
    }
    let mut left = contents.len() + changes.len();
    for (slice, endpoints) in contents {
        if endpoints.is_empty() && left > 1 {
            left -= 1;
            changes.push(SliceChange::Delete(slice));
        } else if let Some(updated) = meta.updated(&slice, ports, endpoints) {
            changes.push(SliceChange::Update(Box::new(updated)));
        }
    }
    changes
}

pub fn start(setup: &mut ControllerSetup, workers: usize) {
    let queue = setup.queue("endpoint_slice");
    service_pods::register_handlers(&mut setup.informers, &queue);
    let handler_queue = queue.clone();
    setup.informers.endpoint_slices.on_event(move |event| {
        let slice = event.object();
        if let Some(service) = slice.labels().get(SERVICE_NAME).filter(|_| is_managed(slice)) {
            handler_queue.add(ObjectKey::new(slice.namespace(), service.clone()));
        }
    });
    let handler_queue = queue.clone();
    let pods = setup.informers.pods.lazy_cache();
    let services = setup.informers.services.lazy_cache();
    setup.informers.nodes.on_event(move |event| {
        if !matches!(event, Event::Updated { old, new } if topology_hints::weight(old) == topology_hints::weight(new)) {
            let concerned = services
                .list()
                .into_iter()
                .filter(|service| topology_hints::is_requested(service));
            concerned.for_each(|service| handler_queue.add(service.key()));
        }
        // A pod may be cached before its node, and a zone label may be added late.
        let zone = |node: &Node| node.labels().get(ZONE).cloned();
        if !matches!(event, Event::Updated { old, new } if zone(old) == zone(new)) {
            let namespaces: std::collections::BTreeSet<_> = pods
                .by_index(NODE, event.object().name())
                .iter()
                .map(|pod| pod.namespace().to_owned())
                .collect();
            let concerned = services
                .list()
                .into_iter()
                .filter(|service| namespaces.contains(service.namespace()));
            concerned.for_each(|service| handler_queue.add(service.key()));
        }
    });
    let admitted = AdmittedLabels::tracking(&mut setup.informers.endpoint_slices);
    let usage = NamespaceUsage::tracking(&mut setup.informers.endpoint_slices, endpoint_budget::slice_cost);
    let events = setup.events("endpoint-slice-controller");
    let client = setup.client.clone();
    setup.run("endpoint_slice", queue, workers, move |caches| {
        let slices = Arc::new(EndpointSliceController {
            client,
            services: caches.services,
            pods: caches.pods,
            nodes: caches.nodes,
            slices: caches.endpoint_slices,
            writes: Expectations::new(),
            admitted,
            usage,
            events,
        });
        move |key| {
            let slices = slices.clone();
            async move { slices.reconcile(key).await }
        }
    });
}

fn is_managed(slice: &EndpointSlice) -> bool {
    slice.labels().get(MANAGED_BY).is_some_and(|manager| manager == MANAGER)
}

struct EndpointSliceController {
    client: Client,
    services: Cache<Service>,
    pods: Cache<CachedPod>,
    nodes: Cache<Node>,
    slices: Cache<EndpointSlice>,
    /// Slice names are generated, so a repeated create would not conflict.
    writes: Expectations<ObjectKey>,
    admitted: AdmittedLabels,
    usage: Arc<NamespaceUsage<EndpointSlice>>,
    events: EventRecorder,
}

impl EndpointSliceController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Action, Error> {
        let Some(service) = self.services.get(&key).filter(|service| !service.is_deleting()) else {
            self.writes.forget(&key);
            return Ok(Action::Done);
        };
        if service_pods::selector(&service).is_none() {
            self.writes.forget(&key);
            endpoint_budget::write_condition(&self.client, Some(&service), TRUNCATED_CONDITION, false).await?;
            return Ok(Action::Done);
        }
        let revision = self.slices.revision();
        let mut slices = self.slices.by_index(OWNER, service.uid());
        slices.retain(|slice| is_managed(slice));
        if !self
            .writes
            .visible(&key, revision, slices.iter().map(|slice| slice.uid()))
        {
            return Ok(Action::Done);
        }
        let mut pods = service_pods::selected(&self.pods, &service);
        let is_truncated = self
            .usage
            .allowance(&key.namespace, &slices)
            .truncate(&service, &mut pods);
        let names: std::collections::BTreeSet<&str> = pods.iter().map(|pod| pods::node(pod)).collect();
        let node = |name: &str| Some((name.to_owned(), self.nodes.get(&ObjectKey::new("", name))?));
        let nodes: HashMap<_, _> = names.into_iter().filter_map(node).collect();
        let zones = if topology_hints::is_requested(&service) {
            topology_hints::zone_cpus(self.nodes.list().iter().map(|node| &**node))
        } else {
            ZoneCpus::new()
        };
        let changes = plan(&EndpointSliceState {
            zones,
            service: &service,
            pods: &pods,
            nodes: &nodes,
            slices: &slices,
        });
        let mut outcome = Ok(());
        for change in changes {
            if outcome.is_ok() {
                outcome = self.apply(&key, change).await;
            } else if applies_after_failure(&change, &pods) {
                self.apply(&key, change).await?;
            }
        }
        outcome?;
        endpoint_budget::write_condition(&self.client, Some(&service), TRUNCATED_CONDITION, is_truncated).await?;
        Ok(endpoint_budget::report(&self.events, &*service, is_truncated))
    }

    async fn apply(&self, key: &ObjectKey, change: SliceChange) -> Result<(), Error> {
        let api = self.client.api::<EndpointSlice>();
        let operation = |verb: &str| format!("{verb} an EndpointSlice of service {key}");
        match change {
            SliceChange::Create(slice) => match api.create(&slice).await {
                Ok(created) => {
                    self.admitted.record(&*slice, &created);
                    self.writes.created(key.clone(), created.resource_version());
                }
                Err(error) if error.is_namespace_terminating() => {}
                Err(error) => return Err(Error::client(operation("create"))(error)),
            },
            SliceChange::Update(slice) => {
                let current = self.slices.get(&slice.key());
                if current.is_some_and(|current| self.admitted.is_futile(&*current, &slice)) {
                    return Ok(());
                }
                let written = api.update(&slice).await.map_err(Error::client(operation("write")))?;
                self.admitted.record(&*slice, &written);
                self.writes.created(key.clone(), written.resource_version());
            }
            SliceChange::Delete(slice) => {
                match api
                    .delete(
                        slice.namespace(),
                        slice.name(),
                        &DeleteParams::default().uid(slice.uid()),
                    )
                    .await
                {
                    Err(error) if !error.is_not_found() => return Err(Error::client(operation("delete"))(error)),
                    _ => self.writes.removed(key.clone(), slice.uid()),
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::service_pods::testing::service;
    use api::core::v1::Pod;
    use kube_controller_manager_shared::testing::backend;
    use serde_json::json;

    use super::*;
    use kube_controller_manager_shared::testing::{cached, deleting};

    fn planned(service: &Service, pods: &[Pod], slices: &[EndpointSlice]) -> Vec<SliceChange> {
        let mut node = Node::default();
        node.metadata.name = Some("n1".into());
        node.metadata.labels = Some([(ZONE.to_owned(), "a".to_owned())].into());
        let nodes = HashMap::from([("n1".to_owned(), Arc::new(node))]);
        let pods: Vec<_> = pods.iter().map(cached).collect();
        let slices: Vec<_> = slices.iter().cloned().map(Arc::new).collect();
        plan(&EndpointSliceState {
            zones: ZoneCpus::new(),
            service,
            pods: &pods,
            nodes: &nodes,
            slices: &slices,
        })
    }

    /// Simulates the API server: applies changes and generates names.
    fn apply(slices: &mut Vec<EndpointSlice>, changes: Vec<SliceChange>) {
        for change in changes {
            match change {
                SliceChange::Create(slice) => {
                    let mut slice = *slice;
                    let taken = |name: &str, slices: &[EndpointSlice]| slices.iter().any(|slice| slice.name() == name);
                    let name = (0..).map(|n| format!("web-{n}")).find(|name| !taken(name, slices));
                    slice.metadata.name = name;
                    slices.push(slice);
                }
                SliceChange::Update(slice) => {
                    let stored = slices.iter_mut().find(|other| other.name() == slice.name()).unwrap();
                    *stored = *slice;
                }
                SliceChange::Delete(slice) => slices.retain(|other| other.name() != slice.name()),
            }
        }
    }

    fn converge(service: &Service, pods: &[Pod], slices: &mut Vec<EndpointSlice>) -> usize {
        let changes = planned(service, pods, slices);
        let count = changes.len();
        apply(slices, changes);
        assert_eq!(planned(service, pods, slices), [], "a second pass has nothing to do");
        count
    }

    fn many(count: usize) -> Vec<Pod> {
        (0..count)
            .map(|n| backend(&format!("p{n}"), &format!("10.244.{}.{}", n / 250, n % 250), true))
            .collect()
    }

    fn sizes(slices: &[EndpointSlice]) -> Vec<usize> {
        slices
            .iter()
            .map(|slice| slice.endpoints.iter().flatten().count())
            .collect()
    }

    #[test]
    fn slices_survive_another_port_order_and_change_their_ports_in_place() {
        let with_ports = |numbers: [i32; 2]| {
            let ports = numbers.map(|port| json!({"name": format!("p{port}"), "port": port, "targetPort": port}));
            let mut service = service();
            service.spec.as_mut().unwrap().ports = serde_json::from_value(json!(ports)).unwrap();
            service
        };
        let pods = many(150);
        let mut slices = Vec::new();
        // The slices then differ from those that a fresh plan would make.
        converge(&with_ports([53, 9153]), &pods[50..], &mut slices);
        converge(&with_ports([53, 9153]), &pods, &mut slices);
        assert_eq!(planned(&with_ports([9153, 53]), &pods, &slices), []);
        let changes = planned(&with_ports([53, 80]), &pods, &slices);
        assert_eq!(changes.len(), 2);
        for (change, slice) in changes.iter().zip(&slices) {
            let SliceChange::Update(updated) = change else {
                panic!("{change:?}");
            };
            let ports = Vec::from_iter(updated.ports.iter().flatten().filter_map(|port| port.port));
            assert_eq!(ports, [53, 80]);
            assert_eq!(updated.name(), slice.name());
            assert_eq!(updated.endpoints, slice.endpoints);
        }
    }

    #[test]
    fn only_stale_slices_are_deleted_after_a_failed_write() {
        let pods = many(1);
        let mut slices = Vec::new();
        converge(&service(), &pods, &mut slices);
        let deletion = SliceChange::Delete(Arc::new(slices.remove(0)));
        assert!(!applies_after_failure(&deletion, &[cached(&pods[0])]));
        assert!(applies_after_failure(&deletion, &[]));
    }

    #[test]
    fn hints_follow_traffic_distribution() {
        let mut service = service();
        let node = |zone: Option<&str>| {
            let labels = zone.map(|zone| [(ZONE.to_owned(), zone.to_owned())].into());
            let mut node = Node::default();
            (node.metadata.name, node.metadata.labels) = (Some("n".into()), labels);
            node
        };
        for (distribution, zone, expected) in [
            (None, Some("a"), json!(null)),
            (Some("PreferClose"), Some("a"), json!({"forZones": [{"name": "a"}]})),
            (Some("PreferSameZone"), None, json!(null)),
            (
                Some("PreferSameNode"),
                Some("a"),
                json!({"forZones": [{"name": "a"}], "forNodes": [{"name": "n"}]}),
            ),
            (Some("PreferSameNode"), None, json!({"forNodes": [{"name": "n"}]})),
        ] {
            service.spec.as_mut().unwrap().traffic_distribution = distribution.map(str::to_owned);
            let found = serde_json::to_value(hints(&service, &node(zone))).unwrap();
            assert_eq!(found, expected, "{distribution:?} {zone:?}");
        }
    }

    #[test]
    fn slice_has_service_manager_owner_and_endpoints() {
        let mut slices = Vec::new();
        converge(&service(), &[backend("a", "10.244.0.2", true)], &mut slices);
        let slice = &slices[0];
        let label = |key: &str| slice.labels().get(key).map(String::as_str);
        assert_eq!(label(SERVICE_NAME), Some("web"));
        assert_eq!(label(MANAGED_BY), Some(MANAGER));
        assert_eq!((label("team"), label(HEADLESS)), (Some("blue"), None));
        assert_eq!(slice.controller().unwrap().uid, "service-uid");
        assert_eq!(slice.annotations()[TRIGGER_TIME], "2023-11-14T22:13:10Z");
        let endpoint = &slice.endpoints.as_ref().unwrap()[0];
        assert_eq!(
            (endpoint.node_name.as_deref(), endpoint.zone.as_deref()),
            (Some("n1"), Some("a"))
        );
        assert_eq!(endpoint.target_ref.as_ref().unwrap().name.as_deref(), Some("a"));
        assert_eq!(slice.ports.as_ref().unwrap()[0].port, Some(8080));
    }

    #[test]
    fn conditions_follow_readiness_deletion_and_publish_not_ready() {
        let mut early = service();
        early.spec.as_mut().unwrap().publish_not_ready_addresses = Some(true);
        let pod = |ready| backend("a", "10.244.0.2", ready);
        let cases = [
            (service(), pod(true), (true, true, false)),
            (service(), pod(false), (false, false, false)),
            (service(), deleting(pod(true)), (false, true, true)),
            (service(), deleting(pod(false)), (false, false, true)),
            (early.clone(), pod(false), (true, false, false)),
            (early, deleting(pod(true)), (true, true, true)),
        ];
        for (service, pod, (ready, serving, terminating)) in cases {
            let mut slices = Vec::new();
            converge(&service, std::slice::from_ref(&pod), &mut slices);
            let expected = EndpointConditions {
                ready: Some(ready),
                serving: Some(serving),
                terminating: Some(terminating),
            };
            assert_eq!(
                slices[0].endpoints.as_ref().unwrap()[0].conditions,
                Some(expected),
                "{pod:?}"
            );
        }
    }

    #[test]
    fn terminated_pods_and_pods_without_ip_are_skipped() {
        let mut ended = backend("a", "10.244.0.2", true);
        ended.status.as_mut().unwrap().phase = Some("Succeeded".into());
        let mut unaddressed = backend("b", "10.244.0.3", true);
        unaddressed.status.as_mut().unwrap().pod_ips = None;
        let mut slices = Vec::new();
        converge(&service(), &[ended, unaddressed], &mut slices);
        assert_eq!(sizes(&slices), [0], "one empty slice remains");
    }

    #[test]
    fn slices_hold_100_endpoints_and_change_minimally() {
        let service = service();
        let mut slices = Vec::new();
        converge(&service, &many(250), &mut slices);
        assert_eq!(sizes(&slices), [100, 100, 50]);
        assert_eq!(
            converge(&service, &many(251), &mut slices),
            1,
            "a new endpoint goes where room is"
        );
        assert_eq!(sizes(&slices), [100, 100, 51]);
        let mut fewer = many(251);
        fewer.remove(7);
        assert_eq!(
            converge(&service, &fewer, &mut slices),
            1,
            "one that leaves touches its slice only"
        );
        assert_eq!(converge(&service, &[], &mut slices), 3);
        assert_eq!(sizes(&slices), [0]);
    }

    #[test]
    fn different_ports_need_different_slices() {
        let mut other = backend("b", "10.244.0.3", true);
        other.spec.as_mut().unwrap().containers[0].ports.as_mut().unwrap()[0].container_port = 9090;
        let service = service();
        let mut slices = Vec::new();
        converge(
            &service,
            &[backend("a", "10.244.0.2", true), other.clone()],
            &mut slices,
        );
        let mut ports: Vec<_> = slices
            .iter()
            .map(|slice| slice.ports.as_ref().unwrap()[0].port)
            .collect();
        ports.sort();
        assert_eq!(ports, [Some(8080), Some(9090)]);
        converge(&service, &[other], &mut slices);
        assert_eq!(slices.len(), 1, "a list of ports that no pod has goes");
    }

    #[test]
    fn headless_service_is_labelled_and_may_have_no_port() {
        let mut headless = service();
        let spec = headless.spec.as_mut().unwrap();
        (spec.cluster_ip, spec.ports) = (Some("None".into()), None);
        let mut slices = Vec::new();
        converge(&headless, &[backend("a", "10.244.0.2", true)], &mut slices);
        assert!(slices[0].labels().contains_key(HEADLESS));
        assert_eq!(slices[0].ports.as_deref(), Some(&[][..]));
    }

    #[test]
    fn address_reused_by_another_pod_is_a_new_endpoint() {
        let service = service();
        let mut slices = Vec::new();
        converge(&service, &[backend("a", "10.244.0.2", true)], &mut slices);
        converge(&service, &[backend("b", "10.244.0.2", true)], &mut slices);
        assert_eq!(
            slices[0].endpoints.as_ref().unwrap()[0]
                .target_ref
                .as_ref()
                .unwrap()
                .name
                .as_deref(),
            Some("b")
        );
    }

    #[test]
    fn slices_of_removed_ip_family_are_deleted() {
        let mut service = service();
        let mut slices = Vec::new();
        converge(&service, &[backend("a", "10.244.0.2", true)], &mut slices);
        service.spec.as_mut().unwrap().ip_families = Some(vec!["IPv6".into()]);
        converge(&service, &[backend("a", "fd00::2", true)], &mut slices);
        assert_eq!(slices[0].address_type, "IPv6");
        assert_eq!(slices.len(), 1);
    }
}
