//! What the Leases of a node's daemons say about them.

use std::collections::HashMap;

use api::Object;
use api::coordination::v1::Lease;
use api::core::v1::Node;
use jiff::Timestamp;
use keelson_api::names::PROBLEM_ANNOTATION;

use crate::fields::{HasSpec, HasStatus, age, time};
use crate::object::AnyObject;
use crate::source::{Collection, Reader};

const LEASES: Collection<'_> = Collection::of::<Lease>();

/// Any node can write these, so their text is untrusted.
pub(crate) enum Heartbeat<'a> {
    Missing,
    /// With its Lease.
    Current(&'a Lease),
    /// It runs, or did so, but reported that it cannot do its job.
    Failing(&'a str),
    /// With its Lease.
    Expired(&'a Lease),
}

/// Leases by name.
pub(crate) struct Heartbeats {
    daemons: HashMap<String, Lease>,
    kubelets: HashMap<String, Lease>,
    now: Timestamp,
}

impl Heartbeats {
    pub async fn read(reader: &Reader<'_>, now: Timestamp) -> Option<Self> {
        // In this order, a slow read cannot make a daemon look older than its kubelet.
        let kubelets = reader.list::<Lease>(LEASES.always_in("kube-node-lease")).await?;
        let daemons = reader.list::<Lease>(LEASES.always_in("kube-system")).await?;
        Some(Self {
            daemons: by_name(daemons),
            kubelets: by_name(kubelets),
            now,
        })
    }

    /// The time of the kubelet's last heartbeat. A daemon's is compared with it, because they share a clock, and stop
    /// together when the node or the API is down.
    pub fn clock(&self, node: &Node) -> Timestamp {
        let lease = self.kubelets.get(node.name());
        lease.and_then(renewed).unwrap_or(self.now)
    }

    pub fn of(&self, daemon: &str, node: &Node) -> Heartbeat<'_> {
        let Some(lease) = self.daemons.get(&format!("{daemon}-{}", node.name())) else {
            return Heartbeat::Missing;
        };
        let renewed = renewed(lease);
        let is_expired = age(renewed, self.clock(node)) > duration(lease);
        // A gateway's Lease outlives its Node, and may be that of an earlier one with the same name.
        if is_expired && age(renewed, self.now) > age(time(&node.metadata.creation_timestamp), self.now) {
            return Heartbeat::Missing;
        }
        // A failing kube-proxy stops renewing its Lease, whereas a failing gateway goes on serving its last routes.
        match lease.annotation(PROBLEM_ANNOTATION) {
            Some(problem) if !is_expired || daemon != crate::GATEWAY => Heartbeat::Failing(problem),
            _ if is_expired => Heartbeat::Expired(lease),
            _ if renewed.is_none() => Heartbeat::Missing,
            _ => Heartbeat::Current(lease),
        }
    }
}

pub(crate) fn renewed(lease: &Lease) -> Option<Timestamp> {
    lease.spec().renew_time.as_ref().map(|time| time.0)
}

/// `renewTime` as the API writes it, or empty.
pub(crate) fn renewed_text(lease: &Lease) -> String {
    renewed(lease).map(|time| format!("{time:.6}")).unwrap_or_default()
}

/// In seconds.
pub(crate) fn duration(lease: &Lease) -> i64 {
    lease.spec().lease_duration_seconds.unwrap_or(0).into()
}

fn by_name(leases: Vec<Lease>) -> HashMap<String, Lease> {
    leases
        .into_iter()
        .map(|lease| (lease.name().to_owned(), lease))
        .collect()
}

/// Whether the node's release has a kube-proxy that keeps a Lease. That began with 0.3.0.
pub(crate) fn has_proxy_heartbeat(node: &Node) -> bool {
    let info = node.status().node_info.as_ref();
    info.and_then(|info| info.kubelet_version.split_once("+keelson-"))
        .is_some_and(|(_, release)| !["0.1.", "0.2."].iter().any(|old| release.starts_with(old)))
}
