//! Fast failover: asks other nodes whether they can reach a node whose heartbeats have stopped.
//!
//! The result goes to [`NodeHeartbeats`]. The node lifecycle controller then adds the taint [`LOST`], within its usual
//! rate limits, and taint eviction stops honoring the default toleration ([`tolerations`]).
//!
//! Kubelets probe on request, through the API server's node proxy, so that each reply is authenticated and no port is
//! added. kube-proxy's own probes are not used, because its identity is the same on all nodes and an add-on can replace
//! it.

#[cfg(test)]
mod tests;
pub(super) mod tolerations;
mod witnesses;

use std::sync::Arc;
use std::time::Duration;

use api::coordination::v1::Lease;
use api::core::v1::Node;
use api::{Object, ObjectKey};
use client::{Cache, Client, Event, EventRecorder, EventType, Informer, ListParams, ResourcePath};
use controller::{Action, Error, Queue};
use daemon::Shutdown;
use futures_util::future::join_all;
pub(super) use keelson_api::names::NODE_LOST as LOST;

use super::node_heartbeats::{NodeHeartbeats, Reachability, renew_time};
use kube_controller_manager_shared::clock::Now;
use kube_controller_manager_shared::setup::ControllerSetup;
use witnesses::{ProbeReply, ProbeRequest};

const LEASE_NAMESPACE: &str = "kube-node-lease";
/// A kubelet probes for three seconds.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Each probe occupies a worker, so this bounds the load in a large outage.
const WORKERS: usize = 16;

/// The heartbeats that a controller manager sees before it leads. When the leader's node fails, its successor would
/// otherwise start to count that node's silence only after the election.
pub(crate) struct StandbyHeartbeats {
    heartbeats: Arc<NodeHeartbeats>,
    watch: Shutdown,
}

impl StandbyHeartbeats {
    pub(crate) fn watch(client: &Client) -> Self {
        let heartbeats = Arc::new(NodeHeartbeats::default());
        let watch = Shutdown::new();
        let informer = Informer::<Lease>::new(client, &ListParams::namespace(LEASE_NAMESPACE));
        informer.on_event(heartbeats.clone().lease_handler()).start(&watch);
        Self { heartbeats, watch }
    }

    /// The silence may have been an outage of the API, so most of the grace period starts again.
    pub(crate) fn take_over(self, grace: Duration) -> Arc<NodeHeartbeats> {
        self.watch.request();
        self.heartbeats.limit_silence(grace * 2 / 5, Now::read().monotonic);
        self.heartbeats
    }
}

/// `lifecycle` is woken when the result for a node changes.
pub(super) fn start(setup: &mut ControllerSetup, heartbeats: Arc<NodeHeartbeats>, lifecycle: Queue<ObjectKey>) {
    let queue = setup.queue("fast_failover");
    let added = queue.clone();
    setup.informers.nodes.on_event(move |event| {
        // Afterwards, each node has its own timer.
        if matches!(event, Event::Added(_)) {
            added.add(event.object().key());
        }
    });
    let client = setup.client.clone();
    let events = setup.events("node-controller");
    setup.run("fast_failover", queue, WORKERS, move |caches| {
        let prober = Arc::new(PeerProber {
            client,
            events,
            nodes: caches.nodes,
            heartbeats,
            lifecycle,
        });
        move |key| {
            let prober = prober.clone();
            async move { prober.reconcile(key).await }
        }
    });
}

struct PeerProber {
    client: Client,
    events: EventRecorder,
    nodes: Cache<Node>,
    heartbeats: Arc<NodeHeartbeats>,
    lifecycle: Queue<ObjectKey>,
}

impl PeerProber {
    async fn reconcile(&self, key: ObjectKey) -> Result<Action, Error> {
        let Some(node) = self.nodes.get(&key) else {
            return Ok(Action::Done);
        };
        let started = Now::read().monotonic;
        let liveness = self.heartbeats.liveness(&key.name, started);
        if liveness.silence < liveness.probe_after() {
            return Ok(Action::RequeueAfter(liveness.probe_after() - liveness.silence));
        }
        let nodes = self.nodes.list();
        let is_overdue = |name: &str| self.heartbeats.liveness(name, started).is_overdue();
        let requests = witnesses::choose(
            &node,
            liveness.reached_by.as_deref(),
            &nodes,
            is_overdue,
            rand::random(),
        );
        let replies = join_all(requests.iter().map(|request| self.ask(request))).await;
        let mut peers = witnesses::combine(&requests, &replies, nodes.len());
        if peers == Reachability::Unreachable && !self.lease_is_unchanged(&key.name, liveness.lease).await {
            peers = Reachability::Unknown;
        }
        if self.heartbeats.observe_peers(&key.name, &peers, started) {
            self.report(&node, &peers, &requests);
            self.lifecycle.add(key);
        }
        Ok(Action::RequeueAfter(witnesses::next_probe(&liveness)))
    }

    /// `None` if the witness does not respond, or has a kubelet without this endpoint.
    async fn ask(&self, request: &ProbeRequest) -> Option<ProbeReply> {
        let path = ResourcePath {
            version: "v1",
            resource: "nodes",
            name: &request.witness,
            subresource: "proxy/reachability",
            ..ResourcePath::default()
        };
        let query = [("target", &*request.target), ("control", &*request.control)];
        let reply = tokio::time::timeout(PROBE_TIMEOUT, self.client.read(&path, &query)).await;
        let logged = |error: &client::Error| tracing::debug!(witness = request.witness, %error, "probe failed");
        reply.ok()?.inspect_err(logged).ok()
    }

    /// Reads past the cache, because a stalled watch also looks like silence.
    async fn lease_is_unchanged(&self, node: &str, last_renewal: Option<jiff::Timestamp>) -> bool {
        let leases = self.client.api::<Lease>();
        let lease = tokio::time::timeout(PROBE_TIMEOUT, leases.get(LEASE_NAMESPACE, node)).await;
        matches!(lease, Ok(Ok(lease)) if renew_time(&lease) == last_renewal)
    }

    fn report(&self, node: &Node, peers: &Reachability, requests: &[ProbeRequest]) {
        let witnesses = Vec::from_iter(requests.iter().map(|request| &*request.witness)).join(", ");
        let (reason, finding) = match peers {
            Reachability::Unreachable => ("NodeLost", "other nodes cannot reach it"),
            Reachability::Reachable(_) => ("NodeReachable", "other nodes reach it, so the usual timers apply"),
            Reachability::Unknown => (
                "NodeProbeFailed",
                "too few nodes could probe it, so the usual timers apply",
            ),
        };
        let message = format!(
            "Node {} sends no heartbeats, and {finding} (asked: {witnesses})",
            node.name()
        );
        tracing::warn!("{message}");
        self.events.event(node, EventType::Warning, reason, message);
    }
}
