//! Mirrors manually managed Endpoints to EndpointSlices, for Services without a selector, such as one for an external
//! database.
//!
//! There is one slice per port list and address family. The garbage collector deletes the slices of deleted Endpoints.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use api::core::v1::{EndpointAddress, EndpointSubset, Endpoints, Service};
use api::discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice};
use api::meta::ObjectMeta;
use api::{Object, ObjectKey};
use client::{Cache, Client, DeleteParams, EventRecorder, EventType};
use controller::{Action, Error, Expectations};

use super::endpoint_budget::{self, Allowance, NamespaceUsage};
use super::endpointslice::{SERVICE_NAME, ports_key};
use super::service_pods::TRIGGER_TIME;
use kube_controller_manager_shared::semantic;
use kube_controller_manager_shared::setup::{ControllerSetup, OWNER, enqueue};

const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
const MANAGER: &str = "endpointslicemirroring-controller.k8s.io";
const TRUNCATED_CONDITION: &str = "MirroredEndpointsTruncated";
/// Endpoints with this label set to `true` are not mirrored.
const SKIP_MIRROR_LABEL: &str = "endpointslice.kubernetes.io/skip-mirror";
/// Endpoints with this annotation are a leader election lock.
const LEADER_ANNOTATION: &str = "control-plane.alpha.kubernetes.io/leader";
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// Limit per subset.
const MAX_ADDRESSES: usize = 1000;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum MirrorChange {
    /// The API server generates the name.
    Create(Box<EndpointSlice>),
    Update(Box<EndpointSlice>),
    Delete(Arc<EndpointSlice>),
}

/// The writes of one reconcile, and the addresses that it skips.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct MirrorPlan {
    pub changes: Vec<MirrorChange>,
    /// Number of invalid IP addresses.
    pub invalid: usize,
    /// Number of addresses over the limit.
    pub surplus: usize,
    /// Whether slices were left out for their size.
    pub is_truncated: bool,
}

/// The minimal writes that make `slices` mirror the Endpoints. `service` is the Service with the same name.
pub(crate) fn plan(
    endpoints: &Endpoints,
    service: Option<&Service>,
    slices: &[Arc<EndpointSlice>],
    mut allowance: Allowance,
) -> MirrorPlan {
    let mut plan = MirrorPlan::default();
    let groups = if is_mirrored(endpoints, service) {
        groups(endpoints.subsets.as_deref().unwrap_or_default(), &mut plan)
    } else {
        Vec::new()
    };
    let mut left: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for slice in slices.iter().filter(|slice| !slice.is_deleting()) {
        let ports = ports_key(slice.ports.as_deref().unwrap_or_default());
        left.entry((slice.address_type.as_str(), ports))
            .or_default()
            .push(slice.clone());
    }
    for AddressGroup {
        family,
        ports,
        addresses,
    } in groups
    {
        let key = (family, ports_key(&ports));
        let mut after = new_slice(endpoints, family, ports, addresses);
        if !allowance.take_slice(endpoint_budget::metadata_cost(&after.metadata)) {
            plan.is_truncated = true;
            break;
        }
        let before = left.get_mut(&key).and_then(Vec::pop);
        match before {
            None => plan.changes.push(MirrorChange::Create(Box::new(after))),
            Some(before) => {
                let ObjectMeta {
                    labels, annotations, ..
                } = after.metadata;
                after.metadata = ObjectMeta {
                    labels,
                    annotations,
                    ..before.metadata.clone()
                };
                if !semantic::equal(&*before, &after) {
                    plan.changes.push(MirrorChange::Update(Box::new(after)));
                }
            }
        }
    }
    plan.changes
        .extend(left.into_values().flatten().map(MirrorChange::Delete));
    plan
}

fn is_mirrored(endpoints: &Endpoints, service: Option<&Service>) -> bool {
    let selector = service.and_then(|service| service.spec.as_ref()?.selector.as_ref());
    service.is_some()
        && selector.is_none_or(BTreeMap::is_empty)
        && !endpoints.is_deleting()
        && endpoints
            .labels()
            .get(SKIP_MIRROR_LABEL)
            .is_none_or(|skip| skip != "true")
        && !endpoints.annotations().contains_key(LEADER_ANNOTATION)
}

/// Addresses that share a slice.
struct AddressGroup<'a> {
    family: &'static str,
    ports: Vec<EndpointPort>,
    /// Keyed by address, to drop duplicates, and with whether each is ready.
    addresses: BTreeMap<&'a str, (&'a EndpointAddress, bool)>,
}

fn groups<'a>(subsets: &'a [EndpointSubset], plan: &mut MirrorPlan) -> Vec<AddressGroup<'a>> {
    let mut groups: Vec<AddressGroup> = Vec::new();
    let mut positions: BTreeMap<_, [Option<usize>; 2]> = BTreeMap::new();
    for subset in subsets {
        let ports = ports(subset);
        let by_family = positions.entry(ports_key(&ports)).or_default();
        let ready = subset.addresses.iter().flatten().map(|address| (address, true));
        let not_ready = subset
            .not_ready_addresses
            .iter()
            .flatten()
            .map(|address| (address, false));
        let mut mirrored = 0;
        for (address, is_ready) in ready.chain(not_ready) {
            let Ok(ip) = address.ip.parse::<IpAddr>() else {
                plan.invalid += 1;
                continue;
            };
            if mirrored == MAX_ADDRESSES {
                plan.surplus += 1;
                continue;
            }
            mirrored += 1;
            let family = if ip.is_ipv6() { "IPv6" } else { "IPv4" };
            let index = *by_family[usize::from(ip.is_ipv6())].get_or_insert_with(|| {
                groups.push(AddressGroup {
                    family,
                    ports: ports.clone(),
                    addresses: BTreeMap::new(),
                });
                groups.len() - 1
            });
            groups[index]
                .addresses
                .entry(&address.ip)
                .or_insert((address, is_ready));
        }
    }
    groups
}

fn ports(subset: &EndpointSubset) -> Vec<EndpointPort> {
    let ports = subset.ports.iter().flatten().map(|port| EndpointPort {
        name: Some(port.name.clone().unwrap_or_default()),
        port: Some(port.port),
        protocol: Some(port.protocol.clone().unwrap_or_else(|| "TCP".into())),
        app_protocol: port.app_protocol.clone(),
    });
    ports.collect()
}

fn endpoint(address: &EndpointAddress, is_ready: bool) -> Endpoint {
    Endpoint {
        addresses: vec![address.ip.clone()],
        conditions: Some(EndpointConditions {
            ready: Some(is_ready),
            ..Default::default()
        }),
        hostname: address.hostname.clone().filter(|name| !name.is_empty()),
        node_name: address.node_name.clone(),
        target_ref: address.target_ref.clone(),
        ..Default::default()
    }
}

fn new_slice(
    endpoints: &Endpoints,
    family: &str,
    ports: Vec<EndpointPort>,
    addresses: BTreeMap<&str, (&EndpointAddress, bool)>,
) -> EndpointSlice {
    let mut labels = endpoints.labels().clone();
    labels.insert(SERVICE_NAME.into(), endpoints.name().to_owned());
    labels.insert(MANAGED_BY.into(), MANAGER.into());
    let mut annotations = endpoints.annotations().clone();
    annotations.retain(|key, _| key != TRIGGER_TIME && key != LAST_APPLIED);
    // Collecting would reserve room for at least four.
    let mut mirrored = Vec::with_capacity(addresses.len());
    mirrored.extend(
        addresses
            .into_values()
            .map(|(address, is_ready)| endpoint(address, is_ready)),
    );
    EndpointSlice {
        metadata: ObjectMeta {
            generate_name: Some(format!("{}-", endpoints.name())),
            namespace: Some(endpoints.namespace().to_owned()),
            labels: Some(labels),
            annotations: Some(annotations).filter(|annotations| !annotations.is_empty()),
            owner_references: Some(vec![endpoints.owner_reference(true)]),
            ..Default::default()
        },
        address_type: family.to_owned(),
        endpoints: Some(mirrored),
        ports: Some(ports),
    }
}

pub fn start(setup: &mut ControllerSetup, workers: usize) {
    let queue = setup.queue("endpoint_slice_mirroring");
    let handler_queue = queue.clone();
    setup
        .informers
        .endpoints
        .on_event(move |event| handler_queue.add_urgent(event.object().key()));
    setup.informers.services.on_event(enqueue(&queue));
    let handler_queue = queue.clone();
    setup.informers.endpoint_slices.on_event(move |event| {
        let slice = event.object();
        if let Some(name) = slice.labels().get(SERVICE_NAME).filter(|_| is_managed(slice)) {
            handler_queue.add(ObjectKey::new(slice.namespace(), name.clone()));
        }
    });
    let client = setup.client.clone();
    let events = setup.events("endpoint-slice-mirroring-controller");
    let usage = NamespaceUsage::tracking(&mut setup.informers.endpoint_slices, endpoint_budget::slice_cost);
    setup.run("endpoint_slice_mirroring", queue, workers, move |caches| {
        let mirror = Arc::new(MirroringController {
            client,
            events,
            services: caches.services,
            endpoints: caches.endpoints,
            slices: caches.endpoint_slices,
            writes: Expectations::new(),
            usage,
        });
        move |key| {
            let mirror = mirror.clone();
            async move { mirror.reconcile(key).await }
        }
    });
}

fn is_managed(slice: &EndpointSlice) -> bool {
    slice.labels().get(MANAGED_BY).is_some_and(|manager| manager == MANAGER)
}

struct MirroringController {
    client: Client,
    events: EventRecorder,
    services: Cache<Service>,
    endpoints: Cache<Endpoints>,
    slices: Cache<EndpointSlice>,
    /// Slice names are generated, so a repeated create would not conflict.
    writes: Expectations<ObjectKey>,
    usage: Arc<NamespaceUsage<EndpointSlice>>,
}

impl MirroringController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Action, Error> {
        let service = self.services.get(&key);
        let Some(endpoints) = self.endpoints.get(&key) else {
            self.writes.forget(&key);
            endpoint_budget::write_condition(&self.client, service.as_deref(), TRUNCATED_CONDITION, false).await?;
            return Ok(Action::Done);
        };
        let revision = self.slices.revision();
        let mut slices = self.slices.by_index(OWNER, endpoints.uid());
        slices.retain(|slice| is_managed(slice));
        let shown = slices.iter().map(|slice| slice.uid());
        if !self.writes.visible(&key, revision, shown) {
            return Ok(Action::Done);
        }
        let allowance = self.usage.allowance(&key.namespace, &slices);
        let plan = plan(&endpoints, service.as_deref(), &slices, allowance);
        let action = endpoint_budget::report(&self.events, &*endpoints, plan.is_truncated);
        let has_changes = !plan.changes.is_empty();
        for change in plan.changes {
            self.apply(&key, change).await?;
        }
        endpoint_budget::write_condition(&self.client, service.as_deref(), TRUNCATED_CONDITION, plan.is_truncated)
            .await?;
        if has_changes && plan.invalid > 0 {
            let message = format!(
                "Skipped {} invalid IP addresses when mirroring to EndpointSlices",
                plan.invalid
            );
            self.events
                .event(&*endpoints, EventType::Warning, "InvalidIPAddress", message);
        }
        if plan.surplus > 0 {
            let message = format!(
                "A max of {MAX_ADDRESSES} addresses can be mirrored to EndpointSlices per Endpoints subset. {} addresses were skipped",
                plan.surplus
            );
            self.events
                .event(&*endpoints, EventType::Warning, "TooManyAddressesToMirror", message);
        }
        Ok(action)
    }

    async fn apply(&self, key: &ObjectKey, change: MirrorChange) -> Result<(), Error> {
        let api = self.client.api::<EndpointSlice>();
        let operation = |verb: &str| format!("{verb} an EndpointSlice of Endpoints {key}");
        match change {
            MirrorChange::Create(slice) => match api.create(&slice).await {
                Ok(created) => self.writes.created(key.clone(), created.resource_version()),
                Err(error) if error.is_namespace_terminating() => {}
                Err(error) => return Err(Error::client(operation("create"))(error)),
            },
            MirrorChange::Update(slice) => drop(api.update(&slice).await.map_err(Error::client(operation("update")))?),
            MirrorChange::Delete(slice) => {
                let only = DeleteParams::default().uid(slice.uid());
                match api.delete(slice.namespace(), slice.name(), &only).await {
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
    use api::core::v1::EndpointPort as Port;

    use super::super::service_pods::testing::service;
    use super::*;

    fn plan(endpoints: &Endpoints, service: Option<&Service>, slices: &[Arc<EndpointSlice>]) -> MirrorPlan {
        super::plan(endpoints, service, slices, Allowance::FULL)
    }

    fn without_selector() -> Service {
        let mut service = service();
        service.spec.as_mut().unwrap().selector = None;
        service
    }

    fn endpoints(ready: &[&str], not_ready: &[&str]) -> Endpoints {
        let address = |ip: &&str| EndpointAddress {
            ip: (*ip).to_owned(),
            ..Default::default()
        };
        let mut endpoints = Endpoints::default();
        endpoints.metadata.name = Some("web".into());
        endpoints.metadata.namespace = Some("default".into());
        endpoints.metadata.uid = Some("endpoints-uid".into());
        endpoints.metadata.labels = Some([("team".to_owned(), "blue".to_owned())].into());
        endpoints.metadata.annotations = Some([(LAST_APPLIED.to_owned(), "{}".to_owned())].into());
        endpoints.subsets = Some(vec![EndpointSubset {
            addresses: Some(ready.iter().map(address).collect()),
            not_ready_addresses: Some(not_ready.iter().map(address).collect()),
            ports: Some(vec![Port {
                port: 5432,
                ..Default::default()
            }]),
        }]);
        endpoints
    }

    /// The slices after a plan, as `family address+ready ...`.
    fn applied(plan: &MirrorPlan) -> Vec<Arc<EndpointSlice>> {
        let slices = plan.changes.iter().filter_map(|change| match change {
            MirrorChange::Create(slice) | MirrorChange::Update(slice) => Some(Arc::new((**slice).clone())),
            MirrorChange::Delete(_) => None,
        });
        slices.collect()
    }

    fn summarize(slice: &EndpointSlice) -> String {
        let ready = |endpoint: &Endpoint| endpoint.conditions.as_ref().and_then(|it| it.ready) == Some(true);
        let one = |it: &Endpoint| format!("{}{}", it.addresses[0], if ready(it) { "" } else { "?" });
        let all: Vec<_> = slice.endpoints.iter().flatten().map(one).collect();
        format!("{} {}", slice.address_type, all.join(" "))
    }

    #[test]
    fn each_family_gets_a_slice_with_the_ports() {
        let plan = plan(
            &endpoints(&["10.0.0.2", "fd00::1"], &["10.0.0.3"]),
            Some(&without_selector()),
            &[],
        );
        let slices = applied(&plan);
        let all: Vec<_> = slices.iter().map(|slice| summarize(slice)).collect();
        assert_eq!(all, ["IPv4 10.0.0.2 10.0.0.3?", "IPv6 fd00::1"]);
        let slice = &slices[0];
        assert_eq!(slice.ports.as_ref().unwrap()[0].port, Some(5432));
        assert_eq!(
            (slice.labels()[SERVICE_NAME].as_str(), slice.labels()["team"].as_str()),
            ("web", "blue")
        );
        assert!(slice.annotations().is_empty(), "{:?}", slice.annotations());
        assert_eq!(
            slice.metadata.owner_references.as_ref().unwrap()[0].uid,
            "endpoints-uid"
        );
    }

    #[test]
    fn unchanged_slice_is_not_written() {
        let service = without_selector();
        let first = endpoints(&["10.0.0.2"], &[]);
        let slices = applied(&plan(&first, Some(&service), &[]));
        assert_eq!(plan(&first, Some(&service), &slices), MirrorPlan::default());
        let next = plan(&endpoints(&["10.0.0.9"], &[]), Some(&service), &slices);
        assert!(
            matches!(&next.changes[..], [MirrorChange::Update(slice)] if summarize(slice) == "IPv4 10.0.0.9"),
            "{next:?}"
        );
        let none = plan(&endpoints(&[], &[]), Some(&service), &slices);
        assert_eq!(none.changes, [MirrorChange::Delete(slices[0].clone())]);
    }

    #[test]
    fn endpoints_managed_elsewhere_are_not_mirrored() {
        let plain = endpoints(&["10.0.0.2"], &[]);
        let slices = applied(&plan(&plain, Some(&without_selector()), &[]));
        let mut skipped = plain.clone();
        skipped.metadata.labels = Some([(SKIP_MIRROR_LABEL.to_owned(), "true".to_owned())].into());
        let mut lock = plain.clone();
        lock.metadata.annotations = Some([(LEADER_ANNOTATION.to_owned(), "{}".to_owned())].into());
        let selecting = service();
        let other = without_selector();
        for (endpoints, service) in [
            (&plain, None),
            (&plain, Some(&selecting)),
            (&skipped, Some(&other)),
            (&lock, Some(&other)),
        ] {
            assert_eq!(plan(endpoints, service, &[]).changes, []);
            assert_eq!(
                plan(endpoints, service, &slices).changes,
                [MirrorChange::Delete(slices[0].clone())]
            );
        }
    }

    #[test]
    fn skipped_addresses_are_counted() {
        let many: Vec<String> = (0..=MAX_ADDRESSES)
            .map(|i| format!("10.1.{}.{}", i / 250, i % 250))
            .collect();
        let many: Vec<&str> = many.iter().map(String::as_str).collect();
        let plan = plan(&endpoints(&many, &["nonsense"]), Some(&without_selector()), &[]);
        assert_eq!((plan.invalid, plan.surplus), (1, 1));
        assert_eq!(applied(&plan)[0].endpoints.iter().flatten().count(), MAX_ADDRESSES);
    }

    #[test]
    fn annotations_are_not_repeated_without_limit() {
        let subset = |port| serde_json::json!({"addresses": [{"ip": "10.0.0.1"}], "ports": [{"port": port}]});
        let endpoints = serde_json::json!({"metadata": {"annotations": {"a": "x".repeat(250_000)}},
            "subsets": Vec::from_iter((1..=1000).map(subset))});
        let endpoints = Endpoints::from_value(endpoints).unwrap();
        let (plan, cost) = growth::measure(|| plan(&endpoints, Some(&without_selector()), &[]));
        assert!(cost.peak_bytes < growth::MAX_PEAK_BYTES, "{cost:?}");
        assert_eq!((plan.changes.len(), plan.is_truncated), (67, true));
    }

    #[test]
    fn endpoints_growth_is_bounded() {
        let seed = serde_json::json!({"apiVersion": "v1", "kind": "Endpoints",
            "subsets": [{"addresses": [{"ip": "10.0.0.1"}], "ports": [{"name": "a", "port": 1}]}]});
        growth::Growth::new(seed)
            .draws(2)
            .check(|endpoints: &Endpoints| plan(endpoints, Some(&without_selector()), &[]));
    }
}
