//! Answers ARP and NDP for virtual IPs on this node's links, and detects other hosts that claim them.
//!
//! The IPs are on no interface, because the kernel would keep answering for them after this process died, competing
//! with the node that took over. The Service rules translate their traffic before the kernel checks whether the address
//! is local.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::OwnedFd;
use std::time::Duration;

use parking_lot::Mutex;
use socket2::{Domain, Protocol, SockAddr, SockAddrStorage, SockFilter, Socket, Type};
use tokio::io::unix::AsyncFd;
use tokio::sync::Notify;

use super::frames::{self, Mac, NeighborMessage, Packet};

const ARP: u16 = 0x0806;
const IPV6: u16 = 0x86dd;

/// How often an address is probed before it is taken, since packets get lost. The wait per probe is far below RFC
/// 5227's seconds; a later reply is treated as a conflict.
const PROBE_COUNT: usize = 3;
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);

/// A device on which an address is announced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AnnounceDevice {
    pub device: u32,
    pub mac: Mac,
    /// One of the device's own IPv6 addresses.
    pub source: Option<Ipv6Addr>,
}

#[derive(Debug)]
struct AnnouncedAddress {
    ports: Vec<AnnounceDevice>,
    /// Membership in the solicited-node group; it ends when the socket closes.
    _group: Option<OwnedFd>,
}

#[derive(Debug)]
pub struct L2Announcer {
    arp: AsyncFd<Socket>,
    /// `None` if the host has no IPv6.
    ndp: Option<AsyncFd<Socket>>,
    held: Mutex<BTreeMap<IpAddr, AnnouncedAddress>>,
    claimed: Mutex<BTreeMap<IpAddr, Mac>>,
    /// The addresses being probed, each with the MAC address that claimed it.
    probed: Mutex<BTreeMap<IpAddr, (Vec<AnnounceDevice>, Option<Mac>)>>,
    /// Notified when another host claims one of the addresses.
    pub disputed: Notify,
}

impl L2Announcer {
    /// Opens the packet sockets in this thread's network namespace. Must be called within a runtime.
    pub fn open() -> io::Result<Self> {
        Ok(Self {
            arp: listen(ARP, &[])?,
            ndp: listen(IPV6, &neighbour_discovery()).ok(),
            held: Mutex::default(),
            claimed: Mutex::default(),
            probed: Mutex::default(),
            disputed: Notify::new(),
        })
    }

    /// Answers for exactly these addresses from now on, each on its devices. Returns the new ones.
    pub fn hold(&self, wanted: &BTreeMap<IpAddr, Vec<AnnounceDevice>>) -> BTreeSet<IpAddr> {
        let mut held = self.held.lock();
        held.retain(|address, held| wanted.get(address) == Some(&held.ports));
        let mut fresh = BTreeSet::new();
        for (address, ports) in wanted.iter().filter(|(_, ports)| !ports.is_empty()) {
            held.entry(*address).or_insert_with(|| {
                fresh.insert(*address);
                AnnouncedAddress {
                    ports: ports.clone(),
                    _group: join(*address, ports),
                }
            });
        }
        fresh
    }

    /// Sends a gratuitous ARP or unsolicited advertisement.
    pub fn announce(&self, address: IpAddr) {
        let ports = self.held.lock().get(&address).map(|held| held.ports.clone());
        for port in ports.iter().flatten() {
            for packet in frames::announcement(address, port.mac, port.source) {
                self.send(address, port.device, packet);
            }
        }
    }

    /// The addresses that other hosts have claimed since the last call, with their MAC addresses.
    pub fn claims(&self) -> BTreeMap<IpAddr, Mac> {
        std::mem::take(&mut *self.claimed.lock())
    }

    /// Probes which of these addresses another host has; taking one would break that host's connections.
    pub async fn owners(&self, wanted: &BTreeMap<IpAddr, Vec<AnnounceDevice>>) -> BTreeMap<IpAddr, Mac> {
        let requested = wanted.iter().map(|(address, ports)| (*address, (ports.clone(), None)));
        *self.probed.lock() = requested.collect();
        for _ in 0..PROBE_COUNT {
            for (address, ports) in wanted {
                for port in ports {
                    self.send(*address, port.device, frames::probe(*address, port.mac));
                }
            }
            tokio::time::sleep(PROBE_TIMEOUT).await;
        }
        let requested = std::mem::take(&mut *self.probed.lock());
        let owned = requested
            .into_iter()
            .filter_map(|(address, (_, owner))| Some((address, owner?)));
        owned.collect()
    }

    /// Answers requests. Never completes.
    pub async fn answer(&self) {
        tokio::join!(self.listen(&self.arp, frames::read_arp), async {
            match &self.ndp {
                Some(ndp) => self.listen(ndp, frames::read_ndp).await,
                None => std::future::pending().await,
            }
        });
    }

    async fn listen(&self, socket: &AsyncFd<Socket>, read: fn(&[u8]) -> Option<NeighborMessage>) {
        loop {
            let Ok(mut ready) = socket.readable().await else { return };
            let received = ready.try_io(|socket| {
                let mut buffer = [std::mem::MaybeUninit::uninit(); 128];
                let (length, from) = socket.get_ref().recv_from(&mut buffer)?;
                // SAFETY: the kernel has written this many bytes of the buffer.
                let bytes: Vec<u8> = buffer[..length]
                    .iter()
                    .map(|byte| unsafe { byte.assume_init() })
                    .collect();
                Ok((bytes, from))
            });
            match received {
                Ok(Ok((bytes, from))) => {
                    if let (Some(message), Some((device, mac))) = (read(&bytes), sender(from)) {
                        self.handle_message(&message, device, mac);
                    }
                }
                // A device that went down reports an error; avoid a busy loop.
                Ok(Err(_)) => tokio::time::sleep(std::time::Duration::from_millis(100)).await,
                Err(_) => (),
            }
        }
    }

    fn handle_message(&self, message: &NeighborMessage, device: u32, mac: Mac) {
        let (NeighborMessage::Solicitation { wanted: address, .. } | NeighborMessage::Claims(address)) = message;
        if matches!(message, NeighborMessage::Claims(_))
            && let Some((ports, owner)) = self.probed.lock().get_mut(address)
            && ports.iter().all(|port| port.mac != mac)
        {
            *owner = Some(mac);
        }
        let port = {
            let held = self.held.lock();
            let Some(AnnouncedAddress { ports, .. }) = held.get(address) else {
                return;
            };
            // Two devices of this node may share a link.
            let is_own = ports.iter().any(|port| port.mac == mac);
            ports.iter().copied().find(|port| port.device == device && !is_own)
        };
        let Some(port) = port else { return };
        match message {
            NeighborMessage::Solicitation { by, .. } => {
                if let Some(packet) = frames::reply(*address, port.mac, port.source, *by, mac) {
                    self.send(*address, device, packet);
                }
            }
            NeighborMessage::Claims(_) => {
                self.claimed.lock().insert(*address, mac);
                self.disputed.notify_one();
            }
        }
    }

    /// A failed send is treated as packet loss: the request or announcement will be repeated.
    fn send(&self, address: IpAddr, device: u32, (to, bytes): Packet) {
        let (socket, protocol) = match (&self.ndp, address.is_ipv6()) {
            (_, false) => (&self.arp, ARP),
            (Some(ndp), true) => (ndp, IPV6),
            (None, true) => return,
        };
        if let Err(error) = socket.get_ref().send_to(&bytes, &link_address(protocol, device, to)) {
            tracing::debug!(%address, device, %error, "cannot send packet");
        }
    }
}

/// A socket that receives a protocol's packets from all devices, subject to the filter.
fn listen(protocol: u16, filter: &[SockFilter]) -> io::Result<AsyncFd<Socket>> {
    // With protocol 0 nothing arrives before the filter is attached.
    let socket = Socket::new(Domain::PACKET, Type::DGRAM, Some(Protocol::from(0)))?;
    socket.set_nonblocking(true)?;
    if !filter.is_empty() {
        socket.attach_filter(filter)?;
    }
    socket.bind(&link_address(protocol, 0, [0; 6]))?;
    // SAFETY: the socket owns its descriptor exclusively and closes it on drop.
    Ok(unsafe { AsyncFd::register(socket) }?)
}

/// A filter that passes only solicitations and advertisements.
fn neighbour_discovery() -> [SockFilter; 6] {
    let load = |at| SockFilter::new((libc::BPF_LD | libc::BPF_B | libc::BPF_ABS) as u16, 0, 0, at);
    let is = |value, yes, no| SockFilter::new((libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K) as u16, yes, no, value);
    let take = |bytes| SockFilter::new((libc::BPF_RET | libc::BPF_K) as u16, 0, 0, bytes);
    let at_least =
        |value, yes, no| SockFilter::new((libc::BPF_JMP | libc::BPF_JGE | libc::BPF_K) as u16, yes, no, value);
    // ICMPv6 types 137 and above also pass, but are rare.
    [load(6), is(58, 0, 3), load(40), at_least(135, 0, 1), take(128), take(0)]
}

fn link_address(protocol: u16, device: u32, mac: Mac) -> SockAddr {
    let mut storage = SockAddrStorage::zeroed();
    // SAFETY: `sockaddr_ll` is one of this platform's address types.
    let link = unsafe { storage.view_as::<libc::sockaddr_ll>() };
    link.sll_family = libc::AF_PACKET as u16;
    link.sll_protocol = protocol.to_be();
    link.sll_ifindex = device as i32;
    link.sll_halen = 6;
    link.sll_addr[..6].copy_from_slice(&mac);
    // SAFETY: the storage holds a `sockaddr_ll`, and this is its length.
    unsafe { SockAddr::new(storage, size_of::<libc::sockaddr_ll>() as u32) }
}

/// The device and sender of a packet; `None` for our own packets.
fn sender(from: SockAddr) -> Option<(u32, Mac)> {
    if from.family() != libc::AF_PACKET as u16 {
        return None;
    }
    let mut storage = from.as_storage();
    // SAFETY: the family says that it is a `sockaddr_ll`.
    let link = unsafe { storage.view_as::<libc::sockaddr_ll>() };
    let mac = link.sll_addr[..6].try_into().ok()?;
    (link.sll_pkttype != libc::PACKET_OUTGOING && link.sll_halen == 6).then_some((link.sll_ifindex as u32, mac))
}

/// Joins the solicited-node group, so that the NIC and switches with MLD snooping deliver its packets.
fn join(address: IpAddr, ports: &[AnnounceDevice]) -> Option<OwnedFd> {
    let IpAddr::V6(address) = address else { return None };
    let join = || {
        let socket = Socket::new(Domain::IPV6, Type::DGRAM, None)?;
        for port in ports {
            socket.join_multicast_v6(&frames::solicited_node(address), port.device)?;
        }
        Ok::<_, io::Error>(socket.into())
    };
    join()
        .inspect_err(|error| tracing::warn!(%address, %error, "cannot join the solicited-node multicast group; the address may be unreachable"))
        .ok()
}
