//! Per-zone rate limit for evicting pods from unhealthy nodes. Mass failures are usually a switch or a rack: the pods
//! keep running behind it, and moving them all would overload the remaining nodes.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::Object;
use api::core::v1::Node;

use kube_controller_manager_shared::nodes::is_ready;

const ZONE_LABELS: [&str; 2] = ["topology.kubernetes.io/region", "topology.kubernetes.io/zone"];
/// Nodes with this label do not count towards their zone's health, such as ones that come and go by design.
const EXCLUDE_DISRUPTION_LABEL: &str = "node.kubernetes.io/exclude-disruption";
/// A zone with at most this many unhealthy nodes is never considered disrupted.
const MAX_TOLERATED_UNHEALTHY: usize = 2;
/// In an outage, thousands of nodes ask for the same counts.
const HEALTH_CACHE_TTL: Duration = Duration::from_secs(1);

/// Eviction rates, with upstream's semantics and defaults.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct EvictionRates {
    /// Nodes per second in each zone.
    pub rate: f64,
    /// Nodes per second in a large disrupted zone. Evictions stop in a small one.
    pub disturbed_rate: f64,
    /// A zone with more nodes than this is large.
    pub large: usize,
    /// The fraction of unhealthy nodes at which a zone is disrupted.
    pub disturbed: f64,
}

impl Default for EvictionRates {
    fn default() -> Self {
        Self {
            rate: 0.1,
            disturbed_rate: 0.01,
            large: 50,
            disturbed: 0.55,
        }
    }
}

impl EvictionRates {
    /// The interval between node evictions in a zone with `nodes` nodes, `silent` of them unhealthy. `None` if
    /// evictions are stopped.
    fn interval(&self, nodes: usize, silent: usize) -> Option<Duration> {
        #[expect(clippy::cast_precision_loss, reason = "the precision is enough for a ratio")]
        let is_disturbed =
            silent > MAX_TOLERATED_UNHEALTHY && silent < nodes && silent as f64 / nodes as f64 >= self.disturbed;
        let rate = match is_disturbed {
            true if nodes > self.large => self.disturbed_rate,
            true => 0.0,
            false => self.rate,
        };
        (rate > 0.0).then(|| Duration::try_from_secs_f64(1.0 / rate).unwrap_or(Duration::MAX))
    }
}

/// Nodes without zone labels form one zone.
fn zone(node: &Node) -> [&str; 2] {
    ZONE_LABELS.map(|label| node.labels().get(label).map_or("", String::as_str))
}

fn is_excluded(node: &Node) -> bool {
    node.labels().contains_key(EXCLUDE_DISRUPTION_LABEL)
}

#[derive(Clone, Copy, Debug, Default)]
struct ZoneHealth {
    nodes: usize,
    unhealthy: usize,
}

#[derive(Debug)]
pub(crate) struct ClusterHealth {
    zones: HashMap<[String; 2], ZoneHealth>,
    /// Up to two ready nodes, which is enough to find one other than any given node.
    ready: Vec<String>,
}

impl ClusterHealth {
    pub(crate) fn count(nodes: &[Arc<Node>], is_healthy: impl Fn(&Node) -> bool) -> Self {
        let mut zones = HashMap::<_, ZoneHealth>::new();
        for node in nodes.iter().filter(|node| !is_excluded(node)) {
            let counts = zones.entry(zone(node)).or_default();
            counts.nodes += 1;
            counts.unhealthy += usize::from(!is_healthy(node));
        }
        let ready = nodes.iter().filter(|node| is_ready(node)).take(2);
        Self {
            zones: zones
                .into_iter()
                .map(|(zone, counts)| (zone.map(str::to_owned), counts))
                .collect(),
            ready: ready.map(|node| node.name().to_owned()).collect(),
        }
    }

    pub(crate) fn has_ready_node_besides(&self, node: &Node) -> bool {
        self.ready.iter().any(|name| name != node.name())
    }

    /// Nothing is evicted while all nodes are unhealthy, which suggests a control plane problem.
    fn eviction_interval(&self, zone: &[String; 2], rates: &EvictionRates) -> Option<Duration> {
        let counts = self.zones.get(zone).copied().unwrap_or_default();
        let any_healthy = self.zones.values().any(|zone| zone.unhealthy < zone.nodes);
        rates.interval(counts.nodes, counts.unhealthy).filter(|_| any_healthy)
    }
}

#[derive(Debug, Default)]
pub(crate) struct ZoneEvictionLimiter {
    last_eviction: HashMap<[String; 2], Instant>,
    health: Option<(Instant, ClusterHealth)>,
}

impl ZoneEvictionLimiter {
    /// A recent result of `count`.
    pub(crate) fn health(&mut self, count: impl Fn() -> ClusterHealth, now: Instant) -> &ClusterHealth {
        self.health.take_if(|(at, _)| now - *at >= HEALTH_CACHE_TTL);
        &self.health.get_or_insert_with(|| (now, count())).1
    }

    /// Takes the zone's eviction slot for an unhealthy node, or returns how long to wait, if known.
    pub(crate) fn try_acquire(
        &mut self,
        node: &Node,
        count: impl Fn() -> ClusterHealth,
        rates: &EvictionRates,
        now: Instant,
    ) -> Result<(), Option<Duration>> {
        let zone = zone(node).map(str::to_owned);
        let passed = self.last_eviction.get(&zone).map(|last| now - *last);
        let check = |health: &ClusterHealth| {
            let interval = health.eviction_interval(&zone, rates).ok_or(None)?;
            match passed {
                Some(passed) if passed < interval => Err(Some(interval - passed)),
                _ => Ok(()),
            }
        };
        check(self.health(&count, now))?;
        // Cached counts may delay an eviction, but never permit one.
        self.health.take_if(|(at, _)| *at < now);
        check(self.health(&count, now))?;
        self.last_eviction.insert(zone, now);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use api::core::v1::{NodeCondition, NodeStatus};

    use super::*;

    fn counter(nodes: &[Arc<Node>]) -> impl Fn() -> ClusterHealth {
        || ClusterHealth::count(nodes, is_ready)
    }

    fn node(name: &str, zone: &str, ready: bool) -> Arc<Node> {
        let mut node = Node::default();
        node.metadata.name = Some(name.into());
        node.metadata.labels = Some([(ZONE_LABELS[1].to_owned(), zone.to_owned())].into());
        node.status = Some(NodeStatus {
            conditions: Some(vec![NodeCondition {
                type_: "Ready".into(),
                status: if ready { "True" } else { "Unknown" }.into(),
                ..Default::default()
            }]),
            ..Default::default()
        });
        Arc::new(node)
    }

    #[test]
    fn eviction_rate_depends_on_unhealthy_fraction() {
        let pace = EvictionRates::default();
        let seconds = |seconds| Some(Duration::from_secs(seconds));
        for (nodes, silent, expected) in [
            (1, 1, seconds(10)),
            (3, 2, seconds(10)),
            (5, 3, None),
            (6, 3, seconds(10)),
            // A zone that is completely down is evicted at the normal rate.
            (5, 5, seconds(10)),
            (50, 28, None),
            (51, 30, seconds(100)),
        ] {
            assert_eq!(pace.interval(nodes, silent), expected, "{silent} of {nodes}");
        }
        assert_eq!(EvictionRates { rate: 0.0, ..pace }.interval(9, 1), None);
    }

    #[test]
    fn zones_are_evicted_node_by_node() {
        let mut zones = ZoneEvictionLimiter::default();
        let pace = EvictionRates::default();
        let now = Instant::now();
        let nodes = [
            node("a1", "a", false),
            node("a2", "a", false),
            node("a3", "a", true),
            node("b1", "b", false),
            node("b2", "b", true),
        ];
        let later = now + Duration::from_secs(4);
        assert_eq!(zones.try_acquire(&nodes[0], counter(&nodes), &pace, now), Ok(()));
        assert_eq!(
            zones.try_acquire(&nodes[1], counter(&nodes), &pace, later),
            Err(Some(Duration::from_secs(6)))
        );
        assert_eq!(
            zones.try_acquire(&nodes[3], counter(&nodes), &pace, later),
            Ok(()),
            "each zone has a pace of its own"
        );
        assert_eq!(
            zones.try_acquire(&nodes[1], counter(&nodes), &pace, now + Duration::from_secs(10)),
            Ok(())
        );
    }

    #[test]
    fn no_eviction_while_no_node_is_healthy() {
        let mut zones = ZoneEvictionLimiter::default();
        let pace = EvictionRates::default();
        let now = Instant::now();
        let mut well = Node::clone(&node("b1", "b", true));
        let silent = [node("a1", "a", false), node("a2", "a", false)];
        assert_eq!(zones.try_acquire(&silent[0], counter(&silent), &pace, now), Err(None));
        well.metadata
            .labels
            .get_or_insert_default()
            .insert(EXCLUDE_DISRUPTION_LABEL.into(), String::new());
        let nodes = [silent[0].clone(), silent[1].clone(), Arc::new(well)];
        assert_eq!(
            zones.try_acquire(&nodes[0], counter(&nodes), &pace, now + HEALTH_CACHE_TTL),
            Err(None),
            "an excluded node does not count as healthy"
        );
    }

    #[test]
    fn nodes_in_an_outage_share_one_count() {
        let mut zones = ZoneEvictionLimiter::default();
        let rates = EvictionRates::default();
        let now = Instant::now();
        let nodes: Vec<_> = (0..100)
            .map(|number| node(&format!("n{number}"), "a", number == 0))
            .collect();
        let calls = std::cell::Cell::new(0);
        let count = || {
            calls.set(calls.get() + 1);
            ClusterHealth::count(&nodes, is_ready)
        };
        let evicted = (1..100).filter(|number| {
            zones
                .try_acquire(
                    &nodes[*number],
                    count,
                    &rates,
                    now + Duration::from_millis(*number as u64),
                )
                .is_ok()
        });
        assert_eq!((evicted.count(), calls.get()), (1, 1));
        assert!(!zones.health(count, now).has_ready_node_besides(&nodes[0]));
        assert!(zones.health(count, now).has_ready_node_besides(&nodes[1]));
    }

    #[test]
    fn cached_counts_do_not_permit_an_eviction() {
        let mut zones = ZoneEvictionLimiter::default();
        let rates = EvictionRates::default();
        let now = Instant::now();
        let [up, down] = [true, false].map(|ready| [node("a1", "a", false), node("a2", "a", ready)]);
        zones.health(counter(&up), now);
        assert_eq!(
            zones.try_acquire(&down[0], counter(&down), &rates, now + HEALTH_CACHE_TTL / 2),
            Err(None)
        );
        assert_eq!(
            zones.try_acquire(&up[0], counter(&up), &rates, now + HEALTH_CACHE_TTL * 2),
            Ok(())
        );
    }
}
