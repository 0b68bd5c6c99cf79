//! The address pool for LoadBalancer Services.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::str::FromStr;

use ipnet::IpNet;

/// Address ranges, allocated in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressPool(Vec<AddressRange>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct AddressRange {
    is_ipv6: bool,
    numbers: RangeInclusive<u128>,
    /// Whether it was written as a CIDR.
    is_network: bool,
}

impl FromStr for AddressPool {
    type Err = String;

    /// Parses addresses, ranges and networks, separated by commas or whitespace. A range may have spaces around its
    /// dash.
    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.split('-').map(str::trim).collect::<Vec<_>>().join("-");
        let parts = text.split(|c: char| c == ',' || c.is_whitespace());
        let ranges = parts.filter(|part| !part.is_empty()).map(parse_range);
        ranges.collect::<Result<_, _>>().map(Self)
    }
}

fn parse_range(text: &str) -> Result<AddressRange, String> {
    if let Ok(network) = text.parse::<IpNet>()
        && network.addr() != network.network()
    {
        // Probably copied from `ip address`. The whole network would include the router's and the nodes' own
        // addresses.
        let one = network.addr();
        let all = network.trunc();
        return Err(format!(
            "{text} is ambiguous: specify either the address {one} or the network {all}"
        ));
    }
    let (first, last) = match (text.split_once('-'), text.parse::<IpNet>()) {
        (Some((first, last)), _) => (first.parse().ok(), last.parse().ok()),
        (None, Ok(network)) => (Some(network.network()), Some(network.broadcast())),
        (None, Err(_)) => (text.parse().ok(), text.parse().ok()),
    };
    match (first, last) {
        (Some(first), Some(_)) if first.is_loopback() || first.is_unspecified() || first.is_multicast() => {
            Err(format!("{text} is not reachable from other hosts"))
        }
        (Some(first), Some(last)) if IpAddr::is_ipv6(&first) == last.is_ipv6() && first <= last => Ok(AddressRange {
            is_ipv6: first.is_ipv6(),
            numbers: number(first)..=number(last),
            is_network: text.contains('/'),
        }),
        _ => Err(format!(
            "expected addresses such as 10.0.0.200-10.0.0.220 or 10.0.0.192/28, found {text:?}"
        )),
    }
}

fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(ip) => ip.to_bits().into(),
        IpAddr::V6(ip) => ip.to_bits(),
    }
}

impl AddressRange {
    fn address(&self, number: u128) -> IpAddr {
        match u32::try_from(number) {
            Ok(bits) if !self.is_ipv6 => Ipv4Addr::from_bits(bits).into(),
            _ => Ipv6Addr::from_bits(number).into(),
        }
    }
}

impl AddressPool {
    pub(crate) fn has_family(&self, is_ipv6: bool) -> bool {
        self.0.iter().any(|range| range.is_ipv6 == is_ipv6)
    }

    pub fn contains(&self, address: IpAddr) -> bool {
        let holds =
            |range: &AddressRange| range.is_ipv6 == address.is_ipv6() && range.numbers.contains(&number(address));
        self.0.iter().any(holds)
    }

    /// The first and last addresses of the pool's CIDRs that may be the network or broadcast address of a node's link.
    /// Nodes do not report their prefix length, so every length is considered.
    pub(crate) fn link_boundaries(&self, nodes: &[IpAddr]) -> Vec<IpAddr> {
        let mut boundaries = Vec::new();
        for range in self.0.iter().filter(|range| range.is_network) {
            let first = *range.numbers.start();
            let last = *range.numbers.end();
            // IPv6 has no broadcast address, and its first address is the routers' anycast address.
            let broadcast = (!range.is_ipv6).then_some((last, last.trailing_ones()));
            for (end, host_bits) in [(first, first.trailing_zeros())].into_iter().chain(broadcast) {
                let is_on_link = |node: &IpAddr| {
                    node.is_ipv6() == range.is_ipv6 && (number(*node) ^ end).unbounded_shr(host_bits) == 0
                };
                if first != last && nodes.iter().any(is_on_link) {
                    boundaries.push(range.address(end));
                }
            }
        }
        boundaries
    }

    pub(crate) fn first_free(&self, is_ipv6: bool, taken: &BTreeSet<IpAddr>) -> Option<IpAddr> {
        let ranges = self.0.iter().filter(|range| range.is_ipv6 == is_ipv6);
        let mut addresses = ranges.flat_map(|range| range.numbers.clone().map(|number| range.address(number)));
        addresses.find(|address| !taken.contains(address))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_allocated_in_order_and_by_family() {
        let pool: AddressPool = "10.0.0.9, 10.0.0.200-10.0.0.201\nfd00::/64 10.1.0.0/31"
            .parse()
            .unwrap();
        let mut taken = BTreeSet::new();
        let mut assigned = Vec::new();
        while let Some(address) = pool.first_free(false, &taken) {
            assert!(pool.contains(address));
            taken.insert(address);
            assigned.push(address.to_string());
        }
        assert_eq!(
            assigned,
            ["10.0.0.9", "10.0.0.200", "10.0.0.201", "10.1.0.0", "10.1.0.1"]
        );
        assert_eq!(pool.first_free(true, &taken), "fd00::".parse().ok());
        assert!(!pool.contains([10, 0, 0, 202].into()));
    }

    #[test]
    fn host_address_with_prefix_is_rejected() {
        let error = "192.0.2.200/24".parse::<AddressPool>().unwrap_err();
        let expected =
            "192.0.2.200/24 is ambiguous: specify either the address 192.0.2.200 or the network 192.0.2.0/24";
        assert_eq!(error, expected);
        let spaced: AddressPool = "192.0.2.200 - 192.0.2.201, 192.0.2.9".parse().unwrap();
        assert_eq!(spaced, "192.0.2.200-192.0.2.201 192.0.2.9".parse().unwrap());
        assert!("127.0.0.1".parse::<AddressPool>().is_err());
    }

    #[test]
    fn invalid_range_error_names_the_input() {
        for text in [
            "10.0.0.300",
            "10.0.0.9-10.0.0.1",
            "10.0.0.1-fd00::1",
            "10.0.0.0/40",
            "web",
        ] {
            let error = format!("10.0.0.1 {text}").parse::<AddressPool>().unwrap_err();
            assert!(error.ends_with(&format!("found {text:?}")), "{error}");
        }
        assert!(!"".parse::<AddressPool>().unwrap().has_family(false));
    }

    #[test]
    fn network_and_broadcast_addresses_of_the_nodes_link_are_found() {
        let nodes = ["10.0.0.100", "fd00::100"].map(|node| node.parse().unwrap());
        for (pool, expected) in [
            ("10.0.0.0/28", "10.0.0.0"),
            ("10.0.0.240/28", "10.0.0.255"),
            ("10.0.0.192/28", ""),
            ("192.0.2.0/24", ""),
            ("10.0.0.0-10.0.0.9 10.0.0.0/32", ""),
            ("fd00::/120 fd00::ff00/120", "fd00::"),
        ] {
            let found = pool.parse::<AddressPool>().unwrap().link_boundaries(&nodes);
            assert_eq!(
                Vec::from_iter(found.iter().map(IpAddr::to_string)).join(" "),
                expected,
                "{pool}"
            );
        }
    }
}
