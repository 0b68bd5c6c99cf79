//! Plans the routes to other nodes' pod CIDRs.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use sha2::{Digest, Sha256};

use crate::config::NetworkMode;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerNode {
    /// Its InternalIP addresses.
    pub addresses: Vec<IpAddr>,
    pub pod_cidrs: Vec<IpNet>,
}

/// A directly connected network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectedNetwork {
    /// Index of the device.
    pub device: u32,
    /// The node's own address with the network's prefix length.
    pub network: IpNet,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextHop {
    /// The other node is on the same link.
    Direct { gateway: IpAddr, device: u32 },
    /// Through the VXLAN tunnel.
    Vxlan(VxlanEndpoint),
    /// Through the WireGuard device, which selects the peer.
    Wireguard,
}

/// A VXLAN tunnel endpoint. Derived entirely from the node's address and pod CIDR, so nodes need not exchange anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VxlanEndpoint {
    /// The node's address.
    pub node: IpAddr,
    /// Address of the tunnel device: the first in the pod CIDR, which is never assigned to a pod.
    pub inner: IpAddr,
}

impl VxlanEndpoint {
    /// The tunnel runs over IPv4 if the node has such an address.
    pub(crate) fn new(addresses: &[IpAddr], pod_cidr: IpNet) -> Option<Self> {
        let node = *addresses.iter().min_by_key(|ip| ip.is_ipv6())?;
        Some(Self {
            node,
            inner: pod_cidr.network(),
        })
    }

    /// Outer Ethernet, IP, UDP and VXLAN headers.
    pub(crate) fn overhead(&self) -> u32 {
        if self.node.is_ipv4() { 50 } else { 70 }
    }

    /// MAC address of the tunnel device: a locally administered prefix followed by the node's address or its hash.
    pub(crate) fn mac(&self) -> [u8; 6] {
        match self.node {
            IpAddr::V4(ip) => {
                let [a, b, c, d] = ip.octets();
                [0x0a, 0x4b, a, b, c, d]
            }
            IpAddr::V6(ip) => {
                let [a, b, c, d, e, ..]: [u8; 32] = Sha256::digest(ip.octets()).into();
                [0x0e, a, b, c, d, e]
            }
        }
    }
}

/// The route to every pod CIDR of `peers`. A node without a usable address gets none.
pub fn plan_routes(peers: &[PeerNode], links: &[ConnectedNetwork], mode: NetworkMode) -> BTreeMap<IpNet, NextHop> {
    let mut routes = BTreeMap::new();
    for peer in peers {
        for cidr in peer.pod_cidrs.iter().map(IpNet::trunc) {
            let hop = match mode {
                NetworkMode::None => None,
                NetworkMode::Wireguard => Some(NextHop::Wireguard),
                NetworkMode::Vxlan => tunnel_hop(peer, cidr),
                NetworkMode::Auto => direct_hop(peer, cidr, links).or_else(|| tunnel_hop(peer, cidr)),
            };
            // A pod CIDR shared by two nodes is a transient controller error; the first node wins.
            if let Some(hop) = hop {
                routes.entry(cidr).or_insert(hop);
            }
        }
    }
    routes
}

fn direct_hop(peer: &PeerNode, cidr: IpNet, links: &[ConnectedNetwork]) -> Option<NextHop> {
    let same_family = peer.addresses.iter().filter(|ip| ip.is_ipv6() == cidr.addr().is_ipv6());
    same_family
        .flat_map(|gateway| links.iter().map(move |link| (gateway, link)))
        .find_map(|(gateway, link)| {
            let near = link.network.contains(gateway) && link.network.addr() != *gateway;
            near.then_some(NextHop::Direct {
                gateway: *gateway,
                device: link.device,
            })
        })
}

fn tunnel_hop(peer: &PeerNode, cidr: IpNet) -> Option<NextHop> {
    VxlanEndpoint::new(&peer.addresses, cidr).map(NextHop::Vxlan)
}
