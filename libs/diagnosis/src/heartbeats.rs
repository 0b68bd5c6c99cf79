//! What the Leases of a node's daemons say about them.

use std::collections::HashMap;

use jiff::Timestamp;
use keelson_api::names::PROBLEM_ANNOTATION;
use serde_json::Value;

use crate::json::Json;
use crate::source::{Collection, Reader};

const LEASES: Collection<'_> = Collection::cluster("coordination.k8s.io/v1", "Lease", "leases");

/// Any node can write these, so their text is untrusted.
pub(crate) enum Heartbeat<'a> {
    Missing,
    /// With its Lease.
    Current(&'a Value),
    /// It runs, or did so, but reported that it cannot do its job.
    Failing(&'a str),
    /// With its Lease.
    Expired(&'a Value),
}

/// Leases by name.
pub(crate) struct Heartbeats {
    daemons: HashMap<String, Value>,
    kubelets: HashMap<String, Value>,
    now: Timestamp,
}

impl Heartbeats {
    pub async fn read(reader: &Reader<'_>, now: Timestamp) -> Option<Self> {
        // In this order, a slow read cannot make a daemon look older than its kubelet.
        let kubelets = reader.list(LEASES.always_in("kube-node-lease")).await?;
        let daemons = reader.list(LEASES.always_in("kube-system")).await?;
        Some(Self {
            daemons: by_name(daemons),
            kubelets: by_name(kubelets),
            now,
        })
    }

    /// The time of the kubelet's last heartbeat. A daemon's is compared with it, because they share a clock, and stop
    /// together when the node or the API is down.
    pub fn clock(&self, node: &Value) -> Timestamp {
        let lease = self.kubelets.get(node.name());
        let renewed = lease.and_then(|lease| lease["spec"]["renewTime"].text().parse().ok());
        renewed.unwrap_or(self.now)
    }

    pub fn of(&self, daemon: &str, node: &Value) -> Heartbeat<'_> {
        let Some(lease) = self.daemons.get(&format!("{daemon}-{}", node.name())) else {
            return Heartbeat::Missing;
        };
        let renewed = &lease["spec"]["renewTime"];
        let is_expired = renewed.age(self.clock(node)) > lease["spec"]["leaseDurationSeconds"].number();
        // A gateway's Lease outlives its Node, and may be that of an earlier one with the same name.
        if is_expired && renewed.age(self.now) > node["metadata"]["creationTimestamp"].age(self.now) {
            return Heartbeat::Missing;
        }
        // A failing kube-proxy stops renewing its Lease, whereas a failing gateway goes on serving its last routes.
        match lease["metadata"]["annotations"][PROBLEM_ANNOTATION].as_str() {
            Some(problem) if !is_expired || daemon != crate::GATEWAY => Heartbeat::Failing(problem),
            _ if is_expired => Heartbeat::Expired(lease),
            _ if renewed.is_null() => Heartbeat::Missing,
            _ => Heartbeat::Current(lease),
        }
    }
}

fn by_name(leases: Vec<Value>) -> HashMap<String, Value> {
    leases
        .into_iter()
        .map(|lease| (lease.name().to_owned(), lease))
        .collect()
}

/// Whether the node's release has a kube-proxy that keeps a Lease. That began with 0.3.0.
pub(crate) fn has_proxy_heartbeat(node: &Value) -> bool {
    let version = node["status"]["nodeInfo"]["kubeletVersion"].text();
    version
        .split_once("+keelson-")
        .is_some_and(|(_, release)| !["0.1.", "0.2."].iter().any(|old| release.starts_with(old)))
}
