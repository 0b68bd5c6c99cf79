//! Exchanges DNS packets with a list of equivalent resolvers.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use super::DnsTransport;

/// Per resolver and query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the first resolver is probed while another one is preferred.
const PRIMARY_PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// Rounds over all resolvers.
const ROUNDS: usize = 2;

/// Resolvers in order of preference. Only one that does not respond loses its place: SERVFAIL concerns a single name,
/// and the next resolver may not know the site's other names.
#[derive(Debug, Default)]
pub(super) struct ResolverGroup {
    addresses: Vec<SocketAddr>,
    fallback: Arc<Mutex<Option<FallbackResolver>>>,
}

/// The resolver that is queried first while the primary does not respond.
#[derive(Debug)]
struct FallbackResolver {
    index: usize,
    next_probe: Instant,
}

impl ResolverGroup {
    pub(super) fn new(addresses: impl Iterator<Item = SocketAddr>) -> Self {
        Self {
            addresses: addresses.collect(),
            fallback: Arc::default(),
        }
    }

    pub(super) async fn query(&self, packet: &[u8], transport: DnsTransport) -> Option<Vec<u8>> {
        let preferred = self.preferred(packet);
        let mut order = Vec::from_iter(self.addresses.iter().enumerate());
        order.rotate_left(preferred);
        let mut failure = None;
        for _ in 0..ROUNDS {
            for &(index, address) in &order {
                let Ok(answer) = exchange(*address, packet, transport).await else {
                    continue;
                };
                if failure.is_none() && index != preferred {
                    let next_probe = Instant::now() + PRIMARY_PROBE_INTERVAL;
                    *self.fallback.lock() = (index > 0).then_some(FallbackResolver { index, next_probe });
                }
                if !should_try_next_resolver(&answer) {
                    return Some(answer);
                }
                failure.get_or_insert(answer);
            }
            if failure.is_some() {
                break;
            }
        }
        failure
    }

    /// The resolver to query first. While that is not the primary, occasionally probes the primary with `packet`.
    fn preferred(&self, packet: &[u8]) -> usize {
        let mut state = self.fallback.lock();
        let Some(fallback) = state.as_mut() else { return 0 };
        if fallback.next_probe <= Instant::now() {
            fallback.next_probe = Instant::now() + PRIMARY_PROBE_INTERVAL;
            let primary = self.addresses[0];
            let packet = packet.to_vec();
            let state = self.fallback.clone();
            daemon::spawn(async move {
                if exchange(primary, &packet, DnsTransport::Udp).await.is_ok() {
                    *state.lock() = None;
                }
            });
        }
        fallback.index
    }
}

/// On SERVFAIL and REFUSED the next resolver is tried, as in glibc.
fn should_try_next_resolver(answer: &[u8]) -> bool {
    answer.get(3).is_some_and(|flags| matches!(flags & 15, 2 | 5))
}

/// Queries one resolver.
pub(super) async fn exchange(address: SocketAddr, packet: &[u8], transport: DnsTransport) -> std::io::Result<Vec<u8>> {
    let answer = async {
        match transport {
            DnsTransport::Udp => exchange_udp(address, packet).await,
            DnsTransport::Tcp => exchange_tcp(address, packet).await,
        }
    };
    let answer = timeout(QUERY_TIMEOUT, answer)
        .await
        .unwrap_or_else(|elapsed| Err(elapsed.into()));
    answer.inspect_err(|error| tracing::debug!(%address, %error, "no response from the resolver"))
}

async fn exchange_udp(resolver: SocketAddr, packet: &[u8]) -> std::io::Result<Vec<u8>> {
    let any: IpAddr = if resolver.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    // A random port and ID protect against spoofed responses.
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(resolver).await?;
    let id: [u8; 2] = rand::random();
    let mut sent = packet.to_vec();
    sent[..2].copy_from_slice(&id);
    socket.send(&sent).await?;
    let mut buffer = vec![0; 4096];
    loop {
        let size = socket.recv(&mut buffer).await?;
        let answer = &buffer[..size];
        if size >= 12 && answer[..2] == id && answer[2] & 0x80 != 0 && question_bytes(answer) == question_bytes(packet)
        {
            buffer.truncate(size);
            buffer[..2].copy_from_slice(&packet[..2]);
            return Ok(buffer);
        }
    }
}

async fn exchange_tcp(resolver: SocketAddr, packet: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(resolver).await?;
    let size = u16::try_from(packet.len()).map_err(std::io::Error::other)?;
    stream.write_all(&[&size.to_be_bytes(), packet].concat()).await?;
    let size = stream.read_u16().await?;
    let mut answer = vec![0; usize::from(size)];
    stream.read_exact(&mut answer).await?;
    if answer.len() < 12 || answer[..2] != packet[..2] {
        return Err(std::io::ErrorKind::InvalidData.into());
    }
    Ok(answer)
}

/// The bytes of the first question; None if there is none.
fn question_bytes(packet: &[u8]) -> Option<&[u8]> {
    let mut end = 12;
    loop {
        match *packet.get(end)? {
            0 => break,
            // The first name in a packet cannot be compressed.
            label @ 1..=63 => end += usize::from(label) + 1,
            _ => return None,
        }
    }
    packet.get(12..end + 5)
}
