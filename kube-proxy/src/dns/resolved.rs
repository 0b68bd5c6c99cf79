//! Queries systemd-resolved, which knows the resolvers of each link's domains.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::Name;

use super::DnsTransport;
use super::upstream::exchange;

pub(super) const STUB_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 53);
/// Lists the resolvers behind the stub, without their domains.
pub(super) const UPSTREAM_RESOLV_CONF: &str = "/run/systemd/resolve/resolv.conf";

pub(super) enum StubOutcome {
    Answer(Vec<u8>),
    /// Asking another link's resolver would disclose the name and return a false NXDOMAIN.
    Timeout,
    /// The resolvers behind the stub must be asked directly.
    Bypass,
}

pub(super) async fn query(stub: SocketAddr, name: &Name, packet: &[u8], transport: DnsTransport) -> StubOutcome {
    // The stub keeps single labels for LLMNR, and `.local` for mDNS unless a link has the domain.
    if name.iter().len() <= 1 {
        return StubOutcome::Bypass;
    }
    let is_mdns = name
        .iter()
        .next_back()
        .is_some_and(|label| label.eq_ignore_ascii_case(b"local"));
    let is_unusable = |response: Message| {
        is_synthesized(&response) || is_mdns && response.metadata.response_code != ResponseCode::NoError
    };
    match exchange(stub, packet, transport).await {
        Ok(answer) if !Message::from_vec(&answer).is_ok_and(is_unusable) => StubOutcome::Answer(answer),
        Err(error) if error.kind() == ErrorKind::TimedOut && !is_mdns => StubOutcome::Timeout,
        _ => StubOutcome::Bypass,
    }
}

/// Whether the response comes from the node's hostname or `/etc/hosts`, whose addresses, such as 127.0.1.1, are wrong
/// in a pod.
fn is_synthesized(response: &Message) -> bool {
    response.metadata.authoritative
        && response.authorities.is_empty()
        && response.answers.iter().all(|record| record.ttl == 0)
}
