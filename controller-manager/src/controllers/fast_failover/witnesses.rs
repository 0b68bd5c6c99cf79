//! Which nodes probe a silent node, and what their replies prove.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use api::Object;
use api::core::v1::Node;
use serde::Deserialize;

use crate::controllers::node_heartbeats::{Liveness, Reachability};
use kube_controller_manager_shared::nodes::is_ready;

const MAX_WITNESSES: usize = 4;
/// One node, which may be faulty or compromised, cannot declare another lost.
const REQUIRED_WITNESSES: usize = 2;
/// One per IP family.
const MAX_ADDRESSES: usize = 2;
const MIN_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Below [`Liveness::probe_after`], so that a node that recovers and fails again is probed in time.
const MAX_PROBE_INTERVAL: Duration = Duration::from_secs(15);

#[derive(Debug, PartialEq)]
pub(super) struct ProbeRequest {
    pub witness: String,
    /// The silent node's addresses, separated by commas.
    pub target: String,
    /// The addresses of a healthy node. A witness that cannot reach them either is behind a firewall or a partition.
    pub control: String,
    /// It has reached the silent node before, so others cannot overrule it.
    pub is_required: bool,
}

#[derive(Clone, Copy, Debug, Deserialize)]
pub(super) struct ProbeReply {
    pub target: bool,
    pub control: bool,
}

fn addresses(node: &Node) -> Option<String> {
    let all = node.status.as_ref()?.addresses.iter().flatten();
    let internal = all.filter(|address| address.type_ == "InternalIP");
    let parsed = internal.filter_map(|address| address.address.parse::<IpAddr>().ok());
    let texts = Vec::from_iter(parsed.take(MAX_ADDRESSES).map(|address| address.to_string()));
    (!texts.is_empty()).then(|| texts.join(","))
}

/// Chooses witnesses among the Ready nodes, starting at a `random` position so that another attempt asks others. The
/// node that last reached the silent one is always asked.
pub(super) fn choose(
    silent: &Node,
    reached_by: Option<&str>,
    nodes: &[Arc<Node>],
    is_overdue: impl Fn(&str) -> bool,
    random: u32,
) -> Vec<ProbeRequest> {
    let Some(target) = addresses(silent) else {
        return Vec::new();
    };
    let others = nodes.iter().filter(|node| node.name() != silent.name());
    let mut candidates = Vec::from_iter(others.filter(|node| is_ready(node)));
    let start = random as usize % candidates.len().max(1);
    candidates.rotate_left(start);
    // An overdue node may only be connected to the API server that failed, so it is a last resort.
    candidates.sort_by_cached_key(|node| (Some(node.name()) != reached_by, is_overdue(node.name())));
    let with_address = candidates
        .into_iter()
        .filter_map(|node| Some((node.name(), addresses(node)?)));
    let chosen = Vec::from_iter(with_address.take(MAX_WITNESSES));
    let request = |(index, (witness, _)): (usize, &(&str, String))| {
        // The first two are the most likely to be healthy. A lone witness is its own control.
        let control = if index == 0 { chosen.len().min(2) - 1 } else { 0 };
        ProbeRequest {
            witness: (*witness).to_owned(),
            target: target.clone(),
            control: chosen[control].1.clone(),
            is_required: Some(*witness) == reached_by,
        }
    };
    chosen.iter().enumerate().map(request).collect()
}

/// `cluster_size` includes the silent node.
pub(super) fn combine(requests: &[ProbeRequest], replies: &[Option<ProbeReply>], cluster_size: usize) -> Reachability {
    let pairs = || requests.iter().zip(replies);
    if let Some((request, _)) = pairs().find(|(_, reply)| reply.is_some_and(|reply| reply.target)) {
        return Reachability::Reachable(request.witness.clone());
    }
    if pairs().any(|(request, reply)| request.is_required && reply.is_none()) {
        return Reachability::Unknown;
    }
    let required = cluster_size.saturating_sub(1).clamp(1, REQUIRED_WITNESSES);
    if replies.iter().flatten().filter(|reply| reply.control).count() >= required {
        Reachability::Unreachable
    } else {
        Reachability::Unknown
    }
}

/// The pause after a probe grows with the silence.
pub(super) fn next_probe(liveness: &Liveness) -> Duration {
    let overtime = liveness.silence.saturating_sub(liveness.probe_after());
    (overtime / 4).clamp(MIN_PROBE_INTERVAL, MAX_PROBE_INTERVAL)
}
