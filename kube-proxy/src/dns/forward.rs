//! Forwards raw DNS packets to the resolvers of their zone, or else to the host's.

use std::net::{IpAddr, SocketAddr, SocketAddrV6};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use daemon::file_watch::FileStamps;
use hickory_proto::op::Message;
use hickory_proto::rr::Name;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::DnsTransport;
use super::resolved::{self, STUB_ADDRESS, StubOutcome, UPSTREAM_RESOLV_CONF};
use super::response_cache::{DnsResponseCache, without_cookie};
use super::upstream::ResolverGroup;
use crate::config::dns::DnsConfig;

/// The same limit as glibc.
const MAX_RESOLVERS: usize = 3;
/// Further queries are rejected, so that a dead resolver cannot exhaust memory.
pub(super) const MAX_IN_FLIGHT: usize = 1000;
/// So that a zone whose resolvers are down leaves room for other names.
const MAX_IN_FLIGHT_PER_ZONE: usize = 250;

#[derive(Debug)]
pub struct DnsForwarder {
    path: PathBuf,
    port: u16,
    /// This server's own addresses, skipped to avoid forwarding loops.
    own: Vec<IpAddr>,
    host: Mutex<(FileStamps, Arc<HostResolvers>)>,
    zones: Vec<ForwardedZone>,
    permits: Semaphore,
    answers: DnsResponseCache,
}

#[derive(Debug)]
struct ForwardedZone {
    apex: Name,
    resolvers: ResolverGroup,
    permits: Semaphore,
}

#[derive(Debug, Default)]
struct HostResolvers {
    /// systemd-resolved, if the host uses it.
    stub: Option<SocketAddr>,
    direct: ResolverGroup,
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
            host: Mutex::default(),
            zones: Vec::new(),
            permits: Semaphore::new(MAX_IN_FLIGHT),
            answers: DnsResponseCache::default(),
        }
    }

    pub(crate) fn with_zones(mut self, config: &DnsConfig) -> Self {
        for forwarder in &config.forwarders {
            let apex = forwarder.zone.name.clone();
            let limit = if apex.is_root() {
                MAX_IN_FLIGHT
            } else {
                MAX_IN_FLIGHT_PER_ZONE
            };
            self.zones.push(ForwardedZone {
                apex,
                resolvers: ResolverGroup::new(forwarder.servers.iter().map(|server| server.0)),
                permits: Semaphore::new(limit),
            });
        }
        self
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
        let request = Message::from_vec(packet).ok()?;
        let name = request.queries.first()?.name();
        let zones = self.zones.iter().filter(|zone| zone.apex.zone_of(name));
        if let Some(zone) = zones.max_by_key(|zone| zone.apex.num_labels()) {
            let _permit = zone.permits.try_acquire().ok()?;
            return zone.resolvers.query(packet, transport).await;
        }
        let host = self.host_resolvers();
        if let Some(stub) = host.stub {
            match resolved::query(stub, name, packet, transport).await {
                StubOutcome::Answer(answer) => return Some(answer),
                StubOutcome::Timeout => return None,
                StubOutcome::Bypass => (),
            }
        }
        host.direct.query(packet, transport).await
    }

    /// Reloaded whenever either file changes; checking both is cheap compared with a query.
    fn host_resolvers(&self) -> Arc<HostResolvers> {
        let mut loaded = self.host.lock();
        if loaded.0.refresh(&[self.path.as_path(), UPSTREAM_RESOLV_CONF.as_ref()]) {
            // Comments may be in another encoding.
            let read = |path: &Path| String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned();
            let mut found = parse_resolvers(&read(&self.path));
            let has_stub = found.iter().any(|resolver| resolver.ip == STUB_ADDRESS);
            if has_stub {
                found = parse_resolvers(&read(UPSTREAM_RESOLV_CONF.as_ref()));
            }
            let would_loop = found.iter().any(|resolver| self.own.contains(&resolver.ip));
            let stub = (has_stub && !would_loop).then(|| (STUB_ADDRESS, self.port).into());
            found.retain(|resolver| !self.own.contains(&resolver.ip));
            found.truncate(MAX_RESOLVERS);
            if found.is_empty() && stub.is_none() {
                tracing::warn!(path = %self.path.display(), "no nameserver is configured, so pods cannot resolve names outside the cluster; add a line `nameserver ADDRESS`");
            }
            let direct = ResolverGroup::new(found.iter().map(|resolver| resolver.socket_addr(self.port)));
            loaded.1 = Arc::new(HostResolvers { stub, direct });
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

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};

    /// A loopback resolver that counts queries and responds with `code`, or not at all for `None`.
    fn resolver(ip: &str, port: u16, code: Option<u8>) -> std::io::Result<(u16, Arc<AtomicUsize>)> {
        let socket = std::net::UdpSocket::bind((ip, port))?;
        let port = socket.local_addr()?.port();
        let queries = Arc::new(AtomicUsize::new(0));
        let count = queries.clone();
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
        Ok((port, queries))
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
        let queries = [&silent, &helpless, &good].map(|count| count.load(Ordering::Relaxed));
        assert_eq!(
            queries,
            [1, 3, 3],
            "a resolver that responds with SERVFAIL keeps its place"
        );
        Ok(())
    }

    #[tokio::test]
    async fn only_the_longest_matching_zone_is_queried() -> anyhow::Result<()> {
        let mut forwarders = Vec::new();
        for (zone, code) in [("corp.example", 0), ("lab.corp.example", 2), (".", 3)] {
            let (port, _) = resolver("127.0.0.1", 0, Some(code))?;
            forwarders.push(serde_json::json!({"zone": zone, "servers": [format!("127.0.0.1:{port}")]}));
        }
        let config = serde_json::from_value(serde_json::json!({"forwarders": forwarders}))?;
        let forwarder = DnsForwarder::new(PathBuf::new(), 0, Vec::new()).with_zones(&config);
        for (name, code) in [
            ("corp.example.", 0),
            ("a.CORP.example.", 0),
            ("a.lab.corp.example.", 2),
            ("xcorp.example.", 3),
        ] {
            let packet = crate::dns::tests::packet(name, hickory_proto::rr::RecordType::A);
            let answer = forwarder.query(&packet, DnsTransport::Udp).await.unwrap_or_default();
            assert_eq!(answer.get(3), Some(&code), "{name}");
        }
        Ok(())
    }
}
