//! Shared informers for Ingresses, Gateways and their listeners.
//!
//! Other controllers do not wait for these at startup: some are custom kinds, and a broken CRD must not block unrelated
//! controllers.

use std::collections::BTreeMap;

use api::GroupVersionResource;
use api::ObjectKey;
use api::core::v1::ConfigMap;
use api::ingress::PORT_UNAVAILABLE;
use api::meta::ObjectMeta;
use api::networking::v1::{Ingress, IngressClass, IngressRule};
use client::{Client, CustomObject, Event, Informer, ListParams};
use daemon::Shutdown;
use hostnames::{LEDGER_CONFIG_MAP, NAMESPACE, POLICY_CONFIG_MAP};
use serde::Deserialize;

use crate::setup::{LazyCache, SharedInformer};

pub const GROUP: &str = "gateway.networking.k8s.io";

/// The part of a GatewayClass that names its controller.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct GatewayClassSpec {
    pub controller_name: String,
}

/// The fields of a Gateway or ListenerSet that the controllers use.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct GatewaySpec {
    /// Set on a Gateway.
    pub gateway_class_name: String,
    /// Set on a ListenerSet: its Gateway.
    pub parent_ref: ParentGatewayRef,
    pub listeners: Vec<GatewayListener>,
    /// The addresses that a Gateway requests.
    pub addresses: Vec<GatewayAddress>,
    /// Metadata for the objects created for a Gateway.
    pub infrastructure: GatewayInfrastructure,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct GatewayListener {
    pub port: u16,
    /// Such as `HTTPS`.
    pub protocol: String,
    pub hostname: Option<String>,
    pub tls: Option<ListenerTls>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ListenerTls {
    /// `Terminate`, which is the default, or `Passthrough`.
    pub mode: Option<String>,
    pub certificate_refs: Vec<CertificateRef>,
}

/// By default a Secret in the referrer's namespace.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct CertificateRef {
    pub group: Option<String>,
    pub kind: Option<String>,
    pub name: String,
    pub namespace: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct GatewayAddress {
    /// `None` requests any address.
    pub value: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct GatewayInfrastructure {
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct ParentGatewayRef {
    name: String,
    namespace: Option<String>,
}

/// The key of a ListenerSet's Gateway.
pub fn parent(set: &CustomObject<GatewaySpec>) -> ObjectKey {
    let (named, meta): (&ParentGatewayRef, &ObjectMeta) = (&set.spec.parent_ref, &set.metadata);
    let own = meta.namespace.as_deref().unwrap_or_default();
    ObjectKey::new(named.namespace.as_deref().unwrap_or(own), named.name.clone())
}

/// The status of a Gateway or a ListenerSet.
#[derive(Default, Deserialize)]
#[serde(default)]
struct GatewayStatus {
    conditions: Option<Vec<StatusCondition>>,
    listeners: Option<Vec<ListenerStatus>>,
}

#[derive(Deserialize)]
struct ListenerStatus {
    conditions: Option<Vec<StatusCondition>>,
}

#[derive(Deserialize)]
struct StatusCondition {
    r#type: Option<String>,
    status: Option<String>,
    reason: Option<String>,
}

/// Whether the Gateway has accepted the ListenerSet.
pub fn is_accepted(set: &CustomObject<GatewaySpec>) -> bool {
    let status = GatewayStatus::deserialize(&set.status).unwrap_or_default();
    let mut conditions = status.conditions.into_iter().flatten();
    conditions
        .any(|condition| condition.r#type.as_deref() == Some("Accepted") && condition.status.as_deref() == Some("True"))
}

/// Whether a listener cannot have its port on the nodes' addresses.
pub fn has_unavailable_port(gateway: &CustomObject<GatewaySpec>) -> bool {
    let status = GatewayStatus::deserialize(&gateway.status).unwrap_or_default();
    let listeners = status.listeners.into_iter().flatten();
    let mut conditions = listeners.filter_map(|listener| listener.conditions).flatten();
    conditions.any(|condition| condition.reason.as_deref() == Some(PORT_UNAVAILABLE))
}

/// The hosts and parents of an HTTPRoute, GRPCRoute or TLSRoute.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RouteSpec {
    pub parent_refs: Vec<CertificateRef>,
    pub hostnames: Vec<String>,
}

/// The informers, before they are started.
pub struct IngressInformers {
    /// Without their paths and backends.
    pub ingresses: SharedInformer<Ingress>,
    pub ingress_classes: SharedInformer<IngressClass>,
    pub gateways: SharedInformer<CustomObject<GatewaySpec>>,
    pub classes: SharedInformer<CustomObject<GatewayClassSpec>>,
    pub sets: SharedInformer<CustomObject<GatewaySpec>>,
    /// Only for host ownership, so they are not part of [`IngressCaches`].
    pub routes: [SharedInformer<CustomObject<RouteSpec>>; 3],
    /// The host policy and the ledger, also only for host ownership.
    pub config_maps: [SharedInformer<ConfigMap>; 2],
}

/// The caches of [`IngressInformers`].
#[derive(Clone)]
pub struct IngressCaches {
    /// Without their paths and backends.
    pub ingresses: LazyCache<Ingress>,
    pub ingress_classes: LazyCache<IngressClass>,
    pub gateways: LazyCache<CustomObject<GatewaySpec>>,
    pub classes: LazyCache<CustomObject<GatewayClassSpec>>,
    pub sets: LazyCache<CustomObject<GatewaySpec>>,
}

impl IngressInformers {
    pub(crate) fn new(client: &Client) -> Self {
        let params = ListParams::default();
        let resource = |name: &'static str| GroupVersionResource::new(GROUP, "v1", name);
        Self {
            ingresses: Informer::<Ingress>::new(client, &params)
                .transform(strip_ingress)
                .into(),
            ingress_classes: Informer::<IngressClass>::new(client, &params).into(),
            gateways: Informer::custom(client, &resource("gateways"), &params).into(),
            classes: Informer::custom(client, &resource("gatewayclasses"), &params).into(),
            sets: Informer::custom(client, &resource("listenersets"), &params).into(),
            routes: ["httproutes", "grpcroutes", "tlsroutes"]
                .map(|name| Informer::custom(client, &resource(name), &params).into()),
            config_maps: [POLICY_CONFIG_MAP, LEDGER_CONFIG_MAP].map(|name| {
                let params = ListParams::namespace(NAMESPACE).fields(&format!("metadata.name={name}"));
                SharedInformer::from(Informer::<ConfigMap>::new(client, &params))
            }),
        }
    }

    /// Calls `handler` after every change to any of these kinds, except routes and ConfigMaps.
    pub fn on_change(&mut self, handler: impl Fn() + Clone + Send + Sync + 'static) {
        fn any<K>(handler: impl Fn() + Send + Sync + 'static) -> impl Fn(&Event<K>) + Send + Sync + 'static {
            move |_| handler()
        }
        self.ingresses.on_event(any(handler.clone()));
        self.ingress_classes.on_event(any(handler.clone()));
        self.gateways.on_event(any(handler.clone()));
        self.classes.on_event(any(handler.clone()));
        self.sets.on_event(any(handler));
    }

    /// The caches, which fill once the informers run.
    pub fn caches(&self) -> IngressCaches {
        IngressCaches {
            ingresses: self.ingresses.lazy_cache(),
            ingress_classes: self.ingress_classes.lazy_cache(),
            gateways: self.gateways.lazy_cache(),
            classes: self.classes.lazy_cache(),
            sets: self.sets.lazy_cache(),
        }
    }

    /// Starts the informers if any handler is registered.
    pub(crate) fn start(self, shutdown: &Shutdown) {
        if self.gateways.has_handlers() {
            self.ingresses.start(shutdown);
            self.ingress_classes.start(shutdown);
            self.gateways.start(shutdown);
            self.classes.start(shutdown);
            self.sets.start(shutdown);
        }
        for routes in self.routes.into_iter().filter(SharedInformer::has_handlers) {
            routes.start(shutdown);
        }
        for config_map in self.config_maps.into_iter().filter(SharedInformer::has_handlers) {
            config_map.start(shutdown);
        }
    }
}

impl IngressCaches {
    /// Completes once every cache has finished its initial list.
    pub async fn synced(&self) {
        self.ingresses.synced().await;
        self.ingress_classes.synced().await;
        self.gateways.synced().await;
        self.classes.synced().await;
        self.sets.synced().await;
    }
}

/// Reduces an Ingress to its class, TLS settings and hosts.
fn strip_ingress(ingress: Ingress) -> Ingress {
    let mut slim = Ingress {
        metadata: ingress.metadata,
        ..Ingress::default()
    };
    if let Some(spec) = ingress.spec {
        let kept = slim.spec.get_or_insert_default();
        kept.ingress_class_name = spec.ingress_class_name;
        kept.tls = spec.tls;
        let hosts = spec.rules.into_iter().flatten().map(|rule| IngressRule {
            host: rule.host,
            ..IngressRule::default()
        });
        kept.rules = Some(hosts.collect());
    }
    slim
}
