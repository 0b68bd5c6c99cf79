//! Informer caches of the objects that the gateway uses.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use api::core::v1::{Namespace, Node, Secret, Service};
use api::discovery::v1::EndpointSlice;
use api::ingress::is_served;
use api::meta::ObjectMeta;
use api::networking::v1::{Ingress, IngressClass};
use api::{GroupVersionResource, Object, ObjectKey};
use client::{Cache, Client, CustomObject, Informer, ListParams};
use daemon::Shutdown;
pub(crate) use keelson_api::names::GATEWAY_ANNOTATION;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::Notify;

use crate::endpoints::NodeTopology;
use crate::gateways::GatewayApiObjects;
use crate::gateways::objects::{
    BackendTlsPolicySpec, GROUP, GatewayClassSpec, GatewaySpec, GrpcRouteSpec, HttpRouteSpec, ListenerSetSpec,
    ReferenceGrantSpec, StreamRouteSpec,
};

const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";

/// Collects the changes since the last reconcile. Clones share the state.
#[derive(Clone, Debug, Default)]
pub(crate) struct ChangeNotifier(Arc<PendingChanges>);

#[derive(Debug, Default)]
struct PendingChanges {
    rules: Notify,
    /// Services whose endpoints changed.
    moved: Mutex<HashSet<ObjectKey>>,
    endpoints: Notify,
}

impl ChangeNotifier {
    /// Reports a change other than to endpoints.
    pub(crate) fn rules_changed(&self) {
        self.0.rules.notify_one();
    }

    fn endpoints_changed(&self, service: ObjectKey) {
        self.0.moved.lock().insert(service);
        self.0.endpoints.notify_one();
    }

    /// Completes when the rules must be rebuilt.
    pub(crate) async fn wait_for_rules(&self) {
        self.0.rules.notified().await;
    }

    /// Waits for endpoints to change, and returns their Services after a delay for further changes.
    pub(crate) async fn changed_endpoints(&self, delay: Duration) -> HashSet<ObjectKey> {
        self.0.endpoints.notified().await;
        tokio::time::sleep(delay).await;
        std::mem::take(&mut *self.0.moved.lock())
    }
}

/// The informer caches. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct GatewayCaches {
    /// Ingresses of all classes.
    pub ingresses: Cache<Ingress>,
    classes: Cache<IngressClass>,
    pub services: Cache<Service>,
    /// Indexed by Service.
    pub slices: Cache<EndpointSlice>,
    /// TLS Secrets only.
    pub secrets: Cache<Secret>,
    pub namespaces: Cache<Namespace>,
    node: Cache<Node>,
    gateway_classes: Cache<CustomObject<GatewayClassSpec>>,
    gateways: Cache<CustomObject<GatewaySpec>>,
    sets: Cache<CustomObject<ListenerSetSpec>>,
    http: Cache<CustomObject<HttpRouteSpec>>,
    grpc: Cache<CustomObject<GrpcRouteSpec>>,
    tls: Cache<CustomObject<StreamRouteSpec>>,
    tcp: Cache<CustomObject<StreamRouteSpec>>,
    udp: Cache<CustomObject<StreamRouteSpec>>,
    grants: Cache<CustomObject<ReferenceGrantSpec>>,
    policies: Cache<CustomObject<BackendTlsPolicySpec>>,
}

/// The Service that a slice belongs to.
pub(crate) fn service_of(slice: &EndpointSlice) -> Option<ObjectKey> {
    let name = slice.labels().get(SERVICE_NAME_LABEL)?;
    Some(ObjectKey::new(slice.namespace(), name.clone()))
}

impl GatewayCaches {
    /// Starts the informers; `host` is this node's name.
    pub(crate) fn start(client: &Client, host: &str, notifier: &ChangeNotifier, shutdown: &Shutdown) -> Self {
        let all = ListParams::default();
        macro_rules! follow {
            ($kind:ty, $params:expr) => {{
                let notifier = notifier.clone();
                Informer::<$kind>::new(client, $params).on_event(move |_| notifier.rules_changed())
            }};
        }
        let moved = notifier.clone();
        Self {
            ingresses: follow!(Ingress, &all)
                .fallback(crate::ingress::mark_undecodable)
                .start(shutdown),
            classes: follow!(IngressClass, &all).start(shutdown),
            services: follow!(Service, &all)
                .index("gateway", |service: &Service| {
                    let gateway = service.annotations().get(GATEWAY_ANNOTATION);
                    gateway
                        .map(|name| format!("{}/{name}", service.namespace()))
                        .into_iter()
                        .collect()
                })
                .start(shutdown),
            slices: Informer::<EndpointSlice>::new(client, &all)
                .index("service", |slice| {
                    service_of(slice).map(|key| key.to_string()).into_iter().collect()
                })
                .on_event(move |event| {
                    let both = [event.previous(), Some(event.object())].into_iter().flatten();
                    both.filter_map(|slice| service_of(slice))
                        .for_each(|key| moved.endpoints_changed(key));
                })
                .start(shutdown),
            secrets: follow!(Secret, &all.clone().fields("type=kubernetes.io/tls")).start(shutdown),
            namespaces: follow!(Namespace, &all).start(shutdown),
            node: Informer::<Node>::new(client, &all.clone().fields(&format!("metadata.name={host}"))).start(shutdown),
            gateway_classes: start_custom_informer(client, "gatewayclasses", notifier, shutdown),
            gateways: start_custom_informer(client, "gateways", notifier, shutdown),
            sets: start_custom_informer(client, "listenersets", notifier, shutdown),
            http: start_custom_informer(client, "httproutes", notifier, shutdown),
            grpc: start_custom_informer(client, "grpcroutes", notifier, shutdown),
            tls: start_custom_informer(client, "tlsroutes", notifier, shutdown),
            tcp: start_custom_informer(client, "tcproutes", notifier, shutdown),
            udp: start_custom_informer(client, "udproutes", notifier, shutdown),
            grants: start_custom_informer(client, "referencegrants", notifier, shutdown),
            policies: start_custom_informer(client, "backendtlspolicies", notifier, shutdown),
        }
    }

    /// Completes when every cache has synced.
    pub(crate) async fn synced(&self) {
        macro_rules! all {
            ($($name:ident)*) => { $(self.$name.synced().await;)* };
        }
        all!(ingresses classes services slices secrets namespaces node);
        all!(gateway_classes gateways sets http grpc tls tcp udp grants policies);
    }

    /// The Ingresses of this gateway's classes.
    pub(crate) fn served_ingresses(&self) -> Vec<Arc<Ingress>> {
        let classes = self.classes.list();
        let mut all = self.ingresses.list();
        all.retain(|ingress| is_served(ingress, &classes));
        all
    }

    /// All Gateway API objects.
    pub(crate) fn gateway_api_objects(&self) -> GatewayApiObjects {
        GatewayApiObjects {
            classes: self.gateway_classes.list(),
            gateways: self.gateways.list(),
            sets: self.sets.list(),
            http: self.http.list(),
            grpc: self.grpc.list(),
            tls: self.tls.list(),
            tcp: self.tcp.list(),
            udp: self.udp.list(),
            grants: self.grants.list(),
            policies: self.policies.list(),
        }
    }

    /// The metadata and status of a Gateway API object.
    pub(crate) fn metadata_and_status(&self, resource: &str, key: &ObjectKey) -> Option<(ObjectMeta, Value)> {
        fn of<S>(cache: &Cache<CustomObject<S>>, key: &ObjectKey) -> Option<(ObjectMeta, Value)>
        where
            S: Send + Sync + 'static,
        {
            let object = cache.get(key)?;
            Some((object.metadata.clone(), object.status.clone()))
        }
        match resource {
            "gatewayclasses" => of(&self.gateway_classes, key),
            "gateways" => of(&self.gateways, key),
            "listenersets" => of(&self.sets, key),
            "httproutes" => of(&self.http, key),
            "grpcroutes" => of(&self.grpc, key),
            "tlsroutes" => of(&self.tls, key),
            "tcproutes" => of(&self.tcp, key),
            "udproutes" => of(&self.udp, key),
            "backendtlspolicies" => of(&self.policies, key),
            _ => None,
        }
    }

    /// This gateway's node and zone.
    pub(crate) fn topology(&self, host: &str) -> NodeTopology {
        let node = self.node.get(&ObjectKey::new("", host));
        let zone = node.and_then(|node| node.labels().get("topology.kubernetes.io/zone").cloned());
        NodeTopology {
            node: host.to_owned(),
            zone: zone.unwrap_or_default(),
        }
    }
}

/// The API version in which each kind is read: the oldest that a released standard channel has stored, so that CRDs
/// installed by others work too.
pub(crate) fn version_of(resource: &str) -> &'static str {
    match resource {
        "referencegrants" => "v1beta1",
        _ => "v1",
    }
}

fn start_custom_informer<S: DeserializeOwned + Default + Send + Sync + 'static>(
    client: &Client,
    resource: &'static str,
    notifier: &ChangeNotifier,
    shutdown: &Shutdown,
) -> Cache<CustomObject<S>> {
    let notifier = notifier.clone();
    let resource = GroupVersionResource::new(GROUP, version_of(resource), resource);
    Informer::custom(client, &resource, &ListParams::default())
        .on_event(move |_| notifier.rules_changed())
        .start(shutdown)
}
