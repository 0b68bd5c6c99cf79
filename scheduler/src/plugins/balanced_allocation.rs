//! Prefers nodes on which CPU and memory would be used to the same degree, so that neither is left stranded.

use crate::framework::{CycleContext, MAX_SCORE, NodeScore, Scorer};
use crate::node::NodeInfo;
use crate::pod::PodInfo;

#[derive(Debug, Default)]
pub struct BalancedAllocation {
    /// The resources to compare; empty means CPU and memory.
    pub resources: Vec<String>,
}

struct CpuMemoryBalance<'a>(&'a PodInfo);

struct ResourceBalance<'a>(&'a [String], &'a PodInfo);

impl Scorer for BalancedAllocation {
    fn name(&self) -> &'static str {
        "NodeResourcesBalancedAllocation"
    }

    fn prepare<'a>(&'a self, cycle: CycleContext<'a>, _: &[&'a NodeInfo]) -> Option<Box<dyn NodeScore + 'a>> {
        // A pod without requests does not affect the balance.
        if !self.resources.is_empty() {
            let has_requests = self.resources.iter().any(|name| cycle.pod.requests.get(name) > 0);
            return has_requests.then(|| Box::new(ResourceBalance(&self.resources, cycle.pod)) as Box<dyn NodeScore>);
        }
        let requests = &cycle.pod.requests;
        let has_requests = requests.milli_cpu > 0 || requests.memory > 0;
        has_requests.then(|| Box::new(CpuMemoryBalance(cycle.pod)) as Box<dyn NodeScore>)
    }
}

impl NodeScore for CpuMemoryBalance<'_> {
    /// The standard deviation of two fractions is half their difference; that of a single fraction is zero.
    fn score(&self, node: &NodeInfo) -> i64 {
        let (wanted, used, total) = (&self.0.requests, &node.requested, &node.allocatable);
        if total.milli_cpu <= 0 || total.memory <= 0 {
            return MAX_SCORE;
        }
        let fraction = |used: i64, total: i64| (used as f64 / total as f64).min(1.0);
        let cpu = fraction(used.milli_cpu + wanted.milli_cpu, total.milli_cpu);
        let memory = fraction(used.memory + wanted.memory, total.memory);
        ((1.0 - (cpu - memory).abs() / 2.0) * MAX_SCORE as f64) as i64
    }
}

impl NodeScore for ResourceBalance<'_> {
    fn score(&self, node: &NodeInfo) -> i64 {
        let (wanted, used, total) = (&self.1.requests, &node.requested, &node.allocatable);
        let present = self.0.iter().filter(|name| total.get(name) > 0);
        let fraction = |name: &String| ((used.get(name) + wanted.get(name)) as f64 / total.get(name) as f64).min(1.0);
        let fractions: Vec<f64> = present.map(fraction).collect();
        let count = fractions.len().max(1) as f64;
        let mean = fractions.iter().sum::<f64>() / count;
        let deviation = fractions.iter().map(|it| (it - mean).powi(2)).sum::<f64>() / count;
        ((1.0 - deviation.sqrt()) * MAX_SCORE as f64) as i64
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{node, pod};

    #[test]
    fn prefers_balanced_resource_usage() {
        let pod = pod("p").cpu("1").memory("1Gi").info();
        let score = |cpu, memory| CpuMemoryBalance(&pod).score(&node("n").cpu(cpu).memory(memory).info());
        assert_eq!(score("2", "2Gi"), 100);
        assert_eq!(score("1", "2Gi"), 75);
    }

    #[test]
    fn other_resources_are_scored_when_configured() {
        let gpu = "example.com/gpu";
        let pod = pod("p").cpu("1").memory("1Gi").request(gpu, "2").info();
        let names = ["cpu", "memory", gpu].map(str::to_owned);
        let score = |amount| {
            let node = node("n").cpu("2").memory("2Gi").allocatable(gpu, amount).info();
            ResourceBalance(&names, &pod).score(&node)
        };
        assert_eq!(score("4"), 100);
        assert_eq!(score("2"), 76);
        assert_eq!(score("0"), 100, "a node without any");
    }
}
