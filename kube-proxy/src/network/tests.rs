//! Tests of route planning.

use super::*;
use crate::config::NetworkMode;

fn peer(address: &str, cidr: &str) -> PeerNode {
    PeerNode {
        addresses: vec![address.parse().unwrap()],
        pod_cidrs: vec![cidr.parse().unwrap()],
    }
}

#[test]
fn on_link_nodes_get_direct_routes_and_others_a_tunnel() {
    let links = [ConnectedNetwork {
        device: 2,
        network: "192.0.2.1/24".parse().unwrap(),
    }];
    let peers = [
        peer("192.0.2.2", "10.244.2.0/24"),
        peer("198.51.100.2", "10.244.3.0/24"),
        // This node's own address: a misconfiguration, not a gateway.
        peer("192.0.2.1", "10.244.4.0/24"),
        peer("2001:db8::1", "10.244.5.0/24"),
        // The CIDR of another node.
        peer("192.0.2.9", "10.244.2.0/24"),
    ];
    let routes = plan_routes(&peers, &links, NetworkMode::Auto);
    let hop = |cidr: &str| routes.get(&cidr.parse().unwrap()).copied();
    let tunnel = |node: &str, inner: &str| {
        NextHop::Vxlan(VxlanEndpoint {
            node: node.parse().unwrap(),
            inner: inner.parse().unwrap(),
        })
    };
    assert_eq!(
        hop("10.244.2.0/24"),
        Some(NextHop::Direct {
            gateway: "192.0.2.2".parse().unwrap(),
            device: 2
        })
    );
    assert_eq!(hop("10.244.3.0/24"), Some(tunnel("198.51.100.2", "10.244.3.0")));
    assert_eq!(hop("10.244.5.0/24"), Some(tunnel("2001:db8::1", "10.244.5.0")));
    assert_eq!(routes.len(), 4);
    let all = plan_routes(&peers[..2], &links, NetworkMode::Vxlan);
    assert_eq!(
        all.get(&"10.244.2.0/24".parse().unwrap()),
        Some(&tunnel("192.0.2.2", "10.244.2.0"))
    );
    assert!(plan_routes(&peers, &links, NetworkMode::None).is_empty());
}
