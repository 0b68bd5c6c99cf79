//! The addresses that a tenant may make the gateway connect to. The gateway runs in the node's network namespace, where
//! loopback and link-local addresses are not the tenant's.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Cloud metadata services outside the link-local ranges: Alibaba's, and Amazon's and Google's over IPv6.
const METADATA_ADDRESSES: [IpAddr; 3] = [
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)),
];

/// Whether the gateway may connect to an address that a tenant chose.
pub fn is_allowed(address: IpAddr) -> bool {
    let address = address.to_canonical();
    let is_special = match address {
        IpAddr::V4(ip) => ip.is_loopback() || ip.is_link_local() || ip.is_broadcast() || ip.octets()[0] == 0,
        IpAddr::V6(ip) => match ip.segments() {
            // `::`, `::1` and the deprecated IPv4-compatible addresses.
            [0, 0, 0, 0, 0, 0, ..] => true,
            // NAT64 (RFC 6052) reaches the IPv4 address at the end.
            [0x64, 0xff9b, 0, 0, 0, 0, high, low] => {
                !is_allowed(Ipv4Addr::from(u32::from(high) << 16 | u32::from(low)).into())
            }
            _ => ip.is_unicast_link_local(),
        },
    };
    !(is_special || address.is_multicast() || METADATA_ADDRESSES.contains(&address))
}

/// Checks the host and port of an `auth-url`, as far as possible without resolving it.
pub(crate) fn authority_error(authority: &str) -> Option<&'static str> {
    let rest = authority.rsplit('@').next().unwrap_or_default();
    let host = match rest.strip_prefix('[') {
        Some(literal) => literal.split([']', '%']).next(),
        None => rest.split(':').next(),
    };
    let host = host.unwrap_or_default().trim_end_matches('.').to_ascii_lowercase();
    let is_local = host == "localhost" || host.ends_with(".localhost");
    if host.is_empty() {
        Some("has no host")
    } else if authority.contains('$') {
        Some("has an nginx variable in its host")
    } else if is_local || host.parse().is_ok_and(|address| !is_allowed(address)) {
        Some("is a loopback, link-local or metadata address of the node")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_local_addresses_are_rejected_in_every_spelling() {
        for (authority, expected) in [
            ("127.0.0.1:10248", false),
            ("user@127.8.9.1", false),
            ("LocalHost.:80", false),
            ("0.0.0.0", false),
            ("169.254.169.254", false),
            ("100.100.100.200", false),
            ("224.0.0.1", false),
            ("[::1]:80", false),
            ("[::]", false),
            ("[::ffff:127.0.0.1]", false),
            ("[::ffff:a9fe:a9fe]", false),
            ("[::127.0.0.1]", false),
            ("[64:ff9b::a9fe:a9fe]", false),
            ("[fe80::1%25eth0]", false),
            ("[fd00:ec2::254]", false),
            ("10.0.0.1:4180", true),
            ("[fd00::1]", true),
            ("[64:ff9b::c000:201]", true),
            ("auth.example.com", true),
        ] {
            assert_eq!(authority_error(authority).is_none(), expected, "{authority}");
        }
    }
}
