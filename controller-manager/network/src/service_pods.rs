//! Logic shared by Endpoints and EndpointSlices: which pods back a Service, and on which ports.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use api::core::v1::{ObjectReference, Service, ServicePort};
use api::labels::Selector;
use api::meta::{IntOrString, Time};
use api::{Object, ObjectKey};
use client::{Cache, Event};
use controller::Queue;

use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::label_index::{self, LABEL};
use kube_controller_manager_shared::pods;
use kube_controller_manager_shared::selecting::Selecting;
use kube_controller_manager_shared::setup::{Informers, LazyCache, is_new_spec};

/// The time of the newest change that an Endpoints or EndpointSlice object reflects, for measuring propagation latency.
pub(crate) const TRIGGER_TIME: &str = "endpoints.kubernetes.io/last-change-trigger-time";
/// The label on objects of a Service without a cluster IP.
pub(crate) const HEADLESS: &str = "service.kubernetes.io/headless";

/// The Service's pod selector; `None` if it has none or is an ExternalName Service.
pub(crate) fn selector(service: &Service) -> Option<Selector> {
    let spec = service.spec.as_ref()?;
    if spec.type_.as_deref() == Some("ExternalName") {
        return None;
    }
    spec.selector
        .as_ref()
        .filter(|selector| !selector.is_empty())
        .map(Selector::from_map)
}

/// Whether the service has no cluster IP.
pub(crate) fn is_headless(service: &Service) -> bool {
    let cluster_ip = service.spec.as_ref().and_then(|spec| spec.cluster_ip.as_deref());
    matches!(cluster_ip, None | Some("" | "None"))
}

/// Whether pods are published before they are ready.
pub(crate) fn publishes_not_ready(service: &Service) -> bool {
    service
        .spec
        .as_ref()
        .and_then(|spec| spec.publish_not_ready_addresses)
        .unwrap_or(false)
}

/// The pod's addresses of one family.
pub(crate) fn addresses(pod: &CachedPod, ipv6: bool) -> Vec<String> {
    let of_family = |text: &&String| text.parse::<IpAddr>().is_ok_and(|ip| ip.is_ipv6() == ipv6);
    pod.ips.iter().filter(of_family).cloned().collect()
}

/// The pod's port number for a Service port; `None` if the pod has no port with that name.
pub(crate) fn target_port(pod: &CachedPod, port: &ServicePort) -> Option<i32> {
    match &port.target_port {
        None | Some(IntOrString::Int(0)) => Some(port.port),
        Some(IntOrString::Int(number)) => Some(*number),
        Some(IntOrString::String(name)) if name.is_empty() => Some(port.port),
        Some(IntOrString::String(name)) => {
            let protocol = port.protocol.as_deref().unwrap_or("TCP");
            let index = pod
                .ports
                .partition_point(|it| (&it.name, &*it.protocol) < (name, protocol));
            let found = pod
                .ports
                .get(index)
                .filter(|it| it.name == *name && it.protocol == protocol);
            found.map(|found| found.number)
        }
    }
}

/// The names and protocols of a Service's named target ports.
pub(crate) struct NamedTargets<'a>(BTreeSet<(&'a str, &'a str)>);

impl<'a> NamedTargets<'a> {
    pub(crate) fn new(service: &'a Service) -> Self {
        let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
        let named = ports.filter_map(|port| match &port.target_port {
            Some(IntOrString::String(name)) if !name.is_empty() => {
                Some((name.as_str(), port.protocol.as_deref().unwrap_or("TCP")))
            }
            _ => None,
        });
        Self(named.collect())
    }

    /// Equal for pods that get the same port list, which can be much longer than this.
    pub(crate) fn of_pod<'pod>(&self, pod: &'pod CachedPod) -> Vec<((&'pod str, &'pod str), i32)> {
        let ports = pod
            .ports
            .iter()
            .map(|port| ((port.name.as_str(), port.protocol.as_str()), port.number));
        let mut targets: Vec<_> = ports.filter(|(target, _)| self.0.contains(target)).collect();
        targets.dedup_by_key(|(target, _)| *target);
        targets
    }
}

/// The pod's DNS host name within this Service, if it has one.
pub(crate) fn hostname(pod: &CachedPod, service: &Service) -> Option<String> {
    let named = pod.subdomain.as_deref() == Some(service.name()) && pod.namespace() == service.namespace();
    pod.hostname.clone().filter(|hostname| named && !hostname.is_empty())
}

pub(crate) fn reference(pod: &CachedPod) -> ObjectReference {
    ObjectReference {
        kind: Some("Pod".into()),
        namespace: Some(pod.namespace().to_owned()),
        name: Some(pod.name().to_owned()),
        uid: Some(pod.uid().to_owned()),
        ..Default::default()
    }
}

/// The time of the newest relevant change: a pod's readiness transition or the Service's creation.
///
/// Upstream remembers what it last saw and takes the oldest change since. With one write per change, the two are the
/// same.
pub(crate) fn trigger_time<'a>(service: &Service, pods: impl IntoIterator<Item = &'a CachedPod>) -> Option<String> {
    let readiness = pods
        .into_iter()
        .filter_map(|pod| pod.ready.as_ref()?.last_transition_time.as_ref());
    let newest = readiness
        .chain(service.metadata.creation_timestamp.as_ref())
        .map(|Time(time)| *time)
        .max()?;
    Some(format!("{newest:.0}"))
}

/// Enqueues Services when they or the pods they select change.
pub(crate) fn register_handlers(informers: &mut Informers, queue: &Queue<ObjectKey>) {
    let handler_queue = queue.clone();
    informers
        .services
        .on_event(move |event| enqueue_service(event, &handler_queue));
    let queue = queue.clone();
    let services = informers.services.lazy_cache();
    informers
        .pods
        .on_event(move |event| enqueue_for_pod(event, &services, &queue));
}

/// Queues a Service, urgently if its spec or labels changed: Services have no generation.
pub(crate) fn enqueue_service(event: &Event<Service>, queue: &Queue<ObjectKey>) {
    let service = event.object();
    let is_edited = |old: &Arc<Service>| old.spec != service.spec || old.labels() != service.labels();
    if is_new_spec(event) || event.previous().is_some_and(is_edited) {
        queue.add_urgent(service.key());
    } else {
        queue.add(service.key());
    }
}

fn enqueue_for_pod(event: &Event<CachedPod>, services: &LazyCache<Service>, queue: &Queue<ObjectKey>) {
    if let Event::Updated { old, new } = event
        && !is_relevant_change(old, new)
    {
        return;
    }
    let pod = event.object();
    let previous = event.previous();
    // A pod without an address is no endpoint.
    if pod.ips.is_empty() && previous.is_none_or(|pod| pod.ips.is_empty()) {
        return;
    }
    let mut labels = label_index::of_pod(pod);
    if let Some(previous) = previous.filter(|previous| previous.labels() != pod.labels()) {
        labels.extend(label_index::of_pod(previous));
    }
    for service in labels.iter().flat_map(|label| services.by_index(LABEL, label)) {
        if service.may_select(pod.labels()) || previous.is_some_and(|pod| service.may_select(pod.labels())) {
            queue.add_urgent(service.key());
        }
    }
}

/// The pods that a service selects.
pub(crate) fn selected(pods: &Cache<CachedPod>, service: &Service) -> Vec<Arc<CachedPod>> {
    let Some(selector) = selector(service) else {
        return Vec::new();
    };
    label_index::select_pods(pods, service.namespace(), &selector)
}

/// Whether a pod update can affect endpoints. Most cannot, especially container status updates.
pub(crate) fn is_relevant_change(old: &CachedPod, new: &CachedPod) -> bool {
    fn relevant_fields(pod: &CachedPod) -> impl PartialEq {
        let state = (pod.is_deleting(), pods::is_terminated(pod), pods::is_ready(pod));
        (state, pod.labels(), &pod.node, &pod.ips, &pod.hostname, &pod.subdomain)
    }
    relevant_fields(old) != relevant_fields(new)
}

#[cfg(test)]
pub(crate) mod testing {
    //! Services for table tests.

    use api::core::v1::ServiceSpec;
    use api::meta::ObjectMeta;

    use super::*;
    use kube_controller_manager_shared::testing::{backend, cached};

    /// `default/web` with selector `app=web` and port 80 to `http`.
    pub(crate) fn service() -> Service {
        Service {
            metadata: ObjectMeta {
                name: Some("web".into()),
                namespace: Some("default".into()),
                uid: Some("service-uid".into()),
                labels: Some([("team".to_owned(), "blue".to_owned())].into()),
                ..Default::default()
            },
            spec: Some(ServiceSpec {
                cluster_ip: Some("10.96.0.7".into()),
                ip_families: Some(vec!["IPv4".into()]),
                selector: Some([("app".to_owned(), "web".to_owned())].into()),
                ports: Some(vec![ServicePort {
                    port: 80,
                    protocol: Some("TCP".into()),
                    target_port: Some(IntOrString::String("http".into())),
                    ..Default::default()
                }]),
                ..Default::default()
            }),
            status: None,
        }
    }

    #[test]
    fn target_ports_resolve_by_number_name_and_default() {
        let pod = backend("a", "10.244.0.2", true);
        let port = |target| ServicePort {
            port: 80,
            target_port: target,
            ..Default::default()
        };
        let text = |text: &str| Some(IntOrString::String(text.into()));
        let cases = [
            (port(None), Some(80)),
            (port(Some(IntOrString::Int(9000))), Some(9000)),
            (port(text("http")), Some(8080)),
            (port(text("nope")), None),
            (
                ServicePort {
                    protocol: Some("UDP".into()),
                    ..port(text("http"))
                },
                None,
            ),
        ];
        for (port, expected) in cases {
            assert_eq!(target_port(&cached(&pod), &port), expected, "{port:?}");
        }
    }

    #[test]
    fn only_relevant_pod_changes_trigger_reconcile() {
        let old = backend("a", "10.244.0.2", true);
        let mut restarted = old.clone();
        restarted.status.as_mut().unwrap().message = Some("restarted".into());
        assert!(!is_relevant_change(&cached(&old), &cached(&restarted)));
        assert!(is_relevant_change(
            &cached(&old),
            &cached(&backend("a", "10.244.0.2", false))
        ));
        assert!(is_relevant_change(
            &cached(&old),
            &cached(&backend("a", "10.244.0.3", true))
        ));
    }
}
