//! The DNS server: one task per UDP socket, TCP connection and in-flight query.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use daemon::Shutdown;
use daemon::metrics::RegistryExt;
use prometheus::IntCounterVec;
use tenant_isolation::{KeyedSemaphore, contain_panic};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{Instant, timeout, timeout_at};

use super::message::{DnsAction, DnsTransport, respond, respond_from_snapshot, servfail};
use super::{ClusterZone, DnsForwarder, DnsSockets, ServiceLookup};

const MAX_CONNECTIONS: usize = 256;
// Half of the node's limits, so that one pod cannot use them up.
const MAX_CONNECTIONS_PER_CLIENT: usize = MAX_CONNECTIONS / 2;
const MAX_IN_FLIGHT_PER_CLIENT: usize = super::forward::MAX_IN_FLIGHT / 2;
/// For a client to send its next query or read its response.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long after startup cluster queries wait for the caches to sync. Clients retry after five seconds.
const CACHE_SYNC_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a stopping server waits for the UDP queries that it has read. New ones wait meanwhile.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Uses CoreDNS's metric names, for existing dashboards.
#[derive(Clone, Debug)]
pub struct DnsMetrics {
    requests: IntCounterVec,
    responses: IntCounterVec,
}

impl DnsMetrics {
    pub fn new(registry: &prometheus::Registry) -> prometheus::Result<Self> {
        Ok(Self {
            requests: registry.int_counter_vec("coredns_dns_requests_total", "DNS requests received.", &["proto"])?,
            responses: registry.int_counter_vec("coredns_dns_responses_total", "DNS responses sent.", &["rcode"])?,
        })
    }

    fn record_request(&self, transport: DnsTransport) {
        let label = if transport == DnsTransport::Udp { "udp" } else { "tcp" };
        self.requests.with_label_values(&[label]).inc();
    }

    fn record_response(&self, packet: &[u8]) {
        let label = match packet.get(3).map(|flags| flags & 15) {
            Some(0) => "NOERROR",
            Some(1) => "FORMERR",
            Some(2) => "SERVFAIL",
            Some(3) => "NXDOMAIN",
            Some(4) => "NOTIMP",
            Some(5) => "REFUSED",
            _ => "other",
        };
        self.responses.with_label_values(&[label]).inc();
    }
}

/// Tracks whether the caches have synced. Until then, existing names would get NXDOMAIN.
#[derive(Clone, Debug)]
pub struct CacheSyncGate {
    synced: watch::Receiver<bool>,
    until: Instant,
}

impl CacheSyncGate {
    pub fn new(synced: watch::Receiver<bool>) -> Self {
        let until = Instant::now() + CACHE_SYNC_TIMEOUT;
        Self { synced, until }
    }

    fn is_synced(&self) -> bool {
        *self.synced.borrow()
    }

    /// Returns whether the caches synced before the deadline.
    async fn wait_for_sync(&self) -> bool {
        let mut synced = self.synced.clone();
        let is_synced = timeout_at(self.until, synced.wait_for(|is_synced| *is_synced));
        is_synced.await.is_ok_and(|is_synced| is_synced.is_ok()) || self.is_synced()
    }
}

pub struct DnsServer {
    /// The cluster domain.
    pub zone: ClusterZone,
    /// The source of cluster records.
    pub directory: Arc<dyn ServiceLookup>,
    /// Whether `directory` has synced.
    pub synced: CacheSyncGate,
    /// The fallback until it has.
    pub earlier: Option<Arc<dyn ServiceLookup>>,
    pub forwarder: DnsForwarder,
    pub metrics: DnsMetrics,
}

impl DnsServer {
    /// Serves all sockets; returns when `shutdown` is requested.
    pub async fn run(self, bound: DnsSockets, shutdown: Shutdown) -> std::io::Result<()> {
        let server = Arc::new(self);
        let mut tasks = tokio::task::JoinSet::new();
        let (in_flight, mut drained) = mpsc::channel(1);
        for socket in bound.udp {
            tasks.spawn(Arc::clone(&server).serve_udp(Arc::new(UdpSocket::from_std(socket)?), in_flight.clone()));
        }
        for listener in bound.tcp {
            tasks.spawn(Arc::clone(&server).serve_tcp(TcpListener::from_std(listener)?));
        }
        // Where systemd does not keep the sockets, the rules keep the kernel from refusing queries, so clients retry.
        tokio::select! {
            () = shutdown.cancelled() => {
                drop((tasks, in_flight));
                let _ = timeout(DRAIN_TIMEOUT, drained.recv()).await;
                Ok(())
            }
            Some(ended) = tasks.join_next() => {
                let why = ended.map_or_else(|error| error.to_string(), |()| "exited unexpectedly".to_owned());
                Err(std::io::Error::other(format!("a DNS listener task stopped: {why}")))
            }
        }
    }

    /// Each unanswered query holds a clone of `in_flight`.
    async fn serve_udp(self: Arc<Self>, socket: Arc<UdpSocket>, in_flight: mpsc::Sender<()>) {
        let clients = KeyedSemaphore::new(MAX_IN_FLIGHT_PER_CLIENT);
        let mut buffer = vec![0; 4096];
        loop {
            let (size, peer) = match socket.recv_from(&mut buffer).await {
                Ok(received) => received,
                // An ICMP error for an earlier response; the socket is fine.
                Err(error) => {
                    tracing::debug!(%error, "cannot receive on the DNS socket");
                    continue;
                }
            };
            self.metrics.record_request(DnsTransport::Udp);
            let packet = &buffer[..size];
            match self.respond(packet, DnsTransport::Udp) {
                DnsAction::Reply(answer) if self.synced.is_synced() => self.send_udp(&socket, &answer, peer).await,
                DnsAction::Ignore => (),
                outcome => {
                    let Ok(permit) = clients.get(peer.ip()).try_acquire_owned() else {
                        if let DnsAction::Reply(answer) = servfail(packet) {
                            self.send_udp(&socket, &answer, peer).await;
                        }
                        continue;
                    };
                    let server = Arc::clone(&self);
                    let socket = Arc::clone(&socket);
                    let packet = packet.to_vec();
                    let in_flight = in_flight.clone();
                    daemon::spawn(async move {
                        if let Some(answer) = server.resolve(outcome, &packet, DnsTransport::Udp).await {
                            server.send_udp(&socket, &answer, peer).await;
                        }
                        drop((permit, in_flight));
                    });
                }
            }
        }
    }

    async fn send_udp(&self, socket: &UdpSocket, answer: &[u8], peer: SocketAddr) {
        match socket.send_to(answer, peer).await {
            Ok(_) => self.metrics.record_response(answer),
            Err(error) => tracing::debug!(%error, %peer, "cannot send a DNS response"),
        }
    }

    fn respond(&self, packet: &[u8], transport: DnsTransport) -> DnsAction {
        contain_panic(|| respond(packet, transport, &self.zone, self.directory.as_ref()))
            .unwrap_or_else(|_| servfail(packet))
    }

    /// Completes an action that needs a resolver or has to wait for the caches.
    async fn resolve(&self, mut outcome: DnsAction, packet: &[u8], transport: DnsTransport) -> Option<Vec<u8>> {
        let permit = self.forwarder.try_acquire_permit();
        if matches!(outcome, DnsAction::Reply(_)) {
            outcome = if permit.is_some() && self.synced.wait_for_sync().await {
                self.respond(packet, transport)
            } else {
                let earlier = self.earlier.as_deref().filter(|_| permit.is_some());
                respond_from_snapshot(packet, transport, &self.zone, earlier)
            };
        }
        let done = match (outcome, &permit) {
            (DnsAction::Forward, Some(_)) => match self.forwarder.query(packet, transport).await {
                Some(answer) => DnsAction::Reply(answer),
                None => servfail(packet),
            },
            (DnsAction::Resolve(alias), Some(_)) => {
                // Retry over TCP if truncated, so that the merged part is complete.
                let answer = match alias.query(rand::random()) {
                    Some(query) => match self.forwarder.query(&query, DnsTransport::Udp).await {
                        Some(cut) if cut.get(2).is_some_and(|flags| flags & 2 != 0) => {
                            self.forwarder.query(&query, DnsTransport::Tcp).await
                        }
                        answer => answer,
                    },
                    None => None,
                };
                alias.finish(answer.as_deref())
            }
            (DnsAction::Forward, None) => servfail(packet),
            (DnsAction::Resolve(alias), None) => alias.finish(None),
            (done, _) => done,
        };
        match done {
            DnsAction::Reply(answer) => Some(answer),
            _ => None,
        }
    }

    async fn serve_tcp(self: Arc<Self>, listener: TcpListener) {
        let clients = KeyedSemaphore::new(MAX_CONNECTIONS_PER_CLIENT);
        let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        loop {
            // Further clients wait in the listen backlog.
            let Ok(slot) = Arc::clone(&slots).acquire_owned().await else {
                return;
            };
            match listener.accept().await {
                Ok((stream, peer)) => {
                    let Ok(permit) = clients.get(peer.ip()).try_acquire_owned() else {
                        continue;
                    };
                    let server = Arc::clone(&self);
                    daemon::spawn(async move {
                        if let Err(error) = server.serve_connection(stream).await {
                            tracing::debug!(%error, "DNS connection failed");
                        }
                        drop((slot, permit));
                    });
                }
                Err(error) => {
                    // Most likely out of file descriptors; retry after a delay.
                    tracing::warn!(%error, "cannot accept a DNS connection");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
    }

    async fn serve_connection(&self, mut stream: TcpStream) -> std::io::Result<()> {
        loop {
            let Ok(size) = timeout(IDLE_TIMEOUT, stream.read_u16()).await else {
                return Ok(());
            };
            let Ok(size) = size else { return Ok(()) };
            let mut packet = vec![0; usize::from(size)];
            timeout(IDLE_TIMEOUT, stream.read_exact(&mut packet)).await??;
            self.metrics.record_request(DnsTransport::Tcp);
            let answer = match self.respond(&packet, DnsTransport::Tcp) {
                DnsAction::Reply(answer) if self.synced.is_synced() => Some(answer),
                DnsAction::Ignore => None,
                outcome => self.resolve(outcome, &packet, DnsTransport::Tcp).await,
            };
            let Some(answer) = answer else { return Ok(()) };
            let size = u16::try_from(answer.len()).map_err(std::io::Error::other)?;
            timeout(
                IDLE_TIMEOUT,
                stream.write_all(&[&size.to_be_bytes(), answer.as_slice()].concat()),
            )
            .await??;
            self.metrics.record_response(&answer);
        }
    }
}
