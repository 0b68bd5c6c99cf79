//! Resource-based scoring strategies.

use crate::framework::MAX_SCORE;
use crate::node::NodeInfo;
use crate::pod::PodInfo;

/// How nodes are ranked by their allocation.
#[derive(Clone, Debug, PartialEq)]
pub enum AllocationStrategy {
    /// Prefers emptier nodes.
    LeastAllocated,
    /// Prefers fuller nodes, so that few nodes are used and the others can be removed.
    MostAllocated,
    /// `RequestedToCapacityRatio`: (utilization in percent, score) points, linearly interpolated.
    Shape(Vec<(i64, i64)>),
}

#[derive(Clone, Debug, PartialEq)]
pub struct ResourceScoring {
    pub strategy: AllocationStrategy,
    /// Resources with their weights.
    pub resources: Vec<(String, i64)>,
}

impl ResourceScoring {
    /// The node's score with the pod on it: the weighted mean over the resources that the node has and that are
    /// relevant to the pod.
    pub(crate) fn score(&self, pod: &PodInfo, node: &NodeInfo) -> i64 {
        let (mut sum, mut weights) = (0, 0);
        for (name, weight) in &self.resources {
            let (used, total) = requested_and_allocatable(name, pod, node);
            if total <= 0 {
                continue;
            }
            let score = match &self.strategy {
                AllocationStrategy::LeastAllocated => (total - used).max(0) * MAX_SCORE / total,
                AllocationStrategy::MostAllocated => used.min(total) * MAX_SCORE / total,
                AllocationStrategy::Shape(points) => match interpolate(points, used.min(total) * 100 / total) {
                    // Upstream skips resources that score zero, including their weight.
                    0 => continue,
                    score => score,
                },
            };
            sum += score * weight;
            weights += weight;
        }
        match (&self.strategy, weights) {
            (_, 0) => 0,
            (AllocationStrategy::Shape(_), weights) => (sum as f64 / weights as f64).round() as i64,
            (_, weights) => sum / weights,
        }
    }
}

/// Requested and allocatable amounts of a resource, with the pod added.
fn requested_and_allocatable(name: &str, pod: &PodInfo, node: &NodeInfo) -> (i64, i64) {
    let (wanted, used, total) = (&pod.requests, &node.requested, &node.allocatable);
    match name {
        "cpu" => (node.scored_milli_cpu + pod.scored_milli_cpu, total.milli_cpu),
        "memory" => (node.scored_memory + pod.scored_memory, total.memory),
        "ephemeral-storage" => (
            used.ephemeral_storage + wanted.ephemeral_storage,
            total.ephemeral_storage,
        ),
        _ => {
            let amount = |list: &std::collections::BTreeMap<String, i64>| list.get(name).copied().unwrap_or(0);
            match amount(&wanted.extended) {
                // Extended resources that the pod does not request are ignored.
                0 => (0, 0),
                wanted => (amount(&used.extended) + wanted, amount(&total.extended)),
            }
        }
    }
}

/// Linear interpolation between the points.
pub(super) fn interpolate(points: &[(i64, i64)], utilization: i64) -> i64 {
    let next = points.iter().position(|(x, _)| utilization <= *x);
    match next {
        Some(0) => points[0].1,
        Some(next) => {
            let ((left, low), (right, high)) = (points[next - 1], points[next]);
            low + (high - low) * (utilization - left) / (right - left)
        }
        None => points.last().map_or(0, |(_, score)| *score),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{node, pod};

    #[test]
    fn each_strategy_prefers_the_expected_node() {
        let gpu = "example.com/gpu";
        let pod = pod("p").cpu("1").memory("1Gi").request(gpu, "1").info();
        let mut node = node("n").cpu("4").memory("2Gi").allocatable(gpu, "8").info();
        node.add_pod(crate::testing::pod("old").cpu("1").memory("0").request(gpu, "3").info());
        let all = || vec![("cpu".to_owned(), 1), ("memory".to_owned(), 1)];
        let bent = AllocationStrategy::Shape(vec![(0, 0), (50, 100), (100, 20)]);
        for (strategy, resources, expected) in [
            (AllocationStrategy::LeastAllocated, all(), 50),
            (AllocationStrategy::MostAllocated, all(), 50),
            (
                AllocationStrategy::MostAllocated,
                vec![(gpu.to_owned(), 3), ("cpu".to_owned(), 1)],
                50,
            ),
            (
                AllocationStrategy::MostAllocated,
                vec![("example.com/none".to_owned(), 3)],
                0,
            ),
            (bent.clone(), vec![("cpu".to_owned(), 1)], 100),
            (bent, vec![(gpu.to_owned(), 1)], 100),
        ] {
            let scoring = ResourceScoring { strategy, resources };
            assert_eq!(scoring.score(&pod, &node), expected, "{scoring:?}");
        }
        assert_eq!(
            [0, 25, 75, 100].map(|utilization| interpolate(&[(0, 0), (50, 100), (100, 20)], utilization)),
            [0, 50, 60, 20]
        );
    }
}
