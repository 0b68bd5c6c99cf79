//! Sends probes and collects their answers. Nothing here blocks or waits: the kernel keeps the answers until the next
//! tick.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Protocol, Socket, Type};

use super::icmp::{self, IcmpFormat};
use super::{PeerProbe, Probe};

const KUBELET_PORT: u16 = 10250;
/// Ticks for which an answer is accepted.
const PROBE_LIFETIME: u64 = 20;
const DEFAULT_HOP_LIMIT: u32 = 64;
/// Probes for dead neighbors count against the send buffer until ARP gives up, and must not block the others.
const SOCKET_BUFFER: usize = 4 << 20;
/// Bounds a tick even if packets keep arriving.
const MAX_PACKETS_PER_TICK: usize = 4096;
/// Errors that say nothing about the peer. A full conntrack table also causes `EPERM`.
const LOCAL_ERRORS: [i32; 7] = [
    libc::EADDRNOTAVAIL,
    libc::EAGAIN,
    libc::EMFILE,
    libc::ENFILE,
    libc::ENOBUFS,
    libc::ENOMEM,
    libc::EPERM,
];

#[derive(Debug)]
struct PendingProbe {
    request: PeerProbe,
    sent: u64,
}

/// The sockets of the probes, and the probes that await an answer.
#[derive(Debug)]
pub struct Prober {
    /// Raw sockets, in the standard type that has a safe `recv_from`.
    icmp_v4: UdpSocket,
    /// `None` if the host has no IPv6.
    icmp_v6: Option<UdpSocket>,
    cookie: u32,
    sequence: u16,
    /// By token.
    pings: HashMap<u64, PendingProbe>,
    handshakes: Vec<(Socket, PendingProbe)>,
    now: u64,
}

impl Prober {
    /// Opens the sockets in this thread's network namespace.
    ///
    /// # Errors
    ///
    /// Without `CAP_NET_RAW`.
    pub fn open() -> io::Result<Self> {
        let cookie = rand::random();
        Ok(Self {
            icmp_v4: open_icmp(Domain::IPV4, Protocol::ICMPV4, &icmp::V4, cookie)?,
            icmp_v6: open_icmp(Domain::IPV6, Protocol::ICMPV6, &icmp::V6, cookie).ok(),
            cookie,
            sequence: 0,
            pings: HashMap::new(),
            handshakes: Vec::new(),
            now: 0,
        })
    }

    /// A probe without a route counts as sent and lost, because traffic to the peer has no route either.
    ///
    /// # Errors
    ///
    /// If this node lacks a resource, or its firewall drops the probe.
    pub fn send(&mut self, request: &PeerProbe) -> io::Result<()> {
        let probe = request.probe;
        let pending = PendingProbe {
            request: request.clone(),
            sent: self.now,
        };
        let result = match probe {
            Probe::Echo(ip) => self.ping(ip, DEFAULT_HOP_LIMIT, pending),
            Probe::HopLimit(ip) => self.ping(ip, 1, pending),
            Probe::Kubelet(ip) => self.connect(SocketAddr::new(ip, KUBELET_PORT), pending),
            Probe::Endpoint(address) => self.connect(address, pending),
        };
        if let Err(error) = result {
            tracing::trace!(?probe, %error, "cannot send a probe");
            if error.raw_os_error().is_some_and(|code| LOCAL_ERRORS.contains(&code)) {
                return Err(error);
            }
        }
        Ok(())
    }

    /// The probes that were answered since the last call. Call it once per tick.
    pub fn collect(&mut self) -> Vec<PeerProbe> {
        self.now += 1;
        let mut answers = read_responses(&self.icmp_v4, &icmp::V4, &mut self.pings);
        if let Some(socket) = &self.icmp_v6 {
            answers.extend(read_responses(socket, &icmp::V6, &mut self.pings));
        }
        let now = self.now;
        self.pings.retain(|_, pending| now - pending.sent < PROBE_LIFETIME);
        self.handshakes.retain(|(socket, pending)| {
            let is_answered = match socket.take_error() {
                Ok(None) => socket.peer_addr().is_ok(),
                Ok(Some(error)) if error.kind() == io::ErrorKind::ConnectionRefused => true,
                // Host unreachable and the like, from a router or from this node.
                _ => return false,
            };
            if is_answered {
                answers.push(pending.request.clone());
            }
            !is_answered && now - pending.sent < PROBE_LIFETIME
        });
        answers
    }

    fn ping(&mut self, to: IpAddr, hop_limit: u32, pending: PendingProbe) -> io::Result<()> {
        let (socket, format) = if to.is_ipv4() {
            self.icmp_v4.set_ttl(hop_limit)?;
            (&self.icmp_v4, &icmp::V4)
        } else {
            let socket = self.icmp_v6.as_ref().ok_or(io::ErrorKind::Unsupported)?;
            socket2::SockRef::from(socket).set_unicast_hops_v6(hop_limit)?;
            (socket, &icmp::V6)
        };
        let token = rand::random();
        self.sequence = self.sequence.wrapping_add(1);
        socket.send_to(&format.request(self.cookie, self.sequence, token), (to, 0))?;
        self.pings.insert(token, pending);
        Ok(())
    }

    fn connect(&mut self, to: SocketAddr, pending: PendingProbe) -> io::Result<()> {
        let socket = Socket::new(Domain::for_address(to), Type::STREAM.nonblocking(), None)?;
        // The handshake's last ACK is delayed and the next tick sends a reset, so the server accepts no connection.
        socket.set_tcp_quickack(false)?;
        socket.set_linger(Some(Duration::ZERO))?;
        match socket.connect(&to.into()) {
            Err(error) if error.raw_os_error() != Some(libc::EINPROGRESS) => return Err(error),
            _ => self.handshakes.push((socket, pending)),
        }
        Ok(())
    }
}

fn open_icmp(domain: Domain, protocol: Protocol, format: &IcmpFormat, cookie: u32) -> io::Result<UdpSocket> {
    let socket = Socket::new(domain, Type::RAW.nonblocking(), Some(protocol))?;
    socket.attach_filter(&format.filter(cookie))?;
    // In a user namespace, the host's limits apply.
    if setsockopt(&socket, sockopt::SndBufForce, &SOCKET_BUFFER).is_err() {
        socket.set_send_buffer_size(SOCKET_BUFFER)?;
    }
    if setsockopt(&socket, sockopt::RcvBufForce, &SOCKET_BUFFER).is_err() {
        socket.set_recv_buffer_size(SOCKET_BUFFER)?;
    }
    Ok(socket.into())
}

fn read_responses(socket: &UdpSocket, format: &IcmpFormat, pings: &mut HashMap<u64, PendingProbe>) -> Vec<PeerProbe> {
    let mut answers = Vec::new();
    let mut buffer = [0; 128];
    for _ in 0..MAX_PACKETS_PER_TICK {
        let Ok((length, sender)) = socket.recv_from(&mut buffer) else {
            break;
        };
        let Some(response) = format.parse(&buffer[..length]) else {
            continue;
        };
        let Some(PendingProbe { mut request, .. }) = pings.remove(&response.token) else {
            continue;
        };
        if response.is_error {
            if !request.peer.owns(sender.ip()) {
                continue;
            }
            // A firewall's rejection of an echo request shares the rate limit of the hop limit probe, and would leave
            // nothing for it.
            if let Some(probe @ Probe::HopLimit(_)) = request.peer.probes.last() {
                request.probe = *probe;
            }
        }
        answers.push(request);
    }
    answers
}
