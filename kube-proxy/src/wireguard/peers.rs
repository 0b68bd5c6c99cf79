//! Plans the device's peers from the Nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;

use super::PublicKey;
use crate::cache::NodeNetworkInfo;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct PeerConfig {
    /// `None` leaves it to the kernel, which learns it from the peer's handshake.
    pub endpoint: Option<SocketAddr>,
    pub allowed_ips: BTreeSet<IpNet>,
}

pub(super) type Peers = BTreeMap<PublicKey, PeerConfig>;

/// The pod CIDRs of `others` must not overlap.
pub(super) fn plan(own: &NodeNetworkInfo, others: &[NodeNetworkInfo], port: u16) -> Peers {
    let is_reachable = |ip: &&IpAddr| own.addresses.iter().any(|own| own.is_ipv6() == ip.is_ipv6());
    let mut peers = Peers::new();
    for node in others {
        let Some(key) = node.wireguard_key else { continue };
        // A node that copies another's public key must not divert its packets.
        let address = node
            .addresses
            .iter()
            .find(is_reachable)
            .filter(|_| !peers.contains_key(&key));
        let peer = peers.entry(key).or_default();
        peer.endpoint = address.map(|ip| SocketAddr::new(*ip, port));
        peer.allowed_ips.extend(&node.pod_cidrs);
    }
    peers
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(key: Option<u8>, addresses: &str, cidrs: &str) -> NodeNetworkInfo {
        NodeNetworkInfo {
            addresses: addresses.split(' ').map(|ip| ip.parse().unwrap()).collect(),
            pod_cidrs: cidrs.split(' ').map(|cidr| cidr.parse().unwrap()).collect(),
            wireguard_key: key.map(|byte| PublicKey([byte; 32])),
            ..NodeNetworkInfo::default()
        }
    }

    #[test]
    fn peers_get_only_their_own_pod_cidrs() {
        let own = node(Some(1), "192.0.2.1", "10.0.1.0/24");
        let others = [
            node(Some(2), "2001:db8::2 192.0.2.2", "10.0.2.0/24 fd00:2::/64"),
            node(None, "192.0.2.3", "10.0.3.0/24"),
            node(Some(4), "192.0.2.4", "10.0.4.0/24"),
            node(Some(4), "192.0.2.5", "10.0.5.0/24"),
        ];
        let describe =
            |(key, peer): (PublicKey, PeerConfig)| format!("{} {:?} {:?}", key.0[0], peer.endpoint, peer.allowed_ips);
        assert_eq!(
            Vec::from_iter(plan(&own, &others, 9).into_iter().map(describe)),
            [
                "2 Some(192.0.2.2:9) {10.0.2.0/24, fd00:2::/64}",
                "4 None {10.0.4.0/24, 10.0.5.0/24}",
            ]
        );
    }
}
