//! Deletes conntrack entries of removed endpoints.
//!
//! A UDP flow lives as long as packets arrive: a client that keeps sending from one port would be sent to a dead
//! endpoint forever, or would miss an endpoint added since. A TCP client sees its connection fail, except that a SYN to
//! an unreachable node just gets no answer. Without its entry, the retransmitted SYN goes to another endpoint.
//! Established connections are left alone, because they survive if the node returns.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};

use netlink_packet_netfilter::conntrack::Protocol as TrackedProtocol;
use netlink_packet_netfilter::conntrack::{ConntrackAttribute, ConntrackMessage, IPTuple, ProtoTuple, Status, Tuple};
use netlink_packet_netfilter::{NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily};
use rtnetlink::packet_core::{NLM_F_ACK, NetlinkPayload};
use rtnetlink::sys::Socket;

use crate::netfilter::{self, send};
use crate::netlink::receive;
use crate::rules::{ServiceFrontend, ServiceRuleSet};

/// For every UDP frontend, the endpoints that its flows may go to.
pub type AllowedUdpEndpoints = BTreeMap<SocketAddr, BTreeSet<SocketAddr>>;

/// The endpoints that existing UDP flows may keep. A superset of those for new flows: a terminating endpoint serves its
/// clients until it exits.
pub fn allowed_endpoints(rules: &ServiceRuleSet) -> AllowedUdpEndpoints {
    let address = |frontend: &ServiceFrontend| SocketAddr::new(frontend.ip, frontend.port);
    let serving = rules.serving.iter();
    serving
        .map(|(frontend, endpoints)| (address(frontend), endpoints.clone()))
        .collect()
}

/// The frontends whose endpoints differ between `old` and `new`. A removed frontend has no endpoints.
pub(crate) fn changed_frontends(old: &AllowedUdpEndpoints, new: &AllowedUdpEndpoints) -> AllowedUdpEndpoints {
    let differs = |(frontend, endpoints): &(&SocketAddr, &BTreeSet<SocketAddr>)| old.get(*frontend) != Some(*endpoints);
    let mut changed: AllowedUdpEndpoints = new.iter().filter(differs).map(|(f, e)| (*f, e.clone())).collect();
    changed.extend(
        old.keys()
            .filter(|f| !new.contains_key(*f))
            .map(|f| (*f, BTreeSet::new())),
    );
    changed
}

#[derive(Debug)]
struct TrackedFlow {
    is_udp: bool,
    has_reply: bool,
    /// The original destination.
    destination: SocketAddr,
    /// The source of the replies.
    answers: SocketAddr,
    /// Identifies the flow to the kernel.
    tuple: Vec<Tuple>,
}

impl TrackedFlow {
    fn is_stale(&self, expected: &AllowedUdpEndpoints, avoided: &BTreeSet<SocketAddr>) -> bool {
        if self.is_udp {
            let allowed = expected.get(&self.destination);
            allowed.is_some_and(|allowed| !allowed.contains(&self.answers))
        } else {
            !self.has_reply && self.destination != self.answers && avoided.contains(&self.answers)
        }
    }
}

/// Deletes the UDP flows to the frontends in `expected` whose endpoint is not allowed, and the unanswered connection
/// attempts to the `avoided` endpoints. Returns their number. Blocks.
pub fn delete_stale_flows(expected: &AllowedUdpEndpoints, avoided: &BTreeSet<SocketAddr>) -> io::Result<usize> {
    let mut removed = 0;
    for (family, ipv6) in [(NetfilterProtoFamily::IPv4, false), (NetfilterProtoFamily::IPv6, true)] {
        if !expected.keys().chain(avoided).any(|address| address.is_ipv6() == ipv6) {
            continue;
        }
        let socket = netfilter::open()?;
        let request = ConntrackMessage::Get(Vec::new());
        let stale = netfilter::dump(&socket, family, request, |message| match message.inner {
            NetfilterMessageInner::Conntrack(ConntrackMessage::New(attributes)) => {
                parse_flow(attributes).filter(|flow| flow.is_stale(expected, avoided))
            }
            _ => None,
        })?;
        for flow in stale {
            removed += usize::from(delete(&socket, family, flow.tuple)?);
        }
    }
    Ok(removed)
}

/// Returns false if the flow has already expired.
fn delete(socket: &Socket, family: NetfilterProtoFamily, tuple: Vec<Tuple>) -> io::Result<bool> {
    send(
        socket,
        family,
        NLM_F_ACK,
        ConntrackMessage::Delete(vec![ConntrackAttribute::CtaTupleOrig(tuple)]),
    )?;
    let mut existed = true;
    receive(socket, |payload: NetlinkPayload<NetfilterMessage>| match payload {
        NetlinkPayload::Error(error) if error.code.is_none() => Ok(true),
        NetlinkPayload::Error(error) if error.to_io().raw_os_error() == Some(libc::ENOENT) => {
            existed = false;
            Ok(true)
        }
        NetlinkPayload::Error(error) => Err(error.to_io()),
        _ => Ok(false),
    })?;
    Ok(existed)
}

/// `None` for protocols without ports.
fn parse_flow(attributes: Vec<ConntrackAttribute>) -> Option<TrackedFlow> {
    let mut has_reply = true;
    let (mut original, mut reply) = (None, None);
    for attribute in attributes {
        match attribute {
            ConntrackAttribute::CtaTupleOrig(tuple) => original = Some(tuple),
            ConntrackAttribute::CtaTupleReply(tuple) => reply = Some(tuple),
            ConntrackAttribute::CtaStatus(status) => has_reply = status.contains(Status::SeenReply),
            _ => (),
        }
    }
    let (original, reply) = (original?, reply?);
    let is_udp = protos(&original).any(|p| matches!(p, ProtoTuple::Protocol(TrackedProtocol::Udp)));
    let ip = |tuple: &[Tuple], pick: fn(&IPTuple) -> Option<IpAddr>| {
        tuple.iter().find_map(|t| match t {
            Tuple::Ip(parts) => parts.iter().find_map(pick),
            _ => None,
        })
    };
    let destination = ip(&original, |t| match t {
        IPTuple::DestinationAddress(ip) => Some(*ip),
        _ => None,
    })?;
    let answers = ip(&reply, |t| match t {
        IPTuple::SourceAddress(ip) => Some(*ip),
        _ => None,
    })?;
    let destination_port = protos(&original).find_map(|p| match p {
        ProtoTuple::DestinationPort(port) => Some(*port),
        _ => None,
    })?;
    let answering_port = protos(&reply).find_map(|p| match p {
        ProtoTuple::SourcePort(port) => Some(*port),
        _ => None,
    })?;
    Some(TrackedFlow {
        is_udp,
        has_reply,
        destination: SocketAddr::new(destination, destination_port),
        answers: SocketAddr::new(answers, answering_port),
        tuple: original,
    })
}

fn protos(tuple: &[Tuple]) -> impl Iterator<Item = &ProtoTuple> {
    tuple.iter().flat_map(|t| match t {
        Tuple::Proto(parts) => parts.as_slice(),
        _ => &[],
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expect(pairs: &[(&str, &[&str])]) -> AllowedUdpEndpoints {
        let address = |text: &&str| text.parse().unwrap();
        pairs
            .iter()
            .map(|(frontend, endpoints)| (address(frontend), endpoints.iter().map(address).collect()))
            .collect()
    }

    #[test]
    fn serving_endpoints_keep_their_flows() -> anyhow::Result<()> {
        let service: api::core::v1::Service = serde_json::from_value(
            serde_json::json!({"metadata": {"namespace": "n", "name": "s"},
            "spec": {"clusterIP": "10.96.0.7", "ports": [{"port": 53, "protocol": "UDP"}, {"name": "t", "port": 80, "protocol": "TCP"}]}}),
        )?;
        let endpoint = |ip: &str, ready: bool, serving: bool| {
            let conditions = serde_json::json!({"ready": ready, "serving": serving, "terminating": !ready});
            serde_json::json!({"addresses": [ip], "conditions": conditions})
        };
        let endpoints = [
            endpoint("10.244.1.2", true, true),
            endpoint("10.244.1.3", false, true),
            endpoint("10.244.1.4", false, false),
        ];
        let slice: api::discovery::v1::EndpointSlice = serde_json::from_value(serde_json::json!({
            "metadata": {"namespace": "n", "name": "s-1", "labels": {"kubernetes.io/service-name": "s"}},
            "addressType": "IPv4", "ports": [{"port": 53, "protocol": "UDP"}], "endpoints": endpoints}))?;
        let rules = crate::rules::plan_rules(
            &[std::sync::Arc::new(service)],
            &[std::sync::Arc::new(slice)],
            &crate::rules::LocalNodeInfo::default(),
        );
        let both = expect(&[("10.96.0.7:53", &["10.244.1.2:53", "10.244.1.3:53"])]);
        assert_eq!(super::allowed_endpoints(&rules), both);
        assert_eq!(rules.endpoints.len(), 1, "new ones go to the first only");
        Ok(())
    }

    #[test]
    fn only_changed_frontends_are_checked() {
        let old = expect(&[
            ("10.96.0.1:53", &["10.244.1.2:53"]),
            ("10.96.0.2:53", &["10.244.1.3:53"]),
            ("10.96.0.3:53", &[]),
        ]);
        let new = expect(&[
            ("10.96.0.1:53", &["10.244.1.2:53"]),
            ("10.96.0.2:53", &["10.244.1.4:53"]),
        ]);
        assert_eq!(
            changed_frontends(&old, &new),
            expect(&[("10.96.0.2:53", &["10.244.1.4:53"]), ("10.96.0.3:53", &[])])
        );
        assert!(changed_frontends(&new, &new).is_empty());
    }
}
