//! The listening sockets. Each is open only while the plan uses it, so unused ports stay free for other software.

mod client_hello;
mod http;
mod idle;
mod inherited;
mod proxy_protocol;
mod quic;
mod stall;
mod udp;

use std::any::Any;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::Not;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use ::http::HeaderValue;
use arc_swap::ArcSwap;
use daemon::Shutdown;
use ipnet::IpNet;
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::Ipv6V6Only;
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;
use tokio_util::task::TaskTracker;

use crate::actions::pick_backend;
use crate::client_auth::PeerCertificates;
use crate::ingress::HostHandshake;
use crate::plan::{HostHandler, ListenerHandler, PortConfig, RoutingPlan, SocketKey, SocketSpec, StreamBackends};
use crate::pool::AsyncStream;
use crate::proxy::{ConnectionInfo, HttpProxy};
use crate::workers::WorkerPool;

pub use inherited::InheritedSockets;
pub use proxy_protocol::ProxyProtocolVersion;

/// Concurrent connections per port; more wait in the listen backlog.
const MAX_CONNECTIONS: usize = 20_000;
const LISTEN_BACKLOG: u32 = 4096;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The time for the last requests after the sockets are closed.
const FINAL_DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How often to retry a port that is in use.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The sockets that cannot be bound on this node, with the error. Clones share the map.
pub type BindFailures = Arc<Mutex<BTreeMap<SocketKey, String>>>;

/// The open HTTP/3 sockets.
type QuicSockets = Arc<Mutex<HashSet<SocketKey>>>;

/// Opens and closes sockets to match the plan.
pub struct SocketManager {
    pub address: IpAddr,
    /// The active plan.
    pub plan: Arc<ArcSwap<RoutingPlan>>,
    pub proxy: Arc<HttpProxy>,
    /// The sockets that could not be bound.
    pub taken: BindFailures,
    /// Sockets inherited from the previous process.
    pub inherited: InheritedSockets,
    /// The proxies that send a PROXY protocol header.
    pub proxy_peers: Vec<IpNet>,
    /// How long connections may drain at shutdown.
    pub timeout: Duration,
}

struct OpenSocket {
    closing: Shutdown,
    task: JoinHandle<()>,
}

impl SocketManager {
    /// Opens and closes sockets on each plan change, until shutdown. It then keeps accepting, so that clients need not
    /// wait for the next process, until the existing connections have finished or the drain time is over.
    pub async fn run(mut self, mut changes: watch::Receiver<u64>, shutdown: Shutdown) {
        let closed = Shutdown::new();
        let early = TaskTracker::new();
        let stop = ShutdownStages {
            leaving: shutdown.clone(),
            closed: closed.clone(),
            early: early.clone(),
        };
        let workers = match WorkerPool::start() {
            Ok(workers) => Arc::new(workers),
            Err(error) => {
                tracing::error!(%error, "cannot start the worker threads");
                return;
            }
        };
        let mut open: HashMap<SocketSpec, OpenSocket> = HashMap::new();
        let over_quic = QuicSockets::default();
        loop {
            let plan = self.plan.load_full();
            let wanted = plan.socket_specs();
            open.retain(|opening, one| {
                let is_wanted = wanted.contains(opening);
                if !is_wanted {
                    tracing::info!(socket = %opening.socket, "closed the socket: no route uses it any more");
                    inherited::release(opening.socket);
                    over_quic.lock().remove(&opening.socket);
                    one.closing.request();
                }
                is_wanted && !one.task.is_finished()
            });
            let mut is_complete = true;
            // UDP first, so that the first TCP connections already advertise HTTP/3.
            for opening in wanted.into_iter().rev() {
                if open.contains_key(&opening) {
                    continue;
                }
                let socket = opening.socket;
                match self.open(opening, &stop, &workers, &over_quic) {
                    Ok(one) => {
                        tracing::info!(%socket, "listening");
                        self.taken.lock().remove(&socket);
                        open.insert(opening, one);
                    }
                    // Clients fall back to TCP.
                    Err(error) if opening.over_quic.is_some() => {
                        tracing::debug!(%socket, %error, "cannot open the HTTP/3 socket");
                        is_complete = false;
                    }
                    Err(error) => {
                        let before = self.taken.lock().insert(socket, error.to_string());
                        if before.is_none_or(|before| before != error.to_string()) {
                            tracing::warn!(%socket, %error, "cannot listen; check with `ss -lnp` what is using the port; retrying every {BIND_RETRY_INTERVAL:?}");
                        }
                    }
                }
            }
            self.taken
                .lock()
                .retain(|socket, _| plan.port_configs.contains_key(socket));
            self.inherited.close();
            is_complete &= self.taken.lock().is_empty();
            let wait = async {
                match is_complete {
                    true => changes.changed().await.is_ok(),
                    // A timeout also triggers another pass, to retry the binds.
                    false => tokio::time::timeout(BIND_RETRY_INTERVAL, changes.changed())
                        .await
                        .is_ok_and(|changed| changed.is_err())
                        .not(),
                }
            };
            if shutdown.run_until(wait).await != Some(true) {
                break;
            }
        }
        early.close();
        if tokio::time::timeout(self.timeout, early.wait()).await.is_err() {
            tracing::info!(left = early.len(), after = ?self.timeout, "drain time is over; closing the remaining connections");
        }
        closed.request();
        for (_, one) in open {
            // A panic has already been logged.
            let _ = one.task.await;
        }
    }

    fn open(
        &mut self,
        opening: SocketSpec,
        stop: &ShutdownStages,
        workers: &Arc<WorkerPool>,
        over_quic: &QuicSockets,
    ) -> std::io::Result<OpenSocket> {
        let socket = opening.socket;
        let closing = stop.leaving.child();
        let port_config = SocketContext {
            socket: opening.over_quic.unwrap_or(socket),
            proxy: self.proxy.clone(),
            closing: closing.clone(),
            stop: stop.clone(),
            proxy_peers: self.proxy_peers.clone().into(),
            workers: workers.clone(),
            over_quic: over_quic.clone(),
        };
        let address = SocketAddr::new(bind_address(self.address), socket.port);
        let task = if socket.is_udp {
            let own = match self.inherited.udp(socket.port) {
                Some(inherited) => inherited,
                None => {
                    let own = std::net::UdpSocket::bind(address)?;
                    own.set_nonblocking(true)?;
                    inherited::store(&own, socket);
                    own
                }
            };
            match opening.over_quic {
                None => daemon::spawn(udp::serve(UdpSocket::from_std(own)?, port_config)),
                Some(_) => {
                    let endpoint = quic::endpoint(own, &port_config)?;
                    over_quic.lock().insert(socket);
                    daemon::spawn(quic::serve(endpoint, port_config))
                }
            }
        } else {
            let listener = match self.inherited.tcp(socket.port) {
                Some(inherited) => TcpListener::from_std(inherited)?,
                None => {
                    let listener = listen(address)?;
                    inherited::store(&listener, socket);
                    listener
                }
            };
            daemon::spawn(port_config.accept(listener))
        };
        Ok(OpenSocket { closing, task })
    }
}

fn listen(address: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    if address.is_ipv6() {
        setsockopt(&socket, Ipv6V6Only, &false)?;
    }
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(LISTEN_BACKLOG)
}

/// `::` means dual stack; on a host without IPv6, use `0.0.0.0` instead.
fn bind_address(configured: IpAddr) -> IpAddr {
    let has_ipv6 = || std::net::UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok();
    match configured {
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) if !has_ipv6() => Ipv4Addr::UNSPECIFIED.into(),
        configured => configured,
    }
}

/// State shared by the connections of one socket.
#[derive(Clone)]
struct SocketContext {
    socket: SocketKey,
    proxy: Arc<HttpProxy>,
    /// Triggered when the socket is no longer needed or the gateway stops.
    closing: Shutdown,
    stop: ShutdownStages,
    proxy_peers: Arc<[IpNet]>,
    workers: Arc<WorkerPool>,
    over_quic: QuicSockets,
}

#[derive(Clone)]
struct ShutdownStages {
    /// Connections should finish as soon as they can.
    leaving: Shutdown,
    /// The sockets are closed.
    closed: Shutdown,
    /// Connections accepted before shutdown began.
    early: TaskTracker,
}

impl SocketContext {
    async fn accept(mut self, listener: TcpListener) {
        let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        let late = TaskTracker::new();
        loop {
            let accepting = async {
                let slot = slots.clone().acquire_owned().await;
                (slot, listener.accept().await)
            };
            let Some((slot, accepted)) = self.closing.run_until(accepting).await else {
                if self.stop.leaving.is_requested() && !self.stop.closed.is_requested() {
                    // Connections accepted from now on last until the sockets close.
                    self.closing = self.stop.closed.clone();
                    continue;
                }
                break;
            };
            let taken = accepted.and_then(|(stream, peer)| Ok((stream.into_std()?, peer)));
            let (stream, peer) = match taken {
                Ok(taken) => taken,
                Err(error) => {
                    // Out of file descriptors, or the connection was reset before it was accepted.
                    tracing::warn!(%error, "accept failed");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                    continue;
                }
            };
            let Some(assignment) = self.workers.assign() else { break };
            let runtime = assignment.runtime.clone();
            let own = self.clone();
            let is_early = !self.stop.leaving.is_requested();
            let tracker = if is_early { &self.stop.early } else { &late };
            let held = Arc::new((slot, assignment, tracker.token()));
            let receive = async move {
                // Box each stage separately, so that an idle connection holds only the last stage's memory.
                let serving = Box::pin(own.dispatch(TcpStream::from_std(stream)?, peer, held)).await;
                let outcome = match serving {
                    Ok(rest) => rest.await,
                    Err(error) => Err(error),
                };
                if let Err(error) = outcome {
                    tracing::debug!(%peer, error = format!("{error:#}"), "connection ended");
                }
                Ok::<_, std::io::Error>(())
            };
            tracker.spawn_on(receive, &runtime);
        }
        drop(listener);
        late.close();
        if tokio::time::timeout(FINAL_DRAIN_TIMEOUT, late.wait()).await.is_err() {
            tracing::debug!(socket = %self.socket, left = late.len(), "closing connections that were accepted during shutdown");
        }
    }

    /// Detects the client's protocol and host, and returns the future that serves the connection.
    async fn dispatch(
        &self,
        mut stream: TcpStream,
        mut peer: SocketAddr,
        held: Arc<dyn Any + Send + Sync>,
    ) -> anyhow::Result<ConnectionFuture> {
        stream.set_nodelay(true)?;
        peer.set_ip(peer.ip().to_canonical());
        if self
            .proxy_peers
            .iter()
            .any(|proxy_peers| proxy_peers.contains(&peer.ip()))
        {
            peer = tokio::time::timeout(
                HANDSHAKE_TIMEOUT,
                proxy_protocol::read_client_address(&mut stream, peer),
            )
            .await??;
        }
        let own = stream.local_addr()?;
        let plan = self.proxy.plan();
        let Some(port_config) = plan.port_configs.get(&self.socket) else {
            return Ok(close_connection());
        };
        if let Some(streams) = port_config.stream_backends() {
            return Ok(self
                .clone()
                .forward_stream(Box::new(stream), false, streams.clone(), (peer, own), held));
        }
        let mut connection = ConnectionInfo {
            socket: self.socket,
            peer: peer.ip().into(),
            server_name: None,
            certificates: None,
            held: held.clone(),
        };
        if !port_config.is_tls() {
            drop(plan);
            let Some(Some((protocol, stream))) = idle::with_grace_period(&self.closing, http::detect_protocol(stream))
                .await
                .transpose()?
            else {
                return Ok(close_connection());
            };
            return Ok(http::serve(
                stream,
                protocol,
                connection,
                None,
                &self.proxy,
                &self.closing,
            ));
        }
        let hello = tokio::time::timeout(HANDSHAKE_TIMEOUT, client_hello::read(stream)).await??;
        let name = hello.server_name().to_ascii_lowercase();
        // Without a challenge for this host, a passthrough backend may be solving its own.
        if hello.is_acme_challenge()
            && let Some(config) = plan.challenges.tls_config(&name)
        {
            // The CA only inspects the certificate.
            tokio::time::timeout(HANDSHAKE_TIMEOUT, hello.finish(config)).await??;
            return Ok(close_connection());
        }
        let mut asks_for_certificate = false;
        let config = match port_config.handler_for(&name) {
            HostHandler::Unserved => return Ok(close_connection()),
            HostHandler::Ingress => match &port_config.ingress {
                Some((table, Some(tls))) => match table.handshake(&name) {
                    None => Some(tls.clone()),
                    Some(HostHandshake::RequestCertificate(policy)) => {
                        asks_for_certificate = true;
                        policy.tls_config(tls)
                    }
                    Some(HostHandshake::Passthrough(backends))
                        if table.admits_passthrough(&name, backends, connection.peer.address) =>
                    {
                        let stream = Box::new(hello.into_rewound_stream());
                        return Ok(self
                            .clone()
                            .forward_stream(stream, true, backends.clone(), (peer, own), held));
                    }
                    Some(HostHandshake::Passthrough(_)) => None,
                },
                _ => None,
            },
            HostHandler::Listener(number) => match &port_config.listeners[number].serves {
                ListenerHandler::Https(_, config) => Some(config.clone()),
                ListenerHandler::Tls(routes, config) => {
                    let Some(streams) = port_config.listeners[number].tls_backends(routes, &name) else {
                        return Ok(close_connection());
                    };
                    let streams = streams.clone();
                    let is_sealed = config.is_none();
                    let stream: Box<dyn AsyncStream> = match config {
                        None => Box::new(hello.into_rewound_stream()),
                        Some(config) => {
                            Box::new(tokio::time::timeout(HANDSHAKE_TIMEOUT, hello.finish(config.clone())).await??)
                        }
                    };
                    drop(plan);
                    return Ok(self
                        .clone()
                        .forward_stream(stream, is_sealed, streams, (peer, own), held));
                }
                _ => None,
            },
        };
        let elsewhere = self.alt_svc(port_config, &name);
        drop(plan);
        let Some(config) = config else {
            return Ok(close_connection());
        };
        let stream = tokio::time::timeout(HANDSHAKE_TIMEOUT, hello.finish(config)).await??;
        let protocol = match stream.get_ref().1.alpn_protocol() {
            Some(b"h2") => http::ClientProtocol::Http2,
            _ => http::ClientProtocol::Http1,
        };
        connection.server_name = Some(name);
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        connection.certificates = asks_for_certificate.then(|| Arc::new(PeerCertificates::new(chain)));
        Ok(http::serve(
            stream,
            protocol,
            connection,
            elsewhere,
            &self.proxy,
            &self.closing,
        ))
    }

    /// The `Alt-Svc` header that advertises HTTP/3 for a host.
    fn alt_svc(&self, port_config: &PortConfig, host: &str) -> Option<HeaderValue> {
        let quic = port_config
            .quic
            .filter(|_| port_config.quic_tls_config(host).is_some())?;
        let is_open = self.over_quic.lock().contains(&quic);
        let text = format!("h3=\":{}\"; ma=86400", port_config.port);
        is_open.then(|| HeaderValue::try_from(text).ok()).flatten()
    }

    /// Forwards a byte stream to a backend.
    fn forward_stream(
        self,
        mut client: Box<dyn AsyncStream>,
        is_sealed: bool,
        streams: Arc<StreamBackends>,
        (peer, own): (SocketAddr, SocketAddr),
        held: Arc<dyn Any + Send + Sync>,
    ) -> ConnectionFuture {
        Box::pin(async move {
            let _held = held;
            let Some(slot) = pick_backend(&streams.choices).and_then(|choice| choice.service.as_ref()) else {
                return Ok(());
            };
            let endpoints = slot.endpoints.load_full();
            for endpoint in endpoints.choose(&slot.health, usize::MAX) {
                match slot.pool.connect(endpoint, is_sealed).await {
                    Ok(mut service) => {
                        slot.health.record_connection(endpoint);
                        if let Some(version) = endpoints
                            .proxy_protocol
                            .or(streams.sends_proxy_protocol.then_some(ProxyProtocolVersion::V1))
                        {
                            version.write_header(&mut service, peer, own).await?;
                        }
                        // An error only means that one side closed the connection.
                        let _ = tokio::io::copy_bidirectional(&mut client, &mut service).await;
                        return Ok(());
                    }
                    Err(error) => {
                        tracing::debug!(%peer, %endpoint, %error, "cannot connect to the endpoint");
                        slot.health
                            .record_connect_failure(endpoint, &error, std::time::Instant::now());
                    }
                }
            }
            Ok(())
        })
    }
}

/// The future that serves the rest of a connection.
type ConnectionFuture = Pin<Box<dyn Future<Output = anyhow::Result<()>> + Send>>;

fn close_connection() -> ConnectionFuture {
    Box::pin(std::future::ready(Ok(())))
}
