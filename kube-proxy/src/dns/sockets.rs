//! The DNS server's sockets. systemd keeps them open during a restart, so that queries wait for the next process.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, TcpListener, UdpSocket};
use std::os::fd::{AsFd, OwnedFd};

use daemon::notify;

const TCP: &str = "tcp";
const UDP: &str = "udp";

/// The sockets in systemd's file descriptor store, by name.
#[derive(Debug, Default)]
pub struct StoredDnsSockets(HashMap<String, OwnedFd>);

impl StoredDnsSockets {
    /// Takes the previous process's sockets on these addresses, and closes its others.
    pub(crate) fn inherit(addresses: &[IpAddr]) -> Self {
        let names = |address: &IpAddr| [TCP, UDP].map(|protocol| socket_name(protocol, *address));
        let wanted = Vec::from_iter(addresses.iter().flat_map(names));
        let mut stored = Self::default();
        for (name, socket) in notify::take_inherited_sockets() {
            if wanted.contains(&name) {
                stored.0.insert(name, socket);
            } else {
                notify::remove_stored_socket(&name);
            }
        }
        stored
    }

    /// Keeps a copy, because a stored socket occupies its port even after this process has closed it.
    fn get_or_bind<S: AsFd + From<OwnedFd>>(
        &mut self,
        name: String,
        bind: impl FnOnce() -> io::Result<S>,
    ) -> io::Result<S> {
        if let Some(socket) = self.0.get(&name) {
            return socket.try_clone().map(S::from);
        }
        let socket = bind()?;
        let copy = socket.as_fd().try_clone_to_owned()?;
        notify::store_socket(&name, &copy);
        self.0.insert(name, copy);
        Ok(socket)
    }
}

/// systemd separates names with colons.
fn socket_name(protocol: &str, address: IpAddr) -> String {
    format!("dns-{protocol}-{address}").replace(':', "_")
}

/// Sockets that are bound but not yet serving.
#[derive(Debug, Default)]
pub struct DnsSockets {
    pub(super) udp: Vec<UdpSocket>,
    pub(super) tcp: Vec<TcpListener>,
}

impl DnsSockets {
    /// Binds UDP and TCP on every address, unless `stored` has the socket.
    pub fn bind(addresses: &[IpAddr], port: u16, stored: &mut StoredDnsSockets) -> io::Result<Self> {
        let mut bound = Self::default();
        for &address in addresses {
            let tcp = stored.get_or_bind(socket_name(TCP, address), || TcpListener::bind((address, port)))?;
            let udp = stored.get_or_bind(socket_name(UDP, address), || UdpSocket::bind(tcp.local_addr()?))?;
            udp.set_nonblocking(true)?;
            tcp.set_nonblocking(true)?;
            bound.udp.push(udp);
            bound.tcp.push(tcp);
        }
        Ok(bound)
    }
}
