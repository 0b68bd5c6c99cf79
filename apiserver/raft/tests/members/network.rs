//! Simulated network: calls are delayed, dropped and duplicated, and partitions may be one-way.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, StreamBody};
use parking_lot::Mutex;
use raft::{PeerTransport, PeerTransportError};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::sync::oneshot;
use tokio::task::AbortHandle;
use tonic::body::Body;

use super::determinism;

/// A connection is closed after its pings go unanswered for this long.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Never duplicated: a proposal is a client's write and may be unconditional.
const NON_IDEMPOTENT_METHOD: &str = "/Propose";

/// The calls that replicate data to a member.
const REPLICATION_METHODS: [&str; 2] = ["/AppendEntries", "/InstallSnapshot"];

/// A message with a fully buffered body.
#[derive(Clone)]
struct BufferedBody {
    body: Bytes,
    trailers: Option<http::HeaderMap>,
}

impl BufferedBody {
    async fn new(body: Body) -> Result<Self, tonic::Status> {
        let whole = body.collect().await?;
        let trailers = whole.trailers().cloned();
        let body = whole.to_bytes();
        Ok(Self { body, trailers })
    }

    fn unpack(self) -> Body {
        let data = (!self.body.is_empty()).then(|| http_body::Frame::data(self.body));
        let frames = data.into_iter().chain(self.trailers.map(http_body::Frame::trailers));
        let frames = frames.map(Ok::<_, tonic::Status>);
        Body::new(StreamBody::new(futures_util::stream::iter(frames)))
    }
}

type CallResult = Result<http::Response<BufferedBody>, ConnectionRefused>;

/// Nothing was sent because no process is listening.
#[derive(Clone)]
struct ConnectionRefused;

/// A delivered call that the receiver must respond to.
pub struct IncomingCall {
    pub request: http::Request<Body>,
    pub owed: Responder,
}

pub struct Responder {
    network: SimNetwork,
    from: usize,
    to: usize,
    token: u64,
}

impl Responder {
    /// Registers a handler task that is aborted when the caller cancels.
    pub fn register_task(&self, handle: AbortHandle) {
        let mut state = self.network.0.lock();
        state.answering.entry(self.token).or_default().push(handle);
    }

    pub async fn respond(self, response: http::Response<Body>) {
        let (head, body) = response.into_parts();
        if let Ok(body) = BufferedBody::new(body).await {
            let response = http::Response::from_parts(head, body);
            let what = InFlightMessage::Answer(self.token, Ok(response));
            let mut state = self.network.0.lock();
            state.answering.remove(&self.token);
            state.send(self.to, self.from, what, 1);
        }
    }
}

enum InFlightMessage {
    Call(u64, http::Request<BufferedBody>),
    Answer(u64, CallResult),
    /// The caller stopped waiting.
    Cancel(u64),
}

#[derive(Debug, Clone, Copy, Default)]
pub struct NetworkFaults {
    /// Messages dropped, per mille.
    pub lost: u32,
    /// Messages duplicated, per mille.
    pub doubled: u32,
    /// Messages delayed, per mille, by up to `lateness` milliseconds.
    pub late: u32,
    pub lateness: u64,
}

struct SimNetworkState {
    rng: StdRng,
    sent: u64,
    flights: BTreeMap<(u64, u64), (usize, usize, InFlightMessage)>,
    waiting: BTreeMap<u64, oneshot::Sender<CallResult>>,
    answering: BTreeMap<u64, Vec<AbortHandle>>,
    /// Calls that carry a snapshot.
    snapshots: Vec<u64>,
    cut: BTreeSet<(usize, usize)>,
    /// A node that receives everything except replicated data, as behind a link that drops large packets.
    starved: Option<usize>,
    /// Nodes with a listening process.
    listening: BTreeSet<usize>,
    faults: NetworkFaults,
}

#[derive(Clone)]
pub struct SimNetwork(Arc<Mutex<SimNetworkState>>);

impl SimNetworkState {
    fn send(&mut self, from: usize, to: usize, what: InFlightMessage, copies: usize) {
        let faults = self.faults;
        for _ in 0..copies {
            self.sent += 1;
            if self.cut.contains(&(from, to)) || self.rng.random_range(0..1000) < faults.lost {
                continue;
            }
            let mut delay = self.rng.random_range(0..4);
            if self.rng.random_range(0..1000) < faults.late {
                delay += self.rng.random_range(0..=faults.lateness);
            }
            let copy = match &what {
                InFlightMessage::Call(token, request) => InFlightMessage::Call(*token, request.clone()),
                InFlightMessage::Answer(token, result) => InFlightMessage::Answer(*token, result.clone()),
                InFlightMessage::Cancel(token) => InFlightMessage::Cancel(*token),
            };
            self.flights
                .insert((determinism::now() + delay, self.sent), (from, to, copy));
        }
    }
}

impl SimNetwork {
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(SimNetworkState {
            rng: StdRng::seed_from_u64(seed),
            sent: 0,
            flights: BTreeMap::new(),
            waiting: BTreeMap::new(),
            answering: BTreeMap::new(),
            snapshots: Vec::new(),
            cut: BTreeSet::new(),
            starved: None,
            listening: BTreeSet::new(),
            faults: NetworkFaults::default(),
        })))
    }

    pub fn set_faults(&self, faults: NetworkFaults) {
        self.0.lock().faults = faults;
    }

    /// Cuts or restores the link in one direction.
    pub fn set_link_cut(&self, from: usize, to: usize, is_cut: bool) {
        let mut state = self.0.lock();
        match is_cut {
            true => state.cut.insert((from, to)),
            false => state.cut.remove(&(from, to)),
        };
    }

    pub fn block_replication(&self, machine: Option<usize>) {
        self.0.lock().starved = machine;
    }

    pub fn heal(&self) {
        let mut state = self.0.lock();
        state.cut.clear();
        state.faults = NetworkFaults::default();
    }

    /// When the last message now in flight arrives.
    pub fn last_arrival(&self) -> u64 {
        self.0.lock().flights.last_key_value().map_or(0, |((at, _), _)| *at)
    }

    /// Aborts snapshots in flight. Their timeout is minutes long, so they rely on the connection breaking; a real one
    /// does not lose one call and carry the next.
    pub fn reset_snapshots(&self) {
        let mut state = self.0.lock();
        for token in std::mem::take(&mut state.snapshots) {
            state.waiting.remove(&token);
        }
    }

    /// Whether a node has two-way connectivity to another node that is listening.
    pub fn reaches(&self, machine: usize, others: usize) -> bool {
        let state = self.0.lock();
        let is_open = |one, other| !state.cut.contains(&(one, other)) && !state.cut.contains(&(other, one));
        (1..=others).any(|other| other != machine && is_open(machine, other) && state.listening.contains(&other))
    }

    pub fn listen(&self, machine: usize, listens: bool) {
        let mut state = self.0.lock();
        match listens {
            true => state.listening.insert(machine),
            false => state.listening.remove(&machine),
        };
    }

    pub fn sent(&self) -> u64 {
        self.0.lock().sent
    }

    /// Delivers the messages that are due. Returns the calls with their target nodes.
    pub fn deliver(&self) -> Vec<(usize, IncomingCall)> {
        let mut state = self.0.lock();
        let mut calls = Vec::new();
        while let Some(first) = state.flights.first_entry() {
            if first.key().0 > determinism::now() {
                break;
            }
            let (from, to, what) = first.remove();
            let is_data = |request: &http::Request<_>| {
                REPLICATION_METHODS
                    .iter()
                    .any(|call| request.uri().path().ends_with(call))
            };
            match what {
                InFlightMessage::Call(_, request) if state.starved == Some(to) && is_data(&request) => {}
                InFlightMessage::Call(token, request) if state.listening.contains(&to) => {
                    let (network, owed) = (self.clone(), token);
                    let owed = Responder {
                        network,
                        from,
                        to,
                        token: owed,
                    };
                    let request = request.map(BufferedBody::unpack);
                    calls.push((to, IncomingCall { request, owed }));
                }
                InFlightMessage::Call(token, _) => {
                    state.send(to, from, InFlightMessage::Answer(token, Err(ConnectionRefused)), 1)
                }
                InFlightMessage::Cancel(token) => {
                    let working = state.answering.remove(&token);
                    working.into_iter().flatten().for_each(|task| task.abort());
                }
                InFlightMessage::Answer(token, result) => {
                    if let Some(waiting) = state.waiting.remove(&token) {
                        // The caller may be gone.
                        let _ = waiting.send(result);
                    }
                }
            }
        }
        calls
    }

    /// The transport from a process on one node to another node.
    pub fn transport(&self, from: usize, to: usize, lives: Arc<AtomicBool>) -> PeerTransport {
        let network = self.clone();
        PeerTransport::new(SimTransport {
            network,
            from,
            to,
            is_alive: lives,
        })
    }
}

/// Notifies the other side if the caller is dropped before the response.
struct CancelOnDrop {
    line: SimTransport,
    token: u64,
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        let SimTransport {
            network,
            from,
            to,
            is_alive: lives,
        } = &self.line;
        let mut state = network.0.lock();
        let is_open = state.waiting.remove(&self.token).is_some();
        if is_open && lives.load(Ordering::Relaxed) {
            state.send(*from, *to, InFlightMessage::Cancel(self.token), 1);
        }
    }
}

#[derive(Clone)]
struct SimTransport {
    network: SimNetwork,
    from: usize,
    to: usize,
    is_alive: Arc<AtomicBool>,
}

impl tower::Service<http::Request<Body>> for SimTransport {
    type Response = http::Response<Body>;
    type Error = PeerTransportError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, PeerTransportError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), PeerTransportError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let line = self.clone();
        Box::pin(async move {
            let broken = |why: &str| PeerTransportError(why.into());
            let (head, body) = request.into_parts();
            let is_sent_once = head.uri.path().ends_with(NON_IDEMPOTENT_METHOD);
            let is_snapshot = head.uri.path().ends_with("/InstallSnapshot");
            let body = BufferedBody::new(body)
                .await
                .map_err(|e| PeerTransportError(e.into()))?;
            let request = http::Request::from_parts(head, body);
            let (sender, result) = oneshot::channel();
            let _waiting = {
                let mut state = line.network.0.lock();
                let token = state.sent;
                state.sent += 1;
                state.waiting.insert(token, sender);
                state.snapshots.extend(is_snapshot.then_some(token));
                let copies = match !is_sent_once && state.rng.random_range(0..1000) < state.faults.doubled {
                    true => 2,
                    false => 1,
                };
                // A crashed process sends nothing, and loopback calls bypass the network.
                if line.is_alive.load(Ordering::Relaxed) {
                    state.send(line.from, line.to, InFlightMessage::Call(token, request), copies);
                }
                drop(state);
                CancelOnDrop { line, token }
            };
            match tokio::time::timeout(KEEPALIVE_TIMEOUT, result).await {
                Ok(Ok(Ok(response))) => Ok(response.map(BufferedBody::unpack)),
                Ok(Ok(Err(ConnectionRefused))) => Err(PeerTransportError(tonic::ConnectError("refused".into()).into())),
                Ok(Err(_)) => Err(broken("the connection broke")),
                Err(_) => Err(broken("the connection is silent")),
            }
        })
    }
}
