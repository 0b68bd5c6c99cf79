//! Sockets that outlive the process: systemd's file descriptor store holds them across restarts.

use std::collections::HashMap;
use std::os::fd::{AsFd, OwnedFd};

use crate::plan::SocketKey;

fn fd_name(socket: SocketKey) -> String {
    format!("{}-{}", if socket.is_udp { "udp" } else { "tcp" }, socket.port)
}

/// The sockets inherited from the previous process. Unclaimed ones are closed.
#[derive(Debug, Default)]
pub struct InheritedSockets(HashMap<String, OwnedFd>);

impl InheritedSockets {
    /// Takes the sockets from systemd.
    pub(crate) fn receive() -> Self {
        Self(daemon::notify::take_inherited_sockets().into_iter().collect())
    }

    pub(crate) fn tcp(&mut self, port: u16) -> Option<std::net::TcpListener> {
        let inherited = std::net::TcpListener::from(self.0.remove(&fd_name(SocketKey::tcp(port)))?);
        inherited.set_nonblocking(true).ok()?;
        Some(inherited)
    }

    pub(crate) fn udp(&mut self, port: u16) -> Option<std::net::UdpSocket> {
        let inherited = std::net::UdpSocket::from(self.0.remove(&fd_name(SocketKey { port, is_udp: true }))?);
        inherited.set_nonblocking(true).ok()?;
        Some(inherited)
    }

    /// Closes the unclaimed sockets.
    pub(crate) fn close(&mut self) {
        for (name, _) in self.0.drain() {
            daemon::notify::remove_stored_socket(&name);
        }
    }
}

/// Adds a socket to systemd's file descriptor store.
pub(crate) fn store(own: &impl AsFd, socket: SocketKey) {
    daemon::notify::store_socket(&fd_name(socket), own);
}

/// Removes a socket from systemd's file descriptor store.
pub(crate) fn release(socket: SocketKey) {
    daemon::notify::remove_stored_socket(&fd_name(socket));
}
