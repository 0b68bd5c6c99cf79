//! Forwards raw DNS packets to the host's resolvers.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use daemon::file_watch::FileStamps;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

use super::DnsTransport;
use super::response_cache::{DnsResponseCache, without_cookie};

/// Per resolver and query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the first resolver is probed while another one is preferred.
const PRIMARY_PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// Rounds over all resolvers.
const ROUNDS: usize = 2;
/// The same limit as glibc.
const MAX_RESOLVERS: usize = 3;
/// Further queries are rejected, so that a dead resolver cannot exhaust memory.
const MAX_IN_FLIGHT: usize = 1000;
/// systemd-resolved's stub listens on loopback only; this file lists its upstream resolvers.
const SYSTEMD_RESOLV_CONF: &str = "/run/systemd/resolve/resolv.conf";

/// Queries the resolver that last responded, and fails over to the next on a timeout, SERVFAIL or REFUSED.
#[derive(Debug)]
pub struct DnsForwarder {
    path: PathBuf,
    port: u16,
    /// This server's own addresses, skipped to avoid forwarding loops.
    own: Vec<IpAddr>,
    loaded: Mutex<(FileStamps, Vec<UpstreamResolver>)>,
    favourite: Arc<Mutex<PreferredResolver>>,
    permits: Semaphore,
    answers: DnsResponseCache,
}

/// The resolver to query first.
#[derive(Debug, Default)]
struct PreferredResolver {
    /// `None` means the first one in the file.
    resolver: Option<UpstreamResolver>,
    /// When to probe the file's first resolver again.
    look_at: Option<Instant>,
}

/// A resolver's address, with its interface if the address is link-local.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UpstreamResolver {
    pub ip: IpAddr,
    /// The interface index, or 0 for none.
    pub scope: u32,
}

impl UpstreamResolver {
    /// Parses resolv.conf syntax: `192.0.2.1`, `fe80::1%eth0`.
    fn parse(text: &str) -> Option<Self> {
        let (ip, zone) = text.split_once('%').unwrap_or((text, ""));
        let scope = match zone {
            "" => 0,
            zone => zone.parse().or_else(|_| nix::net::if_::if_nametoindex(zone)).ok()?,
        };
        let ip = ip.parse().ok()?;
        Some(Self { ip, scope })
    }

    fn socket_addr(self, port: u16) -> SocketAddr {
        match self.ip {
            IpAddr::V6(ip) => SocketAddrV6::new(ip, port, 0, self.scope).into(),
            ip => SocketAddr::new(ip, port),
        }
    }
}

impl DnsForwarder {
    /// Uses the resolvers in the resolv.conf at `path`, on `port` (normally 53), except for those in `own`.
    pub fn new(path: PathBuf, port: u16, own: Vec<IpAddr>) -> Self {
        Self {
            path,
            port,
            own,
            loaded: Mutex::default(),
            favourite: Arc::default(),
            permits: Semaphore::new(MAX_IN_FLIGHT),
            answers: DnsResponseCache::default(),
        }
    }

    /// Reserves an in-flight slot; `None` at the limit.
    pub(super) fn try_acquire_permit(&self) -> Option<SemaphorePermit<'_>> {
        self.permits.try_acquire().ok()
    }

    /// Returns a resolver's response with the ID of `packet`, or `None` if all time out. SERVFAIL or REFUSED is
    /// returned only if no resolver does better.
    pub(crate) async fn query(&self, packet: &[u8], transport: DnsTransport) -> Option<Vec<u8>> {
        let stripped = without_cookie(packet);
        let packet = stripped.as_deref().unwrap_or(packet);
        if let Some(answer) = self.answers.get(packet, transport, Instant::now()) {
            return Some(answer);
        }
        let answer = self.query_uncached(packet, transport).await?;
        self.answers.put(packet, transport, &answer, Instant::now());
        Some(answer)
    }

    async fn query_uncached(&self, packet: &[u8], transport: DnsTransport) -> Option<Vec<u8>> {
        let named = self.resolvers();
        let first = *named.first()?;
        let favourite = self
            .favourite
            .lock()
            .resolver
            .filter(|resolver| named.contains(resolver));
        let begin = favourite.unwrap_or(first);
        self.probe_primary(first, begin, packet);
        let others = named.iter().copied().filter(|resolver| *resolver != begin);
        let order: Vec<UpstreamResolver> = std::iter::once(begin).chain(others).collect();
        let mut helpless = None;
        for _ in 0..ROUNDS {
            for resolver in &order {
                let Some(answer) = exchange(resolver.socket_addr(self.port), packet, transport).await else {
                    continue;
                };
                if should_try_next_resolver(&answer) {
                    helpless.get_or_insert(answer);
                    continue;
                }
                if *resolver != begin {
                    *self.favourite.lock() = PreferredResolver {
                        resolver: Some(*resolver),
                        look_at: Some(Instant::now() + PRIMARY_PROBE_INTERVAL),
                    };
                }
                return Some(answer);
            }
            if helpless.is_some() {
                break;
            }
        }
        helpless
    }

    /// Occasionally probes the file's first resolver in the background while another one is preferred.
    fn probe_primary(&self, first: UpstreamResolver, favourite: UpstreamResolver, packet: &[u8]) {
        let mut state = self.favourite.lock();
        let now = Instant::now();
        if favourite == first || state.look_at.is_some_and(|at| at > now) {
            return;
        }
        state.look_at = Some(now + PRIMARY_PROBE_INTERVAL);
        let (address, packet, known) = (first.socket_addr(self.port), packet.to_vec(), self.favourite.clone());
        daemon::spawn(async move {
            let answer = exchange(address, &packet, DnsTransport::Udp).await;
            if answer.is_some_and(|answer| !should_try_next_resolver(&answer)) {
                *known.lock() = PreferredResolver::default();
            }
        });
    }

    /// Reloaded whenever either file changes; checking both is cheap compared with a query.
    fn resolvers(&self) -> Vec<UpstreamResolver> {
        let mut loaded = self.loaded.lock();
        if loaded.0.refresh(&[self.path.as_path(), SYSTEMD_RESOLV_CONF.as_ref()]) {
            // Comments may be in another encoding.
            let read = |path: &Path| String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned();
            let mut found = parse_resolvers(&read(&self.path));
            if found.iter().any(|resolver| resolver.ip == Ipv4Addr::new(127, 0, 0, 53)) {
                found = parse_resolvers(&read(SYSTEMD_RESOLV_CONF.as_ref()));
            }
            found.retain(|resolver| !self.own.contains(&resolver.ip));
            found.truncate(MAX_RESOLVERS);
            if found.is_empty() {
                tracing::warn!(path = %self.path.display(), "no nameserver is configured, so pods cannot resolve names outside the cluster; add a line `nameserver ADDRESS`");
            }
            loaded.1 = found;
        }
        loaded.1.clone()
    }
}

pub fn parse_resolvers(text: &str) -> Vec<UpstreamResolver> {
    let server = |line: &str| {
        let mut words = line.split_whitespace();
        (words.next() == Some("nameserver")).then(|| UpstreamResolver::parse(words.next()?))?
    };
    // Some editors write a byte order mark.
    text.trim_start_matches('\u{feff}').lines().filter_map(server).collect()
}

/// On SERVFAIL and REFUSED the next resolver is tried, as in glibc.
fn should_try_next_resolver(answer: &[u8]) -> bool {
    answer.get(3).is_some_and(|flags| matches!(flags & 15, 2 | 5))
}

/// Queries one resolver; `None` on error or timeout.
async fn exchange(address: SocketAddr, packet: &[u8], transport: DnsTransport) -> Option<Vec<u8>> {
    let answer = async {
        match transport {
            DnsTransport::Udp => exchange_udp(address, packet).await,
            DnsTransport::Tcp => exchange_tcp(address, packet).await,
        }
    };
    match timeout(QUERY_TIMEOUT, answer).await {
        Ok(Ok(answer)) => return Some(answer),
        Ok(Err(error)) => tracing::debug!(%address, %error, "resolver"),
        Err(_) => tracing::debug!(%address, "resolver timed out"),
    }
    None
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

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};

    /// A loopback resolver that counts queries and responds with `code`, or not at all for `None`.
    fn resolver(ip: &str, port: u16, code: Option<u8>) -> std::io::Result<(u16, Arc<AtomicUsize>)> {
        let socket = std::net::UdpSocket::bind((ip, port))?;
        let (port, asked) = (socket.local_addr()?.port(), Arc::new(AtomicUsize::new(0)));
        let count = asked.clone();
        std::thread::spawn(move || {
            let mut buffer = [0; 512];
            while let Ok((size, peer)) = socket.recv_from(&mut buffer) {
                count.fetch_add(1, Ordering::Relaxed);
                let Some(code) = code else { continue };
                buffer[2] |= 0x80;
                buffer[3] = code;
                let _ = socket.send_to(&buffer[..size], peer);
            }
        });
        Ok((port, asked))
    }

    #[tokio::test]
    async fn unresponsive_resolver_is_skipped_on_later_queries() -> anyhow::Result<()> {
        let (port, silent) = resolver("127.0.0.2", 0, None)?;
        let (_, helpless) = resolver("127.0.0.3", port, Some(2))?;
        let (_, good) = resolver("127.0.0.4", port, Some(0))?;
        let directory = tempfile::tempdir()?;
        let path = directory.path().join("resolv.conf");
        std::fs::write(
            &path,
            b"\xef\xbb\xbfnameserver 127.0.0.2 # B\xfcro\nnameserver 127.0.0.3\nnameserver 127.0.0.4\n",
        )?;
        let forwarder = DnsForwarder::new(path, port, Vec::new());
        let mut packet = vec![0; 12];
        packet[5] = 1;
        packet.extend(b"\x01a\x00\x00\x01\x00\x01");
        for _ in 0..3 {
            let answer = forwarder.query(&packet, DnsTransport::Udp).await.unwrap_or_default();
            assert_eq!(answer.get(3), Some(&0));
        }
        let asked = [&silent, &helpless, &good].map(|count| count.load(Ordering::Relaxed));
        assert_eq!(asked, [1, 1, 3]);
        Ok(())
    }
}
