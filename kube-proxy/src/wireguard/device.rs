//! Reads and changes the WireGuard device through generic netlink. Unchanged peers keep their sessions.

use std::fmt::Debug;
use std::io;

use ipnet::IpNet;
use netlink_packet_generic::ctrl::nlas::GenlCtrlAttrs;
use netlink_packet_generic::ctrl::{GenlCtrl, GenlCtrlCmd};
use netlink_packet_generic::{GenlFamily, GenlMessage};
use netlink_packet_wireguard::{
    WireguardAddressFamily, WireguardAllowedIp, WireguardAllowedIpAttr as IpAttribute, WireguardAttribute as Attribute,
    WireguardCmd, WireguardMessage, WireguardPeer, WireguardPeerAttribute as PeerAttribute, WireguardPeerFlags,
};
use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_DUMP, NetlinkDeserializable, NetlinkPayload, NetlinkSerializable};
use rtnetlink::sys::{Socket, protocols::NETLINK_GENERIC};

use super::keys::PrivateKey;
use super::peers::{PeerConfig, Peers};
use super::{DEVICE, PublicKey};
use crate::netlink;

/// Turning keepalives on makes the kernel start a handshake. Whichever side learns a new key last thus restores the
/// session at once, instead of after the other's retry five seconds later.
const KEEPALIVE_SECONDS: u16 = 25;

pub(super) fn configure(key: &PrivateKey, port: u16, wanted: &Peers) -> io::Result<()> {
    let socket = WireguardSocket::open()?;
    let attributes = socket.get()?;
    let found = parse_peers(&attributes);
    let is_new_key = !attributes.contains(&Attribute::PublicKey(key.public().0));
    if is_new_key || !attributes.contains(&Attribute::ListenPort(port)) {
        socket.set(vec![Attribute::PrivateKey(key.secret), Attribute::ListenPort(port)])?;
    }
    for (key, peer) in wanted {
        let is_current = |found: &PeerConfig| {
            found.allowed_ips == peer.allowed_ips && (peer.endpoint.is_none() || found.endpoint == peer.endpoint)
        };
        if !is_new_key && found.get(key).is_some_and(is_current) {
            continue;
        }
        let mut settings = vec![
            PeerAttribute::Flags(WireguardPeerFlags::ReplaceAllowedIps),
            PeerAttribute::AllowedIps(peer.allowed_ips.iter().map(encode_allowed_ip).collect()),
            PeerAttribute::PersistentKeepalive(0),
        ];
        settings.extend(peer.endpoint.map(PeerAttribute::Endpoint));
        socket.set_peer(key, settings)?;
        socket.set_peer(key, vec![PeerAttribute::PersistentKeepalive(KEEPALIVE_SECONDS)])?;
    }
    // Last, because the sender of a packet that matches no peer gets an error.
    for key in found.keys().filter(|key| !wanted.contains_key(key)) {
        socket.set_peer(key, vec![PeerAttribute::Flags(WireguardPeerFlags::RemoveMe)])?;
    }
    Ok(())
}

fn encode_allowed_ip(cidr: &IpNet) -> WireguardAllowedIp {
    let family = match cidr {
        IpNet::V4(_) => WireguardAddressFamily::Ipv4,
        IpNet::V6(_) => WireguardAddressFamily::Ipv6,
    };
    WireguardAllowedIp(vec![
        IpAttribute::Family(family),
        IpAttribute::IpAddr(cidr.addr()),
        IpAttribute::Cidr(cidr.prefix_len()),
    ])
}

fn parse_allowed_ip(allowed: &WireguardAllowedIp) -> Option<IpNet> {
    let mut address = None;
    let mut length = None;
    for attribute in &allowed.0 {
        match attribute {
            IpAttribute::IpAddr(found) => address = Some(*found),
            IpAttribute::Cidr(found) => length = Some(*found),
            _ => (),
        }
    }
    IpNet::new(address?, length?).ok()
}

/// The kernel may split a peer across messages. Each part starts with the key.
fn parse_peers(attributes: &[Attribute]) -> Peers {
    let mut peers = Peers::new();
    for attribute in attributes {
        let Attribute::Peers(parts) = attribute else { continue };
        for part in parts {
            let [PeerAttribute::PublicKey(key), settings @ ..] = part.0.as_slice() else {
                continue;
            };
            let peer = peers.entry(PublicKey(*key)).or_default();
            for setting in settings {
                match setting {
                    PeerAttribute::Endpoint(endpoint) => peer.endpoint = Some(*endpoint),
                    PeerAttribute::AllowedIps(all) => peer.allowed_ips.extend(all.iter().filter_map(parse_allowed_ip)),
                    _ => (),
                }
            }
        }
    }
    peers
}

struct WireguardSocket {
    socket: Socket,
    family: u16,
}

impl WireguardSocket {
    fn open() -> io::Result<Self> {
        let socket = Socket::new(NETLINK_GENERIC)?;
        let query = GenlCtrl {
            cmd: GenlCtrlCmd::GetFamily,
            nlas: vec![GenlCtrlAttrs::FamilyName(WireguardMessage::family_name().to_owned())],
        };
        let replies = request(&socket, NLM_F_ACK, GenlMessage::from_payload(query))?;
        let family = replies
            .iter()
            .flat_map(|reply| &reply.nlas)
            .find_map(|attribute| match attribute {
                GenlCtrlAttrs::FamilyId(id) => Some(*id),
                _ => None,
            });
        Ok(Self {
            socket,
            family: family.ok_or(io::ErrorKind::Unsupported)?,
        })
    }

    fn call(&self, cmd: WireguardCmd, flags: u16, mut attributes: Vec<Attribute>) -> io::Result<Vec<Attribute>> {
        attributes.push(Attribute::IfName(DEVICE.to_owned()));
        let mut message = GenlMessage::from_payload(WireguardMessage { cmd, attributes });
        message.set_resolved_family_id(self.family);
        let replies = request(&self.socket, flags, message)?;
        Ok(replies.into_iter().flat_map(|reply| reply.attributes).collect())
    }

    fn get(&self) -> io::Result<Vec<Attribute>> {
        self.call(WireguardCmd::GetDevice, NLM_F_DUMP, Vec::new())
    }

    fn set(&self, attributes: Vec<Attribute>) -> io::Result<()> {
        self.call(WireguardCmd::SetDevice, NLM_F_ACK, attributes).map(drop)
    }

    fn set_peer(&self, key: &PublicKey, mut settings: Vec<PeerAttribute>) -> io::Result<()> {
        settings.push(PeerAttribute::PublicKey(key.0));
        self.set(vec![Attribute::Peers(vec![WireguardPeer(settings)])])
    }
}

fn request<F: Debug>(socket: &Socket, flags: u16, message: GenlMessage<F>) -> io::Result<Vec<F>>
where
    GenlMessage<F>: NetlinkSerializable + NetlinkDeserializable,
{
    netlink::send(socket, flags, message)?;
    let mut replies = Vec::new();
    netlink::receive(socket, |payload: NetlinkPayload<GenlMessage<F>>| match payload {
        NetlinkPayload::Error(error) if error.code.is_some() => Err(error.to_io()),
        NetlinkPayload::InnerMessage(reply) => {
            replies.push(reply.payload);
            Ok(false)
        }
        _ => Ok(true),
    })?;
    Ok(replies)
}
