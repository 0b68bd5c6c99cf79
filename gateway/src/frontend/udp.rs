//! UDP forwarding. Each client has a session with one endpoint, for as long as either side sends.

use std::collections::HashMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio_util::task::AbortOnDropHandle;

use super::SocketContext;
use crate::actions::pick_backend;
use crate::plan::StreamBackends;

/// Concurrent sessions; datagrams from further clients are dropped.
const MAX_SESSIONS: usize = 10_000;
/// How long an idle session is kept.
const SESSION_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How often the sessions that have ended are removed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);
const MAX_DATAGRAM_SIZE: usize = 65_535;

struct UdpSession {
    endpoint: SocketAddr,
    socket: Arc<UdpSocket>,
    used: Arc<Mutex<Instant>>,
    replies: AbortOnDropHandle<()>,
}

impl UdpSession {
    /// Whether it still relays replies, from an endpoint that the route still has.
    fn is_usable(&self, backends: &StreamBackends) -> bool {
        let mut services = backends.choices.iter().filter_map(|choice| choice.service.as_ref());
        !self.replies.is_finished()
            && services.any(|service| service.endpoints.load().all.binary_search(&self.endpoint).is_ok())
    }
}

/// Forwards datagrams until the socket is closed.
pub(super) async fn serve(own: UdpSocket, context: SocketContext) {
    let own = Arc::new(own);
    let mut sessions: HashMap<SocketAddr, UdpSession> = HashMap::new();
    let mut datagram = vec![0; MAX_DATAGRAM_SIZE];
    let mut sweeps = tokio::time::interval(SWEEP_INTERVAL);
    loop {
        let received = tokio::select! {
            received = own.recv_from(&mut datagram) => received,
            () = context.closing.cancelled() => return,
            _ = sweeps.tick() => {
                sessions.retain(|_, session| session.used.lock().elapsed() < SESSION_IDLE_TIMEOUT);
                continue;
            }
        };
        // An error refers to an undelivered reply, not to this socket.
        let Ok((length, client)) = received else { continue };
        let plan = context.proxy.plan();
        let Some(backends) = plan
            .port_configs
            .get(&context.socket)
            .and_then(|config| config.stream_backends())
        else {
            continue;
        };
        let session = match sessions.remove(&client).filter(|session| session.is_usable(backends)) {
            None if sessions.len() < MAX_SESSIONS => open_session(backends, &own, client).await,
            session => session,
        };
        let Some(session) = session else { continue };
        *session.used.lock() = Instant::now();
        match session.socket.send(&datagram[..length]).await {
            Ok(_) => drop(sessions.insert(client, session)),
            Err(error) => tracing::debug!(%client, %error, "cannot forward the datagram"),
        }
    }
}

async fn open_session(backends: &StreamBackends, own: &Arc<UdpSocket>, client: SocketAddr) -> Option<UdpSession> {
    let service = pick_backend(&backends.choices)?.service.as_ref()?;
    let endpoint = service.endpoints.load().choose(&service.health, 1).pop()?;
    let any: SocketAddr = match endpoint {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = Arc::new(UdpSocket::bind(any).await.ok()?);
    socket.connect(endpoint).await.ok()?;
    let used = Arc::new(Mutex::new(Instant::now()));
    let back = own.clone();
    let from = socket.clone();
    let last_used = used.clone();
    let replies = AbortOnDropHandle::new(daemon::spawn(async move {
        // The buffer exists only while there is a reply, since most sessions are idle.
        while from
            .ready(Interest::READABLE | Interest::ERROR)
            .await
            .is_ok_and(|ready| !ready.is_error())
        {
            let mut datagram = Vec::with_capacity(MAX_DATAGRAM_SIZE);
            match from.try_recv_buf(&mut datagram) {
                Ok(_) => {
                    *last_used.lock() = Instant::now();
                    // The client may be gone.
                    let _ = back.send_to(&datagram, client).await;
                }
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
                Err(_) => return,
            }
        }
    }));
    Some(UdpSession {
        endpoint,
        socket,
        used,
        replies,
    })
}
