//! Admission check for host port conflicts.

use super::AdmissionRejection;
use api::core::v1::Pod;
use placement_rules::ports::{self, HostPort};
use std::collections::{HashMap, HashSet};

pub(super) const REASON: &str = "NodePorts";

pub(super) fn check(pod: &Pod, others: &[&Pod]) -> Result<(), AdmissionRejection> {
    let of = |pod: &Pod| -> Vec<HostPort> { pod.spec.iter().flat_map(ports::of_pod).collect() };
    let wanted: HashSet<HostPort> = of(pod).into_iter().collect();
    // One per number and protocol stands for the others: the wildcard address if there is one, which collides with all.
    let mut widest: HashMap<(i32, String), &HostPort> = HashMap::new();
    for port in &wanted {
        let existing = widest.entry((port.port, port.protocol.clone())).or_insert(port);
        if port.ip == "0.0.0.0" {
            *existing = port;
        }
    }
    let collides = |taken: HostPort| {
        wanted.contains(&taken)
            || widest
                .get(&(taken.port, taken.protocol.clone()))
                .is_some_and(|port| port.collides_with(&taken))
    };
    if others.iter().flat_map(|other| of(other)).any(collides) {
        return Err(AdmissionRejection::new(
            REASON,
            "Predicate NodePorts failed: node(s) didn't have free ports for the requested pod ports",
        ));
    }
    Ok(())
}
