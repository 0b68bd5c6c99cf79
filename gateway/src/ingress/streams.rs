//! The administrator's TCP and UDP services on the Ingress address. No I/O.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::ObjectKey;
use ingress_nginx::streams::StreamPort;
use ingress_nginx::streams::{self, StreamService};

use super::{INGRESS_SERVICE, IngressProblem};
use crate::actions::{RouteFilters, RouteOwner, WeightedBackend};
use crate::cluster_view::ClusterView;
use crate::gateways::ServiceAllocation;
use crate::plan::{PortConfig, RoutingPlan, SocketKey, StreamBackends};
use crate::services::{BackendRegistry, BackendTarget, PortSelector, ServicePortRef};

/// The valid entries with their ConfigMaps, by the port that clients connect to, and the errors of the others.
pub(crate) fn entries(
    cluster: &dyn ClusterView,
) -> (BTreeMap<SocketKey, (&'static str, StreamService)>, Vec<IngressProblem>) {
    let mut entries = BTreeMap::new();
    let mut problems = Vec::new();
    for (name, is_udp) in streams::CONFIG_MAPS {
        let map = cluster.config_map(&ObjectKey::new(hostnames::NAMESPACE, name));
        for (key, value) in map.iter().flat_map(|map| map.data.iter().flatten()) {
            match streams::parse(key, value, is_udp) {
                Ok(entry) => drop(entries.insert(
                    SocketKey {
                        port: entry.port,
                        is_udp,
                    },
                    (name, entry),
                )),
                Err(message) => problems.push(IngressProblem::in_config_map(name, message)),
            }
        }
    }
    (entries, problems)
}

/// Adds the services to the plan. With an address pool they listen on node ports, so that port 22 of the Ingress
/// address does not conflict with the nodes' own SSH servers.
pub(crate) fn add_to_plan(
    plan: &mut RoutingPlan,
    cluster: &dyn ClusterView,
    services: &BackendRegistry,
    has_pool: bool,
) -> Vec<IngressProblem> {
    let (entries, mut problems) = entries(cluster);
    let balancer = cluster.service(&ObjectKey::new(INGRESS_SERVICE.0, INGRESS_SERVICE.1));
    let node_ports = balancer
        .as_deref()
        .map(ServiceAllocation::load_balancer)
        .unwrap_or_default()
        .ports;
    for (socket, (map, entry)) in entries {
        let backend = ServicePortRef {
            service: ObjectKey::new(entry.namespace, entry.name),
            port: match entry.service_port {
                StreamPort::Number(number) => PortSelector::Number(number),
                StreamPort::Name(name) => PortSelector::Name(name),
            },
            is_udp: socket.is_udp,
        };
        if let Some(error) = cluster.port_error(&backend) {
            problems.push(IngressProblem::in_config_map(map, format!("{}: {error}", socket.port)));
        }
        let local = if has_pool {
            node_ports.get(&socket)
        } else {
            Some(&socket.port)
        };
        let Some(&port) = local else { continue };
        let stream = StreamBackends {
            owner: Arc::new(RouteOwner {
                kind: "ConfigMap",
                key: ObjectKey::new(hostnames::NAMESPACE, map),
            }),
            choices: vec![WeightedBackend {
                weight: 1,
                service: Some(services.get(&BackendTarget::plain(backend))),
                filters: RouteFilters::default(),
            }],
            sends_proxy_protocol: entry.sends_proxy_protocol,
        };
        let config = PortConfig {
            port: socket.port,
            stream: Some(Arc::new(stream)),
            ..PortConfig::default()
        };
        plan.port_configs.insert(SocketKey { port, ..socket }, config);
    }
    problems
}
