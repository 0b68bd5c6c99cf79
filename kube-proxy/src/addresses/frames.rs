//! ARP (RFC 826, 5227) and IPv6 neighbour discovery (RFC 4861) packets. No I/O.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

pub type Mac = [u8; 6];

pub(crate) const BROADCAST: Mac = [0xff; 6];
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

const REQUEST: u16 = 1;
const REPLY: u16 = 2;
/// Ethernet, IPv4, and the lengths of their addresses.
const ARP_HEAD: [u8; 6] = [0, 1, 0x08, 0, 6, 4];

const ICMPV6: u8 = 58;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
/// Flags of an advertisement.
const SOLICITED: u8 = 0x40;
const OVERRIDE: u8 = 0x20;
/// Only an on-link host can send this, because routers decrement it.
const HOP_LIMIT: u8 = 255;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum NeighborMessage {
    /// A request for the owner of an address.
    Solicitation {
        wanted: IpAddr,
        /// The requester; unspecified in a probe by a host that is about to take the address.
        by: IpAddr,
    },
    /// The sender claims the address.
    Claims(IpAddr),
}

pub(crate) fn read_arp(packet: &[u8]) -> Option<NeighborMessage> {
    let (head, rest) = packet.split_first_chunk::<6>()?;
    let (operation, rest) = rest.split_first_chunk::<2>()?;
    let (addresses, _) = rest.split_first_chunk::<20>()?;
    let ipv4 = |at: usize| {
        let octets: [u8; 4] = addresses[at..at + 4].try_into().unwrap_or_default();
        Ipv4Addr::from(octets)
    };
    let sender = ipv4(6);
    let target = ipv4(16);
    if *head != ARP_HEAD {
        return None;
    }
    match u16::from_be_bytes(*operation) {
        REQUEST if sender != target => Some(NeighborMessage::Solicitation {
            wanted: target.into(),
            by: sender.into(),
        }),
        REQUEST | REPLY => Some(NeighborMessage::Claims(sender.into())),
        _ => None,
    }
}

fn arp(operation: u16, sender: (Mac, Ipv4Addr), target: (Mac, Ipv4Addr)) -> Vec<u8> {
    let mut packet = ARP_HEAD.to_vec();
    packet.extend(operation.to_be_bytes());
    for (mac, ip) in [sender, target] {
        packet.extend(mac);
        packet.extend(ip.octets());
    }
    packet
}

/// Parses an IPv6 neighbour solicitation or advertisement.
pub(crate) fn read_ndp(packet: &[u8]) -> Option<NeighborMessage> {
    let (head, message) = packet.split_first_chunk::<40>()?;
    let (message, _) = message.split_first_chunk::<24>()?;
    if head[6] != ICMPV6 || head[7] != HOP_LIMIT || message[1] != 0 {
        return None;
    }
    let ipv6 = |bytes: &[u8]| Ipv6Addr::from(<[u8; 16]>::try_from(bytes).unwrap_or_default());
    let by = ipv6(&head[8..24]);
    let target = ipv6(&message[8..24]);
    match message[0] {
        SOLICITATION => Some(NeighborMessage::Solicitation {
            wanted: target.into(),
            by: by.into(),
        }),
        ADVERTISEMENT => Some(NeighborMessage::Claims(target.into())),
        _ => None,
    }
}

fn advertisement(from: Ipv6Addr, to: Ipv6Addr, address: Ipv6Addr, mac: Mac, flags: u8) -> Vec<u8> {
    let mut message = vec![ADVERTISEMENT, 0, 0, 0, flags, 0, 0, 0];
    message.extend(address.octets());
    // The "target link-layer address" option, one unit of eight bytes.
    message.extend([2, 1]);
    message.extend(mac);
    neighbour_discovery(from, to, message)
}

/// Wraps a message in an IPv6 packet and sets its checksum.
fn neighbour_discovery(from: Ipv6Addr, to: Ipv6Addr, mut message: Vec<u8>) -> Vec<u8> {
    let length = u8::try_from(message.len()).unwrap_or(u8::MAX);
    let sum = checksum(&[
        &from.octets(),
        &to.octets(),
        &[0, 0, 0, length, 0, 0, 0, ICMPV6],
        &message,
    ]);
    message[2..4].copy_from_slice(&sum.to_be_bytes());
    let mut packet = vec![0x60, 0, 0, 0, 0, length, ICMPV6, HOP_LIMIT];
    packet.extend(from.octets());
    packet.extend(to.octets());
    packet.extend(message);
    packet
}

/// The Internet checksum over parts of even length (RFC 1071).
fn checksum(parts: &[&[u8]]) -> u16 {
    let words = parts.iter().flat_map(|part| part.chunks_exact(2));
    let mut sum: u32 = words
        .map(|word| u32::from(u16::from_be_bytes([word[0], word[1]])))
        .sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !u16::try_from(sum).unwrap_or_default()
}

/// The destination MAC address and the packet.
pub(crate) type Packet = (Mac, Vec<u8>);

/// The reply to `by` at `asker` that `own` has `address`. `source` is an IPv6 address of the outgoing device.
pub(crate) fn reply(address: IpAddr, own: Mac, source: Option<Ipv6Addr>, by: IpAddr, asker: Mac) -> Option<Packet> {
    match (address, by) {
        (IpAddr::V4(address), IpAddr::V4(by)) => Some((asker, arp(REPLY, (own, address), (asker, by)))),
        (IpAddr::V6(address), IpAddr::V6(by)) => {
            let source = source.unwrap_or(address);
            // A probing host has no address to reply to (RFC 4861, 7.2.4).
            Some(if by.is_unspecified() {
                (
                    multicast(ALL_NODES),
                    advertisement(source, ALL_NODES, address, own, OVERRIDE),
                )
            } else {
                (asker, advertisement(source, by, address, own, SOLICITED | OVERRIDE))
            })
        }
        _ => None,
    }
}

/// A duplicate address probe (RFC 5227, 2.1.1; RFC 4862, 5.4.2).
pub(crate) fn probe(address: IpAddr, own: Mac) -> Packet {
    match address {
        IpAddr::V4(ip) => (BROADCAST, arp(REQUEST, (own, Ipv4Addr::UNSPECIFIED), ([0; 6], ip))),
        IpAddr::V6(ip) => {
            let to = solicited_node(ip);
            let mut message = vec![SOLICITATION, 0, 0, 0, 0, 0, 0, 0];
            message.extend(ip.octets());
            (multicast(to), neighbour_discovery(Ipv6Addr::UNSPECIFIED, to, message))
        }
    }
}

/// Announces that `own` now has `address`. Some hosts accept only an ARP request, others only a reply.
pub(crate) fn announcement(address: IpAddr, own: Mac, source: Option<Ipv6Addr>) -> Vec<Packet> {
    match address {
        IpAddr::V4(ip) => vec![
            (BROADCAST, arp(REQUEST, (own, ip), ([0; 6], ip))),
            (BROADCAST, arp(REPLY, (own, ip), (BROADCAST, ip))),
        ],
        IpAddr::V6(ip) => {
            let packet = advertisement(source.unwrap_or(ip), ALL_NODES, ip, own, OVERRIDE);
            vec![(multicast(ALL_NODES), packet)]
        }
    }
}

/// The solicited-node multicast group of an address (RFC 4291, 2.7.1).
pub(crate) fn solicited_node(address: Ipv6Addr) -> Ipv6Addr {
    let [.., a, b] = address.segments();
    Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00 | (a & 0xff), b)
}

/// The MAC address of a multicast group (RFC 2464).
fn multicast(group: Ipv6Addr) -> Mac {
    let [.., a, b, c, d] = group.octets();
    [0x33, 0x33, a, b, c, d]
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: Mac = [2, 0, 0, 0, 0, 1];
    const OTHER: Mac = [2, 0, 0, 0, 0, 2];

    #[test]
    fn reply_goes_to_the_requester() {
        let request = arp(REQUEST, (OTHER, [10, 0, 0, 9].into()), ([0; 6], [10, 0, 0, 200].into()));
        let Some(NeighborMessage::Solicitation { wanted, by }) = read_arp(&request) else {
            panic!("a question")
        };
        assert_eq!((wanted, by), ([10, 0, 0, 200].into(), [10, 0, 0, 9].into()));
        let (to, packet) = reply(wanted, OWN, None, by, OTHER).unwrap();
        assert_eq!(to, OTHER);
        let expected = [
            &[0, 1, 8, 0, 6, 4, 0, 2][..],
            &OWN,
            &[10, 0, 0, 200],
            &OTHER,
            &[10, 0, 0, 9],
        ]
        .concat();
        assert_eq!(packet, expected);
        assert_eq!(read_arp(&packet), Some(NeighborMessage::Claims([10, 0, 0, 200].into())));
    }

    #[test]
    fn ipv6_replies_have_a_valid_checksum() {
        let (address, by): (Ipv6Addr, Ipv6Addr) = ("fd00::c8".parse().unwrap(), "fe80::9".parse().unwrap());
        for (by, to, flags) in [
            (by, OTHER, SOLICITED | OVERRIDE),
            (Ipv6Addr::UNSPECIFIED, [0x33, 0x33, 0, 0, 0, 1], OVERRIDE),
        ] {
            let (mac, packet) = reply(address.into(), OWN, None, by.into(), OTHER).unwrap();
            assert_eq!((mac, packet.len(), packet[44]), (to, 72, flags));
            assert_eq!(read_ndp(&packet), Some(NeighborMessage::Claims(address.into())));
            let pseudo = [0, 0, 0, 32, 0, 0, 0, ICMPV6];
            assert_eq!(checksum(&[&packet[8..40], &pseudo, &packet[40..]]), 0);
        }
    }

    #[test]
    fn probe_is_not_a_claim() {
        for address in ["10.0.0.200", "fd00::c8"] {
            let address: IpAddr = address.parse().unwrap();
            let (_, packet) = probe(address, OWN);
            let (read, by): (fn(&[u8]) -> Option<NeighborMessage>, IpAddr) = match address {
                IpAddr::V4(_) => (read_arp, Ipv4Addr::UNSPECIFIED.into()),
                IpAddr::V6(_) => (read_ndp, Ipv6Addr::UNSPECIFIED.into()),
            };
            assert_eq!(
                read(&packet),
                Some(NeighborMessage::Solicitation { wanted: address, by })
            );
        }
    }

    #[test]
    fn announcements_parse_as_address_claims() {
        for address in ["10.0.0.200", "fd00::c8"] {
            let address: IpAddr = address.parse().unwrap();
            for (_, packet) in announcement(address, OWN, None) {
                let read = if address.is_ipv4() { read_arp } else { read_ndp };
                assert_eq!(read(&packet), Some(NeighborMessage::Claims(address)));
            }
        }
    }

    #[test]
    fn malformed_and_routed_packets_are_ignored() {
        let address: Ipv6Addr = "fd00::c8".parse().unwrap();
        let mut far = advertisement(address, ALL_NODES, address, OWN, 0);
        far[7] = 254;
        assert_eq!(read_ndp(&far), None);
        for length in 0..far.len() {
            assert_eq!(read_ndp(&far[..length]), None);
            assert_eq!(read_arp(&far[..length]), None);
        }
        assert_eq!(
            solicited_node("fd00::12:3456:789a".parse().unwrap()).to_string(),
            "ff02::1:ff56:789a"
        );
    }
}
