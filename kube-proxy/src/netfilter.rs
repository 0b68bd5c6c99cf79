//! Netlink requests to the kernel's netfilter subsystems.

use std::io;

use netlink_packet_netfilter::{NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily};
use rtnetlink::packet_core::{NLM_F_DUMP, NetlinkPayload};
use rtnetlink::sys::{Socket, protocols::NETLINK_NETFILTER};

use crate::netlink;

/// Opens a socket in the calling thread's network namespace.
pub(crate) fn open() -> io::Result<Socket> {
    Socket::new(NETLINK_NETFILTER)
}

pub(crate) fn send(
    socket: &Socket,
    family: NetfilterProtoFamily,
    flags: u16,
    message: impl Into<NetfilterMessageInner>,
) -> io::Result<()> {
    netlink::send(
        socket,
        flags,
        NetfilterMessage::new(NetfilterHeader::new(family, 0, 0), message),
    )
}

/// Runs a dump request and collects what `pick` selects.
pub(crate) fn dump<T>(
    socket: &Socket,
    family: NetfilterProtoFamily,
    request: impl Into<NetfilterMessageInner>,
    mut pick: impl FnMut(NetfilterMessage) -> Option<T>,
) -> io::Result<Vec<T>> {
    send(socket, family, NLM_F_DUMP, request)?;
    let mut found = Vec::new();
    netlink::receive(socket, |payload| match payload {
        NetlinkPayload::Done(_) => Ok(true),
        NetlinkPayload::Error(error) => Err(error.to_io()),
        NetlinkPayload::InnerMessage(message) => {
            found.extend(pick(message));
            Ok(false)
        }
        _ => Ok(false),
    })?;
    Ok(found)
}
