//! Taint-based eviction: deletes pods from nodes with `NoExecute` taints that they do not, or no longer, tolerate.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use api::core::v1::{Node, Pod, Taint};
use api::{Object, ObjectKey};
use client::{Cache, Client, DeleteParams, Event, EventRecorder, EventType};
use controller::{Action, Error};
use jiff::Timestamp;
use parking_lot::Mutex;
use placement_rules::node::tolerates;

use super::fast_failover::LOST;
use super::fast_failover::tolerations::{self, PodTemplates};
use kube_controller_manager_shared::cached_pod::CachedPod;
use kube_controller_manager_shared::clock::{AnchoredClock, Now};
use kube_controller_manager_shared::disrupt::{self, Disruption};
use kube_controller_manager_shared::pods::{self, elapsed};
use kube_controller_manager_shared::setup::{ControllerSetup, NODE};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EvictionDecision {
    Stay,
    /// Evict after this time.
    After(Duration),
    Evict,
}

/// Decides whether to evict a pod, given its node's taints and when it was first `seen` under them.
///
/// `tolerationSeconds` counts from when the taint was added, so that a restart of this process does not reset it. A
/// manually added taint has no timestamp, so it counts from `seen`. A pod scheduled onto an already tainted node gets
/// its full time. `now_for` gives the current time to compare a start time with.
pub(crate) fn plan(
    pod: Pod,
    taints: &[Taint],
    seen: Timestamp,
    mut now_for: impl FnMut(Timestamp) -> Timestamp,
) -> EvictionDecision {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let scheduled = conditions.find(|condition| condition.type_ == "PodScheduled");
    let scheduled_at = scheduled.and_then(|condition| condition.last_transition_time.as_ref());
    let scheduled_at = scheduled_at.map_or(Timestamp::MIN, |time| time.0);
    let tolerations = pod.spec.and_then(|spec| spec.tolerations).unwrap_or_default();
    let mut left: Option<Duration> = None;
    for taint in taints.iter().filter(|taint| taint.effect == "NoExecute") {
        let tolerating: Vec<_> = tolerations
            .iter()
            .filter(|toleration| tolerates(toleration, taint))
            .collect();
        if tolerating.is_empty() {
            return EvictionDecision::Evict;
        }
        // The shortest `tolerationSeconds` applies; a toleration without one sets no limit.
        let seconds = tolerating
            .iter()
            .filter_map(|toleration| toleration.toleration_seconds)
            .min();
        let Some(seconds) = seconds else { continue };
        let allowed = Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
        let since = taint.time_added.as_ref().map_or(seen, |time| time.0).max(scheduled_at);
        let rest = allowed.saturating_sub(elapsed(since, now_for(since)));
        left = Some(left.map_or(rest, |shortest| shortest.min(rest)));
    }
    match left {
        None => EvictionDecision::Stay,
        Some(rest) if rest.is_zero() => EvictionDecision::Evict,
        Some(rest) => EvictionDecision::After(rest),
    }
}

pub(crate) fn start(setup: &mut ControllerSetup) {
    let queue = setup.queue("taint_eviction_controller");
    let handler_queue = queue.clone();
    let nodes = setup.informers.nodes.lazy_cache();
    setup.informers.pods.on_event(move |event| {
        let pod = event.object();
        let node = || nodes.get(&ObjectKey::new("", pods::node(pod)));
        if !pods::node(pod).is_empty()
            && pods::is_active(pod)
            && node().is_some_and(|node| !no_execute_taints(&node).is_empty())
        {
            handler_queue.add(pod.key());
        }
    });
    let handler_queue = queue.clone();
    let pods = setup.informers.pods.lazy_cache();
    setup.informers.nodes.on_event(move |event| {
        let node = event.object();
        let state = |node: &Node| (no_execute_taints(node), lost_since(node));
        let before = event.previous().map(|node| state(node)).unwrap_or_default();
        if !matches!(event, Event::Deleted(_)) && before != state(node) {
            pods.by_index(NODE, node.name())
                .iter()
                .for_each(|pod| handler_queue.add(pod.key()));
        }
    });
    let client = setup.client.clone();
    let events = setup.events("taint-eviction-controller");
    setup.run("taint_eviction_controller", queue, 8, move |caches| {
        let evictor = Arc::new(TaintEvictionController {
            client,
            events,
            templates: PodTemplates::new(&caches),
            pods: caches.pods,
            nodes: caches.nodes,
            seen: Mutex::default(),
        });
        move |key| {
            let evictor = evictor.clone();
            async move { evictor.reconcile(key).await }
        }
    });
}

fn no_execute_taints(node: &Node) -> Vec<Taint> {
    let taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    taints.filter(|taint| taint.effect == "NoExecute").cloned().collect()
}

fn lost_since(node: &Node) -> Option<Timestamp> {
    let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    Some(taints.find(|taint| taint.key == LOST)?.time_added.as_ref()?.0)
}

struct TaintEvictionController {
    client: Client,
    events: EventRecorder,
    templates: PodTemplates,
    pods: Cache<CachedPod>,
    nodes: Cache<Node>,
    /// The pods under a taint that they tolerate for a limited time.
    seen: Mutex<HashMap<ObjectKey, ToleratingPod>>,
}

struct ToleratingPod {
    uid: String,
    first_seen: Timestamp,
    clock: AnchoredClock,
}

impl TaintEvictionController {
    fn decide(&self, key: &ObjectKey, pod: &CachedPod, node: &Node) -> EvictionDecision {
        let mut seen = self.seen.lock();
        let now = Now::read();
        let previous = seen.remove(key).filter(|previous| previous.uid == pod.uid());
        let was_known = previous.is_some();
        let mut state = previous.unwrap_or_else(|| ToleratingPod {
            uid: pod.uid().to_owned(),
            first_seen: now.wall,
            clock: AnchoredClock::default(),
        });
        let verdict = plan(
            self.effective_pod(pod, node),
            &no_execute_taints(node),
            state.first_seen,
            |since| state.clock.now_for(since, now),
        );
        // `Stay` needs an existing entry to report the cancellation, and `Evict` so that a failed attempt is retried
        // immediately.
        if was_known || matches!(verdict, EvictionDecision::After(_)) {
            seen.insert(key.clone(), state);
        }
        verdict
    }

    /// The default toleration waits for a node that may still be running, which a lost one is not.
    fn effective_pod(&self, pod: &CachedPod, node: &Node) -> Pod {
        let mut pod = pod.to_pod();
        // A replacement that names the same node keeps its toleration, or it would be evicted and replaced in a loop.
        let created = pod.metadata.creation_timestamp.as_ref().map(|time| time.0);
        if lost_since(node).is_some_and(|since| created < Some(since)) {
            let author = self.templates.author(&pod);
            if let Some(list) = pod.spec.as_mut().and_then(|spec| spec.tolerations.as_mut())
                && let Some(position) = tolerations::default_position(list, &author)
            {
                list.remove(position);
            }
        }
        pod
    }

    fn record_event(&self, pod: &CachedPod, message: String) {
        self.events
            .event(pod, EventType::Normal, "TaintManagerEviction", message);
    }

    async fn reconcile(&self, key: ObjectKey) -> Result<Action, Error> {
        let pod = self.pods.get(&key).filter(|pod| pods::is_active(pod));
        let node = pod
            .as_ref()
            .and_then(|pod| self.nodes.get(&ObjectKey::new("", pods::node(pod))));
        let (Some(pod), Some(node)) = (pod, node) else {
            self.seen.lock().remove(&key);
            return Ok(Action::Done);
        };
        let mut verdict = self.decide(&key, &pod, &node);
        if verdict == EvictionDecision::Evict {
            let node = disrupt::get_live_node(&self.client, node.name()).await?;
            verdict = node.map_or(EvictionDecision::Stay, |node| self.decide(&key, &pod, &node));
        }
        match verdict {
            EvictionDecision::Stay => {
                if self.seen.lock().remove(&key).is_some() {
                    self.record_event(&pod, format!("Cancelling deletion of Pod {key}"));
                }
                Ok(Action::Done)
            }
            EvictionDecision::After(left) => Ok(Action::RequeueAfter(left)),
            EvictionDecision::Evict => {
                self.record_event(&pod, format!("Marking for deletion Pod {key}"));
                let disruption = Disruption {
                    reason: "DeletionByTaintManager",
                    message: "Taint manager: deleting due to NoExecute taint",
                    ended: false,
                };
                disrupt::delete(&self.client, &pod, Some(disruption), &DeleteParams::default()).await?;
                Ok(Action::Done)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use api::core::v1::{PodCondition, Toleration};

    use super::*;
    use kube_controller_manager_shared::testing::{ago, now, pod};

    fn taint(effect: &str, seconds: i64) -> Taint {
        Taint {
            key: "node.kubernetes.io/unreachable".into(),
            effect: effect.into(),
            time_added: Some(ago(seconds)),
            ..Default::default()
        }
    }

    fn toleration(key: &str, seconds: Option<i64>) -> Toleration {
        Toleration {
            key: Some(key.into()),
            operator: Some("Exists".into()),
            toleration_seconds: seconds,
            ..Default::default()
        }
    }

    #[test]
    fn tolerations_and_their_seconds_decide_eviction() {
        let key = "node.kubernetes.io/unreachable";
        let after = |seconds| EvictionDecision::After(Duration::from_secs(seconds));
        let cases = [
            ("no taint", vec![], vec![], EvictionDecision::Stay),
            (
                "another effect",
                vec![],
                vec![taint("NoSchedule", 0)],
                EvictionDecision::Stay,
            ),
            (
                "no toleration",
                vec![],
                vec![taint("NoExecute", 0)],
                EvictionDecision::Evict,
            ),
            (
                "another key",
                vec![toleration("x", None)],
                vec![taint("NoExecute", 0)],
                EvictionDecision::Evict,
            ),
            (
                "without end",
                vec![toleration(key, None)],
                vec![taint("NoExecute", 999)],
                EvictionDecision::Stay,
            ),
            (
                "everything",
                vec![toleration("", None)],
                vec![taint("NoExecute", 999)],
                EvictionDecision::Stay,
            ),
            (
                "for a time",
                vec![toleration(key, Some(300))],
                vec![taint("NoExecute", 100)],
                after(200),
            ),
            (
                "time is up",
                vec![toleration(key, Some(300))],
                vec![taint("NoExecute", 300)],
                EvictionDecision::Evict,
            ),
            (
                "the shortest",
                vec![toleration(key, Some(300)), toleration("", Some(120))],
                vec![taint("NoExecute", 100)],
                after(20),
            ),
            (
                "not at all",
                vec![toleration(key, Some(0))],
                vec![taint("NoExecute", 0)],
                EvictionDecision::Evict,
            ),
        ];
        for (case, tolerations, taints, expected) in cases {
            let mut pod = pod("a", "Running");
            pod.spec.as_mut().unwrap().tolerations = Some(tolerations);
            assert_eq!(plan(pod.clone(), &taints, now(), |_| now()), expected, "{case}");
        }
    }

    #[test]
    fn toleration_counts_from_later_of_taint_and_scheduling() {
        let mut pod = pod("a", "Running");
        pod.spec.as_mut().unwrap().tolerations = Some(vec![toleration("", Some(300))]);
        let by_hand = Taint {
            time_added: None,
            ..taint("NoExecute", 0)
        };
        let after = |seconds| EvictionDecision::After(Duration::from_secs(seconds));
        assert_eq!(
            plan(pod.clone(), std::slice::from_ref(&by_hand), now(), |_| now()),
            after(300)
        );
        assert_eq!(
            plan(pod.clone(), std::slice::from_ref(&by_hand), ago(100).0, |_| now()),
            after(200)
        );
        assert_eq!(
            plan(pod.clone(), &[by_hand], ago(300).0, |_| now()),
            EvictionDecision::Evict
        );

        pod.status.get_or_insert_default().conditions = Some(vec![PodCondition {
            type_: "PodScheduled".into(),
            status: "True".into(),
            last_transition_time: Some(ago(10)),
            ..Default::default()
        }]);
        let old = [taint("NoExecute", 999)];
        assert_eq!(
            plan(pod.clone(), &old, now(), |_| now()),
            after(290),
            "it came under an old taint"
        );
    }
}
