//! Filters nodes by the pod's resource requests, and scores them by least allocation or the profile's strategy.

use crate::cluster::ClusterCache;
use crate::devices::DeviceCache;
use crate::framework::{
    ClusterEvent, ClusterEventKind, CycleContext, Filter, FilterVerdict, MAX_SCORE, NodeCheck, NodeScore, Reason,
    Reasons, Scorer,
};
use crate::node::NodeInfo;
use crate::plugins::ResourceScoring;
use crate::pod::PodInfo;
use crate::profile::PluginArguments;
use crate::resources::ResourceAmounts;
use placement_rules::unschedulable;

#[derive(Debug, Default)]
pub struct ResourcesFit {
    /// Extended resources to ignore, by name or by group (the part before the slash).
    ignored: Vec<String>,
    /// `None` prefers the least allocated node by CPU and memory.
    scoring: Option<ResourceScoring>,
}

impl ResourcesFit {
    pub(crate) fn new(arguments: &PluginArguments) -> Self {
        Self {
            ignored: arguments.ignored.clone(),
            scoring: arguments.scoring.clone(),
        }
    }
}

struct ResourcesFitCheck<'a> {
    pod: &'a PodInfo,
    ignored: &'a [String],
    devices: &'a DeviceCache,
}

impl ResourcesFitCheck<'_> {
    fn is_ignored(&self, resource: &str) -> bool {
        let group = resource.split_once('/').map(|(group, _)| group);
        self.ignored
            .iter()
            .any(|it| it == resource || Some(it.as_str()) == group)
    }
}

impl Filter for ResourcesFit {
    fn name(&self) -> &'static str {
        "NodeResourcesFit"
    }

    fn prepare<'a>(&'a self, cycle: CycleContext<'a>) -> Option<Box<dyn NodeCheck + 'a>> {
        Some(Box::new(ResourcesFitCheck {
            pod: cycle.pod,
            ignored: &self.ignored,
            devices: cycle.cluster.devices(),
        }))
    }

    fn remedy(&self) -> &'static str {
        "Lower the requests, remove pods or add a node."
    }

    fn retry_after(&self) -> &'static [ClusterEventKind] {
        &[
            ClusterEventKind::PodRemoved,
            ClusterEventKind::PodChanged,
            ClusterEventKind::Node,
            ClusterEventKind::Devices,
        ]
    }

    fn should_requeue(&self, pod: &PodInfo, change: &ClusterEvent<'_>, cluster: &ClusterCache) -> bool {
        let has_more = |old: &ResourceAmounts, new: &ResourceAmounts| {
            pod.requests.names().any(|name| new.get(name) > old.get(name))
        };
        match change {
            ClusterEvent::PodRemoved(_) => true,
            ClusterEvent::Devices => cluster.devices().provides_any(pod.extended_requests()),
            ClusterEvent::PodChanged { old, new } => has_more(&new.requests, &old.requests),
            ClusterEvent::Node { old, new } => {
                let check = ResourcesFitCheck {
                    pod,
                    ignored: &self.ignored,
                    devices: cluster.devices(),
                };
                let is_larger = |old: &NodeInfo| {
                    new.allowed_pods > old.allowed_pods || has_more(&old.allocatable, &new.allocatable)
                };
                check.check(new) == FilterVerdict::Fits && old.is_none_or(is_larger)
            }
            _ => false,
        }
    }
}

impl NodeCheck for ResourcesFitCheck<'_> {
    fn check(&self, node: &NodeInfo) -> FilterVerdict {
        let (wanted, used, total) = (&self.pod.requests, &node.requested, &node.allocatable);
        let is_full = node.pods.len() + 1 > node.allowed_pods;
        // Fast path for the common case.
        if !is_full
            && (wanted.milli_cpu == 0 || wanted.milli_cpu <= total.milli_cpu - used.milli_cpu)
            && (wanted.memory == 0 || wanted.memory <= total.memory - used.memory)
            && wanted.ephemeral_storage == 0
            && wanted.extended.is_empty()
        {
            return FilterVerdict::Fits;
        }
        let fixed = [
            ("cpu", wanted.milli_cpu, used.milli_cpu, total.milli_cpu),
            ("memory", wanted.memory, used.memory, total.memory),
            (
                "ephemeral-storage",
                wanted.ephemeral_storage,
                used.ephemeral_storage,
                total.ephemeral_storage,
            ),
        ];
        let extended = wanted
            .extended
            .iter()
            .filter(|(name, _)| !self.is_ignored(name) && self.devices.class_on(node, name).is_none());
        let extended = extended.map(|(name, wanted)| {
            let amount = |list: &std::collections::BTreeMap<String, i64>| list.get(name).copied().unwrap_or(0);
            (name.as_str(), *wanted, amount(&used.extended), amount(&total.extended))
        });
        let all = fixed.into_iter().chain(extended);
        let lacking: Vec<_> = all
            .filter(|(_, wanted, used, total)| *wanted > 0 && *wanted > total - used)
            .collect();
        // Even an empty node would be too small.
        let is_too_small = lacking.iter().any(|(_, wanted, _, total)| wanted > total);
        let too_many = is_full.then_some(unschedulable::TOO_MANY_PODS.into());
        let reasons = too_many
            .into_iter()
            .chain(lacking.iter().map(|(name, ..)| insufficient(name)));
        match Reasons::collect(reasons) {
            None => FilterVerdict::Fits,
            Some(reasons) if is_too_small => FilterVerdict::Unresolvable(reasons),
            Some(reasons) => FilterVerdict::Unschedulable(reasons),
        }
    }
}

fn insufficient(name: &str) -> Reason {
    match name {
        "cpu" => Reason::InsufficientCpu,
        "memory" => Reason::InsufficientMemory,
        _ => format!("{} {name}", unschedulable::INSUFFICIENT).into(),
    }
}

struct LeastAllocated<'a>(&'a PodInfo);

struct ConfiguredScore<'a>(&'a ResourceScoring, &'a PodInfo);

impl NodeScore for ConfiguredScore<'_> {
    fn score(&self, node: &NodeInfo) -> i64 {
        self.0.score(self.1, node)
    }
}

impl Scorer for ResourcesFit {
    fn name(&self) -> &'static str {
        "NodeResourcesFit"
    }

    fn prepare<'a>(&'a self, cycle: CycleContext<'a>, _: &[&'a NodeInfo]) -> Option<Box<dyn NodeScore + 'a>> {
        Some(match &self.scoring {
            None => Box::new(LeastAllocated(cycle.pod)),
            Some(scoring) => Box::new(ConfiguredScore(scoring, cycle.pod)),
        })
    }
}

impl NodeScore for LeastAllocated<'_> {
    /// The mean over the resources that the node provides.
    fn score(&self, node: &NodeInfo) -> i64 {
        let (pod, total) = (self.0, &node.allocatable);
        let (mut sum, mut resources) = (0, 0);
        for (used, total) in [
            (node.scored_milli_cpu + pod.scored_milli_cpu, total.milli_cpu),
            (node.scored_memory + pod.scored_memory, total.memory),
        ] {
            if total > 0 {
                resources += 1;
                sum += (total - used).max(0) * MAX_SCORE / total;
            }
        }
        sum / resources.max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{cycle, node, pod};

    fn verdict(pod: &PodInfo, node: &NodeInfo) -> FilterVerdict {
        Filter::prepare(&ResourcesFit::default(), cycle(pod, &ClusterCache::default()))
            .unwrap()
            .check(node)
    }

    #[test]
    fn reports_insufficient_resources_and_resolvability() {
        let mut node = node("a").cpu("2").memory("1Gi").pods("2").info();
        node.add_pod(pod("old").cpu("1500m").info());
        for (wanted, expected) in [
            (pod("p").cpu("500m").memory("1Gi").info(), FilterVerdict::Fits),
            (
                pod("p").cpu("501m").info(),
                FilterVerdict::Unschedulable(Reason::InsufficientCpu.into()),
            ),
            (
                pod("p").cpu("3").info(),
                FilterVerdict::Unresolvable(Reason::InsufficientCpu.into()),
            ),
            (
                pod("p").cpu("1").memory("1.5Gi").info(),
                FilterVerdict::Unresolvable(
                    Reasons::collect([Reason::InsufficientCpu, Reason::InsufficientMemory]).unwrap(),
                ),
            ),
            (
                pod("p").memory("2Gi").info(),
                FilterVerdict::Unresolvable(Reason::InsufficientMemory.into()),
            ),
            (
                pod("p").request("example.com/gpu", "1").info(),
                FilterVerdict::Unresolvable("Insufficient example.com/gpu".into()),
            ),
        ] {
            assert_eq!(verdict(&wanted, &node), expected);
        }
        let fit = ResourcesFit {
            ignored: vec!["example.com".into()],
            ..ResourcesFit::default()
        };
        let elsewhere = pod("p").request("example.com/gpu", "1").info();
        let cluster = ClusterCache::default();
        let check = Filter::prepare(&fit, cycle(&elsewhere, &cluster)).unwrap();
        assert_eq!(check.check(&node), FilterVerdict::Fits);
        node.add_pod(pod("other").info());
        assert_eq!(
            verdict(&pod("p").info(), &node),
            FilterVerdict::Unschedulable("Too many pods".into())
        );
    }

    #[test]
    fn prefers_the_least_allocated_node() {
        let pod = pod("p").cpu("1").memory("1Gi").info();
        let score = |cpu, memory| LeastAllocated(&pod).score(&node("n").cpu(cpu).memory(memory).info());
        assert_eq!(score("2", "2Gi"), 50);
        assert_eq!(score("4", "4Gi"), 75);
        assert_eq!(score("1", "512Mi"), 0);
    }
}
