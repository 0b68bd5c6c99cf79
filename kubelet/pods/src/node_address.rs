//! Validates the node's IP address, to which cluster traffic is sent.

use api::core::v1::Node;
use std::net::IpAddr;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SecondaryNodeIp {
    pub ip: IpAddr,
    /// Whether it was set explicitly. A detected address is used only if the node's pods have that family too:
    /// dual-stack hosts do not make a dual-stack cluster.
    pub is_given: bool,
}

/// An invalid node IP, in upstream's wording.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum NodeIpError {
    #[error("nodeIP can't be loopback address")]
    Loopback,
    #[error("nodeIP can't be a multicast address")]
    Multicast,
    #[error("nodeIP can't be an all zeros address")]
    Unspecified,
    #[error("node IP: {0:?} not found in the host's network interfaces")]
    NotOurs(String),
}

/// The node's IPs, primary first. `node` gives the address families of its pods.
pub fn node_ips(first: &str, second: Option<SecondaryNodeIp>, node: &Node) -> Vec<String> {
    let cidrs = node.spec.iter().flat_map(|spec| spec.pod_cidrs.iter().flatten());
    let of_pods = |ip: IpAddr| cidrs.clone().any(|cidr| cidr.contains(':') == ip.is_ipv6());
    let second = second.filter(|second| second.is_given || of_pods(second.ip));
    let second = second.map(|second| second.ip.to_string());
    std::iter::once(first.to_owned()).chain(second).collect()
}

/// Checks an address against the host's interfaces.
///
/// # Errors
///
/// If it cannot be the node's IP.
pub fn check(ip: IpAddr) -> Result<(), NodeIpError> {
    let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten();
    let addresses = interfaces.filter_map(|interface| {
        let address = interface.address?;
        let v4 = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
        v4.or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))
    });
    validate_node_ip(ip, addresses)
}

fn validate_node_ip(ip: IpAddr, ours: impl IntoIterator<Item = IpAddr>) -> Result<(), NodeIpError> {
    match ip {
        _ if ip.is_loopback() => Err(NodeIpError::Loopback),
        _ if ip.is_multicast() => Err(NodeIpError::Multicast),
        _ if ip.is_unspecified() => Err(NodeIpError::Unspecified),
        _ if ours.into_iter().any(|ours| ours == ip) => Ok(()),
        _ => Err(NodeIpError::NotOurs(ip.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_has_two_ips_if_its_pods_are_dual_stack() {
        let (first, ip) = ("192.0.2.1", std::net::Ipv6Addr::LOCALHOST.into());
        for (cidrs, is_given, expected) in [
            (&[][..], false, 1),
            (&["10.244.0.0/24"], false, 1),
            (&["10.244.0.0/24"], true, 2),
            (&["10.244.0.0/24", "fd00::/64"], false, 2),
        ] {
            let node = Node {
                spec: Some(api::core::v1::NodeSpec {
                    pod_cidrs: Some(cidrs.iter().map(|cidr| (*cidr).to_owned()).collect()),
                    ..Default::default()
                }),
                ..Default::default()
            };
            let found = node_ips(first, Some(SecondaryNodeIp { ip, is_given }), &node);
            assert_eq!(found.len(), expected, "{cidrs:?} {is_given}");
            assert_eq!(found.first().map(String::as_str), Some(first));
        }
        assert_eq!(node_ips(first, None, &Node::default()).len(), 1);
    }

    #[test]
    fn node_ip_must_be_on_an_interface() {
        let ours: [IpAddr; 2] = [[127, 0, 0, 1].into(), [192, 0, 2, 1].into()];
        let validate = |ip: [u8; 4]| validate_node_ip(ip.into(), ours).map_err(|error| error.to_string());
        assert_eq!(validate([192, 0, 2, 1]), Ok(()));
        assert_eq!(
            validate([192, 0, 2, 99]),
            Err("node IP: \"192.0.2.99\" not found in the host's network interfaces".into())
        );
        assert_eq!(validate([127, 0, 0, 1]), Err("nodeIP can't be loopback address".into()));
        assert!(validate([0, 0, 0, 0]).is_err());
        assert!(check([192, 0, 2, 1].into()).is_err(), "an address of documentation");
    }
}
