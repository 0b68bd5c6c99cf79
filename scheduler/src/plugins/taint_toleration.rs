//! Filters nodes by untolerated taints; `PreferNoSchedule` taints only lower the score.

use api::core::v1::{Taint, Toleration};
use placement_rules::node::tolerates;
use placement_rules::unschedulable::UNTOLERATED_TAINT;

use crate::cluster::ClusterCache;
use crate::framework::{
    CORDON_TAINT, ClusterEvent, ClusterEventKind, CycleContext, Filter, FilterVerdict, NodeCheck, NodeScore, Reason,
    Scorer, normalize_to_highest,
};
use crate::node::NodeInfo;
use crate::pod::PodInfo;

#[derive(Debug)]
pub struct TaintToleration;

struct Tolerations<'a>(&'a [Toleration]);

impl Tolerations<'_> {
    fn cover(&self, taint: &Taint) -> bool {
        self.0.iter().any(|toleration| tolerates(toleration, taint))
    }
}

fn tolerations(pod: &PodInfo) -> Tolerations<'_> {
    Tolerations(pod.spec().tolerations.as_deref().unwrap_or_default())
}

impl Filter for TaintToleration {
    fn name(&self) -> &'static str {
        "TaintToleration"
    }

    fn prepare<'a>(&self, cycle: CycleContext<'a>) -> Option<Box<dyn NodeCheck + 'a>> {
        Some(Box::new(tolerations(cycle.pod)))
    }

    fn remedy(&self) -> &'static str {
        "Give the pod a toleration, or remove the taint from a node."
    }

    fn retry_after(&self) -> &'static [ClusterEventKind] {
        &[ClusterEventKind::Node]
    }

    fn should_requeue(&self, pod: &PodInfo, change: &ClusterEvent<'_>, _: &ClusterCache) -> bool {
        change.makes_node_feasible(&tolerations(pod))
    }
}

impl NodeCheck for Tolerations<'_> {
    fn check(&self, node: &NodeInfo) -> FilterVerdict {
        let repels = |taint: &&Taint| taint.effect == "NoSchedule" || taint.effect == "NoExecute";
        let untolerated = node.taints().iter().filter(repels).filter(|taint| !self.cover(taint));
        // NodeUnschedulable reports a cordon, so its taint should not hide another.
        match untolerated.min_by_key(|taint| node.is_unschedulable && taint.key == CORDON_TAINT) {
            None => FilterVerdict::Fits,
            Some(taint) => FilterVerdict::Unresolvable(untolerated_reason(taint).into()),
        }
    }
}

fn untolerated_reason(taint: &Taint) -> Reason {
    match (taint.key.as_str(), taint.value.as_deref().unwrap_or("")) {
        (CORDON_TAINT, "") => Reason::CordonTaint,
        (key, value) => format!("{UNTOLERATED_TAINT} {{{key}: {value}}}").into(),
    }
}

impl Scorer for TaintToleration {
    fn name(&self) -> &'static str {
        "TaintToleration"
    }

    fn prepare<'a>(&self, cycle: CycleContext<'a>, feasible: &[&'a NodeInfo]) -> Option<Box<dyn NodeScore + 'a>> {
        let soft = |node: &&NodeInfo| node.taints().iter().any(|taint| taint.effect == "PreferNoSchedule");
        let any = feasible.iter().any(soft);
        any.then(|| Box::new(tolerations(cycle.pod)) as Box<dyn NodeScore>)
    }
}

impl NodeScore for Tolerations<'_> {
    fn score(&self, node: &NodeInfo) -> i64 {
        let unwanted = |taint: &&Taint| taint.effect == "PreferNoSchedule" && !self.cover(taint);
        node.taints().iter().filter(unwanted).count() as i64
    }

    fn normalize(&self, scores: &mut [i64]) {
        normalize_to_highest(scores, true);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{cycle, node, pod};

    fn toleration(key: &str, operator: &str, value: &str, effect: &str) -> Toleration {
        let text = |value: &str| (!value.is_empty()).then(|| value.to_owned());
        Toleration {
            key: text(key),
            operator: text(operator),
            value: text(value),
            effect: text(effect),
            toleration_seconds: None,
        }
    }

    #[test]
    fn tolerations_cover_taints() {
        let taint = Taint {
            key: "gpu".into(),
            value: Some("yes".into()),
            effect: "NoSchedule".into(),
            time_added: None,
        };
        for (toleration, expected) in [
            (toleration("gpu", "Equal", "yes", "NoSchedule"), true),
            (toleration("gpu", "", "yes", ""), true),
            (toleration("gpu", "Equal", "no", ""), false),
            (toleration("gpu", "Exists", "", ""), true),
            (toleration("", "Exists", "", ""), true),
            (toleration("", "Exists", "", "NoExecute"), false),
            (toleration("other", "Exists", "", ""), false),
            (toleration("gpu", "Wrong", "yes", ""), false),
        ] {
            assert_eq!(tolerates(&toleration, &taint), expected, "{toleration:?}");
        }
    }

    #[test]
    fn filters_hard_taints_and_scores_soft_ones() {
        let cluster = ClusterCache::default();
        let pod = pod("web").info();
        let check = Filter::prepare(&TaintToleration, cycle(&pod, &cluster)).unwrap();
        let hard = node("a").taint("gpu", "yes", "NoSchedule").info();
        assert_eq!(
            check.check(&hard),
            FilterVerdict::Unresolvable("node(s) had untolerated taint {gpu: yes}".into())
        );
        let soft = node("b").taint("old", "", "PreferNoSchedule").info();
        assert_eq!(check.check(&soft), FilterVerdict::Fits);
        let plain = node("c").info();
        let scorer = Scorer::prepare(&TaintToleration, cycle(&pod, &cluster), &[&soft, &plain]).unwrap();
        let mut scores = [scorer.score(&soft), scorer.score(&plain)];
        scorer.normalize(&mut scores);
        assert_eq!(scores, [0, 100]);
    }
}
