//! Explains why a pod is pending: each plugin's rejections grouped by reason, with a remedy. Pure and synchronous.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::sync::Arc;

use api::quantity::Quantity;

use crate::cluster::ClusterCache;
use crate::framework::{CycleContext, Filter as _, FilterVerdict, Reason};
use crate::isolate::isolate;
use crate::node::NodeInfo;
use crate::plugins::NodeUnschedulable;
use crate::pod::PodInfo;
use crate::profile::SchedulingProfile;

const MAX_NAMED_NODES: usize = 3;

/// Nodes that are rejected for one reason.
#[derive(Default)]
struct RejectionGroup<'a> {
    plugin: &'static str,
    remedy: &'static str,
    nodes: Vec<&'a NodeInfo>,
    /// Nodes rejected for this reason only.
    alone: Vec<&'a NodeInfo>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Detail {
    /// Names nodes and their free resources.
    Nodes,
    /// For users who may not list nodes.
    Counts,
}

/// Runs every filter on every node, including nodes that are already rejected.
pub(crate) fn explain(
    pod: &Arc<PodInfo>,
    profile: &SchedulingProfile,
    cluster: &mut ClusterCache,
    detail: Detail,
) -> String {
    let queries = cluster.register_queries(pod);
    let cycle = CycleContext {
        pod,
        cluster,
        queries: &queries,
    };
    let explanation = match cluster.refusal(pod) {
        Some(why) => Err(why),
        None => isolate(&pod.key, || explain_filters(cycle, profile, detail)),
    };
    explanation.unwrap_or_else(|why| format!("{} cannot run on any node: {why}\n", pod.key))
}

fn explain_filters(cycle: CycleContext<'_>, profile: &SchedulingProfile, detail: Detail) -> String {
    let pod = cycle.pod;
    let nodes = cycle.cluster.nodes();
    let filters = profile.filters.iter();
    let checks: Vec<_> = filters
        .filter_map(|filter| Some((filter, filter.prepare(cycle)?)))
        .collect();
    if let Some((filter, why)) = checks
        .iter()
        .find_map(|(filter, check)| Some((filter, check.pre_filter_rejection()?)))
    {
        return format!("{} cannot run on any node: {why}\n  {}\n", pod.key, filter.remedy());
    }
    let reports_cordons = checks
        .iter()
        .any(|(filter, _)| filter.name() == NodeUnschedulable.name());
    let mut groups = BTreeMap::<Reason, RejectionGroup<'_>>::new();
    let mut fitting = 0;
    for node in nodes {
        let mut reasons = BTreeSet::new();
        for (filter, check) in &checks {
            let (FilterVerdict::Unschedulable(why) | FilterVerdict::Unresolvable(why)) = check.check(node) else {
                continue;
            };
            for why in why {
                // One `kubectl uncordon` removes both reasons.
                if reports_cordons && node.is_unschedulable && why == Reason::CordonTaint {
                    continue;
                }
                let group = groups.entry(why.clone()).or_default();
                (group.plugin, group.remedy) = (filter.name(), filter.remedy());
                group.nodes.push(node);
                reasons.insert(why);
            }
        }
        fitting += usize::from(reasons.is_empty());
        if let (1, Some(only)) = (reasons.len(), reasons.first())
            && let Some(group) = groups.get_mut(only)
        {
            group.alone.push(node);
        }
    }
    let mut groups: Vec<_> = groups.into_iter().collect();
    // Sort the groups whose fix would help most first.
    groups.sort_by_cached_key(|(why, group)| {
        (
            std::cmp::Reverse((group.alone.len(), group.nodes.len())),
            why.to_string(),
        )
    });
    let mut text = format!("{} fits on {fitting} of {} nodes.\n", pod.key, nodes.len());
    if !groups.is_empty() {
        text += "\n  NODES  ONLY THIS  REASON\n";
    }
    for (why, group) in &groups {
        // Writing to a String does not fail.
        let _ = writeln!(
            text,
            "{:>7}{:>11}  {why} ({})",
            group.nodes.len(),
            group.alone.len(),
            group.plugin
        );
        if detail == Detail::Counts {
            let _ = writeln!(text, "{:>20}{}", "", group.remedy);
            continue;
        }
        let _ = writeln!(text, "{:>20}{}", "", names(&group.nodes));
        let nearest = if group.alone.is_empty() {
            &group.nodes
        } else {
            &group.alone
        };
        let _ = writeln!(
            text,
            "{:>20}{}{}",
            "",
            describe_headroom(why, pod, nearest),
            group.remedy
        );
    }
    text
}

fn names(nodes: &[&NodeInfo]) -> String {
    let mut names: Vec<&str> = nodes.iter().map(|node| node.name()).collect();
    names.sort_unstable();
    let more = names.len().saturating_sub(MAX_NAMED_NODES);
    names.truncate(MAX_NAMED_NODES);
    match more {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

/// Describes the node with the most of the insufficient resource left.
fn describe_headroom(why: &Reason, pod: &PodInfo, nodes: &[&NodeInfo]) -> String {
    let (wanted, left): (i64, fn(&NodeInfo) -> i64) = match why {
        Reason::InsufficientCpu => (pod.requests.milli_cpu, |node| {
            node.allocatable.milli_cpu - node.requested.milli_cpu
        }),
        Reason::InsufficientMemory => (pod.requests.memory, |node| {
            node.allocatable.memory - node.requested.memory
        }),
        _ => return String::new(),
    };
    // Ties are broken by name.
    let Some(best) = nodes
        .iter()
        .min_by_key(|node| (std::cmp::Reverse(left(node)), node.name()))
    else {
        return String::new();
    };
    let amount = |number: i64| match why {
        Reason::InsufficientCpu => Quantity::milli(number).to_string(),
        _ => Quantity::bytes(number.max(0).unsigned_abs()).to_string(),
    };
    format!(
        "The pod requests {}; {} has the most available, {}. ",
        amount(wanted),
        best.name(),
        amount(left(best))
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::framework::CORDON_TAINT;
    use crate::testing::{node, pod};

    #[test]
    fn cordon_is_one_reason_and_hides_no_other_taint() {
        let mut cluster = ClusterCache::default();
        let plain = node("plain").taint(CORDON_TAINT, "", "NoSchedule");
        let tainted = node("tainted")
            .taint(CORDON_TAINT, "", "NoSchedule")
            .taint("team", "red", "NoSchedule");
        for builder in [plain, tainted] {
            let mut cordoned = Arc::unwrap_or_clone(builder.build());
            cordoned.spec.get_or_insert_default().unschedulable = Some(true);
            cluster.put_node(Arc::new(cordoned));
        }
        let text = explain(
            &pod("web").info(),
            &SchedulingProfile::default(),
            &mut cluster,
            Detail::Nodes,
        );
        assert!(text.contains("2          1  node(s) were unschedulable"), "{text}");
        assert!(
            text.contains("1          0  node(s) had untolerated taint {team: red}"),
            "{text}"
        );
        assert!(!text.contains(CORDON_TAINT), "{text}");
    }

    #[test]
    fn reasons_are_grouped_and_closest_fit_is_listed_first() {
        let mut cluster = ClusterCache::default();
        for number in 0..5 {
            cluster.put_node(node(&format!("small-{number}")).cpu("1").build());
        }
        cluster.put_node(node("other").cpu("8").taint("team", "red", "NoSchedule").build());
        cluster.put_node(node("both").cpu("2").taint("team", "red", "NoSchedule").build());
        let text = explain(
            &pod("web").cpu("4").info(),
            &SchedulingProfile::default(),
            &mut cluster,
            Detail::Nodes,
        );
        let expected = "\
default/web fits on 0 of 7 nodes.

  NODES  ONLY THIS  REASON
      6          5  Insufficient cpu (NodeResourcesFit)
                    both, small-0, small-1 and 3 more
                    The pod requests 4; small-0 has the most available, 1. Lower the requests, remove pods or add a node.
      2          1  node(s) had untolerated taint {team: red} (TaintToleration)
                    both, other
                    Give the pod a toleration, or remove the taint from a node.
";
        assert_eq!(text, expected);
        let counts = explain(
            &pod("web").cpu("4").info(),
            &SchedulingProfile::default(),
            &mut cluster,
            Detail::Counts,
        );
        assert!(
            counts.contains("6          5  Insufficient cpu") && !counts.contains("small-"),
            "{counts}"
        );
    }
}
