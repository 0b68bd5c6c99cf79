//! Reports connections that a policy has denied, as events on their pods.
//!
//! The kernel samples one denied packet per pod, direction and [`SAMPLE_INTERVAL`], so that a port scan or a busy
//! pod cannot fill the sets. Several clients of one pod compete for its ingress sample.
//!
//! The samples are in two plain dynamic sets, one of pods and one of connections. One dynamic map would do, but nft
//! 1.0.6 aborts on it, and a script that does not load enforces nothing.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use client::{Cache, EventRecorder, EventType};
use daemon::failure_log::FailureLog;
use keelson_api::names::CONNECTION_DENIED_REASON;
use netlink_packet_netfilter::nftables::{
    DataAttribute, ListAttribute, NfTablesMessage, SetElementAttribute, SetElementList, SetElementMessage,
};
use netlink_packet_netfilter::{NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily};

use super::{PolicyDirection, PolicyPod, TABLE};
use crate::netfilter;
use crate::rules::{NftFamily, PortProtocol};

/// How long the kernel keeps a sample.
pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_secs(20);
const REPEAT_INTERVAL: Duration = Duration::from_mins(10);
/// Limits the events that a scan of many pods can cause.
const MAX_REPORTS_PER_POLL: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Denial {
    /// The direction of the policies that allowed nothing.
    pub direction: PolicyDirection,
    pub client: IpAddr,
    /// After the translation of a Service's address.
    pub server: IpAddr,
    pub protocol: PortProtocol,
    pub port: u16,
}

/// The set that holds the samples.
pub(super) fn denied_set(direction: PolicyDirection) -> String {
    format!("denied-{}", direction.name())
}

/// The current samples of this network namespace.
///
/// # Errors
///
/// If the policy table does not exist.
pub fn read_denials(families: &[NftFamily]) -> io::Result<Vec<Denial>> {
    let socket = netfilter::open()?;
    let mut denials = Vec::new();
    for family in families {
        let family = match family {
            NftFamily::V4 => NetfilterProtoFamily::IPv4,
            NftFamily::V6 => NetfilterProtoFamily::IPv6,
        };
        for direction in [PolicyDirection::Ingress, PolicyDirection::Egress] {
            let attributes = vec![
                SetElementList::Table(TABLE.to_owned()),
                SetElementList::Set(denied_set(direction)),
            ];
            let request = NfTablesMessage::GetSetElement(SetElementMessage { attributes });
            let keys = netfilter::dump(&socket, family, request, element_keys)?;
            denials.extend(keys.iter().flatten().filter_map(|key| parse_key(direction, key)));
        }
    }
    Ok(denials)
}

fn element_keys(message: NetfilterMessage) -> Option<Vec<Vec<u8>>> {
    let NetfilterMessageInner::NfTables(NfTablesMessage::NewSetElement(message)) = message.inner else {
        return None;
    };
    let elements = message.attributes.into_iter().find_map(|attribute| match attribute {
        SetElementList::Elements(elements) => Some(elements),
        _ => None,
    })?;
    let attributes = elements.into_iter().flat_map(|element| match element {
        ListAttribute::Element(attributes) => attributes,
        _ => Vec::new(),
    });
    let keys = attributes.filter_map(|attribute| match attribute {
        SetElementAttribute::Key(DataAttribute::Value(key)) => Some(key),
        _ => None,
    });
    Some(keys.collect())
}

/// A key has two addresses, the protocol and the port, each padded to four bytes.
fn parse_key(direction: PolicyDirection, key: &[u8]) -> Option<Denial> {
    let (addresses, [protocol, _, _, _, port_high, port_low, _, _]) = key.split_last_chunk()?;
    let (client, server) = addresses.split_at(addresses.len() / 2);
    let protocol = match protocol {
        6 => PortProtocol::Tcp,
        17 => PortProtocol::Udp,
        132 => PortProtocol::Sctp,
        _ => return None,
    };
    Some(Denial {
        direction,
        client: parse_address(client)?,
        server: parse_address(server)?,
        protocol,
        port: u16::from_be_bytes([*port_high, *port_low]),
    })
}

fn parse_address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

type PodsByAddress<'a> = HashMap<IpAddr, &'a PolicyPod>;

/// The pod, reason and message of each event. A tenant does not learn the names of other namespaces' pods.
fn events_for<'a>(denial: &Denial, pods: &PodsByAddress<'a>) -> Vec<(&'a PolicyPod, &'static str, String)> {
    let describe = |address: IpAddr, reader: &PolicyPod| match pods.get(&address) {
        Some(peer) if peer.namespace() == reader.namespace() => format!("pod {} ({address})", peer.name()),
        _ => address.to_string(),
    };
    let port = format!("{}/{}", denial.port, denial.protocol.name().to_uppercase());
    let mut events = Vec::new();
    if let Some(client) = pods.get(&denial.client) {
        let server = describe(denial.server, client);
        let policies = match denial.direction {
            PolicyDirection::Egress => "this pod's egress",
            PolicyDirection::Ingress => "its ingress",
        };
        let message = format!("Cannot connect to {server} on port {port}: no NetworkPolicy for {policies} allows it");
        events.push((*client, CONNECTION_DENIED_REASON, message));
    }
    if denial.direction == PolicyDirection::Ingress
        && let Some(server) = pods.get(&denial.server)
    {
        let client = describe(denial.client, server);
        let message = format!("No NetworkPolicy allows the connection from {client} to port {port}");
        events.push((*server, "IngressDenied", message));
    }
    events
}

/// Never returns. The events are of type Normal, because denying traffic is what a policy is for.
pub(super) async fn report(pods: Cache<PolicyPod>, events: EventRecorder, families: Vec<NftFamily>) {
    let failure_log = FailureLog::new(
        "read the connections that network policies have denied",
        "see whether kube-proxy can apply network policies",
    );
    let mut reported: HashMap<Denial, Instant> = HashMap::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let mut denials = match read_denials(&families) {
            Ok(denials) => denials,
            Err(error) => {
                failure_log.failed(&error);
                continue;
            }
        };
        failure_log.succeeded();
        reported.retain(|_, time| time.elapsed() < REPEAT_INTERVAL);
        denials.retain(|denial| !reported.contains_key(denial));
        let denials = choose_reports(denials);
        if denials.is_empty() {
            continue;
        }
        let pods = pods.list();
        let pods = pods_of(&denials, &pods);
        for denial in denials {
            reported.insert(denial, Instant::now());
            for (pod, reason, message) in events_for(&denial, &pods) {
                events.event_about(pod.reference(), EventType::Normal, reason, message);
            }
        }
    }
}

/// Takes turns among the sets, so that the denials of one direction or IP family cannot hide the others.
fn choose_reports(mut denials: Vec<Denial>) -> Vec<Denial> {
    let mut turns = HashMap::new();
    denials.sort_by_cached_key(|denial| {
        let turn = turns.entry((denial.direction, denial.client.is_ipv6())).or_insert(0);
        *turn += 1;
        *turn
    });
    denials.truncate(MAX_REPORTS_PER_POLL);
    denials
}

fn pods_of<'a>(denials: &[Denial], pods: &'a [Arc<PolicyPod>]) -> PodsByAddress<'a> {
    let wanted = Vec::from_iter(denials.iter().flat_map(|denial| [denial.client, denial.server]));
    let addresses = pods
        .iter()
        .flat_map(|pod| pod.addresses.iter().map(move |address| (*address, &**pod)));
    addresses.filter(|(address, _)| wanted.contains(address)).collect()
}

#[cfg(test)]
mod tests {
    use api::core::v1::Pod;
    use serde_json::json;

    use super::*;

    #[test]
    fn scan_of_many_pods_hides_no_egress_denial() {
        let denial = |direction, host| Denial {
            direction,
            client: [10, 0, 0, 1].into(),
            server: [10, 0, 1, host].into(),
            protocol: PortProtocol::Tcp,
            port: 80,
        };
        let egress = denial(PolicyDirection::Egress, 0);
        let scan = (1..20).map(|host| denial(PolicyDirection::Ingress, host));
        let chosen = choose_reports(scan.chain([egress]).collect());
        assert_eq!(chosen.len(), MAX_REPORTS_PER_POLL);
        assert!(chosen.contains(&egress));
    }

    #[test]
    fn events_name_only_pods_of_their_own_namespace() {
        let pods = [("a", "web", 1), ("a", "db", 2), ("b", "private", 3)].map(|(namespace, name, host)| {
            let pod = json!({"metadata": {"namespace": namespace, "name": name}, "status": {"podIP": format!("10.0.0.{host}")}});
            Arc::new(PolicyPod::from(serde_json::from_value::<Pod>(pod).unwrap()))
        });
        for (direction, client, server, expected) in [
            (
                PolicyDirection::Egress,
                1,
                2,
                vec![
                    "web: Cannot connect to pod db (10.0.0.2) on port 80/TCP: no NetworkPolicy for this pod's egress allows it",
                ],
            ),
            (
                PolicyDirection::Ingress,
                1,
                3,
                vec![
                    "web: Cannot connect to 10.0.0.3 on port 80/TCP: no NetworkPolicy for its ingress allows it",
                    "private: No NetworkPolicy allows the connection from 10.0.0.1 to port 80/TCP",
                ],
            ),
            (PolicyDirection::Egress, 9, 2, vec![]),
        ] {
            let denial = Denial {
                direction,
                client: [10, 0, 0, client].into(),
                server: [10, 0, 0, server].into(),
                protocol: PortProtocol::Tcp,
                port: 80,
            };
            let events = events_for(&denial, &pods_of(&[denial], &pods));
            let lines = Vec::from_iter(
                events
                    .iter()
                    .map(|(pod, _, message)| format!("{}: {message}", pod.name())),
            );
            assert_eq!(lines, expected);
        }
    }
}
