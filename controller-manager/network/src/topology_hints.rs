//! Topology-aware routing: assigns a Service's endpoints to zones in proportion to the zones' CPUs. Pure.

use std::collections::BTreeMap;

use api::Object as _;
use api::core::v1::{Node, Service};
use api::discovery::v1::{Endpoint, EndpointHints, ForZone};
use api::quantity::Quantity;

use super::endpointslice::ZONE;
use kube_controller_manager_shared::nodes::is_ready;

/// The older name comes first, as upstream.
const ANNOTATIONS: [&str; 2] = [
    "service.kubernetes.io/topology-aware-hints",
    "service.kubernetes.io/topology-mode",
];
/// The most traffic that an endpoint is expected to get, relative to an even share.
const MAX_LOAD_PERCENT: u128 = 120;

/// Allocatable millicores by zone.
pub(crate) type ZoneCpus = BTreeMap<String, u128>;

pub(crate) fn is_requested(service: &Service) -> bool {
    let mode = ANNOTATIONS.iter().find_map(|key| service.annotations().get(*key));
    mode.is_some_and(|mode| mode.eq_ignore_ascii_case("auto"))
}

/// The zone and millicores of a node that runs workloads.
pub(crate) fn weight(node: &Node) -> Option<(Option<&String>, u128)> {
    let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    let is_dedicated = taints.any(|taint| taint.key == "node-role.kubernetes.io/control-plane");
    let cpu = node
        .status
        .as_ref()
        .and_then(|status| status.allocatable.as_ref()?.get("cpu"));
    let milli = cpu.and_then(|cpu| u128::try_from(Quantity::parse(&cpu.0).ok()?.as_milli()).ok());
    (is_ready(node) && !is_dedicated).then(|| (node.labels().get(ZONE), milli.unwrap_or(0)))
}

/// Empty if a node has no zone or no CPUs, because its traffic cannot be estimated.
pub(crate) fn zone_cpus<'a>(nodes: impl Iterator<Item = &'a Node>) -> ZoneCpus {
    let mut zones = ZoneCpus::new();
    for weight in nodes.filter_map(weight) {
        match weight {
            (Some(zone), milli @ 1..) => *zones.entry(zone.clone()).or_default() += milli,
            _ => return ZoneCpus::new(),
        }
    }
    zones
}

/// Sets the hints of ready endpoints, unless they are too few to avoid an overload. An endpoint serves another zone than
/// its own only if that zone would be overloaded.
pub(crate) fn assign(zones: &ZoneCpus, mut endpoints: Vec<&mut Endpoint>) {
    endpoints.retain(|it| {
        it.conditions
            .as_ref()
            .is_some_and(|conditions| conditions.ready == Some(true))
    });
    let count = endpoints.len() as u128;
    let total = zones.values().sum::<u128>();
    let minimum = |milli: u128| (count * milli * 100).div_ceil(total * MAX_LOAD_PERCENT);
    let mut missing: BTreeMap<&String, u128> = zones.iter().map(|(zone, milli)| (zone, minimum(*milli))).collect();
    if zones.len() < 2 || missing.values().sum::<u128>() > count || endpoints.iter().any(|it| it.zone.is_none()) {
        return;
    }
    let hint = |name: &String| {
        Some(EndpointHints {
            for_zones: Some(vec![ForZone { name: name.clone() }]),
            for_nodes: None,
        })
    };
    let mut spare = Vec::new();
    for endpoint in endpoints {
        let zone = endpoint.zone.clone().unwrap_or_default();
        endpoint.hints = hint(&zone);
        match missing.iter_mut().find(|(name, left)| ***name == zone && **left > 0) {
            Some((_, left)) => *left -= 1,
            None => spare.push(endpoint),
        }
    }
    let gaps = missing
        .into_iter()
        .flat_map(|(zone, left)| (0..left).map(move |_| zone));
    for (endpoint, zone) in spare.into_iter().zip(gaps) {
        endpoint.hints = hint(zone);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn endpoints_follow_the_cpus_of_the_zones() {
        // A letter is the zone of a one-CPU node or of an endpoint. `-` has no zone, and a capital is not ready.
        for (nodes, endpoints, expected) in [
            ("abc", "abc", "abc"),
            ("abc", "aaa", "abc"),
            ("abc", "abca", "----"),
            ("ab", "aaaabbb", "aaaabbb"),
            ("aaab", "aabb", "aaba"),
            ("abC", "abB", "ab-"),
            ("ab-", "ab", "--"),
            ("ab", "a-", "--"),
            ("a", "aa", "--"),
            ("", "a", "-"),
        ] {
            let zone = |letter: char| (letter != '-').then(|| letter.to_ascii_lowercase().to_string());
            let node = |letter: char| {
                let labels: BTreeMap<_, _> = zone(letter).map(|zone| (ZONE, zone)).into_iter().collect();
                let ready = json!({"type": "Ready", "status": if letter.is_uppercase() { "False" } else { "True" }});
                Node::from_value(json!({"metadata": {"labels": labels}, "status": {"allocatable": {"cpu": "1"}, "conditions": [ready]}})).unwrap()
            };
            let endpoint = |letter: char| json!({"addresses": [], "zone": zone(letter), "conditions": {"ready": !letter.is_uppercase()}});
            let mut all: Vec<Endpoint> = serde_json::from_value(endpoints.chars().map(endpoint).collect()).unwrap();
            assign(
                &zone_cpus(nodes.chars().map(node).collect::<Vec<_>>().iter()),
                all.iter_mut().collect(),
            );
            let hinted = all.into_iter().map(|it| {
                it.hints
                    .map_or("-".to_owned(), |hints| hints.for_zones.unwrap().remove(0).name)
            });
            assert_eq!(hinted.collect::<String>(), expected, "{nodes} {endpoints}");
        }
    }
}
