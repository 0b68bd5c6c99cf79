//! When each node was last heard from, by this process's monotonic clock, and what its peers have reported since.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::Object;
use api::coordination::v1::Lease;
use api::core::v1::Node;
use api::meta::MicroTime;
use client::Event;
use jiff::Timestamp;
use parking_lot::Mutex;

use kube_controller_manager_shared::clock::Now;
use kube_controller_manager_shared::nodes::condition;

/// How often a kubelet renews its Lease by default: a quarter of the Lease's duration.
const DEFAULT_RENEW_INTERVAL: Duration = Duration::from_secs(10);

/// After this long without a heartbeat, a node counts as unhealthy when judging other nodes. Nodes that fail together
/// sent their last heartbeats seconds apart, and the first to time out must not be evicted as if it failed alone.
pub(super) fn suspect_after(grace: Duration) -> Duration {
    grace * 2 / 3
}

/// Whether other nodes can reach a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Reachability {
    /// From the node with this name.
    Reachable(String),
    Unreachable,
    Unknown,
}

#[derive(Default)]
pub(crate) struct NodeHeartbeats(Mutex<HashMap<String, NodeHeartbeat>>);

struct NodeHeartbeat {
    lease: Option<Timestamp>,
    status: Option<Timestamp>,
    has_seen_status: bool,
    seen: Instant,
    renew_interval: Duration,
    peers: Option<Reachability>,
    reached_by: Option<String>,
}

/// What is known about a node since its last heartbeat.
#[derive(Clone, Debug)]
pub(super) struct Liveness {
    pub silence: Duration,
    /// The `renewTime` of its Lease.
    pub lease: Option<Timestamp>,
    /// The last node that reached it.
    pub reached_by: Option<String>,
    /// The result of the last probe.
    peers: Option<Reachability>,
    renew_interval: Duration,
}

impl Liveness {
    /// The silence after which peers are asked. With their probe, two renewals have been missed.
    pub(super) fn probe_after(&self) -> Duration {
        self.renew_interval * 18 / 10
    }

    /// Whether it has missed a renewal and no peer has reached it since, so that it may have failed.
    pub(super) fn is_overdue(&self) -> bool {
        self.silence >= self.renew_interval * 11 / 10 && !matches!(self.peers, Some(Reachability::Reachable(_)))
    }

    /// Whether both the API and its peers have lost it.
    pub(super) fn is_lost(&self) -> bool {
        self.silence >= self.probe_after() && self.peers == Some(Reachability::Unreachable)
    }
}

pub(super) fn renew_time(lease: &Lease) -> Option<Timestamp> {
    let MicroTime(time) = lease.spec.as_ref()?.renew_time.as_ref()?;
    Some(*time)
}

impl NodeHeartbeats {
    /// An event handler for a user that follows only Leases, and no Nodes.
    pub(super) fn lease_handler(self: Arc<Self>) -> impl Fn(&Event<Lease>) + Send + Sync + 'static {
        move |event| match event {
            Event::Deleted(lease) => self.forget(lease.name()),
            _ => _ = self.observe_lease(event.object(), Now::read().monotonic),
        }
    }

    /// Returns whether this is the first heartbeat of a node that its peers had lost.
    pub(super) fn observe_lease(&self, lease: &Lease, now: Instant) -> bool {
        let renewed = renew_time(lease);
        let seconds = lease.spec.as_ref().and_then(|spec| spec.lease_duration_seconds);
        let duration = Duration::from_secs(u64::try_from(seconds.unwrap_or(0)).unwrap_or(0));
        self.observe(lease.name(), now, |beat| {
            beat.renew_interval = DEFAULT_RENEW_INTERVAL.max(duration / 4);
            std::mem::replace(&mut beat.lease, renewed) != renewed
        })
    }

    /// Conditions written by this process do not change the heartbeat time.
    pub(super) fn observe_status(&self, node: &Node, now: Instant) {
        let reported = condition(node, "Ready")
            .and_then(|ready| ready.last_heartbeat_time.as_ref())
            .map(|time| time.0);
        self.observe(node.name(), now, |beat| {
            // A standby knows only Leases, and the first status that it sees as the leader may be old.
            let is_first = !std::mem::replace(&mut beat.has_seen_status, true);
            std::mem::replace(&mut beat.status, reported) != reported && !is_first
        });
    }

    /// Returns whether a new heartbeat overrules the finding that the node is unreachable.
    fn observe(&self, node: &str, now: Instant, changes: impl FnOnce(&mut NodeHeartbeat) -> bool) -> bool {
        let mut beats = self.0.lock();
        let beat = beats.entry(node.to_owned()).or_insert_with(|| NodeHeartbeat {
            lease: None,
            status: None,
            has_seen_status: false,
            seen: now,
            renew_interval: DEFAULT_RENEW_INTERVAL,
            peers: None,
            reached_by: None,
        });
        if !changes(beat) {
            return false;
        }
        beat.seen = now;
        beat.reached_by = None;
        beat.peers.take() == Some(Reachability::Unreachable)
    }

    /// Records the result of a probe that began at `started`, unless a heartbeat has arrived since. Returns whether
    /// that changed anything.
    pub(super) fn observe_peers(&self, node: &str, peers: &Reachability, started: Instant) -> bool {
        let mut beats = self.0.lock();
        let Some(beat) = beats.get_mut(node).filter(|beat| beat.seen < started) else {
            return false;
        };
        if let Reachability::Reachable(witness) = peers {
            beat.reached_by = Some(witness.clone());
        }
        beat.peers.replace(peers.clone()).as_ref() != Some(peers)
    }

    /// A node that has not been observed yet has no silence.
    pub(super) fn liveness(&self, node: &str, now: Instant) -> Liveness {
        let beats = self.0.lock();
        let beat = beats.get(node);
        Liveness {
            silence: beat.map_or(Duration::ZERO, |beat| now.duration_since(beat.seen)),
            lease: beat.and_then(|beat| beat.lease),
            reached_by: beat.and_then(|beat| beat.reached_by.clone()),
            peers: beat.and_then(|beat| beat.peers.clone()),
            renew_interval: beat.map_or(DEFAULT_RENEW_INTERVAL, |beat| beat.renew_interval),
        }
    }

    pub(super) fn silence(&self, node: &str, now: Instant) -> Duration {
        self.liveness(node, now).silence
    }

    /// Whether a node is suspected of having failed.
    pub(super) fn is_late(&self, node: &str, grace: Duration, now: Instant) -> bool {
        self.silence(node, now) >= suspect_after(grace)
    }

    /// Counts at most `limit` of each node's silence so far.
    pub(super) fn limit_silence(&self, limit: Duration, now: Instant) {
        let earliest = now.checked_sub(limit).unwrap_or(now);
        for beat in self.0.lock().values_mut() {
            beat.seen = beat.seen.max(earliest);
        }
    }

    pub(super) fn forget(&self, node: &str) {
        self.0.lock().remove(node);
    }
}
