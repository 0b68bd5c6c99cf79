//! The addresses and ports that the cluster itself needs, and that no Service gets.
//!
//! Any tenant can put a node's address into `externalIPs`. Service rules also apply to the node's own connections, so
//! such a Service could answer or drop the probes that decide on failover and fencing, or cut off Raft or the tunnels.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use super::{PortProtocol, ServiceFrontend};
use crate::config::{NetworkMode, NodeNetworkConfig};

/// The default ports of the daemons, as in `docs/reference/ports.md`. The gateway's listeners are left out, because
/// ports 80 and 443 of a node are the usual reason for `externalIPs`.
const DAEMON_PORTS: [u16; 9] = [6443, 10247, 10249, 10250, 10254, 10256, 10257, 10259, 10261];

/// Every combination of these addresses and ports is reserved.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReservedFrontends {
    addresses: BTreeSet<IpAddr>,
    ports: BTreeSet<(PortProtocol, u16)>,
}

impl ReservedFrontends {
    /// `hosts` are the addresses of all nodes, and the API's virtual IP.
    pub fn new(
        hosts: impl IntoIterator<Item = IpAddr>,
        api_servers: &[SocketAddr],
        network: &NodeNetworkConfig,
    ) -> Self {
        let tcp = DAEMON_PORTS.into_iter().chain(api_servers.iter().map(SocketAddr::port));
        let tunnel = match network.mode {
            NetworkMode::Auto | NetworkMode::Vxlan => Some(network.vxlan_port),
            NetworkMode::Wireguard => Some(network.wireguard.port.get()),
            NetworkMode::None => None,
        };
        let tcp = tcp.map(|port| (PortProtocol::Tcp, port));
        Self {
            addresses: hosts
                .into_iter()
                .chain(api_servers.iter().map(SocketAddr::ip))
                .collect(),
            ports: tcp.chain(tunnel.map(|port| (PortProtocol::Udp, port))).collect(),
        }
    }

    pub(super) fn contains(&self, frontend: ServiceFrontend) -> bool {
        self.ports.contains(&(frontend.protocol, frontend.port)) && self.addresses.contains(&frontend.ip)
    }
}

/// The reason and message of the event for a Service that asks for a reserved frontend.
pub(crate) fn reserved_frontend_warning(frontend: &ServiceFrontend) -> (&'static str, String) {
    let address = SocketAddr::new(frontend.ip, frontend.port);
    let protocol = frontend.protocol.name().to_uppercase();
    let message = format!(
        "the Service gets no traffic on {address}/{protocol}, which the cluster itself uses; choose another port, or an address that does not belong to a node, the API server or cluster DNS"
    );
    ("AddressReserved", message)
}
