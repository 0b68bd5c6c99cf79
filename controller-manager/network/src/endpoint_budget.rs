//! Limits the Endpoints and EndpointSlices that controllers generate. Each slice repeats its Service's ports and labels,
//! and each Service repeats its pods, so small objects can expand to fill the datastore and every node's caches.
//!
//! Costs are estimated bytes of decoded objects. Usage comes from the stored objects, so a restart does not reset it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use api::Object;
use api::core::v1::{Endpoints, Service};
use api::discovery::v1::EndpointSlice;
use api::meta::{Condition, ObjectMeta, Time};
use client::{Client, Event, EventRecorder, EventType};
use controller::{Action, Error};
use jiff::Timestamp;
use parking_lot::Mutex;

use super::endpointslice::MAX_ENDPOINTS;
use super::service_pods::NamedTargets;
use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::setup::SharedInformer;
use kube_controller_manager_shared::{conditions, pods};

const MAX_NAMESPACE_BYTES: usize = 256 << 20;
/// For what the slices of one Service repeat.
const MAX_REPEATED_BYTES: usize = 16 << 20;
/// Available to each Service, besides its first slice, even if its namespace is at the limit.
const GUARANTEED_BYTES: usize = 16 * ENDPOINT_BYTES;
const ENDPOINT_BYTES: usize = 1024;
const SLICE_BYTES: usize = 2048;
/// A port, label or annotation, without its text.
const ENTRY_BYTES: usize = 160;
/// No event requeues a Service when others make room.
const RETRY_INTERVAL: Duration = Duration::from_secs(300);

const REASON: &str = "LimitExceeded";
const MESSAGE: &str = "Only some addresses are published, because the endpoints of this Service or its namespace are too large: use fewer ports, labels or Services";

pub(super) fn metadata_cost(metadata: &ObjectMeta) -> usize {
    let entries = metadata.labels.iter().chain(&metadata.annotations).flatten();
    SLICE_BYTES
        + entries
            .map(|(key, value)| ENTRY_BYTES + key.len() + value.len())
            .sum::<usize>()
}

fn port_cost(name: Option<&str>, app_protocol: Option<&str>) -> usize {
    ENTRY_BYTES + name.map_or(0, str::len) + app_protocol.map_or(0, str::len)
}

pub(super) fn slice_cost(slice: &EndpointSlice) -> usize {
    let ports = slice.ports.iter().flatten();
    let ports: usize = ports
        .map(|port| port_cost(port.name.as_deref(), port.app_protocol.as_deref()))
        .sum();
    metadata_cost(&slice.metadata) + ports + slice.endpoints.as_ref().map_or(0, Vec::len) * ENDPOINT_BYTES
}

pub(super) fn endpoints_cost(endpoints: &Endpoints) -> usize {
    let mut cost = metadata_cost(&endpoints.metadata);
    for subset in endpoints.subsets.iter().flatten() {
        cost += subset
            .addresses
            .iter()
            .chain(&subset.not_ready_addresses)
            .flatten()
            .count()
            * ENDPOINT_BYTES;
        for port in subset.ports.iter().flatten() {
            cost += port_cost(port.name.as_deref(), port.app_protocol.as_deref());
        }
    }
    cost
}

/// The cost of each namespace's objects of one kind.
pub(super) struct NamespaceUsage<K> {
    cost: fn(&K) -> usize,
    used: Mutex<HashMap<String, usize>>,
}

impl<K: Object> NamespaceUsage<K> {
    pub(super) fn tracking(informer: &mut SharedInformer<K>, cost: fn(&K) -> usize) -> Arc<Self> {
        let usage = Arc::new(Self {
            cost,
            used: Mutex::default(),
        });
        let tracker = usage.clone();
        informer.on_event(move |event| tracker.record(event));
        usage
    }

    fn record(&self, event: &Event<K>) {
        let namespace = event.object().namespace();
        let mut all = self.used.lock();
        let used = all.entry(namespace.to_owned()).or_default();
        *used = used.saturating_sub(event.previous().map_or(0, |old| (self.cost)(old)));
        if !matches!(event, Event::Deleted(_)) {
            *used += (self.cost)(event.object());
        }
        if *used == 0 {
            all.remove(namespace);
        }
    }

    /// The room for the objects that replace `own`.
    pub(super) fn allowance(&self, namespace: &str, own: &[Arc<K>]) -> Allowance {
        let own = own.iter().map(|object| (self.cost)(object)).sum();
        let others = self
            .used
            .lock()
            .get(namespace)
            .map_or(0, |used| used.saturating_sub(own));
        Allowance {
            total: MAX_NAMESPACE_BYTES.saturating_sub(others).max(GUARANTEED_BYTES),
            ..Allowance::FULL
        }
    }
}

/// What one Service may still use.
#[derive(Debug)]
pub(crate) struct Allowance {
    total: usize,
    repeated: usize,
    has_slice: bool,
}

impl Allowance {
    pub(super) const FULL: Self = Self {
        total: MAX_NAMESPACE_BYTES,
        repeated: MAX_REPEATED_BYTES,
        has_slice: false,
    };

    /// Returns whether another slice fits. The first one always does, because it repeats nothing.
    pub(super) fn take_slice(&mut self, cost: usize) -> bool {
        if !std::mem::replace(&mut self.has_slice, true) {
            return true;
        }
        if cost > self.total.min(self.repeated) {
            return false;
        }
        self.total -= cost;
        self.repeated -= cost;
        true
    }

    /// Drops the pods that do not fit, those that are not ready first. Returns whether there were any.
    pub(super) fn truncate(mut self, service: &Service, pods: &mut Vec<Arc<CachedPod>>) -> bool {
        let Some(spec) = &service.spec else { return false };
        let families = spec.ip_families.as_ref().map_or(1, Vec::len).max(1);
        let mut slice_cost = metadata_cost(&ObjectMeta {
            labels: service.metadata.labels.clone(),
            ..ObjectMeta::default()
        });
        for port in spec.ports.iter().flatten() {
            slice_cost += port_cost(port.name.as_deref(), port.app_protocol.as_deref());
        }
        // The usual case: they would fit even with a slice each.
        if pods.len() * families * (slice_cost + ENDPOINT_BYTES) <= self.total.min(self.repeated) {
            return false;
        }
        pods.retain(|pod| !pod.ips.is_empty() && !pods::is_terminated(pod));
        pods.sort_by(|a, b| precedence(a).cmp(&precedence(b)));
        let targets = NamedTargets::new(service);
        let mut group_sizes = HashMap::new();
        let first_surplus = pods.iter().position(|pod| {
            let size = group_sizes.entry(targets.of_pod(pod)).or_insert(0);
            *size += 1;
            let Some(left) = self.total.checked_sub(families * ENDPOINT_BYTES) else {
                return true;
            };
            self.total = left;
            *size % MAX_ENDPOINTS == 1 && !self.take_slice(families * slice_cost)
        });
        pods.truncate(first_surplus.unwrap_or(usize::MAX));
        first_surplus.is_some()
    }
}

fn precedence(pod: &CachedPod) -> impl Ord {
    (pod.is_deleting(), !pods::is_ready(pod), pod.name())
}

/// Records an event if addresses were left out, and returns when to reconcile again.
pub(super) fn report(events: &EventRecorder, object: &impl Object, is_truncated: bool) -> Action {
    if !is_truncated {
        return Action::Done;
    }
    events.event(object, EventType::Warning, REASON, MESSAGE);
    Action::RequeueAfter(RETRY_INTERVAL)
}

/// The Service with the condition set or removed; `None` if it is up to date. Each controller has its own condition type.
fn plan_condition(service: &Service, type_: &str, message: Option<&str>, now: Timestamp) -> Option<Service> {
    let current = service.status.as_ref().and_then(|status| status.conditions.as_deref());
    let current = conditions::find(current.unwrap_or_default(), type_);
    if current.map(|condition| condition.message.as_str()) == message {
        return None;
    }
    let mut service = service.clone();
    let list = service
        .status
        .get_or_insert_default()
        .conditions
        .get_or_insert_default();
    list.retain(|condition| condition.type_ != type_);
    list.extend(message.map(|message| Condition {
        type_: type_.to_owned(),
        status: conditions::status(true),
        reason: REASON.to_owned(),
        message: message.to_owned(),
        last_transition_time: Time(now),
        observed_generation: None,
    }));
    Some(service)
}

/// Gives the Service, if it exists, a condition for as long as addresses are left out.
pub(super) async fn write_condition(
    client: &Client,
    service: Option<&Service>,
    type_: &str,
    is_truncated: bool,
) -> Result<(), Error> {
    let Some(service) = service else { return Ok(()) };
    write_limit_condition(client, service, type_, is_truncated.then_some(MESSAGE)).await
}

/// Sets a condition with the reason `LimitExceeded`, or removes it if there is no message.
pub(super) async fn write_limit_condition(
    client: &Client,
    service: &Service,
    type_: &str,
    message: Option<&str>,
) -> Result<(), Error> {
    let Some(service) = plan_condition(service, type_, message, Timestamp::now()) else {
        return Ok(());
    };
    match client.api::<Service>().update_status(&service).await {
        // After a conflict, the Service's own event requeues it.
        Err(error) if !error.is_conflict() && !error.is_not_found() => {
            Err(Error::client(format!("update the status of Service {}", service.key()))(error))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::service_pods::testing::service;
    use super::*;
    use kube_controller_manager_shared::testing::backend;
    use kube_controller_manager_shared::testing::cached;

    /// Every second pod is ready.
    fn backends(count: i32, distinct_ports: i32) -> Vec<Arc<CachedPod>> {
        let pods = (0..count).map(|index| {
            let mut pod = backend(&format!("p{index}"), "10.0.0.1", index % 2 == 1);
            pod.spec.as_mut().unwrap().containers[0].ports.as_mut().unwrap()[0].container_port =
                1 + index % distinct_ports;
            cached(&pod)
        });
        pods.collect()
    }

    #[test]
    fn repeated_ports_are_limited() {
        for (ports, distinct_ports, expected) in [(100, 1, 1000), (1, 1000, 1000), (20_000, 1, 600), (20_000, 1000, 6)]
        {
            let mut service = service();
            let list = service.spec.as_mut().unwrap().ports.as_mut().unwrap();
            list.resize(ports, list[0].clone());
            let mut pods = backends(1000, distinct_ports);
            assert_eq!(Allowance::FULL.truncate(&service, &mut pods), expected < 1000);
            assert_eq!(pods.len(), expected);
            assert_eq!(pods.iter().filter(|pod| pods::is_ready(pod)).count(), expected.min(500));
        }
    }

    #[test]
    fn full_namespace_limits_only_its_further_services() {
        let usage = NamespaceUsage::<Service> {
            cost: |_| MAX_NAMESPACE_BYTES,
            used: Mutex::default(),
        };
        let published = |namespace, own: &[Arc<Service>]| {
            let mut pods = backends(50, 1);
            usage.allowance(namespace, own).truncate(&service(), &mut pods);
            pods.len()
        };
        let large = Arc::new(service());
        usage.record(&Event::Added(large.clone()));
        assert_eq!(published("default", &[]), 16);
        assert_eq!(published("default", std::slice::from_ref(&large)), 50);
        assert_eq!(published("shop", &[]), 50);
        usage.record(&Event::Deleted(large));
        assert_eq!(published("default", &[]), 50);
    }

    #[test]
    fn condition_is_written_once_and_others_are_kept() {
        let plan = |service: &Service, type_, is_truncated: bool| {
            plan_condition(service, type_, is_truncated.then_some(MESSAGE), Timestamp::UNIX_EPOCH)
        };
        assert_eq!(plan(&service(), "A", false), None);
        let one = plan(&service(), "A", true).unwrap();
        assert_eq!(plan(&one, "A", true), None);
        let both = plan(&one, "B", true).unwrap();
        assert_eq!(plan(&both, "B", false), Some(one));
    }
}
