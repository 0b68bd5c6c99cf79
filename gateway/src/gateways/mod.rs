//! Translates Gateways with their listeners, routes and policies into sockets to serve and statuses to write. No I/O.
//!
//! In order: [`listeners`] determines the ports, [`routes`] attaches routes to them, [`http`] and
//! [`translate_stream_route`] turn those into rules, and [`conditions`] builds the statuses.

mod backends;
pub mod conditions;
mod exposure;
pub(crate) mod features;
pub(crate) mod grants;
mod http;
mod listeners;
mod matches;
mod namespaces;
pub(crate) mod objects;
mod policies;
mod routes;
mod sharing;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use api::ObjectKey;
use api::core::v1::{ConfigMap, Namespace, Secret, Service};
use api::ingress::CONTROLLER;
use client::CustomObject;
use tenant_isolation::{Budget, NamespaceBudgets, Rejection};

use crate::certificates::CertificateCache;
use crate::costs::{self, charged};
use crate::patterns::PatternCache;
use crate::plan::{ListenerHandler, PlanListener, PortConfig, SocketKey};
use crate::services::BackendRegistry;
use crate::tls::TlsConfigCache;
use conditions::{DesiredCondition, DesiredStatus, StatusReport};
pub use exposure::{GatewayExposure, ServiceAllocation};
use listeners::ManagedGateway;
use objects::{
    BackendTlsPolicySpec, GatewayClassSpec, GatewaySpec, GrpcRouteSpec, HttpRouteSpec, ListenerSetSpec,
    ReferenceGrantSpec, StreamRouteSpec,
};
pub use sharing::SharedAddressPolicy;

/// A Gateway API object.
pub type GatewayApiObject<S> = Arc<CustomObject<S>>;

/// All Gateway API objects.
#[derive(Clone, Debug, Default)]
pub struct GatewayApiObjects {
    pub classes: Vec<GatewayApiObject<GatewayClassSpec>>,
    pub gateways: Vec<GatewayApiObject<GatewaySpec>>,
    pub sets: Vec<GatewayApiObject<ListenerSetSpec>>,
    pub http: Vec<GatewayApiObject<HttpRouteSpec>>,
    pub grpc: Vec<GatewayApiObject<GrpcRouteSpec>>,
    pub tls: Vec<GatewayApiObject<StreamRouteSpec>>,
    pub tcp: Vec<GatewayApiObject<StreamRouteSpec>>,
    pub udp: Vec<GatewayApiObject<StreamRouteSpec>>,
    pub grants: Vec<GatewayApiObject<ReferenceGrantSpec>>,
    pub policies: Vec<GatewayApiObject<BackendTlsPolicySpec>>,
}

/// Lookups of other objects in the cluster.
pub struct ClusterLookups<'a> {
    pub service: &'a dyn Fn(&ObjectKey) -> Option<Arc<Service>>,
    pub secret: &'a dyn Fn(&ObjectKey) -> Option<Arc<Secret>>,
    pub config_map: &'a dyn Fn(&ObjectKey) -> Option<Arc<ConfigMap>>,
    pub namespace: &'a dyn Fn(&str) -> Option<Arc<Namespace>>,
    pub exposure: &'a dyn Fn(&ObjectKey) -> GatewayExposure,
    /// The other users of the nodes' addresses.
    pub sharing: &'a SharedAddressPolicy,
}

/// State kept between translations.
#[derive(Clone, Copy, Debug)]
pub struct TranslationCaches<'a> {
    /// The backend Services in use.
    pub services: &'a BackendRegistry,
    /// Cached TLS configurations.
    pub configs: &'a TlsConfigCache,
    pub patterns: &'a PatternCache,
}

#[derive(Debug, Default)]
pub struct Translation {
    /// The ports to serve.
    pub port_configs: BTreeMap<SocketKey, PortConfig>,
    /// The status of each object.
    pub statuses: Vec<StatusReport>,
}

impl Translation {
    /// It opens no port that would otherwise be closed.
    fn add_rejected_listener(&mut self, socket: SocketKey, listener: PlanListener, sharing: &SharedAddressPolicy) {
        let has_ingresses = sharing.ingress_ports.contains(&socket.port) && !sharing.ingress_namespaces.is_empty();
        if !has_ingresses && !self.port_configs.contains_key(&socket) {
            return;
        }
        let by_host = &mut self.port_configs.entry(socket).or_default().rejected_listeners;
        let rejected = by_host.entry(listener.hosts.key().to_owned()).or_default();
        let is_equivalent = |other: &PlanListener| {
            other.namespace == listener.namespace && other.gateway_namespace == listener.gateway_namespace
        };
        if !rejected.iter().any(is_equivalent) {
            rejected.push(listener);
        }
    }
}

/// Sorts by age, then name; the first object wins a conflict.
fn precedence<S>(object: &CustomObject<S>) -> (Option<jiff::Timestamp>, ObjectKey) {
    let created = object.metadata.creation_timestamp.as_ref().map(|time| time.0);
    (created, object.key())
}

impl ClusterLookups<'_> {
    /// Runs `work` with lookups that pay for what they return.
    fn within_budget<T>(
        &self,
        budget: &Budget,
        work: impl FnOnce(&ClusterLookups<'_>) -> Result<T, Rejection>,
    ) -> Result<T, Rejection> {
        let lookups = ClusterLookups {
            service: &|key| charged(budget, || (self.service)(key)),
            secret: &|key| charged(budget, || (self.secret)(key)),
            config_map: &|key| charged(budget, || (self.config_map)(key)),
            ..*self
        };
        budget.run(|| work(&lookups))
    }
}

/// A partly decoded object may lack a restriction, so it is only used to block its traffic.
fn check_decoded<S>(object: &GatewayApiObject<S>) -> Result<(), Rejection> {
    if object.fault.is_some() {
        Err(Rejection::Undecodable)
    } else {
        Ok(())
    }
}

pub fn translate(
    mut objects: GatewayApiObjects,
    lookups: &ClusterLookups<'_>,
    kept: TranslationCaches<'_>,
    read: &mut CertificateCache,
) -> Translation {
    objects.gateways.sort_by_cached_key(|gateway| precedence(gateway));
    objects.sets.sort_by_cached_key(|set| precedence(set));
    objects.grants.retain(|grant| grant.fault.is_none());
    objects
        .grants
        .sort_by(|a, b| a.metadata.namespace.cmp(&b.metadata.namespace));
    let mut translation = Translation::default();
    let classes: HashMap<&str, bool> = objects
        .classes
        .iter()
        .filter(|class| class.fault.is_none() && class.spec.controller_name == CONTROLLER)
        .map(|class| {
            let accepted = match class.spec.parameters_ref {
                None => DesiredCondition::satisfied("Accepted", "Accepted"),
                Some(_) => DesiredCondition::unsatisfied(
                    "Accepted",
                    "InvalidParameters",
                    "this GatewayClass does not support parametersRef",
                ),
            };
            let name = class.metadata.name.as_deref().unwrap_or_default();
            let is_good = accepted.status == "True";
            let conditions = vec![
                accepted,
                DesiredCondition::satisfied("SupportedVersion", "SupportedVersion"),
            ];
            let report = StatusReport::new("gatewayclasses", &class.metadata, DesiredStatus::Class(conditions));
            translation.statuses.push(report);
            (name, is_good)
        })
        .collect();
    let ours = objects.gateways.iter().filter(|gateway| {
        gateway.metadata.deletion_timestamp.is_none()
            && classes.get(gateway.spec.gateway_class_name.as_str()) == Some(&true)
    });
    let sets = listeners::sets_by_gateway(&objects.sets);
    let listener_counts = NamespaceBudgets::new(listeners::LISTENER_LIMITS);
    let budgets = NamespaceBudgets::new(costs::LIMITS);
    let mut fronts = Vec::new();
    for gateway in ours {
        let sets = sets.get(&gateway.key()).map_or(&[][..], Vec::as_slice);
        let mut front = ManagedGateway::new(gateway, sets, lookups, &listener_counts);
        front.resolve_certificates(&objects, lookups, kept, read, &budgets);
        fronts.push(front);
    }
    let policies = policies::BackendTlsPolicies::evaluate(&objects, lookups, &budgets);
    let mut used = policies::GatewaysByService::default();
    let statuses = routes::attach(&objects, lookups, kept, &policies, &mut used, &mut fronts, &budgets);
    translation.statuses.extend(statuses);
    translation.statuses.extend(policies.statuses(&used));
    let mut rejected = Vec::new();
    for front in fronts {
        rejected.extend(front.rejected_listeners(lookups));
        front.finish(&mut translation, lookups);
    }
    let is_open = |listener: &PlanListener| !matches!(listener.serves, ListenerHandler::Nothing);
    translation
        .port_configs
        .retain(|_, port_config| port_config.listeners.iter().any(is_open));
    for port_config in translation.port_configs.values_mut() {
        // The sort is stable, so the older Gateway's listeners come first.
        port_config
            .listeners
            .sort_by_key(|listener| std::cmp::Reverse(listener.hosts.specificity()));
    }
    for (socket, listener) in rejected {
        translation.add_rejected_listener(socket, listener, lookups.sharing);
    }
    translation
}
