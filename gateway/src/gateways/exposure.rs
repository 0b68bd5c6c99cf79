//! How clients reach a Gateway, and port conflicts between Gateways.

use std::collections::BTreeMap;

use api::core::v1::Service;

use crate::plan::{ListenerHandler, PlanListener, PortConfig, SocketKey};

/// How a Gateway is exposed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GatewayExposure {
    /// On the nodes' addresses and ports, shared with others, and on its Service's cluster IP if it has one.
    Nodes(Vec<String>, Option<ServiceAllocation>),
    /// On addresses from the load balancer pool.
    Pool(ServiceAllocation),
}

/// The addresses and node ports allocated to a Gateway's Service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceAllocation {
    pub addresses: Vec<String>,
    /// The node port behind each Service port.
    pub ports: BTreeMap<SocketKey, u16>,
}

impl ServiceAllocation {
    /// Uses the Service's load balancer addresses.
    pub fn load_balancer(service: &Service) -> Self {
        let status = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
        let addresses = status.into_iter().flat_map(|status| status.ingress.iter().flatten());
        Self::with_addresses(addresses.filter_map(|one| one.ip.clone()).collect(), service)
    }

    /// Uses the Service's cluster IP.
    pub fn cluster_ip(service: &Service) -> Self {
        let addresses = service.spec.iter().filter_map(|spec| spec.cluster_ip.clone());
        Self::with_addresses(addresses.collect(), service)
    }

    fn with_addresses(addresses: Vec<String>, service: &Service) -> Self {
        let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
        let ports = ports.filter_map(|port| {
            let socket = SocketKey {
                port: port.port.try_into().ok()?,
                is_udp: port.protocol.as_deref() == Some("UDP"),
            };
            Some((socket, port.node_port?.try_into().ok()?))
        });
        Self {
            addresses,
            ports: ports.collect(),
        }
    }
}

/// One network path to a Gateway.
#[derive(Clone, Copy)]
pub(crate) enum AccessPath<'a> {
    /// Through these node addresses, on the listeners' own ports.
    Nodes(&'a [String]),
    /// Through its Service.
    Own(&'a ServiceAllocation),
}

impl GatewayExposure {
    /// The path advertised in its status, and a second one that stays open, so that clients keep their address when
    /// another Gateway is added or removed.
    pub(crate) fn access_paths(&self, is_displaced: bool) -> (AccessPath<'_>, Option<AccessPath<'_>>) {
        match self {
            Self::Pool(own) => (AccessPath::Own(own), None),
            Self::Nodes(nodes, Some(own)) if is_displaced => (AccessPath::Own(own), Some(AccessPath::Nodes(nodes))),
            Self::Nodes(nodes, own) => (AccessPath::Nodes(nodes), own.as_ref().map(AccessPath::Own)),
        }
    }
}

impl<'a> AccessPath<'a> {
    /// The addresses that clients connect to.
    pub(crate) fn addresses(self) -> &'a [String] {
        match self {
            Self::Nodes(addresses) => addresses,
            Self::Own(own) => &own.addresses,
        }
    }

    /// The local socket for a listener's port, if this path has one.
    pub(crate) fn local_socket(self, socket: SocketKey) -> Option<SocketKey> {
        match self {
            Self::Nodes(_) => Some(socket),
            Self::Own(own) => own.ports.get(&socket).map(|port| SocketKey { port: *port, ..socket }),
        }
    }

    /// Adds a listener to its local port, if this path has one.
    ///
    /// # Errors
    ///
    /// If it conflicts with another Gateway's listener.
    pub(crate) fn add_listener(
        self,
        port_configs: &mut BTreeMap<SocketKey, PortConfig>,
        socket: SocketKey,
        listener: &PlanListener,
    ) -> Result<(), String> {
        let Some(end) = self.local_socket(socket) else {
            return Ok(());
        };
        let port_config = port_configs.entry(end).or_default();
        (port_config.port, port_config.quic) = (socket.port, self.local_socket(SocketKey { is_udp: true, ..socket }));
        if let Some(taken) = conflicting_listener(port_config, listener) {
            return Err(format!(
                "port {} is already used by listener {} for {}; configure load balancer addresses to give each Gateway its own ports",
                socket.port, taken.name, taken.hosts
            ));
        }
        port_config.listeners.push(PlanListener {
            is_shared: matches!(self, Self::Nodes(_)),
            ..listener.clone()
        });
        Ok(())
    }
}

/// The listener on a port that conflicts with `listener`, if any.
pub(crate) fn conflicting_listener<'a>(
    port_config: &'a PortConfig,
    listener: &PlanListener,
) -> Option<&'a PlanListener> {
    let kind = |serves: &ListenerHandler| match serves {
        ListenerHandler::Http(_) => Some("HTTP"),
        ListenerHandler::Https(..) | ListenerHandler::Tls(..) | ListenerHandler::AwaitingCertificate => Some("TLS"),
        ListenerHandler::Bytes(_) => Some("bytes"),
        ListenerHandler::Nothing => None,
    };
    let own = kind(&listener.serves);
    port_config.listeners.iter().find(|other| {
        let are_unlike = kind(&other.serves).is_some_and(|other| own.is_some_and(|own| own != other));
        other.hosts == listener.hosts || are_unlike
    })
}
