//! Lists the nodes to probe, and the probes for each.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use api::Object as _;
use api::core::v1::Service;
use api::discovery::v1::{Endpoint, EndpointSlice};

use super::{Peer, Probe};
use crate::cache::NodeNetworkInfo;
use crate::network::ConnectedNetwork;
use crate::rules::PortProtocol;

/// Per node, each from another namespace, because a NetworkPolicy may block some.
const MAX_ENDPOINT_PROBES: usize = 3;
/// Each takes an entry in the kernel's neighbor table, which holds 1,024 by default.
const MAX_ON_LINK_PEERS: usize = 500;

/// `nodes` are the other nodes, oldest first, which keeps the control plane within the limit.
pub(super) fn plan_peers(
    nodes: Vec<NodeNetworkInfo>,
    services: &[Arc<Service>],
    slices: &[Arc<EndpointSlice>],
    links: &[ConnectedNetwork],
) -> Vec<Arc<Peer>> {
    let mut peers: Vec<Peer> = nodes.into_iter().filter_map(new_peer).collect();
    let mut on_link = 0;
    peers.retain(|peer| {
        let is_on_link = |address| links.iter().any(|link| link.network.contains(address));
        if !peer.addresses.iter().any(is_on_link) {
            return true;
        }
        on_link += 1;
        on_link <= MAX_ON_LINK_PEERS
    });
    let endpoints = sample_endpoints(&peers, slices, &external_addresses(services));
    for (peer, endpoints) in peers.iter_mut().zip(endpoints) {
        peer.probes.extend(endpoints.into_values().map(Probe::Endpoint));
        peer.probes.sort_unstable();
        peer.probes.dedup();
    }
    peers.into_iter().map(Arc::new).collect()
}

fn new_peer(node: NodeNetworkInfo) -> Option<Peer> {
    // A node can report any number of addresses.
    let ipv4 = node.addresses.iter().copied().find(IpAddr::is_ipv4);
    let ipv6 = node.addresses.iter().copied().find(IpAddr::is_ipv6);
    let addresses: Vec<IpAddr> = ipv4.into_iter().chain(ipv6).collect();
    let mut probes = vec![Probe::Kubelet(*addresses.first()?)];
    probes.extend(addresses.iter().copied().map(Probe::Echo));
    probes.extend(node.pod_cidrs.first().map(|cidr| Probe::HopLimit(cidr.broadcast())));
    Some(Peer {
        name: node.name,
        addresses,
        pod_cidrs: node.pod_cidrs,
        probes,
    })
}

/// A probe to one of these may be answered by this node's Service rules, in place of a dead peer.
fn external_addresses(services: &[Arc<Service>]) -> HashSet<IpAddr> {
    let specs = services.iter().filter_map(|service| service.spec.as_ref());
    let external = specs.flat_map(|spec| spec.external_ips.iter().flatten());
    let balancers = services
        .iter()
        .filter_map(|service| service.status.as_ref()?.load_balancer.as_ref());
    let ingress = balancers.flat_map(|balancer| balancer.ingress.iter().flatten());
    let all = external.chain(ingress.filter_map(|ingress| ingress.ip.as_ref()));
    all.filter_map(|ip| ip.parse().ok()).collect()
}

/// For each peer, some of its TCP endpoints by namespace. The choice does not depend on the order of `slices`.
fn sample_endpoints<'a>(
    peers: &[Peer],
    slices: &'a [Arc<EndpointSlice>],
    excluded: &HashSet<IpAddr>,
) -> Vec<BTreeMap<&'a str, SocketAddr>> {
    let mut by_name = HashMap::new();
    let mut by_address = HashMap::new();
    for (index, peer) in peers.iter().enumerate() {
        by_name.insert(peer.name.as_str(), index);
        by_address.extend(peer.addresses.iter().map(|address| (*address, index)));
    }
    let mut samples = vec![BTreeMap::new(); peers.len()];
    for slice in slices {
        let Some(port) = tcp_port(slice) else { continue };
        for endpoint in slice.endpoints.iter().flatten() {
            let Some(ip) = ready_address(endpoint).filter(|ip| !excluded.contains(ip)) else {
                continue;
            };
            let index = match &endpoint.node_name {
                Some(name) => by_name.get(name.as_str()),
                None => by_address.get(&ip),
            };
            // A tenant's EndpointSlice could otherwise let a pod elsewhere answer for a dead node.
            let Some(&index) = index.filter(|index| peers[**index].owns(ip)) else {
                continue;
            };
            let address = SocketAddr::new(ip, port);
            let sample = &mut samples[index];
            let chosen = sample.entry(slice.namespace()).or_insert(address);
            *chosen = address.min(*chosen);
            if sample.len() > MAX_ENDPOINT_PROBES {
                sample.pop_last();
            }
        }
    }
    samples
}

fn tcp_port(slice: &EndpointSlice) -> Option<u16> {
    let ports = slice.ports.iter().flatten();
    ports
        .filter(|port| PortProtocol::parse(port.protocol.as_deref()) == Some(PortProtocol::Tcp))
        .find_map(|port| u16::try_from(port.port?).ok())
}

fn ready_address(endpoint: &Endpoint) -> Option<IpAddr> {
    let ready = endpoint.conditions.as_ref().and_then(|conditions| conditions.ready);
    if ready == Some(false) {
        return None;
    }
    endpoint.addresses.first()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn slice(namespace: &str, protocol: &str, endpoint: &Value) -> Arc<EndpointSlice> {
        let slice = json!({"metadata": {"namespace": namespace}, "addressType": "IPv4",
            "ports": [{"port": 80, "protocol": protocol}], "endpoints": [endpoint]});
        Arc::new(EndpointSlice::from_value(slice).unwrap())
    }

    #[test]
    fn only_ready_tcp_endpoints_in_the_nodes_own_networks_are_probed() {
        let node = NodeNetworkInfo {
            name: "n2".to_owned(),
            addresses: vec![[192, 0, 2, 2].into(), [192, 0, 2, 22].into()],
            pod_cidrs: vec!["10.244.2.0/24".parse().unwrap()],
            ..NodeNetworkInfo::default()
        };
        let pod = |ip: &str| json!({"addresses": [ip], "nodeName": "n2"});
        let unready = json!({"addresses": ["10.244.2.3"], "nodeName": "n2", "conditions": {"ready": false}});
        let service = json!({"spec": {"externalIPs": ["10.244.2.7"]},
            "status": {"loadBalancer": {"ingress": [{"ip": "10.244.2.8"}]}}});
        let service = Service::from_value(service).unwrap();
        let slices = [
            slice("a", "TCP", &pod("10.244.2.7")),
            slice("a", "TCP", &pod("10.244.2.8")),
            slice("a", "TCP", &pod("10.244.3.2")),
            slice("a", "UDP", &pod("10.244.2.2")),
            slice("a", "TCP", &unready),
            slice("z", "TCP", &pod("10.244.2.9")),
            slice("b", "TCP", &pod("10.244.2.5")),
            slice("b", "TCP", &pod("10.244.2.4")),
            slice("c", "TCP", &pod("10.244.2.6")),
            slice("default", "TCP", &json!({"addresses": ["192.0.2.2"]})),
        ];
        let peers = plan_peers(
            vec![node, NodeNetworkInfo::default()],
            &[Arc::new(service)],
            &slices,
            &[],
        );
        assert_eq!(peers.len(), 1);
        let endpoint = |text: &str| Probe::Endpoint(text.parse().unwrap());
        let expected = [
            Probe::Echo([192, 0, 2, 2].into()),
            Probe::Kubelet([192, 0, 2, 2].into()),
            endpoint("10.244.2.4:80"),
            endpoint("10.244.2.6:80"),
            endpoint("192.0.2.2:80"),
            Probe::HopLimit([10, 244, 2, 255].into()),
        ];
        assert_eq!(peers[0].probes, expected);
    }

    #[test]
    fn peers_on_the_link_fit_into_the_neighbor_table() {
        let node = |number: u32| NodeNetworkInfo {
            name: number.to_string(),
            addresses: vec![IpAddr::V4((0x0a00_0000 + number).into())],
            ..NodeNetworkInfo::default()
        };
        let link = ConnectedNetwork {
            device: 2,
            network: "10.0.0.1/22".parse().unwrap(),
        };
        let peers = plan_peers((0..1100).map(node).collect(), &[], &[], &[link]);
        assert_eq!(peers.len(), MAX_ON_LINK_PEERS + 1100 - 1024);
    }
}
