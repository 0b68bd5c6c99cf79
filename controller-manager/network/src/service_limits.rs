//! Gives a condition to the Services that exceed kube-proxy's limits. A namespace's Services share a budget, so they
//! are reconciled together.

use api::core::v1::{Namespace, Service};
use api::discovery::v1::EndpointSlice;
use api::{Object, ObjectKey};
use client::{Cache, Client, Event};
use controller::{Action, Error};
use keelson_api::names::SERVICE_PROXY_ANNOTATION;

use super::endpoint_budget::write_limit_condition;
use kube_controller_manager_shared::setup::{ControllerSetup, NAMESPACE};

const CONDITION: &str = "ProxyRulesRejected";
const WORKERS: usize = 2;

fn turns_limits_off(namespace: &Namespace) -> bool {
    let annotation = namespace.annotations().get(SERVICE_PROXY_ANNOTATION);
    namespace.name() == "kube-system" && annotation.is_some_and(|value| value == "false")
}

fn namespace_key(event: &Event<impl Object>) -> ObjectKey {
    ObjectKey::new(event.object().namespace(), "services")
}

pub fn start(setup: &mut ControllerSetup) {
    let queue = setup.queue("service_limits");
    let handler_queue = queue.clone();
    setup
        .informers
        .services
        .on_event(move |event| handler_queue.add(namespace_key(event)));
    let handler_queue = queue.clone();
    setup.informers.endpoint_slices.on_event(move |event| {
        if !matches!(event, Event::Updated { old, new } if service_limits::has_same_cost(old, new)) {
            handler_queue.add(namespace_key(event));
        }
    });
    let waking = queue.clone();
    let namespaces = setup.informers.namespaces.lazy_cache();
    setup.informers.namespaces.on_event(move |event| {
        if matches!(event, Event::Updated { old, new } if turns_limits_off(old) != turns_limits_off(new)) {
            for namespace in namespaces.list() {
                waking.add(ObjectKey::new(namespace.name(), "services"));
            }
        }
    });
    let client = setup.client.clone();
    setup.run("service_limits", queue, WORKERS, move |caches| {
        move |key: ObjectKey| {
            let kube_system = caches.namespaces.get(&ObjectKey::new("", "kube-system"));
            let has_limits = !kube_system.is_some_and(|namespace| turns_limits_off(&namespace));
            reconcile(
                client.clone(),
                caches.services.clone(),
                caches.endpoint_slices.clone(),
                key.namespace,
                has_limits,
            )
        }
    });
}

async fn reconcile(
    client: Client,
    services: Cache<Service>,
    slices: Cache<EndpointSlice>,
    namespace: String,
    has_limits: bool,
) -> Result<Action, Error> {
    let services = services.by_index(NAMESPACE, &namespace);
    let rejected = service_limits::admit(&services, &slices.by_index(NAMESPACE, &namespace)).rejected;
    let mut outcome = Ok(());
    for service in &services {
        let cause = rejected
            .get(&service.key())
            .filter(|_| has_limits)
            .map(|rejection| rejection.describe(service_limits::COUNTED_PARTS));
        let message = cause.map(|cause| format!("{}: {cause}", service_limits::REJECTION_EFFECT));
        outcome = outcome.and(write_limit_condition(&client, service, CONDITION, message.as_deref()).await);
    }
    outcome.map(|()| Action::Done)
}
